//! Deterministic simulations of Lockgate, and the conformance tests of its Lua scripts (docs/testing/simulations.md). Tests only.

#![cfg(test)]

mod check_counts;
mod conformance;
mod links;
mod process;
mod quorum;
mod redis;
mod wait_queue;
