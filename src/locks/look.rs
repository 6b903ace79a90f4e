//! Read-only queries on a wait queue.

use std::sync::Arc;

use super::event::Actor;
use super::line::Line;
use super::rank::Rank;
use crate::domain::{CallId, Level, Moment, OwnerId};

/// A waiter as listings show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiter {
    /// The rank among the waiters of all nodes.
    pub rank: Rank,
    /// The owner, or the value of a `SET NX`.
    pub owner: Arc<[u8]>,
    pub level: Level,
    pub waited_ms: u64,
    /// The time until the waiter's deadline in ms, if it has one.
    pub left_ms: Option<u64>,
    pub meta: Arc<[u8]>,
}

impl Line {
    /// The first `count` waiters, best first.
    pub fn waiters(&self, count: usize, now: Moment) -> Vec<Waiter> {
        let queued = (0..count).map_while(|before| self.queue.nth(before));
        let waiters = queued.map(|(rank, id)| {
            let call = &self.calls[id];
            let until = call.ticket_until().or(call.asked.deadline);
            Waiter {
                rank,
                owner: call.asked.form.shown_owner().into(),
                level: call.asked.level,
                waited_ms: now.since_us(call.asked_at) / 1000,
                left_ms: until.map(|until| until.since_us(now) / 1000),
                meta: call.asked.form.shown_meta().into(),
            }
        });
        waiters.collect()
    }

    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// The number of calls and reserved positions, and their size in bytes without the key.
    pub fn kept(&self) -> (usize, usize) {
        (self.calls.count() + self.kept.count(), self.calls.bytes() + self.kept.bytes())
    }

    /// The queued call with this owner or `SET NX` value; the best-ranked one if several `SET NX` calls write the same value.
    pub fn waiting_as(&self, owner: &[u8]) -> Option<CallId> {
        OwnerId::new(owner).and_then(|owner| self.calls.queued(&Actor::Owner(owner))).or_else(|| {
            let calls = self.calls.iter().filter(|call| call.is_set_nx() && call.asked.form.shown_owner() == owner);
            let ranked = calls.filter_map(|call| Some((call.rank(self.rules.promote_after_us)?, call.asked.call)));
            ranked.min().map(|(_, id)| id)
        })
    }

    /// Whether this owner has a wait that can still be cancelled.
    pub fn waits(&self, owner: &[u8]) -> bool {
        let may_wait = |owner| self.calls.find(&Actor::Owner(owner), |call| call.asked.may_wait).is_some();
        let can_leave = |id: CallId| !self.calls[id].is_set_nx() || !self.jobs.confirms(id);
        OwnerId::new(owner).is_some_and(may_wait) || self.waiting_as(owner).is_some_and(can_leave)
    }

    /// Whether this owner has a call or a reserved position.
    pub fn knows(&self, owner: &OwnerId) -> bool {
        let actor = Actor::Owner(owner.clone());
        self.calls.knows(&actor) || self.kept.knows(&actor)
    }

    /// The rank of the queued call with this owner or `SET NX` value.
    pub fn rank_of(&self, owner: &[u8]) -> Option<Rank> {
        self.calls[self.waiting_as(owner)?].rank(self.rules.promote_after_us)
    }

    /// How many of this node's waiters are ahead of `rank`.
    pub fn count_before(&self, rank: Rank) -> usize {
        self.queue.count_before(rank)
    }

    /// The owner's position among this node's waiters, from 1.
    pub fn position(&self, owner: &[u8]) -> Option<usize> {
        Some(self.queue.count_before(self.rank_of(owner)?) + 1)
    }

    /// The level of a waiting call, and how long it has waited in ms.
    pub fn waits_at(&self, id: CallId, now: Moment) -> Option<(Level, u64)> {
        let call = self.calls.get(id).filter(|_| self.is_waiting(id))?;
        Some((call.asked.level, now.since_us(call.asked_at) / 1000))
    }

    /// Whether a matching value is about to be removed from the key.
    pub fn gives_back(&self, is_it: impl Fn(&[u8]) -> bool) -> bool {
        self.jobs.gives_back(is_it)
    }

    /// Whether exactly this value is about to be removed from the key.
    pub fn is_giving_back(&self, value: &[u8]) -> bool {
        self.gives_back(|other| other == value)
    }

    /// Whether the call is queued, unanswered, and not about to get the lock.
    pub fn is_waiting(&self, id: CallId) -> bool {
        self.is_blocked(id) && !self.awaits_confirmation(id)
    }

    /// Whether the call is queued and unanswered.
    pub(super) fn is_blocked(&self, id: CallId) -> bool {
        self.calls.get(id).is_some_and(|call| call.in_queue().is_some() && !call.has_ticket())
    }

    /// Whether the watch link reports changes of the key, so that the queue need not poll.
    pub fn is_watched(&self) -> bool {
        self.key.is_watched()
    }

    /// The last value that the watch link read.
    pub fn last_observed(&self) -> Option<&Arc<[u8]>> {
        self.key.last_observed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::{AskedFor, Event, Form, LineRules, Seen, Sent, Tried};

    const RULES: LineRules = LineRules {
        promote_after_us: 0,
        waiting_max: 10,
        place_kept_ms: 5000,
        look_every_ms: 1000,
        retry_base_ms: 50,
        retry_max_ms: 2000,
        claim_ms: 1000,
        queue_kept_ms: 1000,
    };

    fn asks(line: &mut Line, number: u64, name: &str, level: Level) {
        let (call, now) = (CallId(number), Moment::default().plus_ms(number));
        let owner = OwnerId::new(name.as_bytes()).expect("a plain name");
        let form = Form::Lock { owner: owner.clone(), lease_ms: 1000, meta: format!("of {name}").into_bytes().into() };
        let (actor, deadline) = (Actor::Owner(owner), Some(now.plus_ms(500)));
        let (may_wait, ticket_ms, queue_max, place) = (true, 0, None, None);
        let asked = AskedFor { call, actor, form, level, may_wait, ticket_ms, queue_max, place, deadline };
        line.step(Event::Asks(asked), now);
        let seen = Seen { value: b"stranger"[..].into(), left_ms: None, ours: None, by: None };
        let outcome = Tried::Refused { seen, registered: None, arrival_us: number };
        line.step(Event::Tried { call, sent: Sent::default(), outcome }, now);
    }

    #[test]
    fn waiters_are_told_in_order_with_their_times() {
        let mut line = Line::new(RULES, Moment::default());
        asks(&mut line, 1, "ann", Level::Normal);
        asks(&mut line, 2, "bob", Level::Normal);
        asks(&mut line, 3, "cat", Level::High);
        let now = Moment::default().plus_ms(103);
        let listed = line.waiters(2, now);
        let told: Vec<_> = listed.iter().map(|one| (&*one.owner, one.level, one.waited_ms, one.left_ms)).collect();
        assert_eq!(told, [(&b"cat"[..], Level::High, 100, Some(400)), (b"ann", Level::Normal, 102, Some(398))]);
        assert_eq!(&*listed[0].meta, b"of cat");
        assert_eq!(line.waiters(usize::MAX, now).len(), 3);
    }
}
