//! Real programs go through the same faults twice: through two nodes, and on Redis alone as the control. Through the nodes, no program may
//! get a kind of error that Redis alone does not give it, and none may stay broken.
//!
//! The control has servers of its own, because it would otherwise load the scripts that the other programs miss.

mod errors;
mod phase;
mod program;

use std::net::SocketAddr;

use lockgate_testkit::deployment::{Deployment, LONG_GRACE, NodeSettings};
use lockgate_testkit::sentinels::MASTER_NAME;
use lockgate_testkit::upstream::{Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, RedisServer};

use self::errors::Error;
use self::phase::Phase;
use self::program::Program;
use super::driver::Drivers;
use super::entry::todays_settings;
use super::run::addresses_in;
use super::table::Setup;

const CLIENTS: [&str; 5] = ["ioredis", "BullMQ", "redis-py", "go-redis", "Redisson"];

/// What happened to the programs on one set of servers.
struct Run {
    errors: Vec<Error>,
    /// The programs that stayed broken.
    failures: Vec<String>,
}

pub fn compare(topology: UpstreamKind) {
    let drivers = Drivers::start();
    let (proxied, control) = std::thread::scope(|scope| {
        let control = scope.spawn(|| run_on_redis_alone(topology, &drivers));
        let proxied = run_through_nodes(topology, &drivers);
        (proxied, control.join().unwrap())
    });
    println!("on Redis alone:\n{}", errors::summarize(&control.errors).join("\n"));
    println!("through the nodes:\n{}", errors::summarize(&proxied.errors).join("\n"));
    assert!(control.failures.is_empty(), "on Redis alone:\n{}", control.failures.join("\n"));

    let is_new =
        |error: &&Error| !error.is_possible_on_redis() && !control.errors.iter().any(|other| error.is_like(other));
    let mut faults = errors::summarize(proxied.errors.iter().filter(is_new));
    faults.extend(proxied.failures);
    assert!(faults.is_empty(), "only through the nodes, in front of {topology:?}:\n{}", faults.join("\n"));
}

fn run_on_redis_alone(topology: UpstreamKind, drivers: &Drivers) -> Run {
    let mut upstream = start_upstream(topology);
    // BullMQ's flows send a script's digest in a transaction, and its cluster client never loads it again after a restart.
    let clients: Vec<_> =
        CLIENTS.into_iter().filter(|client| (*client, topology) != ("BullMQ", UpstreamKind::Cluster)).collect();
    let programs = start_programs(drivers, &clients, mode_for(topology), &addresses_in(&upstream.url()), "direct");
    run(&mut upstream, &programs)
}

/// Each program runs twice: with the first node as its only server, and in the mode that it has on Redis alone.
fn run_through_nodes(topology: UpstreamKind, drivers: &Drivers) -> Run {
    // A quorum cannot detect locks.
    let is_quorum = topology == UpstreamKind::Quorum;
    let settings = if is_quorum { NodeSettings::new(&["--fair", "*:mutex:*"], LONG_GRACE) } else { todays_settings() };
    let mut deployment = Deployment::with_settings(start_upstream(topology), 2, settings);
    let mut nodes: Vec<SocketAddr> = deployment.nodes.iter().map(Lockgate::addr).collect();
    let mut programs = start_programs(drivers, &CLIENTS, "single", &nodes, "first");
    nodes.reverse();
    programs.extend(start_programs(drivers, &CLIENTS, mode_for(topology), &nodes, "second"));
    run(&mut deployment.upstream, &programs)
}

fn start_upstream(topology: UpstreamKind) -> Upstream {
    match topology {
        UpstreamKind::OneServer => RedisServer::start().into(),
        UpstreamKind::Quorum => Upstream::start(topology),
        _ => Upstream::for_failovers(topology),
    }
}

/// The mode of a client that uses these servers directly. Of a quorum it uses the first master, which has the data.
fn mode_for(topology: UpstreamKind) -> &'static str {
    match topology {
        UpstreamKind::Sentinel => "sentinel",
        UpstreamKind::Cluster => "cluster",
        _ => "single",
    }
}

fn start_programs(
    drivers: &Drivers,
    clients: &[&'static str],
    mode: &'static str,
    addresses: &[SocketAddr],
    instance: &str,
) -> Vec<Program> {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let target = format!("{MASTER_NAME} {}", addresses.join(" "));
    let start = |client| {
        let setup = Setup { client, mode };
        Program::start(drivers.of(setup).session(), setup, &target, instance)
    };
    clients.iter().copied().map(start).collect()
}

/// Stops after the first phase that leaves a program broken.
fn run(upstream: &mut Upstream, programs: &[Program]) -> Run {
    let mut failures = Vec::new();
    for phase in Phase::all_on(upstream.kind()) {
        failures = phase.run(upstream, programs);
        if !failures.is_empty() {
            break;
        }
    }
    Run { errors: programs.iter().flat_map(Program::errors).collect(), failures }
}
