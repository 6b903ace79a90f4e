//! A client's transaction that writes lock keys of a quorum. It runs on the first master. Lockgate queues a snapshot before the first
//! write of each key and another one at the end, removes them from the reply, and copies the difference to the other masters.

use super::lock_keys::NamedLocks;
use super::lock_writes::{EXEC, NO_SNAPSHOT, ReplyOrError, error_line, error_reply};
use super::own::OwnMode;
use super::{Gone, Session};
use crate::commands::lock_writes::{KeyAccess, LockKeyUse};
use crate::domain::LockKey;
use crate::protocol::args::args;
use crate::store::quorum::{CommandRoute, PendingReplication, snapshot_request, split_snapshots};

/// Maximum number of lock keys that one transaction may write.
const KEYS_MAX: usize = 1024;
/// Maximum total size of those key names.
const NAME_BYTES_MAX: usize = 1 << 20;
const CHANGES_CONNECTION: &str = "on a quorum, a transaction that writes lock keys cannot contain connection commands \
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

impl OwnMode {
    /// Whether `command` is the `EXEC` of a transaction that writes lock keys.
    pub(super) fn ends_lock_transaction(&self, command: &[u8]) -> bool {
        self.talk.snapshots().is_some() && {
            let mut words = args(command);
            words.next().is_some_and(|name| name.eq_ignore_ascii_case(b"exec")) && words.next().is_none()
        }
    }
}

impl Session {
    /// Prepares the open transaction for a command on `locks`. Returns whether the command was refused.
    pub(super) async fn queue_with_locks(&mut self, locks: NamedLocks) -> Result<bool, Gone> {
        let (mut keys, usage) = (self.lock_keys(&locks), LockKeyUse { needs_first: true, ..locks.usage });
        if !usage.access.writes_strings() {
            let masters = self.master_callers();
            match self.guard(self.worker.coordinator().route(&masters, &keys, usage)).await? {
                Ok(CommandRoute::Replicated(_)) => {}
                Ok(_) => return Ok(false),
                Err(line) => return Ok(self.refuse_on_own(&line)),
            }
        }
        let Some(own) = self.own.as_mut() else { return Ok(false) };
        if own.talk.noted() > 0 || own.talk.is_subscribed() {
            return Ok(self.refuse_on_own(&format!("ERR {CHANGES_CONNECTION}")));
        }
        let access = if usage.access.writes_strings() { usage.access } else { KeyAccess::Update };
        let position = own.talk.queued() as usize;
        let snapshots =
            own.talk.snapshots_mut().get_or_insert(QueuedSnapshots { keys: Vec::new(), positions: Vec::new(), access });
        snapshots.access = snapshots.access.max(access);
        keys.retain(|key| !snapshots.keys.contains(key));
        if keys.is_empty() {
            return Ok(false);
        }
        let name_bytes: usize = snapshots.keys.iter().chain(&keys).map(|key| key.name.len()).sum();
        if snapshots.keys.len() + keys.len() > KEYS_MAX || name_bytes > NAME_BYTES_MAX {
            return Ok(self.refuse_on_own(&format!(
                "ERR on a quorum, a transaction can write at most {KEYS_MAX} lock keys with {NAME_BYTES_MAX} bytes of \
                 names; split it"
            )));
        }
        snapshots.keys.extend_from_slice(&keys);
        snapshots.positions.push(position);
        // If the server refuses the snapshot, it aborts the transaction.
        let Some(line) = error_line(&self.ask_own(&snapshot_request(&keys)).await?) else { return Ok(false) };
        self.answer_or_fail(Err(line));
        Ok(true)
    }

    /// Runs the `EXEC` of a transaction with snapshots; `false` if it is forwarded because nothing will run.
    pub(super) async fn exec_with_locks(&mut self) -> Result<bool, Gone> {
        self.drain().await?;
        let Some(own) = self.own.as_ref().filter(|own| !own.talk.is_aborted()) else { return Ok(false) };
        let Some(QueuedSnapshots { keys, positions, access }) = own.talk.snapshots().cloned() else { return Ok(false) };
        let route = if own.talk.noted() > 0 {
            Err(CHANGES_CONNECTION.to_owned())
        } else {
            let usage = LockKeyUse { needs_first: true, is_exec: true, ..LockKeyUse::of(access) };
            let masters = self.master_callers();
            self.guard(self.worker.coordinator().route(&masters, &keys, usage)).await?
        };
        let why = match route {
            Ok(CommandRoute::Replicated(pending)) => {
                let reply = self.exec_and_replicate(pending, &positions).await?;
                self.answer_or_fail(reply);
                return Ok(true);
            }
            Ok(_) => "its lock keys cannot be copied to the other masters".to_owned(),
            Err(why) => why,
        };
        if let Some(own) = self.own.as_mut() {
            own.discard(error_reply(&format!("EXECABORT Transaction discarded because of: {why}")));
        }
        Ok(true)
    }

    async fn exec_and_replicate(
        &mut self,
        mut pending: PendingReplication,
        positions: &[usize],
    ) -> Result<ReplyOrError, Gone> {
        let snapshot = snapshot_request(pending.keys());
        let exec = async {
            self.ask_own(&snapshot).await?;
            self.ask_own(EXEC).await
        };
        let reply = pending.run(exec).await?;
        if let Some(own) = self.own.as_mut() {
            own.record_own_exec();
        }
        // An error, or nil because a watched key has changed.
        if !reply.starts_with(b"*") || reply.starts_with(b"*-1") {
            return Ok(Ok(reply));
        }
        let Some((elements, changes)) = split_snapshots(&reply, positions) else { return Ok(Err(NO_SNAPSHOT.into())) };
        let reply = [format!("*{}\r\n", elements.len()).as_bytes(), &elements.concat()].concat();
        let (coordinator, masters) = (self.worker.coordinator().clone(), self.master_callers());
        self.run_to_completion(async move { coordinator.replicate(&masters, pending, changes).await.map(|()| reply) })
            .await
    }
}
