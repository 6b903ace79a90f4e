//! Deterministic simulation of several nodes and lock owners on a quorum. Requests are lost, delayed and duplicated, and masters freeze or
//! restart with or without their data. A checker sees every grant, and asserts that no two owners hold the lock at once and that fences
//! increase.
//!
//! `LOCKGATE_SEEDS=n cargo test --lib quorum::` runs n seeds, and `LOCKGATE_SEED=n` replays one.

mod checks;
mod damage;
mod restarts;
mod shared;

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use fastrand::Rng;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::env::env_number;
use crate::redis::server::{Server, Snapshot};
use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::{CallId, Fence, LockKey, OwnerId, PriorityLevel, WallClock};
use lockgate_core::locks::{Grant, HandOverTask, RankInput, ValueSpec};
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_store::quorum::LockKeySettings;
use lockgate_store::quorum::fan_out::{MasterIndexAndReply, PendingReplies};
use lockgate_store::{
    AcquireAttempt, AcquireScriptReply, BatchOperation, BatchScriptCall, HolderOutcome, ScriptContext, Store,
    TransferRequest,
};
use lockgate_upstream::call::caller::{BindToRunFuture, CustomLink, LinkCaller};
use lockgate_upstream::call::{BindToRunError, CallError, CallResult, ServerRun};

/// Unix time at the start of the simulation.
const START_US: u64 = 1_763_740_000_000_000;
const MAX_LEASE_MS: u64 = 2000;

/// The parameters of a simulation run.
#[derive(Clone, Copy)]
struct Scenario {
    duration: Duration,
    owner_count: usize,
    /// The longest pause before an owner retries a refused attempt.
    retry_max_ms: u64,
    /// The longest interval between two master faults.
    max_fault_interval_ms: u64,
    /// The longest time for which a master is unavailable or frozen.
    fault_max_ms: u64,
    /// Requests per thousand that lose their connection.
    lost_per_mille: u64,
    has_clock_jumps: bool,
    /// The length of the restart guard.
    guard_ms: u64,
    /// Whether one master also loses or corrupts single keys and replies with errors.
    damages_one_master: bool,
    /// Whether all clocks agree and all durations are round numbers, which produces equal fences, leases and guards.
    has_ties: bool,
    max_lease_ms: u64,
    /// Whether refused owners register as waiters until their next attempt, so that other nodes yield.
    has_waiters: bool,
    /// Whether two of the nodes shorten restart guards, and some masters restart from older data.
    reviews_guards: bool,
}

const LONG_SCENARIO: Scenario = Scenario {
    duration: Duration::from_secs(40),
    owner_count: 6,
    retry_max_ms: 200,
    max_fault_interval_ms: 3000,
    fault_max_ms: 4000,
    lost_per_mille: 20,
    has_clock_jumps: false,
    guard_ms: MAX_LEASE_MS,
    damages_one_master: false,
    has_ties: false,
    max_lease_ms: MAX_LEASE_MS,
    has_waiters: false,
    reviews_guards: false,
};
/// Most requests in a long run are refusals that change nothing. A short run has many more faults per request.
const SHORT_SCENARIO: Scenario = Scenario {
    duration: Duration::from_secs(5),
    owner_count: 3,
    retry_max_ms: 900,
    max_fault_interval_ms: 1500,
    fault_max_ms: 600,
    lost_per_mille: 80,
    ..LONG_SCENARIO
};

struct Master {
    server: RefCell<Server>,
    /// Incremented on each restart.
    run_number: Cell<u64>,
    /// When the current run started.
    started: Cell<Instant>,
    /// The last recorded end of the restart guard, in Unix ms.
    guard_until_ms: Cell<u64>,
    /// If set, the master answers every request with this error.
    error: Cell<Option<&'static str>>,
    was_emptied: Cell<bool>,
    /// The data with which the master last restarted, if it may go back to that.
    older_data: RefCell<Option<Snapshot>>,
    /// Requests fail until this time.
    unavailable_until: Cell<Instant>,
    /// Requests are delayed until this time.
    frozen_until: Cell<Instant>,
}

impl Master {
    fn restart_with(&self, data: Snapshot, available_at: Instant) {
        self.server.borrow_mut().replace_with(data);
        self.run_number.set(self.run_number.get() + 1);
        self.started.set(Instant::now());
        self.unavailable_until.set(available_at);
    }
}

struct Simulation {
    scenario: Scenario,
    /// Whether every request is printed.
    is_verbose: bool,
    masters: Vec<Master>,
    rng: RefCell<Rng>,
    started_at: Instant,
    /// Whether fault injection is off.
    faults_disabled: Cell<bool>,
    /// Whether nodes notice a restart immediately, which is the best case for health probes.
    has_probes: bool,
    /// Extra latency for every reply.
    reply_delay: Cell<Duration>,
}

impl Simulation {
    fn random_range(&self, from: u64, until: u64) -> u64 {
        self.rng.borrow_mut().u64(from..until)
    }

