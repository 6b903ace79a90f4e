//! Renews one lock, and handles renewals that fail or come too late.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use super::super::detached::BackgroundTaskGuard;
use super::super::holds::HoldEnd;
use super::super::{LockService, holder};
use super::KeepaliveConnection;
use super::deadline::{LeaseOutcome, deadline_of};
use super::renewed::RenewedLock;
use super::signal::RenewalSignal;
use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::Event;
use lockgate_resp::commands::lock_args::ConnectionBinding;
use lockgate_store::value::{LockValue, is_same_hold};
use lockgate_store::{HoldOutcome, StoreError};
use lockgate_telemetry::events::LockEventKind;
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};
use lockgate_upstream::call::{CallError, Caller};

/// The final lease outlasts `max_hold` by this many ms, plus 1 % for clock drift.
pub(super) const FINAL_LEASE_MARGIN_MS: u64 = 50;

/// The loss reason for a hold that reached `max_hold`.
const MAX_HOLD_REASON: &str = "max_hold";
/// The loss reason when the deadline passed before a renewal was confirmed.
pub(super) const EXPIRED_REASON: &str = "expired";

/// Renews and releases the locks of one database. Erases the type of the link.
pub(super) trait Renewer {
    /// Spawns one renewal of `key`, which schedules the next on `connection`.
    fn renew(self: Rc<Self>, key: LockKey, connection: Weak<KeepaliveConnection>);
    /// Unregisters the lock, and releases it if it is ephemeral.
    fn on_connection_closed(&self, key: &LockKey, lock: &RenewedLock, signal: &Arc<RenewalSignal>);
    fn begin_background_task(&self) -> BackgroundTaskGuard;
}

/// A [`Renewer`] that uses Lockgate's own link to one database.
pub(super) struct LinkRenewer<C> {
    pub coordinator: Arc<LockService>,
    pub caller: C,
}

/// Why a key stopped holding the value that was being renewed.
enum GrantFate {
    /// Another call of the owner repeated the hold and wrote this value.
    Repeated(Arc<[u8]>),
    /// The owner released the lock, or holds it under a new grant.
    ReleasedByOwner,
    /// The lock was lost, for this reason.
    Lost(&'static str),
}

impl<C: Caller> Renewer for LinkRenewer<C> {
    fn renew(self: Rc<Self>, key: LockKey, connection: Weak<KeepaliveConnection>) {
        tokio::task::spawn_local(async move {
            let pause_ms = match catch_panic(self.renew_before_deadline(&key, &connection)).await {
                Ok(pause_ms) => pause_ms,
                Err(Panicked) => Some(1),
            };
            if let (Some(connection), Some(pause_ms)) = (connection.upgrade(), pause_ms) {
                connection.schedule_renewal(&self.coordinator, &key, pause_ms);
            }
        });
    }

    fn on_connection_closed(&self, key: &LockKey, lock: &RenewedLock, signal: &Arc<RenewalSignal>) {
        let (coordinator, owner) = (&self.coordinator, holder(&lock.value));
        coordinator.keepalives.unregister(key, owner, signal);
        if lock.bond != ConnectionBinding::Ephemeral {
            return;
        }
        let held_us = coordinator.record_hold_end(key, HoldEnd::Unconfirmed);
        let fence = LockValue::parse(&lock.value).map(|fields| fields.fence);
        coordinator.emit_event(LockEventKind::Released { held_us }, key, owner, fence, coordinator.now());
        let event = Event::UndoGrant { value: lock.value.clone(), lease_ms: lock.lease_ms };
        let effects = coordinator.shards.feed_or_create(key, event, coordinator.now());
        coordinator.execute_effects(effects, key, &self.caller);
    }

    fn begin_background_task(&self) -> BackgroundTaskGuard {
        self.coordinator.background_tasks.begin()
    }
}

impl<C: Caller> LinkRenewer<C> {
    /// Like [`Self::renew_once`], but reports the lock as lost at its deadline, however long the upstream takes to reply.
    async fn renew_before_deadline(&self, key: &LockKey, connection: &Weak<KeepaliveConnection>) -> Option<u64> {
        let mut renewal = std::pin::pin!(self.renew_once(key, connection));
        loop {
            let deadline = self.enforce_deadline(key, connection)?;
            tokio::select! {
                biased;
                pause_ms = &mut renewal => return pause_ms,
                () = self.coordinator.sleep_until(deadline) => {}
            }
        }
    }

