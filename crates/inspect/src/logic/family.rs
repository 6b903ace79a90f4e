//! What one worker has counted for one family.

use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey};
use lockgate_core::hash::stable_hash;
use lockgate_locks::events::FamilyTag;

use super::durations::Durations;
use super::hot_keys::HotKeys;
use super::labels::{FamilySample, KEYS_PER_LABEL_MIN};
use super::totals::{Counts, FamilyTotals, Overlap, keep_latest};

/// A longer name is not kept.
pub(super) const NAME_BYTES_MAX: usize = 512;

#[derive(Debug)]
pub struct Family {
    tag: FamilyTag,
    pub(super) pattern: Vec<u8>,
    /// Its first key, which may never have been granted.
    pub(super) first_key: Option<LockKey>,
    pub counts: Counts,
    /// The part of `counts` that has been passed to the metrics.
    sampled: Counts,
    waits: Durations,
    holds: Durations,
    hot_keys: HotKeys,
    overlaps: Vec<Overlap>,
}

impl Family {
    pub(super) fn new(db: Db, pattern: Vec<u8>, first_key: Option<LockKey>) -> Family {
        let tag = FamilyTag { db, hash: stable_hash(&[&pattern]) as u32 };
        let (counts, sampled, waits, holds, hot_keys, overlaps) = Default::default();
        Family { tag, pattern, first_key, counts, sampled, waits, holds, hot_keys, overlaps }
    }

    #[inline]
    pub fn tag(&self) -> FamilyTag {
        self.tag
    }

    #[inline]
    pub fn record_grant(&mut self, key: &LockKey) {
        self.counts.grants += 1;
        if key.name.len() <= NAME_BYTES_MAX {
            self.hot_keys.record_grant(key);
        }
    }

    pub fn record_wait(&mut self, ms: u64, is_granted: bool) {
        *if is_granted { &mut self.counts.contended } else { &mut self.counts.timeouts } += 1;
        self.counts.waited_ms = self.counts.waited_ms.saturating_add(ms);
        self.waits.record(ms);
    }

    #[inline]
    pub fn record_hold(&mut self, us: u64) {
        self.counts.held_us = self.counts.held_us.saturating_add(us);
        self.holds.record(us / 1000);
    }

    pub fn record_overrun(&mut self, overlap: Option<Overlap>) {
        self.counts.overruns += 1;
        self.counts.overlaps += u64::from(overlap.is_some());
        self.overlaps.extend(overlap.filter(|overlap| overlap.key.len() <= NAME_BYTES_MAX));
        keep_latest(&mut self.overlaps);
    }

    pub(super) fn absorb(&mut self, other: Family) {
        self.first_key = self.first_key.take().or(other.first_key);
        self.counts.add(other.counts);
        self.sampled.add(other.sampled);
        self.waits.add(&other.waits);
        self.holds.add(&other.holds);
        self.hot_keys.absorb(other.hot_keys);
        self.overlaps.extend(other.overlaps);
        keep_latest(&mut self.overlaps);
    }

    /// What has been counted since the last sample.
    pub(super) fn take_sample(&mut self) -> FamilySample {
        FamilySample {
            pattern: self.pattern.clone(),
            counts: self.counts.since(std::mem::replace(&mut self.sampled, self.counts)),
            names: self.hot_keys.iter().map(|(name, _)| name).take(KEYS_PER_LABEL_MIN).collect(),
        }
    }

    pub(super) fn totals(&self, pattern: Vec<u8>) -> FamilyTotals {
        let first_name = self.first_key.as_ref().map(|key| (Arc::clone(&key.name), 0));
        let mut totals = FamilyTotals {
            db: self.tag.db,
            pattern,
            counts: self.counts,
            waits: self.waits.clone(),
            holds: self.holds.clone(),
            keys: self.hot_keys.iter().chain(first_name).collect(),
            overlaps: self.overlaps.clone(),
        };
        totals.sort_keys();
        totals
    }
}