    /// Draws a random duration in ms, rounded up if the scenario has ties.
    fn random_duration_ms(&self, from: u64, until: u64) -> u64 {
        let ms = self.random_range(from, until);
        if self.scenario.has_ties { ms.next_multiple_of(250) } else { ms }
    }

    fn chance(&self, per_mille: u64) -> bool {
        !self.faults_disabled.get() && self.random_range(0, 1000) < per_mille
    }

    fn now_us(&self) -> u64 {
        START_US + u64::try_from(self.started_at.elapsed().as_micros()).expect("the run is short")
    }
}

/// A node's simulated link to one master.
#[derive(Clone)]
struct SimulatedLink {
    sim: Rc<Simulation>,
    master_index: usize,
    /// The client ID of the connection, and the master's run in which it was opened.
    connection: Rc<Cell<Option<(u64, u64)>>>,
    /// If set, requests fail unless the master is still in this run.
    bound_run: Option<u64>,
}

impl SimulatedLink {
    fn new(sim: &Rc<Simulation>, master_index: usize) -> SimulatedLink {
        SimulatedLink { sim: sim.clone(), master_index, connection: Rc::default(), bound_run: None }
    }

    /// A caller with a new link to each master.
    fn to_quorum(sim: &Rc<Simulation>) -> LinkCaller {
        let masters: Rc<[_]> = (0..sim.masters.len()).map(|index| SimulatedLink::new(sim, index).caller()).collect();
        masters[0].clone().with_quorum_callers(masters)
    }

    fn run_id(&self) -> String {
        format!("life-{}-{}", self.master_index, self.sim.masters[self.master_index].run_number.get())
    }

    /// Executes `request` on the master immediately, without faults.
    fn execute(&self, request: &[u8]) -> Vec<u8> {
        let master = &self.sim.masters[self.master_index];
        let mut server = master.server.borrow_mut();
        server.set_time(self.sim.now_us());
        let client = match self.connection.get() {
            Some((client, future)) if future == master.run_number.get() => client,
            _ => {
                let client = server.connect();
                self.connection.set(Some((client, master.run_number.get())));
                client
            }
        };
        // Discard the changes that a restart caused.
        server.take_changes();
        server.receive(client, request);
        for change in server.take_changes() {
            checks::check_guard(&change, &self.run_id());
            if let Some(until_ms) = checks::guard_end_ms(&change) {
                master.guard_until_ms.set(until_ms);
            }
        }
        let reply = server.take_output(client);
        checks::count_ties(request, &reply, master.guard_until_ms.get() == self.sim.now_us() / 1000);
        if self.sim.is_verbose && !reply.starts_with(b"-NOSCRIPT") {
            let argv: Vec<_> = args(request).skip(3).filter(|arg| !arg.starts_with(b"lockgate:")).collect();
            let index = self.sim.started_at.elapsed();
            let argv = argv.join(&b' ');
            eprintln!("{index:?} master {}: {} => {}", self.master_index, argv.escape_ascii(), reply.escape_ascii());
        }
        reply
    }
}

impl CustomLink for SimulatedLink {
    fn bind_to_server_run(&self) -> Option<BindToRunFuture> {
        let link = self.clone();
        Some(Box::pin(async move {
            let sim = &link.sim;
            let master = &link.sim.masters[link.master_index];
            if link.connection.get().is_none_or(|(_, run_number)| run_number != master.run_number.get()) {
                let ping = link.call(b"*1\r\n$4\r\nPING\r\n".to_vec()).await;
                ping.map_err(|error| BindToRunError::Unavailable(error.to_string()))?;
            }
            let Some((_, run_number)) =
                link.connection.get().filter(|(_, run_number)| *run_number == master.run_number.get())
            else {
                return Err(BindToRunError::Unavailable("no link".into()));
            };
            let observed_uptime = if sim.has_probes { master.started.get().elapsed() } else { Duration::ZERO };
            let run = ServerRun { id: Some(link.run_id().as_bytes().into()), observed_uptime };
            Ok((SimulatedLink { bound_run: Some(run_number), ..link.clone() }.caller(), run))
        }))
    }

    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, CallResult> {
        let link = self.clone();
        let sim = self.sim.clone();
        let max_delay_us = if sim.chance(30) { 4_000_000 } else { 3000 };
        // With ties, a request takes 0 or 250 ms each way.
        let trip_us = || match sim.scenario.has_ties {
            true => 250_000 * u64::from(sim.chance(60)),
            false => sim.random_range(50, max_delay_us),
        };
        let request_delay_us = trip_us();
        let reply_delay_us = trip_us();
        let is_lost = sim.chance(sim.scenario.lost_per_mille);
        let runs_first = sim.chance(500);
        let is_duplicated = sim.chance(10);
        let run_number = sim.masters[self.master_index].run_number.get();
        Box::pin(async move {
            let master = &sim.masters[link.master_index];
            if master.unavailable_until.get() > Instant::now() {
                return Err(CallError::Unavailable("away".into()));
            }
            tokio::time::sleep(Duration::from_micros(request_delay_us)).await;
            tokio::time::sleep_until(master.frozen_until.get()).await;
            let is_new_link = link.connection.get().is_none_or(|(_, known)| known != run_number);
            // A restart drops requests on existing links. A request that was waiting for a new link reaches the restarted master.
            if master.unavailable_until.get() > Instant::now()
                || (master.run_number.get() != run_number && !is_new_link)
            {
                return Err(CallError::Lost("the link broke".into()));
            }
            if is_lost && !runs_first {
                return Err(CallError::Lost("the link broke".into()));
            }
            if link.bound_run.is_some_and(|run_number| run_number != master.run_number.get()) {
                return Err(CallError::Lost("the link broke".into()));
            }
            if let Some(error) = master.error.get() {
                return Ok(error.into());
            }
            let reply = link.execute(&request);
            if is_duplicated {
                link.execute(&request);
            }
            tokio::time::sleep(Duration::from_micros(reply_delay_us) + sim.reply_delay.get()).await;
            if is_lost { Err(CallError::Lost("the link broke".into())) } else { Ok(reply) }
        })
    }
}

