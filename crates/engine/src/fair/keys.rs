//! Changes the table's state of a key, and acts on the change: wakes retries, informs the peers and accounts for memory.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Notify;

use super::messages::HeadMessage;
use super::table::{KeyState, PollerClient};
use crate::shared::NodeContext;
use lockgate_core::domain::{LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::fair::{FirstAttempt, HoldEnd, RefusalReply, is_token};
use lockgate_telemetry::events::EventClient;

const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// The catalog is checked for room once in this many sweeps, which bounds how often scripts are sampled anew.
const SWEEPS_PER_CATALOG_CHECK: u64 = 120;

/// Remembers that a first attempt with `token`, which arrived at `at`, was refused. `script` has a script's reply and the key's size.
pub fn record_refused_attempt(
    shared: &NodeContext,
    key: &LockKey,
    token: &[u8],
    at: MonotonicTime,
    script: Option<(Option<RefusalReply>, u32)>,
) {
    if !is_token(token) {
        return;
    }
    let (table, key_hash) = (&shared.fair, key.cached_hash());
    let (reply, key_size) = script.unwrap_or_default();
    let attempt = FirstAttempt { reply, key_size, ..first_attempt(shared, at) };
    let forgotten = table.shard(key_hash).lock().refusals.insert(table.attempt_hash(key_hash, token), attempt);
    table.count_over_limit(forgotten);
    table.has_entries.notify_one();
}

fn first_attempt(shared: &NodeContext, at: MonotonicTime) -> FirstAttempt {
    let arrival_us = shared.store.fences().upstream_now_us().saturating_sub(shared.now().micros_since(at));
    FirstAttempt { arrival_us, at, reply: None, key_size: 0 }
}

/// Gives a client the position of its attempt at `first_at`, which came before `key` was known to be a lock. One that has retried
/// becomes a poller at once, so that later ones wait for it.
pub fn record_waiter(
    shared: &NodeContext,
    key: &LockKey,
    (token, client): (&Arc<[u8]>, &Arc<EventClient>),
    first_at: MonotonicTime,
    retried_at: Option<MonotonicTime>,
) {
    let Some(retried_at) = retried_at else { return record_refused_attempt(shared, key, token, first_at, None) };
    let client = PollerClient { client: client.clone(), priority: PriorityLevel::Normal, turn_changed: Arc::default() };
    update_fair_key(shared, key, |KeyState { queue, .. }| {
        if !queue.contains(token) && (queue.len() as u64) < shared.settings.max_queue && shared.fair.reserve_room() {
            queue.insert(token.clone(), first_attempt(shared, first_at), retried_at, client);
        }
    });
}

/// Forgets that the client with `token` waits for `key`, because it has turned out to hold it.
pub fn remove_poller(shared: &NodeContext, key: &LockKey, token: &[u8]) {
    shared.fair.take_refusal(key, token, shared.now());
    update_fair_key(shared, key, |state| state.queue.end_hold(token, HoldEnd::NotAPoller, shared.now()));
}

/// Tells the pollers of `key` that a first attempt has got the lock.
#[inline]
pub fn record_granted_attempt(shared: &NodeContext, key: &LockKey, now: MonotonicTime) {
    if shared.fair.has_keys() && shared.fair.read(key.cached_hash(), |state| !state.queue.is_empty()) == Some(true) {
        update_fair_key(shared, key, |state| {
            state.queue.on_grant(now);
            state.has_new_grant = true;
        });
    }
}

/// Changes the state of `key`. Then wakes the retries whose turn may have changed, and tells the peers of a new first poller.
pub(super) fn update_fair_key<T>(shared: &NodeContext, key: &LockKey, change: impl FnOnce(&mut KeyState) -> T) -> T {
    update_fair_key_as(shared, key, None, change)
}

/// Like [`update_fair_key`], without waking the retry that waits on `own`.
pub(super) fn update_fair_key_as<T>(
    shared: &NodeContext,
    key: &LockKey,
    own: Option<&Arc<Notify>>,
    change: impl FnOnce(&mut KeyState) -> T,
) -> T {
    let (table, mut shard) = (&shared.fair, shared.fair.shard(key.cached_hash()).lock());
    let state = shard.keys.entry(key.cached_hash()).or_insert_with(|| {
        let (queue, tokens, changed, has_new_grant, announced_head, counted_bytes) = Default::default();
        KeyState { key: key.clone(), queue, tokens, changed, has_new_grant, announced_head, counted_bytes }
    });
    let result = change(state);
    // Only the first held retry can act. The second may have been the first until now.
    let others = state.queue.held_clients().take(2).map(|client| &client.turn_changed);
    others.filter(|notify| own.is_none_or(|own| !Arc::ptr_eq(own, notify))).for_each(|notify| notify.notify_one());
    state.changed.notify_waiters();
    let (head, is_granted) = (state.queue.head(), std::mem::take(&mut state.has_new_grant));
    let is_news =
        head != std::mem::replace(&mut state.announced_head, head) || (is_granted && state.queue.has_peer_pollers());
    // The shard stays locked, so that the messages about one key keep their order.
    if is_news && !shared.membership.is_alone() {
        shared.rpc.broadcast(&HeadMessage { head, is_granted }.encode(key, shared.now()));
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

/// Like [`update_fair_key`], for a change that concerns no other retry. Does nothing if the key has no state.
pub(super) fn inspect_fair_key<T>(
    shared: &NodeContext,
    key: &LockKey,
    change: impl FnOnce(&mut KeyState) -> T,
) -> Option<T> {
    shared.fair.shard(key.cached_hash()).lock().keys.get_mut(&key.cached_hash()).map(change)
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
                |state: &&KeyState| !state.queue.is_empty() || state.tokens.iter().any(|stored| stored.until <= now);
            let keys: Vec<LockKey> = shard.lock().keys.values().filter(is_due).map(|state| state.key.clone()).collect();
            for key in keys {
                update_fair_key(shared, &key, |state| {
                    state.queue.expire(now);
                    state.tokens.retain(|stored| now < stored.until);
                });
            }
            let keys = &mut shard.lock().keys;
            keys.shrink_to(2 * keys.len());
        }
        table.shortened_holds.lock().retain(|_, (_, until)| now < *until);
        if sweep % SWEEPS_PER_CATALOG_CHECK == 0 {
            table.catalog.lock().make_room();
        }
    }
}
