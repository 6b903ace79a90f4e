//! Estimates the upstream's time between two readings of its clock.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use lockgate_core::domain::WallClock;

/// A reading of the upstream's clock is taken to be at most this old. The estimate can be ahead of another server's clock by that much.
pub const CLOCK_READING_DELAY_MAX_US: u64 = 250_000;

pub(crate) struct UpstreamClock {
    local: WallClock,
    /// How far the upstream's clock is ahead of `local`, as last measured.
    offset_us: AtomicI64,
    has_reading: AtomicBool,
}

impl UpstreamClock {
    /// An estimate that advances with `local`. It is right after the machine was suspended, and wrong after that clock was set.
    pub fn new(local: WallClock) -> Self {
        UpstreamClock { local, offset_us: AtomicI64::new(0), has_reading: AtomicBool::new(false) }
    }

    /// An estimate that advances with the monotonic clock. It can fall behind, but does not jump ahead.
    pub fn monotonic(now_us: u64) -> Self {
        let start = tokio::time::Instant::now();
        UpstreamClock::new(WallClock::new(move || now_us + start.elapsed().as_micros() as u64))
    }

    /// A slow reading does not replace an estimate that it agrees with.
    pub fn observe(&self, time_us: u64, round_trip_us: u64) {
        let least_us = i64::try_from(i128::from(time_us) - i128::from(self.local.unix_us())).unwrap_or(0);
        let possible = least_us..=least_us.saturating_add_unsigned(round_trip_us.min(CLOCK_READING_DELAY_MAX_US));
        let is_first = !self.has_reading.swap(true, Ordering::Relaxed);
        if is_first || !possible.contains(&self.offset_us.load(Ordering::Relaxed)) {
            self.offset_us.store(least_us, Ordering::Relaxed);
        }
    }

    #[inline]
    pub fn now_us(&self) -> u64 {
        self.local.unix_us().saturating_add_signed(self.offset_us.load(Ordering::Relaxed))
    }
}
