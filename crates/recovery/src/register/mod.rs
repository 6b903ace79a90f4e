//! The I/O of [the register](crate::logic::register). A `registrar` for each master keeps this node in that master's register, and `copies`
//! sends the peers the leases that are too long for a guard.

mod copies;
pub(super) mod gate;
mod liveness_socket;
mod registrar;
pub(super) mod registrars;
mod witnesses;

use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{PermitSource, SlotSet, Unprotected};
use lockgate_node::peers::{RPC_TIMEOUT, WantsResponse, query};
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::lock_masters::KeyRange;
use lockgate_upstream::router::Router;

use crate::context::RecoveryContext;
use crate::logic::Roster;
use crate::logic::register::{CompletedRecovery, Departure, GrantorNode};
use crate::messages::ANSWER_TIMEOUT;
use crate::restorer::RecoveryTotals;
use liveness_socket::LivenessSocket;

pub use copies::copy_long_leases;
pub use registrar::keep_registered;

/// How long a node that stops waits for its entries to be written.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The slots of a master, as guards count them.
fn slots_of(keys: &KeyRange) -> SlotSet {
    if keys.first_slot().is_some() { keys.slots() } else { SlotSet::from_iter([0]) }
}

/// A slot of the master, as guards count them, in which its register is.
fn register_slot(keys: &KeyRange) -> u16 {
    keys.steady_slot().map_or(0, Slot::number)
}

impl RecoveryContext {
    /// Stops acknowledging `LOCK.*` leases in the recovered `slots` (all of `keys` if `None`) until it is known whether they need a guard.
    pub(super) fn report_recovery(
        &self,
        (keys, epoch): (&KeyRange, &Epoch),
        (slots, started_at): (Option<SlotSet>, MonotonicTime),
        roster: &Roster,
        totals: RecoveryTotals,
    ) {
        let Some(gate) = self.grant_gate.as_deref() else { return };
        let lacks_memory = self.leases.usage().unprotected[Unprotected::Memory] > 0;
        let excluded = roster.excluded_slots();
        let opens_moved_slots = slots.iter().flat_map(SlotSet::iter).any(|slot| !excluded.contains(slot));
        let recovery = CompletedRecovery {
            epoch: epoch.identity.epoch_name.clone(),
            started_at,
            is_for_moved_slots: slots.is_some(),
            opens_moved_slots,
            is_late: roster.round_state().is_late,
            slots: slots.unwrap_or_else(|| slots_of(keys)),
            present_nodes: roster.members().map(str::to_owned).collect(),
            silent_nodes: roster.silent_nodes().map(str::to_owned).collect(),
            has_lost_leases: totals.has_lost_hold || lacks_memory,
            has_yielded_leases: totals.has_yielded_lease,
        };
        gate.update(|state| state.on_recovery(recovery, self));
        gate.update_requests.send_replace(());
    }

    /// Makes this node's bound cover the leases that it has taken over, so that their former node need not be missed any more. Returns
    /// whether the other nodes have seen that.
    pub(super) async fn answer_for_inherited_leases(&self, router: &Router) -> bool {
        let leases = &self.leases;
        let Some(gate) = &self.grant_gate else { return true };
        let longest = leases.ledgers().iter().map(|ledger| ledger.lock().longest_leases_ms(leases.now()));
        let longest = longest.fold([0; 2], |all, one| [all[0].max(one[0]), all[1].max(one[1])]);
        let is_covered = |lease_ms: &u64| {
            let masters = router.lock_masters().into_iter().filter(|master| master.links.is_available());
            *lease_ms == 0 || gate.request_permit_in(masters.map(|master| register_slot(&master.keys)), *lease_ms)
        };
        let covered = async {
            while longest.iter().filter(|lease_ms| !is_covered(lease_ms)).count() > 0 {
                gate.update_requests.send_replace(());
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(2 * ANSWER_TIMEOUT, covered).await.is_ok()
    }

    /// `LOCK.ENDGUARD`. Returns whether there was a guard, when the masters and the other nodes have learned of its end.
    pub async fn end_guards(&self) -> bool {
        let Some(gate) = self.grant_gate.as_deref() else { return false };
        let had_guard = gate.update(|state| state.end_guards()) > 0;
        let ended_at = gate.now();
        gate.update_requests.send_replace(());
        let written = async {
            while self.registrars.state.lock().readings.values().any(|(read_at, _)| *read_at <= ended_at) {
                tokio::time::sleep(POLL_INTERVAL).await;
                gate.update_requests.send_replace(());
            }
        };
        let _ = tokio::time::timeout(DEPARTURE_TIMEOUT, written).await;
        self.node.rpc.query_all(query::ReadRegisters { wants_response: WantsResponse(true), slot: None }).await;
        had_guard
    }

    /// Tells the masters and the other nodes how far this node's stop has come, so that a later failover does not miss it.
    pub(super) async fn report_departure(&self, router: &Router, departure: Departure) {
        let Some(gate) = self.grant_gate.as_deref() else { return };
        self.registrars.state.lock().departure = Some(departure);
        gate.update_requests.send_replace(());
        let is_written = || {
            let readings = &self.registrars.state.lock().readings;
            // A master without a reading has no entry of this node.
            let reading_of = |address: String| readings.get(&address).map_or(Some(departure), |(_, written)| *written);
            let mut masters = router.lock_masters().into_iter().filter(|master| master.links.is_available());
            masters.all(|master| reading_of(master.links.endpoint().address.to_string()) == Some(departure))
        };
        let written = async {
            while !is_written() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(DEPARTURE_TIMEOUT, written).await;
        let (peers, _) = self.peers.node.rpc.split_by_reachability(&[]);
        if departure == Departure::Left && !peers.is_empty() {
            let request = query::ReadRegisters { wants_response: WantsResponse(true), slot: None };
            self.peers.node.rpc.query_nodes(RPC_TIMEOUT, peers, request).await;
        }
    }
}

impl GrantorNode for RecoveryContext {
    fn now(&self) -> MonotonicTime {
        self.leases.now()
    }

    fn lease_max_ms(&self) -> u64 {
        self.node.settings.longest_lease_ms()
    }

    fn has_leases(&self) -> bool {
        self.longest_lease_left_ms() > 0
            || self.grant_gate.as_ref().is_some_and(|gate| gate.has_unrecorded_lease())
            || self.leases.usage().unprotected[Unprotected::Memory] > 0
    }

    fn is_peer(&self, node: &str) -> bool {
        self.peers.last_heard(node).is_some()
    }

    fn has_channels(&self) -> bool {
        !self.node.store.capabilities().lacks(Capability::PubSub)
    }

    fn longest_lease_left_ms(&self) -> u64 {
        self.leases.lease_totals().until.micros_since(self.now()).div_ceil(1000)
    }

    fn host(&self) -> &str {
        if self.registrars.liveness_socket.is_some() { &self.node.settings.host_name } else { "" }
    }

    fn has_ended(&self, node: &str, host: &str) -> bool {
        self.node.membership.roster().is_gone(node, u64::MAX, self.node.clock.now())
            || (!host.is_empty() && host == self.host() && !LivenessSocket::is_bound(node))
    }

    fn has_taken_over(&self, node: &str) -> bool {
        self.has_successor(node)
    }

    fn departure(&self) -> Option<Departure> {
        self.registrars.state.lock().departure
    }
}
