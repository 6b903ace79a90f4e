//! Updates a wait queue from script replies and key reads: the lock's holder, hand-overs, and this node's entry in the upstream queue.

use super::event::{
    AcquireResult, Action, Actor, Grant, GrantRecipient, ObservedLock, RegisteredCall, ReleaseScriptOutcome, SentScript,
};
use super::state::Stage;
use super::wait_queue::WaitQueue;
use crate::domain::{CallId, MonotonicTime, OwnerId};
use crate::testing::injected_bug;

impl WaitQueue {
    pub(super) fn on_release_reply(&mut self, sent: SentScript, outcome: ReleaseScriptOutcome, now: MonotonicTime) {
        match outcome {
            ReleaseScriptOutcome::Freed { recipient, registered } => {
                if let Some(registered) = registered {
                    self.record_registration(registered, &sent);
                }
                match recipient {
                    Some(recipient) => self.record_hand_over(recipient, now),
                    None => self.record_key_free(),
                }
            }
            ReleaseScriptOutcome::Unchanged => {}
            ReleaseScriptOutcome::ReplyLost => {
                self.record_key_free();
                self.record_lost_reply(&sent, now);
            }
        }
        self.calls.unpin(sent.offered);
    }

    pub(super) fn on_observed(&mut self, holder: Option<ObservedLock>, registered: RegisteredCall, now: MonotonicTime) {
        (self.key.is_watched, self.key.last_observed) = (true, holder.as_ref().map(|lock| lock.value.clone()));
        self.registration.on_watch_report(registered, &self.calls);
        match &holder {
            None if injected_bug("ignore-observed-free-key") => {}
            None => self.pacing.request_check(),
            Some(observed_lock) => self.record_holder(observed_lock, now),
        }
        self.key.set_expiry(holder.and_then(|lock| lock.remaining_ms), now);
    }

    pub(super) fn record_registration(&mut self, registered: RegisteredCall, sent: &SentScript) {
        self.registration.on_script_report(registered, sent.epoch, self.best_waiter(), &self.calls);
    }

    pub(super) fn record_key_free(&mut self) {
        self.key.record_free();
        if !self.ranked_waiters.is_empty() {
            self.pacing.request_check();
        }
    }

    /// Handles a lost script reply. The script may have granted the lock to any of the candidate waiters that were sent with it.
    pub(super) fn record_lost_reply(&mut self, sent: &SentScript, now: MonotonicTime) {
        for offered in &sent.offered {
            self.mark_unverified(*offered, now);
        }
        self.registration.on_reply_lost(!sent.offered.is_empty());
    }

    /// Keeps the call in the table until a read of the key shows whether the call was granted the lock.
    pub(super) fn mark_unverified(&mut self, id: CallId, now: MonotonicTime) {
        if let Some(call) = self.calls.get_mut(id)
            && self.lost_replies.mark_unverified(id, call.undo_window_ms(&self.settings), now)
        {
            call.pin();
        }
    }

    /// Records that a script of this node gave the key to a waiter.
    pub(super) fn record_hand_over(&mut self, recipient: GrantRecipient, now: MonotonicTime) {
        match recipient {
            GrantRecipient::LocalWaiter { call, grant } => self.grant_to_waiter(call, grant, true, now),
            GrantRecipient::Claimed { call, value } => {
                let claim_ms = call.and_then(|id| self.calls.get(id)).map(|call| call.claim_ms(&self.settings));
                self.key.record_grant(Some(claim_ms.unwrap_or(self.settings.claim_ms)), now);
                if let Some(call) = call {
                    self.record_claim(call, value, now);
                }
            }
        }
    }

