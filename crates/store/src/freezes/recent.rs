//! When each freeze was last found to be in force. A script that was sent during a freeze refuses a free lock even if its reply arrives after
//! the end, and its caller must still be told the reason.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Freeze;
use lockgate_core::domain::{LockKey, PriorityLevel};

/// More than can be in force at once. The least recently used is dropped.
const FREEZES_MAX: usize = 256;

pub struct RecentFreezes {
    /// In the order of their times.
    entries: Mutex<VecDeque<(Freeze, Instant)>>,
    created_at: Instant,
    /// The time of the last entry, since `created_at`. It spares the lock to refusals that have nothing to do with a freeze.
    latest_ns: AtomicU64,
}

impl RecentFreezes {
    pub fn new(now: Instant) -> RecentFreezes {
        RecentFreezes { entries: Mutex::default(), created_at: now, latest_ns: AtomicU64::new(0) }
    }

    pub fn record(&self, freeze: &Freeze, now: Instant) {
        let mut entries = self.entries.lock();
        let known = entries.iter().rposition(|(known, _)| known == freeze).and_then(|at| entries.remove(at));
        if entries.len() == FREEZES_MAX {
            entries.pop_front();
        }
        entries.push_back(known.map_or_else(|| (freeze.clone(), now), |(known, at)| (known, at.max(now))));
        self.latest_ns.fetch_max(self.to_ns(now), Ordering::Release);
    }

    /// A freeze that covers `key`, holds a call of `level` back, and was in force after `since`.
    #[inline]
    pub fn find(&self, key: &LockKey, level: &dyn Fn() -> PriorityLevel, since: Instant) -> Option<Freeze> {
        let latest_ns = self.latest_ns.load(Ordering::Acquire);
        if latest_ns == 0 || latest_ns <= self.to_ns(since) {
            return None;
        }
        let level = level();
        let entries = self.entries.lock();
        entries
            .iter()
            .rfind(|(freeze, at)| *at > since && freeze.covers(key) && freeze.holds_back(level))
            .map(|(freeze, _)| freeze.clone())
    }

    fn to_ns(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.created_at).as_nanos()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_freeze_counts_only_for_its_keys_and_for_calls_that_arrived_before_its_last_use() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let recent = RecentFreezes::new(start);
        let key = LockKey::new(0, b"ab");
        let freeze = |pattern: &str| Freeze {
            since_us: 0,
            until_us: 1,
            db: 0,
            pattern: pattern.into(),
            reason: Vec::new(),
            user: Vec::new(),
            allowed_level: None,
        };
        recent.record(&freeze("a*"), at(10));
        recent.record(&freeze("a*"), at(20));
        recent.record(&freeze("b*"), at(30));
        assert_eq!(recent.find(&key, &PriorityLevel::default, at(19)), Some(freeze("a*")));
        assert_eq!(recent.find(&key, &PriorityLevel::default, at(20)), None);
        (0..FREEZES_MAX).for_each(|number| recent.record(&freeze(&number.to_string()), at(40)));
        assert_eq!(recent.find(&key, &PriorityLevel::default, at(0)), None);
    }
}
