//! How far a call has come when its batch has not answered it.

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::MonotonicTime;
use lockgate_node::clock::Clock;
use lockgate_node::error::LockError;

use super::attempt::{Attempt, AttemptResult};

/// The client that adds a request to a batch.
#[derive(Clone, Copy, Default)]
pub struct Submitter<'a> {
    pub user: &'a [u8],
    /// Set if an acquire with `WAIT` may make its first attempt in the batch. Nothing can end such a call before the batch's reply.
    pub waiting_client: Option<&'a ClientLabel>,
    /// The client's previous call is an unanswered blocking acquire, and so is the request. It is taken only if it can be withdrawn. If
    /// that call is in the batch, the script skips this one unless that got its lock.
    pub follows_blocking_call: bool,
    /// The batch is sent only when earlier commands have been answered. The request is taken only if nothing waits for it meanwhile.
    pub is_held_back: bool,
    /// It is held back until the client's call on the same key has ended, so that call does not count as waiting for it.
    pub follows_call_on_key: bool,
}

/// How far a pending call has come.
pub enum CallStage {
    Refused(Box<LockError>),
    /// The call had no script in its batch, and has had no effect yet.
    Admitted,
    Attempted(Box<FirstAttempt>),
}

impl CallStage {
    /// When the call arrived.
    pub fn started_at(&self, clock: &Clock) -> MonotonicTime {
        match self {
            CallStage::Attempted(first) => first.attempt.started_at(),
            CallStage::Refused(_) | CallStage::Admitted => clock.now(),
        }
    }
}

/// An attempt that was part of a batch, and whose reply the key's queue has seen.
pub struct FirstAttempt {
    pub attempt: Attempt,
    pub result: AttemptResult,
}
