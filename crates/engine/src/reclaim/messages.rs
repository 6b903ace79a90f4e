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
use lockgate_core::domain::LockKey;
use lockgate_core::reclaim::{
    HeldLease, INHERITANCE_FIELDS, KeyState, Ledger, NOTE_BYTES, Origin, Record, UNNUMBERED, encode_notes,
};
use lockgate_store::Store;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::{EpochGate, LostSlots, SlotLoss};

/// Says that the sender keeps leases from now on. The response is empty.
const RPC_KEEPS_LEASES: &str = "keeps";
/// The one-way RPC that says that a round has begun on some master.
const RPC_ROUND_STARTED: &str = "round";
/// Says that a database was flushed or swapped. The response is empty, and is sent when the peer has read its locks again.
pub const RPC_CHECK_ALL: &str = "reread";
/// Passes on a part of the ledger of a node that is stopping: its open epochs, released tokens, and then records. The response is an
/// [`Inheritance`].
const RPC_INHERIT_RECORDS: &str = "records";
/// The same to or from a node of format 2 or 3: the open epochs, then the database, key, value, remaining ms, age in µs and ended fence
/// (empty for a lease) of each hold.
const RPC_INHERIT_LEASES: &str = "leases";
/// Says that slots may have lost keys during a move: the ID of the loss, the slots (two bytes each), and 2 to get notes. The response is 1
/// if the peer has restored its leases there, followed by its notes if those were asked for and fit. Format 3 asks for others with 1.
const RPC_LOST_SLOTS: &str = "slots";
/// Format 3 gives a lock without an expiry a lease of this length.
const FORMAT_3_NO_EXPIRY_MS: u64 = 1 << 50;
const CHECK_ALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node's first lock waits for its watch link, which may reconnect after the other links.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);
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

    /// Sends `records`, and `released` tokens, from a ledger. Returns `None` if the peer does not answer.
    pub async fn send_records(
        &self,
        (gate, peer): (&EpochGate, &Arc<str>),
        records: Vec<[Vec<u8>; INHERITANCE_FIELDS]>,
        released: Vec<u8>,
    ) -> Option<Inheritance> {
        // The chunks are a multiple of a token's size.
        let released = released.chunks(INHERIT_RPC_BYTES_MAX / 4 * 3).map(|tokens| vec![tokens.to_vec()]);
        let records = pack(records).into_iter().map(|fields| [vec![Vec::new()], fields].concat());
        self.send_inheritance((gate, peer), RPC_INHERIT_RECORDS, records.chain(released)).await
    }

    /// Like [`Self::send_records`], to a peer of format 2 or 3.
    pub async fn send_leases(
        &self,
        (gate, peer): (&EpochGate, &Arc<str>),
        mut leases: Vec<HeldLease>,
    ) -> Option<Inheritance> {
        let format = self.format_of(peer);
        leases.retain(|lease| lease.is_restorable_by(format));
        let encode = |HeldLease { key, value, left_ms }| {
            let left_ms = encode_number(left_ms.unwrap_or(FORMAT_3_NO_EXPIRY_MS));
            [encode_number(key.db), key.name.to_vec(), value, left_ms, encode_number(0), Vec::new()]
        };
        self.send_inheritance((gate, peer), RPC_INHERIT_LEASES, pack(leases.into_iter().map(encode)).into_iter()).await
    }

    async fn send_inheritance(
        &self,
        (gate, peer): (&EpochGate, &Arc<str>),
        method: &'static str,
        messages: impl Iterator<Item = RpcArgs>,
    ) -> Option<Inheritance> {
        for mut args in messages {
            args.insert(0, open_epoch_names(gate).join(" ").into_bytes());
            let responses =
                self.rpc.query_nodes(INHERIT_RPC_TIMEOUT, vec![peer.clone()], &RpcRequest::new(method, args)).await;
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
            RPC_INHERIT_RECORDS | RPC_INHERIT_LEASES => {
                Some(vec![encode_number(self.inherit(request, origin).unwrap_or(Inheritance::Refused) as u8)])
            }
            _ => None,
        }
    }

    fn inherit(&self, request: &RpcRequest, origin: &RpcOrigin<'_>) -> Option<Inheritance> {
        let leases = self.store.leases();
        let (gate, (epoch_names, args)) =
            leases.gate().filter(|_| !self.wait_queues.is_closing()).zip(request.args.split_first())?;
        let (open_here, epoch_names) = (open_epoch_names(gate), String::from_utf8_lossy(epoch_names));
        let has_numbers = request.method == RPC_INHERIT_RECORDS;
        // This node redoes records only on a master that it has yet to recover, and only after it has known an earlier one.
        let is_in_step = gate.epochs().len() == open_here.len()
            && open_here.iter().all(|name| epoch_names.split(' ').any(|open| open == name))
            && (!has_numbers || epoch_names.split(' ').all(|name| open_here.iter().any(|open| open == name)));
        if !is_in_step || origin.router.cluster_state().is_some_and(|cluster| cluster.lost_slots.has_pending()) {
            gate.request_opening();
            return Some(Inheritance::Later);
        }
        if has_numbers { self.inherit_records(args) } else { self.inherit_leases(args) }?;
        self.reclaim.mark_leases_inherited();
        leases.request_lease_count();
        gate.request_opening();
        Some(Inheritance::Accepted)
    }

    fn inherit_records(&self, args: &[Vec<u8>]) -> Option<()> {
        let leases = self.store.leases();
        let (released, records) = args.split_first()?;
        let ledgers = leases.ledgers();
        ledgers[fastrand::usize(..ledgers.len())].lock().inherit_released(released, leases.now());
        for record in records.as_chunks().0 {
            let key = Ledger::inherited_key(record)?;
            let number = leases.ledger(&key).inherit_record(&key, record, leases.now());
            self.store.fences().observe_fence(number.unwrap_or(0), self.store.fences().upstream_now_us());
        }
        Some(())
    }

    /// These leases have no number, so their keys are read.
    fn inherit_leases(&self, args: &[Vec<u8>]) -> Option<()> {
        let leases = self.store.leases();
        let held = args.as_chunks::<6>().0.iter().filter(|[.., ended_fence]| ended_fence.is_empty());
        for [db, name, value, left_ms, ..] in held {
            let key = LockKey::new(parse_number(db)?, name);
            let left_ms = Some(parse_number(left_ms)?).filter(|left_ms| *left_ms < FORMAT_3_NO_EXPIRY_MS / 2);
            let mut ledger = leases.ledger(&key);
            let (number, state) =
                (ledger.number_of(&key).max(UNNUMBERED), KeyState::Present { content: Ok(value), left_ms });
            ledger.record(&key, Record { number, position: u8::MAX, state, origin: Origin::Take }, leases.now());
            drop(ledger);
            self.reclaim.request_checks_of([key]);
        }
        Some(())
    }
}

