//! Queue positions of disconnected waiters, reserved for a short time in case they retry.

use std::collections::VecDeque;

use crate::domain::{FastMap, Moment};
use crate::locks::event::Actor;
use crate::locks::line::LineRules;
use crate::locks::rank::Place;

/// Holds at most one position per actor, and no more positions than the queue limit.
#[derive(Debug, Default)]
pub struct KeptPlaces {
    by_actor: FastMap<Actor, (Place, Moment)>,
    /// May contain entries whose position has since been taken or replaced.
    by_expiry: VecDeque<(Moment, Actor)>,
    bytes: usize,
}

impl KeptPlaces {
    pub fn keep(&mut self, actor: Actor, place: Place, rules: &LineRules, now: Moment) {
        // An anonymous call cannot be recognized when its client retries.
        if matches!(actor, Actor::Call(_)) {
            return;
        }
        let until = now.plus_ms(rules.place_kept_ms);
        if self.by_actor.insert(actor.clone(), (place, until)).is_none() {
            self.bytes += actor.bytes();
        }
        self.by_expiry.push_back((until, actor));
        while self.by_expiry.len() > rules.waiting_max.max(1) {
            self.remove_oldest();
        }
    }

    pub fn get(&self, actor: &Actor, now: Moment) -> Option<Place> {
        self.by_actor.get(actor).filter(|(_, until)| *until > now).map(|(place, _)| *place)
    }

    pub fn take(&mut self, actor: &Actor, now: Moment) -> Option<Place> {
        let place = self.get(actor, now);
        self.remove(actor);
        place
    }

    pub fn remove(&mut self, actor: &Actor) {
        if self.by_actor.remove(actor).is_some() {
            self.bytes -= actor.bytes();
        }
    }

    /// Removes the actor's position if it dates from `at_us` or earlier, by the upstream's clock.
    pub fn remove_up_to(&mut self, actor: &Actor, at_us: u64) {
        if self.by_actor.get(actor).is_some_and(|(place, _)| place.arrival_us <= at_us) {
            self.remove(actor);
        }
    }

    pub fn drop_expired(&mut self, now: Moment) {
        while self.next_expiry().is_some_and(|until| until <= now) {
            self.remove_oldest();
        }
    }

    pub fn next_expiry(&self) -> Option<Moment> {
        self.by_expiry.front().map(|(until, _)| *until)
    }

    pub fn knows(&self, actor: &Actor) -> bool {
        self.by_actor.contains_key(actor)
    }

    pub fn count(&self) -> usize {
        self.by_actor.len()
    }

    /// The total size of the actors' names, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn assert_sound(&self) {
        assert_eq!(self.bytes, self.by_actor.keys().map(Actor::bytes).sum::<usize>(), "the byte count is wrong");
    }

    fn remove_oldest(&mut self) {
        let Some((until, actor)) = self.by_expiry.pop_front() else { return };
        if self.by_actor.get(&actor).is_some_and(|(_, kept_until)| *kept_until == until) {
            self.remove(&actor);
        }
    }
}
