//! The faults of nodes.

use std::time::Duration;

use fastrand::Rng;

use super::holds::{FaultCounts, Witnesses};
use super::messages::MessageFault;
use super::{Run, STRICT_MAX_TTL_MS};
use crate::process::connection::Connection;
use crate::process::faults::{ms, stop_node};
use crate::process::plan::PRIVATE_PREFIX;
use lockgate_config::{Config, RuleConfig};

pub const NODES_MAX: usize = 3;
const LIMITS: [&str; 4] = ["0s", "0s", "90s", "10m"];
/// After a fault, a node needs up to this long to reconnect and to meet the others again.
pub const RECONNECT_US: u64 = 4_000_000;
/// After this time in touch, a node has whatever it had missed of another.
const CATCH_UP_US: u64 = 2_000_000;

#[derive(Debug, Default)]
pub struct NodeState {
    /// The `nodes.id` with which it was last started.
    id: String,
    fault_count: u64,
    away_until_us: u64,
    /// Since when it has been in touch with each node.
    in_touch_since_us: [Option<u64>; NODES_MAX],
}

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Kill,
    Stop,
    /// It is killed, and started again at once.
    Restart,
    Pause(u64),
    /// From all servers, or from a random half. With `resets`, its connections break at once.
    CutOff {
        duration_ms: u64,
        is_partial: bool,
        resets: bool,
    },
}

impl Fault {
    fn draw(rng: &mut Rng) -> Fault {
        let duration_max_ms = [2000, 10_000, 10_000, 3 * STRICT_MAX_TTL_MS][rng.usize(..4)];
        let duration_ms = rng.u64(1..duration_max_ms);
        match rng.u8(..9) {
            0..3 => Fault::Kill,
            8 => Fault::Restart,
            3 => Fault::Stop,
            4 | 5 => Fault::Pause(duration_ms),
            _ => Fault::CutOff { duration_ms, is_partial: rng.bool(), resets: rng.bool() },
        }
    }
}

impl Run {
    pub fn running_nodes(&self) -> Vec<usize> {
        let processes = self.world.processes.borrow();
        (0..processes.len()).filter(|node_index| processes[*node_index].is_some()).collect()
    }

    /// The `nodes.id` with which the node was last started.
    pub fn id_of(&self, node_index: usize) -> String {
        self.nodes.borrow()[node_index].id.clone()
    }

    pub fn connect(&self, node_index: usize) -> Option<Connection> {
        self.world.processes.borrow().get(node_index)?.as_ref()?.connect()
    }

    pub fn start_node(&self, node_index: usize, keeps_id: bool) {
        let node = &mut self.nodes.borrow_mut()[node_index];
        // The others cannot tell a node that has restarted with its ID from its earlier run until they have met it.
        node.away_until_us = if keeps_id && !node.id.is_empty() { self.now_us() + RECONNECT_US } else { 0 };
        if !keeps_id || node.id.is_empty() {
            node.id = format!("n{node_index}-{}", self.world.start_count.get());
        }
        let id = node.id.clone();
        self.trace(|| format!("---- {id} starts as node {node_index}"));
        let mut config =
            Config { max_ttl: self.is_strict.then_some(Duration::from_millis(STRICT_MAX_TTL_MS)), ..Config::default() };
        (config.nodes.id, config.failover.strict) = (Some(id), self.is_strict);
        // Without a rule, a string that has no expiry is data, and cannot be transferred.
        config.lock_keys.push(RuleConfig::for_pattern(&format!("{PRIVATE_PREFIX}long*")));
        self.upstream.url().into_iter().for_each(|upstream| config.upstream = upstream);
        self.world.start_node_with(node_index, config, 0);
        self.world.net.set_max_latency(node_index, self.max_latency_ms);
    }

    /// Gives each node its own faults, many of them in the instant `failure_at_ms` at which a master fails.
    pub async fn disturb_nodes(&self, failure_at_ms: u64, rng: &mut Rng) {
        let [first, second, third]: [_; NODES_MAX] =
            std::array::from_fn(|node_index| self.disturb_node(node_index, failure_at_ms, rng.fork()));
        tokio::join!(biased; first, second, third);
    }

    async fn disturb_node(&self, node_index: usize, failure_at_ms: u64, mut rng: Rng) {
        let failure_at = tokio::time::Instant::now() + Duration::from_millis(failure_at_ms);
        for _ in 0..rng.usize(..4) {
            let is_running = self.running_nodes().contains(&node_index);
            match rng.u8(..3) {
                0 if is_running => tokio::time::sleep_until(failure_at).await,
                1 => ms(rng.u64(..200)).await,
                _ => ms(rng.u64(..5000)).await,
            }
            match is_running {
                true if rng.u8(..4) == 0 => {
                    let duration_max_ms = [1000, 2500, 8000][rng.usize(..3)];
                    let duration_ms = rng.u64(1..duration_max_ms);
                    let fault = MessageFault::draw(&mut rng);
                    // Without a new connection, a node can miss the recovery.
                    self.nodes.borrow_mut()[node_index].fault_count +=
                        u64::from(matches!(fault, MessageFault::LinkReset | MessageFault::ClientLimit));
                    self.disturb_messages(node_index, fault, duration_ms).await;
                }
                true => self.apply(node_index, Fault::draw(&mut rng), &mut rng).await,
                false => self.start_node(node_index, rng.bool()),
            }
        }
    }

