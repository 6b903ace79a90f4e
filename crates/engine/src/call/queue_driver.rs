//! Does the I/O for wait queues: watches their keys, runs their timers and sends their hand-over scripts.

use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime, OwnerId};
use lockgate_core::group::is_group_marker;
use lockgate_core::locks::{Event, GrantInput, HandOverOutcome, ObservedLock};
use lockgate_store::{GroupStep, HandOverScriptReply, HeldLock, Store, StoreError};
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::{CallError, Caller};
use tokio::sync::Notify;

use super::observers::{Observer, Observers};
use super::shards::WaitQueues;
use super::shards::entry::{PendingHandOver, QueueEffects};
use super::unconfirmed_waiters::UnconfirmedWaiters;
use crate::deadlock::DeadlockDetector;
use crate::query::library_locks::read_collection_lock;
use crate::shared::NodeContext;
use crate::value::to_observed_lock;
use crate::watch::WatchedKeys;

/// Passes events to the wait queues, and starts the timers and scripts that they ask for.
pub struct QueueDriver {
    pub watched_keys: WatchedKeys,
    pub unconfirmed_waiters: UnconfirmedWaiters,
    pub observers: Observers,
    shared: Arc<NodeContext>,
    deadlocks: Arc<DeadlockDetector>,
}

impl QueueDriver {
    pub fn new(shared: Arc<NodeContext>, deadlocks: Arc<DeadlockDetector>) -> Arc<Self> {
        let (watched_keys, unconfirmed_waiters, observers) = Default::default();
        Arc::new(QueueDriver { watched_keys, unconfirmed_waiters, observers, shared, deadlocks })
    }

    /// Feeds an event to the queue of `key`, if there is one, and executes the effects.
    pub fn apply_event<C: Caller>(self: &Arc<Self>, key: &LockKey, event: Event, service: &C) {
        if let Some(effects) = self.shared.shards.dispatch_event(key, event, None, self.shared.now()) {
            self.execute_effects(effects, key, service);
        }
    }

    /// Starts watching the key, and spawns the timer and hand-over tasks, as `effects` requires.
    pub fn execute_effects<C: Caller>(self: &Arc<Self>, effects: QueueEffects, key: &LockKey, service: &C) {
        if effects.gained_first_waiter {
            self.watch_key(key, Store::has_single_master(service));
        }
        if let Some(notify) = effects.start_timer {
            let (driver, key, service) = (self.clone(), key.clone(), service.clone());
            tokio::task::spawn_local(restart_on_panic("queue timer", async move || {
                run_queue_timer(&driver, &key, &notify, &service).await;
            }));
        }
        if let Some(hand_over) = effects.hand_over {
            self.shared.tasks.spawn(Box::pin(run_hand_overs(self.clone(), key.clone(), hand_over, service.clone())));
        }
    }

    /// Passes on the holds in `step`, before the reply of its script, which was sent at `sent_at`. Returns the group's marker.
    pub fn apply_group_step(&self, key: &LockKey, step: &GroupStep, sent_at: MonotonicTime) -> ObservedLock {
        let NodeContext { store, shards, stats, .. } = &*self.shared;
        if !step.holds.is_empty() {
            let holds = step.holds.iter().map(|hold| to_observed_lock(store, hold.clone())).collect();
            shards.dispatch_without_link(key, Event::HoldsFound(holds), self.shared.now());
            stats.emit_hand_over(key, sent_at, self.shared.now());
        }
        self.deadlocks.on_holder_observed(key, Some(&step.marker.value));
        to_observed_lock(store, step.marker.clone())
    }

    /// Undoes a grant by its full value, and hands the key to the next waiter.
    pub fn undo_grant<C: Caller>(self: &Arc<Self>, key: &LockKey, value: Arc<[u8]>, lease_ms: u64, service: &C) {
        let effects =
            self.shared.shards.create_and_dispatch(key, Event::UndoGrant { value, lease_ms }, self.shared.now());
        self.execute_effects(effects, key, service);
    }

