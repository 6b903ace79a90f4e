//! Checks the lock simulation's model of the scripts against a real server.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::server::{MirroredLink, poll_ready};
use crate::wait_queue::owner_id;
use crate::wait_queue::upstream::{Holder, ModelReply, SET_NX_VALUE, Script, Upstream};
use lockgate_core::domain::{CallId, LockKey, MonotonicTime, OwnerId, PriorityLevel, SetNxExpiry, WallClock};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::{
    AcquireRequest, AttemptOutcome, CandidateWaiter, Grant, GrantInput, GrantRecipient, HandOverOutcome, HandOverTask,
    Principal, RankInput, ReleaseScriptOutcome, ValueSpec,
};
use lockgate_core::value::LockValue;
use lockgate_store::reply::Reply;
use lockgate_store::{
    AcquireAttempt, AcquireScriptReply, HandOverScriptReply, HolderOutcome, ScriptContext, Store, companion,
};

const NODES: usize = 3;
const KEY: &str = "k";
/// Long enough that nothing expires during a run, so the model's and the server's clocks need not agree.
const LEASE_MS: u64 = 1_000_000;

/// The model and a real server, which receive the same calls.
pub struct ModelComparison {
    rng: fastrand::Rng,
    link: MirroredLink,
    stores: Vec<Store>,
    model: Upstream,
    key: LockKey,
    last_call: u64,
    now: MonotonicTime,
    /// Waiters that scripts may carry, by node index.
    waiters: Vec<Vec<CandidateWaiter>>,
    /// Maps the model's fences to the server's.
    fences: BTreeMap<u64, u64>,
}

impl ModelComparison {
    /// Starts with an empty model and an empty server.
    pub fn new(seed: u64, link: &MirroredLink) -> Self {
        link.run(&[b"FLUSHALL"]);
        let store = |node: usize| {
            let store = Store::new(node.to_string().into(), WallClock::default(), 600_000);
            // A floor far above the clock makes fences independent of the time.
            store.fences().set_fence_floor(5_000_000_000_000_000);
            store
        };
        let stores = (0..NODES).map(store).collect();
        ModelComparison {
            rng: fastrand::Rng::with_seed(seed),
            link: link.clone(),
            stores,
            model: Upstream::default(),
            key: LockKey::new(0, KEY.as_bytes()),
            last_call: 1_763_740_000_000_000,
            now: MonotonicTime(1_000_000),
            waiters: vec![Vec::new(); NODES],
            fences: BTreeMap::new(),
        }
    }

    fn script_context(&self, grant_input: &GrantInput) -> ScriptContext {
        ScriptContext {
            sent_at_us: grant_input.sent_at.0,
            attempts_known_until_us: grant_input.attempts_known_until.0,
            stale_waiter: grant_input.stale_waiter,
            current_hold_fence: None,
            min_trusted_fence: 0,
        }
    }

    fn random_grant_step(&mut self, node: usize) -> GrantInput {
        self.waiters[node].sort_by_key(|offer| offer.rank);
        let candidates = self.waiters[node].iter().take(self.rng.usize(..3)).cloned().collect();
        let knows_until =
            if self.rng.u8(..3) == 0 { MonotonicTime(self.now.0 - self.rng.u64(1..5000)) } else { self.now };
        // Sometimes report the registered call as left over from before a restart.
        let registered_call = self.model.queue.get(&node).map(|entry| entry.offer.call);
        let stale_waiter = registered_call.filter(|_| self.rng.u8(..4) == 0);
        GrantInput {
            candidates,
            sent_at: self.now,
            attempts_known_until: knows_until,
            registration_epoch: 0,
            stale_waiter,
            queue_id: 0,
        }
    }

    fn random_form(&mut self) -> ValueSpec {
        if self.rng.u8(..4) == 0 {
            let lease = if self.rng.bool() { SetNxExpiry::AfterMs(LEASE_MS) } else { SetNxExpiry::Never };
            ValueSpec::SetNx { value: SET_NX_VALUE.into(), lease }
        } else {
            let meta: &[u8] = if self.rng.bool() { b"" } else { b"note\x1f\x00?" };
            ValueSpec::Lock {
                owner: owner_id(self.rng.u64(1..4)),
                lease_ms: LEASE_MS,
                meta: meta.into(),
                mode: Default::default(),
            }
        }
    }

