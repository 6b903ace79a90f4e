//! Checks that fences increase with every change of holder and are never issued to two holders.

use super::{HistoryIndex, Violation, describe_call, fence_of};
use crate::history::record::{Call, Op, Outcome};
use std::collections::{BTreeMap, HashMap};

/// Returns the key and the owner that the call's fence was issued for.
fn key_and_holder(call: &Call) -> (&str, &str) {
    match &call.op {
        Op::Transfer { to, .. } => (&call.key, to),
        _ => (&call.key, &call.owner),
    }
}

pub fn check(history_index: &HistoryIndex, violations: &mut Vec<Violation>) {
    let mut by_counter: BTreeMap<&str, Vec<(&Call, i64)>> = BTreeMap::new();
    for call in history_index.calls.values().flatten().chain(&history_index.ticks) {
        let grants = by_counter.entry(history_index.setup.topology.counter_of(&call.key)).or_default();
        grants.extend(fence_of(call).map(|fence| (*call, fence)));
    }
    by_counter.into_values().for_each(|grants| check_counter(history_index, grants, violations));
    check_reuse_after_release(history_index, violations);
}

fn check_counter(history_index: &HistoryIndex, mut grants: Vec<(&Call, i64)>, violations: &mut Vec<Violation>) {
    let mut owners: HashMap<i64, &Call> = HashMap::new();
    for (call, fence) in &grants {
        if *fence <= 0 {
            violations.push(Violation { rule: "a fence is positive", description: describe_call(call) });
        }
        let first = owners.entry(*fence).or_insert(call);
        if key_and_holder(first) != key_and_holder(call) {
            let description = format!("{}\n    and {}", describe_call(first), describe_call(call));
            violations.push(Violation { rule: "one fence for two", description });
        }
    }
    // Visit the grants in request order, tracking the highest fence that had been returned before each request.
    grants.sort_by_key(|(call, _)| call.from_us);
    let mut by_end = grants.clone();
    by_end.sort_by_key(|(call, _)| call.until_us);
    let mut earlier_grants = by_end.into_iter().peekable();
    let mut highest = None::<(&Call, i64)>;
    for (call, fence) in &grants {
        while let Some(before) = earlier_grants.next_if(|(before, _)| before.until_us < call.from_us) {
            highest = highest.filter(|(_, fence)| *fence >= before.1).or(Some(before));
        }
        // A holder that acquires again keeps its older fence.
        if let Some((before, higher)) = highest
            && higher > *fence
            && !is_repeat(history_index, call, *fence)
        {
            let description = format!("{}\n    came before {}", describe_call(before), describe_call(call));
            violations.push(Violation { rule: "a fence did not grow", description });
        }
    }
}

/// Returns true if the owner may already have held this fence: an earlier call of that owner returned it, or returned no fence.
fn is_repeat(history_index: &HistoryIndex, call: &Call, fence: i64) -> bool {
    let calls = history_index.calls.get(call.key.as_str()).map_or(&[][..], Vec::as_slice);
    calls.iter().take_while(|earlier| earlier.from_us < call.until_us).any(|earlier| {
        let is_same_owner = earlier.id != call.id && key_and_holder(earlier) == key_and_holder(call);
        let asks = matches!(earlier.op, Op::Acquire { .. } | Op::AcquireAll { .. });
        is_same_owner && fence_of(earlier).map_or(asks, |reported| reported == fence)
    })
}

/// Reports a fence that is returned again after it was released.
fn check_reuse_after_release(history_index: &HistoryIndex, violations: &mut Vec<Violation>) {
    for calls in history_index.calls.values() {
        for release in calls {
            let Op::Release { fence: Some(fence) } = release.op else { continue };
            if release.outcome != Outcome::Int(1) || history_index.losses.may_undo(release) {
                continue;
            }
            let again = calls.iter().find(|call| fence_of(call) == Some(fence) && call.from_us > release.until_us);
            if let Some(again) = again {
                let description = format!("{}\n    and then {}", describe_call(release), describe_call(again));
                violations.push(Violation { rule: "a released fence is told again", description });
            }
        }
    }
}
