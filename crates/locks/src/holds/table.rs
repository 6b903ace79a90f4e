//! One 48-byte record for each granted key: which hold it is, when it began, when it expires and which client took it.

use std::collections::VecDeque;

use lockgate_core::domain::{Db, Fence, KeyHashMap, LockKey, MonotonicTime};
use lockgate_core::locks::wait::HeldBy;
use lockgate_node::hold_id::HoldId;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use parking_lot::{Mutex, MutexGuard};

use super::lapsed::LapsedHolds;
use super::record::{HoldRecord, NewHold, RecordedLease};
use super::record_map::RecordMap;
use super::unreleased::{ForeignChange, ForeignEffect, UnreleasedHold, UnreleasedHolds};
use crate::events::{Event, EventStream};

/// Enough shards that workers rarely contend.
const HOLD_TABLE_SHARDS: usize = 32;
/// A full shard records no further grants. All shards together hold 3.67 million, more than fit into the default `failover.memory`, in
/// at most 255 MB. Unit tests use a smaller table, which they can fill quickly.
const HOLDS_PER_SHARD_MAX: usize = if cfg!(test) { 7168 } else { 114_688 };
/// Limit on the holds without a live lease that a shard keeps to remember which client acquired them.
const ENDED_HOLDS_KEPT_MAX: usize = 2048;
/// Minimum time between two sweeps of a full shard for expired holds.
const SHARD_SWEEP_INTERVAL_MS: u64 = 1000;
/// A shard with at least this many records is swept for expired holds whenever it has doubled in size.
const SHARD_SWEEP_MIN_HOLDS: usize = 64;
/// Limit on the replaced holds that a shard keeps.
const REPLACED_HOLDS_MAX: usize = 32;

#[derive(Debug, Default)]
struct HoldShard {
    /// Keyed by the hash of the lock key. If two keys collide, the later grant wins.
    records: RecordMap,
    /// The keys of the records, if no lease registry has them.
    keys: KeyHashMap<u64, LockKey>,
    /// The latest `SET NX` holds that a grant has replaced, with their key's hash and the time. The next grant can be recorded before the
    /// release that made room for it.
    replaced: VecDeque<(u64, HoldRecord, MonotonicTime)>,
    sweep_at_len: usize,
    /// The earliest time at which a full shard is swept again.
    next_sweep: MonotonicTime,
    unreleased: UnreleasedHolds,
    /// No lease that has yet to be noted in `unreleased` ends earlier.
    next_lease_end: MonotonicTime,
}

impl HoldShard {
    fn note_expired(&mut self, now: MonotonicTime) {
        if now < self.next_lease_end {
            return;
        }
        self.next_lease_end = MonotonicTime(u64::MAX);
        for (hash, hold) in self.records.iter_mut() {
            match hold.expires_at() {
                Some(until) if now < until => self.next_lease_end = self.next_lease_end.min(until),
                Some(_) if !hold.is_unverified() => self.unreleased.note(hash, hold, true, now),
                _ => {}
            }
        }
    }

    /// Drops expired records and returns the number of live ones.
    ///
    /// A limited number of others is kept. A hold may have been extended unseen, and one that seems released may be the next hold, if the
    /// release was recorded late. Holds without a lease are dropped last, because they are the ones that get stuck.
    fn drop_expired(&mut self, ends: &LeaseEndRecorder, now: MonotonicTime) -> usize {
        self.note_expired(now);
        let mut live = 0;
        let mut unlimited = 0;
        for hold in self.records.values() {
            live += usize::from(hold.is_live(now));
            unlimited += usize::from(hold.is_unlimited());
        }
        let has_room = |count: usize| count < ENDED_HOLDS_KEPT_MAX && live + count < HOLDS_PER_SHARD_MAX;
        if !has_room(self.records.len() - live) {
            self.records.retain(|hash, hold| {
                let is_kept = hold.is_live(now) || (hold.is_unlimited() && has_room(unlimited));
                if !is_kept {
                    ends.record(hash, hold, now);
                }
                is_kept
            });
        }
        self.sweep_at_len = (self.records.len() * 2).clamp(SHARD_SWEEP_MIN_HOLDS, HOLDS_PER_SHARD_MAX);
        self.next_sweep = now.plus_ms(SHARD_SWEEP_INTERVAL_MS);
        self.records.shrink_to(self.sweep_at_len);
        self.keys.retain(|hash, _| self.records.get(*hash).is_some());
        self.keys.shrink_to(self.sweep_at_len.min(2 * self.keys.len()));
        live
    }

