//! Spring, Redisson, redis-py and redsync lock through a balancer and two nodes, while the nodes restart, the master fails and slots
//! move. No lock may get a second holder, and no holder may lose its lock. These tests need Java and Go.

mod failovers;
mod workers;

use super::key_states::token;
use crate::client_libraries::driver::Driver;
use failovers::{Failover, Resharding, Step};
use lockgate_testkit::clusters::MoveKind;
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::relay::Relay;
use lockgate_testkit::upstream::{FAILOVER_TIMEOUT, Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, ServerKind, SetOnDrop, TIMEOUT, Wire, command, poll_until, tools};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use workers::{Application, LIBRARIES, Log};

/// Spring puts `registry:` before a lock's name. The other families have to be detected.
const RULES: &str = "lock_keys = [{ match = 'declared:*', fair = true }, { match = 'registry:declared:*', fair = true }, \
                     { match = '*', fair = true }]";

/// The applications while they run.
struct Traffic<'a> {
    applications: &'a [Application],
    data: &'a Relay,
}

impl Traffic<'_> {
    /// Runs the applications, and other data beside them, for as long as `scenario` takes. Then it lets all holders finish.
    fn run(targets: &[SocketAddr], scenario: impl FnOnce(&Traffic)) -> Vec<Application> {
        let applications: Vec<_> = LIBRARIES.iter().map(|library| Application::new(library, targets)).collect();
        let data = Relay::round_robin(targets);
        let should_stop = AtomicBool::new(false);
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

    fn balancers(&self) -> impl Iterator<Item = &Relay> {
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

    /// Moves connections between the nodes.
    fn rebalance(&self) {
        self.balancers().for_each(|balancer| balancer.close_links_if(fastrand::bool));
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

/// Runs `short_form`, or as many random steps as `LOCKGATE_FAILOVERS` says. The nodes restart in turn, before two of every three steps,
/// so that a node has to restore its peer's locks.
fn run(topology: UpstreamKind, server: ServerKind, short_form: &[Step]) {
    let steps = match std::env::var("LOCKGATE_FAILOVERS") {
        Ok(count) => Step::random(topology, count.parse().unwrap()),
        Err(_) => short_form.to_vec(),
    };
    let upstream = Upstream::for_failovers_with(topology, server, &[]);
    let mut deployment = Deployment::start(upstream, 2, &format!("{LONG_GRACE}{RULES}"));
    let name = format!("{topology:?} on {}", server.name());
    let applications = Traffic::run(&addresses(&deployment), |traffic| {
        for (number, step) in steps.iter().enumerate() {
            let started_at = Instant::now();
            if let Some(node) = (number % 3).checked_sub(1) {
                traffic.restart_node(&mut deployment, node);
            }
            step.run(&mut deployment, traffic);
            println!("{name}, step {number}: {step:?} took {:.1?}", started_at.elapsed());
            assert_eq!(violations(traffic.applications), [""; 0], "{name}, step {number}");
        }
    });
    assert_eq!(violations(&applications), [""; 0], "{name}");
    let lossy = steps.iter().filter(|step| step.failover.is_lossy()).count();
    let reshardings = steps.iter().filter(|step| step.resharding.is_some()).count();
    println!("{name}: {} failovers, {lossy} of them with stalled replication; {reshardings} reshardings", steps.len());
    for application in &applications {
        let Log { checker, renewals, unknown_outcomes, .. } = &*application.log();
        let library = application.library.adapter;
        let grants = checker.grants;
        println!("{name}, {library}: {grants} grants, {renewals} renewals, {unknown_outcomes} unknown outcomes");
    }
}

#[test]
#[ignore = "keeps both cores busy; part of `make test-long`"]
fn holders_keep_their_locks_on_a_single_server() {
    let failovers = [Failover::LosslessRestart, Failover::LossyCrash, Failover::EmptyRestart];
    run(UpstreamKind::OneServer, ServerKind::Redis70, &failovers.map(Step::of));
}

#[test]
fn holders_keep_their_locks_under_sentinel() {
    run(UpstreamKind::Sentinel, ServerKind::Redis70, &[Failover::Planned, Failover::LossyCrash].map(Step::of));
}

#[test]
fn holders_keep_their_locks_in_a_cluster_on_redis_86() {
    let steps = [
        Step::of(Failover::Planned).with(Resharding::AfterFailover(MoveKind::Atomic)),
        Step::of(Failover::LossyTakeover).with(Resharding::BeforeFailover(MoveKind::KeyByKey)),
    ];
    run(UpstreamKind::Cluster, ServerKind::Redis86, &steps);
}

#[test]
#[ignore = "keeps both cores busy; part of `make test-long`"]
fn holders_keep_their_locks_in_a_cluster_on_valkey_91() {
    let steps = [
        Step::of(Failover::LossyReplacement).with(Resharding::BeforeFailover(MoveKind::Atomic)),
        Step::of(Failover::LossyTakeover).with(Resharding::AfterFailover(MoveKind::KeyByKey)),
    ];
    run(UpstreamKind::Cluster, ServerKind::Valkey91, &steps);
}

/// The control: it shows that both kinds of violation are noticed, for each library.
#[test]
#[ignore = "tests only the checker; part of `make test-long`"]
fn without_lockgate_locks_are_lost_and_granted_twice() {
    let mut upstream = Upstream::for_failovers(UpstreamKind::OneServer);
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
