//! The node messages of reclaim. The recovery of a master does not depend on them; they only spare the other nodes a wait.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::records::{all_records, collect_notes};
use crate::peers::{
    Membership, PeerRpc, RPC_RESPONSE_BYTES_MAX, RPC_TIMEOUT, RpcArgs, RpcOrigin, RpcRequest, encode_number,
    parse_number, run_name,
};
use crate::reclaim_state::{NUMBERING_FORMAT, ReclaimState};
use crate::wait_queues::WaitQueues;
use futures_util::future::{join, join_all};
use lockgate_core::reclaim::{NOTE_BYTES, encode_notes};
use lockgate_store::Store;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::{LostSlots, SlotLoss};

/// Says that the sender keeps leases from now on. The response is empty.
const RPC_KEEPS_LEASES: &str = "keeps";
/// The one-way RPC that says that a round has begun on some master.
const RPC_ROUND_STARTED: &str = "round";
/// Says that a database was flushed or swapped. The response is empty, and is sent when the peer has read its locks again.
pub const RPC_CHECK_ALL: &str = "reread";
/// Says that slots may have lost keys during a move: the ID of the loss, the slots (two bytes each), and 2 to get notes. The response is 1
/// if the peer has restored its leases there, followed by its notes if those were asked for and fit. Format 3 asks for others with 1.
const RPC_LOST_SLOTS: &str = "slots";
const CHECK_ALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node's first lock waits for its watch link, which may reconnect after the other links.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const SLOT_NOTES_MAX: usize = RPC_RESPONSE_BYTES_MAX / 2 / NOTE_BYTES;
const SLOTS_RPC_TIMEOUT: Duration = Duration::from_millis(500);

/// This node's side of those messages.
pub struct ReclaimPeers {
    store: Arc<Store>,
    membership: Arc<Membership>,
    rpc: Arc<PeerRpc>,
    reclaim: Arc<ReclaimState>,
    wait_queues: Arc<WaitQueues>,
}

impl ReclaimPeers {
    pub fn new(
        store: Arc<Store>,
        membership: Arc<Membership>,
        rpc: Arc<PeerRpc>,
        reclaim: Arc<ReclaimState>,
        wait_queues: Arc<WaitQueues>,
    ) -> Self {
        ReclaimPeers { store, membership, rpc, reclaim, wait_queues }
    }

    /// The name of this run of the node in rosters.
    pub fn own_name(&self) -> String {
        let me = self.membership.local_node();
        run_name(&me.id, me.run_id)
    }

    pub fn is_stopping(&self) -> bool {
        self.wait_queues.is_closing()
    }

    /// The live peers that know reclaim.
    pub fn reclaiming_peers(&self) -> Vec<Arc<str>> {
        let (mut reachable, _) = self.rpc.split_by_reachability(&[]);
        reachable.retain(|id| self.format_of(id) >= 2);
        reachable
    }

    /// Tells the peers to wait for this node in a recovery, even if the master loses its roster.
    pub async fn announce_leases(&self) {
        let _ = tokio::time::timeout(RECONNECT_TIMEOUT, self.rpc.wait_until_connected()).await;
        self.membership.request_heartbeat();
        let peers = self.reclaiming_peers();
        if !peers.is_empty() {
            self.rpc.query_nodes(RPC_TIMEOUT, peers, &RpcRequest::new(RPC_KEEPS_LEASES, [])).await;
        }
    }

    pub fn announce_round(&self) {
        if !self.membership.is_alone() {
            self.rpc.broadcast(&RpcRequest::new(RPC_ROUND_STARTED, []));
        }
    }

    /// Has this node read its locks again. Resolves when it has, or after `CHECK_ALL_TIMEOUT`.
    pub async fn check_own_locks(&self) {
        // Such a node has no locks, and runs no task that would answer.
        if !self.store.leases().is_in_use() {
            return;
        }
        let (checked, own) = tokio::sync::oneshot::channel();
        self.reclaim.request_full_check(Box::new(move || _ = checked.send(())));
        let _ = tokio::time::timeout(CHECK_ALL_TIMEOUT, own).await;
    }

