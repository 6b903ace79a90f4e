//! Backoff that keeps a wait queue from flooding the upstream when its jobs fail or change nothing.

use crate::domain::Moment;
use crate::locks::line::LineRules;
use crate::testing::injected_bug;

/// How many consecutive checks may make no progress before the backoff starts.
const FRUITLESS_LOOKS_MAX: u32 = 3;

/// Backoff state for a series of consecutive bad outcomes.
#[derive(Debug, Default, Clone, Copy)]
enum BadStreak {
    #[default]
    None,
    /// The next job may be sent, or has been.
    Running { length: u32 },
    /// The next job has to wait.
    Paused { length: u32, until: Moment },
}

impl BadStreak {
    /// Records a bad outcome. The first `tolerated` ones cause no pause.
    fn extend(&mut self, tolerated: u32, rules: &LineRules, jitter: u64, now: Moment) {
        let length = match *self {
            BadStreak::None => 1,
            BadStreak::Running { length } | BadStreak::Paused { length, .. } => length.saturating_add(1),
        };
        *self = match length.saturating_sub(tolerated) {
            0 => BadStreak::Running { length },
            excess => BadStreak::Paused { length, until: now.plus_ms(pause_ms(rules, excess, jitter)) },
        };
    }

    fn resume(&mut self) {
        if let BadStreak::Paused { length, .. } = *self {
            *self = BadStreak::Running { length };
        }
    }

    fn not_before(self) -> Moment {
        if let BadStreak::Paused { until, .. } = self { until } else { Moment::default() }
    }
}

/// Whether the key needs a check, and the earliest time at which a job may be sent.
#[derive(Debug, Default)]
pub struct LookPacing {
    wants_look: bool,
    /// Delays every job.
    failures: BadStreak,
    /// Delays only checks that are caused by unverified state. That state can persist, for example if another process uses this node's
    /// name.
    fruitless: BadStreak,
}

impl LookPacing {
    /// Requests a check because the key may be free.
    pub fn request_look(&mut self) {
        self.wants_look = true;
    }

    pub fn wants_look(&self) -> bool {
        self.wants_look
    }

    pub fn job_sent(&mut self) {
        self.wants_look = false;
        self.failures.resume();
        self.fruitless.resume();
    }

    pub fn job_succeeded(&mut self) {
        self.failures = BadStreak::None;
    }

    pub fn job_failed(&mut self, rules: &LineRules, jitter: u64, now: Moment) {
        self.failures.extend(0, rules, jitter, now);
        self.wants_look = true;
    }

    pub fn look_was_fruitless(&mut self, rules: &LineRules, now: Moment) {
        let tolerated = if injected_bug("no-check-backoff") { u32::MAX } else { FRUITLESS_LOOKS_MAX };
        self.fruitless.extend(tolerated, rules, now.0, now);
    }

    /// Resets the no-progress backoff, because a change gives a new reason to check the key.
    pub fn progressed(&mut self) {
        self.fruitless = BadStreak::None;
    }

    pub fn is_failing(&self) -> bool {
        !matches!(self.failures, BadStreak::None)
    }

    pub fn earliest_job(&self) -> Moment {
        self.failures.not_before()
    }

    pub fn earliest_recheck(&self) -> Moment {
        self.fruitless.not_before()
    }
}

/// Exponential backoff in ms, plus up to a quarter derived from `jitter`, so that many waiters do not retry together.
pub fn pause_ms(rules: &LineRules, attempts: u32, jitter: u64) -> u64 {
    let pause =
        rules.retry_base_ms.saturating_mul(1 << attempts.saturating_sub(1).min(20)).min(rules.retry_max_ms).max(1);
    pause + jitter.wrapping_mul(0x9E37_79B9_7F4A_7C15) % (pause / 4 + 1)
}
