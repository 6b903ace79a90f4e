//! Liveness checks: each call gets exactly one timely reply, no waiter stays blocked on a free key, and no keys are left behind.

use super::waiters::{self, Waiter};
use super::{FaultFreePeriods, Grant, HistoryIndex, Violation, describe_call, wait_us};
use crate::history::record::{Call, Op, Outcome};
use std::collections::BTreeMap;

/// How long replies may still be late after a fault has ended.
const FAULT_RECOVERY_US: u64 = 5_000_000;
/// How long after the end of a fault a waiter must have been woken.
const WAKE_UP_US: u64 = 3_000_000;
/// A machine stall longer than this is treated as a fault.
const STALL_US: u64 = 600_000;
/// A direct read that takes this long shows that the whole machine was stalled.
const MACHINE_STALL_US: u64 = 5_000_000;
/// How late a reply may be on a busy machine.
const MAX_REPLY_DELAY_US: u64 = 2_000_000;
/// How much longer than the node timeout a hand-over may take.
const SLACK_US: u64 = 1_500_000;
/// Without faults, a call is assumed to be queued this long after it was sent, even if it was never observed in the queue.
const ENQUEUE_DELAY_US: u64 = 1_000_000;

pub fn check<'a>(
    history_index: &HistoryIndex<'a>,
    grants: &'a BTreeMap<&'a str, Vec<Grant<'a>>>,
    violations: &mut Vec<Violation>,
) {
    for stray in &history_index.unsolicited_frames {
        let description = format!("on connection {} at {} µs: {}", stray.conn, stray.at_us, stray.frame);
        violations.push(Violation { rule: "an answer too many", description });
    }
    let fault_free = FaultFreePeriods::of(history_index, FAULT_RECOVERY_US, STALL_US);
    for call in history_index.calls.values().flatten().chain(&history_index.ticks) {
        if call.outcome == Outcome::Missing && was_machine_stalled(history_index, call) {
            continue;
        }
        if call.outcome == Outcome::Missing {
            violations.push(Violation { rule: "no answer", description: describe_call(call) });
        } else if is_late(call, &fault_free) {
            violations.push(Violation { rule: "a late answer", description: describe_call(call) });
        }
        if is_unexplained_error(call, &fault_free) {
            violations.push(Violation { rule: "an error out of nowhere", description: describe_call(call) });
        }
    }
    for key in grants.keys() {
        check_stuck_waiters(history_index, key, grants, violations);
    }
    if let Some(end) = history_index.end {
        for (what, names) in [("keys", &end.left), ("waiters", &end.waited_for)] {
            if !names.is_empty() {
                violations.push(Violation { rule: "something is left", description: format!("{what}: {names:?}") });
            }
        }
    }
}

/// Returns true if the machine was stalled while `call` was pending, as shown by slow direct reads of the server.
fn was_machine_stalled(history_index: &HistoryIndex, call: &Call) -> bool {
    history_index
        .observed_values
        .values()
        .flatten()
        .any(|held| held.gap_us > MACHINE_STALL_US && held.first_us.0 < call.until_us && call.from_us < held.last_us.1)
}

fn is_late(call: &Call, fault_free: &FaultFreePeriods) -> bool {
    let lasts_us = call.until_us - call.from_us;
    lasts_us > wait_us(&call.op) + MAX_REPLY_DELAY_US
        && fault_free.covers_for_node(call.node, call.from_us, call.until_us)
}

