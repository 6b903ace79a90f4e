//! Ends lock calls that time out, disconnect or are cancelled, and cleans up after every call.

use std::sync::Arc;

use lockgate_core::domain::{CallId, MonotonicTime, OwnerId};

use super::event::{AbortedCycle, AcquireResult, Action, Principal};
use super::state::{AcquireStage, AcquireState, ReservedQueuePositions, WaitState};
use super::wait_queue::WaitQueue;

impl WaitQueue {
    /// Handles a call's deadline. If a script that may grant the lock to the call is in flight, the answer waits for its reply.
    pub(super) fn on_timeout(&mut self, id: CallId, now: MonotonicTime) {
        let awaits_confirmation = self.is_confirming_claim(id);
        let Some(call) = self.calls.get_mut(id) else { return };
        let has_attempt_in_flight = call.has_attempt_in_flight();
        let is_deferred = call.is_deferred();
        match &mut call.stage {
            AcquireStage::Waiting(in_queue) if awaits_confirmation || has_attempt_in_flight => {
                if matches!(in_queue.wait_state, WaitState::Blocked) {
                    in_queue.wait_state = WaitState::Overdue;
                }
            }
            AcquireStage::Attempting { .. } if has_attempt_in_flight => call.request.may_wait = false,
            // The call met a hold that is being undone, so its next attempt decides.
            AcquireStage::Attempting { last_error: None, .. } if call.unreported_grant.may_await_undo => {
                call.request.may_wait = false
            }
            AcquireStage::Attempting { last_error, .. } if !is_deferred => {
                let reason = last_error.take().unwrap_or_else(|| "it did not answer while the call waited".into());
                let answer = call.result_without_reply(reason);
                self.reject(id, answer, now);
            }
            _ => self.end_wait(id, now),
        }
    }

    /// Answers nil to a call whose wait is over. A polling `SET NX` client and an owner keep their positions for their next calls.
    fn end_wait(&mut self, id: CallId, now: MonotonicTime) {
        if self.is_client_blocked(id) && self.calls[id].request.ticket_ms > 0 {
            self.calls[id].request.may_wait = false;
            return self.issue_poll_ticket(id, now);
        }
        let call = &self.calls[id];
        if let Some(position) = call.queue_position().filter(|_| call.is_pending() && !call.is_set_nx()) {
            self.reserved_positions.reserve_after_timeout(call.request.caller.clone(), position, &self.settings, now);
        }
        self.reject(id, AcquireResult::NotGranted, now);
    }

    /// Answers nil to a queued call that is past its deadline, unless its reservation of the lock is still being confirmed.
    pub(super) fn end_wait_if_overdue(&mut self, id: CallId, now: MonotonicTime) {
        let call = &self.calls[id];
        if self.is_client_blocked(id)
            && (call.is_overdue() || !call.request.may_wait)
            && !self.scripts.is_confirming_claim(id)
        {
            self.end_wait(id, now);
        }
    }

    pub(super) fn on_disconnect(&mut self, id: CallId, now: MonotonicTime) {
        let Some(call) = self.calls.get(id).filter(|call| call.is_pending()) else { return };
        if let Some(position) =
            call.queue_position().or(call.request.inherited_position).filter(|_| call.request.may_wait)
        {
            self.reserved_positions.reserve(call.request.caller.clone(), position, &self.settings, now);
        }
        self.end_call(id, AcquireStage::Ended { reserves_position: true }, now);
    }

    /// Aborts a deadlock victim, unless it is about to get the lock. A `SET NX` gets nil instead of the error, and may keep its queue
    /// position, because a position blocks no client.
    pub(super) fn on_deadlock_abort(&mut self, id: CallId, cycle: Arc<AbortedCycle>, now: MonotonicTime) {
        if !self.is_waiting(id) {
            return;
        }
        if self.calls[id].is_set_nx() {
            self.end_wait(id, now);
        } else {
            self.reject(id, AcquireResult::Deadlock(cycle), now);
        }
    }

    pub(super) fn on_cancel(&mut self, owner: &[u8], now: MonotonicTime) {
        if let Some(actor) = OwnerId::new(owner).map(Principal::Owner).filter(|actor| self.calls.has_caller(actor)) {
            return self.end_calls_of(&actor, now);
        }
        // A SET NX that is being granted cannot be cancelled, because its write cannot be undone.
        if let Some(id) = self.find_waiter(owner).filter(|id| !self.scripts.is_confirming_claim(*id)) {
            self.reject(id, AcquireResult::NotGranted, now);
        }
    }

