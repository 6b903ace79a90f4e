//! Authorizes the commands of an open transaction again if permissions have changed since they were queued.

use super::parse::selected_db;
use crate::session::backend::{AclRecheckState, CommandEffect, MARKER_COMMAND, ReplyMode};
use crate::session::commands::{forward_step_on_dedicated, queue_hiding_addresses};
use crate::session::{Backend, Connection, DedicatedBackend, StepResult};
use crate::wire::parse_frame;
use lockgate_acl::{Permitted, Refusal};
use lockgate_resp::protocol::args::args;

/// The commands of a transaction, each with its ACL decision under the current permissions.
type AclDecisions<'a> = Vec<(&'a Vec<u8>, Result<Permitted, Box<Refusal>>)>;

/// Authorizes the queued commands again before `EXEC`. A denied command gets an error in the `EXEC` reply, and the others run. Returns
/// `true` if the whole transaction was aborted instead, in which case `EXEC` is already answered.
pub async fn recheck_transaction(conn: &mut Connection) -> StepResult<bool> {
    if !conn.dedicated().is_some_and(DedicatedBackend::has_stale_transaction) {
        return Ok(false);
    }
    conn.drain().await?;
    let Connection { auth, backend: Backend::Dedicated(dedicated), .. } = conn else { return Ok(false) };
    if !dedicated.state.is_multi || dedicated.state.queue.is_aborted {
        return Ok(false);
    }
    let Some(queued) = dedicated.recheck.as_deref_mut().and_then(AclRecheckState::take_queued) else {
        return Ok(abort(dedicated, "permissions have changed and the transaction is too large to recheck"));
    };
    let authorizer = auth.authorizer();
    // The upstream would still authorize the script with the old permissions.
    if auth.is_mirrored() && queued.iter().any(|command| authorizer.is_checked_upstream(command)) {
        return Ok(abort(dedicated, "permissions have changed since a script was queued"));
    }
    let (mut db, databases) = (auth.key().db, auth.account().map_or(0, |account| account.permissions.database_count()));
    let mut authorize = |command: &[u8]| {
        let decision = authorizer.authorize(command, parse_frame(command)?, db);
        db = selected_db(&args(command).take(3).collect::<Vec<_>>(), databases).unwrap_or(db);
        Some(decision)
    };
    let decisions: Vec<_> = queued.iter().filter_map(|command| Some((command, authorize(command)?))).collect();
    let Some(first) = decisions.iter().find_map(|(_, decision)| decision.as_ref().err()) else { return Ok(false) };
    // Queuing the commands again would lose watched keys and lock key snapshots, and would re-enable replies that the client turned off.
    let modes = dedicated.modes();
    if modes.is_watching || !modes.replies_enabled() || dedicated.state.queue.snapshots.is_some() {
        return Ok(abort(dedicated, &first.exec_error));
    }
    dedicated.state.modes.set_reply_mode(ReplyMode::Off);
    dedicated.restart_transaction();
    requeue(conn, decisions).await?;
    Ok(false)
}

fn abort(dedicated: &mut DedicatedBackend, reason: &str) -> bool {
    dedicated.discard(format!("-EXECABORT Transaction discarded because of: {reason}\r\n").into_bytes());
    true
}

/// Queues the commands again, and then turns the client's replies back on.
async fn requeue(conn: &mut Connection, decisions: AclDecisions<'_>) -> StepResult {
    conn.drain().await?;
    for (command, decision) in decisions {
        let Connection { client, auth, backend: Backend::Dedicated(dedicated), .. } = conn else { break };
        match decision {
            Ok(frame) if command[frame.name.clone()].eq_ignore_ascii_case(b"acl") => dedicated.queue_acl(command),
            Ok(frame) if queue_hiding_addresses(client, dedicated, &command[frame.name.clone()], command) => {}
            Ok(frame) => {
                forward_step_on_dedicated(conn, command, &frame).await?;
            }
            Err(refusal) => {
                auth.log_denial(&refusal, dedicated.state.is_multi, command);
                let reply = format!("-{}\r\n", refusal.exec_error).into_bytes();
                dedicated.forward_entry(MARKER_COMMAND, CommandEffect::Denied(reply.into()));
            }
        }
    }
    conn.drain().await?;
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.state.modes.set_reply_mode(ReplyMode::On);
    }
    Ok(())
}
