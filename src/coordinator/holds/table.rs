//! One 40-byte record for each granted key: which hold it is, when it began, when it expires and which connection took it.

use std::num::NonZeroU64;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::domain::{FastMap, Fence, LockKey, Moment};
use crate::locks::wait::{HeldBy, print};
use crate::testing::injected_bug;

/// Enough shards that workers rarely contend.
const SHARDS: usize = 32;
/// Most records in one shard; 43 MB in all. Further grants are not recorded.
const HOLDS_MAX: usize = 28_672;
/// Most records in one shard that a sweep keeps only for their connection.
const LINGERING_MAX: usize = 2048;
/// Least time between two sweeps of a full shard, in ms.
const SWEEP_EVERY_MS: u64 = 1000;
/// From this size on, a shard is swept whenever it has doubled.
const SWEEP_FROM: usize = 64;

/// Distinguishes the holds of one key: the fence, or a hash of the value of a `SET NX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HoldId(u64);

impl HoldId {
    /// Fences are below 2^53, so they never have this bit.
    const PLAIN: u64 = 1 << 63;

    /// A hold granted by `LOCK.*`.
    pub fn fenced(fence: Fence) -> Self {
        HoldId(fence.0)
    }

    /// A hold taken by `SET NX`.
    pub fn plain(value: &[u8]) -> Self {
        HoldId(print(value) | Self::PLAIN)
    }

    /// The hold that a key's value describes.
    pub fn of(by: &HeldBy) -> Self {
        match by {
            HeldBy::Owner { fence, .. } => HoldId::fenced(*fence),
            HeldBy::Plain { print, .. } => HoldId(print | Self::PLAIN),
        }
    }

    fn fence(self) -> Option<Fence> {
        (self.0 & Self::PLAIN == 0).then_some(Fence(self.0))
    }
}

#[derive(Debug, Clone, Copy)]
struct HoldRecord {
    id: HoldId,
    since: Moment,
    /// The end of the lease, as a [`Moment`]. `None` after a release, and for a lock without a lease, whose end is seldom seen.
    until: Option<NonZeroU64>,
    /// The connection that took the lock, plus one. Such a record lingers after `until`: a library may have extended the lease
    /// unseen, and one worker may record a release after another has recorded the next grant.
    connection: Option<NonZeroU64>,
}

impl HoldRecord {
    fn is_live(&self, now: Moment) -> bool {
        self.until.is_some_and(|until| until.get() > now.0)
    }
}

#[derive(Debug)]
struct HoldShard {
    /// By the key's hash. If two keys collide, the later grant wins.
    held: FastMap<u64, HoldRecord>,
    sweep_at: usize,
    /// A full shard is not swept before then.
    next_sweep: Moment,
}

impl Default for HoldShard {
    fn default() -> Self {
        HoldShard { held: FastMap::default(), sweep_at: SWEEP_FROM, next_sweep: Moment::default() }
    }
}

impl HoldShard {
    /// Drops expired records and returns the number of live ones.
    fn sweep(&mut self, now: Moment) -> usize {
        let (mut live, mut lingering) = (0, 0);
        for hold in self.held.values() {
            live += usize::from(hold.is_live(now));
            lingering += usize::from(!hold.is_live(now) && hold.connection.is_some());
        }
        let may_linger = lingering < LINGERING_MAX && live + lingering < HOLDS_MAX;
        if !injected_bug("keep-expired-hold-records") {
            self.held.retain(|_, hold| hold.is_live(now) || (may_linger && hold.connection.is_some()));
        }
        self.sweep_at = (self.held.len() * 2).clamp(SWEEP_FROM, HOLDS_MAX);
        self.next_sweep = now.plus_ms(SWEEP_EVERY_MS);
        self.held.shrink_to(self.sweep_at);
        live
    }

    fn make_room(&mut self, now: Moment) -> bool {
        if self.held.len() >= self.sweep_at && (self.held.len() < HOLDS_MAX || now >= self.next_sweep) {
            self.sweep(now);
        }
        self.held.len() < HOLDS_MAX
    }
}

/// What the table knew about a hold that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Noted {
    /// The hold was live.
    Held {
        /// How long it was held, in µs.
        us: u64,
    },
    /// The recorded lease had expired.
    Over,
    /// The hold began on another node, or its record was dropped.
    Nothing,
}

