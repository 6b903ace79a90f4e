//! Wait queues and deadlock detection as pure logic. The caller supplies the clock and does all I/O.

mod attempt;
mod claim;
mod end_call;
pub(crate) mod event;
mod fast_path;
mod groups;
mod hand_over;
mod key_mask;
pub mod merged_graph;
mod positions;
mod queries;
pub mod rank;
mod rank_tree;
mod reports;
mod settings;
mod state;
pub mod victim;
pub mod wait;
pub mod wait_graph;
pub(crate) mod wait_queue;

pub use event::{
    AcquireRequest, AcquireResult, Action, AttemptOutcome, CandidateWaiter, Event, Grant, GrantInput, GrantRecipient,
    HandOverOutcome, HandOverTask, LocalGrantee, ObservedLock, Principal, RankInput, RegisteredWaiter,
    ReleaseScriptOutcome, SentScript, ValueSpec,
};
pub use fast_path::FastPathCall;
pub use key_mask::KeyMask;
pub use positions::MIN_UNIQUE_SET_NX_BYTES;
pub use queries::Waiter;
pub use settings::QueueSettings;
pub use wait_queue::WaitQueue;

#[cfg(test)]
mod deadlock_tests;
#[cfg(test)]
mod tests;
