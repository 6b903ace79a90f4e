//! Any nodes and servers crash, pause and are cut off together, and no lock may have a second holder. The check works from the clients'
//! replies. Under `failover.strict` it has no excuse, and by default only the contract's: the lock's node and all that were in touch with
//! it at the grant have had a fault since. A guard must have a cause, and must not outlast the leases that the clients ask for. A
//! recovery must write no data, and lengthen no lease.

mod client;
mod holds;
mod messages;
mod nodes;
mod races;
mod scenarios;
mod upstreams;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use lockgate_core::recovery::SHORT_LEASE_MAX_MS;

use self::holds::Holds;
use self::upstreams::{Topology, Upstream};
use super::connection::Reply;
use super::faults::ms;
use super::seeds::{are_default_runs, run_count, run_each, seed_range};
use super::{World, with_world};
use crate::env::env_number;
use crate::redis::deployment::TICK_MS;
use crate::redis::server::Change;

const STRICT_MAX_TTL_MS: u64 = 12_000;
/// For the runs with the default settings: the longest lease of up to a minute that the clients ask for, and its step.
const SHORT_TTLS_MAX_MS: [(u64, u64); 4] =
    [(2000, 2000), (4000, 5000), (12_000, 15_000), (SHORT_LEASE_MAX_MS, SHORT_LEASE_MAX_MS)];
/// Twice the default `failover.grace`, and the margin of a guard. Failures that are closer than this make a double failure.
const FAILURE_GAP_MS: u64 = 7500;
/// What `failover.strict` adds to a lease for the nodes on a former master.
const STRICT_MARGIN_MS: u64 = 3000;
const DRAIN_MS: u64 = 200;

struct Run {
    world: Rc<World>,
    is_strict: bool,
    upstream: Upstream,
    max_latency_ms: u64,
    short_ttl_max_ms: u64,
    holds: RefCell<Holds>,
    /// How many calls a restart guard has refused.
    guarded_calls: Cell<u64>,
    may_have_guard: Cell<bool>,
    nodes: RefCell<[nodes::NodeState; nodes::NODES_MAX]>,
    /// The clients do not use it.
    idle_node: Cell<Option<usize>>,
    /// Until then, the nodes may be on different masters.
    partition_until_us: Cell<u64>,
    /// `u64::MAX` while a master fails or a slot moves.
    upstream_up_since_us: Cell<u64>,
    has_moved_slot: Cell<bool>,
}

#[derive(Debug, Default)]
struct Totals {
    grants: u64,
    endless_holds: u64,
    guarded_runs: u64,
    runs_with_second_holder: u64,
}

fn is_guarded(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(line) if line.contains("restart guard"))
}

impl Run {
    fn trace(&self, text: impl FnOnce() -> String) {
        self.world.checker(|checker| checker.trace(text));
    }

    fn fail(&self, message: String) {
        self.world.checker(|checker| checker.fail(message));
    }

    fn now_us(&self) -> u64 {
        self.world.net.unix_us()
    }

    /// Whether the masters have been up for longer than a recovery takes. In a slot that has moved, a recovery may keep a longer lease.
    fn is_calm(&self) -> bool {
        self.upstream_up_since_us.get().saturating_add(FAILURE_GAP_MS * 1000) <= self.now_us()
            && !self.has_moved_slot.get()
    }

    /// Waits until every running node grants a lock in every slot.
    async fn await_grants(&self, limit: Duration) {
        let mut last_call = None;
        let all_grant = async {
            for (node_index, key) in self
                .running_nodes()
                .into_iter()
                .flat_map(|node| self.upstream.keys("probe").map(move |key| (node, key)))
            {
                while let Some(mut connection) = self.connect(node_index) {
                    let reply = connection.call(&["LOCK.ACQUIRE", &key, "probe", "TTL", "1"]).await;
                    if matches!(reply, Some(Reply::Integer(_))) {
                        break;
                    }
                    if let Some(Reply::Error(line)) = reply.as_ref().filter(|reply| is_guarded(reply)) {
                        self.on_guarded_call(line);
                    }
                    last_call = Some((node_index, key.clone(), reply));
                    ms(100).await;
                }
            }
        };
        if tokio::time::timeout(limit, all_grant).await.is_err() {
            self.fail(format!("no lock is granted within {limit:?}: {last_call:?}"));
        }
    }

