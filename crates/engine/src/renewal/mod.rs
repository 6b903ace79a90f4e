//! Locks that are renewed while their connection is open (KEEPALIVE), and also released when it closes (EPHEMERAL). One timer task serves
//! all locks of a connection, so each lock costs little more than its key and owner.

mod connection;
mod deadline;
mod first_lease;
mod keepalives;
mod registry;
mod renewed;
mod renewer;

pub use connection::LostLock;
pub use deadline::LeaseOutcome;
pub use first_lease::FirstLease;
pub use keepalives::{Keepalives, RenewableGrant};
pub use registry::KeepaliveRegistry;

use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey};
use lockgate_store::{HoldOutcome, Store, StoreError};
use lockgate_upstream::call::{CallError, Caller};

use crate::call::{QueueDriver, Shards};
use crate::clock::Clock;
use crate::holds::Holds;
use crate::shared::Shared;
use crate::stats::Stats;
use crate::tasks::BackgroundTasks;

/// The final lease outlasts `max_hold` by this many ms, plus 1 % for clock drift.
const FINAL_LEASE_MARGIN_MS: u64 = 50;
/// The loss reason when the deadline passed before a renewal was confirmed.
const EXPIRED_REASON: &str = "expired";

/// Changes the leases of renewed locks, and records their loss. The timers of all connections share it.
pub struct Renewals {
    clock: Clock,
    store: Arc<Store>,
    shards: Arc<Shards>,
    tasks: Arc<BackgroundTasks>,
    keepalives: Arc<KeepaliveRegistry>,
    holds: Arc<Holds>,
    stats: Arc<Stats>,
    queues: Arc<QueueDriver>,
}

impl Renewals {
    pub fn new(shared: &Shared, queues: Arc<QueueDriver>) -> Arc<Self> {
        let Shared { clock, store, shards, tasks, keepalives, holds, stats, .. } = shared.clone();
        Arc::new(Renewals { clock, store, shards, tasks, keepalives, holds, stats, queues })
    }

    /// [`Store::extend`](lockgate_store::Store::extend), which also moves the deadline of a renewed lock.
    pub async fn set_lease<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        owner: &[u8],
        fence: Option<Fence>,
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HoldOutcome, StoreError> {
        let ticket = self.keepalives.begin_extension(key, owner, lease_ms, || self.clock.now());
        let extended = self.store.extend(caller, key, owner, fence, lease_ms, is_rule_key).await;
        ticket.finish(LeaseOutcome::of(&extended, |outcome| *outcome == HoldOutcome::Applied));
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
}

fn retry_pause_ms(lease_ms: u64) -> u64 {
    (lease_ms / 16).clamp(1, 1000)
}
