//! Wait queues and deadlock detection as pure logic. The caller supplies the clock and does all I/O.

mod attempt;
mod claim;
mod end_call;
pub(crate) mod event;
mod fast_path;
mod hand_over;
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
    AcquireRequest, AcquireResult, Action, Actor, AttemptOutcome, Event, Grant, GrantRecipient, GrantStep,
    HandOverOutcome, HandOverTask, LocalCallRef, ObservedLock, OfferedWaiter, RankInput, RegisteredCall,
    ReleaseScriptOutcome, SentScript, ValueSpec,
};
pub use fast_path::FastPathCall;
pub use positions::MIN_UNIQUE_VALUE_BYTES;
pub use queries::Waiter;
pub use settings::QueueSettings;
pub use wait_queue::WaitQueue;

#[cfg(test)]
mod deadlock_tests;
#[cfg(test)]
mod tests;
