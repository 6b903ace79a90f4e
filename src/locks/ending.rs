//! The ways in which a call ends without the lock, and the cleanup after any call.

use std::sync::Arc;

use super::event::{Action, Actor, Answer};
use super::line::Line;
use super::state::{Call, KeptPlaces, Stage, WaitState};
use crate::domain::{CallId, Moment, OwnerId};
use crate::testing::injected_bug;

impl Line {
    /// If a script is in flight for the call, its reply decides the result. A wait shorter than a round trip therefore acts like no wait.
    pub(super) fn on_timeout(&mut self, id: CallId, now: Moment, out: &mut Vec<Action>) {
        let awaits_confirmation = self.awaits_confirmation(id);
        let Some(call) = self.calls.get_mut(id) else { return };
        let (is_trying, is_deferred) = (call.is_trying(), call.is_deferred());
        match &mut call.stage {
            Stage::Waiting(in_queue) if awaits_confirmation || is_trying => {
                if matches!(in_queue.state, WaitState::Blocked) {
                    in_queue.state = WaitState::Overdue;
                }
            }
            Stage::Asking { .. } if is_trying => call.asked.may_wait = false,
            Stage::Asking { last_error, .. } if !is_deferred => {
                let why = last_error.take().unwrap_or_else(|| "it did not answer while the call waited".into());
                let answer = call.no_answer(why);
                self.reject(id, answer, now, out);
            }
            _ => self.end_wait(id, now, out),
        }
    }

    /// Answers nil to a call whose wait is over. A queued poller keeps its position with a ticket.
    fn end_wait(&mut self, id: CallId, now: Moment, out: &mut Vec<Action>) {
        if self.is_blocked(id) && self.calls[id].asked.ticket_ms > 0 {
            self.calls[id].asked.may_wait = false;
            self.issue_ticket(id, now, out);
        } else {
            self.reject(id, Answer::NotGranted, now, out);
        }
    }

    /// Answers a queued call that was only waiting for the outcome of a script, unless another confirmation is pending for it.
    pub(super) fn end_wait_if_over(&mut self, id: CallId, now: Moment, out: &mut Vec<Action>) {
        let call = &self.calls[id];
        if self.is_blocked(id) && (call.is_overdue() || !call.asked.may_wait) && !self.jobs.confirms(id) {
            self.end_wait(id, now, out);
        }
    }

    pub(super) fn on_leave(&mut self, id: CallId, now: Moment) {
        let Some(call) = self.calls.get(id).filter(|call| call.is_pending()) else { return };
        if let Some(place) = call.place().or(call.asked.place).filter(|_| call.asked.may_wait) {
            self.kept.keep(call.asked.actor.clone(), place, &self.rules, now);
        }
        self.end(id, Stage::Gone { keeps_place: true }, now);
    }

    /// Aborts a deadlock victim, unless it is about to get the lock. A `SET NX` only ends its wait early, because a ticket blocks no
    /// client.
    pub(super) fn on_abort(&mut self, id: CallId, line: Arc<str>, now: Moment, out: &mut Vec<Action>) {
        if !self.is_waiting(id) {
            return;
        }
        if self.calls[id].is_set_nx() {
            self.end_wait(id, now, out);
        } else {
            self.reject(id, Answer::Failed(line), now, out);
        }
    }

    pub(super) fn on_cancel(&mut self, owner: &[u8], now: Moment, out: &mut Vec<Action>) {
        if let Some(actor) = OwnerId::new(owner).map(Actor::Owner).filter(|actor| self.calls.knows(actor)) {
            return self.end_calls_of(&actor, now, out);
        }
        // The confirmation of a SET NX cannot be undone.
        if let Some(id) = self.waiting_as(owner).filter(|id| !self.jobs.confirms(*id)) {
            self.reject(id, Answer::NotGranted, now, out);
        }
    }

    /// Ends the owner's calls that arrived before the release, by the upstream's clock.
    pub(super) fn on_release_elsewhere(&mut self, owner: OwnerId, at_us: u64, now: Moment, out: &mut Vec<Action>) {
        let actor = Actor::Owner(owner);
        self.kept.remove_up_to(&actor, at_us);
        for id in self.calls.pending(&actor) {
            if self.calls[id].arrival.released(at_us) {
                self.reject(id, Answer::NotGranted, now, out);
            }
        }
    }

    pub(super) fn on_shutdown(&mut self, now: Moment, out: &mut Vec<Action>) {
        let waits = |call: &&Call| call.is_pending() && (call.asked.may_wait || call.has_ticket());
        let mut waiting: Vec<CallId> = self.calls.iter().filter(waits).map(|call| call.asked.call).collect();
        waiting.sort_unstable();
        for id in waiting {
            let call = &self.calls[id];
            // The write of a SET NX cannot be undone, so the script in flight decides the result.
            if call.is_set_nx() && !call.has_ticket() && (call.is_trying() || self.awaits_confirmation(id)) {
                self.calls[id].asked.ticket_ms = 0;
                self.on_timeout(id, now, out);
            } else {
                self.reject(id, Answer::ShuttingDown, now, out);
            }
        }
        self.kept = KeptPlaces::default();
    }

    pub(super) fn end_calls_of(&mut self, actor: &Actor, now: Moment, out: &mut Vec<Action>) {
        self.kept.remove(actor);
        for id in self.calls.pending(actor) {
            self.reject(id, Answer::NotGranted, now, out);
        }
    }

    /// Ends a pending call without the lock. Does nothing if the call has already ended.
    pub(super) fn reject(&mut self, id: CallId, answer: Answer, now: Moment, out: &mut Vec<Action>) {
        let Some(call) = self.calls.get(id).filter(|call| call.is_pending()) else { return };
        // A poller was answered when it got its ticket.
        if !call.has_ticket() || injected_bug("answer-poller-twice") {
            out.push(Action::Answer { call: id, answer });
        }
        self.end(id, Stage::Gone { keeps_place: false }, now);
    }

    /// Moves a pending call to its final stage.
    pub(super) fn end(&mut self, id: CallId, stage: Stage, now: Moment) {
        self.dequeue(id);
        self.lost.remove_unconfirmed(id);
        let call = &mut self.calls[id];
        if let Some(reserved) = call.take_reserved() {
            self.jobs.give_back(reserved, call.claim_ms(&self.rules), now);
        }
        if !call.is_trying() {
            self.clean_up_after(id, now);
        }
        self.calls.end(id, stage);
        self.calls.remove_if_finished(id);
    }

    /// Undoes a grant that the call inherited, and schedules a check if one of its replies was lost.
    pub(super) fn clean_up_after(&mut self, id: CallId, now: Moment) {
        let call = &mut self.calls[id];
        let (inherited, is_reply_lost) = call.unreported.discharge();
        if let Some(value) = inherited {
            self.jobs.give_back(value, call.cleanup_ms(&self.rules), now);
        }
        if is_reply_lost {
            self.doubt(id, now);
        }
    }
}
