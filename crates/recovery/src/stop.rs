//! Stops a node in an orderly way. It indexes all its leases and has a peer take them over, so that later recoveries do not wait for it.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::recovery::{IndexDetail, Unprotected};
use lockgate_node::Node;
use lockgate_node::peers::response::Takeover;
use lockgate_store::recovery::Access;
use lockgate_store::{StoreError, companion};
use lockgate_upstream::cluster::state::ClusterState;
use lockgate_upstream::epoch::{EpochGate, SlotTable};
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;
use tokio::time::{Instant, timeout, timeout_at};

use crate::context::RecoveryContext;
use crate::former_rosters::delete_former_rosters_now;
use crate::index_requests::{IndexStatus, IndexWriterStatus};
use crate::lease_counts::count_leases;
use crate::logic::register::Departure;
use crate::logic::{HeldLeases, IndexManifest, IndexState, LeaseCount};
use crate::records::highest_numbers;
use crate::storage::{DigestsChange, IndexStore, MasterConnection, write_lease_count};
use crate::takeover_requests::{RESPONSE_TIMEOUT, Request};

const HANDOVER_TIMEOUT: Duration = Duration::from_secs(4);
const _: () = assert!(
    HANDOVER_TIMEOUT.as_millis() > RESPONSE_TIMEOUT.as_millis(),
    "a silent peer would leave no time for the next"
);
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(500);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
const CLEAN_UP_TIMEOUT: Duration = Duration::from_millis(500);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(50);
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct OrderlyStop<'a, F> {
    pub recovery: &'a RecoveryContext,
    pub router: &'a Rc<Router>,
    /// Tells the peers that this node leaves. Its argument says whether one of them has this node's leases.
    pub announce_departure: F,
}

