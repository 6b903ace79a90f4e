//! Each node has one entry in a lock's upstream queue, which should name the node's best waiter. This module tracks that entry.

use std::collections::BTreeSet;

use lockgate_core::domain::{CallId, MonotonicTime};
use lockgate_core::locks::{CandidateWaiter, QUEUE_TTL_MARGIN_MS, RegisteredWaiter};

use super::CallTable;
use crate::logic::queue::event::GrantInput;

/// What this node knows about its entry in the upstream queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueEntryState {
    /// The entry names this call; `None` if there is no entry.
    Known(RegisteredWaiter),
    /// The entry's content is unknown, because replies were reordered or lost.
    Unknown,
}

impl Default for QueueEntryState {
    fn default() -> Self {
        QueueEntryState::Known(None)
    }
}

/// Tracks this node's entry in a lock's upstream queue, from script replies that may arrive in any order.
#[derive(Debug, Default)]
pub struct UpstreamQueueEntry {
    state: QueueEntryState,
    /// Counts the reports about the entry. A script's reply is trusted only if no other report arrived while it was in flight.
    epoch: u64,
    /// The acquire scripts in flight that will queue their call upstream if refused, ordered by send time.
    attempts_in_flight: BTreeSet<(MonotonicTime, CallId)>,
    /// The entry does not name the best waiter, but an acquire script in flight may be the reason, so the repair waits for its reply.
    is_awaiting_attempt: bool,
    /// The time since which the upstream entry has existed although this node has no waiter.
    orphaned_since: Option<MonotonicTime>,
    /// A call that the upstream entry names but this process does not know. It may date from before a restart and have a timestamp in the
    /// future. Scripts must be told, or they would take it for an acquire attempt in flight.
    stale_waiter: Option<CallId>,
}

impl UpstreamQueueEntry {
    /// Records which call a script found in this node's upstream queue entry. `best` is the call that the entry should name.
    pub fn on_script_report(
        &mut self,
        registered: RegisteredWaiter,
        sent_epoch: u64,
        best: RegisteredWaiter,
        calls: &CallTable,
    ) {
        let rank_epoch = registered.and_then(|id| calls.get(id)).map_or(0, |call| call.promotion_epoch);
        if sent_epoch < rank_epoch {
            self.state = QueueEntryState::Unknown;
        } else if self.state != QueueEntryState::Known(registered) {
            let is_trusted = sent_epoch == self.epoch;
            self.state = if is_trusted { QueueEntryState::Known(registered) } else { QueueEntryState::Unknown };
        }
        self.epoch += 1;
        self.record_stale_waiter(registered, calls);
        self.is_awaiting_attempt = !self.attempts_in_flight.is_empty() && self.state != QueueEntryState::Known(best);
    }

    /// Handles a read of the entry by the key watcher. That read may be older than a script's reply, so a mismatch only marks it unknown.
    pub fn on_watch_report(&mut self, registered: RegisteredWaiter, calls: &CallTable) {
        if self.state != QueueEntryState::Known(registered) {
            self.record_stale_waiter(registered, calls);
            self.invalidate();
        }
    }

    /// Records that a claim for `id` has removed its entry. A read that finds no entry then causes no check after the confirmation.
    pub fn on_claimed(&mut self, id: CallId) {
        if self.state == QueueEntryState::Known(Some(id)) {
            self.state = QueueEntryState::Known(None);
        }
    }

    /// Records that this node's upstream queue entry may have changed in an unknown way.
    pub fn invalidate(&mut self) {
        self.state = QueueEntryState::Unknown;
        self.epoch += 1;
    }

    /// Marks the upstream queue entry as unknown if the script whose reply was lost could have written or removed it.
    pub fn on_reply_lost(&mut self, had_offers: bool) {
        if had_offers || !self.attempts_in_flight.is_empty() || self.state != QueueEntryState::Known(None) {
            self.invalidate();
        }
    }

    /// Handles a script that failed because the key is not a lock. It has still queued its best candidate upstream, if it had one.
    pub fn on_script_failed(&mut self, had_offers: bool) {
        self.state = if had_offers { QueueEntryState::Unknown } else { QueueEntryState::Known(None) };
    }

    pub fn on_attempt_sent(&mut self, id: CallId, now: MonotonicTime) {
        self.attempts_in_flight.insert((now, id));
    }

    /// Records that an acquire script has returned. Returns whether that script was allowed to queue its call upstream.
    pub fn on_attempt_returned(&mut self, id: CallId, sent_at: MonotonicTime) -> bool {
        self.is_awaiting_attempt = false;
        self.attempts_in_flight.remove(&(sent_at, id))
    }

    pub fn on_queue_changed(&mut self) {
        self.is_awaiting_attempt = false;
    }

    /// Whether this node's upstream queue entry must be rewritten to name the waiter `best`.
    pub fn is_stale(&self, best: RegisteredWaiter) -> bool {
        !self.is_awaiting_attempt && self.state != QueueEntryState::Known(best)
    }

    /// Stops trying to remove an upstream queue entry without a local waiter, once the upstream has expired it.
    pub fn expire_if_orphaned(&mut self, best: RegisteredWaiter, last_deadline: MonotonicTime, now: MonotonicTime) {
        if best.is_some() || !self.is_stale(best) {
            self.orphaned_since = None;
        } else if now >= last_deadline.max(*self.orphaned_since.get_or_insert(now)).plus_ms(QUEUE_TTL_MARGIN_MS) {
            self.state = QueueEntryState::Known(None);
        }
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Builds the input that a script needs to grant the lock and to update this node's upstream queue entry.
    pub fn grant_input(
        &self,
        candidates: Vec<CandidateWaiter>,
        queue_id: u64,
        last_deadline: MonotonicTime,
        now: MonotonicTime,
    ) -> GrantInput {
        let attempts_known_until = self
            .attempts_in_flight
            .first()
            .map_or(now, |(sent_at, _)| MonotonicTime(sent_at.0.saturating_sub(1)).min(now));
        let UpstreamQueueEntry { epoch: registration_epoch, stale_waiter, .. } = *self;
        GrantInput {
            candidates,
            sent_at: now,
            attempts_known_until,
            registration_epoch,
            stale_waiter,
            queue_id,
            last_deadline,
        }
    }

    fn record_stale_waiter(&mut self, registered: RegisteredWaiter, calls: &CallTable) {
        self.stale_waiter = registered.filter(|id| calls.get(*id).is_none()).or(self.stale_waiter);
    }
}