    /// Reports that the key may have changed. If it has waiters, it is read immediately.
    pub fn recheck_key(&self, key: &LockKey) {
        self.shared.shards.dispatch_without_link(key, Event::KeyChanged, self.shared.now());
    }

    /// Like [`Self::recheck_key`], but also if earlier checks made no progress.
    pub fn recheck_freed_key(&self, key: &LockKey) {
        self.shared.shards.dispatch_without_link(key, Event::PossiblyFreed, self.shared.now());
    }

    /// Starts watching `key`, which has gained its first waiter. If `sees_all_changes` is false, the queue also keeps polling the key.
    fn watch_key(&self, key: &LockKey, sees_all_changes: bool) {
        let report = |is_watched| match is_watched {
            true if !sees_all_changes => {}
            true => self.shared.shards.dispatch_without_link(key, Event::Watched, self.shared.now()),
            false => self.mark_key_unwatched(key),
        };
        self.watched_keys.add_key(key, |key| self.needs_watching(key), report);
    }

    /// Watches `key` for as long as the result is kept.
    pub fn observe(&self, key: &LockKey) -> Observer<'_> {
        let observer = self.observers.add(key);
        self.watched_keys.add_key(
            key,
            |key| self.needs_watching(key),
            |is_watched| self.observers.report(key, is_watched, false),
        );
        observer
    }

    pub fn needs_watching(&self, key: &LockKey) -> bool {
        self.shared.shards.waiter_count(key) > 0 || self.observers.has_any(key)
    }

    /// Switches the key's queue from change notifications to polling. Skips a queue that already polls, to avoid a needless read.
    pub fn mark_key_unwatched(&self, key: &LockKey) {
        self.observers.report(key, false, false);
        if self.shared.shards.read_queue(key, |queue| queue.view().is_key_watched()).unwrap_or(false) {
            self.shared.shards.dispatch_without_link(key, Event::Unwatched, self.shared.now());
        }
    }

    /// Reads a lock as the client's upstream user. If the lock is free and has waiters, triggers a hand-over.
    pub async fn read_lock<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        access: LockAccess,
    ) -> Result<Option<HeldLock>, StoreError> {
        match self.read_string_lock(caller, key, access).await {
            Err(error) => {
                read_collection_lock(&self.shared, caller, key, error, true).await.map(|lock| Some(lock.held))
            }
            read => read,
        }
    }

    /// Like [`Self::read_lock`], but returns the hold of `owner` in place of a group's marker.
    pub async fn read_hold_of<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        owner: &OwnerId,
    ) -> Result<Option<HeldLock>, StoreError> {
        match self.read_lock(caller, key, LockAccess::Read).await? {
            Some(held) if is_group_marker(&held.value) => {
                self.shared.store.read_holder(caller, &key.for_holder(owner.as_bytes()), true).await
            }
            held => Ok(held),
        }
    }

    /// Like [`Self::read_lock`], but fails for a library's hash or sorted set.
    pub async fn read_string_lock<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        access: LockAccess,
    ) -> Result<Option<HeldLock>, StoreError> {
        let is_rule_key = self.shared.settings.is_rule_key(key);
        let held = match access {
            LockAccess::Read => self.shared.store.read_holder(caller, key, is_rule_key).await?,
            LockAccess::Update => self.shared.store.read_holder_checking_acl(caller, key, is_rule_key).await?,
        };
        if held.is_none() {
            self.recheck_key(key);
        }
        Ok(held)
    }
}

/// The permission that the upstream's ACL must give a client for a read of a lock to succeed.
#[derive(Clone, Copy)]
pub enum LockAccess {
    Read,
    /// Write permission, for commands that modify the key's queue.
    Update,
}

/// Aborts a wait queue if a task panics while the queue is waiting for that task's script result.
pub struct QueuePanicGuard<'a> {
    shards: &'a WaitQueues,
    key: &'a LockKey,
    queue_id: u64,
}

impl<'a> QueuePanicGuard<'a> {
    /// Keep the guard until the queue has received the result.
    pub fn new(shards: &'a WaitQueues, key: &'a LockKey, queue_id: u64) -> Self {
        QueuePanicGuard { shards, key, queue_id }
    }
}

