//! Health reasons for masters that this node cannot confirm. No I/O.

use super::score::DOWN_PENALTY;
use super::{HealthReason, HealthReport};
use lockgate_upstream::confirmation::{ConfirmationReport, MasterUnconfirmed};

/// Points off the health score if other shards still work. The same as for a master that is down.
const UNCONFIRMED_SHARD_PENALTY: u8 = 30;
/// Points off the health score for a missing permission. The status stays `ok`.
const DENIED_PENALTY: u8 = 10;

impl HealthReport {
    pub fn with_confirmation(self, confirmation: &ConfirmationReport) -> HealthReport {
        let ConfirmationReport { masters, cut_off_masters, denial } = confirmation;
        let mut reasons = self.reasons.clone();
        if !cut_off_masters.is_empty() {
            let penalty = if cut_off_masters.len() == *masters { DOWN_PENALTY } else { UNCONFIRMED_SHARD_PENALTY };
            let message = format!(
                "this node acknowledges no leases on {}, because {MasterUnconfirmed}; check the network, and see \
                 docs/operate/troubleshooting.md#split-brain",
                cut_off_masters.join(", ")
            );
            reasons.push(HealthReason { code: "unconfirmed", penalty, message });
        }
        if let Some(denial) = denial {
            let message = format!(
                "{denial}, so this node may stop granting while most Sentinels or cluster masters are unreachable, or tell \
                 bound holders too early; give Lockgate the permissions in docs/deploy/permissions.md on every server"
            );
            reasons.push(HealthReason { code: "confirmation_denied", penalty: DENIED_PENALTY, message });
        }
        self.with_reasons(reasons)
    }
}
