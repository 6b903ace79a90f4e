//! A lock survives a master that fails over, restarts empty or restarts from older data.

mod abandoned_calls;
mod applications;
mod backups;
mod bound_holders;
mod brief_demotion;
mod cold_start;
mod collections;
mod commands;
mod copies;
mod databases;
mod ended_locks;
mod guards;
mod healthy_moves;
mod key_states;
mod late_nodes;
mod left_out;
mod libraries;
mod library_locks;
mod load;
mod lossy_moves;
mod lost_replies;
mod message_counts;
mod node_changes;
mod orderly_stop;
mod refusals;
mod rejoining;
mod returns;
mod set_locks;
mod shared_locks;
mod shared_masters;
mod slot_map_changes;
mod slot_moves;
mod stalled_master;
mod stalled_moves;
mod stop_in_outage;
mod successive_holders;
mod takeover;
mod topologies;
mod undelivered_grants;
mod under_load;
mod unprotected;
mod unrecovered_slots;
mod waiting_calls;
mod without_channels;

/// A node has noticed the end of a lock after 2 s of contact, however it ended.
const NOTICE_TIME: std::time::Duration = std::time::Duration::from_millis(2500);
