//! Changes the table's state of a key, and acts on the change: wakes retries, informs the peers and accounts for memory. Pollers
//! are added within the node's limits.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockgate_core::domain::{LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::fair::is_token;
use lockgate_locks::call::Waiters;
use lockgate_locks::confirmation::{LeaseChange, LeaseConfirmation};
use lockgate_locks::events::EventStream;
use lockgate_locks::holds::Holds;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::hold_id::HoldId;
use lockgate_telemetry::events::EventClient;
use tokio::sync::Notify;

use super::key_state::{Contention, KeyEvent, KeyState, PollerClient, Watch};
use super::messages::HeadMessage;
use super::table::FairTable;
use crate::admission::CacheEvidence;
use crate::logic::fair::wake_channel::MessageLibrary;
use crate::logic::fair::{Contender, ContenderId, FirstAttempt, KeySize, RefusalReply, WaitStyle, hash_token};

const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// The catalog is checked for room once in this many sweeps, which bounds how often scripts are sampled anew.
const SWEEPS_PER_CATALOG_CHECK: u64 = 120;

/// The keys of fair rules that have pollers or the tokens of lock scripts.
pub struct FairKeys {
    pub node: Arc<Node>,
    pub table: Arc<FairTable>,
    pub holds: Arc<Holds>,
    pub stream: EventStream,
    pub wait_queues: Arc<WaitQueues>,
    pub waiters: Arc<Waiters>,
    pub confirmation: Arc<LeaseConfirmation>,
    pub caches: Arc<dyn CacheEvidence>,
}

impl FairKeys {
    #[inline]
    pub fn table(&self) -> &FairTable {
        &self.table
    }

    /// Has the bound raised or a copy sent for a lease that was granted before it was known to be one. No client waits for that, and both
    /// go on if the confirmation fails.
    pub fn protect_adopted(&self, key: &LockKey, left_ms: u64) {
        if self.confirmation.is_needed_for_forwarded(key, left_ms) {
            let confirmation = self.confirmation.clone();
            let key = key.clone();
            self.node.tasks.spawn(Box::pin(async move {
                _ = confirmation.confirm_forwarded(&key, left_ms, LeaseChange::Extended).await
            }));
        }
    }

    /// Remembers that a first attempt with `token`, which arrived at `at`, was refused. `reply` is a script's.
    pub fn record_refused_attempt(&self, key: &LockKey, token: &[u8], at: MonotonicTime, reply: Option<RefusalReply>) {
        let table = &self.table;
        let key_hash = key.cached_hash();
        if !is_token(token) || self.holds.table().held_id(key_hash, || at) == Some(HoldId::from_set_nx_value(token)) {
            return;
        }
        let attempt = FirstAttempt { reply, ..self.first_attempt(at) };
        let forgotten = table.shard(key_hash).lock().refusals.insert(table.attempt_hash(key_hash, token), attempt);
        table.count_over_limit(forgotten);
        table.has_entries.notify_one();
    }

    fn first_attempt(&self, at: MonotonicTime) -> FirstAttempt {
        let arrival_us =
            self.node.store.fences().upstream_now_us().saturating_sub(self.node.clock.now().micros_since(at));
        FirstAttempt { arrival_us, at, reply: None }
    }

    /// Gives a client the position of its `attempt`, which came before `key` was known to be a lock. One that has retried becomes a poller at
    /// once, so that later ones wait for it.
    pub fn record_waiter(&self, key: &LockKey, attempt: &crate::logic::detection::Attempt<Arc<EventClient>>) {
        let token = &attempt.token;
        if !attempt.has_retried() {
            return self.record_refused_attempt(key, token, attempt.first_at, attempt.refusal);
        }
        let client =
            PollerClient { client: attempt.client.clone(), priority: PriorityLevel::Normal, turn_changed: None };
        let id = ContenderId::new(token, attempt.script.as_ref());
        let first_attempt = FirstAttempt { reply: attempt.refusal, ..self.first_attempt(attempt.first_at) };
        self.update(key, |state| {
            if state.queue().is_none_or(|queue| queue.get(id.token_hash).is_none()) {
                self.add_poller(
                    state,
                    (token, id),
                    first_attempt,
                    client.clone(),
                    self.node.settings.live.max_queue() as u64,
                )?;
                let queue = state.queue()?;
                queue.on_sleep(id.token_hash, false, attempt.previous_at);
                queue.on_retry(id, client, attempt.last_at);
                queue.on_reported_refusal(attempt.last_at);
            }
            Some(())
        });
    }

    /// Forgets that the client with `token` waits for `key`, because it has turned out to hold it.
    pub fn remove_poller(&self, key: &LockKey, token: &[u8]) {
        self.table.remove_refusal(key.cached_hash(), token);
        self.update(key, |state| state.queue().map(|queue| queue.remove(hash_token(token))));
    }

    /// Handles a flush or `SWAPDB`. A test suite flushes between its tests, and a lock must not be kept for the previous test's pollers.
    pub fn on_flush(&self) {
        for key in self.table.contended_keys() {
            self.update(&key, |state| state.queue().map(|queue| queue.skip_all()));
        }
    }

