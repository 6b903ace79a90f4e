//! Copies of the leases that are too long for a restart guard to wait out. A peer keeps the record under the same number, and
//! restores it like its own.

use super::entry::{Copying, Entry, Role};
use super::ledger::Ledger;
use super::permit::SHORT_LEASE_MAX_MS;
use super::record::{KeyState, NO_EXPIRY, Origin};
use super::unprotected::Unprotected;
use crate::domain::{LockKey, MonotonicTime};
use crate::value::LockValue;

/// The latest record of a key that has or had a long lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseCopy {
    pub key: LockKey,
    pub number: u64,
    pub position: u8,
    /// The highest fence that was released, or 0.
    pub released_fence: u64,
    /// Empty if the hold has ended.
    pub value: Vec<u8>,
    /// `None` without an expiry.
    pub left_ms: Option<u64>,
}

impl LeaseCopy {
    fn of(entry: &Entry, now: MonotonicTime) -> Option<LeaseCopy> {
        let key = entry.key();
        let released_fence = entry.released_fence;
        if entry.is_lease() && entry.until > now && !entry.value().is_empty() {
            let left_ms = (entry.until != NO_EXPIRY).then(|| entry.until.micros_since(now).div_ceil(1000));
            let number = entry.number;
            let position = entry.position;
            let value = entry.value().to_vec();
            return Some(LeaseCopy { key, number, position, released_fence, value, left_ms });
        }
        // The key may hold data now, which is not sent.
        let is_replaced =
            matches!(entry.omitted, Some(Unprotected::Rule | Unprotected::Size)) && entry.role != Role::Absent;
        let number = if is_replaced { entry.number } else { entry.absent_at };
        let position = if is_replaced || entry.role == Role::Absent { entry.position } else { 0 };
        (number > 0).then(|| LeaseCopy { key, number, position, released_fence, value: Vec::new(), left_ms: None })
    }

    pub fn state(&self) -> KeyState<'_> {
        match self.value.is_empty() {
            true => KeyState::Absent,
            false => KeyState::Present { content: Ok(&self.value), left_ms: self.left_ms },
        }
    }
}

impl KeyState<'_> {
    #[inline]
    pub fn is_long_lease(&self) -> bool {
        matches!(self, KeyState::Present { content: Ok(_), left_ms }
            if left_ms.is_none_or(|left_ms| left_ms > SHORT_LEASE_MAX_MS))
    }

    /// A library's lock is copied only when its confirmation [requires](Ledger::require_copy) that.
    #[inline]
    fn is_native_hold(&self) -> bool {
        matches!(self, KeyState::Present { content: Ok(value), .. } if LockValue::parse(value).is_some())
    }
}

impl Ledger {
    /// What the entry at `at` is after a record of `state`. Queues it for the peers if it is a long lease, or replaces one.
    #[inline]
    pub(super) fn follow_copy(&mut self, at: usize, state: KeyState<'_>, origin: Origin) -> Copying {
        let before = self.entries[at].copying;
        let after = match origin {
            Origin::Copy => return Copying::Copy,
            // Each peer checks its copies itself.
            Origin::Check => return before,
            Origin::Take | Origin::Extension if state.is_long_lease() && state.is_native_hold() => Copying::Original,
            _ if !self.entries[at].is_copied() => return before,
            _ if state.is_long_lease() => Copying::Original,
            _ => Copying::Former,
        };
        self.queued_copies.push(at as u32);
        after
    }

    /// Makes sure that the lease of `key` is queued for the peers, or has been. A check can have overtaken its record.
    pub fn require_copy(&mut self, key: &LockKey) {
        if let Some(at) = self.find(key).filter(|at| !self.entries[*at].is_copied()) {
            self.update(at, |entry| entry.copying = if entry.is_lease() { Copying::Original } else { Copying::Former });
            self.queued_copies.push(at as u32);
        }
    }

    /// Call it when the lease of `key` has been read for a takeover.
    pub fn mark_inherited(&mut self, key: &LockKey) {
        if let Some(at) = self.find(key).filter(|at| self.entries[*at].copying == Copying::Original) {
            self.update(at, |entry| entry.copying = Copying::Inherited);
        }
    }

    #[inline]
    pub fn has_queued_copies(&self) -> bool {
        !self.queued_copies.is_empty()
    }

    pub fn discard_queued_copies(&mut self) {
        self.queued_copies.clear();
    }

    pub fn take_queued_copies(&mut self, now: MonotonicTime, copies: &mut Vec<LeaseCopy>) {
        self.queued_copies.sort_unstable();
        self.queued_copies.dedup();
        let entries = self.queued_copies.drain(..).filter_map(|at| self.entries.get(at as usize));
        copies.extend(entries.filter_map(|entry| LeaseCopy::of(entry, now)));
    }

    /// Adds the latest record of each key that has or had a long lease, whichever node has granted it.
    pub fn collect_copies(&self, now: MonotonicTime, copies: &mut Vec<LeaseCopy>) {
        let entries = self.entries.iter().map(|(_, entry)| entry).filter(|entry| entry.copying != Copying::No);
        copies.extend(entries.filter_map(|entry| LeaseCopy::of(entry, now)));
    }

    /// The most time that one of this node's own protected leases has left, among the short ones and among the long ones.
    pub fn longest_leases_ms(&self, now: MonotonicTime) -> [u64; 2] {
        let mut longest = [0; 2];
        let is_protected =
            |entry: &Entry| entry.fence() > 0 || (self.rules.policy_of)(entry.key().lock_name()).is_guarded();
        let own = self.entries.iter().map(|(_, entry)| entry).filter(|entry| entry.is_lease() && !entry.is_copy());
        for entry in own.filter(|entry| is_protected(entry)) {
            let left_ms = entry.until.micros_since(now).div_ceil(1000);
            let longest = &mut longest[usize::from(left_ms > SHORT_LEASE_MAX_MS)];
            *longest = left_ms.max(*longest);
        }
        longest
    }
}
