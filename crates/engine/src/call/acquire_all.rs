//! `LOCK.ACQUIREALL`. One script takes all keys or none. A waiting call holds nothing, except a *provisional hold* on
//! the key that blocked it, until its next attempt. If that attempt finds a provisional hold that is still being undone, it overwrites the
//! value and so keeps the key.
//!
//! Two calls could block each other with provisional holds forever, so keys are ordered by name. A call that is blocked at a lower key than
//! its own provisional hold yields and queues there. One that is blocked at a higher key keeps its hold and retries.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{CallId, LockKey, MonotonicTime, ReplicaRequirement};
use lockgate_core::locks::{AcquireResult, Event, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::LockValue;
use lockgate_resp::commands::lock_args::{AcquireAllArgs, AcquireArgs, ConnectionBinding};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_store::{AcquireAllAttempt, AcquireAllReply, AcquiredLock, StoreError};
use lockgate_upstream::call::Caller;

use super::acquire::{AcquireCall, enforce_max_hold};
use super::requester::Requester;
use super::waiter::{WaitContext, lease_ms_or_zero, wait_in_queue};
use super::{LockPath, admission};
use crate::context::RequestContext;
use crate::error::LockError;
use crate::renewal::{FirstLease, LeaseOutcome};
use crate::reply::{CallResult, LockReply, integer};
use crate::shared::Shared;
use crate::stats::TrackedRequest;
use crate::tasks::Detached;

/// The lease of the short hold that a call keeps on one key while it tries to get the others, in ms.
const PROVISIONAL_LEASE_MS: u64 = 2000;
/// How long a call keeps one key while it waits for a competing `LOCK.ACQUIREALL` to give up another, in ms.
const CONFLICT_RETRY_MS: u64 = 1000;
/// The longest pause between attempts while two `LOCK.ACQUIREALL` calls block each other, in ms.
const CONFLICT_PAUSE_MAX_MS: u64 = 16;
/// How often a non-waiting call sends its script if the replies are lost, including the first time.
const LOST_REPLY_ATTEMPTS_MAX: u32 = 2;

type AttemptResult = Result<AcquireAllReply, StoreError>;

pub async fn acquire_all<C: Caller>(
    path: &Arc<LockPath>,
    ctx: &RequestContext<C>,
    args: AcquireAllArgs,
    requester: &dyn Requester,
) -> CallResult {
    let Shared { clock, settings, stats, .. } = &*path.shared;
    let keys: &[LockKey] = &Vec::from_iter(args.keys.iter().map(|key| LockKey::from_shared_name(ctx.db, key.clone())));
    // All keys get the same lease: the shortest that their rules allow.
    let leases = keys.iter().map(|key| settings.lease_ms_for_key(key, &ctx.user, args.ttl_ms));
    let lease_ms = leases.min().unwrap_or_else(|| settings.lease_ms_for_rule(None, args.ttl_ms));
    let (owner, by, since) = (args.owner.as_bytes(), ctx.client_identity(), clock.now());
    let rule = keys.first().and_then(|key| settings.lock_keys.rule_for(&key.name, &ctx.user));
    let wait_ms = settings.cap_wait_ms(args.wait_ms);
    let tracker = stats.track(TrackedRequest { keys, owner, by, rule, wait_ms, since, is_batched: false });
    let reply = match admission::reserve_locks(&path.shared, ctx, keys).await {
        Ok(_limit_guard) => RunningCall::new(path, ctx, requester, keys, &args, lease_ms).run().await,
        Err(error) => Err(error),
    };
    tracker.finish(&reply, lease_ms, clock.now());
    reply
}

/// A `LOCK.ACQUIREALL` in progress. Dropping it undoes any grants whose reply was lost.
struct RunningCall<'a, C: Caller> {
    ctx: &'a RequestContext<C>,
    requester: &'a dyn Requester,
    attempts: Rc<Attempts<C>>,
    /// For each of the sorted keys, its index in the command.
    order: Vec<usize>,
    id: CallId,
    /// An attempt's reply was lost, so the call may hold all keys.
    may_hold: bool,
}

