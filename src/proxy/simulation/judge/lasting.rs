//! Liveness checks: waiters on free keys, deadlocks, orphaned locks and unanswered calls must not persist.

use std::collections::{BTreeMap, BTreeSet};

use super::mark::{Hold, Mark};
use super::{CALMS_DOWN_US, Call, Judge, Key, Person, person_of, show};

/// The longest that a key with waiters may stay free when there are no faults.
const SLEEPS_MAX_US: u64 = 1_500_000;
/// The longest that a deadlock may last without faults or network latency.
const CYCLE_MAX_US: u64 = 1_000_000;
/// The extra time allowed for a deadlock, in multiples of the maximum latency. Nodes exchange several RPCs before choosing a victim.
const CYCLE_WAYS: u64 = 13;
/// The longest that an undelivered grant may hold a lock when there are no faults.
const GHOST_MAX_US: u64 = 1_500_000;
/// How long after the end of its wait a call must have a reply.
const ANSWERS_MAX_US: u64 = 4_000_000;

impl Judge {
    /// The client with a pending call for the key's current hold: either a new grant, or a repeated acquire by the holder.
    pub fn who_is_given(&self, key: &[u8]) -> Option<Person> {
        let hold = self.locks.get(key)?.hold.as_ref()?;
        Some(self.call_of(key, &hold.mark)?.asked.person)
    }

    pub(super) fn call_of(&self, key: &[u8], mark: &Mark) -> Option<&Call> {
        self.calls.values().find(|call| {
            call.asked.keys.iter().any(|known| known == key)
                && match (mark, &call.asked.value) {
                    (Mark::Fenced(owner, _), None) => *owner == call.asked.owner,
                    (Mark::Plain(value), Some(known)) => value == known,
                    _ => false,
                }
        })
    }

    pub(super) fn nobody_sleeps_before_a_free_key(&self) {
        if !self.is_calm_for(SLEEPS_MAX_US) {
            return;
        }
        for call in self.calls.values().filter(|call| call.asked.wait_us > 0) {
            let free_since = |key: &Key| match self.locks.get(key) {
                None => Some(0),
                Some(lock) => lock.hold.is_none().then_some(lock.free_since_us),
            };
            let since: Option<Vec<u64>> = call.asked.keys.iter().map(free_since).collect();
            let Some(since) = since.and_then(|since| since.into_iter().max()) else { continue };
            if self.now_us > since.max(call.since_us) + SLEEPS_MAX_US {
                self.wrong(format!("person {} sleeps before a free {:?}", call.asked.person, show(&call.asked.keys)));
            }
        }
    }

    pub(super) fn no_cycle_lasts(&self) {
        let max_us = CYCLE_MAX_US + CYCLE_WAYS * self.plan.longest_way_ms * 1000;
        if !self.is_calm_for(max_us) {
            return;
        }
        for call in self.calls.values() {
            if call.in_cycle_since_us.is_some_and(|since| self.now_us > since + max_us) {
                let asked = &call.asked;
                self.wrong(format!(
                    "person {} waits for {:?} in a deadlock that lasts",
                    asked.person,
                    show(&asked.keys)
                ));
            }
        }
    }

    pub(super) fn nothing_is_left_with_the_gone(&self) {
        if !self.is_calm_for(GHOST_MAX_US) {
            return;
        }
        for (key, lock) in &self.locks {
            let Some(hold) = &lock.hold else { continue };
            // A `SET NX` value cannot be distinguished from other clients' values, so it stays until it expires, as on Redis.
            let is_known = hold.is_told
                || matches!(hold.mark, Mark::Plain(_))
                || self.call_of(key, &hold.mark).is_some()
                || self.unknown.contains(&(key.clone(), hold.mark.owner().to_vec()));
            if !is_known && self.now_us > hold.begun_us + GHOST_MAX_US {
                self.wrong(format!("{} holds {}, and nobody was told", hold.mark, key.escape_ascii()));
            }
        }
    }

