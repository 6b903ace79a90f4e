//! This node's history: rings of events, sharded by key.

use lockgate_core::domain::{Db, KeyHashSet, LockKey, MonotonicTime};
use lockgate_node::hold_id::HoldId;
use parking_lot::Mutex;

use super::event::{HistoryEvent, HistoryKind};
use super::ring::{EventRing, Record};

/// Enough shards that workers rarely contend, and that a query scans only a small part.
const SHARDS_MAX: usize = 16;
const SHARD_BYTES_MIN: usize = 64 << 10;

/// Keys are stored as their 64-bit hashes. Those are seeded per process, so a client cannot choose a key that collides with another.
#[derive(Debug, Default)]
pub struct HistoryLog {
    /// Their number is a power of two, or 0 if the history is off.
    shards: Box<[Mutex<EventRing>]>,
}

impl HistoryLog {
    pub fn new(bytes_max: u64) -> Self {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let count = match bytes_max {
            0 => 0,
            _ => 1usize << (bytes_max / SHARD_BYTES_MIN).clamp(1, SHARDS_MAX).ilog2(),
        };
        HistoryLog { shards: (0..count).map(|_| Mutex::new(EventRing::new(bytes_max / count))).collect() }
    }

    pub fn is_enabled(&self) -> bool {
        !self.shards.is_empty()
    }

    /// The event of a hold key goes to its lock.
    #[inline]
    pub fn record(&self, key: &LockKey, event: &HistoryEvent<'_>) {
        // The end of a hold needs no name, because a search finds the key through the hold's grant.
        let has_name = !matches!(event.kind, HistoryKind::Released | HistoryKind::Expired | HistoryKind::Permits);
        let name = has_name.then(|| (key.db, key.lock_name()));
        match key.holder() {
            None => self.record_by_hash(key.cached_hash(), name, event),
            Some(_) => self.record_by_hash(
                key.lock().cached_hash(),
                name,
                &HistoryEvent { hold: event.hold.map(HoldId::in_group), ..*event },
            ),
        }
    }

    pub fn record_by_hash(&self, key_hash: u64, name: Option<(Db, &[u8])>, event: &HistoryEvent<'_>) {
        if let Some(shard) = self.shard(key_hash) {
            shard.lock().push(key_hash, name, event);
        }
    }

    /// Passes all events to `visit`, those of one key the last recorded first. Recording goes on meanwhile, however long `visit` takes.
    pub fn for_each(&self, mut visit: impl FnMut(Record<'_>)) {
        for shard in &self.shards {
            let ring = shard.lock().clone();
            ring.records(|_| true).for_each(&mut visit);
        }
    }

    /// The time up to which events of any key may have been dropped.
    pub fn any_dropped_until(&self) -> Option<MonotonicTime> {
        self.shards.iter().filter_map(|shard| shard.lock().dropped_until).max()
    }

    /// The events of `key`, in the order in which they were recorded. `convert` gets the last first, and can leave some out.
    pub fn read<T>(&self, key: &LockKey, convert: impl FnMut(Record<'_>) -> Option<T>) -> Vec<T> {
        let Some(shard) = self.shard(key.cached_hash()) else { return Vec::new() };
        let ring = shard.lock().clone();
        let mut events: Vec<T> = ring.records(|hash| hash == key.cached_hash()).filter_map(convert).collect();
        events.reverse();
        events
    }

    /// The events that were recorded under any of `key_hashes`, in no particular order.
    pub fn read_all<T>(&self, key_hashes: &KeyHashSet, convert: impl Fn(Record<'_>) -> T) -> Vec<T> {
        let shards = self.shards.iter().filter(|_| !key_hashes.is_empty());
        shards
            .map(|shard| shard.lock().clone())
            .flat_map(|ring| ring.records(|hash| key_hashes.contains(&hash)).map(&convert).collect::<Vec<_>>())
            .collect()
    }

    /// The time up to which events of `key` may have been dropped.
    pub fn dropped_until(&self, key: &LockKey) -> Option<MonotonicTime> {
        self.shard(key.cached_hash())?.lock().dropped_until
    }

    pub fn dropped_count(&self) -> u64 {
        self.shards.iter().map(|shard| shard.lock().dropped_count).sum()
    }

    fn shard(&self, key_hash: u64) -> Option<&Mutex<EventRing>> {
        self.shards.get(key_hash as usize & self.shards.len().wrapping_sub(1))
    }
}
