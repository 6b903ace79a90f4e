//! Locks that are renewed while their connection is open (KEEPALIVE), and also released when it closes (EPHEMERAL). One timer task serves
//! all locks of a connection, so each lock costs little more than its key and owner.

mod connection;
mod first_lease;
mod keepalives;
mod renewed;
mod renewer;

pub use connection::LostLock;
pub use first_lease::InitialLease;
pub use keepalives::{KeepaliveLocks, RenewableGrant};

use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, OwnerId};
use lockgate_node::Node;
use lockgate_store::{HolderOutcome, StoreError};
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

use crate::confirmation::LeaseConfirmation;
use crate::holds::{Holds, KeepaliveRegistry, LeaseOutcome};
use crate::queue_driver::QueueDriver;
use crate::wait_queues::WaitQueues;

/// The last lease of a hold outlasts `max_hold` by this margin, plus 1 % for clock drift.
const MAX_HOLD_LEASE_MARGIN_MS: u64 = 50;
/// The loss reason when the deadline passed before a renewal was confirmed.
const LOSS_REASON_EXPIRED: &str = "expired";

/// What the renewals of all connections have in common.
pub struct Renewals {
    pub node: Arc<Node>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub holds: Arc<Holds>,
    pub confirmation: Arc<LeaseConfirmation>,
    pub wait_queues: Arc<WaitQueues>,
    pub queue_driver: Arc<QueueDriver>,
}

impl Renewals {
    /// [`Store::extend_lease`](lockgate_store::Store::extend_lease) for a lease that no client is told of. Also moves the deadline of a renewed
    /// lock.
    pub async fn extend_lease(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        owner: &OwnerId,
        fence: Option<Fence>,
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HolderOutcome, StoreError> {
        let extension = self.keepalives.begin_extension(key, owner.as_bytes(), lease_ms, || self.node.clock.now());
        let extended = self.node.store.extend_lease(caller, key, owner.as_bytes(), fence, lease_ms, is_rule_key).await;
        extension.finish(
            LeaseOutcome::of(&extended, |outcome| *outcome == HolderOutcome::Applied)
                .or_unconfirmed(self.confirmation.is_needed(key, lease_ms)),
        );
        extended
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

    /// A lease that has yet to be confirmed can shorten the holder's deadline, but not lengthen it.
    pub(crate) fn or_unconfirmed(self, needs_confirmation: bool) -> Self {
        if self == LeaseOutcome::Applied && needs_confirmation { LeaseOutcome::Unknown } else { self }
    }
}

fn renewal_retry_pause_ms(lease_ms: u64) -> u64 {
    (lease_ms / 16).clamp(1, 1000)
}