    pub(super) fn all_are_answered(&self) {
        if !self.is_calm_for(ANSWERS_MAX_US) {
            return;
        }
        for call in self.calls.values() {
            let until = call.since_us.max(self.trouble_us + CALMS_DOWN_US) + call.asked.wait_us + ANSWERS_MAX_US;
            if self.now_us > until {
                self.wrong(format!("person {} has no answer about {:?}", call.asked.person, show(&call.asked.keys)));
            }
        }
    }

    /// Recomputes which calls are in a wait-for cycle.
    pub(super) fn cycles(&mut self) {
        if !self.owners_differ() {
            return self.cycles_of_shared_owners();
        }
        let (mut needs, mut waits_for) = (Waits::new(), Waits::new());
        for call in self.calls.values() {
            let person = call.asked.person;
            // A `LOCK.*` call that waits for its own connection's `SET NX` lock waits for itself.
            let in_the_way = |key: &&Key| match self.locks.get(*key).and_then(|lock| lock.hold.as_ref()) {
                None => false,
                Some(hold) if hold.mark.owner() != call.asked.owner => true,
                Some(hold) => matches!(hold.mark, Mark::Plain(_)) && call.asked.value.is_none(),
            };
            let keys: Vec<&Key> = call.asked.keys.iter().filter(in_the_way).collect();
            let holders = || keys.iter().filter_map(|key| self.holder(key, false));
            // A call needs all its keys but waits for one at a time. The wait-for edge is certain only if a single key is blocked.
            needs.entry(person).or_default().extend(keys.iter().filter_map(|key| self.holder(key, true)));
            if keys.len() == 1 {
                waits_for.entry(person).or_default().extend(holders());
            }
        }
        for call in self.calls.values_mut() {
            let person = call.asked.person;
            if reaches_itself(&waits_for, person) {
                call.in_cycle_since_us.get_or_insert(self.now_us);
            } else {
                call.in_cycle_since_us = None;
            }
            let was_in_one = std::mem::replace(&mut call.is_in_cycle, reaches_itself(&needs, person));
            if was_in_one || call.is_in_cycle {
                call.last_in_cycle_us = Some(self.now_us);
            }
        }
    }

    /// Recomputes cycles when clients share owners. An owner waits for whatever any of its clients waits for.
    fn cycles_of_shared_owners(&mut self) {
        let waiter = |(id, call): (&u64, &Call)| {
            let asked = &call.asked;
            let is_plain = asked.value.is_some();
            let holds = asked.keys.iter().filter_map(|key| Some((key, self.locks.get(key)?.hold.as_ref()?)));
            let is_in_the_way = |(_, hold): &(&Key, &Hold)| is_plain || hold.mark.owner() != asked.owner;
            // A `SET NX` value belongs to its connection, but only if a rule treated it as a lock.
            let is_known = |(key, hold): (&Key, &Hold)| {
                let is_taken = || person_of(hold.mark.owner()).is_some_and(|person| self.plan.takes(key, person));
                (!matches!(hold.mark, Mark::Plain(_)) || is_taken()).then(|| hold.clone())
            };
            Waiter {
                call: *id,
                owner: (!is_plain).then(|| asked.owner.clone()),
                connection: self.connections.get(&asked.person).copied(),
                needs: holds.filter(is_in_the_way).map(is_known).collect(),
            }
        };
        let waiters: Vec<Waiter> = self.calls.iter().map(waiter).collect();
        for waiter in &waiters {
            let Some(call) = self.calls.get_mut(&waiter.call) else { continue };
            if waiter.is_in_cycle(&waiters, true) {
                call.in_cycle_since_us.get_or_insert(self.now_us);
            } else {
                call.in_cycle_since_us = None;
            }
            let was_in_one = std::mem::replace(&mut call.is_in_cycle, waiter.is_in_cycle(&waiters, false));
            if was_in_one || call.is_in_cycle {
                call.last_in_cycle_us = Some(self.now_us);
            }
        }
    }

