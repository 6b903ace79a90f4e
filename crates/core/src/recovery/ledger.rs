//! The ledger keeps a node's latest record of each key, within a memory limit.

use hashbrown::HashTable;
use slab::Slab;

use super::check_queue::CheckQueue;
use super::entry::{Copying, Entry, Role, entry_bytes, index_hash};
use super::record::{
    KeyState, LIBRARY_VALUE_BYTES_MAX, LeaseTotals, NO_EXPIRY, Origin, PEER_RETENTION_MS, Record, RecordRules, Release,
    Restores, SET_LOCK_VALUE_BYTES_MAX, UNNUMBERED, can_identify_hold,
};
use super::released::{ReleaseLog, ReleasedToken, ReleasedTokens, fence_hash, token_hash};
use super::snapshot::{Snapshot, is_same_lock, is_snapshot};
use super::unprotected::{DroppedLocks, Unprotected, UnprotectedCounts};
use crate::domain::{Db, Fence, LockKey, MonotonicTime};
use crate::group::is_group_marker;
use crate::value::{LockValue, is_claim};

/// Entries without a lease may use this fraction of the memory. The released tokens may use as much again.
const OTHER_MEMORY_DIVISOR: usize = 16;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LedgerUsage {
    pub entries: usize,
    pub leases: usize,
    /// Those of `leases` that this node has granted and a peer should have too, and those that are copies of a peer's.
    pub long_leases: usize,
    pub copies: usize,
    pub bytes: usize,
    pub unprotected: UnprotectedCounts,
    /// The ledger has dropped releases for lack of memory, so it would not notice if a master brought those holds back.
    pub has_forgotten_ends: bool,
}

/// What a node knows of one of its locks.
#[derive(Debug, Clone, Copy)]
pub struct KnownLock<'a> {
    /// The number of its latest record.
    pub number: u64,
    /// The latest time at which it expires.
    pub until: MonotonicTime,
    /// `None` if it is unprotected.
    pub value: Option<&'a [u8]>,
}

/// One entry for each key. A *lease* is a lock that can be restored, and displaces the other entries.
#[derive(Debug, Default)]
pub struct Ledger {
    pub(super) entries: Slab<Entry>,
    index_by_key: HashTable<u32>,
    pub(super) checks: CheckQueue,
    pub(super) released: ReleaseLog,
    /// The positions in `entries` of the leases that are not indexed. A position is stale, and is skipped, unless its entry has
    /// `awaits_indexing`.
    pub(super) unindexed: Vec<u32>,
    pub(super) indexed_count: usize,
    /// The positions in `entries` whose latest records the peers have yet to get.
    pub(super) queued_copies: Vec<u32>,
    long_count: usize,
    copy_count: usize,
    pub(super) rules: RecordRules,
    bytes_max: usize,
    lease_count: usize,
    /// The leases without an expiry.
    unlimited_count: usize,
    /// No lease with an expiry ends later. It falls only when there are no leases.
    latest_lease_end: MonotonicTime,
    lease_bytes: usize,
    other_bytes: usize,
    unprotected: UnprotectedCounts,
    dropped: DroppedLocks,
    /// Entries with releases were dropped for lack of memory, and a recovery could have needed them until this time.
    forgotten_until: MonotonicTime,
    /// As of the last sweep, a peer or a round may rely on a lock that has run out.
    pub(super) keeps_expired: bool,
}

impl Ledger {
    pub fn new(bytes_max: usize, rules: RecordRules) -> Ledger {
        Ledger { bytes_max, rules, ..Ledger::default() }
    }

