//! `LOCK.ACQUIREALL`. One script takes all keys or none. A waiting call holds nothing, except a *provisional hold* on
//! the key that blocked it, until its next attempt. If that attempt finds a provisional hold that is still being undone, it overwrites the
//! value and so keeps the key.
//!
//! Two calls could block each other with provisional holds forever, so keys are ordered by name. A call that is blocked at a lower key than
//! its own provisional hold yields and queues there. One that is blocked at a higher key keeps its hold and retries.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{CallId, LockKey, MonotonicTime, OwnerId, PriorityLevel, ReplicaRequirement};
use lockgate_core::locks::{AcquireResult, Event, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::LockValue;
use lockgate_resp::commands::lock_args::{AcquireAllArgs, AcquireArgs, ConnectionBinding};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::{AcquireAllAttempt, AcquireAllReply, AcquiredLock, Store, StoreError};
use lockgate_upstream::call::Caller;

use super::acquire::Acquires;
use super::admission::Admission;
use super::grants::Grants;
use super::ids::CallIds;
use super::queue_driver::QueueDriver;
use super::requester::Requester;
use super::shards::Shards;
use super::waiter::{Waiters, lease_ms_or_zero};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::error::LockError;
use crate::renewal::{FirstLease, KeepaliveRegistry, LeaseOutcome};
use crate::reply::{CallResult, LockReply, integer};
use crate::settings::LockSettings;
use crate::shared::Shared;
use crate::stats::Stats;
use crate::tasks::{BackgroundTasks, Detached};

/// The lease of a provisional hold, in ms.
const PROVISIONAL_LEASE_MS: u64 = 2000;
/// How long a call keeps its provisional hold while waiting for other calls to yield, in ms.
const CONFLICT_RETRY_MS: u64 = 1000;
/// The longest pause between attempts during such a conflict, in ms.
const CONFLICT_PAUSE_MAX_MS: u64 = 16;
/// Most attempts, including the first, of a non-waiting call whose replies are lost.
const LOST_REPLY_ATTEMPTS_MAX: u32 = 2;

/// The parameters shared by all attempts of one call.
#[derive(Clone)]
struct AcquireAllRequest {
    keys: Arc<[LockKey]>,
    owner: OwnerId,
    call: CallId,
    level: PriorityLevel,
    lease_ms: u64,
}

/// Mutable state shared between a call and its attempts.
#[derive(Default)]
struct AttemptState {
    /// The call was dropped, so an attempt in flight must undo its grants.
    is_abandoned: Cell<bool>,
    /// The latest provisional value of each key. These do not count as holds from before the call.
    provisional_values: RefCell<Vec<(LockKey, Arc<[u8]>)>>,
}

impl AttemptState {
    fn record_provisional(&self, key: LockKey, value: Arc<[u8]>) {
        let mut provisional_values = self.provisional_values.borrow_mut();
        provisional_values.retain(|(known_key, _)| *known_key != key);
        provisional_values.push((key, value));
    }

    fn was_provisional(&self, value: &[u8]) -> bool {
        self.provisional_values.borrow().iter().any(|(_, provisional)| **provisional == *value)
    }
}

/// A running ACQUIREALL. Dropping it undoes any grants whose reply was lost.
struct AcquireAllGuard<C: Caller> {
    calls: Arc<AcquireAll>,
    service: C,
    request: AcquireAllRequest,
    shared: Rc<AttemptState>,
    /// An attempt's reply was lost, so the call may hold all keys.
    may_hold: bool,
}

impl<C: Caller> Drop for AcquireAllGuard<C> {
    fn drop(&mut self) {
        self.shared.is_abandoned.set(true);
        self.undo_lost_attempt();
    }
}

impl<C: Caller> AcquireAllGuard<C> {
    /// Called after a failed attempt. Across several slots, its grants may still be being undone by value. The next attempt gets a new call
    /// ID, so that it cannot write the same values and lose them to a late undo.
    fn prepare_next_attempt(&mut self) {
        if self.calls.store.group_by_slot(&self.request.keys).len() > 1 {
            self.undo_lost_attempt();
            self.request.call = self.calls.call_ids.next();
        }
    }

    fn undo_lost_attempt(&mut self) {
        if std::mem::take(&mut self.may_hold) {
            let (calls, service, request) = (self.calls.clone(), self.service.clone(), self.request.clone());
            self.calls.tasks.spawn(async move {
                calls.undo_unknown_grants(&service, &request).await;
            });
        }
    }
}

/// A short grant of the key that blocked the call. Dropping it hands the key to the next waiter.
struct ProvisionalHold<C: Caller> {
    calls: Arc<AcquireAll>,
    service: C,
    key: LockKey,
    value: Arc<[u8]>,
    since: MonotonicTime,
    is_kept: bool,
}

impl<C: Caller> Drop for ProvisionalHold<C> {
    fn drop(&mut self) {
        if !self.is_kept {
            self.calls.queues.undo_grant(&self.key, self.value.clone(), PROVISIONAL_LEASE_MS, &self.service);
        }
    }
}

/// The outcome of one attempt.
enum AcquireAllOutcome {
    Granted(Vec<AcquiredLock>),
    Blocked { index: usize, is_provisional: bool },
    Failed(StoreError),
}

/// Runs `LOCK.ACQUIREALL`.
pub struct AcquireAll {
    clock: Clock,
    settings: Arc<LockSettings>,
    store: Arc<Store>,
    shards: Arc<Shards>,
    call_ids: Arc<CallIds>,
    tasks: Arc<BackgroundTasks>,
    keepalives: Arc<KeepaliveRegistry>,
    stats: Arc<Stats>,
    queues: Arc<QueueDriver>,
    admission: Arc<Admission>,
    grants: Arc<Grants>,
    waiters: Arc<Waiters>,
    acquires: Arc<Acquires>,
}

impl AcquireAll {
    pub fn new(
        shared: &Shared,
        queues: Arc<QueueDriver>,
        admission: Arc<Admission>,
        grants: Arc<Grants>,
        waiters: Arc<Waiters>,
        acquires: Arc<Acquires>,
    ) -> Arc<Self> {
        let Shared { clock, settings, store, shards, call_ids, tasks, keepalives, stats, .. } = shared.clone();
        Arc::new(AcquireAll {
            clock,
            settings,
            store,
            shards,
            call_ids,
            tasks,
            keepalives,
            stats,
            queues,
            admission,
            grants,
            waiters,
            acquires,
        })
    }

    /// `LOCK.ACQUIREALL`
    pub async fn run<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        keys: Vec<LockKey>,
        args: AcquireAllArgs,
        requester: &dyn Requester,
    ) -> CallResult {
        // All keys get the same lease: the shortest that their rules allow.
        let leases = keys.iter().map(|key| self.settings.lease_ms_for_key(key, &ctx.user, args.ttl_ms));
        let lease_ms = leases.min().unwrap_or_else(|| self.settings.lease_ms(args.ttl_ms));
        let by = ctx.client_identity();
        let tracker = self.stats.track_request(&keys, args.owner.as_bytes(), &by, args.wait_ms, self.clock.now());
        let reply = match self.admission.reserve_locks(ctx, &keys).await {
            Ok(_limit_guard) => self.take_all(ctx, &keys, &args, lease_ms, requester).await,
            Err(error) => Err(error),
        };
        tracker.finish(&reply, lease_ms);
        reply
    }

    /// Sorts the keys by name, so that all calls take them in the same order. Also returns the index of each in `keys`.
    fn begin_call<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        keys: &[LockKey],
        args: &AcquireAllArgs,
        lease_ms: u64,
    ) -> (AcquireAllGuard<C>, Vec<usize>) {
        let (owner, call, level) = (args.owner.clone(), self.call_ids.next(), args.level.unwrap_or_default());
        let mut order: Vec<usize> = (0..keys.len()).collect();
        order.sort_by(|a, b| keys[*a].name.cmp(&keys[*b].name));
        let keys = order.iter().map(|index| keys[*index].clone()).collect();
        let request = AcquireAllRequest { keys, owner, call, level, lease_ms };
        let (calls, service) = (self.clone(), ctx.service.clone());
        (AcquireAllGuard { calls, service, request, shared: Rc::default(), may_hold: false }, order)
    }

    async fn take_all<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        keys: &[LockKey],
        args: &AcquireAllArgs,
        lease_ms: u64,
        requester: &dyn Requester,
    ) -> CallResult {
        let wait_ms = args.wait_ms.min(self.settings.max_wait_ms.get());
        let deadline = (wait_ms > 0).then(|| self.clock.now().plus_ms(wait_ms));
        let (mut all, order) = self.begin_call(ctx, keys, args, lease_ms);
        let sorted = all.request.keys.clone();
        let mut provisional: Option<ProvisionalHold<C>> = None;
        let (mut failures, mut pauses) = (0, 0);
        loop {
            let work = self.clone().attempt_acquire_all(ctx, all.request.clone(), all.shared.clone());
            match Detached::new(&self.tasks, work).await {
                AcquireAllOutcome::Granted(taken) => {
                    // The script has replaced the provisional value, so there is nothing to undo.
                    if let Some(provisional) = &mut provisional {
                        provisional.is_kept = true;
                    }
                    return self.finish_acquire_all(ctx, &mut all, &taken, &order, requester).await;
                }
                AcquireAllOutcome::Blocked { index, is_provisional } => {
                    all.may_hold = false;
                    all.prepare_next_attempt();
                    failures = 0;
                    let key = &sorted[index];
                    if let Some(provisional) = &provisional
                        && is_provisional
                        && provisional.key < *key
                        && self.clock.now() < provisional.since.plus_ms(CONFLICT_RETRY_MS)
                        && deadline.is_some_and(|deadline| self.clock.now() < deadline)
                    {
                        pauses += 1;
                        let pause_ms = (1 << pauses.min(8)).min(CONFLICT_PAUSE_MAX_MS);
                        self.clock.sleep_ms(pause_ms, None).await;
                        continue;
                    }
                    pauses = 0;
                    // Release the provisional hold before waiting, so that it does not block its own queue.
                    match &mut provisional {
                        Some(provisional) if injected_bug("keep-provisional-hold") => provisional.is_kept = true,
                        _ => drop(provisional.take()),
                    }
                    let Some(left_ms) = deadline.map(|deadline| deadline.since_us(self.clock.now()) / 1000) else {
                        return Ok(LockReply::Nil);
                    };
                    match self.acquire_provisional(ctx, key, args, left_ms, requester).await {
                        Ok(acquired) => {
                            if let Some(provisional) = &acquired {
                                all.shared.record_provisional(provisional.key.clone(), provisional.value.clone());
                            }
                            provisional = acquired;
                        }
                        Err(reply) => return reply,
                    }
                }
                AcquireAllOutcome::Failed(error) => {
                    failures += 1;
                    all.may_hold |= error.is_reply_lost();
                    if !self.should_retry_acquire_all(&error, failures, deadline) {
                        return Err(LockError::from_store(error, CommandOutcome::NotGranted));
                    }
                    all.prepare_next_attempt();
                    self.clock.sleep_ms(self.settings.retry_delay_ms(failures), deadline).await;
                }
            }
        }
    }

    /// Confirms and records the grants. Replies with the fences in the client's key order, which `order` gives.
    async fn finish_acquire_all<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        all: &mut AcquireAllGuard<C>,
        taken: &[AcquiredLock],
        order: &[usize],
        requester: &dyn Requester,
    ) -> CallResult {
        all.may_hold = true;
        let confirmed = self.wait_all_replicated(&all.request, taken, &ctx.service).await;
        all.may_hold = false;
        if confirmed.is_err() || !requester.is_connected() {
            self.undo_new_grants(&all.request, taken, &ctx.service);
            return confirmed.map(|()| LockReply::Nil);
        }
        let AcquireAllRequest { keys, owner, lease_ms, .. } = &all.request;
        let mut fences = vec![LockReply::Nil; keys.len()];
        for ((key, index), taken) in keys.iter().zip(order).zip(taken) {
            self.grants.record_grant(ctx, key, (owner, taken.grant.fence), *lease_ms, self.clock.now());
            if !taken.is_new {
                ctx.keepalives.update_value(key, owner, &taken.grant.value);
                self.keepalives.request_recheck(key, owner.as_bytes());
                Box::pin(self.acquires.enforce_max_hold(ctx, key, owner, *lease_ms, &taken.grant.value)).await;
            }
            fences[*index] = integer(taken.grant.fence.0);
        }
        Ok(LockReply::Array(fences))
    }

    /// Whether to retry after `failures` consecutive failures, of which `error` is the last.
    fn should_retry_acquire_all(&self, error: &StoreError, failures: u32, deadline: Option<MonotonicTime>) -> bool {
        match deadline {
            Some(deadline) => {
                let is_transient = matches!(error, StoreError::Call(_)) || error.is_transient();
                is_transient && self.clock.now() < deadline && !self.admission.is_draining()
            }
            None => should_retry_lost_reply(error, failures),
        }
    }

    /// Queues for a provisional hold on the blocking key. Returns `Ok(None)` if the owner already holds it through another call. The error
    /// is the call's final reply.
    async fn acquire_provisional<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: &LockKey,
        args: &AcquireAllArgs,
        left_ms: u64,
        requester: &dyn Requester,
    ) -> Result<Option<ProvisionalHold<C>>, CallResult> {
        if left_ms == 0 {
            return Err(Ok(LockReply::Nil));
        }
        let single_key_args = AcquireArgs {
            key: key.name.clone(),
            owner: args.owner.clone(),
            ttl_ms: Some(PROVISIONAL_LEASE_MS),
            wait_ms: left_ms,
            level: args.level,
            meta: Arc::default(),
            binding: ConnectionBinding::None,
        };
        let mut request = self.acquires.build_acquire_request(&single_key_args, key, &ctx.user);
        request.value_spec = ValueSpec::provisional(args.owner.clone(), lease_ms_or_zero(&request.value_spec));
        let lease = FirstLease::new(PROVISIONAL_LEASE_MS, ConnectionBinding::None, self.clock.now());
        match self.waiters.wait_in_queue(ctx, key, request, None, None, requester).await.map_err(Err)? {
            None => Err(Ok(LockReply::Nil)),
            Some(AcquireResult::Granted { grant, is_new }) => Ok(is_new.then(|| ProvisionalHold {
                calls: self.clone(),
                service: ctx.service.clone(),
                key: key.clone(),
                value: grant.value,
                since: self.clock.now(),
                is_kept: false,
            })),
            Some(answer) => {
                Err(self.acquires.acquire_reply(ctx, key, &single_key_args, &lease, answer, self.clock.now()))
            }
        }
    }

    /// Sends one attempt. The future must run to completion even if the call is dropped, and then undoes its grants.
    fn attempt_acquire_all<C: Caller>(
        self: Arc<Self>,
        ctx: &RequestContext<C>,
        request: AcquireAllRequest,
        shared: Rc<AttemptState>,
    ) -> impl Future<Output = AcquireAllOutcome> + 'static {
        let (caller, service) = (ctx.caller.clone(), ctx.service.clone());
        async move {
            let AcquireAllRequest { keys, owner, call, level, lease_ms } = &request;
            let (owner, now_ms) = (owner.as_bytes(), self.clock.unix_ms_at(self.clock.now()));
            let attempt = AcquireAllAttempt { owner, call: *call, level: *level, lease_ms: *lease_ms, now_ms };
            match self.take_in_order(&caller, &service, keys, &attempt, &shared).await {
                Ok(AcquireAllReply::Granted(mut taken)) => {
                    for (key, taken) in keys.iter().zip(&mut taken) {
                        taken.is_new = !self.was_held(key, taken, &shared);
                    }
                    if shared.is_abandoned.get() && !injected_bug("keep-abandoned-acquire-all") {
                        self.undo_new_grants(&request, &taken, &service);
                    }
                    for key in keys.iter() {
                        self.queues.apply_event(key, Event::Extended { lease_ms: *lease_ms }, &service);
                    }
                    AcquireAllOutcome::Granted(taken)
                }
                Ok(AcquireAllReply::Blocked { key_index: index, is_provisional }) => {
                    AcquireAllOutcome::Blocked { index, is_provisional }
                }
                Err(error) => {
                    if shared.is_abandoned.get() && error.is_reply_lost() {
                        self.undo_unknown_grants(&service, &request).await;
                    }
                    AcquireAllOutcome::Failed(error)
                }
            }
        }
    }

    /// Takes all keys or none. Keys in several cluster slots cannot share a script, so a first pass takes them slot by slot in the global
    /// order, as provisional holds. A second pass turns those into real holds.
    async fn take_in_order<C: Caller>(
        &self,
        caller: &C,
        service: &C,
        keys: &[LockKey],
        attempt: &AcquireAllAttempt<'_>,
        shared: &AttemptState,
    ) -> Result<AcquireAllReply, StoreError> {
        let is_rule_key = |key: &LockKey| self.settings.is_rule_key(key);
        let mut groups = self.store.group_by_slot(keys);
        if groups.len() < 2 {
            return self.take_group(caller, keys, attempt).await;
        }
        let mut all: Vec<Option<AcquiredLock>> = vec![None; keys.len()];
        for is_last_pass in [false, true] {
            // A change to a lock that the owner already holds cannot be undone, so those slots come last.
            let was_held =
                |index: &usize| all[*index].as_ref().is_some_and(|taken| self.was_held(&keys[*index], taken, shared));
            groups.sort_by_cached_key(|indexes| indexes.iter().any(was_held));
            for indexes in &groups {
                let group: Vec<LockKey> = indexes.iter().map(|index| keys[*index].clone()).collect();
                let outcome = match is_last_pass {
                    false => self.store.acquire_provisionally(caller, &group, attempt, is_rule_key).await,
                    true => self.take_group(caller, &group, attempt).await,
                };
                let why = match outcome {
                    Ok(AcquireAllReply::Granted(taken)) => {
                        for (index, mut taken) in indexes.iter().zip(taken) {
                            // The first pass leaves a queued grant to its `ProvisionalHold`; the last pass takes it over.
                            taken.is_new |= is_last_pass && !self.was_held(&keys[*index], &taken, shared);
                            all[*index] = Some(taken);
                        }
                        continue;
                    }
                    Ok(AcquireAllReply::Blocked { key_index: index, is_provisional }) => Ok(AcquireAllReply::Blocked {
                        key_index: indexes.get(index).copied().unwrap_or(0),
                        is_provisional,
                    }),
                    Err(error) => Err(error),
                };
                for (key, taken) in keys.iter().zip(&all) {
                    if let Some(taken) = taken.as_ref().filter(|taken| taken.is_new) {
                        shared.record_provisional(key.clone(), taken.grant.value.clone());
                        self.queues.undo_grant(key, taken.grant.value.clone(), attempt.lease_ms, service);
                    }
                }
                return why;
            }
        }
        Ok(AcquireAllReply::Granted(all.into_iter().flatten().collect()))
    }

    /// Takes the keys of one slot. Those that the owner holds get a new lease, which moves the deadline of a renewed lock.
    async fn take_group<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        attempt: &AcquireAllAttempt<'_>,
    ) -> Result<AcquireAllReply, StoreError> {
        let renewed = keys.iter().filter(|key| self.keepalives.is_renewed(key, attempt.owner));
        let tickets: Vec<_> = renewed
            .map(|key| self.keepalives.begin_extension(key, attempt.owner, attempt.lease_ms, || self.clock.now()))
            .collect();
        let taken = self.store.acquire_all(caller, keys, attempt, |key| self.settings.is_rule_key(key)).await;
        let outcome = LeaseOutcome::of(&taken, |taken| matches!(taken, AcquireAllReply::Granted(_)));
        tickets.into_iter().for_each(|ticket| ticket.finish(outcome));
        taken
    }

    /// Whether the owner held the lock before this call. Provisional holds and grants that are being undone do not count.
    fn was_held(&self, key: &LockKey, taken: &AcquiredLock, shared: &AttemptState) -> bool {
        let Some(before) = taken.previous_value.as_ref().filter(|_| !taken.is_new) else { return false };
        let is_provisional =
            shared.was_provisional(before) || LockValue::parse(before).is_some_and(|fields| fields.is_provisional());
        !is_provisional && !self.shards.read(key, |queue| queue.is_undoing(before)).unwrap_or(false)
    }

    /// Like [`Grants::confirm_grant`], for all grants of one attempt.
    async fn wait_all_replicated<C: Caller>(
        &self,
        request: &AcquireAllRequest,
        taken: &[AcquiredLock],
        service: &C,
    ) -> Result<(), LockError> {
        self.grants.announce_fence_offset().await;
        if self.settings.replicas == ReplicaRequirement::NotRequired {
            return Ok(());
        }
        let grants = request.keys.iter().zip(taken);
        let replicated = grants.map(|(key, taken)| async move {
            let why = self.grants.wait_for_replicas(key, &taken.grant.value, service).await;
            why.map_err(|why| LockError::GrantNotReplicated {
                key: key.clone().into(),
                why: why.into(),
                consequence: "the new grants were undone",
            })
        });
        join_all(replicated).await.into_iter().collect()
    }

    fn undo_new_grants<C: Caller>(&self, request: &AcquireAllRequest, taken: &[AcquiredLock], service: &C) {
        for (key, taken) in request.keys.iter().zip(taken).filter(|(_, taken)| taken.is_new) {
            self.queues.undo_grant(key, taken.grant.value.clone(), request.lease_ms, service);
        }
    }

    /// Cleans up after a lost reply: undoes every key whose value names the call. Retries until the upstream responds or the lease has
    /// expired.
    async fn undo_unknown_grants<C: Caller>(&self, service: &C, request: &AcquireAllRequest) {
        let until = self.clock.now().plus_ms(request.lease_ms);
        for key in request.keys.iter() {
            let mut failures = 0;
            while self.clock.now() < until {
                match self.store.read_holder(service, key, true).await {
                    Ok(held) => {
                        let named = held.as_ref().and_then(|held| self.store.resolve_local_call(&held.value));
                        if let (Some(held), Some(named)) = (held, named)
                            && named.call == request.call
                            && !named.is_repeat
                        {
                            self.queues.undo_grant(key, held.value, request.lease_ms, service);
                        }
                        break;
                    }
                    Err(StoreError::Call(_)) => {
                        failures += 1;
                        self.clock.sleep_ms(self.settings.retry_delay_ms(failures), Some(until)).await;
                    }
                    // The key holds data instead of a lock.
                    Err(_) => break,
                }
            }
        }
    }
}

