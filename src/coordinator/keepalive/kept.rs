//! A connection's renewed locks, ordered by their next renewal. Pure: the time is passed in.

use std::sync::Arc;

use hashbrown::HashTable;

use crate::commands::lock_args::Bond;
use crate::domain::{LockKey, Moment};

/// A lock that is being renewed. Its value names the owner.
#[derive(Debug)]
pub(super) struct KeptLock {
    /// The key's full value.
    pub value: Arc<[u8]>,
    pub lease_ms: u64,
    pub bond: Bond,
    /// When the hold reaches `max_hold`.
    pub ends: Moment,
    /// The time of the next renewal or of the hold's end. [`IN_FLIGHT`] during a renewal.
    pub due: Moment,
}

/// Sorts after every scheduled renewal.
const IN_FLIGHT: Moment = Moment(u64::MAX);

/// A connection may have 100,000 renewed locks, so each is stored once and indexed by a four-byte position.
#[derive(Debug, Default)]
pub(super) struct KeptLocks {
    /// A binary min-heap by `due`.
    heap: Vec<(LockKey, KeptLock)>,
    /// Where each key is in `heap`. The limit on renewed locks keeps their number far below 2^32.
    places: HashTable<u32>,
}

impl KeptLocks {
    pub fn len(&self) -> usize {
        self.heap.len()
    }

    /// Inserts a lock. Returns the key's previous lock, and whether the new one is due first.
    pub fn keep(&mut self, key: &LockKey, mut lock: KeptLock) -> (Option<KeptLock>, bool) {
        let due = std::mem::replace(&mut lock.due, IN_FLIGHT);
        let before = self.take(key, |_| true);
        let KeptLocks { heap, places } = self;
        if heap.len() == heap.capacity() {
            heap.reserve_exact(1 + heap.len() / 4);
        }
        places.insert_unique(key.cached_hash(), heap.len() as u32, |at| heap[*at as usize].0.cached_hash());
        heap.push((key.clone(), lock));
        (before, self.is_due(key, due))
    }

    /// Removes and returns the lock of `key` if it satisfies `predicate`.
    pub fn take(&mut self, key: &LockKey, is_it: impl FnOnce(&KeptLock) -> bool) -> Option<KeptLock> {
        let at = self.place_of(key).filter(|at| is_it(&self.heap[*at].1))?;
        let last = self.heap.len() - 1;
        self.swap(at, last);
        self.places.find_entry(key.cached_hash(), |place| *place as usize == last).ok()?.remove();
        let (_, lock) = self.heap.pop()?;
        if self.heap.is_empty() {
            *self = KeptLocks::default();
        } else if at < last {
            self.sift(at);
        }
        Some(lock)
    }

    /// Callers must not change `due`; use [`Self::reschedule`].
    pub fn get_mut(&mut self, key: &LockKey) -> Option<&mut KeptLock> {
        self.place_of(key).map(|at| &mut self.heap[at].1)
    }

    /// Schedules the renewal for `due`, or for the hold's end if that is earlier. Returns whether the lock is due first.
    pub fn is_due(&mut self, key: &LockKey, due: Moment) -> bool {
        let Some(at) = self.place_of(key) else { return false };
        let lock = &mut self.heap[at].1;
        lock.due = due.min(lock.ends);
        self.sift(at) == 0
    }

    pub fn next_due(&self) -> Option<Moment> {
        self.heap.first().map(|(_, lock)| lock.due).filter(|due| *due != IN_FLIGHT)
    }

    /// Returns a lock that is due, and marks its renewal as in flight.
    pub fn take_due(&mut self, now: Moment) -> Option<LockKey> {
        self.next_due().filter(|due| *due <= now)?;
        self.heap[0].1.due = IN_FLIGHT;
        let at = self.sift(0);
        Some(self.heap[at].0.clone())
    }

    pub fn into_locks(self) -> Vec<(LockKey, KeptLock)> {
        self.heap
    }

    fn place_of(&self, key: &LockKey) -> Option<usize> {
        self.places.find(key.cached_hash(), |at| self.heap[*at as usize].0 == *key).map(|at| *at as usize)
    }

