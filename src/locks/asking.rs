//! Sends a call's attempt (its acquire script) and handles the reply, which grants, queues or ends the call.

use std::sync::Arc;

use super::event::{Action, Actor, Answer, AskedFor, Grant, Named, Sent, Standing, Tried};
use super::line::Line;
use super::rank::Place;
use super::state::{Call, InQueue, Stage, WaitState, pause_ms};
use crate::domain::{CallId, Moment};
use crate::testing::injected_bug;

/// Maximum attempts of a non-waiting call whose replies are lost. Each attempt can take the whole reply timeout.
pub(super) const LOST_TRIES_MAX: u32 = 2;

impl Line {
    /// A new call replaces the actor's older ones only after its attempt has returned, because its client may lack access to the key.
    pub(super) fn on_ask(&mut self, asked: AskedFor, now: Moment, out: &mut Vec<Action>) {
        let id = asked.call;
        self.calls.insert(asked, now);
        if !self.calls[id].is_deferred() {
            self.send_try(id, now, out);
        }
    }

    pub(super) fn on_retry(&mut self, id: CallId, now: Moment, out: &mut Vec<Action>) {
        let Some(call) = self.calls.get(id).filter(|call| !call.is_trying()) else { return };
        if matches!(call.stage, Stage::Asking { .. } | Stage::Waiting(InQueue { must_repeat: true, .. })) {
            self.send_try(id, now, out);
        }
    }

    fn send_try(&mut self, id: CallId, now: Moment, out: &mut Vec<Action>) {
        if !self.calls.begin_try(id, self.key.frees(), now) {
            return;
        }
        let call = &self.calls[id];
        let actor = call.asked.actor.clone();
        // If there is no position to inherit, the script takes the arrival time from the upstream's clock.
        let place = self.queued_place(&actor).or_else(|| self.kept.get(&actor, now)).or(call.asked.place);
        let standing = Standing {
            first_call: place.map_or(id, |place| place.first_call),
            arrival_us: place.map(|place| place.arrival_us),
            promote_after_us: self.rules.promote_after_us,
            waits: call.may_queue(),
            claim_ms: call.claim_ms(&self.rules),
        };
        let turn = self.turn_without(Some(&actor), now);
        if standing.waits {
            self.registration.try_sent(id, now);
        }
        out.push(Action::Try { call: id, standing, turn });
    }

    pub(super) fn on_try_reply(&mut self, id: CallId, sent: Sent, outcome: Tried, now: Moment, out: &mut Vec<Action>) {
        let (sent_at, frees_before) = self.calls.end_try(id);
        let would_register = self.registration.try_returned(id, sent_at);
        let actor = self.calls[id].asked.actor.clone();
        match outcome {
            Tried::Granted { grant, registered } => {
                if let Some(registered) = registered {
                    self.note_registered(registered, &sent);
                }
                self.try_granted(id, grant, true, now, out);
            }
            // This call's client has disconnected, and the call repeated a grant to the owner's older call, which is still waiting for the
            // reply that reports it. The new value belongs to that older call.
            Tried::Repeated { grant, ours: Some(ours), .. }
                if !self.calls[id].is_pending() && ours.call != id && self.is_blocked(ours.call) =>
            {
                // The value names this call, so mark the call as granted for the value to count as reported.
                self.calls[id].stage = Stage::Granted(grant.fence);
                self.grant_to_waiter(ours.call, grant, !ours.is_repeat, now, out);
            }
            Tried::Repeated { grant, before, was_claim, ours } => {
                let is_new = was_claim
                    || self.calls[id].unreported.covers(&before)
                    || ours.is_some_and(|ours| self.is_unreported(ours))
                    || self.is_giving_back(&before);
                self.try_granted(id, grant, is_new, now, out);
            }
            Tried::HandedOver { handed, registered, arrival_us } => {
                self.note_registered(registered, &sent);
                self.note_handed(handed, now, out);
                self.try_refused(id, arrival_us, frees_before, now, out);
            }
            Tried::Refused { seen, registered, arrival_us } => {
                // A refused attempt registers only its own call. Another call's entry, and its rank, is reported by that call's script.
                let is_other = |call: CallId| call != id && self.calls.get(call).is_some();
                if let Some(registered) = registered.filter(|registered| !registered.is_some_and(is_other)) {
                    self.note_registered(registered, &sent);
                }
                self.key.seen_by_try(seen.left_ms, now);
                self.note_holder(&seen, now, out);
                self.try_refused(id, arrival_us, frees_before, now, out);
            }
            Tried::NotSet => self.reject(id, Answer::NotGranted, now, out),
            Tried::Failed { line, passes } if passes && self.calls[id].asked.may_wait => {
                self.try_failed(id, false, line, now, out);
            }
            Tried::Failed { line, .. } => self.reject(id, Answer::Failed(line), now, out),
            Tried::NotReached(why) => self.try_failed(id, false, why, now, out),
            Tried::Lost(why) => {
                // The call may have timed out since, so use the flag from when the attempt was sent.
                if would_register {
                    self.registration.invalidate();
                }
                self.note_lost_reply(&sent, now);
                self.try_failed(id, true, why, now, out);
            }
        }
        self.calls.unpin(sent.offered);
        out.extend(self.calls.find(&actor, Call::is_deferred).map(Action::GoOn));
        self.calls.remove_if_finished(id);
    }

