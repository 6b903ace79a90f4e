//! This node's part of `LOCK.PROFILE`. Each worker records into kinds of its own.

use std::collections::BTreeMap;
use std::fmt;

use lockgate_core::domain::{Db, LockKey};
use lockgate_core::profile::{Counts, Kind, KindTotals, Kinds, merge_kinds, to_metric_label};
use parking_lot::Mutex;

use super::counters::{COUNTER_SHARDS, thread_shard_index};

/// Further kinds share the label `*`.
const LABELS_MAX: usize = 50;

type FamilyOf = Box<dyn Fn(&LockKey) -> Option<Vec<u8>> + Send + Sync>;

pub struct Profile {
    shards: Box<[Mutex<Kinds>]>,
    family_of: FamilyOf,
    /// The labels that have been reported so far. Each keeps its series, so that no counter decreases.
    labels: Mutex<Vec<String>>,
}

impl Default for Profile {
    fn default() -> Self {
        Profile::new(Box::new(|_| None))
    }
}

impl fmt::Debug for Profile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Profile").finish_non_exhaustive()
    }
}

impl Profile {
    /// `family_of` returns the glob of a key's detected family.
    pub fn new(family_of: FamilyOf) -> Self {
        Profile { shards: (0..COUNTER_SHARDS).map(|_| Mutex::default()).collect(), family_of, labels: Mutex::default() }
    }

    /// Applies `change` to the totals of the kind that `lock` belongs to. `lock` must not be a hold key.
    #[inline]
    pub fn update(&self, lock: &LockKey, change: impl FnOnce(&mut Kind)) {
        change(self.shards[thread_shard_index()].lock().of_key(lock, &*self.family_of));
    }

    pub fn totals(&self, db: Db) -> Vec<KindTotals> {
        merge_kinds(self.shards.iter().flat_map(|shard| shard.lock().totals(db, &*self.family_of)))
    }

    /// The counts of all databases by the labels of their kinds.
    pub fn counts_by_label(&self) -> BTreeMap<String, Counts> {
        let to_label = |(pattern, counts): (&[u8], Counts)| (to_metric_label(pattern), counts);
        let mut kinds: Vec<_> =
            self.shards.iter().flat_map(|shard| shard.lock().counts().map(to_label).collect::<Vec<_>>()).collect();
        kinds.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.grants));
        let (mut labels, mut sums) = (self.labels.lock(), BTreeMap::<_, Counts>::new());
        for (label, counts) in kinds {
            if labels.len() < LABELS_MAX && !labels.contains(&label) {
                labels.push(label.clone());
            }
            sums.entry(if labels.contains(&label) { label } else { "*".to_owned() }).or_default().add(counts);
        }
        sums
    }
}