/// A non-waiting call retries only to learn the outcome of an attempt whose reply was lost.
fn should_retry_lost_reply(error: &StoreError, failures: u32) -> bool {
    error.is_reply_lost() && failures < LOST_REPLY_ATTEMPTS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_upstream::call::CallError;

    #[test]
    fn a_non_waiting_call_retries_only_lost_replies() {
        let (lost, unavailable) = (CallError::Lost("".into()), CallError::Unavailable("".into()));
        assert!(should_retry_lost_reply(&StoreError::Call(lost.clone()), LOST_REPLY_ATTEMPTS_MAX - 1));
        assert!(!should_retry_lost_reply(&StoreError::Call(lost), LOST_REPLY_ATTEMPTS_MAX));
        assert!(!should_retry_lost_reply(&StoreError::Call(unavailable), 0));
    }

    #[test]
    fn the_last_provisional_hold_of_each_key_is_remembered() {
        let shared = AttemptState::default();
        let [a, b] = [LockKey::new(0, b"a"), LockKey::new(0, b"b")];
        shared.record_provisional(a.clone(), b"1"[..].into());
        shared.record_provisional(b.clone(), b"2"[..].into());
        shared.record_provisional(a.clone(), b"3"[..].into());
        assert_eq!([b"1", b"2", b"3"].map(|value| shared.was_provisional(value)), [false, true, true]);
    }
}
