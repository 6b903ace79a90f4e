//! Remembers where this node has recently seen keys. A value that only the quorum's first master has is either ordinary data or the
//! remainder of a quorum lock. The masters cannot tell which, but this history can.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use lockgate_core::domain::LockKey;
use parking_lot::Mutex;

/// The size of one generation of remembered hashes. Two generations are kept, and the older one is dropped when the newer one is full.
const MAX_HASHES_PER_GENERATION: usize = 100_000;

/// Remembers, as hashes, which values were seen on several masters and which keys were ordinary data on the first master only.
#[derive(Default)]
pub struct KeyPlacementHistory {
    hasher: RandomState,
    replicated_values: Mutex<RecentHashes>,
    data_keys: Mutex<RecentHashes>,
}

impl KeyPlacementHistory {
    pub fn record_replicated(&self, key: &LockKey, digest: &[u8]) {
        self.replicated_values.lock().insert(self.hash(key, digest));
    }

    pub fn was_replicated(&self, key: &LockKey, digest: &[u8]) -> bool {
        self.replicated_values.lock().contains(self.hash(key, digest))
    }

    pub fn set_is_data_key(&self, key: &LockKey, is_data: bool) {
        let mut data = self.data_keys.lock();
        let hash = self.hash(key, b"");
        if is_data { data.insert(hash) } else { data.remove(hash) }
    }

    pub fn is_data_key(&self, key: &LockKey) -> bool {
        self.data_keys.lock().contains(self.hash(key, b""))
    }

    fn hash(&self, key: &LockKey, digest: &[u8]) -> u64 {
        self.hasher.hash_one((key.db, &key.name, digest))
    }
}

#[derive(Default)]
struct RecentHashes {
    current_generation: HashSet<u64>,
    previous_generation: HashSet<u64>,
}

impl RecentHashes {
    fn insert(&mut self, hash: u64) {
        if self.current_generation.len() >= MAX_HASHES_PER_GENERATION {
            self.previous_generation = std::mem::take(&mut self.current_generation);
        }
        self.current_generation.insert(hash);
    }

    fn remove(&mut self, hash: u64) {
        self.current_generation.remove(&hash);
        self.previous_generation.remove(&hash);
    }

    fn contains(&self, hash: u64) -> bool {
        self.current_generation.contains(&hash) || self.previous_generation.contains(&hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_generation_is_dropped() {
        let mut hashes = RecentHashes::default();
        let size = MAX_HASHES_PER_GENERATION as u64;
        (0..=2 * size).for_each(|hash| hashes.insert(hash));
        assert!(!hashes.contains(size - 1) && hashes.contains(size) && hashes.contains(2 * size));
    }
}
