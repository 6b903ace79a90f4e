//! The leases that a node has acknowledged, and the holds that it knows to have ended.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use hashbrown::HashTable;
use slab::Slab;

use super::check_queue::CheckQueue;
use super::entry::{Entry, EntryKind, LIBRARY_VALUE_BYTES_MAX, can_identify_hold, entry_bytes, index_hash};
use super::set_locks::{SET_LOCK_VALUE_BYTES_MAX, SetLockKeys, UNLIMITED_END_RETENTION_MS, is_unlimited};
use super::snapshot::{is_snapshot, merge, share_holder};
use super::trip::RoundTrip;
use crate::domain::{Db, FastHasher, FastMap, FastSet, Fence, LockKey, MonotonicTime};
use crate::hash::stable_hash;
use crate::value::LockValue;
use crate::value::is_same_hold;

/// Entries without a lease may use this fraction of the memory. The values of ended `SET NX` locks may use as much again.
const ENDED_MEMORY_DIVISOR: usize = 16;
/// Locks that do not fit are counted individually up to this number, and beyond it until the last of their leases has ended.
const UNPROTECTED_KEYS_MAX: usize = 4096;
/// Limit on the locks that have lost their expiry and were not collected yet.
const PERSISTED_KEYS_MAX: usize = 32;

