//! The families that were detected as locks, and what the stored copy of them lacks. A family that covers others replaces them.

use std::collections::VecDeque;
use std::collections::hash_map::Entry::Occupied;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockgate_core::detect::{
    Family, FamilyChanges, NAME_BYTES_MAX, Pattern, StoredFamily, TokenForm, prefixes, to_family_glob,
};
use lockgate_core::domain::{Db, FastMap, LockKey};

/// A family in which no lock was taken for this long is forgotten.
const UNUSED_LIFETIME_S: u64 = 30 * 86_400;
/// The stored time of a family's last use may lag by this much.
const USE_STORED_EVERY_S: u64 = 86_400;
/// The memory of a family, besides its glob.
const ENTRY_BYTES: usize = 160;
/// A new family is compared with this many of the latest.
const COMPARED_MAX: usize = 256;
/// A key is compared with all wide patterns of its prefixes, so a prefix gets no more than this many.
const WIDE_PER_PREFIX_MAX: usize = 32;

fn size_bytes(family: &StoredFamily) -> usize {
    ENTRY_BYTES + family.pattern.glob.len()
}

fn is_expired(family: &StoredFamily, now_s: u64) -> bool {
    family.used_at_s.saturating_add(UNUSED_LIFETIME_S) <= now_s
}

fn prefix_id(family: &StoredFamily) -> Family {
    Family::of_glob(family.db, family.pattern.prefix())
}

#[derive(Debug)]
struct Entry {
    stored: StoredFamily,
    /// A lock was taken since `used_at_s`. It is set under a shared borrow, because every lock call does so.
    was_used: AtomicBool,
    /// [`Families::added_count`] at its last use.
    last_use: AtomicU64,
    is_stored: bool,
}

/// Says that an operator has had a family forgotten at its `used_at_s`. A node that missed that would otherwise store the family again.
#[derive(Debug)]
struct Tombstone {
    family: StoredFamily,
    is_stored: bool,
}

/// At the memory limit, the families that were used longest ago make room. Their next release detects them again.
#[derive(Debug, Default)]
pub struct Families {
    entries: FastMap<Family, Entry>,
    wide_by_prefix: FastMap<Family, Vec<Family>>,
    /// How many patterns have each [first byte](Pattern::first_byte). It spares most data keys the search.
    count_by_first_byte: FastMap<Option<u8>, usize>,
    latest: VecDeque<Family>,
    added_count: u64,
    bytes: usize,
    bytes_max: usize,
    /// Families that were dropped here, and are still stored.
    dropped: Vec<StoredFamily>,
    tombstones: FastMap<Family, Tombstone>,
    expired_tombstones: Vec<StoredFamily>,
    evicted_count: u64,
}

impl Families {
    pub fn new(bytes_max: usize) -> Families {
        Families { bytes_max, ..Families::default() }
    }

    /// The family of a key.
    #[inline]
    pub fn find(&self, db: Db, name: &[u8]) -> Option<&StoredFamily> {
        self.entry_of_key(db, name).map(|entry| &entry.stored)
    }

    #[inline]
    fn entry_of_key(&self, db: Db, name: &[u8]) -> Option<&Entry> {
        let may_match = [name.first().copied(), None].iter().any(|byte| self.count_by_first_byte.contains_key(byte));
        let glob = (may_match && name.len() <= NAME_BYTES_MAX).then(|| to_family_glob(name))?;
        self.entry_covering(db, &Pattern::narrow(glob))
    }

    #[inline]
    fn entry_covering(&self, db: Db, pattern: &Pattern) -> Option<&Entry> {
        let same = self.entries.get(&Family::of_glob(db, &pattern.glob));
        let same = same.filter(|entry| !pattern.is_wide() || entry.stored.pattern.covers(pattern));
        if same.is_some() || self.wide_by_prefix.is_empty() {
            return same;
        }
        let wide = prefixes(&pattern.glob).filter_map(|prefix| self.wide_by_prefix.get(&Family::of_glob(db, prefix)));
        wide.flatten().filter_map(|id| self.entries.get(id)).find(|entry| entry.stored.pattern.covers(pattern))
    }

    /// Records that a lock is being taken with `token`. Returns whether it is of a known family.
    pub fn mark_used(&self, key: &LockKey, token: &[u8]) -> bool {
        let entry = self.entry_of_key(key.db, &key.name).filter(|entry| entry.stored.tokens.fits(token));
        entry.inspect(|entry| self.mark_entry_used(entry)).is_some()
    }

    fn mark_entry_used(&self, entry: &Entry) {
        entry.was_used.store(true, Ordering::Relaxed);
        entry.last_use.store(self.added_count, Ordering::Relaxed);
    }

