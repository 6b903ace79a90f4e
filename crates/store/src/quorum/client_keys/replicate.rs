//! After a command has run on the quorum's first master, copies its changes of lock keys to the other masters by compare-and-set.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::locate::{MasterReplies, QuorumRouter};
use super::plan::{KeyLocation, KeyPlacement};
use super::state::{KeyChange, KeyState};
use crate::error::{BoxedResult, Result, StoreError};
use crate::quorum::fan_out::{ALL_MASTERS, MAX_VOTE_AGE};
use crate::quorum::key_guards::KeyGuard;
use crate::script::ScriptArgs;
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse};

/// How long a command may block this node's other requests on its keys. The limit matters if the data master hangs.
const KEY_GUARD_HOLD_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_KEY_COPIES: usize = 256;

/// A command that is about to run on the data master, and whose changes must then be copied to the other masters. The data master is up to
/// date for all of the command's keys.
pub struct PendingReplication {
    pub(super) keys: Vec<LockKey>,
    pub(super) key_locations: Vec<KeyLocation>,
    pub(super) key_usage: LockKeyUse,
    pub(super) key_guards: Vec<KeyGuard>,
    /// A time before the command ran.
    pub(super) routed_at: Instant,
}

impl PendingReplication {
    pub fn keys(&self) -> &[LockKey] {
        &self.keys
    }

    /// Whether all keys are ordinary data, which only the quorum's first master stores.
    pub fn has_only_data_keys(&self) -> bool {
        self.key_locations.iter().all(KeyLocation::is_on_data_master_only)
    }

    /// Awaits `command`, which runs on the data master. If the command is slow, unblocks this node's other requests on its keys.
    pub async fn await_command<F: Future>(&mut self, command: F) -> F::Output {
        let mut command = pin!(command);
        if let Ok(output) = tokio::time::timeout(KEY_GUARD_HOLD_TIMEOUT, &mut command).await {
            return output;
        }
        self.key_guards.clear();
        command.await
    }
}

/// Returns the change to apply to the other masters, if any.
fn change_to_replicate(change: KeyChange, placement: &KeyPlacement, usage: LockKeyUse) -> Option<KeyChange> {
    if change.is_unchanged() {
        return None;
    }
    let KeyChange { before, after } = change;
    if !before.exists() {
        // A new collection counts as ordinary data and is not copied, unless a script that uses only lock keys created it as a lock.
        let is_lock = after.is_string() || (after.is_copyable() && !usage.needs_data_master);
        return is_lock.then_some(KeyChange { before, after });
    }
    if *placement == KeyPlacement::Data || (*placement == KeyPlacement::Absent && !before.is_string()) {
        return None;
    }
    // A collection that is too large to copy is deleted on the other masters, and stays on the first master as ordinary data.
    Some(KeyChange { before, after: if after.is_copyable() { after } else { KeyState::absent() } })
}

