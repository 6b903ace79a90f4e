//! What a `LOCK.HISTORY` reply lacks. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::node_history::NodeHistory;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gap {
    Silent,
    Lost,
    Stopped,
    NoHistory,
    Busy,
    AuditLog,
    UnreadLocks,
    OutOfTime,
}

impl Gap {
    pub fn reason(self) -> &'static str {
        match self {
            Gap::Silent => "it did not answer",
            Gap::Lost => "it was lost",
            Gap::Stopped => "it has stopped",
            Gap::NoHistory => "it keeps no history",
            Gap::Busy => "it is busy with other searches",
            Gap::AuditLog => "a part of its audit log was not written, or could not be read in time",
            Gap::UnreadLocks => {
                "it cannot reach the master of some locks, so it may show a hold that goes on as expired"
            }
            Gap::OutOfTime => "its search ran out of time before the earliest events; narrow the pattern or the time",
        }
    }
}

/// How far back a node has all events.
#[derive(Debug, Clone, Copy)]
pub(super) struct Start {
    pub since_us: u64,
    /// `since_us` is not simply the node's start.
    pub has_dropped_events: bool,
}

#[derive(Debug, Default)]
pub(super) struct Gaps {
    pub missing: BTreeSet<(Arc<str>, Gap)>,
    pub starts: BTreeMap<Arc<str>, Start>,
}

impl Gaps {
    pub fn add(&mut self, node: &Arc<str>, gap: Gap) {
        self.missing.insert((node.clone(), gap));
    }

    pub fn silent_nodes(&self) -> Vec<Arc<str>> {
        self.missing.iter().filter(|(_, gap)| *gap == Gap::Silent).map(|(node, _)| node.clone()).collect()
    }

    pub fn add_memory(&mut self, NodeHistory { node, since_us, has_dropped_events, .. }: NodeHistory) {
        self.starts.insert(node, Start { since_us, has_dropped_events });
    }

    /// The audit log continues the memory of `node`, or stands in for it.
    pub fn add_audit_log(&mut self, node: &Arc<str>, since_us: u64) {
        self.missing.remove(&(node.clone(), Gap::NoHistory));
        let start = self.starts.entry(node.clone()).or_insert(Start { since_us, has_dropped_events: true });
        start.since_us = start.since_us.min(since_us);
    }

    /// A run of `node` has ended, and had events that the reply may need.
    pub fn add_ended_run(&mut self, node: &Arc<str>, has_said_goodbye: bool) {
        match self.starts.get_mut(node) {
            // The node runs again, and its start says how far back it reaches.
            Some(start) => start.has_dropped_events = true,
            None if self.missing.iter().any(|(known, _)| known == node) => {}
            None => self.add(node, if has_said_goodbye { Gap::Stopped } else { Gap::Lost }),
        }
    }

    /// Adds the gaps of another key.
    pub fn merge(&mut self, other: Gaps) {
        self.missing.extend(other.missing);
        for (node, start) in other.starts {
            let known = self.starts.entry(node).or_insert(start);
            known.since_us = known.since_us.max(start.since_us);
            known.has_dropped_events |= start.has_dropped_events;
        }
    }
}
