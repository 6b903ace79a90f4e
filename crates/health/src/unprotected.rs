//! Health reasons for locks that a failover can lose, because a recovery cannot restore them. No I/O.

use super::{HealthReason, HealthReport};

/// Points off the health score. Locks still work, so the status stays `ok` and the node stays ready.
const UNPROTECTED_PENALTY: u8 = 15;
/// Lower, because it ends with the upgrade.
const OLD_FORMAT_PENALTY: u8 = 5;
/// Lower, because it ends by itself.
const LOST_NODE_PENALTY: u8 = 5;
/// Maximum node IDs in one message.
const NAMED_NODES_MAX: usize = 5;

/// The held locks that a recovery cannot restore, by cause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnprotectedLocks {
    /// This node's locks that did not fit into `failover.memory`.
    pub over_memory: u64,
    /// This node's locks whose values are too large.
    pub oversized: u64,
    /// This node's locks that are no string, hash or sorted set.
    pub of_other_type: u64,
    /// This node's locks that their rule's `reclaim` leaves out. That is intended, so they are no health reason.
    pub left_out_by_rule: u64,
    /// An upper bound on the locks of nodes that ended without passing them on. Every node reports the same ones.
    pub of_lost_nodes: u64,
    /// This node's `LOCK.*` locks with a lease of over a minute, while no peer has a copy of them.
    pub uncopied: u64,
    /// This node's locks, while a master can evict keys.
    pub evictable: u64,
    /// The upstream's error, while it refuses a command that a recovery needs.
    pub refusal: Option<String>,
    /// This node's locks that are unprotected because of `refusal`, or that it may not read.
    pub refused: u64,
    /// The IDs of the live peers that are too old to run beside this node.
    pub too_old_nodes: Vec<String>,
}

