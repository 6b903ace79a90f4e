//! The pollers of one key in order of arrival, with those of the other nodes, and what is known about the lock. `turn` decides from this
//! who may try, and `wake_up` when to send a library's message.
//!
//! A poller that retries through several nodes has the earliest of its positions, and loses the one on a node that stops. If it sleeps for
//! over a second, the lock is kept for it only if its retry is due within a second of the release.

#[cfg(test)]
mod tests;
mod turn;
mod wake_up;

use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_node::sessions::SessionState;

use super::budget::Budget;
use super::occupancy::{KeySize, Occupancy};
use super::poller::{AwaitedPoller, ContenderId, Due, Poller, WaitStyle};
use super::refusals::FirstAttempt;
use super::rhythm::UsualSleep;

pub use turn::{Contender, Turn};
pub use wake_up::WakeStep;

/// A retry that follows a release this closely may have been caused by it, and then says nothing about its client's timer.
const PROMPT_RETRY_MS: u64 = 10;
/// How long a key's budget outlasts its last poller. A new budget has a full reserve.
const IDLE_MS: u64 = 2000;
/// How long another node's poller is kept without news of it.
const PEER_SILENCE_MS: u64 = 6000;
/// A library may count its lease from before its call, so a delay may use only this share of it.
const DELAY_PERCENT_OF_LEASE: u64 = 3;
/// Timers fire late, and the last attempt takes a round trip.
const DELAY_OVERRUN_MS: u64 = 2;
/// The memory of a poller or a peer's poller, besides its token.
const POLLER_BYTES: usize = 256;

/// How long a read answers the question whether the key has a group.
const GROUP_READ_VALID_MS: u64 = 500;

/// The longest that a retry with this lease may be delayed under a rule's `fair_hold`.
pub fn delay_limit_ms(fair_hold_ms: u64, lease_ms: Option<u64>) -> u64 {
    let of_lease = lease_ms.map_or(u64::MAX, |ms| ms.saturating_mul(DELAY_PERCENT_OF_LEASE) / 100);
    fair_hold_ms.min(of_lease).saturating_sub(DELAY_OVERRUN_MS)
}

#[derive(Debug)]
struct PeerPoller {
    node: Arc<str>,
    poller: AwaitedPoller,
    heard_at: MonotonicTime,
}

/// `C` is what the caller keeps about a poller's client.
#[derive(Debug)]
pub struct PollerQueue<C> {
    pollers: Vec<Poller<C>>,
    /// The first poller of each other node.
    peers: Vec<PeerPoller>,
    token_bytes: usize,
    style: WaitStyle,
    usual_sleep: UsualSleep,
    occupancy: Occupancy,
    budget: Budget,
    /// The pollers that arrived before this have waited through a long hold, and are served strictly in order.
    long_hold_until: Option<MonotonicTime>,
    /// The same for threads of one process, whose order costs a message to all waiters.
    wake_all_until: Option<MonotonicTime>,
    /// The last two releases, the latest first.
    released_at: [MonotonicTime; 2],
    /// A message has woken the wrong thread of the process whose turn it is.
    needs_wake_up: bool,
    /// When Lockgate last sent the message.
    woken_at: MonotonicTime,
    /// When a client was last seen waiting.
    contended_at: MonotonicTime,
    /// When the key's value was last read.
    value_read_at: Option<MonotonicTime>,
    /// That read has found shared or counted holds.
    has_group: bool,
}

impl<C> PollerQueue<C> {
    /// The queue of a key that has refused somebody at `held_since`.
    pub fn new(held_since: MonotonicTime, now: MonotonicTime) -> PollerQueue<C> {
        PollerQueue {
            pollers: Vec::new(),
            peers: Vec::new(),
            token_bytes: 0,
            style: WaitStyle::default(),
            usual_sleep: UsualSleep::default(),
            occupancy: Occupancy::default(),
            budget: Budget::new(held_since),
            long_hold_until: None,
            wake_all_until: None,
            released_at: Default::default(),
            needs_wake_up: false,
            woken_at: MonotonicTime::default(),

            contended_at: now,
            value_read_at: None,
            has_group: false,
        }
    }

    /// This node's pollers, in order.
    pub fn pollers(&self) -> &[Poller<C>] {
        &self.pollers
    }

    pub fn peer_heads(&self) -> impl Iterator<Item = AwaitedPoller> {
        self.peers.iter().map(|peer| peer.poller)
    }

    /// The pollers that may still be waiting.
    pub fn listed(&self) -> impl Iterator<Item = &Poller<C>> {
        self.pollers.iter().filter(|poller| !poller.is_silent && (!poller.is_skipped || poller.missed_wake_ups == 0))
    }

    /// The clients whose retries are being delayed, in order.
    pub fn delayed_clients(&self) -> impl Iterator<Item = &C> {
        self.pollers.iter().filter(|poller| poller.delayed_until.is_some()).map(|poller| &poller.client)
    }

