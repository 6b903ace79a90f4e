//! A histogram that is small enough to keep two for each family and to send to a peer.

use std::ops::RangeInclusive;

use hdrhistogram::Histogram;

/// Durations are capped at 49 days, at which a histogram takes 4 KB.
const DURATION_MAX_MS: u64 = u32::MAX as u64;
/// A peer's counts are capped, so that no sum of them overflows.
const PEER_COUNT_MAX: u64 = 1 << 44;

/// Durations in ms. The histogram grows with the longest one.
#[derive(Debug, Clone, PartialEq)]
pub struct Durations(Histogram<u64>);

impl Default for Durations {
    fn default() -> Self {
        Durations(Histogram::new(1).expect("one significant digit is a valid precision"))
    }
}

/// The buckets in which nodes exchange durations: eight for each power of two. Each bucket of the histogram lies within one of them.
fn wire_buckets() -> impl Iterator<Item = RangeInclusive<u64>> {
    let bucket_from = |ms: u64| ms..=ms + (1 << (ms | 8).ilog2()) / 8 - 1;
    std::iter::successors(Some(0..=0), move |last| (*last.end() < DURATION_MAX_MS).then(|| bucket_from(last.end() + 1)))
}

impl Durations {
    #[inline]
    pub fn record(&mut self, ms: u64) {
        self.record_times(ms.min(DURATION_MAX_MS), 1);
    }

    #[inline]
    fn record_times(&mut self, ms: u64, count: u64) {
        if count > 0 {
            self.0.record_n(ms, count).expect("the histogram grows as needed");
        }
    }

    pub fn add(&mut self, other: &Durations) {
        self.0.add(&other.0).expect("the histogram grows as needed");
    }

    /// The 99th percentile. If fewer than `total` durations were recorded, the missing ones count as 0. It is rounded up by at most an
    /// eighth, to the precision in which peers report, so that all nodes give the same answer.
    pub fn p99_ms(&self, total: u64) -> u64 {
        let mut all = self.clone();
        all.record_times(0, total.saturating_sub(self.0.len()));
        let ms = all.0.value_at_quantile(0.99);
        wire_buckets().find(|bucket| bucket.contains(&ms)).map_or(ms, |bucket| *bucket.end())
    }

    /// The count in each bucket, up to the highest one in use.
    pub fn to_wire(&self) -> impl Iterator<Item = u64> {
        let used = wire_buckets().take_while(|bucket| !self.0.is_empty() && *bucket.start() <= self.0.max());
        used.map(|bucket| self.0.count_between(*bucket.start(), *bucket.end()))
    }

    pub fn from_wire(counts: impl IntoIterator<Item = u64>) -> Durations {
        let mut durations = Durations::default();
        for (bucket, count) in wire_buckets().zip(counts) {
            durations.record_times(*bucket.end(), count.min(PEER_COUNT_MAX));
        }
        durations
    }
}