    /// Deadlock detection may still need the connection of a hold that has ended.
    #[inline]
    fn end(&mut self, hash: u64) {
        if !self.keys.is_empty() {
            self.keys.remove(&hash);
        }
        self.records.remove_unless(hash, |hold| {
            hold.mark_ended();
            hold.connection().is_some()
        });
    }

    fn make_room(&mut self, ends: &LeaseEndRecorder, now: MonotonicTime) -> bool {
        if self.records.len() >= self.sweep_at_len.max(SHARD_SWEEP_MIN_HOLDS)
            && (self.records.len() < HOLDS_PER_SHARD_MAX || now >= self.next_sweep)
        {
            self.drop_expired(ends, now);
        }
        self.records.len() < HOLDS_PER_SHARD_MAX
    }
}

/// Reports the ends of the table's leases to the lapsed holds and the stream of events.
#[cfg_attr(test, derive(Default))]
struct LeaseEndRecorder {
    events: EventStream,
    lapsed: LapsedHolds,
}

impl LeaseEndRecorder {
    /// Keeps the end of a lease when its record is dropped or replaced.
    fn record(&self, key_hash: u64, hold: &HoldRecord, now: MonotonicTime) {
        if let Some(at) = hold.lapsed_at(now) {
            self.events.emit(Event::LeaseRanOut { key_hash, hold: hold.id }, at);
        }
        if hold.may_have_lapsed(now) {
            self.lapsed.insert(key_hash, hold.id);
        }
    }

    #[inline]
    fn record_release(&self, key: &LockKey, hold: &HoldRecord, now: MonotonicTime) {
        if hold.is_near_expiry(now) {
            self.events.emit(Event::ReleasedNearExpiry { key }, now);
        }
    }
}

/// What the table knew about a hold that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndedHoldStatus {
    /// The hold was live, and had lasted this many µs.
    Held(u64),
    /// The hold began on another node, and its holder acquired it again through this one this many µs ago.
    Repeated(u64),
    Expired,
    /// The hold began on another node, or its record was dropped.
    Unknown,
}

impl EndedHoldStatus {
    pub fn held_us(self) -> Option<u64> {
        if let EndedHoldStatus::Held(us) | EndedHoldStatus::Repeated(us) = self { Some(us) } else { None }
    }
}

#[cfg_attr(test, derive(Default))]
pub struct HoldTable {
    shards: [Mutex<HoldShard>; HOLD_TABLE_SHARDS],
    untracked_grants: LogRateLimiter,
    ends: LeaseEndRecorder,
    keeps_keys: bool,
}

impl HoldTable {
    pub fn new(events: EventStream, keeps_keys: bool) -> Self {
        HoldTable {
            ends: LeaseEndRecorder { events, lapsed: LapsedHolds::default() },
            keeps_keys,
            shards: Default::default(),
            untracked_grants: LogRateLimiter::new(),
        }
    }

    /// Records a grant. Returns `false` if the holder merely reacquired the recorded hold. A `SET NX` is always a new hold.
    pub(super) fn record_grant(&self, key: &LockKey, new: NewHold<'_>, now: MonotonicTime) -> bool {
        let (hash, mut shard) = self.shard(key);
        if !shard.make_room(&self.ends, now) && shard.records.get(hash).is_none() {
            drop(shard);
            self.count_untracked_grant();
            return true;
        }
        let shard = &mut *shard;
        if self.keeps_keys {
            shard.keys.entry(hash).or_insert_with(|| key.clone());
        }
        shard.next_lease_end = shard.next_lease_end.min(now.plus_ms(new.lease_ms.unwrap_or(u64::MAX)));
        let Some(hold) = shard.records.get_mut(hash) else {
            shard.records.insert(hash, HoldRecord::new(new, now));
            return true;
        };
        // A slow reply can deliver an older grant after a newer one. Keep the one with the higher fence.
        if hold.is_live(now) && new.id.fence().zip(hold.id.fence()).is_some_and(|(late, known)| late.0 < known.0) {
            return true;
        }
        let is_repeat = hold.id == new.id && new.id.fence().is_some() && hold.expires_at().is_some();
        if is_repeat {
            shard.unreleased.take(hash, hold);
        } else {
            self.ends.record(hash, hold, now);
            if hold.lapsed_at(now).is_some() {
                shard.unreleased.note(hash, hold, true, now);
            }
        }
        let replaced =
            std::mem::replace(hold, if is_repeat { hold.repeated(new, now) } else { HoldRecord::new(new, now) });
        if replaced.id.fence().is_none() && !replaced.is_ended() {
            if shard.replaced.len() == REPLACED_HOLDS_MAX {
                shard.replaced.pop_front();
            }
            shard.replaced.push_back((hash, replaced, now));
        }
        !is_repeat
    }

