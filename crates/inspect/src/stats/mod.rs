//! This node's statistics on calls, grants, holds and hand-overs.

mod counters;
mod profile;
mod shadow;
mod slow_log;

pub use counters::{DurationHistogram, DurationMetric, GrantCounts, GrantCountsByName, LatencySummary};

pub use profile::Profile;
pub use shadow::{ShadowCounts, ShadowModeEstimator, ShadowedSetNx};

use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::domain::{FastMap, LockKey, MonotonicTime};
use lockgate_core::locks::GrantRecipient;
use lockgate_locks::events::{Event, GrantKind, Granted, TrackedCall};
use lockgate_node::clock::Clock;
use lockgate_telemetry::events::LockCallOutcome;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use parking_lot::Mutex;

use counters::ShardedCounters;
pub use slow_log::SlowLog;
use slow_log::SlowLogKind;

/// Limit on the hand-overs that are timed at once. Further hand-overs are not measured.
const TIMED_HAND_OVERS_MAX: usize = 1024;
/// A hand-over that has not been confirmed after this long is assumed to have failed.
const HAND_OVER_AGE_MAX_US: u64 = 10_000_000;

/// When each unconfirmed hand-over began. A hand-over is unconfirmed while the lock is only reserved for the next waiter.
#[derive(Debug, Default)]
struct HandOverStartTimes(FastMap<LockKey, MonotonicTime>);

impl HandOverStartTimes {
    fn insert(&mut self, key: &LockKey, since: MonotonicTime, now: MonotonicTime) {
        if self.0.len() >= TIMED_HAND_OVERS_MAX {
            // Drop old entries: a reservation that was declined or has expired is never confirmed.
            self.0.retain(|_, since| now.micros_since(*since) < HAND_OVER_AGE_MAX_US);
        }
        if self.0.len() < TIMED_HAND_OVERS_MAX {
            self.0.insert(key.clone(), since);
        }
    }

    /// Removes the entry of a confirmed hand-over, and returns its start time unless the entry is too old.
    fn take(&mut self, key: &LockKey, now: MonotonicTime) -> Option<MonotonicTime> {
        self.0.remove(key).filter(|known| now.micros_since(*known) < HAND_OVER_AGE_MAX_US)
    }
}

pub struct LockStats {
    pub counters: ShardedCounters,
    /// Calls refused for lack of permissions.
    pub denied_count: AtomicU64,
    /// Deadlocks whose victim was on this node.
    pub deadlock_count: AtomicU64,
    /// New shared holds.
    pub shared_grant_count: AtomicU64,
    /// New counted holds.
    pub counted_grant_count: AtomicU64,
    /// Counts the `SET NX` calls that could not be queued, and limits their log lines.
    pub set_nx_fallbacks: LogRateLimiter,
    pub slow_log: SlowLog,
    hand_over_start_times: Mutex<HandOverStartTimes>,
    clock: Clock,
}

impl LockStats {
    pub fn new(clock: Clock) -> Self {
        LockStats {
            counters: ShardedCounters::default(),
            denied_count: AtomicU64::new(0),
            deadlock_count: AtomicU64::new(0),
            shared_grant_count: AtomicU64::new(0),
            counted_grant_count: AtomicU64::new(0),
            set_nx_fallbacks: LogRateLimiter::new(),
            slow_log: SlowLog::default(),
            hand_over_start_times: Mutex::default(),
            clock,
        }
    }

