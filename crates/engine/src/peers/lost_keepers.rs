//! The nodes that kept leases and have died or restarted without a goodbye. No I/O.

use std::collections::VecDeque;

use lockgate_core::domain::MonotonicTime;

#[derive(Debug)]
struct LostKeeper {
    name: String,
    lost_at: MonotonicTime,
    /// The longest silence during one of this node's earlier subscriptions, in µs.
    longest_silence_us: u64,
}

/// A node that is not subscribed hears nobody, so only the time of one subscription counts as another node's silence.
#[derive(Debug, Default)]
pub struct LostKeepers(VecDeque<LostKeeper>);

impl LostKeeper {
    fn silence_us(&self, subscribed_since: Option<MonotonicTime>, now: MonotonicTime) -> u64 {
        let current_us = subscribed_since.map_or(0, |since| now.micros_since(since.max(self.lost_at)));
        current_us.max(self.longest_silence_us)
    }
}

impl LostKeepers {
    /// Beyond `count_max` nodes, the one that was lost first is forgotten.
    pub fn insert(&mut self, name: String, now: MonotonicTime, count_max: usize) {
        self.remove(&name);
        if self.0.len() >= count_max {
            self.0.pop_front();
        }
        self.0.push_back(LostKeeper { name, lost_at: now, longest_silence_us: 0 });
    }

    pub fn remove(&mut self, name: &str) {
        self.0.retain(|keeper| keeper.name != name);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|keeper| &*keeper.name)
    }

    pub fn on_subscription_lost(&mut self, subscribed_since: Option<MonotonicTime>, now: MonotonicTime) {
        for keeper in &mut self.0 {
            keeper.longest_silence_us = keeper.silence_us(subscribed_since, now);
        }
    }

    /// For how long this node has listened in vain for `name`; 0 if that is not a lost node.
    pub fn silence_ms(&self, name: &str, subscribed_since: Option<MonotonicTime>, now: MonotonicTime) -> u64 {
        let keeper = self.0.iter().find(|keeper| keeper.name == name);
        keeper.map_or(0, |keeper| keeper.silence_us(subscribed_since, now) / 1000)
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
        let mut keepers = LostKeepers::default();
        keepers.insert("a:1".into(), at(1000), 8);
        assert_eq!(keepers.silence_ms("a:1", Some(at(0)), at(3000)), 2000);
        keepers.on_subscription_lost(Some(at(0)), at(5000));
        assert_eq!(keepers.silence_ms("a:1", None, at(60_000)), 4000);
        assert_eq!(keepers.silence_ms("a:1", Some(at(60_000)), at(61_000)), 4000);
        assert_eq!(keepers.silence_ms("a:1", Some(at(60_000)), at(69_000)), 9000);
        assert_eq!(keepers.silence_ms("b:1", Some(at(0)), at(69_000)), 0);
    }

    #[test]
    fn the_silence_of_a_node_that_is_lost_again_starts_anew() {
        let mut keepers = LostKeepers::default();
        keepers.insert("a:1".into(), at(1000), 8);
        keepers.on_subscription_lost(Some(at(0)), at(50_000));
        keepers.insert("a:1".into(), at(70_000), 8);
        assert_eq!(keepers.silence_ms("a:1", Some(at(60_000)), at(71_000)), 1000);
        assert_eq!(keepers.names().count(), 1);
    }
}
