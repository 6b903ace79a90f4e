//! A simulated upstream: a model of the parts of Redis that Lockgate uses, which runs the real Lua scripts, behind a network that delays
//! data and breaks connections. It uses tokio's clock, which tests can advance, and seeded randomness.
//!
//! `conformance` compares the model with a real redis-server.

pub mod data;
mod hash;
pub mod journal;
pub mod lua;
pub mod net;
pub mod reply;
pub mod request_forms;
pub mod server;
mod sorted_set;
