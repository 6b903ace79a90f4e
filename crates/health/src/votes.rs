//! Keeps the latest check of which quorum masters can vote to grant a lock. A check runs only when a client asks for a health report.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use lockgate_core::domain::MonotonicTime;

/// A health report reuses the last check of the masters' votes if that check started at most this long ago.
const VOTE_CHECK_MAX_AGE_MS: u64 = 200;
/// How long a health request waits for a new check of which masters can vote.
const VOTE_CHECK_TIMEOUT: Duration = Duration::from_millis(800);

/// Why a reachable master's vote does not count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QuorumVoteProblem {
    /// The master has restarted, so its vote is ignored for another `left_ms`. `is_new` means that its vote has never counted, as in a
    /// newly set up quorum.
    Guarded { left_ms: u64, is_new: bool },
    /// The master refuses lock scripts with this error.
    Refusing(String),
}

/// The address of each master that cannot vote, and the reason.
pub type QuorumVoteProblems = Vec<(String, QuorumVoteProblem)>;

/// Passes requests and results between the tasks that report health and the task that checks which masters can vote.
#[derive(Default)]
pub struct QuorumVoteCheck {
    latest_result: Mutex<Option<(MonotonicTime, QuorumVoteProblems)>>,
    check_requested: Notify,
    result_published: Notify,
}

impl QuorumVoteCheck {
    /// Resolves when a health report needs a new check of the masters.
    pub async fn wait_for_request(&self) {
        self.check_requested.notified().await;
    }

    /// Stores the result of the check that began at `started`.
    pub fn publish_result(&self, problems: QuorumVoteProblems, started: MonotonicTime) {
        *self.latest_result.lock() = Some((started, problems));
        self.result_published.notify_waiters();
    }

    /// Requests a new check of the masters unless the last one is recent, and waits briefly for the result.
    pub async fn refresh(&self, now: MonotonicTime) {
        let result = self.result_published.notified();
        if self.request_if_stale(VOTE_CHECK_MAX_AGE_MS, now) {
            // If the check times out, the next health request uses its result.
            let _ = tokio::time::timeout(VOTE_CHECK_TIMEOUT, result).await;
        }
    }

    /// Requests a new check of the masters if the last one is older than `age_ms`. Returns whether a check was requested.
    pub fn request_if_stale(&self, age_ms: u64, now: MonotonicTime) -> bool {
        let is_old = self.latest_result.lock().as_ref().is_none_or(|(at, _)| now.micros_since(*at) / 1000 >= age_ms);
        if is_old {
            self.check_requested.notify_one();
        }
        is_old
    }

    /// The problems that the last check found. A restarted master's remaining exclusion time is updated to `now`.
    pub fn latest_problems(&self, now: MonotonicTime) -> QuorumVoteProblems {
        let Some((at, mut problems)) = self.latest_result.lock().clone() else { return Vec::new() };
        problems.retain_mut(|(_, problem)| match problem {
            QuorumVoteProblem::Guarded { left_ms, .. } => {
                *left_ms = left_ms.saturating_sub(now.micros_since(at) / 1000);
                *left_ms > 0
            }
            QuorumVoteProblem::Refusing(_) => true,
        });
        problems
    }
}