/// The records of all keys.
#[derive(Debug, Default)]
pub struct HoldTable {
    shards: [Mutex<HoldShard>; SHARDS],
}

impl HoldTable {
    /// Records a grant. Returns `false` if it repeats the recorded hold, which a `SET NX` never does.
    pub fn granted(
        &self,
        key: &LockKey,
        id: HoldId,
        connection: Option<u64>,
        lease_ms: Option<u64>,
        now: Moment,
    ) -> bool {
        let until = lease_ms.and_then(|ms| NonZeroU64::new(now.plus_ms(ms).0));
        let connection = connection.and_then(|number| NonZeroU64::new(number.wrapping_add(1)));
        let record = HoldRecord { id, since: now, until, connection };
        let (hash, mut shard) = self.shard(key);
        if let Some(hold) = shard.held.get_mut(&hash) {
            // A grant can be recorded after the next one, if its reply took longer.
            if hold.is_live(now) && id.fence().zip(hold.id.fence()).is_some_and(|(late, known)| late.0 < known.0) {
                return true;
            }
            let is_repeat = hold.id == id && id.fence().is_some() && hold.until.is_some();
            *hold = HoldRecord { since: if is_repeat { hold.since } else { now }, ..record };
            return !is_repeat;
        }
        if shard.make_room(now) {
            shard.held.insert(hash, record);
        }
        true
    }

    /// Records a new lease.
    pub fn extended(&self, key: &LockKey, lease_ms: u64, now: Moment) {
        let (hash, mut shard) = self.shard(key);
        if let Some(hold) = shard.held.get_mut(&hash).filter(|hold| hold.until.is_some()) {
            hold.until = NonZeroU64::new(now.plus_ms(lease_ms).0);
        }
    }

    /// Records the end of the key's hold.
    pub fn ended(&self, key: &LockKey, now: Moment) -> Noted {
        let (hash, mut shard) = self.shard(key);
        let Some(hold) = shard.held.remove(&hash) else { return Noted::Nothing };
        if hold.connection.is_some() {
            shard.held.insert(hash, HoldRecord { until: None, ..hold });
        }
        match hold.until {
            Some(_) if hold.is_live(now) => Noted::Held { us: now.since_us(hold.since) },
            Some(_) => Noted::Over,
            None => Noted::Nothing,
        }
    }

    /// The fence of the key's live hold.
    pub fn fence(&self, key: &LockKey, now: Moment) -> Option<Fence> {
        self.get(key).filter(|hold| hold.is_live(now))?.id.fence()
    }

    /// When the key's live hold began.
    pub fn since(&self, key: &LockKey, now: Moment) -> Option<Moment> {
        self.get(key).filter(|hold| hold.is_live(now)).map(|hold| hold.since)
    }

    /// The connection of this node that took the hold `by`.
    pub fn connection(&self, key: &LockKey, by: &HeldBy) -> Option<u64> {
        Some(self.get(key).filter(|hold| hold.id == HoldId::of(by))?.connection?.get() - 1)
    }

    /// The number of live holds.
    pub fn count(&self, now: Moment) -> usize {
        self.shards.iter().map(|shard| open(shard).sweep(now)).sum()
    }

    fn get(&self, key: &LockKey) -> Option<HoldRecord> {
        let (hash, shard) = self.shard(key);
        shard.held.get(&hash).copied()
    }

    fn shard(&self, key: &LockKey) -> (u64, MutexGuard<'_, HoldShard>) {
        let hash = key.cached_hash();
        (hash, open(&self.shards[hash as usize % SHARDS]))
    }
}

