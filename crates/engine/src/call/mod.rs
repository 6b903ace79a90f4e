//! The path of a lock call. `admission` turns a `request` into a `pending` call, which joins a `batch` or runs alone: in `acquire`,
//! `acquire_all` or `set_nx` if it takes a lock, in `release` or `update` if it acts on a held one. `waiter` takes a call through its queue
//! in `shards`, and `grants` confirms and records the result.

pub mod acquire;
pub mod acquire_all;
pub mod admission;
mod batch;
mod grants;
mod pending;
mod queue_driver;
pub mod release;
mod request;
mod requester;
pub mod set_nx;
pub mod shards;
pub mod update;
mod waiter;

pub use batch::{Batch, BatchOutcome, BatchReplies};
pub use pending::{Call, Sent, Stage};
pub use queue_driver::{Access, QueueDriver};
pub use request::{Answer, Request, SetNx, SetNxResult, set_nx_lease_ms};
pub use requester::{Requester, StopWaiting};
pub use shards::{Shards, WaiterPosition};

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::deadlock::Deadlocks;
use crate::shared::Shared;
use grants::Grants;

/// The node-wide components that every lock call uses.
pub struct LockPath {
    pub shared: Arc<Shared>,
    pub deadlocks: Arc<Deadlocks>,
    pub queues: Arc<QueueDriver>,
    pub grants: Arc<Grants>,
    /// Whether a `SET NX` that cannot be queued is forwarded as the plain command.
    pub is_fallback_allowed: AtomicBool,
}

impl LockPath {
    pub fn new(shared: Arc<Shared>) -> Arc<Self> {
        let deadlocks = Deadlocks::new(shared.clone());
        let queues = QueueDriver::new(shared.clone(), deadlocks.clone());
        let grants = Grants::new(shared.clone(), deadlocks.clone(), queues.clone());
        let is_fallback_allowed = AtomicBool::new(shared.settings.fallback);
        Arc::new(LockPath { shared, deadlocks, queues, grants, is_fallback_allowed })
    }
}
