//! Deterministic simulation of several nodes and lock owners on a quorum. Requests are lost, delayed and duplicated, and masters freeze or
//! restart with or without their data. A checker sees every grant, and asserts that no two owners hold the lock at once and that fences
//! increase.
//!
//! `LOCKGATE_SEEDS=n cargo test --lib store::quorum::simulation` runs n seeds, and `LOCKGATE_SEED=n` replays one.

mod checks;
mod damage;

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use fastrand::Rng;
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::round::{Outstanding, Quorum, SaidByMaster};
use crate::domain::{CallId, Fence, Level, LockKey, OwnerId, WallClock};
use crate::locks::{Form, Grant, Standing};
use crate::protocol::args::{args, encode_command};
use crate::store::{Acquired, Ask, Outcome, Store, Times, Transfer};
use crate::upstream::call::{BindError, CallError, Caller, ServerRun};
use crate::upstream::simulated::server::{Server, Snapshot};

/// Unix time at the start of the simulation.
const BEGIN_US: u64 = 1_763_740_000_000_000;
const LEASE_MAX_MS: u64 = 2000;

/// The parameters of a simulation run.
#[derive(Clone, Copy)]
struct Plot {
    lasts: Duration,
    owners: usize,
    /// The longest pause before an owner retries a refused attempt.
    retry_max_ms: u64,
    /// The longest interval between two master faults.
    faults_apart_ms: u64,
    /// The longest time for which a master is unavailable or frozen.
    fault_max_ms: u64,
    /// Requests per thousand that lose their connection.
    lost_per_mille: u64,
    steps_clocks: bool,
    /// The length of the restart guard.
    guard_ms: u64,
    /// Whether one master also loses or corrupts single keys and replies with errors.
    damages_one_master: bool,
    /// Whether all clocks agree and all durations are round numbers, which produces equal fences, leases and guards.
    has_ties: bool,
}

const LONG: Plot = Plot {
    lasts: Duration::from_secs(40),
    owners: 6,
    retry_max_ms: 200,
    faults_apart_ms: 3000,
    fault_max_ms: 4000,
    lost_per_mille: 20,
    steps_clocks: false,
    guard_ms: LEASE_MAX_MS,
    damages_one_master: false,
    has_ties: false,
};
/// Most requests in a long run are refusals that change nothing. A short run has many more faults per request.
const SHORT: Plot = Plot {
    lasts: Duration::from_secs(5),
    owners: 3,
    retry_max_ms: 900,
    faults_apart_ms: 1500,
    fault_max_ms: 600,
    lost_per_mille: 80,
    ..LONG
};

struct Master {
    server: RefCell<Server>,
    /// Incremented on each restart.
    life: Cell<u64>,
    /// When the current run started.
    started: Cell<Instant>,
    /// The last recorded end of the restart guard, in Unix ms.
    guard_until_ms: Cell<u64>,
    /// If set, the master answers every request with this error.
    error: Cell<Option<&'static str>>,
    was_emptied: Cell<bool>,
    /// Requests fail until this time.
    away_until: Cell<Instant>,
    /// Requests are delayed until this time.
    stands_until: Cell<Instant>,
}

struct World {
    plot: Plot,
    /// Whether every request is printed.
    is_told: bool,
    masters: Vec<Master>,
    rng: RefCell<Rng>,
    begun: Instant,
    /// Whether fault injection is off.
    is_calm: Cell<bool>,
    /// Whether nodes notice a restart immediately, which is the best case for health probes.
    has_probes: bool,
    /// Extra latency for every reply.
    reply_delay: Cell<Duration>,
}

impl World {
    fn between(&self, from: u64, until: u64) -> u64 {
        self.rng.borrow_mut().u64(from..until)
    }

    /// Draws a random duration in ms, rounded up if the scenario has ties.
    fn span(&self, from: u64, until: u64) -> u64 {
        let ms = self.between(from, until);
        if self.plot.has_ties { ms.next_multiple_of(250) } else { ms }
    }

