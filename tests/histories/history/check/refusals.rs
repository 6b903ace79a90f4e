//! Checks refusals: a holder is never rejected and a stale holder never accepted, multi-key grants are atomic, deadlock victims are part of
//! a cycle, and a queued waiter can be found.

use super::grants::Grant;
use super::waiters;
use super::{FaultFreePeriods, HistoryIndex, Violation, describe_call};
use crate::history::losses::MAX_LEASE_US;
use crate::history::record::{Call, Op, Outcome};
use crate::history::workload::is_fenced;
use std::collections::BTreeMap;

/// How long nodes may still consider one another dead after a fault has ended.
const FAULT_RECOVERY_US: u64 = 5_000_000;
/// A machine stall longer than this is treated as a fault.
const STALL_US: u64 = 150_000;

pub fn check<'a>(
    history_index: &HistoryIndex<'a>,
    grants: &'a BTreeMap<&'a str, Vec<Grant<'a>>>,
    violations: &mut Vec<Violation>,
) {
    let fault_free = FaultFreePeriods::of(history_index, FAULT_RECOVERY_US, STALL_US);
    for (key, grants) in grants {
        let calls = history_index.calls.get(key).map_or(&[][..], Vec::as_slice);
        for call in calls {
            if let Some(grant) = grants.iter().find(|grant| is_holder_rejected(history_index, calls, grant, call)) {
                let description = format!(
                    "{}\n    held it until {} µs: {}",
                    describe_call(call),
                    grant.held_until_us,
                    describe_call(grant.calls[0])
                );
                violations.push(Violation { rule: "a holder was turned away", description });
            }
            if let Some(why) = stale_guard_reason(history_index, calls, grants, call) {
                let description = format!("{}\n    but {why}", describe_call(call));
                violations.push(Violation { rule: "a guard let one of the past through", description });
            }
        }
        check_missing_waiters(history_index, &fault_free, key, grants, violations);
    }
    check_multi_key_calls(history_index, grants, violations);
    check_deadlock_victims(history_index, violations);
}

/// Returns true if the grant was held throughout `call`, ignoring the effect of the call itself.
fn is_held_throughout(history_index: &HistoryIndex, calls: &[&Call], grant: &Grant, call: &Call) -> bool {
    grant.granted_between_us.1 < call.from_us && call.until_us < grant.held_until_ignoring(history_index, calls, call)
}

/// Returns true if `call` was rejected although its owner certainly held `grant`.
fn is_holder_rejected(history_index: &HistoryIndex, calls: &[&Call], grant: &Grant, call: &Call) -> bool {
    let is_under = |fence: &Option<i64>| grant.fence.is_some() && (fence.is_none() || *fence == grant.fence);
    let is_none = match (&call.op, &call.outcome) {
        (Op::Release { fence } | Op::Extend { fence, .. }, Outcome::Int(..=0))
        | (Op::Transfer { fence, .. }, Outcome::Nil) => is_under(fence),
        (Op::CompareAndDelete, Outcome::Int(0)) => grant.fence.is_none(),
        (Op::Guard { fence, .. }, outcome) => is_fenced(outcome) && Some(*fence) == grant.fence,
        _ => false,
    };
    is_none
        && (call.owner == grant.owner || matches!(call.op, Op::Guard { .. }))
        && is_held_throughout(history_index, calls, grant, call)
}

/// Returns the reason why a `LOCK.GUARD` that ran should have been refused, if there is one.
fn stale_guard_reason(history_index: &HistoryIndex, calls: &[&Call], grants: &[Grant], call: &Call) -> Option<String> {
    let Op::Guard { fence, .. } = call.op else { return None };
    if !matches!(call.outcome, Outcome::Int(_) | Outcome::Ok | Outcome::Nil) {
        return None;
    }
    // If a failover undid the end of the hold, its fence may be valid again.
    let may_be_restored = calls.iter().any(|other| {
        let is_near = other.from_us < call.until_us && call.from_us < other.until_us + MAX_LEASE_US;
        is_near && history_index.losses.may_undo(other)
    });
    let was_past = |grant: &&Grant| {
        let is_anothers = grant.fence != Some(fence) && grant.granted_between_us.1 < call.from_us;
        let is_older = grant.fence.is_some_and(|other| other > fence) && !may_be_restored;
        is_anothers && (is_older || call.until_us < grant.held_until_us)
    };
    if let Some(grant) = grants.iter().find(was_past) {
        return Some(format!("it was another's: {}", describe_call(grant.calls[0])));
    }
    let was_released = |release: &&&Call| {
        release.op == Op::Release { fence: Some(fence) }
            && release.outcome == Outcome::Int(1)
            && release.until_us < call.from_us
            && !history_index.losses.may_undo(release)
    };
    calls.iter().find(was_released).map(|release| format!("it had been released: {}", describe_call(release)))
}

