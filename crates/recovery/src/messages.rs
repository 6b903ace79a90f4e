//! The node messages of recovery. The nodes of a round keep in step through the roster, so a message only tells them that a round has
//! begun.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{PEER_RETENTION_MS, SlotSet};
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::peers::response::Takeover;
use lockgate_node::peers::{Query, RPC_TIMEOUT, RpcOrigin, RpcRequest, RpcResponses, StoredLists, query, run_name};
use lockgate_store::RegistryControl;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::cluster::state::ClusterState;
use lockgate_upstream::ordered_watch as watch;
use lockgate_upstream::router::Router;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::checks::CheckRequests;
use crate::logic::MissedNodes;
use crate::takeover_requests::TakeoverRequests;

/// How long a lease waits for a peer that has to know of it.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const _: () = assert!(
    2 * ANSWER_TIMEOUT.as_millis() < lockgate_store::PERMIT_TIMEOUT.as_millis(),
    "a call has to outlast a silent peer twice: for a copy, and for a rise of the bound"
);
/// A message is lost if its recipient is reconnecting, so it is sent again after these times.
const RESEND_DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];
const _: () = assert!(RESEND_DELAYS[1].as_millis() < ANSWER_TIMEOUT.as_millis());
const CHECK_ALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node's first lock waits for its watch link, which may reconnect after the other links.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's side of those messages.
pub struct RecoveryPeers {
    pub(super) node: Arc<Node>,
    leases: RegistryControl,
    checks: Arc<CheckRequests>,
    wait_queues: Arc<WaitQueues>,
    /// Changes when a peer has started a round, or a roster has lost this node.
    pub(super) rounds_announced: watch::Sender<()>,
    pub(super) missed_nodes: Mutex<MissedNodes>,
    pub(super) takeover_requests: TakeoverRequests,
}

impl RecoveryPeers {
    pub fn new(
        node: Arc<Node>,
        leases: RegistryControl,
        checks: Arc<CheckRequests>,
        wait_queues: Arc<WaitQueues>,
    ) -> Self {
        RecoveryPeers {
            node,
            leases,
            checks,
            wait_queues,
            rounds_announced: watch::Sender::default(),
            missed_nodes: Mutex::default(),
            takeover_requests: TakeoverRequests::default(),
        }
    }

    /// The name of this run of the node in rosters.
    pub fn own_name(&self) -> String {
        let me = self.node.membership.local_node();
        run_name(&me.id, me.run_id)
    }

    pub fn is_stopping(&self) -> bool {
        self.wait_queues.is_closing()
    }

    /// Those of [`Self::live_peers`] that can be asked right now.
    pub fn reachable_peers(&self) -> Vec<Arc<str>> {
        let (mut reachable, _) = self.node.rpc.split_by_reachability(&[]);
        reachable.retain(|id| self.recovers_with(id));
        reachable
    }

    /// The peers with which this node shares its rosters.
    pub fn live_peers(&self) -> Vec<Arc<str>> {
        let roster = self.node.membership.roster();
        let mut ids: Vec<_> =
            roster.recovery_peers().filter(|(_, peer)| peer.is_compatible).map(|(id, _)| id.clone()).collect();
        ids.sort();
        ids
    }

    pub fn recovers_with(&self, peer: &str) -> bool {
        self.node.membership.roster().recovery_peers().any(|(id, _)| **id == *peer)
    }

    /// The name of a live peer in rosters.
    pub fn name_of(&self, peer: &str) -> Option<String> {
        self.node.membership.roster().peers().get(peer).map(|known| run_name(peer, known.run_id))
    }

