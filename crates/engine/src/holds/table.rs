//! One 40-byte record for each granted key: which hold it is, when it began, when it expires and which connection took it.

use std::collections::hash_map::Entry;
use std::num::NonZeroU64;

use lockgate_core::domain::{Fence, KeyHashMap, LockKey, MonotonicTime};
use lockgate_core::locks::wait::{HeldBy, fingerprint};
use lockgate_core::testing::injected_bug;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use parking_lot::{Mutex, MutexGuard};

/// Enough shards that workers rarely contend.
const HOLD_TABLE_SHARDS: usize = 32;
/// A full shard records no further grants. All shards together hold 3.67 million, more than fit into the default `failover.memory`, in
/// at most 172 MB. Unit tests use a smaller table, which they can fill quickly.
const HOLDS_PER_SHARD_MAX: usize = if cfg!(test) { 7168 } else { 114_688 };
/// Limit on the ended holds that a shard keeps only to remember which connection acquired them.
const ENDED_HOLDS_KEPT_MAX: usize = 2048;
/// Minimum time between two sweeps of a full shard for expired holds.
const SHARD_SWEEP_INTERVAL_MS: u64 = 1000;
/// A shard with at least this many records is swept for expired holds whenever it has doubled in size.
const SHARD_SWEEP_MIN_HOLDS: usize = 64;

/// Distinguishes the holds of one key: the fence, or a hash of the value of a `SET NX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HoldId(u64);

impl HoldId {
    /// Marks the ID of a `SET NX` hold. Fences are below 2^53, so they never have this bit.
    const SET_NX_FLAG: u64 = 1 << 63;

    /// The ID of a hold that a `LOCK.*` command acquired.
    pub fn from_fence(fence: Fence) -> Self {
        HoldId(fence.0)
    }

    pub fn from_set_nx_value(value: &[u8]) -> Self {
        HoldId(fingerprint(value) | Self::SET_NX_FLAG)
    }

    pub fn from_holder(by: &HeldBy) -> Self {
        match by {
            HeldBy::Owner { fence, .. } => HoldId::from_fence(*fence),
            HeldBy::SetNx { fingerprint, .. } => HoldId(fingerprint | Self::SET_NX_FLAG),
        }
    }

    fn fence(self) -> Option<Fence> {
        (self.0 & Self::SET_NX_FLAG == 0).then_some(Fence(self.0))
    }
}

#[derive(Debug, Clone, Copy)]
struct HoldRecord {
    id: HoldId,
    granted_at: MonotonicTime,
    /// The end of the lease, as a [`MonotonicTime`]. `None` after a release, or if the lock has no lease.
    expires_at: Option<NonZeroU64>,
    /// The ID of the acquiring connection, plus one. A record with a connection is kept after its hold seems to end: a client library may
    /// have extended the lease unseen, or a late release may be recorded after the next grant.
    connection: Option<NonZeroU64>,
}

impl HoldRecord {
    fn is_live(&self, now: MonotonicTime) -> bool {
        self.expires_at.is_some_and(|until| until.get() > now.0)
    }
}

#[derive(Debug, Default)]
struct HoldShard {
    /// Keyed by the hash of the lock key. If two keys collide, the later grant wins.
    records: KeyHashMap<u64, HoldRecord>,
    sweep_at_len: usize,
    /// The earliest time at which a full shard is swept again.
    next_sweep: MonotonicTime,
}

impl HoldShard {
    /// Drops expired records and returns the number of live ones.
    fn drop_expired(&mut self, now: MonotonicTime) -> usize {
        let (mut live, mut lingering) = (0, 0);
        for hold in self.records.values() {
            live += usize::from(hold.is_live(now));
            lingering += usize::from(!hold.is_live(now) && hold.connection.is_some());
        }
        let may_linger = lingering < ENDED_HOLDS_KEPT_MAX && live + lingering < HOLDS_PER_SHARD_MAX;
        if live < self.records.len() && !injected_bug("keep-expired-hold-records") {
            self.records.retain(|_, hold| hold.is_live(now) || (may_linger && hold.connection.is_some()));
        }
        self.sweep_at_len = (self.records.len() * 2).clamp(SHARD_SWEEP_MIN_HOLDS, HOLDS_PER_SHARD_MAX);
        self.next_sweep = now.plus_ms(SHARD_SWEEP_INTERVAL_MS);
        self.records.shrink_to(self.sweep_at_len);
        live
    }

    fn make_room(&mut self, now: MonotonicTime) -> bool {
        if self.records.len() >= self.sweep_at_len.max(SHARD_SWEEP_MIN_HOLDS)
            && (self.records.len() < HOLDS_PER_SHARD_MAX || now >= self.next_sweep)
        {
            self.drop_expired(now);
        }
        self.records.len() < HOLDS_PER_SHARD_MAX
    }
}

