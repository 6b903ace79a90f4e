//! Simulated clients. They acquire with every combination of options, wait, time out, are cancelled, promoted or aborted, disconnect,
//! retry, and release in every supported way.

use std::sync::Arc;

use super::upstream::{Holder, Key, PLAIN};
use super::*;

/// How long a poller's position is reserved, in ms.
const TICKET_MS: u64 = 500;
/// The range of long waits, which exceed every lease, in µs.
const PATIENCE_US: std::ops::Range<u64> = 8_000_000..25_000_000;

impl World {
    pub(super) fn acts(&mut self) {
        if self.now >= self.acts_until {
            return;
        }
        let pause = if self.dice.u8(..10) == 0 { 1_500_000 } else { 40_000 };
        let pause = self.dice.u64(..pause);
        self.after(pause, Due::Acts);
        let owner = self.dice.u64(1..=OWNERS);
        let node = self.dice.usize(..self.nodes.len());
        if !self.nodes[node].is_up {
            return;
        }
        match self.dice.u8(..36) {
            0..=17 => self.asks(node, owner),
            18 => {
                self.forget_waits(node, |client| client.owner == owner);
                self.step(node, Event::Cancels(Arc::from(owner_id(owner).as_bytes())));
            }
            19 => self.is_deleted_around_us(node),
            20 => self.is_taken_around_us(),
            21 => self.is_lengthened(node),
            22 => {
                self.forget_waits(node, |client| client.owner == owner);
                self.step(node, Event::Releases { owner: Some(owner_id(owner)) });
            }
            // LOCK.FORCE, which releases any holder's lock.
            23 => self.step(node, Event::Releases { owner: None }),
            24 => self.with_somebody_who_waits(node, |world, call| world.promotes(node, call)),
            25 => self.with_somebody_who_waits(node, |world, call| {
                let line = "DEADLOCK".into();
                world.step(node, Event::Aborts { call: CallId(call), line });
            }),
            26 | 27 => self.with_somebody_who_waits(node, |world, call| {
                if matches!(world.calls[&call].form, Form::Plain { .. }) {
                    world.step(node, Event::TimesOut(CallId(call)));
                }
            }),
            28 => self.something_goes_wrong(node),
            29 => self.loses_its_watch(node),
            30 | 31 if self.kind == LifeKind::Moves => self.slot_moves(),
            30 if self.kind == LifeKind::Failovers && self.is_calm() => self.fails_over(),
            _ => self.with_somebody_who_waits(node, World::leaves),
        }
    }

    fn with_somebody_who_waits(&mut self, node: usize, act: impl FnOnce(&mut World, u64)) {
        let waits = |client: &Client| client.told == Told::Waiting && client.node == node;
        let waiting: Vec<u64> = self.calls.iter().filter(|(_, client)| waits(client)).map(|(call, _)| *call).collect();
        if let Some(call) = self.dice.choice(waiting) {
            act(self, call);
        }
    }

    /// Deletes the key directly upstream. Claims are skipped: they are confirmed within moments and have no holder yet.
    fn is_deleted_around_us(&mut self, node: usize) {
        if let Some(key) = self.upstream.key.take_if(|key| !key.is_claim()) {
            self.ends(key, "deleted externally");
        }
        if self.dice.bool() {
            self.step(node, Event::Hint);
        }
    }

    fn is_taken_around_us(&mut self) {
        if self.upstream.key.is_none() && self.upstream.queue.is_empty() {
            self.upstream.holds += 1;
            let until = self.dice.bool().then(|| self.now.plus_ms(300));
            self.upstream.key = Some(Key { hold: self.upstream.holds, fence: 0, holder: Holder::Stranger, until });
            self.changes += 1;
        }
    }

    fn is_lengthened(&mut self, node: usize) {
        if let Some(key) = self.upstream.key.as_mut().filter(|key| !key.is_claim()) {
            key.until = Some(self.now.plus_ms(700));
            self.changes += 1;
            if self.dice.bool() {
                self.step(node, Event::Extended { lease_ms: 700 });
            }
        }
    }

