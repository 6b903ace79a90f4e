//! Sends a wait queue's hand-over scripts, one at a time. Each script confirms a reservation, undoes a grant or only reads the key. It then
//! gives a free lock to the best waiter, and updates this node's entry in the upstream queue.

use lockgate_core::domain::{CallId, MonotonicTime};
use lockgate_core::locks::HandOverTask;

use super::event::{AcquireResult, Action, HandOverOutcome, ObservedLock, SentScript};
use super::state::{AcquireStage, LockClaim, QueueScript};
use super::wait_queue::WaitQueue;

impl WaitQueue {
    pub(super) fn send_hand_over_if_due(&mut self, now: MonotonicTime) {
        if self.scripts.is_in_flight() {
            return;
        }
        self.scripts.drop_expired_undos(now);
        self.calls.unpin(self.unverified_grants.take_expired(now));
        self.upstream_entry.expire_if_orphaned(self.best_waiter(), self.calls.last_deadline, now);
        if self.next_hand_over_at().is_none_or(|at| at > now) {
            return;
        }
        self.check_backoff.on_script_sent();
        self.unverified_grants.begin_check();
        let (job, task) = self.take_next_script(now);
        self.scripts.mark_in_flight(job, self.key_state.lease_version);
        let grant_input = self.build_admission_input(None, now);
        self.actions.push(Action::SendHandOver { task, grant_input });
    }

    pub(super) fn next_hand_over_at(&self) -> Option<MonotonicTime> {
        let has_waiters = !self.ranked_waiters.is_empty();
        let needs_verification = self.unverified_grants.needs_check()
            || self.upstream_entry.is_stale(self.best_waiter())
            || (self.check_backoff.needs_check && has_waiters);
        let backlog_at = self.scripts.has_unsent().then(MonotonicTime::default);
        let verify_at = needs_verification.then_some(self.check_backoff.no_progress_backoff.not_before);
        let check_at = self.key_state.next_check_at(self.settings.poll_interval_ms).filter(|_| has_waiters);
        let at = backlog_at.into_iter().chain(verify_at).chain(check_at).min()?;
        Some(at.max(self.check_backoff.failure_backoff.not_before))
    }

    fn take_next_script(&mut self, now: MonotonicTime) -> (QueueScript, HandOverTask) {
        if let Some(task) = self.verification_task() {
            return (QueueScript::Check, task);
        }
        loop {
            let job = self.scripts.pop();
            match job.clone() {
                QueueScript::Check => return (job, HandOverTask::Check),
                QueueScript::Undo(undo) => return (job, HandOverTask::Undo(undo.value)),
                QueueScript::Confirm(LockClaim { call, value }) => {
                    match self.calls.get_mut(call).and_then(|call| call.pin_as_candidate(&self.settings, now)) {
                        Some(offer) => return (job, HandOverTask::Confirm { claim: value, offer }),
                        // The waiter that the lock is reserved for has left the queue.
                        None => self.scripts.schedule_grant_undo(value, self.settings.claim_ms, now),
                    }
                }
            }
        }
    }

    pub(super) fn on_hand_over_reply(&mut self, sent: SentScript, outcome: HandOverOutcome, now: MonotonicTime) {
        let (job, lease_version) = self.scripts.take_in_flight();
        let claim = if let QueueScript::Confirm(claim) = &job { Some(claim) } else { None };
        let was_lost = matches!(outcome, HandOverOutcome::ReplyLost);
        match (&job, &outcome) {
            (QueueScript::Check, HandOverOutcome::Held { .. } | HandOverOutcome::Free { .. }) => {
                self.check_backoff.on_check_without_progress(&self.settings, now)
            }
            _ => self.check_backoff.record_progress(),
        }
        match outcome {
            HandOverOutcome::HandedOver { recipient, registered } => {
                self.record_registered_waiter(registered, &sent);
                self.on_script_succeeded(now);
                self.resolve_unconfirmed_claims(None, now);
                self.record_hand_over(recipient, now);
            }
            HandOverOutcome::Confirmed { grant, registered } => {
                self.record_registered_waiter(registered, &sent);
                self.on_script_succeeded(now);
                if let Some(claim) = claim {
                    self.on_claim_confirmed(claim.call, grant, now);
                }
            }
            HandOverOutcome::Free { registered } => {
                self.record_registered_waiter(registered, &sent);
                self.on_script_succeeded(now);
                self.resolve_unconfirmed_claims(None, now);
                self.record_key_free();
            }
            HandOverOutcome::ExpiryPassed { registered } => {
                self.record_registered_waiter(registered, &sent);
                self.on_script_succeeded(now);
                if let Some(claim) = claim {
                    self.reject(claim.call, AcquireResult::NotGranted, now);
                    self.scripts.schedule_grant_undo(claim.value.clone(), self.settings.claim_ms, now);
                }
            }
            HandOverOutcome::Held { observed_lock, registered } => {
                self.record_registered_waiter(registered, &sent);
                self.key_state.record_lease_from_hand_over(observed_lock.remaining_ms, lease_version, now);
                self.on_script_found_holder(&job, &observed_lock, now);
            }
            failure => self.on_script_failed(&job, failure, &sent, now),
        }
        if let Some(claim) = claim {
            self.after_claim_confirmation(claim.call, was_lost, now);
            self.calls.unpin([claim.call]);
        }
        self.calls.unpin(sent.candidate_calls);
    }

