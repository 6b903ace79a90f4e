//! What reclaim reports to statistics, metrics and health.

/// A snapshot of this node's reclaim state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReclaimStatus {
    /// Leases that were written back or lengthened on a new master.
    pub reclaimed: u64,
    /// Leases that could not be written back, because the key had another holder.
    pub conflicts: u64,
    /// Recoveries that this node has completed, and their total duration.
    pub recoveries: u64,
    pub recovery_us: u64,
    /// The masters on which lock commands are waiting for a recovery.
    pub recovering_masters: u64,
    /// The leases in this node's registry.
    pub protected_locks: u64,
    /// The registry's size, which `failover.memory` limits.
    pub registry_bytes: u64,
    /// Held locks that did not fit into the registry.
    pub locks_over_memory: u64,
    /// The live peers of format 1. A failover can lose the locks that they acknowledge.
    pub format_1_nodes: Vec<String>,
    /// Set while the upstream refuses a command that reclaim needs. The locks in the registry are then unprotected.
    pub refusal: Option<String>,
}