    fn guard_max_ms(&self) -> u64 {
        let step = SHORT_TTLS_MAX_MS.iter().find(|(ttl_ms, _)| *ttl_ms == self.short_ttl_max_ms);
        step.filter(|_| !self.is_strict).map_or(STRICT_MAX_TTL_MS + STRICT_MARGIN_MS, |(_, step_ms)| *step_ms)
    }

    /// `line` is the error of a call that a guard has refused.
    fn on_guarded_call(&self, line: &str) {
        self.guarded_calls.update(|count| count + 1);
        let left_s: Option<u64> =
            line.split_once("lasts another ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        if !self.may_have_guard.get() {
            self.fail(format!("a restart guard has refused a call without a cause: {line}"));
        } else if left_s.is_none_or(|left_s| left_s > self.guard_max_ms() / 1000 + 1) {
            self.fail(format!("a restart guard outlasts the leases of {} ms: {line}", self.short_ttl_max_ms));
        }
    }
}

/// Sets up the upstream, and runs `scenario` beside its clock.
async fn run_scenario(
    world: Rc<World>,
    topology: Topology,
    is_strict: bool,
    scenario: impl AsyncFnOnce(&Rc<Run>, &mut Rng) + 'static,
) -> Rc<Run> {
    let rng = &mut Rng::with_seed(world.seed ^ 0x5791);
    // The checker of the other runs knows only one master.
    let weak = Rc::downgrade(&world);
    world.net.on_changes(move |changes, _| {
        let is_data = |change: &&Change| change.after.as_deref() == Some(client::DATA_VALUE.as_bytes());
        for change in
            changes.iter().filter(is_data).filter(|change| change.request.windows(4).any(|word| word == b"EVAL"))
        {
            let message = format!("a recovery has written data to {}", change.key.escape_ascii());
            weak.upgrade().inspect(|world| world.checker(|checker| checker.fail(message)));
        }
    });
    world.keeps_guards.set(true);
    let upstream = Upstream::new(&world.net, topology, rng);
    let (holds, guarded_calls, nodes, idle_node, partition_until_us, upstream_up_since_us, has_moved_slot) =
        Default::default();
    let run = Rc::new(Run {
        world: world.clone(),
        is_strict,
        upstream,
        max_latency_ms: [0, 3, 20][rng.usize(..3)],
        short_ttl_max_ms: if is_strict {
            STRICT_MAX_TTL_MS
        } else {
            SHORT_TTLS_MAX_MS[[0, 1, 1, 2, 2, 2, 3][rng.usize(..7)]].0
        },
        holds,
        guarded_calls,
        // Only `failover.strict` has one at the first start.
        may_have_guard: Cell::new(is_strict),
        nodes,
        idle_node,
        partition_until_us,
        upstream_up_since_us,
        has_moved_slot,
    });
    let ticking = run.clone();
    let mut tick_rng = rng.fork();
    let ticks = world.tasks.spawn_local(async move {
        while !ticking.world.is_finished() {
            ms(TICK_MS).await;
            ticking.upstream.tick(&mut tick_rng);
            ticking.add_late_witnesses();
        }
    });
    let scenario_run = run.clone();
    let mut scenario_rng = rng.fork();
    let faults = world.tasks.spawn_local(async move {
        scenario(&scenario_run, &mut scenario_rng).await;
        scenario_run.world.is_finished.set(true);
    });
    world.join(vec![ticks, faults]).await;
    // A request that is under way keeps its node's memory, which `with_world` would take for a leak.
    run.upstream.crash_all();
    ms(DRAIN_MS).await;
    run
}

