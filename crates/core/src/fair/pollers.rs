//! The pollers of one key in order of arrival. A poller is *held* while Lockgate delays one of its retries, and *sleeps* between them. Only
//! the first may take the lock. One that sleeps is waited for while its retry is due, and then skipped.

use std::sync::Arc;

use super::refusals::FirstAttempt;
use super::refusals::RefusalReply;
use crate::domain::MonotonicTime;

/// The longest that sleeping pollers together delay a free lock.
const SLEEPERS_DELAY_MAX_MS: u64 = 1000;
/// How long after a release any sleeper is waited for, because a message may wake it.
const WAKE_UP_MS: u64 = 100;
/// A sleep is expected to last at most this long, or half as long again as the longest one seen. Many libraries draw theirs at random.
const EXPECTED_SLEEP_MIN_MS: u64 = 300;
/// A poller that retries on a timer has given up if it is overdue by this much.
const GIVEN_UP_AFTER_MS: u64 = 1000;
/// Any other poller keeps its position for this long.
const POSITION_KEPT_MS: u64 = 60_000;
/// A retry that finds the lock held was not caused by a release. One can also follow a subscription, so more are needed for certainty.
const TIMED_RETRIES_MIN: u32 = 2;
/// How long before the expected release a poller should be back from its sleep.
const RETURN_MARGIN_MS: u64 = 30;
/// A release that is expected within this time can come at any moment.
const SHORT_TENURE_MS: u64 = 50;
/// A library may count its lease from before its call, so a hold may use only this share of it.
const HOLD_PERCENT_OF_LEASE: u64 = 3;
/// Timers fire late, and the last attempt takes a round trip.
const HOLD_OVERRUN_MS: u64 = 2;
/// The memory of a poller or a peer's poller, besides its token.
const POLLER_BYTES: usize = 256;

/// The longest that a retry with this lease may be held under a rule's `fair_hold`.
pub fn hold_limit_ms(fair_hold_ms: u64, lease_ms: Option<u64>) -> u64 {
    let of_lease = lease_ms.map_or(u64::MAX, |ms| ms.saturating_mul(HOLD_PERCENT_OF_LEASE) / 100);
    fair_hold_ms.min(of_lease).saturating_sub(HOLD_OVERRUN_MS)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Held { until: MonotonicTime },
    Sleeping { since: MonotonicTime },
}

#[derive(Debug)]
struct Poller<C> {
    token: Arc<[u8]>,
    first_attempt: FirstAttempt,
    presence: Presence,
    /// Later pollers do not wait for this one until it retries.
    is_skipped: bool,
    /// It sleeps in a blocking command, from which the server wakes one client for each release. Waiting for it would be in vain.
    sleeps_until_signal: bool,
    timed_retries: u32,
    client: C,
}

/// The first poller of a node, as it tells its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeadPoller {
    pub arrival_us: u64,
    pub is_held: bool,
    /// When its hold ends, or its next retry is expected at the latest.
    pub due_at: MonotonicTime,
}

#[derive(Debug)]
struct PeerPoller {
    node: Arc<str>,
    head: HeadPoller,
    is_skipped: bool,
}

/// What a held poller may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// No poller is ahead of it.
    First,
    /// Only sleepers and other nodes' pollers are ahead. It has to read the key, because they are skipped only while the lock is free.
    BehindSleepers,
    BehindHeld,
}

