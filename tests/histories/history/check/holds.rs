//! Checks mutual exclusion: a key has at most one live lease, and its stored value names that holder.

use super::{FaultFreePeriods, Grant, HistoryIndex, Violation, describe_call};
use crate::history::record::{Call, Held, Op, Outcome, Topology};
use std::collections::{BTreeMap, HashSet};

/// No call waits or holds for longer than this, so grants that are further apart cannot overlap.
const MAX_OVERLAP_US: u64 = 30_000_000;
/// How long a grant may still be delayed after a fault has ended.
const FAULT_RECOVERY_US: u64 = 5_000_000;
/// A machine stall longer than this is treated as a fault.
const STALL_US: u64 = 600_000;
/// A grant that reached no client must be undone within this time, even on a busy machine.
const ORPHAN_TIMEOUT_US: u64 = 3_000_000;
/// How long a node may take to notice that a client has disconnected.
const DISCONNECT_DETECTION_US: u64 = 500_000;

pub fn check(history_index: &HistoryIndex, grants: &BTreeMap<&str, Vec<Grant>>, violations: &mut Vec<Violation>) {
    for (key, grants) in grants {
        check_overlaps(grants, violations);
        let held = history_index.observed_values.get(key).map_or(&[][..], Vec::as_slice);
        check_stored_values(history_index, grants, held, violations);
        // The masters of a quorum are read one after the other, and one that restarts can have a released lock.
        if history_index.setup.topology != Topology::Quorum {
            check_released_locks(history_index, grants, held, violations);
        }
    }
    check_orphaned_grants(history_index, grants, violations);
}

/// Returns true if `after` was certainly granted later than `before`.
fn is_after(after: &Grant, before: &Grant) -> bool {
    let by_fence = matches!((after.fence, before.fence), (Some(after), Some(before)) if after > before);
    by_fence || before.granted_between_us.1 < after.granted_between_us.0
}

/// Returns true if `next` was granted while `holder` certainly held the lock, assuming that `next` came second.
fn overlaps(holder: &Grant, next: &Grant) -> bool {
    next.granted_between_us.1 < holder.held_until_us
}

fn check_overlaps(grants: &[Grant], violations: &mut Vec<Violation>) {
    for (at, one) in grants.iter().enumerate() {
        // The grants are sorted by their latest possible time.
        let near = grants[at + 1..]
            .iter()
            .take_while(|other| other.granted_between_us.1 < one.granted_between_us.1 + MAX_OVERLAP_US);
        for other in near {
            let one_first_is_wrong = is_after(one, other) || overlaps(one, other);
            let other_first_is_wrong = is_after(other, one) || overlaps(other, one);
            // The fence check already reports a contradiction between fence order and time order.
            let contradict = is_after(one, other) && is_after(other, one);
            if one_first_is_wrong && other_first_is_wrong && !contradict {
                let description = format!("{}\n    and {}", describe_grant(one), describe_grant(other));
                violations.push(Violation { rule: "two holders", description });
            }
        }
    }
}

fn describe_grant(grant: &Grant) -> String {
    let ms = |us: u64| us as f64 / 1000.0;
    format!(
        "'{}' granted between {:.1} and {:.1} ms, held until {:.1} at least: {}",
        grant.owner,
        ms(grant.granted_between_us.0),
        ms(grant.granted_between_us.1),
        ms(grant.held_until_us),
        describe_call(grant.calls[0])
    )
}

/// A parsed lock value.
#[derive(Debug, PartialEq)]
pub enum LockValue<'a> {
    Lock { owner: &'a str, fence: i64, is_claim: bool },
    Plain(&'a str),
}

pub fn parse_value(value: &str) -> LockValue<'_> {
    let fields: Vec<&str> = value.splitn(6, '\x1f').collect();
    match fields.as_slice() {
        [owner, fence, _, _, call, _] => {
            LockValue::Lock { owner, fence: fence.parse().unwrap_or(0), is_claim: call.ends_with('?') }
        }
        _ => LockValue::Plain(value),
    }
}

