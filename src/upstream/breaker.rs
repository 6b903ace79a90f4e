//! A circuit breaker for one server: closed while the server responds, open after too many consecutive failures, and half-open while it
//! recovers. No I/O; the caller passes in events and the time.

use std::time::Duration;

use tokio::time::Instant;

/// Failures this close together count once, because one server crash closes many links.
const SAME_FAILURE: Duration = Duration::from_millis(20);
/// Successes this close together count once, because many links reconnect when a server recovers.
const SAME_SIGN: Duration = Duration::from_millis(100);

/// The state of a circuit breaker.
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

/// The counts at which a breaker changes state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Thresholds {
    /// Consecutive failures that open the breaker.
    pub failures: u32,
    /// Consecutive successes that close the breaker.
    pub signs: u32,
}

impl Default for Thresholds {
    fn default() -> Self {
        Thresholds { failures: 5, signs: 3 }
    }
}

/// The circuit breaker of one server.
#[derive(Debug, Default)]
pub struct Breaker {
    thresholds: Thresholds,
    state: BreakerState,
    /// Consecutive failures while closed, or consecutive successes while half-open.
    count: u32,
    counted_at: Option<Instant>,
    tried_at: Option<Instant>,
    /// Transitions from half-open to open since the breaker was last closed.
    relapses: u32,
}

impl Breaker {
    /// Creates a closed breaker.
    pub fn new(thresholds: Thresholds) -> Breaker {
        Breaker { thresholds, ..Breaker::default() }
    }

    pub fn state(&self) -> BreakerState {
        self.state
    }

    /// Records a failed connect, or a link that closed with pending replies. Returns the new state if it changed.
    pub fn fails(&mut self, now: Instant) -> Option<BreakerState> {
        match self.state {
            BreakerState::Open => None,
            BreakerState::Closed => {
                if self.count > 0 && self.is_same(now, SAME_FAILURE) {
                    return None;
                }
                self.counts(now);
                (self.count >= self.thresholds.failures.max(1)).then(|| self.becomes(BreakerState::Open))
            }
            BreakerState::HalfOpen => {
                self.relapses = self.relapses.saturating_add(1);
                Some(self.becomes(BreakerState::Open))
            }
        }
    }

    /// Records a response from the server. Returns the new state if it changed.
    pub fn answers(&mut self, now: Instant) -> Option<BreakerState> {
        match self.state {
            BreakerState::Closed => {
                self.count = 0;
                None
            }
            BreakerState::HalfOpen if self.is_same(now, SAME_SIGN) => None,
            BreakerState::Open | BreakerState::HalfOpen => {
                let is_first = self.state == BreakerState::Open;
                if is_first {
                    self.becomes(BreakerState::HalfOpen);
                }
                self.counts(now);
                if self.count >= self.thresholds.signs.max(1) {
                    self.relapses = 0;
                    return Some(self.becomes(BreakerState::Closed));
                }
                is_first.then_some(BreakerState::HalfOpen)
            }
        }
    }

    /// Claims the next reconnect attempt. Succeeds at most once per half `pause`, so that only one of many callers connects.
    pub fn may_try(&mut self, now: Instant, pause: Duration) -> bool {
        let may = self.tried_at.is_none_or(|at| now.saturating_duration_since(at) >= pause / 2);
        if may {
            self.tried_at = Some(now);
        }
        may
    }

    /// The first reconnect backoff: `base`, doubled for each time that the breaker reopened from half-open.
    pub fn first_pause(&self, base: Duration, longest: Duration) -> Duration {
        base.saturating_mul(1 << self.relapses.min(16)).min(longest)
    }

    fn is_same(&self, now: Instant, within: Duration) -> bool {
        self.counted_at.is_some_and(|at| now.saturating_duration_since(at) < within)
    }

    fn counts(&mut self, now: Instant) {
        self.count += 1;
        self.counted_at = Some(now);
    }

    fn becomes(&mut self, state: BreakerState) -> BreakerState {
        (self.state, self.count, self.counted_at) = (state, 0, None);
        state
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Course(Breaker, Instant);

    impl Course {
        fn new(failures: u32, signs: u32) -> Course {
            Course(Breaker::new(Thresholds { failures, signs }), Instant::now())
        }

        /// Feeds events one second apart and returns the state changes. `x` is a failure and `o` a success; `,` shortens the next gap to 1
        /// ms.
        fn after(&mut self, seen: &str) -> Vec<&'static str> {
            let mut became = Vec::new();
            let mut step = Duration::from_secs(1);
            for sign in seen.chars() {
                if sign == ',' {
                    step = Duration::from_millis(1);
                    continue;
                }
                self.1 += std::mem::replace(&mut step, Duration::from_secs(1));
                let changed = if sign == 'x' { self.0.fails(self.1) } else { self.0.answers(self.1) };
                became.extend(changed.map(BreakerState::name));
            }
            became
        }
    }

    #[test]
    fn it_opens_after_failures_in_a_row_and_closes_after_signs_of_life_in_a_row() {
        let mut course = Course::new(3, 2);
        assert_eq!(course.after("xxoxx"), Vec::<&str>::new(), "a success resets the count");
        assert_eq!(course.after("x"), ["open"]);
        assert_eq!(course.after("xxx"), Vec::<&str>::new());
        assert_eq!(course.after("o"), ["half_open"]);
        assert_eq!(course.after("x"), ["open"], "one failure is enough");
        assert_eq!(course.after("oo"), ["half_open", "closed"]);
        assert_eq!(Course::new(1, 1).after("xo"), ["open", "closed"]);
    }

    #[test]
    fn many_links_that_end_with_one_server_are_one_failure_and_many_that_are_dialled_one_sign() {
        let mut course = Course::new(2, 2);
        assert_eq!(course.after("x,x,x,x"), Vec::<&str>::new());
        assert_eq!(course.after("x"), ["open"]);
        assert_eq!(course.after("o,o,o,o"), ["half_open"]);
        assert_eq!(course.after("o"), ["closed"]);
    }

    #[test]
    fn one_of_many_tries_and_pauses_grow_with_each_relapse() {
        let mut course = Course::new(1, 2);
        let (base, longest) = (Duration::from_millis(50), Duration::from_secs(1));
        let now = course.1;
        assert!(course.0.may_try(now, longest) && !course.0.may_try(now + longest / 4, longest));
        assert!(course.0.may_try(now + longest / 2, longest));
        let mut pauses = vec![];
        for _ in 0..7 {
            course.after("xo");
            pauses.push(course.0.first_pause(base, longest).as_millis());
        }
        assert_eq!(pauses, [50, 100, 200, 400, 800, 1000, 1000]);
        course.after("o");
        assert_eq!(course.0.first_pause(base, longest), base, "the backoff resets once the breaker closes");
    }
}
