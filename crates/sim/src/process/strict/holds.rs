//! What the clients believe that they hold.

use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy)]
pub struct Hold {
    /// How many may hold the lock together with this one, itself included.
    pub limit: usize,
    /// Its lease counts from the time at which the client sent its call.
    pub until_us: u64,
}

#[derive(Debug, Default)]
pub struct Holds {
    by_key: BTreeMap<String, BTreeMap<String, Hold>>,
    pub grant_count: u64,
    pub has_had_conflict: bool,
}

impl Holds {
    /// Records a lease that a client has just been told of. Fails if it does not fit beside the others.
    pub fn acknowledge(&mut self, key: &str, owner: &str, hold: Hold, now_us: u64) -> Result<(), String> {
        let holds = self.by_key.entry(key.to_owned()).or_default();
        holds.insert(owner.to_owned(), hold);
        holds.retain(|_, hold| hold.until_us > now_us);
        self.grant_count += 1;
        if holds.values().all(|hold| holds.len() <= hold.limit) {
            return Ok(());
        }
        self.has_had_conflict = true;
        Err(format!("{owner} is a second holder of {key}: {holds:?}"))
    }

    /// Records that the owner sends a call which can end its hold at `until_us`.
    pub fn limit(&mut self, key: &str, owner: &str, until_us: u64) {
        let hold = self.by_key.get_mut(key).and_then(|holds| holds.get_mut(owner));
        hold.into_iter().for_each(|hold| hold.until_us = hold.until_us.min(until_us));
    }
}
