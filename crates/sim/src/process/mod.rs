//! Seeded simulation of one to three complete Lockgate processes. The real sessions, lock engine and links run against a model of Redis
//! that executes the real Lua scripts. The network and clocks are simulated: when all tasks are idle, time jumps to the next timer. The
//! same seed reproduces the same run.
//!
//! Clients acquire locks in every supported way, wait, deadlock, disconnect and reconnect, while faults are injected. The checker
//! (`checker/`) sees each upstream change and each reply as it happens.

mod application;
mod bugs;
mod busy_key;
mod checker;
mod clients;
mod connection;
mod coverage;
mod deploy_queues;
mod exclusion;
mod failovers;
mod faults;
mod fence_order;
mod guards;
mod lease_loss;
mod library_locks;
mod modes;
mod new_nodes;
mod node;
mod operations;
mod outcomes;
mod panics;
mod plan;
mod recovery;
mod scripted;
mod seeds;

mod stuck_locks;
mod takeovers;
mod twin;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::Instant;

use self::application::{APPLICATION_PREFIX, ApplicationLog, run_application};
use self::bugs::BugTriggers;
use self::checker::{Check, Checker, Key, RunStats};
use self::clients::{Client, DATA, PastHold};
use self::connection::{Connection, Reply};
use self::coverage::{Coverage, CoverageCase};
use self::node::Process;
use self::plan::{PRIVATE_PREFIX, Plan};
use self::seeds::{are_default_runs, run_count, run_each, seed_range};
use crate::env::env_number;
use crate::redis::data::StoredValue;
use crate::redis::net::Network;
use crate::redis::request_forms::RequestForm;
use crate::redis::server::{Change, ChangeCause, DataLoss, Server};
use lockgate_config::Config;
use lockgate_resp::protocol::args::encode_command;

/// The start time of every run, in Unix µs.
const START_TIME_US: u64 = 1_763_740_000_000_000;
/// How often the checker runs its liveness checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// All leases, queue positions and registrations expire within this time after the last client disconnects.
const CLEANUP_TIME: Duration = Duration::from_secs(20);

/// A server that is saturated for this long in one run is being sent requests in a loop.
const BUSY_MS_MAX: usize = 500;

/// How much longer clients act in a run with faults. The planned run ends about when the last fault stops excusing the liveness checks.
const TIME_AFTER_RECOVERY: Duration = Duration::from_secs(5);

const ROSTER_KEY: &[u8] = b"lockgate:nodes";
const NOTES_KEY: &[u8] = b"lockgate:notes";

/// Runs from this seed also pipeline lock commands.
const FIRST_PIPELINE_SEED: u64 = 1_000_000_000;
/// In runs from this seed, the master is replaced every few seconds.
const FIRST_FAILOVER_SEED: u64 = 2_000_000_000;

/// In runs from this seed, operators also work on the nodes and the server between the failovers.
const FIRST_OPERATIONS_SEED: u64 = 3_000_000_000;
/// In runs from this seed, one key changes hands every few milliseconds.
const FIRST_BUSY_KEY_SEED: u64 = 4_000_000_000;
/// In runs from this seed, pipelines also have calls that a node answers itself.
const FIRST_OWN_REPLIES_SEED: u64 = 5_000_000_000;

/// Added to the seeds of any kind of run, this gives runs in which clients also make `ASYNC` calls.
const ASYNC_SEED_OFFSET: u64 = 500_000_000;

/// The first seed of each kind of run.
const FIRST_SEEDS: [u64; 4] = [0, FIRST_PIPELINE_SEED, FIRST_FAILOVER_SEED, FIRST_OPERATIONS_SEED];

