//! Tracks which keys the watch link must read, and which have tracking armed.
//!
//! A key is added when it gets its first waiter, and removed once it is found to have none. All workers add keys, and the watch link's task
//! consumes them.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::domain::{Db, FastMap, LockKey};

/// Below this many keys, those without waiters are not swept.
const SWEEP_FROM: usize = 256;

/// The keys with waiters and their watch state.
#[derive(Debug)]
pub struct WatchedKeys {
    spots: Mutex<Spots>,
    bell: Notify,
    looks: AtomicU64,
}

#[derive(Debug)]
struct Spots {
    /// Keyed by name, because invalidations do not include the database.
    by_name: FastMap<Arc<[u8]>, Vec<WatchedSpot>>,
    count: usize,
    /// The keys to read, in order. An item is stale unless its entry is still `Pending`.
    to_look: VecDeque<LockKey>,
    /// The keys to revisit at the next heartbeat.
    put_off: Vec<LockKey>,
    /// The size at which keys without waiters are swept.
    sweep_at: usize,
}

#[derive(Debug)]
struct WatchedSpot {
    db: Db,
    stage: WatchStage,
    queue: QueueNews,
}

/// The changes to a key's upstream queue since the last heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueNews {
    /// No change yet, so the next one triggers an immediate read.
    None,
    /// One change has triggered a read.
    Seen,
    /// A further change waits for the next heartbeat.
    Waits,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatchStage {
    /// The key is queued for a read.
    ToLook,
    /// A read is in flight.
    Looking {
        /// The `GET` has been answered, so later changes produce an invalidation.
        is_armed: bool,
        /// The key has changed since that `GET`.
        has_changed: bool,
    },
    /// The key has been read, and tracking is armed.
    Watched,
    /// The last read failed.
    PutOff,
}

impl WatchedKeys {
    pub fn new() -> Self {
        let spots = Spots {
            by_name: FastMap::default(),
            count: 0,
            to_look: VecDeque::new(),
            put_off: Vec::new(),
            sweep_at: SWEEP_FROM,
        };
        WatchedKeys { spots: Mutex::new(spots), bell: Notify::new(), looks: AtomicU64::new(0) }
    }

    /// Adds `key`, and calls `report` once with whether tracking is already armed for it.
    ///
    /// Both closures run under this mutex, so that the report cannot be reordered with the loss of the link. They may lock a shard.
    pub fn want(&self, key: &LockKey, is_awaited: impl Fn(&LockKey) -> bool, tell: impl FnOnce(bool)) {
        let mut spots = self.lock();
        if spots.count >= spots.sweep_at {
            spots.sweep(is_awaited);
        }
        let is_watched = match spots.stage_mut(key) {
            Some(WatchStage::Watched) => true,
            Some(WatchStage::ToLook | WatchStage::Looking { .. }) => false,
            Some(stage @ WatchStage::PutOff) => {
                *stage = WatchStage::ToLook;
                spots.to_look.push_back(key.clone());
                false
            }
            None => {
                spots.insert(key);
                false
            }
        };
        tell(is_watched);
        drop(spots);
        if !is_watched {
            self.bell.notify_one();
        }
    }

    /// Resolves when there may be a key to read.
    pub async fn wanted(&self) {
        self.bell.notified().await;
    }

    /// Returns the next key to read and marks it as `Reading`. Drops keys without waiters along the way.
    pub fn next(&self, is_awaited: impl Fn(&LockKey) -> bool) -> Option<LockKey> {
        let mut spots = self.lock();
        while let Some(key) = spots.to_look.pop_front() {
            match spots.stage_mut(&key) {
                Some(WatchStage::ToLook) if !is_awaited(&key) => spots.remove(&key),
                Some(stage @ WatchStage::ToLook) => {
                    *stage = WatchStage::Looking { is_armed: false, has_changed: false };
                    return Some(key);
                }
                _ => {}
            }
        }
        None
    }