    fn chance(&self, per_mille: u64) -> bool {
        !self.is_calm.get() && self.between(0, 1000) < per_mille
    }

    fn now_us(&self) -> u64 {
        BEGIN_US + u64::try_from(self.begun.elapsed().as_micros()).expect("the run is short")
    }
}

/// A node's simulated link to one master, or to all of them.
#[derive(Clone)]
struct Way {
    world: Rc<World>,
    at: usize,
    /// The client ID of the connection, and the master's run in which it was opened.
    link: Rc<Cell<Option<(u64, u64)>>>,
    /// If set, requests fail unless the master is still in this run.
    bound_to: Option<u64>,
    all: Option<Rc<[Way]>>,
}

impl Way {
    fn to_all(world: &Rc<World>) -> Way {
        let one = |at| Way { world: world.clone(), at, link: Rc::default(), bound_to: None, all: None };
        let all: Rc<[Way]> = (0..world.masters.len()).map(one).collect();
        Way { all: Some(all.clone()), ..all[0].clone() }
    }

    fn run_id(&self) -> String {
        format!("life-{}-{}", self.at, self.world.masters[self.at].life.get())
    }

    /// Executes `request` on the master immediately, without faults.
    fn runs(&self, request: &[u8]) -> Vec<u8> {
        let master = &self.world.masters[self.at];
        let mut server = master.server.borrow_mut();
        server.set_time(self.world.now_us());
        let client = match self.link.get() {
            Some((client, life)) if life == master.life.get() => client,
            _ => {
                let client = server.connects();
                self.link.set(Some((client, master.life.get())));
                client
            }
        };
        // Discard the changes that a restart caused.
        server.take_changes();
        server.hears(client, request);
        for change in server.take_changes() {
            checks::check_guard(&change, &self.run_id());
            if let Some(until_ms) = checks::guard_end_ms(&change) {
                master.guard_until_ms.set(until_ms);
            }
        }
        let reply = server.take_output(client);
        checks::count_ties(request, &reply, master.guard_until_ms.get() == self.world.now_us() / 1000);
        if self.world.is_told && !reply.starts_with(b"-NOSCRIPT") {
            let words: Vec<_> = args(request).skip(3).filter(|word| !word.starts_with(b"lockgate:")).collect();
            let (at, words) = (self.world.begun.elapsed(), words.join(&b' '));
            eprintln!("{at:?} master {}: {} => {}", self.at, words.escape_ascii(), reply.escape_ascii());
        }
        reply
    }
}

impl Caller for Way {
    fn masters(&self) -> Option<&[Self]> {
        self.all.as_deref()
    }

