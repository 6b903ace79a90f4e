//! The parts of the lock service that only a quorum of masters needs.

mod master_links;
mod writes;

pub use master_links::watch_quorum_masters;
pub use writes::QuorumWrites;
