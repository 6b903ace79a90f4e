//! Reconstructs the grants of a history, each with a lower bound on how long it was held.

use super::{HistoryIndex, TICK_KEY_PREFIX, fence_of};
use crate::history::record::{Call, Op, Outcome, Renewal};
use std::collections::BTreeMap;

/// Returns the tolerance for a lease's end, because the server rounds to milliseconds and clocks drift.
pub fn margin_us(ttl_ms: u64) -> u64 {
    5_000 + ttl_ms
}

/// A change of holder that was reported to a client.
pub struct Grant<'a> {
    pub owner: &'a str,
    /// `None` for a `SET NX` lock, whose value is the owner.
    pub fence: Option<i64>,
    /// The calls that returned this grant, in the order in which they were sent.
    pub calls: Vec<&'a Call>,
    /// The earliest and the latest possible time of the grant.
    pub granted_between_us: (u64, u64),
    /// The earliest end of the lease, or the first moment at which the server may have lost the grant.
    pub lease_end_us: u64,
    /// The owner certainly held the lock until this time.
    pub held_until_us: u64,
}

impl Grant<'_> {
    /// Returns until when the lock was certainly held, ignoring the effect of `call`.
    pub fn held_until_ignoring(&self, history_index: &HistoryIndex, calls: &[&Call], call: &Call) -> u64 {
        self.lease_end_us.min(earliest_release_us(history_index, calls, self, Some(call.id)))
    }
}

/// The provisional lease of a key that a multi-key call holds while it acquires its other keys.
const PROVISIONAL_LEASE_MS: u64 = 2000;

/// Returns the grants of each key, sorted by their latest possible time.
pub fn reconstruct<'a>(history_index: &HistoryIndex<'a>) -> BTreeMap<&'a str, Vec<Grant<'a>>> {
    history_index
        .calls
        .iter()
        .map(|(key, calls)| (*key, grants_of_key(history_index, &FenceClock::of(history_index, key), key, calls)))
        .collect()
}

/// Maps fences to times, using the tick locks (see [`TICK`]).
struct FenceClock {
    /// Each tick's fence, request time and reply time, sorted by fence.
    ticks: Vec<(i64, u64, u64)>,
}

impl FenceClock {
    /// Uses only the ticks that share a fence counter with `key`.
    fn of(history_index: &HistoryIndex, key: &str) -> Self {
        let topology = history_index.setup.topology;
        let shares_counter = |call: &&&Call| topology.counter_of(&call.key) == topology.counter_of(key);
        let tick = |call: &&Call| fence_of(call).map(|fence| (fence, call.from_us, call.until_us));
        let mut ticks: Vec<_> = history_index.ticks.iter().filter(shares_counter).filter_map(tick).collect();
        ticks.sort_unstable();
        FenceClock { ticks }
    }

    /// Returns the earliest and the latest time at which `fence` can have been issued.
    fn bounds(&self, fence: i64) -> (u64, u64) {
        let at = self.ticks.partition_point(|(tick, ..)| *tick < fence);
        // The nearest ticks almost always give the tightest bounds, but checking a few more is cheap.
        let after = self.ticks[..at].iter().rev().take(16).map(|(_, from, _)| *from).max().unwrap_or(0);
        let before = self.ticks[at..].iter().take(16).map(|(_, _, until)| *until).min().unwrap_or(u64::MAX);
        (after, before)
    }
}

fn grants_of_key<'a>(
    history_index: &HistoryIndex<'a>,
    clock: &FenceClock,
    key: &'a str,
    calls: &[&'a Call],
) -> Vec<Grant<'a>> {
    assert!(!key.starts_with(TICK_KEY_PREFIX));
    let mut fenced: BTreeMap<i64, Vec<&'a Call>> = BTreeMap::new();
    let mut grants = Vec::new();
    for &call in calls {
        match (&call.op, &call.outcome) {
            (Op::SetNx { .. }, Outcome::Ok) => grants.push(set_nx_grant(history_index, calls, call)),
            _ => {
                if let Some(fence) = fence_of(call) {
                    fenced.entry(fence).or_default().push(call);
                }
            }
        }
    }
    grants
        .extend(fenced.into_iter().map(|(fence, reported)| fenced_grant(history_index, clock, calls, fence, reported)));
    grants.sort_by_key(|grant| grant.granted_between_us.1);
    grants
}

/// Returns the owner that holds the lock if this call succeeds.
fn new_holder(call: &Call) -> &str {
    match &call.op {
        Op::Transfer { to, .. } => to,
        _ => &call.owner,
    }
}