fn check_stored_values(
    history_index: &HistoryIndex,
    grants: &[Grant],
    held: &[&Held],
    violations: &mut Vec<Violation>,
) {
    for grant in grants {
        let from = grant.granted_between_us.1;
        let until = grant.held_until_us;
        if from >= until {
            continue;
        }
        let told_us = grant.calls.iter().map(|call| call.until_us).min().unwrap_or(0);
        let is_same_owner = |held: &Held| match held.value.as_deref().map(parse_value) {
            // Until the owner gets its reply, the value may still be a claim.
            Some(LockValue::Lock { fence, is_claim, .. }) => {
                Some(fence) == grant.fence && (!is_claim || held.last_us.0 < told_us)
            }
            Some(LockValue::Plain(value)) => grant.fence.is_none() && value == grant.owner,
            None => false,
        };
        let seen_then = |held: &&&Held| {
            let is_settled = |read_us| !history_index.losses.is_recovering(&held.key, read_us);
            let within = |read_us @ (before, after): (u64, u64)| from < before && after < until && is_settled(read_us);
            let spans = held.first_us.0 <= from && until <= held.last_us.1 && until - from > 2 * held.gap_us;
            within(held.first_us) || within(held.last_us) || spans && is_settled((from, until))
        };
        if let Some(other) = held.iter().filter(seen_then).find(|held| !is_same_owner(held)) {
            let description = format!(
                "{}\n    but from {} to {} µs the key held {:?}",
                describe_grant(grant),
                other.first_us.0,
                other.last_us.1,
                other.value
            );
            violations.push(Violation { rule: "the key is not the holder's", description });
        }
    }
}

/// Reports a hold that the server has although its release was acknowledged.
fn check_released_locks(
    history_index: &HistoryIndex,
    grants: &[Grant],
    held: &[&Held],
    violations: &mut Vec<Violation>,
) {
    for held in held {
        let Some(value) = held.value.as_deref().map(parse_value) else { continue };
        let is_stored = |grant: &&Grant| match value {
            LockValue::Lock { fence, .. } => grant.fence == Some(fence),
            LockValue::Plain(value) => grant.fence.is_none() && grant.owner == value,
        };
        let Some(grant) = grants.iter().rfind(is_stored) else { continue };
        let ends_it = |call: &&&Call| {
            let is_release = match call.op {
                Op::Release { fence } => grant.fence.is_some() && (fence.is_none() || fence == grant.fence),
                _ => call.op == Op::CompareAndDelete && grant.fence.is_none(),
            };
            is_release
                && (call.owner.as_str(), &call.outcome) == (grant.owner, &Outcome::Int(1))
                && grant.granted_between_us.1 < call.from_us
                && call.until_us < held.last_us.0
        };
        if let Some(release) = history_index.calls[held.key.as_str()].iter().find(ends_it)
            && !history_index.losses.may_undo(release)
            && !history_index.losses.may_keep_short_value(release)
            && !history_index.losses.is_recovering(&held.key, held.last_us)
        {
            let description =
                format!("{}\n    but at {} µs the key held {:?}", describe_call(release), held.last_us.0, held.value);
            violations.push(Violation { rule: "a released lock came back", description });
        }
    }
}

/// Reports a lock that no client received and that stayed held long after all of its owner's calls had ended.
fn check_orphaned_grants(
    history_index: &HistoryIndex,
    grants: &BTreeMap<&str, Vec<Grant>>,
    violations: &mut Vec<Violation>,
) {
    let fault_free = FaultFreePeriods::of(history_index, FAULT_RECOVERY_US, STALL_US);
    for (key, held) in &history_index.observed_values {
        let fences: HashSet<i64> = grants.get(key).into_iter().flatten().filter_map(|grant| grant.fence).collect();
        let calls = history_index.calls.get(key).map_or(&[][..], Vec::as_slice);
        for held in held {
            let Some(LockValue::Lock { owner, fence, is_claim: false }) = held.value.as_deref().map(parse_value) else {
                continue;
            };
            let given_after = held.first_us.0.saturating_sub(held.gap_us);
            let asked = |call: &&&Call| match &call.op {
                Op::Acquire { .. } | Op::AcquireAll { .. } => call.owner == owner,
                Op::Transfer { to, .. } => to == owner,
                _ => false,
            };
            let asked: Vec<&Call> = calls.iter().filter(asked).copied().collect();
            // An owner whose call was refused must not hold the lock. One that disconnected may, unless the grant came well after the
            // disconnect.
            let refused_us = asked.iter().map(|call| call.until_us).max().unwrap_or(0);
            let lasts_us = held.last_us.0.saturating_sub(held.first_us.1.max(refused_us));
            if fences.contains(&fence)
                || lasts_us < ORPHAN_TIMEOUT_US
                || !fault_free.covers(given_after, held.last_us.1)
            {
                continue;
            }
            let had_gone = |call: &&Call| match call.outcome {
                Outcome::Nil | Outcome::Int(_) => true,
                Outcome::Unknown if matches!(call.op, Op::Acquire { .. } | Op::AcquireAll { .. }) => history_index
                    .closed_us(call.conn)
                    .is_some_and(|closed| closed + DISCONNECT_DETECTION_US < given_after),
                // The call's outcome is unknown.
                _ => false,
            };
            if asked.iter().all(had_gone) {
                let description = format!(
                    "'{key}' was held by '{owner}' under {fence} from {} to {} µs, and nobody had been told",
                    held.first_us.0, held.last_us.1
                );
                violations.push(Violation { rule: "given to the gone", description });
            }
        }
    }
}
