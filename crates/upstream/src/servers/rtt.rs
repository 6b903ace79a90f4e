//! Estimates a server's round-trip time and derives a reply timeout from it. No I/O.

use std::time::Duration;

/// The adaptive reply timeout never exceeds this multiple of the configured timeout.
const ADAPTIVE_TIMEOUT_FACTOR_MAX: u32 = 4;

/// The smoothed round-trip time and its deviation, computed as in TCP.
#[derive(Debug, Clone, Copy, Default)]
pub struct RttEstimator {
    average_us: f64,
    deviation_us: f64,
}

impl RttEstimator {
    pub fn record(&mut self, rtt: Duration) {
        let us = rtt.as_secs_f64() * 1e6;
        if self.average_us == 0.0 {
            (self.average_us, self.deviation_us) = (us, us / 2.0);
            return;
        }
        self.deviation_us += ((us - self.average_us).abs() - self.deviation_us) / 4.0;
        self.average_us += (us - self.average_us) / 8.0;
    }

    /// The reply timeout: twice the estimated worst round trip, but at least `base_timeout` and at most four times `base_timeout`.
    pub fn adaptive_timeout(&self, base_timeout: Duration) -> Duration {
        let upper_bound = Duration::from_secs_f64((self.average_us + 4.0 * self.deviation_us) / 1e6);
        (upper_bound * 2).clamp(base_timeout, base_timeout.saturating_mul(ADAPTIVE_TIMEOUT_FACTOR_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_grows_for_a_slow_server_and_stays_at_the_base_for_a_fast_one() {
        let mut estimator = RttEstimator::default();
        let base_timeout = Duration::from_secs(3);
        assert_eq!(estimator.adaptive_timeout(base_timeout), base_timeout);
        (0..20).for_each(|_| estimator.record(Duration::from_micros(300)));
        assert_eq!(estimator.adaptive_timeout(base_timeout), base_timeout);
        (0..50).for_each(|_| estimator.record(Duration::from_secs(2)));
        let timeout = estimator.adaptive_timeout(base_timeout);
        assert!((Duration::from_secs(4)..Duration::from_secs(5)).contains(&timeout), "{timeout:?}");
        (0..50).for_each(|_| estimator.record(Duration::from_secs(60)));
        assert_eq!(estimator.adaptive_timeout(base_timeout), base_timeout * ADAPTIVE_TIMEOUT_FACTOR_MAX);
        (0..100).for_each(|_| estimator.record(Duration::from_micros(300)));
        assert_eq!(estimator.adaptive_timeout(base_timeout), base_timeout, "it is quick again");
    }
}
