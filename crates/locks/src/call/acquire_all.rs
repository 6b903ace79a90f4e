//! `LOCK.ACQUIREALL`. One script takes all keys or none. A waiting call holds nothing, except a *provisional hold* on
//! the key that blocked it, until its next attempt. If that attempt finds a provisional hold that is still being undone, it overwrites the
//! value and so keeps the key.
//!
//! Two calls could block each other with provisional holds forever, so keys are ordered by name. A call that is blocked at a lower key than
//! its own provisional hold yields and queues there. One that is blocked at a higher key keeps its hold and retries.
//!
//! A call that has all its keys but not its replicas renews them until its deadline, and cannot be cancelled. In a cluster the keys are
//! taken slot by slot, so after a nil some can stay taken for a moment, while they are given back.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{CallId, LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::locks::ValueSpec;
use lockgate_core::locks::wait::HeldBy;
use lockgate_core::mode::LockMode;
use lockgate_core::value::LockValue;
use lockgate_node::Node;
use lockgate_node::error::{LockError, Unconfirmed, UnconfirmedChange};
use lockgate_node::reply::{CallResult, LockReply, integer};
use lockgate_node::tasks::DetachOnDrop;
use lockgate_resp::commands::lock_args::{AcquireAllArgs, AcquireArgs, LockConnectionBinding};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::{AcquireAllAttempt, AcquireAllReply, AcquiredLock, StoreError};

use super::acquire::{AcquireCall, Acquirer, enforce_max_hold};
use super::grants::confirmation_allowance_ms;
use super::requester::Requester;
use super::running::RunningCall;
use super::waiter::{WaitContext, lease_ms_or_zero, wait_in_queue};
use crate::confirmation::{UNCONFIRMED_RETRY_INTERVAL_MS, WrittenLease};
use crate::context::RequestContext;
use crate::events::{CallTracker, GrantKind, TrackedCall};
use crate::freeze::ensure_not_frozen_since;
use crate::holds::LeaseOutcome;
use crate::logic::queue::{AcquireResult, Event};
use crate::renewal::InitialLease;
use crate::value::parse_holder;
use lockgate_upstream::call::caller::LinkCaller;

/// The lease of the short hold that a call keeps on one key while it tries to get the others, in ms.
const PROVISIONAL_LEASE_MS: u64 = 2000;
/// How long a call keeps one key while it waits for a competing `LOCK.ACQUIREALL` to give up another, in ms.
const LOCK_CONFLICT_TIMEOUT_MS: u64 = 1000;
const _: () = assert!(LOCK_CONFLICT_TIMEOUT_MS < PROVISIONAL_LEASE_MS, "the kept key would expire during the wait");
/// The longest pause between attempts while two `LOCK.ACQUIREALL` calls block each other, in ms.
const MAX_CONFLICT_BACKOFF_MS: u64 = 16;
/// How often a non-waiting call sends its script if the replies are lost, including the first time.
const MAX_LOST_REPLY_ATTEMPTS: u32 = 2;

type AcquireAllResult = Result<AcquireAllReply, StoreError>;

enum Confirmed {
    InTime,
    /// The leases had ended by then.
    TooLate,
}

