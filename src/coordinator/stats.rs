//! This node's statistics on requests, grants, holds and hand-overs, and the entry point for lock events.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use super::deeds::is_refusal_of_user;
use super::slow_log::{Slow, SlowLog};
use super::tally::{Buckets, Share, Span, Spread, Sum, Tally};
use super::{Coordinator, LockReply, SetNxAnswer, Would, integer, told};
use crate::commands::lock_args::SlowLogArgs;
use crate::config::Mode;
use crate::domain::{Fence, LockKey, Moment, PlainLease};
use crate::events::{By, End, Happened, What};
use crate::locks::Handed;

/// The counters and the slow log.
#[derive(Debug, Default)]
pub(super) struct Stats {
    pub tally: Tally,
    pub slow_log: SlowLog,
    /// The start times of hand-overs to this node's claims, which are measured on confirmation.
    claimed: Mutex<Claimed>,
}

impl Stats {
    /// Updates the counters and the slow log for one event.
    fn take(&self, happened: &Happened<'_>) {
        let Happened { what, key, owner, at_ms, by, .. } = happened;
        let held = |us: u64| {
            self.tally.took(Span::Hold, us);
            self.slow_log.note(Slow::Hold, us / 1000, key, owner, *at_ms);
        };
        match what {
            What::Asked { rule } => self.tally.asked(*rule),
            What::Ended { how, took_us, may_wait, rule } => {
                self.tally.ended(*rule, by.map(|by| &*by.user), *how, *took_us);
                if *may_wait {
                    self.tally.took(Span::Wait, *took_us);
                    self.slow_log.note(Slow::Wait, took_us / 1000, key, owner, *at_ms);
                }
            }
            What::HandedOver { took_us } => self.tally.took(Span::HandOver, *took_us),
            What::Released { held_us } | What::Forced { held_us } | What::Transferred { held_us, .. } => {
                if let Some(us) = held_us {
                    held(*us);
                }
            }
            What::FoundOver | What::Lost { reason: "expired" } => self.tally.expired(),
            What::Queued { .. }
            | What::Acquired { .. }
            | What::Expired
            | What::Lost { .. }
            | What::Denied { .. }
            | What::Deadlock { .. } => {}
        }
    }
}

