//! The latest check of which masters of a quorum can vote for a new holder. A check runs only when health is requested.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use lockgate_core::domain::MonotonicTime;

/// A check that started this recently is fresh, in ms.
const FRESH_MS: u64 = 200;
/// How long a health request waits for a fresh check.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(800);

/// Why a reachable master's vote does not count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoteProblem {
    /// The restart guard excludes the master for `left_ms`. With `is_new`, its vote has never counted, so the quorum may be new.
    Guarded { left_ms: u64, is_new: bool },
    /// The master refuses lock scripts with this error.
    Refusing(String),
}

/// The masters with a problem, by address.
pub type VoteProblems = Vec<(String, VoteProblem)>;

/// Shared between the task that runs the check and the tasks that report health.
#[derive(Default)]
pub struct VoteChecks {
    latest: Mutex<Option<(MonotonicTime, VoteProblems)>>,
    requests: Notify,
    results: Notify,
}

impl VoteChecks {
    /// Resolves when a check is wanted.
    pub async fn requested(&self) {
        self.requests.notified().await;
    }

    /// Stores the result of the check that began at `started`.
    pub fn publish(&self, problems: VoteProblems, started: MonotonicTime) {
        *self.latest.lock() = Some((started, problems));
        self.results.notify_waiters();
    }

    /// Requests a check unless the latest is fresh, and waits briefly for it.
    pub async fn refresh(&self, now: MonotonicTime) {
        let result = self.results.notified();
        if self.request_if_older(FRESH_MS, now) {
            // A late result serves the next request.
            let _ = tokio::time::timeout(REFRESH_TIMEOUT, result).await;
        }
    }

    /// Requests a check if the latest is older than `age_ms`, and returns whether it did.
    pub fn request_if_older(&self, age_ms: u64, now: MonotonicTime) -> bool {
        let is_old = self.latest.lock().as_ref().is_none_or(|(at, _)| now.since_us(*at) / 1000 >= age_ms);
        if is_old {
            self.requests.notify_one();
        }
        is_old
    }

    /// The latest problems, with the guards counted down to `now`.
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
