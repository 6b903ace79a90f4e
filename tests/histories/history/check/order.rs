//! Checks the grant order across all nodes: higher priority first, then arrival order. Only fault-free periods and waiters that were
//! observed in the queue are checked.

use super::waiters::{self, Waiter};
use super::{FaultFreePeriods, Grant, HistoryIndex, Violation, describe_call};
use crate::history::record::{Op, Outcome};
use std::collections::BTreeMap;

/// How long a queue may take to regain its order after a fault has ended.
pub const FAULT_RECOVERY_US: u64 = 5_000_000;
/// A machine stall longer than this is treated as a fault.
pub const STALL_US: u64 = 250_000;
/// The longest time that a healthy node takes to notice that its claim was deleted.
const CLAIM_LOSS_DETECTION_US: u64 = 1_000_000;
/// The longest time that a healthy node takes to register a waiter's new priority upstream.
const PROMOTION_DELAY_US: u64 = 400_000;

/// Returns how many pairs of waiters could be checked.
pub fn check<'a>(
    history_index: &HistoryIndex<'a>,
    grants: &'a BTreeMap<&'a str, Vec<Grant<'a>>>,
    violations: &mut Vec<Violation>,
) -> usize {
    let fault_free = FaultFreePeriods::of(history_index, FAULT_RECOVERY_US, STALL_US);
    let mut checked_count = 0;
    for (key, grants) in grants {
        let waiters = waiters::reconstruct(history_index, key, grants);
        for first in waiters.iter().filter(|waiter| waiter.queued_since_us.is_some()) {
            // Skip calls that were sent after the first waiter had finished.
            for second in waiters.iter().filter(|second| second.call.from_us < first.until_us.max(first.replied_us)) {
                let Some(passed) = overtake_result(first, second) else { continue };
                let from = first.call.from_us.min(second.call.from_us);
                let until = second.replied_us.max(first.queued_since_us.unwrap_or(0));
                if !fault_free.covers(from, until) || was_forced_or_deleted(history_index, key, from, until) {
                    continue;
                }
                checked_count += 1;
                if passed {
                    let description = format!(
                        "{}\n    was seen waiting at {} µs and until {} µs, and passed by {}",
                        describe_call(first.call),
                        first.queued_since_us.unwrap_or(0),
                        first.until_us,
                        describe_call(second.call)
                    );
                    violations.push(Violation { rule: "passed in line", description });
                }
            }
        }
    }
    checked_count
}

/// Returns true if the key was deleted or forced in this period. A waiter with an unconfirmed claim then has no upstream registration until
/// its node notices, and others may overtake it meanwhile (see `tests/histories/README.md`).
fn was_forced_or_deleted(history_index: &HistoryIndex, key: &str, from_us: u64, until_us: u64) -> bool {
    history_index.calls.get(key).into_iter().flatten().any(|call| {
        let takes = matches!(call.op, Op::Del | Op::Force) && !matches!(call.outcome, Outcome::Int(..=0));
        takes && call.from_us < until_us && from_us < call.until_us.saturating_add(CLAIM_LOSS_DETECTION_US)
    })
}

/// Returns whether `second` was granted the key before `first`, or `None` if that is unknown or `first` was not certainly ahead.
fn overtake_result(first: &Waiter, second: &Waiter) -> Option<bool> {
    let seen_us = first.queued_since_us?;
    let granted = second.grant?;
    if first.call.id == second.call.id {
        return None;
    }
    // Scripts of other nodes may still use the old priority after the waiter's own node has confirmed the new one.
    let settled = first.final_level.filter(|(since_us, _)| since_us + PROMOTION_DELAY_US < second.decided_us);
    let settled = settled.map(|(_, level)| level).filter(|_| first.priority_levels.0 != first.priority_levels.1);
    let level = settled.unwrap_or(first.priority_levels.0);
    let highest = second.priority_levels.1;
    // `first` is ahead if it was queued earlier with at least the same priority, or has a higher one and was queued before the grant.
    let came_first = seen_us < second.call.from_us && level >= highest;
    let is_above = level > highest && seen_us < second.decided_us;
    if !came_first && !is_above {
        return None;
    }
    let by_fence = first.grant.and_then(|grant| Some(granted.fence? < grant.fence?));
    // `second` got its grant while `first` was certainly still waiting.
    let in_time = granted.granted_between_us.1 < first.until_us;
    match by_fence {
        Some(passed) => Some(passed),
        None if in_time => Some(true),
        // `first` left the queue, or the order is unknown.
        None => {
            first.grant.and_then(|grant| (grant.granted_between_us.1 < granted.granted_between_us.0).then_some(false))
        }
    }
}
