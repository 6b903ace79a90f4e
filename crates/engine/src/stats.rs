//! This node's statistics on requests, grants, holds and hand-overs, and the entry point for lock events.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::audit::is_user_denial;
use super::counters::{Buckets, CounterTotals, Counters, GrantCounts, LatencySummary, Timing};
use super::slow_log::{SlowKind, SlowLog};
use super::{LockReply, LockService, SetNxAnswer, ShadowCounts, event_log, integer};
use lockgate_config::Mode;
use lockgate_core::domain::{Fence, LockKey, MonotonicTime, SetNxExpiry};
use lockgate_core::locks::GrantRecipient;
use lockgate_resp::commands::lock_args::SlowLogArgs;
use lockgate_telemetry::events::{CallEnd, EventClient, LockEvent, LockEventKind};
use parking_lot::Mutex;

/// The counters and the slow log.
#[derive(Debug, Default)]
pub(super) struct Stats {
    pub counters: Counters,
    pub slow_log: SlowLog,
    /// The start times of hand-overs to this node's claims, which are measured on confirmation.
    pending_claims: Mutex<PendingClaims>,
}

impl Stats {
    /// Updates the counters and the slow log for one event.
    fn record(&self, event: &LockEvent<'_>) {
        let LockEvent { kind, key, owner, at_ms, client: by, .. } = event;
        let held = |us: u64| {
            self.counters.record_duration(Timing::Hold, us);
            self.slow_log.record(SlowKind::Hold, us / 1000, key, owner, *at_ms);
        };
        match kind {
            LockEventKind::Requested { rule } => self.counters.record_request(*rule),
            LockEventKind::Ended { outcome, elapsed_us: took_us, may_wait, rule } => {
                self.counters.record_outcome(*rule, by.map(|by| &*by.user), *outcome, *took_us);
                if *may_wait {
                    self.counters.record_duration(Timing::Wait, *took_us);
                    self.slow_log.record(SlowKind::Wait, took_us / 1000, key, owner, *at_ms);
                }
            }
            LockEventKind::HandedOver { elapsed_us: took_us } => {
                self.counters.record_duration(Timing::HandOver, *took_us)
            }
            LockEventKind::Released { held_us }
            | LockEventKind::Forced { held_us }
            | LockEventKind::Transferred { held_us, .. } => {
                if let Some(us) = held_us {
                    held(*us);
                }
            }
            LockEventKind::ReleasedAfterExpiry | LockEventKind::Lost { reason: "expired" } => {
                self.counters.record_expiry()
            }
            LockEventKind::Queued { .. }
            | LockEventKind::Acquired { .. }
            | LockEventKind::Expired
            | LockEventKind::Lost { .. }
            | LockEventKind::Denied { .. }
            | LockEventKind::Deadlock { .. } => {}
        }
    }
}