/// A grant as its owner sees it.
#[derive(Debug, Clone)]
struct Hold {
    owner: String,
    fence: Fence,
    until: Instant,
}

#[derive(Default)]
struct SafetyChecker {
    current_hold: RefCell<Option<Hold>>,
    /// The highest fence returned so far, and its owner. An owner that repeats its request keeps its fence.
    highest_fence: RefCell<(u64, String)>,
    grant_count: Cell<u64>,
    /// Set if master clocks jump, because leases can then end early.
    allows_overlap: bool,
}

impl SafetyChecker {
    /// Records a grant and checks it. `before` is the highest fence that had been returned when `hold` was requested.
    fn record_grant(&self, hold: Hold, before: &(u64, String)) {
        let now = Instant::now();
        let mut current_hold = self.current_hold.borrow_mut();
        if let Some(other) = current_hold.as_ref().filter(|other| other.until > now && other.owner != hold.owner) {
            assert!(self.allows_overlap, "{hold:?} was granted while {other:?} holds it");
        }
        let returned_fence = (hold.fence.0, hold.owner.clone());
        assert!(
            returned_fence == *before || returned_fence.0 > before.0,
            "{hold:?}: {before:?} was returned before this request"
        );
        let mut highest_fence = self.highest_fence.borrow_mut();
        if returned_fence.0 > highest_fence.0 {
            *highest_fence = returned_fence;
        }
        self.grant_count.set(self.grant_count.get() + 1);
        *current_hold = Some(hold);
    }

    fn record_release(&self, owner: &str) {
        let mut current_hold = self.current_hold.borrow_mut();
        if current_hold.as_ref().is_some_and(|hold| hold.owner == owner) {
            *current_hold = None;
        }
    }

    /// Records that the owner's lease may end as early as `until`.
    fn shorten_lease(&self, owner: &str, until: Instant) {
        if let Some(hold) = self.current_hold.borrow_mut().as_mut().filter(|hold| hold.owner == owner) {
            hold.until = hold.until.min(until);
        }
    }

    /// Extends the owner's lease to `until` if it still holds the lock.
    fn extend_lease(&self, owner: &str, until: Instant) {
        if let Some(hold) = self.current_hold.borrow_mut().as_mut().filter(|hold| hold.owner == owner) {
            hold.until = hold.until.max(until);
        }
    }
}

fn valid_until(sent: Instant, lease_ms: u64) -> Instant {
    sent + Duration::from_millis(lease_ms.saturating_sub(lease_ms / 100 + 2))
}

fn script_context(sim: &Simulation) -> ScriptContext {
    ScriptContext {
        sent_at_us: sim.now_us(),
        attempts_known_until_us: sim.now_us(),
        stale_waiter: None,
        current_hold_fence: None,
        min_trusted_fence: 0,
        longest_wait_ms: 0,
    }
}

fn new_attempt(call: CallId, owner: &str, lease_ms: u64) -> AcquireAttempt {
    let owner = OwnerId::new(owner.as_bytes()).expect("a valid owner");
    let rank_input =
        RankInput { first_call_id: call, arrival_us: None, promote_after_us: 0, may_queue: false, claim_ms: 300 };
    AcquireAttempt {
        may_repeat: true,
        call,
        value_spec: ValueSpec::Lock { owner, lease_ms, meta: Arc::default(), mode: Default::default() },
        priority: PriorityLevel::Normal,
        rank_input,
    }
}

/// Simulates an owner that repeatedly acquires, holds and releases the lock, through any of `nodes`.
async fn run_owner(sim: Rc<Simulation>, nodes: Vec<Rc<Store>>, checker: Rc<SafetyChecker>, owner: String) {
    lock_repeatedly(sim, nodes, checker, owner, 0).await;
}