    /// Makes one random call on both and compares their state.
    pub fn step(&mut self) {
        self.now = MonotonicTime(self.now.0 + self.rng.u64(1..2000));
        let node = self.rng.usize(..NODES);
        match self.rng.u8(..12) {
            0..=5 => self.acquire(node),
            6..=8 => self.hand_over(node),
            9..=10 => self.release(node),
            _ => {
                self.link.run(&[b"DEL", KEY.as_bytes()]);
                self.model.key = None;
            }
        }
        self.model.unchecked_grants.clear();
        self.compare_state();
    }

    fn acquire(&mut self, node: usize) {
        self.last_call += 1;
        let (call, form) = (CallId(self.last_call), self.random_form());
        let priority = [PriorityLevel::Low, PriorityLevel::Normal, PriorityLevel::High, PriorityLevel::Critical]
            [self.rng.usize(..4)];
        let promote_after_us = 0;
        let retained_arrival_us = self.rng.bool().then(|| self.rng.u64(1..1_000_000));
        let rank_input = RankInput {
            first_call_id: call,
            arrival_us: retained_arrival_us,
            promote_after_us,
            may_queue: self.rng.bool(),
            claim_ms: LEASE_MS,
        };
        let grant_input = self.random_grant_step(node);
        let attempt = AcquireAttempt { call, value_spec: form.clone(), priority, rank_input };
        let context = self.script_context(&grant_input);
        let real = poll_ready(self.stores[node].acquire(
            &self.link,
            &self.key,
            &attempt,
            &grant_input.candidates,
            context,
            true,
        ))
        .unwrap();
        // The arrival time comes from the server's clock, so pass it to the model.
        let arrival = match &real {
            AcquireScriptReply::Refused(_, _, at) | AcquireScriptReply::HandedToWaiter(_, _, at) => *at,
            _ => {
                let Reply::Array(time) = self.link.run(&[b"TIME"]) else { unreachable!("TIME is an array") };
                let [Reply::Text(secs), Reply::Text(micros)] = time.as_slice() else {
                    unreachable!("TIME has two elements")
                };
                lockgate_store::reply::parse_time_us(secs, micros).unwrap()
            }
        };
        let request = AcquireRequest {
            call,
            caller: Principal::Call(call),
            value_spec: form.clone(),
            priority,
            may_wait: rank_input.may_queue,
            ticket_ms: 0,
            max_waiters_override: None,
            inherited_position: None,
            deadline: None,
            client: None,
        };
        let script = Script::Acquire { request, rank_input, grant_input };
        let ModelReply::Acquire(modelled) = self.model.run(node, &script, MonotonicTime(arrival)) else {
            unreachable!("expected an acquire reply")
        };
        self.assert_same_acquire(&real, &modelled, &format!("{script:?}\n real {real:?}\n model {modelled:?}"));
        let is_refused = matches!(modelled, AttemptOutcome::Refused { .. } | AttemptOutcome::HandedOver { .. });
        if is_refused && rank_input.may_queue {
            let position = QueuePosition { arrival_us: retained_arrival_us.unwrap_or(arrival), first_call_id: call };
            let rank = WaiterRank::new(priority, position, promote_after_us);
            self.waiters[node].push(CandidateWaiter { call, rank, priority, value_spec: form, claim_ms: LEASE_MS });
        }
        // Drop a random waiter without updating the upstream.
        if self.waiters[node].len() > 4 {
            let removed_index = self.rng.usize(..self.waiters[node].len());
            self.waiters[node].remove(removed_index);
        }
    }

    fn assert_same_acquire(&mut self, real: &AcquireScriptReply, modelled: &AttemptOutcome, trace: &str) {
        match (real, modelled) {
            (
                AcquireScriptReply::Granted(grant, registered),
                AttemptOutcome::Granted { grant: expected, registered: known },
            ) => {
                // If another node has waiters, the real script reports an empty registration that the model omits.
                assert_eq!(registered.flatten(), known.flatten(), "{trace}");
                self.assert_same_grant(grant, expected, trace);
            }
            (
                AcquireScriptReply::Repeated(grant, before),
                AttemptOutcome::Reacquired { grant: expected, was_claim, .. },
            ) => {
                assert_eq!(LockValue::parse(before).unwrap().is_claim, *was_claim, "{trace}");
                self.assert_same_grant(grant, expected, trace);
            }
            (
                AcquireScriptReply::HandedToWaiter(handed, registered, _),
                AttemptOutcome::HandedOver { recipient: expected, registered: known, .. },
            ) => {
                assert_eq!(registered, known, "{trace}");
                self.assert_same_hand_over(handed, expected, trace);
            }
            (AcquireScriptReply::Refused(_, registered, _), AttemptOutcome::Refused { registered: known, .. }) => {
                assert_eq!(registered, known, "{trace}");
            }
            (AcquireScriptReply::NotSet, AttemptOutcome::NotSet) => {}
            _ => panic!("{trace}"),
        }
    }