    fn on_script_found_holder(&mut self, job: &QueueScript, observed_lock: &ObservedLock, now: MonotonicTime) {
        self.record_replaced_grants(job, observed_lock);
        // Record the holder first: the value may name a call that the next line removes from the call table.
        self.record_holder(observed_lock, now);
        self.on_script_succeeded(now);
    }

    pub(super) fn record_replaced_grants(&mut self, job: &QueueScript, observed_lock: &ObservedLock) {
        // The undo may have missed because a newer call of the owner reacquired the lock. That call must undo it if its client leaves too.
        if let QueueScript::Undo(undo) = job
            && let Some(newer) = observed_lock.local_grantee.and_then(|local_call| self.calls.get_mut(local_call.call))
        {
            newer.unreported_grant.replaced_values.push(undo.value.clone());
        }
        if let Some(named) = observed_lock.local_grantee.filter(|named| named.is_reacquired) {
            self.record_possibly_replaced_grants(named.call);
        }
    }

    /// The call `newer` has reacquired the lock, so the key no longer shows whether one of the calls being verified had been granted it.
    /// Only the reply to that call's acquire script does.
    fn record_possibly_replaced_grants(&mut self, newer: CallId) {
        let has_ended = |id: &CallId| matches!(self.calls[*id].stage, AcquireStage::Ended { .. });
        let ended: Vec<CallId> = self.unverified_grants.being_checked().filter(has_ended).collect();
        if let Some(call) = self.calls.get_mut(newer).filter(|call| call.has_attempt_in_flight()) {
            call.unreported_grant.ended_calls.extend(ended);
        }
    }

    fn on_script_succeeded(&mut self, now: MonotonicTime) {
        self.check_backoff.on_script_succeeded();
        self.key_state.checked_at = now;
        self.calls.unpin(self.unverified_grants.take_checked());
    }

    fn on_script_failed(&mut self, job: &QueueScript, failure: HandOverOutcome, sent: &SentScript, now: MonotonicTime) {
        match (&failure, job) {
            (HandOverOutcome::Failed { error, is_final: true }, _) => {
                for id in self.ranked_waiters.in_order() {
                    // Redis refuses a SET NX on any existing key with nil, whatever its type.
                    let answer = if self.calls[id].is_set_nx() {
                        AcquireResult::NotGranted
                    } else {
                        AcquireResult::Failed(error.clone())
                    };
                    self.reject(id, answer, now);
                }
                self.upstream_entry.on_script_failed(!sent.candidate_calls.is_empty());
            }
            // The lost script may have confirmed the grant. The next read of the key will show whether it did.
            (HandOverOutcome::ReplyLost, QueueScript::Confirm(_)) => {}
            // An undo compares the full lock value, so it is safe to resend even if it has already run.
            _ => self.scripts.retry(job),
        }
        self.check_backoff.on_script_failed(&self.settings, self.key_state.checked_at.0, now);
        self.unverified_grants.on_check_failed();
        if matches!(failure, HandOverOutcome::ReplyLost) {
            self.record_lost_reply(sent, now);
        }
    }
}
