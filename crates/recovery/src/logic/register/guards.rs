//! Restart guards. Each stands for leases that may be unknown to all running nodes, and lists the slots that may have lost them.
//!
//! A guard begins without slots when a grantor disappears. Each recovery during its time adds the recovered slots, unless a
//! [marker](super::markers) vouches for them, and nothing new is granted in those. Every node and every master has all guards, so a guard outlasts a further failover and follows a slot that moves.
//! A node that returns ends the guards that stand for its own leases.

use std::collections::{BTreeMap, BTreeSet};

use lockgate_core::domain::MonotonicTime;
use lockgate_core::hash::stable_hash;
use lockgate_core::recovery::{SHORT_LEASE_MAX_MS, SlotSet};

use super::fields::{StoredGuard, StoredGuards};
use crate::logic::RoundTrip;

/// Beyond this number, the guards that end first are merged into the one that ends last.
const GUARDS_MAX: usize = 32;
const ENDED_IDS_MAX: usize = 1024;
/// A stored guard is deleted this long after its end, when it has ended on every node.
const STORED_GUARD_KEPT_MS: u64 = 5000;

/// A reading of the master's clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct MasterClock {
    pub unix_ms: u64,
    pub trip: RoundTrip,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Guard {
    until: MonotonicTime,
    length_ms: u64,
    slots: SlotSet,
    /// See [`StoredGuard::node_hash`].
    node_hash: u64,
}

/// What the guards stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardStatus {
    pub slots: SlotSet,
    pub until: MonotonicTime,
}

/// A guard's ID is its end by the clock of the master on which it began. Two guards with one ID become one, for no node in particular.
#[derive(Debug, Clone, Default)]
pub(super) struct Guards {
    by_id: BTreeMap<u64, Guard>,
    /// The IDs of the guards that a register has dropped, or that were merged. Another register must not bring them back.
    ended_ids: BTreeSet<u64>,
}

/// Both conversions err towards the later time.
impl MasterClock {
    fn to_local(self, unix_ms: u64) -> MonotonicTime {
        self.trip.replied_at.plus_ms(unix_ms.saturating_sub(self.unix_ms))
    }

    fn to_unix_ms(self, at: MonotonicTime) -> u64 {
        self.unix_ms + at.micros_since(self.trip.sent_at).div_ceil(1000) + 1
    }
}

pub(super) fn hash_of(node: &str) -> u64 {
    stable_hash(&[node.as_bytes()]).max(1)
}

impl Guards {
    /// Begins a guard of `length_ms` in `slots`, for the leases of `node` if that is known.
    pub fn begin(
        &mut self,
        length_ms: u64,
        slots: &SlotSet,
        node: Option<&str>,
        clock: MasterClock,
        now: MonotonicTime,
    ) {
        let until = now.plus_ms(length_ms);
        let node_hash = node.map_or(0, hash_of);
        let is_free = |id: &u64| !self.ended_ids.contains(id) && !self.by_id.contains_key(id);
        let id = (clock.to_unix_ms(until)..).find(is_free).expect("few IDs are in use");
        self.insert(id, Guard { until, length_ms, slots: slots.clone(), node_hash });
    }

