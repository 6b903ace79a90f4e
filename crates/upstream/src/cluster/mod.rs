//! Presents a cluster as one server. Each command goes to the node that serves its keys, and replies return in command order (`stream`).
//! A stateful connection is served by `connection`. Above `upstream`, only the recovery knows about slots.

pub mod announced;
mod connection;
mod control;
pub mod endpoint_type;
mod flush;
pub(crate) mod follow;
mod front;
pub mod identity;
mod invalidations;
pub mod map;
mod merge;
pub(crate) mod move_probe;
mod nodes;
mod redirect;
mod renewal_scripts;
mod route;
mod scan;
pub mod slot;
pub mod state;
mod state_commands;
mod stream;
pub mod written;

pub(crate) use self::nodes::{Cluster, NO_SLOT_MAP_REASON};
pub(crate) use self::route::scan_request_frame;
pub use self::route::{slot_of_command, stays_in_slot};
