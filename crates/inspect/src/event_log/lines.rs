//! Log lines for lock events. Routine events are logged at `debug`, and long waits at `info`, rate-limited.

use lockgate_core::domain::{Fence, LockKey};
use lockgate_telemetry::events::{EventClient, LockCallOutcome, LockEventKind};
use lockgate_telemetry::rate_limit::LogRateLimiter;

/// Waits of at least this many µs are logged at `info`.
const LONG_WAIT_LOG_THRESHOLD_US: u64 = 10_000_000;

/// How long the wait has lasted whose end this event reports, or 0.
fn waited_us(kind: &LockEventKind<'_>) -> u64 {
    match kind {
        LockEventKind::Acquired { waited_us: Some(us), .. } => *us,
        LockEventKind::Ended { outcome, elapsed_us, may_wait: true, .. } if *outcome != LockCallOutcome::Granted => {
            *elapsed_us
        }
        _ => 0,
    }
}

/// Whether [`log_lock_event`] may write a line.
#[inline]
pub fn is_logged(kind: &LockEventKind<'_>) -> bool {
    waited_us(kind) >= LONG_WAIT_LOG_THRESHOLD_US || tracing::enabled!(tracing::Level::DEBUG)
}

/// Logs a lock event if its level is enabled. Forced, lost and denied locks are logged elsewhere, with more context.
pub fn log_lock_event(
    by: Option<&EventClient>,
    kind: &LockEventKind<'_>,
    key: &LockKey,
    owner: &[u8],
    fence: Option<Fence>,
) {
    let waited_us = waited_us(kind);
    static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
    if waited_us >= LONG_WAIT_LOG_THRESHOLD_US
        && let Some(times) = LOG_LIMITER.record_occurrence()
    {
        let owner = owner.escape_ascii();
        let waited_ms = waited_us / 1000;
        let is_granted = matches!(kind, LockEventKind::Acquired { .. });
        tracing::info!(%key, db = key.db, %owner, waited_ms, is_granted, times, "long wait for a lock; see LOCK.SLOWLOG");
    }
    if !tracing::enabled!(tracing::Level::DEBUG) {
        return;
    }
    let owner = owner.escape_ascii();
    let fence = fence.map(|fence| fence.0);
    let client = by.map(|by| by.session_id);
    let ms = |us: &Option<u64>| us.map(|us| us / 1000);
    match kind {
        LockEventKind::Acquired { waited_us, lease_ms, .. } => {
            let waited_ms = ms(waited_us);
            tracing::debug!(%key, db = key.db, %owner, fence, client, waited_ms, lease_ms, "a lock was granted");
        }
        LockEventKind::Released { held_us } => {
            tracing::debug!(%key, db = key.db, %owner, fence, client, held_ms = ms(held_us), "a lock was released");
        }
        LockEventKind::Expired => tracing::debug!(%key, db = key.db, %owner, fence, "a lock has expired"),
        LockEventKind::Transferred { to, held_us } => {
            let to = to.escape_ascii();
            tracing::debug!(%key, db = key.db, %owner, %to, fence, client, held_ms = ms(held_us), "a lock was transferred");
        }
        LockEventKind::Queued { level } => {
            tracing::debug!(%key, db = key.db, %owner, priority = level.name(), "a call is waiting for a lock");
        }
        LockEventKind::Ended { outcome, elapsed_us, may_wait: true, .. } if *outcome != LockCallOutcome::Granted => {
            let why = match outcome {
                LockCallOutcome::TimedOut => "timed out",
                LockCallOutcome::Superseded => "superseded",
                _ => "cancelled",
            };
            tracing::debug!(%key, db = key.db, %owner, waited_ms = elapsed_us / 1000, why, "a wait ended without the lock");
        }
        _ => {}
    }
}
