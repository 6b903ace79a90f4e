//! Rate limiting for repetitive log lines: at most one line every ten seconds, with the number of occurrences.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The minimum time between two log lines of one limiter.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Counts the occurrences of one condition, and decides when to log it.
#[derive(Debug, Default)]
pub struct LogRateLimiter {
    occurrence_count: AtomicU64,
    /// When the condition was last logged, and the count at that time.
    last_logged: Mutex<Option<(Instant, u64)>>,
}

impl LogRateLimiter {
    pub const fn new() -> LogRateLimiter {
        LogRateLimiter { occurrence_count: AtomicU64::new(0), last_logged: Mutex::new(None) }
    }

    /// Counts one occurrence. If a log line is due, returns the number of occurrences since the previous line.
    pub fn record_occurrence(&self) -> Option<u64> {
        self.record_occurrence_at(Instant::now())
    }

    pub fn occurrence_count(&self) -> u64 {
        self.occurrence_count.load(Ordering::Relaxed)
    }

    fn record_occurrence_at(&self, now: Instant) -> Option<u64> {
        let count = self.occurrence_count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut last_logged = self.last_logged.lock();
        let before = match *last_logged {
            Some((at, _)) if now.saturating_duration_since(at) < MIN_LOG_INTERVAL => return None,
            Some((_, before)) => before,
            None => 0,
        };
        *last_logged = Some((now, count));
        Some(count.saturating_sub(before))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occurrences_are_aggregated_into_one_line_per_interval() {
        let limiter = LogRateLimiter::new();
        let start = Instant::now();
        assert_eq!(limiter.record_occurrence_at(start), Some(1));
        for _ in 0..29 {
            assert_eq!(limiter.record_occurrence_at(start + Duration::from_secs(9)), None);
        }
        assert_eq!(limiter.record_occurrence_at(start + MIN_LOG_INTERVAL), Some(30));
        assert_eq!(limiter.occurrence_count(), 31);
    }
}
