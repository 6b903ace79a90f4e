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
/// The number of runs of each kind, unless `LOCKGATE_DAYS` is set.
const DEFAULT_RUN_COUNT: u64 = 60;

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
#[ignore = "prints the trace of the seed in LOCKGATE_DAY"]
fn replay() {
    let seed = env_number("LOCKGATE_DAY").expect("LOCKGATE_DAY names a seed");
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

/// A failover brings back a released hold while its owner waits again.
#[test]
fn a_waiter_does_not_get_the_fence_of_a_hold_that_came_back() {
    with_world(FIRST_FAILOVER_SEED + 540_220, false, run);
}

/// All nodes stop during a switchover to older data, and a new one finds only the round in the roster.
#[test]
fn a_new_node_issues_fences_above_those_of_earlier_epochs() {
    with_world(FIRST_FAILOVER_SEED + 540_546, false, run);
}

/// A node with a waiting writer is killed and restarted within the node timeout.
#[test]
fn readers_do_not_wait_for_the_registration_of_a_restarted_node() {
    with_world(540_449, false, run);
}

/// One node gets its first lock while the two are introducing themselves, and the master fails before the next heartbeat.
#[test]
fn a_recovery_waits_for_a_node_that_began_to_keep_leases_before_it_met_its_peer() {
    with_world(FIRST_FAILOVER_SEED + 540_422, false, run);
}

/// Three owners share a lock, and the latest releases it through a node that has not granted its hold.
#[test]
fn a_shared_hold_is_restored_although_a_later_one_was_released_through_another_node() {
    with_world(FIRST_OPERATIONS_SEED + 27, false, run);
}

/// A downgrade runs on the old master and gets no reply. A reader joins it there through another node.
#[test]
fn a_downgrade_that_a_failover_interrupts_is_told_that_its_lock_is_lost() {
    with_world(FIRST_FAILOVER_SEED + 508_120_282, false, run);
}

/// Two new nodes wait for a master that has restarted empty, and then for a dead node.
#[test]
fn grants_may_wait_for_grace_twice_after_an_empty_restart() {
    with_world(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 21_000_335, false, run);
}

/// Without reclaim, the only node is stopped while the master goes back to data from before a failover.
#[test]
fn fences_may_fall_if_no_node_remembers_their_lead() {
    with_world(FIRST_FAILOVER_SEED + 21_000_186, false, run);
}

/// An `ASYNC` call is granted, its lease ends, and its client leaves without having polled.
#[test]
fn a_call_that_was_granted_unseen_is_not_overtaken() {
    with_world(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 22_000_036, false, run);
}

/// The only node restarts, and the master is flushed before that node has read the counter.
#[test]
fn a_flush_may_lose_the_lead_of_fences_if_no_node_has_granted_since_its_start() {
    with_world(FIRST_OPERATIONS_SEED + 22_000_378, false, run);
}

/// Without reclaim, a failover undoes a transfer, and the former owner's next call is refused for the hold that is back.
#[test]
fn a_hold_that_came_back_is_no_orphan_of_a_later_call() {
    with_world(FIRST_OPERATIONS_SEED + 22_000_545, false, run);
}

/// A writer's call meets a group and is sent again, and a reader arrives on another node between the two.
#[test]
fn a_call_that_is_sent_again_has_one_rank_on_all_nodes() {
    with_world(ASYNC_SEED_OFFSET + 24_000_568, false, run);
}

/// A switchover interrupts a recovery, and the old master goes on without the first node that has left it.
#[test]
fn two_masters_may_both_grant_a_lock() {
    with_world(FIRST_FAILOVER_SEED + 57_310_197, false, run);
}

/// Without reclaim, a released hold comes back. Its owner waits for a lock that others want, or asks for it in another mode.
#[test]
fn a_hold_that_came_back_may_cause_a_deadlock_or_a_conflict() {
    for seed in [81_000_422, 81_000_759, 81_001_371] {
        with_world(FIRST_OPERATIONS_SEED + seed, false, run);
    }
}

#[test]
fn without_reclaim_a_new_node_may_not_know_the_lead_of_fences() {
    with_world(FIRST_OPERATIONS_SEED + ASYNC_SEED_OFFSET + 84_000_434, false, run);
}

#[test]
fn a_recovery_waits_for_a_node_that_has_restarted_with_its_clock_set_back() {
    with_world(FIRST_OPERATIONS_SEED + ASYNC_SEED_OFFSET + 86_000_697, false, run);
}

/// The readers that the registration of a node has named leave, and a counted waiter takes a rank before theirs.
#[test]
fn a_reader_passes_no_waiter_that_has_come_after_its_node_registered() {
    with_world(ASYNC_SEED_OFFSET + 91_000_100, false, run);
}

#[test]
fn a_restored_shared_hold_does_not_join_the_counted_group_of_its_owners_earlier_hold() {
    with_world(FIRST_OPERATIONS_SEED + 95_190_794, false, run);
}

#[test]
fn a_call_that_repeats_a_grant_to_its_owners_ended_call_passes_nobody() {
    for seed in [95_080_123, 95_420_476] {
        with_world(seed, false, run);
    }
}

#[test]
fn a_grant_with_a_lower_fence_passes_no_call_that_had_ended_before() {
    with_world(FIRST_OPERATIONS_SEED + 95_110_206, false, run);
}

#[test]
fn a_lock_that_an_interrupted_downgrade_has_lost_may_be_granted_within_its_lease() {
    with_world(FIRST_OPERATIONS_SEED + ASYNC_SEED_OFFSET + 98_413_891, false, run);
}

#[test]
fn a_new_node_that_was_paused_through_a_promotion_and_a_flush_may_wait_twice_the_grace_period() {
    with_world(FIRST_OPERATIONS_SEED + ASYNC_SEED_OFFSET + 396_084_416, false, run);
}

#[test]
fn the_cycles_through_several_readers_are_broken_one_after_the_other() {
    with_world(76_092_633, false, run);
}

#[test]
fn a_flush_may_double_the_wait_of_a_recovery_that_restarts_have_drawn_out() {
    with_world(3_576_095_384, false, run);
}

/// A reader releases an `EPHEMERAL` hold and acquires again through another node. The first node sees its connection close, and dies in a recovery.
#[test]
fn undoing_a_released_shared_hold_leaves_the_next_hold_of_its_owner_protected() {
    with_world(3_058_796_394, false, run);
}

/// A release goes through a node that then misses a recovery. The hold comes back, and its owner acquires it again under the same fence.
#[test]
fn a_late_node_leaves_a_released_hold_that_its_owner_has_acquired_again() {
    with_world(3_077_953_850, false, run);
}

/// A counted hold is released through a node that then misses a recovery, and comes back beside its successor. Its owner is waiting again.
#[test]
fn a_released_hold_that_has_come_back_is_not_repeated_above_the_limit() {
    with_world(3_021_472_771, false, run);
}

/// Without reclaim, the promoted replica has a waiter's claim, but not its confirmation.
#[test]
fn a_hold_is_lost_if_a_failover_leaves_only_its_claim() {
    with_world(2_638_951_041, false, run);
}

/// The victim's node confirms the cycle three times, and each time a peer's count of locks takes longer than the RPC timeout.
#[test]
fn a_slow_count_of_locks_may_delay_the_end_of_a_deadlock() {
    with_world(655_703_232, false, run);
}
