//! The renewed locks of one connection, and the timer that starts their renewals.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey, MonotonicTime, OwnerId};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::owner_of;
use lockgate_telemetry::panic_guard::restart_on_panic;

use super::Renewals;
use super::lost_locks::{LostLock, LostLockQueue};
use super::renewed::{RenewedLock, RenewedLocks};
use super::signal::RenewalSignal;
use crate::tasks::BackgroundTaskGuard;

/// When a connection closes, its ephemeral locks are released in batches of this size, yielding in between.
const RELEASE_BATCH_SIZE: usize = 64;
/// The shortest pause between renewals shortly before the deadline, in ms.
const RETRY_PAUSE_MIN_MS: u64 = 20;

/// Renews and releases the locks of one database. Erases the type of the link.
pub trait Renewer {
    /// Spawns one renewal of `key`, which schedules the next on `connection`.
    fn renew(self: Rc<Self>, key: LockKey, connection: Weak<KeepaliveConnection>);
    /// Unregisters the lock, and releases it if it is ephemeral.
    fn on_connection_closed(&self, key: &LockKey, lock: &RenewedLock, signal: &Arc<RenewalSignal>);
    fn begin_background_task(&self) -> BackgroundTaskGuard;
}

/// The renewal state of one connection.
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

/// Starts renewals as they become due, until the connection closes or has none scheduled.
async fn run_renewal_timer(renewals: &Renewals, connection: &Weak<KeepaliveConnection>, signal: &RenewalSignal) {
    while let Some(next) = connection.upgrade().and_then(|connection| connection.start_due_renewals(renewals)) {
        tokio::select! {
            biased;
            () = signal.notified() => {}
            () = renewals.clock.sleep_until(next) => {}
        }
    }
}

impl KeepaliveConnection {
    /// Starts the renewals that are due, and returns the time of the next one.
    fn start_due_renewals(self: &Rc<Self>, renewals: &Renewals) -> Option<MonotonicTime> {
        let now = renewals.clock.now();
        for key in self.signal.get().map(|signal| signal.take_rechecks()).unwrap_or_default() {
            self.renewed.borrow_mut().reschedule(&key, now);
        }
        #[cfg(feature = "testing")]
        if self.renewed.borrow_mut().next_due().is_some_and(|due| due <= now) {
            lockgate_telemetry::panic_guard::failpoint::hit("lock renewal");
        }
        loop {
            let Some(key) = self.renewed.borrow_mut().take_due(now) else { break };
            if let Some(renewer) = self.renewer(key.db) {
                renewer.renew(key, Rc::downgrade(self));
            }
        }
        let next = self.renewed.borrow_mut().next_due();
        if next.is_none() {
            self.has_timer_task.set(false);
        }
        next
    }

    fn renewer(&self, db: Db) -> Option<Rc<dyn Renewer>> {
        self.renewers.borrow().iter().find(|(known, _)| *known == db).map(|(_, renewer)| renewer.clone())
    }

    pub fn signal(&self) -> &Arc<RenewalSignal> {
        self.signal.get_or_init(Arc::default)
    }

    /// Schedules the next renewal after `pause_ms`, or sooner if the lock's deadline is near.
    pub fn schedule_renewal(self: &Rc<Self>, renewals: &Arc<Renewals>, key: &LockKey, pause_ms: u64) {
        let (now, mut renewed) = (renewals.clock.now(), self.renewed.borrow_mut());
        let Some(lock) = renewed.get_mut(key) else { return };
        let deadline = renewals.keepalives.check_deadline(key, owner_of(&lock.value), now);
        let mut due = now.plus_ms(pause_ms);
        if deadline < lock.hold_deadline {
            let left_ms = deadline.since_us(now) / 1000;
            due = due.min(now.plus_ms((left_ms / 3 * 2).max(RETRY_PAUSE_MIN_MS))).min(deadline);
        }
        let is_earliest = renewed.reschedule(key, due);
        drop(renewed);
        self.ensure_timer_task(renewals, is_earliest);
    }

    /// Spawns the timer task if there is none. Wakes an existing one if the new renewal `is_earliest`.
    pub fn ensure_timer_task(self: &Rc<Self>, renewals: &Arc<Renewals>, is_earliest: bool) {
        let signal = self.signal();
        if self.has_timer_task.replace(true) {
            if is_earliest {
                signal.wake();
            }
            return;
        }
        let (renewals, connection, signal) = (renewals.clone(), Rc::downgrade(self), signal.clone());
        tokio::task::spawn_local(restart_on_panic("lock renewal", async move || {
            run_renewal_timer(&renewals, &connection, &signal).await;
        }));
    }

    /// Records the loss of a renewed lock and queues the notification for the client.
    pub fn report_loss(&self, renewals: &Renewals, key: &LockKey, lock: &RenewedLock, reason: &'static str) {
        let Some(owner) = OwnerId::new(owner_of(&lock.value)) else { return };
        renewals.record_loss(key, &owner, &lock.value, reason);
        self.lost_locks.reserve(self.renewed.borrow().len());
        if !injected_bug("skip-lost-lock-notification") {
            self.lost_locks.add(LostLock { key: key.name.clone(), owner, reason });
        }
    }
}

impl Drop for KeepaliveConnection {
    fn drop(&mut self) {
        if let Some(signal) = self.signal.get() {
            signal.wake();
        }
        let (locks, renewers) = (self.renewed.take().into_locks(), self.renewers.take());
        let Some((_, renewer)) = renewers.first() else { return };
        if locks.is_empty() {
            return;
        }
        // Taken before the spawn, so that shutdown waits for these releases.
        let (task_guard, signal) = (renewer.begin_background_task(), self.signal().clone());
        tokio::task::spawn_local(async move {
            let _task_guard = task_guard;
            for (at, (key, lock)) in locks.into_iter().enumerate() {
                if let Some((_, renewer)) = renewers.iter().find(|(db, _)| *db == key.db) {
                    renewer.on_connection_closed(&key, &lock, &signal);
                }
                if at % RELEASE_BATCH_SIZE == RELEASE_BATCH_SIZE - 1 {
                    tokio::task::yield_now().await;
                }
            }
        });
    }
}