/// The state of one simulation run.
pub struct World {
    plan: Plan,
    seed: u64,
    net: Rc<Network>,
    tasks: Rc<LocalSet>,
    checker: RefCell<Checker>,
    processes: RefCell<Vec<Option<Process>>>,
    /// Holds that their clients have released.
    past_holds: RefCell<Vec<PastHold>>,
    data_losses: RefCell<Vec<DataLoss>>,
    /// Notified whenever a lock changes upstream.
    lock_changed: Notify,
    /// Notified when the upstream writes several locks at once.
    multi_key_written: Notify,
    /// Notified when a node writes to the roster or the notes.
    recovery_step: Notify,
    /// One per client. Notified when the upstream grants the client's call, before the reply reaches it.
    grant_notifiers: Vec<Notify>,
    /// The upstream client ID of the connection that bypasses Lockgate.
    direct_client_id: Cell<u64>,
    coverage: RefCell<Coverage>,
    is_finished: Cell<bool>,
    connection_count: Cell<u64>,
    /// How many times a node has been started.
    /// Otherwise an operator ends each restart guard at once, so that the run goes on to check what the recovery has left.
    keeps_guards: Cell<bool>,
    start_count: Cell<u64>,
    bug_triggers: RefCell<BugTriggers>,
    application: RefCell<ApplicationLog>,
}

