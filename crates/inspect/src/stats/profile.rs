//! This node's part of `LOCK.PROFILE`. Each worker records into families of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockgate_core::domain::{Db, FastMap, LockKey, MonotonicTime};
use lockgate_locks::events::{EndedWait, Event, EventStream, FamilyTag, Overrun};
use lockgate_node::clock::Clock;
use lockgate_telemetry::events::LockCallOutcome;
use parking_lot::Mutex;

use super::counters::{COUNTER_SHARDS, thread_shard_index};
use crate::logic::{Counts, Families, Family, FamilyTotals, LabelTotals, Overlap, merge_families};

type DetectedGlob = Box<dyn Fn(&LockKey) -> Option<Vec<u8>> + Send + Sync>;

pub struct Profile {
    shards: Box<[Mutex<Families>]>,
    detected_glob: DetectedGlob,
    labels: Mutex<LabelTotals>,
    clock: Clock,
}

impl Profile {
    /// `detected_glob` returns the glob of a key's detected family.
    pub fn new(detected_glob: DetectedGlob, clock: Clock) -> Self {
        let shards = (0..COUNTER_SHARDS).map(|_| Mutex::default()).collect();
        Profile { shards, detected_glob, labels: Mutex::default(), clock }
    }

    #[inline]
    pub fn on_event(&self, event: &Event<'_>, at: MonotonicTime) {
        match *event {
            Event::Refused { key, is_first: true } => self.update(key, |family| family.counts.first_refusals += 1),
            Event::RefusalRepeated { key } => self.update(key, |family| family.counts.repeated_refusals += 1),
            Event::WaitEnded(wait) => self.update(&wait.keys[0], |family| record_wait(family, wait)),
            Event::HoldGranted { key, is_new: true, .. } => {
                let lock = &*key.lock();
                self.update(lock, |family| family.record_grant(lock));
            }
            Event::HoldEnded { key, held_us: Some(us), .. } => {
                self.update(&key.lock(), |family| family.record_hold(us))
            }
            Event::HoldEndedUnreleased { family, held_us, .. } => self.count_unreleased(family, held_us),
            Event::ReleasedNearExpiry { key } => self.update(&key.lock(), |family| family.counts.near_expiry += 1),
            Event::Overrun { key, owner, overrun } => self.count_overrun(key, owner, overrun, at),
            _ => {}
        }
    }

    #[inline]
    pub fn family_of(&self, lock: &LockKey) -> FamilyTag {
        self.update(lock, |family| family.tag())
    }

    /// Any worker may have granted the hold.
    fn count_unreleased(&self, tag: FamilyTag, held_us: u64) {
        if !self.shards.iter().any(|shard| shard.lock().find(tag).map(|family| family.record_hold(held_us)).is_some()) {
            self.shards[thread_shard_index()].lock().others(tag.db).record_hold(held_us);
        }
    }

    #[cold]
    fn count_overrun(&self, key: &LockKey, owner: &[u8], overrun: &Overrun<'_>, at: MonotonicTime) {
        let overlap = overrun.other.map(|other| Overlap {
            key: key.name.clone(),
            at_ms: self.clock.unix_ms_at(at),
            late_ms: overrun.late_us / 1000,
            holders: [(owner.to_vec(), overrun.client.label.clone()), (other.owner.clone(), other.client.clone())],
        });
        self.update(key, |family| family.record_overrun(overlap));
    }

    /// Applies `change` to the totals of the family that `lock` belongs to. `lock` must not be a hold key.
    #[inline]
    fn update<T>(&self, lock: &LockKey, change: impl FnOnce(&mut Family) -> T) -> T {
        change(self.shards[thread_shard_index()].lock().of_key(lock, &*self.detected_glob))
    }

    /// They include the timeouts that `stream` holds back, and the `open_waits_ms` that go on for each key.
    pub fn totals(&self, db: Db, stream: &EventStream, open_waits_ms: &FastMap<LockKey, u64>) -> Vec<FamilyTotals> {
        let mut totals =
            Vec::from_iter(self.shards.iter().flat_map(|shard| shard.lock().totals(db, &*self.detected_glob)));
        let mut previewed = Families::default();
        stream.preview(None, |event, _| {
            if let Event::WaitEnded(wait) = event {
                record_wait(previewed.of_key(&wait.keys[0], &*self.detected_glob), wait);
            }
        });
        for (key, ms) in open_waits_ms {
            let counts = &mut previewed.of_key(key, &*self.detected_glob).counts;
            counts.waited_ms = counts.waited_ms.saturating_add(*ms);
        }
        totals.extend(previewed.totals(db, &*self.detected_glob));
        merge_families(totals)
    }

    /// The counts of all databases by the labels of their families. `rule_of` returns the glob of a key's rule.
    pub fn counts_by_label(&self, rule_of: impl Fn(&[u8]) -> Option<Arc<str>>) -> BTreeMap<String, Counts> {
        // The samples are taken under this lock, so that no scrape misses those that another has taken.
        let mut labels = self.labels.lock();
        labels.update(self.shards.iter().flat_map(|shard| shard.lock().take_samples()), rule_of).clone()
    }
}

fn record_wait(family: &mut Family, wait: &EndedWait<'_>) {
    family.record_wait(wait.waited_us / 1000, wait.outcome == LockCallOutcome::Granted);
}
