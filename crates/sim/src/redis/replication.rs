//! A server's role in replication, and why it may refuse writes.

use std::fmt::Write;

use super::address::{HOST, ServerIndex, port_of};
use super::reply::Reply;

/// Why a master takes no writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteRefusal {
    /// It is at `maxmemory`.
    OutOfMemory,
    /// It has fewer replicas than `min-replicas-to-write`.
    NoReplicas,
}

#[derive(Debug, Clone, Default)]
pub struct Replication {
    /// `None` on a master.
    pub master: Option<ServerIndex>,
    pub is_link_up: bool,
    /// Grows with each write.
    pub offset: u64,
    /// The connected replicas and their offsets.
    pub replicas: Vec<(ServerIndex, u64)>,
    pub refusal: Option<WriteRefusal>,
}

impl Replication {
    /// Fails with the error that a write gets.
    pub fn check_write(&self, needs_memory: bool) -> Result<(), Reply> {
        let line = match self.refusal {
            _ if self.master.is_some() => "READONLY You can't write against a read only replica.",
            Some(WriteRefusal::NoReplicas) => "NOREPLICAS Not enough good replicas to write.",
            Some(WriteRefusal::OutOfMemory) if needs_memory => {
                "OOM command not allowed when used memory > 'maxmemory'."
            }
            _ => return Ok(()),
        };
        Err(Reply::Error(line.into()))
    }

    /// The lines of `INFO replication`, except the replication IDs.
    pub fn info(&self) -> String {
        let mut text = match self.master {
            None => "role:master\r\n".to_owned(),
            Some(master) => format!(
                "role:slave\r\nmaster_host:{HOST}\r\nmaster_port:{}\r\nmaster_link_status:{}\r\nslave_repl_offset:{}\r\n",
                port_of(master),
                if self.is_link_up { "up" } else { "down" },
                self.offset
            ),
        };
        let _ = write!(text, "connected_slaves:{}\r\n", self.replicas.len());
        if self.refusal == Some(WriteRefusal::NoReplicas) {
            text.push_str("min_slaves_good_slaves:0\r\n");
        }
        for (at, (replica, offset)) in self.replicas.iter().enumerate() {
            let _ =
                write!(text, "slave{at}:ip={HOST},port={},state=online,offset={offset},lag=0\r\n", port_of(*replica));
        }
        let _ = write!(text, "master_repl_offset:{}\r\n", self.offset);
        text
    }
}