    /// Handles an attempt that found the key free, or held by the same owner.
    fn try_granted(&mut self, id: CallId, grant: Grant, is_new: bool, now: Moment, out: &mut Vec<Action>) {
        self.calls[id].unreported.discharge();
        let call = &self.calls[id];
        self.key.granted(call.asked.form.lease_ms(), now);
        if call.is_pending() {
            self.supersede_older(id, now, out);
            self.end(id, Stage::Granted(grant.fence), now);
            out.push(Action::Answer { call: id, answer: Answer::Granted { grant, is_new } });
            return;
        }
        // A check of the key may have answered a queued call while its attempt was in flight.
        let is_reported = matches!(call.stage, Stage::Granted(fence) if fence == grant.fence);
        if !is_new || is_reported || call.is_set_nx() {
            return;
        }
        // No client knows of this grant. It goes to the owner's newer call if there is one, otherwise to the next waiter.
        match self.calls.find(&call.asked.actor, Call::is_asking) {
            Some(newer) => self.calls[newer].unreported.inherit(grant),
            None => self.jobs.give_back(grant.value, call.cleanup_ms(&self.rules), now),
        }
    }

    fn try_refused(&mut self, id: CallId, arrival_us: u64, frees_before: u64, now: Moment, out: &mut Vec<Action>) {
        // The call has been removed if it was queued and the same reply showed its grant.
        let Some(call) = self.calls.get_mut(id) else { return };
        call.unreported.refute();
        let was_released = call.arrival.refused(arrival_us);
        let own_place = call.asked.place.unwrap_or(Place { arrival_us, first_call: id });
        match &mut call.stage {
            Stage::Gone { keeps_place: true } if call.asked.may_wait && !was_released => {
                let actor = call.asked.actor.clone();
                if self.calls.queued(&actor).is_none() {
                    let place = self.kept.take(&actor, now).unwrap_or(own_place);
                    self.kept.keep(actor, place, &self.rules, now);
                }
            }
            Stage::Granted(_) if injected_bug("requeue-granted-call") => self.join_queue(id, own_place, frees_before, now, out),
            Stage::Gone { .. } | Stage::Granted(_) => {}
            // The hold that the call tried to repeat has ended. The call keeps its position.
            Stage::Waiting(_) => self.end_wait_if_over(id, now, out),
            Stage::Asking { .. } if was_released => self.reject(id, Answer::NotGranted, now, out),
            Stage::Asking { owner_was_granted, .. } if *owner_was_granted => {
                *owner_was_granted = false;
                out.push(Action::TryLater { call: id, after_ms: 0 });
            }
            Stage::Asking { .. } => self.join_queue(id, own_place, frees_before, now, out),
        }
    }

