//! Defines the inputs and the result of planning a node's next update of one register. The update applies as a whole or not at all, and so
//! does the [`Plan`].

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{SlotPlacements, SlotSet};

use super::fields::GrantorStatus;
use super::guards::{Guards, MasterClock};
use crate::logic::RosterEdit;

/// What the plan asks of the node that it runs on.
pub trait GrantorNode {
    fn now(&self) -> MonotonicTime;
    /// The longest `LOCK.*` lease that the settings allow.
    fn lease_max_ms(&self) -> u64;
    /// Whether this node may have a lease with time left.
    fn has_leases(&self) -> bool;
    /// Whether this node can exchange messages with the others.
    fn has_channels(&self) -> bool;
    /// None of this node's leases has more time left.
    fn longest_lease_left_ms(&self) -> u64;
    fn host(&self) -> &str;
    /// Whether this node gets messages from `node` at present.
    fn is_peer(&self, node: &str) -> bool;
    /// Whether the process of `node`, which ran on `host`, is known to have ended.
    fn has_ended(&self, node: &str, host: &str) -> bool;
    /// Whether a running node has all leases of `node`, which has stopped.
    fn has_taken_over(&self, node: &str) -> bool;
    /// Set once this node has begun to stop, and acknowledges no more leases.
    fn departure(&self) -> Option<Departure>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// All its leases are in its lease indexes.
    Stopped,
    /// It has no leases, or another node has them.
    Left,
}

#[derive(Debug, Clone, Default)]
pub struct MasterFacts {
    pub slots: SlotSet,
    pub places: SlotPlacements,
    /// The slots that wait for a round, which may find that they have lost keys.
    pub closed_slots: SlotSet,
    /// The slot of its register, in a cluster.
    pub roster_slot: Option<u16>,
    /// No other server is known to have replaced it.
    pub is_confirmed: bool,
    /// Some slots of the cluster still await a recovery.
    pub may_have_lost_keys: bool,
    /// It evicts keys, so nothing new is granted on it.
    pub is_evicting: bool,
    /// The master's present epoch began at least `age_when_seen_ms` before this time.
    pub seen_at: MonotonicTime,
    pub age_when_seen_ms: u64,
    pub was_promoted: bool,
    pub clock: MasterClock,
}

#[derive(Debug, Clone, Default)]
pub struct Plan {
    pub edits: Vec<RosterEdit>,
    /// The other nodes should read the register at once.
    pub concerns_peers: bool,
    /// This node's entry says that it has stopped or left.
    pub departure: Option<Departure>,
    /// `None` without edits.
    pub(super) status: Option<GrantorStatus>,
    /// The bound in this node's entry.
    pub(super) bound_ms: u64,
    pub(super) guards: Guards,
    /// This update reconciles the register: its guards cover all that the master's recoveries may have missed.
    pub(super) is_reconciling: bool,
    /// The master's slots for which this node cannot tell whether they have lost leases.
    pub(super) unknown_slots: SlotSet,
    pub(super) made_at: MonotonicTime,
    pub(super) recovery_count: u64,
}
