//! Renews one lock, and handles renewals that fail or come too late.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use super::super::detached::Errand;
use super::super::holds::HoldEnd;
use super::super::{Coordinator, holder};
use super::KeepaliveConnection;
use super::bell::RenewalBell;
use super::deadline::{LeaseOutcome, deadline_of};
use super::kept::KeptLock;
use crate::commands::lock_args::Bond;
use crate::domain::{Fence, LockKey, Moment, OwnerId};
use crate::events::What;
use crate::locks::Event;
use crate::observe::fault::{Fault, caught};
use crate::store::value::{Fields, is_same_hold};
use crate::store::{Outcome, StoreError};
use crate::upstream::call::{CallError, Caller};

/// The final lease outlasts `max_hold` by this many ms, plus 1 % for clock drift.
pub(super) const LAST_MARGIN_MS: u64 = 50;

/// The loss reason for a hold that reached `max_hold`.
const HELD_TOO_LONG: &str = "max_hold";
/// The loss reason when the deadline passed before a renewal was confirmed.
pub(super) const EXPIRED: &str = "expired";

/// Renews and releases the locks of one database. Erases the type of the link.
pub(super) trait RenewalWay {
    /// Spawns one renewal of `key`, which schedules the next on `connection`.
    fn renew(self: Rc<Self>, key: LockKey, connection: Weak<KeepaliveConnection>);
    /// Unregisters the lock, and releases it if it is ephemeral.
    fn connection_has_closed(&self, key: &LockKey, lock: &KeptLock, bell: &Arc<RenewalBell>);
    fn errand(&self) -> Errand;
}

/// A [`Renewer`] that uses Lockgate's own link to one database.
pub(super) struct Service<C> {
    pub coordinator: Arc<Coordinator>,
    pub caller: C,
}

/// Why a key stopped holding the value that was being renewed.
enum FoundInstead {
    /// Another call of the owner repeated the hold and wrote this value.
    Repeated(Arc<[u8]>),
    /// The owner released the lock, or holds it under a new grant.
    Let,
    /// The lock was lost, for this reason.
    Lost(&'static str),
}

impl<C: Caller> RenewalWay for Service<C> {
    fn renew(self: Rc<Self>, key: LockKey, connection: Weak<KeepaliveConnection>) {
        tokio::task::spawn_local(async move {
            let pause_ms = match caught(self.renew_before_deadline(&key, &connection)).await {
                Ok(pause_ms) => pause_ms,
                Err(Fault) => Some(1),
            };
            if let (Some(connection), Some(pause_ms)) = (connection.upgrade(), pause_ms) {
                connection.is_due_in(&self.coordinator, &key, pause_ms);
            }
        });
    }

    fn connection_has_closed(&self, key: &LockKey, lock: &KeptLock, bell: &Arc<RenewalBell>) {
        let (coordinator, owner) = (&self.coordinator, holder(&lock.value));
        coordinator.keepalives.ends(key, owner, bell);
        if lock.bond != Bond::Ephemeral {
            return;
        }
        let held_us = coordinator.hold_ends(key, HoldEnd::AsNoted);
        let fence = Fields::read(&lock.value).map(|fields| fields.fence);
        coordinator.happens(What::Released { held_us }, key, owner, fence, coordinator.now());
        let event = Event::GivesBack { value: lock.value.clone(), lease_ms: lock.lease_ms };
        let fed = coordinator.shards.feed_always(key, event, coordinator.now());
        coordinator.carry_out(fed, key, &self.caller);
    }