    /// Records that `key` is a lock with `token`. Returns its family, and whether that is new or has grown.
    pub fn detect(&mut self, key: &LockKey, token: &[u8], now_s: u64) -> Option<(StoredFamily, bool)> {
        let narrow = Pattern::narrow((key.name.len() <= NAME_BYTES_MAX).then(|| to_family_glob(&key.name))?);
        let mut family = StoredFamily { db: key.db, pattern: narrow, tokens: TokenForm::of(token), used_at_s: now_s };
        if let Some(known) = self.entry_covering(key.db, &family.pattern) {
            self.mark_entry_used(known);
            let tokens = if known.stored.tokens.fits(token) { known.stored.tokens } else { family.tokens };
            family = StoredFamily { tokens, ..known.stored.clone() };
        } else {
            let first = StoredFamily { pattern: Pattern::of_name(&key.name), ..family.clone() };
            let widened = self.widen(&first).map(|pattern| StoredFamily { pattern, ..family.clone() });
            family = widened.into_iter().chain([first]).find(|wide| self.has_room_for(wide)).unwrap_or(family);
        }
        let grown = self.insert(family.clone(), false);
        Some((grown.clone().unwrap_or(family), grown.is_some()))
    }

    /// Only locks whose tokens are alike are of one kind.
    fn widen(&self, new: &StoredFamily) -> Option<Pattern> {
        let latest = self.latest.iter().filter_map(|id| self.entries.get(id)).map(|entry| &entry.stored);
        let alike = latest.filter(|other| other.db == new.db && other.tokens.overlaps(new.tokens));
        new.pattern.widen(&alike.map(|other| &other.pattern).collect::<Vec<_>>())
    }

    fn has_room_for(&self, new: &StoredFamily) -> bool {
        self.wide_by_prefix.get(&prefix_id(new)).is_none_or(|wide| wide.len() < WIDE_PER_PREFIX_MAX)
            && self.entries.get(&new.id()).is_none_or(|same| new.pattern.covers(&same.stored.pattern))
    }

    /// Returns the family that covers `new` now, if that is new or has grown. `is_stored` means that storing it is not up to this node.
    pub fn insert(&mut self, mut new: StoredFamily, is_stored: bool) -> Option<StoredFamily> {
        let covering = self.entry_covering(new.db, &new.pattern).map(|entry| entry.stored.id());
        if let Some(Entry { stored, is_stored: is_entry_stored, .. }) =
            covering.and_then(|id| self.entries.get_mut(&id))
        {
            let tokens = stored.tokens.with(new.tokens);
            let has_grown = std::mem::replace(&mut stored.tokens, tokens) != tokens;
            stored.used_at_s = stored.used_at_s.max(new.used_at_s);
            *is_entry_stored &= is_stored || !has_grown;
            return has_grown.then(|| stored.clone());
        }
        if new.pattern.is_wide() {
            let is_replaced = |other: &StoredFamily| {
                other.db == new.db && (other.pattern.glob == new.pattern.glob || new.pattern.covers(&other.pattern))
            };
            for id in self.ids_where(is_replaced) {
                new.tokens = self.remove(id).map_or(new.tokens, |tokens| new.tokens.with(tokens));
            }
        }
        self.add(new.clone(), is_stored);
        Some(new)
    }

    fn add(&mut self, mut stored: StoredFamily, is_stored: bool) {
        // A family that is detected again outlives its tombstone, also within one second or by a clock that is behind.
        stored.used_at_s =
            stored.used_at_s.max(self.forgotten_at_s(stored.id()).map_or(0, |at_s| at_s.saturating_add(1)));
        if self.bytes + size_bytes(&stored) > self.bytes_max {
            self.evict_least_recently_used();
        }
        let id = stored.id();
        if stored.pattern.is_wide() {
            self.wide_by_prefix.entry(prefix_id(&stored)).or_default().push(id);
        }
        *self.count_by_first_byte.entry(stored.pattern.first_byte()).or_default() += 1;
        self.latest.retain(|other| *other != id);
        self.latest.truncate(COMPARED_MAX - 1);
        self.latest.push_front(id);
        self.bytes += size_bytes(&stored);
        self.added_count += 1;
        self.entries.insert(id, Entry { stored, was_used: false.into(), last_use: self.added_count.into(), is_stored });
    }

    fn ids_where(&self, select: impl Fn(&StoredFamily) -> bool) -> Vec<Family> {
        self.entries.iter().filter(|(_, entry)| select(&entry.stored)).map(|(id, _)| *id).collect()
    }

    fn evict_least_recently_used(&mut self) {
        let use_of = |entry: &Entry| (entry.was_used.load(Ordering::Relaxed), entry.last_use.load(Ordering::Relaxed));
        let mut by_use: Vec<_> = self.entries.iter().map(|(id, entry)| (use_of(entry), *id)).collect();
        by_use.sort_unstable();
        for (_, id) in by_use {
            if self.bytes <= self.bytes_max / 4 * 3 {
                break;
            }
            self.remove(id);
            self.evicted_count += 1;
        }
    }

