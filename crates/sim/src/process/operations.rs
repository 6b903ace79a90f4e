//! What operators do before a failover: they add, restart and replace nodes, and pause the server's writes.

use fastrand::Rng;

use super::World;
use super::faults::{ms, start_replacement, stop_node};

/// Performs a few operations. The failover follows at once, or when the nodes have settled.
pub async fn operate(world: &World, rng: &mut Rng) {
    for _ in 0..rng.u8(1..3) {
        let missing = world.processes.borrow().iter().position(Option::is_none);
        let node_index = rng.usize(..world.plan.node_count);
        match (missing, rng.u8(..6)) {
            (Some(late), _) => {
                world.checker(|checker| checker.set_fault_active(true, &format!("node {late} is added")));
                start_replacement(world, late, rng);
            }
            (None, 0 | 1) => restart(world, node_index, true, rng).await,
            (None, 2) => restart(world, node_index, false, rng).await,
            (None, 3) => {
                for node_index in 0..world.plan.node_count {
                    restart(world, node_index, true, rng).await;
                    ms(rng.u64(..2500)).await;
                }
            }
            (None, _) => pause_writes(world, rng.u64(10..2500)).await,
        }
        world.checker(|checker| checker.set_fault_active(false, "the operation ends"));
        ms(if rng.bool() { rng.u64(..300) } else { rng.u64(..3000) }).await;
    }
}

async fn restart(world: &World, node_index: usize, is_orderly: bool, rng: &mut Rng) {
    stop_node(world, node_index, is_orderly).await;
    ms(rng.u64(..500)).await;
    start_replacement(world, node_index, rng);
}

async fn pause_writes(world: &World, duration_ms: u64) {
    world.checker(|checker| {
        checker.set_fault_active(true, &format!("the server pauses writes for {duration_ms} ms"));
        checker.on_outage(None, duration_ms);
    });
    world.net.set_writes_paused(true);
    ms(duration_ms).await;
    world.net.set_writes_paused(false);
}