    /// Returns the lock's deadline. If it has passed, stops renewing the lock, notifies the holder and returns `None`.
    fn enforce_deadline(&self, key: &LockKey, weak: &Weak<KeepaliveConnection>) -> Option<MonotonicTime> {
        let (coordinator, connection, now) = (&self.coordinator, weak.upgrade()?, self.coordinator.now());
        let (value, hold_deadline) =
            connection.renewed.borrow_mut().get_mut(key).map(|lock| (lock.value.clone(), lock.hold_deadline))?;
        let owner = holder(&value);
        let deadline = coordinator.keepalives.check_deadline(key, owner, now).min(hold_deadline);
        if now < deadline {
            return Some(deadline);
        }
        if hold_deadline <= now.plus_ms(FINAL_LEASE_MARGIN_MS) {
            self.end_at_max_hold(key, &value, weak);
            return None;
        }
        // The key is left to expire, so that the holder has the margin to stop.
        let lock = connection.renewed.borrow_mut().take(key, |_| true)?;
        let was_released = coordinator.keepalives.was_released(key, owner);
        coordinator.keepalives.unregister(key, owner, connection.signal());
        if !was_released {
            connection.report_loss(coordinator, key, &lock, EXPIRED_REASON);
        }
        None
    }

    /// Returns the delay until the next renewal in ms, or `None` if renewal has ended.
    async fn renew_once(&self, key: &LockKey, connection: &Weak<KeepaliveConnection>) -> Option<u64> {
        let (value, hold_deadline, lease_ms) = {
            let connection = connection.upgrade()?;
            let mut locks = connection.renewed.borrow_mut();
            let lock = locks.get_mut(key)?;
            (lock.value.clone(), lock.hold_deadline, lock.lease_ms)
        };
        let coordinator = &self.coordinator;
        let sent_at = coordinator.now();
        let left_ms = hold_deadline.since_us(sent_at) / 1000;
        if left_ms == 0 {
            self.end_at_max_hold(key, &value, connection);
            return None;
        }
        // This node releases the lock at `max_hold`. If the process dies, the lease expires shortly afterwards.
        let last_ms = left_ms.saturating_add(FINAL_LEASE_MARGIN_MS + left_ms / 100);
        let (lease_ms, is_last) = (lease_ms.min(last_ms), last_ms < lease_ms);
        let deadline_on_success = if is_last { hold_deadline } else { deadline_of(sent_at, lease_ms) };
        let ticket = coordinator.keepalives.begin_renewal(key, holder(&value), sent_at, deadline_on_success);
        let renewed = coordinator.store.renew(&self.caller, key, &value, lease_ms).await;
        ticket.finish(if matches!(renewed, Ok(true)) { LeaseOutcome::Applied } else { LeaseOutcome::NotApplied });
        match renewed {
            Ok(true) => {
                let now = coordinator.now();
                coordinator.holds.by_key.record_extension(key, lease_ms, now);
                coordinator.apply_event(key, Event::Extended { lease_ms }, &self.caller);
                let pause_ms = if is_last { lease_ms } else { lease_ms / 2 };
                Some(pause_ms.saturating_sub(now.since_us(sent_at) / 1000).max(1))
            }
            // The key holds another value, or none.
            Ok(false) => self.on_renewal_rejected(key, &value, connection).await,
            // The key was overwritten with another type.
            Err(error) if error.is_wrong_type() => self.on_renewal_rejected(key, &value, connection).await,
            Err(error) => {
                tracing::debug!(%key, %error, "could not renew a lease; retrying");
                Some(retry_pause_ms(lease_ms))
            }
        }
    }

    /// Ends a hold that has reached `max_hold`: notifies the holder and hands the lock over.
    fn end_at_max_hold(&self, key: &LockKey, value: &Arc<[u8]>, connection: &Weak<KeepaliveConnection>) {
        let coordinator = &self.coordinator;
        let Some(connection) = connection.upgrade() else { return };
        let lock = connection.renewed.borrow_mut().take(key, |lock| Arc::ptr_eq(&lock.value, value));
        let Some(lock) = lock else { return };
        coordinator.keepalives.unregister(key, holder(value), connection.signal());
        coordinator.holds.unindex(key, None);
        connection.report_loss(coordinator, key, &lock, MAX_HOLD_REASON);
        let event = Event::UndoGrant { value: value.clone(), lease_ms: lock.lease_ms };
        let effects = coordinator.shards.feed_or_create(key, event, coordinator.now());
        coordinator.execute_effects(effects, key, &self.caller);
    }

