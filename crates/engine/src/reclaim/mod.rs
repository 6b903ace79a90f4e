//! Reclaim: writes this node's leases back to a master that may have lost them, before any node grants there.

mod status;

pub use status::ReclaimStatus;
