//! Reconstructs the waiters of a key: when each was certainly queued, and with which priority.

use super::{Grant, HistoryIndex, fence_of, wait_us};
use crate::history::record::{Call, Op, Outcome};
use std::collections::BTreeMap;

/// A call that requested the lock, or a sequence of polls by one client.
pub struct Waiter<'a> {
    /// The waiter's first call.
    pub call: &'a Call,
    /// The lowest and the highest priority level that the waiter can have had.
    pub priority_levels: (u8, u8),
    /// The waiter's final priority level, and the time from which it certainly applied.
    pub final_level: Option<(u64, u8)>,
    /// The time from which the waiter was certainly queued, as shown by `LOCK.POSITION` or by a refused poll.
    pub queued_since_us: Option<u64>,
    /// Until this time the waiter had certainly neither been granted the lock nor left.
    pub until_us: u64,
    /// The earliest time at which the lock can have been assigned to the waiter.
    pub decided_us: u64,
    /// When the waiter got its last reply.
    pub replied_us: u64,
    /// The waiter's grant, if its call was the first to return that grant.
    pub grant: Option<&'a Grant<'a>>,
}

/// The priority level of a `SET NX` whose rule sets none.
const NORMAL_PRIORITY: u8 = 1;

/// Returns the waiters of `key`. Calls are skipped if the same owner has a concurrent call, or a recent one whose position may still be
/// reserved.
pub fn reconstruct<'a>(history_index: &HistoryIndex<'a>, key: &str, grants: &'a [Grant<'a>]) -> Vec<Waiter<'a>> {
    let calls: &[&'a Call] = history_index.calls.get(key).map_or(&[], Vec::as_slice);
    let mut by_owner: BTreeMap<&str, Vec<&'a Call>> = BTreeMap::new();
    for call in calls {
        by_owner.entry(&call.owner).or_default().push(call);
    }
    let one = |call: &&'a Call| {
        let of_owner = by_owner[call.owner.as_str()].as_slice();
        match call.op {
            Op::SetNx { ticket_ms: 1.., .. } => polling_waiter(of_owner, call, grants),
            Op::Acquire { .. } | Op::AcquireAll { .. } | Op::SetNx { .. } => {
                single_call_waiter(history_index, of_owner, call, grants)
            }
            _ => None,
        }
    };
    calls.iter().filter_map(one).collect()
}

fn is_acquire(op: &Op) -> bool {
    matches!(op, Op::Acquire { .. } | Op::AcquireAll { .. } | Op::SetNx { .. })
}

fn grant_of<'a>(call: &Call, grants: &'a [Grant<'a>]) -> Option<&'a Grant<'a>> {
    grants.iter().find(|grant| grant.calls.first().is_some_and(|first| first.id == call.id))
}

/// Builds the waiter for a single call. `calls` are all calls of its owner.
fn single_call_waiter<'a>(
    history_index: &HistoryIndex<'a>,
    calls: &[&'a Call],
    call: &'a Call,
    grants: &'a [Grant<'a>],
) -> Option<Waiter<'a>> {
    let wait_us = wait_us(&call.op);
    let kept_us = history_index.setup.place_kept_ms * 1000 + 2_000_000;
    let is_near = |other: &&&Call| other.from_us <= call.until_us && other.until_us + kept_us >= call.from_us;
    // With another call of the same owner nearby, this one may inherit its position or grant, or be overtaken by it.
    let is_alone =
        !calls.iter().filter(|other| other.id != call.id && is_acquire(&other.op)).any(|other| is_near(&other));
    if !is_alone {
        return None;
    }
    let grant = grant_of(call, grants);
    let seen = calls.iter().filter(|other| {
        other.op == Op::Position
            && matches!(other.outcome, Outcome::Int(1..))
            && other.from_us > call.from_us
            && other.until_us < call.until_us
    });
    // A multi-key call leaves this queue when another of its keys is unavailable.
    let stays = wait_us > 0 && !matches!(&call.op, Op::AcquireAll { keys, .. } if keys.len() > 1);
    let queued_since_us = seen.map(|position| position.until_us).min().filter(|_| stays);
    let ends_wait = |op: &Op| matches!(op, Op::Cancel | Op::Release { .. } | Op::ReleaseAll { .. });
    let given_up = calls.iter().filter(|other| ends_wait(&other.op) && other.from_us >= call.from_us);
    let given_up = given_up.filter(|other| other.from_us <= call.until_us);
    // An earlier cancel or release may still be in flight.
    let lingers = calls.iter().any(|other| {
        ends_wait(&other.op)
            && other.from_us < call.from_us
            && !(matches!(other.outcome, Outcome::Int(_)) && other.until_us < call.from_us)
    });
    let left = given_up.map(|other| other.from_us).min().unwrap_or(u64::MAX);
    let ends = match &call.outcome {
        Outcome::Int(_) | Outcome::Ok => {
            grant.map_or(call.from_us, |grant| grant.granted_between_us.0.max(call.from_us))
        }
        Outcome::Nil => call.from_us + wait_us.min(call.until_us - call.from_us),
        Outcome::Unknown => history_index.closed_us(call.conn).unwrap_or(call.from_us),
        Outcome::Missing => call.from_us + wait_us,
        Outcome::Error(_) => call.from_us,
    };
    let until_us = if lingers { call.from_us } else { ends.min(left) };
    debug_assert!(fence_of(call).is_none() || grant.is_none_or(|grant| grant.fence == fence_of(call)));
    let (levels, final_level) = priority_levels(calls, call);
    let decided_us = grant.map_or(call.from_us, |grant| grant.granted_between_us.0);
    Some(Waiter {
        call,
        priority_levels: levels,
        final_level,
        queued_since_us,
        until_us,
        decided_us,
        replied_us: call.until_us,
        grant,
    })
}