    /// Moves a waiting `LOCK.*` call to a random level. In runs with unique owners the affected call is unambiguous: its level must change
    /// immediately, and the upstream must learn of it as fast as of a new waiter.
    fn promotes(&mut self, node: usize, call: u64) {
        let level = self.level();
        let owner = Arc::from(owner_id(self.calls[&call].owner).as_bytes());
        self.step(node, Event::Promotes { owner, level });
        if !self.is_orderly || matches!(self.calls[&call].form, Form::Plain { .. }) {
            return;
        }
        let at = self.nodes[node].clock(self.now);
        let stands = self.nodes[node].line.waits_at(CallId(call), at).map(|(level, _)| level);
        if let (Some(stands), Some(waits)) = (stands, self.waiting.get_mut(&call)) {
            assert_eq!(stands, level, "seed {}: call {call} was promoted, and has kept its level", self.seed);
            (waits.level, waits.known) = (level, Some(self.now));
        }
    }

    fn level(&mut self) -> Level {
        [Level::Low, Level::Normal, Level::High, Level::Critical][self.dice.usize(..4)]
    }

    /// Starts a call with random options: with or without a wait, a poll ticket and a lower queue limit.
    fn asks(&mut self, node: usize, owner: u64) {
        self.last_call += 1;
        let call = self.last_call;
        let owner = if self.is_orderly { 1000 + call } else { owner };
        // A node that is shutting down accepts no new waiters.
        let may_wait = self.dice.u8(..4) > 0 && !self.nodes[node].is_leaving;
        let is_plain = self.dice.u8(..4) == 0;
        let has_ticket = is_plain && !self.nodes[node].is_leaving && self.dice.u8(..if may_wait { 4 } else { 2 }) == 0;
        let ticket_ms = if has_ticket { TICKET_MS } else { 0 };
        let queue_max = (self.dice.u8(..5) == 0).then(|| self.dice.u64(1..4));
        let level = self.level();
        let lease_ms = 400 + call % 7 * 200;
        let (actor, form) = if is_plain {
            let value: Arc<[u8]> = Arc::from(PLAIN);
            let actor = if has_ticket { Actor::Poller(value.clone()) } else { Actor::Call(CallId(call)) };
            (actor, Form::Plain { value, lease: self.plain_lease(lease_ms) })
        } else {
            let owner = owner_id(owner);
            (Actor::Owner(owner.clone()), Form::Lock { owner, lease_ms, meta: Arc::from(&b""[..]) })
        };
        let owner = if is_plain { 1_000_000 + call } else { owner };
        let client = Client { node, owner, told: Told::Waiting, form: form.clone(), level, is_poller: has_ticket };
        self.calls.insert(call, client);
        let call = CallId(call);
        let asked = AskedFor { call, actor, form, level, may_wait, ticket_ms, queue_max, place: None, deadline: None };
        self.step(node, Event::Asks(asked));
        if may_wait {
            let patience = if self.dice.u8(..16) == 0 { PATIENCE_US } else { 1000..4_000_000 };
            let wait_us = self.dice.u64(patience);
            self.after(wait_us, Due::TimesOut(call.0));
        }
    }

    fn plain_lease(&mut self, lease_ms: u64) -> PlainLease {
        match self.dice.u8(..5) {
            0 | 1 => PlainLease::Ms(lease_ms),
            // An absolute expiry by the upstream's clock, which may have passed by the time of the grant. Not used with failovers, because
            // the new master has a different clock.
            2 if !self.failovers => PlainLease::AtMs(self.upstream.time(self.now) / 1000 + self.dice.u64(..3000)),
            _ => PlainLease::Forever,
        }
    }

    fn leaves(&mut self, call: u64) {
        self.waiting.remove(&call);
        let client = self.calls.get_mut(&call).expect("the call was started");
        client.told = Told::Over;
        let node = client.node;
        self.step(node, Event::Leaves(CallId(call)));
    }

