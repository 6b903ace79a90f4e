//! Sends a lock call's acquire script, and handles the reply by granting, queueing or ending the call.

use std::sync::Arc;

use lockgate_core::domain::{CallId, MonotonicTime};
use lockgate_core::locks::rank::QueuePosition;
use lockgate_core::locks::{Grant, RankInput};
use lockgate_core::value::LockValue;

use super::event::{AcquireRequest, AcquireResult, Action, AttemptOutcome, SentScript};
use super::state::{AcquireStage, AcquireState, QueuedState, WaitState, backoff_ms};
use super::wait_queue::WaitQueue;

/// How often a non-waiting call sends its acquire script if the replies are lost. Each attempt can take the whole reply timeout.
pub(super) const MAX_LOST_REPLY_ATTEMPTS: u32 = 2;

impl WaitQueue {
    /// Adds a call and sends its acquire script. The caller's older calls stay until the reply, because the new client may lack access to
    /// the key.
    pub(super) fn on_acquire(&mut self, request: AcquireRequest, now: MonotonicTime) {
        let id = request.call;
        self.calls.insert(request, now);
        self.update_allowance(id);
        if !self.calls[id].is_deferred() {
            self.send_acquire_attempt(id, now);
        }
    }

    pub(super) fn on_retry(&mut self, id: CallId, now: MonotonicTime) {
        let Some(call) = self.calls.get(id).filter(|call| !call.has_attempt_in_flight()) else { return };
        if matches!(
            call.stage,
            AcquireStage::Attempting { .. } | AcquireStage::Waiting(QueuedState { must_reacquire: true, .. })
        ) {
            self.send_acquire_attempt(id, now);
        }
    }

    fn send_acquire_attempt(&mut self, id: CallId, now: MonotonicTime) {
        if !self.calls.begin_attempt(id, self.key_state.times_freed, now) {
            return;
        }
        let actor = self.calls[id].request.caller.clone();
        self.calls[id].unreported_grant.may_await_undo = self.may_have_abandoned_hold(&actor);
        let call = &self.calls[id];
        // If the call inherits no queue position, the script takes the arrival time from the upstream's clock.
        let position = self
            .calls
            .queued_position(&actor)
            .or_else(|| self.reserved_positions.get(&actor, now))
            .or(call.request.inherited_position);
        let rank_input = RankInput {
            first_call_id: position.map_or(id, |position| position.first_call_id),
            arrival_us: position.map(|position| position.arrival_us),
            promote_after_us: call.promote_after_us(self.settings.promote_after_us),
            may_queue: call.may_queue(),
            claim_ms: call.claim_ms(&self.settings),
        };
        let grant_input = self.build_grant_input(Some(&actor), now);
        if rank_input.may_queue {
            self.upstream_entry.on_attempt_sent(id, now);
        }
        self.actions.push(Action::SendAttempt { call: id, rank_input, grant_input });
    }

