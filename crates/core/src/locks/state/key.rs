//! What a wait queue knows about its upstream key, which determines when it must check the key again.

use std::sync::Arc;

use crate::domain::MonotonicTime;
use crate::testing::injected_bug;

/// The last known state of the key. Replies on different links can be reordered, so each script records a counter when it is sent, to
/// detect that its reply is out of date.
#[derive(Debug, Default)]
pub struct KeyView {
    /// Whether the watch link reports changes made by other nodes or clients. Otherwise the queue polls.
    is_watched: bool,
    /// The last value that the watch link read. Script replies may be older.
    last_observed: Option<Arc<[u8]>>,
    expires_at: Option<MonotonicTime>,
    checked_at: MonotonicTime,
    free_count: u64,
    lease_version: u64,
}

impl KeyView {
    pub fn new(now: MonotonicTime) -> Self {
        KeyView { checked_at: now, ..KeyView::default() }
    }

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

    pub fn record_check(&mut self, now: MonotonicTime) {
        self.checked_at = now;
    }

    /// Records the value that the watch link read. The link will report the next change.
    pub fn record_observed_value(&mut self, last_value: Option<Arc<[u8]>>) {
        (self.is_watched, self.last_observed) = (true, last_value);
    }

    pub fn watch(&mut self) {
        self.is_watched = true;
    }

    pub fn unwatch(&mut self) {
        (self.is_watched, self.last_observed) = (false, None);
    }

    pub fn is_watched(&self) -> bool {
        self.is_watched
    }

    pub fn last_observed(&self) -> Option<&Arc<[u8]>> {
        self.last_observed.as_ref()
    }

    /// When the lease expires or the next poll is due, whichever is earlier.
    pub fn next_check_at(&self, poll_interval_ms: u64) -> Option<MonotonicTime> {
        // A lease includes its last millisecond.
        let expired_at = self.expires_at.map(|expires_at| expires_at.plus_ms(1));
        let is_polled = poll_interval_ms > 0 && (!self.is_watched() || injected_bug("poll-watched-key"));
        expired_at.into_iter().chain(is_polled.then(|| self.checked_at.plus_ms(poll_interval_ms))).min()
    }

    /// When the key's holder was last read.
    pub fn checked_at(&self) -> MonotonicTime {
        self.checked_at
    }

    /// A counter that is incremented whenever the key may have become free.
    pub fn free_count(&self) -> u64 {
        self.free_count
    }

    /// A counter that is incremented whenever the holder or the lease changes.
    pub fn lease_version(&self) -> u64 {
        self.lease_version
    }
}
