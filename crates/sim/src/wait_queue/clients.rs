//! Simulated clients. They acquire with every combination of options, wait, time out, are cancelled, promoted or aborted, disconnect,
//! retry, and release in every supported way.

use std::sync::Arc;

use super::upstream::{Holder, Key, SET_NX_VALUE};
use super::*;

/// How long a poller's position is reserved, in ms.
const TICKET_MS: u64 = 500;
/// The range of long waits, which exceed every lease, in µs.
const LONG_WAIT_US: std::ops::Range<u64> = 8_000_000..25_000_000;

impl Simulation {
    pub(super) fn run_client_action(&mut self) {
        if self.now >= self.clients_stop_at {
            return;
        }
        let pause = if self.rng.u8(..10) == 0 { 1_500_000 } else { 40_000 };
        let pause = self.rng.u64(..pause);
        self.schedule_after(pause, SimEvent::ClientAction);
        let owner = self.rng.u64(1..=OWNER_COUNT);
        let node = self.rng.usize(..self.nodes.len());
        if !self.nodes[node].is_up {
            return;
        }
        match self.rng.u8(..36) {
            0..=17 => self.start_call(node, owner),
            18 => self.step(node, Event::Cancel(Arc::from(owner_id(owner).as_bytes()))),
            19 => self.delete_key_externally(node),
            20 => self.set_key_externally(),
            21 => self.extend_lease(node),
            22 => self.step(node, Event::Release { owner: Some(owner_id(owner)) }),
            // LOCK.FORCE, which releases any holder's lock.
            23 => self.step(node, Event::Release { owner: None }),
            24 => self.with_random_waiter(node, |sim, call| sim.promote_waiter(node, call)),
            25 => self.with_random_waiter(node, |sim, call| {
                let error = "DEADLOCK".into();
                sim.step(node, Event::Abort { call: CallId(call), error });
            }),
            26 | 27 => self.with_random_waiter(node, |sim, call| {
                if matches!(sim.calls[&call].value_spec, ValueSpec::SetNx { .. }) {
                    sim.step(node, Event::Timeout(CallId(call)));
                }
            }),
            28 => self.inject_random_fault(node),
            29 => self.drop_watch_link(node),
            30 | 31 if self.kind == RunKind::SlotMoves => self.begin_slot_move(),
            30 if self.kind == RunKind::Failovers && self.try_begin_data_loss() => self.fail_over(),
            _ => self.with_random_waiter(node, Simulation::disconnect_client),
        }
    }

    fn with_random_waiter(&mut self, node: usize, act: impl FnOnce(&mut Simulation, u64)) {
        let is_waiting = |client: &Client| client.state == ClientState::Waiting && client.node == node;
        let waiting: Vec<u64> =
            self.calls.iter().filter(|(_, client)| is_waiting(client)).map(|(call, _)| *call).collect();
        if let Some(call) = self.rng.choice(waiting) {
            act(self, call);
        }
    }

    /// Deletes the key directly upstream. Claims are skipped: they are confirmed within moments and have no holder yet.
    fn delete_key_externally(&mut self, node: usize) {
        if let Some(key) = self.upstream.key.take_if(|key| !key.is_claim()) {
            self.end_hold(key, "deleted externally");
        }
        if self.rng.bool() {
            self.step(node, Event::KeyChanged);
        }
    }

    fn set_key_externally(&mut self) {
        if self.upstream.key.is_none() && self.upstream.queue.is_empty() {
            self.upstream.hold_count += 1;
            let until = self.rng.bool().then(|| self.now.plus_ms(300));
            self.upstream.key = Some(Key { hold: self.upstream.hold_count, fence: 0, holder: Holder::External, until });
            self.changes += 1;
        }
    }

    fn extend_lease(&mut self, node: usize) {
        if let Some(key) = self.upstream.key.as_mut().filter(|key| !key.is_claim()) {
            key.until = Some(self.now.plus_ms(700));
            self.changes += 1;
            if self.rng.bool() {
                self.step(node, Event::Extended { lease_ms: 700 });
            }
        }
    }

    /// Moves the queued call of this call's owner to a random level. Its level must change immediately, and the upstream must learn of it
    /// as fast as of a new waiter.
    fn promote_waiter(&mut self, node: usize, call: u64) {
        let (level, owner) = (self.random_level(), self.calls[&call].owner);
        self.step(node, Event::Promote { owner: Arc::from(owner_id(owner).as_bytes()), level });
        if matches!(self.calls[&call].value_spec, ValueSpec::SetNx { .. }) {
            return;
        }
        let (at, known_at) = (self.nodes[node].to_node_time(self.now), self.deadline_after(REGISTRATION_LAG_US));
        let is_target = |call: &u64| self.calls[call].node == node && self.calls[call].owner == owner;
        for (call, waiter) in self.waiting.iter_mut().filter(|(call, _)| is_target(call)) {
            waiter.known_at = waiter.known_at.map(|at| at.max(known_at));
            waiter.level = match self.nodes[node].queue.priority_and_wait_ms(CallId(*call), at) {
                Some((actual, _)) => {
                    assert_eq!(actual, level, "seed {}: call {call} was promoted, and has kept its level", self.seed);
                    level
                }
                // A call with a script in flight may or may not have been promoted.
                None => std::cmp::min_by_key(waiter.level, level, |level| level.number()),
            };
        }
    }

