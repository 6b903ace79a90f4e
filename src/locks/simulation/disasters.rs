//! Simulated faults: node crashes and shutdowns, lost watch links, failovers to a stale replica, and `FLUSHALL`.

use super::*;
use crate::testing::injected_bug;

/// A flush may follow a failover within this time, in µs.
const FLUSHED_TOO_US: u64 = 1_500_000;
/// How long a node keeps running after it is told to shut down, in µs.
const LEAVES_WITHIN_US: u64 = 500_000;

impl World {
    /// Injects a random crash, shutdown, failover or flush, if the run allows that kind of fault.
    pub(super) fn something_goes_wrong(&mut self, node: usize) {
        match self.dice.u8(..4) {
            0 | 1 if self.crashes && !(self.failovers && self.is_last(node)) => match self.dice.u8(..3) {
                0 => self.is_to_leave(node),
                _ => self.crash(node),
            },
            2 if self.failovers && self.is_calm() => {
                self.fails_over();
                // A flush right after the failover loses the fence counter twice in a row.
                if self.dice.u8(..3) == 0 {
                    let soon = self.dice.u64(..FLUSHED_TOO_US);
                    self.after(soon, Due::Flushes);
                }
            }
            3 if self.failovers && self.is_calm() => self.is_flushed(),
            _ => {}
        }
    }

    /// Runs `FLUSHALL`. Nodes announce fence jumps immediately, so every live node already knows the current fence offset.
    pub(super) fn is_flushed(&mut self) {
        self.disaster = self.now;
        self.all_hear_how_far_fences_are();
        self.say(|| "FLUSHALL".into());
        if let Some(key) = self.upstream.key.take() {
            self.ends(key, "flushed");
        }
        self.upstream.queue.clear();
        self.upstream.counter = 0;
        self.changes += 1;
    }

    pub(super) fn loses_its_watch(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        if self.faults && std::mem::take(&mut state.has_watch) {
            (state.is_armed, state.is_looking) = (false, false);
            self.upstream.armed.retain(|armed| *armed != node);
            let (life, back) = (self.nodes[node].life, self.watch_is_back_after());
            self.step(node, Event::Unwatched);
            self.after(back, Due::WatchReturns { node, life });
        }
    }

    /// Simulates SIGTERM: waiters are answered, and scripts in flight get time to complete.
    fn is_to_leave(&mut self, node: usize) {
        if !std::mem::replace(&mut self.nodes[node].is_leaving, true) {
            let life = self.nodes[node].life;
            self.forget_waits(node, |_| true);
            self.step(node, Event::ShutsDown);
            self.after(LEAVES_WITHIN_US, Due::Dies { node, life });
        }
    }

    /// Records a data loss and returns `true`, unless the previous one was within a few heartbeats, when only one node might know the fence
    /// offset. After that interval, every node has learned the offset from the others.
    pub(super) fn is_calm(&mut self) -> bool {
        if self.now < self.disaster.plus_ms(DISASTERS_APART_MS) {
            return false;
        }
        self.disaster = self.now;
        self.all_hear_how_far_fences_are();
        true
    }

    /// Gives every node the largest fence offset (lead of the fences over the clock) that a live node knows.
    pub(super) fn all_hear_how_far_fences_are(&mut self) {
        let known = self.nodes.iter().filter(|node| node.is_up).map(|node| node.ahead).max().unwrap_or(0);
        for node in 0..self.nodes.len() {
            if self.nodes[node].ahead < known {
                self.nodes[node].ahead = known;
                self.met_master(node, false);
            }
        }
    }