    /// Records that the key's `GET` was answered, so later changes produce an invalidation.
    pub fn armed(&self, key: &LockKey) {
        if let Some(WatchStage::Looking { is_armed, .. }) = self.lock().stage_mut(key) {
            *is_armed = true;
        }
    }

    /// Marks `key` as watched, or queues another read if it changed during this one.
    pub fn looked(&self, key: &LockKey) {
        self.looks.fetch_add(1, Ordering::Relaxed);
        let mut spots = self.lock();
        match spots.stage_mut(key) {
            Some(stage @ WatchStage::Looking { has_changed: true, .. }) => {
                *stage = WatchStage::ToLook;
                spots.to_look.push_back(key.clone());
            }
            Some(stage @ WatchStage::Looking { .. }) => *stage = WatchStage::Watched,
            _ => {}
        }
    }

    /// Defers `key` until it next gains a first waiter or, with `try_again`, until the next heartbeat.
    pub fn failed(&self, key: &LockKey, try_again: bool) {
        let mut spots = self.lock();
        if let Some(stage @ WatchStage::Looking { .. }) = spots.stage_mut(key) {
            *stage = WatchStage::PutOff;
            if try_again {
                spots.put_off.push(key.clone());
            }
        }
    }

    /// Queues the deferred keys for reading.
    pub fn beat(&self) {
        let mut spots = self.lock();
        for key in std::mem::take(&mut spots.put_off) {
            let Some(spot) = spots.spot_mut(&key) else { continue };
            let news = std::mem::replace(&mut spot.queue, QueueNews::None);
            if spot.stage == WatchStage::PutOff || (spot.stage == WatchStage::Watched && news == QueueNews::Waits) {
                spot.stage = WatchStage::ToLook;
                spots.to_look.push_back(key);
            }
        }
    }

    /// Queues a read of the lock `name` in every database in which it has waiters.
    pub fn lock_changed(&self, name: &[u8]) {
        self.lock().changed(name);
    }

    /// Handles a change to the upstream queue of the lock `name`. The first change per heartbeat triggers an immediate read, because the
    /// queue may have been deleted. Most changes come from the nodes' own scripts, so further ones wait for the next heartbeat, which also
    /// keeps disagreeing nodes from looping. A read in flight needs no repeat, because it reads the queue last.
    pub fn queue_changed(&self, name: &[u8]) {
        let mut spots = self.lock();
        let Spots { by_name, put_off, to_look, .. } = &mut *spots;
        let Some((name, same)) = by_name.get_key_value(name).map(|(name, _)| name.clone()).and_then(|name| {
            let same = by_name.get_mut(&name)?;
            Some((name, same))
        }) else {
            return;
        };
        for spot in same.iter_mut().filter(|spot| spot.stage == WatchStage::Watched) {
            let key = LockKey::at(spot.db, name.clone());
            match spot.queue {
                QueueNews::None => {
                    (spot.stage, spot.queue) = (WatchStage::ToLook, QueueNews::Seen);
                    to_look.push_back(key.clone());
                    put_off.push(key);
                }
                QueueNews::Seen => spot.queue = QueueNews::Waits,
                QueueNews::Waits => {}
            }
        }
    }

    /// Handles an invalidation of all keys.
    pub fn all_changed(&self) {
        let mut spots = self.lock();
        let names: Vec<Arc<[u8]>> = spots.by_name.keys().cloned().collect();
        for name in names {
            spots.changed(&name);
        }
    }

    /// Queues all keys for reading on the next link, and calls `report` for each under the mutex.
    pub fn lost(&self, mut tell: impl FnMut(&LockKey)) {
        let mut spots = self.lock();
        let Spots { by_name, to_look, put_off, .. } = &mut *spots;
        to_look.clear();
        put_off.clear();
        for (name, same) in by_name {
            for spot in same {
                let key = LockKey::at(spot.db, name.clone());
                (spot.stage, spot.queue) = (WatchStage::ToLook, QueueNews::None);
                tell(&key);
                to_look.push_back(key);
            }
        }
    }

    /// The total number of successful reads.
    pub fn looks(&self) -> u64 {
        self.looks.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.lock().count
    }