impl UnprotectedLocks {
    /// The counts with their metric labels.
    pub fn counts_by_reason(&self) -> [(&'static str, u64); 8] {
        [
            ("memory", self.over_memory),
            ("permission", self.refused),
            ("size", self.oversized),
            ("type", self.of_other_type),
            ("rule", self.left_out_by_rule),
            ("lost_node", self.of_lost_nodes),
            ("no_peer", self.uncopied),
            ("eviction", self.evictable),
        ]
    }

    pub fn total(&self) -> u64 {
        self.counts_by_reason().iter().map(|(_, count)| count).sum()
    }

    /// The most serious first.
    fn reasons(&self) -> Vec<HealthReason> {
        let mut reasons = Vec::new();
        if let Some(refusal) = self.refusal.as_deref().or((self.refused > 0).then_some("reading them")) {
            let message = format!(
                "{} unprotected against a failover, because the upstream refuses a command that a recovery needs \
                 ({refusal}); give the URL's user the permissions in docs/deploy/permissions.md",
                count_of_locks(self.refused)
            );
            reasons.push(HealthReason { code: "unprotected_permission", penalty: UNPROTECTED_PENALTY, message });
        }
        if self.over_memory > 0 {
            let message = format!(
                "{} unprotected against a failover, because failover.memory is full; raise it and restart this node",
                count_of_locks(self.over_memory)
            );
            reasons.push(HealthReason { code: "unprotected_memory", penalty: UNPROTECTED_PENALTY, message });
        }
        if self.oversized > 0 {
            let message = format!(
                "{} unprotected against a failover, because of a value of over 1 KB in a string, or over 16 KB in a \
                 hash or sorted set; keep data out of lock keys",
                count_of_locks(self.oversized)
            );
            reasons.push(HealthReason { code: "unprotected_size", penalty: UNPROTECTED_PENALTY, message });
        }
        if self.of_other_type > 0 {
            let message = format!(
                "{} unprotected against a failover, because only strings, hashes and sorted sets are restored; narrow the \
                 rule if these keys are data, or give it reclaim = \"none\"",
                count_of_locks(self.of_other_type)
            );
            reasons.push(HealthReason { code: "unprotected_type", penalty: UNPROTECTED_PENALTY, message });
        }
        if self.of_lost_nodes > 0 {
            let message = format!(
                "up to {} unprotected against a failover, because no node has yet taken over from one that ended; \
                 that takes some seconds, and a lock without a stored name is protected again from its next extension",
                count_of_locks(self.of_lost_nodes)
            );
            reasons.push(HealthReason { code: "unprotected_lost_node", penalty: LOST_NODE_PENALTY, message });
        }
        if !self.too_old_nodes.is_empty() {
            let message = format!(
                "the guarantees do not hold beside nodes of version 0.4.0 or earlier ({}), which are too old to run beside this \
                 one; upgrade or stop these nodes",
                list_nodes(&self.too_old_nodes)
            );
            reasons.push(HealthReason { code: "mixed_formats", penalty: OLD_FORMAT_PENALTY, message });
        }
        if self.evictable > 0 {
            let message = format!(
                "{} unprotected, because a master can evict keys when it is full; set its maxmemory-policy to noeviction",
                count_of_locks(self.evictable)
            );
            // The reason `evicts` lowers the score.
            reasons.push(HealthReason { code: "unprotected_eviction", penalty: 0, message });
        }
        if self.uncopied > 0 {
            let message = format!(
                "{} unprotected if this node fails together with the master, because no other node has a copy of leases of over a \
                 minute; run a second node",
                count_of_locks(self.uncopied)
            );
            // A single node is a valid choice.
            reasons.push(HealthReason { code: "unprotected_no_peer", penalty: 0, message });
        }
        reasons
    }
}

fn list_nodes(ids: &[String]) -> String {
    let (named, others) = ids.split_at(ids.len().min(NAMED_NODES_MAX));
    let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    named.join(", ") + &others
}

fn count_of_locks(count: u64) -> String {
    if count == 1 { "1 lock is".to_owned() } else { format!("{count} locks are") }
}

impl HealthReport {
    /// Adds a reason for each cause of unprotected locks. Only the most serious one lowers the score.
    pub fn with_unprotected_locks(self, unprotected: &UnprotectedLocks) -> HealthReport {
        let mut added = unprotected.reasons();
        added.iter_mut().skip(1).for_each(|reason| reason.penalty = 0);
        let reasons = [self.reasons.as_slice(), &added].concat();
        HealthReport { unprotected_locks: unprotected.total(), ..self.with_reasons(reasons) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HealthStatus;

    #[test]
    fn protected_locks_and_those_that_a_rule_leaves_out_cost_nothing() {
        let left_out = UnprotectedLocks { left_out_by_rule: 3, ..UnprotectedLocks::default() };
        let report = HealthReport::default().with_unprotected_locks(&left_out);
        assert_eq!((report.score, report.unprotected_locks, report.reasons), (100, 3, vec![]));
        let report = HealthReport::default().with_unprotected_locks(&UnprotectedLocks::default());
        assert_eq!((report.score, report.unprotected_locks, report.reasons), (100, 0, vec![]));
    }

    #[test]
    fn each_cause_has_a_count_and_a_fix_and_the_status_stays_ok() {
        let report = HealthReport::default().with_unprotected_locks(&UnprotectedLocks {
            over_memory: 1,
            oversized: 50_000,
            of_other_type: 600_000,
            left_out_by_rule: 7_000_000,
            too_old_nodes: (1..=7).map(|number| format!("n{number}")).collect(),
            of_lost_nodes: 4000,
            uncopied: 0,
            evictable: 0,
            refusal: Some("NOPERM info".into()),
            refused: 20,
        });
        assert_eq!((report.status, report.score, report.unprotected_locks), (HealthStatus::Ok, 85, 7_654_021));
        let expected = [
            ("unprotected_permission", ["20 locks are unprotected", "(NOPERM info); give"]),
            ("unprotected_memory", ["1 lock is unprotected", "failover.memory is full; raise it"]),
            ("unprotected_size", ["50000 locks are unprotected", "over 1 KB in a string"]),
            ("unprotected_type", ["600000 locks are unprotected", "reclaim = \"none\""]),
            ("unprotected_lost_node", ["up to 4000 locks are unprotected", "from its next extension"]),
            ("mixed_formats", ["(n1, n2, n3, n4, n5 and 2 more)", "upgrade or stop these nodes"]),
        ];
        assert_eq!(report.reasons.len(), expected.len());
        for (reason, (code, parts)) in report.reasons.iter().zip(expected) {
            assert!(reason.code == code && parts.iter().all(|part| reason.message.contains(part)), "{reason:?}");
        }
    }
}