/// The state of a script's held retry.
#[derive(Debug, Clone, Copy)]
pub struct ScriptHold {
    pub turn: Turn,
    pub is_over: bool,
    /// The client retries by itself, and has had a refusal that it may get again, even if the lock has become free since.
    pub may_repeat_refusal: bool,
    /// The key is a hash or a sorted set.
    pub is_collection: bool,
    pub deadline: MonotonicTime,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptStep {
    Run,
    /// The script does not run, and the client gets its earlier refusal.
    Refuse,
    Wait,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldEnd {
    Granted,
    Refused,
    /// The lock was free, so the poller waits for something else and must not delay the others.
    RefusedWhileFree,
    /// The call was no retry after all.
    NotAPoller,
}

#[derive(Debug)]
pub struct ListedPoller<'a, C> {
    pub token: &'a Arc<[u8]>,
    pub first_attempt: FirstAttempt,
    pub client: &'a C,
}

/// `C` is what the caller keeps about a poller's client.
#[derive(Debug)]
pub struct PollerQueue<C> {
    pollers: Vec<Poller<C>>,
    peers: Vec<PeerPoller>,
    token_bytes: usize,
    /// Since when the lock is known to have room for another holder.
    free_since: Option<MonotonicTime>,
    /// The key's size when it last refused a poller. With fewer members it may have room.
    refusing_size: Option<u32>,
    /// When the latest read or grant was sent. Replies on different links arrive in any order.
    observed_at: MonotonicTime,
    longest_sleep_us: u64,
    /// The pollers sleep until a message announces a release, so their sleeps say nothing about their next retry.
    are_woken_by_message: bool,
    last_grant_at: Option<MonotonicTime>,
    /// The last grant plus the time between the last two.
    expected_release_at: Option<MonotonicTime>,
}

impl<C> Default for PollerQueue<C> {
    fn default() -> Self {
        let (pollers, peers, token_bytes, free_since, refusing_size) = Default::default();
        let (observed_at, longest_sleep_us, last_grant_at, expected_release_at) = Default::default();
        PollerQueue {
            pollers,
            peers,
            token_bytes,
            free_since,
            refusing_size,
            observed_at,
            longest_sleep_us,
            are_woken_by_message: false,
            last_grant_at,
            expected_release_at,
        }
    }
}

impl<C> PollerQueue<C> {
    pub fn is_empty(&self) -> bool {
        self.pollers.is_empty() && self.peers.is_empty()
    }

    /// The number of this node's pollers.
    pub fn len(&self) -> usize {
        self.pollers.len()
    }

    pub fn has_peer_pollers(&self) -> bool {
        !self.peers.is_empty()
    }

    pub fn size_bytes(&self) -> usize {
        (self.pollers.len() + self.peers.len()) * POLLER_BYTES + self.token_bytes
    }

    pub fn contains(&self, token: &[u8]) -> bool {
        self.index_of(token).is_some()
    }

    pub fn is_held(&self, token: &[u8]) -> bool {
        self.index_of(token).is_some_and(|at| matches!(self.pollers[at].presence, Presence::Held { .. }))
    }

    fn index_of(&self, token: &[u8]) -> Option<usize> {
        self.pollers.iter().position(|poller| *poller.token == *token)
    }

    /// Adds a poller that has slept `since` its last attempt.
    pub fn insert(&mut self, token: Arc<[u8]>, first_attempt: FirstAttempt, since: MonotonicTime, client: C) {
        let at = self.pollers.partition_point(|poller| poller.first_attempt.arrival_us <= first_attempt.arrival_us);
        if self.refusing_size.is_none() && first_attempt.key_size > 0 && Some(first_attempt.at) > self.last_grant_at {
            self.refusing_size = Some(first_attempt.key_size);
        }
        let presence = Presence::Sleeping { since };
        self.token_bytes += token.len();
        self.pollers.insert(
            at,
            Poller {
                token,
                first_attempt,
                presence,
                is_skipped: false,
                sleeps_until_signal: false,
                timed_retries: 0,
                client,
            },
        );
    }

    /// Begins to hold a retry, for at most `limit_ms`. Returns the poller's first attempt and the end of the hold, or `None` if the token is
    /// unknown or another call with it is being held.
    pub fn begin_hold(
        &mut self,
        token: &[u8],
        client: C,
        limit_ms: u64,
        now: MonotonicTime,
    ) -> Option<(FirstAttempt, MonotonicTime)> {
        let at = self.index_of(token)?;
        let Presence::Sleeping { since } = self.pollers[at].presence else { return None };
        let sleep_us = now.micros_since(since);
        self.longest_sleep_us = self.longest_sleep_us.max(sleep_us.min(SLEEPERS_DELAY_MAX_MS * 1000));
        let until = self.hold_end(now.plus_ms(limit_ms), now);
        let poller = &mut self.pollers[at];
        (poller.presence, poller.is_skipped, poller.client) = (Presence::Held { until }, false, client);
        Some((poller.first_attempt, until))
    }

    /// Ends a hold before its `limit` if the poller would otherwise sleep through the expected release. A first attempt could then pass it.
    fn hold_end(&self, limit: MonotonicTime, now: MonotonicTime) -> MonotonicTime {
        let Some(release_at) = self.expected_release_at.filter(|release_at| limit < *release_at) else { return limit };
        MonotonicTime(release_at.0.saturating_sub(self.longest_sleep_us + RETURN_MARGIN_MS * 1000)).clamp(now, limit)
    }

    /// Records whether the poller's retry has followed a blocking command.
    pub fn set_sleeps_until_signal(&mut self, token: &[u8], sleeps_until_signal: bool) {
        if let Some(at) = self.index_of(token) {
            self.pollers[at].sleeps_until_signal = sleeps_until_signal;
        }
    }

