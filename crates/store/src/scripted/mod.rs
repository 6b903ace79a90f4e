//! Locks on a single master, or on the masters of a cluster. Each lock operation is one Lua script.

pub(crate) mod decode;
pub(crate) mod encode;
mod known_values;
mod plain_sets;
pub(crate) mod record;
pub(crate) mod runner;
pub(crate) mod store;