/// Returns the range of priority levels that a waiter can have had, and its final level with the time from which that certainly applied.
fn priority_levels(calls: &[&Call], call: &Call) -> ((u8, u8), Option<(u64, u8)>) {
    let own = match call.op {
        Op::Acquire { level, .. } | Op::AcquireAll { level, .. } => level,
        _ => NORMAL_PRIORITY,
    };
    let promoted = calls.iter().filter_map(|other| match other.op {
        Op::Promote { level } if other.outcome != Outcome::Nil && other.from_us <= call.until_us => {
            Some((*other, level))
        }
        _ => None,
    });
    // A promotion without a reply may take effect at any later time.
    let promoted =
        promoted.filter(|(other, _)| !matches!(other.outcome, Outcome::Int(_)) || other.until_us >= call.from_us);
    let mut levels = (own, own);
    let mut final_level = Some((call.from_us, own));
    for (other, level) in promoted {
        levels = (levels.0.min(level), levels.1.max(level));
        // The promotions are in the order in which they were sent.
        let is_after = final_level.is_some_and(|(since_us, _)| since_us < other.from_us);
        final_level = (is_after && matches!(other.outcome, Outcome::Int(_))).then_some((other.until_us, level));
    }
    (levels, final_level)
}

/// Builds the waiter for a poller whose first poll is `call`. Each refused poll reserves its position on that node for `ticket_ms`.
fn polling_waiter<'a>(calls: &[&'a Call], call: &'a Call, grants: &'a [Grant<'a>]) -> Option<Waiter<'a>> {
    let is_first = calls.iter().find(|other| is_acquire(&other.op)).is_some_and(|first| first.id == call.id);
    // Skip pollers that other commands, such as a cancel or a promotion, may have affected.
    if !is_first
        || calls.iter().any(|other| !matches!(other.op, Op::SetNx { ticket_ms: 1.., .. } | Op::CompareAndDelete))
    {
        return None;
    }
    let polls = calls.iter().filter_map(|poll| match poll.op {
        Op::SetNx { ticket_ms, .. } => Some((*poll, ticket_ms * 1000)),
        _ => None,
    });
    let mut until_us = call.from_us;
    let mut queued_since_us = None;
    let mut last = call;
    let mut keeps = true;
    // The lock may have been reserved for the poller at any time since its last refused poll.
    let mut decided_us = call.from_us;
    for (poll, ticket_us) in polls {
        last = poll;
        if poll.outcome == Outcome::Nil {
            decided_us = poll.from_us;
        }
        let is_in_time = queued_since_us.is_none() || poll.until_us < until_us;
        keeps &= is_in_time && poll.node == call.node && poll.outcome == Outcome::Nil;
        if keeps {
            queued_since_us = queued_since_us.or(Some(poll.until_us));
            until_us = poll.from_us + ticket_us;
        }
    }
    let grant = grant_of(last, grants);
    let until_us = grant.map_or(until_us, |grant| until_us.min(grant.granted_between_us.0));
    let levels = (NORMAL_PRIORITY, NORMAL_PRIORITY);
    let final_level = Some((call.from_us, NORMAL_PRIORITY));
    Some(Waiter {
        call,
        priority_levels: levels,
        final_level,
        queued_since_us,
        until_us,
        decided_us,
        replied_us: last.until_us,
        grant,
    })
}