    fn hand_over(&mut self, node: usize) {
        let grant_input = self.random_grant_step(node);
        let value: Option<Arc<[u8]>> = match self.link.run(&[b"GET", KEY.as_bytes()]) {
            Reply::Text(value) => Some(value.into()),
            _ => None,
        };
        let model_value = self.model.key.as_ref().map(|key| key.value());
        let is_claim =
            value.as_ref().is_some_and(|value| LockValue::parse(value).is_some_and(|fields| fields.is_claim));
        let claimed = self.model.key.as_ref().and_then(|key| key.call());
        let offer = self.waiters[node].iter().find(|offer| Some(offer.call.0) == claimed).cloned();
        let (real_task, task) = match (self.rng.u8(..3), value, model_value, offer) {
            (0, Some(value), Some(modelled), _) => (HandOverTask::Undo(value), HandOverTask::Undo(modelled)),
            (1, Some(claim), Some(modelled), Some(offer)) if is_claim => (
                HandOverTask::Confirm { claim, offer: offer.clone() },
                HandOverTask::Confirm { claim: modelled, offer },
            ),
            (2, Some(_), _, _) => (HandOverTask::Undo((*b"another").into()), HandOverTask::Undo((*b"another").into())),
            _ => (HandOverTask::Check, HandOverTask::Check),
        };
        let context = self.script_context(&grant_input);
        let store = &self.stores[node];
        let real =
            poll_ready(store.hand_over(&self.link, &self.key, &real_task, &grant_input.candidates, context, true))
                .unwrap();
        let script = Script::HandOver { task, grant_input };
        let ModelReply::HandOver(modelled) = self.model.run(node, &script, self.now) else {
            unreachable!("expected a hand-over reply")
        };
        let trace = format!("{script:?}\n real {real:?}\n model {modelled:?}");
        match (&real, &modelled) {
            (
                HandOverScriptReply::HandedToWaiter(handed, registered),
                HandOverOutcome::HandedOver { recipient: expected, registered: known },
            ) => {
                assert_eq!(registered, known, "{trace}");
                self.assert_same_hand_over(handed, expected, &trace);
            }
            (
                HandOverScriptReply::Confirmed(grant, registered),
                HandOverOutcome::Confirmed { grant: expected, registered: known },
            ) => {
                assert_eq!(registered, known, "{trace}");
                self.assert_same_grant(grant, expected, &trace);
            }
            (HandOverScriptReply::Free(registered), HandOverOutcome::Free { registered: known })
            | (HandOverScriptReply::Expired(registered), HandOverOutcome::ExpiryPassed { registered: known })
            | (HandOverScriptReply::StillHeld(_, registered), HandOverOutcome::Held { registered: known, .. }) => {
                assert_eq!(registered, known, "{trace}");
            }
            _ => panic!("{trace}"),
        }
    }

