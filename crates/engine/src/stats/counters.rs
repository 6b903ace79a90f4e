//! Counters and histograms since the node started. Each worker writes to its own shard to avoid contention, and readers merge the shards.

use std::sync::atomic::{AtomicUsize, Ordering};

use hdrhistogram::Histogram;
use lockgate_core::domain::FastMap;
use lockgate_telemetry::events::CallEnd;
use parking_lot::{Mutex, MutexGuard};

/// Workers beyond this number share shards.
const SHARDS: usize = 64;
/// Most rules and users counted by name, which bounds memory. The rest are counted together.
const NAMES_MAX: usize = 1000;
/// The label for names beyond `NAMES_MAX`.
const OTHERS: &[u8] = b"(others)";
/// Durations are capped at two hours, the default maximum lease.
const HISTOGRAM_MAX_US: u64 = 2 * 60 * 60 * 1_000_000;
/// Significant digits of the histograms. Two cost 24 KB per histogram.
const HISTOGRAM_DIGITS: u8 = 2;

/// The durations that are measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timing {
    /// From a blocking call's arrival to its end.
    Wait,
    /// From a grant to its release.
    Hold,
    /// From a release, or a read that finds the key free, to the next waiter's grant.
    HandOver,
    /// From a call's arrival to its grant, with or without waiting.
    Acquisition,
}

impl Timing {
    /// The number of variants.
    pub const COUNT: usize = 4;
}

/// A histogram of durations, for Prometheus.
#[derive(Debug, Clone, PartialEq)]
pub struct Buckets {
    pub sum_seconds: f64,
    pub count: u64,
    /// Upper bounds in seconds with their non-cumulative counts. The last bound is infinite.
    pub buckets: Vec<(f64, u64)>,
}

/// Upper bounds of buckets, in µs: from a grant without a wait to an hour. Prometheus interpolates within a bucket, so
/// steps of at most 2.5 keep its quantiles within that factor.
#[rustfmt::skip]
const BOUNDS_US: [u64; 23] = [
    100, 250, 500,
    1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 12_000_000, 30_000_000, 60_000_000, 120_000_000, 300_000_000, 600_000_000,
    1_500_000_000, 3_600_000_000,
];

/// The requests and grants of one rule or user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GrantCounts {
    pub requests: u64,
    pub granted: u64,
}

impl GrantCounts {
    fn add(&mut self, other: GrantCounts) {
        self.requests += other.requests;
        self.granted += other.granted;
    }
}

/// Request and expiry counters.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    pub requests: u64,
    /// Finished requests, indexed by [`CallEnd`].
    pub outcomes: [u64; 5],
    /// Leases that were found expired.
    pub expired: u64,
}

/// One worker's counters.
#[derive(Debug, Default)]
struct CounterShard {
    counts: Counts,
    /// Allocated on first use.
    spans: [Option<Box<Histogram<u64>>>; Timing::COUNT],
    /// Exact totals in µs. The histograms round, and cap at `HISTOGRAM_MAX_US`.
    totals_us: [u64; Timing::COUNT],
    rules: GrantCountsByName,
    roles: GrantCountsByName,
}

impl CounterShard {
    fn record_duration(&mut self, span: Timing, us: u64) {
        record(self.spans[span as usize].get_or_insert_with(new_histogram), us);
        self.totals_us[span as usize] = self.totals_us[span as usize].saturating_add(us);
    }
}

type GrantCountsByName = FastMap<Box<[u8]>, GrantCounts>;

/// The counters of all workers.
#[derive(Debug)]
pub struct Counters(Vec<Mutex<CounterShard>>);

/// The counters merged over all workers.
#[derive(Debug)]
pub struct CounterTotals {
    pub counts: Counts,
    /// Indexed by [`Timing`].
    pub spans: [LatencySummary; Timing::COUNT],
    /// Sorted by the rule's pattern.
    pub rules: Vec<(Box<[u8]>, GrantCounts)>,
    /// Sorted by user name.
    pub roles: Vec<(Box<[u8]>, GrantCounts)>,
}

