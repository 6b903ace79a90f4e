//! One attempt to take a key of a fair rule that may depend on its pollers, from its arrival to its outcome.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockgate_core::domain::{LockKey, MonotonicTime, PriorityLevel};
use lockgate_telemetry::events::EventClient;
use tokio::sync::Notify;

use super::key_state::{Contention, KeyEvent, KeyState, PollerClient};
use super::keys::FairKeys;
use super::peers::has_lock_waiters;
use crate::logic::fair::{Contender, KeySize, RefusalReply, Turn};

/// How often the key of a delayed retry is read. That covers expiry and clients that bypass Lockgate.
pub(super) const READ_INTERVAL_MS: u64 = 40;

#[derive(Debug, Clone, Copy)]
pub enum Outcome {
    /// The key has this size afterwards.
    Granted(KeySize),
    /// The upstream has refused it, or would have. The key has this size afterwards.
    Refused { size: KeySize, sent_at: MonotonicTime },
    /// Lockgate has refused it, because an earlier poller is due.
    NotItsTurn,
    /// It has failed or was cancelled, which says nothing about the lock.
    Unknown,
    /// It came from the lock's holder.
    ByHolder,
}

pub struct Attempt<'a> {
    pub fair: &'a FairKeys,
    pub key: &'a LockKey,
    pub token: &'a Arc<[u8]>,
    pub client: &'a Arc<EventClient>,
    pub contender: Contender,
    pub priority: PriorityLevel,
    /// Overrides `max_queue`.
    pub pollers_max: Option<u64>,
    /// The client has slept in a blocking command. Only a release wakes it from there, and the server chooses whom that wakes.
    pub follows_blocking_command: bool,
    /// When it arrived. `None` once its sleep is recorded.
    pub arrived_at: Option<MonotonicTime>,
    /// Notified when its turn may have changed, while it is delayed.
    pub turn_changed: Option<Arc<Notify>>,
}

