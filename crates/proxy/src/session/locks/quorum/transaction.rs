//! A client's transaction that writes lock keys of a quorum. It runs on the data master. Lockgate queues a snapshot (a read of the keys)
//! before each key's first write and at the end, hides the snapshots from the client, and copies the changes to the other masters.

use super::keys::CommandLockKeys;
use crate::session::backend::{ConnectionState, QueuedLockSnapshots};
use crate::session::{Connection, Disconnected, LockClient, SerialError, SerialResult};
use crate::wire::{error_reply, error_text};
use lockgate_core::domain::LockKey;
use lockgate_engine::LockError;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};
use lockgate_resp::protocol::args::args;
use lockgate_store::quorum::{CommandRoute, MasterCallers, PendingReplication, key_snapshot_request, split_exec_reply};
use lockgate_upstream::links::DedicatedLinkError;

/// Maximum number of lock keys that one transaction may write.
const TRANSACTION_LOCK_KEYS_MAX: usize = 1024;

/// Maximum total size of the lock key names that one transaction may write.
const TRANSACTION_KEY_BYTES_MAX: usize = 1 << 20;

const CONNECTION_COMMAND_IN_MULTI_ERROR: &str = "on a quorum, a transaction that writes lock keys cannot contain connection commands \
                                  such as SELECT, CLIENT or SUBSCRIBE, or run on a subscribed connection";

/// Its text is the error reply, without the leading `-`.
#[derive(Debug, thiserror::Error)]
pub enum QuorumError {
    /// An error line of the upstream.
    #[error("{0}")]
    Upstream(String),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("{0}")]
    NoLink(DedicatedLinkError),
    #[error("ERR {CONNECTION_COMMAND_IN_MULTI_ERROR}")]
    ConnectionCommand,
    #[error(
        "ERR on a quorum, a transaction can write at most {TRANSACTION_LOCK_KEYS_MAX} lock keys with {TRANSACTION_KEY_BYTES_MAX} bytes of names; split it"
    )]
    TooManyKeys,
    #[error(
        "ERR the command has run on the first master of the quorum, but its lock keys could not be read; see docs/deploy/permissions.md"
    )]
    NoSnapshot,
}

impl QuorumError {
    pub fn reply(self) -> Vec<u8> {
        error_reply(self.to_string())
    }
}

pub type ReplyOrError = Result<Vec<u8>, QuorumError>;

pub(super) fn is_exec(command: &[u8]) -> bool {
    args(command).next().is_some_and(|name| name.eq_ignore_ascii_case(b"exec"))
}

/// Whether `command` is the `EXEC` of a transaction that writes lock keys.
pub fn is_exec_with_lock_writes(state: &ConnectionState, command: &[u8]) -> bool {
    state.transaction.lock_snapshots.is_some() && is_exec(command)
}

/// Queues a read of `lock_keys` in the open transaction, before a command writes them. Returns whether the command was refused.
pub async fn prepare_queued_lock_write(
    conn: &mut Connection,
    locks: &mut LockClient,
    lock_keys: CommandLockKeys,
) -> SerialResult<bool> {
    let keys = lock_keys.keys_in_db(conn.key().db);
    let usage = LockKeyUse { needs_data_master: true, ..lock_keys.usage };
    let mut access = Ok(usage.access);
    if !usage.access.writes_strings() {
        let masters = locks.master_callers(conn);
        let quorum = conn.worker().lock_service().quorum_writes();
        access = match conn.while_connected(quorum.route_command(&masters, &keys, usage)).await? {
            Ok(CommandRoute::Replicated(_)) => Ok(KeyAccess::Update),
            Ok(_) => return Ok(false),
            Err(error) => Err(error.into()),
        };
    }
    let Some(dedicated) = conn.dedicated_mut() else { return Ok(false) };
    match access.and_then(|access| record_lock_snapshot(&mut dedicated.state, keys, access)) {
        Ok(new_keys) if new_keys.is_empty() => Ok(false),
        // If the server refuses the snapshot, it aborts the transaction.
        Ok(new_keys) => error_text(&conn.call_on_dedicated(&key_snapshot_request(&new_keys)).await?)
            .map_or(Ok(false), |line| Err(SerialError::reply(line))),
        Err(error) => {
            dedicated.reject_command(error.reply());
            Ok(true)
        }
    }
}

/// Returns those `keys` that the transaction has not written yet, and records where their snapshot will be in the `EXEC` reply.
fn record_lock_snapshot(
    state: &mut ConnectionState,
    mut keys: Vec<LockKey>,
    strongest_access: KeyAccess,
) -> Result<Vec<LockKey>, QuorumError> {
    if state.transaction.stateful_count() > 0 || state.modes.is_subscribed() {
        return Err(QuorumError::ConnectionCommand);
    }
    let position = state.transaction.len as usize;
    let snapshots = state.transaction.lock_snapshots.get_or_insert(QueuedLockSnapshots {
        keys: Vec::new(),
        exec_indexes: Vec::new(),
        strongest_access,
    });
    snapshots.strongest_access = snapshots.strongest_access.max(strongest_access);
    keys.retain(|key| !snapshots.keys.contains(key));
    if keys.is_empty() {
        return Ok(keys);
    }
    let name_bytes: usize = snapshots.keys.iter().chain(&keys).map(|key| key.name.len()).sum();
    if snapshots.keys.len() + keys.len() > TRANSACTION_LOCK_KEYS_MAX || name_bytes > TRANSACTION_KEY_BYTES_MAX {
        return Err(QuorumError::TooManyKeys);
    }
    snapshots.keys.extend_from_slice(&keys);
    snapshots.exec_indexes.push(position);
    Ok(keys)
}

