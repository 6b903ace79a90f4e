//! Follows one lock request from its arrival to its outcome, for statistics and events.

use std::slice;
use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, MonotonicTime, SetNxExpiry};
use lockgate_telemetry::events::{CallEnd, EventClient, LockEventKind};

use super::Stats;
use crate::call::{SetNxResult, set_nx_lease_ms};
use crate::error::{ErrorKind, LockError};
use crate::reply::{CallResult, LockReply};

/// A lock request, as statistics and events describe it.
pub struct TrackedRequest<'a> {
    /// A request for several keys is counted under its first key.
    pub keys: &'a [LockKey],
    pub owner: &'a [u8],
    pub by: EventClient,
    pub rule: Option<Arc<str>>,
    pub wait_ms: u64,
    pub since: MonotonicTime,
    /// Tracking starts only after the reply, so the request and its outcome are counted in one update.
    pub is_batched: bool,
}

/// Tracks one lock request. Dropping it unfinished counts the request as cancelled.
pub struct RequestTracker<'a> {
    stats: &'a Stats,
    request: TrackedRequest<'a>,
    has_ended: bool,
}

impl Stats {
    #[inline]
    pub fn track<'a>(&'a self, request: TrackedRequest<'a>) -> RequestTracker<'a> {
        let rule = request.rule.as_deref();
        if !request.is_batched {
            self.counters.local().record_request(rule);
        }
        if let Some(key) = request.keys.first().filter(|_| self.events.has_consumers()) {
            // The audit log names this client if its wait ends in a deadlock.
            let by = (request.wait_ms > 0).then_some(&request.by);
            self.emit_client_event(by, LockEventKind::Requested { rule }, key, request.owner, None, request.since);
        }
        RequestTracker { stats: self, request, has_ended: false }
    }
}

impl RequestTracker<'_> {
    /// Records the reply to a `LOCK.*` request: nil, or a fence for each key.
    pub fn finish(mut self, reply: &CallResult, lease_ms: u64, now: MonotonicTime) {
        let fences = match reply {
            Ok(LockReply::Array(fences)) => &fences[..],
            Ok(fence) => slice::from_ref(fence),
            Err(_) => &[],
        };
        for (key, fence) in self.request.keys.iter().zip(fences.iter().filter_map(LockReply::as_integer)) {
            self.emit_grant(key, Some(Fence(u64::try_from(fence).unwrap_or_default())), Some(lease_ms), now);
        }
        self.record_answer(reply.as_ref().map(|reply| !matches!(reply, LockReply::Nil)), now);
    }

    /// Records the answer to a `SET NX`.
    pub fn finish_set_nx(mut self, result: &SetNxResult, lease: SetNxExpiry, now: MonotonicTime) {
        match (result, self.request.keys) {
            (Ok(true), [key]) => {
                self.emit_grant(key, None, set_nx_lease_ms(lease, self.stats.clock.unix_ms_at(now)), now)
            }
            (Err(error), [key]) if error.kind().is_denial() => {
                self.stats.emit_denial(&self.request.by, key, &error.to_string());
            }
            _ => {}
        }
        self.record_answer(result.as_ref().copied(), now);
    }

    fn emit_grant(&self, key: &LockKey, fence: Option<Fence>, lease_ms: Option<u64>, now: MonotonicTime) {
        let TrackedRequest { owner, ref by, wait_ms, since, .. } = self.request;
        let kind = LockEventKind::Acquired { waited_us: (wait_ms > 0).then(|| now.since_us(since)), lease_ms };
        self.stats.emit_client_event(Some(by), kind, key, owner, fence, now);
    }

    fn record_answer(&mut self, is_granted: Result<bool, &LockError>, now: MonotonicTime) {
        let TrackedRequest { wait_ms, since, .. } = self.request;
        let outcome = match is_granted {
            Ok(true) => CallEnd::Granted,
            Ok(false) if wait_ms == 0 => CallEnd::Refused,
            Ok(false) if now.since_us(since) >= wait_ms.saturating_mul(1000) => CallEnd::TimedOut,
            Ok(false) => CallEnd::Cancelled,
            Err(error) if error.kind() == ErrorKind::QueueFull => CallEnd::Refused,
            Err(_) => CallEnd::Failed,
        };
        self.record_outcome(outcome, true, now);
    }

    fn record_outcome(&mut self, outcome: CallEnd, is_answered: bool, now: MonotonicTime) {
        self.has_ended = true;
        let TrackedRequest { keys, owner, ref by, ref rule, wait_ms, since, is_batched } = self.request;
        let (by, rule) = (is_answered.then_some(by), rule.as_deref());
        let (user, elapsed_us, may_wait) = (by.map(|by| &*by.user), now.since_us(since), wait_ms > 0);
        match is_batched {
            true => self.stats.counters.local().record_ended_request(rule, user, outcome, elapsed_us),
            false => self.stats.counters.local().record_outcome(rule, user, outcome, elapsed_us),
        }
        // The end of a call that cannot wait is neither logged nor timed.
        if let Some(key) = keys.first().filter(|_| may_wait || self.stats.events.has_consumers()) {
            let kind = LockEventKind::Ended { outcome, elapsed_us, may_wait, rule };
            self.stats.emit_client_event(by, kind, key, owner, None, now);
        }
    }
}

impl Drop for RequestTracker<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.record_outcome(CallEnd::Cancelled, false, self.stats.clock.now());
        }
    }
}
