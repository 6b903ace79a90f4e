//! Estimates a server's round-trip time and derives a reply timeout from it. No I/O.

use std::time::Duration;

/// The timeout never exceeds this multiple of the configured one.
const STRETCH_MAX: u32 = 4;

/// The smoothed round-trip time and its deviation, computed as in TCP.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pace {
    average_us: f64,
    deviation_us: f64,
}

impl Pace {
    /// Adds one round-trip sample.
    pub fn took(&mut self, trip: Duration) {
        let us = trip.as_secs_f64() * 1e6;
        if self.average_us == 0.0 {
            (self.average_us, self.deviation_us) = (us, us / 2.0);
            return;
        }
        self.deviation_us += ((us - self.average_us).abs() - self.deviation_us) / 4.0;
        self.average_us += (us - self.average_us) / 8.0;
    }

    /// Twice the usual upper bound of a round trip, clamped to between one and four times `base_timeout`.
    pub fn patience(&self, least: Duration) -> Duration {
        let nearly_all = Duration::from_secs_f64((self.average_us + 4.0 * self.deviation_us) / 1e6);
        (nearly_all * 2).clamp(least, least.saturating_mul(STRETCH_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_server_gets_more_time_and_a_quick_one_what_was_set() {
        let (mut pace, least) = (Pace::default(), Duration::from_secs(3));
        assert_eq!(pace.patience(least), least);
        (0..20).for_each(|_| pace.took(Duration::from_micros(300)));
        assert_eq!(pace.patience(least), least);
        (0..50).for_each(|_| pace.took(Duration::from_secs(2)));
        let patience = pace.patience(least);
        assert!((Duration::from_secs(4)..Duration::from_secs(5)).contains(&patience), "{patience:?}");
        (0..50).for_each(|_| pace.took(Duration::from_secs(60)));
        assert_eq!(pace.patience(least), least * STRETCH_MAX);
        (0..100).for_each(|_| pace.took(Duration::from_micros(300)));
        assert_eq!(pace.patience(least), least, "it is quick again");
    }
}
