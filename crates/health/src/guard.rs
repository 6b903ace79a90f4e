//! The health reasons of the restart guard, of `failover.strict` and of a master that evicts. No I/O.

use lockgate_core::recovery::EVICTION_ADVICE;

use crate::{HealthReason, HealthReport};

/// What the reason of a restart guard tells an operator to run.
pub const END_GUARD_COMMAND: &str = "lockgate locks end-guard";
/// Points off the health score. The status is `degraded` and not `down`, because holders and data are served.
const NO_GRANTS_PENALTY: u8 = 50;
/// The status stays `ok`, because every update that turns the setting on passes through this state.
const UNLISTED_NODES_PENALTY: u8 = 10;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuardProblems {
    /// Why this node cannot register with a master, and so grants nothing there.
    pub obstacle: Option<String>,
    pub is_strict: bool,
    /// Why it cannot, and grants there all the same.
    pub exemption: Option<String>,
    pub guard: Option<RestartGuard>,
    /// The live peers that no master lists as grantors.
    pub unlisted_nodes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestartGuard {
    pub left_ms: u64,
    /// `None` outside a cluster.
    pub slot_count: Option<usize>,
    /// The time of its end, for operators.
    pub until: String,
}

impl HealthReport {
    pub fn with_eviction_stop(self, stops_grants: bool) -> HealthReport {
        let message = || format!("no LOCK.* lock is granted on a master that evicts keys; {EVICTION_ADVICE}");
        let added =
            stops_grants.then(|| HealthReason { code: "evicted", penalty: NO_GRANTS_PENALTY, message: message() });
        let reasons = self.reasons.iter().cloned().chain(added).collect();
        self.with_reasons(reasons)
    }

    pub fn with_guard_problems(self, problems: Option<GuardProblems>) -> HealthReport {
        let Some(GuardProblems { obstacle, is_strict, exemption, guard, unlisted_nodes }) = problems else {
            return self;
        };
        let code = if is_strict { "strict_refused" } else { "register_refused" };
        // An outage explains it better.
        let is_away = self.of_masters().flat_map(|master| &master.reasons).any(|reason| reason.code == "away");
        let obstacle =
            obstacle.filter(|_| !is_away).map(|message| HealthReason { code, penalty: NO_GRANTS_PENALTY, message });
        // Its cause has a reason of its own, which lowers the score.
        let exemption = exemption.map(|message| HealthReason { code: "no_register", penalty: 0, message });
        let guard = guard.map(|RestartGuard { left_ms, slot_count, until }| {
            let place = slot_count.map(|count| format!(" in {count} slots")).unwrap_or_default();
            let message = format!(
                "a master may have lost locks that no running node knows, so no lock is granted{place} until {until} \
                 (another {} s); if no holder is left, run '{END_GUARD_COMMAND}'",
                left_ms.div_ceil(1000)
            );
            HealthReason { code: "restart_guard", penalty: NO_GRANTS_PENALTY, message }
        });
        let unlisted = Some(unlisted_nodes).filter(|nodes| !nodes.is_empty()).map(|nodes| {
            let message = format!("failover.strict does not hold until these nodes have it too: {}", nodes.join(", "));
            HealthReason { code: "strict_partial", penalty: UNLISTED_NODES_PENALTY, message }
        });
        let reasons =
            self.reasons.iter().cloned().chain(obstacle).chain(exemption).chain(guard).chain(unlisted).collect();
        self.with_reasons(reasons)
    }
}
