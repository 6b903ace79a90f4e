//! Claims. A script that cannot answer the next waiter itself writes a claim with a short lease. The waiter's node confirms the claim
//! before it answers the client.

use std::sync::Arc;

use super::event::{Action, Answer, Grant};
use super::line::Line;
use super::state::{InQueue, Stage, WaitState};
use crate::domain::{CallId, Moment};
use crate::testing::injected_bug;

impl Line {
    /// Handles a claim for a call of this node that was found in the key.
    pub(super) fn note_claim(&mut self, id: CallId, value: Arc<[u8]>, now: Moment) {
        if self.jobs.claim_in_flight().is_some_and(|claim| claim.value == value) {
            return;
        }
        // The call is unknown if it has ended, or if this node has restarted under the same name.
        let Some(call) = self.calls.get_mut(id) else { return self.jobs.give_back(value, self.rules.claim_ms, now) };
        match &mut call.stage {
            Stage::Waiting(InQueue { state: WaitState::Ticket { reserved, .. }, .. }) => *reserved = Some(value),
            Stage::Waiting(_) => self.jobs.confirm(id, value),
            // The call's attempt has registered it, and the refusal is still in flight.
            Stage::Asking { .. } => self.key.outdate_refusals(),
            Stage::Granted(_) | Stage::Gone { .. } => self.jobs.give_back(value, call.claim_ms(&self.rules), now),
        }
    }

    pub(super) fn claim_confirmed(&mut self, id: CallId, grant: Grant, now: Moment, out: &mut Vec<Action>) {
        let call = &self.calls[id];
        if matches!(call.stage, Stage::Gone { .. }) && call.is_set_nx() {
            // Other clients may write the same value, so removing it could free their lock. The key stays until it expires, as it does on
            // Redis when a client dies after its SET NX.
            if injected_bug("undo-set-nx-by-value") {
                return self.jobs.give_back(grant.value, 1000, now);
            }
            self.key.granted(call.asked.form.lease_ms(), now);
        } else {
            self.grant_to_waiter(id, grant, true, now, out);
        }
    }

    /// Runs after every confirmation, and answers a call that was only waiting for its outcome.
    pub(super) fn confirmation_ended(&mut self, id: CallId, was_lost: bool, now: Moment, out: &mut Vec<Action>) {
        let call = &mut self.calls[id];
        if was_lost {
            match (call.is_set_nx(), call.is_pending()) {
                (true, true) => return self.lost.add_unconfirmed(id),
                // The value cannot be attributed to the call, so it is left to expire.
                (true, false) => return,
                (false, true) => call.unreported.lose_reply(),
                (false, false) => return self.doubt(id, now),
            }
        }
        if injected_bug("drop-reply-after-confirmation") {
            return self.end_wait_if_over(id, now, &mut Vec::new());
        }
        self.end_wait_if_over(id, now, out);
    }

    /// Resolves the `SET NX` calls whose confirmation reply was lost, given the key's current value.
    pub(super) fn settle_unconfirmed(&mut self, value: Option<&[u8]>, now: Moment, out: &mut Vec<Action>) {
        for id in self.lost.take_unconfirmed() {
            if value == Some(self.calls[id].asked.form.shown_owner()) {
                let why =
                    "the reply to its grant was lost, and others may have written the same value since; ask GET".into();
                self.reject(id, Answer::Unavailable(why), now, out);
            } else {
                self.end_wait_if_over(id, now, out);
            }
        }
    }

    /// Whether the call has a confirmation whose outcome is not known yet.
    pub(super) fn awaits_confirmation(&self, id: CallId) -> bool {
        self.jobs.confirms(id) || self.lost.is_unconfirmed(id)
    }
}