/// What the table knew about a hold that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndedHoldStatus {
    /// The hold was live, and had lasted this many µs.
    Held(u64),
    Expired,
    /// The hold began on another node, or its record was dropped.
    Unknown,
}

#[derive(Debug, Default)]
pub struct HoldTable {
    shards: [Mutex<HoldShard>; HOLD_TABLE_SHARDS],
    untracked_grants: LogRateLimiter,
}

impl HoldTable {
    /// Records a grant. Returns `false` if the holder merely reacquired the recorded hold. A `SET NX` is always a new hold.
    pub fn record_grant(
        &self,
        key: &LockKey,
        id: HoldId,
        connection: Option<u64>,
        lease_ms: Option<u64>,
        now: MonotonicTime,
    ) -> bool {
        let expires_at = lease_ms.and_then(|ms| NonZeroU64::new(now.plus_ms(ms).0));
        let connection = connection.and_then(|number| NonZeroU64::new(number.wrapping_add(1)));
        let record = HoldRecord { id, granted_at: now, expires_at, connection };
        let (hash, mut shard) = self.shard(key);
        if !shard.make_room(now) && !shard.records.contains_key(&hash) {
            drop(shard);
            self.count_untracked_grant();
            return true;
        }
        let hold = match shard.records.entry(hash) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(slot) => {
                slot.insert(record);
                return true;
            }
        };
        // A slow reply can deliver an older grant after a newer one. Keep the one with the higher fence.
        if hold.is_live(now) && id.fence().zip(hold.id.fence()).is_some_and(|(late, known)| late.0 < known.0) {
            return true;
        }
        let is_repeat = hold.id == id && id.fence().is_some() && hold.expires_at.is_some();
        *hold = HoldRecord { granted_at: if is_repeat { hold.granted_at } else { now }, ..record };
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

    pub fn record_extension(&self, key: &LockKey, lease_ms: u64, now: MonotonicTime) {
        let (hash, mut shard) = self.shard(key);
        if let Some(hold) = shard.records.get_mut(&hash).filter(|hold| hold.expires_at.is_some()) {
            hold.expires_at = NonZeroU64::new(now.plus_ms(lease_ms).0);
        }
    }

    pub fn record_end(&self, key: &LockKey, now: MonotonicTime) -> EndedHoldStatus {
        let (hash, mut shard) = self.shard(key);
        let Some(hold) = shard.records.remove(&hash) else { return EndedHoldStatus::Unknown };
        if hold.connection.is_some() {
            shard.records.insert(hash, HoldRecord { expires_at: None, ..hold });
        }
        match hold.expires_at {
            Some(_) if hold.is_live(now) => EndedHoldStatus::Held(now.micros_since(hold.granted_at)),
            Some(_) => EndedHoldStatus::Expired,
            None => EndedHoldStatus::Unknown,
        }
    }

    /// The fence of the key's live hold.
    pub fn fence(&self, key: &LockKey, now: MonotonicTime) -> Option<Fence> {
        self.get(key).filter(|hold| hold.is_live(now))?.id.fence()
    }

    /// When the key's live hold began.
    pub fn granted_at(&self, key: &LockKey, now: MonotonicTime) -> Option<MonotonicTime> {
        self.get(key).filter(|hold| hold.is_live(now)).map(|hold| hold.granted_at)
    }

    /// The ID of the local connection through which the holder `by` acquired `key`.
    pub fn holder_connection(&self, key: &LockKey, by: &HeldBy) -> Option<u64> {
        Some(self.get(key).filter(|hold| hold.id == HoldId::from_holder(by))?.connection?.get() - 1)
    }

    pub fn count_live_holds(&self, now: MonotonicTime) -> usize {
        self.shards.iter().map(|shard| shard.lock().drop_expired(now)).sum()
    }

    fn get(&self, key: &LockKey) -> Option<HoldRecord> {
        let (hash, shard) = self.shard(key);
        shard.records.get(&hash).copied()
    }

