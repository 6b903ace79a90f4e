//! Counters and histograms since the node started. Each worker writes to its own shard to avoid contention, and readers merge the shards.

use std::sync::atomic::{AtomicUsize, Ordering};

use hdrhistogram::Histogram;
use lockgate_core::domain::FastMap;
use lockgate_locks::events::Event;
use lockgate_telemetry::events::LockCallOutcome;
use parking_lot::{Mutex, MutexGuard};

/// Workers beyond this number share shards.
pub(super) const COUNTER_SHARDS: usize = 64;
/// Limit on the rules, and on the users, that get counters of their own. The rest share one counter, which bounds memory.
const COUNTER_LABELS_MAX: usize = 1000;
/// The label of the counter that the rules or users beyond `COUNTER_LABELS_MAX` share.
const OVERFLOW_LABEL: &[u8] = b"(others)";
/// Durations are capped at two hours.
const HISTOGRAM_MAX_US: u64 = 2 * 60 * 60 * 1_000_000;
/// A precision of two digits costs 24 KB per histogram.
const HISTOGRAM_SIGNIFICANT_DIGITS: u8 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DurationMetric {
    /// From a client's first attempt to its grant or its last attempt.
    Wait,
    /// From a grant to the end of its hold.
    Hold,
    /// From a release, or a read that finds the key free, to the next waiter's grant.
    HandOver,
    /// From a client's first attempt to its grant, with or without waiting.
    Acquisition,
}

const DURATION_METRIC_COUNT: usize = 4;

/// A histogram of durations, for Prometheus.
#[derive(Debug, Clone, PartialEq)]
pub struct DurationHistogram {
    pub sum_seconds: f64,
    pub count: u64,
    /// Upper bounds in seconds with their non-cumulative counts. The last bound is infinite.
    pub buckets: Vec<(f64, u64)>,
}

/// Upper bounds of buckets, in µs: from a grant without a wait to an hour. Prometheus interpolates within a bucket, so
/// steps of at most 2.5 keep its quantiles within that factor.
#[rustfmt::skip]
const HISTOGRAM_BOUNDS_US: [u64; 23] = [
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

/// The counts of each rule or each user.
#[derive(Debug, Default)]
pub struct GrantCountsByName {
    counts: Vec<(Box<[u8]>, GrantCounts)>,
    index_by_name: FastMap<Box<[u8]>, usize>,
    /// The index that was used last. Consecutive requests mostly have the same rule and user, and then need no hashing.
    latest: usize,
}

impl GrantCountsByName {
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], GrantCounts)> {
        self.counts.iter().map(|(name, counts)| (&**name, *counts))
    }

    /// Adds to the counts of `name`, or to the shared ones if there are too many names.
    #[inline(always)]
    fn add(&mut self, name: &[u8], more: GrantCounts) {
        if self.counts.get(self.latest).is_none_or(|(latest, _)| **latest != *name) {
            self.latest = self.index_within_limit(name);
        }
        self.counts[self.latest].1.add(more);
    }

    fn index_within_limit(&mut self, name: &[u8]) -> usize {
        let has_room = self.counts.len() < COUNTER_LABELS_MAX || self.index_by_name.contains_key(name);
        self.find_or_insert(if has_room { name } else { OVERFLOW_LABEL })
    }

    fn merge(&mut self, other: &GrantCountsByName) {
        for (name, more) in other.iter() {
            let index = self.find_or_insert(name);
            self.counts[index].1.add(more);
        }
    }

    fn find_or_insert(&mut self, name: &[u8]) -> usize {
        self.index_by_name.get(name).copied().unwrap_or_else(|| {
            self.index_by_name.insert(name.into(), self.counts.len());
            self.counts.push((name.into(), GrantCounts::default()));
            self.counts.len() - 1
        })
    }
}

/// The counters of one worker, or the sum of all.
#[derive(Debug, Default)]
pub struct LockCounters {
    pub requests: u64,
    /// Finished requests, indexed by [`LockCallOutcome`].
    pub outcomes: [u64; 5],
    pub expired_leases: u64,
    pub grants_by_rule: GrantCountsByName,
    pub grants_by_user: GrantCountsByName,
    /// One histogram per kind of duration, allocated on first use.
    histograms: [Option<Box<Histogram<u64>>>; DURATION_METRIC_COUNT],
    /// Exact totals in µs. The histograms round, and cap at `HISTOGRAM_MAX_US`.
    duration_totals_us: [u64; DURATION_METRIC_COUNT],
}