    /// Keeps `record`, whose reply arrived at `now`, unless the ledger has a later one.
    #[inline]
    pub fn record(&mut self, key: &LockKey, mut record: Record<'_>, now: MonotonicTime) {
        debug_assert!(record.number >= UNNUMBERED);
        let found = self.find(key);
        // Data is recorded as an absence, which ends the lock in every node's ledger and makes no recovery write or delete anything.
        if self.shows_data(key, found, &record) {
            record.state = KeyState::Absent;
        }
        if let Some(at) = found
            && (record.number, record.position) < (self.entries[at].number, self.entries[at].position)
        {
            return self.record_earlier(at, record, now);
        }
        // A peer has passed this node's own record back to it.
        let is_own =
            |entry: &Entry| (entry.number, entry.position) == (record.number, record.position) && !entry.is_copy();
        if record.origin == Origin::Copy && found.is_some_and(|at| is_own(&self.entries[at])) {
            return;
        }
        let was_dropped = self.dropped.remove(key.cached_hash());
        let KeyState::Present { content, left_ms } = record.state else {
            let at = found.unwrap_or_else(|| self.insert(key, b""));
            (self.entries[at].number, self.entries[at].position) = (record.number, record.position);
            self.entries[at].set_recorded_at(now);
            self.follow_copy(at, record.state, record.origin);
            self.end_state(at, now);
            return self.enforce_memory_limit();
        };
        let role = match record.origin {
            // The read after a library's call can find Lockgate's own claims and group markers, which are no holds.
            _ if content.is_ok_and(|content| is_claim(content) || is_group_marker(content)) => None,
            Origin::Take | Origin::Extension | Origin::Copy => Some(Role::Lock),
            _ if was_dropped => Some(Role::Lock),
            origin => role_after(found.map(|at| &self.entries[at]), origin, content.ok(), self.keeps_expired, now),
        };
        let Some(role) = role else {
            // A peer may have overwritten the lock before it ran out, and needs its claim.
            let has_run_out = |at: usize| record.origin == Origin::Check && self.entries[at].until <= now;
            return found.filter(|at| !has_run_out(*at)).into_iter().for_each(|at| self.end_state(at, now));
        };
        let content = self.restorable(key, found, content, left_ms, role);
        let value = content.unwrap_or_default();
        let at = found.unwrap_or_else(|| self.insert(key, value));
        let copying = self.follow_copy(at, record.state, record.origin);
        if copying == Copying::Copy {
            self.mark_unindexed(at, now);
        } else if role == Role::Lock && content.is_ok() {
            self.schedule_indexing(at, value, record.origin, now);
        }
        self.update(at, |entry| {
            if matches!(record.origin, Origin::Extension | Origin::Renewal | Origin::Check) {
                entry.has_missed_grant |= found.is_none() || !is_same_lock(value, entry.value());
            }
            if found.is_some() {
                entry.set_value(value);
            }
            let until = left_ms.map_or(NO_EXPIRY, |left_ms| now.plus_ms(left_ms));
            entry.is_expiry_checked &= until <= entry.until;
            (entry.number, entry.position, entry.role) = (record.number, record.position, role);
            (entry.until, entry.omitted, entry.is_superseded) = (until, content.err(), false);
            entry.copying = copying;
            if record.origin == Origin::Extension {
                entry.extended_at = record.number;
            }
            entry.keep_for(until, now);
            entry.set_recorded_at(now);
        });
        // A check comes after the read that makes the upstream track the key.
        if role == Role::Lock && record.origin != Origin::Check {
            self.checks.schedule(at, &mut self.entries[at], now);
        }
        self.enforce_memory_limit();
    }

    /// Whether `record` shows that the key now holds data: a write has replaced a `LOCK.*` hold, or the value of a detected key lacks the
    /// form of its tokens, as when a cache has replaced its placeholder.
    #[inline]
    fn shows_data(&self, key: &LockKey, found: Option<usize>, record: &Record<'_>) -> bool {
        let KeyState::Present { content, .. } = record.state else { return false };
        if matches!(record.origin, Origin::Take | Origin::Extension | Origin::Copy) {
            return false;
        }
        let known = found.map(|at| self.entries[at].value()).filter(|value| !value.is_empty());
        let replaces_hold = |entry: &Entry| match record.origin {
            Origin::Write => entry.is_lease() && entry.fence() > 0,
            // A later check may have overtaken this record, and ended the hold.
            Origin::WriteToLock(number) => number <= entry.number && entry.fence() > 0,
            _ => false,
        };
        match content {
            Ok(value) if Some(value) == known || LockValue::parse(value).is_some() || is_group_marker(value) => false,
            Ok(_) if found.is_some_and(|at| replaces_hold(&self.entries[at])) => true,
            Ok(value) if !is_snapshot(value) => (self.rules.token_form_of)(key).is_some_and(|form| !form.fits(value)),
            // A hash, a sorted set or a long value can be a lock, but counts as data if the key's known value was a string.
            Ok(_) | Err(Unprotected::Size | Unprotected::Type) => {
                known.is_some_and(|value| !is_snapshot(value)) && (self.rules.token_form_of)(key).is_some()
            }
            Err(_) => false,
        }
    }

