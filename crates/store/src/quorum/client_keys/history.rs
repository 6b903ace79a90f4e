//! Remembers where this node has recently seen keys. A value that only the quorum's first master has is either ordinary data or the
//! remainder of a quorum lock. The masters cannot tell which, but this history can.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use lockgate_core::domain::LockKey;
use parking_lot::Mutex;

/// The size of one generation of remembered hashes. Two generations are kept, and the older one is dropped when the newer one is full.
const GENERATION_SIZE: usize = 100_000;

/// Remembers, as hashes, which values were seen on several masters and which keys were ordinary data on the first master only.
#[derive(Default)]
pub struct KeyHistory {
    hasher: RandomState,
    replicated: Mutex<RecentHashes>,
    data: Mutex<RecentHashes>,
}

impl KeyHistory {
    pub fn record_replicated(&self, key: &LockKey, digest: &[u8]) {
        self.replicated.lock().insert(self.hash(key, digest));
    }

    pub fn was_replicated(&self, key: &LockKey, digest: &[u8]) -> bool {
        self.replicated.lock().contains(self.hash(key, digest))
    }

    pub fn set_data(&self, key: &LockKey, is_data: bool) {
        let (mut data, hash) = (self.data.lock(), self.hash(key, b""));
        if is_data { data.insert(hash) } else { data.remove(hash) }
    }

    pub fn is_data(&self, key: &LockKey) -> bool {
        self.data.lock().contains(self.hash(key, b""))
    }

    fn hash(&self, key: &LockKey, digest: &[u8]) -> u64 {
        self.hasher.hash_one((key.db, &key.name, digest))
    }
}

#[derive(Default)]
struct RecentHashes {
    current: HashSet<u64>,
    previous: HashSet<u64>,
}

impl RecentHashes {
    fn insert(&mut self, hash: u64) {
        if self.current.len() >= GENERATION_SIZE {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(hash);
    }

    fn remove(&mut self, hash: u64) {
        self.current.remove(&hash);
        self.previous.remove(&hash);
    }

    fn contains(&self, hash: u64) -> bool {
        self.current.contains(&hash) || self.previous.contains(&hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_generation_is_dropped() {
        let (mut hashes, size) = (RecentHashes::default(), GENERATION_SIZE as u64);
        (0..=2 * size).for_each(|hash| hashes.insert(hash));
        assert!(!hashes.contains(size - 1) && hashes.contains(size) && hashes.contains(2 * size));
    }
}
