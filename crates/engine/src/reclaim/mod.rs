//! Reclaim: writes this node's leases back to a master that may have lost them, before any node grants there.
//!
//! `masters` runs a `follower` for each master, which opens its epochs. For a new epoch that takes a `recovery`, in which nodes keep in
//! step through a `round`, and each runs its `redo`. A node that has just started may wait for `earlier_nodes` first. Meanwhile `upkeep` keeps the registry true. At shutdown
//! `hand_over` passes the registry on, and `departed_nodes` deals with the leases that no peer has received.
//! In a cluster, `slots` recovers the slots that were moving when a master failed.

mod departed_nodes;
mod earlier_nodes;
mod follower;
mod hand_over;
mod lease_counts;
mod ledger_transfer;
mod masters;
mod messages;
mod reclaimer;
mod records;
mod recovery;
mod redo;
mod round;
mod set_locks;
mod slots;
mod upkeep;

pub use departed_nodes::DepartedNodes;
pub use hand_over::LeaseHandOver;
pub use lease_counts::write_lease_counts;
pub use ledger_transfer::LedgerTransfer;
pub use masters::follow_masters;
pub use messages::{RPC_CHECK_ALL, ReclaimPeers};
pub use reclaimer::Reclaimer;
pub use set_locks::adopt_set_locks;
pub use upkeep::maintain_registry;
