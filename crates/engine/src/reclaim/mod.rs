//! Reclaim: writes this node's leases back to a master that may have lost them, before any node grants there.
//!
//! `masters` runs a `follower` for each master, which opens its epochs. For a new epoch that takes a `recovery`, in which nodes keep in
//! step through a `round`. Meanwhile `upkeep` and `forwarded` keep the registry true, and at shutdown `hand_over` passes it on.

mod follower;
mod forwarded;
mod hand_over;
mod masters;
mod messages;
mod recovery;
mod round;
mod upkeep;

pub use forwarded::{LeaseKeeping, RecoveredEpochs};
pub use hand_over::hand_over_leases;
pub use masters::follow_masters;
pub use messages::answer_peer_rpc;
pub use upkeep::maintain_registry;
