//! What a wait queue knows about its upstream key, which determines when it must check the key again.

use std::sync::Arc;

use crate::domain::MonotonicTime;
use crate::testing::injected_bug;

/// The last known state of the key. Replies on different links can be reordered, so each script records a counter when it is sent, to
/// detect that its reply is out of date.
#[derive(Debug, Default)]
pub struct KeyView {
    /// Whether the watch link reports changes made by other nodes or clients. Otherwise the queue polls.
    pub is_watched: bool,
    /// The last value that the watch link read. Script replies may be older.
    pub last_observed: Option<Arc<[u8]>>,
    expires_at: Option<MonotonicTime>,
    /// When the key's holder was last read.
    pub checked_at: MonotonicTime,
    /// Incremented whenever the key may have become free.
    pub free_count: u64,
    /// Incremented whenever the holder or the lease changes.
    pub lease_version: u64,
}

impl KeyView {
    /// Records that the key has a new holder or claim.
    pub fn record_grant(&mut self, lease_ms: Option<u64>, now: MonotonicTime) {
        self.lease_version += 1;
        self.checked_at = now;
        self.set_expiry(lease_ms, now);
    }

    pub fn record_extension(&mut self, lease_ms: u64, now: MonotonicTime) {
        self.lease_version += 1;
        self.set_expiry(Some(lease_ms), now);
    }

    /// Records that the key is free, or may be.
    pub fn record_free(&mut self) {
        self.invalidate_refusals();
        self.lease_version += 1;
        self.expires_at = None;
    }

    /// Makes the queue check the key again if an attempt that is currently in flight is refused.
    pub fn invalidate_refusals(&mut self) {
        self.free_count += 1;
    }

    pub fn set_expiry(&mut self, remaining_ms: Option<u64>, now: MonotonicTime) {
        self.expires_at = remaining_ms.map(|remaining_ms| now.plus_ms(remaining_ms));
    }

    /// Records the remaining lease that a refused attempt reported.
    pub fn record_lease_from_attempt(&mut self, remaining_ms: Option<u64>, now: MonotonicTime) {
        self.set_earlier_expiry(self.expires_at.filter(|known| *known > now), remaining_ms, now);
        self.checked_at = now;
    }

    /// Records the remaining lease that a job sent at `lease_version` reported.
    pub fn record_lease_from_job(&mut self, remaining_ms: Option<u64>, lease_version: u64, now: MonotonicTime) {
        self.set_earlier_expiry(self.expires_at.filter(|_| self.lease_version != lease_version), remaining_ms, now);
    }

    /// If two reports are in unknown order, the earlier expiry is the safe one: at worst it costs one more check.
    fn set_earlier_expiry(&mut self, known: Option<MonotonicTime>, remaining_ms: Option<u64>, now: MonotonicTime) {
        self.expires_at = known.into_iter().chain(remaining_ms.map(|remaining_ms| now.plus_ms(remaining_ms))).min();
    }

    /// When the lease expires or the next poll is due, whichever is earlier.
    pub fn next_check_at(&self, poll_interval_ms: u64) -> Option<MonotonicTime> {
        // A lease includes its last millisecond.
        let expired_at = self.expires_at.map(|expires_at| expires_at.plus_ms(1));
        let is_polled = poll_interval_ms > 0 && (!self.is_watched || injected_bug("poll-watched-key"));
        expired_at.into_iter().chain(is_polled.then(|| self.checked_at.plus_ms(poll_interval_ms))).min()
    }
}
