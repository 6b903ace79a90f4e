//! Adds the pollers of `fair` rules to this node's waiters. A poller can also be in the key's wait queue, with a delayed retry or a ticket.

use crate::detection::TakeAttempt;
use lockgate_core::detect::KeyScope;
use lockgate_core::domain::PriorityLevel;
use lockgate_core::domain::{CallId, FastMap, LockKey};
use lockgate_core::locks::Waiter;
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};

use crate::call::shards::longest_queues;
use crate::shared::NodeContext;

/// The pollers of `key` that are not in its wait queue, in order of arrival.
pub fn unqueued_pollers(shared: &NodeContext, key: &LockKey) -> Vec<Waiter> {
    let (now, promote_after_us) = (shared.now(), shared.settings.promote_after_ms.saturating_mul(1000));
    let mut pollers = shared.fair.map_pollers(key, |poller| {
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
        shared.shards.read_queue(key, |queue| pollers.retain(|poller| queue.view().rank_of(&poller.owner).is_none()));
    }
    pollers
}

/// The clients that keep retrying a key which is not known to be a lock. One of them may have got it by now.
pub fn undetected_waiters(shared: &NodeContext, key: &LockKey) -> Vec<Waiter> {
    if shared.key_scope(key) != KeyScope::Undetected {
        return Vec::new();
    }
    let now = shared.now();
    let to_waiter = |attempt: &TakeAttempt| {
        let waited_us = now.micros_since(attempt.first_at);
        let arrival_us = shared.store.fences().upstream_now_us().saturating_sub(waited_us);
        let position = QueuePosition { arrival_us, first_call_id: CallId(0) };
        Waiter {
            rank: WaiterRank::new(
                PriorityLevel::Normal,
                position,
                shared.settings.promote_after_ms.saturating_mul(1000),
            ),
            owner: attempt.token.clone(),
            priority: PriorityLevel::Normal,
            waited_ms: waited_us / 1000,
            remaining_wait_ms: None,
            meta: Default::default(),
            client: Some(attempt.client.label.clone()),
        }
    };
    shared.detection.read_attempts(key.db, &key.name, |attempts| {
        attempts.iter().filter(|attempt| attempt.has_retried() && attempt.is_recent(now)).map(to_waiter).collect()
    })
}

pub fn local_waiter_count(shared: &NodeContext, key: &LockKey) -> u64 {
    (shared.shards.waiter_count(key) + unqueued_pollers(shared, key).len()) as u64
}

/// Up to `max` keys with their numbers of waiters, longest queue first.
pub fn local_queue_lengths(shared: &NodeContext, max: usize) -> Vec<(LockKey, u64)> {
    let mut lengths: FastMap<LockKey, u64> = shared.shards.queue_lengths(max).into_iter().collect();
    for key in shared.fair.keys_with_pollers() {
        let count = local_waiter_count(shared, &key);
        lengths.insert(key, count);
    }
    longest_queues(lengths.into_iter().collect(), max)
}
