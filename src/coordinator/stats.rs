//! The stats of this node: what was asked, granted, held and handed over. Kept around the commands, not within them.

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

/// All stats.
#[derive(Debug, Default)]
pub(super) struct Stats {
    pub tally: Tally,
    pub slow_log: SlowLog,
    /// Since when the locks of claims of this node are being handed over; told when the claim is confirmed.
    claimed: Mutex<Claimed>,
}

impl Stats {
    /// Counts and measures what has happened.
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

/// What is counted and measured on this node, since it began.
#[derive(Debug, Clone, PartialEq)]
pub struct Figures {
    /// Calls for a lock.
    pub requests: u64,
    /// How they ended.
    pub ends: [(&'static str, u64); 5],
    /// Leases that were found to be over.
    pub expired: u64,
    /// Locks that somebody let go of.
    pub released: u64,
    /// `SET NX` that passed as they were, because their queue could not be kept.
    pub fallbacks: u64,
    /// Deadlocks that were broken.
    pub deadlocks: u64,
    /// Calls that wait now.
    pub queue_depth: u64,
    /// How long the next in line has waited, for the key where that is longest, in ms.
    pub longest_wait_ms: u64,
    /// Locks that this node has granted and that stand, as far as it knows.
    pub active_locks: u64,
    /// Locks that are renewed for connections.
    pub bound_locks: u64,
    /// Nodes that are there, with this one.
    pub nodes: u64,
    /// Nodes that recently went silent without shutting down.
    pub nodes_lost: u64,
    /// How much of Lockgate is at work for the locks.
    pub mode: Mode,
    /// What Lockgate would have done for calls in the shadow.
    pub shadow: Would,
    /// Events that came faster than they could be told.
    pub events_dropped: u64,
    /// `LOCK.*` calls that were refused for want of rights.
    pub denied: u64,
    /// The audit cannot be written, and nobody gets a lock for that.
    pub is_unaudited: bool,
    /// How the upstream is, from 0 to 100.
    pub health_score: u64,
    /// From a call's arrival to its grant.
    pub acquisition: Buckets,
    /// Waits of calls that may wait, granted or not.
    pub wait: Buckets,
    /// From a grant to its release.
    pub hold: Buckets,
    /// From a release to the next waiter's grant.
    pub hand_over: Buckets,
}

/// Claims whose hand-over is measured at a time; the others are left out.
const CLAIMED_MAX: usize = 1024;
/// A claim that is older was never confirmed, in µs.
const CLAIMED_MAX_US: u64 = 10_000_000;

/// Since when the locks of this node's claims are being handed over.
#[derive(Debug, Default)]
struct Claimed(HashMap<LockKey, Moment>);

impl Claimed {
    /// The lock of `key` is being handed over since then.
    fn note(&mut self, key: &LockKey, since: Moment, now: Moment) {
        if self.0.len() >= CLAIMED_MAX {
            // Some are never confirmed: they were declined, or lapsed.
            self.0.retain(|_, since| now.since_us(*since) < CLAIMED_MAX_US);
        }
        if self.0.len() < CLAIMED_MAX {
            self.0.insert(key.clone(), since);
        }
    }

    /// Its claim is confirmed: since when it was handed over, where that is known.
    fn take(&mut self, key: &LockKey, now: Moment) -> Option<Moment> {
        self.0.remove(key).filter(|known| now.since_us(*known) < CLAIMED_MAX_US)
    }
}

/// A call for locks while it is under way; dropping it says that its client has left, or was unblocked.
pub struct Asking<'a> {
    coordinator: &'a Coordinator,
    keys: &'a [LockKey],
    owner: &'a [u8],
    by: &'a By,
    /// The rule that it falls under, as it was written.
    rule: Option<Arc<str>>,
    wait_ms: u64,
    since: Moment,
    is_answered: bool,
    has_ended: bool,
}

impl Asking<'_> {
    /// It was answered.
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

    /// It was a `SET NX`, and is answered.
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
                    // Its end is seldom seen here, and would never be forgotten.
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
    /// Somebody asks for locks. With several keys, the first stands for all of them.
    pub fn asks<'a>(&'a self, keys: &'a [LockKey], owner: &'a [u8], by: &'a By, wait_ms: u64) -> Asking<'a> {
        self.asks_since(keys, owner, by, wait_ms, self.now())
    }

    /// The same for a call that arrived at `since`.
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

    /// Something has happened to a lock: it is counted and measured, and those who listen are told.
    pub(super) fn happens(&self, what: What<'_>, key: &LockKey, owner: &[u8], fence: Option<Fence>, now: Moment) {
        self.happens_by(None, what, key, owner, fence, now);
    }

    /// The same where it is known who brought it about.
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
                // Nobody has let go of it: the lease of the one before was over.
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

    /// A client asked for something about the lock `name` that its user may not ask for.
    pub fn was_denied(&self, by: &By, db: crate::domain::Db, name: &[u8], why: &str) {
        self.happens_by(Some(by), What::Denied { why }, &LockKey::new(db, name), b"", None, self.now());
    }

    fn tell(&self, by: Option<&By>, what: What<'_>, key: &LockKey, owner: &[u8], fence: Option<Fence>, now: Moment) {
        let at_ms = self.unix_us_at(now) / 1000;
        self.events.happens(&Happened { what, key, owner, fence, at_ms, by });
    }

    /// Nobody holds the lock any more, and nobody has told of its end.
    pub(super) fn is_found_free(&self, key: &LockKey) {
        self.holds.by_key.ended(key, self.now());
        if let Some(lease) = self.holds.by_expiry.ends(key).filter(|lease| lease.until <= self.now()) {
            self.tell(None, What::Expired, key, &lease.owner, lease.fence, self.now());
        }
    }

    /// What was let go of, or found free, at `since` has gone to `handed`.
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
            // The other node measures it.
            Handed::Claimed { call: None, .. } => {}
        }
    }

    /// A claim of this node was confirmed; `since` is when it was first seen, where this node did not make it itself.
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

    /// What is counted and measured, for metrics.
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

    /// Why the upstream is of no use to the locks, if it is of none.
    pub fn misfit(&self) -> Option<String> {
        self.fit.misfit().map(|misfit| misfit.to_string())
    }

    /// `LOCK.STATS`
    pub(super) fn stats(&self) -> LockReply {
        let Sum { counts, spans, mut rules, roles } = self.stats.tally.sum();
        // Rules that no call has met are told as well: their glob may be wrong.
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

    /// What Lockgate would have done for calls that passed in the shadow, in all and by rule.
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
    // µs are as exact as it was measured.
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

/// What this process takes of the machine's memory, in bytes, where the kernel tells.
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
