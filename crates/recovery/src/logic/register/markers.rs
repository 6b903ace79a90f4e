//! Markers, which spare a master the restart guard for a node whose writes it is known to have.
//!
//! A grantor that removes a silent node writes a marker in the same update, and so after that node's last permit has ended. Replication and
//! persistence keep a prefix of all writes. A later master that has this very marker therefore has every lease which that node has
//! acknowledged on the marker's master, in the slots that have not moved.

use lockgate_core::recovery::SlotSet;

use super::fields::{Marker, Register};
use super::guards::hash_of;
use super::plan::MasterFacts;

/// A marker that this node has read, and what it vouches for.
#[derive(Debug, Clone)]
pub(super) struct KnownMarker {
    node: String,
    marker: Marker,
    /// The guards for that node's leases that had begun by then. A later one is for a later registration.
    guard_ids: Vec<u64>,
    slots: SlotSet,
}

/// The markers in `register` of the nodes that have not registered again.
pub(super) fn known_markers(register: &Register, master: &MasterFacts) -> Vec<KnownMarker> {
    let markers = register.markers().filter_map(|(node, marker)| Some((node, marker?)));
    let to_known = |(node, marker): (&str, Marker)| {
        let guards = register.guards().into_iter().filter(|(_, guard)| guard.node_hash == hash_of(node));
        let slots = marker.places.matching(&master.places).without(&master.closed_slots);
        KnownMarker { node: node.to_owned(), guard_ids: guards.map(|(id, _)| id).collect(), slots, marker }
    };
    markers.filter(|(node, _)| register.grantor(node).is_none()).map(to_known).collect()
}

/// The slots in which the master of `register` has all leases that the guard `guard_id` stands for. `markers` are from before its recovery.
pub(super) fn vouched_slots(markers: &[KnownMarker], guard_id: u64, register: &Register) -> SlotSet {
    let is_kept = |known: &&KnownMarker| {
        register.markers().any(|(node, marker)| node == known.node && marker.as_ref() == Some(&known.marker))
    };
    let mut slots = SlotSet::default();
    let vouching = markers.iter().filter(|known| known.guard_ids.contains(&guard_id)).filter(is_kept);
    vouching.for_each(|known| slots.extend_from(&known.slots));
    slots
}