impl<C: Caller> Drop for RunningCall<'_, C> {
    fn drop(&mut self) {
        self.attempts.is_abandoned.set(true);
        self.undo_lost_attempt();
    }
}

impl<'a, C: Caller> RunningCall<'a, C> {
    fn new(
        path: &Arc<LockPath>,
        ctx: &'a RequestContext<C>,
        requester: &'a dyn Requester,
        keys: &[LockKey],
        args: &AcquireAllArgs,
        lease_ms: u64,
    ) -> Self {
        let mut order: Vec<usize> = (0..keys.len()).collect();
        order.sort_by(|a, b| keys[*a].name.cmp(&keys[*b].name));
        let keys = order.iter().map(|index| keys[*index].clone()).collect();
        let (id, path, service, args) = (path.shared.call_ids.next(), path.clone(), ctx.service.clone(), args.clone());
        let (is_abandoned, provisional_values) = Default::default();
        let attempts = Rc::new(Attempts { path, service, args, keys, lease_ms, is_abandoned, provisional_values });
        RunningCall { ctx, requester, attempts, order, id, may_hold: false }
    }

    async fn run(mut self) -> CallResult {
        let attempts = self.attempts.clone();
        let Shared { clock, settings, tasks, .. } = &*attempts.path.shared;
        let wait_ms = settings.cap_wait_ms(attempts.args.wait_ms);
        let deadline = (wait_ms > 0).then(|| clock.now().plus_ms(wait_ms));
        let mut provisional: Option<ProvisionalHold<C>> = None;
        let (mut failures, mut pauses) = (0, 0);
        loop {
            match Detached::new(tasks, attempts.clone().send(self.ctx.caller.clone(), self.id)).await {
                Ok(AcquireAllReply::Granted(taken)) => {
                    // The script has overwritten the provisional hold with the real one, so there is nothing to undo.
                    if let Some(provisional) = &mut provisional {
                        provisional.is_kept = true;
                    }
                    return self.finish(&taken).await;
                }
                Ok(AcquireAllReply::Blocked { key_index, is_provisional }) => {
                    self.may_hold = false;
                    self.prepare_next_attempt();
                    failures = 0;
                    let key = &attempts.keys[key_index];
                    if let Some(provisional) = &provisional
                        && is_provisional
                        && provisional.key < *key
                        && clock.now() < provisional.since.plus_ms(CONFLICT_RETRY_MS)
                        && deadline.is_some_and(|deadline| clock.now() < deadline)
                    {
                        pauses += 1;
                        clock.sleep_ms((1 << pauses.min(8)).min(CONFLICT_PAUSE_MAX_MS), None).await;
                        continue;
                    }
                    pauses = 0;
                    // Release the provisional hold before waiting. Otherwise the call could queue behind its own hold.
                    match &mut provisional {
                        Some(provisional) if injected_bug("keep-provisional-hold") => provisional.is_kept = true,
                        _ => drop(provisional.take()),
                    }
                    let left_ms = deadline.map_or(0, |deadline| deadline.since_us(clock.now()) / 1000);
                    if left_ms == 0 {
                        return Ok(LockReply::Nil);
                    }
                    provisional = match self.acquire_provisional(key, left_ms).await {
                        Ok(acquired) => acquired,
                        Err(reply) => return reply,
                    };
                }
                Err(error) => {
                    failures += 1;
                    self.may_hold |= error.is_reply_lost();
                    if !should_retry(&attempts.path.shared, &error, failures, deadline) {
                        return Err(LockError::from_store(error, CommandOutcome::NotGranted));
                    }
                    self.prepare_next_attempt();
                    clock.sleep_ms(settings.retry_delay_ms(failures), deadline).await;
                }
            }
        }
    }