    fn lock(&self) -> MutexGuard<'_, Spots> {
        // The panic that poisoned the mutex has been reported, and the state is still usable.
        self.spots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Spots {
    fn spot_mut(&mut self, key: &LockKey) -> Option<&mut WatchedSpot> {
        self.by_name.get_mut(&key.name)?.iter_mut().find(|spot| spot.db == key.db)
    }

    fn stage_mut(&mut self, key: &LockKey) -> Option<&mut WatchStage> {
        self.spot_mut(key).map(|spot| &mut spot.stage)
    }

    fn insert(&mut self, key: &LockKey) {
        self.by_name.entry(key.name.clone()).or_default().push(WatchedSpot {
            db: key.db,
            stage: WatchStage::ToLook,
            queue: QueueNews::None,
        });
        self.count += 1;
        self.to_look.push_back(key.clone());
    }

    fn remove(&mut self, key: &LockKey) {
        let Some(same) = self.by_name.get_mut(&key.name) else { return };
        let before = same.len();
        same.retain(|spot| spot.db != key.db);
        self.count -= before - same.len();
        if same.is_empty() {
            self.by_name.remove(&key.name);
        }
    }

    fn changed(&mut self, name: &[u8]) {
        let Some((name, same)) = self.by_name.get_key_value(name).map(|(name, _)| name.clone()).and_then(|name| {
            let same = self.by_name.get_mut(&name)?;
            Some((name, same))
        }) else {
            return;
        };
        for spot in same {
            match &mut spot.stage {
                stage @ WatchStage::Watched => {
                    *stage = WatchStage::ToLook;
                    self.to_look.push_back(LockKey::at(spot.db, name.clone()));
                }
                // A change before the `GET` was answered is seen by the read itself.
                WatchStage::Looking { is_armed: true, has_changed } => *has_changed = true,
                WatchStage::Looking { .. } | WatchStage::ToLook | WatchStage::PutOff => {}
            }
        }
    }

    /// Drops keys without waiters. The next sweep runs when the table has doubled, so the amortized cost is constant.
    fn sweep(&mut self, is_awaited: impl Fn(&LockKey) -> bool) {
        let Spots { by_name, count, .. } = self;
        *count = 0;
        by_name.retain(|name, same| {
            same.retain(|spot| {
                matches!(spot.stage, WatchStage::Looking { .. }) || is_awaited(&LockKey::at(spot.db, name.clone()))
            });
            *count += same.len();
            !same.is_empty()
        });
        self.sweep_at = SWEEP_FROM.max(self.count * 2);
        let mut to_look = std::mem::take(&mut self.to_look);
        to_look.retain(|key| matches!(self.stage_mut(key), Some(WatchStage::ToLook)));
        self.to_look = to_look;
        let mut put_off = std::mem::take(&mut self.put_off);
        put_off.retain(|key| {
            self.spot_mut(key).is_some_and(|spot| spot.stage == WatchStage::PutOff || spot.queue != QueueNews::None)
        });
        self.put_off = put_off;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(db: Db, name: &str) -> LockKey {
        LockKey::new(db, name.as_bytes())
    }

    fn want(keys: &WatchedKeys, key: &LockKey) -> bool {
        let mut is_watched = false;
        keys.want(key, |_| true, |told| is_watched = told);
        is_watched
    }

    fn next(keys: &WatchedKeys) -> Option<LockKey> {
        keys.next(|_| true)
    }

    fn watch(keys: &WatchedKeys, key: &LockKey) {
        want(keys, key);
        assert_eq!(next(keys).as_ref(), Some(key));
        keys.armed(key);
        keys.looked(key);
    }

    #[test]
    fn a_wanted_key_is_looked_at_once_and_watched_from_then_on() {
        let keys = WatchedKeys::new();
        let k = key(0, "k");
        assert!(!want(&keys, &k) && !want(&keys, &k));
        assert_eq!(next(&keys), Some(k.clone()));
        assert_eq!(next(&keys), None);
        assert!(!want(&keys, &k), "not watched until the read completes");
        keys.armed(&k);
        keys.looked(&k);
        assert!(want(&keys, &k));
        assert_eq!(next(&keys), None);
    }

    #[test]
    fn a_change_is_looked_at_in_every_database_that_waits_for_the_name() {
        let keys = WatchedKeys::new();
        let (here, there) = (key(0, "k"), key(3, "k"));
        watch(&keys, &here);
        watch(&keys, &there);
        watch(&keys, &key(0, "other"));
        keys.lock_changed(b"k");
        keys.lock_changed(b"k");
        keys.lock_changed(b"nobody waits for this");
        assert_eq!([next(&keys), next(&keys), next(&keys)], [Some(here), Some(there), None]);
    }

    #[test]
    fn what_changes_during_a_look_is_looked_at_again_but_only_if_the_look_could_have_missed_it() {
        let keys = WatchedKeys::new();
        let k = key(0, "k");
        want(&keys, &k);
        next(&keys);
        keys.lock_changed(b"k");
        keys.armed(&k);
        keys.queue_changed(b"k");
        keys.looked(&k);
        assert!(want(&keys, &k), "both changes preceded their reads");
        keys.queue_changed(b"k");
        assert_eq!(next(&keys), Some(k.clone()), "the queue may have been deleted");
        keys.armed(&k);
        keys.looked(&k);
        keys.queue_changed(b"k");
        keys.queue_changed(b"k");
        assert_eq!(next(&keys), None, "one immediate read per heartbeat");
        keys.beat();
        assert_eq!(next(&keys), Some(k.clone()));
        keys.armed(&k);
        keys.all_changed();
        keys.looked(&k);
        assert_eq!(next(&keys), Some(k.clone()));
        keys.looked(&k);
        keys.beat();
        assert_eq!(next(&keys), None);
    }

    #[test]
    fn after_a_loss_everything_is_looked_at_again() {
        let keys = WatchedKeys::new();
        let names = [key(0, "a"), key(0, "b"), key(0, "c")];
        watch(&keys, &names[0]);
        want(&keys, &names[1]);
        next(&keys);
        want(&keys, &names[2]);
        let mut told = Vec::new();
        keys.lost(|key| told.push(key.clone()));
        told.sort();
        assert_eq!(told, names);
        let mut looked: Vec<LockKey> = std::iter::from_fn(|| next(&keys)).collect();
        looked.sort();
        assert_eq!(looked, names);
    }

    #[test]
    fn what_could_not_be_looked_at_is_tried_again_where_that_helps() {
        let keys = WatchedKeys::new();
        let (passing, refused) = (key(0, "a"), key(0, "b"));
        for (key, try_again) in [(&passing, true), (&refused, false)] {
            want(&keys, key);
            next(&keys);
            keys.failed(key, try_again);
        }
        assert_eq!(next(&keys), None);
        keys.beat();
        assert_eq!((next(&keys), next(&keys)), (Some(passing), None));
        assert!(!want(&keys, &refused));
        assert_eq!(next(&keys), Some(refused));
    }

    #[test]
    fn what_nobody_waits_for_any_more_is_forgotten() {
        let keys = WatchedKeys::new();
        for number in 0..10 * SWEEP_FROM {
            let key = key(0, &number.to_string());
            keys.want(&key, |awaited| *awaited == key, |_| {});
            keys.next(|_| true);
            keys.armed(&key);
            keys.looked(&key);
        }
        assert!(keys.len() <= 2 * SWEEP_FROM, "{}", keys.len());
        keys.all_changed();
        assert_eq!(keys.next(|_| false), None);
        assert_eq!(keys.len(), 0);
    }

    #[test]
    fn a_name_is_kept_for_each_database_that_waits_for_it() {
        let keys = WatchedKeys::new();
        for db in 0..3 {
            want(&keys, &key(db, "k"));
        }
        assert_eq!(keys.next(|key| key.db == 2), Some(key(2, "k")), "the other keys have no waiters");
        assert_eq!(keys.len(), 1);
    }
}
