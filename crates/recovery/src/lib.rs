//! Restores locks on a master that has lost writes, and takes over the leases of nodes that have left.
//!
//! It owns the recovery of a master or of moved slots, in which all nodes take part (the protocol is in `logic`), the lease indexes from
//! which another node takes over, the orderly stop, the copies of long leases, and the register with its restart guards.
//!
//! It promises that no lock is granted on a new master until every node has restored its leases there, or has been silent for the grace
//! period. The record of each lease, and the gate that holds lock scripts back, are in `lockgate_store` and `lockgate_upstream`, because they
//! must see every script. `docs/contributing/internals/recovery.md` describes the protocol.

mod assembly;
mod checks;
mod cold_start;
mod connections;
mod context;
mod departed_nodes;
mod epoch_round;
mod former_homes;
mod former_rosters;
mod index_requests;
mod index_writer;
mod index_writes;
mod lease_counts;
mod logic;
mod lookup;
mod master_monitor;
mod masters;
mod messages;
mod records;
mod register;
mod restorer;
mod roster_polls;
mod round;
mod set_locks;
mod slot_rounds;
mod status;
mod stop;
mod storage;
mod successor;
mod takeover_requests;

pub use assembly::assemble;
pub use checks::{LIMIT_SETTING, LeaseChecks, maintain_ledgers};
pub use context::RecoveryContext;
pub use departed_nodes::take_over_leases;
pub use former_rosters::delete_former_rosters;
pub use index_requests::IndexRequests;
pub use index_writer::IndexWriter;
pub use lease_counts::write_lease_counts;
pub use logic::Roster;
pub use logic::register::register_fields;
pub use masters::follow_masters;
pub use messages::RecoveryPeers;
pub use register::copy_long_leases;
pub use register::registrars::Registrars;
pub use roster_polls::poll_rosters;
pub use set_locks::adopt_set_locks;
pub use status::{RecoveryState, RecoveryStatus};
pub use stop::OrderlyStop;
