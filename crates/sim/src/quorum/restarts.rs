//! Masters restart in turn while a lock is on a bare majority, which random faults rarely produce.

use super::*;

const LEASE_MS: u64 = 15_000;

/// Returns 1 if the lock was granted again, which it must be soon after its lease if all masters kept their data.
fn run_restarts(seed: u64) -> u64 {
    block_on_paused(async move {
        let sim = new_simulation_with(seed, Scenario { guard_ms: 7_200_000, reviews_guards: true, ..SHORT_SCENARIO });
        let node = start_node(&sim, 0);
        let link = SimulatedLink::to_quorum(&sim);
        let key = LockKey::new(0, b"job");
        spawn_guard_review(&sim, &node);
        assert!(checks::try_lock(&sim, &node).await);
        let without_lock: Vec<Snapshot> =
            sim.masters.iter().map(|master| master.server.borrow_mut().snapshot()).collect();
        let mut order: Vec<usize> = (0..sim.masters.len()).collect();
        sim.rng.borrow_mut().shuffle(&mut order);
        for index in &order[..order.len() / 2] {
            sim.masters[*index].unavailable_until.set(Instant::now() + Duration::from_millis(100));
        }
        let attempt = new_attempt(CallId(1), "ann", LEASE_MS);
        let held_until = valid_until(Instant::now(), LEASE_MS);
        let first = node.acquire(&link, &key, &attempt, &[], script_context(&sim), false).await;
        assert!(matches!(first, Ok(AcquireScriptReply::Granted(..))), "{first:?}");
        sim.rng.borrow_mut().shuffle(&mut order);
        let keeps_all_data = seed.is_multiple_of(3);
        for index in order.iter().take(usize::try_from(sim.random_range(2, 6)).expect("a small count")) {
            let max_pause_ms = if sim.random_range(0, 4) == 0 { 6000 } else { 1000 };
            tokio::time::sleep(Duration::from_millis(sim.random_range(200, max_pause_ms))).await;
            let master = &sim.masters[*index];
            let data = match sim.random_range(0, if keeps_all_data { 1 } else { 3 }) {
                0 => master.server.borrow_mut().snapshot(),
                1 => without_lock[*index].clone(),
                _ => Snapshot::default(),
            };
            master.restart_with(data, Instant::now() + Duration::from_millis(100));
            node.guard_review().on_connection_lost(*index);
        }
        let give_up_at = Instant::now().max(held_until) + Duration::from_secs(8);
        while Instant::now() < give_up_at {
            if checks::try_lock(&sim, &node).await {
                assert!(Instant::now() > held_until, "the lock has a second holder");
                return 1;
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        assert!(!keeps_all_data, "the guards outlast the lease");
        0
    })
}

#[test]
fn a_shortened_guard_outlasts_a_lock_on_a_bare_majority() {
    each_seed(24, run_restarts);
}