    #[cold]
    fn count_untracked_grant(&self) {
        if let Some(times) = self.untracked_grants.record_occurrence() {
            tracing::warn!(
                times,
                "the table of held locks is full: further locks work, but statistics, deadlock detection and max_hold \
                 can miss them; spread the locks over more nodes"
            );
        }
    }

    /// The grants that were not recorded because their shard was full.
    pub fn untracked_count(&self) -> u64 {
        self.untracked_grants.occurrence_count()
    }

    /// Sets the end of the lease of the key's hold, unless `id` names another. Returns whether it did.
    pub(super) fn record_extension(&self, key: &LockKey, id: Option<HoldId>, until: MonotonicTime) -> bool {
        let (hash, mut shard) = self.shard(key);
        let shard = &mut *shard;
        let Some(hold) = shard.records.get_mut(hash).filter(|hold| id.is_none_or(|id| id == hold.id)) else {
            return false;
        };
        if !hold.is_ended() {
            shard.unreleased.take(hash, hold);
        }
        hold.extend(until);
        shard.next_lease_end = shard.next_lease_end.min(until);
        true
    }

    /// Whether this node has granted the key's hold and counts it. With `id`, it must be that hold.
    pub(super) fn is_own(&self, key: &LockKey, id: Option<HoldId>) -> bool {
        let is_own = |hold: &HoldRecord| id.is_none_or(|id| id == hold.id) && !hold.is_foreign() && !hold.is_ended();
        self.read(key, |hold| Some(is_own(hold))) == Some(true)
    }

    /// Changes only how the hold is counted. Its recorded lease stays, because a notice is too late to say how much of that is left.
    /// Returns the hold, if it has not been counted yet.
    pub(super) fn apply_foreign(&self, key: &LockKey, change: &ForeignChange) -> Option<HoldId> {
        let (hash, mut shard) = self.shard(key);
        let HoldShard { records, unreleased, .. } = &mut *shard;
        if let Some(hold) = records.get_mut(hash).filter(|hold| change.is_about(hold.id, hold.granted_at(), change.at))
        {
            unreleased.note(hash, hold, false, change.at);
            if matches!(change.effect, ForeignEffect::Ended { .. }) {
                hold.mark_foreign();
            }
        }
        unreleased.apply(hash, change)
    }

    /// The holds that ended some time ago, and that no node has claimed to have ended.
    pub(super) fn take_unreleased(&self, now: MonotonicTime) -> impl Iterator<Item = UnreleasedHold> {
        self.shards.iter().map(Mutex::lock).flat_map(move |mut shard| {
            shard.note_expired(now);
            shard.unreleased.take_due(now)
        })
    }

    /// Records that a command whose effect is not read may end or extend the key's hold.
    pub(super) fn mark_unverified(&self, key: &LockKey) {
        let (hash, mut shard) = self.shard(key);
        if let Some(hold) = shard.records.get_mut(hash) {
            hold.mark_unverified();
        }
    }

    /// Ends and returns the hold of `key` that a command, sent at `sent_at`, has released. `is_released` gets each hold that it can be, and
    /// whether another has followed it.
    pub(super) fn take_released(
        &self,
        key: &LockKey,
        sent_at: MonotonicTime,
        is_released: impl Fn(&HoldRecord, bool) -> bool,
    ) -> Option<HoldRecord> {
        let (hash, mut shard) = self.shard(key);
        let is_match = |(of_key, hold, at): &(u64, HoldRecord, MonotonicTime)| {
            *of_key == hash && sent_at <= *at && is_released(hold, true)
        };
        if let Some(index) = shard.replaced.iter().position(is_match) {
            let (_, hold, _) = shard.replaced.remove(index)?;
            shard.unreleased.take(hash, &hold);
            return Some(hold);
        }
        let hold = shard.records.get(hash).filter(|hold| !hold.is_ended() && is_released(hold, false))?.clone();
        self.ends.record_release(key, &hold, sent_at);
        shard.unreleased.take(hash, &hold);
        shard.end(hash);
        Some(hold)
    }