    /// Returns the form of the family's tokens.
    fn remove(&mut self, id: Family) -> Option<TokenForm> {
        let Entry { stored, .. } = self.entries.remove(&id)?;
        self.bytes -= size_bytes(&stored);
        if let Occupied(mut count) = self.count_by_first_byte.entry(stored.pattern.first_byte()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        if let Some(wide) = self.wide_by_prefix.get_mut(&prefix_id(&stored)) {
            wide.retain(|other| *other != id);
            if wide.is_empty() {
                self.wide_by_prefix.remove(&prefix_id(&stored));
            }
        }
        let tokens = stored.tokens;
        self.drop_stored(stored);
        Some(tokens)
    }

    fn drop_stored(&mut self, stored: StoredFamily) {
        if self.dropped.len() * ENTRY_BYTES < self.bytes_max {
            self.dropped.push(stored);
        }
    }

    fn forgotten_at_s(&self, id: Family) -> Option<u64> {
        self.tombstones.get(&id).map(|tombstone| tombstone.family.used_at_s)
    }

    /// Removes and returns the family with the glob of `tombstone`. Only a later detection brings it back.
    pub fn forget(&mut self, mut tombstone: StoredFamily) -> Option<StoredFamily> {
        let id = tombstone.id();
        let known = self.entries.get(&id).map(|entry| entry.stored.clone());
        tombstone.used_at_s = tombstone.used_at_s.max(known.as_ref().map_or(0, |known| known.used_at_s));
        self.tombstones.insert(id, Tombstone { family: tombstone, is_stored: false });
        self.remove(id);
        known
    }

    /// Adds the tombstones that the upstream has stored, and notes which it lacks. Returns the families that they have removed here. Call
    /// it before [`Self::merge`].
    pub fn merge_tombstones(&mut self, stored: Vec<StoredFamily>) -> Vec<StoredFamily> {
        self.tombstones.values_mut().for_each(|tombstone| tombstone.is_stored = false);
        for family in stored {
            if self.forgotten_at_s(family.id()) <= Some(family.used_at_s) {
                self.tombstones.insert(family.id(), Tombstone { family, is_stored: true });
            }
        }
        let forgotten: Vec<StoredFamily> = self.iter().filter(|family| self.is_forgotten(family)).cloned().collect();
        for family in &forgotten {
            self.remove(family.id());
        }
        forgotten
    }

    fn is_forgotten(&self, family: &StoredFamily) -> bool {
        self.forgotten_at_s(family.id()) >= Some(family.used_at_s)
    }

    /// Adds what the upstream has stored, and notes what it lacks. Returns the families that are new here or have grown.
    pub fn merge(&mut self, mut stored: Vec<StoredFamily>, now_s: u64) -> Vec<StoredFamily> {
        self.entries.values_mut().for_each(|entry| entry.is_stored = false);
        stored.sort_by_key(|found| found.used_at_s);
        let current: Vec<StoredFamily> = stored.iter().filter(|found| !self.is_forgotten(found)).cloned().collect();
        let mut grown: Vec<StoredFamily> = current.into_iter().filter_map(|found| self.insert(found, true)).collect();
        for found in stored {
            match self.entries.get_mut(&found.id()) {
                Some(entry) => entry.is_stored = entry.stored == found,
                None => self.drop_stored(found),
            }
        }
        for entry in self.entries.values_mut() {
            if entry.stored.used_at_s.saturating_add(USE_STORED_EVERY_S) <= now_s
                && std::mem::take(entry.was_used.get_mut())
            {
                entry.stored.used_at_s = now_s;
                entry.is_stored = false;
            }
        }
        for id in self.ids_where(|family| is_expired(family, now_s)) {
            self.remove(id);
        }
        let expired = self.tombstones.extract_if(|_, tombstone| is_expired(&tombstone.family, now_s));
        self.expired_tombstones.extend(expired.filter(|(_, one)| one.is_stored).map(|(_, one)| one.family));
        self.expired_tombstones.truncate(self.bytes_max / ENTRY_BYTES);
        grown.retain(|family| self.entries.contains_key(&family.id()));
        grown
    }

    /// Returns what has to be written, which then counts as stored. After a failed write, [`Self::merge`] finds it again.
    pub fn take_changes(&mut self) -> FamilyChanges {
        let mut deleted = std::mem::take(&mut self.dropped);
        deleted.retain(|dropped| !self.entries.contains_key(&dropped.id()));
        let take = |entry: &mut Entry| (!std::mem::replace(&mut entry.is_stored, true)).then(|| entry.stored.clone());
        let take_tombstone =
            |one: &mut Tombstone| (!std::mem::replace(&mut one.is_stored, true)).then(|| one.family.clone());
        FamilyChanges {
            written: self.entries.values_mut().filter_map(take).collect(),
            deleted,
            written_tombstones: self.tombstones.values_mut().filter_map(take_tombstone).collect(),
            deleted_tombstones: std::mem::take(&mut self.expired_tombstones),
        }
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