/// Splits `items` into the arguments of several messages.
fn pack<const FIELDS: usize>(items: impl IntoIterator<Item = [Vec<u8>; FIELDS]>) -> Vec<RpcArgs> {
    let (mut messages, mut bytes) = (Vec::<RpcArgs>::new(), INHERIT_RPC_BYTES_MAX);
    for fields in items {
        if bytes >= INHERIT_RPC_BYTES_MAX {
            messages.push(Vec::new());
            bytes = 0;
        }
        bytes += fields.iter().map(Vec::len).sum::<usize>();
        messages.last_mut().into_iter().zip([fields]).for_each(|(args, fields)| args.extend(fields));
    }
    messages
}

/// What a peer answers about lost slots.
pub struct SlotReport {
    pub is_restored: bool,
    pub notes: Option<Vec<u8>>,
}

/// What a peer answers to a stopping node's leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inheritance {
    Refused = 0,
    Accepted = 1,
    /// One of the two nodes has yet to recover a new master. The peer would not restore the leases there.
    Later = 2,
}

fn open_epoch_names(gate: &EpochGate) -> Vec<String> {
    let open = gate.epochs().into_iter().filter(|epoch| epoch.is_open());
    open.map(|epoch| epoch.identity.epoch_name.clone()).collect()
}