    /// Restores the heap order for the lock at index `at`, and returns its new index.
    fn sift(&mut self, mut at: usize) -> usize {
        loop {
            let due = |at: &usize| self.heap[*at].1.due;
            let parent = at.checked_sub(1).map(|before| before / 2).filter(|parent| due(parent) > due(&at));
            let child = (2 * at + 1..self.heap.len()).take(2).min_by_key(due).filter(|child| due(child) < due(&at));
            let Some(to) = parent.or(child) else { return at };
            self.swap(at, to);
            at = to;
        }
    }

    fn swap(&mut self, one: usize, other: usize) {
        let bucket =
            |at: usize| self.places.find_bucket_index(self.heap[at].0.cached_hash(), |place| *place as usize == at);
        for (bucket, to) in [(bucket(one), other), (bucket(other), one)] {
            *bucket.and_then(|bucket| self.places.get_bucket_mut(bucket)).expect("every lock is in the position index") =
                to as u32;
        }
        self.heap.swap(one, other);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> LockKey {
        LockKey::new(0, name.as_bytes())
    }

    fn at(ms: u64) -> Moment {
        Moment::default().plus_ms(ms)
    }

    fn lock(due_ms: u64) -> KeptLock {
        let value = b"ann"[..].into();
        KeptLock { value, lease_ms: 10, bond: Bond::KeepAlive, ends: at(1000), due: at(due_ms) }
    }

    #[test]
    fn locks_are_due_in_their_order_and_once() {
        let mut kept = KeptLocks::default();
        assert!(kept.keep(&key("b"), lock(20)).1);
        assert!(kept.keep(&key("a"), lock(10)).1, "it comes before the other");
        assert!(!kept.keep(&key("c"), lock(30)).1);
        assert_eq!((kept.next_due(), kept.take_due(at(9))), (Some(at(10)), None));
        assert_eq!(kept.take_due(at(20)), Some(key("a")));
        assert!(kept.take(&key("b"), |_| false).is_none() && kept.take(&key("b"), |_| true).is_some());
        assert_eq!((kept.take_due(at(20)), kept.next_due()), (None, Some(at(30))));
        assert!(kept.is_due(&key("a"), at(25)), "it was renewed");
        assert!(!kept.is_due(&key("b"), at(21)), "the lock was removed");
        assert_eq!((kept.take_due(at(99)), kept.take_due(at(99))), (Some(key("a")), Some(key("c"))));
        assert_eq!((kept.take_due(at(99)), kept.len()), (None, 2));
        assert!(kept.is_due(&key("a"), at(5000)));
        assert_eq!(kept.next_due(), Some(at(1000)), "the hold ends before the renewal");
    }

    #[test]
    fn the_heap_agrees_with_a_map_under_random_changes() {
        let (mut kept, mut model) = (KeptLocks::default(), std::collections::BTreeMap::new());
        let mut dice = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let (key, due_ms) = (key(&dice.u8(..60).to_string()), dice.u64(..900));
            match dice.u8(..4) {
                0 => assert_eq!(kept.keep(&key, lock(due_ms)).0.is_some(), model.insert(key, at(due_ms)).is_some()),
                1 => assert_eq!(kept.take(&key, |_| true).map(|lock| lock.due), model.remove(&key)),
                2 => {
                    kept.is_due(&key, at(due_ms));
                    model.entry(key).and_modify(|due| *due = at(due_ms));
                }
                _ => {
                    let soonest = kept.next_due().filter(|due| *due <= at(due_ms));
                    assert_eq!(kept.take_due(at(due_ms)).and_then(|key| model.insert(key, IN_FLIGHT)), soonest);
                }
            }
            assert_eq!(kept.next_due(), model.values().copied().min().filter(|due| *due != IN_FLIGHT));
        }
    }

    #[test]
    fn what_is_taken_and_let_go_of_again_and_again_leaves_nothing() {
        let mut kept = KeptLocks::default();
        kept.keep(&key("stays"), lock(1));
        for turn in 0..10_000 {
            kept.keep(&key("k"), lock(turn));
            kept.take(&key("k"), |_| true);
        }
        assert_eq!((kept.len(), kept.places.len()), (1, 1));
        kept.take(&key("stays"), |_| true);
        assert_eq!((kept.len(), kept.places.len()), (0, 0));
    }
}