/// Like [`run_owner`], with pauses of up to `idle_max_ms` between attempts.
async fn lock_repeatedly(
    sim: Rc<Simulation>,
    nodes: Vec<Rc<Store>>,
    checker: Rc<SafetyChecker>,
    owner: String,
    idle_max_ms: u64,
) {
    let link = SimulatedLink::to_quorum(&sim);
    let key = LockKey::new(0, b"job");
    let mut call = START_US + sim.random_range(0, 1 << 30);
    let any_node = || nodes[sim.rng.borrow_mut().usize(..nodes.len())].clone();
    let mut idle_ms = 0;
    while !sim.faults_disabled.get() {
        if idle_max_ms > 0 {
            tokio::time::sleep(Duration::from_millis(idle_ms)).await;
            idle_ms = sim.random_duration_ms(idle_max_ms / 4, idle_max_ms);
        }
        let store = any_node();
        call += 1;
        let lease_ms = sim.random_duration_ms(50, sim.scenario.max_lease_ms);
        let mut attempt = new_attempt(CallId(call), &owner, lease_ms);
        attempt.rank_input.may_queue = sim.scenario.has_waiters;
        let sent = Instant::now();
        let before = checker.highest_fence.borrow().clone();
        let grant = match store.acquire(&link, &key, &attempt, &[], script_context(&sim), false).await {
            Ok(AcquireScriptReply::Granted(grant, _) | AcquireScriptReply::Repeated(grant, _)) => grant,
            _ => {
                tokio::time::sleep(Duration::from_millis(sim.random_duration_ms(1, sim.scenario.retry_max_ms))).await;
                // Withdraw the waiter, as a wait queue does after its last call has left.
                while sim.scenario.has_waiters
                    && store
                        .hand_over(&link, &key, &HandOverTask::Check, &[], script_context(&sim), false)
                        .await
                        .is_err()
                {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                continue;
            }
        };
        checker.record_grant(
            Hold { owner: owner.clone(), fence: grant.fence, until: valid_until(sent, lease_ms) },
            &before,
        );
        let final_owner = use_lock(&sim, &store, &checker, (&link, &key), (&owner, grant, lease_ms)).await;
        checker.record_release(&owner);
        checker.record_release(&final_owner);
        if sim.chance(200) {
            // The owner crashes without releasing.
            continue;
        }
        let store = any_node();
        for owner in std::iter::once(&owner).chain((final_owner != owner).then_some(&final_owner)) {
            while let Err(_) | Ok(lockgate_store::ReleaseScriptReply { outcome: HolderOutcome::Applied, .. }) =
                store.release(&link, &key, Some(owner.as_bytes()), None, &[], script_context(&sim), false).await
            {
                tokio::time::sleep(Duration::from_millis(sim.random_duration_ms(1, 50))).await;
            }
        }
    }
}

/// Randomly renews or extends a held lock, or transfers it to another name of the same client. Returns the final owner name.
async fn use_lock(
    sim: &Simulation,
    store: &Store,
    checker: &SafetyChecker,
    (link, key): (&LinkCaller, &LockKey),
    (owner, mut grant, lease_ms): (&str, Grant, u64),
) -> String {
    let mut name = owner.to_owned();
    for _ in 0..sim.random_range(0, 3) {
        tokio::time::sleep(Duration::from_millis(sim.random_duration_ms(0, lease_ms))).await;
        let lease_ms = sim.random_duration_ms(50, sim.scenario.max_lease_ms);
        let sent = Instant::now();
        match sim.random_range(0, 5) {
            0 => {
                // EXTEND can shorten the lease, even if its reply is lost.
                checker.shorten_lease(&name, valid_until(sent, lease_ms));
                if let Ok(HolderOutcome::Applied) =
                    store.extend_lease(link, key, name.as_bytes(), None, lease_ms, false).await
                {
                    checker.extend_lease(&name, valid_until(sent, lease_ms));
                }
            }
            1 => {
                let to = format!("{name}+");
                let before = checker.highest_fence.borrow().clone();
                let transfer = TransferRequest {
                    from_owner: name.as_bytes(),
                    fence: Some(grant.fence),
                    to_owner: to.as_bytes(),
                    lease_ms: Some(lease_ms),
                    call_id: CallId(sim.now_us()),
                    now_ms: sim.now_us() / 1000,
                };
                // The old name stops holding the lock here, and the new one holds it only once the reply confirms the transfer.
                checker.record_release(&name);
                let Ok(Some(moved)) = store.transfer_lock(link, key, &transfer, false).await else { return to };
                (name, grant) = (to, moved.grant);
                let until = valid_until(sent, lease_ms);
                checker.record_grant(Hold { owner: name.clone(), fence: grant.fence, until }, &before);
            }
            _ => {
                if let Ok(true) = store.renew_lease(link, key, &grant.value, lease_ms).await {
                    checker.extend_lease(&name, valid_until(sent, lease_ms));
                }
            }
        }
    }
    name
}

/// Injects random master faults: outages, freezes, restarts and clock jumps.
async fn inject_faults(sim: Rc<Simulation>, nodes: Vec<Rc<Store>>) {
    let Scenario { max_fault_interval_ms, fault_max_ms, has_clock_jumps, .. } = sim.scenario;
    // Every run includes an empty restart and a frozen master.
    let mut required_faults = if sim.chance(500) { vec![1, 2] } else { vec![2, 1] };
    while !sim.faults_disabled.get() {
        tokio::time::sleep(Duration::from_millis(sim.random_duration_ms(100, max_fault_interval_ms))).await;
        let count = sim.masters.len() as u64;
        let index = usize::try_from(sim.random_range(0, count)).expect("a small index");
        let master = &sim.masters[index];
        let until = Instant::now() + Duration::from_millis(sim.random_duration_ms(10, fault_max_ms));
        match required_faults.pop().unwrap_or_else(|| sim.random_range(0, if has_clock_jumps { 5 } else { 4 })) {
            0 => master.unavailable_until.set(until),
            1 => master.frozen_until.set(until),
            kind @ (2 | 3) => {
                // If all data is lost, only a node that has seen the quorum in use can distinguish it from a new one.
                let has_seen_quorum = |node: &Rc<Store>| node.quorum().has_seen_used_master(0);
                // A deleted record looks like an operator's reset, regardless of what the nodes have seen.
                let is_remembered = (!sim.scenario.damages_one_master && nodes.iter().all(has_seen_quorum))
                    || sim.masters.iter().any(|other| !std::ptr::eq(other, master) && !other.was_emptied.get());
                let is_emptied = kind == 2 && is_remembered;
                master.was_emptied.set(master.was_emptied.get() || is_emptied);
                let older = master.older_data.borrow().clone().filter(|_| sim.chance(500));
                let kept = if is_emptied { older.unwrap_or_default() } else { master.server.borrow_mut().snapshot() };
                if sim.scenario.reviews_guards {
                    master.older_data.replace(Some(kept.clone()));
                }
                master.restart_with(kept, until);
                nodes.iter().for_each(|node| node.guard_review().on_connection_lost(index));
            }
            _ => {
                let jump_us = sim.random_range(0, 5_000_000);
                master.server.borrow_mut().set_time(sim.now_us() + jump_us);
            }
        }
    }
}

/// Creates a simulation with new masters and fault injection off.
fn new_simulation(seed: u64) -> Rc<Simulation> {
    new_simulation_with(seed, LONG_SCENARIO)
}

fn new_simulation_with(seed: u64, scenario: Scenario) -> Rc<Simulation> {
    fastrand::seed(seed);
    let mut rng = Rng::with_seed(seed);
    let started_at = Instant::now();
    let count = if rng.bool() { 3 } else { 5 };
    let master = |_| Master {
        server: RefCell::default(),
        run_number: Cell::new(1),
        started: Cell::new(started_at),
        guard_until_ms: Cell::new(0),
        error: Cell::new(None),
        was_emptied: Cell::new(false),
        older_data: RefCell::default(),
        unavailable_until: Cell::new(started_at),
        frozen_until: Cell::new(started_at),
    };
    let masters = (0..count).map(master).collect();
    Rc::new(Simulation {
        scenario,
        is_verbose: std::env::var_os("LOCKGATE_SEED").is_some(),
        masters,
        rng: RefCell::new(rng),
        started_at,
        faults_disabled: Cell::new(true),
        has_probes: seed % 2 == 1 || scenario.reviews_guards,
        reply_delay: Cell::default(),
    })
}

fn block_on_paused<T>(future: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    LocalSet::new().block_on(&runtime, future)
}

/// Starts a node whose clock is skewed and jumps, unless the scenario has ties.
fn start_node(sim: &Rc<Simulation>, number: usize) -> Rc<Store> {
    let started_at = sim.started_at;
    let skew = Arc::new(AtomicI64::new(0));
    let clock = WallClock::new({
        let skew = skew.clone();
        move || {
            let us = u64::try_from(started_at.elapsed().as_micros()).expect("the run is short");
            (START_US + us).saturating_add_signed(skew.load(Ordering::Relaxed))
        }
    });
    let store = Rc::new(Store::new(format!("n{number}").as_str().into(), clock));
    store.set_restart_guard_ms(sim.scenario.guard_ms);
    if !sim.scenario.has_ties {
        let sim = sim.clone();
        let step = move |sim: &Simulation, max_us: i64| {
            skew.fetch_add(sim.rng.borrow_mut().i64(-max_us..max_us), Ordering::Relaxed);
        };
        step(&sim, 5_000_000);
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(sim.random_range(100, 5000))).await;
                step(&sim, 2_000_000);
            }
        });
    }
    store
}

