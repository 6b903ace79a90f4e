//! The handles that all tasks of recovery share, and what those tasks ask about peers and fences.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::Unprotected;
use lockgate_locks::holds::KeepaliveRegistry;
use lockgate_node::Node;
use lockgate_node::peers::RPC_TIMEOUT;
use lockgate_store::RegistryControl;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::confirmation::MasterConfirmation;
use lockgate_upstream::epoch::EpochGate;
use lockgate_upstream::router::Router;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::checks::CheckRequests;
use crate::former_homes::FormerHomes;
use crate::index_requests::IndexRequests;
use crate::logic::{EpochHistory, ListedNodes, Roster, TakenOverNodes};
use crate::messages::RecoveryPeers;
use crate::register::gate::RegisterGate;
use crate::register::registrars::Registrars;
use crate::status::RecoveryState;

/// A dead peer that stays silent for this long, and for `failover.grace`, is taken to have ended.
const GONE_AFTER_MS: u64 = 30_000;
const DISCOVERY_POLL_INTERVAL: Duration = Duration::from_millis(1);

pub struct RecoveryContext {
    pub node: Arc<Node>,
    pub peers: Arc<RecoveryPeers>,
    pub state: Arc<RecoveryState>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub master_confirmation: Arc<MasterConfirmation>,
    pub registrars: Registrars,
    pub lease_index: IndexRequests,
    pub(super) leases: RegistryControl,
    /// `None` if this node keeps no register.
    pub(super) grant_gate: Option<Arc<RegisterGate>>,
    pub(super) checks: Arc<CheckRequests>,
    pub(super) epoch_history: Mutex<EpochHistory>,
    /// Kept up to date only while this node cannot use the channels.
    pub(super) listed_nodes: Mutex<ListedNodes>,
    pub(super) taken_over_nodes: Mutex<TakenOverNodes>,
    pub(super) former_homes: Mutex<FormerHomes>,
}

impl RecoveryContext {
    /// The gate that this node's links must pass before they send lock scripts; `None` without recovery.
    pub fn epoch_gate(&self) -> Option<&Arc<EpochGate>> {
        self.leases.gate()
    }

    /// Notified when [`LeaseChecks`](crate::LeaseChecks) may have keys to read.
    pub fn check_requested(&self) -> &Notify {
        self.leases.check_requested()
    }

    /// Lockgate's own caller in the database of the rosters.
    pub(super) fn roster_caller(&self, router: &Rc<Router>) -> LinkCaller {
        router.service_caller(self.leases.roster_db().get())
    }

    /// Whether `node` is known to have ended, so that waiting for it is useless.
    pub fn is_node_gone(&self, node: &str) -> bool {
        let own_name = self.peers.own_name();
        let peers = self.node.membership.roster();
        if self.node.settings.is_upstream_embedded && peers.peers().is_empty() {
            return node != own_name;
        }
        peers.is_gone(node, GONE_AFTER_MS + self.node.settings.failover.grace_ms, self.node.clock.now())
    }

    /// Whether `node` has stopped in an orderly way, and this node or a peer has all its leases.
    pub(super) fn has_successor(&self, node: &str) -> bool {
        let has_taken_over = self.taken_over_nodes.lock().contains(node);
        has_taken_over || self.node.membership.roster().has_handed_over(node)
    }

    /// Whether the last round that has waited for `node` did so in vain, and that node sends no heartbeats.
    pub(super) fn is_still_silent(&self, node: &str) -> bool {
        let Node { membership, clock, .. } = &*self.node;
        let heard_until = |at: MonotonicTime| at.plus_ms(membership.local_node().heartbeat_interval_ms * 3 / 2);
        self.peers.missed_nodes.lock().silent_at(node).is_some()
            && self.peers.last_heard(node).is_none_or(|at| heard_until(at) < clock.now())
    }

    /// Whether the ledgers have dropped, for lack of memory, something that this node has acknowledged.
    pub(super) fn has_dropped_records(&self) -> bool {
        let usage = self.leases.usage();
        usage.unprotected[Unprotected::Memory] > 0 || usage.has_forgotten_ends
    }

    /// A node that has just started knows no peers yet. The upstream says how many have heard its announcement, and those answer promptly.
    pub(super) async fn wait_for_peer_discovery(&self) {
        let introduced = async {
            while !self.node.membership.roster().has_met_subscribers() {
                tokio::time::sleep(DISCOVERY_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(RPC_TIMEOUT, introduced).await;
    }

    /// Makes the next recovery wait for the members of `roster`, also for those that are no peers.
    pub(super) fn remember_members(&self, roster: &Roster) {
        let own_name = self.peers.own_name();
        for node in roster.members().filter(|node| *node != own_name && !self.is_node_gone(node)) {
            self.node.membership.roster().remember_unmet_node(node, self.node.clock.now());
        }
    }

    /// Raises this node's fences above those of all listed nodes, and of all earlier epochs, whose nodes may have left.
    pub(super) fn adopt_fences(&self, roster: &Roster) {
        let fences = self.node.store.fences();
        let first_fence = roster.round().map_or(0, |round| round.first_fence);
        fences.observe_fence(first_fence.saturating_sub(1), fences.upstream_now_us());
        for (_, record) in roster.nodes() {
            fences.adopt_peer_offset(record.fence_offset_us, fences.upstream_now_us());
            fences.observe_fence(record.fence_floor.saturating_sub(1), fences.upstream_now_us());
        }
    }
}
