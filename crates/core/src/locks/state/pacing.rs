//! Backoff that keeps a wait queue from flooding the upstream when its jobs fail or change nothing.

use crate::domain::MonotonicTime;
use crate::locks::settings::QueueSettings;
use crate::testing::injected_bug;

/// How many consecutive checks may make no progress before the backoff starts.
const MAX_CHECKS_WITHOUT_PROGRESS: u32 = 3;

/// Backoff state for a series of consecutive bad outcomes.
#[derive(Debug, Default)]
pub struct Backoff {
    length: u32,
    /// The next job has to wait until then. The default means no pause.
    pub not_before: MonotonicTime,
}

impl Backoff {
    /// Records a bad outcome. The first `tolerated` ones cause no pause.
    fn record_bad_outcome(&mut self, tolerated: u32, settings: &QueueSettings, jitter: u64, now: MonotonicTime) {
        self.length = self.length.saturating_add(1);
        self.not_before = match self.length.saturating_sub(tolerated) {
            0 => MonotonicTime::default(),
            excess => now.plus_ms(backoff_ms(settings, excess, jitter)),
        };
    }
}

/// Whether the key needs a check, and the earliest time at which a job may be sent.
#[derive(Debug, Default)]
pub struct CheckPacing {
    pub needs_check: bool,
    /// Delays every job.
    pub failure_backoff: Backoff,
    /// Delays only checks that are caused by unverified state. That state can persist, for example if another process uses this node's
    /// name.
    pub no_progress_backoff: Backoff,
}

impl CheckPacing {
    /// Requests a check because the key may be free.
    pub fn request_check(&mut self) {
        self.needs_check = true;
    }

    pub fn on_job_sent(&mut self) {
        self.needs_check = false;
        self.failure_backoff.not_before = MonotonicTime::default();
        self.no_progress_backoff.not_before = MonotonicTime::default();
    }

    pub fn on_job_succeeded(&mut self) {
        self.failure_backoff = Backoff::default();
    }

    pub fn on_job_failed(&mut self, settings: &QueueSettings, jitter: u64, now: MonotonicTime) {
        self.failure_backoff.record_bad_outcome(0, settings, jitter, now);
        self.needs_check = true;
    }

    pub fn on_check_without_progress(&mut self, settings: &QueueSettings, now: MonotonicTime) {
        let tolerated = if injected_bug("no-check-backoff") { u32::MAX } else { MAX_CHECKS_WITHOUT_PROGRESS };
        self.no_progress_backoff.record_bad_outcome(tolerated, settings, now.0, now);
    }

    /// Resets the no-progress backoff, because a change gives a new reason to check the key.
    pub fn record_progress(&mut self) {
        self.no_progress_backoff = Backoff::default();
    }

    pub fn is_failing(&self) -> bool {
        self.failure_backoff.length > 0
    }
}

/// Exponential backoff in ms, plus up to a quarter derived from `jitter`, so that many waiters do not retry together.
pub fn backoff_ms(settings: &QueueSettings, attempts: u32, jitter: u64) -> u64 {
    let factor = 1 << attempts.saturating_sub(1).min(20);
    let pause = settings.retry_base_ms.saturating_mul(factor).min(settings.retry_max_ms).max(1);
    pause + jitter.wrapping_mul(0x9E37_79B9_7F4A_7C15) % (pause / 4 + 1)
}
