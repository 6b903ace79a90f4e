//! Injects faults into the network, the nodes, their clocks, the server and its data.

use std::rc::Rc;
use std::time::Duration;

use super::{World, failovers, operations};
use crate::redis::data::StoredValue;
use crate::redis::server::Server;
use lockgate_core::decimal::parse_decimal;

/// The kinds of fault that are enabled in a run.
#[derive(Debug, Clone, Copy)]
pub struct Faults {
    /// Connections break or stall.
    pub network: bool,
    /// Nodes are killed or stopped, then restarted.
    has_crashes: bool,
    /// Nodes and the server freeze, and clocks jump.
    pauses: bool,
    /// The upstream fails over to a stale replica, is flushed or restarts.
    pub data_loss: bool,
    /// Most faults are data losses.
    has_frequent_data_loss: bool,
}

impl Faults {
    pub fn can_interrupt_writes(&self) -> bool {
        self.network || self.has_crashes || self.pauses || self.data_loss
    }

    /// Picks the faults at random. At least a third of all runs have none.
    pub fn random(rng: &mut fastrand::Rng) -> Faults {
        let has_any = rng.u8(..3) > 0;
        let mut draw = |of: u8| has_any && rng.u8(..of) == 0;
        let network = draw(2);
        let has_crashes = draw(3);
        let pauses = draw(3);
        let data_loss = draw(4);
        Faults { network, has_crashes, pauses, data_loss, has_frequent_data_loss: false }
    }

    pub fn random_with_failovers(rng: &mut fastrand::Rng) -> Faults {
        Faults { data_loss: true, has_frequent_data_loss: true, ..Faults::random(rng) }
    }

    /// Whether clocks can jump.
    pub fn has_clock_jumps(&self) -> bool {
        self.pauses
    }

    fn has_any(&self) -> bool {
        self.network || self.has_crashes || self.pauses || self.data_loss
    }
}

/// No fault starts in this final part of a run.
const FAULT_FREE_TAIL_MS: u64 = 5000;
/// The minimum time between two data loss faults.
const DATA_LOSS_GAP_MS: u64 = 6000;

pub async fn ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Injects faults one at a time until the fault-free end of the run.
pub async fn inject_faults(world: Rc<World>, seed: u64) {
    let faults = world.plan.faults;
    let mut rng = fastrand::Rng::with_seed(seed);
    if !faults.has_any() {
        return;
    }
    let end_us = world.net.unix_us() + world.plan.duration_ms.saturating_sub(FAULT_FREE_TAIL_MS) * 1000;
    let mut last_data_loss_us = world.net.unix_us();
    loop {
        ms(rng.u64(50..2500)).await;
        let now_us = world.net.unix_us();
        if now_us >= end_us {
            return;
        }
        let node_index = rng.usize(..world.plan.node_count);
        let is_data_loss = faults.has_frequent_data_loss && rng.u8(..4) > 0;
        let may_lose_data = is_data_loss || (faults.data_loss && now_us > last_data_loss_us + DATA_LOSS_GAP_MS * 1000);
        match if is_data_loss { 9 } else { rng.u8(..10) } {
            0..2 if faults.network => {
                let target_node = rng.bool().then_some(node_index);
                world.checker(|checker| {
                    checker.set_fault_active(true, &format!("connections of {target_node:?} break"))
                });
                let percent = rng.u8(20..=100);
                cut_connections(&world, target_node, percent);
            }
            2 if faults.network => drop_replies(&world, &mut rng).await,
            3 if faults.network => stall_node(&world, node_index, rng.u64(10..6000), rng.bool()).await,
            4..6 if faults.has_crashes => {
                stop_node(&world, node_index, rng.u8(..3) == 0).await;
                ms(rng.u64(..4000)).await;
                start_replacement(&world, node_index, &mut rng);
            }
            6 if faults.pauses => pause_node(&world, node_index, rng.u64(10..5000)).await,
            7 if faults.pauses => {
                let duration_ms = rng.u64(10..2500);
                world.checker(|checker| {
                    checker.set_fault_active(true, &format!("the server is paused for {duration_ms} ms"))
                });
                world.checker(|checker| checker.on_outage(None, duration_ms));
                world.net.set_frozen(true);
                ms(duration_ms).await;
                world.net.set_frozen(false);
            }
            8 if faults.pauses => {
                let step_us = rng.i64(-5_000_000..5_000_000);
                world.checker(|checker| {
                    checker.set_fault_active(true, &format!("the clock of {node_index} steps by {step_us} µs"))
                });
                if let Some(process) = &world.processes.borrow()[node_index] {
                    process.step_clock(step_us);
                }
                world.net.with_server(|server| server.flush_scripts());
                world.checker(|checker| checker.on_clock_step(node_index, step_us));
                world.bug_triggers.borrow_mut().has_lost_scripts = true;
            }
            9 if may_lose_data => {
                if world.plan.has_operations {
                    operations::operate(&world, &mut rng).await;
                }
                failovers::inject_data_loss(&world, &mut rng).await;
                last_data_loss_us = world.net.unix_us();
            }
            _ => continue,
        }
        world.checker(|checker| checker.set_fault_active(false, "the fault ends"));
    }
}

