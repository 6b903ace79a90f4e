//! Replaces or flushes the master, while nodes are cut off, paused, stopped or started.

use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use lockgate_recovery::Roster;

use super::checker::Checker;
use super::faults::{ms, pause_node, stall_node, start_replacement, stop_node};
use super::node::Process;
use super::plan::PRIVATE_PREFIX;
use super::{ROSTER_KEY, World};
use crate::redis::data::StoredValue;
use crate::redis::server::{Server, Snapshot, Succession};

/// How long a fault waits for the step of a recovery at which it is to occur.
const RECOVERY_STEP_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long before the master is replaced a node's fault may begin.
const LEAD_MS: u64 = 200;

/// A way in which the master is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replacement {
    /// The master crashes, and a replica is promoted.
    Crash,
    /// A replica is promoted while the master keeps serving the nodes that have not moved yet.
    Switchover,
    /// The master is promoted again, with the data of a server that replaced it for a moment.
    Failback,
    Restart,
    RestartFromOlderData,
    RestartEmpty,
}

impl Replacement {
    fn random(rng: &mut Rng, recovers: bool) -> Self {
        match rng.u8(..12) {
            // Without recovery, both masters would grant, and a lock would have no single history.
            0..3 if recovers => Replacement::Switchover,
            0..6 => Replacement::Crash,
            6 => Replacement::Failback,
            7 => Replacement::Restart,
            8 | 9 => Replacement::RestartFromOlderData,
            _ => Replacement::RestartEmpty,
        }
    }

    fn succession(self) -> Succession {
        match self {
            Replacement::Crash | Replacement::Switchover => Succession::Promotion,
            Replacement::Failback => Succession::Failback,
            _ => Succession::Restart,
        }
    }

    /// The age of the new master's data, without the lead.
    fn random_lag_ms(self, rng: &mut Rng) -> u64 {
        match self {
            Replacement::Crash | Replacement::Switchover | Replacement::Failback => rng.u64(..1000),
            Replacement::RestartFromOlderData => rng.u64(..5000),
            Replacement::Restart | Replacement::RestartEmpty => 0,
        }
    }
}

pub async fn inject_data_loss(world: &Rc<World>, rng: &mut Rng) {
    world.bug_triggers.borrow_mut().has_lost_data = true;
    if rng.u8(..8) == 0 {
        return flush(world);
    }
    let replacement = Replacement::random(rng, world.plan.recovers);
    let stale = snapshot(world);
    ms(replacement.random_lag_ms(rng)).await;
    let is_disturbed = rng.bool();
    let node_faults: Vec<_> = (0..world.plan.node_count)
        .filter_map(|node_index| {
            let seed = rng.u64(..);
            (is_disturbed && rng.bool()).then(|| world.tasks.spawn_local(disturb_node(world.clone(), node_index, seed)))
        })
        .collect();
    // Often while the reply to a lock command is on its way.
    ms(LEAD_MS / 2).await;
    let _ = tokio::time::timeout(Duration::from_millis(LEAD_MS / 2), world.lock_changed.notified()).await;
    let last = replace_master(world, replacement, stale.clone(), rng).await;
    match rng.u8(..8) {
        0 | 1 => {
            let promoted = snapshot(world);
            await_recovery_step(world, rng).await;
            // The third master may also be the first one, or one of its replicas.
            let data = [promoted, stale, last].into_iter().nth(rng.usize(..3)).unwrap_or_default();
            replace_master(world, Replacement::random(rng, world.plan.recovers), data, rng).await;
        }
        2 => {
            // The fence counter is lost twice in a row.
            ms(rng.u64(..1500)).await;
            flush(world);
        }
        _ => {}
    }
    for task in node_faults {
        task.await.expect("a fault does not panic");
    }
}

fn snapshot(world: &World) -> Snapshot {
    world.net.with_server(|server| server.snapshot())
}

fn have_nodes_met(world: &World) -> bool {
    let workers: Vec<_> = world.processes.borrow().iter().flatten().filter_map(Process::worker).collect();
    let nodes = || workers.iter().map(|worker| worker.lock_service());
    nodes().all(|node| {
        nodes().all(|other| other.node_id() == node.node_id() || node.membership().is_live_peer(other.node_id()))
    })
}

fn flush(world: &World) {
    world.checker(|checker| checker.set_fault_active(true, "FLUSHALL"));
    world.checker(|checker| checker.on_flush(have_nodes_met(world)));
    let loss = world.net.with_server(|server| server.lose_data(Server::flush));
    world.data_losses.borrow_mut().push(loss);
}

/// Waits until a node has written to the roster or the notes a few times.
pub async fn await_recovery_step(world: &World, rng: &mut Rng) {
    let steps = async {
        for _ in 0..rng.usize(1..=4 * world.plan.node_count) {
            world.recovery_step.notified().await;
        }
    };
    let _ = tokio::time::timeout(RECOVERY_STEP_TIMEOUT, steps).await;
}