fn set_nx_grant<'a>(history_index: &HistoryIndex<'a>, calls: &[&'a Call], call: &'a Call) -> Grant<'a> {
    let Op::SetNx { ttl_ms, .. } = call.op else { unreachable!("a SET NX") };
    let since_us = (call.from_us, call.until_us);
    let lease_us = since_us.0 + ttl_ms * 1000 - margin_us(ttl_ms).min(ttl_ms * 1000);
    let lease_us = lease_us.min(history_index.losses.grant_survives_until(call, since_us));
    let mut grant = Grant {
        owner: &call.owner,
        fence: None,
        calls: vec![call],
        granted_between_us: since_us,
        lease_end_us: lease_us,
        held_until_us: 0,
    };
    grant.lease_end_us = lease_us.min(earliest_conflict_us(history_index, calls, &grant));
    grant.held_until_us = earliest_release_us(history_index, calls, &grant, None).min(grant.lease_end_us);
    grant
}

fn fenced_grant<'a>(
    history_index: &HistoryIndex<'a>,
    clock: &FenceClock,
    calls: &[&'a Call],
    fence: i64,
    granted_calls: Vec<&'a Call>,
) -> Grant<'a> {
    let owner = new_holder(granted_calls[0]);
    let (after, before) = clock.bounds(fence);
    let first_told = granted_calls.iter().map(|call| call.until_us).min().unwrap_or(0);
    // The grant may have been made to an earlier call of the same owner that never received it.
    let is_same_owner = |call: &&&Call| {
        matches!(call.op, Op::Acquire { .. } | Op::AcquireAll { .. })
            && call.owner == owner
            && fence_of(call).is_none_or(|other| other == fence)
    };
    let asked = calls.iter().filter(is_same_owner).chain(&granted_calls).map(|call| call.from_us).min().unwrap_or(0);
    let since_us = (asked.max(after), first_told.min(before));
    let mut grant = Grant {
        owner,
        fence: Some(fence),
        calls: granted_calls,
        granted_between_us: since_us,
        lease_end_us: 0,
        held_until_us: 0,
    };
    // Until the client got the reply, the grant may have been a claim or a provisional hold.
    let survives_until = |call: &&Call| history_index.losses.grant_survives_until(call, (since_us.0, call.until_us));
    let lost_us = grant.calls.iter().map(survives_until).min().unwrap_or(0);
    let lost_us = lost_us.min(earliest_conflict_us(history_index, calls, &grant));
    grant.lease_end_us = earliest_expiry_us(history_index, calls, &grant).min(lost_us);
    grant.held_until_us = earliest_release_us(history_index, calls, &grant, None).min(grant.lease_end_us);
    grant
}

/// Returns from when the grant may have lost a conflict in a recovery: an earlier hold is back, and no node knows that it has ended. Two
/// fences show that by themselves, so this needs a library's lock.
fn earliest_conflict_us(history_index: &HistoryIndex, calls: &[&Call], grant: &Grant) -> u64 {
    let may_conflict = |call: &&&Call| {
        let is_library = matches!(call.op, Op::SetNx { .. } | Op::CompareAndDelete | Op::Del | Op::Force);
        (is_library || grant.fence.is_none()) && call.from_us < grant.granted_between_us.1
    };
    let conflict_us = |call: &&Call| history_index.losses.conflict_us(call, grant.granted_between_us);
    calls.iter().filter(may_conflict).filter_map(conflict_us).min().unwrap_or(u64::MAX)
}

/// A call that set the lease to `ttl_ms`, or may have, at some time between `from_us` and `until_us`.
struct LeaseUpdate {
    from_us: u64,
    until_us: u64,
    ttl_ms: u64,
    is_certain: bool,
}

