//! Manages queue positions: adds, removes and promotes waiters, keeps positions for polling clients, and picks candidates for a grant.

use std::sync::Arc;

use lockgate_core::domain::{CallId, MonotonicTime, PriorityLevel};
use lockgate_core::locks::rank::QueuePosition;

use super::event::{AcquireRequest, AcquireResult, Action, GrantInput, Principal};
use super::state::{AcquireStage, AcquireState, QueuedState, WaitState};
use super::wait_queue::WaitQueue;

/// How much longer a polling client keeps its expiring queue position while its next poll is in flight, in ms.
const POLL_TICKET_EXTENSION_MS: u64 = 100;

impl WaitQueue {
    pub(super) fn best_waiter(&self) -> Option<CallId> {
        self.ranked_waiters.nth(0).map(|(_, id)| id)
    }

    /// Builds a script's input from the two best waiters other than `actor`. Their calls stay in the table until the script replies.
    pub(super) fn build_grant_input(&mut self, actor: Option<&Principal>, now: MonotonicTime) -> GrantInput {
        self.offer_waiters(actor, 2, now)
    }

    /// Like [`Self::build_grant_input`], with all the waiters that a script could admit together.
    pub(super) fn build_admission_input(&mut self, actor: Option<&Principal>, now: MonotonicTime) -> GrantInput {
        self.offer_waiters(actor, self.candidate_count(|id| Some(&self.calls[id].request.caller) == actor), now)
    }

    fn offer_waiters(&mut self, actor: Option<&Principal>, count: usize, now: MonotonicTime) -> GrantInput {
        let offers = (0..).map_while(|before| self.ranked_waiters.nth(before)).filter_map(|(_, id)| {
            let call = &mut self.calls[id];
            if Some(&call.request.caller) == actor { None } else { call.pin_as_candidate(&self.settings, now) }
        });
        self.upstream_entry.grant_input(offers.take(count).collect(), self.id, self.calls.last_deadline, now)
    }

    pub(super) fn enqueue(&mut self, id: CallId) {
        let rank = self.calls[id].rank(self.settings.promote_after_us).expect("only a waiting call is queued");
        self.upstream_entry.on_queue_changed();
        self.ranked_waiters.insert(rank, id);
        self.on_waiter_inserted(id, rank);
    }

    /// Removes the call from the ranked waiters, if it is among them.
    pub(super) fn dequeue(&mut self, id: CallId) {
        if let Some(rank) = self.calls[id].rank(self.settings.promote_after_us) {
            self.upstream_entry.on_queue_changed();
            let was_queued = self.ranked_waiters.remove(rank);
            assert!(was_queued, "a queued call is missing from the rank tree");
        }
    }

    /// Queues a call without an attempt. Its earlier grant has proved its permission.
    pub(super) fn on_requeue(
        &mut self,
        request: AcquireRequest,
        position: QueuePosition,
        undo: Option<Arc<[u8]>>,
        now: MonotonicTime,
    ) {
        let id = request.call;
        self.calls.insert(request, now);
        self.update_allowance(id);
        let call = &mut self.calls[id];
        call.arrival.record_refusal(position.arrival_us);
        call.stage =
            AcquireStage::Waiting(QueuedState { position, wait_state: WaitState::Blocked, must_reacquire: false });
        if let Some(value) = undo {
            self.scripts.schedule_grant_undo(value, call.undo_window_ms(&self.settings), now);
        }
        self.enqueue(id);
        self.check_backoff.request_check();
    }

    pub(super) fn on_promote(&mut self, owner: &[u8], level: PriorityLevel) {
        let Some(id) = self.find_waiter(owner) else { return };
        self.dequeue(id);
        self.calls[id].request.priority = level;
        self.update_allowance(id);
        self.enqueue(id);
        // This node's upstream queue entry may still have the promoted call's old rank.
        self.upstream_entry.invalidate();
        self.calls[id].promotion_epoch = self.upstream_entry.epoch();
    }

    /// Ranks the calls of `level` or higher before all others, or with `None` as usual again. The next event acts on the new order.
    pub fn set_allowed_level(&mut self, level: Option<PriorityLevel>) {
        if std::mem::replace(&mut self.allowed_level, level) == level || self.calls.count() == 0 {
            return;
        }
        self.upstream_entry.invalidate();
        self.check_backoff.record_progress();
        let ids: Vec<CallId> = self.calls.iter().map(|call| call.request.call).collect();
        for id in ids {
            self.dequeue(id);
            self.update_allowance(id);
            self.calls[id].promotion_epoch = self.upstream_entry.epoch();
            if self.calls[id].queued_state().is_some() {
                self.enqueue(id);
            }
        }
    }

    /// The call must not be among the ranked waiters, because this can change its rank.
    pub(super) fn update_allowance(&mut self, id: CallId) {
        let call = &mut self.calls[id];
        call.is_allowed = self.allowed_level.is_some_and(|level| call.request.priority >= level);
    }

    /// Answers nil to a queued polling client, and keeps its queue position for its next poll.
    pub(super) fn issue_poll_ticket(&mut self, id: CallId, now: MonotonicTime) {
        self.calls.set_poll_ticket(id, now.plus_ms(self.calls[id].request.ticket_ms));
        self.actions.push(Action::Reply { call: id, answer: AcquireResult::NotGranted });
    }

    pub(super) fn expire_poll_tickets(&mut self, now: MonotonicTime) {
        while let Some((_, id)) = self.calls.next_expiring_ticket().filter(|(until, _)| *until <= now) {
            match self.calls.find_pending(&self.calls[id].request.caller, AcquireState::is_attempting) {
                Some(_) => self.calls.set_poll_ticket(id, now.plus_ms(POLL_TICKET_EXTENSION_MS)),
                None => self.reject(id, AcquireResult::NotGranted, now),
            }
        }
    }
}
