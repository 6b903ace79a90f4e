//! Renews one lock, and handles renewals that fail or come too late.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::value::{extended_value, is_same_hold, owner_of};
use lockgate_node::hold_id::HoldId;
use lockgate_node::tasks::BackgroundTasks;
use lockgate_resp::commands::lock_args::LockConnectionBinding;
use lockgate_telemetry::panic_guard::catch_panic;

use super::connection::{ConnectionRenewals, LeaseRenewer};
use super::renewed::RenewedLock;
use super::{LOSS_REASON_EXPIRED, MAX_HOLD_LEASE_MARGIN_MS, Renewals, renewal_retry_pause_ms};
use crate::confirmation::WrittenLease;
use crate::events::{EndCause, Ended, HoldChange};
use crate::holds::{LeaseOutcome, RenewalSignal, renewal_interval_ms, safe_lease_deadline};
use crate::logic::queue::Event;
use crate::value::parse_fence;
use lockgate_upstream::call::caller::LinkCaller;

/// A [`LeaseRenewer`] that uses Lockgate's own link to one database.
#[derive(Clone)]
pub struct UpstreamRenewer {
    pub renewals: Arc<Renewals>,

    pub service_link: LinkCaller,
}

impl LeaseRenewer for UpstreamRenewer {
    fn renew(self: Rc<Self>, key: LockKey, connection: Weak<ConnectionRenewals>) {
        tokio::task::spawn_local(async move {
            let pause_ms = catch_panic(self.renew_before_deadline(&key, &connection)).await.unwrap_or(Some(1));
            if let (Some(connection), Some(pause_ms)) = (connection.upgrade(), pause_ms) {
                connection.schedule_renewal(&self.renewals, &key, pause_ms);
            }
        });
    }

    fn on_connection_closed(&self, key: &LockKey, lock: &RenewedLock, signal: &Arc<RenewalSignal>) {
        self.renewals.keepalives.unregister(key, owner_of(&lock.value), signal);
        match (lock.binding, lock.release_delay_ms) {
            (LockConnectionBinding::Ephemeral, 0) => self.release(key, &lock.value, lock.lease_ms),
            (LockConnectionBinding::Ephemeral, delay_ms) => self.release_later(key, lock, delay_ms.into()),
            _ => {}
        }
    }

    fn background_tasks(&self) -> Arc<BackgroundTasks> {
        self.renewals.node.tasks.clone()
    }
}

impl UpstreamRenewer {
    /// Ends the hold that was granted with `value`, unless its owner has acquired it again.
    fn release(&self, key: &LockKey, value: &Arc<[u8]>, lease_ms: u64) {
        let ended = Ended::of_value(EndCause::Disconnected, value);
        self.renewals.holds.apply(key, HoldChange::Ended(ended), self.renewals.node.clock.now());
        self.undo_grant_even_if_extended(key, value, lease_ms);
    }

    /// An extension can change the value until the first undo has run, so the extended value goes second.
    fn undo_grant_even_if_extended(&self, key: &LockKey, value: &Arc<[u8]>, lease_ms: u64) {
        for value in std::iter::once(value.clone()).chain(extended_value(value)) {
            self.renewals.queue_driver.undo_grant(&key.lock(), value, lease_ms, &self.service_link);
        }
    }

    /// Makes the lease last for at least `delay_ms`, and ends the hold then. Both steps compare the whole value, so an owner that has
    /// acquired the lock again meanwhile keeps it.
    fn release_later(&self, key: &LockKey, lock: &RenewedLock, delay_ms: u64) {
        let this = self.clone();
        let key = key.clone();
        let value = lock.value.clone();
        let lease_ms = lock.lease_ms;
        let due_at = self.renewals.node.clock.now().plus_ms(delay_ms);
        self.renewals.node.tasks.spawn(Box::pin(async move {
            let extended = extended_value(&value);
            let is_gone = async |value: &[u8]| {
                matches!(
                    this.renewals.node.store.renew_lease(&this.service_link, &key, value, delay_ms).await,
                    Ok(false)
                )
            };
            let mut has_ended = is_gone(&value).await;
            if has_ended && let Some(extended) = &extended {
                has_ended = is_gone(extended).await;
            }
            if has_ended {
                return;
            }
            // A node that stops does not wait for this. The lease then ends by itself.
            tokio::task::spawn_local(async move {
                this.renewals.node.clock.sleep_until(due_at).await;
                let held = this.renewals.node.store.read_holder(&this.service_link, &key, true).await;
                if held.is_ok_and(|held| held.is_some_and(|held| held.value == value || Some(held.value) == extended)) {
                    this.release(&key, &value, lease_ms);
                }
            });
        }));
    }

