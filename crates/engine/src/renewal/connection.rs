//! The renewed locks of one connection, the timer that starts their renewals, and the losses that its client has yet to learn of.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Waker;

use lockgate_core::domain::{Db, LockKey, MonotonicTime, OwnerId};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::owner_of;
use lockgate_telemetry::events::LockEventKind;
use lockgate_telemetry::panic_guard::restart_on_panic;

use super::registry::RenewalSignal;
use super::renewed::{RenewedLock, RenewedLocks};
use crate::shared::Shared;
use crate::tasks::BackgroundTasks;
use crate::value::fence_of;

/// When a connection closes, its ephemeral locks are released in batches of this size, yielding in between.
const RELEASE_BATCH_SIZE: usize = 64;
/// The shortest pause between renewal attempts when a lease is about to end.
const RETRY_PAUSE_MIN_MS: u64 = 20;

/// Renews and releases the locks of one database. The trait hides the upstream link's type from the connection.
pub trait Renewer {
    /// Spawns a task that renews `key` once and then schedules the next renewal on `connection`.
    fn renew(self: Rc<Self>, key: LockKey, connection: Weak<KeepaliveConnection>);
    /// Unregisters the lock, and releases it if it is ephemeral.
    fn on_connection_closed(&self, key: &LockKey, lock: &RenewedLock, signal: &Arc<RenewalSignal>);
    fn tasks(&self) -> Arc<BackgroundTasks>;
}

#[derive(Default)]
pub struct KeepaliveConnection {
    pub renewed: RefCell<RenewedLocks>,
    /// One renewer for each database in which the connection has taken a renewed lock.
    pub renewers: RefCell<Vec<(Db, Rc<dyn Renewer>)>>,
    /// Wakes the timer task. Created on first use.
    signal: OnceCell<Arc<RenewalSignal>>,
    has_timer_task: Cell<bool>,
    pub lost_locks: LostLockQueue,
}

impl KeepaliveConnection {
    /// Starts the renewals that are due, and returns the time of the next one.
    fn start_due_renewals(self: &Rc<Self>, shared: &Shared) -> Option<MonotonicTime> {
        let now = shared.now();
        for key in self.signal.get().map(|signal| signal.take_rechecks()).unwrap_or_default() {
            self.renewed.borrow_mut().reschedule(&key, now);
        }
        #[cfg(feature = "testing")]
        if self.renewed.borrow_mut().next_due().is_some_and(|due| due <= now) {
            lockgate_telemetry::panic_guard::failpoint::hit("lock renewal");
        }
        loop {
            let Some(key) = self.renewed.borrow_mut().take_due(now) else { break };
            let renewer = self.renewers.borrow().iter().find(|(db, _)| *db == key.db).map(|(_, one)| one.clone());
            if let Some(renewer) = renewer {
                renewer.renew(key, Rc::downgrade(self));
            }
        }
        let next = self.renewed.borrow_mut().next_due();
        if next.is_none() {
            self.has_timer_task.set(false);
        }
        next
    }

    pub fn signal(&self) -> &Arc<RenewalSignal> {
        self.signal.get_or_init(Arc::default)
    }

    /// Schedules the next renewal after `pause_ms`, or sooner if the lock's deadline is near.
    pub fn schedule_renewal(self: &Rc<Self>, shared: &Arc<Shared>, key: &LockKey, pause_ms: u64) {
        let (now, mut renewed) = (shared.now(), self.renewed.borrow_mut());
        let Some(lock) = renewed.get_mut(key) else { return };
        let deadline = shared.keepalives.check_deadline(key, owner_of(&lock.value), now);
        let mut due = now.plus_ms(pause_ms);
        if deadline < lock.hold_deadline {
            let left_ms = deadline.since_us(now) / 1000;
            due = due.min(now.plus_ms((left_ms / 3 * 2).max(RETRY_PAUSE_MIN_MS))).min(deadline);
        }
        let is_earliest = renewed.reschedule(key, due);
        drop(renewed);
        self.ensure_timer_task(shared, is_earliest);
    }

