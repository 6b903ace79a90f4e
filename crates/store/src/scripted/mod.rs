//! Locks on a single master, or on the masters of a cluster. Each lock operation is one Lua script.

pub(crate) mod decode;
pub(crate) mod encode;
mod form;
pub(crate) mod record;
pub(crate) mod runner;
mod set_commands;
pub(crate) mod store;
