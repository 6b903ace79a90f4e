//! Runs a client's commands on lock keys when the upstream is a quorum of masters. The store chooses which masters run each command.

mod keys;
mod tracking;
mod transaction;
mod unnamed;

use std::rc::Rc;

pub use self::keys::{CommandLockKeys, StreamedKeyScanner, find_lock_keys, may_contain_lock_keys};
use self::tracking::{invalidate_later, tracking_read};
pub use self::transaction::is_exec_with_lock_writes;
use self::transaction::{
    QuorumError, ReplyOrError, exec_with_lock_writes, is_exec, prepare_exec_conditions, prepare_queued_lock_write,
};
pub use self::unnamed::find_unnamed_lock;
use self::unnamed::unnamed_lock_error;
use super::LockClient;
use super::filter::LockCommandFilter;
use crate::session::auth::check_auth_required;
use crate::session::{Connection, Disconnected, SerialResult};
use crate::wire::{EXEC_COMMAND, MULTI_COMMAND, error_reply, error_text, with_crlf_endings};
use lockgate_core::domain::LockKey;
use lockgate_engine::LockError;
use lockgate_resp::commands::lock_writes::{KeyAccess, uses_undeclared_keys};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::quorum::{BroadcastPlan, CommandRoute, MasterCallers, key_snapshot_request, split_exec_reply};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::client_scripts::{CallForm, CallOutcome, ScriptCommand};
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::link::dedicated::DedicatedLink;
use lockgate_upstream::links::ServerLinks;
use lockgate_upstream::links::pools::Lane;

const UNKNOWN_USER_ERROR: &str = "ERR a command on a lock key must run on every master of the quorum, but a failed HELLO left \
                            this connection's user unknown; send AUTH or reconnect";

/// Runs or refuses a command that needs several masters of the quorum. Returns `false` if the data master alone can handle it.
pub async fn route_quorum_command(
    conn: &mut Connection,
    locks: &mut LockClient,
    filter: &LockCommandFilter,
    command: &[u8],
) -> SerialResult<bool> {
    let has_lock_writes = conn.dedicated().is_some_and(|dedicated| is_exec_with_lock_writes(&dedicated.state, command));
    if !has_lock_writes && !filter.needs_quorum(command) {
        return Ok(false);
    }
    conn.drain_replies().await?;
    let lock_keys = filter.command_lock_keys(command);
    if is_exec(command) {
        if let Some(conditions) =
            lock_keys.filter(|_| conn.dedicated().is_some_and(|dedicated| dedicated.state.is_multi))
            && prepare_exec_conditions(conn, locks, conditions).await?
        {
            return Ok(true);
        }
        return exec_with_lock_writes(conn, locks, command).await;
    }
    let refusal = filter.unnamed_lock(command).map(|key| error_reply(unnamed_lock_error(key)));
    if let Some(dedicated) = conn.dedicated_mut() {
        // Forward the command as usual: the server itself rejects key commands from subscribers and monitors.
        if dedicated.modes().is_pubsub_only() || dedicated.modes().is_monitor || dedicated.modes().is_raw_stream {
            return Ok(false);
        }
        if dedicated.state.session_changes.is_user_unknown {
            dedicated.reject_command(error_reply(UNKNOWN_USER_ERROR));
            return Ok(true);
        }
        if let Some(refusal) = refusal {
            dedicated.reject_command(refusal);
            return Ok(true);
        }
        if dedicated.state.is_multi {
            let Some(lock_keys) = lock_keys else { return Ok(false) };
            return prepare_queued_lock_write(conn, locks, lock_keys).await;
        }
    }
    check_auth_required(conn).await?;
    if conn.auth.must_authenticate() {
        return Ok(false);
    }
    if let Some(refusal) = refusal {
        conn.send_reply(&refusal);
        return Ok(true);
    }
    let request = with_crlf_endings(command);
    let reply = match lock_keys {
        Some(lock_keys) => {
            let report_releases =
                locks.watch_releases(conn, lock_keys.keys_in_db(conn.key().db), lock_keys.usage.access);
            // The read before the script reports a release that comes right behind it. The script's own write uses that one up.
            let tracking_read = tracking_read(conn, &lock_keys);
            if let Some(read) = &tracking_read {
                conn.call_on_dedicated(read).await?;
            }
            if tracking_read.is_some() {
                invalidate_later(conn, &lock_keys);
            }
            let reply = run_on_quorum(conn, locks.master_callers(conn), lock_keys, request).await?;
            report_releases.filter(|_| reply.is_some()).into_iter().for_each(|report| report());
            if let (Some(read), Some(_)) = (&tracking_read, &reply) {
                conn.call_on_dedicated(read).await?;
            }
            reply
        }
        None => Some(run_on_all_masters(conn, &[], &request, &BroadcastPlan::default()).await?),
    };
    let Some(reply) = reply else { return Ok(false) };
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.record_other_link_write();
    }
    conn.send_reply(&reply.unwrap_or_else(QuorumError::reply));
    Ok(true)
}

impl LockClient {
    /// Returns what to call once a command with this `access` to `keys` has run, if it can end a hold.
    fn watch_releases(
        &mut self,
        conn: &Connection,
        keys: Vec<LockKey>,
        access: KeyAccess,
    ) -> Option<impl FnOnce() + use<>> {
        let callers = self.callers(&conn.client, &conn.auth);
        let service = callers.as_service.clone();
        let client = callers.event_client.clone();
        access
            .writes_strings()
            .then(|| conn.worker().lock_service().quorum_writes().watch_releases(service, client, keys))
    }
}

