//! Support for the integration tests: real servers and Lockgate processes that stop with the test, raw connections, a fault-injecting relay,
//! and polling helpers.

#![allow(clippy::unwrap_used)]

pub mod admin;
pub mod certificates;
pub mod cli_syntax;
pub mod client;
pub mod clusters;
pub mod deployment;
pub mod fake_node;
pub mod fixture;
pub mod lockgate;
pub mod managed;
pub mod multi_node;
pub mod network;
pub mod newer_server;
pub mod node;
pub mod program;
pub mod quorum;
pub mod relay;
pub mod reply;
pub mod sentinels;
pub mod server;
pub mod tools;
pub mod upstream;
pub mod wait;
pub mod wire;

pub use admin::Admin;
pub use certificates::{Certificates, TlsConnection};
pub use clusters::Cluster;
pub use fake_node::FakeNode;
pub use fixture::Fixture;
pub use lockgate::{Lockgate, NO_COLD_START_WAIT};
pub use managed::{ManagedService, Profile};
pub use multi_node::MultiNodeFixture;
pub use newer_server::NewerServer;
pub use node::Node;
pub use quorum::Quorum;
pub use reply::Reply;
pub use sentinels::SentinelDeployment;
pub use server::{RedisServer, ServerKind};
pub use wait::{SetOnDrop, TIMEOUT, eventually, poll_until};
pub use wire::{Wire, command};
