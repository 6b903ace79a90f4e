//! Reclaim: writes this node's leases back to a master that may have lost them, before any node grants there.
//!
//! `masters` runs a `follower` for each master, which opens its epochs through an `epoch_round`. In a cluster it also runs the `slot_rounds`
//! for the slots that have moved. Both are a `round`, in which the nodes keep in step while each runs its `redo`. A node that has just
//! started may wait for `earlier_nodes` first. Meanwhile `upkeep` keeps the registry true. At shutdown `hand_over` passes the registry on,
//! and `departed_nodes` deals with the leases that no peer has received.

mod connections;
mod departed_nodes;
mod earlier_nodes;
mod epoch_round;
mod follower;
mod format_4;
mod hand_over;
mod lease_counts;
mod ledger_transfer;
mod lookup;
mod masters;
mod messages;
mod reclaimer;
mod records;
mod redo;
mod round;
mod set_locks;
mod slot_rounds;
mod strict;
mod upkeep;

pub use departed_nodes::DepartedNodes;
pub use hand_over::LeaseHandOver;
pub use lease_counts::write_lease_counts;
pub use ledger_transfer::LedgerTransfer;
pub use masters::follow_masters;
pub use messages::{RPC_CHECK_ALL, ReclaimPeers};
pub use reclaimer::Reclaimer;
pub use set_locks::adopt_set_locks;
pub use strict::Registrars;
pub use upkeep::maintain_registry;