    /// Records that a retry has found the lock held.
    pub fn count_timed_retry(&mut self, token: &[u8]) {
        if let Some(at) = self.index_of(token) {
            self.pollers[at].timed_retries += 1;
        }
    }

    /// Whether the poller retries by itself, without being woken by a release.
    pub fn has_timed_retry(&self, token: &[u8]) -> bool {
        self.index_of(token)
            .is_some_and(|at| self.pollers[at].timed_retries > 0 && !self.pollers[at].sleeps_until_signal)
    }

    pub fn end_hold(&mut self, token: &[u8], end: HoldEnd, now: MonotonicTime) {
        let Some(at) = self.index_of(token) else { return };
        match end {
            HoldEnd::Granted | HoldEnd::NotAPoller => self.token_bytes -= self.pollers.remove(at).token.len(),
            HoldEnd::Refused | HoldEnd::RefusedWhileFree => {
                self.pollers[at].presence = Presence::Sleeping { since: now };
                self.pollers[at].is_skipped = end == HoldEnd::RefusedWhileFree;
            }
        }
        if end == HoldEnd::Granted {
            self.on_grant(now);
        }
    }

    /// Records that somebody has got the lock.
    pub fn on_grant(&mut self, now: MonotonicTime) {
        (self.free_since, self.observed_at) = (None, now);
        // A lock that refuses with one member has one holder. Any other may admit more after this grant, as readers after a writer.
        self.refusing_size = self.refusing_size.filter(|size| *size == 1);
        self.expected_release_at = self.last_grant_at.map(|last| MonotonicTime(now.0 + now.micros_since(last)));
        self.last_grant_at = Some(now);
    }

    /// Records that a read, sent at `sent_at`, has found `size` members in the key.
    pub fn on_size_read(&mut self, size: u32, sent_at: MonotonicTime, now: MonotonicTime) {
        if sent_at < self.observed_at {
            return;
        }
        self.observed_at = sent_at;
        if size < self.refusing_size.unwrap_or(1) {
            self.free_since.get_or_insert(now);
        } else {
            self.free_since = None;
            self.refusing_size = self.refusing_size.map(|_| size);
        }
    }

    /// Records that an attempt, sent at `sent_at`, was refused while the key had `size` members.
    pub fn on_refusal(&mut self, size: u32, sent_at: MonotonicTime) {
        if sent_at >= self.observed_at {
            (self.free_since, self.refusing_size, self.observed_at) = (None, Some(size), sent_at);
        }
    }

    /// Whether the lock had room for another holder at the latest read.
    pub fn is_free(&self) -> bool {
        self.free_since.is_some()
    }

    /// Decides what a held script does next. It runs once at most, so a run ends the hold.
    pub fn script_step(&self, hold: ScriptHold, now: MonotonicTime) -> ScriptStep {
        // Until it has refused somebody, a lock with several holders may admit another.
        let may_have_room = self.is_free() || (hold.is_collection && self.refusing_size.is_none());
        // A script that has to run for its refusal passes the queue if it meets a release. Between frequent releases that is likely, so
        // it runs a little early, at a moment when the lock has been held for a while.
        let is_lock_busy = self.last_grant_at.is_some_and(|at| now < at.plus_ms(SHORT_TENURE_MS));
        let is_ending = hold.deadline <= now.plus_ms(SHORT_TENURE_MS);
        match hold {
            ScriptHold { turn: Turn::First, .. } if may_have_room => ScriptStep::Run,
            ScriptHold { turn: Turn::First, is_over: true, .. } => ScriptStep::Run,
            ScriptHold { is_over: true, may_repeat_refusal: true, .. } => ScriptStep::Refuse,
            ScriptHold { is_over: true, .. } => ScriptStep::Run,
            ScriptHold { turn: Turn::First, .. } | ScriptHold { may_repeat_refusal: true, .. } => ScriptStep::Wait,
            _ if is_ending && !self.is_free() && !is_lock_busy => ScriptStep::Run,
            _ => ScriptStep::Wait,
        }
    }

    /// Keeps the reply with which the poller's script was refused.
    pub fn set_refusal_reply(&mut self, token: &[u8], reply: Option<RefusalReply>) {
        if let Some(at) = self.index_of(token) {
            self.pollers[at].first_attempt.reply = reply;
        }
    }