pub async fn acquire_all(
    acquirer: &Arc<Acquirer>,
    ctx: &RequestContext,
    mut args: AcquireAllArgs,
    requester: &dyn Requester,
) -> CallResult {
    let Acquirer { node, stream, .. } = &**acquirer;
    let Node { clock, settings, .. } = &**node;
    let keys: &[LockKey] = &Vec::from_iter(args.keys.iter().map(|key| LockKey::from_shared_name(ctx.db, key.clone())));
    let priority_max = settings.user_limits.quota_of(&ctx.user).priority_max;
    args.priority = args.priority.or(priority_max.filter(|max| *max < PriorityLevel::default()));
    // All keys get the same lease: the shortest that their rules allow.
    let leases = keys.iter().map(|key| settings.lease_ms_for_key(key, &ctx.user, args.ttl_ms));
    let lease_ms = leases.min().unwrap_or_else(|| settings.lease_ms_for_rule(None, args.ttl_ms));
    let owner = args.owner.as_bytes();
    let client = ctx.client_identity();
    let arrived_at = clock.now();
    let rule_pattern = keys.first().and_then(|key| settings.lock_keys.matching_pattern(&key.name, &ctx.user));
    let wait_ms = settings.cap_wait_ms(args.wait_ms);
    let tracker = stream.track(
        clock,
        TrackedCall {
            keys,
            owner,
            is_library: false,
            client,
            rule_pattern,
            wait_ms,
            arrived_at,
            is_counted_after_reply: false,
        },
    );
    let reply = match acquirer.admission.reserve_lock_quota(ctx, keys).await {
        Ok(_limit_guard) => {
            AcquireAllCall::new(acquirer, ctx, requester, keys, &args, lease_ms).run(arrived_at, &tracker).await
        }
        Err(error) => Err(error),
    };
    tracker.finish(&reply, clock.now());
    reply
}

/// A `LOCK.ACQUIREALL` in progress. Dropping it undoes any grants whose reply was lost.
struct AcquireAllCall<'a> {
    ctx: &'a RequestContext,
    requester: &'a dyn Requester,
    attempts: Rc<AcquireAllAttempts>,
    /// For each of the sorted keys, its index in the command.
    original_key_indexes: Vec<usize>,
    id: CallId,
    /// An attempt's reply was lost, so the call may hold all keys.
    may_hold_locks: bool,
}

impl Drop for AcquireAllCall<'_> {
    fn drop(&mut self) {
        self.attempts.is_abandoned.set(true);
        self.undo_lost_attempt();
    }
}

impl<'a> AcquireAllCall<'a> {
    fn new(
        acquirer: &Arc<Acquirer>,
        ctx: &'a RequestContext,
        requester: &'a dyn Requester,
        keys: &[LockKey],
        args: &AcquireAllArgs,
        lease_ms: u64,
    ) -> Self {
        let mut original_key_indexes: Vec<usize> = (0..keys.len()).collect();
        original_key_indexes.sort_by(|a, b| keys[*a].name.cmp(&keys[*b].name));
        let keys = original_key_indexes.iter().map(|index| keys[*index].clone()).collect();
        let id = acquirer.call_ids.next();
        let attempts = Rc::new(AcquireAllAttempts {
            acquirer: acquirer.clone(),
            service_caller: ctx.service_link.clone(),
            args: args.clone(),
            keys,
            lease_ms,
            is_abandoned: Cell::new(false),
            provisional_values: ProvisionalLockValues::default(),
        });
        AcquireAllCall { ctx, requester, attempts, original_key_indexes, id, may_hold_locks: false }
    }

