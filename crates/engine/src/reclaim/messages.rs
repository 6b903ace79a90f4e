//! The node messages of reclaim. The recovery of a master does not depend on them; they only spare the other nodes a wait.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::notes::newest_notes;
use crate::peers::{
    Membership, PeerRpc, RPC_RESPONSE_BYTES_MAX, RPC_TIMEOUT, RpcArgs, RpcOrigin, RpcRequest, encode_number,
    parse_number, run_name,
};
use crate::reclaim_state::ReclaimState;
use crate::wait_queues::WaitQueues;
use futures_util::future::{LocalBoxFuture, join_all};
use lockgate_core::domain::{Db, LockKey, MonotonicTime};
use lockgate_core::reclaim::is_unlimited_lease;
use lockgate_core::reclaim::{
    ClockSample, InheritedHold, NOTE_BYTES, NoteDemand, NoteSet, RecoveryScope, RoundTrip, is_snapshot,
};
use lockgate_store::Store;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::{EpochGate, LostSlots, SlotLoss};

/// Says that the sender keeps leases from now on. The response is empty.
const RPC_KEEPS_LEASES: &str = "keeps";
/// The one-way RPC that says that a round has begun on some master.
const RPC_ROUND_STARTED: &str = "round";
/// Says that the sender is about to forward a flush of this database, or of all if there is no argument. The response is empty.
const RPC_FLUSH: &str = "flush";
/// Passes on the leases of a node that is stopping: its open epochs, then the database, key, value, remaining ms, age in µs
/// and ended fence (empty for a lease) of each. The response is an [`Inheritance`].
const RPC_INHERIT_LEASES: &str = "leases";
/// Says that slots may have lost keys during a move: the ID of the loss, the slots (two bytes each), and 1 to get notes. The response is 1
/// if the peer has restored its leases there, followed by its time in µs and its notes if those were asked for.
const RPC_LOST_SLOTS: &str = "slots";
const SLOT_NOTES_MAX: usize = RPC_RESPONSE_BYTES_MAX / 2 / NOTE_BYTES;
const INHERIT_RPC_BYTES_MAX: usize = 256 << 10;
const SLOTS_RPC_TIMEOUT: Duration = Duration::from_millis(500);
const INHERIT_RPC_TIMEOUT: Duration = Duration::from_millis(500);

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

    /// The name of this run of the node in rosters and marks.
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
        reachable.retain(|id| self.membership.roster().peers().get(id).is_some_and(|peer| peer.format_version >= 2));
        reachable
    }

    /// Tells the peers to wait for this node in a recovery, even if the master loses its roster.
    pub async fn announce_leases(&self) {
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

    /// Tells the peers of `loss`, and returns the reports of those that answer.
    pub async fn announce_lost_slots(
        &self,
        loss: &SlotLoss,
        has_notes_of: impl Fn(&str) -> bool,
    ) -> Vec<(Arc<str>, SlotReport)> {
        let leases = self.store.leases();
        let slots: Vec<u8> = loss.slots.iter().flat_map(|slot| (slot.index() as u16).to_be_bytes()).collect();
        let ask = async |peer: Arc<str>| {
            let request = RpcRequest::new(
                RPC_LOST_SLOTS,
                [encode_number(loss.id), slots.clone(), encode_number(u8::from(!has_notes_of(&peer)))],
            );
            let sent_at = leases.now();
            let (peer, fields) = self.rpc.query_nodes(SLOTS_RPC_TIMEOUT, vec![peer], &request).await.received.pop()?;
            Some((peer, SlotReport::parse(&fields, RoundTrip::new(sent_at, leases.now()))?))
        };
        let mut peers = self.reclaiming_peers();
        peers.retain(|id| self.membership.roster().peers().get(id).is_some_and(|peer| peer.format_version >= 3));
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
        if wants_notes == b"1" {
            // The slots have no single master, so the notes are in this node's own time.
            let now = self.store.leases().now();
            let clock = ClockSample { trip: RoundTrip::new(now, now), master_time_us: now.0 };
            let scope = RecoveryScope { has_key: &|key| slots.contains(&Slot::for_key(key)), mark: MonotonicTime(0) };
            let notes = newest_notes(self.store.leases(), scope, NoteDemand::All, &clock, SLOT_NOTES_MAX);
            response.extend([encode_number(now.0), notes]);
        }
        Some(response)
    }

    /// Returns `None` if the peer does not answer.
    pub async fn send_leases(
        &self,
        gate: &EpochGate,
        peer: &Arc<str>,
        leases: &[InheritedHold],
    ) -> Option<Inheritance> {
        // Format 2 would restore a snapshot as a string, and give every lock an expiry.
        let is_of_format_2 = |lease: &InheritedHold| !is_snapshot(&lease.value) && !is_unlimited_lease(lease.left_ms);
        let has_format_3 = self.membership.roster().peers().get(peer).is_some_and(|peer| peer.format_version >= 3);
        let mut rest = leases.iter().filter(|lease| has_format_3 || is_of_format_2(lease)).peekable();
        while rest.peek().is_some() {
            let mut args = vec![open_epoch_names(gate).into_bytes()];
            let mut bytes = 0;
            while let Some(InheritedHold { key, ended_fence, value, left_ms, age_us }) =
                rest.next_if(|_| bytes < INHERIT_RPC_BYTES_MAX)
            {
                bytes += key.name.len() + value.len();
                args.extend([
                    encode_number(key.db),
                    key.name.to_vec(),
                    value.clone(),
                    encode_number(left_ms),
                    encode_number(age_us),
                    ended_fence.map(encode_number).unwrap_or_default(),
                ]);
            }
            let request = RpcRequest::new(RPC_INHERIT_LEASES, args);
            let responses = self.rpc.query_nodes(INHERIT_RPC_TIMEOUT, vec![peer.clone()], &request).await;
            match responses.sum_counts() {
                _ if !responses.silent_peers.is_empty() => return None,
                1 => {}
                2 => return Some(Inheritance::Later),
                _ => return Some(Inheritance::Refused),
            }
        }
        Some(Inheritance::Accepted)
    }

    pub fn answer_peer_rpc(&self, request: &RpcRequest, origin: &RpcOrigin<'_>) -> Option<RpcArgs> {
        match &*request.method {
            RPC_KEEPS_LEASES => {
                self.membership.roster().mark_lease_keeper(origin.sender_id);
                self.store.leases().set_has_peers(true);
                Some(Vec::new())
            }
            RPC_FLUSH => {
                let db = request.args.first().map_or(Some(None), |db| parse_number(db).map(Some))?;
                self.reclaim.on_flush_sent(db, self.store.leases().now());
                Some(Vec::new())
            }
            RPC_ROUND_STARTED => {
                origin.router.master().report_possible_failover();
                self.reclaim.rounds_announced.send_replace(());
                None
            }
            RPC_LOST_SLOTS => self.answer_lost_slots(&origin.router.cluster_state()?.lost_slots, &request.args),
            RPC_INHERIT_LEASES
                if origin.router.cluster_state().is_some_and(|cluster| cluster.lost_slots.has_pending()) =>
            {
                Some(vec![encode_number(Inheritance::Later as u8)])
            }
            RPC_INHERIT_LEASES => Some(vec![encode_number(
                self.inherit_leases(origin.sender_id, &request.args).unwrap_or(Inheritance::Refused) as u8,
            )]),
            _ => None,
        }
    }

    fn inherit_leases(&self, sender: &str, args: &[Vec<u8>]) -> Option<Inheritance> {
        // Format 2 also sends the values that have ended otherwise, which must not be deleted.
        let sends_only_released =
            self.membership.roster().peers().get(sender).is_some_and(|peer| peer.format_version >= 3);
        let leases = self.store.leases();
        let (gate, (epoch_names, args)) =
            leases.gate().filter(|_| !self.wait_queues.is_closing()).zip(args.split_first())?;
        let open_at_sender: Vec<String> = String::from_utf8_lossy(epoch_names).split(' ').map(String::from).collect();
        if !gate.epochs().iter().all(|epoch| epoch.is_open() && open_at_sender.contains(&epoch.identity.epoch_name)) {
            return Some(Inheritance::Later);
        }
        for [db, name, value, left_ms, age_us, ended_fence] in args.as_chunks().0 {
            let key = LockKey::new(parse_number(db)?, name);
            let lease = InheritedHold {
                key,
                ended_fence: if ended_fence.is_empty() { None } else { Some(parse_number(ended_fence)?) },
                value: if ended_fence.is_empty() || sends_only_released { value.clone() } else { Vec::new() },
                left_ms: parse_number(left_ms)?,
                age_us: parse_number(age_us)?,
            };
            leases.ledger(&lease.key).inherit(&lease, leases.now());
        }
        self.reclaim.mark_leases_inherited(&open_at_sender);
        leases.request_mark();
        gate.request_opening();
        Some(Inheritance::Accepted)
    }
}

