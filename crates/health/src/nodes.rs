//! The health reasons that concern the other nodes. No I/O.

use crate::{HealthReason, HealthReport};

/// `docs/deploy/sizing.md` has the calculation.
const NODES_MAX: usize = 200;
/// Points off the health score. The status stays `ok`, because locks still work.
const TOO_MANY_NODES_PENALTY: u8 = 10;
/// The status is `degraded`, because such nodes do not protect each other's locks.
const OTHER_SECRET_PENALTY: u8 = 25;

impl HealthReport {
    pub fn with_rejected_messages(self, is_rejecting: bool) -> HealthReport {
        let added = is_rejecting.then(|| HealthReason {
            code: "other_secret",
            penalty: OTHER_SECRET_PENALTY,
            message: "another node's messages have a wrong signature, so the nodes do not protect each other's locks; give all nodes \
                      the same nodes.secret, whose default is the upstream's password"
                .to_owned(),
        });
        let reasons = self.reasons.iter().cloned().chain(added).collect();
        self.with_reasons(reasons)
    }

    /// `count` includes this node.
    pub fn with_node_count(self, count: usize) -> HealthReport {
        let added = (count > NODES_MAX).then(|| HealthReason {
            code: "many_nodes",
            penalty: TOO_MANY_NODES_PENALTY,
            message: format!(
                "{count} nodes share this upstream, and it should have at most {NODES_MAX}; replace sidecars with a few shared nodes, \
                 or spread the nodes over several upstreams"
            ),
        });
        let reasons = self.reasons.iter().cloned().chain(added).collect();
        self.with_reasons(reasons)
    }
}