impl World {
    fn new(seed: u64, is_tracing: bool, tasks: Rc<LocalSet>) -> Rc<World> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut plan = match seed {
            FIRST_OWN_REPLIES_SEED.. => Plan::random_with_own_replies(&mut rng),
            FIRST_BUSY_KEY_SEED.. => Plan::random_with_busy_key(&mut rng),
            FIRST_OPERATIONS_SEED.. => Plan::random_with_operations(&mut rng),
            FIRST_FAILOVER_SEED.. => Plan::random_with_failovers(&mut rng),
            _ => Plan::random(&mut rng, seed >= FIRST_PIPELINE_SEED),
        };
        plan.has_async_calls = seed % FIRST_PIPELINE_SEED >= ASYNC_SEED_OFFSET;
        // Seed the thread's global generator, which the product code uses.
        fastrand::seed(seed);
        let net = Network::install(&tasks, seed ^ 0x5eed, START_TIME_US);
        let checker = Checker::new(seed, is_tracing, plan.clone());
        checker.trace(|| format!("{plan:?}"));
        let world = Rc::new(World {
            seed,
            net: net.clone(),
            tasks,
            checker: RefCell::new(checker),
            processes: RefCell::default(),
            past_holds: RefCell::default(),
            data_losses: RefCell::default(),
            lock_changed: Notify::new(),
            multi_key_written: Notify::new(),
            recovery_step: Notify::new(),
            coverage: RefCell::default(),
            grant_notifiers: (0..plan.client_count).map(|_| Notify::new()).collect(),
            direct_client_id: Cell::new(net.with_server(|server| server.connect())),
            is_finished: Cell::new(false),
            connection_count: Cell::new(0),
            keeps_guards: Cell::new(false),
            start_count: Cell::new(0),
            bug_triggers: RefCell::default(),
            application: RefCell::default(),
            plan,
        });
        // `LOCKGATE_WIRE=1` adds the upstream commands to the trace.
        world.net.with_server(|server| server.is_tracing = is_tracing && env_number("LOCKGATE_WIRE").is_some());
        let weak = Rc::downgrade(&world);
        net.on_changes(move |changes, server| {
            if let Some(world) = weak.upgrade() {
                world.on_changes(changes, server);
            }
        });
        let weak = Rc::downgrade(&world);
        net.on_failover(move |loss| {
            if let Some(world) = weak.upgrade() {
                world.checker(|checker| checker.on_failover(&loss));
                world.data_losses.borrow_mut().push(loss);
                let now_us = world.net.unix_us();
                if world.checker(|checker| checker.availability.has_uninformed_node(now_us)) {
                    let counter = world.net.with_server(|server| faults::fence_counter(server));
                    world.checker(|checker| checker.lower_fence_floor_for_uninformed_node(counter));
                }
            }
        });
        world
    }

    fn on_changes(&self, changes: &[Change], server: &Server) {
        for change in changes {
            let mut checker = self.checker.borrow_mut();
            if change.key.starts_with(APPLICATION_PREFIX.as_bytes()) {
                self.application.borrow_mut().check(change).unwrap_or_else(|violation| checker.fail(violation));
                continue;
            }
            let is_master_unknown =
                matches!(change.cause, ChangeCause::Client(client) if server.has_not_identified_master(client));
            checker.check_fence_origin(change, change.cause != self.direct_cause() && is_master_unknown);
            checker.on_key_changed(change, change.cause != self.direct_cause());
            if let Some(client_id) = checker.pending_grantee(&change.key) {
                self.grant_notifiers[client_id].notify_waiters();
            }
        }
        let is_lock = |change: &&Change| !change.key.starts_with(b"lockgate:");
        let taken = changes.iter().filter(is_lock).filter(|change| change.after.is_some()).count();
        if changes.iter().any(|change| is_lock(&change)) {
            self.lock_changed.notify_waiters();
        }
        if taken > 1 {
            self.multi_key_written.notify_waiters();
        }
        if changes
            .iter()
            .any(|change| change.node_index.is_some() && [ROSTER_KEY, NOTES_KEY].contains(&&change.key[..]))
        {
            self.recovery_step.notify_waiters();
            self.record_end_of_recovery(server);
        }
    }

    fn record_end_of_recovery(&self, server: &Server) {
        let mut checker = self.checker.borrow_mut();
        if checker.availability.is_recovering() && !failovers::is_awaiting_recovery(server) {
            checker.advance_to(server.now_us());
            checker.on_recovered();
        }
    }

    /// The cause of the changes that bypass Lockgate.
    fn direct_cause(&self) -> ChangeCause {
        ChangeCause::Client(self.direct_client_id.get())
    }

    fn is_finished(&self) -> bool {
        self.is_finished.get()
    }

    fn checker<T>(&self, work: impl FnOnce(&mut Checker) -> T) -> T {
        let mut checker = self.checker.borrow_mut();
        checker.advance_to(self.net.unix_us());
        work(&mut checker)
    }

    /// Records a command's outcome in the coverage table.
    fn record_coverage(&self, coverage_case: &CoverageCase, reply: Option<&Reply>) {
        self.coverage.borrow_mut().record(coverage_case, reply);
    }

    fn next_connection_id(&self) -> u64 {
        self.connection_count.set(self.connection_count.get() + 1);
        self.connection_count.get()
    }

    /// Connects to a random running node.
    fn connect_to_random_node(&self, rng: &mut fastrand::Rng) -> Option<Connection> {
        Some(self.connect_to_random_node_index(rng)?.1)
    }

    fn connect_to_random_node_index(&self, rng: &mut fastrand::Rng) -> Option<(usize, Connection)> {
        let processes = self.processes.borrow();
        let running: Vec<usize> = (0..processes.len()).filter(|at| processes[*at].is_some()).collect();
        let node = *running.get(rng.usize(..running.len().max(1)))?;
        Some((node, processes[node].as_ref()?.connect()?))
    }

    /// Runs a command directly on the upstream, bypassing Lockgate.
    fn run_directly(&self, args: &[&[u8]]) {
        let mut request = Vec::new();
        encode_command(args, &mut request);
        self.net.with_server(|server| {
            if !server.has_client(self.direct_client_id.get()) {
                self.direct_client_id.set(server.connect());
            }
            server.receive(self.direct_client_id.get(), &request);
            server.take_output(self.direct_client_id.get());
        });
    }

    fn start_node(&self, node_index: usize, name: String, skew_us: i64) {
        self.start_node_with(node_index, self.plan.config(name), skew_us);
    }

    fn start_node_with(&self, node_index: usize, config: Config, skew_us: i64) {
        self.start_count.set(self.start_count.get() + 1);
        self.checker(|checker| checker.on_node_started(node_index));
        let process =
            Process::start(&self.tasks, node_index, config, self.net.unix_us(), skew_us, self.keeps_guards.get());
        self.net.set_max_latency(node_index, self.plan.max_latency_ms);
        let mut processes = self.processes.borrow_mut();
        if processes.len() <= node_index {
            processes.resize_with(node_index + 1, || None);
        }
        processes[node_index] = Some(process);
    }

    /// Starts the nodes of the plan. In a run with operations, the last of several may start later.
    fn start_first_nodes(&self, rng: &mut fastrand::Rng) {
        let has_late_node = self.plan.has_operations && self.plan.node_count > 1 && rng.u8(..3) == 0;
        self.processes.borrow_mut().resize_with(self.plan.node_count, || None);
        for node_index in 0..self.plan.node_count - usize::from(has_late_node) {
            self.start_node(node_index, format!("n{node_index}"), rng.i64(-2_000_000..2_000_000));
        }
    }

    async fn run(self: Rc<Self>) -> (RunStats, Coverage) {
        let mut rng = fastrand::Rng::with_seed(self.seed ^ 0xd1ce);
        self.start_first_nodes(&mut rng);
        let clients: Vec<_> = (0..self.plan.client_count)
            .map(|client_id| self.tasks.spawn_local(Client::new(self.clone(), client_id, rng.u64(..)).run()))
            .collect();
        let faults = self.tasks.spawn_local(faults::inject_faults(self.clone(), rng.u64(..)));
        let application =
            self.plan.has_data.then(|| self.tasks.spawn_local(run_application(self.clone(), rng.u64(..))));
        self.advance(Duration::from_millis(self.plan.duration_ms)).await;
        if self.checker(|checker| checker.counts.faults > 0) {
            self.advance(TIME_AFTER_RECOVERY).await;
        }
        self.is_finished.set(true);
        let mut tasks = clients;
        tasks.push(faults);
        tasks.extend(application);
        self.join(tasks).await;
        self.assert_no_leftovers(CLEANUP_TIME).await;
        let request_forms = self.net.with_server(|server| std::mem::take(&mut server.request_forms.counts));
        let counts = self.checker(|checker| std::mem::take(&mut checker.counts));
        (RunStats { request_forms, ..counts }, self.coverage.take())
    }

    /// Advances time until the tasks have ended.
    async fn join(&self, mut tasks: Vec<JoinHandle<()>>) {
        while !tasks.is_empty() {
            self.advance(CHECK_INTERVAL).await;
            for task in tasks.extract_if(.., |task| task.is_finished()).collect::<Vec<_>>() {
                // `advance` has already reported any checker violation, so this is an unrelated panic.
                if let Err(error) = task.await {
                    std::panic::resume_unwind(error.into_panic());
                }
            }
        }
    }

    /// Advances time, running the liveness checks periodically. Panics if the checker found a violation.
    async fn advance(&self, time: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.net.with_server(|server| self.record_end_of_recovery(server));
            assert!(self.net.busy_ms() < BUSY_MS_MAX, "seed {}: a node sends requests in a loop", self.seed);
            let now_us = self.net.unix_us();
            let run_checks = std::panic::AssertUnwindSafe(|| {
                self.inject_upstream_bugs();
                self.checker.borrow_mut().check_liveness(now_us);
            });
            let _ = std::panic::catch_unwind(run_checks);
            if let Some(violation) = self.checker.borrow().violation() {
                panic!("{violation}");
            }
        }
    }

    fn upstream_keys(&self, prefix: &[u8]) -> Vec<Key> {
        let keys = self.net.with_server(|server| server.keys());
        keys.into_iter().map(|(_, key)| key).filter(|key| key.starts_with(prefix)).collect()
    }

    /// Checks that the upstream has only permanent keys.
    fn assert_no_keys_left(&self) {
        for key in self.upstream_keys(b"") {
            let is_permanent = [b"lockgate:fence", &b"lockgate:leader"[..], b"lockgate:detected", ROSTER_KEY]
                .contains(&&key[..])
                || key.starts_with(b"data:");
            // A failover can undo the deletion of data.
            let is_data = self.net.with_server(|server| server.value(&key) == Some(&StoredValue::Text(DATA.into())));
            let is_excused = is_data && self.checker(|checker| checker.availability.has_failovers());
            // A node does not repeat the deletion of notes on a broken connection. They expire.
            let is_excused = is_excused || (key == NOTES_KEY && self.plan.faults.network);
            // A fault can come between the writes of a list's chunks and its entry in the roster. Those chunks expire too.
            let expires =
                || self.net.with_server(|server| server.entry(&key).is_some_and(|key| key.expires_at_ms.is_some()));
            let is_excused = is_excused
                || (key.starts_with(b"lockgate:leases:") && self.plan.faults.can_interrupt_writes() && expires());
            // The promotion of an owner that has given up waits for its next call.
            let is_excused = is_excused || (key == lockgate_store::companion::PROMOTIONS_KEY && expires());
            assert!(is_permanent || is_excused, "seed {}: {} is left behind", self.seed, key.escape_ascii());
        }
    }

    /// Checks that no state is left upstream or on the nodes `time` after all clients have disconnected.
    async fn assert_no_leftovers(&self, time: Duration) {
        // A lone node cleans up after its predecessors only once it has been asked for a lock.
        let node = self.processes.borrow().iter().flatten().next().and_then(Process::connect);
        if let Some(mut node) = node.filter(|_| self.start_count.get() > self.plan.node_count as u64) {
            node.call(&["LOCK.ACQUIRE", &format!("{PRIVATE_PREFIX}last"), "ann", "TTL", "1"]).await;
        }
        self.advance(time).await;
        self.checker(|checker| checker.check_no_pending_calls());
        self.assert_no_keys_left();
        for (node_index, process) in self.processes.borrow().iter().enumerate() {
            let Some(worker) = process.as_ref().and_then(Process::worker) else { continue };
            let left = worker.lock_service().leaked_resources();
            assert!(left.is_empty(), "seed {}: node {node_index} keeps {left:?}", self.seed);
        }
    }
}