    fn bind_to_run(&self) -> impl Future<Output = Result<(Self, ServerRun), BindError>> + 'static {
        let way = self.clone();
        async move {
            let (world, master) = (&way.world, &way.world.masters[way.at]);
            if way.link.get().is_none_or(|(_, life)| life != master.life.get()) {
                let ping = way.call(b"*1\r\n$4\r\nPING\r\n".to_vec()).await;
                ping.map_err(|error| BindError::Unavailable(error.to_string()))?;
            }
            let Some((_, life)) = way.link.get().filter(|(_, life)| *life == master.life.get()) else {
                return Err(BindError::Unavailable("no link".into()));
            };
            let observed_for = if world.has_probes { master.started.get().elapsed() } else { Duration::ZERO };
            let run = ServerRun { id: Some(way.run_id().as_bytes().into()), observed_for };
            Ok((Way { bound_to: Some(life), ..way.clone() }, run))
        }
    }

    fn call(&self, request: Vec<u8>) -> impl Future<Output = Result<Vec<u8>, CallError>> + 'static {
        let (way, world) = (self.clone(), self.world.clone());
        let slow = if world.chance(30) { 4_000_000 } else { 3000 };
        // With ties, a request takes 0 or 250 ms each way.
        let trip_us = || match world.plot.has_ties {
            true => 250_000 * u64::from(world.chance(60)),
            false => world.between(50, slow),
        };
        let (there_us, back_us) = (trip_us(), trip_us());
        let (is_lost, runs_first, is_doubled) =
            (world.chance(world.plot.lost_per_mille), world.chance(500), world.chance(10));
        let life = world.masters[self.at].life.get();
        async move {
            let master = &world.masters[way.at];
            if master.away_until.get() > Instant::now() {
                return Err(CallError::Unavailable("away".into()));
            }
            tokio::time::sleep(Duration::from_micros(there_us)).await;
            tokio::time::sleep_until(master.stands_until.get()).await;
            let is_new_link = way.link.get().is_none_or(|(_, known)| known != life);
            // A restart drops requests on existing links. A request that was waiting for a new link reaches the restarted master.
            if master.away_until.get() > Instant::now() || (master.life.get() != life && !is_new_link) {
                return Err(CallError::Lost("the link broke".into()));
            }
            if is_lost && !runs_first {
                return Err(CallError::Lost("the link broke".into()));
            }
            if way.bound_to.is_some_and(|life| life != master.life.get()) {
                return Err(CallError::Lost("the link broke".into()));
            }
            if let Some(error) = master.error.get() {
                return Ok(error.into());
            }
            let reply = way.runs(&request);
            if is_doubled {
                way.runs(&request);
            }
            tokio::time::sleep(Duration::from_micros(back_us) + world.reply_delay.get()).await;
            if is_lost { Err(CallError::Lost("the link broke".into())) } else { Ok(reply) }
        }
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
struct Judge {
    holds: RefCell<Option<Hold>>,
    /// The highest fence returned so far, and its owner. An owner that repeats its request keeps its fence.
    highest: RefCell<(u64, String)>,
    grants: Cell<u64>,
    /// Set if master clocks jump, because leases can then end early.
    excuses_holders: bool,
}

impl Judge {
    /// Records a grant and checks it. `before` is the highest fence that had been returned when `hold` was requested.
    fn granted(&self, hold: Hold, before: &(u64, String)) {
        let now = Instant::now();
        let mut holds = self.holds.borrow_mut();
        if let Some(other) = holds.as_ref().filter(|other| other.until > now && other.owner != hold.owner) {
            assert!(self.excuses_holders, "{hold:?} was granted while {other:?} holds it");
        }
        let told = (hold.fence.0, hold.owner.clone());
        assert!(told == *before || told.0 > before.0, "{hold:?}: {before:?} was returned before this request");
        let mut highest = self.highest.borrow_mut();
        if told.0 > highest.0 {
            *highest = told;
        }
        self.grants.set(self.grants.get() + 1);
        *holds = Some(hold);
    }

    fn releases(&self, owner: &str) {
        let mut holds = self.holds.borrow_mut();
        if holds.as_ref().is_some_and(|hold| hold.owner == owner) {
            *holds = None;
        }
    }

    /// Records that the owner's lease may end as early as `until`.
    fn shortened(&self, owner: &str, until: Instant) {
        if let Some(hold) = self.holds.borrow_mut().as_mut().filter(|hold| hold.owner == owner) {
            hold.until = hold.until.min(until);
        }
    }

    /// Extends the owner's lease to `until` if it still holds the lock.
    fn extended(&self, owner: &str, until: Instant) {
        if let Some(hold) = self.holds.borrow_mut().as_mut().filter(|hold| hold.owner == owner) {
            hold.until = hold.until.max(until);
        }
    }
}

fn valid_until(sent: Instant, lease_ms: u64) -> Instant {
    sent + Duration::from_millis(lease_ms.saturating_sub(lease_ms / 100 + 2))
}

