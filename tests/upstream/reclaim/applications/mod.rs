//! Spring, Redisson, redis-py and redsync lock through a balancer and two nodes, while the nodes restart and the master fails.
//! No lock may get a second holder, and no holder may lose its lock. These tests need Java and Go.

mod balancer;
mod workers;

use super::client::{FAILOVER_TIMEOUT, LONG_MS};
use super::deployment::{Deployment, LONG_GRACE};
use super::key_states::token;
use super::upstream::{Failure, Topology, Upstream};
use crate::client_libraries::driver::Driver;
use balancer::Balancer;
use lockgate_testkit::{Lockgate, Reply, SetOnDrop, TIMEOUT, Wire, command, poll_until, tools};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use workers::{Application, LIBRARIES, Log};

/// Spring puts `registry:` before a lock's name. The other families have to be detected.
const RULES: &str = "lock_keys = [{ match = 'declared:*', fair = true }, { match = 'registry:declared:*', fair = true }, \
                     { match = '*', fair = true }]";
/// Well below the 10 s after which the Sentinels no longer promote a replica that has stalled.
const LOCKING_TIME_MS: Range<u64> = 300..1200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failover {
    EmptyRestart,
    /// A single server saves its data when it stops.
    LosslessRestart,
    /// The master is killed. A single server restarts from an older snapshot, or a replica that has stalled is promoted.
    LossyCrash,
    /// A replica that has stalled is promoted while the master still accepts writes.
    LossyTakeover,
    Planned,
}

impl Failover {
    fn all_on(topology: Topology) -> &'static [Self] {
        match topology {
            Topology::Single => &[Self::LosslessRestart, Self::LossyCrash, Self::EmptyRestart],
            Topology::Sentinel => &[Self::Planned, Self::LossyCrash, Self::EmptyRestart],
            Topology::Name | Topology::Cluster => {
                &[Self::Planned, Self::LossyTakeover, Self::LossyCrash, Self::EmptyRestart]
            }
        }
    }

    fn failure(self) -> Failure {
        match self {
            Self::EmptyRestart => Failure::EmptyRestart,
            Self::LosslessRestart | Self::LossyCrash => Failure::Crash,
            Self::LossyTakeover => Failure::Takeover,
            Self::Planned => Failure::Planned,
        }
    }
}

/// The applications while they run.
struct Traffic<'a> {
    applications: &'a [Application],
    data: &'a Balancer,
}

impl Traffic<'_> {
    /// Runs the applications, and other data beside them, for as long as `scenario` takes. Then it lets all holders finish.
    fn run(targets: &[SocketAddr], scenario: impl FnOnce(&Traffic)) -> Vec<Application> {
        let applications: Vec<_> = LIBRARIES.iter().map(|library| Application::new(library, targets)).collect();
        let (data, should_stop) = (Balancer::start(targets), AtomicBool::new(false));
        std::thread::scope(|scope| {
            // The workers end with their drivers, also if the scenario panics.
            let drivers = [
                ("java", Driver::spawn(&mut Driver::command("java"))),
                ("go", Driver::spawn(&mut Driver::command("go"))),
                ("python", Driver::spawn(&mut tools::client_script("lock_driver.py"))),
            ];
            let _stop_data = SetOnDrop(&should_stop);
            let mut workers = Vec::new();
            for application in &applications {
                let driver = drivers.iter().find(|(language, _)| *language == application.library.language);
                workers.extend(application.connect(&driver.unwrap().1));
            }
            workers.into_iter().for_each(|worker| _ = scope.spawn(move || worker.run()));
            scope.spawn(|| write_data(data.addr(), &should_stop));
            let traffic = Traffic { applications: &applications, data: &data };
            traffic.await_progress();
            scenario(&traffic);
            applications.iter().for_each(|application| application.should_stop.store(true, Ordering::SeqCst));
            traffic.await_each("all holders have released", |_, log| log.holders == 0);
        });
        applications
    }

    fn balancers(&self) -> impl Iterator<Item = &Balancer> {
        self.applications.iter().map(|application| &application.balancer).chain([self.data])
    }

    /// Waits until each library has been granted two more locks, and has confirmed one.
    fn await_progress(&self) {
        let since = Instant::now();
        let grants: Vec<usize> = self.applications.iter().map(|application| application.log().checker.grants).collect();
        self.await_each("locks are granted and renewed", |at, log| {
            log.checker.grants >= grants[at] + 2 && log.last_confirmed_at >= Some(since)
        });
    }

    fn await_each(&self, what: &str, is_done: impl Fn(usize, &Log) -> bool) {
        for (at, application) in self.applications.iter().enumerate() {
            // A grant whose reply was lost can block its lock for a whole lease, which is a minute for Spring.
            if poll_until(2 * FAILOVER_TIMEOUT, || is_done(at, &application.log()).then_some(())).is_none() {
                let last_error = application.log().last_error.clone();
                panic!("{}: timed out until {what}; its last error: {last_error}", application.library.adapter);
            }
        }
    }

    fn restart_node(&self, deployment: &mut Deployment, node: usize) {
        self.balancers().for_each(|balancer| balancer.set_targets(&[deployment.nodes[1 - node].addr()]));
        deployment.stop_node(node);
        deployment.restart_node(node);
        deployment.await_discovery();
        self.balancers().for_each(|balancer| balancer.set_targets(&addresses(deployment)));
    }

    /// Moves connections between the nodes, and lets the clients lock through them for a while.
    fn rebalance(&self) {
        self.balancers().for_each(Balancer::rebalance);
        std::thread::sleep(Duration::from_millis(fastrand::u64(LOCKING_TIME_MS)));
    }
}

