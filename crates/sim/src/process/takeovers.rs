//! Random sequences of crashes, stops, pauses and failovers under leases that outlast all of them. The other runs have leases of seconds,
//! which end before a takeover matters. Here a lock is excused only if it was granted in the last 2 s before its node crashed.

use fastrand::Rng;

use super::connection::{Connection, Reply};
use super::faults::{pause_node, stop_node};
use super::recovery::replace_master;
use super::scripted::{connect, run, sleep_ms};
use super::seeds::{run_count, run_each, seed_range};
use super::twin::calls::{RELEASE_MEMBER, RELEASE_STRING, TAKE_MEMBER};
use super::{World, with_world};
use crate::env::env_number;
use crate::redis::server::{Snapshot, Succession};
use lockgate_config::{Config, RuleConfig};

const NAMED_WITHIN_MS: u64 = 2000;
const TAKEN_OVER_WITHIN_MS: u64 = 10_000;
const LEASE_MS: &str = "3600000";
const TOKEN: &str = "ann-0123456789abcdef";
const DEFAULT_RUN_COUNT: u64 = 12;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Native,
    Shared,
    String,
    SortedSet,
}

#[derive(Debug)]
struct Lock {
    key: String,
    kind: Kind,
    node_index: usize,
    granted_us: u64,
}

struct Run<'a> {
    world: &'a World,
    rng: Rng,
    node_count: usize,
    max_latency_ms: u64,
    next_number: u64,
    locks: Vec<Lock>,
    is_tracing: bool,
}

async fn eval(connection: &mut Connection, script: &str, key: &str) -> Reply {
    connection.call(&["EVAL", script, "1", key, TOKEN, LEASE_MS]).await.expect("the connection is open")
}