    /// Handles a renewal that did not find `value` in the key. Returns the delay in ms if renewal continues.
    async fn on_renewal_rejected(
        &self,
        key: &LockKey,
        value: &Arc<[u8]>,
        connection: &Weak<KeepaliveConnection>,
    ) -> Option<u64> {
        let (coordinator, owner) = (&self.coordinator, OwnerId::new(holder(value))?);
        // The entry may have been updated or replaced on this connection while the renewal was in flight.
        let is_same_grant = |lock: &RenewedLock| Arc::ptr_eq(&lock.value, value);
        let lease_ms = {
            let connection = connection.upgrade()?;
            let mut locks = connection.renewed.borrow_mut();
            match locks.get_mut(key)? {
                lock if is_same_grant(lock) => lock.lease_ms,
                _ => return Some(1),
            }
        };
        let fate = match coordinator.keepalives.was_released(key, owner.as_bytes()) {
            true => Ok(GrantFate::ReleasedByOwner),
            false => coordinator.read_grant_fate(&self.caller, key, &owner, value).await,
        };
        let Ok(fate) = fate else { return Some(retry_pause_ms(lease_ms)) };
        let connection = connection.upgrade()?;
        let mut locks = connection.renewed.borrow_mut();
        let lock = locks.get_mut(key)?;
        if !is_same_grant(lock) {
            return Some(1);
        }
        if let GrantFate::Repeated(now) = fate {
            // Another call of the owner repeated this hold. Renewal continues, but closing this connection must not release it.
            (lock.value, lock.bond) = (now, ConnectionBinding::KeepAlive);
            return Some(1);
        }
        let lock = locks.take(key, is_same_grant)?;
        drop(locks);
        // The owner may have released the lock on another connection during the read.
        let was_released = coordinator.keepalives.was_released(key, owner.as_bytes());
        coordinator.keepalives.unregister(key, owner.as_bytes(), connection.signal());
        if let (false, GrantFate::Lost(reason)) = (was_released, fate) {
            connection.report_loss(coordinator, key, &lock, reason);
        }
        None
    }
}

impl LeaseOutcome {
    /// Classifies a script's result. `is_applied` inspects a successful reply.
    pub(crate) fn of<T>(result: &Result<T, StoreError>, is_applied: impl FnOnce(&T) -> bool) -> Self {
        match result {
            Ok(reply) if is_applied(reply) => LeaseOutcome::Applied,
            Err(StoreError::Call(CallError::Lost(_)) | StoreError::NoMajority(_)) => LeaseOutcome::Unknown,
            _ => LeaseOutcome::NotApplied,
        }
    }
}

/// The pause before retrying a failed renewal.
pub(super) fn retry_pause_ms(lease_ms: u64) -> u64 {
    (lease_ms / 16).clamp(1, 1000)
}

impl LockService {
    /// Reads the key to find out what happened to the grant `value`, whose deadline has not passed.
    async fn read_grant_fate<C: Caller>(
        &self,
        service: &C,
        key: &LockKey,
        owner: &OwnerId,
        value: &[u8],
    ) -> Result<GrantFate, StoreError> {
        let held = match self.store.read_holder(service, key, true).await {
            Ok(held) => held,
            Err(error) if error.is_wrong_type() => return Ok(GrantFate::Lost("taken")),
            Err(error) => return Err(error),
        };
        Ok(match held {
            Some(held) if is_same_hold(&held.value, value) => GrantFate::Repeated(held.value),
            Some(held) if holder(&held.value) == owner.as_bytes() => GrantFate::ReleasedByOwner,
            Some(_) => GrantFate::Lost("taken"),
            None => GrantFate::Lost("freed"),
        })
    }

    /// [`Store::extend`](lockgate_store::Store::extend), which also moves the deadline of a renewed lock.
    pub(crate) async fn set_lease<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        owner: &[u8],
        fence: Option<Fence>,
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HoldOutcome, StoreError> {
        let ticket = self.keepalives.begin_extension(key, owner, lease_ms, || self.now());
        let extended = self.store.extend(caller, key, owner, fence, lease_ms, is_rule_key).await;
        ticket.finish(LeaseOutcome::of(&extended, |outcome| *outcome == HoldOutcome::Applied));
        extended
    }

    pub(super) fn record_loss(&self, key: &LockKey, owner: &OwnerId, value: &[u8], reason: &str) {
        self.holds.by_key.record_end(key, self.now());
        let fence = LockValue::parse(value).map(|fields| fields.fence);
        self.emit_event(LockEventKind::Lost { reason }, key, owner.as_bytes(), fence, self.now());
        let fence = fence.map_or(0, |fence| fence.0);
        tracing::warn!(%key, owner = %owner.as_bytes().escape_ascii(), fence, reason, "a renewed lock was lost");
    }
}