/// A snapshot of this node's metrics. Counters run from its start.
#[derive(Debug, Clone, PartialEq)]
pub struct Metrics {
    /// Lock requests.
    pub requests: u64,
    /// Finished requests by outcome.
    pub outcomes: [(&'static str, u64); 5],
    /// Leases that were found expired.
    pub expired: u64,
    /// Holds that were released or transferred.
    pub released: u64,
    /// `SET NX` calls that were forwarded because they could not be queued.
    pub fallbacks: u64,
    /// Deadlocks that were broken.
    pub deadlocks: u64,
    /// Calls that are currently waiting.
    pub queue_depth: u64,
    /// The longest wait of any queue's first waiter.
    pub longest_wait_ms: u64,
    /// Locks granted by this node that are still held, as far as it knows.
    pub active_locks: u64,
    /// KEEPALIVE and EPHEMERAL locks.
    pub renewed_locks: u64,
    /// Live nodes, including this one.
    pub nodes: u64,
    /// Nodes that recently went silent without shutting down.
    pub nodes_lost: u64,
    /// The global mode.
    pub mode: Mode,
    /// The shadow mode estimates.
    pub shadow: ShadowCounts,
    /// Events dropped because the buffer was full.
    pub events_dropped: u64,
    /// `LOCK.*` calls refused for lack of permissions.
    pub denied: u64,
    /// Locks are refused because the audit log cannot be written.
    pub is_audit_blocked: bool,
    /// The health score, from 0 to 100.
    pub health_score: u64,
    /// Time from a call's arrival to its grant.
    pub acquisition: Buckets,
    /// Wait times of blocking calls, granted or not.
    pub wait: Buckets,
    /// Time from a grant to its release.
    pub hold: Buckets,
    /// Time from a release to the next waiter's grant.
    pub hand_over: Buckets,
}

/// Most claims whose hand-over is timed at once. Further ones are not measured.
const PENDING_CLAIMS_MAX: usize = 1024;
/// A claim older than this, in µs, is assumed never to be confirmed.
const CLAIM_AGE_MAX_US: u64 = 10_000_000;

/// The start time of the hand-over for each unconfirmed claim of this node.
#[derive(Debug, Default)]
struct PendingClaims(HashMap<LockKey, MonotonicTime>);

impl PendingClaims {
    /// Records that the hand-over of `key` started at `since`.
    fn insert(&mut self, key: &LockKey, since: MonotonicTime, now: MonotonicTime) {
        if self.0.len() >= PENDING_CLAIMS_MAX {
            // Claims that were declined or expired are never confirmed.
            self.0.retain(|_, since| now.since_us(*since) < CLAIM_AGE_MAX_US);
        }
        if self.0.len() < PENDING_CLAIMS_MAX {
            self.0.insert(key.clone(), since);
        }
    }

    /// Removes a confirmed claim and returns the start of its hand-over, if known.
    fn take(&mut self, key: &LockKey, now: MonotonicTime) -> Option<MonotonicTime> {
        self.0.remove(key).filter(|known| now.since_us(*known) < CLAIM_AGE_MAX_US)
    }
}

/// Tracks one lock request for statistics and events. Dropping it unfinished counts the request as cancelled.
pub struct RequestTracker<'a> {
    coordinator: &'a LockService,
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
    pub fn finish(self, reply: &LockReply, lease_ms: u64) {
        let now = self.coordinator.now();
        self.finish_at(reply, lease_ms, now);
    }

    pub(super) fn finish_at(mut self, reply: &LockReply, lease_ms: u64, now: MonotonicTime) {
        self.is_answered = true;
        match reply {
            LockReply::Integer(fence) => self.record_granted(&[*fence], lease_ms, now),
            LockReply::Array(fences) => {
                let fences: Vec<i64> = fences.iter().filter_map(LockReply::as_integer).collect();
                self.record_granted(&fences, lease_ms, now);
            }
            LockReply::Nil => self.record_not_granted(now),
            LockReply::Error(line) => self.record_error(line, now),
            _ => self.record_outcome(CallEnd::Failed, now),
        }
    }

    /// Records the answer to a `SET NX`.
    pub fn finish_set_nx(mut self, answer: &SetNxAnswer, lease: SetNxExpiry) {
        let now = self.coordinator.now();
        self.is_answered = true;
        let users = &self.coordinator.settings.users;
        let lease = users.cap_set_nx_lease(&self.by.user, lease, self.coordinator.unix_us_at(now) / 1000);
        match answer {
            SetNxAnswer::Set => {
                let lease_ms = match lease {
                    SetNxExpiry::AfterMs(ms) => Some(ms),
                    SetNxExpiry::AtUnixMs(at_ms) => Some(at_ms.saturating_sub(self.coordinator.unix_us_at(now) / 1000)),
                    // The end of such a lock is rarely seen here, so tracking it would leak.
                    SetNxExpiry::Never => None,
                };
                let waited_us = self.waited_us(now);
                if let [key] = self.keys {
                    let kind = LockEventKind::Acquired { waited_us, lease_ms };
                    self.coordinator.emit_client_event(Some(self.by), kind, key, self.owner, None, now);
                }
                self.record_outcome(CallEnd::Granted, now);
            }
            SetNxAnswer::NotSet | SetNxAnswer::Fallback => self.record_not_granted(now),
            SetNxAnswer::Error(line) | SetNxAnswer::NotSent(line) | SetNxAnswer::Unknown(line) => {
                if let (true, [key]) = (is_user_denial(line), self.keys) {
                    self.coordinator.emit_client_event(
                        Some(self.by),
                        LockEventKind::Denied { reason: line },
                        key,
                        b"",
                        None,
                        now,
                    );
                }
                self.record_error(line, now)
            }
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

    fn record_error(&mut self, line: &str, now: MonotonicTime) {
        self.record_outcome(if line.starts_with("QUEUEFULL") { CallEnd::Refused } else { CallEnd::Failed }, now);
    }

    fn record_granted(&mut self, fences: &[i64], lease_ms: u64, now: MonotonicTime) {
        for (key, fence) in self.keys.iter().zip(fences) {
            let fence = Fence(u64::try_from(*fence).unwrap_or_default());
            let kind = LockEventKind::Acquired { waited_us: self.waited_us(now), lease_ms: Some(lease_ms) };
            self.coordinator.emit_client_event(Some(self.by), kind, key, self.owner, Some(fence), now);
        }
        self.record_outcome(CallEnd::Granted, now);
    }

    fn waited_us(&self, now: MonotonicTime) -> Option<u64> {
        (self.wait_ms > 0).then(|| now.since_us(self.since))
    }

    fn record_outcome(&mut self, outcome: CallEnd, now: MonotonicTime) {
        self.has_ended = true;
        let Some(key) = self.keys.first() else { return };
        let (took_us, may_wait) = (now.since_us(self.since), self.wait_ms > 0);
        let kind = LockEventKind::Ended { outcome, elapsed_us: took_us, may_wait, rule: self.rule.as_deref() };
        self.coordinator.emit_client_event(self.is_answered.then_some(self.by), kind, key, self.owner, None, now);
    }
}

impl Drop for RequestTracker<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.record_outcome(CallEnd::Cancelled, self.coordinator.now());
        }
    }
}