    /// Sends `request` to all peers. Resolves when those of `awaited` that are still peers have answered, or after `ANSWER_TIMEOUT`.
    pub async fn ask_until_answered<Q: Query + Clone>(
        &self,
        awaited: &[Arc<str>],
        request: &Q,
    ) -> RpcResponses<Q::Response> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let ask = async || {
            let _ = tokio::time::timeout_at(deadline, self.node.rpc.wait_until_connected()).await;
            let live: Vec<_> = awaited.iter().filter(|id| self.node.membership.is_live_peer(id)).cloned().collect();
            match live.is_empty() {
                true => RpcResponses::default(),
                false => self.node.rpc.query_by_broadcast(deadline - Instant::now(), live, request.clone()).await,
            }
        };
        let ask_after = async |delay| {
            tokio::time::sleep(delay).await;
            ask().await
        };
        if awaited.is_empty() {
            return RpcResponses::default();
        }
        tokio::select! {
            biased;
            responses = ask() => responses,
            responses = ask_after(RESEND_DELAYS[0]) => responses,
            responses = ask_after(RESEND_DELAYS[1]) => responses,
        }
    }

    /// Tells the peers to wait for this node in a recovery, even if the master loses its roster.
    pub async fn announce_leases(&self) {
        let _ = tokio::time::timeout(RECONNECT_TIMEOUT, self.node.rpc.wait_until_connected()).await;
        self.node.membership.request_heartbeat();
        let peers = self.reachable_peers();
        if !peers.is_empty() {
            self.node.rpc.query_nodes(RPC_TIMEOUT, peers, query::KeepsLeases {}).await;
        }
    }

    /// `nodes` are names in a roster.
    pub fn announce_round(&self, nodes: &[String]) {
        self.send_to(nodes, &RpcRequest::RoundStarted);
    }

    pub fn announce_slot_round(&self, nodes: &[String], roster_slot: Slot) {
        self.send_to(nodes, &RpcRequest::SlotRoundStarted { roster_slot: roster_slot.number() });
    }

    fn send_to(&self, nodes: &[String], request: &RpcRequest) {
        let (mut peers, _) = self.node.rpc.split_by_reachability(&[]);
        peers.retain(|id| nodes.iter().any(|node| id_of(node) == &**id));
        // A broadcast is one message, but makes every node look at the roster.
        match peers.len() {
            0 => {}
            1 | 2 => self.node.rpc.send(peers, request),
            _ => self.node.rpc.broadcast(request),
        }
    }

    /// When the node with this name in a roster was last heard, if it is a peer.
    pub fn last_heard(&self, node: &str) -> Option<MonotonicTime> {
        self.node.membership.roster().peer_named(node).map(|peer| peer.last_seen)
    }

    /// Has this node read its locks again. Resolves when it has, or after `CHECK_ALL_TIMEOUT`.
    pub async fn check_own_locks(&self) {
        // A node that has not used locks has none to read, and runs no task that would answer.
        if !self.leases.is_in_use() {
            return;
        }
        let (checked, own) = tokio::sync::oneshot::channel();
        self.checks.request_full_check(Box::new(move || _ = checked.send(())));
        let _ = tokio::time::timeout(CHECK_ALL_TIMEOUT, own).await;
    }

    /// Has all nodes read their locks again. Resolves when they have, so that a failover right after a flush does not undo it.
    pub async fn check_all_locks(&self) {
        let (peers, _) = self.node.rpc.split_by_reachability(&[]);
        let of_peers = async {
            if !peers.is_empty() {
                self.node.rpc.query_nodes(CHECK_ALL_TIMEOUT, peers, query::CheckAllLocks {}).await;
            }
        };
        join(self.check_own_locks(), of_peers).await;
    }

    /// Tells the lease registry whether other nodes exist, and whether any of them keeps leases.
    pub fn update_peer_flags(&self) {
        let expects_late_node = self.leases.now() < self.missed_nodes.lock().late_node_deadline;
        let roster = self.node.membership.roster();
        self.leases.set_knows_other_nodes(!roster.peers().is_empty());
        self.leases.set_has_peers(roster.has_lease_keepers() || expects_late_node);
    }

    /// Keeps the records that a peer would need, although no later round waits for the node that was silent.
    pub fn expect_late_node(&self) {
        self.missed_nodes.lock().late_node_deadline = self.leases.now().plus_ms(PEER_RETENTION_MS);
        self.update_peer_flags();
    }

    pub fn on_lease_keeper(&self, peer: &str) {
        self.node.membership.roster().mark_lease_keeper(peer);
        self.leases.set_has_peers(true);
    }

    /// Responds when this node has read its locks again.
    pub fn check_locks_for_peer(&self, origin: &RpcOrigin<'_>) {
        if self.leases.is_empty() {
            return origin.respond::<query::CheckAllLocks>(());
        }
        let rpc = self.node.rpc.clone();
        let sender = origin.sender_id.to_owned();
        let request_id = origin.request_id;
        self.checks.request_full_check(Box::new(move || rpc.respond::<query::CheckAllLocks>(&sender, request_id, &())));
    }

    pub fn on_round_started(&self, router: &Rc<Router>) {
        router.master().report_possible_failover();
        self.rounds_announced.send_replace(());
    }

    pub fn on_slot_round_started(&self, roster_slot: u16, router: &Rc<Router>) {
        if let Some((cluster, slot)) = router.cluster_state().zip(Slot::from_number(roster_slot)) {
            cluster.slots.update(|table| table.record_announcement(slot.number()));
            cluster.request_refresh();
        }
    }

    /// The slots that a peer keeps closed until their locks are restored.
    pub async fn ask_for_suspect_slots(&self) -> SlotSet {
        merge_suspect_slots(&self.ask_until_answered(&self.live_peers(), &query::SuspectSlots {}).await)
    }

    /// Responds after a poll, because the sender's map may show a move that this node has yet to see.
    pub fn report_suspect_slots(&self, origin: &RpcOrigin<'_>) {
        let Some(cluster) = origin.router.cluster_state().filter(|_| self.leases.is_in_use()) else {
            return origin.respond::<query::SuspectSlots>(None);
        };
        let rpc = self.node.rpc.clone();
        let sender = origin.sender_id.to_owned();
        let request_id = origin.request_id;
        tokio::task::spawn_local(async move {
            let _ = tokio::time::timeout(ANSWER_TIMEOUT / 2, cluster.refresh_slot_map()).await;
            rpc.respond::<query::SuspectSlots>(&sender, request_id, &Some(suspect_slots(&cluster)));
        });
    }

    pub fn on_takeover_request(&self, lists: Option<StoredLists>, peer: &str) -> Takeover {
        let name = self.name_of(peer).filter(|_| self.leases.gate().is_some() && !self.is_stopping());
        self.takeover_requests.answer(name, lists)
    }
}

pub(super) fn suspect_slots(cluster: &ClusterState) -> SlotSet {
    cluster.slots.read(|table| table.suspect().clone())
}

/// The slots that any of the peers suspects.
pub(super) fn merge_suspect_slots(responses: &RpcResponses<Option<SlotSet>>) -> SlotSet {
    let mut slots = SlotSet::default();
    responses.values().flatten().for_each(|suspect| slots.extend_from(suspect));
    slots
}

fn id_of(node: &str) -> &str {
    node.rsplit_once(':').map_or(node, |(id, _)| id)
}