    /// If the keys span several cluster slots, gives the next attempt a new call ID. The failed attempt's grants may still be being undone,
    /// and a late undo would delete new grants that had the same values.
    fn prepare_next_attempt(&mut self) {
        if self.attempts.path.shared.store.group_by_slot(&self.attempts.keys).len() > 1 {
            self.undo_lost_attempt();
            self.id = self.attempts.path.shared.call_ids.next();
        }
    }

    fn undo_lost_attempt(&mut self) {
        if std::mem::take(&mut self.may_hold) {
            let (attempts, id) = (self.attempts.clone(), self.id);
            self.attempts.path.shared.tasks.spawn(Box::pin(async move { attempts.undo_unknown_grants(id).await }));
        }
    }

    /// Confirms and records the grants. Replies with the fences in the client's key order.
    async fn finish(&mut self, taken: &[AcquiredLock]) -> CallResult {
        self.may_hold = true;
        let confirmed = self.attempts.confirm_grants(taken).await;
        self.may_hold = false;
        if confirmed.is_err() || !self.requester.is_connected() {
            self.attempts.undo_new_grants(taken);
            return confirmed.map(|()| LockReply::Nil);
        }
        let Attempts { path, keys, args: AcquireAllArgs { owner, .. }, lease_ms, .. } = &*self.attempts;
        let mut fences = vec![LockReply::Nil; keys.len()];
        for ((key, index), AcquiredLock { grant, is_new, .. }) in keys.iter().zip(&self.order).zip(taken) {
            path.grants.record_grant(self.ctx, key, (owner, grant.fence), *lease_ms, path.shared.now());
            if !is_new {
                self.ctx.keepalives.update_value(key, owner, &grant.value);
                path.shared.keepalives.request_recheck(key, owner.as_bytes());
                Box::pin(enforce_max_hold(&path.shared, self.ctx, key, owner, *lease_ms, &grant.value)).await;
            }
            fences[*index] = integer(grant.fence.0);
        }
        Ok(LockReply::Array(fences))
    }

    /// Waits in the queue of `key` for a short, provisional hold on it. Returns `Ok(None)` if the owner already holds the key through
    /// another call. `Err` carries the final reply of the whole `LOCK.ACQUIREALL`.
    async fn acquire_provisional(&self, key: &LockKey, wait_ms: u64) -> Result<Option<ProvisionalHold<C>>, CallResult> {
        let (Attempts { path, args: all, .. }, ctx) = (&*self.attempts, self.ctx);
        let (owner, ttl_ms, binding) = (all.owner.clone(), Some(PROVISIONAL_LEASE_MS), ConnectionBinding::None);
        let (level, meta) = (all.level, Arc::default());
        let args = &AcquireArgs { key: key.name.clone(), owner, ttl_ms, wait_ms, level, meta, binding };
        let call = AcquireCall { path, ctx, key, args };
        let mut request = call.build_request();
        request.value_spec = ValueSpec::provisional(all.owner.clone(), lease_ms_or_zero(&request.value_spec));
        let wait = WaitContext { ctx, requester: self.requester, lease: None, stop_waiting: None };
        let (answer, now) = (wait_in_queue(path, key, request, &wait).await.map_err(Err)?, path.shared.now());
        match answer {
            None => Err(Ok(LockReply::Nil)),
            Some(AcquireResult::Granted { grant, is_new }) => Ok(is_new.then(|| {
                self.attempts.provisional_values.record(key, &grant.value);
                let (attempts, key) = (self.attempts.clone(), key.clone());
                ProvisionalHold { attempts, key, value: grant.value, since: now, is_kept: false }
            })),
            Some(refusal) => Err(call.reply(&FirstLease::new(PROVISIONAL_LEASE_MS, binding, now), refusal, now)),
        }
    }
}

/// A short hold on the key that blocked a `LOCK.ACQUIREALL`. Dropping it hands the key to the next waiter.
struct ProvisionalHold<C: Caller> {
    attempts: Rc<Attempts<C>>,
    key: LockKey,
    value: Arc<[u8]>,
    since: MonotonicTime,
    is_kept: bool,
}