fn spawn_guard_review(sim: &Rc<Simulation>, node: &Rc<Store>) {
    let node = node.clone();
    let link = SimulatedLink::to_quorum(sim);
    let lock_keys = LockKeySettings { is_rule_key: &|_| false, max_owner_bytes: &|| 1024 };
    tokio::task::spawn_local(async move { node.guard_review().run(|_| link.clone(), 0, lock_keys).await });
}

fn run_scenario(seed: u64, scenario: Scenario) -> u64 {
    block_on_paused(async move {
        let sim = new_simulation_with(seed, scenario);
        let checker = Rc::new(SafetyChecker { allows_overlap: scenario.has_clock_jumps, ..SafetyChecker::default() });
        let nodes: Vec<_> = (0..4).map(|number| start_node(&sim, number)).collect();
        let (idle, busy) = nodes.split_last().expect("there are four nodes");
        sim.faults_disabled.set(false);
        let tasks = (0..scenario.owner_count).map(|owner| {
            let own = if sim.chance(500) { busy.to_vec() } else { vec![busy[owner % busy.len()].clone()] };
            run_owner(sim.clone(), own, checker.clone(), format!("w{owner}"))
        });
        let mut tasks: Vec<_> = tasks.map(tokio::task::spawn_local).collect();
        let idle_max_ms = u64::try_from(scenario.duration.as_millis()).expect("the run is short");
        let idle_client = lock_repeatedly(sim.clone(), vec![idle.clone()], checker.clone(), "idle".into(), idle_max_ms);
        tasks.push(tokio::task::spawn_local(idle_client));
        if scenario.damages_one_master {
            tasks.push(tokio::task::spawn_local(damage::damage_one_master(sim.clone())));
        }
        nodes.iter().skip(2).filter(|_| scenario.reviews_guards).for_each(|node| spawn_guard_review(&sim, node));
        tasks.push(tokio::task::spawn_local(inject_faults(sim.clone(), nodes.clone())));
        tokio::time::sleep(scenario.duration).await;
        sim.faults_disabled.set(true);
        for one in tasks {
            one.await.expect("no task panics");
        }
        tokio::time::sleep(Duration::from_millis(scenario.max_lease_ms + scenario.guard_ms.max(MAX_LEASE_MS) + 20_000))
            .await;
        checks::check_leftovers(&sim);
        checks::check_liveness(&sim, &nodes).await;
        checker.grant_count.get()
    })
}

