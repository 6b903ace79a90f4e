//! The servers behind Lockgate: master discovery, shared and dedicated links, failure detection, and the embedded server.

pub mod auth_check;
pub mod breaker;
pub mod budget;
pub mod call;
pub mod caller;
pub mod cluster;
pub mod connect;
pub mod dedicated;
pub mod deferred;
mod deployment;
pub mod embedded;
pub mod hold;
mod idle;
pub mod incompatibility;
mod info_permissions;
pub mod link;
pub mod links;
pub mod liveness;
pub mod lost;
pub mod peers;
pub mod pipe;
pub mod pools;
mod replaced;
mod replicas;
pub mod router;
mod rtt;
pub mod scripts;
pub mod sentinel;
pub mod servers;
mod service_login;
#[cfg(test)]
pub mod simulated;
pub mod socket;
pub mod stuck;
pub mod topology;
pub mod upstream_info;
mod warm_up;
pub mod watch;
mod write_buffer;

pub use crate::url;
