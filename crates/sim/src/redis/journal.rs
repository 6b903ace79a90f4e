//! A record of the state in which each command has left the keys that it wrote, whatever their type.

use super::data::Entry;
use super::server::Snapshot;

/// One step in the history of database 0.
#[derive(Debug)]
pub enum Event {
    Write(Write),
    /// Another server has become the master, with this data.
    Takeover(Snapshot),
}

/// The effect of one command, script or transaction on one key.
#[derive(Debug)]
pub struct Write {
    /// Unix time in µs.
    pub at_us: u64,
    pub node_index: Option<usize>,
    /// The encoded command.
    pub request: Vec<u8>,
    pub key: Vec<u8>,
    /// `None` also if the command has not declared the key, and for Lockgate's own keys.
    pub before: Option<Entry>,
    pub after: Option<Entry>,
}