/// Returns the earliest expiry of the lease: the minimum over all calls that may have been the last to set it.
fn earliest_expiry_us(history_index: &HistoryIndex, calls: &[&Call], grant: &Grant) -> u64 {
    let granted_from = grant.granted_between_us.0;
    let fence = grant.fence;
    let mut updates = Vec::new();
    for call in calls {
        let returned_this_fence = fence_of(call) == fence;
        let (ttl_ms, is_certain) = match &call.op {
            Op::Acquire { ttl_ms, .. } if call.owner == grant.owner => match call.outcome {
                Outcome::Int(_) if !returned_this_fence => continue,
                Outcome::Int(_) => (*ttl_ms, true),
                _ => (*ttl_ms, false),
            },
            Op::AcquireAll { ttl_ms, .. } if call.owner == grant.owner => match call.outcome {
                Outcome::Int(_) if !returned_this_fence => continue,
                Outcome::Int(_) => (*ttl_ms, true),
                _ => ((*ttl_ms).min(PROVISIONAL_LEASE_MS), false),
            },
            Op::Transfer { ttl_ms, .. } if returned_this_fence => (*ttl_ms, true),
            Op::Extend { ttl_ms, fence: named } if call.owner == grant.owner => match call.outcome {
                Outcome::Int(0) => continue,
                _ if named.is_some() && *named != fence => continue,
                Outcome::Int(_) => (*ttl_ms, named.is_some()),
                _ => (*ttl_ms, false),
            },
            _ => continue,
        };
        let until_us = latest_effect_us(calls, call);
        if until_us < granted_from {
            continue;
        }
        let is_certain = is_certain && !history_index.losses.may_undo(call);
        updates.push(LeaseUpdate { from_us: call.from_us.max(granted_from), until_us, ttl_ms, is_certain });
    }
    let is_past = |one: &LeaseUpdate| updates.iter().any(|other| other.is_certain && other.from_us > one.until_us);
    let ends = updates
        .iter()
        .filter(|one| !is_past(one))
        .map(|one| (one.from_us + one.ttl_ms * 1000).saturating_sub(margin_us(one.ttl_ms)));
    ends.min().unwrap_or(granted_from)
}

/// Returns the latest time at which `call` can have taken effect upstream. That is its reply, unless the outcome is unknown or another call
/// of the same owner interrupted it.
fn latest_effect_us(calls: &[&Call], call: &Call) -> u64 {
    match call.outcome {
        Outcome::Int(_) | Outcome::Ok => call.until_us,
        Outcome::Nil => {
            let is_other = |other: &&&Call| {
                other.id != call.id
                    && other.owner == call.owner
                    && matches!(
                        other.op,
                        Op::Acquire { .. }
                            | Op::AcquireAll { .. }
                            | Op::Cancel
                            | Op::Release { .. }
                            | Op::ReleaseAll { .. }
                    )
                    && other.from_us <= call.until_us
                    && other.until_us >= call.from_us
            };
            if calls.iter().any(|other| is_other(&other)) { u64::MAX } else { call.until_us }
        }
        _ => u64::MAX,
    }
}

/// Returns the earliest time at which a call, other than the excluded one, may have ended the hold before its lease expired.
fn earliest_release_us(history_index: &HistoryIndex, calls: &[&Call], grant: &Grant, ignored_call: Option<u64>) -> u64 {
    let may_renew_fence = |call: &Call| {
        let is_higher = grant.fence.is_some()
            && call.outcome != Outcome::Nil
            && fence_of(call).is_none_or(|fence| Some(fence) > grant.fence);
        is_higher && history_index.losses.may_renew_fence(&call.key, (grant.granted_between_us.0, call.until_us))
    };
    let ends = calls.iter().filter(|call| Some(call.id) != ignored_call).filter_map(|call| {
        let is_of_owner = call.owner == grant.owner;
        let is_under = |fence: &Option<i64>| fence.is_none() || *fence == grant.fence;
        let may_end = match &call.op {
            Op::Release { fence } => is_of_owner && is_under(fence) && !matches!(call.outcome, Outcome::Int(..=0)),
            Op::ReleaseAll { .. } => is_of_owner && !matches!(call.outcome, Outcome::Int(..=0)),
            Op::Transfer { fence, .. } => is_of_owner && is_under(fence) && call.outcome != Outcome::Nil,
            Op::CompareAndDelete => is_of_owner && grant.fence.is_none() && !matches!(call.outcome, Outcome::Int(..=0)),
            Op::Force | Op::Del => !matches!(call.outcome, Outcome::Int(..=0)),
            Op::Acquire { .. } | Op::AcquireAll { .. } if is_of_owner && may_renew_fence(call) => true,
            Op::Acquire { bond: Renewal::Ephemeral, .. } if is_of_owner && grant.fence.is_some() => {
                return ephemeral_release_us(history_index, call, grant);
            }
            _ => false,
        };
        (may_end && latest_effect_us(calls, call) >= grant.granted_between_us.0).then_some(call.from_us)
    });
    ends.min().unwrap_or(u64::MAX)
}

/// Returns the earliest time at which an `EPHEMERAL` lock of `call` may have been released because its connection ended.
fn ephemeral_release_us(history_index: &HistoryIndex, call: &Call, grant: &Grant) -> Option<u64> {
    match &call.outcome {
        Outcome::Int(_) if fence_of(call) != grant.fence => None,
        Outcome::Int(_) => {
            let broken =
                history_index.faults.iter().filter(|fault| fault.until_us >= call.from_us).map(|fault| fault.from_us);
            broken.chain(history_index.closed_us(call.conn)).min()
        }
        Outcome::Nil => None,
        _ => Some(call.from_us),
    }
}
