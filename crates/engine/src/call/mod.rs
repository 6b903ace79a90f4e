//! The path of a lock call. `admission` turns a `request` into a `pending` call, which joins a `batch` or runs alone: in `acquire`,
//! `acquire_all` or `set_nx` if it takes a lock, in `release` or `update` if it acts on a held one. `waiter` takes a call through its queue
//! in `shards`, and `grants` confirms and records the result.

mod acquire;
mod acquire_all;
mod admission;
mod batch;
mod grants;
mod ids;
mod pending;
mod plain;
mod queue_driver;
mod release;
mod request;
mod requester;
mod set_nx;
pub mod shards;
mod update;
mod waiter;

use std::sync::Arc;

use crate::deadlock::Deadlocks;
use crate::peers::InheritedPositions;
use crate::renewal::Renewals;
use crate::shared::Shared;
use acquire::Acquires;
use acquire_all::AcquireAll;
use batch::Batches;
use grants::Grants;
use release::Releases;
use set_nx::SetNxCalls;
use update::HoldUpdates;
use waiter::Waiters;

pub use admission::Admission;
pub use batch::{Batch, BatchOutcome, BatchReplies};
pub use ids::CallIds;
pub use pending::{Call, Sent, Stage};
pub use plain::PlainSetNx;
pub use queue_driver::{Access, QueueDriver};
pub use request::{Answer, Request, SetNx, SetNxResult, set_nx_lease_ms};
pub use requester::{Requester, StopWaiting};
pub use shards::{Shards, WaiterPosition};

/// The components of the lock path.
pub struct LockCalls {
    pub admission: Arc<Admission>,
    pub inherited_positions: Arc<InheritedPositions>,
    pub grants: Arc<Grants>,
    pub acquires: Arc<Acquires>,
    pub acquire_all: Arc<AcquireAll>,
    pub set_nx_calls: Arc<SetNxCalls>,
    pub plain: Arc<PlainSetNx>,
    pub releases: Arc<Releases>,
    pub updates: Arc<HoldUpdates>,
    pub batches: Arc<Batches>,
}

impl LockCalls {
    pub fn new(shared: &Shared, deadlocks: &Arc<Deadlocks>, queues: &Arc<QueueDriver>) -> Self {
        let renewals = Renewals::new(shared, queues.clone());
        let admission = Admission::new(shared);
        let inherited_positions = InheritedPositions::new(shared);
        let grants = Grants::new(shared, deadlocks.clone(), queues.clone());
        let waiters = Waiters::new(
            shared,
            deadlocks.clone(),
            renewals.clone(),
            queues.clone(),
            admission.clone(),
            grants.clone(),
        );
        let acquires = Acquires::new(
            shared,
            inherited_positions.clone(),
            renewals.clone(),
            admission.clone(),
            grants.clone(),
            waiters.clone(),
        );
        let acquire_all = AcquireAll::new(
            shared,
            queues.clone(),
            admission.clone(),
            grants.clone(),
            waiters.clone(),
            acquires.clone(),
        );
        let plain = PlainSetNx::new(shared, admission.clone(), grants.clone());
        let set_nx_calls = SetNxCalls::new(
            shared,
            inherited_positions.clone(),
            admission.clone(),
            grants.clone(),
            waiters.clone(),
            plain.clone(),
        );
        let releases = Releases::new(shared, renewals.clone(), queues.clone());
        let updates = HoldUpdates::new(shared, renewals.clone(), queues.clone(), grants.clone());
        let batches = Batches::new(
            shared,
            inherited_positions.clone(),
            admission.clone(),
            waiters.clone(),
            acquires.clone(),
            set_nx_calls.clone(),
            releases.clone(),
        );
        LockCalls {
            admission,
            inherited_positions,
            grants,
            acquires,
            acquire_all,
            set_nx_calls,
            plain,
            releases,
            updates,
            batches,
        }
    }
}
