//! Locks that are renewed while their connection is open (KEEPALIVE), and also released when it closes (EPHEMERAL). One timer task serves
//! all locks of a connection, so each lock costs little more than its key and owner.

mod all;
mod bell;
mod deadline;
mod first_lease;
mod kept;
mod news;
mod renewal;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Waker;

pub(super) use self::all::AllKeepalives;
use self::bell::RenewalBell;
pub(super) use self::deadline::LeaseOutcome;
use self::deadline::deadline_of;
pub(super) use self::first_lease::FirstLease;
use self::kept::{KeptLock, KeptLocks};
pub use self::news::LostLock;
use self::news::LostNews;
use self::renewal::{EXPIRED, RenewalWay, Service};
use super::{Coordinator, holder};
use crate::commands::lock_args::Bond;
use crate::domain::{Db, LockKey, Moment, OwnerId};
use crate::observe::fault::kept_up;
use crate::store::value::Fields;
use crate::testing::injected_bug;
use crate::upstream::call::Caller;

/// When a connection closes, its ephemeral locks are released in batches of this size, yielding in between.
const RELEASED_AT_ONCE: usize = 64;
/// The shortest pause between renewals shortly before the deadline, in ms.
const LAST_RETRY_MS: u64 = 20;

/// The locks renewed for one connection. The session gives a clone to each command. Dropping the last clone stops the renewals and releases
/// the ephemeral locks.
#[derive(Clone, Default)]
pub struct Keepalives(Rc<KeepaliveConnection>);

/// The renewal state of one connection.
#[derive(Default)]
struct KeepaliveConnection {
    kept: RefCell<KeptLocks>,
    /// One renewer for each database in which the connection has taken a renewed lock.
    ways: RefCell<Vec<(Db, Rc<dyn RenewalWay>)>>,
    /// Wakes the timer task. Created on first use.
    bell: OnceCell<Arc<RenewalBell>>,
    has_timer_task: Cell<bool>,
    news: LostNews,
}

/// A granted lock that is to be renewed.
pub(super) struct Granted<C> {
    pub key: LockKey,
    pub owner: OwnerId,
    pub value: Arc<[u8]>,
    pub lease_ms: u64,
    /// The lease began no earlier than this.
    pub start: Moment,
    pub bond: Bond,
    /// When the hold reaches `max_hold`.
    pub ends: Option<Moment>,
    pub service: C,
}

impl Keepalives {
    pub fn is_empty(&self) -> bool {
        self.0.kept.borrow().len() == 0
    }

    /// Registers the session's waker, which is woken when a lock is lost.
    pub fn set_task(&self, task: &Waker) {
        self.0.news.set_task(task);
    }

    /// Whether [`Self::take_lost`] would return a lock.
    pub fn has_lost(&self) -> bool {
        self.0.news.are_there()
    }

    /// Takes the oldest unreported loss.
    pub fn take_lost(&self) -> Option<LostLock> {
        self.0.news.take()
    }

    /// Stops renewing the owner's lock on `key`. Returns `false` if it was not being renewed.
    pub(super) fn ends(&self, coordinator: &Coordinator, key: &LockKey, owner: &OwnerId) -> bool {
        let is_its = |lock: &KeptLock| holder(&lock.value) == owner.as_bytes();
        let has_ended = self.0.kept.borrow_mut().take(key, is_its).is_some();
        if has_ended {
            coordinator.keepalives.ends(key, owner.as_bytes(), self.0.bell());
        }
        has_ended
    }

    /// Updates the value of a renewed lock after a call rewrote it without changing its renewal. An entry for an older hold (another fence)
    /// is left alone.
    pub(super) fn renamed(&self, key: &LockKey, owner: &OwnerId, value: &Arc<[u8]>) {
        let fence = |value: &[u8]| Fields::read(value).map(|fields| fields.fence);
        if let Some(lock) = self.0.kept.borrow_mut().get_mut(key)
            && holder(&lock.value) == owner.as_bytes()
            && fence(&lock.value) == fence(value)
        {
            lock.value = value.clone();
        }
    }

    /// Starts renewing a new grant.
    pub(super) fn begins<C: Caller>(&self, coordinator: &Arc<Coordinator>, granted: Granted<C>) {
        let Granted { key, owner, value, lease_ms, start, bond, ends, service } = granted;
        let (now, ends) = (coordinator.now(), ends.unwrap_or(Moment(u64::MAX)));
        let first_lease_ms = lease_ms.min(ends.since_us(start) / 1000);
        let lock = KeptLock { value, lease_ms, bond, ends, due: start.plus_ms(first_lease_ms / 2) };
        coordinator.keepalives.begins(&key, owner.as_bytes(), self.0.bell(), deadline_of(start, first_lease_ms));
        let (before, is_sooner) = self.0.kept.borrow_mut().keep(&key, lock);
        if let Some(before) = before {
            let older = holder(&before.value);
            // The key has a new owner, so the previous one has lost it, unless it was released on another connection.
            if older != owner.as_bytes() && !coordinator.keepalives.has_let_go(&key, older) {
                let is_expired = coordinator.keepalives.check_deadline(&key, older, now) <= now;
                let reason = if is_expired { EXPIRED } else { "taken" };
                self.0.has_lost(coordinator, &key, &before, reason);
            }
            coordinator.keepalives.ends(&key, older, self.0.bell());
        }
        let mut ways = self.0.ways.borrow_mut();
        if !ways.iter().any(|(db, _)| *db == key.db) {
            ways.push((key.db, Rc::new(Service { coordinator: coordinator.clone(), caller: service })));
        }
        drop(ways);
        self.0.is_minded(coordinator, is_sooner);
    }
}

