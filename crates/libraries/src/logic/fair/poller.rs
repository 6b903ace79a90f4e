//! One poller: who it is, how it waits, and when its next retry is due.

use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::fair::ScriptDigest;
use lockgate_core::hash::stable_hash;
use lockgate_node::sessions::SessionState;

use super::refusals::{FirstAttempt, RETRY_WINDOW_MS};
use super::rhythm::{Rhythm, UsualSleep};
use super::wake_channel::process_hash;

/// A poller with a known rhythm has given up if it is overdue by this much.
const GIVEN_UP_AFTER_MS: u64 = 1000;
/// A poller keeps its position for this long if Lockgate cannot tell whether it still waits.
const POSITION_KEPT_MS: u64 = 60_000;
/// A poller whose connection has closed is shown for this long after it was due, because its retry may come on another.
const RECONNECT_MS: u64 = 2000;
/// One sleep can be the time that a client took to subscribe to a channel. This many show that it retries on a timer.
const TIMED_SLEEPS_MIN: u32 = 2;
/// A client that has ignored this many wake-up messages is a try-lock in a loop. One can be missed in a stall.
const MISSED_WAKE_UPS_MAX: u8 = 2;

/// What is compared between the clients of a key, on any node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ContenderId {
    pub token_hash: u64,
    /// The same for the threads that share a subscription, and otherwise 0.
    pub process_hash: u64,
    /// Identifies the acquire script, or is 0 for `SET NX`.
    pub script: u64,
    /// It asks for a read lock, which it can share with other readers.
    pub is_reader: bool,
}

impl ContenderId {
    /// `script` is `None` for `SET NX`.
    pub fn new(token: &[u8], script: Option<&ScriptDigest>) -> ContenderId {
        ContenderId {
            token_hash: hash_token(token),
            process_hash: script.map_or(0, |_| process_hash(token)),
            script: script.map_or(0, |digest| stable_hash(&[digest])),
            is_reader: false,
        }
    }
}

/// Identifies a poller, also in node messages.
pub fn hash_token(token: &[u8]) -> u64 {
    stable_hash(&[token])
}

/// When a poller can take a free lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// At once, because `fair_hold` delays its retry.
    Delayed {
        until: MonotonicTime,
    },
    Sleeping {
        latest_at: MonotonicTime,
        overdue_at: MonotonicTime,
    },
    /// As soon as a message wakes it.
    OnMessage,
}

/// A poller for which a free lock may be kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AwaitedPoller {
    pub id: ContenderId,
    /// Its first attempt, in Unix µs by the upstream's clock, and by this node's.
    pub arrival_us: u64,
    pub arrived_at: MonotonicTime,
    pub due: Due,
}

/// How the library of a key waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WaitStyle {
    #[default]
    Timer,
    /// It waits for a message that Lockgate can send, and somebody has subscribed to that.
    Message,
    /// Like `Message`, but its waiters may miss messages. They are woken, and are never refused a free lock.
    UnreliableMessage,
    /// Its waiters would have subscribed, so its pollers are try-locks, or are ordered by the library itself.
    Unordered,
}

impl WaitStyle {
    /// Whether Lockgate sends the library's message when the lock stays free.
    pub fn is_woken(self) -> bool {
        matches!(self, WaitStyle::Message | WaitStyle::UnreliableMessage)
    }
}

#[derive(Debug)]
pub struct Poller<C> {
    pub token: Arc<[u8]>,
    pub first_attempt: FirstAttempt,
    /// What the caller keeps about its client.
    pub client: C,
    pub(super) id: ContenderId,
    pub(super) refused_at: MonotonicTime,
    pub(super) rhythm: Rhythm,
    pub(super) delayed_until: Option<MonotonicTime>,
    /// When it was sent a wake-up message that it has not answered.
    pub(super) woken_at: Option<MonotonicTime>,
    pub(super) missed_wake_ups: u8,
    /// The lock is not kept for this poller: it sleeps in a blocking command, a free lock has refused it, it has missed a wake-up, or it
    /// has not retried since a flush.
    pub(super) is_skipped: bool,
    /// It has most likely given up, so it is not shown. It keeps its position in case it has not.
    pub(super) is_silent: bool,
}

impl<C> Poller<C> {
    pub(super) fn new(token: Arc<[u8]>, id: ContenderId, first_attempt: FirstAttempt, client: C) -> Poller<C> {
        Poller {
            token,
            first_attempt,
            client,
            id,
            refused_at: first_attempt.at,
            rhythm: Rhythm::default(),
            delayed_until: None,
            woken_at: None,
            missed_wake_ups: 0,
            is_skipped: false,
            is_silent: false,
        }
    }

    pub fn is_delayed(&self) -> bool {
        self.delayed_until.is_some()
    }

    pub(super) fn awaited(&self, style: WaitStyle, usual: UsualSleep) -> Option<AwaitedPoller> {
        let due = match (self.delayed_until, style) {
            (Some(until), _) => Due::Delayed { until },
            _ if self.is_skipped || self.missed_wake_ups >= MISSED_WAKE_UPS_MAX => return None,
            (None, WaitStyle::Unordered | WaitStyle::UnreliableMessage) => return None,
            (None, WaitStyle::Message) => Due::OnMessage,
            (None, WaitStyle::Timer) => {
                let prediction = self.rhythm.predict(usual)?;
                let after = |sleep_us| MonotonicTime(self.refused_at.0 + sleep_us);
                Due::Sleeping { latest_at: after(prediction.latest_us), overdue_at: after(prediction.overdue_us) }
            }
        };
        let FirstAttempt { arrival_us, at: arrived_at, .. } = self.first_attempt;
        Some(AwaitedPoller { id: self.id, arrival_us, arrived_at, due })
    }

    /// `session` returns the state of the connection of its last retry.
    pub(super) fn mark_silent(&mut self, style: WaitStyle, now: MonotonicTime, session: impl Fn(&C) -> SessionState) {
        let is_silent_for = |ms| self.refused_at.plus_ms(ms) <= now;
        let is_gone = || match session(&self.client) {
            SessionState::Closed => is_silent_for((self.rhythm.longest_ms() + RECONNECT_MS).min(RETRY_WINDOW_MS)),
            SessionState::Blocked => false,
            // Other waiters sleep until a message arrives, on another connection.
            SessionState::Open => style == WaitStyle::Timer && is_silent_for(RETRY_WINDOW_MS),
        };
        // Its watcher finds out whether a waiter that a message wakes is still there.
        self.is_silent =
            !style.is_woken() && !self.is_delayed() && is_silent_for(RECONNECT_MS) && (self.is_silent || is_gone());
    }

    pub(super) fn has_given_up(&self, style: WaitStyle, usual: UsualSleep, now: MonotonicTime) -> bool {
        let patience_ms = match (style, self.rhythm.predict(usual)) {
            _ if self.delayed_until.is_some() => return false,
            (WaitStyle::Message, _) if !self.is_skipped => return false,
            (WaitStyle::Timer, Some(prediction)) if self.rhythm.sleep_count() >= TIMED_SLEEPS_MIN => {
                prediction.overdue_us / 1000 + GIVEN_UP_AFTER_MS
            }
            _ => POSITION_KEPT_MS,
        };
        now >= self.refused_at.plus_ms(patience_ms)
    }
}
