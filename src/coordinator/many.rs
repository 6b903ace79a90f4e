//! `LOCK.ACQUIREALL` and `LOCK.RELEASEALL`. One script takes all keys or none. A waiting call holds nothing, except a *provisional hold* on
//! the key that blocked it, until its next attempt. If that attempt finds a provisional hold that is still being undone, it overwrites the
//! value and so keeps the key.
//!
//! Two calls could block each other with provisional holds forever, so keys are ordered by name. A call that is blocked at a lower key than
//! its own provisional hold yields and queues there. One that is blocked at a higher key keeps its hold and retries.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use super::detached::Detached;
use super::keepalive::{FirstLease, LeaseOutcome};
use super::{Asker, Coordinator, LockReply, integer};
use crate::commands::lock_args::{AcquireAllArgs, AcquireArgs, Bond};
use crate::domain::{CallId, Level, LockKey, Moment, OwnerId, Replicas};
use crate::locks::{Answer, Event};
use crate::protocol::unavailable::{self, Upshot};
use crate::store::value::Fields;
use crate::store::{AllAcquired, AllAsked, BRIDGE, StoreError, Taken};
use crate::testing::injected_bug;
use crate::upstream::call::{CallError, Caller};

/// The lease of a provisional hold, in ms.
const IN_THE_WAY_MS: u64 = 2000;
/// How long a call keeps its provisional hold while waiting for other calls to yield, in ms.
const GIVE_WAY_MS: u64 = 1000;
/// The longest pause between attempts during such a conflict, in ms.
const GIVE_WAY_PAUSE_MAX_MS: u64 = 16;
/// Most attempts, including the first, of a non-waiting call whose replies are lost.
const LOST_TRIES_MAX: u32 = 2;

/// The parameters shared by all attempts of one call.
#[derive(Clone)]
struct Wanted {
    keys: Arc<[LockKey]>,
    owner: OwnerId,
    call: CallId,
    level: Level,
    lease_ms: u64,
}

/// Mutable state shared between a call and its attempts.
#[derive(Default)]
struct SharedByTries {
    /// The call was dropped, so an attempt in flight must undo its grants.
    has_left: Cell<bool>,
    /// The latest provisional value of each key. These do not count as holds from before the call.
    bridges: RefCell<Vec<(LockKey, Arc<[u8]>)>>,
}

impl SharedByTries {
    fn note_bridge(&self, key: LockKey, value: Arc<[u8]>) {
        let mut bridges = self.bridges.borrow_mut();
        bridges.retain(|(bridged, _)| *bridged != key);
        bridges.push((key, value));
    }

    fn was_bridge(&self, value: &[u8]) -> bool {
        self.bridges.borrow().iter().any(|(_, bridge)| **bridge == *value)
    }
}

/// A running ACQUIREALL. Dropping it undoes any grants whose reply was lost.
struct AllCall<C: Caller> {
    coordinator: Arc<Coordinator>,
    service: C,
    wanted: Wanted,
    shared: Rc<SharedByTries>,
    /// An attempt's reply was lost, so the call may hold all keys.
    may_hold: bool,
}

impl<C: Caller> Drop for AllCall<C> {
    fn drop(&mut self) {
        self.shared.has_left.set(true);
        self.undo_lost_try();
    }
}

impl<C: Caller> AllCall<C> {
    /// Called after a failed attempt. Across several slots, its grants may still be being undone by value. The next attempt gets a new call
    /// ID, so that it cannot write the same values and lose them to a late undo.
    fn prepare_next_try(&mut self) {
        if self.coordinator.store.groups(&self.wanted.keys).len() > 1 {
            self.undo_lost_try();
            self.wanted.call = self.coordinator.next_call();
        }
    }

    fn undo_lost_try(&mut self) {
        if std::mem::take(&mut self.may_hold) {
            let (coordinator, service, wanted) = (self.coordinator.clone(), self.service.clone(), self.wanted.clone());
            let errand = coordinator.errands.begin();
            tokio::task::spawn_local(async move {
                let _errand = errand;
                coordinator.clear_up(&service, &wanted).await;
            });
        }
    }
}

