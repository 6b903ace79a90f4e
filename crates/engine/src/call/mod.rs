//! The path of a lock call. `admission` decides whether it may run; `acquire`, `acquire_all`, `set_nx` and `batch` are its entry points;
//! `waiter` takes it through its queue in `shards`; `grants` confirms and records the result. `release` and `update` act on held locks.

mod acquire;
mod acquire_all;
mod admission;
mod batch;
mod grants;
mod ids;
mod plain;
mod queue_driver;
mod release;
mod set_nx;
mod set_nx_request;
pub mod shards;
mod stop_waiting;
mod update;
mod waiter;

pub use acquire::Acquires;
pub use acquire_all::AcquireAll;
pub use admission::Admission;
pub use batch::{Batch, BatchCallOutcome, BatchReplies, BatchSpan, BatchedCall, Batches, MaybeReady};
pub use grants::Grants;
pub use ids::CallIds;
pub use plain::PlainSetNx;
pub use queue_driver::{Access, QueueDriver};
pub use release::Releases;
pub use set_nx::SetNxCalls;
pub use set_nx_request::{SetNx, SetNxAnswer, SetNxTerms, set_nx_lease_ms};
pub use shards::{Shards, WaiterPosition};
pub use stop_waiting::StopWaiting;
pub use update::HoldUpdates;
pub use waiter::Waiters;
