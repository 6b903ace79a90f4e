//! A session's handle to the locks that are renewed for its connection.

use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use lockgate_core::domain::{LockKey, MonotonicTime, OwnerId};
use lockgate_core::value::owner_of;
use lockgate_resp::commands::lock_args::LockConnectionBinding;
use lockgate_telemetry::events::EventClient;
use lockgate_telemetry::rate_limit::LogRateLimiter;

use super::connection::{ConnectionRenewals, LostLock};
use super::renewed::RenewedLock;
use super::renewer::UpstreamRenewer;
use super::{LOSS_REASON_EXPIRED, Renewals};
use crate::holds::{KeepaliveRegistry, renewal_interval_ms};
use crate::value::parse_fence;
use lockgate_upstream::call::caller::LinkCaller;

/// The locks renewed for one connection. The session gives a clone to each command. Dropping the last clone stops the renewals and releases
/// the ephemeral locks.
#[derive(Clone, Default)]
pub struct KeepaliveLocks(Rc<ConnectionRenewals>);

pub struct RenewableGrant {
    /// The lock, or a hold key.
    pub key: LockKey,
    pub owner: OwnerId,
    pub value: Arc<[u8]>,
    pub lease_ms: u64,
    pub earliest_lease_start: MonotonicTime,
    pub binding: LockConnectionBinding,
    /// When the hold reaches `max_hold`.
    pub max_hold_deadline: Option<MonotonicTime>,
    pub release_delay_ms: u64,
    pub service_link: LinkCaller,
}

impl KeepaliveLocks {
    pub fn is_empty(&self) -> bool {
        self.0.locks.borrow().len() == 0
    }

    /// Registers the session's waker, which is woken when a lock is lost.
    pub fn set_session_waker(&self, task: &Waker) {
        *self.0.lost_locks.waker.borrow_mut() = Some(task.clone());
    }

    /// Makes losses wake `task` instead of the session, which then pushes none.
    pub(crate) fn report_losses_to(&self, task: Waker) {
        self.0.lost_locks.is_polled.set(true);
        *self.0.lost_locks.waker.borrow_mut() = Some(task);
    }

    /// Whether the connection has used `ASYNC` calls or `LOCK.POLL`.
    pub(crate) fn is_polled(&self) -> bool {
        self.0.lost_locks.is_polled.get()
    }

    /// Whether the session has a loss to push.
    pub fn has_lost_lock(&self) -> bool {
        self.0.lost_locks.has_pending.get() && !self.0.lost_locks.is_polled.get()
    }

    /// Removes and returns the oldest lost lock that the client has not been told about.
    pub fn take_lost_lock(&self) -> Option<LostLock> {
        self.0.lost_locks.take()
    }

    /// Stops renewing the owner's lock on `key`. Returns `false` if it was not being renewed.
    pub(crate) fn stop_renewing(&self, registry: &KeepaliveRegistry, key: &LockKey, owner: &OwnerId) -> bool {
        let is_owners = |lock: &RenewedLock| owner_of(&lock.value) == owner.as_bytes();
        let has_ended = self.0.locks.borrow_mut().remove_if(key, is_owners).is_some();
        if has_ended {
            registry.unregister(key, owner.as_bytes(), self.0.timer_signal());
        }
        has_ended
    }

    /// Like [`Self::stop_renewing`], but only for the grant with exactly this value.
    pub(crate) fn stop_renewing_grant(&self, registry: &KeepaliveRegistry, key: &LockKey, value: &[u8]) {
        if self.0.locks.borrow_mut().remove_if(key, |lock| *lock.value == *value).is_some() {
            registry.unregister(key, owner_of(value), self.0.timer_signal());
        }
    }

