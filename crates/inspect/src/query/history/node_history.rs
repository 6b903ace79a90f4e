//! What a node answers about its history.

use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::{RPC_RESPONSE_BYTES_MAX, RpcArgs, encode_number, parse_number, take_up_to_bytes};

use crate::history::{HistoryEntry, HistoryKind};

/// RPC fields per event: name, time, owner, hold, duration, client.
const RPC_FIELDS_PER_EVENT: usize = 6;

/// One node's events of a key, or of a search.
#[derive(Debug)]
pub(super) struct NodeHistory {
    pub node: Arc<str>,
    /// The Unix time since which no event is missing.
    pub since_us: u64,
    /// `since_us` is later than the node's start.
    pub has_dropped_events: bool,
    /// In the order of recording.
    pub entries: Vec<HistoryEntry>,
}

impl NodeHistory {
    /// Encodes `since_us`, `has_dropped_events` and as many of the latest events as fit into a response.
    pub fn encode(&self) -> RpcArgs {
        let size = |entry: &&HistoryEntry| entry.owner.len() + entry.client.as_bytes().len();
        let count = take_up_to_bytes(self.entries.iter().rev(), RPC_RESPONSE_BYTES_MAX, size).count();
        let (omitted, entries) = self.entries.split_at(self.entries.len() - count);
        let since_us = omitted.iter().map(|entry| entry.at_us).fold(self.since_us, u64::max);
        let mut fields =
            vec![encode_number(since_us), encode_number(u8::from(self.has_dropped_events || !omitted.is_empty()))];
        for HistoryEntry { kind, at_us, owner, hold, elapsed_ms, client, .. } in entries {
            let hold = hold.map_or(0, |hold| hold.0);
            let elapsed = elapsed_ms.map(encode_number).unwrap_or_default();
            let name = kind.name().as_bytes().to_vec();
            let client = client.as_bytes().to_vec();
            fields.extend([name, encode_number(at_us), owner.clone(), encode_number(hold), elapsed, client]);
        }
        fields
    }

    /// Skips the events that this version does not know.
    pub fn decode(fields: &[Vec<u8>], node: Arc<str>) -> Option<NodeHistory> {
        let [since, has_dropped_events, events @ ..] = fields else { return None };
        let decode_entry = |fields: &[Vec<u8>]| {
            let [name, at, owner, hold, elapsed, client] = fields else { return None };
            Some(HistoryEntry {
                kind: HistoryKind::parse(name)?,
                at_us: parse_number(at)?,
                owner: owner.clone(),
                hold: HoldId::from_number(parse_number(hold)?),
                elapsed_ms: parse_number(elapsed),
                client: ClientLabel::from_bytes(client),
                node: node.clone(),
                other: None,
                lease_end_us: None,
            })
        };
        let entries = events.chunks(RPC_FIELDS_PER_EVENT).filter_map(decode_entry).collect();
        Some(NodeHistory {
            node,
            since_us: parse_number(since)?,
            has_dropped_events: has_dropped_events == b"1",
            entries,
        })
    }
}
