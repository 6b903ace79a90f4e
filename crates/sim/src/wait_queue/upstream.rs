//! A Rust model of what the scripts in `lua/*.lua` do to one key on a real server.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crate::injected::injected_bug;
use lockgate_core::domain::{CallId, Fence, MonotonicTime, SetNxExpiry};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::*;

/// The content of the lock key. Unlike a real key, it numbers each hold, which the invariant checks need.
#[derive(Debug, Clone, PartialEq)]
pub struct Key {
    /// Incremented with every change of holder.
    pub hold: u64,
    /// The holder's fence; 0 for a `SET NX` value.
    pub fence: u64,
    pub holder: Holder,
    pub until: Option<MonotonicTime>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Holder {
    /// A client that bypassed Lockgate, or one that the simulation does not know.
    External,
    Lock {
        owner: u64,
        node: usize,
        call: u64,
        is_repeat: bool,
        is_claim: bool,
    },
    /// A `SET NX` value. `call` is for the checks only: the real value does not contain it.
    SetNx {
        call: u64,
    },
}

/// Masters' clocks differ by less than an hour.
pub const LAG_MAX_US: u64 = 3_600_000_000;

/// The value that every simulated `SET NX` writes.
pub const SET_NX_VALUE: &[u8] = b"v";

impl Key {
    pub fn value(&self) -> Arc<[u8]> {
        match &self.holder {
            Holder::External => Arc::from(&b"stranger"[..]),
            Holder::SetNx { .. } => Arc::from(SET_NX_VALUE),
            Holder::Lock { owner, node, call, is_repeat, is_claim } => {
                format!("o{owner} {} {node}:{call} {is_repeat} {is_claim}", self.fence).into_bytes().into()
            }
        }
    }

    pub fn is_claim(&self) -> bool {
        matches!(self.holder, Holder::Lock { is_claim: true, .. })
    }

    pub fn call(&self) -> Option<u64> {
        match &self.holder {
            Holder::External => None,
            Holder::Lock { call, .. } | Holder::SetNx { call } => Some(*call),
        }
    }

    /// The node that a claim is for.
    pub fn claimant(&self) -> Option<usize> {
        match self.holder {
            Holder::Lock { node, is_claim: true, .. } => Some(node),
            _ => None,
        }
    }

    pub(super) fn call_ref(&self, node: usize) -> Option<LocalGrantee> {
        match &self.holder {
            Holder::Lock { node: entry_node, call, is_repeat, is_claim, .. } if *entry_node == node => {
                Some(LocalGrantee {
                    call: CallId(*call),
                    fence: Fence(self.fence),
                    is_reacquired: *is_repeat,
                    is_lock_claim: *is_claim,
                })
            }
            _ => None,
        }
    }
}

/// A registered waiter.
#[derive(Debug, Clone)]
pub struct Entry {
    pub offer: CandidateWaiter,
    /// When the attempt that registered the waiter was sent; `None` if the node offered a waiter that it had already queued.
    pub attempt_sent_at: Option<MonotonicTime>,
}

/// A grant, recorded for the grant order check.
#[derive(Debug, Clone)]
pub struct GrantRecord {
    pub call: u64,
    /// The call's rank. A call that never waited is ranked by its arrival.
    pub rank: WaiterRank,
}

#[derive(Debug, Default)]
pub struct Upstream {
    pub key: Option<Key>,
    pub queue: BTreeMap<usize, Entry>,
    pub hold_count: u64,
    /// The fence counter.
    pub fence_counter: u64,
    /// The lowest fence that the running script may issue.
    pub floor: u64,
    /// How far the running script's node keeps fences ahead of the clock, in µs.
    pub fence_offset_us: u64,
    /// How far this master's clock is behind simulation time, in µs.
    pub lag_us: u64,
    /// The highest fence reported to any client. Unlike the other state, a failover does not roll it back.
    pub max_reported_fence: u64,
    /// Only injected bugs depend on this.
    pub has_failed_over: bool,
    /// The nodes that will be notified of the next change of the key.
    pub tracking_nodes: Vec<usize>,
    /// The grants that have not been checked yet.
    pub unchecked_grants: Vec<GrantRecord>,
    /// Holds that ended, and why.
    pub ended: HashMap<u64, &'static str>,
}

/// A script call with its arguments.
#[derive(Debug, Clone)]
pub enum Script {
    Acquire {
        request: AcquireRequest,
        rank_input: RankInput,
        grant_input: GrantInput,
    },
    HandOver {
        task: HandOverTask,
        grant_input: GrantInput,
    },
    /// A release by `owner`, or a FORCE if that is `None`.
    Release {
        owner: Option<u64>,
        grant_input: GrantInput,
    },
}

/// The reply of a script.
#[derive(Debug, Clone)]
pub enum ModelReply {
    Acquire(AttemptOutcome),
    HandOver(HandOverOutcome),
    /// The outcome, and the time of the release if other nodes have waiters.
    Release(ReleaseScriptOutcome, Option<u64>),
}

impl Upstream {
    pub fn expire(&mut self, now: MonotonicTime) -> Option<Key> {
        let key = self.key.take_if(|key| key.until.is_some_and(|until| until <= now))?;
        self.ended.insert(key.hold, "expired");
        Some(key)
    }