fn times(world: &World) -> Times {
    Times { sent_us: world.now_us(), knows_us: world.now_us(), left_over: None, stands: None }
}

fn asks(call: CallId, owner: &str, lease_ms: u64) -> Ask {
    let owner = OwnerId::new(owner.as_bytes()).expect("a valid owner");
    let standing = Standing { first_call: call, arrival_us: None, promote_after_us: 0, waits: false, claim_ms: 300 };
    Ask { call, form: Form::Lock { owner, lease_ms, meta: Arc::default() }, level: Level::Normal, standing }
}

/// Simulates an owner that repeatedly acquires, holds and releases the lock, through any of `nodes`.
async fn lives(world: Rc<World>, nodes: Vec<Rc<Store>>, judge: Rc<Judge>, owner: String) {
    lock_repeatedly(world, nodes, judge, owner, 0).await;
}

/// Like [`run_owner`], with pauses of up to `idle_max_ms` between attempts.
async fn lock_repeatedly(world: Rc<World>, nodes: Vec<Rc<Store>>, judge: Rc<Judge>, owner: String, idle_max_ms: u64) {
    let (way, key, mut call) = (Way::to_all(&world), LockKey::new(0, b"job"), BEGIN_US + world.between(0, 1 << 30));
    let any_node = || nodes[world.rng.borrow_mut().usize(..nodes.len())].clone();
    let mut idle_ms = 0;
    while !world.is_calm.get() {
        if idle_max_ms > 0 {
            tokio::time::sleep(Duration::from_millis(idle_ms)).await;
            idle_ms = world.span(idle_max_ms / 4, idle_max_ms);
        }
        let store = any_node();
        call += 1;
        let lease_ms = world.span(50, LEASE_MAX_MS);
        let ask = asks(CallId(call), &owner, lease_ms);
        let (sent, before) = (Instant::now(), judge.highest.borrow().clone());
        let grant = match store.acquire(&way, &key, &ask, &[], times(&world), false).await {
            Ok(Acquired::Granted(grant, _) | Acquired::Repeated(grant, _)) => grant,
            _ => {
                tokio::time::sleep(Duration::from_millis(world.span(1, world.plot.retry_max_ms))).await;
                continue;
            }
        };
        judge.granted(Hold { owner: owner.clone(), fence: grant.fence, until: valid_until(sent, lease_ms) }, &before);
        let heir = holds(&world, &store, &judge, (&way, &key), (&owner, grant, lease_ms)).await;
        judge.releases(&owner);
        judge.releases(&heir);
        if world.chance(200) {
            // The owner crashes without releasing.
            continue;
        }
        let store = any_node();
        for owner in std::iter::once(&owner).chain((heir != owner).then_some(&heir)) {
            while let Err(_) | Ok(crate::store::Freed { outcome: Outcome::Released, .. }) =
                store.release(&way, &key, Some(owner.as_bytes()), None, &[], times(&world), false).await
            {
                tokio::time::sleep(Duration::from_millis(world.span(1, 50))).await;
            }
        }
    }
}