async fn random_scenario(run: &Rc<Run>, rng: &mut Rng) {
    // Outside a cluster, a master that has run for this long needs no guard at the first start.
    ms(if rng.u8(..4) == 0 { 0 } else { STRICT_MAX_TTL_MS + 2000 }).await;
    let node_count = [1, 2, 2, 3][rng.usize(..4)];
    run.idle_node.set((node_count > 1 && rng.u8(..3) == 0).then_some(node_count - 1));
    (0..node_count).for_each(|node_index| run.start_node(node_index, true));
    run.await_grants(run.recovery_timeout()).await;
    let kind = rng.u8(..4);
    if kind == 3 {
        // The bounds fall, and after the longer time an idle connection is closed.
        ms(if rng.bool() { FAILURE_GAP_MS } else { 40_000 }).await;
    }
    let spawn_client = |id| run.world.tasks.spawn_local(client::run_client(run.clone(), id, rng.fork()));
    let keeper_count = if run.is_strict { 0 } else { client::KEEPER_COUNT };
    let clients = (0..client::CLIENT_COUNT + keeper_count).map(spawn_client).collect();
    if kind == 0 {
        run.inject_harmless_failures(rng).await;
    } else {
        run.may_have_guard.set(true);
        if kind == 3 {
            run.disturb_first_grants(rng).await;
        }
        run.inject_double_failures(rng).await;
    }
    run.world.is_finished.set(true);
    run.world.join(clients).await;
}

async fn run(world: Rc<World>, topology: Topology, is_strict: bool) -> Totals {
    let run = run_scenario(world, topology, is_strict, random_scenario).await;
    let holds = run.holds.borrow();
    let guarded_runs = (run.guarded_calls.get() > 0).into();
    let runs_with_second_holder = holds.has_had_conflict.into();
    Totals { grants: holds.grant_count, endless_holds: holds.endless_count, guarded_runs, runs_with_second_holder }
}

fn run_seeds(topology: Topology, is_strict: bool, count: u64) -> Totals {
    let merge = |sum: &mut Totals, one: Totals| {
        sum.grants += one.grants;
        sum.endless_holds += one.endless_holds;
        sum.guarded_runs += one.guarded_runs;
        sum.runs_with_second_holder += one.runs_with_second_holder;
    };
    let run_seed = |seed| with_world(seed, false, |world| run(world, topology, is_strict));
    let totals = run_each(seed_range(topology.first_seed(), count), "exclusion::replay", run_seed, merge);
    println!("{totals:?}");
    totals
}

fn check(topology: Topology, is_strict: bool, default_count: u64) {
    let totals = run_seeds(topology, is_strict, run_count(default_count));
    if are_default_runs() {
        assert!(totals.grants > 0 && (totals.endless_holds > 0 || is_strict), "{totals:?}");
        assert!(totals.guarded_runs > 0 || topology != Topology::Single, "{totals:?}");
    }
}

#[test]
fn by_default_no_lock_has_a_second_holder_on_one_server() {
    check(Topology::Single, false, 6);
}

#[test]
fn by_default_no_lock_has_a_second_holder_on_sentinel() {
    check(Topology::Sentinel, false, 4);
}

#[test]
fn by_default_no_lock_has_a_second_holder_on_a_cluster() {
    check(Topology::Cluster, false, 2);
}

#[test]
fn under_strict_no_lock_has_a_second_holder_on_one_server() {
    check(Topology::Single, true, 4);
}

#[test]
fn under_strict_no_lock_has_a_second_holder_on_sentinel() {
    check(Topology::Sentinel, true, 2);
}

#[test]
fn under_strict_no_lock_has_a_second_holder_on_a_cluster() {
    check(Topology::Cluster, true, 1);
}

#[test]
#[ignore = "prints the trace of the seed in LOCKGATE_SEED; LOCKGATE_STRICT=1 turns that setting on"]
fn replay() {
    let seed = env_number("LOCKGATE_SEED").expect("LOCKGATE_SEED names a seed");
    let topology = Topology::ALL.into_iter().rfind(|topology| topology.first_seed() <= seed).expect("one begins at 0");
    let is_strict = env_number("LOCKGATE_STRICT") == Some(1);
    eprintln!("{:?}", with_world(seed, true, |world| run(world, topology, is_strict)));
}
