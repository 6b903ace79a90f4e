//! Authorizes the commands of an open transaction again if permissions have changed since they were queued.

use super::authorize_serially;
use super::parse::selected_db;
use crate::session::backend::{AclRecheckState, CommandEffect, EXEC_MARKER_COMMAND, ReplyMode};
use crate::session::commands::{forward_serially_on_dedicated, queue_info_or_role};
use crate::session::{Backend, Connection, DedicatedBackend, SerialError, SerialResult};
use crate::wire::parse_request_frame;
use lockgate_acl::{AuthorizedFrame, Refusal};
use lockgate_resp::protocol::args::args;

/// The commands of a transaction, each with its ACL decision under the current permissions.
type AclDecisions<'a> = Vec<(&'a Vec<u8>, Result<AuthorizedFrame, Box<Refusal>>)>;

/// Authorizes the queued commands again before `EXEC`. A denied command gets an error in the `EXEC` reply, and the others run. Returns
/// `true` if the whole transaction was aborted instead, in which case `EXEC` is already answered.
pub async fn reauthorize_transaction(conn: &mut Connection) -> SerialResult<bool> {
    if !conn.dedicated().is_some_and(DedicatedBackend::has_stale_transaction) {
        return Ok(false);
    }
    conn.drain_replies().await?;
    let Connection { auth, backend: Backend::Dedicated(dedicated), .. } = conn else { return Ok(false) };
    if !dedicated.state.is_multi || dedicated.state.transaction.is_aborted {
        return Ok(false);
    }
    let Some(queued) = dedicated.acl_recheck.as_deref_mut().and_then(AclRecheckState::take_queued_commands) else {
        return Ok(abort_transaction(
            dedicated,
            "permissions have changed and the transaction is too large to recheck",
        ));
    };
    let authorizer = auth.authorizer();
    // The upstream would still authorize the script with the old permissions.
    if auth.uses_mirror_user() && queued.iter().any(|command| authorizer.is_checked_upstream(command)) {
        return Ok(abort_transaction(dedicated, "permissions have changed since a script was queued"));
    }
    let mut db = auth.key().db;
    let databases = auth.account().map_or(0, |account| account.permissions.database_count());
    let mut decisions = AclDecisions::new();
    for command in &queued {
        let Some(frame) = parse_request_frame(command) else { continue };
        decisions.push((command, authorize_serially(conn, command, frame, db).await?));
        db = selected_db(&args(command).take(3).collect::<Vec<_>>(), databases).unwrap_or(db);
    }
    let Some(dedicated) = conn.dedicated_mut() else { return Err(SerialError::Disconnected) };
    let Some(first) = decisions.iter().find_map(|(_, decision)| decision.as_ref().err()) else { return Ok(false) };
    // Queuing the commands again would lose watched keys and lock key snapshots, and would re-enable replies that the client turned off.
    let modes = dedicated.modes();
    if modes.is_watching_keys || !modes.replies_enabled() || dedicated.state.transaction.lock_snapshots.is_some() {
        return Ok(abort_transaction(dedicated, &first.exec_time_error));
    }
    dedicated.state.modes.set_reply_mode(ReplyMode::Off);
    dedicated.restart_transaction();
    requeue_transaction(conn, decisions).await?;
    Ok(false)
}

fn abort_transaction(dedicated: &mut DedicatedBackend, reason: &str) -> bool {
    dedicated.discard_transaction(format!("-EXECABORT Transaction discarded because of: {reason}\r\n").into_bytes());
    true
}

/// Queues the commands again, and then turns the client's replies back on.
async fn requeue_transaction(conn: &mut Connection, decisions: AclDecisions<'_>) -> SerialResult {
    conn.drain_replies().await?;
    for (command, decision) in decisions {
        let Connection { client, auth, backend: Backend::Dedicated(dedicated), .. } = conn else { break };
        match decision {
            Ok(frame) if command[frame.name_range.clone()].eq_ignore_ascii_case(b"acl") => {
                dedicated.queue_acl_command(command)
            }
            Ok(frame) if queue_info_or_role(client, dedicated, &command[frame.name_range.clone()], command) => {}
            Ok(frame) => {
                forward_serially_on_dedicated(conn, command, &frame).await?;
            }
            Err(refusal) => {
                auth.log_denial(&refusal, dedicated.state.is_multi, command);
                let reply = format!("-{}\r\n", refusal.exec_time_error).into_bytes();
                dedicated.forward_with_effect(EXEC_MARKER_COMMAND, CommandEffect::Denied(reply.into()));
            }
        }
    }
    conn.drain_replies().await?;
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.state.modes.set_reply_mode(ReplyMode::On);
    }
    Ok(())
}
