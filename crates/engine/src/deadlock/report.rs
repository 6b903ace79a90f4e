//! `LOCK.GRAPH` and `LOCK.DEADLOCKS`: the wait-for graph and the deadlock history of all nodes.

use super::super::rpc::RpcRequest;
use super::super::{LockReply, LockService, integer};
use super::Deadlocks;
use super::codec::{Edge, Edges};
use lockgate_core::domain::LockKey;
use lockgate_core::locks::wait::WaitReport;

/// Most deadlocks in the history.
pub const HISTORY_MAX: usize = 100;
/// Most waits that one node reports.
const REPORTED_WAITS_MAX: usize = 10_000;
/// RPC arguments per deadlock: time, cycle, victim, policy.
const ARGS_PER_DEADLOCK: usize = 4;

/// A deadlock that was broken by aborting a call on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokenDeadlock {
    /// Unix time in ms.
    pub at_ms: u64,
    /// The cycle as text, starting with the victim.
    pub cycle: String,
    /// The owner whose call was aborted, or the value of its `SET NX`.
    pub victim: Vec<u8>,
    /// The policy that chose the victim.
    pub policy: &'static str,
}

impl Deadlocks {
    pub(super) fn add_to_history(&self, found: BrokenDeadlock) {
        let mut history = self.history();
        if history.len() == HISTORY_MAX {
            history.pop_back();
        }
        history.push_front(found);
    }

    /// Encodes the newest `max` deadlocks as an RPC response.
    pub fn encode_history(&self, max: usize) -> Vec<Vec<u8>> {
        let history = self.history();
        history.iter().take(max).flat_map(fields).collect()
    }
}

fn fields(found: &BrokenDeadlock) -> [Vec<u8>; ARGS_PER_DEADLOCK] {
    let BrokenDeadlock { at_ms, cycle, victim, policy } = found.clone();
    [at_ms.to_string().into_bytes(), cycle.into_bytes(), victim, policy.into()]
}

impl LockService {
    /// `LOCK.GRAPH`: one entry per wait with a known holder, longest wait first.
    pub(in super::super) async fn graph(&self) -> LockReply {
        let mut edges = self.local_edges().0;
        let responses = self.query_peers(&no_key(), &RpcRequest::WaitEdges, &[]).await;
        edges.extend(responses.received.iter().flat_map(|(_, fields)| Edges::decode(fields).0));
        edges.sort_by_key(|edge| std::cmp::Reverse(edge.waited_ms));
        let replies = edges.into_iter().map(|Edge { waiter, resource, holder, waited_ms }| {
            LockReply::Map(vec![
                ("waiter", LockReply::Bulk(waiter)),
                ("resource", LockReply::Bulk(resource)),
                ("holder", LockReply::Bulk(holder)),
                ("waited", integer(waited_ms)),
            ])
        });
        LockReply::Array(replies.collect())
    }

    pub(in super::super) fn local_edges(&self) -> Edges {
        let waits: Vec<WaitReport> = self.deadlocks.graph().all_waits().take(REPORTED_WAITS_MAX).collect();
        let now = self.now();
        let edges = waits.into_iter().filter_map(|WaitReport { wait, holder: by }| {
            let (_, waited_ms) =
                self.shards.read(&wait.key, |line| line.level_and_wait_ms(wait.id.call, now)).flatten()?;
            let (waiter, resource) = (wait.display_name.to_vec(), wait.key.name.to_vec());
            Some(Edge { waiter, resource, holder: by?.display_name().to_vec(), waited_ms })
        });
        Edges(edges.collect())
    }

    /// `LOCK.DEADLOCKS`: the newest first.
    pub(in super::super) async fn deadlocks(&self, count: Option<u64>) -> LockReply {
        let max = count.map_or(HISTORY_MAX, |count| usize::try_from(count).unwrap_or(HISTORY_MAX)).min(HISTORY_MAX);
        let mut found = self.deadlocks.encode_history(max);
        let responses = self.query_peers(&no_key(), &RpcRequest::Deadlocks(max), &[]).await;
        for (_, fields) in responses.received {
            let whole = fields.len() / ARGS_PER_DEADLOCK * ARGS_PER_DEADLOCK;
            found.extend(fields.into_iter().take(whole));
        }
        let mut entries: Vec<(u64, &[Vec<u8>])> = found
            .chunks_exact(ARGS_PER_DEADLOCK)
            .filter_map(|fields| Some((std::str::from_utf8(&fields[0]).ok()?.parse().ok()?, fields)))
            .collect();
        entries.sort_by_key(|(at_ms, _)| std::cmp::Reverse(*at_ms));
        let replies = entries.into_iter().take(max).map(|(at_ms, fields)| {
            LockReply::Map(vec![
                ("when", integer(at_ms)),
                ("cycle", LockReply::Bulk(fields[1].clone())),
                ("victim", LockReply::Bulk(fields[2].clone())),
                ("policy", LockReply::Bulk(fields[3].clone())),
            ])
        });
        LockReply::Array(replies.collect())
    }
}

/// The placeholder key for RPC requests that concern no key.
pub(super) fn no_key() -> LockKey {
    LockKey::new(0, b"")
}
