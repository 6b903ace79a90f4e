//! Decides what has to be written next to a node's lease index on one master.
//!
//! New keys are appended as chunks, and none is ever changed. To drop stale keys, or after the master may have lost some, the index is
//! written anew under other chunk numbers, and the former chunks are deleted afterwards.

use std::ops::Range;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{CHUNK_BYTES, ChunkWriter, EncodedChunk, LeaseTotals};

use crate::logic::IndexManifest;

/// An index outlasts its leases by at least half of this, so a lease that is extended just before a crash is still indexed.
const LIFETIME_MARGIN_MS: u64 = 60_000;
/// How long a lock without an expiry stays indexed, so that a later node can take it over.
const NO_EXPIRY_KEPT_MS: u64 = 30 * 86_400_000;
/// How often a node makes sure that its index has not been flushed, or taken over while it was paused.
const VERIFY_INTERVAL_MS: u64 = 2000;
/// Stale keys are dropped at most this often.
const COMPACTION_INTERVAL_MS: u64 = 2000;
const SMALL_CHUNKS_MAX: usize = 64;
const RETRY_MS: u64 = 100;
const REFUSAL_RETRY_MS: u64 = 5000;

/// The first chunk number for an index of `count` chunks, chosen so that it overwrites none of the chunks in `used`.
pub fn first_free_chunk(used: &[Range<usize>], count: usize) -> usize {
    let used = || used.iter().filter(|range| !range.is_empty());
    if used().all(|range| count <= range.start) { 0 } else { used().map(|range| range.end).max().unwrap_or(0) }
}

#[derive(Debug, PartialEq, Eq)]
pub enum IndexStep {
    /// Write the index anew from the ledgers.
    Rewrite,
    Append(Vec<EncodedChunk>),
    /// Give all chunks a later expiry.
    ExtendExpiry,
    Verify,
}

