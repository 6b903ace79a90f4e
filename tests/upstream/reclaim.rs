//! A lock survives a master that fails over, restarts empty or restarts from older data.

mod abandoned_calls;
mod bound_holders;
mod client;
mod collections;
mod commands;
mod deployment;
mod ended_locks;
mod key_states;
mod late_nodes;
mod left_out;
mod libraries;
mod library_locks;
mod load;
mod lost_replies;
mod node_changes;
mod orderly_stop;
mod recovery;
mod returns;
mod set_locks;
mod shared_locks;
mod shared_masters;
mod slot_moves;
mod successive_holders;
mod topologies;
mod under_load;
mod unprotected;
pub mod upstream;