impl LockService {
    /// Starts tracking a lock request. A request for several keys is counted under the first.
    pub fn track_request<'a>(
        &'a self,
        keys: &'a [LockKey],
        owner: &'a [u8],
        by: &'a EventClient,
        wait_ms: u64,
    ) -> RequestTracker<'a> {
        self.track_request_since(keys, owner, by, wait_ms, self.now())
    }

    /// Like [`Self::track_request`], for a call that arrived at `since`.
    pub fn track_request_since<'a>(
        &'a self,
        keys: &'a [LockKey],
        owner: &'a [u8],
        by: &'a EventClient,
        wait_ms: u64,
        since: MonotonicTime,
    ) -> RequestTracker<'a> {
        let rule = keys.first().and_then(|key| self.settings.lock_keys.rule_for(&key.name, &by.user));
        let wait_ms = wait_ms.min(self.settings.max_wait_ms.get());
        if let Some(key) = keys.first() {
            // The audit log names this client if its wait ends in a deadlock.
            self.emit_client_event(
                (wait_ms > 0).then_some(by),
                LockEventKind::Requested { rule: rule.as_deref() },
                key,
                owner,
                None,
                since,
            );
        }
        RequestTracker {
            coordinator: self,
            keys,
            owner,
            by,
            rule,
            wait_ms,
            since,
            is_answered: false,
            has_ended: false,
        }
    }

    /// Logs, counts and publishes a lock event.
    pub(super) fn emit_event(
        &self,
        kind: LockEventKind<'_>,
        key: &LockKey,
        owner: &[u8],
        fence: Option<Fence>,
        now: MonotonicTime,
    ) {
        self.emit_client_event(None, kind, key, owner, fence, now);
    }

    /// Like [`Self::emit_event`], with the client that caused the event.
    pub(super) fn emit_client_event(
        &self,
        by: Option<&EventClient>,
        kind: LockEventKind<'_>,
        key: &LockKey,
        owner: &[u8],
        fence: Option<Fence>,
        now: MonotonicTime,
    ) {
        event_log::log(by, &kind, key, owner, fence);
        let at_ms = self.unix_us_at(now) / 1000;
        self.stats.record(&LockEvent { kind, key, owner, fence, at_ms, client: by });
        if !self.events.has_consumers() {
            return;
        }
        match kind {
            LockEventKind::Acquired { lease_ms, .. } => {
                let before = match lease_ms {
                    Some(lease_ms) => self.holds.by_expiry.insert(key, owner, fence, now.plus_ms(lease_ms)),
                    None => self.holds.by_expiry.remove(key),
                };
                // The previous hold was never released, so its lease expired.
                if let Some(before) = before.filter(|before| before.expires_at <= now && before.fence != fence) {
                    self.publish_event(None, LockEventKind::Expired, key, &before.owner, before.fence, now);
                }
            }
            LockEventKind::Released { .. }
            | LockEventKind::Forced { .. }
            | LockEventKind::Transferred { .. }
            | LockEventKind::Expired
            | LockEventKind::Lost { .. } => {
                self.holds.by_expiry.remove(key);
            }
            _ => {}
        }
        self.publish_event(by, kind, key, owner, fence, now);
    }

    /// Emits the event for a command on the lock `name` that the ACL denied.
    pub fn record_acl_denial(&self, by: &EventClient, db: lockgate_core::domain::Db, name: &[u8], why: &str) {
        self.emit_client_event(
            Some(by),
            LockEventKind::Denied { reason: why },
            &LockKey::new(db, name),
            b"",
            None,
            self.now(),
        );
    }

    fn publish_event(
        &self,
        by: Option<&EventClient>,
        kind: LockEventKind<'_>,
        key: &LockKey,
        owner: &[u8],
        fence: Option<Fence>,
        now: MonotonicTime,
    ) {
        let at_ms = self.unix_us_at(now) / 1000;
        self.events.emit_lock_event(&LockEvent { kind, key, owner, fence, at_ms, client: by });
    }

    /// Ends the recorded hold of a lock that was found free, and publishes its expiry if its lease is over.
    pub(super) fn on_found_free(&self, key: &LockKey) {
        self.holds.by_key.record_end(key, self.now());
        if let Some(lease) = self.holds.by_expiry.remove(key).filter(|lease| lease.expires_at <= self.now()) {
            self.publish_event(None, LockEventKind::Expired, key, &lease.owner, lease.fence, self.now());
        }
    }

    /// Measures the hand-over of a lock that was released or found free at `since`.
    pub(super) fn record_hand_over(&self, key: &LockKey, handed: &GrantRecipient, since: MonotonicTime) {
        match handed {
            GrantRecipient::LocalWaiter { .. } => {
                let now = self.now();
                self.emit_event(LockEventKind::HandedOver { elapsed_us: now.since_us(since) }, key, b"", None, now);
            }
            GrantRecipient::Claimed { call: Some(_), .. } => {
                let mut pending_claims = self.stats.pending_claims.lock();
                pending_claims.insert(key, since, self.now());
            }
            // The claiming node measures this hand-over.
            GrantRecipient::Claimed { call: None, .. } => {}
        }
    }

    /// Measures the hand-over to a confirmed claim. If another node wrote the claim, it counts from `since`, when this node first saw it.
    pub(super) fn record_claim_confirmed(&self, key: &LockKey, since: MonotonicTime) {
        let now = self.now();
        let known = self.stats.pending_claims.lock().take(key, now);
        let since = known.unwrap_or(since);
        self.emit_event(LockEventKind::HandedOver { elapsed_us: now.since_us(since) }, key, b"", None, now);
    }

    /// `LOCK.SLOWLOG`
    pub(super) fn slow_log(&self, args: SlowLogArgs) -> LockReply {
        let log = &self.stats.slow_log;
        match args {
            SlowLogArgs::Len => integer(log.len() as u64),
            SlowLogArgs::Reset => {
                log.reset();
                LockReply::ok()
            }
            SlowLogArgs::Get(max) => {
                let max = max.map_or(usize::MAX, |max| usize::try_from(max).unwrap_or(usize::MAX));
                let replies = log.entries().into_iter().take(max).map(|entry| {
                    LockReply::Map(vec![
                        ("id", integer(entry.id)),
                        ("when", integer(entry.at_ms)),
                        ("kind", LockReply::Bulk(entry.kind.name().into())),
                        ("ms", integer(entry.duration_ms)),
                        ("key", LockReply::Bulk(entry.key)),
                        ("owner", LockReply::Bulk(entry.owner)),
                    ])
                });
                LockReply::Array(replies.collect())
            }
        }
    }

    pub fn metrics(&self) -> Metrics {
        let CounterTotals { counts, .. } = self.stats.counters.sum();
        let ends = |end: CallEnd| counts.outcomes[end as usize];
        let buckets = |span: Timing| self.stats.counters.buckets(span);
        Metrics {
            requests: counts.requests,
            outcomes: [
                ("granted", ends(CallEnd::Granted)),
                ("refused", ends(CallEnd::Refused)),
                ("timeout", ends(CallEnd::TimedOut)),
                ("cancelled", ends(CallEnd::Cancelled)),
                ("failed", ends(CallEnd::Failed)),
            ],
            expired: counts.expired,
            released: self.holds.released.load(Ordering::Relaxed),
            fallbacks: self.fallback.count(),
            deadlocks: self.deadlocks.broken_count(),
            queue_depth: self.shards.waiting(),
            longest_wait_ms: self.shards.longest_wait_ms(self.now()),
            active_locks: self.holds.by_key.count(self.now()) as u64,
            renewed_locks: self.keepalives.count() as u64,
            nodes: self.nodes.names().len() as u64 + 1,
            nodes_lost: self.nodes.lost_count(self.now()) as u64,
            mode: self.mode(),
            shadow: ShadowCounts::sum(self.shadow_stats().0.iter().map(|(_, shadow_counts)| shadow_counts)),
            events_dropped: self.events.dropped_count(),
            denied: self.denied_count.load(Ordering::Relaxed),
            is_audit_blocked: self.is_audit_blocked(),
            health_score: u64::from(self.health_report().score),
            acquisition: buckets(Timing::Acquisition),
            wait: buckets(Timing::Wait),
            hold: buckets(Timing::Hold),
            hand_over: buckets(Timing::HandOver),
        }
    }

    /// Why the upstream cannot support locks, if it cannot.
    pub fn incompatibility_reason(&self) -> Option<String> {
        self.compatibility.incompatibility().map(|incompatibility_reason| incompatibility_reason.to_string())
    }

    /// `LOCK.STATS`
    pub(super) fn stats(&self) -> LockReply {
        let CounterTotals { counts, spans, mut rules, roles } = self.stats.counters.sum();
        // Also list rules that no call has matched, since their pattern may be wrong.
        let all: Vec<Arc<str>> =
            self.settings.lock_keys.read(|rules| rules.all().iter().map(|rule| rule.name.clone()).collect());
        for name in all {
            if !rules.iter().any(|(known, _)| **known == *name.as_bytes()) {
                rules.push((name.as_bytes().into(), GrantCounts::default()));
            }
        }
        let [wait, hold, hand_over, _] = spans.map(latency_reply);
        let ends = |end: CallEnd| integer(counts.outcomes[end as usize]);
        LockReply::Map(vec![
            ("node", LockReply::Bulk(self.store.node().into())),
            ("mode", LockReply::Bulk(self.mode().name().into())),
            ("version", LockReply::Bulk(env!("CARGO_PKG_VERSION").into())),
            ("uptime", integer(self.now().0 / 1_000_000)),
            ("memory", resident_bytes().map_or(LockReply::Nil, integer)),
            ("active_locks", integer(self.holds.by_key.count(self.now()) as u64)),
            ("total_requests", integer(counts.requests)),
            ("successful_acquires", ends(CallEnd::Granted)),
            ("refused", ends(CallEnd::Refused)),
            ("timeouts", ends(CallEnd::TimedOut)),
            ("cancelled", ends(CallEnd::Cancelled)),
            ("failed", ends(CallEnd::Failed)),
            ("expired", integer(counts.expired)),
            ("holds", integer(self.holds.begun.load(Ordering::Relaxed))),
            ("released", integer(self.holds.released.load(Ordering::Relaxed))),
            ("fallbacks", integer(self.fallback.count())),
            ("deadlocks", integer(self.deadlocks.broken_count())),
            ("health_score", integer(u64::from(self.health_report().score))),
            ("queue_depth", integer(self.shards.waiting())),
            ("bound_locks", integer(self.keepalives.count() as u64)),
            ("wait_ms", wait),
            ("hold_ms", hold),
            ("hand_over_ms", hand_over),
            ("rules", grant_counts_reply("match", &rules)),
            ("roles", grant_counts_reply("role", &roles)),
            ("shadow", self.shadow_reply()),
        ])
    }

    /// The shadow mode estimates, in total and by rule.
    fn shadow_reply(&self) -> LockReply {
        let (shadow_counts, waited) = self.shadow_stats();
        let rules = shadow_counts.iter().map(|(rule, shadow_counts)| {
            let name = ("match", LockReply::Bulk(rule.as_bytes().to_vec()));
            LockReply::Map([vec![name], shadow_counts.reply_fields()].concat())
        });
        let rules = LockReply::Array(rules.collect());
        let mut replies =
            ShadowCounts::sum(shadow_counts.iter().map(|(_, shadow_counts)| shadow_counts)).reply_fields();
        replies.extend([("polled_ms", latency_reply(waited)), ("rules", rules)]);
        LockReply::Map(replies)
    }
}