    /// Skips the overdue sleepers ahead of the held poller with `token`, and returns its turn.
    pub fn turn(&mut self, token: &[u8], now: MonotonicTime) -> Turn {
        let Some(at) = self.index_of(token) else { return Turn::First };
        if self.pollers[..at].iter().any(|poller| matches!(poller.presence, Presence::Held { .. })) {
            return Turn::BehindHeld;
        }
        let (free_since, sleep_ms, arrival_us) =
            (self.free_since, self.expected_sleep_ms(), self.pollers[at].first_attempt.arrival_us);
        let is_overdue = |due_at: MonotonicTime| {
            free_since
                .is_some_and(|free| now >= due_at.clamp(free.plus_ms(WAKE_UP_MS), free.plus_ms(SLEEPERS_DELAY_MAX_MS)))
        };
        let mut is_first = true;
        for poller in &mut self.pollers[..at] {
            poller.is_skipped |= is_overdue(poller.due_at(sleep_ms));
            is_first &= !poller.is_awaited();
        }
        for peer in self.peers.iter_mut().filter(|peer| peer.head.arrival_us < arrival_us) {
            peer.is_skipped |= is_overdue(peer.head.due_at);
            is_first &= peer.is_skipped;
        }
        if is_first { Turn::First } else { Turn::BehindSleepers }
    }

    pub fn mark_woken_by_message(&mut self) {
        self.are_woken_by_message = true;
    }

    fn expected_sleep_ms(&self) -> u64 {
        if self.are_woken_by_message {
            return 0;
        }
        (self.longest_sleep_us * 3 / 2 / 1000).max(EXPECTED_SLEEP_MIN_MS)
    }

    /// This node's first poller that later ones wait for.
    pub fn head(&self) -> Option<HeadPoller> {
        self.pollers.iter().find(|poller| poller.is_awaited()).map(|poller| HeadPoller {
            arrival_us: poller.first_attempt.arrival_us,
            is_held: matches!(poller.presence, Presence::Held { .. }),
            due_at: poller.due_at(self.expected_sleep_ms()),
        })
    }

    pub fn set_peer_head(&mut self, node: &str, head: Option<HeadPoller>) {
        self.peers.retain(|peer| *peer.node != *node);
        self.peers.extend(head.map(|head| PeerPoller { node: node.into(), head, is_skipped: false }));
    }

    /// Whether the lock is free and the first poller of all nodes is held, so that it is about to take the lock.
    pub fn is_about_to_be_taken(&self, now: MonotonicTime) -> bool {
        let peers = self.peers.iter().filter(|peer| !peer.is_skipped).map(|peer| peer.head);
        self.is_free()
            && peers
                .chain(self.head())
                .min_by_key(|head| head.arrival_us)
                .is_some_and(|head| head.is_held && now < head.due_at)
    }

    /// The clients of the held pollers, in order.
    pub fn held_clients(&self) -> impl Iterator<Item = &C> {
        self.pollers
            .iter()
            .filter(|poller| matches!(poller.presence, Presence::Held { .. }))
            .map(|poller| &poller.client)
    }

    /// This node's pollers that are not skipped, in order.
    pub fn listed(&self) -> impl Iterator<Item = ListedPoller<'_, C>> {
        let active = self.pollers.iter().filter(|poller| !poller.is_skipped);
        active.map(|Poller { token, first_attempt, client, .. }| ListedPoller {
            token,
            first_attempt: *first_attempt,
            client,
        })
    }

    /// Skips the pollers that have given up, and forgets those that have been gone for long.
    pub fn expire(&mut self, now: MonotonicTime) {
        let (sleep_ms, are_timed) = (self.expected_sleep_ms(), !self.are_woken_by_message);
        self.pollers.retain_mut(|poller| {
            let Presence::Sleeping { since } = poller.presence else { return true };
            poller.is_skipped |= are_timed
                && poller.timed_retries >= TIMED_RETRIES_MIN
                && now >= since.plus_ms(sleep_ms + GIVEN_UP_AFTER_MS);
            now < since.plus_ms(POSITION_KEPT_MS)
        });
        self.token_bytes = self.pollers.iter().map(|poller| poller.token.len()).sum();
        self.peers.retain(|peer| now < peer.head.due_at.plus_ms(POSITION_KEPT_MS));
    }
}

impl<C> Poller<C> {
    fn is_awaited(&self) -> bool {
        matches!(self.presence, Presence::Held { .. }) || !(self.is_skipped || self.sleeps_until_signal)
    }

    fn due_at(&self, expected_sleep_ms: u64) -> MonotonicTime {
        match self.presence {
            Presence::Held { until } => until,
            Presence::Sleeping { since } => since.plus_ms(expected_sleep_ms),
        }
    }
}