    pub fn get(&self, token_hash: u64) -> Option<&Poller<C>> {
        self.pollers.iter().find(|poller| poller.id.token_hash == token_hash)
    }

    /// Whether this poller retries only when a message wakes it.
    pub fn is_asleep(&self, token_hash: u64) -> bool {
        self.style.is_woken() && self.listed().any(|poller| poller.id.token_hash == token_hash)
    }

    fn index_of(&self, token_hash: u64) -> Option<usize> {
        self.pollers.iter().position(|poller| poller.id.token_hash == token_hash)
    }

    pub fn size_bytes(&self) -> usize {
        (self.pollers.len() + self.peers.len()) * POLLER_BYTES + self.token_bytes
    }

    pub fn is_free(&self) -> bool {
        self.budget.is_free()
    }

    /// How many members the key has, if that is known.
    pub fn key_members(&self) -> Option<u32> {
        self.occupancy.members
    }

    pub fn style(&self) -> WaitStyle {
        self.style
    }

    pub fn mean_sleep_us(&self) -> u64 {
        self.usual_sleep.mean_us()
    }

    /// Whether a poller certainly retries on a timer.
    pub fn has_regular_poller(&self) -> bool {
        self.pollers
            .iter()
            .any(|poller| poller.rhythm.regular_sleep_us().is_some_and(|us| us > 2 * PROMPT_RETRY_MS * 1000))
    }

    /// This node's first poller for which a free lock may be kept.
    pub fn head(&self, now: MonotonicTime) -> Option<AwaitedPoller> {
        self.local_awaited().find(|poller| !matches!(poller.due, Due::Sleeping { overdue_at, .. } if overdue_at <= now))
    }

    fn local_awaited(&self) -> impl Iterator<Item = AwaitedPoller> {
        self.pollers.iter().filter_map(|poller| poller.awaited(self.style, self.usual_sleep))
    }

    pub fn set_style(&mut self, style: WaitStyle) {
        self.style = style;
    }

    /// Records that nobody has subscribed to the library's message, on any node.
    pub fn on_no_subscribers(&mut self) {
        self.style = WaitStyle::Unordered;
        self.peers.retain(|peer| peer.poller.due != Due::OnMessage);
    }

    pub fn held_since(&self) -> MonotonicTime {
        self.budget.held_since
    }

    /// Adds a client that has repeated its `first_attempt`.
    pub fn insert(&mut self, token: Arc<[u8]>, id: ContenderId, first_attempt: FirstAttempt, client: C) {
        let at = self.pollers.partition_point(|poller| poller.first_attempt.arrival_us <= first_attempt.arrival_us);
        self.token_bytes += token.len();
        self.pollers.insert(at, Poller::new(token, id, first_attempt, client));
    }

    pub fn remove(&mut self, token_hash: u64) {
        self.retain(|poller| poller.id.token_hash != token_hash);
        self.peers.retain(|peer| peer.poller.id.token_hash != token_hash);
    }

    fn retain(&mut self, keep: impl FnMut(&Poller<C>) -> bool) {
        self.pollers.retain(keep);
        self.token_bytes = self.pollers.iter().map(|poller| poller.token.len()).sum();
    }

    /// Removes the pollers that have not retried since then.
    pub fn remove_silent(&mut self, since: MonotonicTime) {
        self.retain(|poller| poller.refused_at >= since);
    }

    /// Records that a poller's retry arrived at `at`. Returns how long it has slept.
    pub fn on_retry(&mut self, id: ContenderId, client: C, at: MonotonicTime) -> u64 {
        let Some(index) = self.index_of(id.token_hash) else { return 0 };
        let poller = &mut self.pollers[index];
        let sleep_us = at.micros_since(poller.refused_at);
        let [last_release, earlier_release] = self.released_at;
        let is_prompted = earlier_release <= poller.refused_at
            && poller.refused_at < last_release
            && at <= last_release.plus_ms(PROMPT_RETRY_MS);
        if !is_prompted && sleep_us <= super::RETRY_WINDOW_MS * 1000 {
            poller.rhythm.record(sleep_us);
            self.usual_sleep.record(sleep_us, poller.rhythm.sleep_count());
        }
        poller.id = id;
        poller.client = client;
        poller.is_silent = false;
        poller.refused_at = poller.refused_at.max(at);
        self.contended_at = self.contended_at.max(at);
        sleep_us
    }

    /// Records that the poller's retry is being delayed until then. Returns `false` if another call of it already is.
    pub fn begin_delay(&mut self, token_hash: u64, until: MonotonicTime) -> bool {
        let poller = self.index_of(token_hash).map(|index| &mut self.pollers[index]);
        poller
            .filter(|poller| poller.delayed_until.is_none())
            .map(|poller| poller.delayed_until = Some(until))
            .is_some()
    }