/// Starts renewals as they become due, until the connection closes or has none scheduled.
async fn minds_time(coordinator: &Coordinator, connection: &Weak<KeepaliveConnection>, bell: &RenewalBell) {
    while let Some(next) = connection.upgrade().and_then(|connection| connection.renews_what_is_due(coordinator)) {
        tokio::select! {
            biased;
            () = bell.heard() => {}
            () = coordinator.sleep_until(next) => {}
        }
    }
}

impl KeepaliveConnection {
    /// Starts the renewals that are due, and returns the time of the next one.
    fn renews_what_is_due(self: &Rc<Self>, coordinator: &Coordinator) -> Option<Moment> {
        let now = coordinator.now();
        for key in self.bell.get().map(|bell| bell.take_looks()).unwrap_or_default() {
            self.kept.borrow_mut().is_due(&key, now);
        }
        #[cfg(test)]
        if self.kept.borrow_mut().next_due().is_some_and(|due| due <= now) {
            crate::observe::fault::failpoint::pass("lock renewal");
        }
        loop {
            let Some(key) = self.kept.borrow_mut().take_due(now) else { break };
            if let Some(way) = self.way(key.db) {
                way.renew(key, Rc::downgrade(self));
            }
        }
        let next = self.kept.borrow_mut().next_due();
        if next.is_none() {
            self.has_timer_task.set(false);
        }
        next
    }

    fn way(&self, db: Db) -> Option<Rc<dyn RenewalWay>> {
        self.ways.borrow().iter().find(|(known, _)| *known == db).map(|(_, way)| way.clone())
    }

    fn bell(&self) -> &Arc<RenewalBell> {
        self.bell.get_or_init(Arc::default)
    }

    /// Schedules the next renewal after `pause_ms`, or sooner if the lock's deadline is near.
    fn is_due_in(self: &Rc<Self>, coordinator: &Arc<Coordinator>, key: &LockKey, pause_ms: u64) {
        let (now, mut kept) = (coordinator.now(), self.kept.borrow_mut());
        let Some(lock) = kept.get_mut(key) else { return };
        let deadline = coordinator.keepalives.check_deadline(key, holder(&lock.value), now);
        let mut due = now.plus_ms(pause_ms);
        if deadline < lock.ends {
            let left_ms = deadline.since_us(now) / 1000;
            due = due.min(now.plus_ms((left_ms / 3 * 2).max(LAST_RETRY_MS))).min(deadline);
        }
        let is_sooner = kept.is_due(key, due);
        drop(kept);
        self.is_minded(coordinator, is_sooner);
    }

    /// Spawns the timer task if there is none. Wakes an existing one if the new renewal `is_earliest`.
    fn is_minded(self: &Rc<Self>, coordinator: &Arc<Coordinator>, is_sooner: bool) {
        let bell = self.bell();
        if self.has_timer_task.replace(true) {
            if is_sooner {
                bell.rings();
            }
            return;
        }
        let (coordinator, connection, bell) = (coordinator.clone(), Rc::downgrade(self), bell.clone());
        tokio::task::spawn_local(kept_up("lock renewal", async move || {
            minds_time(&coordinator, &connection, &bell).await;
        }));
    }

    /// Records the loss of a renewed lock and queues the notification for the client.
    fn has_lost(&self, coordinator: &Coordinator, key: &LockKey, lock: &KeptLock, reason: &'static str) {
        let Some(owner) = OwnerId::new(holder(&lock.value)) else { return };
        coordinator.note_loss(key, &owner, &lock.value, reason);
        self.news.reserve(self.kept.borrow().len());
        if !injected_bug("skip-lost-lock-notification") {
            self.news.add(LostLock { key: key.name.clone(), owner, reason });
        }
    }
}

impl Drop for KeepaliveConnection {
    fn drop(&mut self) {
        if let Some(bell) = self.bell.get() {
            bell.rings();
        }
        let (locks, ways) = (self.kept.take().into_locks(), self.ways.take());
        let Some((_, way)) = ways.first() else { return };
        if locks.is_empty() {
            return;
        }
        // Taken before the spawn, so that shutdown waits for these releases.
        let (errand, bell) = (way.errand(), self.bell().clone());
        tokio::task::spawn_local(async move {
            let _errand = errand;
            for (at, (key, lock)) in locks.into_iter().enumerate() {
                if let Some((_, way)) = ways.iter().find(|(db, _)| *db == key.db) {
                    way.connection_has_closed(&key, &lock, &bell);
                }
                if at % RELEASED_AT_ONCE == RELEASED_AT_ONCE - 1 {
                    tokio::task::yield_now().await;
                }
            }
        });
    }
}
