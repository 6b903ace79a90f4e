//! Runs in which clients take exclusive, shared and counted holds on the same locks, under the faults of the other runs. The checks use
//! only what the clients are told, and the holds that the upstream has.

mod client;
mod deadlocks;
mod history;
mod liveness;
mod safety;
mod upstream;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinHandle;

use self::history::{Check, History};
use super::plan::PRIVATE_PREFIX;
use super::{
    ASYNC_SEED_OFFSET, CHECK_INTERVAL, CLEANUP_TIME, FIRST_FAILOVER_SEED, FIRST_OPERATIONS_SEED, World, faults,
    with_world,
};
use crate::check_counts::CheckCounts;
use crate::env::env_number;
use crate::process::seeds::{are_default_runs, run_count, run_each, seed_range};

/// The `LIMIT` of every counted request.
const LIMIT: u64 = 3;
const KEY_COUNT: usize = 2;
/// How much longer than planned the clients act, so that the checks that faults excuse apply again.
const EXTRA_TIME_MS: u64 = 4000;
/// The number of runs of each kind, unless `LOCKGATE_RUNS` is set.
const DEFAULT_RUN_COUNT: u64 = 15;

/// The share of its occasions on which each check must be enforced after a fault.
const MIN_ENFORCED_PERCENT: [(Check, u64); 7] = [
    (Check::Capacity, 80),
    (Check::FenceGrows, 80),
    (Check::LeaseSurvives, 80),
    (Check::GrantOrder, 10),
    (Check::RoomIsUsed, 10),
    (Check::DeadlockIsReal, 10),
    (Check::NoOrphan, 10),
];

fn key_name(key: usize) -> String {
    format!("{PRIVATE_PREFIX}{key}")
}

async fn run(world: Rc<World>) -> CheckCounts<Check> {
    let mut rng = fastrand::Rng::with_seed(world.seed ^ 0x30de);
    world.start_first_nodes(&mut rng);
    let history = Rc::new(RefCell::new(History::new(world.clone())));
    let mut tasks: Vec<_> = (0..world.plan.client_count + 2)
        .map(|id| world.tasks.spawn_local(client::run(world.clone(), history.clone(), id, rng.u64(..))))
        .collect();
    tasks.push(world.tasks.spawn_local(faults::inject_faults(world.clone(), rng.u64(..))));
    let end_us = world.net.unix_us() + (world.plan.duration_ms + EXTRA_TIME_MS) * 1000;
    while !tasks.iter().all(JoinHandle::is_finished) {
        world.is_finished.set(world.net.unix_us() >= end_us);
        world.advance(CHECK_INTERVAL).await;
        history.borrow_mut().check_liveness();
    }
    for task in tasks {
        if let Err(error) = task.await {
            std::panic::resume_unwind(error.into_panic());
        }
    }
    world.assert_no_leftovers(CLEANUP_TIME + Duration::from_secs(1)).await;
    history.borrow_mut().check_order();
    std::mem::take(&mut history.borrow_mut().counts)
}

/// Runs seeds of the kind that begins at `kind`, by default fewer than usual by `divisor`. Returns how often each check was enforced.
fn run_seeds(kind: u64, divisor: u64) -> CheckCounts<Check> {
    let seeds = seed_range(kind, run_count(DEFAULT_RUN_COUNT.div_ceil(divisor)));
    let counts = run_each(seeds, "modes::replay", |seed| with_world(seed, false, run), CheckCounts::merge);
    println!("{counts}");
    counts
}

#[test]
#[ignore = "prints the trace of the seed in LOCKGATE_SEED"]
fn replay() {
    let seed = env_number("LOCKGATE_SEED").expect("LOCKGATE_SEED names a seed");
    eprintln!("{}", with_world(seed, true, run));
}

#[test]
fn invariants_hold_in_all_modes() {
    let counts = run_seeds(0, 1);
    for (check, percent) in MIN_ENFORCED_PERCENT.into_iter().filter(|_| are_default_runs()) {
        counts.assert_enforced_after_faults(check, percent);
    }
}

#[test]
fn invariants_hold_in_all_modes_with_failovers() {
    let counts = run_seeds(FIRST_FAILOVER_SEED, 1);
    if are_default_runs() {
        counts.assert_enforced_after_faults(Check::Capacity, 70);
        counts.assert_enforced_after_faults(Check::LeaseSurvives, 97);
    }
}

#[test]
fn invariants_hold_in_all_modes_with_operations() {
    let counts = run_seeds(FIRST_OPERATIONS_SEED, 1);
    if are_default_runs() {
        counts.assert_enforced_after_faults(Check::Capacity, 70);
        counts.assert_enforced_after_faults(Check::LeaseSurvives, 97);
    }
}

#[test]
fn invariants_hold_in_all_modes_with_async_calls() {
    let counts = run_seeds(ASYNC_SEED_OFFSET, 2);
    if are_default_runs() {
        counts.assert_enforced_after_faults(Check::TtlIsLeft, 40);
        counts.assert_enforced_after_faults(Check::NoOrphan, 10);
    }
    run_seeds(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET, 6);
    run_seeds(FIRST_OPERATIONS_SEED + ASYNC_SEED_OFFSET, 6);
}
