//! The last check before a lease is acknowledged. With `wait_replicas`, enough replicas must have it. Under Sentinel or in a cluster, a
//! node with peers must know that its master is [still the master](lockgate_upstream::confirmation).

mod replicas;

pub use replicas::{GuardedWrite, WrittenLease};

use lockgate_core::domain::{LockKey, ReplicaRequirement};
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_upstream::call::Caller;
use lockgate_upstream::confirmation::{MasterUnconfirmed, Peers};
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::topology::Topology;

use crate::error::{LockError, Unconfirmed};
use crate::shared::NodeContext;

/// The shortest interval between a waiter's attempts to have a grant confirmed.
pub const UNCONFIRMED_RETRY_INTERVAL_MS: u64 = 200;

/// Whether a lease must pass [`confirm_lease`] before it is acknowledged.
#[inline]
pub fn needs_confirmation(shared: &NodeContext) -> bool {
    shared.settings.required_replicas != ReplicaRequirement::NotRequired
        || !shared.master_confirmation.are_all_confirmed()
}

/// Waits until `lease`, which the master has written to `key` (a lock or a hold key), may be acknowledged.
pub async fn confirm_lease<C: Caller>(
    shared: &NodeContext,
    service: &C,
    key: &LockKey,
    lease: WrittenLease<'_>,
) -> Result<(), Unconfirmed> {
    if shared.settings.required_replicas != ReplicaRequirement::NotRequired {
        Box::pin(replicas::wait_for_lease(shared, service, key, lease)).await?;
    }
    if !shared.master_confirmation.are_all_confirmed() {
        Box::pin(shared.master_confirmation.confirm(key.lock_name())).await?;
    }
    Ok(())
}

/// Refuses a change that could neither be acknowledged nor undone, before it is sent.
#[inline]
pub fn ensure_not_cut_off(shared: &NodeContext, key: &LockKey) -> Result<(), LockError> {
    match shared.master_confirmation.cut_off(&key.name) {
        Some(_) => Err(LockError::unavailable(MasterUnconfirmed, CommandOutcome::NotRun)),
        None => Ok(()),
    }
}

/// Has the masters confirmed while this node has peers. Without reclaim, no peer waits for this node, so stopping would protect nothing.
pub async fn confirm_masters(shared: &NodeContext, topology: &Topology, settings: LinkSettings) {
    let peers = || {
        let roster = shared.membership.roster();
        match roster.peers().is_empty() {
            false => Peers::Live,
            true if roster.dead_peer_count(shared.now()) > 0 => Peers::Silent,
            true => Peers::None,
        }
    };
    if shared.settings.failover.reclaims {
        let on_cut_off = || shared.keepalives.request_deadline_checks();
        topology.confirm_masters(settings, shared.master_confirmation.clone(), &peers, &on_cut_off).await;
    }
}