    /// Like [`Self::renew_once`], but reports the lock as lost at its deadline, however long the upstream takes to reply.
    async fn renew_before_deadline(&self, key: &LockKey, connection: &Weak<ConnectionRenewals>) -> Option<u64> {
        let mut renewal = std::pin::pin!(self.renew_once(key, connection));
        loop {
            let deadline = self.enforce_deadline(key, connection)?;
            tokio::select! {
                biased;
                pause_ms = &mut renewal => return pause_ms,
                () = self.renewals.node.clock.sleep_until(deadline) => {}
            }
        }
    }

    /// Returns the lock's deadline. If it has passed, stops renewing the lock, notifies the holder and returns `None`.
    fn enforce_deadline(&self, key: &LockKey, weak: &Weak<ConnectionRenewals>) -> Option<MonotonicTime> {
        let renewals = &self.renewals;
        let connection = weak.upgrade()?;
        let now = self.renewals.node.clock.now();
        let (value, hold_deadline) =
            connection.locks.borrow_mut().get_mut(key).map(|lock| (lock.value.clone(), lock.max_hold_deadline))?;
        let deadline = renewals.keepalives.check_loss_deadline(key, owner_of(&value), now).min(hold_deadline);
        if now < deadline {
            return Some(deadline);
        }
        if hold_deadline <= now.plus_ms(MAX_HOLD_LEASE_MARGIN_MS) {
            self.end_at_max_hold(key, &value, weak);
            return None;
        }
        // Let the key expire instead of deleting it, so that the holder has the rest of the lease to stop its work.
        let lock = connection.locks.borrow_mut().remove_if(key, |_| true)?;
        connection.unregister(renewals, key, &lock, Some(LOSS_REASON_EXPIRED));
        None
    }

    /// Renews the lock. Returns the delay until the next renewal in ms, or `None` if the lock is no longer renewed.
    async fn renew_once(&self, key: &LockKey, connection: &Weak<ConnectionRenewals>) -> Option<u64> {
        let read = |lock: &mut RenewedLock| (lock.value.clone(), lock.max_hold_deadline, lock.lease_ms);
        let (value, hold_deadline, lease_ms) = connection.upgrade()?.locks.borrow_mut().get_mut(key).map(read)?;
        let renewals = &self.renewals;
        let sent_at = self.renewals.node.clock.now();
        let left_ms = hold_deadline.micros_since(sent_at) / 1000;
        if left_ms == 0 {
            self.end_at_max_hold(key, &value, connection);
            return None;
        }
        if renewals.confirmation.is_cut_off(key.lock_name()) {
            return Some(renewal_retry_pause_ms(lease_ms));
        }
        // This node releases the lock at `max_hold`. If the process dies, the lease expires shortly afterwards.
        let last_ms = left_ms.saturating_add(MAX_HOLD_LEASE_MARGIN_MS + left_ms / 100);
        let is_last = last_ms < lease_ms;
        let lease_ms = lease_ms.min(last_ms);
        let deadline_on_success = if is_last { hold_deadline } else { safe_lease_deadline(sent_at, lease_ms) };
        let renewal = renewals.keepalives.begin_renewal(key, owner_of(&value), sent_at, deadline_on_success);
        let recorded_lease = || renewals.holds.table().open_hold(key).and_then(|hold| hold.lease());
        let earlier_lease = recorded_lease();
        let renewed = renewals.node.store.renew_lease(&self.service_link, key, &value, lease_ms).await;
        match renewed {
            // A repeat has overtaken this reply. It has set another lease, and ended the renewals.
            Ok(true) if !renewals.keepalives.is_renewed(key, owner_of(&value)) && recorded_lease() != earlier_lease => {
                Some(1)
            }
            Ok(true) => {
                let now = renewals.node.clock.now();
                // The reply can come after the next holder's grant.
                let hold = Some(HoldId::from_value(&value));
                renewals.holds.apply(key, HoldChange::Extended { hold, until: now.plus_ms(lease_ms) }, now);
                self.renewals.queue_driver.apply_event(&key.lock(), Event::Extended { lease_ms }, &self.service_link);
                let owner = owner_of(&value);
                let fence = parse_fence(&value);
                let lease = WrittenLease::Extended { owner, fence, sent_at, lease_ms };
                if let Err(why) = renewals.confirmation.confirm(&self.service_link, key, lease).await {
                    tracing::debug!(%key, %why, "a renewal was not confirmed; retrying");
                    return Some(renewal_retry_pause_ms(lease_ms));
                }
                renewal.finish(LeaseOutcome::Applied);
                let pause_ms = if is_last { lease_ms } else { renewal_interval_ms(lease_ms) };
                Some(pause_ms.saturating_sub(renewals.node.clock.now().micros_since(sent_at) / 1000).max(1))
            }
            Err(error) if !error.is_wrong_type() => {
                tracing::debug!(%key, %error, "could not renew a lease; retrying");
                Some(renewal_retry_pause_ms(lease_ms))
            }
            // The key is free, or holds another value or type.
            _ => self.on_renewal_rejected(key, &value, connection).await,
        }
    }

