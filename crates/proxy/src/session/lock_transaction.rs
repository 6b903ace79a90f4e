//! A client's transaction that writes lock keys of a quorum. It runs on the first master. Lockgate queues a snapshot before the first
//! write of each key and another one at the end, removes them from the reply, and copies the difference to the other masters.

use super::dedicated::DedicatedMode;
use super::lock_keys::CommandLockKeys;
use super::lock_writes::{EXEC, NO_SNAPSHOT_ERROR, ReplyOrError, error_line, error_reply};
use super::{Disconnected, Session};
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};
use lockgate_resp::protocol::args::args;
use lockgate_store::quorum::{CommandRoute, PendingReplication, snapshot_request, split_snapshots};

/// Maximum number of lock keys that one transaction may write.
const KEYS_MAX: usize = 1024;
/// Maximum total size of those key names.
const NAME_BYTES_MAX: usize = 1 << 20;
const CONNECTION_COMMAND_ERROR: &str = "on a quorum, a transaction that writes lock keys cannot contain connection commands \
                                  such as SELECT, CLIENT or SUBSCRIBE, or run on a subscribed connection";

/// The snapshots that are queued in the open transaction.
#[derive(Clone)]
pub(super) struct QueuedSnapshots {
    keys: Vec<LockKey>,
    /// The positions of the snapshots in the reply to `EXEC`.
    positions: Vec<usize>,
    /// The strongest access to the keys by any queued command.
    access: KeyAccess,
}

impl DedicatedMode {
    /// Whether `command` is the `EXEC` of a transaction that writes lock keys.
    pub(super) fn ends_lock_transaction(&self, command: &[u8]) -> bool {
        self.state.snapshots().is_some() && {
            let mut argv = args(command);
            argv.next().is_some_and(|name| name.eq_ignore_ascii_case(b"exec")) && argv.next().is_none()
        }
    }
}

impl Session {
    /// Prepares the open transaction for a command on `locks`. Returns whether the command was refused.
    pub(super) async fn queue_with_locks(&mut self, locks: CommandLockKeys) -> Result<bool, Disconnected> {
        let (mut keys, usage) = (self.lock_keys(&locks), LockKeyUse { needs_first_master: true, ..locks.usage });
        if !usage.access.writes_strings() {
            let masters = self.master_callers();
            match self.while_connected(self.worker.lock_service().route(&masters, &keys, usage)).await? {
                Ok(CommandRoute::Replicated(_)) => {}
                Ok(_) => return Ok(false),
                Err(line) => return Ok(self.reject_on_dedicated(&line)),
            }
        }
        let Some(dedicated) = self.dedicated.as_mut() else { return Ok(false) };
        if dedicated.state.tracked_count() > 0 || dedicated.state.is_subscribed() {
            return Ok(self.reject_on_dedicated(&format!("ERR {CONNECTION_COMMAND_ERROR}")));
        }
        let access = if usage.access.writes_strings() { usage.access } else { KeyAccess::Update };
        let position = dedicated.state.queued_count() as usize;
        let snapshots = dedicated.state.snapshots_mut().get_or_insert(QueuedSnapshots {
            keys: Vec::new(),
            positions: Vec::new(),
            access,
        });
        snapshots.access = snapshots.access.max(access);
        keys.retain(|key| !snapshots.keys.contains(key));
        if keys.is_empty() {
            return Ok(false);
        }
        let name_bytes: usize = snapshots.keys.iter().chain(&keys).map(|key| key.name.len()).sum();
        if snapshots.keys.len() + keys.len() > KEYS_MAX || name_bytes > NAME_BYTES_MAX {
            return Ok(self.reject_on_dedicated(&format!(
                "ERR on a quorum, a transaction can write at most {KEYS_MAX} lock keys with {NAME_BYTES_MAX} bytes of \
                 names; split it"
            )));
        }
        snapshots.keys.extend_from_slice(&keys);
        snapshots.positions.push(position);
        // If the server refuses the snapshot, it aborts the transaction.
        let Some(line) = error_line(&self.call_on_dedicated(&snapshot_request(&keys)).await?) else { return Ok(false) };
        self.send_reply_or_error(Err(line));
        Ok(true)
    }

    /// Runs the `EXEC` of a transaction with snapshots; `false` if it is forwarded because nothing will run.
    pub(super) async fn exec_with_locks(&mut self) -> Result<bool, Disconnected> {
        self.drain().await?;
        let Some(dedicated) = self.dedicated.as_ref().filter(|dedicated| !dedicated.state.is_aborted()) else {
            return Ok(false);
        };
        let Some(QueuedSnapshots { keys, positions, access }) = dedicated.state.snapshots().cloned() else {
            return Ok(false);
        };
        let route = if dedicated.state.tracked_count() > 0 {
            Err(CONNECTION_COMMAND_ERROR.to_owned())
        } else {
            let usage = LockKeyUse { needs_first_master: true, is_exec: true, ..LockKeyUse::lock_keys_only(access) };
            let masters = self.master_callers();
            self.while_connected(self.worker.lock_service().route(&masters, &keys, usage)).await?
        };
        let reason = match route {
            Ok(CommandRoute::Replicated(pending)) => {
                let reply = self.exec_and_replicate(pending, &positions).await?;
                self.send_reply_or_error(reply);
                return Ok(true);
            }
            Ok(_) => "its lock keys cannot be copied to the other masters".to_owned(),
            Err(reason) => reason,
        };
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.discard(error_reply(&format!("EXECABORT Transaction discarded because of: {reason}")));
        }
        Ok(true)
    }

    async fn exec_and_replicate(
        &mut self,
        mut pending: PendingReplication,
        positions: &[usize],
    ) -> Result<ReplyOrError, Disconnected> {
        let snapshot = snapshot_request(pending.keys());
        let exec = async {
            self.call_on_dedicated(&snapshot).await?;
            self.call_on_dedicated(EXEC).await
        };
        let reply = pending.run(exec).await?;
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.record_internal_exec();
        }
        // An error, or nil because a watched key has changed.
        if !reply.starts_with(b"*") || reply.starts_with(b"*-1") {
            return Ok(Ok(reply));
        }
        let Some((elements, changes)) = split_snapshots(&reply, positions) else {
            return Ok(Err(NO_SNAPSHOT_ERROR.into()));
        };
        let reply = [format!("*{}\r\n", elements.len()).as_bytes(), &elements.concat()].concat();
        let (lock_service, masters) = (self.worker.lock_service().clone(), self.master_callers());
        self.run_to_completion(async move { lock_service.replicate(&masters, pending, changes).await.map(|()| reply) })
            .await
    }
}