    async fn run(mut self, arrived_at: MonotonicTime, tracker: &CallTracker<'_>) -> CallResult {
        let attempts = self.attempts.clone();
        let Node { clock, settings, tasks, .. } = &*attempts.acquirer.node;
        let wait_ms = settings.cap_wait_ms(attempts.args.wait_ms);
        let deadline = (wait_ms > 0).then(|| clock.now().plus_ms(wait_ms));
        let mut provisional: Option<ProvisionalHold> = None;
        let mut failures = 0;
        let mut pauses = 0;
        let mut longest_wait = None;
        let running = RunningCall::default();
        loop {
            let tried_at = clock.to_instant(clock.now());
            let reply = match self.find_frozen_key().await {
                Some(key_index) => Ok(AcquireAllReply::Blocked { key_index, is_provisional: false }),
                None => {
                    let caller = running.bind(&self.ctx.client_link, deadline.map(|at| clock.to_instant(at)));
                    DetachOnDrop::new(tasks, attempts.clone().send(caller, self.id)).await
                }
            };
            match reply {
                Ok(AcquireAllReply::Granted(taken)) => {
                    // The script has overwritten the provisional hold with the real one, so there is nothing to undo.
                    if let Some(provisional) = &mut provisional {
                        provisional.skip_undo_on_drop = true;
                    }
                    match self.confirm(&taken, deadline).await? {
                        Confirmed::InTime => return self.finish(&taken, arrived_at, deadline).await,
                        Confirmed::TooLate => provisional = None,
                    }
                }
                Ok(AcquireAllReply::Blocked { key_index, is_provisional }) => {
                    self.may_hold_locks = false;
                    self.prepare_next_attempt();
                    failures = 0;
                    let key = &attempts.keys[key_index];
                    tracker.set_blocking_key(self.original_key_indexes[key_index]);
                    if is_provisional && provisional.as_ref().is_some_and(|own| own.wins(key, clock.now(), deadline)) {
                        pauses += 1;
                        clock.sleep_ms((1 << pauses.min(8)).min(MAX_CONFLICT_BACKOFF_MS), None).await;
                        continue;
                    }
                    pauses = 0;
                    // Release the provisional hold before waiting. Otherwise the call could queue behind its own hold.
                    drop(provisional.take());
                    let left_ms = deadline.map_or(0, |deadline| deadline.micros_since(clock.now()) / 1000);
                    attempts.acquirer.confirmation.ensure_may_grant(key, left_ms > 0)?;
                    if left_ms == 0 {
                        let level = || attempts.args.priority.unwrap_or_default();
                        return ensure_not_frozen_since(&attempts.acquirer.node.store, key, &level, tried_at)
                            .map(|()| LockReply::Nil);
                    }
                    let queued_at = clock.now();
                    let acquired = self.acquire_provisional(key, left_ms).await;
                    longest_wait = longest_wait.max(Some((clock.now().micros_since(queued_at), key_index)));
                    longest_wait.inspect(|(_, index)| tracker.set_blocking_key(self.original_key_indexes[*index]));
                    provisional = match acquired {
                        Ok(acquired) => acquired,
                        Err(reply) => return reply,
                    };
                }
                Err(error) => {
                    failures += 1;
                    self.may_hold_locks |= error.is_reply_lost();
                    if !should_retry(&attempts.acquirer, &error, failures, deadline) {
                        return Err(LockError::from_store(error, CommandOutcome::NotGranted));
                    }
                    self.prepare_next_attempt();
                    clock.sleep_ms(settings.retry_delay_ms(failures), deadline).await;
                }
            }
        }
    }

    /// The index of the first key whose grants are stopped, or that is frozen and that the owner does not hold already.
    async fn find_frozen_key(&self) -> Option<usize> {
        let AcquireAllAttempts { acquirer, keys, args, .. } = &*self.attempts;
        let link = &self.ctx.service_link;
        let store = &acquirer.node.store;
        store.freezes().wait_until_loaded().await;
        if let Some(index) = keys.iter().position(|key| store.leases().grant_stop(key).is_some()) {
            return Some(index);
        }
        let level = args.priority.unwrap_or_default();
        for (index, key) in keys.iter().enumerate().filter(|(_, key)| store.freezes().holds_back(key, level)) {
            let held = store.read_holder(link, key, true).await.ok().flatten();
            if !matches!(held.and_then(|held| parse_holder(&held.value)), Some(HeldBy::Owner { owner, .. }) if owner == args.owner)
            {
                return Some(index);
            }
        }
        None
    }

    /// If the keys span several cluster slots, gives the next attempt a new call ID. The failed attempt's grants may still be being undone,
    /// and a late undo would delete new grants that had the same values.
    fn prepare_next_attempt(&mut self) {
        if self.attempts.acquirer.node.store.group_by_slot(&self.attempts.keys).len() > 1 {
            self.undo_lost_attempt();
            self.id = self.attempts.acquirer.call_ids.next();
        }
    }

    fn undo_lost_attempt(&mut self) {
        if std::mem::take(&mut self.may_hold_locks) {
            let attempts = self.attempts.clone();
            let id = self.id;
            self.attempts.acquirer.node.tasks.spawn(Box::pin(async move { attempts.undo_after_lost_reply(id).await }));
        }
    }

