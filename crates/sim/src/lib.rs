//! Deterministic simulations of Lockgate, and the conformance tests of its Lua scripts (docs/testing/simulations.md). Tests only.

#![cfg(test)]

use lockgate_allocator as _;

mod check_counts;
mod conformance;
mod env;
mod injected;
mod links;
mod process;
mod quorum;
mod redis;
mod wait_queue;