fn each_seed(default_seeds: u64, run_seed: impl Fn(u64) -> u64) {
    let first = env_number("LOCKGATE_FIRST_SEED").unwrap_or(0);
    let seeds = match env_number("LOCKGATE_SEED") {
        Some(seed) => seed..seed + 1,
        None => first..first + env_number("LOCKGATE_SEEDS").unwrap_or(default_seeds),
    };
    let mut grant_count = 0;
    let mut failed = Vec::new();
    for seed in seeds.clone() {
        match std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run_seed(seed))) {
            Ok(count) => grant_count += count,
            Err(_) => {
                eprintln!("seed {seed} failed");
                failed.push(seed);
            }
        }
        if failed.len() == 5 {
            break;
        }
    }
    assert!(failed.is_empty(), "seed {0} failed (all: {failed:?}); replay it with LOCKGATE_SEED={0}", failed[0]);
    println!("{grant_count} grants in {} runs", seeds.end - seeds.start);
    assert!(grant_count > 0, "the lock was never granted");
}

/// Three nodes request the first lock of a new quorum concurrently, and some requests are lost. The 2 h restart guard outlasts the run, so
/// locking works only if the bootstrap succeeds.
fn run_concurrent_bootstrap(seed: u64) -> u64 {
    block_on_paused(async move {
        let sim = new_simulation(seed);
        sim.faults_disabled.set(false);
        let checker = Rc::new(SafetyChecker::default());
        let store = |node: usize| {
            let clock = WallClock::new({
                let started_at = sim.started_at;
                move || START_US + u64::try_from(started_at.elapsed().as_micros()).expect("the run is short")
            });
            let store = Rc::new(Store::new(format!("n{node}").as_str().into(), clock));
            store.set_restart_guard_ms(7_200_000);
            store
        };
        let tasks = (0..3).map(|node| run_owner(sim.clone(), vec![store(node)], checker.clone(), format!("w{node}")));
        let tasks: Vec<_> = tasks.map(tokio::task::spawn_local).collect();
        tokio::time::sleep(Duration::from_secs(20)).await;
        sim.faults_disabled.set(true);
        for one in tasks {
            one.await.expect("no task panics");
        }
        let grant_count = checker.grant_count.get();
        assert!(grant_count > 0, "the lock was never granted");
        // Every master must be eligible by this point, so locking works without any minority.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let max_minority = (sim.masters.len() - 1) / 2;
        let store = store(3);
        let count = sim.masters.len();
        for first in 0..count {
            let until = Instant::now() + Duration::from_secs(60);
            (first..first + max_minority).for_each(|index| sim.masters[index % count].unavailable_until.set(until));
            let attempt = new_attempt(CallId(first as u64 + 1), "last", MAX_LEASE_MS);
            let key = LockKey::new(0, format!("last{first}").as_bytes());
            let result =
                store.acquire(&SimulatedLink::to_quorum(&sim), &key, &attempt, &[], script_context(&sim), false).await;
            assert!(matches!(result, Ok(AcquireScriptReply::Granted(..))), "without {first}: {result:?}");
            tokio::time::sleep_until(until).await;
        }
        grant_count
    })
}

