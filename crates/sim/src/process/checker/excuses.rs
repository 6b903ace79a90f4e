//! The lifetime of excuses. A command with an unknown outcome may still take effect for a while, and so excuses something on its key.
//! Each such excuse is dropped once the command can no longer be running.

use super::{Attention, Call, Checker, Key, POSITION_RETENTION_US, PROPAGATION_US};
use crate::limits::Limit;

/// The most one-way trips that a command can take without faults. A pipeline may run six commands one after the other.
pub(super) const MAX_TRIPS: u64 = 30;

/// The checks that can be excused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// Counted for each write to a hold that leaves it with its owner: the fence stays the same.
    FenceKept,
    /// Counted for each lease that a failover lost or shortened: it is back before locks are granted again.
    LeaseSurvives,
    /// Counted for each ended hold that a failover brought back: it is gone before locks are granted again.
    ReleaseSurvives,
    /// Counted for each lease that a recovery writes: it ends no later than it did, apart from the delay of its reply and of that write.
    RestoredLease,
    /// Counted for each grant: no higher fence of its key was returned before the call.
    LatestFence,
    /// Counted for each new hold: it overtakes no waiter.
    GrantOrder,
    /// A grant has the lease, priority and META of its call.
    GrantOptions,
    /// Counted for each polled grant with a `ttl`: that is within the latest lease of the hold, and not only within an earlier one.
    LatestTtl,
    /// A refusal has a cause.
    RefusalCause,
    /// Counted periodically for each unreported hold.
    OrphanedHold,
    /// Counted periodically for each waiting call.
    FreeKey,
    /// Counted periodically for each call in a cycle.
    DeadlockEnds,
    /// Counted periodically for each unanswered call.
    ReplyComes,
    /// A query shows every call that is certainly waiting.
    WaitersListed,
    /// Pipelined commands take effect in order.
    PipelineOrder,
}

/// A call or transfer that may have given `owner` the lock without its client knowing.
#[derive(Debug)]
pub(super) struct UnknownOutcome {
    pub key: Key,
    pub owner: Vec<u8>,
    pub since_us: u64,
}

impl Checker {
    /// Counts one occasion for `check`, and returns whether it must be enforced.
    pub fn enforces(&self, check: Check, is_excused: bool) -> bool {
        self.counts.checks.borrow_mut().record(check, is_excused)
    }

    /// Like `enforces`, for a check of exclusion, fences or leases.
    pub fn enforces_guarantee(&self, check: Check, limit: Option<Limit>) -> bool {
        self.counts.checks.borrow_mut().record_guarantee(check, limit)
    }

    /// Records that this owner may have received the lock without knowing it.
    pub fn mark_outcome_unknown(&mut self, key: &[u8], owner: &[u8]) {
        self.unknown_outcomes.push(UnknownOutcome { key: key.to_vec(), owner: owner.to_vec(), since_us: self.now_us });
    }

    /// How long after it was sent a command can take effect, without faults.
    pub(super) fn command_time_max_us(&self) -> u64 {
        PROPAGATION_US + MAX_TRIPS * self.plan.max_latency_ms * 1000
    }

    /// Drops the excuses whose commands can no longer be running. A fault can delay any command, so it postpones that until the recovery.
    pub(super) fn expire_excuses(&mut self) {
        for UnknownOutcome { key, owner, .. } in &self.unknown_outcomes {
            if let Some(hold) = self.locks.get_mut(key).and_then(|lock| lock.hold.as_mut()) {
                hold.may_be_orphaned |= hold.hold_id.owner() == owner;
                hold.is_shared |= hold.hold_id.owner() == owner;
            }
        }
        let now_us = self.now_us;
        for intent in &mut self.release_intents {
            let Some(connection) = intent.connection else { continue };
            // A repeat that overtakes the release of an `EPHEMERAL` hold counts as a new grant, which is undone unless it is polled.
            let hold = self.locks.get(&intent.key).and_then(|lock| lock.hold.as_ref());
            let has_unread_repeat = hold.is_some_and(|hold| hold.hold_id.owner() == intent.owner)
                && self.calls.values().any(|Call { request, attention, .. }| {
                    *attention != Attention::Blocked && request.owner == intent.owner && request.has_key(&intent.key)
                });
            if has_unread_repeat || self.connections.values().any(|open| *open == connection) {
                intent.since_us = now_us;
            }
        }
        if !self.is_fault_free_for(0) {
            return;
        }
        let max_us = self.command_time_max_us();
        let may_be_running = |since_us: u64| now_us < since_us + max_us;
        self.unknown_outcomes.retain(|unknown| may_be_running(unknown.since_us));
        self.release_intents.retain(|intent| may_be_running(intent.since_us));
        self.consumed_intents.retain(|intent| may_be_running(intent.since_us));
        for update in self.waiter_updates.iter_mut().filter(|update| !may_be_running(update.sent_us)) {
            update.finished_us.get_or_insert(now_us);
        }
        self.tickets.retain(|_, ticket| now_us < ticket.refused_us + POSITION_RETENTION_US);
    }
}