/// Reports a `LOCK.PROMOTE` that did not find a waiter that was certainly queued.
fn check_missing_waiters<'a>(
    history_index: &HistoryIndex<'a>,
    fault_free: &FaultFreePeriods,
    key: &str,
    grants: &'a [Grant<'a>],
    violations: &mut Vec<Violation>,
) {
    let calls = history_index.calls.get(key).map_or(&[][..], Vec::as_slice);
    let is_nil = |call: &&&Call| matches!((&call.op, &call.outcome), (Op::Promote { .. }, Outcome::Nil));
    let mut nil = calls.iter().filter(is_nil).peekable();
    if nil.peek().is_none() {
        return;
    }
    let waiters = waiters::reconstruct(history_index, key, grants);
    for call in nil.filter(|call| fault_free.covers(call.from_us, call.until_us)) {
        let waits = |waiter: &&waiters::Waiter| {
            waiter.call.owner == call.owner
                && waiter.queued_since_us.is_some_and(|seen_us| seen_us < call.from_us)
                && call.until_us < waiter.until_us
        };
        if let Some(waiter) = waiters.iter().find(waits) {
            let description = format!("{}\n    of {}", describe_call(call), describe_call(waiter.call));
            violations.push(Violation { rule: "a waiter was not found", description });
        }
    }
}

/// Checks that multi-key grants are atomic, and that `LOCK.RELEASEALL` releases every key that the owner certainly holds.
fn check_multi_key_calls(
    history_index: &HistoryIndex,
    grants: &BTreeMap<&str, Vec<Grant>>,
    violations: &mut Vec<Violation>,
) {
    let mut by_id: BTreeMap<u64, Vec<&Call>> = BTreeMap::new();
    let of_several = |call: &&Call| matches!(call.op, Op::AcquireAll { .. } | Op::ReleaseAll { .. });
    for call in history_index.calls.values().flatten().copied().filter(of_several) {
        by_id.entry(call.id).or_default().push(call);
    }
    for parts in by_id.values() {
        let description = || parts.iter().map(|part| describe_call(part)).collect::<Vec<_>>().join("\n    and ");
        if matches!(parts[0].op, Op::AcquireAll { .. }) {
            let granted = parts.iter().filter(|part| matches!(part.outcome, Outcome::Int(_))).count();
            if granted != 0 && granted != parts.len() {
                violations.push(Violation { rule: "half a set was granted", description: description() });
            }
            continue;
        }
        let holds = |part: &&&Call| {
            let calls = history_index.calls.get(part.key.as_str()).map_or(&[][..], Vec::as_slice);
            let grants = grants.get(part.key.as_str()).map_or(&[][..], Vec::as_slice);
            let is_same_owner = |grant: &&Grant| grant.owner == part.owner && grant.fence.is_some();
            grants.iter().filter(is_same_owner).any(|grant| is_held_throughout(history_index, calls, grant, part))
        };
        let least = parts.iter().filter(holds).count() as i64;
        if matches!(parts[0].outcome, Outcome::Int(released) if released < least || released > parts.len() as i64) {
            let description = format!("{}\n    {least} were certainly held", description());
            violations.push(Violation { rule: "a holder was turned away", description });
        }
    }
}

/// Reports deadlock victims that cannot have been in a cycle, because neither their owner nor their connection held a lock.
fn check_deadlock_victims(history_index: &HistoryIndex, violations: &mut Vec<Violation>) {
    let all = || history_index.calls.values().flatten().copied();
    let is_victim = |call: &&Call| matches!(&call.outcome, Outcome::Error(error) if error.contains("DEADLOCK"));
    for victim in all().filter(is_victim) {
        let may_hold = |call: &&Call| {
            let taker = match &call.op {
                Op::Acquire { .. } | Op::AcquireAll { .. } | Op::SetNx { .. } => &call.owner,
                Op::Transfer { to, .. } => to,
                _ => return false,
            };
            let is_same_owner = *taker == victim.owner || call.conn == victim.conn;
            is_same_owner
                && call.id != victim.id
                && call.from_us < victim.until_us
                && call.outcome != Outcome::Nil
                && !was_released_by(history_index, call, taker, victim.from_us)
        };
        if !all().any(|call| may_hold(&call)) {
            violations.push(Violation { rule: "a victim without a cycle", description: describe_call(victim) });
        }
    }
}

/// Returns true if the lock that `taken` may have acquired was certainly released before `by_us`.
fn was_released_by(history_index: &HistoryIndex, taken: &Call, taker: &str, by_us: u64) -> bool {
    history_index.calls.get(taken.key.as_str()).into_iter().flatten().any(|call| {
        let ends = matches!(call.op, Op::Release { .. } | Op::CompareAndDelete);
        ends && call.owner == taker
            && call.outcome == Outcome::Int(1)
            && call.from_us > taken.until_us
            && call.until_us < by_us
            && !history_index.losses.may_undo(call)
    })
}