impl Run<'_> {
    fn trace(&self, event: &str) {
        if self.is_tracing {
            println!("{:>10} ---- {event}", self.world.net.unix_us() % 1_000_000_000);
        }
    }

    fn start_node(&mut self, node_index: usize) {
        let lock_keys = vec![RuleConfig { fair: true, ..RuleConfig::for_pattern("private:*") }];
        let mut config = Config { lock_keys, ..Config::default() };
        self.next_number += 1;
        let suffix = if self.rng.bool() { String::new() } else { format!("-{}", self.next_number) };
        config.nodes.id = Some(format!("n{node_index}{suffix}"));
        self.trace(&format!("n{node_index}{suffix} starts"));
        self.world.start_node_with(node_index, config, 0);
        self.world.net.set_max_latency(node_index, self.max_latency_ms);
    }

    /// Takes, extends and releases locks through one node, so that the others may stay idle.
    async fn use_locks(&mut self, node_index: usize) {
        let connection = &mut connect(self.world, node_index);
        for _ in 0..self.rng.u8(1..12) {
            self.next_number += 1;
            let key = format!("private:{}", self.next_number);
            let kind = [Kind::Native, Kind::Shared, Kind::String, Kind::SortedSet][self.rng.usize(..4)];
            let reply = match kind {
                Kind::Native => run(connection, &format!("LOCK.ACQUIRE {key} ann TTL {LEASE_MS}")).await,
                Kind::Shared => run(connection, &format!("LOCK.ACQUIRE {key} ann SHARED TTL {LEASE_MS}")).await,
                Kind::String => run(connection, &format!("SET {key} {TOKEN} NX PX {LEASE_MS}")).await,
                Kind::SortedSet => eval(connection, TAKE_MEMBER, &key).await,
            };
            assert!(!matches!(reply, Reply::Nil | Reply::Error(_)), "{key}: {reply:?}");
            self.trace(&format!("node {node_index} grants {key}, {kind:?}"));
            self.locks.push(Lock { key, kind, node_index, granted_us: self.world.net.unix_us() });
            let at = self.rng.usize(..self.locks.len());
            let Lock { key, kind, .. } = &self.locks[at];
            match (self.rng.u8(..4), kind) {
                (0, Kind::Native | Kind::Shared) => _ = run(connection, &format!("LOCK.RELEASE {key} ann")).await,
                (0, Kind::String) => _ = eval(connection, RELEASE_STRING, key).await,
                (0, Kind::SortedSet) => _ = eval(connection, RELEASE_MEMBER, key).await,
                (1, Kind::Native | Kind::Shared) => {
                    run(connection, &format!("LOCK.EXTEND {key} ann {LEASE_MS}")).await;
                    continue;
                }
                (1, _) => {
                    run(connection, &format!("PEXPIRE {key} {LEASE_MS}")).await;
                    continue;
                }
                _ => continue,
            }
            self.locks.swap_remove(at);
            sleep_ms(self.rng.u64(..600)).await;
        }
        sleep_ms(self.rng.u64(..2 * NAMED_WITHIN_MS)).await;
    }

    async fn crash(&mut self, node_index: usize) {
        self.trace(&format!("node {node_index} is killed"));
        let named_us = self.world.net.unix_us() - NAMED_WITHIN_MS * 1000;
        self.locks.retain(|lock| lock.node_index != node_index || lock.granted_us <= named_us);
        stop_node(self.world, node_index, false).await;
    }

    /// A second node may crash at any step of the takeover.
    async fn crash_and_replace(&mut self, first: usize) {
        self.crash(first).await;
        let mut missing = vec![first];
        let second = self.rng.usize(..self.node_count);
        if second != first && self.rng.bool() {
            sleep_ms(self.rng.u64(2000..4500)).await;
            self.crash(second).await;
            missing.push(second);
        }
        let has_survivor = missing.len() < self.node_count;
        if !has_survivor || self.rng.bool() {
            sleep_ms(self.rng.u64(..4000)).await;
            missing.drain(..).for_each(|node_index| self.start_node(node_index));
        }
        sleep_ms(TAKEN_OVER_WITHIN_MS).await;
        if !missing.is_empty() && self.rng.bool() {
            self.lose_data(Snapshot::default()).await;
        }
        missing.into_iter().for_each(|node_index| self.start_node(node_index));
    }

    async fn lose_data(&mut self, data: Snapshot) {
        self.trace("the master is replaced");
        replace_master(self.world, data, Succession::Restart);
        sleep_ms(10).await;
        let is_running = |node_index: &usize| self.world.processes.borrow()[*node_index].is_some();
        let connection = &mut connect(self.world, (0..self.node_count).find(is_running).expect("a node is running"));
        while !matches!(run(connection, "LOCK.ACQUIRE private:probe bob TTL 1").await, Reply::Integer(_)) {
            sleep_ms(10).await;
        }
        for lock in &self.locks {
            let exists = self.world.net.with_server(|server| server.value(lock.key.as_bytes()).is_some());
            assert!(exists, "the recovery is over, and the master lacks {lock:?}");
        }
    }

    async fn run(&mut self) {
        (0..self.node_count).for_each(|node_index| self.start_node(node_index));
        sleep_ms(5000).await;
        let backup = self.world.net.with_server(|server| server.snapshot());
        for _ in 0..4 {
            let node_index = self.rng.usize(..self.node_count);
            self.use_locks(node_index).await;
            match self.rng.u8(..6) {
                0 => {
                    self.trace(&format!("node {node_index} stops"));
                    stop_node(self.world, node_index, true).await;
                    self.start_node(node_index);
                }
                1 => {
                    self.trace(&format!("node {node_index} is paused"));
                    pause_node(self.world, node_index, self.rng.u64(3000..6000)).await;
                }
                2 => self.lose_data(backup.clone()).await,
                _ => self.crash_and_replace(node_index).await,
            }
            // The nodes meet, and store again what was lost.
            sleep_ms(4000).await;
        }
        self.lose_data(Snapshot::default()).await;
    }
}

fn run_seed(seed: u64, is_tracing: bool) -> usize {
    let mut rng = Rng::with_seed(seed);
    let node_count = rng.usize(1..=3);
    let max_latency_ms = [0, 3, 20][rng.usize(..3)];
    with_world(0, false, |world| async move {
        let mut run =
            Run { world: &world, rng, node_count, max_latency_ms, next_number: 0, locks: Vec::new(), is_tracing };
        run.run().await;
        run.locks.len()
    })
}

#[test]
fn locks_outlive_their_nodes() {
    let seeds = seed_range(0, run_count(DEFAULT_RUN_COUNT));
    let checked: usize =
        run_each(seeds.clone(), "takeovers::replay", |seed| run_seed(seed, false), |sum, count| *sum += count);
    assert!(checked >= seeds.count(), "only {checked} locks were checked");
}

#[test]
#[ignore = "prints the trace of the run that LOCKGATE_SEED names"]
fn replay() {
    run_seed(env_number("LOCKGATE_SEED").unwrap_or(0), true);
}
