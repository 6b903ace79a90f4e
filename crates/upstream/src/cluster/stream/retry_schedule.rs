//! The scheduled retries of a stream, and their backoff. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::queue::{PartId, ReplyQueue};
use lockgate_config::url::Address;
use lockgate_core::domain::FastMap;
use lockgate_core::testing::injected_bug;

/// A failure this long after the last one starts a new series: the request was blocked on its node in between.
const FAILURE_SERIES_GAP: Duration = Duration::from_secs(1);
/// The first pause before a retry; it doubles.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(50);
/// How long a command whose keys are on two nodes waits for the migration before it is split into single keys.
const SPLIT_AFTER: Duration = Duration::from_millis(50);

/// The scheduled retries of a stream, and the point from which new commands are held.
#[derive(Default)]
pub(super) struct Retries {
    pub due: BTreeMap<PartId, RetryMode>,
    /// When each request failed first and last.
    failures: FastMap<PartId, (Instant, Instant)>,
    /// Commands from this number on are not sent yet.
    pub held_from: Option<u64>,
    pub has_task: bool,
    backoff_count: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RetryMode {
    /// Immediately, using the current routes.
    Reroute,
    /// Immediately to this node, after `ASKING`.
    Asking(Address),
    /// After a pause.
    Later,
    /// After a pause, and key by key if the migration takes long.
    Migrating,
}

impl Retries {
    pub(super) fn is_holding(&self) -> bool {
        self.held_from.is_some()
    }

    pub(super) fn hold_from(&mut self, command: u64) {
        self.held_from.get_or_insert(command);
    }

    /// Schedules a retry. Returns `false` if the request has already been failing for `limit`.
    pub(super) fn add(&mut self, queue: &ReplyQueue, part_id: PartId, mode: RetryMode, limit: Duration) -> bool {
        if limit.is_zero() {
            return false;
        }
        let now = Instant::now();
        let (first, last) = self.failures.entry(part_id).or_insert((now, now));
        if now - std::mem::replace(last, now) > FAILURE_SERIES_GAP {
            *first = now;
        }
        if now - *first > limit {
            return false;
        }
        self.due.insert(part_id, mode);
        self.hold_from(queue.end());
        true
    }

    /// Whether a request has waited so long for a migration that it should be split into single keys.
    pub(super) fn has_waited_too_long(&self, part_id: PartId) -> bool {
        let Some((first, last)) = self.failures.get(&part_id) else { return false };
        *last - *first > SPLIT_AFTER || injected_bug("split-on-first-tryagain")
    }

    pub(super) fn next_backoff(&mut self) -> Duration {
        if self.due.values().all(|mode| matches!(mode, RetryMode::Reroute | RetryMode::Asking(_))) {
            return Duration::ZERO;
        }
        self.backoff_count = self.backoff_count.saturating_add(1);
        (BACKOFF_MIN * (1 << self.backoff_count.min(10))).min(BACKOFF_MAX)
    }
}