    fn errand(&self) -> Errand {
        self.coordinator.errands.begin()
    }
}

impl<C: Caller> Service<C> {
    /// Like [`Self::renew_once`], but reports the lock as lost at its deadline, however long the upstream takes to reply.
    async fn renew_before_deadline(&self, key: &LockKey, connection: &Weak<KeepaliveConnection>) -> Option<u64> {
        let mut renewal = std::pin::pin!(self.renewed(key, connection));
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
    fn enforce_deadline(&self, key: &LockKey, weak: &Weak<KeepaliveConnection>) -> Option<Moment> {
        let (coordinator, connection, now) = (&self.coordinator, weak.upgrade()?, self.coordinator.now());
        let (value, ends) = connection.kept.borrow_mut().get_mut(key).map(|lock| (lock.value.clone(), lock.ends))?;
        let owner = holder(&value);
        let deadline = coordinator.keepalives.check_deadline(key, owner, now).min(ends);
        if now < deadline {
            return Some(deadline);
        }
        if ends <= now.plus_ms(LAST_MARGIN_MS) {
            self.is_held_no_longer(key, &value, weak);
            return None;
        }
        // The key is left to expire, so that the holder has the margin to stop.
        let lock = connection.kept.borrow_mut().take(key, |_| true)?;
        let has_let_go = coordinator.keepalives.has_let_go(key, owner);
        coordinator.keepalives.ends(key, owner, connection.bell());
        if !has_let_go {
            connection.has_lost(coordinator, key, &lock, EXPIRED);
        }
        None
    }

    /// Returns the delay until the next renewal in ms, or `None` if renewal has ended.
    async fn renewed(&self, key: &LockKey, connection: &Weak<KeepaliveConnection>) -> Option<u64> {
        let (value, ends, lease_ms) = {
            let connection = connection.upgrade()?;
            let mut kept = connection.kept.borrow_mut();
            let lock = kept.get_mut(key)?;
            (lock.value.clone(), lock.ends, lock.lease_ms)
        };
        let coordinator = &self.coordinator;
        let sent_at = coordinator.now();
        let left_ms = ends.since_us(sent_at) / 1000;
        if left_ms == 0 {
            self.is_held_no_longer(key, &value, connection);
            return None;
        }
        // This node releases the lock at `max_hold`. If the process dies, the lease expires shortly afterwards.
        let last_ms = left_ms.saturating_add(LAST_MARGIN_MS + left_ms / 100);
        let (lease_ms, is_last) = (lease_ms.min(last_ms), last_ms < lease_ms);
        let proves = if is_last { ends } else { deadline_of(sent_at, lease_ms) };
        let ticket = coordinator.keepalives.begin_renewal(key, holder(&value), sent_at, proves);
        let renewed = coordinator.store.renew(&self.caller, key, &value, lease_ms).await;
        ticket.finish(if matches!(renewed, Ok(true)) { LeaseOutcome::Applied } else { LeaseOutcome::NotApplied });
        match renewed {
            Ok(true) => {
                let now = coordinator.now();
                coordinator.holds.by_key.extended(key, lease_ms, now);
                coordinator.fed(key, Event::Extended { lease_ms }, &self.caller);
                let pause_ms = if is_last { lease_ms } else { lease_ms / 2 };
                Some(pause_ms.saturating_sub(now.since_us(sent_at) / 1000).max(1))
            }
            // The key holds another value, or none.
            Ok(false) => self.look_what_became(key, &value, connection).await,
            // The key was overwritten with another type.
            Err(error) if error.is_wrong_type() => self.look_what_became(key, &value, connection).await,
            Err(error) => {
                tracing::debug!(%key, %error, "could not renew a lease; retrying");
                Some(retry_pause_ms(lease_ms))
            }
        }
    }

    /// Ends a hold that has reached `max_hold`: notifies the holder and hands the lock over.
    fn is_held_no_longer(&self, key: &LockKey, value: &Arc<[u8]>, connection: &Weak<KeepaliveConnection>) {
        let coordinator = &self.coordinator;
        let Some(connection) = connection.upgrade() else { return };
        let lock = connection.kept.borrow_mut().take(key, |lock| Arc::ptr_eq(&lock.value, value));
        let Some(lock) = lock else { return };
        coordinator.keepalives.ends(key, holder(value), connection.bell());
        coordinator.holds.unindex(key, None);
        connection.has_lost(coordinator, key, &lock, HELD_TOO_LONG);
        let event = Event::GivesBack { value: value.clone(), lease_ms: lock.lease_ms };
        let fed = coordinator.shards.feed_always(key, event, coordinator.now());
        coordinator.carry_out(fed, key, &self.caller);
    }

    /// Handles a renewal that did not find `value` in the key. Returns the delay in ms if renewal continues.
    async fn look_what_became(
        &self,
        key: &LockKey,
        value: &Arc<[u8]>,
        connection: &Weak<KeepaliveConnection>,
    ) -> Option<u64> {
        let (coordinator, owner) = (&self.coordinator, OwnerId::new(holder(value))?);
        // The entry may have been updated or replaced on this connection while the renewal was in flight.
        let is_this = |lock: &KeptLock| Arc::ptr_eq(&lock.value, value);
        let lease_ms = {
            let connection = connection.upgrade()?;
            let mut kept = connection.kept.borrow_mut();
            match kept.get_mut(key)? {
                lock if is_this(lock) => lock.lease_ms,
                _ => return Some(1),
            }
        };
        let found = match coordinator.keepalives.has_let_go(key, owner.as_bytes()) {
            true => Ok(FoundInstead::Let),
            false => coordinator.found_instead(&self.caller, key, &owner, value).await,
        };
        let Ok(found) = found else { return Some(retry_pause_ms(lease_ms)) };
        let connection = connection.upgrade()?;
        let mut kept = connection.kept.borrow_mut();
        let lock = kept.get_mut(key)?;
        if !is_this(lock) {
            return Some(1);
        }
        if let FoundInstead::Repeated(now) = found {
            // Another call of the owner repeated this hold. Renewal continues, but closing this connection must not release it.
            (lock.value, lock.bond) = (now, Bond::KeepAlive);
            return Some(1);
        }
        let lock = kept.take(key, is_this)?;
        drop(kept);
        // The owner may have released the lock on another connection during the read.
        let has_let_go = coordinator.keepalives.has_let_go(key, owner.as_bytes());
        coordinator.keepalives.ends(key, owner.as_bytes(), connection.bell());
        if let (false, FoundInstead::Lost(reason)) = (has_let_go, found) {
            connection.has_lost(coordinator, key, &lock, reason);
        }
        None
    }
}

impl LeaseOutcome {
    /// Classifies a script's result. `is_applied` inspects a successful reply.
    pub(in crate::coordinator) fn of<T>(result: &Result<T, StoreError>, is_applied: impl FnOnce(&T) -> bool) -> Self {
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

impl Coordinator {
    /// Reads the key to find out what happened to the grant `value`, whose deadline has not passed.
    async fn found_instead<C: Caller>(
        &self,
        service: &C,
        key: &LockKey,
        owner: &OwnerId,
        value: &[u8],
    ) -> Result<FoundInstead, StoreError> {
        let held = match self.store.look(service, key, true).await {
            Ok(held) => held,
            Err(error) if error.is_wrong_type() => return Ok(FoundInstead::Lost("taken")),
            Err(error) => return Err(error),
        };
        Ok(match held {
            Some(held) if is_same_hold(&held.value, value) => FoundInstead::Repeated(held.value),
            Some(held) if holder(&held.value) == owner.as_bytes() => FoundInstead::Let,
            Some(_) => FoundInstead::Lost("taken"),
            None => FoundInstead::Lost("freed"),
        })
    }

    /// [`Store::extend`](crate::store::Store::extend), which also moves the deadline of a renewed lock.
    pub(in crate::coordinator) async fn set_lease<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        owner: &[u8],
        fence: Option<Fence>,
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<Outcome, StoreError> {
        let ticket = self.keepalives.begin_extension(key, owner, lease_ms, || self.now());
        let extended = self.store.extend(caller, key, owner, fence, lease_ms, is_rule_key).await;
        ticket.finish(LeaseOutcome::of(&extended, |outcome| *outcome == Outcome::Released));
        extended
    }

    pub(super) fn note_loss(&self, key: &LockKey, owner: &OwnerId, value: &[u8], reason: &str) {
        self.holds.by_key.ended(key, self.now());
        let fence = Fields::read(value).map(|fields| fields.fence);
        self.happens(What::Lost { reason }, key, owner.as_bytes(), fence, self.now());
        let fence = fence.map_or(0, |fence| fence.0);
        tracing::warn!(%key, owner = %owner.as_bytes().escape_ascii(), fence, reason, "a renewed lock was lost");
    }
}
