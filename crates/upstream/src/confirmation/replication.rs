//! Says where a server is in its replication stream, and turns replication offsets into times. No I/O.
//!
//! What the replicas are known to have lags by up to a second, so a node that is cut off can send `lock.lost` for a lease that they do
//! have.

use std::collections::VecDeque;

use crate::ReplicationInfo;
use crate::wire::denial_line;
use lockgate_config::url::Address;
use lockgate_core::domain::MonotonicTime;

/// How many of a master's offsets are kept. A replica that lags behind all of them shows no progress.
const OFFSET_SAMPLES_MAX: usize = 32;

/// A position in a replication stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamPosition {
    pub replication_id: Vec<u8>,
    pub offset: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicationReport {
    Master {
        position: StreamPosition,
        replicas: Vec<Address>,
    },
    Replica {
        master: Address,
        position: StreamPosition,
        /// The Sentinels list it.
        is_announced: bool,
        /// Its priority is not 0, so the Sentinels can promote it.
        has_priority: bool,
    },
    /// Lockgate's user may not ask. Contains the error line.
    Denied(String),
}

impl ReplicationReport {
    /// `None` for any other reply, such as `-BUSY`.
    pub fn parse(reply: &[u8]) -> Option<Self> {
        if let Some(line) = denial_line(reply) {
            return Some(ReplicationReport::Denied(line));
        }
        let info = ReplicationInfo(reply);
        let position = StreamPosition { replication_id: info.replication_id()?.to_vec(), offset: info.offset()? };
        if info.is_master() {
            let listed = info.replicas().into_iter().flat_map(|list| list.replicas);
            let replicas = listed.map(|replica| Address::Tcp { host: replica.host, port: replica.port }).collect();
            return Some(ReplicationReport::Master { position, replicas });
        }
        let is_announced = info.is_announced();
        let has_priority = info.is_promotable();
        Some(ReplicationReport::Replica { master: info.master()?, position, is_announced, has_priority })
    }
}

/// A master's recent offsets, oldest first, each with the send time of its query.
#[derive(Debug, Default)]
pub struct OffsetHistory {
    replication_id: Vec<u8>,
    samples: VecDeque<(MonotonicTime, u64)>,
}

impl OffsetHistory {
    pub fn record(&mut self, position: StreamPosition, sent_at: MonotonicTime) {
        if position.replication_id != self.replication_id {
            *self = OffsetHistory { replication_id: position.replication_id, samples: VecDeque::new() };
        }
        if self.samples.len() == OFFSET_SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((sent_at, position.offset));
    }

    pub fn is_same_stream(&self, position: &StreamPosition) -> bool {
        position.replication_id == self.replication_id
    }

    /// A replica at `position` has every write that the master had answered by the returned time.
    pub fn replicated_at(&self, position: &StreamPosition) -> Option<MonotonicTime> {
        let reached = self.samples.iter().rev().find(|(_, offset)| *offset <= position.offset);
        reached.filter(|_| self.is_same_stream(position)).map(|(sent_at, _)| *sent_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_roles_and_a_denial_are_recognized() {
        let position = StreamPosition { replication_id: b"a".to_vec(), offset: 7 };
        let master = b"$9\r\nrole:master\r\nmaster_replid:a\r\nmaster_replid2:0\r\nmaster_repl_offset:7\r\n";
        assert_eq!(
            ReplicationReport::parse(master),
            Some(ReplicationReport::Master { position: position.clone(), replicas: Vec::new() })
        );
        let replica = b"role:slave\r\nmaster_host:h\r\nmaster_port:1\r\nslave_repl_offset:7\r\nmaster_replid:a\r\n";
        let master = Address::Tcp { host: "h".into(), port: 1 };
        assert_eq!(
            ReplicationReport::parse(replica),
            Some(ReplicationReport::Replica { master, position, is_announced: true, has_priority: true })
        );
        assert_eq!(ReplicationReport::parse(b"-NOPERM no\r\n"), Some(ReplicationReport::Denied("NOPERM no".into())));
        assert_eq!(ReplicationReport::parse(b"-BUSY Redis is busy\r\n"), None);
    }
}
