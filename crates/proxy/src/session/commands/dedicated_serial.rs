//! Runs a serial command on the session's dedicated link.

use super::client::prepare_tracking_redirect;
use super::stand_ins::queue_local_command;
use crate::session::auth::{command_credentials, selected_db};
use crate::session::backend::{ForwardOutcome, ReplyMode};
use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::split_args;
use lockgate_acl::AuthorizedFrame;
use lockgate_upstream::connect::Identity;

/// Sends one complete multibulk command on the dedicated link, first waiting for replies that determine its handling. Returns `false` if
/// Lockgate has to execute it locally.
pub async fn forward_serially_on_dedicated(
    conn: &mut Connection,
    command: &[u8],
    frame: &AuthorizedFrame,
) -> SerialResult<bool> {
    let (upstream, is_paused) =
        (conn.worker().links().upstream_info(), conn.worker().shared.client_pause.are_writes_paused());
    for _ in 0..2 {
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
    let databases = conn.auth.account().map_or(u32::MAX, |account| account.permissions.database_count());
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
    if let Some(db) = selected_db(&argv, databases) {
        dedicated.record_select(db);
    }
    // Wait for the reply before sending more: Redis 8.2 omits the error of a `HELLO` if another command has already arrived.
    conn.await_state_changes().await?;
    if claimed.is_some() {
        conn.auth.acquire_connection_permit(true)?;
    }
    Ok(true)
}

fn is_client_tracking(argv: &[&[u8]]) -> bool {
    matches!(argv, [name, subcommand, ..] if name.eq_ignore_ascii_case(b"client") && subcommand.eq_ignore_ascii_case(b"tracking"))
}
