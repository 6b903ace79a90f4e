//! Keeps the latest check of which quorum masters can vote to grant a lock. A check runs only when a client asks for a health report.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use lockgate_core::domain::MonotonicTime;

/// A health report reuses the last check of the masters' votes if that check started at most this long ago.
const FRESH_MS: u64 = 200;
/// How long a health request waits for a new check of which masters can vote.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(800);

/// Why a reachable master's vote does not count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoteProblem {
    /// The master has restarted, so its vote is ignored for another `left_ms`. `is_new` means that its vote has never counted, as in a
    /// newly set up quorum.
    Guarded { left_ms: u64, is_new: bool },
    /// The master refuses lock scripts with this error.
    Refusing(String),
}

/// The address of each master that cannot vote, and the reason.
pub type VoteProblems = Vec<(String, VoteProblem)>;

/// Passes requests and results between the tasks that report health and the task that checks which masters can vote.
#[derive(Default)]
pub struct VoteChecks {
    latest: Mutex<Option<(MonotonicTime, VoteProblems)>>,
    requests: Notify,
    results: Notify,
}

impl VoteChecks {
    /// Resolves when a health report needs a new check of the masters.
    pub async fn requested(&self) {
        self.requests.notified().await;
    }

    /// Stores the result of the check that began at `started`.
    pub fn publish(&self, problems: VoteProblems, started: MonotonicTime) {
        *self.latest.lock() = Some((started, problems));
        self.results.notify_waiters();
    }

    /// Requests a new check of the masters unless the last one is recent, and waits briefly for the result.
    pub async fn refresh(&self, now: MonotonicTime) {
        let result = self.results.notified();
        if self.request_if_older(FRESH_MS, now) {
            // If the check times out, the next health request uses its result.
            let _ = tokio::time::timeout(REFRESH_TIMEOUT, result).await;
        }
    }

    /// Requests a new check of the masters if the last one is older than `age_ms`. Returns whether a check was requested.
    pub fn request_if_older(&self, age_ms: u64, now: MonotonicTime) -> bool {
        let is_old = self.latest.lock().as_ref().is_none_or(|(at, _)| now.since_us(*at) / 1000 >= age_ms);
        if is_old {
            self.requests.notify_one();
        }
        is_old
    }

    /// The problems that the last check found. A restarted master's remaining exclusion time is updated to `now`.
    pub fn problems(&self, now: MonotonicTime) -> VoteProblems {
        let Some((at, mut problems)) = self.latest.lock().clone() else { return Vec::new() };
        problems.retain_mut(|(_, problem)| match problem {
            VoteProblem::Guarded { left_ms, .. } => {
                *left_ms = left_ms.saturating_sub(now.since_us(at) / 1000);
                *left_ms > 0
            }
            VoteProblem::Refusing(_) => true,
        });
        problems
    }
}
