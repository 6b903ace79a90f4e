//! Health of an upstream with several masters: one record per master, and one report for all of them. No I/O.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;

use super::score::{DOWN_PENALTY, pool_nearly_full_reason};
use super::votes::{QuorumVoteCheck, QuorumVoteProblem};
use super::{Health, HealthReason, HealthReport, HealthStatus, LinkPoolUsage};

/// Points off the health score if a master is down while the others still grant locks. Always makes the status `degraded`.
const MASTER_DOWN_PENALTY: u8 = 30;
/// Points off the health score while a restarted master may not vote but the others grant locks. This is temporary, so the status stays
/// `ok`.
const RESTART_GUARD_PENALTY: u8 = 15;
/// Points off the health score if some cluster slots have no master.
const UNSERVED_SLOTS_PENALTY: u8 = 40;

/// How locks are spread over an upstream with several masters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MultiMasterMode {
    /// Every lock needs a majority of the masters.
    Quorum,
    /// Each lock is stored on the one master that serves its slot.
    Cluster { serves_all_slots: bool },
}

/// The upstream's current masters, with the health record of each.
pub struct MasterHealthList {
    pub mode: MultiMasterMode,
    /// Each master's address and health record, sorted by address.
    pub masters: Vec<(String, Arc<Health>)>,
}

/// The masters that are being probed, shared by all threads.
#[derive(Default)]
pub struct ProbedMasters {
    current_masters: Mutex<Option<Arc<MasterHealthList>>>,
    vote_checks: QuorumVoteCheck,
}

impl ProbedMasters {
    /// The masters and their health records; `None` if the upstream has a single master.
    pub fn health_list(&self) -> Option<Arc<MasterHealthList>> {
        self.current_masters.lock().clone()
    }

    /// The check that finds which masters of a quorum cannot vote to grant a lock.
    pub fn vote_checks(&self) -> &QuorumVoteCheck {
        &self.vote_checks
    }

    pub(super) fn set_health_list(&self, list: MasterHealthList) {
        *self.current_masters.lock() = Some(Arc::new(list));
    }
}

/// Combines the reports of `masters`. Each kind of problem counts once, at its highest penalty, so the score does not depend on the number
/// of masters. The measurements are those of the reachable master with the lowest score.
pub fn combine_master_reports(
    distribution: MultiMasterMode,
    mut master_reports: Vec<(String, HealthReport)>,
    votes: &[(String, QuorumVoteProblem)],
    incompatibility: Option<String>,
    pool: LinkPoolUsage,
) -> HealthReport {
    let vote_of = |address: &str| votes.iter().find(|(master, _)| master == address).map(|(_, problem)| problem);
    let mut excluded = Vec::new();
    for (address, report) in &mut master_reports {
        if report.status == HealthStatus::Down {
            excluded.extend(report.reasons.first().map(|cause| (format!("{address}: {}", cause.message), None)));
        } else if let Some(problem) = vote_of(address) {
            let reason = vote_problem_reason(problem);
            let guard_ms = if let QuorumVoteProblem::Guarded { left_ms, .. } = problem { Some(*left_ms) } else { None };
            excluded.push((format!("{address}: {}", reason.message), guard_ms));
            *report = report.clone().with_reasons([vec![reason], report.reasons.clone()].concat());
        }
    }
    let up = || master_reports.iter().map(|(_, report)| report).filter(|report| report.status != HealthStatus::Down);
    let mut reasons =
        Vec::from_iter(incompatibility.map(|message| HealthReason { code: "misfit", penalty: DOWN_PENALTY, message }));
    reasons.extend(match distribution {
        MultiMasterMode::Quorum => no_majority_reason(&excluded, master_reports.len()),
        MultiMasterMode::Cluster { serves_all_slots } => cluster_outage_reason(serves_all_slots, up().count()),
    });
    reasons.extend(master_reports.iter().flat_map(|(address, report)| reasons_for_master(address, report)));
    reasons.extend(pool_nearly_full_reason(pool));
    reasons.sort_by_key(|reason| std::cmp::Reverse(reason.penalty));
    let mut counted = HashSet::new();
    for reason in reasons.iter_mut().filter(|reason| !counted.insert(reason.code)) {
        reason.penalty = 0;
    }
    let worst = up().min_by_key(|report| report.score).cloned().unwrap_or_default();
    HealthReport { master_reports, ..worst }.with_reasons(reasons)
}

fn vote_problem_reason(problem: &QuorumVoteProblem) -> HealthReason {
    match problem {
        QuorumVoteProblem::Guarded { left_ms, is_new } => {
            let seconds = left_ms.div_ceil(1000);
            let message = match is_new {
                true => format!("new or restarted; the first lock needs every master, or {seconds} s from now"),
                false => format!("restarted; its vote for a new holder is ignored for {seconds} s"),
            };
            HealthReason { code: "restart_guard", penalty: RESTART_GUARD_PENALTY, message }
        }
        QuorumVoteProblem::Refusing(line) => {
            HealthReason { code: "refusing", penalty: MASTER_DOWN_PENALTY, message: format!("refuses locks: {line}") }
        }
    }
}

