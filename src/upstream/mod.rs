//! The servers behind Lockgate: master discovery, shared and dedicated links, failure detection, and the embedded server.

pub mod admission;
pub mod alive;
pub mod breaker;
pub mod call;
pub mod caller;
pub mod cluster;
pub mod deferred;
mod deployment;
pub mod dial;
pub mod embedded;
pub mod facts;
mod idle;
mod informed;
pub mod link;
pub mod links;
pub mod lost;
pub mod misfit;
mod outgoing;
pub mod own;
mod pace;
pub mod peers;
pub mod pipe;
pub mod pools;
pub mod reach;
mod replaced;
mod replicas;
pub mod router;
pub mod scripts;
pub mod sentinel;
pub mod servers;
mod service_login;
#[cfg(test)]
pub mod simulated;
pub mod socket;
pub mod stuck;
pub mod topology;
pub mod turn;
mod warm;
pub mod watch;

pub use crate::url;
