//! The scheduled retries of a stream, and their backoff. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::queue::{ReplyQueue, SubrequestId};
use lockgate_config::url::Address;
use lockgate_core::domain::FastMap;

/// A request's retry timeout restarts if two failures are this far apart, because the request was blocking on its node in between.
const RETRY_WINDOW_RESET_AFTER: Duration = Duration::from_secs(1);
/// The initial retry backoff, which doubles with each retry.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(50);
/// After this many redirects in a row, each further one waits for the backoff too.
const IMMEDIATE_REDIRECTS_MAX: u32 = 16;
/// How long a command whose keys are on two nodes waits for the migration before it is split into single keys.
const MIGRATION_WAIT_MAX: Duration = Duration::from_millis(50);

/// The requests that wait to be resent. While any do, new commands are paused, so that they keep their order.
#[derive(Default)]
pub(super) struct RetrySchedule {
    pub pending: BTreeMap<SubrequestId, RetryMode>,
    /// The times of each request's first and latest failure.
    failure_times: FastMap<SubrequestId, (Instant, Instant)>,
    /// Commands with this sequence number or a higher one are not sent until the retries finish.
    pub paused_from_seq: Option<u64>,
    pub has_retry_task: bool,
    backoff_count: u32,
    redirect_count: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RetryMode {
    /// Retry at once, on the slot's current master.
    Reroute,
    /// Retry at once on this node, preceded by `ASKING`.
    Asking(Address),
    /// Retry after a backoff.
    Later,
    /// Retry after a backoff. If the slot migration takes long, split the command into one per key.
    Migrating,
}

impl RetrySchedule {
    pub(super) fn is_sending_paused(&self) -> bool {
        self.paused_from_seq.is_some()
    }

    pub(super) fn pause_sending_from(&mut self, command: u64) {
        self.paused_from_seq.get_or_insert(command);
    }

    /// Schedules a retry. Returns `false` if the request has already been failing for `limit`.
    pub(super) fn add(&mut self, queue: &ReplyQueue, part_id: SubrequestId, mode: RetryMode, limit: Duration) -> bool {
        if limit.is_zero() {
            return false;
        }
        let now = Instant::now();
        let (first, last) = self.failure_times.entry(part_id).or_insert((now, now));
        if now - std::mem::replace(last, now) > RETRY_WINDOW_RESET_AFTER {
            *first = now;
        }
        if now - *first > limit {
            return false;
        }
        self.pending.insert(part_id, mode);
        self.pause_sending_from(queue.next_seq());
        true
    }

    /// Whether a request has waited so long for a migration that it should be split into single keys.
    pub(super) fn should_split_per_key(&self, part_id: SubrequestId) -> bool {
        let Some((first, last)) = self.failure_times.get(&part_id) else { return false };
        *last - *first > MIGRATION_WAIT_MAX
    }

    pub(super) fn next_backoff(&mut self) -> Duration {
        let are_redirects = self.pending.values().all(|mode| matches!(mode, RetryMode::Reroute | RetryMode::Asking(_)));
        // Two masters can keep naming each other, as when the importer of a slot has been demoted.
        self.redirect_count = self.redirect_count.saturating_add(u32::from(are_redirects));
        if are_redirects && self.redirect_count <= IMMEDIATE_REDIRECTS_MAX {
            return Duration::ZERO;
        }
        self.backoff_count = self.backoff_count.saturating_add(1);
        (BACKOFF_MIN * (1 << self.backoff_count.min(10))).min(BACKOFF_MAX)
    }
}
