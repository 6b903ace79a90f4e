//! The nodes that kept leases and have died or restarted without a goodbye, and those that may keep leases and are no peers yet. No I/O.

use std::collections::VecDeque;

use lockgate_core::domain::MonotonicTime;

#[derive(Debug)]
struct CrashedNode {
    name: String,
    was_peer: bool,
    crashed_at: MonotonicTime,
    /// The longest silence during one of this node's earlier subscriptions, in µs.
    longest_silence_us: u64,
}

/// A node that is not subscribed hears nobody, so only the time of one subscription counts as another node's silence.
#[derive(Debug, Default)]
pub struct CrashedNodes(VecDeque<CrashedNode>);

impl CrashedNode {
    fn silence_us(&self, subscribed_since: Option<MonotonicTime>, now: MonotonicTime) -> u64 {
        let current_us = subscribed_since.map_or(0, |since| now.micros_since(since.max(self.crashed_at)));
        current_us.max(self.longest_silence_us)
    }
}

impl CrashedNodes {
    /// Beyond `count_max` nodes, the one that crashed first is forgotten.
    pub fn insert(&mut self, name: String, was_peer: bool, now: MonotonicTime, count_max: usize) {
        self.remove(&name);
        if self.0.len() >= count_max {
            self.0.pop_front();
        }
        self.0.push_back(CrashedNode { name, was_peer, crashed_at: now, longest_silence_us: 0 });
    }

    pub fn remove(&mut self, name: &str) {
        self.0.retain(|node| node.name != name);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|node| &*node.name)
    }

    pub fn is_unmet(&self, name: &str) -> bool {
        self.0.iter().any(|node| node.name == name && !node.was_peer)
    }

    pub fn on_subscription_lost(&mut self, subscribed_since: Option<MonotonicTime>, now: MonotonicTime) {
        for node in &mut self.0 {
            node.longest_silence_us = node.silence_us(subscribed_since, now);
        }
    }

    /// For how long this node has been subscribed without hearing from `name`; 0 if that is not a crashed node.
    pub fn silence_ms(&self, name: &str, subscribed_since: Option<MonotonicTime>, now: MonotonicTime) -> u64 {
        let node = self.0.iter().find(|node| node.name == name);
        node.map_or(0, |node| node.silence_us(subscribed_since, now) / 1000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime(ms * 1000)
    }

    #[test]
    fn an_outage_of_the_upstream_does_not_count_as_silence() {
        let mut nodes = CrashedNodes::default();
        nodes.insert("a:1".into(), true, at(1000), 8);
        assert_eq!(nodes.silence_ms("a:1", Some(at(0)), at(3000)), 2000);
        nodes.on_subscription_lost(Some(at(0)), at(5000));
        assert_eq!(nodes.silence_ms("a:1", None, at(60_000)), 4000);
        assert_eq!(nodes.silence_ms("a:1", Some(at(60_000)), at(61_000)), 4000);
        assert_eq!(nodes.silence_ms("a:1", Some(at(60_000)), at(69_000)), 9000);
        assert_eq!(nodes.silence_ms("b:1", Some(at(0)), at(69_000)), 0);
    }

    #[test]
    fn the_silence_of_a_node_that_is_lost_again_starts_anew() {
        let mut nodes = CrashedNodes::default();
        nodes.insert("a:1".into(), true, at(1000), 8);
        nodes.on_subscription_lost(Some(at(0)), at(50_000));
        nodes.insert("a:1".into(), true, at(70_000), 8);
        assert_eq!(nodes.silence_ms("a:1", Some(at(60_000)), at(71_000)), 1000);
        assert_eq!(nodes.names().count(), 1);
    }
}