    /// Handles a record that is older than the entry, because replies on different links arrive in any order. It can still show that the
    /// key is a lock, or when it was last absent.
    fn record_earlier(&mut self, at: usize, record: Record<'_>, now: MonotonicTime) {
        debug_assert!(record.number <= self.entries[at].number);
        match record.state {
            KeyState::Absent => self.entries[at].absent_at = self.entries[at].absent_at.max(record.number),
            KeyState::Present { left_ms, .. } => {
                self.entries[at].keep_for(left_ms.map_or(NO_EXPIRY, |left_ms| now.plus_ms(left_ms)), now);
                match record.origin {
                    Origin::Take | Origin::Extension => self.claim(at, record.number, now),
                    Origin::WriteToLock(number) => self.claim(at, number, now),
                    // A later state of a copy may be data, and its own node knows better.
                    Origin::Renewal | Origin::Write | Origin::Check | Origin::Copy => {}
                }
                if record.origin == Origin::Extension {
                    self.entries[at].extended_at = self.entries[at].extended_at.max(record.number);
                }
            }
        }
    }

    /// Makes an unclaimed entry a lock, if its key has existed ever since it was a lock under `number`.
    pub fn claim(&mut self, at: usize, number: u64, now: MonotonicTime) {
        if self.entries[at].role == Role::Unclaimed && number >= self.entries[at].absent_at {
            self.update(at, |entry| entry.role = Role::Lock);
            self.schedule_indexing_of_new_hold(at, now);
            self.checks.schedule(at, &mut self.entries[at], now);
        }
    }