impl<F: AsyncFn(bool)> OrderlyStop<'_, F> {
    /// Call it when the node grants no more locks. Waits until `outage_deadline` for masters that are down or have not recovered.
    pub async fn run(self, outage_deadline: Instant) {
        let Node { settings, membership, .. } = &*self.recovery.node;
        let leases = &self.recovery.leases;
        let Some(gate) = leases.gate().filter(|gate| gate.is_active()) else {
            return (self.announce_departure)(false).await;
        };
        // The embedded server has its writes on disk, and stops with this process.
        let is_down =
            !settings.is_upstream_embedded && timeout_at(outage_deadline, self.wait_out_outage()).await.is_err();
        if is_down {
            tracing::warn!(
                leases = leases.usage().leases,
                "stopping while the upstream is down; locks that it loses can be granted again"
            );
        }
        membership.begin_hand_over();
        let has_leases = leases.usage().leases > 0;
        // An outage can also begin now. If an earlier one has lasted until `outage_deadline`, keys are stored only on the masters that are
        // up.
        let deadline = Instant::now() + if is_down { LEAVE_TIMEOUT } else { HANDOVER_TIMEOUT };
        let deadline = if has_leases { deadline.max(outage_deadline) } else { deadline };

        let are_all_stored = self.store_full_index(has_leases, deadline).await;
        let answer = if leases.is_empty() { Takeover::Stored } else { self.ask_peers_until(deadline).await };
        if are_all_stored {
            let departure =
                if has_leases && answer == Takeover::Refused { Departure::Stopped } else { Departure::Left };
            self.recovery.report_departure(self.router, departure).await;
        }
        self.leave(gate, answer, are_all_stored).await;
        let _ = timeout(CLEAN_UP_TIMEOUT, delete_former_rosters_now(self.recovery, self.router)).await;
    }

    fn can_reach_peers(&self) -> bool {
        let roster = self.recovery.node.membership.roster();
        roster.peers().is_empty() || roster.can_reach_peers(self.recovery.node.clock.now())
    }

    /// Resolves when the masters have this node's leases and its peers can be reached, or when there are no leases.
    async fn wait_out_outage(&self) {
        let mut has_logged = false;
        while self.recovery.leases.usage().leases > 0
            && !(self.have_masters_recovered().await && self.can_reach_peers())
        {
            if !std::mem::replace(&mut has_logged, true) {
                tracing::info!("waiting for the upstream, in order to restore this node's leases before it stops");
            }
            tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        }
    }

    /// A master that refuses its recovery for good counts as recovered, because waiting would not help.
    async fn have_masters_recovered(&self) -> bool {
        let store = self.recovery.node.store.recovery_store();
        let service = self.recovery.roster_caller(self.router);
        let has_recovered = async |master: &LockMaster| {
            let has_entries = || !highest_numbers(&self.recovery.leases, |slot| master.keys.has_slot(slot)).is_empty();
            let [roster, _] = companion::roster_keys(master.keys.first_slot());
            let recover = async || {
                // The links may not have noticed yet that their master has just died.
                MasterConnection::open(master, self.recovery.leases.clone()).await?;
                store.wait_for_recovery(&service, &roster, Access::Grant).await
            };
            !has_entries() || recover().await.err().is_none_or(|error| error.is_permanent_refusal())
        };
        let masters = self.router.lock_masters();
        !masters.is_empty() && !join_all(masters.iter().map(has_recovered)).await.contains(&false)
    }

    /// Returns whether every lease is indexed. Without leases, only a peer has a use for the ledger.
    async fn store_full_index(&self, has_leases: bool, deadline: Instant) -> bool {
        let RecoveryContext { lease_index, .. } = self.recovery;
        let Node { membership, .. } = &*self.recovery.node;
        let has_successor = membership.roster().recovery_peers().any(|(_, peer)| peer.is_compatible);
        let detail = if has_successor { IndexDetail::Handover } else { IndexDetail::AllLeases };
        let are_stored = !has_leases
            || timeout_at(deadline, lease_index.store_all(detail))
                .await
                .is_ok_and(|status| status.state() == IndexState::Complete);
        are_stored && self.recovery.leases.usage().unprotected[Unprotected::Memory] == 0
    }

    async fn ask_peers_until(&self, deadline: Instant) -> Takeover {
        let outcome = timeout_at(deadline, self.ask_peers()).await;
        let leases = self.recovery.leases.usage().leases;
        if outcome.is_err() && leases > 0 {
            tracing::warn!(leases, "no peer has taken over this node's leases; a failover can lose those locks");
        }
        outcome.unwrap_or(Takeover::Refused)
    }

    /// A peer that is silent is asked again, because it may have yet to reconnect after an outage.
    async fn ask_peers(&self) -> Takeover {
        let peers = &self.recovery.peers;
        loop {
            let mut has_silent_peer = !self.can_reach_peers();
            for peer in peers.reachable_peers() {
                match self.ask_peer(&peer).await {
                    Some(Takeover::Refused) => {}
                    Some(answer) => {
                        tracing::info!(node = %peer, "passed this node's leases on");
                        return answer;
                    }
                    None => has_silent_peer = true,
                }
            }
            if !has_silent_peer {
                return Takeover::Refused;
            }
            tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        }
    }

    /// Returns the peer's last answer, or `None` if it is silent. After a failover this node writes its indexes again, and asks the peer to
    /// read the new versions.
    async fn ask_peer(&self, peer: &Arc<str>) -> Option<Takeover> {
        let mut answered = None;
        loop {
            let status = self.recovery.lease_index.store_all(IndexDetail::Handover).await;
            let request = Request {
                is_complete: self.is_complete(&status),
                versions: status.written_indexes().map(|index| (index.roster_slot, index.manifest.version)).collect(),
            };
            match answered {
                Some((_, Takeover::Working)) => tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await,
                Some((asked, answer)) if asked == request => return Some(answer),
                _ if request.versions.is_empty() && !request.is_complete => return Some(Takeover::Refused),
                _ => {}
            }
            let answer = request.send(&self.recovery.peers.node.rpc, peer).await?;
            answered = Some((request, answer));
        }
    }

    fn is_complete(&self, status: &IndexWriterStatus) -> bool {
        status.state() == IndexState::Complete && self.recovery.leases.usage().unprotected[Unprotected::Memory] == 0
    }

    /// Deletes the indexes if a peer has stored their keys, and otherwise leaves them to the next node.
    async fn leave(&self, gate: &EpochGate, answer: Takeover, are_all_stored: bool) {
        let RecoveryContext { lease_index, .. } = self.recovery;
        let Node { membership, clock, .. } = &*self.recovery.node;
        let status = lease_index.finish();
        let count = count_leases(self.recovery);
        let is_handed_over = answer != Takeover::Refused && status.unstored_count == 0;
        (self.announce_departure)(is_handed_over).await;
        let remaining = if answer == Takeover::Refused { count.leases } else { count.unindexed };
        membership.set_remaining_leases(if is_handed_over { 0 } else { remaining.count });
        let is_needed =
            count.leases.is_held_at(clock.now_unix_ms()) || self.recovery.leases.lease_totals().has_unlimited;
        let keeps_indexes = is_needed && !(is_handed_over && answer == Takeover::Stored);
        let is_complete = are_all_stored && self.is_complete(&status);
        let final_leases = is_complete.then_some(HeldLeases { count: status.key_count(), ..count.leases });
        let mut masters = self.router.lock_masters();
        masters.retain(|master| master.links.is_available() && gate.is_open_at(&master.links.endpoint().address));
        gate.stop();
        let leave_master = async |master: &LockMaster| {
            let index = status.indexes.iter().find(|index| index.roster_slot == master.keys.steady_slot());
            let has_all = index.is_some_and(|index| index.state == IndexState::Complete);
            let was_left = self.keep_or_delete_index(index, keeps_indexes, final_leases).await;
            if is_handed_over || !is_needed || (has_all && was_left.is_ok()) {
                return self.leave_roster(master).await;
            }
            // A node that stays in a roster counts as crashed, so health shows the leases that could not be stored.
            let master_address = &master.links.endpoint().address;
            let reason = was_left.err().map(|error| error.to_string());
            let reason = reason.as_deref().unwrap_or("the master refuses their names, or has too little memory left");
            tracing::warn!(master = %master_address, %reason, "could not store all leases for the next node; a failover can lose those locks");
            self.write_count(master, count).await
        };
        let left = timeout(2 * LEAVE_TIMEOUT, join_all(masters.iter().map(leave_master))).await;
        for error in left.into_iter().flatten().filter_map(Result::err) {
            tracing::debug!(%error, "could not leave a master's roster; the next recovery will wait for this node once");
        }
    }

    async fn keep_or_delete_index(
        &self,
        index: Option<&IndexStatus>,
        is_kept: bool,
        final_leases: Option<HeldLeases>,
    ) -> Result<(), StoreError> {
        let Some(IndexStatus { roster_slot, manifest, .. }) = index.filter(|index| !index.manifest.chunks.is_empty())
        else {
            return Ok(());
        };
        let service = self.recovery.roster_caller(self.router);
        let node = self.recovery.peers.own_name();
        let stored = IndexStore { service, roster_slot: *roster_slot, node: &node };
        match is_kept {
            true => stored.write_final_manifest(&IndexManifest { final_leases, ..manifest.clone() }).await,
            false => stored.delete_index(manifest.chunks.clone()).await,
        }
    }

    async fn write_count(&self, master: &LockMaster, count: LeaseCount) -> Result<(), StoreError> {
        let service = self.recovery.roster_caller(self.router);
        let node = self.recovery.peers.own_name();
        let store = self.recovery.node.store.recovery_store();
        write_lease_count(&store, &service, master.keys.first_slot(), &node, count).await.map(drop)
    }

    async fn leave_roster(&self, master: &LockMaster) -> Result<(), StoreError> {
        let leases = &self.recovery.leases;
        let mut connection = MasterConnection::open(master, leases.clone()).await?;
        let (_, roster, _) = connection.update_roster(&[], DigestsChange::None).await?;
        let name = self.recovery.peers.own_name();
        let mut edits = [roster.remove_lease_counts(|node| node == name), vec![roster.remove_node(&name)]].concat();
        // The next node would restore the slots that this one has excluded, although they are open again.
        let is_open = |cluster: &ClusterState| !cluster.slots.read(SlotTable::has_closed);
        edits.extend(
            self.router.cluster_state().filter(|cluster| is_open(cluster)).map(|_| roster.remove_excluded_slots(&name)),
        );
        connection.update_roster(&edits, DigestsChange::None).await?;
        if !leases.is_empty() {
            connection.wait_for_replicas(REPLICATION_TIMEOUT).await?;
        }
        Ok(())
    }
}