/// Randomly renews or extends a held lock, or transfers it to another name of the same client. Returns the final owner name.
async fn holds(
    world: &World,
    store: &Store,
    judge: &Judge,
    (way, key): (&Way, &LockKey),
    (owner, mut grant, lease_ms): (&str, Grant, u64),
) -> String {
    let mut name = owner.to_owned();
    for _ in 0..world.between(0, 3) {
        tokio::time::sleep(Duration::from_millis(world.span(0, lease_ms))).await;
        let (lease_ms, sent) = (world.span(50, LEASE_MAX_MS), Instant::now());
        match world.between(0, 5) {
            0 => {
                // EXTEND can shorten the lease, even if its reply is lost.
                judge.shortened(&name, valid_until(sent, lease_ms));
                if let Ok(Outcome::Released) = store.extend(way, key, name.as_bytes(), None, lease_ms, false).await {
                    judge.extended(&name, valid_until(sent, lease_ms));
                }
            }
            1 => {
                let (to, before) = (format!("{name}+"), judge.highest.borrow().clone());
                let transfer = Transfer {
                    from: name.as_bytes(),
                    fence: Some(grant.fence),
                    to: to.as_bytes(),
                    lease_ms: Some(lease_ms),
                    call: CallId(world.now_us()),
                    now_ms: world.now_us() / 1000,
                };
                // The old name stops holding the lock here, and the new one holds it only once the reply confirms the transfer.
                judge.releases(&name);
                let Ok(Some(moved)) = store.transfer(way, key, &transfer, false).await else { return to };
                (name, grant) = (to, moved.grant);
                let until = valid_until(sent, lease_ms);
                judge.granted(Hold { owner: name.clone(), fence: grant.fence, until }, &before);
            }
            _ => {
                if let Ok(true) = store.renew(way, key, &grant.value, lease_ms).await {
                    judge.extended(&name, valid_until(sent, lease_ms));
                }
            }
        }
    }
    name
}

/// Injects random master faults: outages, freezes, restarts and clock jumps.
async fn misfortunes(world: Rc<World>, nodes: Vec<Rc<Store>>) {
    let Plot { faults_apart_ms, fault_max_ms, steps_clocks, .. } = world.plot;
    // Every run includes an empty restart and a frozen master.
    let mut certain = if world.chance(500) { vec![1, 2] } else { vec![2, 1] };
    while !world.is_calm.get() {
        tokio::time::sleep(Duration::from_millis(world.span(100, faults_apart_ms))).await;
        let count = world.masters.len() as u64;
        let master = &world.masters[usize::try_from(world.between(0, count)).expect("a small index")];
        let until = Instant::now() + Duration::from_millis(world.span(10, fault_max_ms));
        match certain.pop().unwrap_or_else(|| world.between(0, if steps_clocks { 5 } else { 4 })) {
            0 => master.away_until.set(until),
            1 => master.stands_until.set(until),
            kind @ (2 | 3) => {
                let mut server = master.server.borrow_mut();
                // If all data is lost, only a node that has seen the quorum in use can distinguish it from a new one.
                let has_seen_it = |node: &Rc<Store>| node.quorum.seen_in_use.runs(0).iter().any(Option::is_some);
                // A deleted record looks like an operator's reset, regardless of what the nodes have seen.
                let is_remembered = (!world.plot.damages_one_master && nodes.iter().all(has_seen_it))
                    || world.masters.iter().any(|other| !std::ptr::eq(other, master) && !other.was_emptied.get());
                let is_emptied = kind == 2 && is_remembered;
                master.was_emptied.set(master.was_emptied.get() || is_emptied);
                let kept = if is_emptied { Snapshot::default() } else { server.snapshot() };
                server.is_replaced(kept);
                master.life.set(master.life.get() + 1);
                master.started.set(Instant::now());
                master.away_until.set(until);
            }
            _ => {
                let jump_us = world.between(0, 5_000_000);
                master.server.borrow_mut().set_time(world.now_us() + jump_us);
            }
        }
    }
}

/// Creates a simulation with new masters and fault injection off.
fn begins(seed: u64) -> Rc<World> {
    begins_with(seed, LONG)
}

fn begins_with(seed: u64, plot: Plot) -> Rc<World> {
    fastrand::seed(seed);
    let (mut rng, begun) = (Rng::with_seed(seed), Instant::now());
    let count = if rng.bool() { 3 } else { 5 };
    let master = |_| Master {
        server: RefCell::default(),
        life: Cell::new(1),
        started: Cell::new(begun),
        guard_until_ms: Cell::new(0),
        error: Cell::new(None),
        was_emptied: Cell::new(false),
        away_until: Cell::new(begun),
        stands_until: Cell::new(begun),
    };
    let masters = (0..count).map(master).collect();
    Rc::new(World {
        plot,
        is_told: std::env::var_os("LOCKGATE_SEED").is_some(),
        masters,
        rng: RefCell::new(rng),
        begun,
        is_calm: Cell::new(true),
        has_probes: seed % 2 == 1,
        reply_delay: Cell::default(),
    })
}

