//! Checks capacity, fences and order on the lock that is taken in all modes.

use super::grants::margin_us;
use super::order::{FAULT_RECOVERY_US, STALL_US};
use super::{FaultFreePeriods, HistoryIndex, Violation, describe_call, fence_of};
use crate::history::record::{Mode, Op, Outcome, Round, Topology};

/// Without faults and stalls, a call has reached its queue within this time.
const ENQUEUE_US: u64 = 2 * STALL_US;

pub fn check(history_index: &HistoryIndex, violations: &mut Vec<Violation>) {
    let mut report = |rule, rounds: &[&Round]| {
        let lines = rounds.iter().map(|round| format!("{:?} {}", round.mode, describe_call(&round.acquire)));
        violations.push(Violation { rule, description: lines.collect::<Vec<_>>().join("\n    and ") });
    };
    let fault_free = FaultFreePeriods::of(history_index, FAULT_RECOVERY_US, STALL_US);
    let holds: Vec<_> =
        history_index.rounds.iter().filter_map(|round| Some((*round, held_until_us(history_index, round)?))).collect();
    for round in &history_index.rounds {
        if [Some(&round.acquire), round.release.as_ref()].iter().flatten().any(|call| call.outcome == Outcome::Missing)
        {
            report("no reply", &[round]);
        }
    }
    for &(round, _) in &holds {
        let call = &round.acquire;
        let fence = fence_of(&round.acquire);
        let present =
            holds.iter().filter(|(other, until_us)| (other.acquire.until_us..*until_us).contains(&call.until_us));
        let present: Vec<&Round> = present.map(|(other, _)| *other).collect();
        if !fit_together(&present) {
            report("more holders than fit", &present);
        }
        for other in history_index.rounds.iter().filter(|other| other.acquire.id != call.id) {
            let other_fence = fence_of(&other.acquire);
            if other_fence == fence {
                report("one fence for two", &[other, round]);
            } else if other_fence > fence && other.acquire.until_us < call.from_us {
                report("a fence did not grow", &[other, round]);
            }
            // The nodes of a quorum take turns, and keep no order of arrival among them.
            if history_index.setup.topology != Topology::Quorum
                && has_passed(round, other)
                && fault_free.covers(other.acquire.from_us, other.acquire.until_us)
            {
                report("passed in line", &[other, round]);
            }
        }
    }
}

/// Returns until when a granted round certainly had its hold.
fn held_until_us(history_index: &HistoryIndex, Round { acquire, release, .. }: &Round) -> Option<u64> {
    let (Op::Acquire { ttl_ms, .. }, Outcome::Int(_)) = (&acquire.op, &acquire.outcome) else { return None };
    let lease_end_us = acquire.from_us + ttl_ms * 1000 - margin_us(*ttl_ms);
    let until_us = match release {
        Some(release) if release.outcome == Outcome::Int(1) => release.from_us,
        Some(release) => release.from_us.min(lease_end_us),
        None => lease_end_us,
    };
    Some(until_us.min(history_index.losses.grant_survives_until(acquire, (acquire.from_us, acquire.until_us))))
}

fn fit_together(rounds: &[&Round]) -> bool {
    let permits = |round: &&Round| if let Mode::Counted(permits) = round.mode { Some(permits) } else { None };
    rounds.len() < 2
        || rounds.iter().all(|round| round.mode == Mode::Shared)
        || rounds.iter().map(permits).sum::<Option<u64>>().is_some_and(|used| used <= Mode::LIMIT)
}

fn has_passed(granted: &Round, waiter: &Round) -> bool {
    let first = &waiter.acquire;
    let second = &granted.acquire;
    (waiter.mode, granted.mode) != (Mode::Shared, Mode::Shared)
        && first.from_us + ENQUEUE_US < second.from_us
        && match fence_of(first) {
            Some(fence) => Some(fence) > fence_of(second),
            None => first.until_us > second.until_us + ENQUEUE_US,
        }
}