/// Prepares an `EXEC` whose conditions test `lock_keys`. The data master decides them, so it must agree with the majority. Returns whether
/// the transaction was discarded instead.
pub async fn prepare_exec_conditions(
    conn: &mut Connection,
    locks: &mut LockClient,
    lock_keys: CommandLockKeys,
) -> SerialResult<bool> {
    let mut keys = lock_keys.keys_in_db(conn.key().db);
    let Some(queue) = conn.dedicated_mut().map(|dedicated| &mut dedicated.state.transaction) else { return Ok(false) };
    if queue.is_aborted {
        return Ok(false);
    }
    if let Some(written) = &mut queue.lock_snapshots {
        // With a condition, the reply to a plain `SET` shows whether its key was free.
        if written.strongest_access == KeyAccess::Overwrite {
            written.strongest_access = KeyAccess::Create;
        }
        keys.retain(|key| !written.keys.contains(key));
    }
    if keys.is_empty() {
        return Ok(false);
    }
    let masters = locks.master_callers(conn);
    let quorum = conn.worker().lock_service().quorum_writes();
    let Err(error) = conn.while_connected(quorum.route_command(&masters, &keys, lock_keys.usage)).await? else {
        return Ok(false);
    };
    discard_transaction(conn, &error.to_string());
    Ok(true)
}

fn discard_transaction(conn: &mut Connection, reason: &str) {
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.discard_transaction(error_reply(format!("EXECABORT Transaction discarded because of: {reason}")));
    }
}

/// Runs `exec` for a transaction that writes lock keys. Returns `false` if the transaction is aborted or has none, so `exec` can be
/// forwarded.
pub async fn exec_with_lock_writes(conn: &mut Connection, locks: &mut LockClient, exec: &[u8]) -> SerialResult<bool> {
    let queue = conn.dedicated().map(|dedicated| &dedicated.state.transaction);
    let Some(queue) = queue.filter(|queue| !queue.is_aborted) else { return Ok(false) };
    let Some(QueuedLockSnapshots { keys, exec_indexes, strongest_access }) = queue.lock_snapshots.clone() else {
        return Ok(false);
    };
    let masters = locks.master_callers(conn);
    let route = if queue.stateful_count() > 0 {
        Err(CONNECTION_COMMAND_IN_MULTI_ERROR.to_owned())
    } else {
        let usage =
            LockKeyUse { needs_data_master: true, is_exec: true, ..LockKeyUse::lock_keys_only(strongest_access) };
        conn.while_connected(conn.worker().lock_service().quorum_writes().route_command(&masters, &keys, usage))
            .await?
            .map_err(|error| error.to_string())
    };
    let reason = match route {
        Ok(CommandRoute::Replicated(pending)) => {
            let report_releases = locks.watch_releases(conn, keys, strongest_access);
            let reply = exec_and_replicate(conn, masters, pending, &exec_indexes, exec).await?;
            report_releases.into_iter().for_each(|report| report());
            conn.send_reply(&reply.unwrap_or_else(QuorumError::reply));
            return Ok(true);
        }
        Ok(_) => "its lock keys cannot be copied to the other masters".to_owned(),
        Err(reason) => reason,
    };
    discard_transaction(conn, &reason);
    Ok(true)
}

async fn exec_and_replicate(
    conn: &mut Connection,
    masters: MasterCallers,
    mut pending: PendingReplication,
    positions: &[usize],
    exec: &[u8],
) -> Result<ReplyOrError, Disconnected> {
    let snapshot = key_snapshot_request(pending.keys());
    let run = async {
        conn.call_on_dedicated(&snapshot).await?;
        conn.call_on_dedicated(exec).await
    };
    let reply = pending.await_command(run).await?;
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.record_internal_exec();
    }
    // The transaction did not run: the reply is an error, or nil because a watched key has changed or a condition has failed.
    if !reply.starts_with(b"*") || reply.starts_with(b"*-1") {
        return Ok(Ok(reply));
    }
    let Some((elements, changes)) = split_exec_reply(&reply, positions) else {
        return Ok(Err(QuorumError::NoSnapshot));
    };
    let reply = [format!("*{}\r\n", elements.len()).as_bytes(), &elements.concat()].concat();
    let lock_service = conn.worker().lock_service().clone();
    // Finish even if the client disconnects: a change on the data master must also reach the other masters.
    let replication = async move {
        lock_service
            .quorum_writes()
            .replicate(&masters, pending, changes)
            .await
            .map(|()| reply)
            .map_err(QuorumError::Lock)
    };
    conn.run_to_completion(replication).await
}