    /// The keys in `db` that this node may hold, if it keeps them. A lease that seems to have run out may have been extended elsewhere.
    pub fn held_keys(&self, db: Db) -> Vec<LockKey> {
        let mut keys = Vec::new();
        for shard in self.shards.iter().map(Mutex::lock) {
            let is_open = |hash: &u64| shard.records.get(*hash).is_some_and(|hold| !hold.is_ended());
            keys.extend(
                shard
                    .keys
                    .iter()
                    .filter(|(hash, key)| key.db == db && is_open(hash))
                    .map(|(_, key)| key.lock().into_owned()),
            );
        }
        keys
    }

    /// Ends the key's hold, unless `id` names another.
    pub(super) fn record_end(&self, key: &LockKey, id: Option<HoldId>, now: MonotonicTime) -> EndedHoldStatus {
        let (hash, mut shard) = self.shard(key);
        let HoldShard { records, unreleased, .. } = &mut *shard;
        let Some(hold) = records.get_mut(hash).filter(|hold| id.is_none_or(|id| id == hold.id)) else {
            return EndedHoldStatus::Unknown;
        };
        let status = self.report_end(key, hold, now);
        match status {
            EndedHoldStatus::Expired => unreleased.note(hash, hold, true, now),
            EndedHoldStatus::Unknown => {}
            _ => _ = unreleased.take(hash, hold),
        }
        shard.end(hash);
        status
    }

    /// Ends the key's hold after the upstream has confirmed that the hold `id` lasted until now. The record may be of an earlier hold that has
    /// ended through another node, or of a later one whose reply came first.
    #[inline]
    pub(super) fn record_confirmed_end(
        &self,
        key: &LockKey,
        id: Option<HoldId>,
        now: MonotonicTime,
    ) -> EndedHoldStatus {
        let (hash, mut shard) = self.shard(key);
        let HoldShard { records, unreleased, .. } = &mut *shard;
        let is_later = |hold: &HoldRecord| {
            hold.id.fence().zip(id.and_then(HoldId::fence)).is_some_and(|(recorded, ended)| recorded.0 > ended.0)
        };
        let Some(hold) = records.get_mut(hash).filter(|hold| !is_later(hold)) else { return EndedHoldStatus::Unknown };
        let mut status = EndedHoldStatus::Unknown;
        if id.is_none_or(|id| id == hold.id) && !hold.is_ended() {
            status = self.report_end(key, hold, now);
            unreleased.take(hash, hold);
        } else if !hold.is_ended() {
            // Another node has granted the ended hold after this one.
            self.ends.record(hash, hold, now);
            let is_expired = hold.lapsed_at(now).is_some();
            unreleased.note(hash, hold, is_expired, now);
        }
        shard.end(hash);
        status
    }

    /// Ends the key's hold, unless `id` names another, because it is gone without a release through this node. Returns it if it is certain to
    /// have expired, so that nothing is left to hear from another node.
    pub(super) fn record_loss(
        &self,
        key: &LockKey,
        id: Option<HoldId>,
        is_expired: bool,
        now: MonotonicTime,
    ) -> Option<UnreleasedHold> {
        let (hash, mut shard) = self.shard(key);
        let HoldShard { records, unreleased, .. } = &mut *shard;
        let hold = records.get_mut(hash).filter(|hold| id.is_none_or(|id| id == hold.id) && !hold.is_ended())?;
        let is_expired = (is_expired || hold.lapsed_at(now).is_some()) && !hold.is_foreign();
        self.ends.record(hash, hold, now);
        unreleased.note(hash, hold, is_expired, now);
        let expired = is_expired.then(|| unreleased.take(hash, hold)).flatten();
        shard.end(hash);
        expired.map(|hold| UnreleasedHold { ended_at: hold.ended_at.min(now), ..hold })
    }

