//! Does the I/O for wait queues: watches their keys, runs their timers and sends their hand-over scripts.

mod hand_over_rate;
mod observers;
mod peer_notices;
mod unconfirmed_waiters;
mod watched_keys;

pub use peer_notices::PeerNotices;
pub use watched_keys::WatchedKeys;

use std::rc::Rc;
use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::locks::GrantRecipient;
use lockgate_node::Node;
use lockgate_node::clock::Clock;
use lockgate_node::peers::ReleaseNotice;
use lockgate_store::ScriptContext;
use lockgate_store::{GroupStep, HandOverScriptReply, Store, StoreError};
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::router::Router;
use tokio::sync::Notify;

use crate::deadlock::DeadlockDetector;
use crate::events::{self, EventStream};
use crate::logic::queue::WaitQueue;
use crate::logic::queue::{Event, GrantInput, HandOverOutcome, ObservedLock};
use crate::value::to_observed_lock;
use crate::wait_queues::WaitQueues;
use crate::wait_queues::entry::{PendingHandOver, QueueEffects};
use observers::{Observer, Observers};
use unconfirmed_waiters::UnconfirmedWaiters;

/// Passes events to the wait queues, and starts the timers and scripts that they ask for.
pub struct QueueDriver {
    pub node: Arc<Node>,
    pub watched_keys: WatchedKeys,
    pub unconfirmed_waiters: UnconfirmedWaiters,
    pub observers: Observers,
    pub peer_notices: PeerNotices,
    pub wait_queues: Arc<WaitQueues>,
    pub deadlocks: Arc<DeadlockDetector>,
    pub stream: EventStream,
}

impl QueueDriver {
    /// Feeds an event to the queue of `key`, if there is one, and executes the effects.
    pub fn apply_event(self: &Arc<Self>, key: &LockKey, event: Event, service: &LinkCaller) {
        if let Some(effects) = self.wait_queues.dispatch_event(key, event, None, self.node.clock.now()) {
            self.execute_effects(effects, key, service);
        }
    }

    /// Starts watching the key, and spawns the timer and hand-over tasks, as `effects` requires.
    pub fn execute_effects(self: &Arc<Self>, effects: QueueEffects, key: &LockKey, service: &LinkCaller) {
        if effects.gained_first_waiter {
            self.watch_key(key, Store::has_single_master(service));
        }
        if let Some(notify) = effects.start_timer {
            let driver = self.clone();
            let key = key.clone();
            let service = service.clone();
            tokio::task::spawn_local(restart_on_panic("queue timer", async move || {
                run_queue_timer(&driver, &key, &notify, &service).await;
            }));
        }
        if let Some(hand_over) = effects.hand_over {
            self.node.tasks.spawn(Box::pin(run_hand_overs(self.clone(), key.clone(), hand_over, service.clone())));
        }
    }

    /// Passes on the holds in `step`, before the reply of its script, which was sent at `sent_at`. Returns the group's marker.
    pub fn apply_group_step(&self, key: &LockKey, step: &GroupStep, sent_at: MonotonicTime) -> ObservedLock {
        let QueueDriver { node, wait_queues, stream, .. } = self;
        let Node { store, .. } = &**node;
        if !step.holds.is_empty() {
            let holds = step.holds.iter().map(|hold| to_observed_lock(store, hold.clone())).collect();
            wait_queues.dispatch_without_link(key, Event::HoldsFound(holds), self.node.clock.now());
            stream.emit(events::Event::GroupJoined { since: sent_at }, self.node.clock.now());
        }
        // The other nodes may not have read the group yet, if it has just replaced an exclusive hold.
        if self.watched_keys.is_busy(key, self.node.clock.now()) {
            self.peer_notices.announce_turn(key, &step.marker.value);
        }
        self.deadlocks.on_holder_observed(key, Some(&step.marker.value));
        to_observed_lock(store, step.marker.clone())
    }