    /// Undoes the grants unless they may be reported. A call that can still wait tries again if their leases have ended meanwhile.
    async fn confirm(
        &mut self,
        taken: &[AcquiredLock],
        deadline: Option<MonotonicTime>,
    ) -> Result<Confirmed, LockError> {
        self.may_hold_locks = true;
        let confirmed = self.attempts.confirm_grants(taken, deadline).await;
        self.may_hold_locks = false;
        let Err((key, why)) = confirmed else { return Ok(Confirmed::InTime) };
        self.attempts.undo_new_grants(taken);
        let Acquirer { node, wait_queues, call_ids, .. } = &*self.attempts.acquirer;
        let may_wait = deadline.is_some_and(|deadline| node.clock.now() < deadline) && !wait_queues.is_closing();
        if !(may_wait && matches!(why, Unconfirmed::LeaseEnded)) {
            return Err(LockError::unconfirmed(key, UnconfirmedChange::Grants, why));
        }
        self.id = call_ids.next();
        Ok(Confirmed::TooLate)
    }

    /// Records the grants. Replies with the fences in the client's key order.
    async fn finish(
        &mut self,
        taken: &[AcquiredLock],
        arrived_at: MonotonicTime,
        deadline: Option<MonotonicTime>,
    ) -> CallResult {
        if !self.requester.is_connected() {
            self.attempts.undo_new_grants(taken);
            return Ok(LockReply::Nil);
        }
        let AcquireAllAttempts { acquirer, keys, args: AcquireAllArgs { owner, .. }, lease_ms, .. } = &*self.attempts;
        for (key, lock) in keys.iter().zip(taken).filter(|(_, lock)| !lock.is_new) {
            self.ctx.keepalives.update_lock_value(key, owner, &lock.grant.value);
        }
        if let Err(error) = self.enforce_max_hold(taken).await {
            self.attempts.undo_new_grants(taken);
            return Err(error);
        }
        let mut in_client_order: Vec<_> = self.original_key_indexes.iter().zip(keys.iter().zip(taken)).collect();
        in_client_order.sort_by_key(|(index, _)| **index);
        let mut fences = Vec::with_capacity(keys.len());
        for (_, (key, AcquiredLock { grant, is_new, .. })) in in_client_order {
            let now = acquirer.node.clock.now();
            let kind = GrantKind::Acquire {
                owner,
                fence: grant.fence,
                mode: LockMode::EXCLUSIVE,
                is_new: *is_new,
                is_renewed: false,
                is_resumed: false,
            };
            let waited_us = deadline.map(|_| now.micros_since(arrived_at));
            acquirer.grants.record(key, kind, &self.ctx.client, Some(*lease_ms), waited_us, now);
            fences.push(integer(grant.fence.0));
        }
        Ok(LockReply::Array(fences))
    }

    /// Shortens the leases of the locks that the owner had already to `max_hold`. Fails if that is less than the call has asked for.
    async fn enforce_max_hold(&self, taken: &[AcquiredLock]) -> Result<(), LockError> {
        let AcquireAllAttempts { acquirer, keys, args, lease_ms, .. } = &*self.attempts;
        let mut result = Ok(());
        for (key, lock) in keys.iter().zip(taken).filter(|(_, lock)| !lock.is_new) {
            let shortening = enforce_max_hold(acquirer, self.ctx, key, &args.owner, *lease_ms, &lock.grant.value);
            if let (Some(left_ms), Some(_)) = (Box::pin(shortening).await, args.ttl_ms) {
                result = Err(LockError::HoldLimit { key: key.clone(), left_ms });
            }
        }
        result
    }