    /// Ends the waits of lower versions. A call whose script is in flight may be the holder's, so its caller decides after the reply.
    pub(super) fn on_superseded(&mut self, highest: u64, now: MonotonicTime) {
        let is_superseded = |call: &AcquireState| {
            call.request.version.is_some_and(|version| version < highest)
                && !call.has_attempt_in_flight()
                && call.queued_state().is_some_and(|in_queue| !in_queue.must_reacquire)
        };
        for id in self.ranked_waiters.in_order() {
            if is_superseded(&self.calls[id]) && self.is_waiting(id) {
                self.reject(id, AcquireResult::Superseded { highest }, now);
            }
        }
    }

    /// Ends the call if it is an alternative of `holder`, who has the lock through another call.
    pub(super) fn end_alternative_of(&mut self, holder: Option<OwnerId>, id: CallId, now: MonotonicTime) {
        let alternative = self.calls.get(id).filter(|call| call.is_pending() && call.request.alternative.is_some());
        if alternative.is_some_and(|call| holder.map(Principal::Owner).as_ref() == Some(&call.request.caller)) {
            self.actions.push(Action::Reply { call: id, answer: AcquireResult::LookAgain });
            self.on_disconnect(id, now);
        }
    }

    /// Handles a release by `owner` through another node: ends the owner's calls that arrived up to `at_us`, by the upstream's clock.
    pub(super) fn on_remote_release(&mut self, owner: OwnerId, at_us: u64, now: MonotonicTime) {
        let actor = Principal::Owner(owner);
        self.reserved_positions.remove_if_arrived_by(&actor, at_us);
        for id in self.calls.pending_calls_of(&actor) {
            if self.calls[id].arrival.record_release(at_us) {
                self.reject(id, AcquireResult::NotGranted, now);
            }
        }
    }

    pub(super) fn on_shutdown(&mut self, now: MonotonicTime) {
        let is_waiter = |call: &&AcquireState| call.is_pending() && (call.request.may_wait || call.has_ticket());
        let mut waiting: Vec<CallId> = self.calls.iter().filter(is_waiter).map(|call| call.request.call).collect();
        waiting.sort_unstable();
        for id in waiting {
            let call = &self.calls[id];
            // The write of a SET NX cannot be undone, so the script in flight decides the result.
            if call.is_set_nx() && !call.has_ticket() && (call.has_attempt_in_flight() || self.is_confirming_claim(id))
            {
                self.calls[id].request.ticket_ms = 0;
                self.on_timeout(id, now);
            } else {
                self.reject(id, AcquireResult::ShuttingDown, now);
            }
        }
        self.reserved_positions = ReservedQueuePositions::default();
        // The process may not live until the backoff is over.
        self.check_backoff.end_failure_pause();
    }

    pub(super) fn end_calls_of(&mut self, actor: &Principal, now: MonotonicTime) {
        self.reserved_positions.remove(actor);
        for id in self.calls.pending_calls_of(actor) {
            self.reject(id, AcquireResult::NotGranted, now);
        }
    }

    /// Ends a pending call without the lock. Does nothing if the call has already ended.
    pub(super) fn reject(&mut self, id: CallId, answer: AcquireResult, now: MonotonicTime) {
        let Some(call) = self.calls.get(id).filter(|call| call.is_pending()) else { return };
        // A polling client that only keeps its queue position has already been answered.
        if !call.has_ticket() {
            self.actions.push(Action::Reply { call: id, answer });
        }
        self.end_call(id, AcquireStage::Ended { reserves_position: false }, now);
    }

    /// Removes a pending call from the queue and marks it as granted or ended.
    pub(super) fn end_call(&mut self, id: CallId, stage: AcquireStage, now: MonotonicTime) {
        self.dequeue(id);
        self.unconfirmed_set_nx.remove(&id);
        let call = &mut self.calls[id];
        if matches!(stage, AcquireStage::Granted(_)) {
            self.reserved_positions.remove(&call.request.caller);
        }
        if let Some(reserved) = call.take_reserved_claim() {
            self.scripts.schedule_grant_undo(reserved, call.claim_ms(&self.settings), now);
        }
        if !call.has_attempt_in_flight() {
            self.clean_up_unreported_grant(id, now);
        }
        self.calls.end_call(id, stage);
        // If the call was told to resume, no reply is left that would resume the calls behind it.
        if self.calls[id].is_deferred() {
            self.actions.extend(self.calls.next_to_resume(&self.calls[id].request.caller).map(Action::ResumeAttempt));
        }
        self.calls.remove_if_finished(id);
    }

    /// Undoes a grant that the call took over from an older call. If a reply for the call was lost, schedules a read of the key.
    pub(super) fn clean_up_unreported_grant(&mut self, id: CallId, now: MonotonicTime) {
        let call = &mut self.calls[id];
        let (inherited, is_reply_lost) = call.unreported_grant.take_pending();
        if let Some(value) = inherited {
            self.scripts.schedule_grant_undo(value, call.undo_window_ms(&self.settings), now);
        }
        if is_reply_lost {
            self.mark_grant_unverified(id, now);
        }
    }
}
