//! When a request ran on the upstream, and in which order two requests did.

use std::num::NonZeroU64;

use crate::domain::MonotonicTime;
use crate::hash::stable_hash;

/// Two clocks are assumed to drift apart by at most this fraction of the elapsed time, which is the kernel's limit for NTP.
pub(super) const CLOCK_DRIFT_DIVISOR: u64 = 2000;
/// A server may report a time that it has cached this long ago.
const CACHED_TIME_AGE_MAX_US: u64 = 1000;

/// When a request was sent and answered. The upstream ran it in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RoundTrip {
    pub sent_at: MonotonicTime,
    pub replied_at: MonotonicTime,
    /// `None` if the master was not asked for its time, or refused.
    pub ran_at: Option<MasterTime>,
}

impl RoundTrip {
    #[inline]
    pub fn new(sent_at: MonotonicTime, replied_at: MonotonicTime) -> RoundTrip {
        RoundTrip { sent_at, replied_at, ran_at: None }
    }

    /// Whether the request `later` certainly ran after this one. Replies on different links arrive in any order.
    #[inline]
    pub(super) fn precedes(self, later: RoundTrip) -> bool {
        self.replied_at < later.sent_at
            || MasterTime::are_in_order(self.ran_at, later.ran_at, later.replied_at.micros_since(self.sent_at))
    }
}

/// A reading of one master's clock. It is offset by a hash of the epoch, so that readings of different masters are far apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MasterTime(NonZeroU64);

impl MasterTime {
    /// `None` for an epoch without a name, which cannot be told from others.
    pub fn new(epoch_name: &str, unix_us: u64) -> Option<MasterTime> {
        MasterTime::decode(stable_hash(&[epoch_name.as_bytes()]).wrapping_add(unix_us))
            .filter(|_| !epoch_name.is_empty())
    }

    pub(super) fn encode(time: Option<MasterTime>) -> u64 {
        time.map_or(0, |time| time.0.get())
    }

    pub(super) fn decode(encoded: u64) -> Option<MasterTime> {
        NonZeroU64::new(encoded).map(MasterTime)
    }

    /// Whether `second` was read after `first`. By the nodes' own clocks it was at most `gap_max_us` later, so a larger difference means
    /// another master or a clock that was set.
    #[inline]
    pub(super) fn are_in_order(first: Option<MasterTime>, second: Option<MasterTime>, gap_max_us: u64) -> bool {
        let Some((first, second)) = first.zip(second) else { return false };
        let limit_us = gap_max_us.saturating_add(gap_max_us / CLOCK_DRIFT_DIVISOR + CACHED_TIME_AGE_MAX_US);
        gap_max_us > 0 && (1..=limit_us).contains(&second.0.get().wrapping_sub(first.0.get()))
    }
}
