//! Takes all clients through the same faults at once: through two nodes, and directly on the nodes' upstream as the control.

use super::application::{Application, Target};
use super::driver::Drivers;
use super::entry::{Addresses, Entry, todays_settings};
use super::table::{Outcome, Setup, setups};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::sentinels::MASTER_NAME;
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{RedisServer, Reply, SetOnDrop};
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

/// Every 5 s, Jedis tries a lost Sentinel again. It asks for the master and then subscribes, so it misses a switch between the two. Its
/// connection has no name by which a test could wait for it.
const JEDIS_RESUBSCRIPTION_TIME: Duration = Duration::from_secs(6);

pub fn check_clients(topology: UpstreamKind, entry: Entry) {
    let addresses = Addresses::reserve(entry);
    let upstream = if topology == UpstreamKind::OneServer {
        RedisServer::start().into()
    } else {
        Upstream::for_failovers(topology)
    };
    let url = upstream.url();
    let mut deployment = addresses.deploy(upstream, todays_settings());

    let drivers = Drivers::start();
    let create = |setup: Setup, target: &Target| Application::new(setup, target.clone(), drivers.of(setup));
    let has_cluster = topology == UpstreamKind::Cluster;
    let master_name = if topology == UpstreamKind::Sentinel { MASTER_NAME } else { "mymaster" };
    let lockgate = Target { addresses: addresses.for_clients(), master_name, is_lockgate: true, has_cluster };
    let direct = Target { addresses: addresses_in(&url), master_name, is_lockgate: false, has_cluster };
    let controls =
        setups().filter(|setup| setup.fits(topology) && entry == Entry::Direct).map(|setup| create(setup, &direct));
    let applications: Vec<Application> = setups().map(|setup| create(setup, &lockgate)).chain(controls).collect();

    let outcome = |application: &Application| application.setup.outcome(topology, entry);
    each(applications.iter(), "connecting", |application| match outcome(application) {
        Outcome::Works => application.connect(),
        Outcome::Refused(text) => application.expect_refusal(text),
    });
    let working: Vec<&Application> =
        applications.iter().filter(|application| outcome(application) == Outcome::Works).collect();
    restart_nodes(&working, &mut deployment, &addresses, entry);
    if entry == Entry::Direct {
        fail_over(&working, &mut deployment.upstream, topology);
    }

    let failures: Vec<&str> = applications.iter().filter_map(Application::failure).collect();
    assert!(failures.is_empty(), "in front of {topology:?}:\n{}", failures.join("\n"));
}

fn restart_nodes(applications: &[&Application], deployment: &mut Deployment, addresses: &Addresses, entry: Entry) {
    let all = || applications.iter().copied();
    each(all(), "locking at rest", Application::hold);
    each(all().filter(|application| application.target.is_lockgate), "listing", Application::await_listing);
    while_working(applications, || {
        each(all(), "at rest", Application::await_good_round);
        all().for_each(Application::forget_errors);
        for number in 0..deployment.nodes.len() {
            deployment.stop_node(number);
            let movable = all().filter(|application| entry == Entry::Balancer || !application.setup.has_one_address());
            each(movable, &format!("while node {number} is down"), Application::await_good_round);
            deployment.restart_node(number);
            deployment.await_discovery();
            addresses.await_balancer(&deployment.nodes);
            let resubscribed_at = Instant::now() + JEDIS_RESUBSCRIPTION_TIME;
            each(all(), &format!("after node {number} is back"), Application::await_good_round);
            if entry == Entry::Direct && number + 1 < deployment.nodes.len() {
                std::thread::sleep(resubscribed_at.saturating_duration_since(Instant::now()));
            }
        }
    });
    if entry == Entry::Balancer {
        each(all(), "during the rolling restart", Application::expect_only_connection_errors);
    }
    each(all(), "releasing after the rolling restart", Application::hand_over);
}

/// A replica that is promoted has all the held locks. A single server restarts from a snapshot that has only those of the control.
fn fail_over(applications: &[&Application], upstream: &mut Upstream, topology: UpstreamKind) {
    let all = || applications.iter().copied();
    let through_lockgate = || all().filter(|application| application.target.is_lockgate);
    each(all().filter(|application| !application.target.is_lockgate), "locking again", Application::hold);
    if topology == UpstreamKind::OneServer {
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
        if topology == UpstreamKind::Cluster {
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

fn await_replicas(upstream: &Upstream, topology: UpstreamKind) {
    let count = if topology == UpstreamKind::Sentinel { 2 } else { 1 };
    let mut master = upstream.master().side_wire();
    // `WAIT` covers all writes up to its own connection's last one.
    master.run("SET {b}mark 1");
    assert_eq!(master.run(&format!("WAIT {count} 15000")), Reply::Int(count));
}

pub fn addresses_in(url: &str) -> Vec<SocketAddr> {
    url.split(['/', ',']).filter_map(|part| part.parse().ok()).collect()
}
