//! What a node keeps of a recovery until it has stored the guards that the recovery calls for.

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::SlotSet;

use super::markers::KnownMarker;
use super::registration::Grantors;

/// The leases of one node that a recovery has not restored.
#[derive(Debug, Clone)]
pub(super) struct MissingLeases {
    /// The node that ends their guard when it returns. `None` if they may be those of nodes that it has not told of.
    pub node: Option<String>,
    pub until: MonotonicTime,
}

/// A recovery for which this node has yet to decide whether its slots need a guard.
#[derive(Debug, Clone)]
pub(super) struct UnreconciledRecovery {
    pub number: u64,
    pub epoch: String,
    pub slots: SlotSet,
    pub completed_at: MonotonicTime,
    pub present_nodes: Vec<String>,
    pub has_silent_nodes: bool,
    /// The guards that had begun before it. Empty if this node has not followed its slots, and so cannot tell.
    pub earlier_guards: Vec<u64>,
    /// The markers of the earlier registers. Empty after a move, because a marker says nothing about keys that have moved.
    pub markers: Vec<KnownMarker>,
    /// The grantors of the earlier registers, until this node has listed them in the new one.
    pub expected: Grantors,
    /// Until this node has stored guards for them.
    pub missing: Vec<MissingLeases>,
}
