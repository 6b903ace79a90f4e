//! Has the peers read this node's entry in one register before it acknowledges a lease that they would not miss, and reads theirs.

use std::time::Duration;

use lockgate_config::url::Address;
use lockgate_core::domain::MonotonicTime;
use lockgate_node::peers::{RpcOrigin, WantsResponse, query, run_name};
use lockgate_upstream::router::Router;

use super::gate::RegisterGate;
use super::{register_slot, slots_of};
use crate::context::RecoveryContext;
use crate::logic::register::RegistrationId;
use crate::lookup::master_at;
use crate::messages::merge_suspect_slots;
use crate::roster_polls::wait_for_polls;

/// How often `failover.strict` looks whether a node that has not answered has read the entry, or has been removed.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Runs until dropped.
pub(super) async fn ask_peers_to_read(
    recovery: &RecoveryContext,
    router: &Router,
    gate: &RegisterGate,
    id: RegistrationId,
    address: &Address,
) {
    loop {
        let changed = gate.changed.notified();
        let Some((mut unseen, master)) =
            gate.read(|state| state.unseen(id, gate.now())).zip(master_at(router, address))
        else {
            changed.await;
            continue;
        };
        let request =
            query::ReadRegisters { wants_response: WantsResponse(true), slot: Some(register_slot(&master.keys)) };
        let peers = recovery.peers.live_peers();
        let unasked: Vec<_> = peers.iter().filter(|id| !unseen.asked_peers.contains(&***id)).cloned().collect();
        let responses = recovery.peers.ask_until_answered(&unasked, &request).await;
        unseen.asked_peers = peers.iter().map(|id| id.to_string()).collect();
        // A peer that has yet to complete a round which this node has completed may still begin a guard.
        let peers_suspect = merge_suspect_slots(&responses).intersection(&slots_of(&master.keys));
        if router
            .cluster_state()
            .is_some_and(|cluster| !peers_suspect.without(&cluster.slots.read(|table| table.closed_slots())).is_empty())
        {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        let readers: Vec<String> = responses.received.iter().filter_map(|(id, _)| recovery.peers.name_of(id)).collect();
        if recovery.leases.has_peers() {
            wait_for_polls(recovery).await;
        }
        if gate.update(|state| state.on_seen(id, unseen, &readers, recovery)) {
            gate.update_requests.send_replace(());
        } else {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

impl RecoveryContext {
    /// With a `slot`, the sender is about to grant, so this node takes part in recoveries from now on, although it may have no lock.
    pub fn on_register_changed(&self, wants_response: bool, slot: Option<u16>, origin: &RpcOrigin<'_>) {
        let leases = &self.leases;
        let gate = self.grant_gate.as_deref();
        let name = self.peers.name_of(origin.sender_id);
        if slot.is_some() && !self.peers.recovers_with(origin.sender_id) {
            return;
        }
        let is_witness = if slot.is_some() { !self.node.membership.is_handing_over() } else { leases.is_in_use() };
        let Some(gate) = gate.filter(|_| is_witness) else {
            if wants_response {
                origin.respond::<query::ReadRegisters>(None);
            }
            return;
        };
        if slot.is_some() {
            self.join_recoveries(origin.sender_id);
        }
        if wants_response {
            self.registrars.respond_after_read(origin, name.zip(slot), gate.now());
        }
        gate.update_requests.send_replace(());
    }

    /// Reads the registers if a peer's heartbeat has a higher bound than this node knows. The request to read them may have been lost.
    pub(super) fn follow_announced_bounds(&self, gate: &RegisterGate) {
        if self.node.membership.is_handing_over() {
            return;
        }
        let roster = self.node.membership.roster();
        let keepers = roster.recovery_peers().filter(|(_, peer)| peer.is_compatible && peer.status.keeps_leases);
        let keepers: Vec<_> =
            keepers.map(|(id, peer)| (id.clone(), peer.run_id, peer.status.bound_ms, peer.last_seen)).collect();
        drop(roster);
        let now = (self.node.clock.now(), gate.now());
        for (id, run_id, bound_ms, last_seen) in keepers {
            // A master at `maxclients` would give this node no connection when that peer next grants.
            self.join_recoveries(&id);
            let heard_at = MonotonicTime(now.1.0.saturating_sub(now.0.micros_since(last_seen)));
            if gate.update(|state| state.on_announced_bound(&run_name(&id, run_id), bound_ms, heard_at)) {
                gate.update_requests.send_replace(());
            }
        }
    }

    fn join_recoveries(&self, grantor: &str) {
        if !self.leases.is_in_use() {
            self.peers.on_lease_keeper(grantor);
            self.leases.gate().inspect(|epochs| epochs.request_opening());
        }
    }
}