    #[inline]
    pub fn on_event(&self, event: &Event<'_>, at: MonotonicTime) {
        let increment = |count: &AtomicU64| _ = count.fetch_add(1, Ordering::Relaxed);
        match *event {
            Event::CallArrived(call) if !call.is_counted_after_reply => {
                self.counters.lock_thread_shard().record_request(call.rule_pattern.as_deref());
            }
            Event::CallEnded { call, outcome, is_answered, first_attempt_at } => {
                self.count_outcome(call, outcome, is_answered, at.micros_since(first_attempt_at));
                if let Some(key) = call.keys.first().filter(|_| call.may_wait()) {
                    self.log_slow(SlowLogKind::Wait, at.micros_since(first_attempt_at), (key, call.owner), at);
                }
            }
            Event::Refused { .. } => self.counters.lock_thread_shard().record_wait_event(event),
            Event::WaitEnded(wait) => {
                self.counters.lock_thread_shard().record_wait_event(event);
                if !wait.is_blocking {
                    self.log_slow(SlowLogKind::Wait, wait.waited_us, (&wait.keys[0], wait.owner), at);
                }
            }
            Event::PermissionLacked => increment(&self.denied_count),
            Event::SetNxFellBack { key } => self.count_fallback(key),
            Event::Deadlock { .. } => increment(&self.deadlock_count),
            Event::HandedOver { recipient: GrantRecipient::LocalWaiter { .. }, since, .. }
            | Event::GroupJoined { since } => {
                self.count_hand_over(since, at);
            }
            // A reservation for a waiter on another node is measured there.
            Event::HandedOver { key, recipient: GrantRecipient::Claimed { call: Some(_), .. }, since } => {
                self.hand_over_start_times.lock().insert(key, since, at);
            }
            Event::ReservationConfirmed { key, since } => {
                let reserved_at = self.hand_over_start_times.lock().take(key, at);
                self.count_hand_over(reserved_at.unwrap_or(since), at);
            }
            Event::HoldGranted {
                granted: Granted { kind: GrantKind::Acquire { mode, is_new: true, .. }, .. }, ..
            } if !mode.is_exclusive() => {
                increment(if mode.limit().is_some() { &self.counted_grant_count } else { &self.shared_grant_count });
            }
            Event::HoldEnded { key, owner, held_us: Some(us), .. } => {
                self.counters.lock_thread_shard().record_duration(DurationMetric::Hold, us);
                self.log_slow(SlowLogKind::Hold, us, (key, owner), at);
            }
            Event::HoldEndedUnreleased { held_us, is_expired, .. } => {
                let mut counters = self.counters.lock_thread_shard();
                counters.record_duration(DurationMetric::Hold, held_us);
                counters.expired_leases += u64::from(is_expired);
            }
            _ => {}
        }
    }

    #[inline]
    fn count_outcome(&self, call: &TrackedCall<'_>, outcome: LockCallOutcome, is_answered: bool, elapsed_us: u64) {
        let user = is_answered.then_some(&*call.client.user);
        let rule = call.rule_pattern.as_deref();
        let mut counters = self.counters.lock_thread_shard();
        match call.is_counted_after_reply {
            true => counters.record_ended_request(rule, user, outcome, elapsed_us),
            false => counters.record_outcome(rule, user, outcome, elapsed_us),
        }
    }

    #[inline]
    fn log_slow(&self, kind: SlowLogKind, us: u64, (key, owner): (&LockKey, &[u8]), at: MonotonicTime) {
        self.slow_log.record(kind, us / 1000, &key.lock(), owner, self.clock.unix_ms_at(at));
    }

    fn count_hand_over(&self, since: MonotonicTime, at: MonotonicTime) {
        self.counters.lock_thread_shard().record_duration(DurationMetric::HandOver, at.micros_since(since));
    }

    #[cold]
    fn count_fallback(&self, key: &LockKey) {
        if let Some(calls) = self.set_nx_fallbacks.record_occurrence() {
            tracing::warn!(
                %key, db = key.db, calls,
                "could not queue SET NX; forwarding it as a plain command, without waiting or ordering; set fallback \
                 = false to reject such calls instead"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> LockKey {
        LockKey::new(0, number.to_string().as_bytes())
    }

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::default().plus_ms(ms)
    }

    #[test]
    fn claims_that_are_never_confirmed_make_room_for_others_when_they_are_old() {
        let mut pending_claims = HandOverStartTimes::default();
        (0..TIMED_HAND_OVERS_MAX)
            .for_each(|number| pending_claims.insert(&key(number), at(number as u64), at(number as u64)));
        assert_eq!(pending_claims.take(&key(0), at(9999)), Some(at(0)));
        assert_eq!(pending_claims.take(&key(0), at(9999)), None, "it is confirmed once");
        assert_eq!(pending_claims.take(&key(1), at(10_001)), None, "that was another claim");
        pending_claims.insert(&key(5000), at(9999), at(9999));
        pending_claims.insert(&key(5001), at(9999), at(9999));
        assert_eq!(pending_claims.0.len(), TIMED_HAND_OVERS_MAX);
        pending_claims.insert(&key(5002), at(9999), at(9999));
        assert_eq!(pending_claims.take(&key(5002), at(9999)), None, "there is no room: none is old");
        pending_claims.insert(&key(5003), at(10_500), at(10_500));
        assert_eq!(pending_claims.take(&key(5003), at(10_500)), Some(at(10_500)));
        assert_eq!(
            (pending_claims.take(&key(500), at(10_499)), pending_claims.0.contains_key(&key(501))),
            (None, true)
        );
    }
}
