//! The last check before a lease is acknowledged: with `wait_replicas`, enough replicas must have it.

mod replicas;

pub use replicas::{GuardedWrite, WrittenLease};

use lockgate_core::domain::{LockKey, ReplicaRequirement};
use lockgate_upstream::call::Caller;

use crate::error::Unconfirmed;
use crate::shared::NodeContext;

/// The shortest interval between a waiter's attempts to have a grant confirmed.
pub const UNCONFIRMED_RETRY_INTERVAL_MS: u64 = 200;

/// Whether a lease must pass [`confirm_lease`] before it is acknowledged.
#[inline]
pub fn needs_confirmation(shared: &NodeContext) -> bool {
    shared.settings.required_replicas != ReplicaRequirement::NotRequired
}

/// Waits until `lease`, which the master has written to `key`, may be acknowledged.
pub async fn confirm_lease<C: Caller>(
    shared: &NodeContext,
    service: &C,
    key: &LockKey,
    lease: WrittenLease<'_>,
) -> Result<(), Unconfirmed> {
    if shared.settings.required_replicas != ReplicaRequirement::NotRequired {
        Box::pin(replicas::wait_for_lease(shared, service, key, lease)).await?;
    }
    Ok(())
}