    /// Waits in the queue of `key` for a short, provisional hold on it. Returns `Ok(None)` if the owner already holds the key through
    /// another call. `Err` carries the final reply of the whole `LOCK.ACQUIREALL`.
    async fn acquire_provisional(&self, key: &LockKey, wait_ms: u64) -> Result<Option<ProvisionalHold>, CallResult> {
        let AcquireAllAttempts { acquirer, args: all, .. } = &*self.attempts;
        let ctx = self.ctx;
        let owner = all.owner.clone();
        let ttl_ms = Some(PROVISIONAL_LEASE_MS);
        let binding = LockConnectionBinding::None;
        // A wait at a rule's higher priority would pass a freeze that the call's next attempt does not.
        let is_frozen = acquirer.node.store.freezes().is_frozen(key);
        let priority = all.priority.or(is_frozen.then(PriorityLevel::default));
        let meta = Arc::default();
        let args = &AcquireArgs {
            is_async: false,
            is_standby: false,
            max_hold_ms: None,
            mode: Default::default(),
            key: key.name.clone(),
            owner,
            ttl_ms,
            wait_ms,
            priority,
            meta,
            binding,
            fence: None,
            version: None,
            reports_ttl: false,
            is_exempt: false,
        };
        let call = AcquireCall { acquirer, ctx, key, args, arrived_at: acquirer.node.clock.now() };
        let mut request = call.build_request();
        request.value_spec = ValueSpec::provisional(all.owner.clone(), lease_ms_or_zero(&request.value_spec));
        let wait = WaitContext { ctx, requester: self.requester, lease: None, stop_waiting: None };
        let answer = wait_in_queue(&acquirer.waiters, key, request, &wait).await.map_err(Err)?;
        let now = acquirer.node.clock.now();
        match answer {
            None => Err(Ok(LockReply::Nil)),
            Some(AcquireResult::Granted { grant, is_new, .. }) => Ok(is_new.then(|| {
                self.attempts.provisional_values.record(key, &grant.value);
                let attempts = self.attempts.clone();
                let key = key.clone();
                ProvisionalHold { attempts, key, value: grant.value, acquired_at: now, skip_undo_on_drop: false }
            })),
            Some(refusal) => {
                Err(call.record_and_reply(&InitialLease::new(PROVISIONAL_LEASE_MS, binding, now), refusal, now))
            }
        }
    }
}

/// A short hold on the key that blocked a `LOCK.ACQUIREALL`. Dropping it hands the key to the next waiter.
struct ProvisionalHold {
    attempts: Rc<AcquireAllAttempts>,
    key: LockKey,
    value: Arc<[u8]>,
    acquired_at: MonotonicTime,
    skip_undo_on_drop: bool,
}

impl ProvisionalHold {
    /// Whether to keep this hold while another call has `key` provisionally. The lower key wins, for a short time.
    fn wins(&self, key: &LockKey, now: MonotonicTime, deadline: Option<MonotonicTime>) -> bool {
        self.key < *key
            && now < self.acquired_at.plus_ms(LOCK_CONFLICT_TIMEOUT_MS)
            && deadline.is_some_and(|deadline| now < deadline)
    }
}

impl Drop for ProvisionalHold {
    fn drop(&mut self) {
        if !self.skip_undo_on_drop {
            let AcquireAllAttempts { acquirer, service_caller, .. } = &*self.attempts;
            acquirer.queue_driver.undo_grant(&self.key, self.value.clone(), PROVISIONAL_LEASE_MS, service_caller);
        }
    }
}

/// The last lock value that this call wrote provisionally to each key. Finding one does not mean that the owner already held the key.
#[derive(Default)]
struct ProvisionalLockValues(RefCell<Vec<(LockKey, Arc<[u8]>)>>);

impl ProvisionalLockValues {
    fn record(&self, key: &LockKey, value: &Arc<[u8]>) {
        let mut values = self.0.borrow_mut();
        values.retain(|(known_key, _)| known_key != key);
        values.push((key.clone(), value.clone()));
    }

    fn contains(&self, value: &[u8]) -> bool {
        self.0.borrow().iter().any(|(_, known)| **known == *value)
    }
}

/// Sends the scripts of one `LOCK.ACQUIREALL` and undoes their grants. It is shared with tasks that can outlive the call.
struct AcquireAllAttempts {
    acquirer: Arc<Acquirer>,
    service_caller: LinkCaller,
    args: AcquireAllArgs,
    /// The keys, sorted by name so that all calls acquire them in the same order.
    keys: Vec<LockKey>,
    lease_ms: u64,
    /// The call was dropped, so an attempt in flight must undo its grants.
    is_abandoned: Cell<bool>,
    provisional_values: ProvisionalLockValues,
}