fn runs<T>(life: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    LocalSet::new().block_on(&runtime, life)
}

/// Starts a node whose clock is skewed and jumps, unless the scenario has ties.
fn start_node(world: &Rc<World>, number: usize) -> Rc<Store> {
    let (begun, skew) = (world.begun, Arc::new(AtomicI64::new(0)));
    let clock = WallClock::new({
        let skew = skew.clone();
        move || {
            let us = u64::try_from(begun.elapsed().as_micros()).expect("the run is short");
            (BEGIN_US + us).saturating_add_signed(skew.load(Ordering::Relaxed))
        }
    });
    let store = Rc::new(Store::new(format!("n{number}").as_str().into(), clock, 1000));
    store.guards_for(world.plot.guard_ms);
    if !world.plot.has_ties {
        let world = world.clone();
        let step = move |world: &World, max_us: i64| {
            skew.fetch_add(world.rng.borrow_mut().i64(-max_us..max_us), Ordering::Relaxed);
        };
        step(&world, 5_000_000);
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(world.between(100, 5000))).await;
                step(&world, 2_000_000);
            }
        });
    }
    store
}

fn plays(seed: u64, plot: Plot) -> u64 {
    runs(async move {
        let world = begins_with(seed, plot);
        let judge = Rc::new(Judge { excuses_holders: plot.steps_clocks, ..Judge::default() });
        let nodes: Vec<_> = (0..4).map(|number| start_node(&world, number)).collect();
        let (idle, busy) = nodes.split_last().expect("there are four nodes");
        world.is_calm.set(false);
        let people = (0..plot.owners).map(|owner| {
            let own = if world.chance(500) { busy.to_vec() } else { vec![busy[owner % busy.len()].clone()] };
            lives(world.clone(), own, judge.clone(), format!("w{owner}"))
        });
        let mut people: Vec<_> = people.map(tokio::task::spawn_local).collect();
        let idle_max_ms = u64::try_from(plot.lasts.as_millis()).expect("the run is short");
        let rarely = lock_repeatedly(world.clone(), vec![idle.clone()], judge.clone(), "idle".into(), idle_max_ms);
        people.push(tokio::task::spawn_local(rarely));
        if plot.damages_one_master {
            people.push(tokio::task::spawn_local(damage::damage_one_master(world.clone())));
        }
        people.push(tokio::task::spawn_local(misfortunes(world.clone(), nodes.clone())));
        tokio::time::sleep(plot.lasts).await;
        world.is_calm.set(true);
        for one in people {
            one.await.expect("no task panics");
        }
        tokio::time::sleep(Duration::from_millis(2 * LEASE_MAX_MS + 20_000)).await;
        checks::check_leftovers(&world);
        checks::check_liveness(&world, &nodes).await;
        judge.grants.get()
    })
}

fn each_seed(usual: u64, play: impl Fn(u64) -> u64) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let first = number("LOCKGATE_FIRST_SEED").unwrap_or(0);
    let seeds = match number("LOCKGATE_SEED") {
        Some(seed) => seed..seed + 1,
        None => first..first + number("LOCKGATE_SEEDS").unwrap_or(usual),
    };
    let (mut grants, mut failed) = (0, Vec::new());
    for seed in seeds.clone() {
        match std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| play(seed))) {
            Ok(count) => grants += count,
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
    println!("{grants} grants in {} runs", seeds.end - seeds.start);
    assert!(grants > 0, "the lock was never granted");
}

