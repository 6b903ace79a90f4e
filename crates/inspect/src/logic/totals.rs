//! The totals of a family, as they are summed over workers and nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::Db;

use super::durations::Durations;

/// A sum keeps more keys than it shows, because a key's grants can be spread over many workers.
const KEYS_KEPT_MAX: usize = 32;
const OVERLAPS_KEPT_MAX: usize = 10;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub grants: u64,
    /// The grants that had to wait.
    pub contended: u64,
    /// The first attempts that were refused without waiting.
    pub first_refusals: u64,
    /// Those of them with which a wait began.
    pub repeated_refusals: u64,
    pub timeouts: u64,
    pub waited_ms: u64,
    pub held_us: u64,
    pub overruns: u64,
    pub overlaps: u64,
    /// The holds that were released shortly before the end of their lease.
    pub near_expiry: u64,
}

impl Counts {
    /// All counts, in the order in which nodes exchange them.
    pub fn fields_mut(&mut self) -> [&mut u64; 10] {
        [
            &mut self.grants,
            &mut self.contended,
            &mut self.first_refusals,
            &mut self.timeouts,
            &mut self.waited_ms,
            &mut self.held_us,
            &mut self.overruns,
            &mut self.overlaps,
            &mut self.near_expiry,
            &mut self.repeated_refusals,
        ]
    }

    /// The refused attempts that were no part of a wait. A repeat can be counted under another family if its first attempt's was summed.
    pub fn single_refusals(&self) -> u64 {
        self.first_refusals.saturating_sub(self.repeated_refusals)
    }

    pub fn add(&mut self, mut other: Counts) {
        self.fields_mut().into_iter().zip(other.fields_mut()).for_each(|(sum, more)| *sum = sum.saturating_add(*more));
    }

    /// What has been counted since `earlier`, which is a former state of the same counts.
    pub(super) fn since(mut self, mut earlier: Counts) -> Counts {
        self.fields_mut().into_iter().zip(earlier.fields_mut()).for_each(|(count, before)| *count -= *before);
        self
    }
}

/// Sorts `items` by their best rank in any figure by which a profile can be ordered, so that the first ones lead each of these orders.
pub fn sort_by_cost<T>(items: Vec<T>, counts_of: impl Fn(&T) -> Counts) -> Vec<T> {
    let figures: [fn(Counts) -> (u64, u64); 4] = [
        |counts| (counts.waited_ms, counts.timeouts),
        |counts| (counts.held_us, 0),
        |counts| (counts.grants, 0),
        |counts| (counts.overruns, counts.near_expiry),
    ];
    let mut ranked = Vec::from_iter(items.into_iter().map(|item| (usize::MAX, item)));
    let counts = Vec::from_iter(ranked.iter().map(|(_, item)| counts_of(item)));
    for figure in figures {
        let mut order = Vec::from_iter((0..counts.len()).filter(|at| figure(counts[*at]) != (0, 0)));
        order.sort_by_key(|at| Reverse(figure(counts[*at])));
        order.into_iter().enumerate().for_each(|(rank, at)| ranked[at].0 = ranked[at].0.min(rank));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, item)| item).collect()
}

/// A release or extension that came after the lease, when another owner had had the lock.
#[derive(Debug, Clone, PartialEq)]
pub struct Overlap {
    pub key: Arc<[u8]>,
    /// Unix time.
    pub at_ms: u64,
    pub late_ms: u64,
    /// The owner and the client of the late holder, and of the other one.
    pub holders: [(Vec<u8>, ClientLabel); 2],
}

pub(super) fn keep_latest(overlaps: &mut Vec<Overlap>) {
    overlaps.sort_by_key(|overlap| Reverse(overlap.at_ms));
    overlaps.truncate(OVERLAPS_KEPT_MAX);
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct FamilyTotals {
    pub db: Db,
    pub pattern: Vec<u8>,
    pub counts: Counts,
    pub waits: Durations,
    pub holds: Durations,
    /// Names with their grants, the busiest first.
    pub keys: Vec<(Arc<[u8]>, u64)>,
    /// The latest ones, newest first.
    pub overlaps: Vec<Overlap>,
}

impl FamilyTotals {
    pub fn wait_p99_ms(&self) -> u64 {
        self.waits.p99_ms(self.counts.grants.saturating_add(self.counts.timeouts))
    }

    /// The names in `keys`, and then those in `overlaps`.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.keys.iter().map(|(name, _)| &**name).chain(self.overlaps.iter().map(|overlap| &*overlap.key))
    }

    pub(super) fn sort_keys(&mut self) {
        let mut by_name = BTreeMap::<_, u64>::new();
        for (name, grants) in self.keys.drain(..) {
            let sum = by_name.entry(name).or_default();
            *sum = sum.saturating_add(grants);
        }
        self.keys.extend(by_name);
        self.keys.sort_by_key(|(_, grants)| Reverse(*grants));
        self.keys.truncate(KEYS_KEPT_MAX);
    }
}

/// Adds up the families that have the same pattern.
pub fn merge_families(families: impl IntoIterator<Item = FamilyTotals>) -> Vec<FamilyTotals> {
    let mut sums = BTreeMap::new();
    for FamilyTotals { db, pattern, counts, waits, holds, keys, overlaps } in families {
        let sum = sums.entry((db, pattern.clone())).or_insert(FamilyTotals { db, pattern, ..FamilyTotals::default() });
        sum.counts.add(counts);
        sum.waits.add(&waits);
        sum.holds.add(&holds);
        sum.keys.extend(keys);
        sum.overlaps.extend(overlaps);
        keep_latest(&mut sum.overlaps);
    }
    sums.values_mut().for_each(FamilyTotals::sort_keys);
    sums.into_values().collect()
}
