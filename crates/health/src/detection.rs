//! Health reasons for locks that may go undetected, and are then forwarded as data. No I/O.

use crate::score::{HealthReason, HealthReport};

/// Points off the health score. The locks work as on Redis, so the status stays `ok`.
const REFUSAL_PENALTY: u8 = 2;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DetectionProblems {
    /// Keys or families were recently forgotten for lack of memory.
    pub is_full: bool,
    /// The upstream's error, if it has recently denied a client's user a read.
    pub denied_read: Option<String>,
    /// The upstream's error, while it refuses to store what was detected.
    pub storage_refusal: Option<String>,
}

impl HealthReport {
    pub fn with_detection_problems(self, problems: &DetectionProblems) -> HealthReport {
        // A busy application fills the memory with its sessions, which is no fault.
        let full = problems.is_full.then(|| HealthReason {
            code: "detection_memory",
            penalty: 0,
            message: "limits.fair_memory is full, so the oldest keys are forgotten, and a lock among them is detected only by a \
                      later release; raise it, or declare the lock keys with a rule"
                .to_owned(),
        });
        let denied = problems.denied_read.as_ref().map(|error| HealthReason {
            code: "detection_denied",
            penalty: REFUSAL_PENALTY,
            message: format!(
                "locks are forwarded as data, because a client's user may not run a read that detection needs ({error}); give it \
                 the permissions in docs/deploy/permissions.md, or declare its lock keys with a rule"
            ),
        });
        let unstored = problems.storage_refusal.as_ref().map(|error| HealthReason {
            code: "detection_unstored",
            penalty: REFUSAL_PENALTY,
            message: format!(
                "detected locks are forgotten when the nodes restart, because lockgate:detected cannot be read or written \
                 ({error}); give the URL's user the permissions in docs/deploy/permissions.md"
            ),
        });
        let reasons = self.reasons.iter().cloned().chain([denied, unstored, full].into_iter().flatten()).collect();
        self.with_reasons(reasons)
    }
}
