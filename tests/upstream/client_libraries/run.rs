//! Takes all clients through the same faults at once: through two nodes, and directly on the nodes' upstream as the control.

use super::application::{Application, Target};
use super::driver::Driver;
use super::table::{Outcome, Setup, setups};
use crate::reclaim::upstream::{Failure, Topology, Upstream};
use lockgate_testkit::sentinels::MASTER_NAME;
use lockgate_testkit::server::free_port;
use lockgate_testkit::{Lockgate, Reply, SetOnDrop, eventually};
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

/// A busy machine makes no node miss a recovery.
const LONG_GRACE: &str = "failover.grace = '200s'";

pub fn check_clients(topology: Topology) {
    let mut upstream = Upstream::start(topology);
    let url = if topology == Topology::Single { upstream.master().url() } else { upstream.url(0) };
    let addresses = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let mut nodes = addresses.map(|address| start_node(address, &url));
    await_discovery(&nodes);

    let java = Driver::start("java");
    let go = Driver::start("go");
    let create = |setup: Setup, target: &Target| {
        Application::new(setup, target.clone(), if setup.is_java() { &java } else { &go })
    };
    let has_cluster = topology == Topology::Cluster;
    let master_name = if topology == Topology::Sentinel { MASTER_NAME } else { "mymaster" };
    let lockgate = Target { addresses: addresses.to_vec(), master_name, is_lockgate: true, has_cluster };
    let direct = Target { addresses: addresses_in(&url), master_name, is_lockgate: false, has_cluster };
    let controls = setups().filter(|setup| setup.fits(topology)).map(|setup| create(setup, &direct));
    let applications: Vec<Application> = setups().map(|setup| create(setup, &lockgate)).chain(controls).collect();

    each(applications.iter(), "connecting", |application| match application.setup.outcome(topology) {
        Outcome::Works => application.connect(),
        Outcome::Refused(text) => application.expect_refusal(text),
    });
    let working: Vec<&Application> =
        applications.iter().filter(|application| application.setup.outcome(topology) == Outcome::Works).collect();
    restart_nodes(&working, &mut nodes, &url);
    fail_over(&working, &mut upstream, topology);

    let failures: Vec<&str> = applications.iter().filter_map(Application::failure).collect();
    assert!(failures.is_empty(), "in front of {topology:?}:\n{}", failures.join("\n"));
}

fn restart_nodes(applications: &[&Application], nodes: &mut [Lockgate; 2], url: &str) {
    let all = || applications.iter().copied();
    each(all(), "locking at rest", Application::hold);
    each(all().filter(|application| application.target.is_lockgate), "listing", Application::await_listing);
    while_working(applications, || {
        each(all(), "at rest", Application::await_good_round);
        for number in 0..nodes.len() {
            nodes[number].terminate();
            assert!(nodes[number].exit().success());
            let movable = all().filter(|application| !application.setup.has_one_address());
            each(movable, &format!("while node {number} is down"), Application::await_good_round);
            nodes[number] = start_node(nodes[number].addr(), url);
            await_discovery(nodes);
            each(all(), &format!("after node {number} is back"), Application::await_good_round);
        }
    });
    each(all(), "releasing after the rolling restart", Application::hand_over);
}

/// A replica that is promoted has all the held locks. A single server restarts from a snapshot that has only those of the control.
fn fail_over(applications: &[&Application], upstream: &mut Upstream, topology: Topology) {
    let all = || applications.iter().copied();
    let through_lockgate = || all().filter(|application| application.target.is_lockgate);
    each(all().filter(|application| !application.target.is_lockgate), "locking again", Application::hold);
    if topology == Topology::Single {
        upstream.stop_replication();
    } else {
        await_replicas(upstream, topology);
    }
    each(through_lockgate(), "locking again", Application::hold);
    each(through_lockgate(), "listing again", Application::await_listing);
    while_working(applications, || {
        all().for_each(|application| application.begin_phase("during the failover"));
        upstream.fail(Failure::Crash);
        // The shard needs a replica again. Under Sentinel the old master stays down, because Lettuce would reconnect to it and stay there.
        if topology == Topology::Cluster {
            upstream.repair();
        }
        each(all(), "after the failover", Application::await_good_round);
    });
    each(all(), "releasing after the failover", Application::hand_over);
}

/// Runs a step of these applications at the same time.
fn each<'a>(applications: impl Iterator<Item = &'a Application>, phase: &str, step: impl Fn(&Application) + Sync) {
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for application in applications {
            application.begin_phase(phase);
            scope.spawn(|| step(application));
        }
    });
    eprintln!("{phase}: {:.1?}", started_at.elapsed());
}

fn while_working(applications: &[&Application], faults: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        for application in applications {
            scope.spawn(|| application.work_until(&stop));
        }
        faults();
    });
}

fn start_node(address: SocketAddr, url: &str) -> Lockgate {
    Lockgate::serve_at(&address.to_string(), &["--upstream", url, "--fair", "*"], Some(LONG_GRACE))
}

pub fn await_discovery(nodes: &[Lockgate]) {
    for node in nodes {
        eventually("the nodes know one another", || {
            (node.wire().run("LOCK.NODES").items().len() == nodes.len()).then_some(())
        });
    }
}

fn await_replicas(upstream: &Upstream, topology: Topology) {
    let count = if topology == Topology::Sentinel { 2 } else { 1 };
    let mut master = upstream.master().side_wire();
    // `WAIT` covers all writes up to its own connection's last one.
    master.run("SET {b}mark 1");
    assert_eq!(master.run(&format!("WAIT {count} 15000")), Reply::Int(count));
}

fn addresses_in(url: &str) -> Vec<SocketAddr> {
    url.split(['/', ',']).filter_map(|part| part.parse().ok()).collect()
}