    #[inline]
    fn report_end(&self, key: &LockKey, hold: &HoldRecord, now: MonotonicTime) -> EndedHoldStatus {
        if hold.is_held(now) {
            self.ends.record_release(key, hold, now);
            let held_us = now.micros_since(hold.granted_at());
            return if hold.is_foreign() { EndedHoldStatus::Repeated(held_us) } else { EndedHoldStatus::Held(held_us) };
        }
        self.ends.record(key.cached_hash(), hold, now);
        if hold.is_ended() { EndedHoldStatus::Unknown } else { EndedHoldStatus::Expired }
    }

    /// Whether a lease may have ended without a release: that of a library's `hold`, or of any `LOCK.*` hold if `hold` is `None`. Once the
    /// hold's record is gone, this returns `true` only once.
    pub(super) fn take_lapsed(&self, key: &LockKey, hold: Option<HoldId>, now: MonotonicTime) -> bool {
        let (hash, shard) = self.shard(key);
        let is_named = |id: HoldId| hold.map_or(id.fence().is_some(), |hold| hold == id);
        let is_lapsed = |record: &HoldRecord| is_named(record.id) && record.may_have_lapsed(now);
        self.ends.lapsed.take(hash, hold) || shard.records.get(hash).is_some_and(is_lapsed)
    }

    /// The fence of the key's live hold.
    pub fn fence(&self, key: &LockKey, now: MonotonicTime) -> Option<Fence> {
        self.read(key, |hold| hold.id.fence().filter(|_| hold.is_live(now)))
    }

    /// When the key's live hold began.
    pub fn granted_at(&self, key: &LockKey, now: MonotonicTime) -> Option<MonotonicTime> {
        self.read(key, |hold| hold.is_live(now).then(|| hold.granted_at()))
    }

    /// The ID of the local connection through which the holder `by` acquired `key`.
    pub fn holder_connection(&self, key: &LockKey, by: &HeldBy) -> Option<u64> {
        let connection = |hold: &HoldRecord| hold.connection().filter(|_| hold.id == HoldId::from_holder(by));
        self.read(key, connection)
            .or_else(|| self.read(&key.for_holder(by.display_name()), connection))
            .or_else(|| self.read_replaced(key, connection))
    }

    /// Reads the `SET NX` hold that the key's last `LOCK.*` grant has replaced within its lease. It may be the current hold, because the
    /// reply to an earlier grant can arrive after its own.
    fn read_replaced<T>(&self, key: &LockKey, read: impl FnOnce(&HoldRecord) -> Option<T>) -> Option<T> {
        let (hash, shard) = self.shard(key);
        let (_, hold, replaced_at) = shard.replaced.iter().rfind(|(of_key, ..)| *of_key == hash)?;
        let is_later = |latest: &HoldRecord| latest.id.fence().is_none() || latest.granted_at() > *replaced_at;
        read(hold).filter(|_| hold.is_held(*replaced_at) && !shard.records.get(hash).is_some_and(is_later))
    }

    /// The key's latest hold, unless this node has seen it end. Its lease may be over.
    pub fn open_hold(&self, key: &LockKey) -> Option<HoldRecord> {
        self.read(key, |hold| (!hold.is_ended()).then(|| hold.clone()))
    }

    /// The latest lease of the `LOCK.*` hold of the key with this hash.
    pub fn fenced_lease(&self, key_hash: u64) -> Option<RecordedLease> {
        let shard = self.shards[key_hash as usize % HOLD_TABLE_SHARDS].lock();
        shard.records.get(key_hash).filter(|hold| hold.id.fence().is_some())?.lease()
    }

    /// The ID of the hold of the key with this hash, if this node believes that it is held.
    #[inline]
    pub fn held_id(&self, key_hash: u64, now: impl FnOnce() -> MonotonicTime) -> Option<HoldId> {
        let shard = self.shards[key_hash as usize % HOLD_TABLE_SHARDS].lock();
        shard.records.get(key_hash).filter(|hold| hold.is_held(now())).map(|hold| hold.id)
    }

    pub fn count_live_holds(&self, now: MonotonicTime) -> usize {
        self.shards.iter().map(|shard| shard.lock().drop_expired(&self.ends, now)).sum()
    }

    fn read<T>(&self, key: &LockKey, read: impl FnOnce(&HoldRecord) -> Option<T>) -> Option<T> {
        let (hash, shard) = self.shard(key);
        shard.records.get(hash).and_then(read)
    }