/// Replaces the master by one with the data `stale`, unless the replacement implies other data. Returns the old master's last data.
async fn replace_master(world: &World, replacement: Replacement, stale: Snapshot, rng: &mut Rng) -> Snapshot {
    let last = snapshot(world);
    let data = match replacement {
        Replacement::Restart => last.clone(),
        Replacement::RestartEmpty => Snapshot::default(),
        _ => stale,
    };
    world.checker(|checker| checker.set_fault_active(true, &format!("the master is replaced: {replacement:?}")));
    let [listed, kept] = [&last, &data].map(|snapshot| snapshot.field_names(ROSTER_KEY));
    let has_new_node = world.checker(|checker| checker.availability.has_new_node());
    // In a switchover, a node can still join the old master.
    let lists_all_nodes = listed.is_subset(&kept) && !(has_new_node && replacement == Replacement::Switchover);
    // After a failback, the wait of a node that has reached this server before may be over.
    let waits_for_grace = !(has_new_node && matches!(replacement, Replacement::Switchover | Replacement::Failback));
    let awaits_earlier_nodes = if kept.is_empty() { waits_for_grace } else { lists_all_nodes };
    world.checker(|checker| checker.on_failover_begun(awaits_earlier_nodes));
    if kept.difference(&listed).any(|field| field.starts_with(b"node:")) {
        world.checker(|checker| checker.availability.on_departed_node_listed());
    }
    if kept.is_empty() {
        world.checker(Checker::on_master_without_roster);
    }
    let is_recovering = world.net.with_server(|server| is_awaiting_recovery(server));
    let successor = world.net.with_server(|server| server.successor(data, replacement.succession()));
    let keys = world.plan.keys.iter().map(|key| [b"\n", &key[..], b"\r"].concat());
    world.net.begin_failover(successor, keys.chain([PRIVATE_PREFIX.into()]).collect());
    if replacement == Replacement::Switchover {
        move_nodes(world, is_recovering, rng).await;
        world.net.complete_failover();
        return last;
    }
    world.net.set_refusing(true);
    // Otherwise the replies that the master has sent still arrive.
    if rng.bool() {
        world.net.cut_connections(None, 100);
    }
    world.net.complete_failover();
    if rng.u8(..3) > 0 {
        ms(rng.u64(..1500)).await;
    }
    world.net.set_refusing(false);
    last
}

/// Whether the nodes have yet to complete a round on this master.
pub fn is_awaiting_recovery(server: &Server) -> bool {
    let Some(StoredValue::Hash(fields)) = server.value(ROSTER_KEY) else { return true };
    let roster: Roster = fields.iter().cloned().collect();
    !roster.is_complete() || roster.round().is_none_or(|round| round.epoch != server.epoch_name())
}

/// Moves the nodes to the new master one by one. A node may keep some connections to the old one until all have moved. If that
/// `is_recovering`, it misses the nodes that have left it.
async fn move_nodes(world: &World, is_recovering: bool, rng: &mut Rng) {
    if is_recovering {
        world.checker(|checker| checker.availability.on_concurrent_rounds());
    }
    let mut nodes: Vec<usize> = (0..world.plan.node_count).collect();
    rng.shuffle(&mut nodes);
    let max_gap_ms = if rng.u8(..6) == 0 { 4000 } else { 400 };
    let gaps_ms: Vec<u64> = nodes.iter().map(|_| rng.u64(..max_gap_ms)).collect();
    let total_ms = gaps_ms.iter().sum();
    let mut moves = Vec::new();
    let mut moved_ms = 0;
    for (node_index, gap_ms) in nodes.into_iter().zip(gaps_ms) {
        let percent = if rng.u8(..3) == 0 { 50 } else { 100 };
        let away_ms = if percent == 100 && !is_recovering { moved_ms } else { total_ms };
        world.checker(|checker| checker.on_outage(Some(node_index), away_ms));
        moves.push((node_index, percent, gap_ms));
        moved_ms += gap_ms;
    }
    for (node_index, percent, gap_ms) in moves {
        world.checker(|checker| checker.trace(|| format!("---- node {node_index} moves {percent} % of its links")));
        world.net.move_to_successor(node_index, percent);
        ms(gap_ms).await;
    }
}

/// Injects one fault into a node, shortly before the master is replaced or during the recovery.
async fn disturb_node(world: Rc<World>, node_index: usize, seed: u64) {
    let world = &*world;
    let rng = &mut Rng::with_seed(seed);
    let is_early = rng.bool();
    match is_early {
        true => ms(rng.u64(..=LEAD_MS)).await,
        false => await_recovery_step(world, rng).await,
    }
    // A short outage ends within `grace`.
    let duration_ms = if rng.bool() { rng.u64(10..1000) } else { rng.u64(1000..6000) };
    match rng.u8(..3) {
        0 => stall_node(world, node_index, duration_ms, rng.bool()).await,
        1 => pause_node(world, node_index, duration_ms).await,
        _ => {
            stop_node(world, node_index, rng.u8(..3) == 0).await;
            match is_early && rng.bool() {
                true => await_recovery_step(world, rng).await,
                false => ms(duration_ms / 2).await,
            }
            start_replacement(world, node_index, rng);
        }
    }
}
