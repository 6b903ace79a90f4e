//! Runs a monitor for each master, and leaves the epochs of servers that are no longer masters.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_config::url::Address;
use lockgate_store::RegistryControl;
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_upstream::epoch::{EpochGate, SlotTable};
use lockgate_upstream::router::Router;
use tokio::task::{AbortHandle, JoinSet};

use crate::cold_start::check_first_masters;
use crate::context::RecoveryContext;
use crate::lookup::DRAIN_TIME;
use crate::master_monitor::MasterMonitor;

/// Another worker may know of a new master before this one does, so an epoch at an unknown address is kept this long.
const UNKNOWN_MASTER_TIMEOUT: Duration = Duration::from_secs(1);
const MASTER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Resolves when this node has been asked for its first lock, and never if `failover.reclaim` is off.
pub async fn wait_until_in_use(leases: &RegistryControl) -> &Arc<EpochGate> {
    let Some(gate) = leases.gate() else { return std::future::pending().await };
    let mut requests = gate.watch_requests();
    while !gate.is_active() {
        requests.changed().await;
    }
    gate
}

/// Opens the epochs of all masters and the slots that have moved, until dropped.
pub async fn follow_masters(recovery: &Arc<RecoveryContext>, router: &Rc<Router>) {
    // In strict mode a node registers before its first lock call: a guard begins only at the first contact with a master, and a node that
    // starts needs an answer from idle nodes too.
    if recovery.node.settings.is_strict() {
        recovery.leases.gate().inspect(|gate| gate.request_opening());
    }
    tokio::join!(check_first_masters(recovery, router), run_monitors(recovery, router));
}

async fn run_monitors(recovery: &Arc<RecoveryContext>, router: &Rc<Router>) {
    let gate = wait_until_in_use(&recovery.leases).await;
    recovery.peers.announce_leases().await;
    let mut requests = gate.watch_requests();
    let mut tasks = JoinSet::new();
    let mut monitors: HashMap<Address, AbortHandle> = HashMap::new();
    let mut knows_first_masters = false;
    loop {
        let masters = router.lock_masters();
        let addresses: Vec<Address> = masters.iter().map(|master| master.links.endpoint().address.clone()).collect();
        for (address, monitor) in monitors.extract_if(|address, _| !addresses.contains(address)) {
            monitor.abort();
            recovery.epoch_history.lock().mark_master_replaced();
            recovery.state.set_refusal(address.to_string(), None);
        }
        while tasks.try_join_next().is_some() {}
        // While the Sentinels name no master, the old one may yet stay.
        if !addresses.is_empty() && leave_former_masters(recovery, gate, router, &addresses).await {
            continue;
        }
        for address in addresses {
            monitors.entry(address.clone()).or_insert_with(|| {
                let recovery = recovery.clone();
                let router = router.clone();
                let gate = gate.clone();
                let follow = async move || {
                    MasterMonitor::new(&recovery, &router, &gate, &address, knows_first_masters).run().await
                };
                tasks.spawn_local(restart_on_panic("recovery", follow))
            });
        }
        knows_first_masters |= masters.first().is_some_and(|master| master.keys.is_from_complete_map());
        tokio::select! {
            biased;
            () = router.masters_changed() => {}
            () = requests.changed() => {}
            () = tokio::time::sleep(MASTER_POLL_INTERVAL) => {}
        }
    }
}

/// Returns whether it has waited, in which case the masters may have changed again.
async fn leave_former_masters(
    recovery: &RecoveryContext,
    gate: &EpochGate,
    router: &Router,
    masters: &[Address],
) -> bool {
    let others = gate.epochs().into_iter().filter(|epoch| !masters.contains(&epoch.address));
    let (former, unknown): (Vec<_>, Vec<_>) = others.partition(|epoch| epoch.is_recovered());
    for epoch in unknown {
        router.master().report_possible_failover();
        if epoch.seen_at.elapsed() >= UNKNOWN_MASTER_TIMEOUT {
            gate.leave(&epoch);
        }
    }
    // A master that has given away its last slot has admitted calls that still wait for that slot's round.
    let is_resharding = |table: &SlotTable| table.has_closed() && !table.may_have_lost_keys();
    if former.is_empty() || router.cluster_state().is_some_and(|cluster| cluster.slots.read(is_resharding)) {
        return false;
    }
    former.iter().for_each(|epoch| gate.drain(epoch));
    tokio::time::sleep(DRAIN_TIME).await;
    for epoch in &former {
        recovery.epoch_history.lock().remember_trusted_fence(epoch.min_trusted_fence());
        gate.leave(epoch);
    }
    true
}
