//! Checks that read-modify-write updates under a lock are not lost, as long as they finish within the lease.

use super::{Grant, HistoryIndex, Violation};
use crate::history::record::{Call, Op, Write};
use std::collections::{BTreeMap, HashMap};

pub fn check(history_index: &HistoryIndex, grants: &BTreeMap<&str, Vec<Grant>>, violations: &mut Vec<Violation>) {
    check_guarded_writes(history_index, violations);
    let mut by_key: BTreeMap<&str, Vec<&Write>> = BTreeMap::new();
    for write in history_index.writes.iter().filter(|write| !write.is_guarded) {
        by_key.entry(&write.key).or_default().push(write);
    }
    for (key, writes) in by_key {
        let ends: HashMap<i64, (u64, u64)> = grants
            .get(key)
            .into_iter()
            .flatten()
            .filter_map(|grant| Some((grant.fence?, (grant.granted_between_us.1, grant.held_until_us))))
            .collect();
        let is_within = |write: &Write| {
            ends.get(&write.fence).is_some_and(|(from, until)| *from <= write.from_us && write.until_us < *until)
        };
        let mut wrote: HashMap<i64, &Write> = HashMap::new();
        for write in writes.iter().copied().filter(|write| is_within(write) && !write.is_unknown) {
            if !write.was_taken {
                let description = format!("{write:?}: the data had seen a higher fence");
                violations.push(Violation { rule: "a holder was fenced off", description });
            } else if !history_index.losses.data_survives((write.from_us, write.until_us)) {
                // The server may have lost this write in a fault.
            } else if let Some(other) = wrote.insert(write.wrote, write) {
                violations
                    .push(Violation { rule: "a lost update", description: format!("{other:?}\n    and {write:?}") });
            }
        }
        let all_within =
            writes.iter().all(|write| is_within(write) && write.was_taken) && !history_index.losses.loses_data();
        let is_force = |call: &&Call| matches!(call.op, Op::Force | Op::Del);
        let was_forced = history_index.calls.get(key).is_some_and(|calls| calls.iter().any(is_force));
        let total = history_index.end.and_then(|end| end.data.get(key)).copied();
        if all_within && !was_forced && total.is_some_and(|total| total != writes.len() as i64) {
            let description = format!("'{key}': {} updates made {total:?}", writes.len());
            violations.push(Violation { rule: "a lost update", description });
        }
    }
}

/// Checks that no update is lost when both its read and its write run under `LOCK.GUARD` with one fence. This holds even with expired,
/// forced or deleted locks, because the guards prove that the lock was held in between.
fn check_guarded_writes(history_index: &HistoryIndex, violations: &mut Vec<Violation>) {
    let mut by_key: BTreeMap<&str, Vec<&Write>> = BTreeMap::new();
    for write in history_index.writes.iter().filter(|write| write.is_guarded) {
        by_key.entry(&write.key).or_default().push(write);
    }
    for (key, writes) in by_key {
        let taken = writes.iter().copied().filter(|write| write.was_taken);
        let mut wrote: HashMap<i64, &Write> = HashMap::new();
        for write in taken.clone().filter(|write| history_index.losses.data_survives((write.from_us, write.until_us))) {
            if let Some(other) = wrote.insert(write.wrote, write) {
                let description = format!("{other:?}\n    and {write:?}");
                violations.push(Violation { rule: "a guarded update was lost", description });
            }
        }
        let Some(end) = history_index.end.filter(|_| !history_index.losses.loses_data()) else { continue };
        let total = end.guarded.get(key).copied().unwrap_or(0);
        let least = taken.count() as i64;
        let unknown = writes.iter().filter(|write| write.is_unknown).count() as i64;
        if total < least || total > least + unknown {
            let description = format!("'{key}': {least} updates, and {unknown} perhaps, made {total}");
            violations.push(Violation { rule: "a guarded update was lost", description });
        }
    }
}