impl AcquireAllAttempts {
    /// Sends one acquire attempt. The future must run to completion: if the call is dropped meanwhile, it undoes the grants.
    async fn send(self: Rc<Self>, caller: LinkCaller, call_id: CallId) -> AcquireAllResult {
        let owner = self.args.owner.as_bytes();
        let priority = self.args.priority.unwrap_or_default();
        let lease_ms = self.lease_ms;
        let now_ms = self.acquirer.node.clock.steady_unix_ms();
        let holds = self.acquirer.holds.table();
        let now = self.acquirer.node.clock.now();
        let current_holds = &Vec::from_iter(self.keys.iter().filter_map(|key| Some((key, holds.fence(key, now)?))));
        let attempt = AcquireAllAttempt { owner, call_id, priority, lease_ms, now_ms, current_holds };
        let mut result = self.acquire_in_key_order(&caller, &attempt).await;
        match &mut result {
            Ok(AcquireAllReply::Granted(taken)) => {
                for (key, taken) in self.keys.iter().zip(taken.iter_mut()) {
                    taken.is_new = !self.was_already_held(key, taken);
                }
                if self.is_abandoned.get() {
                    self.undo_new_grants(taken);
                }
                for key in &self.keys {
                    self.acquirer.queue_driver.apply_event(key, Event::Extended { lease_ms }, &self.service_caller);
                }
            }
            Err(error) if self.is_abandoned.get() && error.is_reply_lost() => self.undo_after_lost_reply(call_id).await,
            _ => {}
        }
        result
    }

    /// Acquires all keys or none. Keys in different cluster slots cannot share a script, so they take two rounds. The first round gets
    /// short provisional holds, slot by slot in key order. The second turns those into real holds.
    async fn acquire_in_key_order(&self, caller: &LinkCaller, attempt: &AcquireAllAttempt<'_>) -> AcquireAllResult {
        let Node { settings, store, .. } = &*self.acquirer.node;
        let keys = &self.keys;
        let mut groups = store.group_by_slot(keys);
        if groups.len() < 2 {
            return self.acquire_slot_keys(caller, keys, attempt).await;
        }
        let mut all: Vec<Option<AcquiredLock>> = vec![None; keys.len()];
        for is_last_pass in [false, true] {
            // Slots with a lock that the owner already holds go last, because reacquiring a lock cannot be undone.
            let was_held = |at: &usize| all[*at].as_ref().is_some_and(|taken| self.was_already_held(&keys[*at], taken));
            groups.sort_by_cached_key(|indexes| indexes.iter().any(was_held));
            for indexes in &groups {
                let group: Vec<LockKey> = indexes.iter().map(|index| keys[*index].clone()).collect();
                let outcome = match is_last_pass {
                    false => {
                        store.acquire_provisionally(caller, &group, attempt, &|key| settings.is_rule_key(key)).await
                    }
                    true => self.acquire_slot_keys(caller, &group, attempt).await,
                };
                let failure = match outcome {
                    Ok(AcquireAllReply::Granted(taken)) => {
                        for (index, mut taken) in indexes.iter().zip(taken) {
                            // A key won in the wait queue is undone by its `ProvisionalHold` at first. From the last round on, it is undone
                            // here.
                            taken.is_new |= is_last_pass && !self.was_already_held(&keys[*index], &taken);
                            all[*index] = Some(taken);
                        }
                        continue;
                    }
                    Ok(AcquireAllReply::Blocked { key_index, is_provisional }) => {
                        let key_index = indexes.get(key_index).copied().unwrap_or(0);
                        Ok(AcquireAllReply::Blocked { key_index, is_provisional })
                    }
                    Err(error) => Err(error),
                };
                for (key, taken) in keys.iter().zip(&all) {
                    if let Some(AcquiredLock { grant, is_new: true, .. }) = taken {
                        self.provisional_values.record(key, &grant.value);
                        self.undo_grant(key, &grant.value);
                    }
                }
                return failure;
            }
        }
        Ok(AcquireAllReply::Granted(all.into_iter().flatten().collect()))
    }

