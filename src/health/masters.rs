//! Health of an upstream with several masters: one record per master, and one report for all of them. No I/O.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use super::score::{DOWN, of_pool};
use super::{Health, HealthReason, PoolUse, Report, Status};

/// The cost of losing masters while locks are still granted. It always makes the upstream degraded.
const MASTER_DOWN: u8 = 30;
/// The cost of cluster slots without a master.
const SLOTS_UNSERVED: u8 = 40;

/// How the masters share the locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockSharing {
    /// Every lock needs a majority of them.
    Quorum,
    /// Every lock is on one of them.
    Cluster {
        /// Every slot has a master.
        serves_all_slots: bool,
    },
}

/// The masters at one point in time.
#[derive(Debug)]
pub struct MasterList {
    /// How they share the locks.
    pub sharing: LockSharing,
    /// Their addresses and records, sorted by address.
    pub masters: Vec<(String, Arc<Health>)>,
}

/// The masters that are being probed, shared by all threads.
#[derive(Debug, Default)]
pub struct ProbedMasters(Mutex<Option<Arc<MasterList>>>);

impl ProbedMasters {
    /// The current list; `None` if the upstream has a single master.
    pub fn get(&self) -> Option<Arc<MasterList>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set(&self, list: MasterList) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(list));
    }
}

/// Combines the reports of `masters`. Each kind of problem counts once, at its highest cost, so the score does not depend on the number
/// of masters. The measurements are those of the reachable master with the lowest score.
pub fn combine(sharing: LockSharing, masters: Vec<(String, Report)>, misfit: Option<String>, pool: PoolUse) -> Report {
    let up = || masters.iter().map(|(_, report)| report).filter(|report| report.status != Status::Down);
    let mut reasons = Vec::from_iter(misfit.map(|says| HealthReason { code: "misfit", costs: DOWN, says }));
    reasons.extend(availability(sharing, up().count(), masters.len()));
    reasons.extend(masters.iter().flat_map(|(address, report)| reasons_of(address, report)));
    reasons.extend(of_pool(pool));
    reasons.sort_by_key(|reason| std::cmp::Reverse(reason.costs));
    let mut counted = HashSet::new();
    for reason in reasons.iter_mut().filter(|reason| !counted.insert(reason.code)) {
        reason.costs = 0;
    }
    let Report { status, score, reasons, .. } = Report::of(reasons);
    let worst = up().min_by_key(|report| report.score).cloned().unwrap_or_else(|| Report::of(Vec::new()));
    Report { status, score, reasons, masters, ..worst }
}

fn availability(sharing: LockSharing, up: usize, all: usize) -> Option<HealthReason> {
    let (code, costs, says) = match sharing {
        LockSharing::Quorum if up * 2 <= all => {
            ("away", DOWN, format!("only {up} of {all} quorum masters are available; locks need {}", all / 2 + 1))
        }
        LockSharing::Cluster { .. } if up == 0 => ("away", DOWN, "no cluster master is available".to_owned()),
        LockSharing::Cluster { serves_all_slots: false } => {
            ("slots", SLOTS_UNSERVED, "some cluster slots have no master; run redis-cli --cluster check".to_owned())
        }
        _ => return None,
    };
    Some(HealthReason { code, costs, says })
}

fn reasons_of(address: &str, report: &Report) -> Vec<HealthReason> {
    let named = |reason: &HealthReason| HealthReason { says: format!("{address}: {}", reason.says), ..*reason };
    match report.reasons.first() {
        Some(cause) if report.status == Status::Down => {
            vec![HealthReason { code: "master_down", costs: MASTER_DOWN, ..named(cause) }]
        }
        _ => report.reasons.iter().map(named).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: LockSharing = LockSharing::Cluster { serves_all_slots: true };

    /// Each master has one problem of the given cost.
    fn combined(sharing: LockSharing, costs: &[u8]) -> (Status, u8) {
        let report = |costs| Report::of(vec![HealthReason { code: "memory", costs, says: String::new() }]);
        let masters = costs.iter().map(|costs| ("host:1".to_owned(), report(*costs))).collect();
        let report = combine(sharing, masters, None, PoolUse::default());
        (report.status, report.score)
    }

    #[test]
    fn a_quorum_needs_a_majority_and_a_cluster_needs_one_master() {
        assert_eq!(combined(LockSharing::Quorum, &[DOWN, 0, 0]), (Status::Degraded, 70));
        assert_eq!(combined(LockSharing::Quorum, &[DOWN, DOWN, 0, 0]), (Status::Down, 0));
        assert_eq!(combined(CLUSTER, &[DOWN, DOWN, 0]), (Status::Degraded, 70));
        assert_eq!(combined(CLUSTER, &[DOWN, DOWN]), (Status::Down, 0));
        assert_eq!(combined(CLUSTER, &[]), (Status::Down, 0));
        assert_eq!(combined(LockSharing::Cluster { serves_all_slots: false }, &[0]), (Status::Degraded, 60));
    }

    #[test]
    fn a_problem_on_many_masters_counts_once_at_its_highest_cost() {
        assert_eq!(combined(CLUSTER, &[20, 40, 20, 0]), (Status::Degraded, 60));
    }
}
