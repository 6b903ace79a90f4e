//! Failovers while clients lock through two nodes: no second holder, no falling fence, no lost lock, and no released lock that comes
//! back.

use super::deployment::{Deployment, LONG_GRACE};
use super::load::Load;
use super::upstream::Failure::{self, Crash, EmptyRestart, Planned, Takeover};
use super::upstream::{Topology, Upstream};
use std::time::Duration;

/// A failure of the master, and for how long before it replication has stalled.
type Failover = (Failure, Option<Duration>);

const STALL: Option<Duration> = Some(Duration::from_millis(200));

/// Returns the numbers of grants and releases.
fn run(topology: Topology, config: &str, failovers: &[Failover]) -> (usize, usize) {
    let config = format!("{LONG_GRACE}{config}");
    let mut deployment = Deployment::start_with(Upstream::start(topology), 2, &config);
    Load::run(&mut deployment, |deployment, load| {
        for (number, failover @ (failure, stall)) in failovers.iter().enumerate() {
            if let Some(stall) = stall {
                deployment.upstream.stop_replication();
                std::thread::sleep(*stall);
            }
            deployment.upstream.fail(*failure);
            // The former master stays dead, or goes on as a master, for a while.
            std::thread::sleep(Duration::from_millis(fastrand::u64(..500)));
            deployment.upstream.repair();
            deployment.await_grants(fastrand::usize(..2));
            load.await_grants(10);
            let violations = load.violations_on(deployment.upstream.master());
            assert!(violations.is_empty(), "{topology:?}, failover {number}, {failover:?}: {violations:#?}");
        }
    })
}

#[test]
fn a_single_server_restarts_under_load() {
    run(Topology::Single, "", &[(EmptyRestart, None), (Crash, STALL)]);
}

#[test]
fn a_name_moves_under_load() {
    run(Topology::Name, "", &[(Takeover, None), (Crash, STALL), (Planned, None)]);
}

#[test]
fn sentinel_fails_over_under_load() {
    run(Topology::Sentinel, "", &[(Planned, None), (Crash, STALL)]);
}

#[test]
fn sentinel_fails_over_under_load_with_wait_replicas() {
    run(Topology::Sentinel, "wait_replicas = 'majority'", &[(Planned, None), (EmptyRestart, None)]);
}

#[test]
fn a_cluster_fails_over_under_load() {
    run(Topology::Cluster, "", &[(Takeover, STALL), (Planned, None), (EmptyRestart, None)]);
}

fn random_failover(topology: Topology) -> Failover {
    let failures: &[Failure] = match topology {
        Topology::Single => &[Crash, EmptyRestart],
        Topology::Sentinel => &[Crash, EmptyRestart, Planned],
        Topology::Name | Topology::Cluster => &[Crash, EmptyRestart, Planned, Takeover],
    };
    let failure = *fastrand::choice(failures).unwrap();
    // A single server needs a snapshot to restart from, and a planned failover a replica that is in sync.
    let stalls = topology == Topology::Single || failure != Planned && fastrand::u8(..4) > 0;
    (failure, stalls.then(|| Duration::from_millis(fastrand::u64(..600))))
}

/// `LOCKGATE_FAILOVERS` sets the number of failovers, which the topologies share.
#[test]
#[ignore = "takes minutes; part of `make test-long`"]
fn many_failovers_of_mixed_kinds() {
    let total: usize = std::env::var("LOCKGATE_FAILOVERS").map_or(200, |count| count.parse().unwrap());
    let upstreams = [
        (Topology::Single, ""),
        (Topology::Name, ""),
        (Topology::Sentinel, ""),
        (Topology::Sentinel, "wait_replicas = 1"),
        (Topology::Cluster, ""),
    ];
    std::thread::scope(|scope| {
        for (topology, config) in upstreams {
            let failovers: Vec<_> = (0..total.div_ceil(upstreams.len())).map(|_| random_failover(topology)).collect();
            scope.spawn(move || {
                let (grants, releases) = run(topology, config, &failovers);
                let counts = [Crash, EmptyRestart, Planned, Takeover]
                    .map(|kind| (kind, failovers.iter().filter(|(failure, _)| *failure == kind).count()));
                println!("{topology:?} {config}: {counts:?}, {grants} grants, {releases} releases");
            });
        }
    });
}