    /// Queues a refused call if it may wait and there is room; otherwise answers it.
    fn join_queue(&mut self, id: CallId, own_place: Place, frees_before: u64, now: Moment, out: &mut Vec<Action>) {
        let AskedFor { may_wait, queue_max, .. } = self.calls[id].asked;
        let actor = self.calls[id].asked.actor.clone();
        let reserved = self.calls.queued(&actor).and_then(|older| self.calls[older].take_reserved());
        let inherited = self.supersede_older(id, now, out).or_else(|| self.kept.take(&actor, now));
        let waiting = self.queue.len();
        if !self.calls[id].may_queue() {
            self.reject(id, Answer::NotGranted, now, out);
            if let Some(place) = inherited {
                // A call without a wait does not cost the owner its position.
                self.kept.keep(actor, place, &self.rules, now);
            }
        } else if waiting >= queue_max.and_then(|most| usize::try_from(most).ok()).unwrap_or(self.rules.waiting_max) {
            self.reject(id, if may_wait { Answer::QueueFull { waiting } } else { Answer::NotGranted }, now, out);
        } else {
            let place = inherited.unwrap_or(own_place);
            self.calls[id].stage = Stage::Waiting(InQueue { place, state: WaitState::Blocked, must_repeat: false });
            self.enqueue(id);
            if frees_before != self.key.frees() {
                self.pacing.request_look();
            }
            match reserved {
                Some(value) => self.jobs.confirm(id, value),
                None if !may_wait => self.issue_ticket(id, now, out),
                None => {}
            }
        }
    }

    /// Answers the actor's older calls with nil and returns their queue position.
    fn supersede_older(&mut self, id: CallId, now: Moment, out: &mut Vec<Action>) -> Option<Place> {
        let actor = &self.calls[id].asked.actor;
        let place = self.queued_place(actor);
        for older in self.calls.pending(actor).into_iter().take_while(|older| *older != id) {
            self.reject(older, Answer::NotGranted, now, out);
        }
        place
    }

    /// Handles an attempt that was neither granted nor refused. A call that may wait retries until its deadline. Any other call retries
    /// only to learn the outcome of a lost attempt.
    fn try_failed(&mut self, id: CallId, was_lost: bool, why: Arc<str>, now: Moment, out: &mut Vec<Action>) {
        let call = &mut self.calls[id];
        if was_lost {
            call.unreported.lose_reply();
        }
        match call.stage {
            Stage::Granted(_) | Stage::Gone { .. } => self.clean_up_after(id, now),
            Stage::Waiting(_) => {
                // The call stays queued. A check will show whether it has repeated its owner's hold.
                self.pacing.request_look();
                self.end_wait_if_over(id, now, out);
            }
            Stage::Asking { tries, ref mut last_error, .. } => {
                *last_error = Some(why.clone());
                // The value of a SET NX does not name its call, so a retry cannot reveal the outcome.
                let is_unknowable = was_lost && call.is_set_nx();
                let wants_retry = call.asked.may_wait || (call.unreported.is_reply_lost() && tries < LOST_TRIES_MAX);
                if wants_retry && !is_unknowable {
                    out.push(Action::TryLater { call: id, after_ms: pause_ms(&self.rules, tries, id.0) });
                } else {
                    let answer = call.no_answer(why);
                    self.reject(id, answer, now, out);
                }
            }
        }
    }

    fn queued_place(&self, actor: &Actor) -> Option<Place> {
        self.calls[self.calls.queued(actor)?].place()
    }

    /// Whether no client has received the fence of the value that names this call.
    fn is_unreported(&self, named: Named) -> bool {
        let call = self.calls.get(named.call);
        !named.is_repeat
            && call.is_some_and(|call| !matches!(call.stage, Stage::Granted(fence) if fence == named.fence))
    }
}
