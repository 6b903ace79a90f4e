//! The health reason for an upstream that has too many nodes. No I/O.

use crate::{HealthReason, HealthReport};

/// `docs/deploy/sizing.md` has the calculation.
const NODES_MAX: usize = 200;
/// Points off the health score. The status stays `ok`, because locks still work.
const TOO_MANY_NODES_PENALTY: u8 = 10;

impl HealthReport {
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
