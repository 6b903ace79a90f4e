//! The waiters of one key on one node, as a state machine: [`WaitQueue`] takes an [`Event`] and returns [`Action`]s.

mod attempt;
mod claim;
mod end_call;
mod event;
mod fast_path;
mod groups;
mod hand_over;
mod positions;
mod queries;
mod rank_tree;
mod reports;
mod state;
#[cfg(test)]
mod tests;
mod wait_queue;

pub use event::{
    AbortedCycle, AcquireRequest, AcquireResult, Action, Alternative, AttemptOutcome, Event, GrantInput,
    HandOverOutcome, ObservedLock, Principal, ReleaseScriptOutcome, SentScript,
};
pub use fast_path::FastPathCall;
pub use queries::Waiter;
pub use wait_queue::WaitQueue;
