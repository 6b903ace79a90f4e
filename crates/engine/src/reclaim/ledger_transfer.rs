//! The node messages with which a stopping node passes its ledger to a peer.

use std::sync::Arc;
use std::time::Duration;

use crate::peers::{Membership, PeerRpc, RpcArgs, RpcOrigin, RpcRequest, encode_number};
use crate::reclaim_state::ReclaimState;
use crate::wait_queues::WaitQueues;
use lockgate_core::reclaim::{INHERITANCE_FIELDS, Ledger};
use lockgate_store::Store;
use lockgate_upstream::epoch::EpochGate;

/// Passes on a part of the ledger of a node that is stopping: its open epochs, released tokens, and then records. The response is an
/// [`Inheritance`].
const RPC_INHERIT_RECORDS: &str = "records";
/// The first format that knows that message.
const RECORDS_FORMAT: u64 = 4;
const MESSAGE_BYTES_MAX: usize = 256 << 10;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a peer answers to a stopping node's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inheritance {
    Refused = 0,
    Accepted = 1,
    /// One of the two nodes has yet to recover a new master. The peer would not restore the leases there.
    Later = 2,
}

/// This node's side of those messages, as the sender and as the successor.
pub struct LedgerTransfer {
    pub store: Arc<Store>,
    pub membership: Arc<Membership>,
    pub rpc: Arc<PeerRpc>,
    pub reclaim: Arc<ReclaimState>,
    pub wait_queues: Arc<WaitQueues>,
}

impl LedgerTransfer {
    /// The live peers that can take a ledger.
    pub fn successors(&self) -> Vec<Arc<str>> {
        let (mut reachable, _) = self.rpc.split_by_reachability(&[]);
        let roster = self.membership.roster();
        reachable.retain(|id| roster.peers().get(id).is_some_and(|peer| peer.format_version >= RECORDS_FORMAT));
        reachable
    }

    /// Sends `records`, and `released` tokens, from a ledger. Returns `None` if the peer does not answer.
    pub async fn send_records(
        &self,
        (gate, peer): (&EpochGate, &Arc<str>),
        records: Vec<[Vec<u8>; INHERITANCE_FIELDS]>,
        released: Vec<u8>,
    ) -> Option<Inheritance> {
        // The chunks are a multiple of a token's size.
        let released = released.chunks(MESSAGE_BYTES_MAX / 4 * 3).map(|tokens| vec![tokens.to_vec()]);
        let records = pack(records).into_iter().map(|fields| [vec![Vec::new()], fields].concat());
        for mut args in records.chain(released) {
            args.insert(0, open_epoch_names(gate).join(" ").into_bytes());
            let request = RpcRequest::new(RPC_INHERIT_RECORDS, args);
            let responses = self.rpc.query_nodes(RESPONSE_TIMEOUT, vec![peer.clone()], &request).await;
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
        let answer = || self.inherit(request, origin).unwrap_or(Inheritance::Refused);
        (request.method == RPC_INHERIT_RECORDS).then(|| vec![encode_number(answer() as u8)])
    }

    fn inherit(&self, request: &RpcRequest, origin: &RpcOrigin<'_>) -> Option<Inheritance> {
        let leases = self.store.leases();
        let (gate, (epoch_names, args)) =
            leases.gate().filter(|_| !self.wait_queues.is_closing()).zip(request.args.split_first())?;
        let (open_here, epoch_names) = (open_epoch_names(gate), String::from_utf8_lossy(epoch_names));
        // This node redoes records only on a master that it has yet to recover, and only after it has known an earlier one.
        let is_in_step = gate.epochs().len() == open_here.len()
            && open_here.iter().all(|name| epoch_names.split(' ').any(|open| open == name))
            && epoch_names.split(' ').all(|name| open_here.iter().any(|open| open == name));
        if !is_in_step
            || origin
                .router
                .cluster_state()
                .is_some_and(|cluster| cluster.slots.read(|table| table.may_have_lost_keys()))
        {
            gate.request_opening();
            return Some(Inheritance::Later);
        }
        self.inherit_records(args)?;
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
}

/// Splits `records` into the arguments of several messages.
fn pack(records: Vec<[Vec<u8>; INHERITANCE_FIELDS]>) -> Vec<RpcArgs> {
    let (mut messages, mut bytes) = (Vec::<RpcArgs>::new(), MESSAGE_BYTES_MAX);
    for fields in records {
        if bytes >= MESSAGE_BYTES_MAX {
            messages.push(Vec::new());
            bytes = 0;
        }
        bytes += fields.iter().map(Vec::len).sum::<usize>();
        messages.last_mut().into_iter().zip([fields]).for_each(|(args, fields)| args.extend(fields));
    }
    messages
}

fn open_epoch_names(gate: &EpochGate) -> Vec<String> {
    let open = gate.epochs().into_iter().filter(|epoch| epoch.is_open());
    open.map(|epoch| epoch.identity.epoch_name.clone()).collect()
}