fn grant_counts_reply(name: &'static str, shares: &[(Box<[u8]>, GrantCounts)]) -> LockReply {
    let replies = shares.iter().map(|(kind, share)| {
        LockReply::Map(vec![
            (name, LockReply::Bulk(kind.to_vec())),
            ("requests", integer(share.requests)),
            ("granted", integer(share.granted)),
        ])
    });
    LockReply::Array(replies.collect())
}

fn latency_reply(spread: LatencySummary) -> LockReply {
    // Round to whole µs, the resolution of the measurement.
    let ms = |us: f64| LockReply::Double(us.round() / 1000.0);
    LockReply::Map(vec![
        ("count", integer(spread.count)),
        ("average", ms(spread.average_us)),
        ("p50", ms(spread.p50_us as f64)),
        ("p95", ms(spread.p95_us as f64)),
        ("p99", ms(spread.p99_us as f64)),
        ("max", ms(spread.max_us as f64)),
    ])
}

/// The process's resident memory in bytes, if `/proc` is available.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> LockKey {
        LockKey::new(0, number.to_string().as_bytes())
    }

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::default().plus_ms(ms)
    }

    #[test]
    fn claims_that_are_never_confirmed_make_room_for_others_when_they_are_old() {
        let mut pending_claims = PendingClaims::default();
        (0..PENDING_CLAIMS_MAX)
            .for_each(|number| pending_claims.insert(&key(number), at(number as u64), at(number as u64)));
        assert_eq!(pending_claims.take(&key(0), at(9999)), Some(at(0)));
        assert_eq!(pending_claims.take(&key(0), at(9999)), None, "it is confirmed once");
        assert_eq!(pending_claims.take(&key(1), at(10_001)), None, "that was another claim");
        pending_claims.insert(&key(5000), at(9999), at(9999));
        pending_claims.insert(&key(5001), at(9999), at(9999));
        assert_eq!(pending_claims.0.len(), PENDING_CLAIMS_MAX);
        pending_claims.insert(&key(5002), at(9999), at(9999));
        assert_eq!(pending_claims.take(&key(5002), at(9999)), None, "there is no room: none is old");
        pending_claims.insert(&key(5003), at(10_500), at(10_500));
        assert_eq!(pending_claims.take(&key(5003), at(10_500)), Some(at(10_500)));
        assert_eq!(
            (pending_claims.take(&key(500), at(10_499)), pending_claims.0.contains_key(&key(501))),
            (None, true)
        );
    }
}
