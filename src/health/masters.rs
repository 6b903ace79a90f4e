//! Health of an upstream with several masters: one record per master, and one report for all of them. No I/O.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use super::score::{DOWN, of_pool};
use super::votes::{VoteChecks, VoteProblem};
use super::{Health, HealthReason, PoolUse, Report, Status};

/// The penalty for losing masters while locks are still granted. It always makes the upstream degraded.
const MASTER_DOWN: u8 = 30;
/// The penalty for a restart guard while the other masters can grant locks. The guard ends by itself, so the status stays `ok`.
const MASTER_GUARDED: u8 = 15;
/// The penalty for cluster slots without a master.
const SLOTS_UNSERVED: u8 = 40;

/// How the masters share the locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockSharing {
    /// Every lock needs a majority of the masters.
    Quorum,
    /// Every lock is on one master.
    Cluster {
        /// Every slot has a master.
        serves_all_slots: bool,
    },
}

/// The masters at one point in time.
#[derive(Debug)]
pub struct MasterList {
    pub sharing: LockSharing,
    /// Each master's address and health record, sorted by address.
    pub masters: Vec<(String, Arc<Health>)>,
}

/// The masters that are being probed, shared by all threads.
#[derive(Debug, Default)]
pub struct ProbedMasters {
    list: Mutex<Option<Arc<MasterList>>>,
    votes: VoteChecks,
}

impl ProbedMasters {
    /// The current list; `None` if the upstream has a single master.
    pub fn get(&self) -> Option<Arc<MasterList>> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Which masters of a quorum can vote for a new holder.
    pub fn votes(&self) -> &VoteChecks {
        &self.votes
    }

    pub(super) fn set(&self, list: MasterList) {
        *self.list.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(list));
    }
}

/// Combines the reports of `masters`. Each kind of problem counts once, at its highest penalty, so the score does not depend on the number
/// of masters. The measurements are those of the reachable master with the lowest score.
pub fn combine(
    sharing: LockSharing,
    mut masters: Vec<(String, Report)>,
    votes: &[(String, VoteProblem)],
    misfit: Option<String>,
    pool: PoolUse,
) -> Report {
    let vote_of = |address: &str| votes.iter().find(|(master, _)| master == address).map(|(_, problem)| problem);
    let mut excluded = Vec::new();
    for (address, report) in &mut masters {
        if report.status == Status::Down {
            excluded.extend(report.reasons.first().map(|cause| (format!("{address}: {}", cause.says), None)));
        } else if let Some(problem) = vote_of(address) {
            let reason = vote_reason(problem);
            let guard_ms = if let VoteProblem::Guarded { left_ms, .. } = problem { Some(*left_ms) } else { None };
            excluded.push((format!("{address}: {}", reason.says), guard_ms));
            let Report { status, score, reasons, .. } = Report::of([vec![reason], report.reasons.clone()].concat());
            *report = Report { status, score, reasons, ..report.clone() };
        }
    }
    let up = || masters.iter().map(|(_, report)| report).filter(|report| report.status != Status::Down);
    let mut reasons = Vec::from_iter(misfit.map(|says| HealthReason { code: "misfit", costs: DOWN, says }));
    reasons.extend(match sharing {
        LockSharing::Quorum => missing_majority(&excluded, masters.len()),
        LockSharing::Cluster { serves_all_slots } => cluster_availability(serves_all_slots, up().count()),
    });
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

fn vote_reason(problem: &VoteProblem) -> HealthReason {
    match problem {
        VoteProblem::Guarded { left_ms, is_new } => {
            let seconds = left_ms.div_ceil(1000);
            let says = match is_new {
                true => format!("new or restarted; the first lock needs every master, or {seconds} s from now"),
                false => format!("restarted; its vote for a new holder is ignored for {seconds} s"),
            };
            HealthReason { code: "restart_guard", costs: MASTER_GUARDED, says }
        }
        VoteProblem::Refusing(line) => {
            HealthReason { code: "refusing", costs: MASTER_DOWN, says: format!("refuses locks: {line}") }
        }
    }
}

/// `excluded` has the cause for each master whose vote does not count, and the ms left if that is its restart guard.
fn missing_majority(excluded: &[(String, Option<u64>)], all: usize) -> Option<HealthReason> {
    let (available, needed) = (all - excluded.len(), all / 2 + 1);
    let missing = needed.checked_sub(available).filter(|missing| *missing > 0)?;
    let mut guards_ms: Vec<u64> = excluded.iter().filter_map(|(_, guard_ms)| *guard_ms).collect();
    guards_ms.sort_unstable();
    let (code, duration) = match guards_ms.get(missing - 1) {
        Some(ms) => ("restart_guard", format!(", so no lock is granted for up to {} s", ms.div_ceil(1000))),
        None => ("away", String::new()),
    };
    let causes: Vec<&str> = excluded.iter().map(|(cause, _)| cause.as_str()).collect();
    let says = format!(
        "only {available} of {all} quorum masters are available; locks need {needed}{duration} ({})",
        causes.join("; ")
    );
    Some(HealthReason { code, costs: DOWN, says })
}

fn cluster_availability(serves_all_slots: bool, up: usize) -> Option<HealthReason> {
    let (code, costs, says) = match (up, serves_all_slots) {
        (0, _) => ("away", DOWN, "no cluster master is available"),
        (_, false) => ("slots", SLOTS_UNSERVED, "some cluster slots have no master; run redis-cli --cluster check"),
        _ => return None,
    };
    Some(HealthReason { code, costs, says: says.to_owned() })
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

    /// The combined status and score of masters that each have one problem with the given penalty.
    fn combined(sharing: LockSharing, costs: &[u8]) -> (Status, u8) {
        let report = |costs| Report::of(vec![HealthReason { code: "memory", costs, says: String::new() }]);
        let masters = costs.iter().map(|costs| ("host:1".to_owned(), report(*costs))).collect();
        let report = combine(sharing, masters, &[], None, PoolUse::default());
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
    fn a_quorum_is_down_until_enough_restart_guards_have_ended() {
        let report = |guards_s: &[u64]| {
            let masters = (0..3).map(|at| (at.to_string(), Report::of(Vec::new()))).collect();
            let guard =
                |(at, s): (usize, &u64)| (at.to_string(), VoteProblem::Guarded { left_ms: s * 1000, is_new: false });
            let votes: Vec<_> = guards_s.iter().enumerate().map(guard).collect();
            combine(LockSharing::Quorum, masters, &votes, None, PoolUse::default())
        };
        assert_eq!((report(&[50]).status, report(&[50]).score), (Status::Ok, 85));
        for (guards_s, duration) in [(&[50, 20][..], "up to 20 s"), (&[50, 20, 30], "up to 30 s")] {
            let report = report(guards_s);
            assert!(report.status == Status::Down && report.reasons[0].says.contains(duration), "{report:?}");
        }
    }

    #[test]
    fn a_problem_on_many_masters_counts_once_at_its_highest_cost() {
        assert_eq!(combined(CLUSTER, &[20, 40, 20, 0]), (Status::Degraded, 60));
    }
}