/// A snapshot of this node's metrics. Counters run from its start.
#[derive(Debug, Clone, PartialEq)]
pub struct Figures {
    /// Lock requests.
    pub requests: u64,
    /// Finished requests by outcome.
    pub ends: [(&'static str, u64); 5],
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
    pub bound_locks: u64,
    /// Live nodes, including this one.
    pub nodes: u64,
    /// Nodes that recently went silent without shutting down.
    pub nodes_lost: u64,
    /// The global mode.
    pub mode: Mode,
    /// The shadow mode estimates.
    pub shadow: Would,
    /// Events dropped because the buffer was full.
    pub events_dropped: u64,
    /// `LOCK.*` calls refused for lack of permissions.
    pub denied: u64,
    /// Locks are refused because the audit log cannot be written.
    pub is_unaudited: bool,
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
const CLAIMED_MAX: usize = 1024;
/// A claim older than this, in µs, is assumed never to be confirmed.
const CLAIMED_MAX_US: u64 = 10_000_000;

/// The start time of the hand-over for each unconfirmed claim of this node.
#[derive(Debug, Default)]
struct Claimed(HashMap<LockKey, Moment>);

impl Claimed {
    /// Records that the hand-over of `key` started at `since`.
    fn note(&mut self, key: &LockKey, since: Moment, now: Moment) {
        if self.0.len() >= CLAIMED_MAX {
            // Claims that were declined or expired are never confirmed.
            self.0.retain(|_, since| now.since_us(*since) < CLAIMED_MAX_US);
        }
        if self.0.len() < CLAIMED_MAX {
            self.0.insert(key.clone(), since);
        }
    }

    /// Removes a confirmed claim and returns the start of its hand-over, if known.
    fn take(&mut self, key: &LockKey, now: Moment) -> Option<Moment> {
        self.0.remove(key).filter(|known| now.since_us(*known) < CLAIMED_MAX_US)
    }
}

/// Tracks one lock request for statistics and events. Dropping it unfinished counts the request as cancelled.
pub struct Asking<'a> {
    coordinator: &'a Coordinator,
    keys: &'a [LockKey],
    owner: &'a [u8],
    by: &'a By,
    /// The pattern of the matching rule.
    rule: Option<Arc<str>>,
    wait_ms: u64,
    since: Moment,
    is_answered: bool,
    has_ended: bool,
}

impl Asking<'_> {
    /// Records the reply to a `LOCK.*` request.
    pub fn ends(self, reply: &LockReply, lease_ms: u64) {
        let now = self.coordinator.now();
        self.ends_at(reply, lease_ms, now);
    }

    pub(super) fn ends_at(mut self, reply: &LockReply, lease_ms: u64, now: Moment) {
        self.is_answered = true;
        match reply {
            LockReply::Integer(fence) => self.is_granted(&[*fence], lease_ms, now),
            LockReply::Array(fences) => {
                let fences: Vec<i64> = fences.iter().filter_map(LockReply::as_integer).collect();
                self.is_granted(&fences, lease_ms, now);
            }
            LockReply::Nil => self.end_without(now),
            LockReply::Error(line) => self.end_in_error(line, now),
            _ => self.end(End::Failed, now),
        }
    }

    /// Records the answer to a `SET NX`.
    pub fn ends_plainly(mut self, answer: &SetNxAnswer, lease: PlainLease) {
        let now = self.coordinator.now();
        self.is_answered = true;
        let users = &self.coordinator.settings.users;
        let lease = users.cut_plain(&self.by.user, lease, self.coordinator.unix_us_at(now) / 1000);
        match answer {
            SetNxAnswer::Set => {
                let lease_ms = match lease {
                    PlainLease::Ms(ms) => Some(ms),
                    PlainLease::AtMs(at_ms) => Some(at_ms.saturating_sub(self.coordinator.unix_us_at(now) / 1000)),
                    // The end of such a lock is rarely seen here, so tracking it would leak.
                    PlainLease::Forever => None,
                };
                let waited_us = self.waited_us(now);
                if let [key] = self.keys {
                    let what = What::Acquired { waited_us, lease_ms };
                    self.coordinator.happens_by(Some(self.by), what, key, self.owner, None, now);
                }
                self.end(End::Granted, now);
            }
            SetNxAnswer::NotSet | SetNxAnswer::PassOn => self.end_without(now),
            SetNxAnswer::Error(line) | SetNxAnswer::Unreached(line) | SetNxAnswer::Unknown(line) => {
                if let (true, [key]) = (is_refusal_of_user(line), self.keys) {
                    self.coordinator.happens_by(Some(self.by), What::Denied { why: line }, key, b"", None, now);
                }
                self.end_in_error(line, now)
            }
        }
    }

    fn end_without(&mut self, now: Moment) {
        let end = match self.wait_ms {
            0 => End::Refused,
            wait_ms if now.since_us(self.since) >= wait_ms.saturating_mul(1000) => End::TimedOut,
            _ => End::Cancelled,
        };
        self.end(end, now);
    }

    fn end_in_error(&mut self, line: &str, now: Moment) {
        self.end(if line.starts_with("QUEUEFULL") { End::Refused } else { End::Failed }, now);
    }

    fn is_granted(&mut self, fences: &[i64], lease_ms: u64, now: Moment) {
        for (key, fence) in self.keys.iter().zip(fences) {
            let fence = Fence(u64::try_from(*fence).unwrap_or_default());
            let what = What::Acquired { waited_us: self.waited_us(now), lease_ms: Some(lease_ms) };
            self.coordinator.happens_by(Some(self.by), what, key, self.owner, Some(fence), now);
        }
        self.end(End::Granted, now);
    }

    fn waited_us(&self, now: Moment) -> Option<u64> {
        (self.wait_ms > 0).then(|| now.since_us(self.since))
    }

    fn end(&mut self, how: End, now: Moment) {
        self.has_ended = true;
        let Some(key) = self.keys.first() else { return };
        let (took_us, may_wait) = (now.since_us(self.since), self.wait_ms > 0);
        let what = What::Ended { how, took_us, may_wait, rule: self.rule.as_deref() };
        self.coordinator.happens_by(self.is_answered.then_some(self.by), what, key, self.owner, None, now);
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.end(End::Cancelled, self.coordinator.now());
        }
    }
}

