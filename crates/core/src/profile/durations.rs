//! A histogram that is small enough to keep two for each kind of lock and to send to a peer.

/// Each power of two has eight buckets, so a percentile is at most an eighth too high.
const SUB_BUCKET_BITS: u32 = 3;
/// The buckets cover durations of up to 49 days.
const BUCKETS: usize = 240;

/// Durations in ms.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Durations {
    /// Ends with the highest bucket in use.
    pub counts: Vec<u64>,
}

#[inline]
fn bucket_of(ms: u64) -> usize {
    let shift = (ms | 1).ilog2().saturating_sub(SUB_BUCKET_BITS);
    (((shift as usize) << SUB_BUCKET_BITS) + (ms >> shift) as usize).min(BUCKETS - 1)
}

fn bucket_max_ms(bucket: usize) -> u64 {
    let shift = (bucket >> SUB_BUCKET_BITS).saturating_sub(1);
    (((bucket - (shift << SUB_BUCKET_BITS)) as u64 + 1) << shift) - 1
}

impl Durations {
    #[inline]
    pub fn record(&mut self, ms: u64) {
        let bucket = bucket_of(ms);
        if self.counts.len() <= bucket {
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] += 1;
    }

    pub fn add(&mut self, other: &Durations) {
        self.counts.resize(self.counts.len().max(other.counts.len()).min(BUCKETS), 0);
        self.counts.iter_mut().zip(&other.counts).for_each(|(sum, count)| *sum = sum.saturating_add(*count));
    }

    /// The 99th percentile. If fewer than `total` durations were recorded, the missing ones count as 0.
    pub fn p99_ms(&self, total: u64) -> u64 {
        let recorded = self.counts.iter().fold(0, |sum: u64, count| sum.saturating_add(*count));
        let mut longer_max = total.max(recorded) / 100;
        let exceeds =
            |(_, count): &(usize, &u64)| longer_max.checked_sub(**count).map(|left| longer_max = left).is_none();
        self.counts.iter().enumerate().take(BUCKETS).rev().find(exceeds).map_or(0, |(bucket, _)| bucket_max_ms(bucket))
    }
}
