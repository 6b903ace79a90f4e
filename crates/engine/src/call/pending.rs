//! A call between its admission and its answer.

use std::task::{Context, Poll, Waker};

use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::MonotonicTime;
use lockgate_upstream::call::Caller;

use super::request::Request;
use super::waiter::SuspendedCall;
use crate::clock::Clock;
use crate::error::LockError;

/// A submitted request that is not running. One that comes from `submit` has had no effect yet, not even on statistics, so a session that
/// cannot start it may drop it and submit the command again later.
#[must_use]
pub struct Call<C: Caller> {
    pub(crate) request: Request,
    pub(crate) stage: Stage<C>,
}

/// How far a [`Call`] has come.
pub enum Stage<C: Caller> {
    Refused(Box<LockError>),
    Admitted,
    /// Its first attempt was part of a batch, and did not settle it.
    Attempted(Box<SuspendedCall<C>>),
}

impl<C: Caller> Stage<C> {
    /// When the call arrived.
    pub fn started_at(&self, clock: &Clock) -> MonotonicTime {
        match self {
            Stage::Attempted(suspended) => suspended.started_at,
            Stage::Refused(_) | Stage::Admitted => clock.now(),
        }
    }
}

/// Work whose first request is on its link, unless something must precede that request: the identification of the master, or an earlier
/// call of the same owner. The request's `PipelinePosition` is then not final, which holds back the client's later commands.
#[must_use]
pub enum Sent<T> {
    /// The work needed no reply from the upstream.
    Done(T),
    /// Must be polled for the reply.
    InFlight(LocalBoxFuture<'static, T>),
}

impl<T> Sent<T> {
    /// Runs `work` until it has to wait. [`Caller::call`] queues its request before it returns, so all that can be sent has been by then.
    pub(crate) fn start(mut work: LocalBoxFuture<'static, T>) -> Self {
        match work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Sent::Done(result),
            Poll::Pending => Sent::InFlight(work),
        }
    }

    pub async fn finish(self) -> T {
        match self {
            Sent::Done(result) => result,
            Sent::InFlight(work) => work.await,
        }
    }
}
