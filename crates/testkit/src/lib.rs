//! Support for the integration tests: real servers and Lockgate processes that stop with the test, raw connections, fault-injecting relays,
//! and polling helpers.

#![allow(clippy::unwrap_used)]

pub mod admin;
pub mod certificates;
pub mod circle;
pub mod clusters;
pub mod holder;
pub mod lockgate;
pub mod meddler;
pub mod network;
pub mod node;
pub mod program;
pub mod quorum;
pub mod relay;
pub mod reply;
pub mod sentinels;
pub mod server;
pub mod speaker;
pub mod stage;
pub mod tools;
pub mod wait;
pub mod wire;
pub mod words;

pub use admin::Admin;
pub use certificates::{Certificates, TlsWire};
pub use circle::Circle;
pub use clusters::Cluster;
pub use lockgate::Lockgate;
pub use node::Node;
pub use quorum::Quorum;
pub use reply::Reply;
pub use sentinels::Watched;
pub use server::{RedisServer, ServerKind};
pub use speaker::Speaker;
pub use stage::Stage;
pub use wait::{PATIENCE, SetAtEnd, eventually, within};
pub use wire::{Wire, command};
