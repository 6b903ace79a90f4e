//! Queue positions: enqueueing, dequeueing, promotion, poll tickets, and the waiters that are offered to scripts.

use std::sync::Arc;

use super::event::{Action, Actor, Answer, Form, Turn};
use super::line::Line;
use super::rank::Place;
use super::state::Call;
use crate::domain::{CallId, Level, Moment};
use crate::testing::injected_bug;

/// Minimum length at which a `SET NX` value identifies its client on any connection. Many clients may share a shorter one ("1", "locked").
pub const NAME_MIN: usize = 16;

/// An expiring ticket is extended by this much while its next poll is in flight, in ms.
const POLL_MS: u64 = 100;

impl Line {
    /// The names and positions of the waiters that another node could recognize.
    pub fn places(&self) -> Vec<(Arc<[u8]>, Place)> {
        let place = |call: &Call| match &call.asked.form {
            Form::Lock { owner, .. } => Some((owner.as_bytes().into(), call.place()?)),
            Form::Plain { value, .. } if value.len() >= NAME_MIN => Some((value.clone(), call.place()?)),
            Form::Plain { .. } => None,
        };
        self.calls.iter().filter_map(place).collect()
    }

    /// The best-ranked waiter.
    pub(super) fn best(&self) -> Option<CallId> {
        self.queue.nth(0).map(|(_, id)| id)
    }

    /// Offers a script the two best waiters other than `actor`. They stay pinned until its reply.
    pub(super) fn turn_without(&mut self, actor: Option<&Actor>, now: Moment) -> Turn {
        let offers = (0..).map_while(|before| self.queue.nth(before)).filter_map(|(_, id)| {
            let call = &mut self.calls[id];
            if Some(&call.asked.actor) == actor { None } else { call.offer(&self.rules) }
        });
        self.registration.turn(offers.take(2).collect(), self.number, now)
    }

    pub(super) fn enqueue(&mut self, id: CallId) {
        let rank = self.calls[id].rank(self.rules.promote_after_us).expect("only a waiting call is queued");
        self.registration.queue_changed();
        self.queue.insert(rank, id);
    }

    /// Does nothing if the call is not queued.
    pub(super) fn dequeue(&mut self, id: CallId) {
        if let Some(rank) = self.calls[id].rank(self.rules.promote_after_us) {
            self.registration.queue_changed();
            let was_there = self.queue.remove(rank);
            assert!(was_there, "a queued call is missing from the rank tree");
        }
    }

    pub(super) fn on_promote(&mut self, owner: &[u8], level: Level) {
        let Some(id) = self.waiting_as(owner) else { return };
        self.dequeue(id);
        self.calls[id].asked.level = level;
        self.enqueue(id);
        // The upstream registration may name the right call with its old rank.
        if !injected_bug("promotion-keeps-old-registration") {
            self.registration.invalidate();
        }
        self.calls[id].rank_epoch = self.registration.epoch();
    }

    /// Refuses a queued poller and reserves its position for the next poll.
    pub(super) fn issue_ticket(&mut self, id: CallId, now: Moment, out: &mut Vec<Action>) {
        self.calls.set_ticket(id, now.plus_ms(self.calls[id].asked.ticket_ms));
        out.push(Action::Answer { call: id, answer: Answer::NotGranted });
    }

    pub(super) fn expire_tickets(&mut self, now: Moment, out: &mut Vec<Action>) {
        while let Some((_, id)) = self.calls.next_ticket().filter(|(until, _)| *until <= now) {
            match self.calls.find(&self.calls[id].asked.actor, Call::is_asking) {
                Some(_) => self.calls.set_ticket(id, now.plus_ms(POLL_MS)),
                None => self.reject(id, Answer::NotGranted, now, out),
            }
        }
    }
}