    pub(super) fn answered(&mut self, node: usize, call: CallId, answer: Answer) {
        let seed = self.seed;
        if matches!(answer, Answer::Granted { .. }) {
            // A node informs the others of a fence jump before it returns such a fence to a client (seed 638591).
            self.all_hear_how_far_fences_are();
        }
        let client = self.calls.get_mut(&call.0).expect("the call was started");
        let (told, owner) = (client.told, client.owner);
        assert_eq!(told, Told::Waiting, "seed {seed}: call {call:?} is answered twice, or after it left: {answer:?}");
        client.told = Told::Over;
        self.waiting.remove(&call.0);
        let Answer::Granted { grant, is_new } = answer else { return };
        let is_plain = matches!(client.form, Form::Plain { .. });
        let lease_ms = client.form.lease_ms().unwrap_or(CLAIM_MS);
        let fence = grant.fence.0;
        let state = &mut self.nodes[node];
        state.fence_max = state.fence_max.max(fence);
        let hold = match &self.upstream.key {
            Some(key) if is_plain && !key.is_claim() && key.call() == Some(call.0) => key.hold,
            // The hold has already ended.
            _ if is_plain => return,
            _ => match self.holds.get(&fence) {
                Some(hold) => *hold,
                None => panic!("seed {seed}: {owner} received the fence {fence}, which was never issued"),
            },
        };
        // One client in eight disconnects just before delivery, so its grant is undone.
        if !is_plain && self.dice.u8(..8) == 0 && !self.told.contains_key(&hold) && is_new {
            self.step(node, Event::GivesBack { value: grant.value, lease_ms });
            return;
        }
        self.upstream.fence_told = self.upstream.fence_told.max(fence);
        let before = self.told.insert(hold, owner);
        assert!(before.is_none_or(|before| before == owner), "seed {seed}: {hold} was granted to two owners");
        let is_held = self.upstream.key.as_ref().is_some_and(|key| key.hold == hold && !key.is_claim());
        let ended = self.upstream.ended.get(&hold);
        assert!(is_held || ended.is_some(), "seed {seed}: {owner} was granted {hold}, which no longer exists");
        assert_ne!(ended, Some(&"undone"), "seed {seed}: {owner} was granted {hold}, which was undone");
        self.told_last.insert(hold, (call.0, false));
        self.lets_go_later(node, (call.0, owner), hold, (grant, lease_ms));
    }

    /// Schedules the end of a hold. A `SET NX` client deletes its key. Of the others, one in ten crashes and lets the lease expire, two
    /// hold the lock until their connection closes, and the rest release it.
    fn lets_go_later(&mut self, node: usize, (call, owner): (u64, u64), hold: u64, (grant, lease_ms): (Grant, u64)) {
        let holds_us = self.dice.u64(1000..1_200_000);
        let is_plain = matches!(self.calls[&call].form, Form::Plain { .. });
        match self.dice.u8(..10) {
            _ if is_plain => self.after(holds_us, Due::Deletes { hold }),
            0 => {}
            1 | 2 => {
                let life = self.nodes[node].life;
                self.after(holds_us, Due::Closes { node, life, call, hold, value: grant.value, lease_ms });
            }
            _ => {
                let through = self.dice.usize(..self.nodes.len());
                self.after(holds_us, Due::Releases { owner, node: through, hold });
            }
        }
    }

    /// Closes the connection of an ephemeral lock. If a later call of the owner was granted the same hold, the hold belongs to that call.
    pub(super) fn closes(&mut self, node: usize, (call, hold): (u64, u64), value: Arc<[u8]>, lease_ms: u64) {
        if let Some((_, is_over)) = self.told_last.get_mut(&hold).filter(|(last, _)| *last == call) {
            *is_over = true;
        }
        self.closed.insert(value.clone());
        self.step(node, Event::GivesBack { value, lease_ms });
    }

    /// Notifies the other nodes of a release, which ends the owner's waits there.
    pub(super) fn others_hear_of_release(&mut self, by: usize, owner: u64, at_us: u64) {
        for node in (0..self.nodes.len()).filter(|node| *node != by) {
            let life = self.nodes[node].life;
            self.by_watch(node, Due::HearsOfRelease { node, life, owner, at_us });
        }
    }

    pub(super) fn forget_waits(&mut self, node: usize, is_meant: impl Fn(&Client) -> bool) {
        let calls = &self.calls;
        self.waiting.retain(|call, _| calls[call].node != node || !is_meant(&calls[call]));
    }
}
