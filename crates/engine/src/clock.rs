//! The node's time source.

use std::time::Duration;

use lockgate_core::domain::{MonotonicTime, WallClock};
use lockgate_core::locks::GrantStep;
use lockgate_store::ScriptContext;
use tokio::time::Instant;

/// Monotonic time since the node started, and its conversion to Unix time.
#[derive(Debug, Clone)]
pub struct Clock {
    started_at: Instant,
    started_at_unix_us: u64,
    wall: WallClock,
}

impl Clock {
    pub fn start(wall: WallClock) -> Self {
        Clock { started_at_unix_us: wall.unix_us(), started_at: Instant::now(), wall }
    }

    pub fn now(&self) -> MonotonicTime {
        MonotonicTime(u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    pub fn unix_us(&self) -> u64 {
        self.wall.unix_us()
    }

    pub fn unix_ms(&self) -> u64 {
        self.wall.unix_us() / 1000
    }

    /// Converts `at` to Unix time. The result never goes backwards, even if the system clock does.
    pub fn unix_us_at(&self, at: MonotonicTime) -> u64 {
        self.started_at_unix_us.saturating_add(at.0)
    }

    pub fn unix_ms_at(&self, at: MonotonicTime) -> u64 {
        self.unix_us_at(at) / 1000
    }

    /// The current Unix time in ms, unaffected by changes of the system clock.
    pub fn steady_unix_ms(&self) -> u64 {
        self.unix_ms_at(self.now())
    }

    /// Converts the monotonic times of `grant_step` to the Unix times that the lock scripts expect.
    pub fn script_context(&self, grant_step: &GrantStep) -> ScriptContext {
        ScriptContext {
            sent_us: self.unix_us_at(grant_step.sent_at),
            known_until_us: self.unix_us_at(grant_step.attempts_known_until),
            stale_call: grant_step.stale_call,
            active_fence: None,
        }
    }

    pub async fn sleep_until(&self, at: MonotonicTime) {
        tokio::time::sleep_until(self.started_at + Duration::from_micros(at.0)).await;
    }

    /// Sleeps for `ms`, but not beyond `deadline`.
    pub async fn sleep_ms(&self, ms: u64, deadline: Option<MonotonicTime>) {
        let at = self.now().plus_ms(ms);
        self.sleep_until(deadline.map_or(at, |deadline| deadline.min(at))).await;
    }
}