fn addresses(deployment: &Deployment) -> Vec<SocketAddr> {
    deployment.nodes.iter().map(Lockgate::addr).collect()
}

/// Writes sessions, which are taken like locks, and other data. Errors are expected while the master is away.
fn write_data(addr: SocketAddr, should_stop: &AtomicBool) {
    let mut wire = Wire::connect(addr);
    while !should_stop.load(Ordering::SeqCst) {
        let id = fastrand::usize(..1000);
        let lines = [
            format!("SET session:{id} {} NX PX 5000", token(id)),
            format!("GET session:{id}"),
            format!("HINCRBY cart:{id} items 1"),
            format!("EXPIRE cart:{id} 5"),
        ];
        let batch: Vec<u8> = lines.iter().flat_map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect();
        if wire.try_send(&batch).is_err() || lines.iter().any(|_| wire.try_frame(TIMEOUT).is_err()) {
            wire = Wire::connect(addr);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn violations(applications: &[Application]) -> Vec<String> {
    applications.iter().flat_map(|application| application.log().checker.violations.clone()).collect()
}

/// Fails the master once. If a node is given, it restarts just before, so that its peer has to restore its locks.
fn fail_over(deployment: &mut Deployment, traffic: &Traffic, failover: Failover, restarting: Option<usize>) {
    let is_lossy = matches!(failover, Failover::LossyCrash | Failover::LossyTakeover);
    let [kept, lost] = [(); 2].map(|()| format!("session:{{b}}:{}", fastrand::u64(..)));
    let store = |deployment: &Deployment, session: &str| {
        deployment.client(0).run(&format!("SET {session} {} NX PX {LONG_MS}", token(0)));
    };
    traffic.rebalance();
    if let Some(node) = restarting {
        traffic.restart_node(deployment, node);
    }
    if is_lossy {
        store(deployment, &kept);
        deployment.upstream.stop_replication();
        store(deployment, &lost);
    }
    traffic.rebalance();
    if failover == Failover::LosslessRestart {
        deployment.upstream.master_mut().shut_down();
    }
    deployment.upstream.fail(failover.failure());
    deployment.upstream.repair();
    (0..2).for_each(|node| _ = deployment.await_grants(node));
    traffic.await_progress();
    if is_lossy {
        let sessions = deployment.client(1).run(&format!("MGET {kept} {lost}"));
        assert_eq!(sessions.items(), [Reply::bulk(token(0)), Reply::Nil], "data is neither deleted nor restored");
    }
}

/// The nodes restart in turn, before two of every three failovers.
fn run(topology: Topology, failovers: &[Failover]) {
    let mut deployment = Deployment::start_with(Upstream::start(topology), 2, &format!("{LONG_GRACE}{RULES}"));
    let applications = Traffic::run(&addresses(&deployment), |traffic| {
        for (number, failover) in failovers.iter().enumerate() {
            fail_over(&mut deployment, traffic, *failover, (number % 3).checked_sub(1));
            let violations = violations(traffic.applications);
            assert!(violations.is_empty(), "{topology:?}, after {:?}: {violations:#?}", &failovers[..=number]);
        }
    });
    assert_eq!(violations(&applications), [""; 0], "{topology:?}, after {failovers:?}");
    let count = |kind: &Failover| (*kind, failovers.iter().filter(|failover| *failover == kind).count());
    println!("{topology:?}: {:?}", Failover::all_on(topology).iter().map(count).collect::<Vec<_>>());
    for application in &applications {
        let Log { checker, renewals, unknown_outcomes, .. } = &*application.log();
        let (name, grants) = (application.library.adapter, checker.grants);
        println!("{topology:?}, {name}: {grants} grants, {renewals} renewals, {unknown_outcomes} unknown outcomes");
    }
}

#[test]
fn holders_keep_their_locks_on_a_single_server() {
    run(Topology::Single, Failover::all_on(Topology::Single));
}

#[test]
fn holders_keep_their_locks_under_sentinel() {
    run(Topology::Sentinel, &[Failover::Planned, Failover::LossyCrash]);
}

#[test]
fn holders_keep_their_locks_in_a_cluster() {
    run(Topology::Cluster, &[Failover::Planned, Failover::LossyTakeover]);
}

/// The control: it shows that both kinds of violation are noticed, for each library.
#[test]
fn without_lockgate_locks_are_lost_and_granted_twice() {
    let mut upstream = Upstream::start(Topology::Single);
    Traffic::run(&[upstream.master().addr()], |traffic| {
        let has_both = |application: &Application| {
            let found = application.log().checker.violations.join("\n");
            found.contains("a second holder") && found.contains("a renewal was refused")
        };
        let found = poll_until(2 * FAILOVER_TIMEOUT, || {
            upstream.fail(Failure::EmptyRestart);
            traffic.await_progress();
            traffic.applications.iter().all(has_both).then_some(())
        });
        assert!(found.is_some(), "only these were noticed: {:#?}", violations(traffic.applications));
    });
}

/// `LOCKGATE_FAILOVERS` sets the number of failovers, which the topologies share.
#[test]
#[ignore = "takes minutes; part of `make test-long`"]
fn holders_keep_their_locks_through_failovers_of_all_kinds() {
    let total: usize = std::env::var("LOCKGATE_FAILOVERS").map_or(100, |count| count.parse().unwrap());
    let topologies = [Topology::Single, Topology::Sentinel, Topology::Cluster];
    std::thread::scope(|scope| {
        for (at, topology) in topologies.into_iter().enumerate() {
            let count = (at..total).step_by(topologies.len()).count();
            let mut failovers: Vec<_> = Failover::all_on(topology).iter().copied().cycle().take(count).collect();
            fastrand::shuffle(&mut failovers);
            scope.spawn(move || run(topology, &failovers));
        }
    });
}