    /// Spawns the timer task if there is none. Wakes an existing one if the new renewal `is_earliest`.
    pub fn ensure_timer_task(self: &Rc<Self>, shared: &Arc<Shared>, is_earliest: bool) {
        let signal = self.signal();
        if self.has_timer_task.replace(true) {
            if is_earliest {
                signal.wake.notify_one();
            }
            return;
        }
        let (shared, connection, signal) = (shared.clone(), Rc::downgrade(self), signal.clone());
        tokio::task::spawn_local(restart_on_panic("lock renewal", async move || {
            // Ends when the connection closes or has no renewal scheduled.
            while let Some(next) = connection.upgrade().and_then(|connection| connection.start_due_renewals(&shared)) {
                tokio::select! {
                    biased;
                    () = signal.wake.notified() => {}
                    () = shared.clock.sleep_until(next) => {}
                }
            }
        }));
    }

    /// Removes a lock that is no longer renewed from the process-wide registry. Reports `loss` to the client, unless the owner released the
    /// lock on another connection.
    pub fn unregister(&self, shared: &Shared, key: &LockKey, lock: &RenewedLock, loss: Option<&'static str>) {
        let was_released = shared.keepalives.was_released(key, owner_of(&lock.value));
        shared.keepalives.unregister(key, owner_of(&lock.value), self.signal());
        if let (false, Some(reason)) = (was_released, loss) {
            self.report_loss(shared, key, lock, reason);
        }
    }

    /// Records the loss of a renewed lock and queues the notification for the client.
    pub fn report_loss(&self, shared: &Shared, key: &LockKey, lock: &RenewedLock, reason: &'static str) {
        let Some(owner) = OwnerId::new(owner_of(&lock.value)) else { return };
        shared.holds.by_key.record_end(key, shared.now());
        let fence = fence_of(&lock.value);
        shared.stats.emit_event(LockEventKind::Lost { reason }, key, owner.as_bytes(), fence);
        let fence = fence.map_or(0, |fence| fence.0);
        tracing::warn!(%key, owner = %owner.as_bytes().escape_ascii(), fence, reason, "a renewed lock was lost");
        if !injected_bug("skip-lost-lock-notification") {
            self.lost_locks.add(LostLock { key: key.name.clone(), owner, reason }, self.renewed.borrow().len());
        }
    }
}

impl Drop for KeepaliveConnection {
    fn drop(&mut self) {
        if let Some(signal) = self.signal.get() {
            signal.wake.notify_one();
        }
        let (locks, renewers) = (self.renewed.take().into_locks(), self.renewers.take());
        let Some((_, renewer)) = renewers.first().filter(|_| !locks.is_empty()) else { return };
        let signal = self.signal().clone();
        renewer.tasks().spawn(Box::pin(async move {
            for (at, (key, lock)) in locks.into_iter().enumerate() {
                if let Some((_, renewer)) = renewers.iter().find(|(db, _)| *db == key.db) {
                    renewer.on_connection_closed(&key, &lock, &signal);
                }
                if at % RELEASE_BATCH_SIZE == RELEASE_BATCH_SIZE - 1 {
                    tokio::task::yield_now().await;
                }
            }
        }));
    }
}

/// A connection buffers this many lost-lock notifications, plus one per lock that it held. Beyond that the oldest are dropped.
const PENDING_MAX: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostLock {
    pub key: Arc<[u8]>,
    pub owner: OwnerId,
    /// `expired`: renewal failed and the lease is about to end; `taken`: another owner holds the key; `freed`: the key was deleted;
    /// `max_hold`: the hold reached its time limit.
    pub reason: &'static str,
}

/// The lost locks that a session has yet to report to its client.
#[derive(Default)]
pub struct LostLockQueue {
    lost: RefCell<VecDeque<LostLock>>,
    pub has_pending: Cell<bool>,
    /// The most locks that the connection has held since the queue was last empty.
    held_max: Cell<usize>,
    /// Wakes the session's task whenever a lock is lost.
    pub task: RefCell<Option<Waker>>,
}

impl LostLockQueue {
    pub fn take(&self) -> Option<LostLock> {
        let mut all = self.lost.borrow_mut();
        let next = all.pop_front();
        self.has_pending.set(!all.is_empty());
        if all.is_empty() {
            self.held_max.set(0);
            all.shrink_to(PENDING_MAX);
        }
        next
    }

    /// Queues a notification. The queue's limit grows by `held`, the number of locks still held, because an outage can lose them all at
    /// once.
    fn add(&self, lost: LostLock, held: usize) {
        self.held_max.set(self.held_max.get().max(held));
        let mut all = self.lost.borrow_mut();
        if all.len() >= PENDING_MAX + self.held_max.get() {
            all.pop_front();
        }
        all.push_back(lost);
        self.has_pending.set(true);
        if let Some(task) = self.task.borrow().as_ref() {
            task.wake_by_ref();
        }
    }
}
