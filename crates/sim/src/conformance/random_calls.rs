//! Runs random calls of every script in every key state, and compares a real server's replies and data with the specification.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;

use super::coverage::{Coverage, KeyState};
use super::generate::{self, KEYS, LEASES_MS, LONGEST_WAITS_MS, NODES};
use super::server::{MirroredLink, poll_ready};
use super::spec::{KeyContent, Sender, Spec, SpecError};
use lockgate_core::domain::{CallId, Fence, LockKey, WallClock};
use lockgate_core::locks::QUEUE_TTL_MARGIN_MS;
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::{CandidateWaiter, HandOverTask, ValueSpec};
use lockgate_core::value::LockValue;
use lockgate_store::import::{ImportOutcome, ImportedLock};
use lockgate_store::reply::Reply;
use lockgate_store::{
    AcquireAllAttempt, AcquireAllReply, AcquireAttempt, AcquireScriptReply, HandOverScriptReply, HolderOutcome,
    ReleaseScriptReply, ScriptContext, Store, StoreError, TransferRequest, companion,
};
use lockgate_upstream::call::caller::CustomLink;

/// Tolerance for lease comparisons on a busy machine. The test leases differ by more than this.
const LEASE_TOLERANCE_MS: u64 = LEASES_MS[0] / 3;

/// One randomized run: a real server, its specification, and the nodes with their waiters.
pub struct ConformanceRun<'a> {
    rng: fastrand::Rng,
    link: MirroredLink,
    stores: Vec<Store>,
    spec: Spec,
    coverage: &'a mut Coverage,
    last_call: u64,
    sent_us: u64,
    /// Waiters that scripts may carry, by key index and node index.
    waiters: BTreeMap<(usize, usize), Vec<CandidateWaiter>>,
    /// Values that the keys have held earlier.
    past_values: Vec<Vec<u8>>,
    call_log: Vec<String>,
}

/// The key, node and context of one random call.
struct CallSetup {
    key_index: usize,
    node: usize,
    sender: Sender,
    context: ScriptContext,
    offers: Vec<CandidateWaiter>,
    is_rule_key: bool,
}

impl<'a> ConformanceRun<'a> {
    /// Starts a run on an empty upstream.
    pub fn new(seed: u64, link: &MirroredLink, coverage: &'a mut Coverage) -> Self {
        link.run(&[b"FLUSHALL"]);
        let mut rng = fastrand::Rng::with_seed(seed);
        let stores = NODES.map(|node| {
            let store = Store::new(node.into(), WallClock::default());
            match rng.u8(..3) {
                0 => store.fences().set_fence_floor(1),
                1 => store.fences().raise_floor_on_connect(link.now_us(), true),
                _ => {}
            }
            store
        });
        ConformanceRun {
            rng,
            link: link.clone(),
            stores: stores.into(),
            spec: Spec::default(),
            coverage,
            last_call: 1_763_740_000_000_000,
            sent_us: 1_763_740_000_000_000,
            waiters: BTreeMap::new(),
            past_values: vec![b"another".to_vec()],
            call_log: Vec::new(),
        }
    }

    /// Makes one random call and compares the resulting state.
    pub fn step(&mut self) {
        let setup = self.random_setup();
        match self.rng.u8(..43) {
            0..=9 => self.acquire(&setup),
            10..=16 => self.hand_over(&setup),
            17..=20 => self.release(&setup),
            21..=24 => self.extend(&setup),
            25..=26 => self.renew(&setup),
            27..=28 => self.transfer(&setup),
            29..=31 => self.acquire_all(&setup),
            32 => self.clean(&setup),
            33 => self.read_holder(&setup),
            34 => self.lead(&setup),
            35 => self.import(&setup),
            36 | 37 => self.undo(&setup),
            _ => self.change_externally(&setup),
        }
        self.compare(setup.key_index);
        if self.rng.u8(..20) == 0 {
            (0..KEYS.len()).for_each(|key_index| self.compare(key_index));
        }
    }