    /// Tells the pollers of `key` that a client which was none of them has got the lock, as a string.
    #[inline]
    pub fn record_granted_attempt(&self, key: &LockKey, token: &[u8]) {
        if self.table.read_contention(key.cached_hash(), |_| ()).is_some() {
            let contender = Contender { id: ContenderId::new(token, None), first_attempt: None, has_retried: false };
            self.update(key, |state| {
                state.contention.as_mut().map(|contention| self.record_grant(contention, &contender, KeySize::STRING))
            });
        }
    }

    /// The contention for a key that has refused somebody at `held_since`. `None` if it is new and there is no room for it.
    pub(super) fn contend<'a>(&self, state: &'a mut KeyState, held_since: MonotonicTime) -> Option<&'a mut Contention> {
        if state.contention.is_none() && self.table.reserve_room() {
            let granted_at = self.holds.table().open_hold(&state.key).map(|hold| hold.granted_at());
            let held_since =
                state.tokens.iter().map(|stored| stored.stored_at).chain(granted_at).fold(held_since, Ord::max);
            state.contention = Some(Box::new(Contention::new(held_since, self.node.clock.now())));
        }
        state.contention.as_deref_mut()
    }

    /// `None` if there is no room for it.
    pub(super) fn add_poller(
        &self,
        state: &mut KeyState,
        (token, id): (&Arc<[u8]>, ContenderId),
        first_attempt: FirstAttempt,
        client: PollerClient,
        pollers_max: u64,
    ) -> Option<()> {
        let contention = self.contend(state, first_attempt.at)?;
        if contention.queue.pollers().len() as u64 >= pollers_max {
            self.table.count_over_limit(1);
            return None;
        }
        self.table.reserve_room().then_some(())?;
        let subscribes =
            id.script != 0 && MessageLibrary::of_token(token).is_some_and(MessageLibrary::always_subscribes);
        if subscribes && contention.queue.style() == WaitStyle::Timer {
            contention.queue.set_style(WaitStyle::Unordered);
        }
        if let Some(reply) = first_attempt.reply {
            contention.set_refusal_reply(id.script, reply);
        }
        contention.queue.insert(token.clone(), id, first_attempt, client);
        contention.has_new_poller = true;
        Some(())
    }

    /// Records a grant through this node, after which the key has this size.
    pub(super) fn record_grant(&self, contention: &mut Contention, contender: &Contender, size: KeySize) {
        let now = self.node.clock.now();
        if contention.queue.is_passing(contender, now) {
            self.table.order_given_up.fetch_add(1, Ordering::Relaxed);
        }
        contention.queue.on_grant(contender.id.token_hash, Some(size), now);
        contention.event = Some(KeyEvent::Granted { token_hash: contender.id.token_hash });
    }

    /// Changes the state of `key`. Then wakes those who wait for a change, and tells the peers of a new first poller.
    pub(super) fn update<T>(&self, key: &LockKey, change: impl FnOnce(&mut KeyState) -> T) -> T {
        self.update_as(key, None, change)
    }

    /// Like [`Self::update`], without notifying `own`.
    pub(super) fn update_as<T>(
        &self,
        key: &LockKey,
        own: Option<&Arc<Notify>>,
        change: impl FnOnce(&mut KeyState) -> T,
    ) -> T {
        let table = &self.table;
        let mut shard = self.table.shard(key.cached_hash()).lock();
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
            self.announce_head(key, contention);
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

    fn announce_head(&self, key: &LockKey, contention: &mut Contention) {
        let event = contention.event.take();
        if self.node.membership.is_alone() {
            return;
        }
        let now = self.node.clock.now();
        let head = contention.queue.head(now);
        if std::mem::replace(&mut contention.announced_head, head) != head
            || matches!(event, Some(KeyEvent::Granted { .. }))
        {
            let refusal_reply = head.and_then(|head| contention.refusal_reply(head.id.script));
            let message = HeadMessage { event, head, refusal_reply, mean_sleep_us: contention.queue.mean_sleep_us() };
            self.node.rpc.broadcast(&message.encode(key, now));
        }
    }

    /// Drops what has expired from the table, until dropped.
    pub async fn sweep(&self) {
        let table = &self.table;
        for sweep in 1..u64::MAX {
            if !table.has_keys() && table.shards.iter().all(|shard| shard.lock().refusals.size_bytes() == 0) {
                table.has_entries.notified().await;
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let now = self.node.clock.now();
            for shard in &table.shards {
                shard.lock().refusals.expire(now);
                let is_due = |state: &&KeyState| {
                    state.contention.is_some() || state.tokens.iter().any(|stored| stored.until <= now)
                };
                let keys: Vec<LockKey> =
                    shard.lock().keys.values().filter(is_due).map(|state| state.key.clone()).collect();
                for key in keys {
                    self.update(&key, |state| {
                        state.contention.take_if(|contention| !contention.queue.expire(now));
                        if let Some(queue) = state.queue() {
                            queue.mark_silent(now, |poller| self.node.sessions.state_of(poller.client.session_id));
                        }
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
}