/// Returns true if `call` failed although no fault was active. `FENCED`, `DEADLOCK` and a timeout of a busy peer node are expected errors.
fn is_unexplained_error(call: &Call, fault_free: &FaultFreePeriods) -> bool {
    const EXPECTED_ERRORS: [&str; 3] = ["FENCED", "DEADLOCK", "did not answer in time"];
    let Outcome::Error(error) = &call.outcome else { return false };
    // With `wait_replicas`, a short lease can end, or another call can free the lock, before the replicas have confirmed it.
    if error.contains("no longer has this grant") {
        return false;
    }
    // A quorum grants nothing if the call has taken its whole lease, less 1 % and 2 ms.
    if let Op::Acquire { ttl_ms, .. } | Op::AcquireAll { ttl_ms, .. } | Op::SetNx { ttl_ms, .. } = call.op
        && error.contains("ran out before a majority")
        && call.until_us - call.from_us + 4000 >= ttl_ms * 990
    {
        return false;
    }
    !EXPECTED_ERRORS.iter().any(|no_fault| error.contains(no_fault)) && fault_free.covers(call.from_us, call.until_us)
}

/// Returns the intervals in which direct reads showed `key` to be free.
fn free_intervals(history_index: &HistoryIndex, key: &str) -> Vec<(u64, u64)> {
    let free = history_index.observed_values.get(key).into_iter().flatten().filter(|held| held.value.is_none());
    free.map(|held| (held.first_us.1, held.last_us.0)).filter(|(from, until)| from < until).collect()
}

/// Reports a waiter that stayed blocked on a free key. Faults of other nodes are no excuse, because the node timeout covers them.
fn check_stuck_waiters<'a>(
    history_index: &HistoryIndex<'a>,
    key: &str,
    grants: &'a BTreeMap<&'a str, Vec<Grant<'a>>>,
    violations: &mut Vec<Violation>,
) {
    let limit_us = history_index.setup.node_timeout_ms * 1000 + SLACK_US;
    let is_long = |(from, until): &(u64, u64)| until.saturating_sub(*from) > limit_us;
    let mut free_of_key = free_intervals(history_index, key);
    free_of_key.retain(is_long);
    if free_of_key.is_empty() {
        return;
    }
    let fault_free = FaultFreePeriods::of(history_index, WAKE_UP_US, STALL_US);
    // Also count holds that were too short for the direct reads to observe.
    let was_held = |key: &str, from: u64, until: u64| {
        grants
            .get(key)
            .into_iter()
            .flatten()
            .any(|grant| grant.granted_between_us.0 < until && from < grant.granted_between_us.1)
    };
    let waiters = waiters::reconstruct(history_index, key, &grants[key]);
    for waiter in waiters.iter().filter(|waiter| wait_us(&waiter.call.op) > 0) {
        let waits_from = waiter.queued_since_us.unwrap_or(u64::MAX).min(waiter.call.from_us + ENQUEUE_DELAY_US);
        let others = other_keys(waiter, key);
        let mut free_of_all = free_of_key.clone();
        // A multi-key call can only be granted while all its keys are free.
        for other in &others {
            let free_too = free_intervals(history_index, other);
            let both =
                |span: &(u64, u64)| free_too.iter().map(|other| (span.0.max(other.0), span.1.min(other.1))).collect();
            free_of_all =
                free_of_all.iter().flat_map(|span| -> Vec<(u64, u64)> { both(span) }).filter(is_long).collect();
        }
        let is_stuck = |(free_from, free_until): &&(u64, u64)| {
            let from = waits_from.max(*free_from);
            let until = waiter.until_us.min(*free_until);
            let (from, until) = fault_free.longest_for_node(waiter.call.node, from, until);
            let keys = || others.iter().copied().chain([key]);
            is_long(&(from, until)) && !keys().any(|key| was_held(key, from, until))
        };
        if let Some((free_from, free_until)) = free_of_all.iter().find(is_stuck) {
            let description =
                format!("'{key}' was free from {free_from} to {free_until} µs before {}", describe_call(waiter.call));
            violations.push(Violation { rule: "a sleeper before a free key", description });
            return;
        }
    }
}

/// Returns the other keys of a multi-key call.
fn other_keys<'a>(waiter: &Waiter<'a>, key: &str) -> Vec<&'a str> {
    match &waiter.call.op {
        Op::AcquireAll { keys, .. } => keys.iter().map(String::as_str).filter(|other| *other != key).collect(),
        _ => Vec::new(),
    }
}
