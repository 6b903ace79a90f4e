//! Locks that are renewed while a connection lives (KEEPALIVE), and released as soon as it closes (EPHEMERAL). One task minds the time for all
//! of a connection, so that such a lock costs little more than its names.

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
use crate::upstream::call::Caller;

/// So many ephemeral locks are released in one go when their connection closes; then others have their turn.
const RELEASED_AT_ONCE: usize = 64;
/// The shortest pause between renewals shortly before the deadline, in ms.
const LAST_RETRY_MS: u64 = 20;

/// The locks that are renewed over one connection. The session makes one, and gives a clone to each command; when it drops the last of them,
/// renewals stop and ephemeral locks are released.
#[derive(Clone, Default)]
pub struct Keepalives(Rc<KeepaliveConnection>);

/// One connection, as those see it who renew its locks.
#[derive(Default)]
struct KeepaliveConnection {
    kept: RefCell<KeptLocks>,
    /// The way to the upstream for each database in which it has taken such a lock.
    ways: RefCell<Vec<(Db, Rc<dyn RenewalWay>)>>,
    /// Wakes the task that minds the time; made when it is needed first.
    bell: OnceCell<Arc<RenewalBell>>,
    /// There is one.
    is_minded: Cell<bool>,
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
    /// It may not be held for longer.
    pub ends: Option<Moment>,
    pub service: C,
}

impl Keepalives {
    /// No lock is renewed over the connection.
    pub fn is_empty(&self) -> bool {
        self.0.kept.borrow().len() == 0
    }

    /// The session's task, to be woken when a lock was lost.
    pub fn set_task(&self, task: &Waker) {
        self.0.news.set_task(task);
    }

    /// A lock was lost, and [`Keepalives::take_lost`] has not told of it yet.
    pub fn has_lost(&self) -> bool {
        self.0.news.are_there()
    }

    /// The next lock that was lost.
    pub fn take_lost(&self) -> Option<LostLock> {
        self.0.news.take()
    }

    /// The owner's lock on this key is renewed no more; `false` where it was not.
    pub(super) fn ends(&self, coordinator: &Coordinator, key: &LockKey, owner: &OwnerId) -> bool {
        let is_its = |lock: &KeptLock| holder(&lock.value) == owner.as_bytes();
        let has_ended = self.0.kept.borrow_mut().take(key, is_its).is_some();
        if has_ended {
            coordinator.keepalives.ends(key, owner.as_bytes(), self.0.bell());
        }
        has_ended
    }

    /// The owner's lock on this key has another value now, by a call that lets its renewal be. That of an older hold, whose end nobody has
    /// noticed yet, is none of this one.
    pub(super) fn renamed(&self, key: &LockKey, owner: &OwnerId, value: &Arc<[u8]>) {
        let fence = |value: &[u8]| Fields::read(value).map(|fields| fields.fence);
        if let Some(lock) = self.0.kept.borrow_mut().get_mut(key)
            && holder(&lock.value) == owner.as_bytes()
            && fence(&lock.value) == fence(value)
        {
            lock.value = value.clone();
        }
    }

    /// A lock that was granted just now is renewed from here on.
    pub(super) fn begins<C: Caller>(&self, coordinator: &Arc<Coordinator>, granted: Granted<C>) {
        let Granted { key, owner, value, lease_ms, start, bond, ends, service } = granted;
        let (now, ends) = (coordinator.now(), ends.unwrap_or(Moment(u64::MAX)));
        let first_lease_ms = lease_ms.min(ends.since_us(start) / 1000);
        let lock = KeptLock { value, lease_ms, bond, ends, due: start.plus_ms(first_lease_ms / 2) };
        coordinator.keepalives.begins(&key, owner.as_bytes(), self.0.bell(), deadline_of(start, first_lease_ms));
        let (before, is_sooner) = self.0.kept.borrow_mut().keep(&key, lock);
        if let Some(before) = before {
            let older = holder(&before.value);
            // Another has it now: whoever had it over this connection has lost it, unless he let go of it over another one.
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

/// Renews what is due, for as long as the connection lives and has locks that are renewed.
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
    /// Begins the renewals that are due; returns when the next one is.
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
            self.is_minded.set(false);
        }
        next
    }

    fn way(&self, db: Db) -> Option<Rc<dyn RenewalWay>> {
        self.ways.borrow().iter().find(|(known, _)| *known == db).map(|(_, way)| way.clone())
    }

    fn bell(&self) -> &Arc<RenewalBell> {
        self.bell.get_or_init(Arc::default)
    }

    /// A lock is to be renewed again so much later, or sooner if its deadline is near.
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

    /// There is something to renew, before all else where it `is_sooner`.
    fn is_minded(self: &Rc<Self>, coordinator: &Arc<Coordinator>, is_sooner: bool) {
        let bell = self.bell();
        if self.is_minded.replace(true) {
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

    /// The lock is another's, or nobody's, though it was to be renewed.
    fn has_lost(&self, coordinator: &Coordinator, key: &LockKey, lock: &KeptLock, reason: &'static str) {
        let Some(owner) = OwnerId::new(holder(&lock.value)) else { return };
        coordinator.note_loss(key, &owner, &lock.value, reason);
        self.news.reserve(self.kept.borrow().len());
        self.news.add(LostLock { key: key.name.clone(), owner, reason });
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
        // The releases count as under way from this moment.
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