/// What a peer answers about lost slots.
pub struct SlotReport {
    pub is_restored: bool,
    /// Its notes, and the reading of its clock on which their times are based.
    pub notes: Option<(NoteSet, ClockSample)>,
}

impl SlotReport {
    fn parse(fields: &[Vec<u8>], trip: RoundTrip) -> Option<SlotReport> {
        let (is_restored, rest) = fields.split_first()?;
        let mut report = SlotReport { is_restored: is_restored == b"1", notes: None };
        if let [time_us, encoded] = rest {
            let mut notes = NoteSet::default();
            notes.add_encoded(encoded);
            report.notes = Some((notes, ClockSample { trip, master_time_us: parse_number(time_us)? }));
        }
        Some(report)
    }
}

/// A client's flush that the peers have to expect, so that their leases end with it even if the master fails right afterwards.
pub struct FlushNotice {
    pub(crate) rpc: Arc<PeerRpc>,
    pub(crate) db: Option<Db>,
}

impl FlushNotice {
    pub fn send(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            self.rpc
                .query_since_format(3, RpcRequest::new(RPC_FLUSH, Vec::from_iter(self.db.map(encode_number))))
                .await;
        })
    }
}

/// What a peer answers to a stopping node's leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inheritance {
    Refused = 0,
    Accepted = 1,
    /// One of the two nodes has yet to recover a new master. The peer would not restore the leases there.
    Later = 2,
}

fn open_epoch_names(gate: &EpochGate) -> String {
    let open = gate.epochs().into_iter().filter(|epoch| epoch.is_open());
    open.map(|epoch| epoch.identity.epoch_name.clone()).collect::<Vec<_>>().join(" ")
}
