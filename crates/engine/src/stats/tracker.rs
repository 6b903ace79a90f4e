//! Follows one lock request from its arrival to its outcome, for statistics and events.

use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, MonotonicTime, SetNxExpiry};
use lockgate_telemetry::events::{CallEnd, EventClient, LockEventKind};

use super::Stats;
use crate::call::{SetNx, SetNxResult, set_nx_lease_ms};
use crate::error::ErrorKind;
use crate::reply::{CallResult, LockReply};

/// Tracks one lock request for statistics and events. Dropping it unfinished counts the request as cancelled.
pub struct RequestTracker<'a> {
    stats: &'a Stats,
    keys: &'a [LockKey],
    owner: &'a [u8],
    by: &'a EventClient,
    /// The pattern of the matching rule.
    rule: Option<Arc<str>>,
    wait_ms: u64,
    since: MonotonicTime,
    is_answered: bool,
    has_ended: bool,
}

impl RequestTracker<'_> {
    /// Records the reply to a `LOCK.*` request.
    pub(crate) fn finish(self, reply: &CallResult, lease_ms: u64) {
        let now = self.stats.clock.now();
        self.finish_at(reply, lease_ms, now);
    }

    pub(crate) fn finish_at(mut self, reply: &CallResult, lease_ms: u64, now: MonotonicTime) {
        self.is_answered = true;
        match reply {
            Ok(LockReply::Integer(fence)) => self.record_granted(&[*fence], lease_ms, now),
            Ok(LockReply::Array(fences)) => {
                let fences: Vec<i64> = fences.iter().filter_map(LockReply::as_integer).collect();
                self.record_granted(&fences, lease_ms, now);
            }
            Ok(LockReply::Nil) => self.record_not_granted(now),
            Err(error) => self.record_error(error.kind(), now),
            _ => self.record_outcome(CallEnd::Failed, now),
        }
    }

    /// Records the answer to a `SET NX`.
    pub(crate) fn finish_set_nx(mut self, result: &SetNxResult, lease: SetNxExpiry, now: MonotonicTime) {
        self.is_answered = true;
        match (result, self.keys) {
            (Ok(true), [key]) => {
                let lease_ms = set_nx_lease_ms(lease, self.stats.clock.unix_ms_at(now));
                let kind = LockEventKind::Acquired { waited_us: self.waited_us(now), lease_ms };
                self.stats.emit_client_event(Some(self.by), kind, key, self.owner, None, now);
            }
            (Err(error), [key]) if error.kind().is_denial() => self.stats.emit_denial(self.by, key, &error.to_string()),
            _ => {}
        }
        match result {
            Ok(true) => self.record_outcome(CallEnd::Granted, now),
            Ok(false) => self.record_not_granted(now),
            Err(error) => self.record_error(error.kind(), now),
        }
    }

    fn record_not_granted(&mut self, now: MonotonicTime) {
        let end = match self.wait_ms {
            0 => CallEnd::Refused,
            wait_ms if now.since_us(self.since) >= wait_ms.saturating_mul(1000) => CallEnd::TimedOut,
            _ => CallEnd::Cancelled,
        };
        self.record_outcome(end, now);
    }

    fn record_error(&mut self, kind: ErrorKind, now: MonotonicTime) {
        self.record_outcome(if kind == ErrorKind::QueueFull { CallEnd::Refused } else { CallEnd::Failed }, now);
    }

    fn record_granted(&mut self, fences: &[i64], lease_ms: u64, now: MonotonicTime) {
        for (key, fence) in self.keys.iter().zip(fences) {
            let fence = Fence(u64::try_from(*fence).unwrap_or_default());
            let kind = LockEventKind::Acquired { waited_us: self.waited_us(now), lease_ms: Some(lease_ms) };
            self.stats.emit_client_event(Some(self.by), kind, key, self.owner, Some(fence), now);
        }
        self.record_outcome(CallEnd::Granted, now);
    }

    fn waited_us(&self, now: MonotonicTime) -> Option<u64> {
        (self.wait_ms > 0).then(|| now.since_us(self.since))
    }

    fn record_outcome(&mut self, outcome: CallEnd, now: MonotonicTime) {
        self.has_ended = true;
        let Some(key) = self.keys.first() else { return };
        let (elapsed_us, may_wait) = (now.since_us(self.since), self.wait_ms > 0);
        let kind = LockEventKind::Ended { outcome, elapsed_us, may_wait, rule: self.rule.as_deref() };
        self.stats.emit_client_event(self.is_answered.then_some(self.by), kind, key, self.owner, None, now);
    }
}

impl Drop for RequestTracker<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.record_outcome(CallEnd::Cancelled, self.stats.clock.now());
        }
    }
}

impl Stats {
    /// Starts tracking a `LOCK.*` request that arrived at `since`. A request for several keys is counted under the first.
    pub fn track_request<'a>(
        &'a self,
        keys: &'a [LockKey],
        owner: &'a [u8],
        by: &'a EventClient,
        wait_ms: u64,
        since: MonotonicTime,
    ) -> RequestTracker<'a> {
        let rule = keys.first().and_then(|key| self.settings.lock_keys.rule_for(&key.name, &by.user));
        self.track(keys, owner, by, rule, wait_ms.min(self.settings.max_wait_ms.get()), since)
    }

    /// Like [`Self::track_request`], for a `SET NX`, whose rule is already known.
    pub fn track_set_nx<'a>(
        &'a self,
        key: &'a LockKey,
        set_nx: &'a SetNx,
        by: &'a EventClient,
        since: MonotonicTime,
    ) -> RequestTracker<'a> {
        self.track(std::slice::from_ref(key), &set_nx.value, by, Some(set_nx.rule.clone()), set_nx.wait_ms, since)
    }

    fn track<'a>(
        &'a self,
        keys: &'a [LockKey],
        owner: &'a [u8],
        by: &'a EventClient,
        rule: Option<Arc<str>>,
        wait_ms: u64,
        since: MonotonicTime,
    ) -> RequestTracker<'a> {
        if let Some(key) = keys.first() {
            // The audit log names this client if its wait ends in a deadlock.
            let kind = LockEventKind::Requested { rule: rule.as_deref() };
            self.emit_client_event((wait_ms > 0).then_some(by), kind, key, owner, None, since);
        }
        RequestTracker { stats: self, keys, owner, by, rule, wait_ms, since, is_answered: false, has_ended: false }
    }
}
