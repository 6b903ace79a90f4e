//! The first lease of a renewed lock. A waiter does not know exactly when it was granted the lock, only that this was after its call began.
//! So a call that took long renews the lease before it replies to the client.
//!
//! Any other counts its lease from the call, up to a quarter of it before the grant, so `lock.lost` can come that much early.

use std::cell::Cell;
use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::value::is_same_hold;
use lockgate_resp::commands::lock_args::LockConnectionBinding;
use lockgate_store::StoreError;

use super::{MAX_HOLD_LEASE_MARGIN_MS, Renewals, renewal_retry_pause_ms};
use crate::holds::safe_lease_deadline;
use lockgate_upstream::call::caller::LinkCaller;

/// The renewal before the reply to the client may take this long, even if the call's `WAIT` time is over.
const FIRST_RENEWAL_TIMEOUT_MIN_MS: u64 = 1000;

/// The duration and the earliest possible start of the lease that an acquire call will be granted.
pub struct InitialLease {
    pub lease_ms: u64,

    is_auto_renewed: bool,
    earliest_start: Cell<MonotonicTime>,
    has_ended: Cell<bool>,
}

impl InitialLease {
    /// `start` is the time at which the acquire call began.
    pub fn new(lease_ms: u64, binding: LockConnectionBinding, start: MonotonicTime) -> Self {
        InitialLease {
            lease_ms,

            is_auto_renewed: binding != LockConnectionBinding::None,
            earliest_start: Cell::new(start),
            has_ended: Cell::new(false),
        }
    }

    pub fn earliest_start(&self) -> MonotonicTime {
        self.earliest_start.get()
    }

    /// Whether the last renewal has found the lock gone.
    pub fn has_ended(&self) -> bool {
        self.has_ended.get()
    }

    /// Whether the lock is to be renewed and more than a quarter of its lease may have elapsed.
    pub fn needs_renewal(&self, now: MonotonicTime) -> bool {
        self.is_auto_renewed && now > self.earliest_start().plus_ms(self.lease_ms / 4)
    }

    /// Renews the newly granted lock, with retries until the call's deadline. Returns `false` if the upstream does not answer and the lease
    /// may be over. Returns `true` even if the lock is gone: the client then gets the grant, followed by a loss notification.
    pub async fn renew(
        &self,
        renewals: &Renewals,
        (service, user): (&LinkCaller, &[u8]),
        (key, value): (&LockKey, &Arc<[u8]>),
        call_deadline: Option<MonotonicTime>,
    ) -> bool {
        let now = renewals.node.clock.now();
        let timeout_at = now.plus_ms(FIRST_RENEWAL_TIMEOUT_MIN_MS).max(call_deadline.unwrap_or(now));
        let attempts = async {
            loop {
                if let Ok(is_held) = self.renew_once(renewals, (service, user), key, value).await {
                    self.has_ended.set(!is_held);
                    return true;
                }
                if renewals.node.clock.now() > now.plus_ms(self.lease_ms) || renewals.wait_queues.is_closing() {
                    return false;
                }
                renewals.node.clock.sleep_ms(renewal_retry_pause_ms(self.lease_ms), None).await;
            }
        };
        let is_answered = tokio::select! {
            biased;
            is_answered = attempts => is_answered,
            () = renewals.node.clock.sleep_until(timeout_at) => false,
        };
        is_answered || renewals.node.clock.now() < safe_lease_deadline(self.earliest_start(), self.lease_ms)
    }

    /// Returns whether the lock is still held.
    async fn renew_once(
        &self,
        renewals: &Renewals,
        (service, user): (&LinkCaller, &[u8]),
        key: &LockKey,
        value: &Arc<[u8]>,
    ) -> Result<bool, StoreError> {
        let mut value = value.clone();
        loop {
            let left_ms = renewals.holds.remaining_hold_ms(key, user, &value).unwrap_or(u64::MAX);
            let lease_ms = self.lease_ms.min(left_ms.saturating_add(MAX_HOLD_LEASE_MARGIN_MS));
            let sent_at = renewals.node.clock.now();
            match renewals.node.store.renew_lease(service, key, &value, lease_ms).await {
                Ok(true) => {
                    self.earliest_start.set(sent_at);
                    return Ok(true);
                }
                Ok(false) => {}
                Err(error) if error.is_wrong_type() => return Ok(false),
                Err(error) => return Err(error),
            }
            // The owner may have reacquired the lock in another call, which changes the stored value.
            match renewals.node.store.read_holder(service, &key.for_value(&value), true).await? {
                Some(held) if held.value != value && is_same_hold(&held.value, &value) => value = held.value,
                _ => return Ok(false),
            }
        }
    }
}
