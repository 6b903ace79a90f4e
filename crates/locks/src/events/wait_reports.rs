//! What this node has yet to tell its peers about waits. A client behind a load balancer can make each attempt through another node.

use lockgate_core::domain::{LockKey, MonotonicTime};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The size of one message. Further reports are dropped until it has been sent.
const QUEUED_BYTES_MAX: usize = 128 << 10;
/// Besides the name of the key and the owner.
const REPORT_BYTES: usize = 80;
/// Most first attempts are never repeated, so a flood of try-locks is not passed on.
const FIRST_ATTEMPTS_PER_SWEEP_MAX: usize = 256;

/// A wait, or a refused first attempt, as the node of its latest attempt knows it.
#[derive(Debug, Clone)]
pub struct WaitReport {
    pub key: LockKey,
    pub owner: Box<[u8]>,
    pub first_at: MonotonicTime,
    pub last_at: MonotonicTime,
    pub has_ended: bool,
}

impl WaitReport {
    pub(super) fn size_bytes(&self) -> usize {
        REPORT_BYTES + self.key.name.len() + self.owner.len()
    }
}

#[derive(Debug, Default)]
struct Queue {
    reports: Vec<WaitReport>,
    bytes: usize,
    first_attempt_count: usize,
}

#[derive(Debug, Default)]
pub(super) struct WaitReports {
    queue: Mutex<Queue>,
    pushed: Notify,
}

impl WaitReports {
    pub fn reset_limit(&self) {
        self.queue.lock().first_attempt_count = 0;
    }

    pub fn push_first_attempt(&self, report: impl FnOnce() -> WaitReport) {
        let has_room = || {
            let count = &mut self.queue.lock().first_attempt_count;
            *count += 1;
            *count <= FIRST_ATTEMPTS_PER_SWEEP_MAX
        };
        if has_room() {
            self.push(report);
        }
    }

    pub fn push(&self, report: impl FnOnce() -> WaitReport) {
        let report = report();
        let mut queue = self.queue.lock();
        if queue.bytes + report.size_bytes() <= QUEUED_BYTES_MAX {
            queue.bytes += report.size_bytes();
            queue.reports.push(report);
            self.pushed.notify_one();
        }
    }

    /// May also resolve without a report.
    pub async fn wait_for_report(&self) {
        self.pushed.notified().await;
    }

    pub fn take(&self) -> Vec<WaitReport> {
        let mut queue = self.queue.lock();
        queue.bytes = 0;
        std::mem::take(&mut queue.reports)
    }
}
