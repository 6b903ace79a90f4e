//! Locks that are renewed while their connection is open (KEEPALIVE), and also released when it closes (EPHEMERAL). One timer task serves
//! all locks of a connection, so each lock costs little more than its key and owner.

mod deadline;
mod first_lease;
mod lost_locks;
mod registry;
mod renewal;
mod renewed;
mod signal;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Waker;

pub(super) use self::deadline::LeaseOutcome;
use self::deadline::deadline_of;
pub(super) use self::first_lease::FirstLease;
pub use self::lost_locks::LostLock;
use self::lost_locks::LostLockQueue;
pub(super) use self::registry::KeepaliveRegistry;
use self::renewal::{EXPIRED_REASON, LinkRenewer, Renewer};
use self::renewed::{RenewedLock, RenewedLocks};
use self::signal::RenewalSignal;
use super::{LockService, holder};
use lockgate_core::domain::{Db, LockKey, MonotonicTime, OwnerId};
use lockgate_core::testing::injected_bug;
use lockgate_resp::commands::lock_args::ConnectionBinding;
use lockgate_store::value::LockValue;
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_upstream::call::Caller;

/// When a connection closes, its ephemeral locks are released in batches of this size, yielding in between.
const RELEASE_BATCH_SIZE: usize = 64;
/// The shortest pause between renewals shortly before the deadline, in ms.
const RETRY_PAUSE_MIN_MS: u64 = 20;

/// The locks renewed for one connection. The session gives a clone to each command. Dropping the last clone stops the renewals and releases
/// the ephemeral locks.
#[derive(Clone, Default)]
pub struct Keepalives(Rc<KeepaliveConnection>);

/// The renewal state of one connection.
#[derive(Default)]
struct KeepaliveConnection {
    renewed: RefCell<RenewedLocks>,
    /// One renewer for each database in which the connection has taken a renewed lock.
    renewers: RefCell<Vec<(Db, Rc<dyn Renewer>)>>,
    /// Wakes the timer task. Created on first use.
    signal: OnceCell<Arc<RenewalSignal>>,
    has_timer_task: Cell<bool>,
    lost_locks: LostLockQueue,
}

/// A granted lock that is to be renewed.
pub(super) struct RenewableGrant<C> {
    pub key: LockKey,
    pub owner: OwnerId,
    pub value: Arc<[u8]>,
    pub lease_ms: u64,
    /// The lease began no earlier than this.
    pub start: MonotonicTime,
    pub bond: ConnectionBinding,
    /// When the hold reaches `max_hold`.
    pub hold_deadline: Option<MonotonicTime>,
    pub service: C,
}

impl Keepalives {
    pub fn is_empty(&self) -> bool {
        self.0.renewed.borrow().len() == 0
    }

    /// Registers the session's waker, which is woken when a lock is lost.
    pub fn set_task(&self, task: &Waker) {
        self.0.lost_locks.set_task(task);
    }

    /// Whether [`Self::take_lost`] would return a lock.
    pub fn has_lost(&self) -> bool {
        self.0.lost_locks.has_pending()
    }

    /// Takes the oldest unreported loss.
    pub fn take_lost(&self) -> Option<LostLock> {
        self.0.lost_locks.take()
    }

    /// Stops renewing the owner's lock on `key`. Returns `false` if it was not being renewed.
    pub(super) fn stop_renewing(&self, coordinator: &LockService, key: &LockKey, owner: &OwnerId) -> bool {
        let is_owners = |lock: &RenewedLock| holder(&lock.value) == owner.as_bytes();
        let has_ended = self.0.renewed.borrow_mut().take(key, is_owners).is_some();
        if has_ended {
            coordinator.keepalives.unregister(key, owner.as_bytes(), self.0.signal());
        }
        has_ended
    }

    /// Updates the value of a renewed lock after a call rewrote it without changing its renewal. An entry for an older hold (another fence)
    /// is left alone.
    pub(super) fn update_value(&self, key: &LockKey, owner: &OwnerId, value: &Arc<[u8]>) {
        let fence = |value: &[u8]| LockValue::parse(value).map(|fields| fields.fence);
        if let Some(lock) = self.0.renewed.borrow_mut().get_mut(key)
            && holder(&lock.value) == owner.as_bytes()
            && fence(&lock.value) == fence(value)
        {
            lock.value = value.clone();
        }
    }

