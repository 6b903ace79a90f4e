//! Simulated faults: node crashes and shutdowns, lost watch links, failovers to a stale replica, and `FLUSHALL`.

use super::*;

/// A flush may follow a failover within this time, in µs.
const FLUSH_AFTER_FAILOVER_US: u64 = 1_500_000;
/// How long a node keeps running after it is told to shut down, in µs.
const SHUTDOWN_GRACE_US: u64 = 500_000;

impl Simulation {
    /// Injects a random crash, shutdown, failover or flush, if the run allows that kind of fault.
    pub(super) fn inject_random_fault(&mut self, node: usize) {
        match self.rng.u8(..4) {
            0 | 1 if self.has_crashes && !(self.has_failovers && self.is_last_node(node)) => match self.rng.u8(..3) {
                0 => self.begin_shutdown(node),
                _ => self.crash(node),
            },
            2 if self.has_failovers && self.try_begin_data_loss() => {
                self.fail_over();
                // A flush right after the failover loses the fence counter twice in a row.
                if self.rng.u8(..3) == 0 {
                    let delay_us = self.rng.u64(..FLUSH_AFTER_FAILOVER_US);
                    self.schedule_after(delay_us, SimEvent::FlushAll);
                }
            }
            3 if self.has_failovers && self.try_begin_data_loss() => self.flush_all(),
            _ => {}
        }
    }

    /// Runs `FLUSHALL`. Nodes announce fence jumps immediately, so every live node already knows the current fence offset.
    pub(super) fn flush_all(&mut self) {
        self.last_data_loss = self.now;
        self.sync_fence_offsets();
        self.trace(|| "FLUSHALL".into());
        if let Some(key) = self.upstream.key.take() {
            self.end_hold(key, "flushed");
        }
        self.check_counts.record_fault();
        for node in std::mem::take(&mut self.upstream.queue).into_keys() {
            self.record_lost_registration(node);
        }
        self.upstream.fence_counter = 0;
        self.changes += 1;
    }

    pub(super) fn drop_watch_link(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        if self.has_link_faults && std::mem::take(&mut state.has_watch) {
            (state.is_tracking, state.is_watch_read_pending) = (false, false);
            self.check_counts.record_fault();
            self.upstream.tracking_nodes.retain(|armed| *armed != node);
            let (run_id, delay_us) = (self.nodes[node].run_id, self.random_reconnect_delay_us());
            self.step(node, Event::Unwatched);
            self.schedule_after(delay_us, SimEvent::WatchReconnects { node, run_id });
        }
    }

    /// Simulates SIGTERM: waiters are answered, and scripts in flight get time to complete.
    fn begin_shutdown(&mut self, node: usize) {
        if !std::mem::replace(&mut self.nodes[node].is_shutting_down, true) {
            let run_id = self.nodes[node].run_id;
            self.step(node, Event::Shutdown);
            self.schedule_after(SHUTDOWN_GRACE_US, SimEvent::NodeExit { node, run_id });
        }
    }

    /// Records a data loss and returns `true`, unless the previous one was within a few heartbeats, when only one node might know the fence
    /// offset. After that interval, every node has learned the offset from the others.
    pub(super) fn try_begin_data_loss(&mut self) -> bool {
        if self.now < self.last_data_loss.plus_ms(MIN_DATA_LOSS_GAP_MS) {
            return false;
        }
        self.last_data_loss = self.now;
        self.sync_fence_offsets();
        true
    }

    /// Gives every node the largest fence offset (lead of the fences over the clock) that a live node knows.
    pub(super) fn sync_fence_offsets(&mut self) {
        let known = self.nodes.iter().filter(|node| node.is_up).map(|node| node.fence_offset_us).max().unwrap_or(0);
        for node in 0..self.nodes.len() {
            if self.nodes[node].fence_offset_us < known {
                self.nodes[node].fence_offset_us = known;
                self.record_master(node, false);
            }
        }
    }

    /// Promotes a replica that lacks the newest writes.
    pub(super) fn fail_over(&mut self) {
        let Some((key, queue, counter)) = self.replica.take() else { return };
        self.trace(|| format!("the master fails; its replica has {key:?}"));
        self.master += 1;
        self.check_counts.record_fault();
        self.roll_back_key(key);
        for (node, entry) in queue.iter() {
            if self.upstream.registered(*node) != Some(entry.offer.call) {
                self.restored_registrations.insert(*node, entry.offer.call);
            }
        }
        (self.upstream.queue, self.upstream.fence_counter) = (queue, counter);
        self.upstream.has_failed_over = true;
        self.upstream.lag_us = self.rng.u64(..upstream::LAG_MAX_US);
        self.upstream.tracking_nodes.clear();
        for node in 0..self.nodes.len() {
            let state = &mut self.nodes[node];
            (state.must_reconnect, state.has_new_history) = (true, true);
            (state.has_watch, state.is_tracking, state.is_watch_read_pending) = (false, false, false);
            if state.is_up {
                let run_id = state.run_id;
                self.record_lost_registration(node);
                let delay_us = self.random_reconnect_delay_us();
                self.step(node, Event::Unwatched);
                self.schedule_after(delay_us, SimEvent::WatchReconnects { node, run_id });
            }
        }
    }