impl Drop for QueuePanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.shards.abort_queue_by_id(self.key, self.queue_id);
        }
    }
}

/// Runs one queue's timer until the queue stops needing it.
async fn run_queue_timer<C: Caller>(driver: &Arc<QueueDriver>, key: &LockKey, notify: &Arc<Notify>, service: &C) {
    while let Some(at) = driver.shared.shards.next_timer_deadline(key, notify) {
        #[cfg(any(test, feature = "testing"))]
        lockgate_telemetry::panic_guard::failpoint::hit("queue timer");
        match at {
            Some(at) => tokio::select! {
                biased;
                () = notify.notified() => continue,
                () = driver.shared.clock.sleep_until(at) => driver.apply_event(key, Event::Tick, service),
            },
            None => notify.notified().await,
        }
    }
}

/// Sends the hand-over script `first`, and then each further one that the queue requests in response.
async fn run_hand_overs<C: Caller>(driver: Arc<QueueDriver>, key: LockKey, first: PendingHandOver, service: C) {
    let NodeContext { clock, settings, store, shards, compatibility, stats, .. } = &*driver.shared;
    let mut next = Some(first);
    while let Some(PendingHandOver { task, grant_input }) = next {
        let _panic_guard = QueuePanicGuard::new(shards, &key, grant_input.queue_id);
        let (sent, times) = (grant_input.to_sent_script(), clock.script_context(&grant_input));
        let (is_rule_key, since) = (settings.is_rule_key(&key), clock.now());
        let outcome = match store.hand_over(&service, &key, &task, &grant_input.candidates, times, is_rule_key).await {
            Ok(HandOverScriptReply::HandedToWaiter(recipient, registered)) => {
                stats.record_hand_over(&key, &recipient, since);
                HandOverOutcome::HandedOver { recipient, registered }
            }
            Ok(HandOverScriptReply::Confirmed(grant, registered)) => {
                stats.record_confirmed_hand_over(&key, since);
                HandOverOutcome::Confirmed { grant, registered }
            }
            Ok(HandOverScriptReply::Free(registered)) => HandOverOutcome::Free { registered },
            Ok(HandOverScriptReply::Expired(registered)) => HandOverOutcome::ExpiryPassed { registered },
            Ok(HandOverScriptReply::StillHeld(held, registered)) => {
                // Tell deadlock detection about the holder here, in case the key is not being watched.
                driver.deadlocks.on_holder_observed(&key, Some(&held.value));
                HandOverOutcome::Held { observed_lock: to_observed_lock(store, held), registered }
            }
            Ok(HandOverScriptReply::Group(step)) => HandOverOutcome::Held {
                observed_lock: driver.apply_group_step(&key, &step, since),
                registered: step.registered,
            },
            Err(StoreError::Call(CallError::Unavailable(_))) => HandOverOutcome::NotSent,
            Err(StoreError::Call(CallError::Lost(_))) => HandOverOutcome::ReplyLost,
            Err(error) => {
                let is_final = matches!(&error, StoreError::NotALock(_)) || error.is_wrong_type();
                static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                if compatibility.is_compatible()
                    && let Some(times) = LOG_LIMITER.record_occurrence()
                {
                    tracing::warn!(%key, %error, is_final, times, "the upstream refused to hand a lock over");
                }
                HandOverOutcome::Failed { error: error.to_string().into(), is_final }
            }
        };
        let event = Event::HandOverReply { sent, outcome };
        let Some(mut effects) = shards.dispatch_event(&key, event, None, clock.now()) else {
            // A panic has aborted the queue meanwhile.
            return;
        };
        next = effects.hand_over.take();
        driver.execute_effects(effects, &key, &service);
    }
}

/// The script input for a key that has no waiters on this node.
pub fn empty_grant_input(at: MonotonicTime, queue_id: u64) -> GrantInput {
    GrantInput { sent_at: at, attempts_known_until: at, queue_id, ..GrantInput::default() }
}