/// Three nodes request the first lock of a new quorum concurrently, and some requests are lost. The 2 h restart guard outlasts the run, so
/// locking works only if the bootstrap succeeds.
fn nodes_begin_together(seed: u64) -> u64 {
    runs(async move {
        let world = begins(seed);
        world.is_calm.set(false);
        let judge = Rc::new(Judge::default());
        let store = |node: usize| {
            let clock = WallClock::new({
                let begun = world.begun;
                move || BEGIN_US + u64::try_from(begun.elapsed().as_micros()).expect("the run is short")
            });
            let store = Rc::new(Store::new(format!("n{node}").as_str().into(), clock, 1000));
            store.guards_for(7_200_000);
            store
        };
        let people = (0..3).map(|node| lives(world.clone(), vec![store(node)], judge.clone(), format!("w{node}")));
        let people: Vec<_> = people.map(tokio::task::spawn_local).collect();
        tokio::time::sleep(Duration::from_secs(20)).await;
        world.is_calm.set(true);
        for one in people {
            one.await.expect("no task panics");
        }
        let grants = judge.grants.get();
        assert!(grants > 0, "the lock was never granted");
        // Every master must be eligible by this point, so locking works without any minority.
        tokio::time::sleep(Duration::from_secs(10)).await;
        let (few, store, count) = ((world.masters.len() - 1) / 2, store(3), world.masters.len());
        for first in 0..count {
            let until = Instant::now() + Duration::from_secs(60);
            (first..first + few).for_each(|at| world.masters[at % count].away_until.set(until));
            let ask = asks(CallId(first as u64 + 1), "last", LEASE_MAX_MS);
            let key = LockKey::new(0, format!("last{first}").as_bytes());
            let got = store.acquire(&Way::to_all(&world), &key, &ask, &[], times(&world), false).await;
            assert!(matches!(got, Ok(Acquired::Granted(..))), "without {first}: {got:?}");
            tokio::time::sleep_until(until).await;
        }
        grants
    })
}

#[test]
fn several_nodes_may_take_the_first_lock_together() {
    each_seed(40, nodes_begin_together);
}

#[test]
fn what_a_lost_try_has_left_on_one_master_is_no_lock() {
    runs(async {
        let world = begins(0);
        let store = Store::new("n".into(), WallClock::new(|| BEGIN_US), 1000);
        let value = |owner: &str| format!("{owner}\x1f5\x1f1\x1f1\x1fn:{}\x1f", CallId(7));
        for (at, owner) in (0..world.masters.len()).zip(["w1", "w2", "w3", "w4", "w5"]) {
            let way = &Way::to_all(&world).all.expect("a quorum link")[at];
            let mut set = Vec::new();
            encode_command(&["SET", "job", &value(owner), "PX", "60000"], &mut set);
            assert_eq!(way.runs(&set), b"+OK\r\n");
        }
        for owner in ["w1", "w2", "w3", "w4", "w5"] {
            let (ask, key) = (asks(CallId(7), owner, LEASE_MAX_MS), LockKey::new(0, b"job"));
            let got = store.acquire(&Way::to_all(&world), &key, &ask, &[], times(&world), false).await;
            assert!(!matches!(got, Ok(Acquired::Granted(..) | Acquired::Repeated(..))), "{got:?}");
        }
    });
}

#[test]
fn a_step_waits_for_those_whose_answers_to_the_one_before_are_too_many_to_miss() {
    runs(async {
        let (world, quorum, key) = (begins(0), Arc::new(Quorum::default()), LockKey::new(0, b"job"));
        let (all, few) = (Way::to_all(&world), (world.masters.len() - 1) / 2);
        for (silent, waits_s) in [(few, 0), (few + 1, 1)] {
            let asked: Outstanding = (0..silent)
                .map(|at| -> Pin<Box<dyn Future<Output = SaidByMaster>>> {
                    Box::pin(async move {
                        tokio::time::sleep(Duration::from_secs(at as u64 + 1)).await;
                        (at, Err(CallError::Lost("the link broke".into())))
                    })
                })
                .collect();
            let mut place = quorum.enter(&key).await.expect("the key is idle");
            quorum.hear_late(&mut place, all.masters().expect("a quorum link"), asked, b"");
            drop(place);
            let since = Instant::now();
            quorum.enter(&key).await.expect("the late replies arrive in time");
            assert_eq!(since.elapsed().as_secs(), waits_s, "{silent} are silent");
        }
    });
}