    /// Promotes a replica that lacks the newest writes.
    pub(super) fn fails_over(&mut self) {
        let Some((key, queue, counter)) = self.replica.take() else { return };
        self.say(|| format!("the master fails; its replica has {key:?}"));
        self.master += 1;
        let lost = std::mem::replace(&mut self.upstream.key, key);
        if let Some(lost) = lost.filter(|lost| self.upstream.key.as_ref().is_none_or(|key| key.hold != lost.hold)) {
            self.upstream.ended.insert(lost.hold, "lost with its master");
        }
        if let Some(key) = &self.upstream.key {
            // The replica's hold may already have ended on the old master, so no client relies on it any more.
            self.upstream.ended.insert(key.hold, "seen by a replica");
        }
        (self.upstream.queue, self.upstream.counter) = (queue, counter);
        self.upstream.lag_us = self.dice.u64(..upstream::LAG_MAX_US);
        self.upstream.armed.clear();
        for node in 0..self.nodes.len() {
            let state = &mut self.nodes[node];
            (state.must_dial, state.has_other_history) = (true, true);
            (state.has_watch, state.is_armed, state.is_looking) = (false, false, false);
            if state.is_up {
                let life = state.life;
                let back = self.watch_is_back_after();
                self.step(node, Event::Unwatched);
                self.after(back, Due::WatchReturns { node, life });
            }
        }
    }

    /// A random reconnect delay for a watch link, in µs: usually short, but sometimes long enough that queues must poll for a while.
    pub(super) fn watch_is_back_after(&mut self) -> u64 {
        let longest = if self.dice.u8(..4) == 0 { 20_000_000 } else { 1_000_000 };
        self.dice.u64(1000..longest)
    }

    /// Models `Store::met_fence`, which runs for every value that the node reads.
    pub(super) fn learns(&mut self, node: usize, value: &[u8]) {
        let text = String::from_utf8_lossy(value);
        let Some(fence) = text.split(' ').nth(1).and_then(|fence| fence.parse::<u64>().ok()) else { return };
        let state = &mut self.nodes[node];
        let ahead = fence.saturating_sub(self.upstream.time(self.now));
        if ahead > 60_000_000 && ahead < state.ahead + (2 << 32) + 60_000_000 {
            state.ahead = state.ahead.max(ahead);
        }
        state.fence_max = state.fence_max.max(fence);
    }

    /// Models `Store::met_master`.
    pub(super) fn met_master(&mut self, node: usize, other_history: bool) {
        let state = &mut self.nodes[node];
        if other_history && !injected_bug("no-fence-jump-after-failover") {
            state.ahead += 1 << 32;
        }
        state.floor = state.floor.max((self.upstream.time(self.now) + state.ahead).max(state.fence_max + 1));
    }

    /// Whether no other node is up and staying up to remember the fence offset.
    pub(super) fn is_last(&self, node: usize) -> bool {
        self.nodes.iter().enumerate().all(|(other, state)| other == node || !state.is_up || state.is_leaving)
    }

    /// Simulates `kill -9`.
    pub(super) fn crash(&mut self, node: usize) {
        self.say(|| format!("node {node} dies"));
        self.forget_waits(node, |_| true);
        for client in self.calls.values_mut().filter(|client| client.node == node) {
            client.told = Told::Over;
        }
        self.upstream.armed.retain(|armed| *armed != node);
        self.nodes[node].is_up = false;
        let back = self.dice.u64(1000..5_000_000);
        self.after(back, Due::Restarts { node });
        self.after(NODE_TIMEOUT_US, Due::Cleans { node, last_call: self.last_call });
    }

    /// Restarts a crashed node under the same name.
    pub(super) fn begins_anew(&mut self, node: usize) {
        let life = self.nodes[node].life + 1;
        self.say(|| format!("node {node} restarts"));
        // The node's watch link reads the counter, and the other nodes, which have identified the current master, send their fence offset.
        // Restarting all nodes while the counter is also lost is not simulated, because the offset would be unrecoverable.
        self.disaster = self.now;
        for other in 0..self.nodes.len() {
            if self.nodes[other].is_up && std::mem::take(&mut self.nodes[other].has_other_history) {
                self.met_master(other, true);
            }
        }
        let known = self.nodes.iter().map(|node| node.ahead).max().unwrap_or(0);
        let ahead = known.max(self.upstream.counter.saturating_sub(self.upstream.time(self.now)));
        let living = self.nodes.iter().filter(|node| node.is_up);
        let fence_max = living.map(|node| node.fence_max).max().unwrap_or(0);
        // The node's clock may be behind that of its previous run.
        let skew_us = self.dice.u64(..SKEW_MAX_US);
        self.nodes[node] = Node::new(self.rules, life, self.now, skew_us);
        (self.nodes[node].ahead, self.nodes[node].fence_max) = (ahead, fence_max);
        self.met_master(node, false);
    }
}
