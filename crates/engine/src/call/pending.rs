//! The outcome of a call's batch, and the state of a call that its batch has not answered.

use lockgate_core::domain::MonotonicTime;

use super::attempt::{Attempt, AttemptResult};
use super::request::{LockAnswer, Request};
use crate::clock::Clock;
use crate::error::LockError;

/// What has become of a call in its batch.
#[must_use]
pub enum CallOutcome {
    Answered(LockAnswer),
    /// The call must be continued and polled at once, because it may hold a grant that is otherwise neither reported nor undone.
    Continues(PendingCall),
    /// The client has disconnected. Any grant is being undone.
    Abandoned,
}

/// A call that goes on as a future of its own.
pub struct PendingCall {
    pub(crate) request: Request,
    pub(crate) stage: CallStage,
}

impl PendingCall {
    pub fn has_wait(&self) -> bool {
        self.request.may_wait() || self.request.is_async()
    }
}

/// How far a pending call has come.
pub enum CallStage {
    Refused(Box<LockError>),
    /// The call had no script in its batch, and has had no effect yet.
    Admitted,
    Attempted(Box<FirstAttempt>),
}

/// An attempt that was part of a batch, and whose reply the key's queue has seen.
pub struct FirstAttempt {
    pub attempt: Attempt,
    pub result: AttemptResult,
}

impl CallOutcome {
    #[cold]
    pub(crate) fn continues_after(request: Request, attempt: Attempt, result: AttemptResult) -> CallOutcome {
        let stage = CallStage::Attempted(Box::new(FirstAttempt { attempt, result }));
        CallOutcome::Continues(PendingCall { request, stage })
    }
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
