//! Predicts a poller's next retry from its earlier sleeps.

/// What a retry may be late by, on top of half its sleep, before its poller is overdue.
const LATENESS_US: u64 = 50_000;
/// Sleeps are regular if this many of them differ by at most a quarter, or by the jitter of a timer.
const REGULAR_SLEEPS_MIN: u32 = 3;
const TIMER_JITTER_US: u64 = 5000;
/// The mean is that of about this many sleeps.
const MEAN_SLEEPS: u64 = 8;
/// A hold is long if it lasts at least this share of the mean sleep, and at least [`LONG_HOLD_MIN_US`].
const LONG_HOLD_PERCENT: u64 = 75;
const LONG_HOLD_MIN_US: u64 = 30_000;
/// The shortest sleeps of a burst are seen first, so a hold below this is not compared with fewer than [`MEAN_SLEEPS`].
const EARLY_LONG_HOLD_MIN_US: u64 = 50_000;
/// Pollers back off if their sleeps from the third on are this many times as long as their first.
const BACKOFF_FACTOR: u64 = 3;
const LATER_SLEEP_NUMBER_MIN: u32 = 3;

/// The sleeps of one poller.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rhythm {
    count: u32,
    shortest_us: u64,
    longest_us: u64,
    last_us: u64,
}

/// The recent sleeps of all pollers of a key. They usually run the same library, so these stand in for a poller's own.
#[derive(Debug, Clone, Copy, Default)]
pub struct UsualSleep {
    longest_us: u64,
    all_sleeps: RunningMean,
    first_sleeps: RunningMean,
    later_sleeps: RunningMean,
}

#[derive(Debug, Clone, Copy, Default)]
struct RunningMean {
    us: u64,
    count: u64,
}

impl RunningMean {
    fn record(&mut self, us: u64) {
        self.count = (self.count + 1).min(MEAN_SLEEPS);
        self.us = ((self.count - 1) * self.us + us) / self.count;
    }
}

/// When a retry comes, counted from the previous refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prediction {
    pub latest_us: u64,
    pub overdue_us: u64,
}

impl Rhythm {
    pub fn sleep_count(&self) -> u32 {
        self.count
    }

    pub fn longest_ms(&self) -> u64 {
        self.longest_us / 1000
    }

    pub fn record(&mut self, sleep_us: u64) {
        self.shortest_us = if self.count == 0 { sleep_us } else { self.shortest_us.min(sleep_us) };
        self.longest_us = self.longest_us.max(sleep_us);
        self.last_us = sleep_us;
        self.count = self.count.saturating_add(1);
    }

    fn is_steady(&self) -> bool {
        self.longest_us - self.shortest_us <= self.longest_us / 4 + TIMER_JITTER_US
    }

    pub fn regular_sleep_us(&self) -> Option<u64> {
        (self.is_steady() && self.count >= REGULAR_SLEEPS_MIN).then_some(self.longest_us)
    }

    /// `None` if nobody was seen to sleep on the key.
    pub fn predict(&self, usual: UsualSleep) -> Option<Prediction> {
        let latest_us = self.regular_sleep_us().unwrap_or(self.longest_us.max(usual.longest_us));
        let may_back_off = !self.is_steady() && self.last_us == self.longest_us;
        let overdue_us = (latest_us * 3 / 2).max(if may_back_off { 2 * self.last_us } else { 0 }) + LATENESS_US;
        (self.count > 0 || latest_us > 0).then_some(Prediction { latest_us, overdue_us })
    }
}

impl UsualSleep {
    /// `number` counts the sleeps of its poller from 1.
    pub fn record(&mut self, sleep_us: u64, number: u32) {
        self.all_sleeps.record(sleep_us);
        match number {
            1 => self.first_sleeps.record(sleep_us),
            LATER_SLEEP_NUMBER_MIN.. => self.later_sleeps.record(sleep_us),
            _ => {}
        }
        self.longest_us = sleep_us.max(self.longest_us - self.longest_us / 64);
    }

    pub fn mean_us(&self) -> u64 {
        self.all_sleeps.us
    }

    /// Takes the mean from another node, which sends it after each retry of its first poller.
    pub fn adopt_mean(&mut self, mean_us: u64) {
        self.all_sleeps.record(mean_us);
        self.all_sleeps.us = mean_us;
    }

    pub fn is_long_hold(&self, hold_us: u64) -> bool {
        let RunningMean { us: mean_us, count } = self.all_sleeps;
        let hold_min_us = if count < MEAN_SLEEPS { EARLY_LONG_HOLD_MIN_US } else { LONG_HOLD_MIN_US };
        count > 0 && hold_us >= hold_min_us && 100 * hold_us >= LONG_HOLD_PERCENT * mean_us
    }

    /// Whether the pollers sleep longer the longer they have waited, and have come to sleep for longer than `hold_us`. Without that, a
    /// random first sleep that is short by chance would cost the order of long holds.
    pub fn backs_off_beyond(&self, hold_us: u64) -> bool {
        self.longest_us > hold_us
            && self.first_sleeps.count > 0
            && self.later_sleeps.us > BACKOFF_FACTOR * self.first_sleeps.us
    }
}