impl<C: Caller> Drop for ProvisionalHold<C> {
    fn drop(&mut self) {
        if !self.is_kept {
            let Attempts { path, service, .. } = &*self.attempts;
            path.queues.undo_grant(&self.key, self.value.clone(), PROVISIONAL_LEASE_MS, service);
        }
    }
}

/// The last lock value that this call wrote provisionally to each key. Finding one does not mean that the owner already held the key.
#[derive(Default)]
struct ProvisionalValues(RefCell<Vec<(LockKey, Arc<[u8]>)>>);

impl ProvisionalValues {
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
struct Attempts<C> {
    path: Arc<LockPath>,
    service: C,
    args: AcquireAllArgs,
    /// The keys, sorted by name so that all calls acquire them in the same order.
    keys: Vec<LockKey>,
    lease_ms: u64,
    /// The call was dropped, so an attempt in flight must undo its grants.
    is_abandoned: Cell<bool>,
    provisional_values: ProvisionalValues,
}

impl<C: Caller> Attempts<C> {
    /// Sends one acquire attempt. The future must run to completion: if the call is dropped meanwhile, it undoes the grants.
    async fn send(self: Rc<Self>, caller: C, call: CallId) -> AttemptResult {
        let (owner, level, lease_ms) = (self.args.owner.as_bytes(), self.args.level.unwrap_or_default(), self.lease_ms);
        let now_ms = self.path.shared.clock.steady_unix_ms();
        let mut result = self.take_in_order(&caller, &AcquireAllAttempt { owner, call, level, lease_ms, now_ms }).await;
        match &mut result {
            Ok(AcquireAllReply::Granted(taken)) => {
                for (key, taken) in self.keys.iter().zip(taken.iter_mut()) {
                    taken.is_new = !self.was_held(key, taken);
                }
                if self.is_abandoned.get() && !injected_bug("keep-abandoned-acquire-all") {
                    self.undo_new_grants(taken);
                }
                for key in &self.keys {
                    self.path.queues.apply_event(key, Event::Extended { lease_ms }, &self.service);
                }
            }
            Err(error) if self.is_abandoned.get() && error.is_reply_lost() => self.undo_unknown_grants(call).await,
            _ => {}
        }
        result
    }

