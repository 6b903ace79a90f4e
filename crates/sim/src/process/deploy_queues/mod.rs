//! Random runs of `LOCK.ACQUIREANY` and of `SUPERSEDE`, with disconnects, repeats and failovers. They judge by the clients' replies and the
//! upstream's keys.

mod any;
mod versions;

use std::rc::Rc;

use fastrand::Rng;

use super::World;
use super::connection::{Connection, Reply};
use super::recovery::{fail_over, start_named};
use super::scripted::{connect, run, sleep_ms};
use crate::redis::server::Snapshot;

/// The nodes of one run.
#[derive(Clone)]
struct Nodes {
    world: Rc<World>,
    count: usize,
    max_latency_ms: u64,
}

impl Nodes {
    async fn start(world: Rc<World>, rng: &mut Rng) -> Nodes {
        let nodes = Nodes { world, count: rng.usize(1..=3), max_latency_ms: [0, 1, 3, 10][rng.usize(..4)] };
        for index in 0..nodes.count {
            start_named(&nodes.world, index, nodes.max_latency_ms);
            run(&mut connect(&nodes.world, index), &format!("LOCK.ACQUIRE private:warm-up-{index} ann TTL 1")).await;
        }
        sleep_ms(5000).await;
        nodes
    }

    /// Sends `line` on a new connection to any node.
    fn send(&self, line: &str, rng: &mut Rng) -> Connection {
        let connection = connect(&self.world, rng.usize(..self.count));
        assert!(connection.send(&line.split(' ').collect::<Vec<_>>()));
        connection
    }

    /// Repeats `line` until its reply is no error.
    async fn release(&self, line: &str, rng: &mut Rng) {
        while !matches!(self.send(line, rng).read_reply().await, Some(Reply::Integer(_))) {
            sleep_ms(50).await;
        }
    }

    /// Promotes a replica that lags, or has no data at all.
    async fn fail_over(&self, rng: &mut Rng) {
        let data =
            if rng.bool() { self.world.net.with_server(|server| server.snapshot()) } else { Snapshot::default() };
        sleep_ms(rng.u64(..300)).await;
        fail_over(&self.world, data).await;
    }

    /// Up to a few round trips, so that a disconnect or a repeat meets a call at any step.
    fn short_delay_ms(&self, rng: &mut Rng) -> u64 {
        rng.u64(..=8 * self.max_latency_ms + 1)
    }
}
