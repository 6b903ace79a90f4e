//! Sends a wait queue's hand-over scripts, one at a time. Each script confirms a reservation, undoes a grant or only reads the key. It then
//! gives a free lock to the best waiter, and updates this node's entry in the upstream queue.

use super::event::{AcquireResult, Action, HandOverOutcome, HandOverTask, ObservedLock, SentScript};
use super::state::{Claim, QueueJob};
use super::wait_queue::WaitQueue;
use crate::domain::MonotonicTime;
use crate::testing::injected_bug;

impl WaitQueue {
    pub(super) fn send_due_job(&mut self, now: MonotonicTime) {
        if self.jobs.is_in_flight() {
            return;
        }
        self.jobs.drop_expired(now);
        self.calls.unpin(self.lost_replies.take_expired(now));
        self.registration.expire_orphan(self.best_waiter(), self.settings.queue_key_ttl_ms, now);
        if self.next_job_at().is_none_or(|at| at > now) {
            return;
        }
        self.pacing.on_job_sent();
        self.lost_replies.begin_check();
        let (job, task) = self.next_job(now);
        self.jobs.begin(job, self.key.lease_version);
        let grant_step = self.grant_step_excluding(None, now);
        self.actions.push(Action::SendHandOver { task, grant_step });
    }

    pub(super) fn next_job_at(&self) -> Option<MonotonicTime> {
        let has_waiters = !self.ranked_waiters.is_empty();
        let needs_verification = self.lost_replies.needs_check()
            || self.registration.is_stale(self.best_waiter())
            || (self.pacing.needs_check && has_waiters);
        let backlog_at = self.jobs.has_backlog().then(MonotonicTime::default);
        let verify_at = needs_verification.then_some(self.pacing.no_progress_backoff.not_before);
        let check_at = self.key.next_check_at(self.settings.poll_interval_ms).filter(|_| has_waiters);
        let at = backlog_at.into_iter().chain(verify_at).chain(check_at).min()?;
        Some(at.max(self.pacing.failure_backoff.not_before))
    }

    fn next_job(&mut self, now: MonotonicTime) -> (QueueJob, HandOverTask) {
        loop {
            let job = self.jobs.pop();
            match job.clone() {
                QueueJob::Check => return (job, HandOverTask::Check),
                QueueJob::Undo(undo) => return (job, HandOverTask::Undo(undo.value)),
                QueueJob::Confirm(Claim { call, value }) => {
                    match self.calls.get_mut(call).and_then(|call| call.pin_and_offer(&self.settings)) {
                        Some(offer) => return (job, HandOverTask::Confirm { claim: value, offer }),
                        // The waiter that the lock is reserved for has left the queue.
                        None => self.jobs.schedule_undo(value, self.settings.claim_ms, now),
                    }
                }
            }
        }
    }

    pub(super) fn on_job_reply(&mut self, sent: SentScript, outcome: HandOverOutcome, now: MonotonicTime) {
        let (job, lease_version) = self.jobs.finish();
        let claim = if let QueueJob::Confirm(claim) = &job { Some(claim) } else { None };
        let was_lost = matches!(outcome, HandOverOutcome::ReplyLost);
        match (&job, &outcome) {
            (QueueJob::Check, HandOverOutcome::Held { .. } | HandOverOutcome::Free { .. }) => {
                self.pacing.on_check_without_progress(&self.settings, now)
            }
            _ => self.pacing.record_progress(),
        }
        match outcome {
            HandOverOutcome::HandedOver { recipient, registered } => {
                self.record_registration(registered, &sent);
                self.on_job_succeeded(now);
                self.resolve_unconfirmed(None, now);
                self.record_hand_over(recipient, now);
            }
            HandOverOutcome::Confirmed { grant, registered } => {
                self.record_registration(registered, &sent);
                self.on_job_succeeded(now);
                if let Some(claim) = claim {
                    self.on_claim_confirmed(claim.call, grant, now);
                }
            }
            HandOverOutcome::Free { registered } => {
                self.record_registration(registered, &sent);
                self.on_job_succeeded(now);
                self.resolve_unconfirmed(None, now);
                self.record_key_free();
            }
            HandOverOutcome::ExpiryPassed { registered } => {
                self.record_registration(registered, &sent);
                self.on_job_succeeded(now);
                if let Some(claim) = claim {
                    if !injected_bug("expired-set-nx-keeps-waiting") {
                        self.reject(claim.call, AcquireResult::NotGranted, now);
                    }
                    self.jobs.schedule_undo(claim.value.clone(), self.settings.claim_ms, now);
                }
            }
            HandOverOutcome::Held { observed_lock, registered } => {
                self.record_registration(registered, &sent);
                self.key.record_lease_from_job(observed_lock.remaining_ms, lease_version, now);
                self.on_job_found_holder(&job, &observed_lock, now);
            }
            failure => self.on_job_failed(&job, failure, &sent, now),
        }
        if let Some(claim) = claim {
            self.on_confirmation_ended(claim.call, was_lost, now);
            self.calls.unpin([claim.call]);
        }
        self.calls.unpin(sent.offered);
    }

    fn on_job_found_holder(&mut self, job: &QueueJob, observed_lock: &ObservedLock, now: MonotonicTime) {
        // The undo may have missed because a newer call of the owner reacquired the lock. That call must undo it if its client leaves too.
        if let QueueJob::Undo(undo) = job
            && let Some(newer) = observed_lock.local_call.and_then(|local_call| self.calls.get_mut(local_call.call))
        {
            newer.unreported.replaced = Some(undo.value.clone());
        }
        // Record the holder first: the value may name a call that the next line removes from the call table.
        self.record_holder(observed_lock, now);
        self.on_job_succeeded(now);
    }

    fn on_job_succeeded(&mut self, now: MonotonicTime) {
        self.pacing.on_job_succeeded();
        self.key.checked_at = now;
        self.calls.unpin(self.lost_replies.take_checked());
    }

    fn on_job_failed(&mut self, job: &QueueJob, failure: HandOverOutcome, sent: &SentScript, now: MonotonicTime) {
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
                self.registration.on_script_failed(!sent.offered.is_empty());
            }
            // The lost script may have confirmed the grant. The next read of the key will show whether it did.
            (HandOverOutcome::ReplyLost, QueueJob::Confirm(_)) => {}
            // An undo compares the full lock value, so it is safe to resend even if it has already run.
            _ => self.jobs.retry(job),
        }
        self.pacing.on_job_failed(&self.settings, self.key.checked_at.0, now);
        self.lost_replies.on_check_failed();
        if matches!(failure, HandOverOutcome::ReplyLost) {
            self.record_lost_reply(sent, now);
        }
    }
}
