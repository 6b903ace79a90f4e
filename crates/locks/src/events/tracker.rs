//! Follows one lock call from its arrival to its outcome, and emits both. The hold that it may begin is reported by the owner of holds.

use std::cell::Cell;

use lockgate_core::domain::MonotonicTime;
use lockgate_node::clock::Clock;
use lockgate_node::error::{ErrorKind, LockError};
use lockgate_node::reply::{CallResult, LockReply};
use lockgate_telemetry::events::LockCallOutcome;

use super::event::{Event, TrackedCall};
use super::stream::EventStream;

/// Tracks one lock call. Dropping it unfinished reports the call as cancelled.
pub struct CallTracker<'a> {
    events: &'a EventStream,
    clock: &'a Clock,
    call: TrackedCall<'a>,
    /// The index of the key that has held the call up.
    blocking_key: Cell<usize>,
    has_ended: bool,
}

impl EventStream {
    #[inline(always)]
    pub fn track<'a>(&'a self, clock: &'a Clock, call: TrackedCall<'a>) -> CallTracker<'a> {
        self.begin_call(&call);
        self.resume_tracking(clock, call)
    }

    /// Goes on tracking a call whose tracker was [suspended](CallTracker::suspend).
    #[inline(always)]
    pub fn resume_tracking<'a>(&'a self, clock: &'a Clock, call: TrackedCall<'a>) -> CallTracker<'a> {
        CallTracker { events: self, clock, call, blocking_key: Cell::new(0), has_ended: false }
    }
}

impl CallTracker<'_> {
    /// Leaves the outcome to a later tracker from [`EventStream::resume_tracking`].
    pub fn suspend(mut self) {
        self.has_ended = true;
    }

    /// Charges the wait of a call for several keys to the one at `index`.
    pub fn set_blocking_key(&self, index: usize) {
        self.blocking_key.set(index);
    }

    #[inline]
    fn end(&self, outcome: LockCallOutcome, is_answered: bool, now: MonotonicTime) {
        if self.blocking_key.get() == 0 {
            return self.events.end_call(&self.call, outcome, is_answered, now);
        }
        self.end_under_blocking_key(outcome, is_answered, now);
    }

    #[cold]
    fn end_under_blocking_key(&self, outcome: LockCallOutcome, is_answered: bool, now: MonotonicTime) {
        let mut keys = self.call.keys.to_vec();
        keys[..=self.blocking_key.get()].rotate_right(1);
        self.events.end_call(&TrackedCall { keys: &keys, ..self.call.clone() }, outcome, is_answered, now);
    }

    /// Reports the reply to a `LOCK.*` call.
    pub fn finish(mut self, reply: &CallResult, now: MonotonicTime) {
        self.report_reply(reply.as_ref().map(|reply| !matches!(reply, LockReply::Nil)), now);
    }

    /// Reports whether a `SET NX` has set its key.
    pub fn finish_set_nx(mut self, result: &Result<bool, LockError>, now: MonotonicTime) {
        if let (Err(error), [key]) = (result, self.call.keys)
            && error.kind().is_access_denial()
        {
            self.events.emit(Event::CallDenied { key, client: self.call.client, reason: &error.to_string() }, now);
        }
        self.report_reply(result.as_ref().copied(), now);
    }

    fn report_reply(&mut self, is_granted: Result<bool, &LockError>, now: MonotonicTime) {
        let TrackedCall { wait_ms, arrived_at, .. } = self.call;
        let outcome = match is_granted {
            Ok(true) => LockCallOutcome::Granted,
            Ok(false) if wait_ms == 0 => LockCallOutcome::Refused,
            Ok(false) if now.micros_since(arrived_at) >= wait_ms.saturating_mul(1000) => LockCallOutcome::TimedOut,
            Ok(false) => LockCallOutcome::Cancelled,
            Err(error) if error.kind() == ErrorKind::QueueFull => LockCallOutcome::Refused,
            Err(LockError::Superseded { .. }) => LockCallOutcome::Superseded,
            Err(_) => LockCallOutcome::Failed,
        };
        self.has_ended = true;
        self.end(outcome, true, now);
    }
}

impl Drop for CallTracker<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.end(LockCallOutcome::Cancelled, false, self.clock.now());
        }
    }
}