/// Runs a command on the masters that its lock keys require. Returns `None` if it should be forwarded to the data master as usual.
async fn run_on_quorum(
    conn: &Connection,
    masters: MasterCallers,
    lock_keys: CommandLockKeys,
    request: Vec<u8>,
) -> Result<Option<ReplyOrError>, Disconnected> {
    let keys = lock_keys.keys_in_db(conn.key().db);
    let lock_service = conn.worker().lock_service().clone();
    let CommandLockKeys { mut usage, are_only_script_args, .. } = lock_keys;
    // A tracking client must read from the data master, because no other master can send it invalidations.
    let is_tracked =
        !usage.access.is_write() && conn.dedicated().is_some_and(|dedicated| dedicated.modes().is_tracking);
    let with_text = conn.worker().shared.servers.scripts().with_text(&request);
    let script = ScriptCommand::parse(with_text.as_ref().unwrap_or(&request));
    usage.needs_data_master |= is_tracked
        || matches!(script, Some(ScriptCommand::Eval(CallForm::ReadWrite, text)) if uses_undeclared_keys(text));
    Ok(
        match conn
            .while_connected(lock_service.quorum_writes().route_command(&masters, &keys, usage))
            .await?
            .map_err(QuorumError::Lock)
        {
            Err(error) if are_only_script_args && error.to_string().starts_with("NOPERM") => None,
            Err(error) => Some(Err(error)),
            Ok(CommandRoute::FirstMaster) => None,
            Ok(CommandRoute::Master(at)) => {
                let caller = client_identity_caller(conn);
                let reply = conn
                    .while_connected(caller.quorum_callers().map_or(&caller, |masters| &masters[at]).call(request))
                    .await?;
                Some(reply.map_err(|error| LockError::unavailable(error, CommandOutcome::TryAgain).into()))
            }
            Ok(CommandRoute::AllMasters(mut plan)) => {
                plan.with_text = with_text;
                let reply = run_on_all_masters(conn, &keys, &request, &plan).await?;
                if usage.access > KeyAccess::Update {
                    tokio::task::spawn_local(async move {
                        _ = lock_service.quorum_writes().record_key_history(&masters, &keys).await
                    });
                }
                Some(reply)
            }
            Ok(CommandRoute::Replicated(mut pending)) => {
                let links = conn.worker().links();
                let key = conn.key().clone();
                // Finish even if the client disconnects: a change on the data master must also reach the other masters.
                conn.run_to_completion(async move {
                    let snapshot = key_snapshot_request(pending.keys());
                    let reply =
                        match pending.await_command(run_with_lock_snapshots(&links, &key, &request, &snapshot)).await {
                            Ok(reply) => reply,
                            // The user may not read the lock keys, but no quorum lock is affected. Forward the command as usual.
                            Err(error)
                                if error.to_string().starts_with("NOPERM")
                                    && (are_only_script_args || pending.has_only_data_keys()) =>
                            {
                                return None;
                            }
                            Err(error) => return Some(Err(error)),
                        };
                    let Some((elements, changes)) = split_exec_reply(&reply, &[0]) else {
                        return Some(Err(QuorumError::NoSnapshot));
                    };
                    Some(
                        lock_service
                            .quorum_writes()
                            .replicate(&masters, pending, changes)
                            .await
                            .map(|()| elements.concat())
                            .map_err(QuorumError::Lock),
                    )
                })
                .await?
            }
        },
    )
}

async fn run_on_all_masters(
    conn: &Connection,
    keys: &[LockKey],
    request: &[u8],
    plan: &BroadcastPlan,
) -> Result<ReplyOrError, Disconnected> {
    let quorum = conn.worker().lock_service().quorum_writes();
    conn.while_connected(quorum.write_to_all_masters(&client_identity_caller(conn), keys, request, plan))
        .await
        .map(|reply| reply.map_err(QuorumError::Lock))
}

/// A handle that sends commands with the client's identity and protocol, so that replies can be forwarded unchanged.
fn client_identity_caller(conn: &Connection) -> LinkCaller {
    conn.worker().router.caller(conn.key().clone(), Lane::Locks)
}

/// Runs `request` in a transaction on the data master, reading its lock keys before and after. Returns the reply to `EXEC`.
async fn run_with_lock_snapshots(
    links: &Rc<ServerLinks>,
    key: &LinkKey,
    request: &[u8],
    snapshot: &[u8],
) -> ReplyOrError {
    let mut link = links.try_take_dedicated(key).await.map_err(QuorumError::NoLink)?;
    let reply = run_transaction(&mut link, &[snapshot, request, snapshot]).await.map_err(|error| {
        LockError::unavailable(format_args!("the link to the first master broke: {error}"), CommandOutcome::MaybeRun)
    })?;
    if reply.is_ok() {
        link.settle_text_calls(CallOutcome::Ran);
        links.dedicated.put_back(link);
    }
    reply
}

async fn run_transaction(link: &mut DedicatedLink, commands: &[&[u8]]) -> std::io::Result<ReplyOrError> {
    // Not pipelined: if MULTI is denied, the commands must not run.
    if let Some(line) = error_text(&link.request(MULTI_COMMAND).await?) {
        return Ok(Err(QuorumError::Upstream(line)));
    }
    commands.iter().for_each(|command| link.queue_command(command));
    link.queue_request(EXEC_COMMAND);
    let mut refusal = None;
    let mut reply = Vec::new();
    for _ in 0..=commands.len() {
        reply = link.request(b"").await?;
        refusal = refusal.or_else(|| error_text(&reply));
    }
    Ok(refusal.map(QuorumError::Upstream).map_or(Ok(reply), Err))
}
