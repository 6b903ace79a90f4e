//! The families that were detected as locks, and what the stored copy of them lacks.

use std::sync::atomic::{AtomicBool, Ordering};

use super::family::Family;
use crate::domain::{Db, FastMap};

/// A family in which no lock was taken for this long is forgotten.
const UNUSED_LIFETIME_S: u64 = 30 * 86_400;
/// The stored time of a family's last use may lag by this much.
const USE_STORED_EVERY_S: u64 = 86_400;
/// The memory of a family, besides its glob.
const ENTRY_BYTES: usize = 128;

/// A family as it is stored upstream and sent to peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredFamily {
    pub db: Db,
    pub glob: Vec<u8>,
    /// Unix time.
    pub used_at_s: u64,
}

impl StoredFamily {
    fn family(&self) -> Family {
        Family::of_glob(self.db, &self.glob)
    }

    fn size_bytes(&self) -> usize {
        ENTRY_BYTES + self.glob.len()
    }

    fn is_expired(&self, now_s: u64) -> bool {
        self.used_at_s.saturating_add(UNUSED_LIFETIME_S) <= now_s
    }
}

#[derive(Debug)]
struct Entry {
    stored: StoredFamily,
    /// A lock was taken since `used_at_s`. It is set under a shared borrow, because every lock call does so.
    was_used: AtomicBool,
    is_stored: bool,
}

/// The writes that bring the stored families up to date.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FamilyChanges {
    pub written: Vec<StoredFamily>,
    pub deleted: Vec<StoredFamily>,
}

/// At the memory limit, the families that were used longest ago make room. Their next release detects them again.
#[derive(Debug, Default)]
pub struct Families {
    entries: FastMap<Family, Entry>,
    bytes: usize,
    bytes_max: usize,
    /// Families that were dropped here, and are still stored.
    dropped: Vec<StoredFamily>,
    evicted_count: u64,
}

impl Families {
    pub fn new(bytes_max: usize) -> Families {
        Families { bytes_max, ..Families::default() }
    }

    #[inline]
    pub fn contains(&self, family: Family) -> bool {
        self.entries.contains_key(&family)
    }

    /// Records that a lock of `family` is being taken. Returns whether the family is known.
    pub fn mark_used(&self, family: Family) -> bool {
        self.entries.get(&family).map(|entry| entry.was_used.store(true, Ordering::Relaxed)).is_some()
    }

    /// Returns whether the family is new. `is_stored` means that storing it is not up to this node.
    pub fn insert(&mut self, stored: StoredFamily, is_stored: bool) -> bool {
        let family = stored.family();
        if let Some(entry) = self.entries.get_mut(&family) {
            entry.stored.used_at_s = entry.stored.used_at_s.max(stored.used_at_s);
            return false;
        }
        if self.bytes + stored.size_bytes() > self.bytes_max {
            self.evict_least_recently_used();
        }
        self.bytes += stored.size_bytes();
        self.entries.insert(family, Entry { stored, was_used: AtomicBool::new(false), is_stored });
        true
    }

    fn evict_least_recently_used(&mut self) {
        let use_of = |entry: &Entry| (entry.was_used.load(Ordering::Relaxed), entry.stored.used_at_s);
        let mut by_use: Vec<_> = self.entries.iter().map(|(family, entry)| (use_of(entry), *family)).collect();
        by_use.sort_unstable();
        for (_, family) in by_use {
            if self.bytes <= self.bytes_max / 4 * 3 {
                break;
            }
            self.remove(family);
            self.evicted_count += 1;
        }
    }

    fn remove(&mut self, family: Family) {
        let Some(Entry { stored, .. }) = self.entries.remove(&family) else { return };
        self.bytes -= stored.size_bytes();
        if self.dropped.len() * ENTRY_BYTES < self.bytes_max {
            self.dropped.push(stored);
        }
    }

    /// Adds what the upstream has stored, and notes what it lacks. Returns the families that are new here.
    pub fn merge(&mut self, mut stored: Vec<StoredFamily>, now_s: u64) -> Vec<Family> {
        self.entries.values_mut().for_each(|entry| entry.is_stored = false);
        stored.sort_by_key(|found| found.used_at_s);
        let mut added = Vec::new();
        for found in stored {
            let family = found.family();
            added.extend((self.insert(found.clone(), true) && !found.is_expired(now_s)).then_some(family));
            self.entries.entry(family).and_modify(|entry| entry.is_stored = entry.stored == found);
        }
        for entry in self.entries.values_mut() {
            if entry.stored.used_at_s.saturating_add(USE_STORED_EVERY_S) <= now_s
                && std::mem::take(entry.was_used.get_mut())
            {
                entry.stored.used_at_s = now_s;
                entry.is_stored = false;
            }
        }
        let expired: Vec<Family> = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.stored.is_expired(now_s))
            .map(|(family, _)| *family)
            .collect();
        expired.into_iter().for_each(|family| self.remove(family));
        added
    }

    /// Returns what has to be written, which then counts as stored. After a failed write, [`Self::merge`] finds it again.
    pub fn take_changes(&mut self) -> FamilyChanges {
        let mut deleted = std::mem::take(&mut self.dropped);
        deleted.retain(|dropped| !self.contains(dropped.family()));
        let take = |entry: &mut Entry| (!std::mem::replace(&mut entry.is_stored, true)).then(|| entry.stored.clone());
        FamilyChanges { written: self.entries.values_mut().filter_map(take).collect(), deleted }
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &StoredFamily> {
        self.entries.values().map(|entry| &entry.stored)
    }

    pub fn size_bytes(&self) -> usize {
        self.bytes
    }

    /// How many families have been dropped for lack of memory.
    pub fn evicted_count(&self) -> u64 {
        self.evicted_count
    }
}