impl Coordinator {
    /// Starts tracking a lock request. A request for several keys is counted under the first.
    pub fn asks<'a>(&'a self, keys: &'a [LockKey], owner: &'a [u8], by: &'a By, wait_ms: u64) -> Asking<'a> {
        self.asks_since(keys, owner, by, wait_ms, self.now())
    }

    /// Like [`Self::track_request`], for a call that arrived at `since`.
    pub fn asks_since<'a>(
        &'a self,
        keys: &'a [LockKey],
        owner: &'a [u8],
        by: &'a By,
        wait_ms: u64,
        since: Moment,
    ) -> Asking<'a> {
        let rule = keys.first().and_then(|key| self.settings.lock_keys.rule_for(&key.name, &by.user));
        let wait_ms = wait_ms.min(self.settings.max_wait_ms.get());
        if let Some(key) = keys.first() {
            // The audit log names this client if its wait ends in a deadlock.
            self.happens_by(
                (wait_ms > 0).then_some(by),
                What::Asked { rule: rule.as_deref() },
                key,
                owner,
                None,
                since,
            );
        }
        Asking { coordinator: self, keys, owner, by, rule, wait_ms, since, is_answered: false, has_ended: false }
    }

    /// Logs, counts and publishes a lock event.
    pub(super) fn happens(&self, what: What<'_>, key: &LockKey, owner: &[u8], fence: Option<Fence>, now: Moment) {
        self.happens_by(None, what, key, owner, fence, now);
    }

    /// Like [`Self::emit_event`], with the client that caused the event.
    pub(super) fn happens_by(
        &self,
        by: Option<&By>,
        what: What<'_>,
        key: &LockKey,
        owner: &[u8],
        fence: Option<Fence>,
        now: Moment,
    ) {
        told::log(by, &what, key, owner, fence);
        let at_ms = self.unix_us_at(now) / 1000;
        self.stats.take(&Happened { what, key, owner, fence, at_ms, by });
        if !self.events.is_wanted() {
            return;
        }
        match what {
            What::Acquired { lease_ms, .. } => {
                let before = match lease_ms {
                    Some(lease_ms) => self.holds.by_expiry.begins(key, owner, fence, now.plus_ms(lease_ms)),
                    None => self.holds.by_expiry.ends(key),
                };
                // The previous hold was never released, so its lease expired.
                if let Some(before) = before.filter(|before| before.until <= now && before.fence != fence) {
                    self.tell(None, What::Expired, key, &before.owner, before.fence, now);
                }
            }
            What::Released { .. }
            | What::Forced { .. }
            | What::Transferred { .. }
            | What::Expired
            | What::Lost { .. } => {
                self.holds.by_expiry.ends(key);
            }
            _ => {}
        }
        self.tell(by, what, key, owner, fence, now);
    }

    /// Emits the event for a command on the lock `name` that the ACL denied.
    pub fn was_denied(&self, by: &By, db: crate::domain::Db, name: &[u8], why: &str) {
        self.happens_by(Some(by), What::Denied { why }, &LockKey::new(db, name), b"", None, self.now());
    }

    fn tell(&self, by: Option<&By>, what: What<'_>, key: &LockKey, owner: &[u8], fence: Option<Fence>, now: Moment) {
        let at_ms = self.unix_us_at(now) / 1000;
        self.events.happens(&Happened { what, key, owner, fence, at_ms, by });
    }

    /// Ends the recorded hold of a lock that was found free, and publishes its expiry if its lease is over.
    pub(super) fn is_found_free(&self, key: &LockKey) {
        self.holds.by_key.ended(key, self.now());
        if let Some(lease) = self.holds.by_expiry.ends(key).filter(|lease| lease.until <= self.now()) {
            self.tell(None, What::Expired, key, &lease.owner, lease.fence, self.now());
        }
    }

    /// Measures the hand-over of a lock that was released or found free at `since`.
    pub(super) fn handed_over(&self, key: &LockKey, handed: &Handed, since: Moment) {
        match handed {
            Handed::To { .. } => {
                let now = self.now();
                self.happens(What::HandedOver { took_us: now.since_us(since) }, key, b"", None, now);
            }
            Handed::Claimed { call: Some(_), .. } => {
                let mut claimed = self.stats.claimed.lock().unwrap_or_else(PoisonError::into_inner);
                claimed.note(key, since, self.now());
            }
            // The claiming node measures this hand-over.
            Handed::Claimed { call: None, .. } => {}
        }
    }

    /// Measures the hand-over to a confirmed claim. If another node wrote the claim, it counts from `since`, when this node first saw it.
    pub(super) fn confirmed(&self, key: &LockKey, since: Moment) {
        let now = self.now();
        let known = self.stats.claimed.lock().unwrap_or_else(PoisonError::into_inner).take(key, now);
        let since = known.unwrap_or(since);
        self.happens(What::HandedOver { took_us: now.since_us(since) }, key, b"", None, now);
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
            SlowLogArgs::Get(most) => {
                let most = most.map_or(usize::MAX, |most| usize::try_from(most).unwrap_or(usize::MAX));
                let told = log.entries().into_iter().take(most).map(|entry| {
                    LockReply::Map(vec![
                        ("id", integer(entry.id)),
                        ("when", integer(entry.at_ms)),
                        ("kind", LockReply::Bulk(entry.kind.name().into())),
                        ("ms", integer(entry.ms)),
                        ("key", LockReply::Bulk(entry.key)),
                        ("owner", LockReply::Bulk(entry.owner)),
                    ])
                });
                LockReply::Array(told.collect())
            }
        }
    }

    pub fn figures(&self) -> Figures {
        let Sum { counts, .. } = self.stats.tally.sum();
        let ends = |end: End| counts.ends[end as usize];
        let buckets = |span: Span| self.stats.tally.buckets(span);
        Figures {
            requests: counts.requests,
            ends: [
                ("granted", ends(End::Granted)),
                ("refused", ends(End::Refused)),
                ("timeout", ends(End::TimedOut)),
                ("cancelled", ends(End::Cancelled)),
                ("failed", ends(End::Failed)),
            ],
            expired: counts.expired,
            released: self.holds.released.load(Ordering::Relaxed),
            fallbacks: self.fallback.count(),
            deadlocks: self.deadlocks.count(),
            queue_depth: self.shards.waiting(),
            longest_wait_ms: self.shards.longest_wait_ms(self.now()),
            active_locks: self.holds.by_key.count(self.now()) as u64,
            bound_locks: self.keepalives.count() as u64,
            nodes: self.nodes.names().len() as u64 + 1,
            nodes_lost: self.nodes.lost_count(self.now()) as u64,
            mode: self.mode(),
            shadow: Would::sum(self.in_shadow().0.iter().map(|(_, would)| would)),
            events_dropped: self.events.dropped(),
            denied: self.denied.load(Ordering::Relaxed),
            is_unaudited: self.cannot_be_audited(),
            health_score: u64::from(self.health_report().score),
            acquisition: buckets(Span::Acquisition),
            wait: buckets(Span::Wait),
            hold: buckets(Span::Hold),
            hand_over: buckets(Span::HandOver),
        }
    }

    /// Why the upstream cannot support locks, if it cannot.
    pub fn misfit(&self) -> Option<String> {
        self.fit.misfit().map(|misfit| misfit.to_string())
    }

    /// `LOCK.STATS`
    pub(super) fn stats(&self) -> LockReply {
        let Sum { counts, spans, mut rules, roles } = self.stats.tally.sum();
        // Also list rules that no call has matched, since their pattern may be wrong.
        let all: Vec<Arc<str>> =
            self.settings.lock_keys.read(|rules| rules.all().iter().map(|rule| rule.name.clone()).collect());
        for name in all {
            if !rules.iter().any(|(known, _)| **known == *name.as_bytes()) {
                rules.push((name.as_bytes().into(), Share::default()));
            }
        }
        let [wait, hold, hand_over, _] = spans.map(told_in_ms);
        let ends = |end: End| integer(counts.ends[end as usize]);
        LockReply::Map(vec![
            ("node", LockReply::Bulk(self.store.node().into())),
            ("mode", LockReply::Bulk(self.mode().name().into())),
            ("version", LockReply::Bulk(env!("CARGO_PKG_VERSION").into())),
            ("uptime", integer(self.now().0 / 1_000_000)),
            ("memory", resident_bytes().map_or(LockReply::Nil, integer)),
            ("active_locks", integer(self.holds.by_key.count(self.now()) as u64)),
            ("total_requests", integer(counts.requests)),
            ("successful_acquires", ends(End::Granted)),
            ("refused", ends(End::Refused)),
            ("timeouts", ends(End::TimedOut)),
            ("cancelled", ends(End::Cancelled)),
            ("failed", ends(End::Failed)),
            ("expired", integer(counts.expired)),
            ("holds", integer(self.holds.begun.load(Ordering::Relaxed))),
            ("released", integer(self.holds.released.load(Ordering::Relaxed))),
            ("fallbacks", integer(self.fallback.count())),
            ("deadlocks", integer(self.deadlocks.count())),
            ("health_score", integer(u64::from(self.health_report().score))),
            ("queue_depth", integer(self.shards.waiting())),
            ("bound_locks", integer(self.keepalives.count() as u64)),
            ("wait_ms", wait),
            ("hold_ms", hold),
            ("hand_over_ms", hand_over),
            ("rules", told_shares("match", &rules)),
            ("roles", told_shares("role", &roles)),
            ("shadow", self.tell_shadow()),
        ])
    }

    /// The shadow mode estimates, in total and by rule.
    fn tell_shadow(&self) -> LockReply {
        let (would, waited) = self.in_shadow();
        let rules = would.iter().map(|(rule, would)| {
            let name = ("match", LockReply::Bulk(rule.as_bytes().to_vec()));
            LockReply::Map([vec![name], would.told()].concat())
        });
        let rules = LockReply::Array(rules.collect());
        let mut told = Would::sum(would.iter().map(|(_, would)| would)).told();
        told.extend([("polled_ms", told_in_ms(waited)), ("rules", rules)]);
        LockReply::Map(told)
    }
}