    pub fn run(&mut self, node: usize, script: &Script, now: MonotonicTime) -> ModelReply {
        match script {
            Script::Acquire { request, rank_input, grant_input } => {
                ModelReply::Acquire(self.acquire(node, request, rank_input, grant_input, now))
            }
            Script::HandOver { task, grant_input } => {
                ModelReply::HandOver(self.hand_over(node, task, grant_input, now))
            }
            Script::Release { owner, grant_input } => {
                let others_wait = self.queue.keys().any(|entry_node| *entry_node != node);
                let is_local_or_unaffected = |key: &Key| {
                    !is_released_by(key, *owner) || key.claimant().is_none_or(|entry_node| entry_node == node)
                };
                let notifies_others = others_wait || self.key.as_ref().is_some_and(|key| !is_local_or_unaffected(key));
                ModelReply::Release(self.release(node, *owner, grant_input, now), notifies_others.then_some(now.0))
            }
        }
    }

    /// The master's clock, in µs.
    pub fn time(&self, now: MonotonicTime) -> u64 {
        now.0 + LAG_MAX_US - self.lag_us
    }

    pub fn observed_lock(&self, node: usize, now: MonotonicTime) -> Option<ObservedLock> {
        let key = self.key.as_ref()?;
        let remaining_ms = key.until.map(|until| until.micros_since(now) / 1000);
        let by = match &key.holder {
            Holder::Lock { owner, is_claim: false, .. } => Some(super::owner_id(*owner)),
            _ => None,
        };
        Some(ObservedLock { value: key.value(), remaining_ms, local_grantee: key.call_ref(node), owner: by })
    }

    pub fn registered(&self, node: usize) -> RegisteredWaiter {
        self.queue.get(&node).map(|entry| entry.offer.call)
    }

    fn write(&mut self, holder: Holder, until: Option<MonotonicTime>, is_set_nx: bool, now: MonotonicTime) -> u64 {
        self.hold_count += 1;
        let mut fence = 0;
        if !is_set_nx {
            fence = self.next_fence(now);
        }
        self.key = Some(Key { hold: self.hold_count, fence, holder, until });
        if !is_set_nx {
            self.assert_fence_increases();
        }
        self.hold_count
    }

    fn next_fence(&mut self, now: MonotonicTime) -> u64 {
        self.fence_counter = (self.fence_counter + 1).max(self.time(now) + self.fence_offset_us).max(self.floor);
        self.fence_counter
    }

    /// Checks that a new hold or claim has a higher fence than any reported before.
    fn assert_fence_increases(&self) {
        let Some(key) = &self.key else { return };
        assert!(key.fence > self.max_reported_fence, "the fence {} comes after {}", key.fence, self.max_reported_fence);
    }

    /// Converts a time on the master's clock (Unix time in ms) to simulation time.
    fn to_sim_time(&self, at_ms: u64) -> MonotonicTime {
        MonotonicTime((at_ms * 1000).saturating_sub(LAG_MAX_US - self.lag_us))
    }

    fn lease(&self, value_spec: &ValueSpec, now: MonotonicTime) -> Option<MonotonicTime> {
        match value_spec {
            ValueSpec::Lock { lease_ms, .. } => Some(now.plus_ms(*lease_ms)),
            ValueSpec::SetNx { lease: SetNxExpiry::AfterMs(ms), .. } => Some(now.plus_ms(*ms)),
            ValueSpec::SetNx { lease: SetNxExpiry::AtUnixMs(at_ms), .. } => Some(self.to_sim_time(*at_ms)),
            ValueSpec::SetNx { .. } => None,
        }
    }

