//! The keys that a limit excuses after a move has gone wrong.

use std::collections::BTreeMap;

use crate::redis::cluster_view::slot_of;
use lockgate_store::companion::FENCE_COUNTER_KEY;

/// Until when each such key is excused, which is until the next comparison of all keys.
#[derive(Debug, Default)]
pub struct ExcusedKeys(BTreeMap<Vec<u8>, u64>);

impl ExcusedKeys {
    pub fn add(&mut self, keys: impl IntoIterator<Item = Vec<u8>>) {
        self.0.extend(keys.into_iter().map(|key| (key, u64::MAX)));
    }

    pub fn end(&mut self, now_us: u64) {
        self.0.values_mut().for_each(|until_us| *until_us = now_us.min(*until_us));
    }

    /// Whether the lock `name`, or a key that belongs to it, was excused at any time since `since_us`.
    pub fn excuses(&self, name: &str, since_us: u64) -> bool {
        self.keys(since_us).any(|key| key.windows(name.len()).any(|part| part == name.as_bytes()))
    }

    /// Like `excuses`, and also true if the lock's counter was left behind.
    pub fn excuses_fence(&self, name: &str, since_us: u64) -> bool {
        let is_counter = |key: &Vec<u8>| key.starts_with(FENCE_COUNTER_KEY) && slot_of(key) == slot_of(name.as_bytes());
        self.excuses(name, since_us) || self.keys(since_us).any(is_counter)
    }

    fn keys(&self, since_us: u64) -> impl Iterator<Item = &Vec<u8>> {
        self.0.iter().filter(move |(_, until_us)| since_us <= **until_us).map(|(key, _)| key)
    }
}