    /// Warns if `owner`, which is about to wait or to have a lock renewed, shares this connection with the holder of a renewed lock.
    pub(crate) fn warn_if_shared(&self, key: &LockKey, owner: &OwnerId, client: &EventClient) {
        let is_other = |(_, lock): &(LockKey, RenewedLock)| owner_of(&lock.value) != owner.as_bytes();
        if !self.0.lost_locks.is_polled.get() && self.0.locks.borrow().iter().next().is_some_and(is_other) {
            warn_of_pooled_use(key, client, "several owners use one connection");
        }
    }

    /// Warns if another connection renews the lock that `owner` has released on this one.
    pub(crate) fn warn_if_renewed_elsewhere(
        &self,
        registry: &KeepaliveRegistry,
        key: &LockKey,
        owner: &OwnerId,
        client: &EventClient,
    ) {
        if !self.0.lost_locks.is_polled.get() && registry.is_renewed(key, owner.as_bytes()) {
            warn_of_pooled_use(key, client, "the lock was released on another connection");
        }
    }

    /// Stores the new value of a renewed lock after a call has rewritten the key. Does nothing if the owner or the fence differs.
    pub(crate) fn update_lock_value(&self, key: &LockKey, owner: &OwnerId, value: &Arc<[u8]>) {
        if let Some(lock) = self.0.locks.borrow_mut().get_mut(key)
            && owner_of(&lock.value) == owner.as_bytes()
            && parse_fence(&lock.value) == parse_fence(value)
        {
            lock.value = value.clone();
        }
    }

    pub(crate) fn start_renewing(&self, renewals: &Arc<Renewals>, granted: RenewableGrant) {
        let RenewableGrant {
            key,
            owner,
            value,
            lease_ms,
            earliest_lease_start,
            binding,
            max_hold_deadline,
            release_delay_ms,
            service_link,
        } = granted;
        let now = renewals.node.clock.now();
        let max_hold_deadline = max_hold_deadline.unwrap_or(MonotonicTime(u64::MAX));
        let first_lease_ms = lease_ms.min(max_hold_deadline.micros_since(earliest_lease_start) / 1000);
        let lock = RenewedLock {
            value,
            lease_ms,
            binding,
            release_delay_ms: release_delay_ms.try_into().unwrap_or(u32::MAX),
            max_hold_deadline,
            next_renewal_at: earliest_lease_start.plus_ms(renewal_interval_ms(first_lease_ms)),
        };
        renewals.keepalives.register(
            &key,
            owner.as_bytes(),
            self.0.timer_signal(),
            earliest_lease_start,
            first_lease_ms,
        );
        let (before, is_earliest) = self.0.locks.borrow_mut().insert(&key, lock);
        if let Some(before) = before {
            let older = owner_of(&before.value);
            // The key has a new owner, so the previous one has lost it, unless it was released on another connection.
            if older != owner.as_bytes() && !renewals.keepalives.was_released(&key, older) {
                let is_expired = renewals.keepalives.check_loss_deadline(&key, older, now) <= now;
                let reason = if is_expired { LOSS_REASON_EXPIRED } else { "taken" };
                self.0.report_loss(renewals, &key, &before, reason);
            }
            renewals.keepalives.unregister(&key, older, self.0.timer_signal());
        }
        let mut renewers = self.0.renewers.borrow_mut();
        if !renewers.iter().any(|(db, _)| *db == key.db) {
            let renewer = UpstreamRenewer { renewals: renewals.clone(), service_link };
            renewers.push((key.db, Rc::new(renewer)));
        }
        drop(renewers);
        self.0.ensure_timer_task(renewals, is_earliest);
    }
}

#[cold]
fn warn_of_pooled_use(key: &LockKey, client: &EventClient, evidence: &str) {
    static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
    if let Some(times) = LOG_LIMITER.record_occurrence() {
        tracing::warn!(
            %key, client = client.session_id, evidence, times,
            "KEEPALIVE or EPHEMERAL seems to be used on a pooled or shared connection, where another task's timeout or \
             reconnect ends the lock unnoticed; give the lock a connection of its own, or see docs/start/client-packages.md"
        );
    }
}
