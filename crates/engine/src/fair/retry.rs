//! A poller's retry while it is held.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::Notify;

use super::keys::{inspect_fair_key, update_fair_key_as};
use super::table::{KeyState, PollerClient};
use crate::call::StopWaiting;
use crate::shared::NodeContext;
use lockgate_core::domain::{LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::fair::{FirstAttempt, HoldEnd, Turn};
use lockgate_telemetry::events::EventClient;

/// How often a retry that depends on the key's state reads it. That covers expiry and clients that bypass Lockgate.
const READ_INTERVAL_MS: u64 = 40;

/// Dropping a retry that has not ended means that its client disconnected. The poller keeps its position, and later holds are shorter.
pub struct HeldRetry<'a> {
    shared: &'a NodeContext,
    key: &'a LockKey,
    token: &'a [u8],
    /// A hash of the rule or script.
    source: u64,
    limit_ms: u64,
    pub first_attempt: FirstAttempt,
    pub started_at: MonotonicTime,
    pub deadline: MonotonicTime,
    turn_changed: Arc<Notify>,
    /// When the key was last read for this retry.
    read_at: Option<MonotonicTime>,
    end: Option<HoldEnd>,
}

impl<'a> HeldRetry<'a> {
    /// Holds a retry for at most `limit_ms`. `None` if the call is no retry after all, or there is no room for its poller.
    pub fn begin(
        shared: &'a NodeContext,
        (key, token): (&'a LockKey, &'a Arc<[u8]>),
        (client, priority): (&Arc<EventClient>, PriorityLevel),
        (source, limit_ms): (u64, u64),
        pollers_max: Option<u64>,
    ) -> Option<HeldRetry<'a>> {
        let (table, now, turn_changed) = (&shared.fair, shared.now(), Arc::new(Notify::new()));
        let limit_ms = table.shortened_hold_ms(source).map_or(limit_ms, |shorter_ms| shorter_ms.min(limit_ms));
        let refusal = table.take_refusal(key, token, now).filter(|_| table.reserve_room());
        let client = PollerClient { client: client.clone(), priority, turn_changed: turn_changed.clone() };
        let (first_attempt, deadline) =
            update_fair_key_as(shared, key, Some(&turn_changed), |KeyState { queue, .. }| {
                if let Some(first_attempt) = refusal.filter(|_| !queue.contains(token)) {
                    match (queue.len() as u64) < pollers_max.unwrap_or(shared.settings.max_queue) {
                        true => queue.insert(token.clone(), first_attempt, first_attempt.at, client.clone()),
                        false => table.count_over_limit(1),
                    }
                }
                queue.begin_hold(token, client, limit_ms, now)
            })?;
        table.retries.fetch_add(1, Ordering::Relaxed);
        let (started_at, read_at, end) = (now, None, None);
        Some(HeldRetry {
            shared,
            key,
            token,
            source,
            limit_ms,
            first_attempt,
            started_at,
            deadline,
            turn_changed,
            read_at,
            end,
        })
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut KeyState) -> T) -> T {
        update_fair_key_as(self.shared, self.key, Some(&self.turn_changed), change)
    }

    pub fn turn(&self) -> Turn {
        let turn = |state: &mut KeyState| state.queue.turn(self.token, self.shared.now());
        inspect_fair_key(self.shared, self.key, turn).unwrap_or(Turn::First)
    }

    /// Records that a read, sent at `sent_at`, has found `size` members in the key.
    pub fn on_size_read(&mut self, size: u32, sent_at: MonotonicTime) {
        let (now, is_first_read) = (self.shared.now(), self.read_at.replace(sent_at).is_none());
        self.update(|KeyState { queue, .. }| {
            queue.on_size_read(size, sent_at, now);
            if is_first_read && !queue.is_free() {
                queue.count_timed_retry(self.token);
            }
        });
    }

    /// Records whether the client has slept in a blocking command since its last attempt.
    pub fn set_sleeps_until_signal(&self, sleeps_until_signal: bool) {
        inspect_fair_key(self.shared, self.key, |state| {
            state.queue.set_sleeps_until_signal(self.token, sleeps_until_signal)
        });
    }

    /// When the key is to be read again.
    pub fn next_read_at(&self) -> MonotonicTime {
        self.read_at.map_or(self.started_at, |at| at.plus_ms(READ_INTERVAL_MS))
    }

    /// Whether the poller retries by itself, so that it may be refused while the lock is free.
    pub fn has_timed_retry(&self) -> bool {
        self.shared.fair.read(self.key.cached_hash(), |state| state.queue.has_timed_retry(self.token)) == Some(true)
    }

    /// Whether the hold has to end, because its time is up or the client has sent another command.
    pub fn is_over(&self, stop_waiting: &StopWaiting) -> bool {
        stop_waiting.is_triggered() || self.shared.now() >= self.deadline
    }

    /// Resolves when the turn may have changed.
    pub async fn turn_changed(&self) {
        self.turn_changed.notified().await;
    }

    /// Resolves when the turn may have changed, when the hold is over, or at `until`.
    pub async fn wait(&self, stop_waiting: &StopWaiting, until: MonotonicTime) {
        tokio::select! {
            biased;
            () = stop_waiting.triggered() => {}
            () = self.turn_changed() => {}
            () = self.shared.clock.sleep_until(until.min(self.deadline)) => {}
        }
    }

    pub fn end(mut self, end: HoldEnd) {
        self.end = Some(end);
    }
}

impl Drop for HeldRetry<'_> {
    fn drop(&mut self) {
        let now = self.shared.now();
        if self.end.is_none() {
            self.shared.fair.shorten_holds(self.source, self.limit_ms, now);
        }
        self.update(|state| {
            state.queue.end_hold(self.token, self.end.unwrap_or(HoldEnd::Refused), now);
            state.has_new_grant = self.end == Some(HoldEnd::Granted);
        });
    }
}