    fn grant_lock(
        &mut self,
        node: usize,
        call: CallId,
        value_spec: &ValueSpec,
        rank: WaiterRank,
        now: MonotonicTime,
    ) -> Grant {
        let until = self.lease(value_spec, now);
        let holder = match value_spec {
            ValueSpec::Lock { owner, .. } => {
                let owner = super::owner_number(owner);
                Holder::Lock { owner, node, call: call.0, is_repeat: false, is_claim: false }
            }
            ValueSpec::SetNx { .. } => Holder::SetNx { call: call.0 },
        };
        let is_set_nx = matches!(value_spec, ValueSpec::SetNx { .. });
        self.write(holder, until, is_set_nx, now);
        self.unchecked_grants.push(GrantRecord { call: call.0, rank });
        self.current_grant(is_set_nx)
    }

    fn current_grant(&self, is_set_nx: bool) -> Grant {
        let key = self.key.as_ref().expect("just written");
        Grant { fence: Fence(if is_set_nx { 0 } else { key.fence }), value: key.value() }
    }

    fn local_candidates(&self, node: usize, grant_input: &GrantInput) -> Vec<Entry> {
        let mut candidates: Vec<Entry> =
            grant_input.candidates.iter().map(|offer| Entry { offer: offer.clone(), attempt_sent_at: None }).collect();
        if let Some(registered_entry) = self.queue.get(&node)
            && registered_entry.attempt_sent_at.is_some_and(|sent| {
                sent > if injected_bug("unregister-attempt-in-flight") {
                    grant_input.sent_at
                } else {
                    grant_input.attempts_known_until
                }
            })
            && grant_input.stale_waiter != Some(registered_entry.offer.call)
            && candidates.iter().all(|entry| entry.offer.call != registered_entry.offer.call)
        {
            candidates.push(registered_entry.clone());
            candidates.sort_by_key(|entry| entry.offer.rank);
        }
        candidates.truncate(2);
        candidates
    }

    fn register(&mut self, node: usize, entry: Option<Entry>) {
        match entry {
            Some(entry) => drop(self.queue.insert(node, entry)),
            None if self.has_failed_over && injected_bug("keep-registration-after-failover") => {}
            None => drop(self.queue.remove(&node)),
        }
    }

    fn best_of_others(&self, node: usize) -> Option<(usize, Entry)> {
        let others = self.queue.iter().filter(|(entry_node, _)| **entry_node != node);
        others
            .min_by_key(|(entry_node, entry)| (entry.offer.rank, **entry_node))
            .map(|(entry_node, entry)| (*entry_node, entry.clone()))
    }

    fn give_to_waiter(
        &mut self,
        node: usize,
        entry_node: usize,
        entry: &Entry,
        is_attempt_in_flight: bool,
        now: MonotonicTime,
    ) -> GrantRecipient {
        let offer = &entry.offer;
        let is_set_nx = matches!(offer.value_spec, ValueSpec::SetNx { .. });
        if node == entry_node && !is_set_nx && !is_attempt_in_flight {
            return GrantRecipient::LocalWaiter {
                call: offer.call,
                grant: self.grant_lock(node, offer.call, &offer.value_spec, offer.rank, now),
            };
        }
        let owner = match &offer.value_spec {
            ValueSpec::Lock { owner, .. } => super::owner_number(owner),
            ValueSpec::SetNx { .. } => u64::MAX,
        };
        let holder = Holder::Lock { owner, node: entry_node, call: offer.call.0, is_repeat: false, is_claim: true };
        self.write(holder, Some(now.plus_ms(offer.claim_ms)), is_set_nx, now);
        self.unchecked_grants.push(GrantRecord { call: offer.call.0, rank: offer.rank });
        if node != entry_node {
            self.queue.remove(&entry_node);
        }
        let value = self.key.as_ref().expect("just written").value();
        GrantRecipient::Claimed { call: (node == entry_node).then_some(offer.call), value }
    }

    fn grant_to_best_waiter(
        &mut self,
        node: usize,
        candidates: Vec<Entry>,
        now: MonotonicTime,
    ) -> Option<(GrantRecipient, RegisteredWaiter)> {
        let prefers_local =
            injected_bug("prefer-local-waiters-after-failover") && self.has_failed_over && !candidates.is_empty();
        let other = self.best_of_others(node).filter(|_| !prefers_local);
        let mut candidates = candidates.into_iter();
        let (first, second) = (candidates.next(), candidates.next());
        let recipient = match (&first, &other) {
            (None, None) => {
                self.register(node, None);
                return None;
            }
            (Some(first), other)
                if other
                    .as_ref()
                    .is_none_or(|(entry_node, other)| (first.offer.rank, node) < (other.offer.rank, *entry_node)) =>
            {
                let recipient = self.give_to_waiter(node, node, first, first.attempt_sent_at.is_some(), now);
                self.register(node, second);
                recipient
            }
            (first, Some((entry_node, other))) => {
                let recipient = self.give_to_waiter(node, *entry_node, other, false, now);
                self.register(node, first.clone());
                recipient
            }
            (Some(_), None) => unreachable!("covered by the guard"),
        };
        Some((recipient, self.registered(node)))
    }