impl Attempt<'_> {
    pub fn is_retry(&self) -> bool {
        self.contender.first_attempt.is_some()
    }

    pub fn turn(&self) -> Turn {
        match self.read(|contention| contention.queue.turn(&self.contender, self.fair.node.clock.now())) {
            None => Turn::First,
            Some(Turn::Behind { .. }) if self.follows_blocking_command => Turn::Passes,
            Some(turn) => turn,
        }
    }

    /// Whether a delayed retry has to read its key. Those behind other pollers share their reads, which would otherwise grow with the crowd.
    pub fn needs_key_read(&self) -> bool {
        let now = self.fair.node.clock.now();
        let is_covered = |contention: &Contention| {
            now < contention.queue.read_at().plus_ms(READ_INTERVAL_MS)
                && matches!(contention.queue.turn(&self.contender, now), Turn::Behind { .. })
        };
        self.read(is_covered) != Some(true)
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Contention) -> T) -> Option<T> {
        self.fair.table.read_contention(self.key.cached_hash(), read)
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut KeyState) -> T) -> T {
        self.fair.update_as(self.key, self.turn_changed.as_ref(), change)
    }

    /// Records that a read, sent at `sent_at`, has found the key with this size.
    pub fn on_read(&self, size: KeySize, sent_at: MonotonicTime) {
        self.update(|state| state.queue().map(|queue| queue.on_read(Some(size), sent_at, self.fair.node.clock.now())));
    }

    /// Makes a poller of a retry's client, unless there is no room for it. Returns how long it has slept, the first time.
    pub(super) fn enter(&mut self, state: &mut KeyState) -> Option<u64> {
        let first_attempt = self.contender.first_attempt?;
        let arrived_at = self.arrived_at.take()?;
        let table = &self.fair.table;
        let id = self.contender.id;
        table.retries.fetch_add(1, Ordering::Relaxed);
        let client = PollerClient {
            client: self.client.clone(),
            priority: self.priority,
            turn_changed: self.turn_changed.clone(),
        };
        if state.queue().is_none_or(|queue| queue.get(id.token_hash).is_none()) {
            let pollers_max = self.pollers_max.unwrap_or_else(|| self.fair.node.settings.live.max_queue() as u64);
            self.fair.add_poller(state, (self.token, id), first_attempt, client.clone(), pollers_max)?;
        }
        Some(state.queue()?.on_retry(id, client, arrived_at))
    }

    /// Like [`Self::update`], after [`Self::enter`], whose result `change` gets.
    pub(super) fn enter_and_update<T>(&mut self, change: impl FnOnce(&mut KeyState, Option<u64>) -> T) -> T {
        if self.arrived_at.is_some() && self.is_retry() && !self.contender.has_retried {
            self.fair.table.remove_refusal(self.key.cached_hash(), self.token);
        }
        let own = self.turn_changed.clone();
        self.fair.update_as(self.key, own.as_ref(), |state| {
            let slept_us = self.enter(state);
            change(state, slept_us)
        })
    }

    /// Whether this is the retry of the first poller, and [`Self::reservation_ms`] needs a read of the key's value.
    pub fn needs_value_read(&self) -> bool {
        self.is_retry()
            && self.turn() == Turn::First
            && self.read(|contention| contention.queue.is_group_known(self.fair.node.clock.now())) != Some(true)
    }

    pub fn on_value_read(&mut self, has_group: bool) {
        let now = self.fair.node.clock.now();
        self.enter_and_update(|state, _| state.queue().map(|queue| queue.on_value_read(has_group, now)));
    }

    /// For how many ms the key's wait queue is to keep this poller's position if it is refused. `LOCK.*` waiters get a lock as soon as it
    /// is released, and shared or counted holds can overlap for ever, so beside either a poller would never find it free.
    pub fn reservation_ms(&mut self) -> u64 {
        let fair = self.fair;
        let token_hash = self.contender.id.token_hash;
        let has_peer_waiters =
            self.read(|contention| fair.node.clock.now() < contention.peer_waiters_until) == Some(true);
        let has_group = self.read(|contention| contention.queue.has_group()) == Some(true);
        if !has_group && !has_peer_waiters && !has_lock_waiters(fair, self.key) {
            return 0;
        }
        self.enter_and_update(|state, _| state.queue()?.reservation_ms(token_hash)).unwrap_or(0)
    }

    /// Records that the lock is reserved for the poller, which has just been refused.
    pub fn on_reserved(&self) {
        self.update(|state| state.queue().map(|queue| queue.on_reserved()));
    }

    /// `reply` is a script's refusal.
    pub fn finish(&mut self, outcome: Outcome, reply: Option<RefusalReply>) {
        let Attempt { fair, key, contender, follows_blocking_command, .. } = *self;
        let id = contender.id;
        let now = fair.node.clock.now();
        let is_refused = matches!(outcome, Outcome::Refused { .. } | Outcome::NotItsTurn);
        if is_refused && !self.is_retry() {
            fair.record_refused_attempt(key, self.token, self.arrived_at.unwrap_or(now), reply);
        }
        if !self.is_retry() && self.read(|_| ()).is_none() {
            return;
        }
        self.enter_and_update(|state, _| {
            let Some(contention) = &mut state.contention else { return };
            if let Some(reply) = reply.filter(|_| contender.first_attempt.is_some()) {
                contention.set_refusal_reply(id.script, reply);
            }
            let queue = &mut contention.queue;
            match outcome {
                Outcome::Granted(size) => fair.record_grant(contention, &contender, size),
                Outcome::Refused { size, sent_at } => {
                    let waits_for_key = queue.on_upstream_refusal(id.script, size, sent_at, now);
                    queue.on_sleep(id.token_hash, follows_blocking_command || !waits_for_key, now);
                    contention.event = (waits_for_key && !queue.is_free()).then_some(KeyEvent::SeenHeld);
                }
                Outcome::NotItsTurn => {
                    queue.on_refused_for_order(&contender, now);
                    queue.on_sleep(id.token_hash, false, now);
                }
                Outcome::Unknown => queue.on_sleep(id.token_hash, follows_blocking_command, now),
                Outcome::ByHolder => queue.remove(id.token_hash),
            }
        });
        self.turn_changed = None;
    }
}

/// A delayed retry is dropped when its client disconnects. The poller keeps its position.
impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.turn_changed.is_some() {
            self.finish(Outcome::Unknown, None);
        }
    }
}