    /// Acquires the keys of one cluster slot. Keys that the owner already holds get a new lease, so their renewal is rescheduled.
    async fn acquire_slot_keys(
        &self,
        caller: &LinkCaller,
        keys: &[LockKey],
        attempt: &AcquireAllAttempt<'_>,
    ) -> AcquireAllResult {
        let Acquirer { node, keepalives, .. } = &*self.acquirer;
        let Node { clock, settings, store, .. } = &**node;
        let renewed = keys.iter().filter(|key| keepalives.is_renewed(key, attempt.owner));
        let extensions: Vec<_> =
            renewed.map(|key| keepalives.begin_extension(key, attempt.owner, self.lease_ms, || clock.now())).collect();
        let taken = store.acquire_all(caller, keys, attempt, &|key| settings.is_rule_key(key)).await;
        let outcome = LeaseOutcome::of(&taken, |taken| matches!(taken, AcquireAllReply::Granted(_)))
            .or_unconfirmed(self.needs_confirmation());
        extensions.into_iter().for_each(|extension| extension.finish(outcome));
        taken
    }

    /// Whether the owner held the lock before this call. Provisional holds and grants that are being undone do not count.
    fn was_already_held(&self, key: &LockKey, taken: &AcquiredLock) -> bool {
        let Some(before) = taken.previous_value.as_ref().filter(|_| !taken.is_new) else { return false };
        let is_provisional = self.provisional_values.contains(before)
            || LockValue::parse(before).is_some_and(|fields| fields.is_provisional());
        !is_provisional
            && !self.acquirer.wait_queues.read_queue(key, |queue| queue.is_undoing_grant(before)).unwrap_or(false)
    }

    fn needs_confirmation(&self) -> bool {
        self.keys.iter().any(|key| self.acquirer.confirmation.is_needed(key, self.lease_ms))
    }

    /// Waits until it is safe to report the grants: they are confirmed, and the other nodes will issue only higher fences. A call that may
    /// wait keeps the keys, and with them its positions, and tries again until its `deadline`.
    async fn confirm_grants(
        &self,
        taken: &[AcquiredLock],
        deadline: Option<MonotonicTime>,
    ) -> Result<(), (&LockKey, Unconfirmed)> {
        let acquirer = &*self.acquirer;
        let service = &self.service_caller;
        let grants = || self.keys.iter().zip(taken).map(|(key, taken)| (key, &*taken.grant.value));
        let mut leased_at = acquirer.node.clock.now();
        self.acquirer.grants.announce_fence_offset().await;
        while self.needs_confirmation() {
            let retry_at = acquirer.node.clock.now().plus_ms(UNCONFIRMED_RETRY_INTERVAL_MS);
            let confirmations = grants().map(|(key, value)| async move {
                acquirer
                    .confirmation
                    .confirm(service, key, WrittenLease::Granted { value, lease_ms: self.lease_ms })
                    .await
                    .err()
                    .map(|why| (key, why))
            });
            let failures = join_all(confirmations).await.into_iter().flatten();
            let Some((key, why)) = failures.min_by_key(|(_, why)| why.is_transient(false)) else { break };
            let is_overdue = deadline.is_none_or(|deadline| deadline <= acquirer.node.clock.now().max(retry_at));
            if is_overdue || !why.is_transient(false) || acquirer.wait_queues.is_closing() {
                return Err((key, why));
            }
            acquirer.node.clock.sleep_until(retry_at).await;
            leased_at = acquirer.node.clock.now();
            self.renew_grants(taken).await.map_err(|_| (key, why))?;
        }
        if acquirer.node.clock.now() <= leased_at.plus_ms(confirmation_allowance_ms(self.lease_ms, deadline.is_some()))
        {
            return Ok(());
        }
        self.renew_grants(taken).await.map_err(|key| {
            let may_have_expired = acquirer.node.clock.now() >= leased_at.plus_ms(self.lease_ms / 2);
            (key, if may_have_expired { Unconfirmed::LeaseEnded } else { Unconfirmed::LeaseGone })
        })
    }

