//! The `LOCK.*` locks that no live node knows, because their node has gone or they were imported. They can have any name, so they are found
//! only by reading every string. That resets the idle times of data, so it is done only if there can be any, and then once.

use std::collections::VecDeque;

use lockgate_core::domain::{Db, FastMap, FastSet, LockKey, MonotonicTime};
use parking_lot::Mutex;

/// Limit on the locks that are remembered for one database. With more, every list reads every string.
const FOUND_KEYS_MAX: usize = 10_000;
/// Limit on the iterations whose progress is followed at once.
const CURSORS_MAX: usize = 16;
const DATABASES_MAX: usize = 256;

/// The events that may have left such locks. A search has to be repeated when they change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Causes {
    /// When a node was last lost.
    pub lost_at: Option<MonotonicTime>,
}

#[derive(Debug, Default)]
struct Search {
    causes: Causes,
    /// The cursors at which iterations go on that have read every string so far.
    cursors: VecDeque<u64>,
    is_complete: bool,
    found: FastSet<LockKey>,
}

#[derive(Debug, Default)]
struct State {
    /// Until when locks from before this node can exist. `None` until that was checked.
    inherited_until: Option<MonotonicTime>,
    searches: FastMap<Db, Search>,
}

#[derive(Debug, Default)]
pub struct UnlistedLocks(Mutex<State>);

impl UnlistedLocks {
    pub fn inherited_until(&self) -> Option<MonotonicTime> {
        self.0.lock().inherited_until
    }

    /// Records that no lock from before this node outlasts `until`, by its own check or by a node that has run for longer.
    pub fn limit_inherited(&self, until: MonotonicTime) {
        let known = &mut self.0.lock().inherited_until;
        *known = Some(known.map_or(until, |known| known.min(until)));
    }

    /// Whether a search of `db` has been completed since `causes` last changed.
    pub fn is_searched(&self, db: Db, causes: Causes) -> bool {
        let mut state = self.0.lock();
        let Some(search) = state.search(db) else { return false };
        if search.causes != causes {
            *search = Search { causes, found: std::mem::take(&mut search.found), ..Search::default() };
        }
        search.is_complete
    }

    /// Records that every string on the page from `cursor` to `next_cursor` was read, and which were locks that no node knows.
    pub fn record_page(&self, db: Db, (cursor, next_cursor): (u64, u64), found: impl Iterator<Item = LockKey>) {
        let mut state = self.0.lock();
        let Some(search) = state.search(db) else { return };
        let has_room = search.add(found);
        if cursor != 0 && !search.cursors.contains(&cursor) {
            return;
        }
        search.cursors.retain(|other| *other != cursor && *other != next_cursor);
        match next_cursor {
            _ if !has_room => search.cursors.clear(),
            0 => search.is_complete = true,
            _ => {
                search.cursors.truncate(CURSORS_MAX - 1);
                search.cursors.push_front(next_cursor);
            }
        }
    }

    /// Forgets the keys for which `has_ended` is true.
    pub fn remove(&self, db: Db, has_ended: impl Fn(&LockKey) -> bool) {
        self.0.lock().searches.entry(db).and_modify(|search| search.found.retain(|key| !has_ended(key)));
    }

    pub fn found(&self, db: Db) -> Vec<LockKey> {
        self.0.lock().searches.get(&db).map(|search| search.found.iter().cloned().collect()).unwrap_or_default()
    }
}

impl State {
    fn search(&mut self, db: Db) -> Option<&mut Search> {
        (self.searches.len() < DATABASES_MAX || self.searches.contains_key(&db))
            .then(|| self.searches.entry(db).or_default())
    }
}

impl Search {
    /// Returns whether there was room for all.
    fn add(&mut self, mut keys: impl Iterator<Item = LockKey>) -> bool {
        let room = FOUND_KEYS_MAX - self.found.len();
        self.found.extend(keys.by_ref().take(room));
        keys.next().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_is_complete_only_after_every_page_and_until_the_next_loss() {
        let unlisted = UnlistedLocks::default();
        let key = LockKey::new(0, b"job");
        let lost_at = |at| Causes { lost_at: Some(MonotonicTime(at)) };
        assert!(!unlisted.is_searched(0, lost_at(1)));
        unlisted.record_page(0, (0, 7), [key.clone()].into_iter());
        unlisted.record_page(0, (9, 0), [].into_iter());
        assert!(!unlisted.is_searched(0, lost_at(1)), "the page at 7 was not read");
        unlisted.record_page(0, (7, 0), [].into_iter());
        assert!(unlisted.is_searched(0, lost_at(1)) && !unlisted.is_searched(1, lost_at(1)));
        assert!(!unlisted.is_searched(0, lost_at(2)));
        assert_eq!(unlisted.found(0), [key]);
    }
}
