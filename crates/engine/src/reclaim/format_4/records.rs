//! Answers the message `records`, with which a stopping node of format 4 passes on its ledger.

use crate::peers::{RpcArgs, RpcOrigin, RpcRequest, encode_number};
use crate::reclaim_state::ReclaimState;
use crate::wait_queues::WaitQueues;
use lockgate_core::reclaim::{INHERITANCE_FIELDS, Ledger};
use lockgate_store::Store;
use lockgate_upstream::epoch::EpochGate;

/// The arguments are the sender's open epochs, released tokens, and then records. The response is an [`Inheritance`].
const RPC_INHERIT_RECORDS: &str = "records";

/// What a peer answers to a stopping node's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Inheritance {
    Refused = 0,
    Accepted = 1,
    /// One of the two nodes has yet to recover a new master. The peer would not restore the leases there.
    Later = 2,
}

pub struct InheritedRecords<'a> {
    pub store: &'a Store,
    pub reclaim: &'a ReclaimState,
    pub wait_queues: &'a WaitQueues,
}

impl InheritedRecords<'_> {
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
        for record in records.as_chunks::<INHERITANCE_FIELDS>().0 {
            let key = Ledger::inherited_key(record)?;
            let number = leases.ledger(&key).inherit_record(&key, record, leases.now());
            self.store.fences().observe_fence(number.unwrap_or(0), self.store.fences().upstream_now_us());
        }
        Some(())
    }
}

fn open_epoch_names(gate: &EpochGate) -> Vec<String> {
    let open = gate.epochs().into_iter().filter(|epoch| epoch.is_open());
    open.map(|epoch| epoch.identity.epoch_name.clone()).collect()
}