#[test]
fn what_a_client_writes_to_a_lock_key_reaches_every_master_and_is_answered_as_by_one() {
    runs(async {
        let (world, key) = (begins(0), LockKey::new(0, b"job"));
        let (store, all) = (Store::new("n".into(), WallClock::new(|| BEGIN_US), 1000), Way::to_all(&world));
        let asks = async |words: &[&str]| {
            let mut request = Vec::new();
            encode_command(words, &mut request);
            store.everywhere(&all, std::slice::from_ref(&key), &request, &[]).await.expect("all masters reply")
        };
        assert_eq!(asks(&["SET", "job", "v"]).await, b"+OK\r\n");
        tokio::time::sleep(Duration::from_secs(1)).await;
        for way in all.masters().expect("a quorum link") {
            assert_eq!(way.runs(b"*2\r\n$3\r\nGET\r\n$3\r\njob\r\n"), b"$1\r\nv\r\n");
        }
        assert_eq!(asks(&["DEL", "job"]).await, b":1\r\n");
    });
}

#[test]
fn nobody_holds_a_lock_of_a_quorum_beside_another_and_fences_grow() {
    each_seed(40, |seed| plays(seed, LONG));
}

#[test]
fn no_short_life_with_masters_that_come_back_empty_or_late_breaks_a_promise() {
    each_seed(200, |seed| plays(seed, SHORT));
}

#[test]
fn short_lives_catch_a_missing_restart_guard() {
    let caught =
        (0..2000).find(|seed| std::panic::catch_unwind(|| plays(*seed, Plot { guard_ms: 0, ..SHORT })).is_err());
    println!("caught by seed {}", caught.expect("a master that lost a lock grants it again"));
}

#[test]
fn where_clocks_of_masters_jump_two_may_hold_it_and_fences_still_grow() {
    each_seed(20, |seed| plays(seed, Plot { steps_clocks: true, ..LONG }));
}

#[test]
fn a_repeat_that_sees_its_own_value_in_a_late_vote_is_not_granted_after_its_lease() {
    runs(async {
        let (world, key) = (begins(0), LockKey::new(0, b"job"));
        let (node, all) = (start_node(&world, 0), Way::to_all(&world));
        let ask = asks(CallId(7), "ann", 1000);
        let first = node.acquire(&all, &key, &ask, &[], times(&world), false).await;
        assert!(matches!(first, Ok(Acquired::Granted(..))), "{first:?}");
        // Retry the same call. The masters still have its value, but the lease expires before their votes arrive.
        tokio::time::sleep(Duration::from_millis(800)).await;
        world.reply_delay.set(Duration::from_millis(300));
        let again = node.acquire(&all, &key, &ask, &[], times(&world), false).await;
        assert!(!matches!(again, Ok(Acquired::Repeated(..))), "{again:?}");
    });
}

#[test]
fn faults_of_a_single_master_break_no_promise() {
    each_seed(60, |seed| plays(seed, Plot { damages_one_master: true, ..SHORT }));
}

#[test]
fn equal_fences_and_guards_that_end_at_a_vote_break_no_promise() {
    let plot = Plot { has_ties: true, owners: 5, retry_max_ms: 400, lost_per_mille: 20, ..SHORT };
    each_seed(60, |seed| plays(seed, plot));
    let ties = checks::TIES.get();
    assert!((ties.fences > 0 && ties.guards > 0) || std::env::var_os("LOCKGATE_SEED").is_some(), "{ties:?}");
}