    /// Ends a hold that has reached `max_hold`: notifies the holder and hands the lock over.
    fn end_at_max_hold(&self, key: &LockKey, value: &Arc<[u8]>, connection: &Weak<ConnectionRenewals>) {
        let renewals = &self.renewals;
        let Some(connection) = connection.upgrade() else { return };
        let lock = connection.locks.borrow_mut().remove_if(key, |lock| Arc::ptr_eq(&lock.value, value));
        let Some(lock) = lock else { return };
        renewals.keepalives.unregister(key, owner_of(value), connection.timer_signal());

        connection.report_loss(renewals, key, &lock, "max_hold");
        self.undo_grant_even_if_extended(key, value, lock.lease_ms);
    }

    /// Handles a renewal that did not find `value` in the key. Returns the delay in ms if renewal continues.
    async fn on_renewal_rejected(
        &self,
        key: &LockKey,
        value: &Arc<[u8]>,
        connection: &Weak<ConnectionRenewals>,
    ) -> Option<u64> {
        let renewals = &self.renewals;
        let owner = owner_of(value);
        // The entry may have been updated or replaced on this connection while the renewal was in flight.
        let is_same_grant = |lock: &RenewedLock| Arc::ptr_eq(&lock.value, value);
        let lease_ms = match connection.upgrade()?.locks.borrow_mut().get_mut(key)? {
            lock if is_same_grant(lock) => lock.lease_ms,
            _ => return Some(1),
        };
        let mut repeated = None;
        let mut loss = None;
        if !renewals.keepalives.was_released(key, owner) {
            match renewals.node.store.read_holder(&self.service_link, key, true).await {
                Ok(Some(held)) if is_same_hold(&held.value, value) => repeated = Some(held.value),
                // The owner holds the lock under a new grant.
                Ok(Some(held)) if owner_of(&held.value) == owner => {}
                Ok(None) => loss = Some("freed"),
                Err(error) if !error.is_wrong_type() => return Some(renewal_retry_pause_ms(lease_ms)),
                _ => loss = Some("taken"),
            }
        }
        let connection = connection.upgrade()?;
        let mut locks = connection.locks.borrow_mut();
        let lock = locks.get_mut(key)?;
        if !is_same_grant(lock) {
            return Some(1);
        }
        if let Some(value) = repeated {
            if extended_value(&lock.value).as_ref() != Some(&value) {
                // The owner reacquired the lock in another call. Keep renewing it, but do not release it when this connection closes.
                lock.binding = LockConnectionBinding::KeepAlive;
            }
            lock.value = value;
            return Some(1);
        }
        let lock = locks.remove_if(key, is_same_grant)?;
        drop(locks);
        connection.unregister(renewals, key, &lock, loss);
        None
    }
}