    /// The content to keep, or why there is none.
    #[inline]
    fn restorable<'a>(
        &self,
        key: &LockKey,
        found: Option<usize>,
        content: Result<&'a [u8], Unprotected>,
        left_ms: Option<u64>,
        role: Role,
    ) -> Result<&'a [u8], Unprotected> {
        let policy = (self.rules.policy_of)(key.lock_name());
        // A `LOCK.*` hold has no expiry if it was transferred from such a `SET NX`.
        let is_endless_token = left_ms.is_none() && content.ok().and_then(LockValue::parse).is_none();
        if policy.restores == Restores::None || (policy.restores == Restores::Expiring && is_endless_token) {
            return Err(Unprotected::Rule);
        }
        let value = content?;
        let bytes_max = if policy.is_set_lock { SET_LOCK_VALUE_BYTES_MAX } else { LIBRARY_VALUE_BYTES_MAX };
        if value.len() > bytes_max && !is_snapshot(value) && LockValue::parse(value).is_none() {
            return Err(Unprotected::Size);
        }
        let replaced = found.map(|at| &self.entries[at]).filter(|entry| entry.is_lease()).map_or(0, Entry::size_bytes);
        let fits = self.lease_bytes + entry_bytes(&key.name, value) <= self.bytes_max + replaced;
        if fits || role != Role::Lock { Ok(value) } else { Err(Unprotected::Memory) }
    }

    /// Remembers that the write with `number` has released a hold. If the ledger has not seen its grant, it had at most `left_max_ms` to live.
    #[inline]
    pub fn record_release(
        &mut self,
        key: &LockKey,
        release: Release<'_>,
        number: u64,
        left_max_ms: u64,
        now: MonotonicTime,
    ) {
        let at = self.find(key).unwrap_or_else(|| self.insert(key, b""));
        let entry = &mut self.entries[at];
        let is_known = match release {
            Release::Fenced(fence) => entry.fence() == fence.0,
            Release::Token(token) => entry.value() == token,
        };
        if std::mem::take(&mut entry.has_missed_grant) || !is_known {
            entry.keep_for(now.plus_ms(left_max_ms), now);
        }
        match release {
            Release::Fenced(fence) => entry.released_fence = entry.released_fence.max(fence.0),
            Release::Token(token) if can_identify_hold(token) => {
                let hash = token_hash(key.db, &key.name, token);
                self.log_release(at, hash, number, now);
            }
            Release::Token(_) => {}
        }
    }

    fn log_release(&mut self, at: usize, hash: u64, number: u64, now: MonotonicTime) {
        let entry = &mut self.entries[at];
        entry.has_released_token = true;
        // A peer may have extended the hold just before.
        let until = entry.keep_until().max(now.plus_ms(PEER_RETENTION_MS));
        let number = if number == 0 { entry.number } else { number };
        self.push_released(ReleasedToken { hash, number, until });
    }

    pub(super) fn push_released(&mut self, token: ReleasedToken) {
        self.released.push(token, self.bytes_max / OTHER_MEMORY_DIVISOR);
    }

    pub fn collect_released(&self, tokens: &mut ReleasedTokens) {
        self.released.iter().for_each(|token| tokens.add(token));
    }

    /// Ends an entry's state. If a lease was shortened and has run out, it is logged like a released token, because a master with older
    /// data still has the longer lease. Its fence does not count as released, because a peer may have extended the hold.
    #[inline]
    pub fn end_state(&mut self, at: usize, now: MonotonicTime) {
        let entry = &mut self.entries[at];
        let has_run_out = entry.is_lease() && entry.until <= now;
        if has_run_out {
            // The earlier holds had ended before this one was granted.
            entry.released_fence = entry.released_fence.max(entry.fence().saturating_sub(1));
        }
        // A peer's later record may have extended the hold, and that peer may be missing from the next round.
        if has_run_out && !entry.is_superseded && entry.keep_until() > now.plus_ms(1000) {
            for hash in token_hashes(entry) {
                self.log_release(at, hash, 0, now);
            }
        }
        self.mark_unindexed(at, now);
        self.update(at, |entry| entry.end(now));
    }

    /// Marks an entry of whose key another node has a later record, and has that key read again.
    pub fn mark_superseded(&mut self, at: usize) {
        let entry = &mut self.entries[at];
        entry.is_superseded = true;
        self.checks.schedule_with_lease(at, entry);
    }

    /// Lets an entry's lease run out by `now`. Unlike after [`Self::end_state`], its key is still a lock.
    pub fn expire(&mut self, at: usize, now: MonotonicTime) {
        self.update(at, |entry| entry.until = entry.until.min(now));
    }

    /// The number of this node's record of `key`, or 0.
    pub fn number_of(&self, key: &LockKey) -> u64 {
        self.find(key).map_or(0, |at| self.entries[at].number)
    }

    /// Ends the state with `number`, which a check has found to be gone. That needs no number, because no client was told of it.
    pub fn forget(&mut self, key: &LockKey, number: u64, now: MonotonicTime) {
        if let Some(at) = self.find(key).filter(|at| self.entries[*at].number == number) {
            self.end_state(at, now);
        }
    }

    /// Counts `key` as unprotected, because the upstream has refused to read it after a write. A check tries again.
    pub fn record_unreadable(&mut self, key: &LockKey, origin: Origin, now: MonotonicTime) {
        let entry = self.find(key).map(|at| &self.entries[at]);
        let (number, position) = entry.map_or((UNNUMBERED, 0), |entry| (entry.number.max(UNNUMBERED), entry.position));
        let state = KeyState::Present { content: Err(Unprotected::Unreadable), left_ms: Some(PEER_RETENTION_MS) };
        self.record(key, Record { number, position, state, origin }, now);
    }

    /// Whether this node's lease on `key` is that of a hash or sorted set.
    pub fn has_snapshot_lease(&self, key: &LockKey) -> bool {
        self.lease_value(key.cached_hash(), key.db, &key.name).is_some_and(is_snapshot)
    }

    pub fn has_lease(&self, key: &LockKey) -> bool {
        self.lease_value(key.cached_hash(), key.db, &key.name).is_some()
    }

    /// Whether `key` is a lock of this node, protected or not.
    pub fn has_lock(&self, key: &LockKey) -> bool {
        self.find_lock(key.cached_hash(), key.db, &key.name).is_some()
    }

    /// The value of this node's lease on a key with this [`LockKey::hash_of`].
    #[inline]
    pub fn lease_value(&self, key_hash: u64, db: Db, name: &[u8]) -> Option<&[u8]> {
        self.find_lock(key_hash, db, name)?.value
    }

    /// This node's lock on a key with this [`LockKey::hash_of`], protected or not.
    #[inline]
    pub fn find_lock(&self, key_hash: u64, db: Db, name: &[u8]) -> Option<KnownLock<'_>> {
        let is_match = |at: &u32| self.entries[*at as usize].db == db && self.entries[*at as usize].name() == name;
        let entry = &self.entries[*self.index_by_key.find(index_hash(key_hash), is_match)? as usize];
        let value = || entry.omitted.is_none().then(|| entry.value());
        (entry.role == Role::Lock).then(|| KnownLock { number: entry.number, until: entry.until, value: value() })
    }

    /// The names of this node's locks in `db`. One that seems to have run out may have been extended elsewhere.
    pub fn lock_names(&self, db: Db) -> impl Iterator<Item = &[u8]> {
        let locks = self.entries.iter().filter(move |(_, entry)| entry.role == Role::Lock && entry.db == db);
        locks.map(|(_, entry)| entry.lock_name())
    }

    /// The keys of this node's locks in the slots that `has_slot` selects.
    pub fn lock_keys(&self, has_slot: impl Fn(u16) -> bool) -> Vec<LockKey> {
        let locks = self.entries.iter().filter(|(_, entry)| entry.role == Role::Lock && has_slot(entry.counter().slot));
        locks.map(|(_, entry)| entry.key()).collect()
    }

    /// Whether the hold with `fence` or its end has been recorded. A later hold says nothing, because a failover may have lost this one.
    pub fn knows_fence(&self, key: &LockKey, fence: Fence) -> bool {
        let entry = self.find(key).map(|at| &self.entries[at]);
        entry.is_some_and(|entry| entry.fence() == fence.0 || entry.released_fence == fence.0)
    }

    pub fn usage(&self, now: MonotonicTime) -> LedgerUsage {
        debug_assert!(self.lease_count <= self.entries.len(), "every lease is an entry");
        debug_assert_eq!(self.lease_count == 0, self.lease_bytes == 0, "entries change only through `update`");
        LedgerUsage {
            entries: self.entries.len(),
            leases: self.lease_count,
            long_leases: self.long_count,
            copies: self.copy_count,
            bytes: self.lease_bytes + self.other_bytes + self.released.size_bytes(),
            unprotected: self.unprotected.plus(self.dropped.counts(now)),
            has_forgotten_ends: now < self.forgotten_until,
        }
    }

    /// The count leaves out the copies, which their own nodes count.
    pub fn lease_totals(&self) -> LeaseTotals {
        debug_assert!(self.unlimited_count <= self.lease_count, "the leases without an expiry are a subset");
        LeaseTotals {
            count: (self.lease_count - self.copy_count) as u64,
            until: if self.lease_count == 0 { MonotonicTime(0) } else { self.latest_lease_end },
            has_unlimited: self.unlimited_count > 0,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().map(|(_, entry)| entry)
    }

    pub fn entry(&self, at: usize) -> &Entry {
        &self.entries[at]
    }

    /// The position of the entry of `key`. It stays valid until the next record, handover or sweep.
    #[inline]
    pub fn find(&self, key: &LockKey) -> Option<usize> {
        let is_match = |at: &u32| self.entries[*at as usize].has_key(key);
        self.index_by_key.find(index_hash(key.cached_hash()), is_match).map(|at| *at as usize)
    }

    pub fn find_all(&self, select: impl Fn(&Entry) -> bool) -> Vec<usize> {
        self.entries.iter().filter(|(_, entry)| select(entry)).map(|(at, _)| at).collect()
    }

    #[inline]
    pub(super) fn insert(&mut self, key: &LockKey, value: &[u8]) -> usize {
        debug_assert!(self.find(key).is_none(), "a key has only one entry");
        let entry = Entry::new(key, (self.rules.slot_of)(key.lock_name()), value);
        let hash = entry.index_hash();
        self.other_bytes += entry.size_bytes();
        let at = self.entries.insert(entry);
        let entries = &self.entries;
        self.index_by_key.insert_unique(hash, at as u32, |at| entries[*at as usize].index_hash());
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
        debug_assert!(entry.absent_at <= entry.number, "a key cannot be known to be absent after its latest record");
        if entry.is_lease() {
            let others_end = if self.lease_count == 0 { MonotonicTime(0) } else { self.latest_lease_end };
            self.latest_lease_end = if entry.until == NO_EXPIRY { others_end } else { others_end.max(entry.until) };
            self.lease_count += 1;
            self.long_count += usize::from(entry.copying == Copying::Original);
            self.copy_count += usize::from(entry.is_copy());
            self.unlimited_count += usize::from(entry.until == NO_EXPIRY);
            self.lease_bytes += entry.size_bytes();
            return;
        }
        self.other_bytes += entry.size_bytes();
        if let (Role::Lock, Some(reason)) = (entry.role, entry.omitted) {
            self.unprotected[reason] += 1;
        }
    }

    #[inline]
    fn subtract_from_totals(&mut self, at: usize) {
        let entry = &self.entries[at];
        if entry.is_lease() {
            self.lease_count -= 1;
            self.long_count -= usize::from(entry.copying == Copying::Original);
            self.copy_count -= usize::from(entry.is_copy());
            self.unlimited_count -= usize::from(entry.until == NO_EXPIRY);
            self.lease_bytes -= entry.size_bytes();
            return;
        }
        self.other_bytes -= entry.size_bytes();
        if let (Role::Lock, Some(reason)) = (entry.role, entry.omitted) {
            self.unprotected[reason] -= 1;
        }
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.subtract_from_totals(at);
        let entry = self.entries.remove(at);
        self.indexed_count -= usize::from(entry.is_indexed);
        if let Ok(slot) = self.index_by_key.find_entry(entry.index_hash(), |index| *index as usize == at) {
            slot.remove();
        }
        debug_assert_eq!(self.index_by_key.len(), self.entries.len(), "every entry can be found by its key");
    }

    #[inline]
    pub(super) fn enforce_memory_limit(&mut self) {
        let room = self.bytes_max.saturating_sub(self.lease_bytes).min(self.bytes_max / OTHER_MEMORY_DIVISOR);
        // Dropping entries scans the whole ledger, so a nearly full ledger tolerates a few of them.
        if self.other_bytes > room.max(self.lease_bytes / 256) {
            self.drop_oldest_entries();
        }
    }

    /// Drops the older half of the entries without a lease.
    #[cold]
    fn drop_oldest_entries(&mut self) {
        let mut others = self.find_all(|entry| !entry.is_lease());
        let count = others.len().div_ceil(2);
        if count < others.len() {
            others.select_nth_unstable_by_key(count, |at| self.entries[*at].number);
        }
        for at in others.into_iter().take(count) {
            let entry = &self.entries[at];
            if entry.released_fence > 0 || entry.has_released_token {
                self.forgotten_until = self.forgotten_until.max(entry.keep_until());
            }
            if let (Role::Lock, Some(reason)) = (entry.role, entry.omitted) {
                self.dropped.insert(entry.key().cached_hash(), entry.until.min(entry.keep_until()), reason);
            }
            self.remove(at);
        }
    }

    /// Forgets what has run out besides the entries, and returns unused memory.
    pub(super) fn trim(&mut self, now: MonotonicTime) {
        // This check takes linear time.
        if cfg!(debug_assertions) && self.entries.len() <= 64 {
            self.assert_totals();
        }
        self.released.drop_expired(now);
        self.dropped.drop_expired(now);
        if self.entries.len() * 4 < self.index_by_key.capacity() {
            let entries = &mut self.entries;
            entries.shrink_to_fit();
            self.index_by_key.shrink_to_fit(|at| entries[*at as usize].index_hash());
        }
    }

    /// The totals are updated with each change. The memory limit, the lease count and the bound in the register rely on them.
    fn assert_totals(&self) {
        let entries = || self.entries.iter().map(|(_, entry)| entry);
        let leases = || entries().filter(|entry| entry.is_lease());
        assert_eq!(self.lease_count, leases().count());
        assert_eq!(self.long_count, leases().filter(|lease| lease.copying == Copying::Original).count());
        assert_eq!(self.copy_count, leases().filter(|lease| lease.is_copy()).count());
        assert_eq!(self.unlimited_count, leases().filter(|lease| lease.until == NO_EXPIRY).count());
        assert_eq!(self.indexed_count, entries().filter(|entry| entry.is_indexed).count());
        assert_eq!(self.lease_bytes, leases().map(Entry::size_bytes).sum::<usize>());
        assert_eq!(self.lease_bytes + self.other_bytes, entries().map(Entry::size_bytes).sum::<usize>());
        assert!(leases().all(|lease| lease.until == NO_EXPIRY || lease.until <= self.latest_lease_end));
    }
}