    pub(super) fn on_attempt_reply(&mut self, id: CallId, sent: SentScript, reply: AttemptOutcome, now: MonotonicTime) {
        let (sent_at, free_count_at_send) = self.calls.end_attempt(id);
        let would_register = self.upstream_entry.on_attempt_returned(id, sent_at);
        let actor = self.calls[id].request.caller.clone();
        let mode = self.calls.mode_of(id);
        let is_granted = matches!(reply, AttemptOutcome::Granted { .. } | AttemptOutcome::Reacquired { .. });
        match reply {
            AttemptOutcome::Granted { grant, registered } => {
                if let Some(registered) = registered {
                    self.record_registered_waiter(registered, &sent);
                }
                self.on_attempt_granted(id, grant, true, None, now);
            }
            // This call's client has disconnected. Its script reacquired a lock that was granted to an older call of the same owner. The
            // older call is still unanswered, so it receives the new value.
            AttemptOutcome::Reacquired { grant, local_call: Some(local_call), .. }
                if !self.calls[id].is_pending()
                    && local_call.call != id
                    && self.can_receive(local_call.call, &grant) =>
            {
                // The lock value names this call. Marking the call as granted keeps the queue from undoing that value.
                self.calls[id].stage = AcquireStage::Granted(grant.fence);
                self.grant_to_waiter(local_call.call, grant, !local_call.is_reacquired, false, now);
            }
            AttemptOutcome::Reacquired { grant, previous_value, was_claim, local_call } => {
                let is_new = was_claim
                    || (is_provisional(&previous_value) && !is_provisional(&grant.value))
                    || self.calls[id].unreported_grant.matches_value(&previous_value)
                    || local_call.is_some_and(|local_call| self.calls.is_grant_unreported(local_call, id))
                    || self.is_undoing_grant(&previous_value);
                self.on_attempt_granted(id, grant, is_new, Some(previous_value), now);
            }
            AttemptOutcome::HandedOver { recipient, registered, arrival_us } => {
                self.record_registered_waiter(registered, &sent);
                self.record_hand_over(recipient, now);
                self.on_attempt_refused(id, arrival_us, free_count_at_send, now);
            }
            AttemptOutcome::Refused { observed_lock, registered, arrival_us } => {
                // A refused script registers only its own call. If the reply names another call, wait for that call's own reply.
                let is_other_call = |call: CallId| call != id && self.calls.get(call).is_some();
                if let Some(registered) = registered.filter(|registered| !registered.is_some_and(is_other_call)) {
                    self.record_registered_waiter(registered, &sent);
                }
                self.key_state.record_lease_from_attempt(observed_lock.remaining_ms, now);
                self.record_holder(&observed_lock, now);
                self.end_alternative_of(observed_lock.owner, id, now);
                self.on_attempt_refused(id, arrival_us, free_count_at_send, now);
            }
            AttemptOutcome::Conflict(error) => {
                if would_register {
                    self.upstream_entry.invalidate();
                }
                self.on_attempt_conflict(id, error, now);
            }
            AttemptOutcome::NotSet => self.reject(id, AcquireResult::NotGranted, now),
            AttemptOutcome::Failed { error, is_temporary } if is_temporary && self.calls[id].request.may_wait => {
                self.on_attempt_failed(id, false, error, now);
            }
            AttemptOutcome::Failed { error, .. } => self.reject(id, AcquireResult::Failed(error), now),
            AttemptOutcome::NotSent(reason) => self.on_attempt_failed(id, false, reason, now),
            AttemptOutcome::ReplyLost(reason) => {
                // `would_register` dates from when the script was sent. The call's current state may differ, because it may have timed out.
                if would_register {
                    self.upstream_entry.invalidate();
                }
                self.record_lost_reply(&sent, now);
                self.on_attempt_failed(id, true, reason, now);
            }
        }
        if is_granted {
            self.check_after_grant(mode);
        }
        self.calls.unpin(sent.candidate_calls);
        self.actions.extend(self.calls.next_to_resume(&actor).map(Action::ResumeAttempt));
        self.calls.remove_if_finished(id);
    }

    /// Whether the call can be answered with another call's `grant`. No client may get a provisional hold, because any `LOCK.ACQUIREALL` of
    /// its owner takes that for unreported, and may undo it.
    fn can_receive(&self, id: CallId, grant: &Grant) -> bool {
        self.is_client_blocked(id)
            && (!is_provisional(&grant.value) || self.calls[id].request.value_spec.is_provisional())
    }

    /// Handles an acquire script that got the lock, because the key was free or already held by the same owner.
    fn on_attempt_granted(
        &mut self,
        id: CallId,
        grant: Grant,
        is_new: bool,
        replaced_value: Option<Arc<[u8]>>,
        now: MonotonicTime,
    ) {
        self.calls[id].unreported_grant.take_pending();
        let call = &self.calls[id];
        self.key_state.record_grant(call.request.value_spec.lease_ms(), now);
        if call.is_pending() {
            let offered_at = call.offered_at;
            self.supersede_older_calls(id, now);
            self.end_call(id, AcquireStage::Granted(grant.fence), now);
            let answer = AcquireResult::Granted { grant, is_new, is_observed: false, offered_at, replaced_value };
            self.actions.push(Action::Reply { call: id, answer });
            return;
        }
        // The queue may have read the key and reported this grant while the acquire script was still in flight.
        let is_reported = matches!(call.stage, AcquireStage::Granted(fence) if fence == grant.fence);
        if !is_new || is_reported || call.is_set_nx() {
            return;
        }
        // No client knows of this grant. It goes to the owner's newer call if there is one, otherwise to the next waiter.
        match self.calls.find_pending(&call.request.caller, AcquireState::is_attempting) {
            Some(newer) => self.calls[newer].unreported_grant.inherited_value = Some(grant.value),
            None => self.scripts.schedule_grant_undo(grant.value, call.undo_window_ms(&self.settings), now),
        }
    }

    fn on_attempt_refused(&mut self, id: CallId, arrival_us: u64, free_count_at_send: u64, now: MonotonicTime) {
        // The call is already gone if this same reply handed the lock to it.
        let Some(call) = self.calls.get_mut(id) else { return };
        // A refusal proves that the owner does not hold the key.
        call.unreported_grant.take_pending();
        let was_released = call.arrival.record_refusal(arrival_us);
        let own_position = call.request.inherited_position.unwrap_or(QueuePosition { arrival_us, first_call_id: id });
        match &mut call.stage {
            AcquireStage::Ended { reserves_position: true } if call.request.may_wait && !was_released => {
                let actor = call.request.caller.clone();
                if self.calls.queued_call_of(&actor).is_none() {
                    let position = self.reserved_positions.take(&actor, now).unwrap_or(own_position);
                    self.reserved_positions.reserve(actor, position, &self.settings, now);
                }
            }

            AcquireStage::Ended { .. } | AcquireStage::Granted(_) => {}
            // The call tried to reacquire its owner's lock, but that hold has ended. The call keeps its queue position.
            AcquireStage::Waiting(_) => self.end_wait_if_overdue(id, now),
            AcquireStage::Attempting { .. } if was_released => self.reject(id, AcquireResult::NotGranted, now),
            AcquireStage::Attempting { owner_was_granted, .. } if *owner_was_granted => {
                *owner_was_granted = false;
                self.actions.push(Action::RetryLater { call: id, after_ms: 0 });
            }
            AcquireStage::Attempting { .. } => self.join_queue(id, own_position, free_count_at_send, now),
        }
    }