    #[expect(clippy::too_many_lines, reason = "it follows lua/lib/acquire.lua step by step")]
    fn acquire(
        &mut self,
        node: usize,
        request: &AcquireRequest,
        rank_input: &RankInput,
        grant_input: &GrantInput,
        now: MonotonicTime,
    ) -> AttemptOutcome {
        let arrival_us = now.0;
        let now_us = if injected_bug("arrival-from-node-clock") { grant_input.sent_at.0 } else { now.0 };
        let position = QueuePosition {
            arrival_us: rank_input.arrival_us.unwrap_or(now_us),
            first_call_id: rank_input.first_call_id,
        };
        let rank = WaiterRank::new(request.priority, position, rank_input.promote_after_us);
        let caller_entry = Entry {
            offer: CandidateWaiter {
                call: request.call,
                rank,
                priority: request.priority,
                value_spec: request.value_spec.clone(),
                claim_ms: rank_input.claim_ms,
            },
            attempt_sent_at: Some(grant_input.sent_at),
        };
        let Some(key) = self.key.clone() else {
            let mut candidates = self.local_candidates(node, grant_input);
            let other = self.best_of_others(node);
            let is_first = candidates.first().is_none_or(|first| first.offer.rank >= rank)
                && other.is_none_or(|(entry_node, other)| (rank, node) < (other.offer.rank, entry_node));
            if is_first {
                let registered = if self.queue.is_empty() && grant_input.candidates.is_empty() {
                    None
                } else {
                    self.register(node, candidates.into_iter().next());
                    Some(self.registered(node))
                };
                let grant = self.grant_lock(node, request.call, &request.value_spec, rank, now);
                return AttemptOutcome::Granted { grant, registered };
            }
            if rank_input.may_queue {
                candidates.push(caller_entry);
                candidates.sort_by_key(|entry| entry.offer.rank);
                candidates.truncate(2);
            }
            let Some((recipient, registered)) = self.grant_to_best_waiter(node, candidates, now) else {
                unreachable!("a waiter ranks ahead of the caller")
            };
            return AttemptOutcome::HandedOver { recipient, registered, arrival_us };
        };
        if let (
            ValueSpec::Lock { owner, lease_ms, .. },
            Holder::Lock { owner: by, node: entry_node, call, is_repeat, is_claim },
        ) = (&request.value_spec, &key.holder)
            && super::owner_number(owner) == *by
        {
            let (before, local_call) = (key.value(), key.call_ref(node));
            let is_same = *entry_node == node && *call == request.call.0;
            let holder = Holder::Lock {
                owner: *by,
                node,
                call: request.call.0,
                is_repeat: *is_repeat || !(is_same || *is_claim),
                is_claim: false,
            };
            let was_claim = *is_claim;
            let fence = if was_claim { self.next_fence(now) } else { key.fence };
            self.key = Some(Key { holder, fence, until: Some(now.plus_ms(*lease_ms)), ..key.clone() });
            if was_claim {
                self.assert_fence_increases();
            }
            return AttemptOutcome::Reacquired {
                grant: self.current_grant(false),
                previous_value: before,
                was_claim,
                local_call,
            };
        }
        if !rank_input.may_queue && matches!(request.value_spec, ValueSpec::SetNx { .. }) {
            return AttemptOutcome::NotSet;
        }
        if rank_input.may_queue
            && self.queue.get(&node).is_none_or(|own| {
                rank < own.offer.rank || (rank_input.arrival_us.is_none() && own.offer.call == caller_entry.offer.call)
            })
        {
            self.register(node, Some(caller_entry));
        }
        let Some(observed_lock) = self.observed_lock(node, now) else { unreachable!("it is held") };
        AttemptOutcome::Refused {
            observed_lock,
            registered: rank_input.may_queue.then(|| self.registered(node)),
            arrival_us,
        }
    }