fn told_shares(name: &'static str, shares: &[(Box<[u8]>, Share)]) -> LockReply {
    let told = shares.iter().map(|(what, share)| {
        LockReply::Map(vec![
            (name, LockReply::Bulk(what.to_vec())),
            ("requests", integer(share.requests)),
            ("granted", integer(share.granted)),
        ])
    });
    LockReply::Array(told.collect())
}

fn told_in_ms(spread: Spread) -> LockReply {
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

    fn at(ms: u64) -> Moment {
        Moment::default().plus_ms(ms)
    }

    #[test]
    fn claims_that_are_never_confirmed_make_room_for_others_when_they_are_old() {
        let mut claimed = Claimed::default();
        (0..CLAIMED_MAX).for_each(|number| claimed.note(&key(number), at(number as u64), at(number as u64)));
        assert_eq!(claimed.take(&key(0), at(9999)), Some(at(0)));
        assert_eq!(claimed.take(&key(0), at(9999)), None, "it is confirmed once");
        assert_eq!(claimed.take(&key(1), at(10_001)), None, "that was another claim");
        claimed.note(&key(5000), at(9999), at(9999));
        claimed.note(&key(5001), at(9999), at(9999));
        assert_eq!(claimed.0.len(), CLAIMED_MAX);
        claimed.note(&key(5002), at(9999), at(9999));
        assert_eq!(claimed.take(&key(5002), at(9999)), None, "there is no room: none is old");
        claimed.note(&key(5003), at(10_500), at(10_500));
        assert_eq!(claimed.take(&key(5003), at(10_500)), Some(at(10_500)));
        assert_eq!((claimed.take(&key(500), at(10_499)), claimed.0.contains_key(&key(501))), (None, true));
    }
}