    fn random_setup(&mut self) -> CallSetup {
        self.sent_us += self.rng.u64(1..2000);
        let node = self.rng.usize(..NODES.len());
        let key_index = if self.rng.bool() { 0 } else { self.rng.usize(..KEYS.len()) };
        let attempts_known_until_us =
            if self.rng.u8(..3) == 0 { self.sent_us - self.rng.u64(1..5000) } else { self.sent_us };
        let offers = generate::offers(&mut self.rng, self.waiters.entry((key_index, node)).or_default());
        // Sometimes report the registered call as left over from before a restart.
        let registration = self.spec.queues.get(KEYS[key_index]).and_then(|queue| queue.waiters.get(NODES[node]));
        let stale_waiter = registration.map(|registration| registration.offer.call).filter(|_| self.rng.u8(..4) == 0);
        let store = &self.stores[node];
        let longest_wait_ms = generate::one_of(&mut self.rng, &LONGEST_WAITS_MS);
        let sender = Sender {
            node: NODES[node].into(),
            sent_us: self.sent_us,
            known_until_us: attempts_known_until_us,
            stale_call: stale_waiter,
            floor: store.fences().fence_floor(),
            ahead_us: store.fences().failover_offset_us(),
            failover_floor: store.fences().min_fence_since_failover(),
            queue_ttl_ms: longest_wait_ms + QUEUE_TTL_MARGIN_MS,
        };
        let context = ScriptContext {
            sent_at_us: self.sent_us,
            attempts_known_until_us,
            stale_waiter,
            current_hold_fence: None,
            min_trusted_fence: 0,
            longest_wait_ms,
        };
        CallSetup { key_index, node, sender, context, offers, is_rule_key: self.rng.bool() }
    }

    fn next_call_id(&mut self) -> CallId {
        self.last_call += 1;
        CallId(self.last_call)
    }

    fn lock_key(setup: &CallSetup) -> LockKey {
        LockKey::new(0, KEYS[setup.key_index])
    }

    fn state(&self, setup: &CallSetup, owner: Option<&[u8]>) -> KeyState {
        KeyState::classify(&self.spec, KEYS[setup.key_index], owner, setup.is_rule_key)
    }

    fn log_call(&mut self, setup: &CallSetup, call: &dyn Debug) {
        let key = KEYS[setup.key_index].escape_ascii();
        self.call_log.push(format!("{key} by {} with {:?}: {call:?}", setup.sender.node, setup.offers));
    }

