//! The lease that a renewed lock starts with. A waiter is granted by a script that another call has sent, and the reply to that may be late
//! or lost. All that is certain is that the lease began after the call did, so a call that has taken long renews it before it is answered.

use std::cell::Cell;
use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::value::is_same_hold;
use lockgate_resp::commands::lock_args::ConnectionBinding;
use lockgate_store::StoreError;
use lockgate_upstream::call::Caller;

use super::deadline::deadline_of;
use super::{FINAL_LEASE_MARGIN_MS, retry_pause_ms};
use crate::shared::Shared;

/// The renewal may take this long even if the call's `WAIT` is over, in ms.
const TIMEOUT_MIN_MS: u64 = 1000;

/// What is known about the lease that a call will be granted.
pub struct FirstLease {
    pub lease_ms: u64,
    is_renewed: bool,
    /// The lease starts no earlier than this.
    start: Cell<MonotonicTime>,
}

impl FirstLease {
    /// For a call that begins at `start`.
    pub fn new(lease_ms: u64, binding: ConnectionBinding, start: MonotonicTime) -> Self {
        FirstLease { lease_ms, is_renewed: binding != ConnectionBinding::None, start: Cell::new(start) }
    }

    pub fn start(&self) -> MonotonicTime {
        self.start.get()
    }

    /// Whether the lock is to be renewed and more than a quarter of its lease may have elapsed.
    pub fn needs_renewal(&self, shared: &Shared) -> bool {
        self.is_renewed && shared.now() > self.start().plus_ms(self.lease_ms / 4)
    }

    /// Renews the grant `value`, and retries until the call's deadline. Returns `false` if the upstream does not answer and the lease may
    /// be over. A grant that is gone is not an error here: it is answered, and then reported as lost.
    pub async fn renew<C: Caller>(
        &self,
        shared: &Shared,
        (service, user): (&C, &[u8]),
        (key, value): (&LockKey, &Arc<[u8]>),
        call_deadline: Option<MonotonicTime>,
    ) -> bool {
        let now = shared.now();
        let timeout_at = now.plus_ms(TIMEOUT_MIN_MS).max(call_deadline.unwrap_or(now));
        let attempts = async {
            while self.renew_once(shared, (service, user), key, value).await.is_err() {
                if shared.now() > now.plus_ms(self.lease_ms) || shared.shards.is_closing() {
                    return false;
                }
                shared.clock.sleep_ms(retry_pause_ms(self.lease_ms), None).await;
            }
            true
        };
        let is_answered = tokio::select! {
            biased;
            is_answered = attempts => is_answered,
            () = shared.clock.sleep_until(timeout_at) => false,
        };
        is_answered || shared.now() < deadline_of(self.start(), self.lease_ms)
    }

    async fn renew_once<C: Caller>(
        &self,
        shared: &Shared,
        (service, user): (&C, &[u8]),
        key: &LockKey,
        value: &Arc<[u8]>,
    ) -> Result<(), StoreError> {
        let mut value = value.clone();
        loop {
            let left_ms = shared.holds.remaining_hold_ms(key, user, &value).unwrap_or(u64::MAX);
            let lease_ms = self.lease_ms.min(left_ms.saturating_add(FINAL_LEASE_MARGIN_MS));
            let sent_at = shared.now();
            match shared.store.renew(service, key, &value, lease_ms).await {
                Ok(true) => {
                    self.start.set(sent_at);
                    return Ok(());
                }
                Ok(false) => {}
                Err(error) if error.is_wrong_type() => return Ok(()),
                Err(error) => return Err(error),
            }
            // Another call of the owner may have repeated the grant.
            match shared.store.read_holder(service, key, true).await? {
                Some(held) if held.value != value && is_same_hold(&held.value, &value) => value = held.value,
                _ => return Ok(()),
            }
        }
    }
}