/// The count, mean and percentiles of a duration.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct LatencySummary {
    pub count: u64,
    pub average_us: f64,
    pub p50_us: u64,
    pub p95_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
}

impl Default for Counters {
    fn default() -> Self {
        Counters((0..SHARDS).map(|_| Mutex::default()).collect())
    }
}

impl Counters {
    /// Counts a lock request. `rule` is the pattern that its key matches.
    pub fn record_request(&self, rule: Option<&str>) {
        let mut shard = self.shard();
        shard.counts.requests += 1;
        if let Some(rule) = rule {
            count(&mut shard.rules, rule.as_bytes(), GrantCounts { requests: 1, granted: 0 });
        }
    }

    /// Counts the outcome of a request that took `took_us`. `role` is its user, if it was answered.
    pub fn record_outcome(&self, rule: Option<&str>, role: Option<&[u8]>, end: CallEnd, took_us: u64) {
        let mut shard = self.shard();
        shard.counts.outcomes[end as usize] += 1;
        let granted = u64::from(end == CallEnd::Granted);
        if let Some(role) = role {
            count(&mut shard.roles, role, GrantCounts { requests: 1, granted });
        }
        if granted == 0 {
            return;
        }
        if let Some(rule) = rule {
            count(&mut shard.rules, rule.as_bytes(), GrantCounts { requests: 0, granted });
        }
        shard.record_duration(Timing::Acquisition, took_us);
    }

    pub fn record_expiry(&self) {
        self.shard().counts.expired += 1;
    }

    pub fn record_duration(&self, span: Timing, us: u64) {
        self.shard().record_duration(span, us);
    }

    /// Merges the shards.
    pub fn sum(&self) -> CounterTotals {
        let mut counts = Counts::default();
        let mut spans = [(); Timing::COUNT].map(|()| new_histogram());
        let (mut rules, mut roles) = (GrantCountsByName::default(), GrantCountsByName::default());
        for shard in &self.0 {
            let shard = shard.lock();
            counts.requests += shard.counts.requests;
            counts.expired += shard.counts.expired;
            for (sum, count) in counts.outcomes.iter_mut().zip(shard.counts.outcomes) {
                *sum += count;
            }
            for (sum, span) in spans.iter_mut().zip(&shard.spans) {
                if let Some(span) = span {
                    // Cannot fail, because all histograms have the same bounds.
                    let _ = sum.add(&**span);
                }
            }
            for (sum, shares) in [(&mut rules, &shard.rules), (&mut roles, &shard.roles)] {
                for (name, share) in shares {
                    sum.entry(name.clone()).or_default().add(*share);
                }
            }
        }
        let sorted = |shares: GrantCountsByName| {
            let mut shares: Vec<_> = shares.into_iter().collect();
            shares.sort_by(|(a, _), (b, _)| a.cmp(b));
            shares
        };
        CounterTotals { counts, spans: spans.map(|span| summarize(&span)), rules: sorted(rules), roles: sorted(roles) }
    }

    /// Merges one duration into Prometheus buckets.
    pub fn buckets(&self, span: Timing) -> Buckets {
        let (mut sum, mut total_us) = (new_histogram(), 0u64);
        for shard in &self.0 {
            let shard = shard.lock();
            total_us = total_us.saturating_add(shard.totals_us[span as usize]);
            if let Some(histogram) = &shard.spans[span as usize] {
                // Cannot fail, because all histograms have the same bounds.
                let _ = sum.add(&**histogram);
            }
        }
        let (mut buckets, mut below) = (Vec::with_capacity(BOUNDS_US.len() + 1), 0);
        for bound_us in BOUNDS_US {
            let up_to = sum.count_between(0, bound_us);
            buckets.push((bound_us as f64 / 1e6, up_to.saturating_sub(below)));
            below = up_to;
        }
        buckets.push((f64::INFINITY, sum.len().saturating_sub(below)));
        Buckets { sum_seconds: total_us as f64 / 1e6, count: sum.len(), buckets }
    }