    /// The IDs of the guards that stand for the leases of `node`, and all their slots.
    pub fn of_node(&self, node: &str) -> (Vec<u64>, SlotSet) {
        let mut ids = Vec::new();
        let mut slots = SlotSet::default();
        for (id, guard) in self.by_id.iter().filter(|(_, guard)| guard.node_hash == hash_of(node)) {
            ids.push(*id);
            slots.extend_from(&guard.slots);
        }
        (ids, slots)
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns how many of them had slots.
    pub fn end_all(&mut self) -> usize {
        let count = self.by_id.values().filter(|guard| !guard.slots.is_empty()).count();
        std::mem::take(&mut self.by_id).into_keys().for_each(|id| self.end(id));
        count
    }

    /// Adds `slots` to every guard, because they have lost writes while its leases may be held.
    pub fn extend_to(&mut self, slots: &SlotSet) {
        self.by_id.values_mut().for_each(|guard| guard.slots.extend_from(slots));
    }

    /// Like [`Self::extend_to`], for one guard.
    pub fn extend_one_to(&mut self, id: u64, slots: &SlotSet) {
        self.by_id.entry(id).and_modify(|guard| guard.slots.extend_from(slots));
    }

    pub fn ids(&self) -> Vec<u64> {
        self.by_id.keys().copied().collect()
    }

    /// Adopts the guards of a register. `earlier` has that register's guards as of the previous read.
    pub fn adopt(&mut self, stored: &StoredGuards, earlier: &StoredGuards, clock: MasterClock) {
        earlier.keys().filter(|id| !stored.contains_key(id)).for_each(|id| self.end(*id));
        for (id, guard) in stored.iter().filter(|(_, guard)| guard.until_unix_ms > clock.unix_ms) {
            let until = clock.to_local(guard.until_unix_ms.min(clock.unix_ms.saturating_add(guard.length_ms)));
            let until = self.by_id.get(id).map_or(until, |known| known.until);
            let StoredGuard { length_ms, slots, node_hash, .. } = guard.clone();
            self.insert(*id, Guard { until, length_ms, slots, node_hash });
        }
    }

    pub fn merge(&mut self, other: Guards) {
        other.by_id.into_iter().for_each(|(id, guard)| self.insert(id, guard));
    }

    fn insert(&mut self, id: u64, guard: Guard) {
        if self.ended_ids.contains(&id) {
            return;
        }
        let known = self.by_id.entry(id).or_insert_with(|| guard.clone());
        known.until = known.until.max(guard.until);
        known.slots.extend_from(&guard.slots);
        known.node_hash = if known.node_hash == guard.node_hash { guard.node_hash } else { 0 };
        if self.by_id.len() > GUARDS_MAX
            && let Some((first_id, first)) = self.by_id.pop_first()
            && let Some(mut last) = self.by_id.last_entry()
        {
            last.get_mut().slots.extend_from(&first.slots);
            last.get_mut().node_hash = 0;
            self.end(first_id);
        }
        debug_assert!(self.by_id.len() <= GUARDS_MAX);
    }

    pub fn end(&mut self, id: u64) {
        self.by_id.remove(&id);
        self.ended_ids.insert(id);
        if self.ended_ids.len() > ENDED_IDS_MAX {
            self.ended_ids.pop_first();
        }
        debug_assert!(self.ended_ids.len() <= ENDED_IDS_MAX);
    }

    pub fn drop_expired(&mut self, now: MonotonicTime) {
        self.by_id.retain(|_, guard| guard.until > now);
    }

    /// The guards to write to a register that now has `stored`.
    pub fn to_stored(&self, stored: &StoredGuards, clock: MasterClock) -> StoredGuards {
        let mut wanted = stored.clone();
        wanted.retain(|id, guard| {
            !self.ended_ids.contains(id) && clock.unix_ms < guard.until_unix_ms.saturating_add(STORED_GUARD_KEPT_MS)
        });
        for (id, Guard { until, length_ms, slots, node_hash }) in &self.by_id {
            debug_assert!(!self.ended_ids.contains(id), "a guard that has ended is never stored again");
            let until_unix_ms = stored.get(id).map_or_else(|| clock.to_unix_ms(*until), |guard| guard.until_unix_ms);
            let length_ms = *length_ms;
            let slots = slots.clone();
            let node_hash = *node_hash;
            wanted.insert(*id, StoredGuard { until_unix_ms, length_ms, slots, node_hash });
        }
        wanted
    }

    /// Until when nothing new is granted in `slot`.
    pub fn end_in(&self, slot: u16, now: MonotonicTime) -> Option<MonotonicTime> {
        let guards = self.by_id.values().filter(|guard| guard.slots.contains(slot));
        guards.map(|guard| guard.until).max().filter(|until| *until > now)
    }

    /// Like [`Self::end_in`], for the guards of missing nodes, and only for as long as a short lease of theirs can last.
    pub fn short_end_in(&self, slot: u16, now: MonotonicTime) -> Option<MonotonicTime> {
        let guards = self.by_id.values().filter(|guard| guard.node_hash != 0 && guard.slots.contains(slot));
        let excess_us = |guard: &Guard| guard.length_ms.saturating_sub(SHORT_LEASE_MAX_MS).saturating_mul(1000);
        let ends = guards.map(|guard| MonotonicTime(guard.until.0.saturating_sub(excess_us(guard))));
        ends.max().filter(|until| *until > now)
    }

    pub fn status(&self, now: MonotonicTime) -> Option<GuardStatus> {
        let active = || self.by_id.values().filter(|guard| guard.until > now && !guard.slots.is_empty());
        let until = active().map(|guard| guard.until).max()?;
        let mut slots = SlotSet::default();
        active().for_each(|guard| slots.extend_from(&guard.slots));
        Some(GuardStatus { slots, until })
    }
}
