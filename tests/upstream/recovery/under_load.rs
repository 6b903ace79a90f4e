//! Failovers while clients lock through two nodes: no second holder, no falling fence, no lost lock, and no released lock that comes
//! back.

use super::load::Load;
use super::load::resharding::{Direction, SlotMove};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::Failure::{self, Crash, EmptyRestart, Planned, Takeover};
use lockgate_testkit::upstream::{Upstream, UpstreamKind};
use std::time::Duration;

/// A failure of the master, and for how long before it replication has stalled.
type Failover = (Failure, Option<Duration>);

const STALL: Option<Duration> = Some(Duration::from_millis(200));

/// When the slot of the locks moves to the master that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Import {
    Never,
    BeforeFailover,
    DuringFailover,
}

fn run(topology: UpstreamKind, config: &str, failovers: &[Failover]) {
    run_with_imports(topology, config, failovers, &[]);
}

/// `imports` has an item for each of the first failovers. Returns the numbers of grants and releases.
fn run_with_imports(
    topology: UpstreamKind,
    config: &str,
    failovers: &[Failover],
    imports: &[Import],
) -> (usize, usize) {
    let config = format!("{LONG_GRACE}{config}");
    let mut deployment = Deployment::start(Upstream::for_failovers(topology), 2, &config);
    Load::run(&mut deployment, |deployment, load| {
        for (number, failover @ (failure, stall)) in failovers.iter().enumerate() {
            let import = imports.get(number).copied().unwrap_or(Import::Never);
            if import != Import::Never {
                SlotMove::open(&deployment.upstream, Direction::Away).finish();
                load.await_grants(10);
            }
            if import == Import::BeforeFailover {
                SlotMove::open(&deployment.upstream, Direction::Back).finish();
            }
            if let Some(stall) = stall {
                deployment.upstream.stop_replication();
                std::thread::sleep(*stall);
            }
            if import == Import::DuringFailover {
                SlotMove::open(&deployment.upstream, Direction::Back).move_keys(fastrand::usize(10..100));
                load.await_grants(3);
            }
            deployment.upstream.fail(*failure);
            // The former master stays dead, or goes on as a master, for a while.
            std::thread::sleep(Duration::from_millis(fastrand::u64(..500)));
            deployment.upstream.repair();
            if import == Import::DuringFailover {
                SlotMove::open(&deployment.upstream, Direction::Back).finish();
            }
            deployment.await_grants(fastrand::usize(..2));
            load.await_grants(10);
            let violations = load.violations_on(deployment.upstream.master());
            assert!(
                violations.is_empty(),
                "{topology:?}, failover {number}, {failover:?}, {import:?}: {violations:#?}"
            );
        }
    })
}

#[test]
fn a_single_server_restarts_under_load() {
    run(UpstreamKind::OneServer, "", &[(EmptyRestart, None), (Crash, STALL)]);
}

#[test]
fn a_name_moves_under_load() {
    run(UpstreamKind::Name, "", &[(Takeover, None), (Crash, STALL), (Planned, None)]);
}

#[test]
fn sentinel_fails_over_under_load() {
    run(UpstreamKind::Sentinel, "", &[(Planned, None), (Crash, STALL)]);
}

#[test]
fn sentinel_fails_over_under_load_with_wait_replicas() {
    run(UpstreamKind::Sentinel, "wait_replicas = 'majority'", &[(Planned, None), (EmptyRestart, None)]);
}

#[test]
fn a_cluster_fails_over_under_load() {
    run(UpstreamKind::Cluster, "", &[(Takeover, STALL), (Planned, None), (EmptyRestart, None)]);
}

#[test]
#[ignore = "takes a minute; part of `make test-long`"]
fn the_importing_master_fails_under_load() {
    let failovers = [(Takeover, STALL), (EmptyRestart, None), (EmptyRestart, None)];
    run_with_imports(
        UpstreamKind::Cluster,
        "",
        &failovers,
        &[Import::DuringFailover, Import::DuringFailover, Import::BeforeFailover],
    );
}

fn random_import() -> Import {
    [Import::Never, Import::BeforeFailover, Import::DuringFailover][fastrand::usize(..3)]
}

fn random_failover(topology: UpstreamKind) -> Failover {
    let failures: &[Failure] = match topology {
        UpstreamKind::OneServer => &[Crash, EmptyRestart],
        UpstreamKind::Sentinel => &[Crash, EmptyRestart, Planned],
        _ => &[Crash, EmptyRestart, Planned, Takeover],
    };
    let failure = *fastrand::choice(failures).unwrap();
    // A single server needs a snapshot to restart from, and a planned failover a replica that is in sync.
    let stalls = topology == UpstreamKind::OneServer || failure != Planned && fastrand::u8(..4) > 0;
    (failure, stalls.then(|| Duration::from_millis(fastrand::u64(..600))))
}

/// `LOCKGATE_FAILOVERS` sets the number of failovers, which the topologies share.
#[test]
#[ignore = "takes minutes; part of `make test-long`"]
fn many_failovers_of_mixed_kinds() {
    let total: usize = std::env::var("LOCKGATE_FAILOVERS").map_or(200, |count| count.parse().unwrap());
    let upstreams = [
        (UpstreamKind::OneServer, ""),
        (UpstreamKind::Name, ""),
        (UpstreamKind::Sentinel, ""),
        (UpstreamKind::Sentinel, "wait_replicas = 1"),
        (UpstreamKind::Cluster, ""),
    ];
    std::thread::scope(|scope| {
        for (topology, config) in upstreams {
            let failovers: Vec<_> = (0..total.div_ceil(upstreams.len())).map(|_| random_failover(topology)).collect();
            scope.spawn(move || {
                let imports: Vec<_> =
                    failovers.iter().filter(|_| topology == UpstreamKind::Cluster).map(|_| random_import()).collect();
                let (grants, releases) = run_with_imports(topology, config, &failovers, &imports);
                let counts = [Crash, EmptyRestart, Planned, Takeover]
                    .map(|kind| (kind, failovers.iter().filter(|(failure, _)| *failure == kind).count()));
                println!("{topology:?} {config}: {counts:?}, {grants} grants, {releases} releases");
            });
        }
    });
}
