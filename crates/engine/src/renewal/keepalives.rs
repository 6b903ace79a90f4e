//! A session's handle to the locks that are renewed for its connection.

use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use lockgate_core::domain::{LockKey, MonotonicTime, OwnerId};
use lockgate_core::value::owner_of;
use lockgate_resp::commands::lock_args::ConnectionBinding;
use lockgate_upstream::call::Caller;

use super::EXPIRED_REASON;
use super::connection::{KeepaliveConnection, LostLock};
use super::deadline::deadline_of;
use super::renewed::RenewedLock;
use super::renewer::LinkRenewer;
use crate::call::QueueDriver;
use crate::shared::Shared;
use crate::value::fence_of;

/// The locks renewed for one connection. The session gives a clone to each command. Dropping the last clone stops the renewals and releases
/// the ephemeral locks.
#[derive(Clone, Default)]
pub struct Keepalives(Rc<KeepaliveConnection>);

pub struct RenewableGrant<C> {
    pub key: LockKey,
    pub owner: OwnerId,
    pub value: Arc<[u8]>,
    pub lease_ms: u64,
    pub start: MonotonicTime,
    pub binding: ConnectionBinding,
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
        *self.0.lost_locks.task.borrow_mut() = Some(task.clone());
    }

    pub fn has_lost(&self) -> bool {
        self.0.lost_locks.has_pending.get()
    }

    /// Removes and returns the oldest lost lock that the client has not been told about.
    pub fn take_lost(&self) -> Option<LostLock> {
        self.0.lost_locks.take()
    }

    /// Stops renewing the owner's lock on `key`. Returns `false` if it was not being renewed.
    pub(crate) fn stop_renewing(&self, shared: &Shared, key: &LockKey, owner: &OwnerId) -> bool {
        let is_owners = |lock: &RenewedLock| owner_of(&lock.value) == owner.as_bytes();
        let has_ended = self.0.renewed.borrow_mut().take(key, is_owners).is_some();
        if has_ended {
            shared.keepalives.unregister(key, owner.as_bytes(), self.0.signal());
        }
        has_ended
    }

    /// Stores the new value of a renewed lock after a call has rewritten the key. Does nothing if the owner or the fence differs.
    pub(crate) fn update_value(&self, key: &LockKey, owner: &OwnerId, value: &Arc<[u8]>) {
        if let Some(lock) = self.0.renewed.borrow_mut().get_mut(key)
            && owner_of(&lock.value) == owner.as_bytes()
            && fence_of(&lock.value) == fence_of(value)
        {
            lock.value = value.clone();
        }
    }

    pub(crate) fn start_renewing<C: Caller>(
        &self,
        shared: &Arc<Shared>,
        queues: &Arc<QueueDriver>,
        granted: RenewableGrant<C>,
    ) {
        let RenewableGrant { key, owner, value, lease_ms, start, binding, hold_deadline, service } = granted;
        let (now, hold_deadline) = (shared.now(), hold_deadline.unwrap_or(MonotonicTime(u64::MAX)));
        let first_lease_ms = lease_ms.min(hold_deadline.since_us(start) / 1000);
        let lock = RenewedLock { value, lease_ms, binding, hold_deadline, due: start.plus_ms(first_lease_ms / 2) };
        shared.keepalives.register(&key, owner.as_bytes(), self.0.signal(), deadline_of(start, first_lease_ms));
        let (before, is_earliest) = self.0.renewed.borrow_mut().insert(&key, lock);
        if let Some(before) = before {
            let older = owner_of(&before.value);
            // The key has a new owner, so the previous one has lost it, unless it was released on another connection.
            if older != owner.as_bytes() && !shared.keepalives.was_released(&key, older) {
                let is_expired = shared.keepalives.check_deadline(&key, older, now) <= now;
                let reason = if is_expired { EXPIRED_REASON } else { "taken" };
                self.0.report_loss(shared, &key, &before, reason);
            }
            shared.keepalives.unregister(&key, older, self.0.signal());
        }
        let mut renewers = self.0.renewers.borrow_mut();
        if !renewers.iter().any(|(db, _)| *db == key.db) {
            let renewer = LinkRenewer { shared: shared.clone(), queues: queues.clone(), caller: service };
            renewers.push((key.db, Rc::new(renewer)));
        }
        drop(renewers);
        self.0.ensure_timer_task(shared, is_earliest);
    }
}