    /// The client that could release the key's current hold, if known. `include_uncertain` also returns a possible holder: a poller's value
    /// names the connection of its first attempt, but a later connection may have got the lock.
    fn holder(&self, key: &[u8], or_may: bool) -> Option<Person> {
        let hold = self.locks.get(key)?.hold.as_ref().filter(|hold| !hold.is_claim && !hold.is_bridge)?;
        let person = person_of(hold.mark.owner())?;
        if let Mark::Plain(value) = &hold.mark {
            // A `SET NX` value belongs to its connection, but only if a rule treated it as a lock.
            if !self.plan.takes(key, person) {
                return None;
            }
            let connection = value.split(|byte| *byte == b'.').nth(1).and_then(|text| std::str::from_utf8(text).ok());
            let connection: u64 = connection?.parse().ok()?;
            let may_be_another = or_may && self.plan.tickets;
            self.connections.get(&person).filter(|known| **known == connection || may_be_another)?;
        } else if !or_may {
            // A waiting `SET NX` is identified only by its connection, so it is not linked to a hold that was granted on another
            // connection.
            let is_plain = |call: &Call| call.asked.person == person && call.asked.value.is_some();
            // Nor is it linked to a hold that was reported on several connections, because each of their nodes knows that hold.
            let is_known =
                !hold.is_shared && hold.told_on.is_some() && hold.told_on.as_ref() == self.connections.get(&person);
            if self.calls.values().any(is_plain) && !is_known {
                return None;
            }
        }
        Some(person)
    }
}

/// A pending call in a run where clients share owners.
struct Waiter {
    call: u64,
    /// `None` for a SET NX.
    owner: Option<Vec<u8>>,
    connection: Option<u64>,
    /// The holds that block the call. An entry is `None` if no known client could release it.
    needs: Vec<Option<Hold>>,
}

impl Waiter {
    /// Whether this waiter's client could release `hold`. With `for_certain`, only if Lockgate is certain to know that too.
    fn could_end(&self, hold: &Hold, for_certain: bool) -> bool {
        let is_over = |connection: Option<u64>| connection.is_some() && connection == self.connection;
        match &hold.mark {
            Mark::Claimed(_) => false,
            Mark::Plain(value) => {
                let connection =
                    value.split(|byte| *byte == b'.').nth(1).and_then(|text| std::str::from_utf8(text).ok());
                // A poller keeps its value when it reconnects.
                is_over(connection.and_then(|text| text.parse().ok())) || (!for_certain && is_over(hold.told_on))
            }
            Mark::Fenced(owner, _) => {
                let is_certain = self.owner.is_none() && !hold.is_shared;
                self.owner.as_ref() == Some(owner) || (is_over(hold.told_on) && (is_certain || !for_certain))
            }
        }
    }

    fn is_in_cycle(&self, all: &[Waiter], for_certain: bool) -> bool {
        let (mut seen, mut todo) = (BTreeSet::new(), vec![self]);
        while let Some(next) = todo.pop() {
            // The wait-for edge is certain only if a single key is blocked.
            if for_certain && next.needs.len() > 1 {
                continue;
            }
            for other in
                all.iter().filter(|other| next.needs.iter().flatten().any(|hold| other.could_end(hold, for_certain)))
            {
                if other.call == self.call {
                    return true;
                }
                if seen.insert(other.call) {
                    todo.push(other);
                }
            }
        }
        false
    }
}

/// Maps each client to the clients that it waits for.
type Waits = BTreeMap<Person, BTreeSet<Person>>;

fn reaches_itself(waits: &Waits, person: Person) -> bool {
    let (mut seen, mut todo) = (BTreeSet::new(), vec![person]);
    while let Some(next) = todo.pop() {
        for other in waits.get(&next).into_iter().flatten() {
            if *other == person {
                return true;
            }
            if seen.insert(*other) {
                todo.push(*other);
            }
        }
    }
    false
}