/// What a node has on the master.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WrittenIndex {
    pub manifest: IndexManifest,
    pub bytes: u64,
    /// When its chunks expire.
    pub until: MonotonicTime,
    /// The keys for which the master had no room.
    pub left_out: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub enum StepResult {
    Written(WrittenIndex),
    /// The master does not have the index as it was written.
    Lost,
    /// This many keys may have no copy on the master. Unless the master `has_refused` them, a retry is likely to succeed soon.
    Failed {
        key_count: u64,
        has_refused: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IndexState {
    Complete,
    /// The master refuses some keys, or has no room for them.
    Incomplete,
    /// A write is under way or due, or the master is down.
    Pending,
}

#[derive(Debug, Default)]
pub struct LeaseIndex {
    pub written: WrittenIndex,
    /// The keys to append.
    pub due: ChunkWriter,
    /// The number of keys in the step under way, if there is one.
    in_flight: Option<u64>,
    /// The number of keys that stay unstored until the next rewrite.
    missing: u64,
    needs_rewrite: bool,
    is_refused: bool,
    retry_at: MonotonicTime,
    rewritten_at: MonotonicTime,
    verified_at: MonotonicTime,
}

/// The expiry for an index that is written at `now`.
pub fn index_expiry(leases: LeaseTotals, now: MonotonicTime) -> MonotonicTime {
    let until = needed_until(leases, now).max(now);
    until.plus_ms(LIFETIME_MARGIN_MS + until.micros_since(now) / 8000)
}

fn needed_until(leases: LeaseTotals, now: MonotonicTime) -> MonotonicTime {
    if leases.has_unlimited { leases.until.max(now.plus_ms(NO_EXPIRY_KEPT_MS)) } else { leases.until }
}

impl LeaseIndex {
    pub fn request_rewrite(&mut self) {
        (self.needs_rewrite, self.is_refused, self.retry_at) = (true, false, MonotonicTime(0));
    }

    pub fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    pub fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// Returns the step to run now, whose result must go to [`Self::on_result`]. `leases` covers all masters, and `is_stale` says that most
    /// of the stored keys belong to locks that have ended. Unless the master `is_open`, the only possible step is a rewrite of an index
    /// that is not known to have any keys.
    pub fn next_step(
        &mut self,
        is_open: bool,
        leases: LeaseTotals,
        is_stale: bool,
        now: MonotonicTime,
    ) -> Option<IndexStep> {
        if self.is_busy() {
            return None;
        }
        let has_chunks = !self.written.manifest.chunks.is_empty();
        let is_fragmented =
            self.written.manifest.chunks.len() > 2 * self.written.bytes as usize / CHUNK_BYTES + SMALL_CHUNKS_MAX;
        let is_wasteful = is_fragmented || (is_stale && self.rewritten_at.plus_ms(COMPACTION_INTERVAL_MS) <= now);
        let due = std::mem::take(&mut self.due);
        let due_count = due.key_count();
        self.needs_rewrite |= (has_chunks && is_wasteful && is_open) || (!is_open && due_count > 0);
        let step = if self.needs_rewrite {
            self.missing += due_count;
            if now < self.retry_at || (!is_open && (has_chunks || self.missing > 0)) {
                return None;
            }
            (self.needs_rewrite, self.rewritten_at, self.verified_at) = (false, now, now);
            self.in_flight = Some(std::mem::take(&mut self.missing));
            return Some(IndexStep::Rewrite);
        } else if has_chunks
            && is_open
            && self.written.until < needed_until(leases, now).plus_ms(LIFETIME_MARGIN_MS / 2)
        {
            self.due = due;
            IndexStep::ExtendExpiry
        } else if due_count > 0 {
            IndexStep::Append(due.finish())
        } else if has_chunks && is_open && self.verified_at.plus_ms(VERIFY_INTERVAL_MS) <= now {
            self.verified_at = now;
            IndexStep::Verify
        } else {
            return None;
        };
        debug_assert!(is_open && !self.needs_rewrite, "only an intact index on an open master is changed in place");
        self.in_flight = Some(if matches!(step, IndexStep::Append(_)) { due_count } else { 0 });
        Some(step)
    }

    pub fn on_result(&mut self, result: StepResult, now: MonotonicTime) {
        debug_assert!(self.is_busy(), "each result belongs to the step under way");
        let in_flight = self.in_flight.take().unwrap_or(0);
        let (missing, is_refused) = match result {
            StepResult::Written(written) => {
                let left_out = written.left_out;
                self.written = WrittenIndex { left_out: 0, ..written };
                if left_out == 0 {
                    return self.is_refused = false;
                }
                (left_out, true)
            }
            StepResult::Lost => (in_flight + self.written.manifest.key_count, false),
            StepResult::Failed { key_count, has_refused } => (in_flight.max(key_count), has_refused),
        };
        self.missing += missing;
        // A rewrite that was requested meanwhile does not wait.
        if !std::mem::replace(&mut self.needs_rewrite, true) {
            self.is_refused = is_refused;
            self.retry_at = now.plus_ms(if is_refused { REFUSAL_RETRY_MS } else { RETRY_MS });
        }
    }

    /// An upper bound on the keys that this index has been given and has not stored.
    pub fn unstored_count(&self) -> u64 {
        self.missing + self.in_flight.unwrap_or(0) + self.due.key_count()
    }

    pub fn state(&self) -> IndexState {
        match self.needs_rewrite {
            _ if self.is_busy() => IndexState::Pending,
            true if self.is_refused => IndexState::Incomplete,
            false if self.due.key_count() == 0 => IndexState::Complete,
            _ => IndexState::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logic::HeldLeases;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(0).plus_ms(ms)
    }

    fn leases(until_ms: u64) -> LeaseTotals {
        LeaseTotals { count: 1, until: at(until_ms), has_unlimited: false }
    }

    /// An index whose one key was appended at time 0, for a lease of 10 s.
    fn list_with_a_name() -> LeaseIndex {
        let mut index = LeaseIndex::default();
        index.due.push(0, b"key", 1, None);
        assert!(matches!(index.next_step(true, leases(10_000), false, at(0)), Some(IndexStep::Append(_))));
        assert_eq!((index.unstored_count(), index.state()), (1, IndexState::Pending));
        let manifest = IndexManifest { chunks: 0..1, key_count: 1, version: 1, final_leases: None };
        let written = WrittenIndex { manifest, bytes: 40, until: index_expiry(leases(10_000), at(0)), left_out: 0 };
        index.on_result(StepResult::Written(written), at(0));
        assert_eq!((index.unstored_count(), index.state()), (0, IndexState::Complete));
        index
    }

    #[test]
    fn a_list_without_names_costs_nothing() {
        assert_eq!(LeaseIndex::default().next_step(true, leases(10_000), true, at(9000)), None);
    }

    #[test]
    fn a_list_is_prolonged_before_an_extension_can_outlive_it() {
        assert_eq!(list_with_a_name().next_step(true, leases(30_000), false, at(1000)), None);
        assert_eq!(list_with_a_name().next_step(true, leases(50_000), false, at(1000)), Some(IndexStep::ExtendExpiry));
        let unlimited = LeaseTotals { has_unlimited: true, ..leases(0) };
        assert_eq!(list_with_a_name().next_step(true, unlimited, false, at(1000)), Some(IndexStep::ExtendExpiry));
    }

    #[test]
    fn a_list_that_is_gone_is_written_again_when_the_master_is_open() {
        let mut index = list_with_a_name();
        assert_eq!(index.next_step(true, leases(10_000), false, at(2000)), Some(IndexStep::Verify));
        index.on_result(StepResult::Lost, at(2000));
        assert_eq!((index.next_step(false, leases(10_000), false, at(3000)), index.unstored_count()), (None, 1));
        assert_eq!(index.next_step(true, leases(10_000), false, at(3000)), Some(IndexStep::Rewrite));
    }

    #[test]
    fn refused_names_are_counted_and_tried_again_later() {
        let mut index = list_with_a_name();
        index.due.push(0, b"other", 2, None);
        index.next_step(true, leases(10_000), false, at(100));
        index.on_result(StepResult::Failed { key_count: 0, has_refused: true }, at(100));
        index.due.push(0, b"third", 3, None);
        assert_eq!(index.next_step(true, leases(10_000), false, at(1000)), None);
        assert_eq!((index.unstored_count(), index.state()), (2, IndexState::Incomplete));
        assert_eq!(index.next_step(true, leases(10_000), false, at(5100)), Some(IndexStep::Rewrite));
    }

    #[test]
    fn stale_names_are_dropped_lazily() {
        let mut index = list_with_a_name();
        assert_eq!(index.next_step(true, LeaseTotals::default(), true, at(1000)), None);
        assert_eq!(index.next_step(true, LeaseTotals::default(), true, at(2000)), Some(IndexStep::Rewrite));
    }

    #[test]
    fn a_rewrite_overwrites_no_chunk_in_use() {
        assert_eq!([3, 4].map(|count| first_free_chunk(&[3..5, 0..0], count)), [0, 5]);
        assert_eq!(first_free_chunk(&[3..5, 0..9], 1), 9);
    }

    #[test]
    fn an_entry_that_is_damaged_or_too_long_is_none() {
        let final_leases = Some(HeldLeases { count: 7, until_unix_ms: 9 });
        let manifest = IndexManifest { chunks: 2..4, key_count: 5, version: 3, final_leases };
        assert_eq!(IndexManifest::parse(manifest.encode().as_bytes()), Some(manifest));
        for text in ["", "1 2 3", "0 x 1 1", "0 99999999 1 1"] {
            assert_eq!(IndexManifest::parse(text.as_bytes()), None);
        }
    }
}