    /// Records that a call sends its acquire script, which does not offer the other calls of its actor.
    pub(super) fn record_attempt(&mut self, call: CallId) {
        let caller = self.calls.get_mut(&call.0).expect("the call was started");
        caller.attempts += 1;
        let caller = caller.clone();
        self.excuse_waiters(|_, client| client.node == caller.node && client.is_same_actor(&caller));
        if let Some(waiter) = self.waiting.get_mut(&call.0) {
            waiter.known_at = None;
        }
    }

    /// Records that a call has received a refusal. The record is removed when the call ends, which may be at once.
    pub(super) fn record_waiter(&mut self, call: CallId, arrival_us: u64) {
        let client = &self.calls[&call.0];
        if client.state == ClientState::Waiting {
            let level = self.waiting.get(&call.0).map_or(client.level, |waiter| waiter.level);
            let (position, known_at) =
                (QueuePosition { arrival_us, first_call_id: call }, Some(self.deadline_after(REGISTRATION_LAG_US)));
            self.waiting.insert(call.0, WaiterRecord { position, level, known_at });
        }
    }

    fn random_level(&mut self) -> PriorityLevel {
        [PriorityLevel::Low, PriorityLevel::Normal, PriorityLevel::High, PriorityLevel::Critical][self.rng.usize(..4)]
    }

    /// Starts a call with random options: with or without a wait, a poll ticket and a lower queue limit.
    fn start_call(&mut self, node: usize, owner: u64) {
        self.last_call += 1;
        let call = self.last_call;
        let owner = if self.has_unique_owners { 1000 + call } else { owner };
        // A node that is shutting down accepts no new waiters.
        let may_wait = self.rng.u8(..4) > 0 && !self.nodes[node].is_shutting_down;
        let is_set_nx = self.rng.u8(..4) == 0;
        let has_ticket =
            is_set_nx && !self.nodes[node].is_shutting_down && self.rng.u8(..if may_wait { 4 } else { 2 }) == 0;
        let ticket_ms = if has_ticket { TICKET_MS } else { 0 };
        let max_waiters_override = (self.rng.u8(..5) == 0).then(|| self.rng.u64(1..4));
        let priority = self.random_level();
        let lease_ms = 400 + call % 7 * 200;
        let (caller, value_spec) = if is_set_nx {
            let value: Arc<[u8]> = Arc::from(SET_NX_VALUE);
            let actor = if has_ticket { Principal::Poller(value.clone()) } else { Principal::Call(CallId(call)) };
            (actor, ValueSpec::SetNx { value, lease: self.random_set_nx_lease(lease_ms) })
        } else {
            let owner = owner_id(owner);
            (
                Principal::Owner(owner.clone()),
                ValueSpec::Lock { owner, lease_ms, meta: Arc::from(&b""[..]), mode: Default::default() },
            )
        };
        let owner = if is_set_nx { 1_000_000 + call } else { owner };
        let client = Client {
            node,
            owner,
            state: ClientState::Waiting,
            value_spec: value_spec.clone(),
            level: priority,
            is_poller: has_ticket,
            attempts: 0,
        };
        self.calls.insert(call, client);
        let call = CallId(call);
        let request = AcquireRequest {
            call,
            caller,
            value_spec,
            priority,
            may_wait,
            ticket_ms,
            max_waiters_override,
            inherited_position: None,
            deadline: None,
            client: None,
        };
        self.step(node, Event::Acquire(request));
        if may_wait {
            let wait_range_us = if self.rng.u8(..16) == 0 { LONG_WAIT_US } else { 1000..4_000_000 };
            let wait_us = self.rng.u64(wait_range_us);
            self.schedule_after(wait_us, SimEvent::Timeout(call.0));
        }
    }

    fn random_set_nx_lease(&mut self, lease_ms: u64) -> SetNxExpiry {
        match self.rng.u8(..5) {
            0 | 1 => SetNxExpiry::AfterMs(lease_ms),
            // An absolute expiry by the upstream's clock, which may have passed by the time of the grant. Not used with failovers, because
            // the new master has a different clock.
            2 if !self.has_failovers => {
                SetNxExpiry::AtUnixMs(self.upstream.time(self.now) / 1000 + self.rng.u64(..3000))
            }
            _ => SetNxExpiry::Never,
        }
    }

