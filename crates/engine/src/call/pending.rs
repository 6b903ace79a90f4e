//! A call between its admission and its answer.

use std::task::{Context, Poll, Waker};

use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::MonotonicTime;
use lockgate_upstream::call::Caller;

use super::request::Request;
use super::waiter::SuspendedCall;
use crate::clock::Clock;
use crate::error::LockError;

/// A lock request that was submitted but is not running. Submitting has no effect, not even on statistics, so a session may drop a newly
/// submitted call and submit the command again later.
#[must_use]
pub struct SubmittedCall<C: Caller> {
    pub(crate) request: Request,
    pub(crate) stage: CallStage<C>,
}

/// How far a submitted lock call has progressed.
pub enum CallStage<C: Caller> {
    Refused(Box<LockError>),
    Admitted,
    /// The call's first acquire attempt was sent in a batch, and the call has more to do.
    Attempted(Box<SuspendedCall<C>>),
}

impl<C: Caller> CallStage<C> {
    /// When the call arrived.
    pub fn started_at(&self, clock: &Clock) -> MonotonicTime {
        match self {
            CallStage::Attempted(suspended) => suspended.started_at,
            CallStage::Refused(_) | CallStage::Admitted => clock.now(),
        }
    }
}

/// A lock call or batch whose first request has been queued on its upstream link. The request may instead be waiting for the master's
/// identification or an earlier call of the same owner. Its `PipelinePosition` then holds back the client's later commands.
#[must_use]
pub enum SentRequest<T> {
    /// The call finished at once, without a reply from the upstream.
    Done(T),
    /// The call is waiting for the upstream. Poll the future to get its result.
    InFlight(LocalBoxFuture<'static, T>),
}

impl<T> SentRequest<T> {
    /// Polls `work` once. That is enough to queue its first request, because [`Caller::call`] queues synchronously.
    pub(crate) fn start(mut work: LocalBoxFuture<'static, T>) -> Self {
        match work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => SentRequest::Done(result),
            Poll::Pending => SentRequest::InFlight(work),
        }
    }

    pub async fn finish(self) -> T {
        match self {
            SentRequest::Done(result) => result,
            SentRequest::InFlight(work) => work.await,
        }
    }
}