#[test]
fn several_nodes_may_take_the_first_lock_together() {
    each_seed(12, run_concurrent_bootstrap);
}

#[test]
fn a_value_left_on_one_master_is_not_a_lock() {
    block_on_paused(async {
        let sim = new_simulation(0);
        let store = Store::new("n".into(), WallClock::new(|| START_US));
        let value = |owner: &str| format!("{owner}\x1f5\x1f1\x1f1\x1fn:{}\x1f", CallId(7));
        for (index, owner) in (0..sim.masters.len()).zip(["w1", "w2", "w3", "w4", "w5"]) {
            let link = SimulatedLink::new(&sim, index);
            let mut set = Vec::new();
            encode_command(&["SET", "job", &value(owner), "PX", "60000"], &mut set);
            assert_eq!(link.execute(&set), b"+OK\r\n");
        }
        // The first phase of a multi-key acquire does not rewrite its owner's hold, so no second vote would show that it is none.
        let metas = [&b""[..], b"lockgate:bridge"];
        for (owner, meta) in
            ["w1", "w2", "w3", "w4", "w5"].into_iter().flat_map(|owner| metas.map(|meta| (owner, meta)))
        {
            let mut attempt = new_attempt(CallId(7), owner, MAX_LEASE_MS);
            let key = LockKey::new(0, b"job");
            if let ValueSpec::Lock { meta: attempt_meta, .. } = &mut attempt.value_spec {
                *attempt_meta = meta.into();
            }
            let result =
                store.acquire(&SimulatedLink::to_quorum(&sim), &key, &attempt, &[], script_context(&sim), false).await;
            assert!(
                !matches!(result, Ok(AcquireScriptReply::Granted(..) | AcquireScriptReply::Repeated(..))),
                "{result:?}"
            );
        }
    });
}

#[test]
fn a_step_waits_while_a_majority_has_not_answered_the_previous_one() {
    block_on_paused(async {
        let sim = new_simulation(0);
        let quorum = lockgate_store::Store::new("n".into(), WallClock::default()).quorum().clone();
        let key = LockKey::new(0, b"job");
        let all = SimulatedLink::to_quorum(&sim);
        let max_minority = (sim.masters.len() - 1) / 2;
        for (silent, waits_s) in [(max_minority, 0), (max_minority + 1, 1)] {
            let pending: PendingReplies = (0..silent)
                .map(|index| -> Pin<Box<dyn Future<Output = MasterIndexAndReply>>> {
                    Box::pin(async move {
                        tokio::time::sleep(Duration::from_secs(index as u64 + 1)).await;
                        (index, Err(CallError::Lost("the link broke".into())))
                    })
                })
                .collect();
            let mut guard = quorum.key_mutexes.lock(&key).await.expect("the key is idle");
            quorum.process_late_replies(&mut guard, all.quorum_callers().expect("a quorum link"), pending, b"");
            drop(guard);
            let since = Instant::now();
            quorum.key_mutexes.lock(&key).await.expect("the late replies arrive in time");
            assert_eq!(since.elapsed().as_secs(), waits_s, "{silent} are silent");
        }
    });
}

#[test]
fn a_client_write_reaches_every_master_and_gets_one_reply() {
    block_on_paused(async {
        let sim = new_simulation(0);
        let key = LockKey::new(0, b"job");
        let store = Store::new("n".into(), WallClock::new(|| START_US));
        let all = SimulatedLink::to_quorum(&sim);
        let send = async |argv: &[&str]| {
            let mut request = Vec::new();
            encode_command(argv, &mut request);
            store
                .quorum_commands()
                .broadcast(&all, std::slice::from_ref(&key), &request, &Default::default())
                .await
                .expect("all masters reply")
        };
        assert_eq!(send(&["SET", "job", "v"]).await, b"+OK\r\n");
        tokio::time::sleep(Duration::from_secs(1)).await;
        for link in (0..sim.masters.len()).map(|index| SimulatedLink::new(&sim, index)) {
            assert_eq!(link.execute(b"*2\r\n$3\r\nGET\r\n$3\r\njob\r\n"), b"$1\r\nv\r\n");
        }
        assert_eq!(send(&["DEL", "job"]).await, b":1\r\n");
    });
}

