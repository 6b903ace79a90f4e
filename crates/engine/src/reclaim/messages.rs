//! The node messages of reclaim. A recovery does not depend on them; they only spare the other nodes a wait.

use std::sync::Arc;
use std::time::Duration;

use crate::peers::{RPC_TIMEOUT, RpcArgs, RpcOrigin, RpcRequest, encode_number, parse_number};
use crate::shared::NodeContext;
use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::{Db, LockKey};
use lockgate_core::reclaim::InheritedHold;
use lockgate_upstream::epoch::EpochGate;

/// Says that the sender keeps leases from now on. The response is empty.
const RPC_KEEPS_LEASES: &str = "keeps";
/// The one-way RPC that says that a round has begun on some master.
const RPC_ROUND_STARTED: &str = "round";
/// Says that the sender is about to forward a flush of this database, or of all if there is no argument. The response is empty.
const RPC_FLUSH: &str = "flush";
/// Passes on the leases of a node that is stopping: its open epochs, then the database, key, value, remaining ms, age in µs
/// and ended fence (empty for a lease) of each. The response is an [`Inheritance`].
const RPC_INHERIT_LEASES: &str = "leases";
const INHERIT_RPC_BYTES_MAX: usize = 256 << 10;
const INHERIT_RPC_TIMEOUT: Duration = Duration::from_millis(500);

/// The live peers that know reclaim.
pub fn reclaiming_peers(shared: &NodeContext) -> Vec<Arc<str>> {
    let (mut reachable, _) = shared.rpc.split_by_reachability(&[]);
    reachable.retain(|id| shared.membership.roster().peers().get(id).is_some_and(|peer| peer.format_version >= 2));
    reachable
}

/// Tells the peers to wait for this node in a recovery, even if the master loses its roster.
pub async fn announce_leases(shared: &NodeContext) {
    shared.membership.request_heartbeat();
    let peers = reclaiming_peers(shared);
    if !peers.is_empty() {
        shared.rpc.query_nodes(RPC_TIMEOUT, peers, &RpcRequest::new(RPC_KEEPS_LEASES, [])).await;
    }
}

pub fn announce_round(shared: &NodeContext) {
    if !shared.membership.is_alone() {
        shared.rpc.broadcast(&RpcRequest::new(RPC_ROUND_STARTED, []));
    }
}

/// A client's flush that the peers have to expect, so that their leases end with it even if the master fails right afterwards.
pub struct FlushNotice {
    pub(crate) shared: Arc<NodeContext>,
    pub(crate) db: Option<Db>,
}

impl FlushNotice {
    pub fn send(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            self.shared
                .rpc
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

pub async fn send_leases(
    shared: &NodeContext,
    gate: &EpochGate,
    peer: &Arc<str>,
    leases: &[InheritedHold],
) -> Inheritance {
    let mut rest = leases.iter().peekable();
    while rest.peek().is_some() {
        let (mut args, mut bytes) = (vec![open_epoch_names(gate).into_bytes()], 0);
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
        match shared.rpc.query_nodes(INHERIT_RPC_TIMEOUT, vec![peer.clone()], &request).await.sum_counts() {
            1 => {}
            2 => return Inheritance::Later,
            _ => return Inheritance::Refused,
        }
    }
    Inheritance::Accepted
}

pub fn answer_peer_rpc(shared: &NodeContext, request: &RpcRequest, origin: &RpcOrigin<'_>) -> Option<RpcArgs> {
    match &*request.method {
        RPC_KEEPS_LEASES => {
            shared.membership.roster().mark_lease_keeper(origin.sender_id);
            shared.store.leases().set_has_peers(true);
            Some(Vec::new())
        }
        RPC_FLUSH => {
            let db = request.args.first().map_or(Some(None), |db| parse_number(db).map(Some))?;
            shared.reclaim.on_flush_sent(db, shared.store.leases().now());
            Some(Vec::new())
        }
        RPC_ROUND_STARTED => {
            origin.router.master().report_possible_failover();
            shared.reclaim.rounds_announced.send_replace(());
            None
        }
        RPC_INHERIT_LEASES => Some(vec![encode_number(
            inherit_leases(shared, origin.sender_id, &request.args).unwrap_or(Inheritance::Refused) as u8,
        )]),
        _ => None,
    }
}

fn inherit_leases(shared: &NodeContext, sender: &str, args: &[Vec<u8>]) -> Option<Inheritance> {
    // Format 2 also sends the values that have ended otherwise, which must not be deleted.
    let sends_only_released =
        shared.membership.roster().peers().get(sender).is_some_and(|peer| peer.format_version >= 3);
    let leases = shared.store.leases();
    let (gate, (epoch_names, args)) = leases.gate().filter(|_| !shared.shards.is_closing()).zip(args.split_first())?;
    let is_open_at_sender = |name: &str| epoch_names.split(|byte| *byte == b' ').any(|open| open == name.as_bytes());
    if !gate.epochs().iter().all(|epoch| epoch.is_open() && is_open_at_sender(&epoch.identity.epoch_name)) {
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
    shared.reclaim.mark_leases_inherited();
    leases.request_mark();
    gate.request_opening();
    Some(Inheritance::Accepted)
}