    /// Replaces the key with the replica's. A value that the replica has too stays as valid as it was.
    fn roll_back_key(&mut self, replica_key: Option<Key>) {
        let lost = std::mem::replace(&mut self.upstream.key, replica_key.clone());
        let identity = |key: &Option<Key>| key.as_ref().map(|key| (key.hold, key.value()));
        if identity(&lost) == identity(&replica_key) {
            if injected_bug("undo-held-lock-after-failover")
                && let Some(key @ Key { holder: Holder::Lock { node, is_claim: false, .. }, .. }) = &lost
                && self.nodes[*node].is_up
            {
                self.step(*node, Event::UndoGrant { value: key.value(), lease_ms: CLAIM_MS });
            }
            return;
        }
        if let Some(lost) = lost {
            self.upstream.ended.insert(lost.hold, "lost with its master");
            self.on_hold_ended(&lost, None);
        }
        if let Some(key) = replica_key {
            // This value was replaced or removed on the old master, so no client relies on it any more.
            self.upstream.ended.insert(key.hold, "restored by a replica");
            self.record_restored_hold(key.hold);
        }
    }

    /// A random reconnect delay for a watch link, in µs: usually short, but sometimes long enough that queues must poll for a while.
    pub(super) fn random_reconnect_delay_us(&mut self) -> u64 {
        let longest = if self.rng.u8(..4) == 0 { 20_000_000 } else { 1_000_000 };
        self.rng.u64(1000..longest)
    }

    /// Models `Store::observe_fence`, which runs for every value that the node reads.
    pub(super) fn record_fence(&mut self, node: usize, value: &[u8]) {
        let text = String::from_utf8_lossy(value);
        let Some(fence) = text.split(' ').nth(1).and_then(|fence| fence.parse::<u64>().ok()) else { return };
        let state = &mut self.nodes[node];
        let fence_offset_us = fence.saturating_sub(self.upstream.time(self.now));
        if fence_offset_us > 60_000_000 && fence_offset_us < state.fence_offset_us + (2 << 32) + 60_000_000 {
            state.fence_offset_us = state.fence_offset_us.max(fence_offset_us);
        }
        state.max_fence = state.max_fence.max(fence);
    }

    /// Models `FenceAllocator::raise_floor_on_connect`.
    pub(super) fn record_master(&mut self, node: usize, is_new_history: bool) {
        let state = &mut self.nodes[node];
        if is_new_history && !injected_bug("no-fence-jump-after-failover") {
            state.fence_offset_us += 1 << 32;
        }
        state.floor = state.floor.max((self.upstream.time(self.now) + state.fence_offset_us).max(state.max_fence + 1));
    }

    /// Whether no other node is up and staying up to remember the fence offset.
    pub(super) fn is_last_node(&self, node: usize) -> bool {
        self.nodes.iter().enumerate().all(|(other, state)| other == node || !state.is_up || state.is_shutting_down)
    }

    /// Simulates `kill -9`.
    pub(super) fn crash(&mut self, node: usize) {
        self.trace(|| format!("node {node} dies"));
        self.check_counts.record_fault();
        self.waiting.retain(|call, _| self.calls[call].node != node);
        for client in self.calls.values_mut().filter(|client| client.node == node) {
            client.state = ClientState::Done;
        }
        self.upstream.tracking_nodes.retain(|armed| *armed != node);
        self.nodes[node].is_up = false;
        let delay_us = self.rng.u64(1000..5_000_000);
        self.schedule_after(delay_us, SimEvent::NodeRestart { node });
        self.schedule_after(NODE_TIMEOUT_US, SimEvent::DeadNodeCleanup { node, last_call: self.last_call });
    }

    /// Restarts a crashed node under the same name.
    pub(super) fn restart_node(&mut self, node: usize) {
        let run_id = self.nodes[node].run_id + 1;
        self.trace(|| format!("node {node} restarts"));
        // The node's watch link reads the counter, and the other nodes, which have identified the current master, send their fence offset.
        // Restarting all nodes while the counter is also lost is not simulated, because the offset would be unrecoverable.
        self.last_data_loss = self.now;
        for other in 0..self.nodes.len() {
            if self.nodes[other].is_up && std::mem::take(&mut self.nodes[other].has_new_history) {
                self.record_master(other, true);
            }
        }
        let known = self.nodes.iter().map(|node| node.fence_offset_us).max().unwrap_or(0);
        let fence_offset_us = known.max(self.upstream.fence_counter.saturating_sub(self.upstream.time(self.now)));
        let live_nodes = self.nodes.iter().filter(|node| node.is_up);
        let max_fence = live_nodes.map(|node| node.max_fence).max().unwrap_or(0);
        // The node's clock may be behind that of its previous run.
        let skew_us = self.rng.u64(..SKEW_MAX_US);
        self.nodes[node] = Node::new(self.settings, run_id, self.now, skew_us);
        (self.nodes[node].fence_offset_us, self.nodes[node].max_fence) = (fence_offset_us, max_fence);
        self.record_master(node, false);
    }
}