    /// Tells the peers of a script's `release`, and of its `recipient` if that is a waiter of theirs.
    pub fn announce_to_peers(&self, key: &LockKey, release: Option<ReleaseNotice>, recipient: Option<&GrantRecipient>) {
        let claim = match recipient {
            Some(GrantRecipient::Claimed { call: None, value }) => Some(&**value),
            _ => None,
        };
        if release.is_some() || claim.is_some() {
            self.peer_notices.announce(key, release, claim, self.watched_keys.is_busy(key, self.node.clock.now()));
        }
    }

    /// With `must_relay`, this node has to pass the releases on.
    pub fn on_peer_releases(
        self: &Arc<Self>,
        key: &LockKey,
        releases: Vec<ReleaseNotice>,
        must_relay: bool,
        router: &Rc<Router>,
    ) {
        let service = router.service_caller(key.db);
        for ReleaseNotice { owner, at_us } in &releases {
            let has_owner = |queue: &WaitQueue| queue.has_owner(owner);
            let event = Event::ReleasedElsewhere { owner: owner.clone(), at_us: *at_us };
            if let Some(effects) = self.wait_queues.dispatch_event_if(key, has_owner, event, self.node.clock.now()) {
                self.execute_effects(effects, key, &service);
            }
        }
        if must_relay {
            self.peer_notices.keep(key, releases);
        }
    }

    pub fn on_peer_claim(self: &Arc<Self>, key: &LockKey, value: &[u8], router: &Rc<Router>) {
        if let Some(grantee) = self.node.store.local_call_in_lock_value(value).filter(|grantee| grantee.is_lock_claim) {
            self.apply_event(
                key,
                Event::ClaimAnnounced { call: grantee.call, value: value.into() },
                &router.service_caller(key.db),
            );
        }
    }

    /// Undoes a grant by its full value, and hands the key to the next waiter.
    pub fn undo_grant(self: &Arc<Self>, key: &LockKey, value: Arc<[u8]>, lease_ms: u64, service: &LinkCaller) {
        let effects =
            self.wait_queues.create_and_dispatch(key, Event::UndoGrant { value, lease_ms }, self.node.clock.now());
        self.execute_effects(effects, key, service);
    }

    /// Reports that the key may have changed. If it has waiters, it is read immediately.
    pub fn recheck_key(&self, key: &LockKey) {
        self.wait_queues.dispatch_without_link(key, Event::KeyChanged, self.node.clock.now());
    }

    /// Like [`Self::recheck_key`], but also if earlier checks made no progress.
    pub fn recheck_freed_key(&self, key: &LockKey) {
        self.wait_queues.dispatch_without_link(key, Event::PossiblyFreed, self.node.clock.now());
    }

    /// Reports that a client's own command has freed `key`. That starts the hand-over one round trip before the watch link could.
    pub fn on_key_deleted(&self, key: &LockKey) {
        if self.wait_queues.total_waiters() > 0 && self.wait_queues.waiter_count(key) > 0 {
            self.recheck_freed_key(key);
        }
        self.node.store.change_hints().inspect(|hints| hints.add(&key.name));
    }

    /// Starts watching `key`, which has gained its first waiter. If `sees_all_changes` is false, the queue also keeps polling the key.
    fn watch_key(&self, key: &LockKey, sees_all_changes: bool) {
        let report = |is_watched| match is_watched {
            true if !sees_all_changes => {}
            true => self.wait_queues.dispatch_without_link(key, Event::Watched, self.node.clock.now()),
            false => self.mark_key_unwatched(key),
        };
        self.watched_keys.add_key(key, |key| self.needs_watching(key), report);
    }

