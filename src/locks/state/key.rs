//! What a wait queue knows about its upstream key, which determines when it must check the key again.

use std::sync::Arc;

use crate::domain::Moment;
use crate::testing::injected_bug;

/// How the queue learns of changes made by other nodes or clients.
#[derive(Debug)]
enum ChangeSource {
    /// The queue polls the key.
    Polling,
    /// The watch link reports changes.
    Notifications {
        /// The last value that the watch link read. Script replies may be older.
        last_value: Option<Arc<[u8]>>,
    },
}

/// The last known state of the key. Replies on different links can be reordered, so each script records a counter when it is sent, to
/// detect that its reply is out of date.
#[derive(Debug)]
pub struct KeyView {
    source: ChangeSource,
    expires: Option<Moment>,
    looked_at: Moment,
    frees: u64,
    lease_version: u64,
}

impl KeyView {
    pub fn new(now: Moment) -> Self {
        KeyView { source: ChangeSource::Polling, expires: None, looked_at: now, frees: 0, lease_version: 0 }
    }

    /// Records that the key has a new holder or claim.
    pub fn granted(&mut self, lease_ms: Option<u64>, now: Moment) {
        self.lease_version += 1;
        self.looked_at = now;
        self.expires_in(lease_ms, now);
    }

    pub fn extended(&mut self, lease_ms: u64, now: Moment) {
        self.lease_version += 1;
        self.expires_in(Some(lease_ms), now);
    }

    /// Records that the key is free, or may be.
    pub fn freed(&mut self) {
        self.outdate_refusals();
        self.lease_version += 1;
        self.expires = None;
    }

    /// Makes the queue check the key again if an attempt that is currently in flight is refused.
    pub fn outdate_refusals(&mut self) {
        self.frees += 1;
    }

    /// Replaces the known expiry.
    pub fn expires_in(&mut self, left_ms: Option<u64>, now: Moment) {
        self.expires = left_ms.map(|left_ms| now.plus_ms(left_ms));
    }

    /// Records the remaining lease that a refused attempt reported.
    pub fn seen_by_try(&mut self, left_ms: Option<u64>, now: Moment) {
        self.expires_at_earlier(self.expires.filter(|known| *known > now), left_ms, now);
        self.looked_at = now;
    }

    /// Records the remaining lease that a job sent at `lease_version` reported.
    pub fn seen_by_job(&mut self, left_ms: Option<u64>, lease_version: u64, now: Moment) {
        self.expires_at_earlier(self.expires.filter(|_| self.lease_version != lease_version), left_ms, now);
    }

    /// If two reports are in unknown order, the earlier expiry is the safe one: at worst it costs one more check.
    fn expires_at_earlier(&mut self, known: Option<Moment>, left_ms: Option<u64>, now: Moment) {
        self.expires = known.into_iter().chain(left_ms.map(|left_ms| now.plus_ms(left_ms))).min();
    }

    pub fn looked(&mut self, now: Moment) {
        self.looked_at = now;
    }

    /// Records the value that the watch link read. The link will report the next change.
    pub fn observed(&mut self, last_value: Option<Arc<[u8]>>) {
        self.source = ChangeSource::Notifications { last_value };
    }

    pub fn watch(&mut self) {
        if !self.is_watched() {
            self.observed(None);
        }
    }

    pub fn unwatch(&mut self) {
        self.source = ChangeSource::Polling;
    }

    pub fn is_watched(&self) -> bool {
        matches!(self.source, ChangeSource::Notifications { .. })
    }

    pub fn last_observed(&self) -> Option<&Arc<[u8]>> {
        if let ChangeSource::Notifications { last_value } = &self.source { last_value.as_ref() } else { None }
    }

    /// When the lease expires or the next poll is due, whichever is earlier.
    pub fn next_look_at(&self, look_every_ms: u64) -> Option<Moment> {
        // A lease includes its last millisecond.
        let expired_at = self.expires.map(|expires| expires.plus_ms(1));
        let is_polled = look_every_ms > 0 && (!self.is_watched() || injected_bug("poll-watched-key"));
        expired_at.into_iter().chain(is_polled.then(|| self.looked_at.plus_ms(look_every_ms))).min()
    }

    /// When the key's holder was last read.
    pub fn looked_at(&self) -> Moment {
        self.looked_at
    }

    /// A counter that is incremented whenever the key may have become free.
    pub fn frees(&self) -> u64 {
        self.frees
    }

    /// A counter that is incremented whenever the holder or the lease changes.
    pub fn lease_version(&self) -> u64 {
        self.lease_version
    }
}
