//! Decides which of a ledger's leases go into the lease index. Most locks are released within a second, and are never indexed.

use super::entry::Entry;
use super::handover::HandoverRecord;
use super::index_format::{ChunkWriter, hold_id, whole_value_id};
use super::ledger::Ledger;
use super::record::{LeaseTotals, NO_EXPIRY, Origin};
use super::snapshot::{is_same_lock, is_snapshot};
use crate::domain::MonotonicTime;

/// A lease is indexed once it has been held for this long.
pub const INDEXING_AGE_MS: u64 = 1000;
/// The time of a grant is kept in ticks of 2^16 µs, and wraps around after 71 minutes.
const TICK_SHIFT: u32 = 16;

/// How much of a ledger goes into the lease index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum IndexDetail {
    /// The leases that have been indexed already.
    #[default]
    IndexedLeases,
    /// All leases.
    AllLeases,
    /// Like `AllLeases`, and a handover record for every key.
    Handover,
}

#[inline]
fn tick(now: MonotonicTime) -> u16 {
    (now.0 >> TICK_SHIFT) as u16
}

/// Never more than the true age.
fn held_for_ms(entry: &Entry, now: MonotonicTime) -> u64 {
    // Another worker may have read the clock later.
    let ticks = tick(now).wrapping_sub(entry.held_since).cast_signed();
    (u64::try_from(ticks.saturating_sub(1)).unwrap_or(0) << TICK_SHIFT) / 1000
}

/// Whether `value` continues the hold of `entry`, so that the hold keeps its age.
fn continues_hold(entry: &Entry, value: &[u8], origin: Origin) -> bool {
    is_same_lock(value, entry.value()) || (entry.fence() == 0 && !matches!(origin, Origin::Take | Origin::Check))
}

impl Ledger {
    /// Call it before the entry at `at` becomes a lease with `value`.
    #[inline]
    pub(super) fn schedule_indexing(&mut self, at: usize, value: &[u8], origin: Origin, now: MonotonicTime) {
        let entry = &self.entries[at];
        let was_held = entry.is_lease() && (entry.until > now || origin != Origin::Take);
        if !was_held || (entry.value() != value && !continues_hold(entry, value, origin)) {
            return self.schedule_indexing_of_new_hold(at, now);
        }
        if entry.is_indexed && entry.value() != value && hold_id(entry.value()) != hold_id(value) {
            self.mark_unindexed(at, now);
        }
        self.queue_for_index(at);
    }

    #[inline]
    pub(super) fn schedule_indexing_of_new_hold(&mut self, at: usize, now: MonotonicTime) {
        self.mark_unindexed(at, now);
        self.entries[at].held_since = tick(now);
        self.queue_for_index(at);
    }

    /// Makes the entry's key in the lease index stale. The hold is backdated, so that it is indexed again at once if it turns out to
    /// continue.
    #[inline]
    pub(super) fn mark_unindexed(&mut self, at: usize, now: MonotonicTime) {
        let entry = &mut self.entries[at];
        if entry.is_indexed {
            (entry.held_since, entry.is_indexed) = (tick(now).wrapping_sub(u16::MAX / 4), false);
            self.indexed_count -= 1;
        }
    }

    /// How many keys in the lease index are not stale.
    pub fn indexed_count(&self) -> u64 {
        self.indexed_count as u64
    }

    #[inline]
    fn queue_for_index(&mut self, at: usize) {
        let entry = &mut self.entries[at];
        if !entry.is_indexed && !std::mem::replace(&mut entry.awaits_indexing, true) {
            self.unindexed.push(at as u32);
        }
    }

    /// Passes each lease that is not indexed to `visit`, which may index it.
    fn visit_unindexed(&mut self, now: MonotonicTime, mut visit: impl FnMut(&mut Entry)) {
        let entries = &mut self.entries;
        self.unindexed.retain(|at| {
            let Some(entry) = entries.get_mut(*at as usize).filter(|entry| entry.awaits_indexing) else { return false };
            debug_assert!(!entry.is_indexed, "a lease is queued only while it is not indexed");
            let is_held = entry.is_lease() && entry.until > now;
            if is_held {
                visit(entry);
            }
            entry.awaits_indexing = is_held && !entry.is_indexed;
            entry.awaits_indexing
        });
        if self.unindexed.len() * 4 < self.unindexed.capacity() {
            self.unindexed.shrink_to(64);
        }
    }

    /// Adds each lease that has been held for `age_ms` to the writer that `index_of` chooses for its slot, and counts it as indexed. A
    /// lease for which `index_of` returns `None` stays in the queue.
    pub fn index_due_leases(
        &mut self,
        (age_ms, now): (u64, MonotonicTime),
        writers: &mut [&mut ChunkWriter],
        index_of: impl Fn(u16) -> Option<usize>,
    ) {
        let mut count = 0;
        self.visit_unindexed(now, |entry| {
            if held_for_ms(entry, now) >= age_ms
                && let Some(index) = index_of(entry.counter().slot)
            {
                writers[index].push(entry.db, entry.name(), hold_id(entry.value()), None);
                entry.is_indexed = true;
                count += 1;
            }
        });
        self.indexed_count += count;
        debug_assert!(self.indexed_count <= self.entries.len(), "no lease is counted twice");
    }

    /// Queues the leases in the slots that `has_slot` selects again, because they belong in another master's index now.
    pub fn reindex_slots(&mut self, has_slot: impl Fn(u16) -> bool, now: MonotonicTime) {
        for at in self.find_all(|entry| entry.is_indexed && entry.is_lease() && has_slot(entry.counter().slot)) {
            self.mark_unindexed(at, now);
            self.queue_for_index(at);
        }
    }

    /// The leases that are not indexed yet.
    pub fn unindexed_totals(&mut self, now: MonotonicTime) -> LeaseTotals {
        let mut totals = LeaseTotals::default();
        self.visit_unindexed(now, |entry| {
            let has_unlimited = entry.until == NO_EXPIRY;
            let until = if has_unlimited { MonotonicTime(0) } else { entry.until };
            totals = totals.plus(LeaseTotals { count: 1, until, has_unlimited });
        });
        totals
    }

    /// Adds the keys in the slots that `has_slot` selects to an index that is written anew.
    pub fn collect_index_keys(
        &self,
        has_slot: impl Fn(u16) -> bool,
        detail: IndexDetail,
        now: MonotonicTime,
        writer: &mut ChunkWriter,
    ) {
        for (_, entry) in self.entries.iter().filter(|(_, entry)| has_slot(entry.counter().slot)) {
            let is_listed =
                entry.is_lease() && (entry.is_indexed || (detail > IndexDetail::IndexedLeases && entry.until > now));
            if detail == IndexDetail::Handover || is_listed {
                let handover =
                    (detail == IndexDetail::Handover).then(|| HandoverRecord::of(entry, self.keeps_expired, now));
                writer.push(entry.db, entry.name(), hold_id(entry.value()), handover.as_ref());
            }
            if is_listed && detail > IndexDetail::IndexedLeases && is_snapshot(entry.value()) {
                writer.push(entry.db, entry.name(), whole_value_id(entry.value()), None);
            }
        }
    }
}