/// What a reply of the upstream says about a key.
#[derive(Debug, Clone, Copy)]
pub enum Fact<'a> {
    /// The key has `value`, with a lease of `lease_ms`. `fence` is 0 for a library's lock. A renewal never shortens a lease.
    Lease {
        value: &'a [u8],
        fence: Fence,
        lease_ms: u64,
        is_renewal: bool,
    },
    /// The hold with this fence has ended; 0 stands for a library's lock. Its lease was at most `lease_max_ms`.
    Ended {
        fence: Fence,
        lease_max_ms: u64,
    },
    /// A client's command has deleted the key, which had `left_ms` to live, or 0 if that is unknown. `token` is the deleted value, if the
    /// command carried it.
    Deleted {
        left_ms: u64,
        token: Option<&'a [u8]>,
    },
    /// A client's command has taken or extended a library's lock, which then had `value` and `left_ms` to live.
    Held {
        value: &'a [u8],
        left_ms: u64,
    },
    /// A client's command has removed `token`, which it carried, from a hash or sorted set that had `left_ms` to live, or 0 if that is unknown.
    HolderReleased {
        token: &'a [u8],
        left_ms: u64,
    },
    /// A set lock has had `value`, which a client's command has replaced or deleted.
    Superseded {
        value: &'a [u8],
    },
    /// Like `Held`, for a lock whose content is too large to keep.
    Oversized {
        left_ms: u64,
    },
    Read(KeyState<'a>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyState<'a> {
    Absent,
    /// A key with an expiry. `value` is `None` if it was not read.
    Expiring {
        value: Option<&'a [u8]>,
        left_ms: u64,
    },
    /// A key that has no expiry, or is neither a string nor has a [snapshot](super::Snapshot).
    Data,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LedgerUsage {
    pub entries: usize,
    pub leases: usize,
    pub bytes: usize,
    /// Locks that were granted while the ledger was full.
    pub unprotected: usize,
    /// Libraries' locks whose content is too large to keep.
    pub oversized: usize,
    /// A hold may have come back that this ledger no longer knows to have ended.
    pub has_forgotten_ends: bool,
}

/// A value of a `SET NX` lock that was replaced in its entry. A master that has lost writes can have any of them.
#[derive(Debug)]
pub(super) struct EndedValue {
    pub key_and_value_hash: u64,
    pub until: MonotonicTime,
    pub db: Db,
    /// See [`EntryKind::LibraryReleased`].
    pub is_released: bool,
}

/// Locks that a ledger counts without keeping them.
#[derive(Debug, Default)]
struct UnprotectedLocks {
    until_by_key: FastMap<u64, MonotonicTime>,
    overflow_count: usize,
    overflow_until: MonotonicTime,
}

/// One entry for each lock key, within a memory limit. Leases displace the other entries.
#[derive(Debug, Default)]
pub struct Ledger {
    pub(super) entries: Slab<Entry>,
    index_by_key: HashTable<u32>,
    pub(super) checks: CheckQueue,
    pub(super) ended_values: VecDeque<EndedValue>,
    hasher: FastHasher,
    unprotected: UnprotectedLocks,
    oversized: UnprotectedLocks,
    /// The leases that a late round keeps only if the master still has them, because their locks may have had later holders.
    pub(super) unverified: FastSet<usize>,
    persisted: Vec<LockKey>,
    pub(super) set_locks: SetLockKeys,
    bytes_max: usize,
    lease_count: usize,
    /// No lease ends later. It falls only when there are none.
    latest_lease_end: MonotonicTime,
    lease_bytes: usize,
    other_bytes: usize,
    /// Until when an entry that was dropped for lack of memory would have been needed.
    forgotten_until: MonotonicTime,
}

impl Ledger {
    pub fn new(bytes_max: usize) -> Ledger {
        Ledger { bytes_max, ..Ledger::default() }
    }

    pub fn use_set_locks(&mut self, keys: SetLockKeys) {
        self.set_locks = keys;
    }

    #[inline]
    fn is_oversized(&self, key: &LockKey, value: &[u8]) -> bool {
        value.len() > LIBRARY_VALUE_BYTES_MAX
            && (value.len() > SET_LOCK_VALUE_BYTES_MAX || !self.set_locks.contains(&key.name))
    }

    /// Records what the request `trip` has shown about `key`.
    #[inline]
    pub fn record(&mut self, key: &LockKey, fact: Fact<'_>, trip: RoundTrip) {
        match fact {
            Fact::Lease { value, fence: Fence(0), lease_ms, .. }
                if self.is_oversized(key, value) || is_snapshot(value) =>
            {
                self.record_oversized(key, lease_ms, trip);
            }
            Fact::Lease { value, fence, lease_ms, is_renewal } => {
                self.record_lease(key, (value, fence.0), trip.replied_at.plus_ms(lease_ms), is_renewal, trip);
            }
            Fact::Ended { fence, lease_max_ms } => self.record_end(key, fence.0, lease_max_ms, trip),
            Fact::Deleted { left_ms, token } => self.record_deletion(key, left_ms, token, trip),
            Fact::Held { value, left_ms } => self.record_hold(key, value, left_ms, trip),
            Fact::HolderReleased { token, left_ms } => self.record_holder_release(key, token, left_ms, trip),
            Fact::Superseded { value } => {
                let at = self.find(key).unwrap_or_else(|| self.insert(key, b""));
                self.push_ended_value(at, value, trip.replied_at.plus_ms(UNLIMITED_END_RETENTION_MS), false);
            }
            Fact::Oversized { left_ms } => self.record_oversized(key, left_ms, trip),
            Fact::Read(state) => self.record_read(key, state, trip),
        }
    }

    pub(super) fn record_lease(
        &mut self,
        key: &LockKey,
        (value, fence): (&[u8], u64),
        until: MonotonicTime,
        is_renewal: bool,
        trip: RoundTrip,
    ) {
        let found = self.find(key);
        let replaced = found.map(|at| &self.entries[at]).filter(|entry| entry.is_lease());
        let added_bytes = entry_bytes(&key.name, value);
        if self.lease_bytes + added_bytes > self.bytes_max + replaced.map_or(0, Entry::size_bytes) {
            let left_ms = until.micros_since(trip.replied_at) / 1000;
            let at = found.unwrap_or_else(|| self.insert(key, b""));
            self.record_state(at, key, KeyState::Expiring { value: Some(value), left_ms }, trip);
            return self.unprotected.insert(key, until);
        }
        match found {
            None => {
                let mut entry = Entry::new(key, value);
                entry.set_hold(fence);
                entry.set_lease_end(until);
                entry.set_round_trip(trip);
                self.checks.schedule(self.entries.vacant_key(), &mut entry, trip.replied_at);
                self.insert_entry(entry);
            }
            Some(at) => {
                if !self.replace_lease(at, (value, fence), until, is_renewal, trip) {
                    return;
                }
            }
        }
        self.stop_counting(key);
        self.enforce_memory_limit();
    }

    #[inline]
    fn stop_counting(&mut self, key: &LockKey) {
        self.unprotected.remove(key);
        self.oversized.remove(key);
    }

    fn record_oversized(&mut self, key: &LockKey, left_ms: u64, trip: RoundTrip) {
        // Any other value in its place ends a lease that the key had.
        self.record_read(key, KeyState::Expiring { value: Some(&key.cached_hash().to_le_bytes()), left_ms }, trip);
        self.oversized.insert(key, trip.replied_at.plus_ms(left_ms));
    }

    /// Makes `value` the lease of a hash or sorted set, unless a later state is known. Each snapshot has all holders of its time.
    pub(super) fn record_snapshot(&mut self, key: &LockKey, value: &[u8], until: MonotonicTime, trip: RoundTrip) {
        let Some(at) = self.find(key).filter(|at| !self.entries[*at].precedes(trip)) else {
            return self.record_lease(key, (value, 0), until, false, trip);
        };
        let entry = &mut self.entries[at];
        entry.mark_changed(trip.replied_at);
        if trip.precedes(entry.round_trip()) {
            if entry.kind == EntryKind::OtherValue && share_holder(entry.value(), value) {
                self.update(at, |entry| entry.set_hold(0));
                self.checks.schedule(at, &mut self.entries[at], trip.replied_at);
            }
            return;
        }
        let merged = merge(value, entry.value()).filter(|_| entry.is_lease());
        let until = until.max(entry.until);
        self.record_lease(key, (merged.as_deref().unwrap_or(value), 0), until, false, trip);
        self.on_key_changed(key);
    }

    fn record_holder_release(&mut self, key: &LockKey, token: &[u8], left_ms: u64, trip: RoundTrip) {
        let at = self.find(key).unwrap_or_else(|| self.insert(key, b""));
        let entry = &mut self.entries[at];
        let until = entry.keep_until().max(trip.replied_at.plus_ms(left_ms));
        entry.add_ended_hold(until);
        self.push_ended_value(at, token, until, true);
    }

    /// Gives an entry this lease. Returns `false` if the entry has later knowledge, which it then keeps.
    fn replace_lease(
        &mut self,
        at: usize,
        (value, fence): (&[u8], u64),
        until: MonotonicTime,
        is_renewal: bool,
        trip: RoundTrip,
    ) -> bool {
        self.entries[at].mark_changed(trip.replied_at);
        let entry = &self.entries[at];
        let is_same_hold = match entry.kind {
            EntryKind::FencedLease => entry.fence == fence,
            EntryKind::LibraryLease => fence == 0 && entry.value() == value,
            _ => false,
        };
        let is_later = entry.precedes(trip);
        let is_earlier = !is_later && trip.precedes(entry.round_trip());
        // Of two requests in unknown order, the higher fence is the later one. Without fences, keeping the longer lease is safe.
        let is_outdated = match fence {
            _ if is_later || is_same_hold => false,
            0 => entry.is_lease() && (is_earlier || until < entry.until),
            _ => fence <= entry.fence,
        };
        if is_outdated {
            if fence == 0 && is_earlier {
                self.push_ended_value(at, value, until, false);
            }
            return false;
        }
        // Equal values can be two holds, and the lease must not seem older than the later one.
        let ran_at = match () {
            () if is_later || !entry.is_lease() || entry.ran_at == trip.ran_at => trip.ran_at,
            () if is_earlier => entry.ran_at,
            () => None,
        };
        if entry.kind == EntryKind::LibraryReleased || (entry.has_library_value() && entry.value() != value) {
            self.remember_ended_value(at);
        }
        self.update(at, |entry| {
            let may_be_longer = is_same_hold && (is_renewal || !is_later);
            entry.set_lease_end(if may_be_longer { until.max(entry.until) } else { until });
            entry.set_value(value);
            entry.set_hold(fence);
            entry.set_round_trip(RoundTrip { replied_at: trip.replied_at.max(entry.replied_at), ran_at, ..trip });
        });
        self.checks.schedule(at, &mut self.entries[at], trip.replied_at);
        true
    }

    /// The node that granted the hold may be gone at the next failover, so the node that answers an extension keeps the lease too.
    fn record_hold(&mut self, key: &LockKey, value: &[u8], left_ms: u64, trip: RoundTrip) {
        if is_snapshot(value) {
            return self.record_snapshot(key, value, trip.replied_at.plus_ms(left_ms + 1), trip);
        }
        if self.is_oversized(key, value) && LockValue::parse(value).is_none() {
            return self.record_oversized(key, left_ms, trip);
        }
        let is_known = |entry: &Entry| {
            entry.has_library_value() && entry.value() == value && (entry.is_lease() || !entry.precedes(trip))
        };
        if LockValue::parse(value).is_none() && !self.find(key).is_some_and(|at| is_known(&self.entries[at])) {
            self.record_lease(key, (value, 0), trip.replied_at.plus_ms(left_ms + 1), false, trip);
        } else {
            self.record_read(key, KeyState::Expiring { value: Some(value), left_ms }, trip);
        }
    }

    fn record_end(&mut self, key: &LockKey, fence: u64, lease_max_ms: u64, trip: RoundTrip) {
        self.stop_counting(key);
        let at = self.find(key).unwrap_or_else(|| self.insert(key, b""));
        self.update(at, |entry| {
            let is_own_hold = entry.kind == EntryKind::FencedLease && entry.fence == fence;
            let is_current = match entry.kind {
                EntryKind::FencedLease if fence > 0 && entry.fence <= fence => true,
                _ => entry.precedes(trip),
            };
            entry.mark_changed(trip.replied_at);
            if is_current {
                // `LOCK.RELEASE` names the token as the owner, and `LOCK.FORCE` reads it in its script.
                if fence == 0
                    && entry.kind == EntryKind::LibraryLease
                    && can_identify_hold(entry.value())
                    && !entry.has_snapshot()
                {
                    entry.earlier_until = entry.keep_until();
                    entry.kind = EntryKind::LibraryReleased;
                }
                entry.end_lease();
                entry.set_round_trip(trip);
            }
            if entry.kind != EntryKind::FencedLease {
                entry.fence = entry.fence.max(fence);
            }
            if fence > 0 && !is_own_hold && !entry.has_library_value() {
                entry.earlier_until = entry.earlier_until.max(trip.replied_at.plus_ms(lease_max_ms));
            }
        });
        self.enforce_memory_limit();
    }

    fn record_deletion(&mut self, key: &LockKey, left_ms: u64, token: Option<&[u8]>, trip: RoundTrip) {
        self.record_read(key, KeyState::Absent, trip);
        let (Some(at), until) = (self.find(key), trip.replied_at.plus_ms(left_ms)) else { return };
        let entry = &mut self.entries[at];
        // The hold may have been extended without the knowledge of the node that has its value.
        if !entry.is_lease() {
            entry.add_ended_hold(until);
        }
        let Some(token) = token.filter(|token| can_identify_hold(token)) else { return };
        // The reply to the next grant may have arrived first.
        if entry.is_lease() || entry.kind == EntryKind::OtherValue {
            let until = until.max(entry.earlier_until);
            return self.push_ended_value(at, token, until, true);
        }
        if entry.has_library_value() && entry.value() != token {
            self.remember_ended_value(at);
        }
        self.update(at, |entry| {
            entry.set_value(token);
            entry.kind = EntryKind::LibraryReleased;
        });
    }

    fn record_read(&mut self, key: &LockKey, state: KeyState<'_>, trip: RoundTrip) {
        let at = self.find(key).unwrap_or_else(|| self.insert(key, b""));
        let entry = &self.entries[at];
        // A lease on a hash or sorted set follows its content for as long as the holders overlap. So does one that a recovery has ended.
        if let KeyState::Expiring { value: Some(value), left_ms } = state
            && entry.has_library_value()
            && !(entry.is_lease() && entry.value() == value)
            && share_holder(entry.value(), value)
        {
            return self.record_snapshot(key, value, trip.replied_at.plus_ms(left_ms + 1), trip);
        }
        self.record_state(at, key, state, trip);
    }

    fn record_state(&mut self, at: usize, key: &LockKey, state: KeyState<'_>, trip: RoundTrip) {
        let entry = &mut self.entries[at];
        entry.mark_changed(trip.replied_at);
        let is_undecided = entry.is_lease() && matches!(state, KeyState::Expiring { value: None, .. });
        if !entry.precedes(trip) || is_undecided {
            return self.checks.schedule_with_lease(at, entry);
        }
        let (value, until) = match state {
            KeyState::Expiring { value, left_ms } => (value, trip.replied_at.plus_ms(left_ms + 1)),
            KeyState::Absent | KeyState::Data => (None, MonotonicTime(0)),
        };
        if entry.is_lease() && value.is_some_and(|value| is_same_hold(value, entry.value())) {
            self.latest_lease_end = later_lease_end(self.latest_lease_end, until);
            // The time stays that of the acknowledgement. A master that has been replaced unnoticed confirms any old lease.
            return entry.set_lease_end(until);
        }
        if entry.is_lease() && state == KeyState::Data && self.persisted.len() < PERSISTED_KEYS_MAX {
            self.persisted.push(key.clone());
        }
        self.update(at, |entry| {
            if state == KeyState::Absent {
                entry.add_ended_hold(entry.until);
            }
            entry.end_lease();
            entry.until = until;
            entry.set_round_trip(trip);
        });
        // A peer that has a lease on the key has to learn whether this is its value. Fences say that of a `LOCK.*` value.
        if let Some(value) = value.filter(|value| LockValue::parse(value).is_none()) {
            if self.entries[at].has_library_value() {
                self.remember_ended_value(at);
            }
            self.update(at, |entry| {
                // A snapshot becomes a lease if a peer's note shows that the key is a lock.
                let hash = stable_hash(&[value]).to_le_bytes();
                entry.set_value(if is_snapshot(value) { value } else { &hash });
                entry.kind = EntryKind::OtherValue;
            });
        }
        if state == KeyState::Absent {
            self.stop_counting(key);
        }
        self.enforce_memory_limit();
    }

    /// Whether this node's lease on `key` is that of a hash or sorted set.
    pub fn has_snapshot_lease(&self, key: &LockKey) -> bool {
        self.lease_value(key.cached_hash(), key.db, &key.name).is_some_and(is_snapshot)
    }

    pub fn has_lease(&self, key: &LockKey) -> bool {
        self.lease_value(key.cached_hash(), key.db, &key.name).is_some()
    }

    /// The value of this node's lease on a key with this [`LockKey::hash_of`].
    #[inline]
    pub fn lease_value(&self, key_hash: u64, db: Db, name: &[u8]) -> Option<&[u8]> {
        self.lease(key_hash, db, name).map(|(value, _)| value)
    }

    /// Like [`Self::lease_value`], with the time at which the lease was acknowledged.
    #[inline]
    pub fn lease(&self, key_hash: u64, db: Db, name: &[u8]) -> Option<(&[u8], MonotonicTime)> {
        let is_match = |at: &u32| self.entries[*at as usize].db == db && self.entries[*at as usize].name() == name;
        let entry = &self.entries[*self.index_by_key.find(index_hash(key_hash), is_match)? as usize];
        entry.is_lease().then(|| (entry.value(), entry.replied_at))
    }

    /// The names of the locks in `db` on which this node has a lease. One that seems to have run out may have been extended elsewhere.
    pub fn leased_names(&self, db: Db) -> impl Iterator<Item = &[u8]> {
        self.entries
            .iter()
            .filter(move |(_, entry)| entry.is_lease() && entry.db == db)
            .map(|(_, entry)| entry.lock_name())
    }

    /// The keys whose leases have ended since the last call because they lost their expiry. They may still be held.
    pub fn take_persisted_keys(&mut self) -> Vec<LockKey> {
        std::mem::take(&mut self.persisted)
    }

    /// Whether the hold with `fence`, its end or a later hold has been recorded.
    pub fn knows_fence(&self, key: &LockKey, fence: Fence) -> bool {
        self.find(key).is_some_and(|at| self.entries[at].fence >= fence.0)
    }

    /// Ends the leases that `was_flushed` selects by database and that were acknowledged before `trip`. Library values are forgotten, so
    /// that a restore of the flushed data keeps them.
    pub fn record_flush(&mut self, was_flushed: impl Fn(Db) -> bool, trip: RoundTrip) {
        for at in self.indexes(|entry| was_flushed(entry.db) && entry.precedes(trip)) {
            self.update(at, |entry| {
                entry.end_lease();
                entry.kind = EntryKind::NoLease;
                entry.mark_changed(trip.replied_at);
            });
        }
        self.ended_values.retain(|ended| !was_flushed(ended.db));
        self.enforce_memory_limit();
    }

    pub fn usage(&self, now: MonotonicTime) -> LedgerUsage {
        LedgerUsage {
            entries: self.entries.len(),
            leases: self.lease_count,
            bytes: self.lease_bytes + self.other_bytes + self.ended_values.len() * size_of::<EndedValue>(),
            unprotected: self.unprotected.count(now),
            oversized: self.oversized.count(now),
            has_forgotten_ends: now < self.forgotten_until,
        }
    }

    /// The number of leases, and a time after which none of them lasts.
    pub fn lease_totals(&self) -> (usize, MonotonicTime) {
        (self.lease_count, if self.lease_count == 0 { MonotonicTime(0) } else { self.latest_lease_end })
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[inline]
    pub(super) fn find(&self, key: &LockKey) -> Option<usize> {
        let is_match = |at: &u32| self.entries[*at as usize].has_key(key);
        self.index_by_key.find(index_hash(key.cached_hash()), is_match).map(|at| *at as usize)
    }

    pub(super) fn indexes(&self, select: impl Fn(&Entry) -> bool) -> Vec<usize> {
        self.entries.iter().filter(|(_, entry)| select(entry)).map(|(at, _)| at).collect()
    }

    pub(super) fn insert(&mut self, key: &LockKey, value: &[u8]) -> usize {
        self.insert_entry(Entry::new(key, value))
    }

    #[inline(always)]
    fn insert_entry(&mut self, entry: Entry) -> usize {
        let hash = entry.index_hash();
        let (at, entries) = (self.entries.insert(entry), &self.entries);
        self.index_by_key.insert_unique(hash, at as u32, |at| entries[*at as usize].index_hash());
        self.add_to_totals(at);
        at
    }

    /// Changes an entry, and keeps the totals right.
    #[inline]
    pub(super) fn update(&mut self, at: usize, change: impl FnOnce(&mut Entry)) {
        self.subtract_from_totals(at);
        change(&mut self.entries[at]);
        self.add_to_totals(at);
    }

    #[inline]
    fn add_to_totals(&mut self, at: usize) {
        let entry = &self.entries[at];
        if entry.is_lease() {
            let others_end = if self.lease_count == 0 { MonotonicTime(0) } else { self.latest_lease_end };
            self.latest_lease_end = later_lease_end(others_end, entry.until);
            self.lease_count += 1;
            self.lease_bytes += entry.size_bytes();
        } else {
            self.other_bytes += entry.size_bytes();
        }
    }

    #[inline]
    fn subtract_from_totals(&mut self, at: usize) {
        let entry = &self.entries[at];
        if entry.is_lease() {
            self.lease_count -= 1;
            self.lease_bytes -= entry.size_bytes();
        } else {
            self.other_bytes -= entry.size_bytes();
        }
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.subtract_from_totals(at);
        let entry = self.entries.remove(at);
        if !self.unverified.is_empty() {
            self.unverified.remove(&at);
        }
        if let Ok(slot) = self.index_by_key.find_entry(entry.index_hash(), |index| *index as usize == at) {
            slot.remove();
        }
    }

    pub(super) fn key_and_value_hash(&self, entry: &Entry, value: &[u8]) -> u64 {
        self.hasher.hash_one((entry.db, entry.name(), value))
    }

    /// Keeps the library value of an entry that is about to get another.
    fn remember_ended_value(&mut self, at: usize) {
        let entry = &self.entries[at];
        if entry.has_snapshot() {
            return;
        }
        self.keep_ended_value(EndedValue {
            key_and_value_hash: self.key_and_value_hash(entry, entry.value()),
            until: entry.retention_end(entry.keep_until()),
            db: entry.db,
            is_released: entry.kind == EntryKind::LibraryReleased,
        });
    }

    pub(super) fn push_ended_value(&mut self, at: usize, value: &[u8], until: MonotonicTime, is_released: bool) {
        let entry = &self.entries[at];
        let key_and_value_hash = self.key_and_value_hash(entry, value);
        self.keep_ended_value(EndedValue {
            key_and_value_hash,
            until: entry.retention_end(until),
            db: entry.db,
            is_released,
        });
    }

    fn keep_ended_value(&mut self, ended: EndedValue) {
        if self.ended_values.len() * size_of::<EndedValue>() >= self.bytes_max / ENDED_MEMORY_DIVISOR {
            self.ended_values.pop_front();
        }
        self.ended_values.push_back(ended);
    }

    #[inline]
    pub(super) fn enforce_memory_limit(&mut self) {
        let room = self.bytes_max.saturating_sub(self.lease_bytes).min(self.bytes_max / ENDED_MEMORY_DIVISOR);
        // Dropping entries scans the whole ledger, so a nearly full ledger tolerates a few of them.
        if self.other_bytes > room.max(self.lease_bytes / 256) {
            self.drop_oldest_ends();
        }
    }

    /// Drops the older half of the entries without a lease.
    #[cold]
    fn drop_oldest_ends(&mut self) {
        let mut ended = self.indexes(|entry| !entry.is_lease());
        let count = ended.len().div_ceil(2);
        if count < ended.len() {
            ended.select_nth_unstable_by_key(count, |at| self.entries[*at].replied_at);
        }
        for at in ended.into_iter().take(count) {
            let entry = &self.entries[at];
            // Any other entry is about a value that no recovery deletes.
            if entry.fence > 0 || entry.kind == EntryKind::LibraryReleased {
                self.forgotten_until = self.forgotten_until.max(entry.keep_until());
            }
            self.remove(at);
        }
    }

    /// Forgets what has run out besides the entries, and returns unused memory.
    pub(super) fn trim(&mut self, now: MonotonicTime) {
        while self.ended_values.front().is_some_and(|ended| ended.until <= now) {
            self.ended_values.pop_front();
        }
        self.unprotected.drop_expired(now);
        self.oversized.drop_expired(now);
        if self.ended_values.len() * 4 < self.ended_values.capacity() {
            self.ended_values.shrink_to_fit();
        }
        if self.entries.len() * 4 < self.index_by_key.capacity() {
            let entries = &mut self.entries;
            entries.shrink_to_fit();
            self.index_by_key.shrink_to_fit(|at| entries[*at as usize].index_hash());
        }
    }
}

/// A lock without an expiry does not count, because the other nodes adopt it when its node is gone.
#[inline]
fn later_lease_end(latest: MonotonicTime, until: MonotonicTime) -> MonotonicTime {
    if is_unlimited(until) { latest } else { latest.max(until) }
}

impl UnprotectedLocks {
    fn insert(&mut self, key: &LockKey, until: MonotonicTime) {
        if self.until_by_key.len() < UNPROTECTED_KEYS_MAX {
            self.until_by_key.insert(key.cached_hash(), until);
        } else {
            self.overflow_count += 1;
            self.overflow_until = self.overflow_until.max(until);
        }
    }

    #[inline]
    fn remove(&mut self, key: &LockKey) {
        if !self.until_by_key.is_empty() {
            self.until_by_key.remove(&key.cached_hash());
        }
    }

    fn drop_expired(&mut self, now: MonotonicTime) {
        self.until_by_key.retain(|_, until| *until > now);
        if self.overflow_until <= now {
            self.overflow_count = 0;
        }
    }

    fn count(&self, now: MonotonicTime) -> usize {
        let overflow = if self.overflow_until > now { self.overflow_count } else { 0 };
        self.until_by_key.values().filter(|until| **until > now).count() + overflow
    }
}