    /// Acquires all keys or none. Keys in different cluster slots cannot share a script, so they take two rounds. The first round gets
    /// short provisional holds, slot by slot in key order. The second turns those into real holds.
    async fn take_in_order(&self, caller: &C, attempt: &AcquireAllAttempt<'_>) -> AttemptResult {
        let (Shared { settings, store, .. }, keys) = (&*self.path.shared, &self.keys);
        let mut groups = store.group_by_slot(keys);
        if groups.len() < 2 {
            return self.take_group(caller, keys, attempt).await;
        }
        let mut all: Vec<Option<AcquiredLock>> = vec![None; keys.len()];
        for is_last_pass in [false, true] {
            // Slots with a lock that the owner already holds go last, because reacquiring a lock cannot be undone.
            let was_held = |at: &usize| all[*at].as_ref().is_some_and(|taken| self.was_held(&keys[*at], taken));
            groups.sort_by_cached_key(|indexes| indexes.iter().any(was_held));
            for indexes in &groups {
                let group: Vec<LockKey> = indexes.iter().map(|index| keys[*index].clone()).collect();
                let outcome = match is_last_pass {
                    false => {
                        store.acquire_provisionally(caller, &group, attempt, |key| settings.is_rule_key(key)).await
                    }
                    true => self.take_group(caller, &group, attempt).await,
                };
                let failure = match outcome {
                    Ok(AcquireAllReply::Granted(taken)) => {
                        for (index, mut taken) in indexes.iter().zip(taken) {
                            // A key won in the wait queue is undone by its `ProvisionalHold` at first. From the last round on, it is undone
                            // here.
                            taken.is_new |= is_last_pass && !self.was_held(&keys[*index], &taken);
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
    async fn take_group(&self, caller: &C, keys: &[LockKey], attempt: &AcquireAllAttempt<'_>) -> AttemptResult {
        let Shared { clock, settings, store, keepalives, .. } = &*self.path.shared;
        let renewed = keys.iter().filter(|key| keepalives.is_renewed(key, attempt.owner));
        let extensions: Vec<_> =
            renewed.map(|key| keepalives.begin_extension(key, attempt.owner, self.lease_ms, || clock.now())).collect();
        let taken = store.acquire_all(caller, keys, attempt, |key| settings.is_rule_key(key)).await;
        let outcome = LeaseOutcome::of(&taken, |taken| matches!(taken, AcquireAllReply::Granted(_)));
        extensions.into_iter().for_each(|extension| extension.finish(outcome));
        taken
    }

    /// Whether the owner held the lock before this call. Provisional holds and grants that are being undone do not count.
    fn was_held(&self, key: &LockKey, taken: &AcquiredLock) -> bool {
        let Some(before) = taken.previous_value.as_ref().filter(|_| !taken.is_new) else { return false };
        let is_provisional = self.provisional_values.contains(before)
            || LockValue::parse(before).is_some_and(|fields| fields.is_provisional());
        !is_provisional && !self.path.shared.shards.read(key, |queue| queue.is_undoing(before)).unwrap_or(false)
    }

    /// Waits until it is safe to report the grants: enough replicas have them, and the other nodes will issue only higher fences.
    async fn confirm_grants(&self, taken: &[AcquiredLock]) -> Result<(), LockError> {
        self.path.grants.announce_fence_offset().await;
        if self.path.shared.settings.replicas == ReplicaRequirement::NotRequired {
            return Ok(());
        }
        let replicated = self.keys.iter().zip(taken).map(|(key, taken)| async move {
            let replicated = self.path.grants.wait_for_replicas(key, &taken.grant.value, &self.service).await;
            replicated.map_err(|why| LockError::not_replicated(key, why, "the new grants were undone"))
        });
        join_all(replicated).await.into_iter().collect()
    }

    fn undo_grant(&self, key: &LockKey, value: &Arc<[u8]>) {
        self.path.queues.undo_grant(key, value.clone(), self.lease_ms, &self.service);
    }

    fn undo_new_grants(&self, taken: &[AcquiredLock]) {
        for (key, taken) in self.keys.iter().zip(taken).filter(|(_, taken)| taken.is_new) {
            self.undo_grant(key, &taken.grant.value);
        }
    }

    /// Cleans up after a lost reply: undoes every key whose value names `call`. Retries until the upstream responds or the lease has
    /// expired.
    async fn undo_unknown_grants(&self, call: CallId) {
        let Shared { clock, settings, store, .. } = &*self.path.shared;
        let is_ours = |value: &[u8]| store.resolve_local_call(value).is_some_and(|by| by.call == call && !by.is_repeat);
        let until = clock.now().plus_ms(self.lease_ms);
        for key in &self.keys {
            let mut failures = 0;
            while clock.now() < until {
                match store.read_holder(&self.service, key, true).await {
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
fn should_retry(shared: &Shared, error: &StoreError, failures: u32, deadline: Option<MonotonicTime>) -> bool {
    let Some(deadline) = deadline else { return should_retry_lost_reply(error, failures) };
    let is_transient = matches!(error, StoreError::Call(_)) || error.is_transient();
    is_transient && shared.now() < deadline && !shared.shards.is_closing()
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
        let values = ProvisionalValues::default();
        let [a, b] = [LockKey::new(0, b"a"), LockKey::new(0, b"b")];
        values.record(&a, &Arc::from(&b"1"[..]));
        values.record(&b, &Arc::from(&b"2"[..]));
        values.record(&a, &Arc::from(&b"3"[..]));
        assert_eq!([b"1", b"2", b"3"].map(|value| values.contains(value)), [false, true, true]);
    }
}