#[derive(Debug)]
pub struct ShardedCounters(Vec<Mutex<LockCounters>>);

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct LatencySummary {
    pub count: u64,
    pub average_us: f64,
    pub p50_us: u64,
    pub p95_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
}

impl Default for ShardedCounters {
    fn default() -> Self {
        ShardedCounters((0..COUNTER_SHARDS).map(|_| Mutex::default()).collect())
    }
}

#[inline]
pub(super) fn thread_shard_index() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static INDEX: usize = NEXT.fetch_add(1, Ordering::Relaxed));
    INDEX.with(|index| *index) % COUNTER_SHARDS
}

impl ShardedCounters {
    /// Locks the current thread's shard.
    pub fn lock_thread_shard(&self) -> MutexGuard<'_, LockCounters> {
        self.0[thread_shard_index()].lock()
    }

    pub fn sum(&self) -> LockCounters {
        let mut sum = LockCounters::default();
        self.0.iter().for_each(|shard| sum.add(&shard.lock()));
        sum
    }
}

impl LockCounters {
    /// Counts a lock request. `rule` is the pattern of the rule that matches its key.
    pub fn record_request(&mut self, rule: Option<&str>) {
        self.requests += 1;
        if let Some(rule) = rule {
            self.grants_by_rule.add(rule.as_bytes(), GrantCounts { requests: 1, granted: 0 });
        }
    }

    /// Counts the outcome of a lock request. `role` is the requesting user, or `None` if the client disconnected before the reply.
    pub fn record_outcome(&mut self, rule: Option<&str>, role: Option<&[u8]>, end: LockCallOutcome, took_us: u64) {
        let end = if end == LockCallOutcome::Superseded { LockCallOutcome::Cancelled } else { end };
        // Only its wait shows which of the two a nil is.
        self.outcomes[end as usize] += u64::from(!matches!(end, LockCallOutcome::Refused | LockCallOutcome::TimedOut));
        let granted = u64::from(end == LockCallOutcome::Granted);
        if let Some(role) = role {
            self.grants_by_user.add(role, GrantCounts { requests: 1, granted });
        }
        if granted == 0 {
            return;
        }
        if let Some(rule) = rule {
            self.grants_by_rule.add(rule.as_bytes(), GrantCounts { requests: 0, granted });
        }
        self.record_duration(DurationMetric::Acquisition, took_us);
    }

    /// [`Self::record_request`] and [`Self::record_outcome`] with one lookup of the rule.
    pub fn record_ended_request(
        &mut self,
        rule: Option<&str>,
        role: Option<&[u8]>,
        end: LockCallOutcome,
        took_us: u64,
    ) {
        self.requests += 1;
        if let Some(rule) = rule {
            let granted = u64::from(end == LockCallOutcome::Granted);
            self.grants_by_rule.add(rule.as_bytes(), GrantCounts { requests: 1, granted });
        }
        self.record_outcome(None, role, end, took_us);
    }

    /// Counts a refusal or the end of a wait, and ignores other events.
    pub fn record_wait_event(&mut self, event: &Event<'_>) {
        match event {
            Event::Refused { .. } => self.outcomes[LockCallOutcome::Refused as usize] += 1,
            Event::WaitEnded(wait) => {
                self.outcomes[LockCallOutcome::TimedOut as usize] +=
                    u64::from(wait.outcome == LockCallOutcome::TimedOut);
                self.record_duration(DurationMetric::Wait, wait.waited_us);
            }
            _ => {}
        }
    }

    pub fn record_duration(&mut self, span: DurationMetric, us: u64) {
        record_in_histogram(&mut self.histograms[span as usize], us);
        self.duration_totals_us[span as usize] = self.duration_totals_us[span as usize].saturating_add(us);
    }

    fn add(&mut self, other: &LockCounters) {
        self.requests += other.requests;
        self.expired_leases += other.expired_leases;
        self.outcomes.iter_mut().zip(other.outcomes).for_each(|(sum, count)| *sum += count);
        for (at, span) in other.histograms.iter().enumerate() {
            let Some(span) = span else { continue };
            // Cannot fail, because all histograms have the same bounds.
            let _ = self.histograms[at].get_or_insert_with(new_histogram).add(&**span);
            self.duration_totals_us[at] = self.duration_totals_us[at].saturating_add(other.duration_totals_us[at]);
        }
        self.grants_by_rule.merge(&other.grants_by_rule);
        self.grants_by_user.merge(&other.grants_by_user);
    }

