//! Detects which nodes have left or gone silent, from the polls of the rosters by a node without channels. No I/O.
//!
//! It counts polls and not time, so that neither an outage nor a pause of this node makes another one seem gone.

use std::collections::BTreeMap;

use lockgate_core::domain::MonotonicTime;

use crate::logic::Roster;

/// A successor rewrites the lease count of a lost node with a slightly later time, which is no sign of life.
const HEARTBEAT_GAP_MIN_MS: u64 = 50;

/// Numbers of polls.
#[derive(Debug, Clone, Copy)]
pub struct PollThresholds {
    /// A node that no roster has listed for this many polls has left. One poll is not enough, because a master that has lost writes also
    /// lacks the node until its recovery begins.
    pub until_left: u64,
    pub until_silent: u64,
}

#[derive(Debug, Default)]
struct ListedNode {
    absent_polls: u64,
    /// The time in its latest lease count, and for how many polls that has been the latest.
    counted_at: MonotonicTime,
    unchanged_polls: u64,
    is_silent: bool,
}

#[derive(Debug, Default)]
pub struct ListedNodes {
    nodes: BTreeMap<String, ListedNode>,
    departure_count: u64,
}

impl ListedNodes {
    /// Records one poll of all masters. Returns the nodes that have left the rosters.
    pub fn record_poll(&mut self, rosters: &[Roster], thresholds: PollThresholds) -> Vec<String> {
        for node in self.nodes.values_mut() {
            node.absent_polls += 1;
            node.unchanged_polls += 1;
        }
        for (name, _) in rosters.iter().flat_map(Roster::nodes) {
            self.nodes.entry(name.to_owned()).or_default().absent_polls = 0;
        }
        for (name, count) in rosters.iter().flat_map(Roster::lease_counts) {
            let node = self.nodes.entry(name.to_owned()).or_default();
            node.absent_polls = 0;
            if count.at >= node.counted_at.plus_ms(HEARTBEAT_GAP_MIN_MS) {
                (node.counted_at, node.unchanged_polls) = (count.at, 0);
            }
        }
        for node in self.nodes.values_mut() {
            let was_silent = std::mem::replace(&mut node.is_silent, node.unchanged_polls >= thresholds.until_silent);
            self.departure_count += u64::from(node.absent_polls == 1 || (node.is_silent && !was_silent));
        }
        let has_left = |node: &ListedNode| node.absent_polls >= thresholds.until_left;
        let left: Vec<String> =
            self.nodes.iter().filter(|(_, node)| has_left(node)).map(|(name, _)| name.clone()).collect();
        self.nodes.retain(|_, node| !has_left(node));
        left
    }

    /// Whether `node` has stopped renewing its lease count, which a running node does while it has leases.
    pub fn is_silent(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.is_silent)
    }

    /// Rises when a node may have left leases behind.
    pub fn departure_count(&self) -> u64 {
        self.departure_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: PollThresholds = PollThresholds { until_left: 2, until_silent: 2 };

    fn with_count_at(ms: u64) -> [Roster; 1] {
        [Roster::from_iter([(b"mark:b:1".to_vec(), format!("{} 0 1 9", ms * 1000).into_bytes())])]
    }

    #[test]
    fn a_node_is_silent_while_its_count_stays_and_has_left_when_it_stays_absent() {
        let mut nodes = ListedNodes::default();
        let silences = [100, 100, 100, 101, 300].map(|ms| {
            nodes.record_poll(&with_count_at(ms), PATIENCE);
            nodes.is_silent("b:1")
        });
        assert_eq!((silences, nodes.departure_count()), ([false, false, true, true, false], 1));
        assert_eq!([(); 2].map(|()| nodes.record_poll(&[Roster::default()], PATIENCE)), [vec![], vec!["b:1"]]);
    }
}