    /// Passes the real call's time and fence to the specification.
    fn sync_spec(&mut self) {
        self.spec.now_us = self.link.now_us();
        self.spec.ending_fence = None;
        self.spec.issued_fences = match self.link.run(&[b"GET", companion::FENCE_COUNTER_KEY]) {
            Reply::Text(text) => {
                std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok()).into_iter().collect()
            }
            _ => VecDeque::new(),
        };
    }

    fn assert_same_result<T: Debug>(&self, real: &Result<T, StoreError>, expected: &Result<T, SpecError>) {
        let real = match real {
            Ok(real) => format!("{real:?}"),
            Err(StoreError::NotALock(_)) => format!("{:?}", SpecError::NotALock),
            Err(error) if error.is_wrong_type() => format!("{:?}", SpecError::WrongType),
            Err(StoreError::Refused(refusal)) if refusal.line().contains("too far ahead") => {
                format!("{:?}", SpecError::ImplausibleFence)
            }
            Err(error) => format!("{error:?}"),
        };
        let expected =
            expected.as_ref().map_or_else(|refusal| format!("{refusal:?}"), |expected| format!("{expected:?}"));
        assert_eq!(real, expected, "the reply differs from the specification\n{}", self.recent_calls());
    }

    fn recent_calls(&self) -> String {
        self.call_log[self.call_log.len().saturating_sub(6)..].join("\n")
    }

    fn acquire(&mut self, setup: &CallSetup) {
        let key = Self::lock_key(setup);
        let call = self.next_call_id();
        let now_us = self.link.now_us();
        let form = generate::form(&mut self.rng, now_us / 1000);
        let (priority, rank_input) = generate::level_and_rank_input(&mut self.rng, call, now_us);
        let attempt = AcquireAttempt { may_repeat: true, call, value_spec: form.clone(), priority, rank_input };
        self.log_call(setup, &attempt);
        let (command, owner) = match &form {
            ValueSpec::Lock { owner, .. } => ("acquire", Some(owner.clone())),
            ValueSpec::SetNx { .. } => ("set_nx", None),
        };
        let state = self.state(setup, owner.as_ref().map(|owner| owner.as_bytes()));
        let store = &self.stores[setup.node];
        let mut real = poll_ready(store.acquire(
            &self.link.caller(),
            &key,
            &attempt,
            &setup.offers,
            setup.context,
            setup.is_rule_key,
        ));
        self.sync_spec();
        let arrival = match &real {
            Ok(AcquireScriptReply::Refused(_, _, key_index) | AcquireScriptReply::HandedToWaiter(_, _, key_index)) => {
                *key_index
            }
            _ => self.spec.now_us,
        };
        let expected = self.spec.acquire(
            KEYS[setup.key_index],
            &setup.sender,
            &attempt,
            &setup.offers,
            (arrival, setup.is_rule_key),
        );
        if let (Ok(AcquireScriptReply::Refused(real, ..)), Ok(AcquireScriptReply::Refused(expected, ..))) =
            (&mut real, &expected)
        {
            absorb_lease_jitter(&mut real.left_ms, expected.left_ms);
        }
        // The script's fast path omits the registration if there are no waiters.
        if let (Ok(AcquireScriptReply::Granted(_, real)), Ok(AcquireScriptReply::Granted(_, None))) =
            (&mut real, &expected)
        {
            *real = real.filter(Option::is_some);
        }
        self.assert_same_result(&real, &expected);
        let outcome = match &expected {
            Ok(AcquireScriptReply::Granted(..)) => "granted",
            Ok(AcquireScriptReply::Repeated(..)) => "repeated",
            Ok(AcquireScriptReply::HandedToWaiter(..)) => "handed over",
            Ok(AcquireScriptReply::Refused(..)) => "refused",
            Ok(AcquireScriptReply::NotSet) => "not set",
            Err(refusal) => refusal.label(),
        };
        self.coverage.record(command, state, outcome);
        let is_refused =
            matches!(expected, Ok(AcquireScriptReply::HandedToWaiter(..) | AcquireScriptReply::Refused(..)));
        if is_refused && rank_input.may_queue {
            let position = QueuePosition {
                arrival_us: rank_input.arrival_us.unwrap_or(arrival),
                first_call_id: rank_input.first_call_id,
            };
            let rank = WaiterRank::new(priority, position, rank_input.promote_after_us);
            let waiters = self.waiters.entry((setup.key_index, setup.node)).or_default();
            waiters.push(CandidateWaiter { call, rank, priority, value_spec: form, claim_ms: rank_input.claim_ms });
            if waiters.len() > 4 {
                waiters.remove(self.rng.usize(..5));
            }
        }
    }

    /// Picks a value for a call to expect: usually the current one, otherwise an earlier one.
    fn pick_value(&mut self, key_index: usize) -> Vec<u8> {
        match self.spec.get_string(KEYS[key_index]) {
            Ok(Some((value, _))) if self.rng.u8(..4) > 0 => value.to_vec(),
            _ => pick_one(&mut self.rng, &self.past_values),
        }
    }

    fn hand_over(&mut self, setup: &CallSetup) {
        let value = self.pick_value(setup.key_index);
        let claim =
            LockValue::parse(&value).filter(|fields| fields.is_claim).and_then(|claim| CallId::parse(claim.call_id));
        let (label, task) = match (self.rng.u8(..4), claim) {
            (0..=1, Some(call)) => {
                let known = self.waiters.values().flatten().find(|offer| offer.call == call).cloned();
                let now_ms = self.link.now_us() / 1000;
                let position = QueuePosition { arrival_us: 1, first_call_id: call };
                let offer = known.unwrap_or_else(|| CandidateWaiter {
                    call,
                    rank: WaiterRank::new(generate::level(&mut self.rng), position, 0),
                    priority: generate::level(&mut self.rng),
                    value_spec: generate::form(&mut self.rng, now_ms),
                    claim_ms: generate::lease_ms(&mut self.rng),
                });
                ("confirm", HandOverTask::Confirm { claim: value.into(), offer })
            }
            (0..=2, _) => ("take back", HandOverTask::Undo(value.into())),
            _ => ("look around", HandOverTask::Check),
        };
        self.log_call(setup, &task);
        let key = Self::lock_key(setup);
        let state = self.state(setup, None);
        let store = &self.stores[setup.node];
        let mut real = poll_ready(store.hand_over(
            &self.link.caller(),
            &key,
            &task,
            &setup.offers,
            setup.context,
            setup.is_rule_key,
        ));
        let task = store.fences().undo_task_for_stale_claim(&task).unwrap_or(task);
        self.sync_spec();
        let expected =
            self.spec.hand_over(KEYS[setup.key_index], &setup.sender, &task, &setup.offers, setup.is_rule_key);
        if let (Ok(HandOverScriptReply::StillHeld(real, _)), Ok(HandOverScriptReply::StillHeld(expected, _))) =
            (&mut real, &expected)
        {
            absorb_lease_jitter(&mut real.left_ms, expected.left_ms);
        }
        self.assert_same_result(&real, &expected);
        let outcome = match &expected {
            Ok(HandOverScriptReply::HandedToWaiter(..)) => "handed over",
            Ok(HandOverScriptReply::Confirmed(..)) => "confirmed",
            Ok(HandOverScriptReply::Free(_)) => "free",
            Ok(HandOverScriptReply::Expired(_)) => "over",
            Ok(HandOverScriptReply::StillHeld(..)) => "held",
            Ok(HandOverScriptReply::Group(_)) => "shared",
            Err(refusal) => refusal.label(),
        };
        self.coverage.record(label, state, outcome);
    }

    /// Picks an owner, and a fence that is current, wrong or absent.
    fn pick_owner_and_fence(&mut self, key_index: usize) -> (Vec<u8>, Option<Fence>) {
        let owner = generate::owner(&mut self.rng).as_bytes().to_vec();
        let held = self
            .spec
            .get_string(KEYS[key_index])
            .ok()
            .flatten()
            .and_then(|(value, _)| LockValue::parse(value).map(|f| f.fence.0));
        let fence = match (self.rng.u8(..4), held) {
            (0, Some(fence)) => Some(fence),
            (1, Some(fence)) => Some(fence.saturating_sub(1)),
            (1, None) => Some(5),
            _ => None,
        };
        (owner, fence.map(Fence))
    }

    fn release(&mut self, setup: &CallSetup) {
        let (owner, fence) = self.pick_owner_and_fence(setup.key_index);
        let is_forced = self.rng.u8(..5) == 0;
        let (by, fence) = if is_forced { (None, None) } else { (Some(&owner[..]), fence) };
        self.log_call(setup, &("release", by.map(|by| by.escape_ascii().to_string()), fence));
        let key = Self::lock_key(setup);
        let state = self.state(setup, by);
        let store = &self.stores[setup.node];
        let mut real = poll_ready(store.release(
            &self.link.caller(),
            &key,
            by,
            fence,
            &setup.offers,
            setup.context,
            setup.is_rule_key,
        ));
        self.sync_spec();
        let at_us = real.as_ref().ok().and_then(|freed| freed.released_at_us);
        let terms = (setup.is_rule_key, at_us);
        let expected = self.spec.release(KEYS[setup.key_index], &setup.sender, (by, fence), &setup.offers, terms);
        if let (
            Ok(ReleaseScriptReply { registered_waiter: real, .. }),
            Ok(ReleaseScriptReply { registered_waiter: None, .. }),
        ) = (&mut real, &expected)
        {
            *real = real.filter(Option::is_some);
        }
        self.assert_same_result(&real, &expected);
        let outcome = match &expected {
            Ok(ReleaseScriptReply { outcome: HolderOutcome::Applied, hand_over: Some(_), .. }) => "1, handed over",
            Ok(ReleaseScriptReply { outcome: HolderOutcome::NotHeld, hand_over: Some(_), .. }) => "-1, handed over",
            Ok(freed) => outcome_label(freed.outcome),
            Err(refusal) => refusal.label(),
        };
        self.coverage.record(if is_forced { "force" } else { "release" }, state, outcome);
    }

    fn extend(&mut self, setup: &CallSetup) {
        let (owner, fence) = self.pick_owner_and_fence(setup.key_index);
        let lease_ms = generate::lease_ms(&mut self.rng);
        self.log_call(setup, &("extend", owner.escape_ascii().to_string(), fence, lease_ms));
        let key = Self::lock_key(setup);
        let state = self.state(setup, Some(&owner));
        let store = &self.stores[setup.node];
        let real =
            poll_ready(store.extend_lease(&self.link.caller(), &key, &owner, fence, lease_ms, setup.is_rule_key));
        self.sync_spec();
        let expected = self.spec.extend(KEYS[setup.key_index], (&owner, fence), lease_ms, setup.is_rule_key);
        self.assert_same_result(&real, &expected);
        self.coverage.record("extend", state, expected.map_or_else(|refusal| refusal.label(), outcome_label));
    }

    fn renew(&mut self, setup: &CallSetup) {
        let value = self.pick_value(setup.key_index);
        let lease_ms = generate::lease_ms(&mut self.rng);
        self.log_call(setup, &("renew", value.escape_ascii().to_string(), lease_ms));
        let key = Self::lock_key(setup);
        let state = self.state(setup, LockValue::parse(&value).map(|fields| fields.owner));
        let real = poll_ready(self.stores[setup.node].renew_lease(&self.link.caller(), &key, &value, lease_ms));
        self.sync_spec();
        let expected = self.spec.renew(KEYS[setup.key_index], &value, lease_ms);
        self.assert_same_result(&real, &expected);
        let outcome = expected.map_or_else(|refusal| refusal.label(), |renewed| if renewed { "1" } else { "0" });
        self.coverage.record("renew", state, outcome);
    }

    fn undo(&mut self, setup: &CallSetup) {
        // Halfway between two test leases, so that the comparison does not depend on timing.
        let left_max_ms = self.rng.bool().then(|| generate::lease_ms(&mut self.rng) + LEASES_MS[0] / 2);
        let value = self.pick_value(setup.key_index);
        self.log_call(setup, &("undo", value.escape_ascii().to_string(), left_max_ms));
        let key = Self::lock_key(setup);
        let state = self.state(setup, None);
        let real = poll_ready(self.stores[setup.node].undo_set_nx(&self.link.caller(), &key, &value, left_max_ms));
        self.sync_spec();
        let expected = self.spec.undo(KEYS[setup.key_index], &value, left_max_ms);
        self.assert_same_result(&real, &expected);
        let outcome = expected.map_or_else(|refusal| refusal.label(), |undone| if undone { "1" } else { "0" });
        self.coverage.record("undo", state, outcome);
    }

    fn import(&mut self, setup: &CallSetup) {
        let owner = generate::owner(&mut self.rng);
        let now_us = self.link.now_us();
        let level = generate::level(&mut self.rng);
        let lease_ms = generate::lease_ms(&mut self.rng);
        // A fence behind the clock, one that is three failovers ahead, and an implausible one.
        let fence = match self.rng.u8(..5) {
            0 => Some(now_us - 60_000_000),
            1 => Some(now_us + (3 << 32)),
            2 => Some(now_us + (1 << 52) + 60_000_000),
            _ => None,
        };
        let import = match self.rng.u8(..4) {
            0 => ImportedLock::SetNx { value: owner.as_bytes(), lease_ms: self.rng.bool().then_some(lease_ms) },
            _ => ImportedLock::Fenced {
                owner: owner.as_bytes(),
                fence: fence.map(Fence),
                level,
                acquired_at_ms: now_us / 1000,
                meta: b"note",
                lease_ms,
                mode: Default::default(),
            },
        };
        self.log_call(setup, &import);
        let key = Self::lock_key(setup);
        let state = self.state(setup, None);
        let real = poll_ready(self.stores[setup.node].import(&self.link.caller(), &key, &import));
        self.sync_spec();
        let expected = self.spec.import(KEYS[setup.key_index], &setup.sender, &import);
        self.assert_same_result(&real, &expected);
        let outcome = match expected {
            Ok(ImportOutcome::Written(_)) => "written",
            Ok(ImportOutcome::KeyExists) => "taken",
            Err(refusal) => refusal.label(),
        };
        self.coverage.record("import", state, outcome);
    }

    fn transfer(&mut self, setup: &CallSetup) {
        let (from, fence) = self.pick_owner_and_fence(setup.key_index);
        let to = generate::owner(&mut self.rng);
        let call_id = self.next_call_id();
        let lease_ms = self.rng.bool().then(|| generate::lease_ms(&mut self.rng));
        let transfer = TransferRequest {
            from_owner: &from,
            fence,
            to_owner: to.as_bytes(),
            lease_ms,
            call_id,
            now_ms: setup.context.sent_at_us / 1000,
        };
        self.log_call(setup, &transfer);
        let key = Self::lock_key(setup);
        let state = self.state(setup, Some(&from));
        let mut real =
            poll_ready(self.stores[setup.node].transfer_lock(&self.link.caller(), &key, &transfer, setup.is_rule_key));
        self.sync_spec();
        let expected = self.spec.transfer(KEYS[setup.key_index], &setup.sender, &transfer, setup.is_rule_key);
        if let (Ok(Some(real)), Ok(Some(expected))) = (&mut real, &expected) {
            absorb_lease_jitter(&mut real.left_ms, expected.left_ms);
        }
        self.assert_same_result(&real, &expected);
        let outcome = match &expected {
            Ok(Some(_)) => "moved",
            Ok(None) => "nil",
            Err(refusal) => refusal.label(),
        };
        self.coverage.record("transfer", state, outcome);
    }

    fn acquire_all(&mut self, setup: &CallSetup) {
        let mut all: Vec<usize> = (0..KEYS.len()).collect();
        self.rng.shuffle(&mut all);
        // Always include this call's key.
        all.retain(|key_index| *key_index != setup.key_index);
        all.truncate(self.rng.usize(..KEYS.len()));
        all.insert(self.rng.usize(..=all.len()), setup.key_index);
        let owner = generate::owner(&mut self.rng);
        let priority = generate::level(&mut self.rng);
        let lease_ms = generate::lease_ms(&mut self.rng);
        // Sometimes reuse the last call ID, as a retry after a lost reply does.
        let call_id = if self.rng.bool() { self.next_call_id() } else { CallId(self.last_call) };
        let request = AcquireAllAttempt {
            current_holds: &[],
            owner: owner.as_bytes(),
            call_id,
            priority,
            lease_ms,
            now_ms: setup.context.sent_at_us / 1000,
        };
        let as_provisional = self.rng.u8(..4) == 0;
        self.log_call(
            setup,
            &("acquire all", as_provisional, &all, owner.as_bytes().escape_ascii().to_string(), call_id, lease_ms),
        );
        let names: Vec<Vec<u8>> = all.iter().map(|key_index| KEYS[*key_index].to_vec()).collect();
        let is_rule_key = setup.is_rule_key;
        let states: Vec<KeyState> =
            names.iter().map(|key| KeyState::classify(&self.spec, key, Some(owner.as_bytes()), is_rule_key)).collect();
        let locks: Vec<LockKey> = all.iter().map(|key_index| LockKey::new(0, KEYS[*key_index])).collect();
        let store = &self.stores[setup.node];
        let real = match as_provisional {
            true => poll_ready(store.acquire_provisionally(&self.link.caller(), &locks, &request, &|_| is_rule_key)),
            false => poll_ready(store.acquire_all(&self.link.caller(), &locks, &request, &|_| is_rule_key)),
        };
        self.sync_spec();
        if let Ok(AcquireAllReply::Granted(taken)) = &real {
            let previous_fence = |taken: &&lockgate_store::AcquiredLock| {
                taken.previous_value.as_deref().and_then(LockValue::parse).map(|fields| fields.fence)
            };
            let new = taken.iter().filter(|taken| previous_fence(taken) != Some(taken.grant.fence));
            self.spec.issued_fences = new.map(|taken| taken.grant.fence.0).collect();
        }
        let expected = self.spec.acquire_all(&names, &setup.sender, &request, is_rule_key, as_provisional);
        self.assert_same_result(&real, &expected);
        self.record_acquire_all_coverage(&states, &expected);
        all.into_iter().for_each(|key_index| self.compare(key_index));
    }

    /// Records coverage for `acquire_all`. A failure is attributed to the first key that is neither free nor held by the owner.
    fn record_acquire_all_coverage(&mut self, states: &[KeyState], outcome: &Result<AcquireAllReply, SpecError>) {
        let first = states.iter().find(|state| !matches!(state, KeyState::Free | KeyState::Own)).copied();
        let first = first.unwrap_or(KeyState::Free);
        match outcome {
            Ok(AcquireAllReply::Granted(taken)) => {
                for (state, taken) in states.iter().zip(taken) {
                    let label = match (taken.is_new, &taken.previous_value) {
                        (true, None) => "new",
                        (true, Some(_)) => "taken before",
                        (false, _) => "repeated",
                    };
                    self.coverage.record("acquire_all", *state, label);
                }
            }
            Ok(AcquireAllReply::Blocked { is_provisional: true, .. }) => {
                self.coverage.record("acquire_all", first, "bridge")
            }
            Ok(AcquireAllReply::Blocked { .. }) => self.coverage.record("acquire_all", first, "in the way"),
            Err(refusal) => self.coverage.record("acquire_all", first, refusal.label()),
        }
    }

    fn read_holder(&mut self, setup: &CallSetup) {
        let for_update = self.rng.bool();
        self.log_call(setup, &if for_update { "look to change" } else { "look" });
        let key = Self::lock_key(setup);
        let state = self.state(setup, None);
        let store = &self.stores[setup.node];
        let mut real = match for_update {
            true => poll_ready(store.read_holder_checking_acl(&self.link.caller(), &key, setup.is_rule_key)),
            false => poll_ready(store.read_holder(&self.link.caller(), &key, setup.is_rule_key)),
        };
        self.sync_spec();
        let expected = self.spec.read_holder(KEYS[setup.key_index], setup.is_rule_key);
        if let (Ok(Some(real)), Ok(Some(expected))) = (&mut real, &expected) {
            absorb_lease_jitter(&mut real.left_ms, expected.left_ms);
        }
        self.assert_same_result(&real, &expected);
        let outcome = match &expected {
            Ok(Some(_)) => "held",
            Ok(None) => "free",
            Err(refusal) => refusal.label(),
        };
        self.coverage.record("look", state, outcome);
    }

    fn clean(&mut self, setup: &CallSetup) {
        let mut read = Vec::new();
        for node in NODES {
            if self.rng.bool() {
                continue;
            }
            let known = self.spec.queues.get(KEYS[setup.key_index]).and_then(|queue| queue.waiters.get(node));
            let text = match known {
                // Only an unchanged registration is removed.
                Some(waiter) if self.rng.bool() => waiter.encode(),
                Some(waiter) => [&waiter.encode(), &b"x"[..]].concat(),
                None => b"nobody".to_vec(),
            };
            read.push((node.as_bytes().to_vec(), text));
        }
        self.log_call(setup, &("clean", read.len()));
        let queue = companion::queue_key(&Self::lock_key(setup));
        let state = self.state(setup, None);
        let real = poll_ready(self.stores[setup.node].coordination_store().remove_stale_waiters(
            &self.link.caller(),
            &queue,
            &read,
        ))
        .expect("the queue is a hash or missing");
        self.sync_spec();
        let expected = self.spec.remove_registrations(KEYS[setup.key_index], &read);
        assert_eq!(real, expected, "{}", self.recent_calls());
        self.coverage.record("clean", state, if expected > 0 { "some" } else { "none" });
    }

    fn lead(&mut self, setup: &CallSetup) {
        let lease_ms = if self.rng.bool() { generate::lease_ms(&mut self.rng) } else { 0 };
        let node = generate::one_of(&mut self.rng, &["n", "n:1"]);
        self.log_call(setup, &("lead", node, lease_ms));
        let state = KeyState::classify(&self.spec, companion::LEADER_LEASE_KEY, Some(node.as_bytes()), true);
        let real = poll_ready(self.stores[setup.node].coordination_store().update_leader_lease(
            &self.link.caller(),
            node,
            lease_ms,
        ));
        self.sync_spec();
        let expected = self.spec.update_leader_lease(companion::LEADER_LEASE_KEY, node, lease_ms);
        self.assert_same_result(&real, &expected);
        self.coverage.record("lead", state, if expected == Ok(true) { "1" } else { "0" });
        self.compare_lock(companion::LEADER_LEASE_KEY);
    }

    /// Changes the upstream without Lockgate, as another client or an expiry would.
    fn change_externally(&mut self, setup: &CallSetup) {
        let key = KEYS[setup.key_index];
        let lease_ms = generate::lease_ms(&mut self.rng).to_string();
        self.call_log.push(format!("{} is changed externally", key.escape_ascii()));
        let kind = match self.rng.u8(..15) {
            // Delete a key of the wrong type at the first opportunity.
            _ if self.spec.locks.get(key) == Some(&KeyContent::OtherType) => 0,
            kind => kind,
        };
        self.spec.now_us = self.link.now_us();
        let until_ms = self.spec.now_us / 1000 + lease_ms.parse::<u64>().expect("a number");
        match kind {
            0..=1 => {
                self.link.run(&[b"DEL", key]);
                self.spec.locks.remove(key);
            }
            2..=3 => self.expire_key(key),
            4..=6 | 12.. => {
                let value = generate::foreign_value(&mut self.rng);
                let is_forever = self.rng.bool();
                match is_forever {
                    true => self.link.run(&[b"SET", key, &value]),
                    false => self.link.run(&[b"SET", key, &value, b"PX", lease_ms.as_bytes()]),
                };
                self.spec.locks.insert(key.to_vec(), KeyContent::StringValue(value, (!is_forever).then_some(until_ms)));
            }
            7 => {
                self.link.run(&[b"DEL", key]);
                self.link.run(&[b"HSET", key, b"f", b"v"]);
                self.spec.locks.insert(key.to_vec(), KeyContent::OtherType);
            }
            8 => {
                self.link.run(&[b"PERSIST", key]);
                if let Some(KeyContent::StringValue(_, until_ms)) = self.spec.locks.get_mut(key) {
                    *until_ms = None;
                }
            }
            9 => {
                // Change the queue key's expiry, as if time had passed.
                let queue = companion::queue_key(&LockKey::new(0, key));
                self.link.run(&[b"PEXPIRE", &queue, lease_ms.as_bytes()]);
                if let Some(queue) = self.spec.queues.get_mut(key) {
                    queue.expires_at_ms = until_ms;
                }
            }
            10 => {
                self.link.run(&[b"DEL", companion::FENCE_COUNTER_KEY]);
                self.spec.counter = None;
            }
            11 => {
                // A counter that is too low, too high or not a number.
                let garbage =
                    generate::one_of(&mut self.rng, &["17", "9007199254740991", "x", "", "123456789012345678901"]);
                self.link.run(&[b"SET", companion::FENCE_COUNTER_KEY, garbage.as_bytes()]);
                self.spec.counter = Some(garbage.into());
            }
        }
    }

    fn expire_key(&mut self, key: &[u8]) {
        if self.spec.locks.remove(key).is_some() {
            self.link.force_expiry(key);
        }
    }

    fn compare(&mut self, key_index: usize) {
        let key = KEYS[key_index];
        self.compare_lock(key);
        let queue = companion::queue_key(&LockKey::new(0, key));
        let Reply::Array(entries) = self.link.run(&[b"HGETALL", &queue]) else { panic!("the queue is a hash") };
        let mut real: BTreeMap<Vec<u8>, Vec<u8>> =
            entries.chunks(2).map(|pair| (expect_text(&pair[0]), expect_text(&pair[1]))).collect();
        let has_latest_arrival = real.remove(&b"\x1f"[..]).is_some();
        assert!(!has_latest_arrival || !real.is_empty(), "the queue outlasts its waiters\n{}", self.recent_calls());
        let known = self.spec.queues.get(key);
        let expected = known.map(|queue| queue.waiters.iter().map(|(node, w)| (node.clone().into_bytes(), w.encode())));
        let expected: BTreeMap<_, _> = expected.into_iter().flatten().collect();
        let shown = |all: &BTreeMap<Vec<u8>, Vec<u8>>| {
            format!(
                "{:?}",
                all.iter()
                    .map(|(node, waiter)| (node.escape_ascii().to_string(), waiter.escape_ascii().to_string()))
                    .collect::<Vec<_>>()
            )
        };
        assert_eq!(shown(&real), shown(&expected), "the queue\n{}", self.recent_calls());
        if let Some(queue) = known {
            self.assert_same_lease(&companion::queue_key(&LockKey::new(0, key)), Some(queue.expires_at_ms));
        }
        let counter = match self.link.run(&[b"GET", companion::FENCE_COUNTER_KEY]) {
            Reply::Text(text) => Some(String::from_utf8_lossy(&text).into_owned()),
            _ => None,
        };
        assert_eq!(counter, self.spec.counter, "the counter\n{}", self.recent_calls());
    }

    fn compare_lock(&mut self, key: &[u8]) {
        let real = self.link.run(&[b"GET", key]);
        let known = self.spec.locks.get(key).cloned();
        match (real, known) {
            (Reply::Nil, None) | (Reply::Error(_), Some(KeyContent::OtherType)) => {}
            (Reply::Text(value), Some(KeyContent::StringValue(expected, until_ms))) => {
                let shown = value.escape_ascii().to_string();
                let wanted = expected.escape_ascii().to_string();
                assert_eq!(shown, wanted, "the value differs from the specification\n{}", self.recent_calls());
                self.assert_same_lease(key, until_ms);
                if self.past_values.last() != Some(&value) {
                    self.past_values.push(value);
                }
            }
            (real, known) => panic!("found {real:?}, expected {known:?}\n{}", self.recent_calls()),
        }
    }

    fn assert_same_lease(&self, key: &[u8], until_ms: Option<u64>) {
        let Reply::Integer(left) = self.link.run(&[b"PTTL", key]) else { panic!("PTTL is a number") };
        let expected = until_ms.map_or(-1, |until| until as i64 - (self.link.now_us() / 1000) as i64);
        let is_same = if expected < 0 { left == expected } else { left.abs_diff(expected) < LEASE_TOLERANCE_MS };
        assert!(is_same, "{} has {left} ms left, expected {expected}\n{}", key.escape_ascii(), self.recent_calls());
    }
}

/// Replaces the real remaining lease with the expected one if they differ by less than the tolerance.
fn absorb_lease_jitter(real: &mut Option<u64>, expected: Option<u64>) {
    if let (Some(left), Some(expected)) = (&mut *real, expected)
        && left.abs_diff(expected) < LEASE_TOLERANCE_MS
    {
        *left = expected;
    }
}

fn outcome_label(outcome: HolderOutcome) -> &'static str {
    match outcome {
        HolderOutcome::Applied => "1",
        HolderOutcome::HeldByAnother => "0",
        HolderOutcome::NotHeld => "-1",
    }
}

fn expect_text(reply: &Reply) -> Vec<u8> {
    match reply {
        Reply::Text(text) => text.clone(),
        other => panic!("a text was expected, not {other:?}"),
    }
}

fn pick_one(rng: &mut fastrand::Rng, all: &[Vec<u8>]) -> Vec<u8> {
    all[rng.usize(..all.len())].clone()
}
