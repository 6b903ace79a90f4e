//! Answers the questions about this node's waiters, for its own clients and for its peers. The pollers of `fair` rules count as waiters.
//! A poller can also be in the key's wait queue, with a delayed retry or a ticket.

use std::sync::Arc;

use lockgate_core::detect::KeyScope;
use lockgate_core::domain::{CallId, FastMap, LockKey, PriorityLevel};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_libraries::detection::{DetectionTable, TakeAttempt};
use lockgate_libraries::fair::FairTable;
use lockgate_locks::logic::queue::Waiter;
use lockgate_locks::wait_queues::{WaitQueues, longest_queues};
use lockgate_node::Node;

/// This node's waiters, in wait queues or not.
pub struct LocalWaiters {
    node: Arc<Node>,
    wait_queues: Arc<WaitQueues>,
    fair_table: Arc<FairTable>,
    detection_table: Arc<DetectionTable>,
}

impl LocalWaiters {
    pub fn new(
        node: Arc<Node>,
        wait_queues: Arc<WaitQueues>,
        fair_table: Arc<FairTable>,
        detection_table: Arc<DetectionTable>,
    ) -> Self {
        LocalWaiters { node, wait_queues, fair_table, detection_table }
    }

    /// The pollers of `key` that are not in its wait queue, in order of arrival.
    pub fn unqueued_pollers(&self, key: &LockKey) -> Vec<Waiter> {
        let now = self.node.clock.now();
        let promote_after_us = self.wait_queues.promote_after_us(key);
        let mut pollers = self.fair_table.map_pollers(key, |poller| {
            let position = QueuePosition { arrival_us: poller.first_attempt.arrival_us, first_call_id: CallId(0) };
            Waiter {
                rank: WaiterRank::new(poller.client.priority, position, promote_after_us),
                owner: poller.token.clone(),
                priority: poller.client.priority,
                waited_ms: now.micros_since(poller.first_attempt.at) / 1000,
                remaining_wait_ms: None,
                meta: Default::default(),
                client: Some(poller.client.client.label.clone()),
            }
        });
        if !pollers.is_empty() {
            self.wait_queues.read_queue(key, |queue| pollers.retain(|poller| queue.rank_of(&poller.owner).is_none()));
        }
        pollers
    }

    /// The clients that keep retrying a key which is not known to be a lock. One of them may have got it by now.
    fn undetected_waiters(&self, key: &LockKey) -> Vec<Waiter> {
        if self.detection_table.scope_of(key) != KeyScope::Undetected {
            return Vec::new();
        }
        let now = self.node.clock.now();
        let promote_after_us = self.wait_queues.promote_after_us(key);
        let to_waiter = |attempt: &TakeAttempt| {
            let waited_us = now.micros_since(attempt.first_at);
            let arrival_us = self.node.store.fences().upstream_now_us().saturating_sub(waited_us);
            let position = QueuePosition { arrival_us, first_call_id: CallId(0) };
            Waiter {
                rank: WaiterRank::new(PriorityLevel::Normal, position, promote_after_us),
                owner: attempt.token.clone(),
                priority: PriorityLevel::Normal,
                waited_ms: waited_us / 1000,
                remaining_wait_ms: None,
                meta: Default::default(),
                client: Some(attempt.client.label.clone()),
            }
        };
        self.detection_table.read_attempts(key.db, &key.name, |attempts| {
            attempts.iter().filter(|attempt| attempt.has_retried() && attempt.is_recent(now)).map(to_waiter).collect()
        })
    }

    /// The owner that is shown for a waiter, whose own is the whole value if it is no `LOCK.*` call.
    pub fn shown_owner(&self, key: &LockKey, waiter: &Waiter) -> Arc<[u8]> {
        let rules = &self.node.settings.lock_keys;
        let is_native = || self.wait_queues.read_queue(key, |queue| queue.has_owner_waiting(&waiter.owner));
        match rules.owner_pointer(key).is_none() || is_native() == Some(true) {
            true => waiter.owner.clone(),
            false => rules.owner_of_set_nx(key, &waiter.owner).into(),
        }
    }