/// Runs the simulation for one seed.
fn run_seed(seed: u64, is_tracing: bool) -> (RunStats, Coverage) {
    with_world(seed, is_tracing, World::run)
}

/// Runs `work` in the world of `seed`, with no nodes or clients started, and then checks for leaks.
fn with_world<F: Future>(seed: u64, is_tracing: bool, work: impl FnOnce(Rc<World>) -> F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime can be made");
    let tasks = Rc::new(LocalSet::new());
    let (outcome, net, lock_services) = tasks.block_on(&runtime, async {
        let world = World::new(seed, is_tracing, tasks.clone());
        let outcome = work(world.clone()).await;
        let mut lock_services = Vec::new();
        for process in world.processes.take().into_iter().flatten() {
            lock_services.extend(process.worker().map(|worker| Arc::downgrade(worker.lock_service())));
            process.kill();
        }
        tokio::time::sleep(CLEANUP_TIME).await;
        (outcome, Rc::downgrade(&world.net), lock_services)
    });
    Network::uninstall();
    drop(tasks);
    // A run allocates megabytes and a long test has 20,000 runs, so leaks add up.
    assert!(net.upgrade().is_none(), "seed {seed}: the simulated network was not freed");
    assert!(lock_services.iter().all(|one| one.upgrade().is_none()), "seed {seed}: a lock service was not freed");
    outcome
}