    /// Starts renewing a new grant.
    pub(super) fn start_renewing<C: Caller>(&self, coordinator: &Arc<LockService>, granted: RenewableGrant<C>) {
        let RenewableGrant { key, owner, value, lease_ms, start, bond, hold_deadline, service } = granted;
        let (now, hold_deadline) = (coordinator.now(), hold_deadline.unwrap_or(MonotonicTime(u64::MAX)));
        let first_lease_ms = lease_ms.min(hold_deadline.since_us(start) / 1000);
        let lock = RenewedLock { value, lease_ms, bond, hold_deadline, due: start.plus_ms(first_lease_ms / 2) };
        coordinator.keepalives.register(&key, owner.as_bytes(), self.0.signal(), deadline_of(start, first_lease_ms));
        let (before, is_earliest) = self.0.renewed.borrow_mut().insert(&key, lock);
        if let Some(before) = before {
            let older = holder(&before.value);
            // The key has a new owner, so the previous one has lost it, unless it was released on another connection.
            if older != owner.as_bytes() && !coordinator.keepalives.was_released(&key, older) {
                let is_expired = coordinator.keepalives.check_deadline(&key, older, now) <= now;
                let reason = if is_expired { EXPIRED_REASON } else { "taken" };
                self.0.report_loss(coordinator, &key, &before, reason);
            }
            coordinator.keepalives.unregister(&key, older, self.0.signal());
        }
        let mut renewers = self.0.renewers.borrow_mut();
        if !renewers.iter().any(|(db, _)| *db == key.db) {
            renewers.push((key.db, Rc::new(LinkRenewer { coordinator: coordinator.clone(), caller: service })));
        }
        drop(renewers);
        self.0.ensure_timer_task(coordinator, is_earliest);
    }
}

/// Starts renewals as they become due, until the connection closes or has none scheduled.
async fn run_renewal_timer(coordinator: &LockService, connection: &Weak<KeepaliveConnection>, signal: &RenewalSignal) {
    while let Some(next) = connection.upgrade().and_then(|connection| connection.start_due_renewals(coordinator)) {
        tokio::select! {
            biased;
            () = signal.notified() => {}
            () = coordinator.sleep_until(next) => {}
        }
    }
}

impl KeepaliveConnection {
    /// Starts the renewals that are due, and returns the time of the next one.
    fn start_due_renewals(self: &Rc<Self>, coordinator: &LockService) -> Option<MonotonicTime> {
        let now = coordinator.now();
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

    fn signal(&self) -> &Arc<RenewalSignal> {
        self.signal.get_or_init(Arc::default)
    }

    /// Schedules the next renewal after `pause_ms`, or sooner if the lock's deadline is near.
    fn schedule_renewal(self: &Rc<Self>, coordinator: &Arc<LockService>, key: &LockKey, pause_ms: u64) {
        let (now, mut renewed) = (coordinator.now(), self.renewed.borrow_mut());
        let Some(lock) = renewed.get_mut(key) else { return };
        let deadline = coordinator.keepalives.check_deadline(key, holder(&lock.value), now);
        let mut due = now.plus_ms(pause_ms);
        if deadline < lock.hold_deadline {
            let left_ms = deadline.since_us(now) / 1000;
            due = due.min(now.plus_ms((left_ms / 3 * 2).max(RETRY_PAUSE_MIN_MS))).min(deadline);
        }
        let is_earliest = renewed.reschedule(key, due);
        drop(renewed);
        self.ensure_timer_task(coordinator, is_earliest);
    }

    /// Spawns the timer task if there is none. Wakes an existing one if the new renewal `is_earliest`.
    fn ensure_timer_task(self: &Rc<Self>, coordinator: &Arc<LockService>, is_earliest: bool) {
        let signal = self.signal();
        if self.has_timer_task.replace(true) {
            if is_earliest {
                signal.wake();
            }
            return;
        }
        let (coordinator, connection, signal) = (coordinator.clone(), Rc::downgrade(self), signal.clone());
        tokio::task::spawn_local(restart_on_panic("lock renewal", async move || {
            run_renewal_timer(&coordinator, &connection, &signal).await;
        }));
    }

    /// Records the loss of a renewed lock and queues the notification for the client.
    fn report_loss(&self, coordinator: &LockService, key: &LockKey, lock: &RenewedLock, reason: &'static str) {
        let Some(owner) = OwnerId::new(holder(&lock.value)) else { return };
        coordinator.record_loss(key, &owner, &lock.value, reason);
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
            let _errand = task_guard;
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