    pub fn rank_of(&self, key: &LockKey, owner: &[u8]) -> Option<WaiterRank> {
        let poller = || self.unqueued_pollers(key).into_iter().find(|poller| *poller.owner == *owner);
        self.queued_rank(key, owner).or_else(|| poller().map(|poller| poller.rank))
    }

    pub(super) fn queued_rank(&self, key: &LockKey, owner: &[u8]) -> Option<WaiterRank> {
        self.wait_queues.read_queue(key, |queue| queue.rank_of(owner)).flatten()
    }

    pub fn count_ahead_of(&self, key: &LockKey, rank: WaiterRank) -> u64 {
        let pollers = self.unqueued_pollers(key).iter().filter(|poller| poller.rank < rank).count();
        (self.wait_queues.read_queue(key, |queue| queue.waiters_ahead_of(rank)).unwrap_or(0) + pollers) as u64
    }

    /// The first `count` waiters in grant order, with the owners that are shown for them.
    pub(super) fn list(&self, key: &LockKey, count: usize) -> Vec<Waiter> {
        let mut waiters = self.unqueued_pollers(key);
        waiters.extend(self.undetected_waiters(key));
        // A poller can enter the queue between the two reads.
        let queued =
            self.wait_queues.read_queue(key, |queue| queue.waiters(count, self.node.clock.now())).unwrap_or_default();
        waiters.retain(|poller| queued.iter().all(|waiter| waiter.owner != poller.owner));
        waiters.extend(queued);
        waiters.sort_by_key(|waiter| waiter.rank);
        waiters.truncate(count);
        waiters.iter_mut().for_each(|waiter| waiter.owner = self.shown_owner(key, waiter));
        waiters
    }

    pub fn count(&self, key: &LockKey) -> u64 {
        (self.wait_queues.waiter_count(key) + self.unqueued_pollers(key).len()) as u64
    }

    /// How many of the waiters for `key` are standbys.
    pub fn count_standbys(&self, key: &LockKey) -> u64 {
        let now = self.node.clock.now();
        let count =
            self.wait_queues.read_queue(key, |queue| queue.waiter_count() - queue.counted_waits_ms(now).count());
        count.unwrap_or(0) as u64
    }

    /// The keys with waiters that belong to a `LOCK.ACQUIREANY` that another key counts, and how many those are.
    pub fn count_alternatives(&self) -> Vec<(LockKey, u64)> {
        self.wait_queues.count_alternatives(self.node.clock.now())
    }

    /// The number of waiters for all keys, and the longest wait of a key's first waiter, in ms.
    pub fn totals(&self) -> (u64, u64) {
        let queued = self.wait_queues.count_waits(self.node.clock.now());
        self.fair_table.keys_with_pollers().iter().fold(queued, |(count, longest_ms), key| {
            let pollers = self.unqueued_pollers(key);
            (count + pollers.len() as u64, longest_ms.max(pollers.first().map_or(0, |first| first.waited_ms)))
        })
    }

    /// Up to `max` keys with the longest wait for each, in ms, longest first. That need not be the first waiter's.
    pub fn longest_waits(&self, max: usize) -> Vec<(LockKey, u64)> {
        let now = self.node.clock.now();
        let with_wait = |(key, _): (LockKey, u64)| {
            let queued_ms = self.wait_queues.read_queue(&key, |queue| queue.counted_waits_ms(now).max()).flatten();
            let longest_ms =
                self.unqueued_pollers(&key).iter().map(|poller| poller.waited_ms).chain(queued_ms).max()?;
            Some((key, longest_ms))
        };
        longest_queues(self.queue_lengths(usize::MAX).into_iter().filter_map(with_wait).collect(), max)
    }

    /// Up to `max` keys with their numbers of waiters, longest queue first.
    pub fn queue_lengths(&self, max: usize) -> Vec<(LockKey, u64)> {
        let mut lengths: FastMap<LockKey, u64> = self.wait_queues.queue_lengths(max).into_iter().collect();
        for key in self.fair_table.keys_with_pollers() {
            let count = self.count(&key);
            lengths.insert(key, count);
        }
        longest_queues(lengths.into_iter().collect(), max)
    }
}