/// Returns a reason if too few masters can vote. `excluded` lists each master that cannot: the cause, and for a restarted master the ms
/// until it may vote again.
fn no_majority_reason(excluded: &[(String, Option<u64>)], all: usize) -> Option<HealthReason> {
    let available = all - excluded.len();
    let needed = all / 2 + 1;
    let missing = needed.checked_sub(available).filter(|missing| *missing > 0)?;
    let mut guards_ms: Vec<u64> = excluded.iter().filter_map(|(_, guard_ms)| *guard_ms).collect();
    guards_ms.sort_unstable();
    let (code, duration) = match guards_ms.get(missing - 1) {
        Some(ms) => ("restart_guard", format!(", so no lock is granted for up to {} s", ms.div_ceil(1000))),
        None => ("away", String::new()),
    };
    let causes: Vec<&str> = excluded.iter().map(|(cause, _)| cause.as_str()).collect();
    let message = format!(
        "only {available} of {all} quorum masters are available; locks need {needed}{duration} ({})",
        causes.join("; ")
    );
    Some(HealthReason { code, penalty: DOWN_PENALTY, message })
}

fn cluster_outage_reason(serves_all_slots: bool, up: usize) -> Option<HealthReason> {
    let (code, penalty, message) = match (up, serves_all_slots) {
        (0, _) => ("away", DOWN_PENALTY, "no cluster master is available"),
        (_, false) => {
            ("slots", UNSERVED_SLOTS_PENALTY, "some cluster slots have no master; run redis-cli --cluster check")
        }
        _ => return None,
    };
    Some(HealthReason { code, penalty, message: message.to_owned() })
}

fn reasons_for_master(address: &str, report: &HealthReport) -> Vec<HealthReason> {
    let with_address =
        |reason: &HealthReason| HealthReason { message: format!("{address}: {}", reason.message), ..*reason };
    match report.reasons.first() {
        Some(cause) if report.status == HealthStatus::Down => {
            vec![HealthReason { code: "master_down", penalty: MASTER_DOWN_PENALTY, ..with_address(cause) }]
        }
        _ => report.reasons.iter().map(with_address).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: MultiMasterMode = MultiMasterMode::Cluster { serves_all_slots: true };

    /// The combined status and score of masters that each have one problem with the given penalty.
    fn combined(distribution: MultiMasterMode, penalty: &[u8]) -> (HealthStatus, u8) {
        let report = |penalty| {
            HealthReport::default().with_reasons(vec![HealthReason { code: "memory", penalty, message: String::new() }])
        };
        let masters = penalty.iter().map(|penalty| ("host:1".to_owned(), report(*penalty))).collect();
        let report = combine_master_reports(distribution, masters, &[], None, LinkPoolUsage::default());
        (report.status, report.score)
    }

    #[test]
    fn a_quorum_needs_a_majority_and_a_cluster_needs_one_master() {
        assert_eq!(combined(MultiMasterMode::Quorum, &[DOWN_PENALTY, 0, 0]), (HealthStatus::Degraded, 70));
        assert_eq!(combined(MultiMasterMode::Quorum, &[DOWN_PENALTY, DOWN_PENALTY, 0, 0]), (HealthStatus::Down, 0));
        assert_eq!(combined(CLUSTER, &[DOWN_PENALTY, DOWN_PENALTY, 0]), (HealthStatus::Degraded, 70));
        assert_eq!(combined(CLUSTER, &[DOWN_PENALTY, DOWN_PENALTY]), (HealthStatus::Down, 0));
        assert_eq!(combined(CLUSTER, &[]), (HealthStatus::Down, 0));
        assert_eq!(combined(MultiMasterMode::Cluster { serves_all_slots: false }, &[0]), (HealthStatus::Degraded, 60));
    }

    #[test]
    fn a_quorum_is_down_until_enough_restart_guards_have_ended() {
        let report = |guards_s: &[u64]| {
            let masters = (0..3).map(|at| (at.to_string(), HealthReport::default().with_reasons(Vec::new()))).collect();
            let guard = |(at, s): (usize, &u64)| {
                (at.to_string(), QuorumVoteProblem::Guarded { left_ms: s * 1000, is_new: false })
            };
            let votes: Vec<_> = guards_s.iter().enumerate().map(guard).collect();
            combine_master_reports(MultiMasterMode::Quorum, masters, &votes, None, LinkPoolUsage::default())
        };
        assert_eq!((report(&[50]).status, report(&[50]).score), (HealthStatus::Ok, 85));
        for (guards_s, duration) in [(&[50, 20][..], "up to 20 s"), (&[50, 20, 30], "up to 30 s")] {
            let report = report(guards_s);
            assert!(report.status == HealthStatus::Down && report.reasons[0].message.contains(duration), "{report:?}");
        }
    }

    #[test]
    fn a_problem_on_many_masters_counts_once_at_its_highest_cost() {
        assert_eq!(combined(CLUSTER, &[20, 40, 20, 0]), (HealthStatus::Degraded, 60));
    }
}
