//! Executes a wait queue's background work: its timer and its hand-overs.

use std::sync::Arc;

use tokio::sync::Notify;

use super::shards::{Effects, HandOver};
use super::{LockService, to_observation};
use lockgate_core::domain::LockKey;
use lockgate_core::locks::{Event, HandOverOutcome};
use lockgate_store::{HandOverScriptReply, StoreError};
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::{CallError, Caller};

impl LockService {
    /// Feeds an event to the queue of `key`, if there is one, and executes the effects.
    pub(super) fn apply_event<C: Caller>(self: &Arc<Self>, key: &LockKey, event: Event, service: &C) {
        if let Some(effects) = self.shards.feed(key, event, None, self.now()) {
            self.execute_effects(effects, key, service);
        }
    }

    /// Starts watching the key, and spawns the timer and hand-over tasks, as `effects` requires.
    pub(super) fn execute_effects<C: Caller>(self: &Arc<Self>, effects: Effects, key: &LockKey, service: &C) {
        if effects.has_first_waiter {
            self.watch_key(key);
        }
        if let Some(notify) = effects.start_timer {
            let (coordinator, key, service) = (self.clone(), key.clone(), service.clone());
            tokio::task::spawn_local(restart_on_panic("queue timer", async move || {
                run_queue_timer(&coordinator, &key, &notify, &service).await;
            }));
        }
        if let Some(hand_over) = effects.hand_over {
            let task_guard = self.background_tasks.begin();
            let work = run_hand_overs(self.clone(), key.clone(), hand_over, service.clone());
            tokio::task::spawn_local(async move {
                let _task_guard = task_guard;
                work.await;
            });
        }
    }
}

/// Aborts a queue if the work whose result it awaits panics.
pub(super) struct PanicGuard<'a> {
    coordinator: &'a LockService,
    key: &'a LockKey,
    queue_id: u64,
}

impl<'a> PanicGuard<'a> {
    /// Keep the guard until the queue has received the result.
    pub(super) fn new(coordinator: &'a LockService, key: &'a LockKey, queue_id: u64) -> Self {
        PanicGuard { coordinator, key, queue_id }
    }
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.coordinator.shards.abort_queue_by_id(self.key, self.queue_id);
        }
    }
}

/// Runs one queue's timer until the queue stops needing it.
async fn run_queue_timer<C: Caller>(coordinator: &Arc<LockService>, key: &LockKey, notify: &Arc<Notify>, service: &C) {
    while let Some(at) = coordinator.shards.timer_at(key, notify) {
        #[cfg(feature = "testing")]
        lockgate_telemetry::panic_guard::failpoint::hit("queue timer");
        match at {
            Some(at) => tokio::select! {
                biased;
                () = notify.notified() => continue,
                () = coordinator.sleep_until(at) => coordinator.apply_event(key, Event::Tick, service),
            },
            None => notify.notified().await,
        }
    }
}

/// Runs the hand-over `first` and any that follow from it.
async fn run_hand_overs<C: Caller>(coordinator: Arc<LockService>, key: LockKey, first: HandOver, service: C) {
    let mut next = Some(first);
    while let Some(HandOver { task, grant_step }) = next {
        let store = &coordinator.store;
        let _panic_guard = PanicGuard::new(&coordinator, &key, grant_step.queue_id);
        let (sent, times, offers) =
            (grant_step.sent_script(), coordinator.script_times(&grant_step), grant_step.offers);
        let is_rule_key = coordinator.settings.lock_keys.matches(&key.name);
        let since = coordinator.now();
        let handed = store.hand_over(&service, &key, &task, &offers, times, is_rule_key).await;
        match &handed {
            Ok(HandOverScriptReply::HandedToWaiter(handed, _)) => coordinator.record_hand_over(&key, handed, since),
            Ok(HandOverScriptReply::Confirmed(..)) => coordinator.record_claim_confirmed(&key, since),
            // The watch link, if available, also reports this holder.
            Ok(HandOverScriptReply::StillHeld(held, _)) => coordinator.on_holder_observed(&key, Some(&held.value)),
            _ => {}
        }
        let outcome = match handed {
            Ok(HandOverScriptReply::HandedToWaiter(handed, registered)) => {
                HandOverOutcome::HandedOver { recipient: handed, registered }
            }
            Ok(HandOverScriptReply::Confirmed(grant, registered)) => HandOverOutcome::Confirmed { grant, registered },
            Ok(HandOverScriptReply::Free(registered)) => HandOverOutcome::Free { registered },
            Ok(HandOverScriptReply::Expired(registered)) => HandOverOutcome::ExpiryPassed { registered },
            Ok(HandOverScriptReply::StillHeld(held, registered)) => {
                HandOverOutcome::Held { observed_lock: to_observation(store, held), registered }
            }
            Err(StoreError::Call(CallError::Unavailable(_))) => HandOverOutcome::NotSent,
            Err(StoreError::Call(CallError::Lost(_))) => HandOverOutcome::ReplyLost,
            Err(error) => {
                let is_final = matches!(&error, StoreError::NotALock(_)) || error.is_wrong_type();
                static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                if coordinator.compatibility.is_compatible()
                    && let Some(times) = LOG_LIMITER.record()
                {
                    tracing::warn!(%key, %error, is_final, times, "the upstream refused to hand a lock over");
                }
                HandOverOutcome::Failed { error: error.to_string().into(), is_final }
            }
        };
        let event = Event::HandOverReply { sent, outcome };
        let Some(mut effects) = coordinator.shards.feed(&key, event, None, coordinator.now()) else {
            // A panic has aborted the queue meanwhile.
            return;
        };
        next = effects.hand_over.take();
        coordinator.execute_effects(effects, &key, &service);
    }
}