    fn shard(&self, key: &LockKey) -> (u64, MutexGuard<'_, HoldShard>) {
        let hash = key.cached_hash();
        (hash, self.shards[hash as usize % HOLD_TABLE_SHARDS].lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Overwriting the newer hold would lose its connection, and a deadlock through that connection would be missed.
    #[test]
    fn a_grant_that_is_recorded_late_does_not_replace_the_next_one() {
        let (table, key, now) = (HoldTable::default(), LockKey::new(0, b"k"), MonotonicTime::default());
        table.record_grant(&key, HoldId::from_fence(Fence(2)), Some(20), Some(1000), now);
        table.record_grant(&key, HoldId::from_fence(Fence(1)), Some(10), Some(1000), now);
        assert_eq!(table.fence(&key, now), Some(Fence(2)));
    }

    #[test]
    fn a_hold_lasts_until_its_release_or_expiry() {
        let holds = HoldTable::default();
        let (key, other) = (LockKey::new(0, b"k"), LockKey::new(1, b"k"));
        let at = |ms: u64| MonotonicTime::default().plus_ms(ms);
        holds.record_grant(&key, HoldId(1), None, Some(100), at(0));
        holds.record_grant(&key, HoldId(1), None, Some(100), at(50));
        holds.record_grant(&other, HoldId(2), None, Some(10), at(50));
        assert_eq!(holds.count_live_holds(at(55)), 2);
        assert_eq!(holds.count_live_holds(at(60)), 1, "the other has expired");
        assert_eq!(
            holds.record_end(&key, at(140)),
            EndedHoldStatus::Held(140_000),
            "a repeat does not begin a new hold"
        );
        assert_eq!(holds.record_end(&key, at(141)), EndedHoldStatus::Unknown);
        holds.record_grant(&key, HoldId(3), None, Some(100), at(200));
        holds.record_extension(&key, 500, at(250));
        assert_eq!(holds.record_end(&key, at(700)), EndedHoldStatus::Held(500_000));
        holds.record_grant(&key, HoldId(4), None, Some(100), at(800));
        assert_eq!(holds.record_end(&key, at(900)), EndedHoldStatus::Expired, "its lease is over in that moment");
    }

    #[test]
    fn expired_records_are_swept() {
        let holds = HoldTable::default();
        for number in 0..200_000u64 {
            let key = LockKey::new(0, &number.to_le_bytes());
            holds.record_grant(&key, HoldId(number), None, Some(1), MonotonicTime::default().plus_ms(number));
        }
        let kept: usize = holds.shards.iter().map(|shard| shard.lock().records.len()).sum();
        assert!(kept <= HOLD_TABLE_SHARDS * (SHARD_SWEEP_MIN_HOLDS + 1), "{kept}");
    }

    #[test]
    fn the_table_is_bounded_and_has_room_again_when_leases_end() {
        let holds = HoldTable::default();
        let max = HOLD_TABLE_SHARDS * HOLDS_PER_SHARD_MAX;
        let grant = |number: usize, now: MonotonicTime| {
            holds.record_grant(&LockKey::new(0, &number.to_le_bytes()), HoldId(1), None, Some(10_000), now);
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
        let (holds, key, now) = (HoldTable::default(), LockKey::new(0, b"k"), MonotonicTime::default());
        let connection = |value| holds.holder_connection(&key, &HeldBy::from_set_nx_value(value));
        assert!(holds.record_grant(&key, HoldId::from_set_nx_value(b"v"), Some(6), Some(10), now));
        assert!(
            holds.record_grant(&key, HoldId::from_set_nx_value(b"v"), Some(7), Some(10), now),
            "each SET NX begins a hold"
        );
        assert_eq!((connection(b"v"), connection(b"w"), holds.fence(&key, now)), (Some(7), None, None));
        assert_eq!(
            (holds.count_live_holds(now.plus_ms(99)), connection(b"v")),
            (0, Some(7)),
            "it may have been extended unseen"
        );
        assert_eq!(
            (holds.record_end(&key, now.plus_ms(99)), holds.record_end(&key, now)),
            (EndedHoldStatus::Expired, EndedHoldStatus::Unknown)
        );
        assert_eq!(connection(b"v"), Some(7), "the release may have been that of the previous hold");
        holds.record_grant(&key, HoldId::from_set_nx_value(b"w"), Some(0), None, now);
        assert_eq!((holds.count_live_holds(now), connection(b"v"), connection(b"w")), (0, None, Some(0)));
    }

    #[test]
    fn lingering_records_are_bounded() {
        let holds = HoldTable::default();
        for number in 0..HOLD_TABLE_SHARDS * ENDED_HOLDS_KEPT_MAX * 3 {
            holds.record_grant(
                &LockKey::new(0, &number.to_le_bytes()),
                HoldId(1),
                Some(1),
                None,
                MonotonicTime::default(),
            );
        }
        assert!(holds.shards.iter().all(|shard| shard.lock().records.len() <= ENDED_HOLDS_KEPT_MAX * 2));
        assert_eq!(size_of::<(u64, HoldRecord)>(), 40);
    }
}