/// A short grant of the key that blocked the call. Dropping it hands the key to the next waiter.
struct Bridge<C: Caller> {
    coordinator: Arc<Coordinator>,
    service: C,
    key: LockKey,
    value: Arc<[u8]>,
    since: Moment,
    is_kept: bool,
}

impl<C: Caller> Drop for Bridge<C> {
    fn drop(&mut self) {
        if !self.is_kept {
            self.coordinator.give_back(&self.key, self.value.clone(), IN_THE_WAY_MS, &self.service);
        }
    }
}

/// The outcome of one attempt.
enum AllTried {
    All(Vec<Taken>),
    InTheWay { place: usize, is_bridge: bool },
    Failed(StoreError),
}

impl Coordinator {
    /// `LOCK.ACQUIREALL`
    pub(super) async fn acquire_all<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        keys: Vec<LockKey>,
        args: AcquireAllArgs,
        is_there: impl Fn() -> bool,
    ) -> LockReply {
        // All keys get the same lease: the shortest that their rules allow.
        let leases = keys.iter().map(|key| self.settings.lease_ms_at(key, &asker.user, args.ttl_ms));
        let lease_ms = leases.min().unwrap_or_else(|| self.settings.lease_ms(args.ttl_ms));
        let by = asker.by();
        let asking = self.asks(&keys, args.owner.as_bytes(), &by, args.wait_ms);
        let reply = match self.asks_for(asker, &keys).await {
            Ok(_counted) => self.take_all(asker, &keys, &args, lease_ms, is_there).await,
            Err(line) => LockReply::Error(line),
        };
        asking.ends(&reply, lease_ms);
        reply
    }

    async fn take_all<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        keys: &[LockKey],
        args: &AcquireAllArgs,
        lease_ms: u64,
        is_there: impl Fn() -> bool,
    ) -> LockReply {
        let wait_ms = args.wait_ms.min(self.settings.max_wait_ms.get());
        let deadline = (wait_ms > 0).then(|| self.now().plus_ms(wait_ms));
        let (owner, call, level) = (args.owner.clone(), self.next_call(), args.level.unwrap_or_default());
        // Sort by name, so that all calls take keys in the same order.
        let mut order: Vec<usize> = (0..keys.len()).collect();
        order.sort_by(|a, b| keys[*a].name.cmp(&keys[*b].name));
        let sorted: Arc<[LockKey]> = order.iter().map(|place| keys[*place].clone()).collect();
        let wanted = Wanted { keys: sorted.clone(), owner, call, level, lease_ms };
        let (coordinator, service) = (self.clone(), asker.service.clone());
        let mut all = AllCall { coordinator, service, wanted, shared: Rc::default(), may_hold: false };
        let mut bridge: Option<Bridge<C>> = None;
        let (mut failures, mut pauses) = (0, 0);
        loop {
            let work = self.clone().try_all(asker, all.wanted.clone(), all.shared.clone());
            match Detached::new(&self.errands, work).await {
                AllTried::All(taken) => {
                    // The script has replaced the provisional value, so there is nothing to undo.
                    if let Some(bridge) = &mut bridge {
                        bridge.is_kept = true;
                    }
                    return self.has_all(asker, &mut all, &taken, &order, is_there).await;
                }
                AllTried::InTheWay { place, is_bridge } => {
                    all.may_hold = false;
                    all.prepare_next_try();
                    failures = 0;
                    let key = &sorted[place];
                    if let Some(bridge) = &bridge
                        && is_bridge
                        && bridge.key < *key
                        && self.now() < bridge.since.plus_ms(GIVE_WAY_MS)
                        && deadline.is_some_and(|deadline| self.now() < deadline)
                    {
                        pauses += 1;
                        let pause_ms = (1 << pauses.min(8)).min(GIVE_WAY_PAUSE_MAX_MS);
                        self.sleep_until(self.now().plus_ms(pause_ms)).await;
                        continue;
                    }
                    pauses = 0;
                    // Release the provisional hold before waiting, so that it does not block its own queue.
                    match &mut bridge {
                        Some(bridge) if injected_bug("keep-provisional-hold") => bridge.is_kept = true,
                        _ => drop(bridge.take()),
                    }
                    let Some(left_ms) = deadline.map(|deadline| deadline.since_us(self.now()) / 1000) else {
                        return LockReply::Nil;
                    };
                    match self.cross(asker, key, args, left_ms, &is_there).await {
                        Ok(crossed) => {
                            if let Some(bridge) = &crossed {
                                all.shared.note_bridge(bridge.key.clone(), bridge.value.clone());
                            }
                            bridge = crossed;
                        }
                        Err(reply) => return reply,
                    }
                }
                AllTried::Failed(error) => {
                    failures += 1;
                    all.may_hold |= matches!(error, StoreError::Call(CallError::Lost(_)));
                    if !self.tries_all_again(&error, failures, deadline) {
                        return not_granted(error);
                    }
                    all.prepare_next_try();
                    self.pause(failures, deadline).await;
                }
            }
        }
    }

    /// Confirms and records the grants. Replies with the fences in the client's key order, which `order` gives.
    async fn has_all<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        all: &mut AllCall<C>,
        taken: &[Taken],
        order: &[usize],
        is_there: impl Fn() -> bool,
    ) -> LockReply {
        all.may_hold = true;
        let confirmed = self.all_replicated(&all.wanted, taken, &asker.service).await;
        all.may_hold = false;
        if let Err(line) = confirmed {
            self.give_all_back(&all.wanted, taken, &asker.service);
            return LockReply::Error(line);
        }
        if !is_there() {
            self.give_all_back(&all.wanted, taken, &asker.service);
            return LockReply::Nil;
        }
        let Wanted { keys, owner, lease_ms, .. } = &all.wanted;
        let mut fences = vec![LockReply::Nil; keys.len()];
        for ((key, place), taken) in keys.iter().zip(order).zip(taken) {
            self.record_grant(asker, key, (owner, taken.grant.fence), *lease_ms, self.now());
            if !taken.is_new {
                asker.keepalives.renamed(key, owner, &taken.grant.value);
                self.keepalives.is_to_be_looked_at(key, owner.as_bytes());
                Box::pin(self.ends_in_time(asker, key, owner, *lease_ms, &taken.grant.value)).await;
            }
            fences[*place] = integer(taken.grant.fence.0);
        }
        LockReply::Array(fences)
    }

    /// Whether to retry after `failures` consecutive failures, of which `error` is the last.
    fn tries_all_again(&self, error: &StoreError, failures: u32, deadline: Option<Moment>) -> bool {
        match deadline {
            Some(deadline) => {
                let passes = matches!(error, StoreError::Call(_)) || error.passes();
                passes && self.now() < deadline && !self.shards.is_closing()
            }
            None => has_to_know(error, failures),
        }
    }

    /// Queues for a provisional hold on the blocking key. Returns `Ok(None)` if the owner already holds it through another call. The error
    /// is the call's final reply.
    async fn cross<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: &LockKey,
        args: &AcquireAllArgs,
        left_ms: u64,
        is_there: &impl Fn() -> bool,
    ) -> Result<Option<Bridge<C>>, LockReply> {
        if left_ms == 0 {
            return Err(LockReply::Nil);
        }
        let for_one = AcquireArgs {
            key: key.name.clone(),
            owner: args.owner.clone(),
            ttl_ms: Some(IN_THE_WAY_MS),
            wait_ms: left_ms,
            level: args.level,
            meta: BRIDGE.into(),
            bond: Bond::None,
        };
        let asked = self.asked_for(&for_one, key, &asker.user);
        let lease = FirstLease::new(IN_THE_WAY_MS, Bond::None, self.now());
        match self.wait_for(asker, key, asked, None, None, is_there).await {
            None => Err(LockReply::Nil),
            Some(Answer::Granted { grant, is_new }) => Ok(is_new.then(|| Bridge {
                coordinator: self.clone(),
                service: asker.service.clone(),
                key: key.clone(),
                value: grant.value,
                since: self.now(),
                is_kept: false,
            })),
            Some(answer) => Err(self.acquire_reply(asker, key, &for_one, &lease, answer)),
        }
    }

    /// Sends one attempt. The future must run to completion even if the call is dropped, and then undoes its grants.
    fn try_all<C: Caller>(
        self: Arc<Self>,
        asker: &Asker<C>,
        wanted: Wanted,
        shared: Rc<SharedByTries>,
    ) -> impl Future<Output = AllTried> + 'static {
        let (caller, service) = (asker.caller.clone(), asker.service.clone());
        async move {
            let Wanted { keys, owner, call, level, lease_ms } = &wanted;
            let (owner, now_ms) = (owner.as_bytes(), self.unix_us_at(self.now()) / 1000);
            let asked = AllAsked { owner, call: *call, level: *level, lease_ms: *lease_ms, now_ms };
            match self.take_in_order(&caller, &service, keys, &asked, &shared).await {
                Ok(AllAcquired::Granted(mut taken)) => {
                    for (key, taken) in keys.iter().zip(&mut taken) {
                        taken.is_new = !self.was_held(key, taken, &shared);
                    }
                    if shared.has_left.get() && !injected_bug("keep-abandoned-acquire-all") {
                        self.give_all_back(&wanted, &taken, &service);
                    }
                    for key in keys.iter() {
                        self.fed(key, Event::Extended { lease_ms: *lease_ms }, &service);
                    }
                    AllTried::All(taken)
                }
                Ok(AllAcquired::InTheWay { place, is_bridge }) => AllTried::InTheWay { place, is_bridge },
                Err(error) => {
                    if shared.has_left.get() && matches!(error, StoreError::Call(CallError::Lost(_))) {
                        self.clear_up(&service, &wanted).await;
                    }
                    AllTried::Failed(error)
                }
            }
        }
    }

    /// Takes all keys or none. Keys in several cluster slots cannot share a script, so a first pass takes them slot by slot in the global
    /// order, as provisional holds. A second pass turns those into real holds.
    async fn take_in_order<C: Caller>(
        self: &Arc<Self>,
        caller: &C,
        service: &C,
        keys: &[LockKey],
        asked: &AllAsked<'_>,
        shared: &SharedByTries,
    ) -> Result<AllAcquired, StoreError> {
        let is_rule_key = |key: &LockKey| self.settings.lock_keys.matches(&key.name);
        let mut groups = self.store.groups(keys);
        if groups.len() < 2 {
            return self.take_group(caller, keys, asked).await;
        }
        let mut all: Vec<Option<Taken>> = vec![None; keys.len()];
        for is_last_pass in [false, true] {
            // A change to a lock that the owner already holds cannot be undone, so those slots come last.
            let was_held =
                |place: &usize| all[*place].as_ref().is_some_and(|taken| self.was_held(&keys[*place], taken, shared));
            groups.sort_by_cached_key(|places| places.iter().any(was_held));
            for places in &groups {
                let group: Vec<LockKey> = places.iter().map(|place| keys[*place].clone()).collect();
                let outcome = match is_last_pass {
                    false => self.store.take_for_now(caller, &group, asked, is_rule_key).await,
                    true => self.take_group(caller, &group, asked).await,
                };
                let why = match outcome {
                    Ok(AllAcquired::Granted(taken)) => {
                        for (place, mut taken) in places.iter().zip(taken) {
                            // The first pass leaves a queued grant to its `ProvisionalHold`; the last pass takes it over.
                            taken.is_new |= is_last_pass && !self.was_held(&keys[*place], &taken, shared);
                            all[*place] = Some(taken);
                        }
                        continue;
                    }
                    Ok(AllAcquired::InTheWay { place, is_bridge }) => {
                        Ok(AllAcquired::InTheWay { place: places.get(place).copied().unwrap_or(0), is_bridge })
                    }
                    Err(error) => Err(error),
                };
                for (key, taken) in keys.iter().zip(&all) {
                    if let Some(taken) = taken.as_ref().filter(|taken| taken.is_new) {
                        shared.note_bridge(key.clone(), taken.grant.value.clone());
                        self.give_back(key, taken.grant.value.clone(), asked.lease_ms, service);
                    }
                }
                return why;
            }
        }
        Ok(AllAcquired::Granted(all.into_iter().flatten().collect()))
    }

    /// Takes the keys of one slot. Those that the owner holds get a new lease, which moves the deadline of a renewed lock.
    async fn take_group<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        asked: &AllAsked<'_>,
    ) -> Result<AllAcquired, StoreError> {
        let renewed = keys.iter().filter(|key| self.keepalives.is_renewed(key, asked.owner));
        let tickets: Vec<_> = renewed
            .map(|key| self.keepalives.begin_extension(key, asked.owner, asked.lease_ms, || self.now()))
            .collect();
        let taken = self.store.acquire_all(caller, keys, asked, |key| self.settings.lock_keys.matches(&key.name)).await;
        let outcome = LeaseOutcome::of(&taken, |taken| matches!(taken, AllAcquired::Granted(_)));
        tickets.into_iter().for_each(|ticket| ticket.finish(outcome));
        taken
    }

    /// Whether the owner held the lock before this call. Provisional holds and grants that are being undone do not count.
    fn was_held(&self, key: &LockKey, taken: &Taken, shared: &SharedByTries) -> bool {
        let Some(before) = taken.before.as_ref().filter(|_| !taken.is_new) else { return false };
        let is_bridge = shared.was_bridge(before) || Fields::read(before).is_some_and(|fields| fields.meta == BRIDGE);
        !is_bridge && !self.shards.read(key, |line| line.is_giving_back(before)).unwrap_or(false)
    }

    /// Like [`Self::confirm_grant`], for all grants of one attempt.
    async fn all_replicated<C: Caller>(&self, wanted: &Wanted, taken: &[Taken], service: &C) -> Result<(), String> {
        self.others_know_fences().await;
        if self.settings.replicas == Replicas::NotAsked {
            return Ok(());
        }
        let grants = wanted.keys.iter().zip(taken);
        let replicated = grants.map(|(key, taken)| async move {
            let why = self.replicas_have(key, &taken.grant.value, service).await;
            why.map_err(|why| {
                format!("NOREPLICAS '{key}' is not granted: {why}; the new grants were undone, check INFO replication and wait_replicas")
            })
        });
        join_all(replicated).await.into_iter().collect()
    }

    fn give_all_back<C: Caller>(self: &Arc<Self>, wanted: &Wanted, taken: &[Taken], service: &C) {
        for (key, taken) in wanted.keys.iter().zip(taken).filter(|(_, taken)| taken.is_new) {
            self.give_back(key, taken.grant.value.clone(), wanted.lease_ms, service);
        }
    }

    /// Undoes a grant by its full value, and hands the key to the next waiter.
    fn give_back<C: Caller>(self: &Arc<Self>, key: &LockKey, value: Arc<[u8]>, lease_ms: u64, service: &C) {
        let fed = self.shards.feed_always(key, Event::GivesBack { value, lease_ms }, self.now());
        self.carry_out(fed, key, service);
    }

    /// Cleans up after a lost reply: undoes every key whose value names the call. Retries until the upstream responds or the lease has
    /// expired.
    async fn clear_up<C: Caller>(self: &Arc<Self>, service: &C, wanted: &Wanted) {
        let until = self.now().plus_ms(wanted.lease_ms);
        for key in wanted.keys.iter() {
            let mut failures = 0;
            while self.now() < until {
                match self.store.look(service, key, true).await {
                    Ok(held) => {
                        let named = held.as_ref().and_then(|held| self.store.names_call(&held.value));
                        if let (Some(held), Some(named)) = (held, named)
                            && named.call == wanted.call
                            && !named.is_repeat
                        {
                            self.give_back(key, held.value, wanted.lease_ms, service);
                        }
                        break;
                    }
                    Err(StoreError::Call(_)) => {
                        failures += 1;
                        self.pause(failures, Some(until)).await;
                    }
                    // The key holds data instead of a lock.
                    Err(_) => break,
                }
            }
        }
    }

    /// Sleeps with exponential backoff, but not beyond `deadline`.
    pub(super) async fn pause(&self, failures: u32, deadline: Option<Moment>) {
        let doubled = self.settings.retry_base_ms.saturating_mul(1 << failures.saturating_sub(1).min(20));
        let at = self.now().plus_ms(doubled.clamp(1, self.settings.retry_max_ms.max(1)));
        self.sleep_until(deadline.map_or(at, |deadline| deadline.min(at))).await;
    }

    /// `LOCK.RELEASEALL`: returns the number of locks released, or the first error. An error does not stop the other releases.
    pub(super) async fn release_all<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        keys: Vec<LockKey>,
        owner: OwnerId,
    ) -> LockReply {
        let count = if injected_bug("release-all-skips-keys") { 2 } else { keys.len() };
        let releases = keys.into_iter().take(count).map(|key| self.release(asker, key, owner.clone(), None));
        let replies = join_all(releases).await;
        let error = replies.iter().find(|reply| matches!(reply, LockReply::Error(_)));
        let released = replies.iter().filter(|reply| **reply == LockReply::Integer(1)).count();
        error.cloned().unwrap_or_else(|| integer(released as u64))
    }
}

