//! Stands in for the node messages of recovery where the upstream refuses the nodes' channels. Each node then polls the rosters. That shows
//! it whom a recovery has to wait for, which rounds wait for it, and whose leases it has to take over.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_node::Node;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;

use crate::context::RecoveryContext;
use crate::logic::register::has_active_grantor;
use crate::logic::{Phase, PollThresholds, Roster};
use crate::storage::{read_roster, read_slot_roster};

const POLLS_PER_GRACE: u64 = 12;
const POLL_INTERVAL_MIN_MS: u64 = 20;
const POLL_INTERVAL_MAX_MS: u64 = 250;
/// A master that hangs does not delay the polls of the others for longer than this many intervals.
const READ_TIMEOUT_INTERVALS: u32 = 4;
/// A node that no roster has listed for this many times `failover.grace` has stopped.
const LEFT_AFTER_GRACES: u64 = 2;

fn poll_interval_ms(recovery: &RecoveryContext) -> u64 {
    (recovery.node.settings.failover.grace_ms / POLLS_PER_GRACE).clamp(POLL_INTERVAL_MIN_MS, POLL_INTERVAL_MAX_MS)
}

pub fn lacks_channels(recovery: &RecoveryContext) -> bool {
    recovery.node.store.capabilities().lacks(Capability::PubSub)
}

/// Gives the other nodes in `roster` the time to see this one there. Until then, a recovery on an empty master would not wait for it.
pub async fn wait_until_seen(recovery: &RecoveryContext, roster: &Roster) {
    let own_name = recovery.peers.own_name();
    if roster.members().any(|node| node != own_name) {
        wait_for_polls(recovery).await;
    }
}

/// Without channels, gives the other nodes the time to read what this one has just written.
pub async fn wait_for_polls(recovery: &RecoveryContext) {
    if lacks_channels(recovery) {
        tokio::time::sleep(2 * Duration::from_millis(poll_interval_ms(recovery))).await;
    }
}

/// Polls the rosters while the upstream refuses the channels, until dropped.
pub async fn poll_rosters(recovery: &RecoveryContext, router: &Rc<Router>) {
    let Node { settings, membership, .. } = &*recovery.node;
    if recovery.leases.gate().is_none() {
        return std::future::pending().await;
    }
    let interval_ms = poll_interval_ms(recovery);
    let local = membership.local_node();
    let interval = Duration::from_millis(interval_ms);
    let thresholds = PollThresholds {
        until_left: (LEFT_AFTER_GRACES * settings.failover.grace_ms / interval_ms).max(POLLS_PER_GRACE),
        until_silent: local.peer_timeout_ms.div_ceil(interval_ms).max(POLLS_PER_GRACE),
    };
    let polls_per_heartbeat = (local.heartbeat_interval_ms / interval_ms).max(1);
    for poll in 0..u64::MAX {
        tokio::time::sleep(interval).await;
        if !lacks_channels(recovery) {
            continue;
        }
        if poll.is_multiple_of(polls_per_heartbeat) && recovery.leases.usage().leases > 0 {
            recovery.leases.request_lease_count();
        }
        let masters = router.lock_masters();
        let reads = masters.iter().map(async |master| {
            tokio::time::timeout(interval * READ_TIMEOUT_INTERVALS, poll_master(recovery, router, master)).await.ok()?
        });
        let rosters: Option<Vec<Roster>> = join_all(reads).await.into_iter().collect();
        if let Some(rosters) = rosters.filter(|rosters| !rosters.is_empty()) {
            let left = recovery.listed_nodes.lock().record_poll(&rosters, thresholds);
            left.iter().for_each(|node| membership.roster().forget_lease_keeper(node));
        }
    }
}

/// Does what the messages of the nodes in the master's rosters would. Returns the roster of its epoch, unless that cannot be read.
async fn poll_master(recovery: &RecoveryContext, router: &Rc<Router>, master: &LockMaster) -> Option<Roster> {
    if !master.links.is_available() {
        return None;
    }
    let service = recovery.roster_caller(router);
    let own_name = recovery.peers.own_name();
    let is_awaited_in = |roster: &Roster| roster.phase_of(&own_name) == Some(Phase::Expected);
    let roster = read_roster(&service, master.keys.first_slot()).await.ok()?;
    recovery.remember_members(&roster);
    recovery.peers.update_peer_flags();
    if is_awaited_in(&roster) {
        recovery.peers.rounds_announced.send_replace(());
    }
    let register = match master.keys.steady_slot() {
        Some(slot) => &read_roster(&service, Some(slot)).await.ok()?,
        None => &roster,
    };
    let leases = &recovery.leases;
    if let Some((epochs, gate)) =
        leases.gate().zip(recovery.grant_gate.as_deref()).filter(|_| has_active_grantor(register))
    {
        (!epochs.is_active()).then(|| epochs.request_opening());
        gate.update_requests.send_replace(());
    }
    if let Some((cluster, slot)) = router.cluster_state().zip(master.keys.steady_slot())
        && read_slot_roster(&service, slot).await.is_ok_and(|roster| is_awaited_in(&roster))
    {
        cluster.slots.update(|table| table.record_announcement(slot.number()));
        cluster.request_refresh();
    }
    Some(roster)
}
