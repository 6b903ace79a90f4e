//! The keys of one session's unanswered lock calls, and which further call may join them.
//!
//! A second call on a key waits for the first, because the lock engine would treat it as the owner's newer call. A pipelined `SET NX`
//! has no owner and does not wait, so any number of them can be in flight, as when the tasks of a client try one lock.

use lockgate_core::domain::KeyHashMap;

/// Each call can use several KB.
const CALLS_MAX: usize = 256;

struct KeyCalls {
    count: u32,
    are_set_nx: bool,
}

/// Keys are known by their hashes. A collision only makes a command wait for an earlier one.
#[derive(Default)]
pub struct CallsInFlight {
    by_key: KeyHashMap<u64, KeyCalls>,
    count: usize,
}

impl CallsInFlight {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    #[inline]
    pub fn has_key(&self, key_hash: u64) -> bool {
        self.by_key.contains_key(&key_hash)
    }

    #[inline]
    pub fn is_full(&self) -> bool {
        self.count >= CALLS_MAX
    }

    #[inline]
    pub fn may_join(&self, key_hash: u64, is_set_nx: bool) -> bool {
        self.by_key.get(&key_hash).is_none_or(|calls| calls.are_set_nx && is_set_nx)
    }

    #[inline]
    pub fn add(&mut self, key_hash: u64, is_set_nx: bool) {
        self.by_key.entry(key_hash).or_insert(KeyCalls { count: 0, are_set_nx: is_set_nx }).count += 1;
        self.count += 1;
    }

    #[inline]
    pub fn remove(&mut self, key_hash: u64) {
        let Some(calls) = self.by_key.remove(&key_hash) else { return };
        self.count -= 1;
        if calls.count > 1 {
            self.by_key.insert(key_hash, KeyCalls { count: calls.count - 1, ..calls });
        }
    }
}