/// Beyond the minimum, the default runs go on only until they have reached every row of the coverage table.
const RANDOM_RUNS_MIN: u64 = 100;
const RANDOM_RUNS_MAX: u64 = 600;

/// The share of its occasions on which each check must be enforced after a fault, so that the excuses cannot grow unnoticed.
const MIN_ENFORCED_PERCENT: [(Check, u64); 8] = [
    (Check::LatestFence, 80),
    (Check::FenceKept, 80),
    (Check::GrantOrder, 12),
    (Check::GrantOptions, 30),
    (Check::RefusalCause, 15),
    (Check::OrphanedHold, 3),
    (Check::FreeKey, 35),
    (Check::WaitersListed, 20),
];

#[track_caller]
fn assert_forms_used(counts: &RunStats, forms: &[RequestForm]) {
    for form in forms {
        assert!(counts.request_forms[form] >= 10, "too few requests were a {form:?}: {counts}");
    }
}

#[test]
#[ignore = "prints the trace of the seed in LOCKGATE_SEED"]
fn replay() {
    let seed = env_number("LOCKGATE_SEED").expect("LOCKGATE_SEED names a seed");
    eprintln!("{}", run_seed(seed, true).0);
}

#[test]
fn invariants_hold_in_random_runs() {
    let (mut counts, mut coverage) = run_seeds(0, RANDOM_RUNS_MIN);
    if are_default_runs() {
        // Any change in what a node sends changes which seeds reach the rare outcomes.
        let mut next = RANDOM_RUNS_MIN;
        while let missing @ [_, ..] = &coverage.missing()[..] {
            assert!(next < RANDOM_RUNS_MAX, "required outcomes did not occur: {missing:#?}");
            let more = run_range(next..next + 10);
            counts.merge(more.0);
            coverage.merge(more.1);
            next += 10;
        }
        for (check, percent) in MIN_ENFORCED_PERCENT {
            counts.checks.borrow().assert_enforced_after_faults(check, percent);
        }
    }
}

