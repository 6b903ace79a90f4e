//! The path of a lock call. A `request` passes `admission` and joins a `batch`, with its `attempt` (from `acquire` or `set_nx`) or its
//! `release`. A call that the batch does not answer is `pending`, and continues as a future: `waiter` takes it through its queue in `shards`,
//! and `grants` confirms the result. `acquire_all` and `update` are such futures from the start.

pub mod acquire;
pub mod acquire_all;
pub mod admission;
mod attempt;
mod batch;
mod fair_set_nx;
mod grants;
mod observers;
mod pending;
mod queue_driver;
pub mod release;
mod request;
mod requester;
mod resume;
pub mod set_nx;
pub mod shards;
mod unconfirmed_waiters;
pub mod update;
mod waiter;

pub use batch::{Batch, BatchReplies, SentBatch};
pub use pending::{CallOutcome, CallStage, PendingCall};
pub use queue_driver::{LockAccess, QueueDriver};
pub use request::{LockAnswer, Request, SetNxRequest, SetNxResult, set_nx_lease_ms};
pub use requester::{Requester, StopWaiting};
pub use shards::{WaitQueues, WaiterPosition};

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::deadlock::DeadlockDetector;
use crate::shared::NodeContext;
use grants::GrantRecorder;

/// The node-wide components that every lock call uses.
pub struct LockComponents {
    pub shared: Arc<NodeContext>,
    pub deadlocks: Arc<DeadlockDetector>,
    pub queues: Arc<QueueDriver>,
    pub grants: Arc<GrantRecorder>,
    /// Whether a `SET NX` that cannot be queued is forwarded as the plain command.
    pub allows_plain_set_nx: AtomicBool,
}

impl LockComponents {
    pub fn new(shared: Arc<NodeContext>) -> Arc<Self> {
        let deadlocks = DeadlockDetector::new(shared.clone());
        let queues = QueueDriver::new(shared.clone(), deadlocks.clone());
        let grants = GrantRecorder::new(shared.clone(), deadlocks.clone(), queues.clone());
        let allows_plain_set_nx = AtomicBool::new(shared.settings.allows_plain_set_nx);
        Arc::new(LockComponents { shared, deadlocks, queues, grants, allows_plain_set_nx })
    }
}