    fn disconnect_client(&mut self, call: u64) {
        self.waiting.remove(&call);
        let client = self.calls.get_mut(&call).expect("the call was started");
        client.state = ClientState::Done;
        let node = client.node;
        self.step(node, Event::Disconnect(CallId(call)));
    }

    pub(super) fn on_call_result(&mut self, node: usize, call: CallId, answer: AcquireResult) {
        let seed = self.seed;
        if matches!(answer, AcquireResult::Granted { .. }) {
            // A node informs the others of a fence jump before it returns such a fence to a client (seed 638591).
            self.sync_fence_offsets();
        }
        let client = self.calls.get_mut(&call.0).expect("the call was started");
        let (client_state, owner) = (client.state, client.owner);
        assert_eq!(
            client_state,
            ClientState::Waiting,
            "seed {seed}: call {call:?} is answered twice, or after it left: {answer:?}"
        );
        client.state = ClientState::Done;
        self.waiting.remove(&call.0);
        let AcquireResult::Granted { grant, is_new, .. } = answer else { return };
        let is_set_nx = matches!(client.value_spec, ValueSpec::SetNx { .. });
        let lease_ms = client.value_spec.lease_ms().unwrap_or(CLAIM_MS);
        let fence = grant.fence.0;
        let state = &mut self.nodes[node];
        state.max_fence = state.max_fence.max(fence);
        let hold = match &self.upstream.key {
            Some(key) if is_set_nx && !key.is_claim() && key.call() == Some(call.0) => key.hold,
            // The hold has already ended.
            _ if is_set_nx => return,
            _ => match self.hold_by_fence.get(&fence) {
                Some(hold) => *hold,
                None => panic!("seed {seed}: {owner} received the fence {fence}, which was never issued"),
            },
        };
        // One client in eight disconnects just before delivery, so its grant is undone.
        if !is_set_nx && self.rng.u8(..8) == 0 && !self.reported_holds.contains_key(&hold) && is_new {
            self.step(node, Event::UndoGrant { value: grant.value, lease_ms });
            return;
        }
        self.upstream.max_reported_fence = self.upstream.max_reported_fence.max(fence);
        let before = self.reported_holds.insert(hold, owner);
        assert!(before.is_none_or(|before| before == owner), "seed {seed}: {hold} was granted to two owners");
        let is_held = self.upstream.key.as_ref().is_some_and(|key| key.hold == hold && !key.is_claim());
        let ended = self.upstream.ended.get(&hold);
        assert!(is_held || ended.is_some(), "seed {seed}: {owner} was granted {hold}, which no longer exists");
        assert_ne!(ended, Some(&"undone"), "seed {seed}: {owner} was granted {hold}, which was undone");
        self.last_reported_call.insert(hold, (call.0, false));
        self.schedule_release(node, (call.0, owner), hold, (grant, lease_ms));
    }

    /// Schedules the end of a hold. A `SET NX` client deletes its key. Of the others, one in ten crashes and lets the lease expire, two
    /// hold the lock until their connection closes, and the rest release it.
    fn schedule_release(&mut self, node: usize, (call, owner): (u64, u64), hold: u64, (grant, lease_ms): (Grant, u64)) {
        let hold_us = self.rng.u64(1000..1_200_000);
        let is_set_nx = matches!(self.calls[&call].value_spec, ValueSpec::SetNx { .. });
        match self.rng.u8(..10) {
            _ if is_set_nx => self.schedule_after(hold_us, SimEvent::ClientDelete { hold }),
            0 => {}
            1 | 2 => {
                let run_id = self.nodes[node].run_id;
                self.schedule_after(
                    hold_us,
                    SimEvent::ConnectionClose { node, run_id, call, hold, value: grant.value, lease_ms },
                );
            }
            _ => {
                let release_node = self.rng.usize(..self.nodes.len());
                self.schedule_after(hold_us, SimEvent::ClientRelease { owner, node: release_node, hold });
            }
        }
    }

    /// Closes the connection of an ephemeral lock. If a later call of the owner was granted the same hold, the hold belongs to that call.
    pub(super) fn close_connection(&mut self, node: usize, (call, hold): (u64, u64), value: Arc<[u8]>, lease_ms: u64) {
        if let Some((_, is_closed)) = self.last_reported_call.get_mut(&hold).filter(|(last, _)| *last == call) {
            *is_closed = true;
        }
        self.closed_values.insert(value.clone());
        self.step(node, Event::UndoGrant { value, lease_ms });
    }

    /// Notifies the other nodes of a release, which ends the owner's waits there.
    pub(super) fn broadcast_release(&mut self, by: usize, owner: u64, at_us: u64) {
        for node in (0..self.nodes.len()).filter(|node| *node != by) {
            let run_id = self.nodes[node].run_id;
            self.send_on_watch_link(node, SimEvent::RemoteRelease { node, run_id, owner, at_us });
        }
    }
}
