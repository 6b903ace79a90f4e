//! A circuit breaker for one server: closed while the server responds, open after too many consecutive failures, and half-open while it
//! recovers. No I/O; the caller passes in events and the time.

use std::time::Duration;

use tokio::time::Instant;

/// Failures this close together count once, because one server crash closes many links.
const BREAKER_FAILURE_DEBOUNCE: Duration = Duration::from_millis(20);
/// Successes this close together count once, because many links reconnect when a server recovers.
const BREAKER_SUCCESS_DEBOUNCE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BreakerState {
    /// Requests are sent normally.
    #[default]
    Closed,
    /// No requests are sent. Periodic probes check whether the server has recovered.
    Open,
    /// The server has responded again. Requests are sent, and the first failure reopens the breaker.
    HalfOpen,
}

impl BreakerState {
    /// The name used in replies, events and logs.
    pub fn name(self) -> &'static str {
        match self {
            BreakerState::Closed => "closed",
            BreakerState::Open => "open",
            BreakerState::HalfOpen => "half_open",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BreakerThresholds {
    /// Consecutive failures that open the breaker.
    pub failures_to_open: u32,
    /// Consecutive successes that close the breaker.
    pub successes_to_close: u32,
}

impl Default for BreakerThresholds {
    fn default() -> Self {
        BreakerThresholds { failures_to_open: 5, successes_to_close: 3 }
    }
}

#[derive(Debug, Default)]
pub(crate) struct CircuitBreaker {
    thresholds: BreakerThresholds,
    state: BreakerState,
    /// Consecutive failures while closed, or consecutive successes while half-open.
    streak: u32,
    streak_extended_at: Option<Instant>,
    last_probe_at: Option<Instant>,
    /// Transitions from half-open to open since the breaker was last closed.
    reopen_count: u32,
}

impl CircuitBreaker {
    pub fn new(thresholds: BreakerThresholds) -> CircuitBreaker {
        CircuitBreaker { thresholds, ..CircuitBreaker::default() }
    }

    /// Records a failed connect, or a link that closed with pending replies. Returns the new state if it changed.
    pub fn record_failure(&mut self, now: Instant) -> Option<BreakerState> {
        match self.state {
            BreakerState::Open => None,
            BreakerState::Closed => {
                if self.streak > 0 && self.was_streak_extended_within(now, BREAKER_FAILURE_DEBOUNCE) {
                    return None;
                }
                self.extend_streak(now);
                (self.streak >= self.thresholds.failures_to_open.max(1)).then(|| self.set_state(BreakerState::Open))
            }
            BreakerState::HalfOpen => {
                self.reopen_count = self.reopen_count.saturating_add(1);
                Some(self.set_state(BreakerState::Open))
            }
        }
    }

    /// Records a response from the server. Returns the new state if it changed.
    pub fn record_success(&mut self, now: Instant) -> Option<BreakerState> {
        match self.state {
            BreakerState::Closed => {
                self.streak = 0;
                None
            }
            BreakerState::HalfOpen if self.was_streak_extended_within(now, BREAKER_SUCCESS_DEBOUNCE) => None,
            BreakerState::Open | BreakerState::HalfOpen => {
                let is_first = self.state == BreakerState::Open;
                if is_first {
                    self.set_state(BreakerState::HalfOpen);
                }
                self.extend_streak(now);
                if self.streak >= self.thresholds.successes_to_close.max(1) {
                    self.reopen_count = 0;
                    return Some(self.set_state(BreakerState::Closed));
                }
                is_first.then_some(BreakerState::HalfOpen)
            }
        }
    }

    /// Returns whether the caller may attempt a reconnect now. Only one caller per half `pause` may, so that workers do not all connect.
    pub fn try_start_probe(&mut self, now: Instant, pause: Duration) -> bool {
        let is_allowed = self.last_probe_at.is_none_or(|at| now.saturating_duration_since(at) >= pause / 2);
        if is_allowed {
            self.last_probe_at = Some(now);
        }
        is_allowed
    }

    /// The first reconnect backoff: `base`, doubled for each time that the breaker reopened from half-open.
    pub fn initial_backoff(&self, base: Duration, max_backoff: Duration) -> Duration {
        base.saturating_mul(1 << self.reopen_count.min(16)).min(max_backoff)
    }

    fn was_streak_extended_within(&self, now: Instant, within: Duration) -> bool {
        self.streak_extended_at.is_some_and(|at| now.saturating_duration_since(at) < within)
    }

    fn extend_streak(&mut self, now: Instant) {
        self.streak += 1;
        self.streak_extended_at = Some(now);
    }

    fn set_state(&mut self, state: BreakerState) -> BreakerState {
        (self.state, self.streak, self.streak_extended_at) = (state, 0, None);
        state
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Scenario(CircuitBreaker, Instant);

    impl Scenario {
        fn new(failures_to_open: u32, successes_to_close: u32) -> Scenario {
            Scenario(CircuitBreaker::new(BreakerThresholds { failures_to_open, successes_to_close }), Instant::now())
        }

        /// Feeds events one second apart and returns the state changes. `x` is a failure and `o` a success; `,` shortens the next gap to 1
        /// ms.
        fn run(&mut self, events: &str) -> Vec<&'static str> {
            let mut transitions = Vec::new();
            let mut step = Duration::from_secs(1);
            for event in events.chars() {
                if event == ',' {
                    step = Duration::from_millis(1);
                    continue;
                }
                self.1 += std::mem::replace(&mut step, Duration::from_secs(1));
                let changed = if event == 'x' { self.0.record_failure(self.1) } else { self.0.record_success(self.1) };
                transitions.extend(changed.map(BreakerState::name));
            }
            transitions
        }
    }

    #[test]
    fn opens_after_consecutive_failures_and_closes_after_consecutive_successes() {
        let mut scenario = Scenario::new(3, 2);
        assert_eq!(scenario.run("xxoxx"), Vec::<&str>::new(), "a success resets the count");
        assert_eq!(scenario.run("x"), ["open"]);
        assert_eq!(scenario.run("xxx"), Vec::<&str>::new());
        assert_eq!(scenario.run("o"), ["half_open"]);
        assert_eq!(scenario.run("x"), ["open"], "one failure is enough");
        assert_eq!(scenario.run("oo"), ["half_open", "closed"]);
        assert_eq!(Scenario::new(1, 1).run("xo"), ["open", "closed"]);
    }

    #[test]
    fn simultaneous_failures_or_successes_count_once() {
        let mut scenario = Scenario::new(2, 2);
        assert_eq!(scenario.run("x,x,x,x"), Vec::<&str>::new());
        assert_eq!(scenario.run("x"), ["open"]);
        assert_eq!(scenario.run("o,o,o,o"), ["half_open"]);
        assert_eq!(scenario.run("o"), ["closed"]);
    }

    #[test]
    fn only_one_caller_probes_and_backoff_grows_with_each_reopening() {
        let mut scenario = Scenario::new(1, 2);
        let base = Duration::from_millis(50);
        let max_backoff = Duration::from_secs(1);
        let now = scenario.1;
        assert!(
            scenario.0.try_start_probe(now, max_backoff)
                && !scenario.0.try_start_probe(now + max_backoff / 4, max_backoff)
        );
        assert!(scenario.0.try_start_probe(now + max_backoff / 2, max_backoff));
        let mut pauses = vec![];
        for _ in 0..7 {
            scenario.run("xo");
            pauses.push(scenario.0.initial_backoff(base, max_backoff).as_millis());
        }
        assert_eq!(pauses, [50, 100, 200, 400, 800, 1000, 1000]);
        scenario.run("o");
        assert_eq!(scenario.0.initial_backoff(base, max_backoff), base, "the backoff resets once the breaker closes");
    }
}