    fn release(&mut self, node: usize) {
        // One release in four is forced.
        let owner = (self.rng.u8(..4) > 0).then(|| self.rng.u64(1..4));
        let grant_input = self.random_grant_step(node);
        let (name, context) = (owner.map(owner_id), self.script_context(&grant_input));
        let (store, by) = (&self.stores[node], name.as_ref().map(OwnerId::as_bytes));
        let real =
            poll_ready(store.release(&self.link, &self.key, by, None, &grant_input.candidates, context, true)).unwrap();
        let script = Script::Release { owner, grant_input };
        let ModelReply::Release(modelled, at_us) = self.model.run(node, &script, self.now) else {
            unreachable!("expected a release reply")
        };
        let trace = format!("{script:?}\n real {real:?}\n model {modelled:?}");
        assert_eq!(real.released_at_us.is_some(), at_us.is_some(), "{trace}");
        match &modelled {
            ReleaseScriptOutcome::Unchanged => assert_eq!(real.outcome, HolderOutcome::HeldByAnother, "{trace}"),
            ReleaseScriptOutcome::Freed { recipient: handed, registered } => {
                assert_eq!(real.registered_waiter.flatten(), registered.flatten(), "{trace}");
                match (&real.hand_over, handed) {
                    (Some(handed), Some(expected)) => self.assert_same_hand_over(handed, expected, &trace),
                    (None, None) => {}
                    _ => panic!("{trace}"),
                }
            }
            ReleaseScriptOutcome::Group { .. } => unreachable!("this test shares no lock"),
            ReleaseScriptOutcome::ReplyLost => unreachable!("this test loses no replies"),
        }
    }

    fn assert_same_hand_over(&mut self, real: &GrantRecipient, modelled: &GrantRecipient, trace: &str) {
        match (real, modelled) {
            (
                GrantRecipient::LocalWaiter { call, grant },
                GrantRecipient::LocalWaiter { call: expected, grant: known },
            ) => {
                assert_eq!(call, expected, "{trace}");
                self.assert_same_grant(grant, known, trace);
            }
            (GrantRecipient::Claimed { call, .. }, GrantRecipient::Claimed { call: expected, .. }) => {
                assert_eq!(call, expected, "{trace}");
            }
            _ => panic!("{trace}"),
        }
    }

    /// Asserts that the model's fences map to the server's consistently and in the same order.
    fn assert_same_grant(&mut self, real: &Grant, modelled: &Grant, trace: &str) {
        let Reply::Text(value) = self.link.run(&[b"GET", KEY.as_bytes()]) else { panic!("the key is gone: {trace}") };
        assert_eq!(*value, *real.value, "the key differs from the reported grant: {trace}");
        if modelled.fence.0 == 0 {
            assert_eq!(real.fence.0, 0, "{trace}");
            return;
        }
        let before = *self.fences.entry(modelled.fence.0).or_insert(real.fence.0);
        assert_eq!(before, real.fence.0, "{trace}");
        let fences: Vec<u64> = self.fences.values().copied().collect();
        assert!(fences.is_sorted() && fences.windows(2).all(|pair| pair[0] < pair[1]), "{fences:?}: {trace}");
    }

    fn compare_state(&self) {
        let real = match self.link.run(&[b"GET", KEY.as_bytes()]) {
            Reply::Text(value) => Some(value),
            _ => None,
        };
        let modelled = self.model.key.as_ref().map(|key| &key.holder);
        match (&real, modelled) {
            (None, None) => {}
            (Some(value), Some(Holder::SetNx { .. })) => assert_eq!(value, SET_NX_VALUE),
            (Some(value), Some(Holder::Lock { owner, node, call, is_repeat, is_claim })) => {
                let fields = LockValue::parse(value).unwrap();
                let shown = if *owner == u64::MAX { Vec::new() } else { owner_id(*owner).as_bytes().to_vec() };
                assert_eq!(fields.owner, shown, "{fields:?}");
                assert_eq!(fields.node, node.to_string().as_bytes(), "{fields:?}");
                assert_eq!(CallId::parse(fields.call_id), Some(CallId(*call)), "{fields:?}");
                assert_eq!((fields.is_reacquired, fields.is_claim), (*is_repeat, *is_claim), "{fields:?}");
            }
            other => panic!("{other:?}"),
        }
        let mut registered = BTreeMap::new();
        if let Reply::Array(entries) = self.link.run(&[b"HGETALL", &companion::queue_key(&self.key)]) {
            for pair in entries.chunks(2) {
                let [Reply::Text(node), Reply::Text(waiter)] = pair else { unreachable!("pairs of texts") };
                let node: usize = std::str::from_utf8(node).unwrap().parse().unwrap();
                let rank = WaiterRank::parse(&waiter[..lockgate_core::locks::rank::ENCODED_RANK_DIGITS]).unwrap();
                registered.insert(node, rank);
            }
        }
        let known: BTreeMap<usize, WaiterRank> =
            self.model.queue.iter().map(|(node, entry)| (*node, entry.offer.rank)).collect();
        assert_eq!(registered, known);
    }
}
