//! A lock survives a master that fails over, restarts empty or restarts from older data.

mod abandoned_calls;
mod backups;
mod bound_holders;
mod client;
mod collections;
mod deployment;
mod ended_locks;
mod late_nodes;
mod libraries;
mod library_locks;
mod load;
mod lost_replies;
mod node_changes;
mod orderly_stop;
mod recovery;
mod rejoining;
mod set_locks;
mod shared_locks;
mod slot_moves;
mod stop_in_outage;
mod topologies;
mod undelivered_grants;
mod under_load;
mod unprotected;
pub mod upstream;