    pub async fn apply(&self, node_index: usize, fault: Fault, rng: &mut Rng) {
        self.trace(|| format!("---- node {node_index}: {fault:?}"));
        let net = &self.world.net;
        self.nodes.borrow_mut()[node_index].fault_count += 1;
        self.begin_absence(node_index);
        match fault {
            Fault::Restart => {
                stop_node(&self.world, node_index, false).await;
                return self.start_node(node_index, rng.bool());
            }
            Fault::Kill | Fault::Stop => stop_node(&self.world, node_index, matches!(fault, Fault::Stop)).await,
            Fault::Pause(duration_ms) => {
                self.world.processes.borrow()[node_index].iter().for_each(|process| process.pause(duration_ms));
                ms(duration_ms + 1).await;
            }
            Fault::CutOff { duration_ms, is_partial, resets } => {
                let servers: Vec<_> = self.upstream.addresses().filter(|_| !is_partial || rng.bool()).collect();
                for server in &servers {
                    net.set_unreachable(node_index, *server, true);
                    resets.then(|| net.cut_link(node_index, *server));
                }
                ms(duration_ms).await;
                servers.into_iter().for_each(|server| net.set_unreachable(node_index, server, false));
            }
        }
        self.end_absence(node_index);
    }

    pub fn begin_absence(&self, node_index: usize) {
        self.nodes.borrow_mut()[node_index].away_until_us = u64::MAX;
    }

    pub fn end_absence(&self, node_index: usize) {
        self.nodes.borrow_mut()[node_index].away_until_us = self.now_us() + RECONNECT_US;
        self.trace(|| format!("---- node {node_index}: that is over"));
    }

    /// Gives one node another `max_ttl`. `failover.strict` assumes that it is not lowered.
    pub async fn change_limit(&self, rng: &mut Rng) {
        let Some(mut connection) = rng.choice(self.running_nodes()).and_then(|node_index| self.connect(node_index))
        else {
            return;
        };
        let limit = if self.is_strict {
            format!("{STRICT_MAX_TTL_MS}ms")
        } else {
            LIMITS[rng.usize(..LIMITS.len())].to_owned()
        };
        let call = ["LOCK.CONFIG", "SET", "max_ttl", &limit];
        let reply = tokio::time::timeout(Duration::from_secs(5), connection.call(&call)).await;
        self.trace(|| format!("---- max_ttl is {limit}: {reply:?}"));
    }

    pub fn fault_counts(&self) -> FaultCounts {
        self.nodes.borrow().each_ref().map(|node| node.fault_count)
    }

    /// Makes each node a witness of the holds that it has had the time to catch up on. Call it regularly.
    pub fn add_late_witnesses(&self) {
        let now_us = self.now_us();
        let is_upstream_up = self.upstream_up_since_us.get() <= now_us;
        for node_index in 0..NODES_MAX {
            let witnesses = self.witnesses_of(node_index);
            let since = &mut self.nodes.borrow_mut()[node_index].in_touch_since_us;
            *since =
                std::array::from_fn(|at| witnesses[at].filter(|_| is_upstream_up).map(|_| since[at].unwrap_or(now_us)));
        }
        let faults = self.fault_counts();
        self.holds.borrow_mut().add_witnesses(&faults, |node_index| self.caught_up_witnesses_of(node_index));
    }

    /// Those of [`Self::witnesses_of`] that have been in touch long enough to lack nothing.
    pub fn caught_up_witnesses_of(&self, node_index: usize) -> Witnesses {
        let witnesses = self.witnesses_of(node_index);
        let since = self.nodes.borrow()[node_index].in_touch_since_us;
        let has_caught_up =
            |at: usize| at == node_index || since[at].is_some_and(|us| us + CATCH_UP_US <= self.now_us());
        std::array::from_fn(|at| witnesses[at].filter(|_| has_caught_up(at)))
    }

    /// The fault counts of `node_index` and of the nodes that are in touch with it.
    pub fn witnesses_of(&self, node_index: usize) -> Witnesses {
        let nodes = self.nodes.borrow();
        let processes = self.world.processes.borrow();
        let knows = |one: usize, other: usize| {
            let worker = processes.get(one).and_then(|process| process.as_ref()?.worker());
            worker.is_some_and(|worker| worker.lock_service().membership().is_live_peer(&nodes[other].id))
        };
        let is_connected = |at: usize| nodes[at].away_until_us.max(self.partition_until_us.get()) <= self.now_us();
        let is_in_touch =
            |at| is_connected(at) && (at == node_index || (knows(at, node_index) && knows(node_index, at)));
        std::array::from_fn(|at| (is_in_touch(at) && is_connected(node_index)).then_some(nodes[at].fault_count))
    }
}
