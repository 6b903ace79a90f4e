//! Checks the grant order across all nodes: higher priority first, then arrival order. Only fault-free periods and waiters that were
//! observed in the queue are checked.

use super::waiters::{self, Waiter};
use super::{Calm, Grant, Tale, Violation, told};
use crate::history::record::{Op, Outcome, Topology};
use std::collections::BTreeMap;

/// How long a queue may take to regain its order after a fault has ended.
const FELT_US: u64 = 5_000_000;
/// A machine stall longer than this is treated as a fault.
const STALL_US: u64 = 250_000;
/// The longest time that a healthy node takes to notice that its claim was deleted.
const TAKEN_FELT_US: u64 = 1_000_000;
/// The longest time that a healthy node takes to register a waiter's new priority upstream.
const PROMOTED_FELT_US: u64 = 400_000;

/// Returns how many pairs of waiters could be checked.
pub fn check<'a>(tale: &Tale<'a>, grants: &'a BTreeMap<&'a str, Vec<Grant<'a>>>, found: &mut Vec<Violation>) -> usize {
    let calm = Calm::of(tale, FELT_US, STALL_US);
    let mut judged = 0;
    for (key, grants) in grants {
        let waiters = waiters::all(tale, key, grants);
        for first in waiters.iter().filter(|waiter| waiter.seen_us.is_some()) {
            // Skip calls that were sent after the first waiter had finished.
            for second in waiters.iter().filter(|second| second.call.from_us < first.until_us.max(first.told_us)) {
                // A quorum promises order within one node only.
                if tale.setup.topology == Topology::Quorum && first.call.node != second.call.node {
                    continue;
                }
                let Some(passed) = was_passed(first, second) else { continue };
                let (from, until) =
                    (first.call.from_us.min(second.call.from_us), second.told_us.max(first.seen_us.unwrap_or(0)));
                if !calm.holds(from, until) || was_taken_away(tale, key, from, until) {
                    continue;
                }
                judged += 1;
                if passed {
                    let story = format!(
                        "{}\n    was seen waiting at {} µs and until {} µs, and passed by {}",
                        told(first.call),
                        first.seen_us.unwrap_or(0),
                        first.until_us,
                        told(second.call)
                    );
                    found.push(Violation { rule: "passed in line", story });
                }
            }
        }
    }
    judged
}

/// Returns true if the key was deleted or forced in this period. A waiter with an unconfirmed claim then has no upstream registration until
/// its node notices, and others may overtake it meanwhile (see `docs/testing/histories.md`).
fn was_taken_away(tale: &Tale, key: &str, from_us: u64, until_us: u64) -> bool {
    tale.calls.get(key).into_iter().flatten().any(|call| {
        let takes = matches!(call.op, Op::Del | Op::Force) && !matches!(call.outcome, Outcome::Int(..=0));
        takes && call.from_us < until_us && from_us < call.until_us.saturating_add(TAKEN_FELT_US)
    })
}

/// Returns whether `second` was granted the key before `first`, or `None` if that is unknown or `first` was not certainly ahead.
fn was_passed(first: &Waiter, second: &Waiter) -> Option<bool> {
    let seen_us = first.seen_us?;
    let granted = second.grant?;
    if first.call.id == second.call.id {
        return None;
    }
    // Scripts of other nodes may still use the old priority after the waiter's own node has confirmed the new one.
    let settled = first.settled.filter(|(since_us, _)| since_us + PROMOTED_FELT_US < second.decided_us);
    let settled = settled.map(|(_, level)| level).filter(|_| first.levels.0 != first.levels.1);
    let (level, highest) = (settled.unwrap_or(first.levels.0), second.levels.1);
    // `first` is ahead if it was queued earlier with at least the same priority, or has a higher one and was queued before the grant.
    let came_first = seen_us < second.call.from_us && level >= highest;
    let is_above = level > highest && seen_us < second.decided_us;
    if !came_first && !is_above {
        return None;
    }
    let by_fence = first.grant.and_then(|grant| Some(granted.fence? < grant.fence?));
    // `second` got its grant while `first` was certainly still waiting.
    let in_time = granted.since_us.1 < first.until_us;
    match by_fence {
        Some(passed) => Some(passed),
        None if in_time => Some(true),
        // `first` left the queue, or the order is unknown.
        None => first.grant.and_then(|grant| (grant.since_us.1 < granted.since_us.0).then_some(false)),
    }
}