    /// Queues a refused call if it may wait and the queue has room. Otherwise rejects the call.
    fn join_queue(&mut self, id: CallId, own_position: QueuePosition, free_count_at_send: u64, now: MonotonicTime) {
        let AcquireRequest { may_wait, max_waiters_override, .. } = self.calls[id].request;
        let actor = self.calls[id].request.caller.clone();
        let reserved = self.calls.queued_call_of(&actor).and_then(|older| self.calls[older].take_reserved_claim());
        let inherited = self.supersede_older_calls(id, now).or_else(|| self.reserved_positions.take(&actor, now));
        let waiting = self.ranked_waiters.len();
        let max_waiters = max_waiters_override.and_then(|limit| usize::try_from(limit).ok());
        if !self.calls[id].may_queue() {
            self.reject(id, AcquireResult::NotGranted, now);
            if let Some(position) = inherited {
                // The owner keeps its earlier queue position even though this call does not wait.
                self.reserved_positions.reserve(actor, position, &self.settings, now);
            }
        } else if waiting >= max_waiters.unwrap_or(self.settings.max_waiters) {
            let answer = if may_wait { AcquireResult::QueueFull { waiting } } else { AcquireResult::NotGranted };
            self.reject(id, answer, now);
        } else {
            let position = inherited.unwrap_or(own_position);
            self.calls[id].stage =
                AcquireStage::Waiting(QueuedState { position, wait_state: WaitState::Blocked, must_reacquire: false });
            self.enqueue(id);
            if free_count_at_send != self.key_state.times_freed {
                self.check_backoff.request_check();
            }
            match reserved {
                Some(value) => self.scripts.schedule_claim_confirmation(id, value),
                None if !may_wait => self.issue_poll_ticket(id, now),
                None => {}
            }
        }
    }

    /// Answers the same caller's older calls with nil, and returns the queue position that they had.
    fn supersede_older_calls(&mut self, id: CallId, now: MonotonicTime) -> Option<QueuePosition> {
        let actor = &self.calls[id].request.caller;
        let position = self.calls.queued_position(actor);
        for older in self.calls.pending_calls_of(actor).into_iter().take_while(|older| *older != id) {
            let answer =
                if self.calls[older].is_set_nx() { AcquireResult::NotGranted } else { AcquireResult::Replaced };
            self.reject(older, answer, now);
        }
        position
    }

    /// Handles an acquire script that failed without a grant or refusal. A call that may wait retries until its deadline. A non-waiting
    /// call retries only after a lost reply, to learn whether it got the lock.
    fn on_attempt_failed(&mut self, id: CallId, was_lost: bool, reason: Arc<str>, now: MonotonicTime) {
        let call = &mut self.calls[id];
        call.unreported_grant.is_reply_lost |= was_lost;
        match call.stage {
            AcquireStage::Granted(_) | AcquireStage::Ended { .. } => self.clean_up_unreported_grant(id, now),
            AcquireStage::Waiting(_) => {
                // The call stays queued. The next read of the key shows whether the call reacquired its owner's lock.
                self.check_backoff.request_check();
                self.end_wait_if_overdue(id, now);
            }
            AcquireStage::Attempting { attempts, ref mut last_error, .. } => {
                *last_error = Some(reason.clone());
                // A SET NX value does not identify its call, so a retry cannot show whether the lost attempt set the key.
                let is_unknowable = was_lost && call.is_set_nx();
                let wants_retry = call.request.may_wait
                    || (call.unreported_grant.is_reply_lost && attempts < MAX_LOST_REPLY_ATTEMPTS);
                if wants_retry && !is_unknowable {
                    let after_ms = backoff_ms(&self.settings, attempts, id.0);
                    self.actions.push(Action::RetryLater { call: id, after_ms });
                } else {
                    let answer = call.result_without_reply(reason);
                    self.reject(id, answer, now);
                }
            }
        }
    }
}

fn is_provisional(value: &[u8]) -> bool {
    LockValue::parse(value).is_some_and(|fields| fields.is_provisional())
}
