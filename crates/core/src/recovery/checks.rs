//! Schedules the reads that keep a ledger up to date. A hold can end without this node: by expiry, through another node, or by a client
//! that bypasses Lockgate. So a lease that outlives its first second is read once, which makes the upstream report the key's next change.

use super::entry::{Role, Tracking};
use super::ledger::Ledger;
use super::record::PEER_RETENTION_MS;
use crate::domain::{LockKey, MonotonicTime};
use crate::value::is_same_hold;

/// A lease that the upstream has confirmed this recently is not read yet.
const RECENTLY_CONFIRMED_MS: u64 = 500;
/// A ledger counts a lease from a reply or a copy, and so has it longer than the upstream by their delay.
const LEASE_TOLERANCE_MS: u64 = 250;
/// One sweep visits this fraction of the entries.
const SWEEP_DIVISOR: usize = 8;
const SWEEP_ENTRIES_MIN: usize = 1024;

/// A key that has to be read on the link that tracks changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueCheck {
    pub key: LockKey,
    /// The remaining lease has to be read too, because it may have changed.
    pub needs_lease: bool,
}

impl Ledger {
    /// Moves due checks to `due`, until that has `count_max`. Their keys count as tracked from now on.
    pub fn take_due_checks(&mut self, now: MonotonicTime, count_max: usize, due: &mut Vec<DueCheck>) {
        while due.len() < count_max
            && let Some(at) = self.checks.pop_due(now)
        {
            let Some(entry) = self.entries.get_mut(at) else { continue };
            let is_recent = entry.age_ms(now) < RECENTLY_CONFIRMED_MS;
            match std::mem::replace(&mut entry.tracking, Tracking::Idle) {
                Tracking::Idle => {}
                _ if entry.role != Role::Lock => {}
                Tracking::Queued if entry.until <= now => {}
                Tracking::Queued if is_recent => self.checks.schedule(at, entry, now),
                queued => due.push(DueCheck { key: entry.key(), needs_lease: queued == Tracking::QueuedWithLease }),
            }
        }
    }

    /// Whether `value` belongs to this node's lock on `key`, or there is no such lock.
    pub fn agrees_with(&self, key: &LockKey, value: Option<&[u8]>) -> bool {
        let lock = self.find(key).map(|at| &self.entries[at]).filter(|entry| entry.role == Role::Lock);
        lock.is_none_or(|lock| lock.is_lease() && value.is_some_and(|value| is_same_hold(value, lock.value())))
    }

    /// Like [`Self::agrees_with`], and this node's lease is no longer than the `left_ms` that were read by `now`.
    pub fn agrees_with_lease(&self, key: &LockKey, value: &[u8], left_ms: u64, now: MonotonicTime) -> bool {
        let is_longer = |at: usize| self.entries[at].until > now.plus_ms(left_ms + LEASE_TOLERANCE_MS);
        self.agrees_with(key, Some(value)) && !self.find(key).is_some_and(is_longer)
    }

    /// Schedules a check of a key that may have changed. Returns whether it is a lock of this node.
    pub fn on_key_changed(&mut self, key: &LockKey) -> bool {
        let Some(at) = self.find(key) else { return false };
        match &mut self.entries[at] {
            // A library changes its lease with ordinary commands.
            entry if entry.fence() == 0 => self.checks.schedule_with_lease(at, entry),
            entry => self.checks.schedule_urgently(at, entry),
        }
        self.entries[at].role == Role::Lock
    }

    /// Schedules another check, because this one failed or armed no tracking.
    pub fn repeat_check(&mut self, key: &LockKey, now: MonotonicTime) {
        if let Some(at) = self.find(key) {
            self.checks.schedule(at, &mut self.entries[at], now);
        }
    }

    /// Schedules a check of every lease: the upstream has stopped tracking them. With `were_flushed` the checks are due at once.
    pub fn on_tracking_lost(&mut self, were_flushed: bool, now: MonotonicTime) {
        for (at, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.role == Role::Lock) {
            if were_flushed && matches!(entry.tracking, Tracking::Idle | Tracking::Queued) {
                entry.tracking = Tracking::QueuedAtOnce;
                self.checks.urgent.push(at as u32);
            } else {
                self.checks.schedule(at, entry, now);
            }
        }
    }

    /// Drops a share of the entries that are no longer needed. Call it periodically. `keeps_expired` is for when a peer or a round may
    /// rely on a lock that has run out.
    pub fn sweep(&mut self, now: MonotonicTime, keeps_expired: bool) {
        self.keeps_expired = keeps_expired;
        let capacity = self.entries.capacity();
        let start = self.checks.sweep_cursor;
        let end = (start + (capacity / SWEEP_DIVISOR).max(SWEEP_ENTRIES_MIN)).min(capacity);
        for at in start..end {
            let Some(entry) = self.entries.get_mut(at) else { continue };
            if entry.role == Role::Lock && entry.until > now {
                continue;
            }
            // A peer may have extended the lock without knowing that it is one.
            if keeps_expired && entry.role == Role::Lock && !entry.is_expiry_checked && entry.fence() == 0 {
                entry.is_expiry_checked = true;
                self.checks.schedule_with_lease(at, entry);
            } else if keeps_expired && entry.age_ms(now) < PEER_RETENTION_MS {
                self.mark_unindexed(at, now);
            } else if entry.role == Role::Lock {
                self.end_state(at, now);
            } else if entry.keep_until() <= now {
                self.remove(at);
            }
        }
        self.checks.sweep_cursor = if end < capacity { end } else { 0 };
        if end == capacity {
            self.trim(now);
            // Without a link that takes the checks, the indexes of dropped entries would pile up.
            let entries = &self.entries;
            let checks = &mut self.checks;
            if checks.delayed.len() + checks.urgent.len() > 2 * entries.len() {
                let mut seen = vec![false; entries.capacity()];
                let mut is_first =
                    |at: u32| entries.contains(at as usize) && !std::mem::replace(&mut seen[at as usize], true);
                checks.urgent.retain(|at| is_first(*at));
                checks.delayed.retain(|(at, _)| is_first(*at));
            }
            if checks.delayed.len() * 4 < checks.delayed.capacity() {
                checks.delayed.shrink_to_fit();
                checks.urgent.shrink_to_fit();
            }
        }
    }
}