/// The hashes under which the holders of `entry` are logged.
pub(super) fn token_hashes(entry: &Entry) -> Vec<u64> {
    let tokens = match Snapshot::parse(entry.value()) {
        Some(snapshot) => snapshot.holders().collect(),
        None if entry.fence() == 0 => vec![entry.value()],
        None => return vec![fence_hash(entry.db, entry.name(), entry.fence())],
    };
    let tokens = tokens.into_iter().filter(|token| can_identify_hold(token));
    tokens.map(|token| token_hash(entry.db, entry.name(), token)).collect()
}

/// The role of a key that has `content` after an operation that does not take it. `None` if a check has found a lock that was taken after
/// this node's had ended. If the new hold has replaced one with time left, it is recorded all the same: it may come from a transfer whose
/// reply is lost.
fn role_after(
    entry: Option<&Entry>,
    origin: Origin,
    content: Option<&[u8]>,
    keeps_expired: bool,
    now: MonotonicTime,
) -> Option<Role> {
    let hold = content.and_then(LockValue::parse);
    // A peer may have extended a lock that seems to have run out, and removed some of its holders.
    let has_same_holder = |entry: &Entry| content.is_some_and(|content| is_same_lock(content, entry.value()));
    // It may also have overwritten a library's lock. This entry is then the only one that says that the key is a lock, and a write replaces it.
    let may_be_overwritten = |entry: &Entry| keeps_expired && entry.fence() == 0 && origin != Origin::Check;
    let is_continued = |entry: &Entry| {
        entry.role == Role::Lock && (entry.until > now || has_same_holder(entry) || may_be_overwritten(entry))
    };
    let is_data = entry.is_some_and(|entry| entry.role == Role::Unclaimed && entry.until > now);
    match (origin, hold) {
        (Origin::Check, Some(hold)) => {
            let may_be_held =
                |entry: &&Entry| entry.until > now || entry.omitted.is_some() || entry.fence() == hold.fence.0;
            entry.filter(may_be_held).filter(|entry| entry.role == Role::Lock).map(|_| Role::Lock)
        }
        // The `LOCK.*` hold or the copy has ended unseen. Whoever has written the key since knows whether it is a lock.
        (Origin::Check, None) if entry.is_some_and(|entry| entry.role == Role::Lock && entry.fence() > 0) => None,
        (Origin::Check, None) if entry.is_some_and(|entry| entry.is_copy() && !has_same_holder(entry)) => None,
        _ if hold.is_some() || entry.is_some_and(is_continued) => Some(Role::Lock),
        (Origin::WriteToLock(number), None) if entry.is_none_or(|entry| entry.absent_at <= number) => Some(Role::Lock),
        // A check can have been sent for an earlier lock on the key.
        (Origin::Check, None) if !is_data => None,
        (Origin::Renewal, None) if !is_data => Some(Role::Lock),
        _ => Some(Role::Unclaimed),
    }
}