    /// Gives the grants their full lease again. Fails with a key that may not have it.
    async fn renew_grants(&self, taken: &[AcquiredLock]) -> Result<(), &LockKey> {
        let store = &self.acquirer.node.store;
        let grants = self.keys.iter().zip(taken);
        let renewals =
            grants.map(|(key, taken)| store.renew_lease(&self.service_caller, key, &taken.grant.value, self.lease_ms));
        let renewed = join_all(renewals).await;
        self.keys
            .iter()
            .zip(renewed)
            .find(|(_, renewed)| !matches!(renewed, Ok(true)))
            .map_or(Ok(()), |(key, _)| Err(key))
    }

    fn undo_grant(&self, key: &LockKey, value: &Arc<[u8]>) {
        self.acquirer.queue_driver.undo_grant(key, value.clone(), self.lease_ms, &self.service_caller);
    }

    fn undo_new_grants(&self, taken: &[AcquiredLock]) {
        for (key, taken) in self.keys.iter().zip(taken).filter(|(_, taken)| taken.is_new) {
            self.undo_grant(key, &taken.grant.value);
        }
    }

    /// Cleans up after a lost reply: undoes every key whose value names `call`. Retries until the upstream responds or the lease has
    /// expired.
    async fn undo_after_lost_reply(&self, call: CallId) {
        let Node { clock, settings, store, .. } = &*self.acquirer.node;
        let is_ours =
            |value: &[u8]| store.local_call_in_lock_value(value).is_some_and(|by| by.call == call && !by.is_reacquired);
        let until = clock.now().plus_ms(self.lease_ms);
        for key in &self.keys {
            let mut failures = 0;
            while clock.now() < until {
                match store.read_holder(&self.service_caller, key, true).await {
                    Ok(Some(held)) if is_ours(&held.value) => {
                        self.undo_grant(key, &held.value);
                        break;
                    }
                    Err(StoreError::Call(_)) => {
                        failures += 1;
                        clock.sleep_ms(settings.retry_delay_ms(failures), Some(until)).await;
                    }
                    // The key is free, has another holder, or holds data instead of a lock.
                    _ => break,
                }
            }
        }
    }
}

/// Whether to retry after `failures` consecutive failures, of which `error` is the last.
fn should_retry(acquirer: &Acquirer, error: &StoreError, failures: u32, deadline: Option<MonotonicTime>) -> bool {
    let Some(deadline) = deadline else { return should_retry_lost_reply(error, failures) };
    let is_transient = matches!(error, StoreError::Call(_)) || error.is_transient();
    is_transient && acquirer.node.clock.now() < deadline && !acquirer.wait_queues.is_closing()
}

/// A non-waiting call retries only to learn the outcome of an attempt whose reply was lost.
fn should_retry_lost_reply(error: &StoreError, failures: u32) -> bool {
    error.is_reply_lost() && failures < MAX_LOST_REPLY_ATTEMPTS
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_upstream::call::CallError;

    #[test]
    fn a_non_waiting_call_retries_only_lost_replies() {
        let lost = CallError::Lost("".into());
        let unavailable = CallError::Unavailable("".into());
        assert!(should_retry_lost_reply(&StoreError::Call(lost.clone()), MAX_LOST_REPLY_ATTEMPTS - 1));
        assert!(!should_retry_lost_reply(&StoreError::Call(lost), MAX_LOST_REPLY_ATTEMPTS));
        assert!(!should_retry_lost_reply(&StoreError::Call(unavailable), 0));
    }

    #[test]
    fn the_last_provisional_hold_of_each_key_is_remembered() {
        let values = ProvisionalLockValues::default();
        let [a, b] = [LockKey::new(0, b"a"), LockKey::new(0, b"b")];
        values.record(&a, &Arc::from(&b"1"[..]));
        values.record(&b, &Arc::from(&b"2"[..]));
        values.record(&a, &Arc::from(&b"3"[..]));
        assert_eq!([b"1", b"2", b"3"].map(|value| values.contains(value)), [false, true, true]);
    }
}
