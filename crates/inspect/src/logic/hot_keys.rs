//! The keys of one family that are granted most often.
//!
//! A key's hash selects a set of four slots. If the key has a slot there, a grant adds a vote to that slot. Otherwise the grant removes a
//! vote from the slot with the fewest, and the key takes that slot over when no vote is left. So rare keys only displace one another.

use std::sync::Arc;

use lockgate_core::domain::LockKey;

pub const HOTTEST_MAX: usize = 10;
const SETS: usize = 64;
const SLOTS_PER_SET: usize = 4;

#[derive(Debug, Clone, Default)]
struct Slot {
    key_hash: u64,
    votes: u64,
    /// The grants since the key took this slot.
    grants: u64,
    name: Option<Arc<[u8]>>,
}

/// Most families that are really names have one key, so the sets are allocated only for a second one.
#[derive(Debug, Default)]
pub(super) struct HotKeys {
    only: Slot,
    sets: Vec<[Slot; SLOTS_PER_SET]>,
}

impl HotKeys {
    #[inline]
    pub fn record_grant(&mut self, key: &LockKey) {
        self.record(key.cached_hash(), &key.name, 1);
    }

    #[inline]
    fn record(&mut self, key_hash: u64, name: &Arc<[u8]>, grants: u64) {
        let set = self.set_for(key_hash);
        let mut weakest = 0;
        for at in 0..set.len() {
            if set[at].key_hash == key_hash {
                set[at].votes += grants;
                set[at].grants += grants;
                return;
            }
            if set[at].votes < set[weakest].votes {
                weakest = at;
            }
        }
        match &mut set[weakest] {
            Slot { votes, .. } if *votes > grants => *votes -= grants,
            slot => *slot = Slot { key_hash, votes: grants, grants, name: Some(name.clone()) },
        }
    }

    #[inline]
    fn set_for(&mut self, key_hash: u64) -> &mut [Slot] {
        let set_of = |key_hash: u64| (key_hash >> 40) as usize % SETS;
        if self.sets.is_empty() {
            if self.only.name.is_none() || self.only.key_hash == key_hash {
                return std::slice::from_mut(&mut self.only);
            }
            self.sets.resize_with(SETS, Default::default);
            std::mem::swap(&mut self.sets[set_of(self.only.key_hash)][0], &mut self.only);
        }
        &mut self.sets[set_of(key_hash)]
    }

    fn slots(&self) -> impl Iterator<Item = (&Slot, &Arc<[u8]>)> {
        self.sets.as_flattened().iter().chain([&self.only]).filter_map(|slot| Some((slot, slot.name.as_ref()?)))
    }

    pub fn absorb(&mut self, other: HotKeys) {
        other.slots().for_each(|(slot, name)| self.record(slot.key_hash, name, slot.grants));
    }

    /// Names with their grants, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (Arc<[u8]>, u64)> {
        self.slots().map(|(slot, name)| (name.clone(), slot.grants))
    }
}