    /// Records that the poller was refused, and sleeps from now. With `is_skipped`, the lock is not kept for it until its next retry.
    pub fn on_sleep(&mut self, token_hash: u64, is_skipped: bool, now: MonotonicTime) {
        if let Some(index) = self.index_of(token_hash) {
            let poller = &mut self.pollers[index];
            poller.refused_at = now;
            poller.delayed_until = None;
            poller.woken_at = None;
            poller.is_skipped = is_skipped;
        }
    }

    /// Stops keeping the lock for each poller until its next retry. The pollers keep their order.
    pub fn skip_all(&mut self) {
        self.pollers.iter_mut().for_each(|poller| poller.is_skipped = true);
        self.peers.clear();
    }

    /// Records that a read, sent at `sent_at`, has found the key with this size. `None` means that it is held.
    pub fn on_read(&mut self, size: Option<KeySize>, sent_at: MonotonicTime, now: MonotonicTime) {
        if self.occupancy.update(size, sent_at) {
            self.apply_occupancy(now);
        }
    }

    pub fn has_group(&self) -> bool {
        self.has_group
    }

    /// Whether [`Self::has_group`] is recent enough to go by.
    pub fn is_group_known(&self, now: MonotonicTime) -> bool {
        self.value_read_at.is_some_and(|at| now < at.plus_ms(GROUP_READ_VALID_MS))
    }

    pub fn on_value_read(&mut self, has_group: bool, now: MonotonicTime) {
        self.has_group = has_group;
        self.value_read_at = Some(now);
    }

    /// Records that the upstream has refused `script`, and that the key had this size afterwards. Returns whether the lock explains the
    /// refusal. Otherwise the client waits for something else, such as another key.
    pub fn on_upstream_refusal(
        &mut self,
        script: u64,
        size: KeySize,
        sent_at: MonotonicTime,
        now: MonotonicTime,
    ) -> bool {
        // A release can come between the refusal and the read, which then does not show the size that has refused.
        if size.members < self.occupancy.members_min() || sent_at < self.released_at[0] {
            self.on_read(Some(size), sent_at, now);
            return true;
        }
        if size.members > 0 && self.occupancy.update(Some(size), sent_at) {
            self.occupancy.set_limit(size.members, script);
            self.apply_occupancy(now);
        }
        size.members > 0
    }

    /// Records that the present hold began at `at`. A new queue takes it to be as old as its first poller, but there may have been several.
    pub fn on_hold_began(&mut self, at: MonotonicTime) {
        if self.released_at == <[MonotonicTime; 2]>::default() && at > self.budget.held_since {
            self.budget = Budget::new(at);
            self.long_hold_until = None;
        }
    }

    /// Records a grant, after which the key has this size if that is known.
    pub fn on_grant(&mut self, token_hash: u64, size: Option<KeySize>, now: MonotonicTime) {
        self.charge_free_time();
        if self.get(token_hash).is_some() {
            self.contended_at = now;
        }
        self.remove(token_hash);
        self.skip_absent_waiters(now);
        self.needs_wake_up = false;
        self.budget.on_grant(now);
        self.on_read(size, now, now);
    }

    /// Records a refusal that is known second-hand, as from another node. The news may have crossed a release, so a free lock stays free.
    pub fn on_reported_refusal(&mut self, now: MonotonicTime) {
        if !self.is_free() {
            self.apply_occupancy(now);
        }
    }

    fn apply_occupancy(&mut self, now: MonotonicTime) {
        let was_free = self.budget.is_free();
        if !self.occupancy.has_room() {
            self.budget.on_held(now);
        } else if !was_free {
            self.budget.on_free(now);
            self.released_at = [now, self.released_at[0]];
        }
        if !was_free {
            self.update_strictness(now);
        }
    }

    /// `mean_sleep_us` is that of the peer's pollers.
    pub fn set_peer_head(&mut self, node: &str, head: Option<AwaitedPoller>, mean_sleep_us: u64, now: MonotonicTime) {
        self.peers.retain(|peer| *peer.node != *node);
        let Some(poller) = head else { return };
        self.peers.push(PeerPoller { node: node.into(), poller, heard_at: now });
        self.contended_at = now;
        if mean_sleep_us > 0 && self.pollers.is_empty() {
            self.usual_sleep.adopt_mean(mean_sleep_us);
        }
    }

    /// Stops listing the pollers that no longer retry. `session` returns the state of a client's connection.
    pub fn mark_silent(&mut self, now: MonotonicTime, session: impl Fn(&C) -> SessionState) {
        self.pollers.iter_mut().for_each(|poller| poller.mark_silent(self.style, now, &session));
    }

    /// Forgets the pollers that have given up. Returns whether the queue is still needed.
    pub fn expire(&mut self, now: MonotonicTime) -> bool {
        let style = self.style;
        let usual = self.usual_sleep;
        self.retain(|poller| !poller.has_given_up(style, usual, now));
        self.peers.retain(|peer| now < peer.heard_at.plus_ms(PEER_SILENCE_MS));
        !self.pollers.is_empty() || !self.peers.is_empty() || now < self.contended_at.plus_ms(IDLE_MS)
    }
}
