//! Keeps the priority that `LOCK.PROMOTE` has given to an owner's wait for the calls that repeat it, through any node.
//!
//! The node that runs the command stores the promotion, and the node on which the owner waits writes it again before it expires. A node
//! on which a call has begun to wait reads the stored promotions, so an uncontended lock pays nothing.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockgate_core::domain::{FastMap, LockKey, OwnerId, PriorityLevel};
use lockgate_store::promotions::{PROMOTION_LIFETIME_MS, Promotion, WaiterName, read_promotions, write_promotions};
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::router::Router;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::logic::queue::Event;
use crate::queue_driver::QueueDriver;

/// The calls that begin to wait during this pause share the next read.
const SYNC_PAUSE_MS: u64 = 200;
const RETRY_INTERVAL_MS: u64 = 1000;
const REWRITE_INTERVAL_MS: u64 = PROMOTION_LIFETIME_MS / 12;

/// The promotions of the owners that wait on this node.
pub struct Promotions {
    driver: Arc<QueueDriver>,
    state: Mutex<State>,
    /// Spares a wait the mutex while nobody is promoted.
    has_entries: AtomicBool,
    sync_requested: Notify,
}

#[derive(Default)]
struct State {
    current: FastMap<WaiterName, PriorityLevel>,
    /// The promotions whose waiters have left the queue, each with the upstream's time at which it has expired. Such a waiter may have
    /// been granted the lock, which ends its promotion only after the confirmation.
    departed: FastMap<WaiterName, u64>,
    /// The promotions that have ended, and may still be stored.
    ended: Vec<WaiterName>,
}

impl Promotions {
    pub fn new(driver: Arc<QueueDriver>) -> Self {
        Promotions {
            driver,
            state: Mutex::default(),
            has_entries: AtomicBool::new(false),
            sync_requested: Notify::new(),
        }
    }

    /// Stores a promotion that is about to be made, on whichever node. With `None`, removes one that has found no waiter after all.
    pub async fn store(
        &self,
        waiter: WaiterName,
        level: Option<PriorityLevel>,
        service: &LinkCaller,
    ) -> lockgate_store::Result<()> {
        let caller = service.router().map_or_else(|| service.clone(), |router| router.service_caller(router.url_db()));
        match level {
            Some(level) => write_promotions(&caller, &[], &[(waiter, level)], self.upstream_now_ms()).await,
            None => write_promotions(&caller, &[waiter], &[], self.upstream_now_ms()).await,
        }
    }

    fn upstream_now_ms(&self) -> u64 {
        self.driver.node.store.fences().upstream_now_us() / 1000
    }

    /// Changes the priority of the waiter with this owner or `SET NX` value.
    pub fn promote(&self, key: &LockKey, owner: &[u8], level: PriorityLevel, service: &LinkCaller) {
        if let Some(waiter) = name(key, owner).filter(|waiter| self.is_waiting(waiter)) {
            let mut state = self.state.lock();
            state.departed.remove(&waiter);
            state.current.insert(waiter, level);
            self.has_entries.store(true, Ordering::Relaxed);
            self.sync_requested.notify_one();
        }
        self.driver.apply_event(key, Event::Promote { owner: owner.into(), level }, service);
    }

    /// Gives a call that has just been queued the priority of its owner's earlier call.
    pub fn on_call_queued(&self, key: &LockKey, owner: &[u8], service: &LinkCaller) {
        let level = self.find(key, owner).and_then(|waiter| self.state.lock().current.get(&waiter).copied());
        match level {
            Some(level) => self.driver.apply_event(key, Event::Promote { owner: owner.into(), level }, service),
            None => self.sync_requested.notify_one(),
        }
    }

    /// Ends the promotion of an owner that has got the lock, or whose wait was cancelled.
    pub fn end(&self, key: &LockKey, owner: &[u8]) {
        let Some(waiter) = self.find(key, owner) else { return };
        let mut state = self.state.lock();
        if state.current.remove(&waiter).is_some() || state.departed.remove(&waiter).is_some() {
            state.ended.push(waiter);
            self.sync_requested.notify_one();
        }
    }

    fn find(&self, key: &LockKey, owner: &[u8]) -> Option<WaiterName> {
        self.has_entries.load(Ordering::Relaxed).then(|| name(key, owner))?
    }

    fn is_waiting(&self, WaiterName { key, owner }: &WaiterName) -> bool {
        self.driver.wait_queues.read_queue(key, |queue| queue.has_owner_waiting(owner.as_bytes())) == Some(true)
    }

    /// Keeps the stored promotions and this node's in step, until dropped.
    pub async fn follow(&self, router: &Rc<Router>) {
        let clock = &self.driver.node.clock;
        let mut next_sync_ms = None;
        loop {
            tokio::select! {
                biased;
                () = self.sync_requested.notified() => {}
                () = clock.sleep_ms(next_sync_ms.unwrap_or(0), None), if next_sync_ms.is_some() => {}
            }
            let outcome = self.sync(router).await;
            let has_entries = self.has_entries.load(Ordering::Relaxed);
            next_sync_ms = has_entries.then_some(REWRITE_INTERVAL_MS);
            if let Err(error) = outcome {
                static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                if has_entries && let Some(times) = LOG_LIMITER.record_occurrence() {
                    tracing::warn!(%error, times, "could not store a promotion, so a restart of this node would lose it");
                }
                if self.driver.wait_queues.total_waiters() > 0 && !error.is_permanent_refusal() {
                    next_sync_ms = Some(RETRY_INTERVAL_MS);
                }
            }
            clock.sleep_ms(SYNC_PAUSE_MS, None).await;
        }
    }

    async fn sync(&self, router: &Rc<Router>) -> lockgate_store::Result<()> {
        let (ended, written) = self.state.lock().changes();
        let caller = router.service_caller(router.url_db());
        write_promotions(&caller, &ended, &written, self.upstream_now_ms()).await?;
        let stored = read_promotions(&caller, self.upstream_now_ms()).await?;
        let departed = written.iter().map(|(waiter, _)| waiter).filter(|waiter| !self.is_waiting(waiter));
        let departed: Vec<_> = departed.collect();
        let mut adopted: Vec<_> = stored.into_iter().filter(|(waiter, _)| self.is_waiting(waiter)).collect();
        {
            let mut state = self.state.lock();
            state.ended.drain(..ended.len());
            let now_ms = self.upstream_now_ms();
            state.departed.retain(|_, expires_at_ms| *expires_at_ms > now_ms);
            for waiter in departed {
                if state.current.remove(waiter).is_some() {
                    state.departed.insert(waiter.clone(), now_ms + PROMOTION_LIFETIME_MS);
                }
            }
            adopted.retain(|(waiter, _)| !state.current.contains_key(waiter) && !state.ended.contains(waiter));
            self.has_entries.store(!state.current.is_empty() || !state.departed.is_empty(), Ordering::Relaxed);
        }
        for (WaiterName { key, owner }, level) in adopted {
            self.promote(&key, owner.as_bytes(), level, &router.service_caller(key.db));
        }
        Ok(())
    }
}

impl State {
    fn changes(&self) -> (Vec<WaiterName>, Vec<Promotion>) {
        (self.ended.clone(), self.current.iter().map(|(waiter, level)| (waiter.clone(), *level)).collect())
    }
}

fn name(key: &LockKey, owner: &[u8]) -> Option<WaiterName> {
    Some(WaiterName { key: key.clone(), owner: OwnerId::new(owner)? })
}