    /// Answers a waiter that was granted the lock by another script, such as a release. Undoes the grant if the waiter has left.
    pub(super) fn grant_to_waiter(&mut self, id: CallId, grant: Grant, is_new: bool, now: MonotonicTime) {
        let call = &self.calls[id];
        let lease_ms = call.request.value_spec.lease_ms();
        match call.stage {
            Stage::Waiting(_) => {
                let actor = call.request.actor.clone();
                self.end_call(id, Stage::Granted(grant.fence), now);
                for newer in self.calls.pending(&actor) {
                    let has_attempt_in_flight = self.calls[newer].has_attempt_in_flight();
                    if let Stage::Attempting { owner_was_granted, .. } = &mut self.calls[newer].stage {
                        *owner_was_granted = has_attempt_in_flight;
                    }
                }
                self.actions.push(Action::Reply { call: id, answer: AcquireResult::Granted { grant, is_new } });
            }
            Stage::Attempting { .. } => unreachable!("a call is offered only after its own attempt has returned"),
            // This grant has already been reported to the client.
            Stage::Granted(fence) if fence == grant.fence => return,
            // The client has disconnected, or has already had the lock and released it.
            Stage::Granted(_) | Stage::Ended { .. } if injected_bug("keep-undelivered-grant") => {}
            Stage::Granted(_) | Stage::Ended { .. } => {
                self.jobs.schedule_undo(grant.value, call.undo_window_ms(&self.settings), now);
            }
        }
        self.key.record_grant(lease_ms, now);
    }

    /// Records the lock's current holder. If that is a pending call of this node, the reply with its grant is lost or still in flight.
    pub(super) fn record_holder(&mut self, observed_lock: &ObservedLock, now: MonotonicTime) {
        self.resolve_unconfirmed(Some(&observed_lock.value), now);
        let Some(named) = observed_lock.local_call else {
            return self.repeat_hold_of(observed_lock.owner.as_ref());
        };
        if named.is_claim && !injected_bug("grant-unconfirmed-claim") {
            return self.record_claim(named.call, observed_lock.value.clone(), now);
        }
        // The value can name a call that was never queued here, such as a LOCK.TRANSFER.
        let Some(call) = self.calls.get(named.call) else {
            return self.repeat_hold_of(observed_lock.owner.as_ref());
        };
        let grant = Grant { fence: named.fence, value: observed_lock.value.clone() };
        let is_new = !named.is_repeat;
        match call.stage {
            // The call reacquired the lock. Wait for its script's reply, which alone shows whose grant it replaced.
            Stage::Waiting(_)
                if named.is_repeat && call.has_attempt_in_flight() && !injected_bug("report-repeat-early") => {}
            Stage::Waiting(_) => {
                self.grant_to_waiter(named.call, grant, is_new, now);
                self.key.set_expiry(observed_lock.remaining_ms, now);
            }
            Stage::Ended { .. } if is_new && !call.has_attempt_in_flight() => {
                self.jobs.schedule_undo(grant.value, call.undo_window_ms(&self.settings), now);
            }
            // The call's earlier hold has ended, and a late script granted it the lock a second time. No client knows of this grant.
            Stage::Granted(fence) if is_new && fence != named.fence && !call.has_attempt_in_flight() => {
                self.jobs.schedule_undo(grant.value, call.undo_window_ms(&self.settings), now);
            }
            // Nothing to do: either the reply to the call's acquire script will handle the grant, or the owner already knows of it.
            Stage::Ended { .. } | Stage::Attempting { .. } | Stage::Granted(_) => {}
        }
    }

    /// If `owner` got the lock through another call, possibly on another node, makes its queued call reacquire the lock with the same
    /// fence.
    fn repeat_hold_of(&mut self, owner: Option<&OwnerId>) {
        let Some(id) = owner.and_then(|owner| self.calls.queued(&Actor::Owner(owner.clone()))) else { return };
        if self.calls[id].has_attempt_in_flight() || self.jobs.is_confirming(id) {
            return;
        }
        if let Some(in_queue) = self.calls[id].in_queue_mut().filter(|in_queue| !in_queue.must_repeat) {
            if injected_bug("owner-waits-for-itself") {
                return;
            }
            in_queue.must_repeat = true;
            self.actions.push(Action::ResumeAttempt(id));
        }
    }
}