    /// Watches `key` for as long as the result is kept.
    pub fn observe(&self, key: &LockKey) -> Observer<'_> {
        let observer = self.observers.add(key);
        self.watched_keys.end_pause(key);
        self.watched_keys.add_key(
            key,
            |key| self.needs_watching(key),
            |is_watched| self.observers.report(key, is_watched, false),
        );
        observer
    }

    pub fn needs_watching(&self, key: &LockKey) -> bool {
        self.wait_queues.waiter_count(key) > 0 || self.observers.has_any(key)
    }

    /// Switches the key's queue from change notifications to polling. Skips a queue that already polls, to avoid a needless read.
    pub fn mark_key_unwatched(&self, key: &LockKey) {
        self.observers.report(key, false, false);
        if self.wait_queues.read_queue(key, |queue| queue.is_key_watched()).unwrap_or(false) {
            self.wait_queues.dispatch_without_link(key, Event::Unwatched, self.node.clock.now());
        }
    }
}

/// Aborts a wait queue if a task panics while the queue is waiting for that task's script result.
pub struct QueuePanicGuard<'a> {
    wait_queues: &'a WaitQueues,
    key: &'a LockKey,
    queue_id: u64,
}

impl<'a> QueuePanicGuard<'a> {
    /// Keep the guard until the queue has received the result.
    pub fn new(wait_queues: &'a WaitQueues, key: &'a LockKey, queue_id: u64) -> Self {
        QueuePanicGuard { wait_queues, key, queue_id }
    }
}

impl Drop for QueuePanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.wait_queues.abort_queue_by_id(self.key, self.queue_id);
        }
    }
}

/// Runs one queue's timer until the queue stops needing it.
async fn run_queue_timer(driver: &Arc<QueueDriver>, key: &LockKey, notify: &Arc<Notify>, service: &LinkCaller) {
    while let Some(at) = driver.wait_queues.next_timer_deadline(key, notify) {
        #[cfg(any(test, feature = "testing"))]
        lockgate_telemetry::panic_guard::failpoint::hit("queue timer");
        match at {
            Some(at) => tokio::select! {
                biased;
                () = notify.notified() => continue,
                () = driver.node.clock.sleep_until(at) => driver.apply_event(key, Event::Tick, service),
            },
            None => notify.notified().await,
        }
    }
}

/// Converts the monotonic times of `grant_input` to the Unix times that the lock scripts expect.
#[inline]
pub fn script_context(clock: &Clock, grant_input: &GrantInput) -> ScriptContext {
    ScriptContext {
        sent_at_us: clock.unix_us_at(grant_input.sent_at),
        attempts_known_until_us: clock.unix_us_at(grant_input.attempts_known_until),
        stale_waiter: grant_input.stale_waiter,
        current_hold_fence: None,
        min_trusted_fence: 0,
        longest_wait_ms: grant_input.last_deadline.micros_since(grant_input.sent_at) / 1000,
    }
}

/// Sends the hand-over script `first`, and then each further one that the queue requests in response.
async fn run_hand_overs(driver: Arc<QueueDriver>, key: LockKey, first: PendingHandOver, service: LinkCaller) {
    let QueueDriver { node, wait_queues, stream, .. } = &*driver;
    let Node { clock, settings, store, compatibility, .. } = &**node;
    let mut next = Some(first);
    while let Some(PendingHandOver { task, grant_input }) = next {
        let _panic_guard = QueuePanicGuard::new(wait_queues, &key, grant_input.queue_id);
        let sent = grant_input.to_sent_script();
        let times = script_context(clock, &grant_input);
        let is_rule_key = settings.is_rule_key(&key);
        let since = clock.now();
        let outcome = match store.hand_over(&service, &key, &task, &grant_input.candidates, times, is_rule_key).await {
            Ok(HandOverScriptReply::HandedToWaiter(recipient, registered)) => {
                stream.emit(events::Event::HandedOver { key: &key, recipient: &recipient, since }, clock.now());
                driver.announce_to_peers(&key, None, Some(&recipient));
                HandOverOutcome::HandedOver { recipient, registered }
            }
            Ok(HandOverScriptReply::Confirmed(grant, registered)) => {
                stream.emit(events::Event::ReservationConfirmed { key: &key, since }, clock.now());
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
        let Some(mut effects) = wait_queues.dispatch_event(&key, event, None, clock.now()) else {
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
