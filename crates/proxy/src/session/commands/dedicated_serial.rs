//! Runs a serial command on the session's dedicated link.

use super::client::prepare_tracking_redirect;
use super::stand_ins::queue_local_command;
use super::wait_aof::cover_earlier_writes;
use crate::session::auth::{command_credentials, selected_db};
use crate::session::backend::{DedicatedBackend, ForwardOutcome, ReplyMode};
use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::split_args;
use lockgate_acl::AuthorizedFrame;
use lockgate_core::domain::Db;
use lockgate_upstream::connect::{Identity, LinkKey};

/// Sends one complete multibulk command on the dedicated link, first waiting for replies that determine its handling. Returns `false` if
/// Lockgate has to execute it locally.
pub async fn forward_serially_on_dedicated(
    conn: &mut Connection,
    command: &[u8],
    frame: &AuthorizedFrame,
) -> SerialResult<bool> {
    let upstream = conn.worker().links().upstream_info();
    let is_paused = conn.worker().shared.client_pause.are_writes_paused();
    for _ in 0..2 {
        let needs_marker =
            |dedicated: &DedicatedBackend| dedicated.needs_aof_marker(&upstream.table, command, frame, is_paused);
        if conn.dedicated().is_some_and(needs_marker) && Box::pin(cover_earlier_writes(conn, command)).await? {
            return Ok(true);
        }
        let Some(dedicated) = conn.dedicated_mut() else { return Ok(false) };
        match dedicated.forward(&upstream.table, command, frame, is_paused) {
            ForwardOutcome::Sent => return Ok(true),
            // Redis would finish an earlier blocking command first, and then close without writing the pending replies. Do the same.
            ForwardOutcome::Disconnect => {
                dedicated.state.modes.set_reply_mode(ReplyMode::Off);
                conn.drain_replies().await?;
                return Err(SerialError::Disconnected);
            }
            ForwardOutcome::NotSent if dedicated.state.has_no_pending() => break,
            ForwardOutcome::NotSent => conn.drain_replies().await?,
        }
    }
    let argv = split_args(command);
    // Give the `REDIRECT` target a dedicated link first. A rejection is ignored, because the real command will be rejected too.
    if is_client_tracking(&argv)
        && conn.dedicated().is_some_and(|dedicated| dedicated.state.is_multi && !dedicated.is_relay)
    {
        prepare_tracking_redirect(conn, &argv).await?;
    }
    let claimed = command_credentials(&argv).map(|credentials| Identity::Named(credentials.into()));
    let throttled = match &claimed {
        Some(claimed) => conn.while_connected(conn.auth.throttle_login(claimed)).await?,
        None => Ok(()),
    };
    let next_db = db_after_queued_select(conn, command, &argv).await?;
    let Some(dedicated) = conn.backend.dedicated_mut() else {
        return throttled.map(|()| false).map_err(SerialError::Reply);
    };
    if let Err(error) = throttled {
        dedicated.reject_command(error);
        return Ok(true);
    }
    if !queue_local_command(&conn.client, dedicated, command) {
        return Ok(false);
    }
    dedicated.record_queued_command(command);
    if let Some(db) = next_db {
        dedicated.record_select(db);
    }
    // Wait for the reply before sending more: Redis 8.2 omits the error of a `HELLO` if another command has already arrived.
    conn.await_state_changes().await?;
    if claimed.is_some() {
        conn.auth.acquire_connection_permit(true)?;
    }
    Ok(true)
}

/// The database in which the rest of the open transaction runs, if `command` is a `SELECT` that changes it. The upstream queues one for a
/// database that it lacks, and refuses it only in `EXEC`.
async fn db_after_queued_select(conn: &Connection, command: &[u8], argv: &[&[u8]]) -> SerialResult<Option<Db>> {
    let databases = conn.auth.account().map_or(u32::MAX, |account| account.permissions.database_count());
    let is_queued = conn.dedicated().is_some_and(|dedicated| dedicated.state.is_multi);
    match selected_db(argv, databases) {
        Some(db) if is_queued && db != 0 && db != conn.key().db => {
            let key = LinkKey { db, ..conn.key().clone() };
            let reply = conn.while_connected(Box::pin(conn.auth.validate_on_upstream(command.to_vec(), &key))).await?;
            Ok((!reply.is_ok_and(|reply| reply.starts_with(b"-ERR "))).then_some(db))
        }
        db => Ok(db),
    }
}

fn is_client_tracking(argv: &[&[u8]]) -> bool {
    matches!(argv, [name, subcommand, ..] if name.eq_ignore_ascii_case(b"client") && subcommand.eq_ignore_ascii_case(b"tracking"))
}
