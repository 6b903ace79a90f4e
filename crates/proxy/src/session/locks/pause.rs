//! Holds back a write to a lock during `CLIENT PAUSE`. Its script, or the reads around it, would block a shared link until they time out.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::session::auth::{switch_to_dedicated_link, upstream_user};
use crate::session::backend::NOOP_WRITE;
use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::{MULTI_COMMAND, OK_REPLY, split_args};
use crate::worker::Worker;
use lockgate_resp::commands::DedicatedReason;
use lockgate_upstream::connect::LinkKey;

/// How often a call blocked by `CLIENT PAUSE` checks whether the pause has ended.
const CLIENT_PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PauseOutcome {
    NotPaused,
    /// The client has been sent the upstream's `-NOPERM`.
    Denied,
}

/// Waits until writes are not paused. A client without permission for `command` is answered immediately, as on Redis.
pub async fn wait_out_client_pause(conn: &mut Connection, command: &[u8]) -> SerialResult<PauseOutcome> {
    if !conn.worker().shared.client_pause.are_writes_paused() {
        return Ok(PauseOutcome::NotPaused);
    }
    conn.info().status.is_paused.store(true, Ordering::Relaxed);
    let denial = Box::pin(wait_for_end_or_denial(conn, command)).await;
    conn.info().status.is_paused.store(false, Ordering::Relaxed);
    let Some(denial) = denial? else { return Ok(PauseOutcome::NotPaused) };
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.consume_client_caching();
    }
    conn.send_reply(&denial);
    Ok(PauseOutcome::Denied)
}

async fn wait_for_end_or_denial(conn: &mut Connection, command: &[u8]) -> SerialResult<Option<Vec<u8>>> {
    let worker = conn.worker().clone();
    let pause = &worker.shared.client_pause;
    let mut permission_check = pin!(check_permission_during_pause(&worker, conn.key().clone(), command));
    // `CLIENT PAUSE … ALL` also blocks a new link, so the permission cannot be checked.
    let mut is_checked = pause.are_all_commands_paused();
    while pause.are_writes_paused() {
        if let Some(pause_count) = pause.start_unpause_probe() {
            probe_client_pause_end(&worker, pause_count);
        }
        // Another client is waiting to redirect its invalidations to this one, which needs a dedicated link for that.
        if conn.dedicated().is_none() && conn.info().needs_dedicated_link() {
            Box::pin(switch_to_dedicated_link(conn, DedicatedReason::Tracking)).await?;
        }
        let next_poll = async {
            tokio::select! {
                biased;
                reply = &mut permission_check, if !is_checked => Some(reply),
                () = tokio::time::sleep(CLIENT_PAUSE_POLL_INTERVAL) => None,
            }
        };
        match conn.while_connected(next_poll).await? {
            Some(reply) if reply.starts_with(b"-NOPERM") => return Ok(Some(reply)),
            reply => is_checked |= reply.is_some(),
        }
        if conn.client.output.peer_has_closed() {
            return Err(SerialError::Disconnected);
        }
    }
    Ok(None)
}

/// Detects a `CLIENT PAUSE` that was ended directly on the upstream: a no-op write completes when the pause ends. The write has a link of
/// its own, so that no read waits behind it.
fn probe_client_pause_end(worker: &Worker, pause_count: u64) {
    let links = worker.links();
    let shared = worker.shared.clone();
    tokio::task::spawn_local(async move {
        let Ok(mut link) = links.try_take_dedicated(&LinkKey::for_service_user(links.url_db())).await else {
            return;
        };
        if link.request(NOOP_WRITE).await.is_ok_and(|reply| reply.starts_with(b":")) {
            shared.client_pause.finish_unpause_probe(pause_count);
            links.dedicated.put_back(link);
        }
    });
}

/// Checks the permission for `command` during `CLIENT PAUSE`, when only a denied write gets a reply. The command must never run, so it is
/// queued in a transaction without `EXEC`. If `MULTI` is denied, it is sent only if `ACL DRYRUN` predicts a denial.
async fn check_permission_during_pause(worker: &Worker, key: LinkKey, command: &[u8]) -> Vec<u8> {
    if let Ok(mut link) = worker.links().try_take_dedicated(&key).await {
        let dry_run = [vec![b"ACL", &b"DRYRUN"[..], upstream_user(&key.identity)], split_args(command)].concat();
        let is_queued = link.request(MULTI_COMMAND).await.is_ok_and(|reply| reply == OK_REPLY);
        // `ACL DRYRUN` returns a bulk string for a denial, and `+OK` otherwise.
        if (is_queued || worker.call_as_service(&dry_run).await.is_ok_and(|reply| reply.starts_with(b"$")))
            && let Ok(reply) = link.request(command).await
        {
            return reply;
        }
    }
    std::future::pending().await
}