    /// Has all nodes read their locks again. Resolves when they have, so that a failover right after a flush does not undo it.
    pub async fn check_all_locks(&self) {
        let (mut peers, _) = self.rpc.split_by_reachability(&[]);
        peers.retain(|id| self.format_of(id) >= NUMBERING_FORMAT);
        let of_peers = async {
            if !peers.is_empty() {
                self.rpc.query_nodes(CHECK_ALL_TIMEOUT, peers, &RpcRequest::new(RPC_CHECK_ALL, [])).await;
            }
        };
        join(self.check_own_locks(), of_peers).await;
    }

    /// 0 for a node that is no peer.
    pub fn format_of(&self, peer: &str) -> u64 {
        self.membership.roster().peers().get(peer).map_or(0, |peer| peer.format_version)
    }

    /// Tells the peers of `loss`, and returns the reports of those that answer.
    pub async fn announce_lost_slots(
        &self,
        loss: &SlotLoss,
        has_notes_of: impl Fn(&str) -> bool,
    ) -> Vec<(Arc<str>, SlotReport)> {
        let slots: Vec<u8> = loss.slots.iter().flat_map(|slot| (slot.index() as u16).to_be_bytes()).collect();
        let ask = async |peer: Arc<str>| {
            let request = RpcRequest::new(
                RPC_LOST_SLOTS,
                [encode_number(loss.id), slots.clone(), encode_number(if has_notes_of(&peer) { 0 } else { 2 })],
            );
            let (peer, fields) = self.rpc.query_nodes(SLOTS_RPC_TIMEOUT, vec![peer], &request).await.received.pop()?;
            let mut fields = fields.into_iter();
            Some((peer, SlotReport { is_restored: fields.next()? == b"1", notes: fields.next() }))
        };
        let mut peers = self.reclaiming_peers();
        peers.retain(|id| self.format_of(id) >= 3);
        join_all(peers.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    fn answer_lost_slots(&self, lost_slots: &LostSlots, args: &[Vec<u8>]) -> Option<RpcArgs> {
        let [id, slots, wants_notes] = args else { return None };
        let id = parse_number(id)?;
        let numbers = slots.as_chunks().0.iter().map(|bytes| u16::from_be_bytes(*bytes));
        let slots: BTreeSet<Slot> = numbers.filter_map(Slot::from_number).collect();
        lost_slots.add(id, slots.clone());
        let is_restored = lost_slots.pending().iter().all(|loss| loss.is_restored() || loss.slots.is_disjoint(&slots));
        let mut response = vec![encode_number(u8::from(is_restored))];
        if wants_notes == b"2" {
            let leases = self.store.leases();
            let notes = collect_notes(leases, &all_records(leases, |slot| slots.contains(&slot)));
            response.extend((notes.len() <= SLOT_NOTES_MAX).then(|| encode_notes(&notes)));
        }
        Some(response)
    }

    pub fn answer_peer_rpc(&self, request: &RpcRequest, origin: &RpcOrigin<'_>) -> Option<RpcArgs> {
        match &*request.method {
            RPC_KEEPS_LEASES => {
                self.membership.roster().mark_lease_keeper(origin.sender_id);
                self.store.leases().set_has_peers(true);
                Some(Vec::new())
            }
            RPC_CHECK_ALL if self.store.leases().is_empty() => Some(Vec::new()),
            RPC_CHECK_ALL => {
                let (rpc, sender, request_id) = (self.rpc.clone(), origin.sender_id.to_owned(), origin.request_id);
                self.reclaim.request_full_check(Box::new(move || rpc.respond(&sender, request_id, &[])));
                None
            }
            RPC_ROUND_STARTED => {
                origin.router.master().report_possible_failover();
                self.reclaim.rounds_announced.send_replace(());
                None
            }
            RPC_LOST_SLOTS => self.answer_lost_slots(&origin.router.cluster_state()?.lost_slots, &request.args),
            _ => None,
        }
    }
}

/// What a peer answers about lost slots.
pub struct SlotReport {
    pub is_restored: bool,
    pub notes: Option<Vec<u8>>,
}