fn open(shard: &Mutex<HoldShard>) -> MutexGuard<'_, HoldShard> {
    shard.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Overwriting the newer hold would lose its connection, and a deadlock through that connection would be missed.
    #[test]
    fn a_grant_that_is_recorded_late_does_not_replace_the_next_one() {
        let (table, key, now) = (HoldTable::default(), LockKey::new(0, b"k"), Moment::default());
        table.granted(&key, HoldId::fenced(Fence(2)), Some(20), Some(1000), now);
        table.granted(&key, HoldId::fenced(Fence(1)), Some(10), Some(1000), now);
        assert_eq!(table.fence(&key, now), Some(Fence(2)));
    }

    #[test]
    fn a_hold_lasts_from_its_grant_to_its_end_or_its_leases() {
        let holds = HoldTable::default();
        let (key, other) = (LockKey::new(0, b"k"), LockKey::new(1, b"k"));
        let at = |ms: u64| Moment::default().plus_ms(ms);
        holds.granted(&key, HoldId(1), None, Some(100), at(0));
        holds.granted(&key, HoldId(1), None, Some(100), at(50));
        holds.granted(&other, HoldId(2), None, Some(10), at(50));
        assert_eq!(holds.count(at(55)), 2);
        assert_eq!(holds.count(at(60)), 1, "the other has expired");
        assert_eq!(holds.ended(&key, at(140)), Noted::Held { us: 140_000 }, "a repeat does not begin a new hold");
        assert_eq!(holds.ended(&key, at(141)), Noted::Nothing);
        holds.granted(&key, HoldId(3), None, Some(100), at(200));
        holds.extended(&key, 500, at(250));
        assert_eq!(holds.ended(&key, at(700)), Noted::Held { us: 500_000 });
        holds.granted(&key, HoldId(4), None, Some(100), at(800));
        assert_eq!(holds.ended(&key, at(900)), Noted::Over, "its lease is over in that moment");
    }

    #[test]
    fn what_has_expired_makes_room() {
        let holds = HoldTable::default();
        for number in 0..200_000u64 {
            let key = LockKey::new(0, &number.to_le_bytes());
            holds.granted(&key, HoldId(number), None, Some(1), Moment::default().plus_ms(number));
        }
        let kept: usize = holds.shards.iter().map(|shard| open(shard).held.len()).sum();
        assert!(kept <= SHARDS * (SWEEP_FROM + 1), "{kept}");
    }

    #[test]
    fn what_is_noted_has_a_bound_and_room_again_when_leases_end() {
        let holds = HoldTable::default();
        let most = SHARDS * HOLDS_MAX;
        let grant = |number: usize, now: Moment| {
            holds.granted(&LockKey::new(0, &number.to_le_bytes()), HoldId(1), None, Some(10_000), now);
        };
        (0..most + most / 10).for_each(|number| grant(number, Moment::default()));
        let full = holds.count(Moment::default());
        assert!(full <= most && full > most * 9 / 10, "{full}");
        let later = Moment::default().plus_ms(20_000);
        (0..1000).for_each(|number| grant(most * 2 + number, later));
        assert_eq!(holds.count(later), 1000);
    }

    #[test]
    fn the_connection_is_known_for_as_long_as_the_key_has_its_value() {
        let (holds, key, now) = (HoldTable::default(), LockKey::new(0, b"k"), Moment::default());
        let connection = |value| holds.connection(&key, &HeldBy::plain(value));
        assert!(holds.granted(&key, HoldId::plain(b"v"), Some(6), Some(10), now));
        assert!(holds.granted(&key, HoldId::plain(b"v"), Some(7), Some(10), now), "each SET NX begins a hold");
        assert_eq!((connection(b"v"), connection(b"w"), holds.fence(&key, now)), (Some(7), None, None));
        assert_eq!((holds.count(now.plus_ms(99)), connection(b"v")), (0, Some(7)), "it may have been extended unseen");
        assert_eq!((holds.ended(&key, now.plus_ms(99)), holds.ended(&key, now)), (Noted::Over, Noted::Nothing));
        assert_eq!(connection(b"v"), Some(7), "the release may have been that of the previous hold");
        holds.granted(&key, HoldId::plain(b"w"), Some(0), None, now);
        assert_eq!((holds.count(now), connection(b"v"), connection(b"w")), (0, None, Some(0)));
    }

    #[test]
    fn lingering_records_are_bounded() {
        let holds = HoldTable::default();
        for number in 0..SHARDS * LINGERING_MAX * 3 {
            holds.granted(&LockKey::new(0, &number.to_le_bytes()), HoldId(1), Some(1), None, Moment::default());
        }
        assert!(holds.shards.iter().all(|shard| open(shard).held.len() <= LINGERING_MAX * 2));
        assert_eq!(size_of::<(u64, HoldRecord)>(), 40);
    }
}
