//! Applies what scripts and the watch link report about the key: its holder, a hand-over, and this node's registration.

use super::event::{Action, Actor, Answer, Grant, Handed, Registered, Released, Seen, Sent};
use super::line::Line;
use super::state::Stage;
use crate::domain::{CallId, Moment, OwnerId};
use crate::testing::injected_bug;

impl Line {
    pub(super) fn on_release_reply(&mut self, sent: Sent, outcome: Released, now: Moment, out: &mut Vec<Action>) {
        match outcome {
            Released::Freed { handed, registered } => {
                if let Some(registered) = registered {
                    self.note_registered(registered, &sent);
                }
                match handed {
                    Some(handed) => self.note_handed(handed, now, out),
                    None => self.note_free(),
                }
            }
            Released::Kept => {}
            Released::Lost => {
                self.note_free();
                self.note_lost_reply(&sent, now);
            }
        }
        self.calls.unpin(sent.offered);
    }

    pub(super) fn on_observed(
        &mut self,
        seen: Option<Seen>,
        registered: Registered,
        now: Moment,
        out: &mut Vec<Action>,
    ) {
        self.key.observed(seen.as_ref().map(|seen| seen.value.clone()));
        self.registration.observed(registered, &self.calls);
        match &seen {
            None if injected_bug("ignore-observed-free-key") => {}
            None => self.pacing.request_look(),
            Some(seen) => self.note_holder(seen, now, out),
        }
        self.key.expires_in(seen.and_then(|seen| seen.left_ms), now);
    }

    pub(super) fn note_registered(&mut self, registered: Registered, sent: &Sent) {
        self.registration.reported(registered, sent.epoch, self.best(), &self.calls);
    }

    pub(super) fn note_free(&mut self) {
        self.key.freed();
        if !self.queue.is_empty() {
            self.pacing.request_look();
        }
    }

    /// Handles a lost script reply. The script may have granted the lock to any waiter that it was offered.
    pub(super) fn note_lost_reply(&mut self, sent: &Sent, now: Moment) {
        for offered in &sent.offered {
            self.doubt(*offered, now);
        }
        self.registration.reply_lost(!sent.offered.is_empty());
    }

    /// Keeps the call in the table until a check has shown whether it was granted.
    pub(super) fn doubt(&mut self, id: CallId, now: Moment) {
        if let Some(call) = self.calls.get_mut(id)
            && self.lost.doubt(id, call.cleanup_ms(&self.rules), now)
        {
            call.pin();
        }
    }

    /// Records that a script of this node gave the key to a waiter.
    pub(super) fn note_handed(&mut self, handed: Handed, now: Moment, out: &mut Vec<Action>) {
        match handed {
            Handed::To { call, grant } => self.grant_to_waiter(call, grant, true, now, out),
            Handed::Claimed { call, value } => {
                let claim_ms = call.and_then(|id| self.calls.get(id)).map(|call| call.claim_ms(&self.rules));
                self.key.granted(Some(claim_ms.unwrap_or(self.rules.claim_ms)), now);
                if let Some(call) = call {
                    self.note_claim(call, value, now);
                }
            }
        }
    }

    /// Handles a grant that was made by a script other than the call's own attempt.
    pub(super) fn grant_to_waiter(
        &mut self,
        id: CallId,
        grant: Grant,
        is_new: bool,
        now: Moment,
        out: &mut Vec<Action>,
    ) {
        let call = &self.calls[id];
        let lease_ms = call.asked.form.lease_ms();
        match call.stage {
            Stage::Waiting(_) => {
                let actor = call.asked.actor.clone();
                self.end(id, Stage::Granted(grant.fence), now);
                for newer in self.calls.pending(&actor) {
                    let is_trying = self.calls[newer].is_trying();
                    if let Stage::Asking { owner_was_granted, .. } = &mut self.calls[newer].stage {
                        *owner_was_granted = is_trying;
                    }
                }
                out.push(Action::Answer { call: id, answer: Answer::Granted { grant, is_new } });
            }
            Stage::Asking { .. } => unreachable!("a call is offered only after its own attempt has returned"),
            // A second report of the same grant.
            Stage::Granted(fence) if fence == grant.fence => return,
            // The client has disconnected, or has already had the lock and released it.
            Stage::Granted(_) | Stage::Gone { .. } if injected_bug("keep-undelivered-grant") => {}
            Stage::Granted(_) | Stage::Gone { .. } => {
                self.jobs.give_back(grant.value, call.cleanup_ms(&self.rules), now);
            }
        }
        self.key.granted(lease_ms, now);
    }

    /// Records that the key was found held. If the value names a pending call, the reply with its grant is lost or still in flight.
    pub(super) fn note_holder(&mut self, seen: &Seen, now: Moment, out: &mut Vec<Action>) {
        self.settle_unconfirmed(Some(&seen.value), now, out);
        let Some(named) = seen.ours else { return self.repeat_hold_of(seen.by.as_ref(), out) };
        if named.is_claim && !injected_bug("grant-unconfirmed-claim") {
            return self.note_claim(named.call, seen.value.clone(), now);
        }
        // A call that the queue does not know may be a LOCK.TRANSFER.
        let Some(call) = self.calls.get(named.call) else { return self.repeat_hold_of(seen.by.as_ref(), out) };
        let grant = Grant { fence: named.fence, value: seen.value.clone() };
        let is_new = !named.is_repeat;
        match call.stage {
            // Only the reply to the call's attempt shows whose grant it repeated.
            Stage::Waiting(_) if named.is_repeat && call.is_trying() && !injected_bug("report-repeat-early") => {}
            Stage::Waiting(_) => {
                self.grant_to_waiter(named.call, grant, is_new, now, out);
                self.key.expires_in(seen.left_ms, now);
            }
            Stage::Gone { .. } if is_new && !call.is_trying() => {
                self.jobs.give_back(grant.value, call.cleanup_ms(&self.rules), now);
            }
            // Either the call's own attempt decides, or the owner already knows of the hold.
            Stage::Gone { .. } | Stage::Asking { .. } | Stage::Granted(_) => {}
        }
    }

    /// Makes the owner's queued call repeat a hold that the owner was granted elsewhere. An owner is one actor on all nodes, so the call
    /// gets the same fence.
    fn repeat_hold_of(&mut self, owner: Option<&OwnerId>, out: &mut Vec<Action>) {
        let Some(id) = owner.and_then(|owner| self.calls.queued(&Actor::Owner(owner.clone()))) else { return };
        if self.calls[id].is_trying() || self.jobs.confirms(id) {
            return;
        }
        if let Some(in_queue) = self.calls[id].in_queue_mut().filter(|in_queue| !in_queue.must_repeat) {
            if injected_bug("owner-waits-for-itself") {
                return;
            }
            in_queue.must_repeat = true;
            out.push(Action::GoOn(id));
        }
    }
}
