//! Builds that ask for one lock in any order of their versions, while an earlier deploy holds it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::Nodes;
use crate::env::env_number;
use crate::process::connection::Reply;
use crate::process::scripted::sleep_ms;
use crate::process::seeds::{run_count, run_each, seed_range};
use crate::process::with_world;

const KEY: &str = "private:deploy";
const BUILDS: usize = 8;
const ARRIVALS_MS: u64 = 1500;
/// By then the nodes have recovered, and the waiters have announced their versions again.
const FAILOVER_SETTLED_MS: u64 = 3000;
const DEFAULT_RUN_COUNT: u64 = 24;

struct Run {
    nodes: Nodes,
    /// The version of each build that has asked, and is neither superseded nor granted.
    waiting: RefCell<BTreeMap<usize, u64>>,
    highest: u64,
}

impl Run {
    /// Repeats the call after each disconnect or failure, and deploys if it gets the lock.
    async fn run_build(&self, build: usize, version: u64, mut rng: Rng) {
        sleep_ms(rng.u64(..ARRIVALS_MS)).await;
        self.waiting.borrow_mut().insert(build, version);
        let line = format!("LOCK.ACQUIRE {KEY} build-{build} TTL 50000 WAIT 50000 SUPERSEDE {version}");
        let mut disconnects = rng.u8(..3);
        let is_granted = loop {
            let patience_ms = if disconnects > 0 { self.nodes.short_delay_ms(&mut rng) } else { 60_000 };
            disconnects = disconnects.saturating_sub(1);
            let mut connection = self.nodes.send(&line, &mut rng);
            match timeout(Duration::from_millis(patience_ms), connection.read_reply()).await {
                Ok(Some(Reply::Integer(_))) => break true,
                Ok(Some(Reply::Error(error))) if error.starts_with("SUPERSEDED") => break false,
                _ => {}
            }
        };
        self.waiting.borrow_mut().remove(&build);
        assert_eq!(is_granted, version == self.highest, "version {version} of at most {}", self.highest);
        if is_granted {
            self.nodes.release(&format!("LOCK.RELEASE {KEY} build-{build}"), &mut rng).await;
        }
    }

    async fn run_deploy(&self, mut rng: Rng) {
        let failover_at_ms = rng.u64(..ARRIVALS_MS);
        let has_failover = rng.bool();
        sleep_ms(failover_at_ms).await;
        if has_failover {
            self.nodes.fail_over(&mut rng).await;
            sleep_ms(FAILOVER_SETTLED_MS).await;
        }
        sleep_ms(ARRIVALS_MS - failover_at_ms + 20 + 40 * self.nodes.max_latency_ms).await;
        let waiting = self.waiting.borrow().clone();
        assert!(waiting.values().all(|version| *version == self.highest), "{waiting:?} wait for {}", self.highest);
        self.nodes.release(&format!("LOCK.RELEASE {KEY} earlier"), &mut rng).await;
    }
}

fn run_seed(seed: u64, is_tracing: bool) {
    let mut rng = Rng::with_seed(seed);
    with_world(0, is_tracing, |world| async move {
        let nodes = Nodes::start(world, &mut rng).await;
        let reply =
            nodes.send(&format!("LOCK.ACQUIRE {KEY} earlier TTL 50000 SUPERSEDE 0"), &mut rng).read_reply().await;
        assert!(matches!(reply, Some(Reply::Integer(_))), "{reply:?}");
        let versions = [(); BUILDS].map(|()| rng.u64(1..10));
        let run = Run { nodes, waiting: RefCell::default(), highest: versions.into_iter().fold(0, u64::max) };
        let builds = versions.into_iter().enumerate().map(|(build, version)| run.run_build(build, version, rng.fork()));
        let builds = join_all(builds);
        let all = async { tokio::join!(biased; builds, run.run_deploy(rng)) };
        timeout(Duration::from_secs(30), all).await.expect("every build is answered");
    });
}

#[test]
fn only_the_highest_version_outlasts_the_others() {
    let seeds = seed_range(0, run_count(DEFAULT_RUN_COUNT));
    run_each(seeds, "versions::replay", |seed| run_seed(seed, false), |(): &mut (), ()| {});
}

#[test]
#[ignore = "prints the trace of the run that LOCKGATE_SEED names"]
fn replay() {
    run_seed(env_number("LOCKGATE_SEED").unwrap_or(0), true);
}