    fn shard(&self, key: &LockKey) -> (u64, MutexGuard<'_, HoldShard>) {
        let hash = key.cached_hash();
        (hash, self.shards[hash as usize % HOLD_TABLE_SHARDS].lock())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use lockgate_telemetry::events::EventClient;

    fn record(
        table: &HoldTable,
        key: &LockKey,
        id: HoldId,
        connection: Option<u64>,
        lease_ms: Option<u64>,
        now: MonotonicTime,
    ) -> bool {
        let client = &Arc::new(EventClient::new(connection.unwrap_or(0), b"default"));
        table.record_grant(
            key,
            NewHold {
                id,
                client,
                tracks_connection: connection.is_some(),
                lease_ms,
                family: Default::default(),
                is_repeat: false,
            },
            now,
        )
    }

    /// Overwriting the newer hold would lose its connection, and a deadlock through that connection would be missed.
    #[test]
    fn a_grant_that_is_recorded_late_does_not_replace_the_next_one() {
        let table = HoldTable::default();
        let key = LockKey::new(0, b"k");
        let now = MonotonicTime::default();
        record(&table, &key, HoldId::from_fence(Fence(2)), Some(20), Some(1000), now);
        record(&table, &key, HoldId::from_fence(Fence(1)), Some(10), Some(1000), now);
        assert_eq!(table.fence(&key, now), Some(Fence(2)));
    }

    #[test]
    fn a_set_nx_keeps_its_connection_if_another_grant_is_recorded_within_its_lease() {
        let key = LockKey::new(0, b"k");
        let now = MonotonicTime::default();
        for (delay_ms, expected) in [(5, Some(20)), (1000, None)] {
            let table = HoldTable::default();
            record(&table, &key, HoldId::from_set_nx_value(b"v"), Some(20), Some(1000), now);
            record(&table, &key, HoldId::from_fence(Fence(1)), Some(10), Some(1000), now.plus_ms(delay_ms));
            let connection = |value| table.holder_connection(&key, &HeldBy::from_set_nx_value(value));
            assert_eq!((connection(b"v"), connection(b"w")), (expected, None));
            record(&table, &key, HoldId::from_fence(Fence(2)), Some(10), Some(1000), now.plus_ms(delay_ms + 1));
            assert_eq!(connection(b"v"), None, "another hold has followed");
        }
    }

    #[test]
    fn a_hold_lasts_until_its_release_or_expiry() {
        let holds = HoldTable::default();
        let key = LockKey::new(0, b"k");
        let other = LockKey::new(1, b"k");
        let at = |ms: u64| MonotonicTime::default().plus_ms(ms);
        record(&holds, &key, HoldId(1), None, Some(100), at(0));
        record(&holds, &key, HoldId(1), None, Some(100), at(50));
        record(&holds, &other, HoldId(2), None, Some(10), at(50));
        assert_eq!(holds.count_live_holds(at(55)), 2);
        assert_eq!(holds.count_live_holds(at(60)), 1, "the other has expired");
        assert_eq!(
            holds.record_end(&key, None, at(140)),
            EndedHoldStatus::Held(140_000),
            "a repeat does not begin a new hold"
        );
        assert_eq!(holds.record_end(&key, None, at(141)), EndedHoldStatus::Unknown);
        record(&holds, &key, HoldId(3), None, Some(100), at(200));
        holds.record_extension(&key, None, at(250).plus_ms(500));
        assert_eq!(holds.record_end(&key, None, at(700)), EndedHoldStatus::Held(500_000));
        record(&holds, &key, HoldId(4), None, Some(100), at(800));
        assert_eq!(holds.record_end(&key, None, at(900)), EndedHoldStatus::Expired, "its lease is over in that moment");
    }

    #[test]
    fn a_hold_is_unreleased_once_unless_some_node_has_ended_it() {
        use ForeignEffect::{Ended, Extended};
        let key = LockKey::new(0, b"k");
        let at = |ms: u64| MonotonicTime::default().plus_ms(ms);
        for (effects, expected) in [
            (&[][..], &[(100, true)][..]),
            (&[Extended { lease_ms: 5000 }], &[(5050, true)]),
            (&[Ended { is_counted: true }], &[]),
            (&[Extended { lease_ms: 5000 }, Ended { is_counted: true }], &[]),
            (&[Ended { is_counted: false }], &[(50, false)]),
        ] {
            for is_replaced in [false, true] {
                let holds = HoldTable::default();
                record(&holds, &key, HoldId(1), None, Some(100), at(0));
                if is_replaced {
                    record(&holds, &key, HoldId(2), None, None, at(200));
                }
                for &effect in effects {
                    holds.apply_foreign(&key, &ForeignChange { id: Some(HoldId(1)), at: at(50), effect });
                }
                let counted = [300, 3000, 9000, 20_000].into_iter().flat_map(|ms| holds.take_unreleased(at(ms)));
                let counted = Vec::from_iter(counted.map(|hold| (hold.ended_at.0 / 1000, hold.is_expired)));
                assert_eq!(counted, expected, "{effects:?}, {is_replaced}");
            }
        }
    }

    #[test]
    fn expired_records_are_swept() {
        let holds = HoldTable::default();
        for number in 0..400_000u64 {
            let key = LockKey::new(0, &number.to_le_bytes());
            record(&holds, &key, HoldId(number), None, Some(1), MonotonicTime::default().plus_ms(number));
        }
        let kept: usize = holds.shards.iter().map(|shard| shard.lock().records.len()).sum();
        assert!(kept <= HOLD_TABLE_SHARDS * ENDED_HOLDS_KEPT_MAX * 2, "{kept}");
    }

    #[test]
    fn the_table_is_bounded_and_has_room_again_when_leases_end() {
        let holds = HoldTable::default();
        let max = HOLD_TABLE_SHARDS * HOLDS_PER_SHARD_MAX;
        let grant = |number: usize, now: MonotonicTime| {
            record(&holds, &LockKey::new(0, &number.to_le_bytes()), HoldId(1), None, Some(10_000), now);
        };
        (0..max + max / 10).for_each(|number| grant(number, MonotonicTime::default()));
        let full = holds.count_live_holds(MonotonicTime::default());
        assert!(full <= max && full > max * 9 / 10, "{full}");
        assert_eq!(holds.untracked_count(), (max + max / 10 - full) as u64);
        let later = MonotonicTime::default().plus_ms(20_000);
        (0..1000).for_each(|number| grant(max * 2 + number, later));
        assert_eq!(holds.count_live_holds(later), 1000);
    }

    #[test]
    fn the_connection_is_known_for_as_long_as_the_key_has_its_value() {
        let holds = HoldTable::default();
        let key = LockKey::new(0, b"k");
        let now = MonotonicTime::default();
        let connection = |value| holds.holder_connection(&key, &HeldBy::from_set_nx_value(value));
        assert!(record(&holds, &key, HoldId::from_set_nx_value(b"v"), Some(6), Some(10), now));
        assert!(
            record(&holds, &key, HoldId::from_set_nx_value(b"v"), Some(7), Some(10), now),
            "each SET NX begins a hold"
        );
        assert_eq!((connection(b"v"), connection(b"w"), holds.fence(&key, now)), (Some(7), None, None));
        assert_eq!(
            (holds.count_live_holds(now.plus_ms(99)), connection(b"v")),
            (0, Some(7)),
            "it may have been extended unseen"
        );
        assert_eq!(
            (holds.record_end(&key, None, now.plus_ms(99)), holds.record_end(&key, None, now)),
            (EndedHoldStatus::Expired, EndedHoldStatus::Unknown)
        );
        assert_eq!(connection(b"v"), Some(7), "the release may have been that of the previous hold");
        record(&holds, &key, HoldId::from_set_nx_value(b"w"), Some(0), None, now);
        assert_eq!((holds.count_live_holds(now), connection(b"v"), connection(b"w")), (0, None, Some(0)));
    }

    #[test]
    fn lingering_records_are_bounded() {
        let holds = HoldTable::default();
        for number in 0..HOLD_TABLE_SHARDS * ENDED_HOLDS_KEPT_MAX * 3 {
            record(&holds, &LockKey::new(0, &number.to_le_bytes()), HoldId(1), Some(1), None, MonotonicTime::default());
        }
        assert!(holds.shards.iter().all(|shard| shard.lock().records.len() <= ENDED_HOLDS_KEPT_MAX * 2));
        assert_eq!(size_of::<(u64, HoldRecord)>(), 48);
    }
}