    /// Locks the current thread's shard.
    fn shard(&self) -> MutexGuard<'_, CounterShard> {
        self.0[shard_index() % SHARDS].lock()
    }
}

fn count(shares: &mut GrantCountsByName, name: &[u8], more: GrantCounts) {
    let name = if shares.len() < NAMES_MAX || shares.contains_key(name) { name } else { OTHERS };
    match shares.get_mut(name) {
        Some(share) => share.add(more),
        None => drop(shares.insert(name.into(), more)),
    }
}

fn shard_index() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static INDEX: usize = NEXT.fetch_add(1, Ordering::Relaxed));
    INDEX.with(|index| *index)
}

pub fn new_histogram() -> Box<Histogram<u64>> {
    Box::new(
        Histogram::new_with_bounds(1, HISTOGRAM_MAX_US, HISTOGRAM_DIGITS)
            .expect("the histogram bounds are valid constants"),
    )
}

/// Records a duration, clamped to the histogram's range.
pub fn record(histogram: &mut Histogram<u64>, us: u64) {
    histogram.saturating_record(us.clamp(1, HISTOGRAM_MAX_US));
}

pub fn summarize(span: &Histogram<u64>) -> LatencySummary {
    if span.is_empty() {
        return LatencySummary::default();
    }
    LatencySummary {
        count: span.len(),
        average_us: span.mean(),
        p50_us: span.value_at_quantile(0.5),
        p95_us: span.value_at_quantile(0.95),
        p99_us: span.value_at_quantile(0.99),
        max_us: span.max(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_of_several_threads_are_merged() {
        let counters = Counters::default();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for us in 1..=100 {
                        counters.record_request(Some("lock:*"));
                        let end = if us % 2 == 0 { CallEnd::Granted } else { CallEnd::Refused };
                        counters.record_outcome(Some("lock:*"), Some(b"app"), end, us);
                        counters.record_duration(Timing::Wait, us * 1000);
                    }
                    counters.record_request(None);
                    counters.record_outcome(None, None, CallEnd::Refused, 1);
                    counters.record_expiry();
                });
            }
        });
        let sum = counters.sum();
        assert_eq!((sum.counts.requests, sum.counts.expired), (404, 4));
        assert_eq!(sum.counts.outcomes, [200, 204, 0, 0, 0]);
        assert_eq!(sum.rules, [(b"lock:*"[..].into(), GrantCounts { requests: 400, granted: 200 })]);
        assert_eq!(sum.roles, [(b"app"[..].into(), GrantCounts { requests: 400, granted: 200 })]);
        let wait = sum.spans[Timing::Wait as usize];
        assert_eq!(wait.count, 400);
        for (actual, expected) in
            [(wait.p50_us, 50_000), (wait.p95_us, 95_000), (wait.p99_us, 99_000), (wait.max_us, 100_000)]
        {
            assert!(actual.abs_diff(expected) <= expected / 50, "{actual} for {expected}");
        }
        assert_eq!(sum.spans[Timing::Hold as usize], LatencySummary::default());
        let buckets = counters.buckets(Timing::Wait);
        assert_eq!((buckets.count, buckets.buckets.iter().map(|(_, count)| count).sum::<u64>()), (400, 400));
        assert_eq!(buckets.sum_seconds, 20.2);
        let up_to_10_ms: u64 = buckets.buckets.iter().filter(|(bound, _)| *bound <= 0.01).map(|(_, count)| count).sum();
        assert!(up_to_10_ms.abs_diff(40) <= 4, "{up_to_10_ms}");
    }

    #[test]
    fn the_number_of_names_is_bounded() {
        let counters = Counters::default();
        for number in 0..NAMES_MAX * 3 {
            counters.record_outcome(None, Some(format!("user-{number}").as_bytes()), CallEnd::Granted, 1);
        }
        let sum = counters.sum();
        assert_eq!(sum.roles.len(), NAMES_MAX + 1);
        assert_eq!(sum.roles.iter().map(|(_, share)| share.requests).sum::<u64>(), NAMES_MAX as u64 * 3);
    }
}
