//! The health reason for permissions that the URL's user lacks. No I/O.

use crate::{HealthReason, HealthReport};

/// Points off the health score. The status stays `ok`, because a lack that stops locks has a reason of its own or fails readiness.
const MISSING_PERMISSION_PENALTY: u8 = 2;

impl HealthReport {
    /// `problem` names what is missing, and the command that grants it.
    pub fn with_permission_problem(self, problem: Option<String>) -> HealthReport {
        let added =
            problem.map(|message| HealthReason { code: "permissions", penalty: MISSING_PERMISSION_PENALTY, message });
        let reasons = self.reasons.iter().cloned().chain(added).collect();
        self.with_reasons(reasons)
    }
}
