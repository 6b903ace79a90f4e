//! Rate limiting for repetitive log lines: at most one line every ten seconds, with the number of occurrences.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The minimum time between two log lines of one limiter.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Counts the occurrences of one condition, and decides when to log it.
#[derive(Debug, Default)]
pub struct Seldom {
    count: AtomicU64,
    /// When the condition was last logged, and the count at that time.
    told: Mutex<Option<(Instant, u64)>>,
}

impl Seldom {
    pub const fn new() -> Seldom {
        Seldom { count: AtomicU64::new(0), told: Mutex::new(None) }
    }

    /// Counts one occurrence. If a log line is due, returns the number of occurrences since the previous line.
    pub fn happened(&self) -> Option<u64> {
        self.happened_at(Instant::now())
    }

    /// The total number of occurrences.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    fn happened_at(&self, now: Instant) -> Option<u64> {
        let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        let before = match *told {
            Some((at, _)) if now.saturating_duration_since(at) < TELL_EVERY => return None,
            Some((_, before)) => before,
            None => 0,
        };
        *told = Some((now, count));
        Some(count.saturating_sub(before))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_tells_how_many_there_were_and_not_of_each() {
        let (seldom, start) = (Seldom::new(), Instant::now());
        assert_eq!(seldom.happened_at(start), Some(1));
        for _ in 0..29 {
            assert_eq!(seldom.happened_at(start + Duration::from_secs(9)), None);
        }
        assert_eq!(seldom.happened_at(start + TELL_EVERY), Some(30));
        assert_eq!(seldom.count(), 31);
    }
}