#[test]
fn invariants_hold_with_pipelines() {
    let (counts, _) = run_seeds(FIRST_PIPELINE_SEED, 12);
    assert!(counts.pipelined >= run_count(12), "too few pipelines were checked: {counts:?}");
    if are_default_runs() {
        counts.checks.borrow().assert_enforced_after_faults(Check::PipelineOrder, 15);
        assert_forms_used(
            &counts,
            &[RequestForm::WaitingAcquireInBatch, RequestForm::AcquireBehindBlockingCall, RequestForm::ReleaseInBatch],
        );
    }
}

#[test]
fn invariants_hold_with_failovers() {
    let (counts, _) = run_seeds(FIRST_FAILOVER_SEED, 60);
    if are_default_runs() {
        for (check, percent) in [(Check::LeaseSurvives, 50), (Check::ReleaseSurvives, 30), (Check::RestoredLease, 100)]
        {
            counts.checks.borrow().assert_enforced_after_faults(check, percent);
        }
        assert_forms_used(&counts, &[RequestForm::PlainSetNx, RequestForm::BrieflyReadRelease]);
    }
}

#[test]
fn invariants_hold_with_operations() {
    let (counts, _) = run_seeds(FIRST_OPERATIONS_SEED, 30);
    if are_default_runs() {
        counts.checks.borrow().assert_enforced_after_faults(Check::LeaseSurvives, 25);
    }
}

#[test]
fn invariants_hold_with_async_calls() {
    let mut counts = RunStats::default();
    for (kind, default_count) in FIRST_SEEDS.into_iter().zip([20, 3, 4, 3]) {
        counts.merge(run_seeds(kind + ASYNC_SEED_OFFSET, default_count).0);
    }
    if are_default_runs() {
        for event in ["granted", "timeout", "cancelled", "failed", "lost"] {
            assert!(counts.outcomes.contains_key(event), "no poll has returned {event}: {counts}");
        }
        assert!(counts.unread_grants >= 20, "too few clients have left with an unread grant: {counts}");
        counts.checks.borrow().assert_enforced_after_faults(Check::LatestTtl, 15);
    }
}

#[test]
fn invariants_hold_with_a_busy_key() {
    run_seeds(FIRST_BUSY_KEY_SEED, 2);
}

#[test]
fn invariants_hold_with_fair_rules_and_limits_in_pipelines() {
    let (counts, _) = run_seeds(FIRST_OWN_REPLIES_SEED, 6);
    assert!(counts.pipelined >= run_count(6), "too few pipelines were checked: {counts:?}");
}

/// Runs seeds of the kind that begins at `kind`.
fn run_seeds(kind: u64, default_count: u64) -> (RunStats, Coverage) {
    let (counts, coverage) = run_range(seed_range(kind, run_count(default_count)));
    println!("{}{counts}", coverage.report());
    (counts, coverage)
}

fn run_range(seeds: Range<u64>) -> (RunStats, Coverage) {
    let merge = |sum: &mut (RunStats, Coverage), (counts, coverage)| {
        sum.0.merge(counts);
        sum.1.merge(coverage);
    };
    run_each(seeds, "process::replay", |seed| run_seed(seed, false), merge)
}

/// Fences follow the upstream's clock, regardless of the nodes' clocks.
#[test]
fn fences_increase_across_a_flush_despite_a_new_node_with_a_fast_clock() {
    with_world(0, false, |world| async move {
        let acquire = async |node_index: usize, skew_us: i64| {
            world.start_node(node_index, format!("n{node_index}"), skew_us);
            let mut conn =
                world.processes.borrow()[node_index].as_ref().and_then(Process::connect).expect("the node is running");
            conn.call(&["LOCK.ACQUIRE", "k", "ann"]).await
        };
        let first = acquire(0, 5_000_000).await;
        world.net.with_server(|server| server.flush());
        let (Some(Reply::Integer(first)), Some(Reply::Integer(then))) = (first, acquire(1, 0).await) else {
            panic!("both are granted");
        };
        assert!(then > first, "{then} comes after {first}");
    });
}

#[test]
fn same_seed_reproduces_the_same_run() {
    for seed in [0, ASYNC_SEED_OFFSET, FIRST_PIPELINE_SEED + 1200, FIRST_FAILOVER_SEED] {
        let one = run_seed(seed, false);
        let other = run_seed(seed, false);
        assert_eq!(format!("{one:?}"), format!("{other:?}"), "seed {seed}");
    }
}
