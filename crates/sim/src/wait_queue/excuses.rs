//! What a fault excuses. Each excuse covers one hold, one waiter, or one node's part in the key, and ends at a known time
//! (docs/contributing/internals/locks.md and corner-cases.md).

use super::*;

/// The longest pause before the first retry, in µs. It doubles with each failure, up to `MAX_RETRY_PAUSE_US`. Both include the jitter.
const FIRST_RETRY_PAUSE_US: u64 = RETRY_BASE_MS * 1250;
const MAX_RETRY_PAUSE_US: u64 = RETRY_MAX_MS * 1250;
/// How long a node may take to repair its state once it can send again, in µs: three and a half of the longest round trips.
const REPAIR_US: u64 = 560_000;

/// The intervals in which one run of a node may be late.
#[derive(Debug, Default)]
pub(super) struct NodeExcuses {
    /// Consecutive hand-over scripts that failed.
    failed_jobs: u32,
    /// A script of the node has failed, and the node may be backing off until this time.
    pub retries_until: MonotonicTime,
    /// The node's registration was lost, and may be missing until this time.
    pub unregistered_until: MonotonicTime,
    /// When the watch link last reconnected. Until then the node could only poll.
    pub watched_since: MonotonicTime,
}

/// The facts that decide whether an undelivered hold may be left to expire.
#[derive(Debug, Default)]
pub(super) struct HoldHistory {
    /// The nodes that wrote the hold's values, with their run IDs, in order.
    writers: Vec<(usize, u32)>,
    has_lost_repeat: bool,
    /// A failover brought back a value that had been replaced or removed.
    is_restored: bool,
}

impl Simulation {
    /// The time `us` from now. No script runs while the slot moves, so that time does not count.
    pub(super) fn deadline_after(&self, us: u64) -> MonotonicTime {
        MonotonicTime(self.now.max(self.move_ends_at).0 + us)
    }

    /// Extends the open intervals by the duration of a slot move that starts now.
    pub(super) fn extend_excuses(&mut self, us: u64) {
        let of_nodes = self.nodes.iter_mut().flat_map(|node| {
            let NodeExcuses { retries_until, unregistered_until, .. } = &mut node.excuses;
            [retries_until, unregistered_until]
        });
        let of_waiters = self.waiting.values_mut().filter_map(|waiter| waiter.known_at.as_mut());
        of_nodes.chain(of_waiters).filter(|until| **until >= self.now).for_each(|until| until.0 += us);
    }

    /// Records what the network did to a script. A failure excuses the node until it has had time to retry.
    pub(super) fn record_delivery(&mut self, node: usize, purpose: ScriptPurpose, delivery: Delivery) {
        let has_failed = delivery != Delivery::Delivered;
        let excuses = &mut self.nodes[node].excuses;
        let failures = match purpose {
            ScriptPurpose::HandOver => {
                excuses.failed_jobs = if has_failed { excuses.failed_jobs + 1 } else { 0 };
                excuses.failed_jobs
            }
            ScriptPurpose::Attempt(call) => self.calls[&call.0].attempts,
            ScriptPurpose::Release(_) => 1,
        };
        if has_failed {
            self.check_counts.record_fault();
            let pause_us = (FIRST_RETRY_PAUSE_US << (failures - 1).min(10)).min(MAX_RETRY_PAUSE_US);
            let until = self.deadline_after(pause_us + REPAIR_US);
            let excuses = &mut self.nodes[node].excuses;
            excuses.retries_until = excuses.retries_until.max(until);
        }
    }

    /// Excuses a node's missing registration until its watch link or its next poll has shown the loss.
    pub(super) fn record_lost_registration(&mut self, node: usize) {
        let poll_us = if self.nodes[node].has_watch { 0 } else { POLL_INTERVAL_MS * 1000 };
        let until = self.deadline_after(poll_us + REPAIR_US);
        let excuses = &mut self.nodes[node].excuses;
        excuses.unregistered_until = excuses.unregistered_until.max(until);
    }

    /// Excuses a node whose registered call, with the rank that it had `before`, was sent again and now ranks lower. That call may have
    /// displaced a waiter that is now ahead of it.
    pub(super) fn excuse_lowered_registration(&mut self, node: usize, before: Option<(CallId, WaiterRank)>) {
        let attempt = self.upstream.queue.get(&node).filter(|entry| entry.attempt_sent_at.is_some());
        if attempt.zip(before).is_some_and(|(entry, (call, rank))| entry.offer.call == call && entry.offer.rank > rank)
        {
            self.record_lost_registration(node);
        }
    }

    /// Excuses the matching waiters until a script that starts now has returned and they are registered again.
    pub(super) fn excuse_waiters(&mut self, predicate: impl Fn(u64, &Client) -> bool) {
        let until = self.deadline_after(REPAIR_US);
        for (call, waiter) in &mut self.waiting {
            if predicate(*call, &self.calls[call]) {
                waiter.known_at = waiter.known_at.map(|at| at.max(until));
            }
        }
    }

    /// Records the node that has written the current value of a hold.
    pub(super) fn record_write(&mut self, node: usize, run_id: u32, delivery: Delivery) {
        if let Some(Key { hold, holder: Holder::Lock { is_claim: false, is_repeat, .. }, .. }) = self.upstream.key {
            let history = self.hold_histories.entry(hold).or_default();
            history.writers.push((node, run_id));
            history.has_lost_repeat |= is_repeat && delivery == Delivery::ReplyLost;
        }
    }

    pub(super) fn record_restored_hold(&mut self, hold: u64) {
        self.hold_histories.entry(hold).or_default().is_restored = true;
    }

    /// Whether this undelivered hold may have been left to expire now.
    pub(super) fn may_expire_undelivered(&self, hold: u64) -> bool {
        let HoldHistory { writers, has_lost_repeat, is_restored } = &self.hold_histories[&hold];
        let Some(&(node, run_id)) = writers.last() else { return *is_restored };
        // A node cannot rule out that the owner learned of the hold through another node.
        let is_cross_node_repeat = writers.iter().any(|writer| *writer != (node, run_id));
        let has_node_died = !self.is_current_run(node, run_id);
        let is_undo_delayed = self.now < self.nodes[node].excuses.retries_until || self.is_affected_by_move();
        *is_restored || *has_lost_repeat || is_cross_node_repeat || has_node_died || is_undo_delayed
    }
}