    pub fn latency_summary(&self, span: DurationMetric) -> LatencySummary {
        self.histograms[span as usize].as_deref().map(summarize_histogram).unwrap_or_default()
    }

    pub fn duration_histogram(&self, span: DurationMetric) -> DurationHistogram {
        let histogram = self.histograms[span as usize].as_deref();
        let count = histogram.map_or(0, Histogram::len);
        let mut buckets = Vec::new();
        let mut below = 0;
        for bound_us in HISTOGRAM_BOUNDS_US {
            let up_to = histogram.map_or(0, |histogram| histogram.count_between(0, bound_us));
            buckets.push((bound_us as f64 / 1e6, up_to.saturating_sub(below)));
            below = up_to;
        }
        buckets.push((f64::INFINITY, count.saturating_sub(below)));
        DurationHistogram { sum_seconds: self.duration_totals_us[span as usize] as f64 / 1e6, count, buckets }
    }
}

fn new_histogram() -> Box<Histogram<u64>> {
    Box::new(
        Histogram::new_with_bounds(1, HISTOGRAM_MAX_US, HISTOGRAM_SIGNIFICANT_DIGITS)
            .expect("the bounds are valid constants"),
    )
}

/// Records a duration, clamped to the histogram's range.
pub fn record_in_histogram(histogram: &mut Option<Box<Histogram<u64>>>, us: u64) {
    histogram.get_or_insert_with(new_histogram).saturating_record(us.clamp(1, HISTOGRAM_MAX_US));
}

pub fn summarize_histogram(span: &Histogram<u64>) -> LatencySummary {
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
        let counters = ShardedCounters::default();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for us in 1..=100 {
                        counters.lock_thread_shard().record_request(Some("lock:*"));
                        let end = if us % 2 == 0 { LockCallOutcome::Granted } else { LockCallOutcome::Failed };
                        counters.lock_thread_shard().record_outcome(Some("lock:*"), Some(b"app"), end, us);
                        counters.lock_thread_shard().record_duration(DurationMetric::Wait, us * 1000);
                    }
                    counters.lock_thread_shard().record_request(None);
                    counters.lock_thread_shard().record_outcome(None, None, LockCallOutcome::Failed, 1);
                    counters.lock_thread_shard().expired_leases += 1;
                });
            }
        });
        let sum = counters.sum();
        assert_eq!((sum.requests, sum.expired_leases), (404, 4));
        assert_eq!(sum.outcomes, [200, 0, 0, 0, 204]);
        for (shares, name) in [(&sum.grants_by_rule, &b"lock:*"[..]), (&sum.grants_by_user, &b"app"[..])] {
            assert_eq!(shares.iter().collect::<Vec<_>>(), [(name, GrantCounts { requests: 400, granted: 200 })]);
        }
        let wait = sum.latency_summary(DurationMetric::Wait);
        assert_eq!(wait.count, 400);
        for (actual, expected) in
            [(wait.p50_us, 50_000), (wait.p95_us, 95_000), (wait.p99_us, 99_000), (wait.max_us, 100_000)]
        {
            assert!(actual.abs_diff(expected) <= expected / 50, "{actual} for {expected}");
        }
        assert_eq!(sum.latency_summary(DurationMetric::Hold), LatencySummary::default());
        let buckets = sum.duration_histogram(DurationMetric::Wait);
        assert_eq!((buckets.count, buckets.buckets.iter().map(|(_, count)| count).sum::<u64>()), (400, 400));
        assert_eq!(buckets.sum_seconds, 20.2);
        let up_to_10_ms: u64 = buckets.buckets.iter().filter(|(bound, _)| *bound <= 0.01).map(|(_, count)| count).sum();
        assert!(up_to_10_ms.abs_diff(40) <= 4, "{up_to_10_ms}");
    }

    #[test]
    fn the_number_of_names_is_bounded() {
        let counters = ShardedCounters::default();
        for number in 0..COUNTER_LABELS_MAX * 3 {
            counters.lock_thread_shard().record_outcome(
                None,
                Some(format!("user-{number}").as_bytes()),
                LockCallOutcome::Granted,
                1,
            );
        }
        let sum = counters.sum();
        assert_eq!(sum.grants_by_user.iter().count(), COUNTER_LABELS_MAX + 1);
        assert_eq!(
            sum.grants_by_user.iter().map(|(_, share)| share.requests).sum::<u64>(),
            COUNTER_LABELS_MAX as u64 * 3
        );
    }
}
