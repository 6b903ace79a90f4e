//! Indexes held locks by their owner or by their user.

use std::hash::Hash;
use std::sync::atomic::{AtomicBool, Ordering};

use lockgate_core::domain::{FastMap, LockKey, MonotonicTime};
use lockgate_core::locks::wait::{HeldBy, Hold};
use parking_lot::{Mutex, MutexGuard};

/// An index with this many holds rejects new ones that have an eviction time.
const ENTRIES_MAX: usize = 200_000;
/// Minimum time between two sweeps of a full index for evictable holds.
const SWEEP_EVERY_MS: u64 = 1000;

#[derive(Debug)]
struct IndexedHold {
    by: HeldBy,
    evict_after: Option<MonotonicTime>,
}

#[derive(Debug)]
struct HolderGroups<N> {
    by_name: FastMap<N, FastMap<LockKey, IndexedHold>>,
    len: usize,
    next_sweep: MonotonicTime,
}

impl<N> Default for HolderGroups<N> {
    fn default() -> Self {
        HolderGroups { by_name: FastMap::default(), len: 0, next_sweep: MonotonicTime::default() }
    }
}

impl<N> HolderGroups<N> {
    fn make_room(&mut self, now: MonotonicTime) -> bool {
        if self.len >= ENTRIES_MAX && now >= self.next_sweep {
            self.next_sweep = now.plus_ms(SWEEP_EVERY_MS);
            self.prune(|holds| holds.retain(|_, hold| hold.evict_after.is_none_or(|at| at > now)));
        }
        self.len < ENTRIES_MAX
    }

    fn prune(&mut self, prune: impl Fn(&mut FastMap<LockKey, IndexedHold>)) {
        self.by_name.retain(|_, holds| {
            prune(holds);
            !holds.is_empty()
        });
        self.len = self.by_name.values().map(FastMap::len).sum();
    }
}

#[derive(Debug)]
pub struct HolderIndex<N> {
    groups: Mutex<HolderGroups<N>>,
    /// Lets a release skip the mutex of an unused index.
    is_used: AtomicBool,
}

impl<N> Default for HolderIndex<N> {
    fn default() -> Self {
        HolderIndex { groups: Mutex::default(), is_used: AtomicBool::new(false) }
    }
}

impl<N: Clone + Eq + Hash> HolderIndex<N> {
    /// Adds a hold. A hold without `evict_after` is always accepted and never evicted, so the caller must limit their number.
    pub fn insert(&self, name: &N, key: &LockKey, by: HeldBy, evict_after: Option<MonotonicTime>, now: MonotonicTime) {
        let mut groups = self.groups.lock();
        if evict_after.is_some() && !groups.make_room(now) {
            return;
        }
        self.is_used.store(true, Ordering::Release);
        let before =
            groups.by_name.entry(name.clone()).or_default().insert(key.clone(), IndexedHold { by, evict_after });
        groups.len += usize::from(before.is_none());
    }

    /// Removes the hold of `name` on `key` if `should_remove` returns `true`.
    pub fn remove_if(&self, name: &N, key: &LockKey, should_remove: impl FnOnce(&HeldBy) -> bool) {
        let Some(mut groups) = self.lock_if_used() else { return };
        let Some(holds) = groups.by_name.get_mut(name) else { return };
        if holds.get(key).is_some_and(|hold| should_remove(&hold.by)) {
            holds.remove(key);
            if holds.is_empty() {
                groups.by_name.remove(name);
            }
            groups.len -= 1;
        }
    }

    /// Removes `key` under every name. Takes time in proportion to the number of names.
    pub fn remove_key(&self, key: &LockKey) {
        if let Some(mut groups) = self.lock_if_used() {
            groups.prune(|holds| drop(holds.remove(key)));
        }
    }

    pub fn list(&self, name: &N, max: usize) -> Vec<Hold> {
        let groups = self.groups.lock();
        let holds = groups.by_name.get(name).into_iter().flatten().take(max);
        holds.map(|(key, hold)| Hold { key: key.clone(), holder: hold.by.clone() }).collect()
    }

    /// Calls `read` with the number of locks that `name` holds, and a function that tests whether `name` holds a key. Both see one
    /// snapshot.
    pub fn read<T>(&self, name: &N, read: impl FnOnce(usize, &dyn Fn(&LockKey) -> bool) -> T) -> T {
        let groups = self.groups.lock();
        let holds = groups.by_name.get(name);
        read(holds.map_or(0, FastMap::len), &|key| holds.is_some_and(|holds| holds.contains_key(key)))
    }

    pub fn clear(&self) {
        let mut groups = self.groups.lock();
        *groups = HolderGroups::default();
        self.is_used.store(false, Ordering::Release);
    }

    fn lock_if_used(&self) -> Option<MutexGuard<'_, HolderGroups<N>>> {
        self.is_used.load(Ordering::Acquire).then(|| self.groups.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holds_are_listed_by_name_until_removed() {
        let (index, key) = (HolderIndex::default(), |name: &str| LockKey::new(0, name.as_bytes()));
        for (name, lock) in [("ann", "a"), ("ann", "b"), ("ann", "b"), ("bob", "b")] {
            index.insert(&name, &key(lock), HeldBy::from_set_nx_value(b"v"), None, MonotonicTime::default());
        }
        index.remove_if(&"ann", &key("a"), |_| false);
        assert_eq!(index.list(&"ann", 9).len(), 2);
        index.remove_if(&"ann", &key("a"), |_| true);
        index.remove_if(&"ann", &key("a"), |_| true);
        assert_eq!(index.read(&"ann", |len, has| (len, has(&key("a")), has(&key("b")))), (1, false, true));
        assert_eq!(index.groups.lock().len, 2);
        index.remove_key(&key("b"));
        assert!(index.groups.lock().by_name.is_empty());
    }

    #[test]
    fn the_index_is_bounded_and_has_room_again_when_leases_end() {
        let (index, start) = (HolderIndex::default(), MonotonicTime::default());
        let insert = |number: usize, evict_after, now| {
            index.insert(
                &"ann",
                &LockKey::new(0, &number.to_le_bytes()),
                HeldBy::from_set_nx_value(b"v"),
                evict_after,
                now,
            );
        };
        (0..ENTRIES_MAX + 10).for_each(|number| insert(number, Some(start.plus_ms(1)), start));
        assert_eq!(index.groups.lock().len, ENTRIES_MAX);
        assert_eq!(index.list(&"ann", 128).len(), 128);
        insert(usize::MAX, None, start);
        insert(1, Some(start.plus_ms(2001)), start.plus_ms(2000));
        assert_eq!(index.groups.lock().len, 2, "an entry that counts against a limit is neither refused nor evicted");
    }
}
