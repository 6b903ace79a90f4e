//! The path of a lock call. It passes `admission`, and the engine puts its `attempt` (from `acquire`, or for a library's `SET NX`) or its
//! `release` into a batch. A call that the batch does not answer continues as a future from its `stage`: `waiter` takes it through its wait
//! queue, and `grants` confirms the result. `acquire_all`, `acquire_any` and `update` are such futures from the start. An `asynchronous`
//! acquire goes on after its reply.

pub mod acquire;
pub mod acquire_all;
pub mod acquire_any;
mod admission;
mod asynchronous;
mod attempt;
mod disclosure;
mod grants;
mod ids;
mod import;
pub mod release;
mod requester;
mod running;
mod stage;
mod stop_waiting;
mod unreported;
mod update;
mod wait_state;
mod waiter;

pub use acquire::Acquirer;
pub use admission::Admission;
pub use asynchronous::{AsyncCalls, AsyncMemory};
pub use attempt::{Attempt, AttemptResult};
pub use grants::GrantRecorder;
pub use ids::CallIdGenerator;
pub use release::Releaser;
pub use requester::Requester;
pub use stage::FirstAttempt;
pub use stage::{CallStage, Submitter};
pub use stop_waiting::StopWaiting;
pub use unreported::GrantOrigin;
pub use update::Updater;
pub use waiter::Waiters;
pub use waiter::{
    WaitContext, WaitResult, abandon_first_attempt, continue_in_queue, finish_first_attempt, wait_in_queue,
};
