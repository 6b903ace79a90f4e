//! A simulated upstream: a model of the parts of Redis that Lockgate uses, which runs the real Lua scripts, behind a network that delays
//! data and breaks connections. It uses tokio's clock, which tests can advance, and seeded randomness.
//!
//! `conformance` compares the model with a real redis-server.

pub mod address;
pub mod cluster_view;
mod commands;
pub mod data;
pub mod deployment;
mod hash;
pub mod journal;
pub mod lua;
pub mod net;
pub mod replication;
pub mod reply;
pub mod request_forms;
pub mod sentinel_view;
pub mod server;
mod sorted_set;