/// Cuts all connections right after a lock changes upstream, so that the reply is lost. Targets either any change or a multi-key acquire.
async fn drop_replies(world: &Rc<World>, rng: &mut fastrand::Rng) {
    world.checker(|checker| checker.set_fault_active(true, "replies are lost on their way"));
    for _ in 0..rng.u8(1..4) {
        let change = if rng.bool() { world.multi_key_written.notified() } else { world.lock_changed.notified() };
        if tokio::time::timeout(Duration::from_millis(1500), change).await.is_ok() {
            cut_connections(world, None, 100);
        }
    }
}

fn cut_connections(world: &World, node_index: Option<usize>, percent: u8) {
    world.checker(|checker| checker.on_outage(node_index, 0));
    world.net.cut_connections(node_index, percent);
}

/// Delays all of a node's traffic. With `should_cut` it never arrives.
pub async fn stall_node(world: &World, node_index: usize, duration_ms: u64, should_cut: bool) {
    world.checker(|checker| {
        checker.set_fault_active(true, &format!("the network stalls for node {node_index} for {duration_ms} ms"));
        checker.on_outage(Some(node_index), duration_ms);
    });
    world.net.set_stalled(node_index, true);
    ms(duration_ms).await;
    if should_cut {
        world.net.cut_connections(Some(node_index), 100);
    }
    world.net.set_stalled(node_index, false);
}

pub async fn pause_node(world: &World, node_index: usize, duration_ms: u64) {
    world.checker(|checker| {
        checker.set_fault_active(true, &format!("node {node_index} is paused for {duration_ms} ms"));
        checker.on_outage(Some(node_index), duration_ms);
    });
    if let Some(process) = &world.processes.borrow()[node_index] {
        process.pause(duration_ms);
    }
    ms(duration_ms).await;
}

pub async fn stop_node(world: &World, node_index: usize, is_orderly: bool) {
    let how = if is_orderly { "leaves" } else { "is killed" };
    world.checker(|checker| checker.set_fault_active(true, &format!("node {node_index} {how}")));
    let stopped = world.processes.borrow_mut()[node_index].take();
    let Some(process) = stopped else { return };
    world.checker(|checker| checker.on_node_stopped(node_index, is_orderly));
    if is_orderly {
        let run = world.checker(|checker| checker.availability.run_of(node_index));
        process.shut_down().await;
        world.checker(|checker| checker.availability.on_stop_ended(run, world.net.unix_us()));
    }
    world.net.cut_connections(Some(node_index), 100);
    process.kill();
}

pub fn fence_counter(server: &Server) -> Option<u64> {
    match server.value(b"lockgate:fence") {
        Some(StoredValue::Text(digits)) => parse_decimal(digits),
        _ => None,
    }
}

/// Starts a node in the place of a stopped one, under the same ID or a new one.
pub fn start_replacement(world: &World, node_index: usize, rng: &mut fastrand::Rng) {
    let counter = world.net.with_server(|server| fence_counter(server));
    // Older data has lost the counter as much as an empty server.
    if counter.is_none() || world.bug_triggers.borrow().has_lost_data {
        world.checker(|checker| checker.lower_fence_floor_for_uninformed_node(counter));
    }
    let name = if rng.bool() { format!("n{node_index}") } else { format!("n{node_index}-{}", world.start_count.get()) };
    world.checker(|checker| checker.trace(|| format!("---- {name} starts as node {node_index}")));
    world.start_node(node_index, name, rng.i64(-2_000_000..2_000_000));
}
