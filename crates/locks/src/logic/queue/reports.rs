//! Updates a wait queue from script replies and key reads: the lock's holder, hand-overs, and this node's entry in the upstream queue.

use lockgate_core::domain::{CallId, MonotonicTime, OwnerId};
use lockgate_core::group::{GroupMarker, is_group_marker};
use lockgate_core::locks::{Grant, GrantRecipient, RegisteredWaiter};
use lockgate_core::mode::LockMode;

use super::event::{AcquireResult, Action, ObservedLock, Principal, ReleaseScriptOutcome, SentScript};
use super::state::AcquireStage;
use super::wait_queue::WaitQueue;

impl WaitQueue {
    pub(super) fn on_release_reply(&mut self, sent: SentScript, outcome: ReleaseScriptOutcome, now: MonotonicTime) {
        match outcome {
            ReleaseScriptOutcome::Freed { recipient, registered } => {
                if let Some(registered) = registered {
                    self.record_registered_waiter(registered, &sent);
                }
                match recipient {
                    Some(recipient) => self.record_hand_over(recipient, now),
                    None => self.record_key_free(),
                }
            }
            ReleaseScriptOutcome::Group { observed_lock, registered } => {
                self.record_registered_waiter(registered, &sent);
                self.key_state.record_lease_from_attempt(observed_lock.remaining_ms, now);
                self.record_holder(&observed_lock, now);
            }
            ReleaseScriptOutcome::Unchanged => {}
            ReleaseScriptOutcome::ReplyLost => {
                self.record_key_free();
                self.record_lost_reply(&sent, now);
            }
        }
        self.calls.unpin(sent.candidate_calls);
    }

    pub(super) fn on_key_observed(
        &mut self,
        holder: Option<ObservedLock>,
        registered: RegisteredWaiter,
        now: MonotonicTime,
    ) {
        if let Some((lock, marker)) = holder.as_ref().and_then(|lock| Some((lock, GroupMarker::parse(&lock.value)?))) {
            self.on_group_observed(lock, &marker);
        }
        self.key_state.is_watched = true;
        self.key_state.last_value = holder.as_ref().map(|lock| lock.value.clone());
        self.upstream_entry.on_watch_report(registered, &self.calls);
        match &holder {
            None => self.check_backoff.request_check(),
            Some(observed_lock) => self.record_holder(observed_lock, now),
        }
        self.key_state.set_expiry(holder.and_then(|lock| lock.remaining_ms), now);
    }

    pub(super) fn record_registered_waiter(&mut self, registered: RegisteredWaiter, sent: &SentScript) {
        self.upstream_entry.on_script_report(registered, sent.registration_epoch, self.best_waiter(), &self.calls);
    }

    pub(super) fn record_key_free(&mut self) {
        self.key_state.record_free();
        if !self.ranked_waiters.is_empty() {
            self.check_backoff.request_check();
        }
    }

    /// Handles a lost script reply. The script may have granted the lock to any of the candidate waiters that were sent with it.
    pub(super) fn record_lost_reply(&mut self, sent: &SentScript, now: MonotonicTime) {
        for offered in &sent.candidate_calls {
            self.mark_grant_unverified(*offered, now);
        }
        self.upstream_entry.on_reply_lost(!sent.candidate_calls.is_empty());
    }

    /// Keeps the call in the table until a read of the key shows whether the call was granted the lock.
    pub(super) fn mark_grant_unverified(&mut self, id: CallId, now: MonotonicTime) {
        if let Some(call) = self.calls.get_mut(id)
            && self.unverified_grants.mark_unverified(id, call.undo_window_ms(&self.settings), now)
        {
            call.pin();
        }
    }

    /// Records that a script of this node gave the key to a waiter.
    pub(super) fn record_hand_over(&mut self, recipient: GrantRecipient, now: MonotonicTime) {
        match recipient {
            GrantRecipient::LocalWaiter { call, grant } => {
                let mode = self.calls.mode_of(call);
                self.grant_to_waiter(call, grant, true, false, now);
                self.check_after_grant(mode);
            }
            GrantRecipient::Claimed { call, value } => {
                let claim_ms = call.and_then(|id| self.calls.get(id)).map(|call| call.claim_ms(&self.settings));
                self.key_state.record_grant(Some(claim_ms.unwrap_or(self.settings.claim_ms)), now);
                if let Some(call) = call {
                    self.record_lock_claim(call, value, now);
                }
            }
        }
    }