#[test]
fn quorum_locks_are_exclusive_and_fences_increase() {
    each_seed(10, |seed| run_scenario(seed, LONG_SCENARIO));
}

#[test]
fn invariants_hold_with_empty_restarts_and_frozen_masters() {
    each_seed(80, |seed| run_scenario(seed, SHORT_SCENARIO));
}

#[test]
fn short_runs_catch_a_missing_restart_guard() {
    let caught = (0..2000).find(|seed| {
        std::panic::catch_unwind(|| run_scenario(*seed, Scenario { guard_ms: 0, ..SHORT_SCENARIO })).is_err()
    });
    println!("caught by seed {}", caught.expect("a master that lost a lock grants it again"));
}

#[test]
fn fences_increase_even_if_master_clocks_jump() {
    each_seed(5, |seed| run_scenario(seed, Scenario { has_clock_jumps: true, ..LONG_SCENARIO }));
}

#[test]
fn a_repeat_that_sees_its_own_value_in_a_late_vote_is_not_granted_after_its_lease() {
    block_on_paused(async {
        let sim = new_simulation(0);
        let key = LockKey::new(0, b"job");
        let node = start_node(&sim, 0);
        let all = SimulatedLink::to_quorum(&sim);
        let attempt = new_attempt(CallId(7), "ann", 1000);
        let first = node.acquire(&all, &key, &attempt, &[], script_context(&sim), false).await;
        assert!(matches!(first, Ok(AcquireScriptReply::Granted(..))), "{first:?}");
        // Retry the same call. The masters still have its value, but the lease expires before their votes arrive.
        tokio::time::sleep(Duration::from_millis(800)).await;
        sim.reply_delay.set(Duration::from_millis(300));
        let again = node.acquire(&all, &key, &attempt, &[], script_context(&sim), false).await;
        assert!(!matches!(again, Ok(AcquireScriptReply::Repeated(..))), "{again:?}");
    });
}

#[test]
fn invariants_hold_while_nodes_yield_to_each_other() {
    each_seed(10, |seed| run_scenario(seed, Scenario { has_waiters: true, retry_max_ms: 300, ..SHORT_SCENARIO }));
}

#[test]
fn invariants_hold_while_restart_guards_are_shortened() {
    let scenario = Scenario {
        duration: Duration::from_secs(100),
        retry_max_ms: 3000,
        max_fault_interval_ms: 8000,
        fault_max_ms: 1500,
        lost_per_mille: 40,
        max_lease_ms: 40_000,
        guard_ms: 40_000,
        reviews_guards: true,
        ..SHORT_SCENARIO
    };
    each_seed(2, |seed| run_scenario(seed, scenario));
}

#[test]
fn invariants_hold_with_one_damaged_master() {
    each_seed(30, |seed| run_scenario(seed, Scenario { damages_one_master: true, ..SHORT_SCENARIO }));
}

#[test]
fn invariants_hold_with_equal_fences_and_guard_boundaries() {
    let scenario = Scenario { has_ties: true, owner_count: 5, retry_max_ms: 400, lost_per_mille: 20, ..SHORT_SCENARIO };
    each_seed(60, |seed| run_scenario(seed, scenario));
    let ties = checks::TIES.get();
    assert!((ties.fences > 0 && ties.guards > 0) || std::env::var_os("LOCKGATE_SEED").is_some(), "{ties:?}");
}

#[test]
fn a_batch_runs_its_calls_in_order_on_a_majority() {
    block_on_paused(async {
        let sim = new_simulation(0);
        let key = LockKey::new(0, b"job");
        let store = Store::new("n".into(), WallClock::new(|| START_US));
        let all = SimulatedLink::to_quorum(&sim);
        sim.faults_disabled.set(true);
        let [ann, bob] = [(1, "ann"), (2, "bob")].map(|(call, owner)| new_attempt(CallId(call), owner, 60_000));
        let calls =
            [BatchOperation::Acquire(&ann), BatchOperation::Acquire(&bob), BatchOperation::Release(Some(b"ann"), None)]
                .map(|operation| BatchScriptCall {
                    key: &key,
                    is_rule_key: false,
                    offered_waiters: &[],
                    operation,
                    needs_previous_grant: false,
                });
        let context = script_context(&sim);
        let mut replies = store.run_batch(&all, &calls, context).await.unwrap().into_iter().map(Result::unwrap);
        let [first, second] = [&ann, &bob]
            .map(|attempt| store.parse_acquire_reply(replies.next().unwrap(), &key, attempt, &[], context, false));
        assert!(matches!(first, Ok(AcquireScriptReply::Granted(..))), "{first:?}");
        assert!(matches!(second, Ok(AcquireScriptReply::Refused(..))), "{second:?}");
        let released = store.parse_release_reply(replies.next().unwrap(), &key, false, &[], context).unwrap();
        assert_eq!(released.outcome, HolderOutcome::Applied);
    });
}
