//! What a node answers about its history.

use std::sync::Arc;

use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::response::{KeyEvent, KeyHistory};
use lockgate_node::peers::{OrEmpty, RPC_RESPONSE_BYTES_MAX, Rows, take_up_to_bytes};

use crate::history::{HistoryEntry, HistoryKind};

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
    /// Keeps as many of the latest events as fit into a response.
    pub fn to_response(&self) -> KeyHistory {
        let size = |entry: &&HistoryEntry| entry.owner.len() + entry.client.as_bytes().len();
        let count = take_up_to_bytes(self.entries.iter().rev(), RPC_RESPONSE_BYTES_MAX, size).count();
        let (omitted, entries) = self.entries.split_at(self.entries.len() - count);
        let since_us = omitted.iter().map(|entry| entry.at_us).fold(self.since_us, u64::max);
        let to_event = |entry: &HistoryEntry| KeyEvent {
            kind: entry.kind.name().into(),
            at_us: entry.at_us,
            owner: entry.owner.clone(),
            hold: entry.hold.map_or(0, |hold| hold.0),
            elapsed_ms: OrEmpty(entry.elapsed_ms),
            client: entry.client.clone(),
        };
        KeyHistory {
            since_us,
            has_dropped_events: self.has_dropped_events || !omitted.is_empty(),
            events: Rows(entries.iter().map(to_event).collect()),
        }
    }

    /// Skips the events that this version does not know.
    pub fn from_response(KeyHistory { since_us, has_dropped_events, events }: KeyHistory, node: Arc<str>) -> Self {
        let to_entry = |event: KeyEvent| {
            Some(HistoryEntry {
                kind: HistoryKind::parse(&event.kind)?,
                at_us: event.at_us,
                owner: event.owner,
                hold: HoldId::from_number(event.hold),
                elapsed_ms: event.elapsed_ms.0,
                client: event.client,
                node: node.clone(),
                other: None,
                lease_end_us: None,
                counted: None,
            })
        };
        let entries = events.0.into_iter().filter_map(to_entry).collect();
        NodeHistory { node, since_us, has_dropped_events, entries }
    }
}
