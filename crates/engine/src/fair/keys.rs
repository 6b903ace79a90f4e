//! Changes the table's state of a key, and acts on the change: wakes retries, informs the peers and accounts for memory.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Notify;

use super::contention::{add_poller, record_grant};
use super::key_state::{Contention, KeyEvent, KeyState, PollerClient, Watch};
use super::messages::HeadMessage;
use crate::hold_id::HoldId;
use crate::shared::NodeContext;
use lockgate_core::detect;
use lockgate_core::domain::{LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::fair::{Contender, ContenderId, FirstAttempt, KeySize, RefusalReply, hash_token, is_token};
use lockgate_telemetry::events::EventClient;

const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// The catalog is checked for room once in this many sweeps, which bounds how often scripts are sampled anew.
const SWEEPS_PER_CATALOG_CHECK: u64 = 120;

/// Remembers that a first attempt with `token`, which arrived at `at`, was refused. `reply` is a script's.
pub fn record_refused_attempt(
    shared: &NodeContext,
    key: &LockKey,
    token: &[u8],
    at: MonotonicTime,
    reply: Option<RefusalReply>,
) {
    let (table, key_hash) = (&shared.fair, key.cached_hash());
    if !is_token(token) || shared.holds.by_key.held_id(key_hash, || at) == Some(HoldId::from_set_nx_value(token)) {
        return;
    }
    let attempt = FirstAttempt { reply, ..first_attempt(shared, at) };
    let forgotten = table.shard(key_hash).lock().refusals.insert(table.attempt_hash(key_hash, token), attempt);
    table.count_over_limit(forgotten);
    table.has_entries.notify_one();
}

fn first_attempt(shared: &NodeContext, at: MonotonicTime) -> FirstAttempt {
    let arrival_us = shared.store.fences().upstream_now_us().saturating_sub(shared.now().micros_since(at));
    FirstAttempt { arrival_us, at, reply: None }
}

/// Gives a client the position of its `attempt`, which came before `key` was known to be a lock. One that has retried becomes a poller at
/// once, so that later ones wait for it.
pub fn record_waiter(shared: &NodeContext, key: &LockKey, attempt: &detect::Attempt<Arc<EventClient>>) {
    let token = &attempt.token;
    if !attempt.has_retried() {
        return record_refused_attempt(shared, key, token, attempt.first_at, attempt.refusal);
    }
    let client = PollerClient { client: attempt.client.clone(), priority: PriorityLevel::Normal, turn_changed: None };
    let id = ContenderId::new(token, attempt.script.as_ref());
    let first_attempt = FirstAttempt { reply: attempt.refusal, ..first_attempt(shared, attempt.first_at) };
    update_fair_key(shared, key, |state| {
        if state.queue().is_none_or(|queue| queue.get(id.token_hash).is_none()) {
            add_poller(shared, state, (token, id), first_attempt, client.clone(), shared.settings.max_queue)?;
            let queue = state.queue()?;
            queue.on_sleep(id.token_hash, false, attempt.previous_at);
            queue.on_retry(id, client, attempt.last_at);
            queue.on_reported_refusal(attempt.last_at);
        }
        Some(())
    });
}

/// Forgets that the client with `token` waits for `key`, because it has turned out to hold it.
pub fn remove_poller(shared: &NodeContext, key: &LockKey, token: &[u8]) {
    shared.fair.remove_refusal(key.cached_hash(), token);
    update_fair_key(shared, key, |state| state.queue().map(|queue| queue.remove(hash_token(token))));
}

/// Tells the pollers of `key` that the first attempt of a `SET NX` has got the lock.
#[inline]
pub fn record_granted_attempt(shared: &NodeContext, key: &LockKey, token: &[u8]) {
    if shared.fair.read_contention(key.cached_hash(), |_| ()).is_some() {
        let contender = Contender { id: ContenderId::new(token, None), first_attempt: None, has_retried: false };
        update_fair_key(shared, key, |state| {
            state.contention.as_mut().map(|contention| record_grant(shared, contention, &contender, KeySize::STRING))
        });
    }
}

/// Changes the state of `key`. Then wakes those who wait for a change, and tells the peers of a new first poller.
pub(super) fn update_fair_key<T>(shared: &NodeContext, key: &LockKey, change: impl FnOnce(&mut KeyState) -> T) -> T {
    update_fair_key_as(shared, key, None, change)
}

/// Like [`update_fair_key`], without notifying `own`.
pub(super) fn update_fair_key_as<T>(
    shared: &NodeContext,
    key: &LockKey,
    own: Option<&Arc<Notify>>,
    change: impl FnOnce(&mut KeyState) -> T,
) -> T {
    let (table, mut shard) = (&shared.fair, shared.fair.shard(key.cached_hash()).lock());
    let state = shard.keys.entry(key.cached_hash()).or_insert_with(|| KeyState::new(key));
    let result = change(state);
    if let Some(contention) = &mut state.contention {
        // Only the first delayed retry can act. The second may have been the first until now.
        let delayed = contention.queue.delayed_clients().take(2).filter_map(|client| client.turn_changed.as_ref());
        let watcher = if let Watch::Running(changed) = &contention.watch { Some(changed) } else { None };
        delayed
            .chain(watcher)
            .filter(|notify| own.is_none_or(|own| !Arc::ptr_eq(own, notify)))
            .for_each(|notify| notify.notify_one());
        // The shard stays locked, so that the messages about one key keep their order.
        announce_head(shared, key, contention);
    }
    let bytes = state.size_bytes();
    table.key_bytes.fetch_add(bytes.wrapping_sub(state.counted_bytes), Ordering::Relaxed);
    match std::mem::replace(&mut state.counted_bytes, bytes) {
        _ if bytes == 0 => drop(shard.keys.remove(&key.cached_hash())),
        0 => table.has_entries.notify_one(),
        _ => {}
    }
    result
}

fn announce_head(shared: &NodeContext, key: &LockKey, contention: &mut Contention) {
    let event = contention.event.take();
    if shared.membership.is_alone() {
        return;
    }
    let now = shared.now();
    let head = contention.queue.head(now);
    if std::mem::replace(&mut contention.announced_head, head) != head
        || matches!(event, Some(KeyEvent::Granted { .. }))
    {
        let refusal_reply = head.and_then(|head| contention.refusal_reply(head.id.script));
        let message = HeadMessage { event, head, refusal_reply, mean_sleep_us: contention.queue.mean_sleep_us() };
        shared.rpc.broadcast(&message.encode(key, now));
    }
}

/// Drops what has expired from the table, until dropped.
pub async fn sweep_fair_table(shared: &NodeContext) {
    let table = &shared.fair;
    for sweep in 1.. {
        if !table.has_keys() && table.shards.iter().all(|shard| shard.lock().refusals.size_bytes() == 0) {
            table.has_entries.notified().await;
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let now = shared.now();
        for shard in &table.shards {
            shard.lock().refusals.expire(now);
            let is_due =
                |state: &&KeyState| state.contention.is_some() || state.tokens.iter().any(|stored| stored.until <= now);
            let keys: Vec<LockKey> = shard.lock().keys.values().filter(is_due).map(|state| state.key.clone()).collect();
            for key in keys {
                update_fair_key(shared, &key, |state| {
                    state.contention.take_if(|contention| !contention.queue.expire(now));
                    state.tokens.retain(|stored| now < stored.until);
                });
            }
            let keys = &mut shard.lock().keys;
            keys.shrink_to(2 * keys.len());
        }

        if sweep % SWEEPS_PER_CATALOG_CHECK == 0 {
            table.catalog.lock().make_room();
        }
    }
}