impl QuorumRouter<'_> {
    pub fn replicate_changes(&self, pending: PendingReplication, changes: Vec<KeyChange>) -> BoxedResult<'_, ()> {
        Box::pin(self.copy_changes_to_masters(pending, changes))
    }

    async fn copy_changes_to_masters(&self, pending: PendingReplication, changes: Vec<KeyChange>) -> Result<()> {
        let PendingReplication { keys, key_locations, key_usage, mut key_guards, routed_at } = pending;
        let mut copies = Vec::new();
        for ((key, location), change) in keys.iter().zip(&key_locations).zip(changes) {
            let exists = change.after.exists();
            let was_quorum = matches!(location.placement, KeyPlacement::Quorum(_));
            match change_to_replicate(change, &location.placement, key_usage) {
                Some(change) => copies.push((key, change)),
                None => self.placement_history.set_is_data_key(key, exists && !was_quorum),
            }
        }
        for guard in &mut key_guards {
            if copies.iter().any(|(key, change)| **key == guard.key && change.before.digest != change.after.digest) {
                guard.state().last_written_value = None;
            }
        }
        let created = copies.iter().find(|(_, change)| !change.before.exists());
        let (ignored, cause) = match created.filter(|_| key_usage.access != KeyAccess::Overwrite) {
            Some((key, _)) => match self.masters_unable_to_vote(key).await {
                Ok(ignored) => (ignored, None),
                Err(StoreError::NoMajority(reason)) => (ALL_MASTERS.to_vec(), Some(reason)),
                Err(other) => (ALL_MASTERS.to_vec(), Some(other.to_string())),
            },
            None => (Vec::new(), None),
        };
        let mut unconfirmed = None;
        for batch in copies.chunks(MAX_CONCURRENT_KEY_COPIES) {
            let confirmed = batch.iter().map(|(key, change)| self.copy_change(key, change, &ignored, routed_at));
            let confirmed = join_all(confirmed).await;
            unconfirmed =
                unconfirmed.or(confirmed.iter().position(|is_confirmed| !is_confirmed).map(|index| batch[index].0));
        }
        let Some(key) = unconfirmed else { return Ok(()) };
        let cause = cause.unwrap_or_else(|| format!("no majority of the quorum confirmed its change to '{key}'"));
        Err(StoreError::NoMajority(format!(
            "the command has run on the first master, but {cause}; do not rely on the lock, and check the data before retrying"
        )))
    }

    /// Copies one change and returns whether a majority has it. A key that was created on too few masters is deleted again.
    async fn copy_change(&self, key: &LockKey, change: &KeyChange, ignored: &[usize], routed_at: Instant) -> bool {
        let KeyChange { before, after } = change;
        let count = self.as_service_user.masters.count();
        if after.exists() {
            self.placement_history.record_replicated(key, &after.digest);
            self.placement_history.set_is_data_key(key, false);
        }
        let mut replies = self.compare_and_set(&ALL_MASTERS[1..], key, before, after).await;
        replies[0] = Some(Ok(b":1\r\n".to_vec()));
        let reply = |index: usize| replies[index].as_ref().and_then(|reply| reply.as_deref().ok());
        let confirms = |index: &usize| match reply(*index) {
            // The data master may have restarted since, and its guard may have ended before the other masters got the lock.
            _ if *index == 0 && after.exists() && routed_at.elapsed() > MAX_VOTE_AGE => false,
            // The master did not have the old value. That is a success only if the change deletes the key.
            Some(b":0\r\n") => !after.exists(),
            Some(b":1\r\n") => before.exists() || !ignored.contains(index),
            _ => false,
        };
        let is_confirmed = (0..count).filter(confirms).count() > count / 2;
        if !is_confirmed && !before.exists() {
            let written: Vec<usize> = (0..count).filter(|index| reply(*index) != Some(b":0\r\n")).collect();
            self.compare_and_set(&written, key, after, before).await;
        }
        is_confirmed
    }

    /// Copies each key that a majority has, but the data master lacks, to the data master. Returns whether any key was copied. With
    /// `may_replace`, it also replaces a hold that only the data master has.
    pub(super) async fn restore_on_data_master(
        &self,
        keys: &[LockKey],
        locations: &[KeyLocation],
        may_replace: bool,
    ) -> bool {
        let mut has_copied = false;
        for (key, location) in keys.iter().zip(locations) {
            let Some(first) = location.data_master_state() else { continue };
            let snapshot = if may_replace && location.has_rival_on_data_master() {
                self.agreed_snapshot(key, location.state_per_master.len()).await
            } else if location.is_on_majority() && !first.exists() {
                self.snapshot_of_a_copy(key, location).await
            } else {
                None
            };
            if let Some(state) = snapshot.filter(KeyState::is_copyable) {
                let replies = self.compare_and_set(&[0], key, first, &state).await;
                has_copied |= matches!(&replies[0], Some(Ok(reply)) if reply == b":1\r\n");
            }
        }
        has_copied
    }

    async fn snapshots(&self, key: &LockKey, masters: &[usize]) -> Vec<KeyState> {
        let pending = self.send_key_state_script(masters, ScriptArgs::new(&[&key.name], &[b"snapshot"]));
        let replies = self.collect_all_replies(pending).await.into_iter();
        replies.filter_map(|reply| KeyState::parse_all(&reply?.ok()?)?.pop()).collect()
    }

    /// The key on one master, if that still has what the majority has reported.
    async fn snapshot_of_a_copy(&self, key: &LockKey, location: &KeyLocation) -> Option<KeyState> {
        let total = location.state_per_master.len();
        let source = (1..total).find(|index| location.is_up_to_date_on(*index))?;
        self.snapshots(key, &[source]).await.pop().filter(|state| location.count_matching(state) > total / 2)
    }

    /// The key as a majority has it exactly, without the data master. A lookup compares collections only by type.
    async fn agreed_snapshot(&self, key: &LockKey, total: usize) -> Option<KeyState> {
        let states = self.snapshots(key, &Vec::from_iter(1..total)).await;
        let is_agreed =
            |state: &&KeyState| states.iter().filter(|other| other.digest == state.digest).count() > total / 2;
        states.iter().find(is_agreed).cloned()
    }

    async fn compare_and_set(&self, targets: &[usize], key: &LockKey, old: &KeyState, new: &KeyState) -> MasterReplies {
        let pttl = new.pttl.to_string();
        let mut args = ScriptArgs::new(
            &[&key.name],
            &[b"replace", &old.redis_type, &old.digest, &new.redis_type, pttl.as_bytes()],
        );
        for element in &new.elements {
            args.push(element);
        }
        let pending = self.send_key_state_script(targets, args);
        // The data master already has the change. Add an empty reply for it, so that it counts towards the awaited majority.
        if !targets.contains(&0) {
            pending.push(Box::pin(std::future::ready((0, Ok(Vec::new())))));
        }
        self.collect_all_replies(pending).await
    }
}