/// Runs the futures concurrently and returns their outputs in order.
pub(super) async fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut running: Vec<RunningFuture<F>> =
        futures.into_iter().map(|future| RunningFuture::On(Box::pin(future))).collect();
    std::future::poll_fn(|cx| {
        let mut is_done = true;
        for future in &mut running {
            if let RunningFuture::On(polled) = future {
                match polled.as_mut().poll(cx) {
                    Poll::Ready(outcome) => *future = RunningFuture::Done(outcome),
                    Poll::Pending => is_done = false,
                }
            }
        }
        if is_done { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    let outcome = |future| match future {
        RunningFuture::On(_) => None,
        RunningFuture::Done(outcome) => Some(outcome),
    };
    running.into_iter().filter_map(outcome).collect()
}

/// The state of one future in [`join_all`].
enum RunningFuture<F: Future> {
    On(Pin<Box<F>>),
    Done(F::Output),
}

fn not_granted(error: StoreError) -> LockReply {
    LockReply::Error(match error {
        StoreError::Call(error) => unavailable::because(error, Upshot::NotGranted),
        other => other.to_string(),
    })
}

/// A non-waiting call retries only to learn the outcome of an attempt whose reply was lost.
fn has_to_know(error: &StoreError, failures: u32) -> bool {
    matches!(error, StoreError::Call(CallError::Lost(_))) && failures < LOST_TRIES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_does_not_wait_asks_again_for_a_lost_reply_only() {
        let (lost, away) = (CallError::Lost("".into()), CallError::Unavailable("".into()));
        assert!(has_to_know(&StoreError::Call(lost.clone()), LOST_TRIES_MAX - 1));
        assert!(!has_to_know(&StoreError::Call(lost), LOST_TRIES_MAX));
        assert!(!has_to_know(&StoreError::Call(away), 0));
    }

    #[test]
    fn the_last_bridge_at_each_key_is_known() {
        let shared = SharedByTries::default();
        let [a, b] = [LockKey::new(0, b"a"), LockKey::new(0, b"b")];
        shared.note_bridge(a.clone(), b"1"[..].into());
        shared.note_bridge(b.clone(), b"2"[..].into());
        shared.note_bridge(a.clone(), b"3"[..].into());
        assert_eq!([b"1", b"2", b"3"].map(|value| shared.was_bridge(value)), [false, true, true]);
    }
}