    /// Answers a waiter that was granted the lock by another script, such as a release. Undoes the grant if the waiter has left.
    pub(super) fn grant_to_waiter(
        &mut self,
        id: CallId,
        grant: Grant,
        is_new: bool,
        is_observed: bool,
        now: MonotonicTime,
    ) {
        let call = &self.calls[id];
        let lease_ms = call.request.value_spec.lease_ms();
        match call.stage {
            AcquireStage::Waiting(_) => {
                let actor = call.request.caller.clone();
                let answer = AcquireResult::Granted {
                    grant: grant.clone(),
                    is_new,
                    is_observed,
                    offered_at: call.offered_at,
                    replaced_value: None,
                };
                self.end_call(id, AcquireStage::Granted(grant.fence), now);
                for newer in self.calls.pending_calls_of(&actor) {
                    let has_attempt_in_flight = self.calls[newer].has_attempt_in_flight();
                    if let AcquireStage::Attempting { owner_was_granted, .. } = &mut self.calls[newer].stage {
                        *owner_was_granted = has_attempt_in_flight;
                    }
                }
                self.actions.push(Action::Reply { call: id, answer });
            }
            AcquireStage::Attempting { .. } => {
                unreachable!("a call is offered only after its own attempt has returned")
            }
            // This grant has already been reported to the client.
            AcquireStage::Granted(fence) if fence == grant.fence => return,
            // The client has disconnected, or has already had the lock and released it.
            AcquireStage::Granted(_) | AcquireStage::Ended { .. } => {
                self.scripts.schedule_grant_undo(grant.value, call.undo_window_ms(&self.settings), now);
            }
        }
        self.key_state.record_grant(lease_ms, now);
    }

    /// Records the lock's current holder. If that is a pending call of this node, the reply with its grant is lost or still in flight.
    pub(super) fn record_holder(&mut self, observed_lock: &ObservedLock, now: MonotonicTime) {
        self.resolve_unconfirmed_claims(Some(&observed_lock.value), now);
        self.key_state.has_group = is_group_marker(&observed_lock.value);
        if self.key_state.has_group {
            return self.record_group(observed_lock);
        }
        let Some(named) = observed_lock.local_grantee else {
            return self.make_waiter_reacquire(observed_lock.owner.as_ref(), now);
        };
        if named.is_lock_claim {
            return self.record_lock_claim(named.call, observed_lock.value.clone(), now);
        }
        // The value can name a call that was never queued here, such as a LOCK.TRANSFER.
        let Some(call) = self.calls.get(named.call) else {
            // A waiter that is back in the queue must not reacquire its own unconfirmed grant.
            if self.is_undoing_grant(&observed_lock.value) {
                return;
            }
            return self.make_waiter_reacquire(observed_lock.owner.as_ref(), now);
        };
        let grant = Grant { fence: named.fence, value: observed_lock.value.clone() };
        let is_new = !named.is_reacquired;
        match call.stage {
            // The call reacquired the lock. Wait for its script's reply, which alone shows whose grant it replaced.
            AcquireStage::Waiting(_) if named.is_reacquired && call.has_attempt_in_flight() => {}
            AcquireStage::Waiting(_) => {
                self.grant_to_waiter(named.call, grant, is_new, true, now);
                self.key_state.set_expiry(observed_lock.remaining_ms, now);
            }
            AcquireStage::Ended { .. } if is_new && !call.has_attempt_in_flight() => {
                self.scripts.schedule_grant_undo(grant.value, call.undo_window_ms(&self.settings), now);
            }
            // The call's earlier hold has ended, and a late script granted it the lock a second time. No client knows of this grant.
            AcquireStage::Granted(fence) if is_new && fence != named.fence && !call.has_attempt_in_flight() => {
                self.scripts.schedule_grant_undo(grant.value, call.undo_window_ms(&self.settings), now);
            }
            // Nothing to do: either the reply to the call's acquire script will handle the grant, or the owner already knows of it.
            AcquireStage::Ended { .. } | AcquireStage::Attempting { .. } | AcquireStage::Granted(_) => {}
        }
    }

    /// If `owner` got the lock through another call, possibly on another node, makes its queued call reacquire the lock with the same
    /// fence.
    fn make_waiter_reacquire(&mut self, owner: Option<&OwnerId>, now: MonotonicTime) {
        // A shared request would downgrade a hold that another call relies on.
        self.make_waiter_repeat(owner, LockMode::EXCLUSIVE, now);
    }

    /// Makes the queued call of `owner` send its acquire script again, if it asks for `mode`.
    pub(super) fn make_waiter_repeat(&mut self, owner: Option<&OwnerId>, mode: LockMode, now: MonotonicTime) {
        let Some(id) = owner.and_then(|owner| self.calls.queued_call_of(&Principal::Owner(owner.clone()))) else {
            return;
        };
        if self.calls[id].has_attempt_in_flight()
            || self.scripts.is_confirming_claim(id)
            || self.calls.mode_of(id) != mode
        {
            return;
        }
        if self.calls[id].request.alternative.is_some() {
            return self.end_alternative_of(owner.cloned(), id, now);
        }
        if let Some(in_queue) = self.calls[id].queued_state_mut().filter(|in_queue| !in_queue.must_reacquire) {
            in_queue.must_reacquire = true;
            self.actions.push(Action::ResumeAttempt(id));
        }
    }
}
