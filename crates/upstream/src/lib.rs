//! The servers behind Lockgate: master discovery, shared and dedicated links, failure detection, and the embedded server.
//!
//! From the bottom up: `transport` has sockets, `connect` opens a connection, `link` runs one, and `links` manages all of a worker's links
//! to one server. `cluster` presents many servers as one, `topology` finds the master, `router` follows it, and `call` sends single
//! commands. `epoch` holds lock scripts back from a master that may have lost writes. `client_scripts` brings the clients' scripts to
//! the servers that lack them.

mod any_master;
pub mod call;
pub mod capabilities;
pub mod client_scripts;
pub mod cluster;
pub mod confirmation;
pub mod connect;
pub mod embedded;
pub mod epoch;
pub mod link;
pub mod links;
pub mod lock_masters;
pub mod ordered_watch;
pub mod replica_list;
mod replication_info;
mod reported_replicas;
pub mod router;
pub mod servers;
pub mod topology;
pub mod transport;
mod wire;

pub use replication_info::ReplicationInfo;
pub use wire::info_field;
