//! The health reason for a node that has just started, and waits for earlier nodes. No I/O.

use crate::{HealthReason, HealthReport};

/// Points off the health score. The status stays `ok`, because nothing has failed, and readiness keeps clients away.
const STARTING_PENALTY: u8 = 10;

impl HealthReport {
    /// `wait` says why and for how long this node grants nothing.
    pub fn with_start_wait(self, wait: Option<String>) -> HealthReport {
        let added = wait.map(|message| HealthReason { code: "starting", penalty: STARTING_PENALTY, message });
        let reasons = self.reasons.iter().cloned().chain(added).collect();
        self.with_reasons(reasons)
    }
}
