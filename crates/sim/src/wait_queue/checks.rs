//! The invariants of the wait queue simulation. They hold in every run; `excuses.rs` has the exceptions.

use super::*;

/// How long a key with waiters may stay free, in µs, if one of their nodes has a watch link and no failed script.
const FREE_KEY_MAX_US: u64 = 400_000;

/// The checks that a fault can excuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    /// An undelivered grant is undone, not left to expire.
    OrphanedLock,
    /// An undo never takes a hold from a client that relies on it.
    StolenHold,
    /// A grant overtakes no waiter. Counted for each waiter.
    GrantOrder,
    /// The same, in runs in which calls share their owners.
    GrantOrderWithSharedOwners,
    /// A key with waiters does not stay free.
    FreeKey,
    /// A node is not registered at the end of the run.
    LeftoverRegistration,
}

impl Simulation {
    /// Applies the consequences of a hold or claim that has just ended. `by` is the node whose script ended it and registered a waiter.
    pub(super) fn on_hold_ended(&mut self, key: &Key, by: Option<usize>) {
        // The claim has consumed its node's registration, and only that node knows its next waiter.
        if let Some(node) = key.claimant().filter(|node| Some(*node) != by) {
            self.record_lost_registration(node);
        }
        // The reply that grants this hold may still be in flight.
        self.excuse_waiters(|call, client| {
            key.call() == Some(call) || matches!(key.holder, Holder::Lock { owner, .. } if owner == client.owner)
        });
        if self.is_undelivered(key) && self.upstream.ended.get(&key.hold) == Some(&"undone") {
            self.check_counts.record(Check::OrphanedLock, false);
        }
    }

    /// Whether this is a `LOCK.*` hold that no client knows of. A `SET NX` value is never undone, so it does not count.
    fn is_undelivered(&self, key: &Key) -> bool {
        matches!(key.holder, Holder::Lock { is_claim: false, .. }) && !self.reported_holds.contains_key(&key.hold)
    }

    /// Checks that a key that has just expired was not an undelivered grant.
    pub(super) fn assert_not_orphaned(&mut self, key: &Key) {
        if self.is_undelivered(key) {
            let is_excused = self.may_expire_undelivered(key.hold);
            self.check_counts.record(Check::OrphanedLock, is_excused);
            assert!(is_excused, "seed {}: {key:?} expired without having been delivered or undone", self.seed);
        }
    }

    /// Checks that a grant did not overtake a better-ranked waiter. The granting script was sent by `node` at `sent`.
    pub(super) fn assert_grant_order(&mut self, granted: &GrantRecord, node: usize, sent: MonotonicTime) {
        let check = if self.has_unique_owners { Check::GrantOrder } else { Check::GrantOrderWithSharedOwners };
        for (call, waiter) in self.waiting.iter().filter(|(call, _)| **call != granted.call) {
            let waiter_node = self.calls[call].node;
            let NodeExcuses { retries_until, unregistered_until, .. } = self.nodes[waiter_node].excuses;
            // A script carries its own node's waiters, and knows the others only by their registrations.
            let may_be_unregistered = waiter_node != node && self.now < retries_until.max(unregistered_until);
            let is_excused = may_be_unregistered || waiter.known_at.is_none_or(|at| sent <= at);
            if self.check_counts.record(check, is_excused) {
                let is_in_order = waiter.rank(&self.settings) >= granted.rank;
                assert!(is_in_order, "seed {}: {granted:?} overtakes call {call} {waiter:?}", self.seed);
            }
        }
    }

    /// Checks that a script that changed the key from `before` did not undo a hold that a client still relies on.
    pub(super) fn assert_hold_not_stolen(&mut self, before: &Key, script: &Script) {
        if self.upstream.key.as_ref().is_some_and(|key| key.hold == before.hold) {
            return;
        }
        let seed = self.seed;
        let Some(&reason) = self.upstream.ended.get(&before.hold) else {
            panic!("seed {seed}: {before:?} was overwritten by {script:?}");
        };
        // Only an undelivered grant, or an ephemeral one whose connection has closed, may be undone.
        if reason != "released" && self.check_counts.record(Check::StolenHold, reason != "undone") {
            let was_reported = self.last_reported_call.get(&before.hold).is_some_and(|(_, is_over)| !is_over);
            assert!(!was_reported, "seed {seed}: {before:?} was taken from its holder by {script:?}");
        }
    }

    pub(super) fn assert_no_waiter_on_free_key(&mut self) {
        let waiting_nodes = || self.nodes.iter().filter(|node| node.is_up && node.queue.waiter_count() > 0);
        if self.upstream.key.is_some() || self.now < self.move_ends_at || waiting_nodes().next().is_none() {
            if let Some(since) = self.idle_since.take() {
                self.check_counts.record(Check::FreeKey, self.now.micros_since(since) >= FREE_KEY_MAX_US);
            }
            return;
        }
        let since = self.idle_since.unwrap_or(self.now);
        for node in waiting_nodes() {
            let is_watched = node.has_watch && node.excuses.watched_since <= since;
            let poll_us = if is_watched { 0 } else { POLL_INTERVAL_MS * 1000 };
            let deadline = MonotonicTime(since.0 + poll_us + FREE_KEY_MAX_US).max(node.excuses.retries_until);
            let (seed, idle_us) = (self.seed, self.now.micros_since(since));
            assert!(self.now < deadline, "seed {seed}: a waiter stayed blocked on a free key for {idle_us} µs");
        }
        self.idle_since = Some(since);
    }

    /// Checks that every call was answered, and that neither the nodes nor the upstream keep any state.
    pub(super) fn assert_nothing_left(&mut self) {
        let seed = self.seed;
        for (call, client) in &self.calls {
            assert_ne!(client.state, ClientState::Waiting, "seed {seed}: call {call} has no answer");
        }
        for (number, Node { queue, .. }) in self.nodes.iter().enumerate() {
            assert!(queue.is_idle(), "seed {seed}: node {number} has a queue that is not idle: {queue:?}");
            let registered = self.upstream.registered(number);
            // A registration that a failover restored expires with the queue key, or costs one claim.
            let is_restored = registered.is_some() && self.restored_registrations.get(&number) == registered.as_ref();
            if self.check_counts.record(Check::LeftoverRegistration, is_restored) {
                assert_eq!(registered, None, "seed {seed}: node {number} stays registered");
            }
        }
    }

    /// Checks that nodes do not busy-loop: the number of key checks is bounded by the calls, the key changes and the elapsed time.
    pub(super) fn assert_bounded_checks(&self) {
        let seconds = self.now.micros_since(START_TIME) / 1_000_000 + 1;
        let limit = 20 * (self.last_call + self.upstream.hold_count + 10) + 4 * seconds * self.nodes.len() as u64;
        let (seed, count) = (self.seed, self.key_check_count);
        assert!(count <= limit, "seed {seed}: {count} checks exceed the limit of {limit}");
    }
}