    fn hand_over(
        &mut self,
        node: usize,
        task: &HandOverTask,
        grant_input: &GrantInput,
        now: MonotonicTime,
    ) -> HandOverOutcome {
        let mut candidates = self.local_candidates(node, grant_input);
        if let Some(key) = self.key.clone() {
            match task {
                HandOverTask::Confirm { claim, .. }
                    if **claim == *key.value() && (1..self.floor).contains(&key.fence) =>
                {
                    // A failover may have restored this claim; see `Store::hand_over`.
                    self.ended.entry(key.hold).or_insert("undone");
                    self.key = None;
                }
                HandOverTask::Confirm { claim, offer } if **claim == *key.value() => {
                    candidates.retain(|entry| entry.offer.call != offer.call);
                    if matches!(offer.value_spec, ValueSpec::SetNx { lease: SetNxExpiry::AtUnixMs(at_ms), .. } if self.to_sim_time(at_ms) <= now)
                    {
                        self.register(node, candidates.into_iter().next());
                        return HandOverOutcome::ExpiryPassed { registered: self.registered(node) };
                    }
                    let until = self.lease(&offer.value_spec, now);
                    let is_set_nx = matches!(offer.value_spec, ValueSpec::SetNx { .. });
                    let holder = match key.holder.clone() {
                        _ if is_set_nx => Holder::SetNx { call: offer.call.0 },
                        Holder::Lock { owner, node, call, .. } => {
                            Holder::Lock { owner, node, call, is_repeat: false, is_claim: false }
                        }
                        other => unreachable!("a claim is of the long form: {other:?}"),
                    };
                    self.key = Some(Key { holder, until, ..key });
                    if !is_set_nx {
                        self.assert_fence_increases();
                    }
                    self.register(node, candidates.into_iter().next());
                    return HandOverOutcome::Confirmed {
                        grant: self.current_grant(is_set_nx),
                        registered: self.registered(node),
                    };
                }
                HandOverTask::Undo(value) if **value == *key.value() => {
                    self.ended.entry(key.hold).or_insert("undone");
                    self.key = None;
                }
                _ => {
                    self.register(node, candidates.into_iter().next());
                    let Some(observed_lock) = self.observed_lock(node, now) else { unreachable!("it is held") };
                    return HandOverOutcome::Held { observed_lock, registered: self.registered(node) };
                }
            }
        }
        match self.grant_to_best_waiter(node, candidates, now) {
            Some((recipient, registered)) => HandOverOutcome::HandedOver { recipient, registered },
            None => HandOverOutcome::Free { registered: None },
        }
    }

    fn release(
        &mut self,
        node: usize,
        owner: Option<u64>,
        grant_input: &GrantInput,
        now: MonotonicTime,
    ) -> ReleaseScriptOutcome {
        if let Some(key) = self.key.clone().filter(|key| is_released_by(key, owner))
            && let Some(entry_node) = key.claimant().filter(|entry_node| *entry_node != node)
        {
            // Only the claim's node knows its next waiter.
            self.ended.insert(key.hold, "released");
            self.hold_count += 1;
            let holder = Holder::Lock { owner: u64::MAX, node: entry_node, call: 0, is_repeat: false, is_claim: true };
            self.key = Some(Key { hold: self.hold_count, fence: 0, holder, until: key.until });
            let value = self.key.as_ref().expect("just written").value();
            let candidates = self.local_candidates(node, grant_input);
            self.register(node, candidates.into_iter().next());
            let recipient = GrantRecipient::Claimed { call: None, value };
            return ReleaseScriptOutcome::Freed { recipient: Some(recipient), registered: Some(self.registered(node)) };
        }
        if let Some(key) = self.key.take_if(|key| is_released_by(key, owner)) {
            self.ended.insert(key.hold, "released");
        }
        if self.key.is_some() {
            return ReleaseScriptOutcome::Unchanged;
        }
        if grant_input.candidates.is_empty() && self.queue.is_empty() {
            return ReleaseScriptOutcome::Freed { recipient: None, registered: None };
        }
        let candidates = self.local_candidates(node, grant_input);
        match self.grant_to_best_waiter(node, candidates, now) {
            Some((recipient, registered)) => {
                ReleaseScriptOutcome::Freed { recipient: Some(recipient), registered: Some(registered) }
            }
            None => ReleaseScriptOutcome::Freed { recipient: None, registered: Some(None) },
        }
    }
}

/// Whether a release by `owner` ends the hold in `key`. A FORCE (`None`) ends any hold.
fn is_released_by(key: &Key, owner: Option<u64>) -> bool {
    owner.is_none_or(|owner| matches!(key.holder, Holder::Lock { owner: by, .. } if by == owner))
}
