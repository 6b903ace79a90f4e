//! `LOCK.GRAPH` and `LOCK.DEADLOCKS`: the wait-for graph and the deadlock history of all nodes.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;

use lockgate_locks::deadlock::DeadlockDetector;
use lockgate_locks::events::Event;
use lockgate_node::clock::Clock;
use lockgate_node::peers::response::{GraphEdge, PastDeadlock};
use lockgate_node::peers::{PeerRpc, RPC_RESPONSE_BYTES_MAX, Rows, query, take_up_to_bytes};
use lockgate_node::reply::{LockReply, array, bulk, integer};
use parking_lot::Mutex;

use super::outage::name_missing_nodes;

const HISTORY_MAX: usize = 100;

/// The deadlocks whose victim was on this node.
pub struct RecentDeadlocks {
    /// Newest first.
    entries: Mutex<VecDeque<PastDeadlock>>,
    clock: Clock,
}

impl RecentDeadlocks {
    pub fn new(clock: Clock) -> Self {
        RecentDeadlocks { entries: Mutex::default(), clock }
    }

    #[inline]
    pub fn on_event(&self, event: &Event<'_>) {
        if let Event::Deadlock { cycle, victim, policy } = *event {
            let at_ms = self.clock.steady_unix_ms();
            let line = cycle.describe(&victim.id);
            let mut entries = self.entries.lock();
            entries.truncate(HISTORY_MAX - 1);
            entries.push_front(PastDeadlock {
                at_ms,
                cycle: line.into(),
                victim: victim.display_name.to_vec(),
                policy: policy.into(),
            });
        }
    }
}

/// Builds the `LOCK.DEADLOCKS` and `LOCK.GRAPH` replies for all nodes.
pub struct DeadlockReports<'a> {
    pub rpc: &'a PeerRpc,
    pub recent: &'a RecentDeadlocks,
    pub deadlocks: &'a DeadlockDetector,
}

impl DeadlockReports<'_> {
    pub fn local_history(&self, max: usize) -> Vec<PastDeadlock> {
        self.recent.entries.lock().iter().take(max).cloned().collect()
    }

    pub fn edges_for_peer(&self) -> Rows<GraphEdge> {
        fit_into_response(self.deadlocks.local_graph_edges())
    }

    /// `LOCK.GRAPH`: one entry per wait with a known holder, longest wait first.
    pub async fn wait_graph_reply(&self) -> LockReply {
        let mut edges = self.deadlocks.local_graph_edges();
        let responses = self.rpc.query_all(query::WaitEdges {}).await;
        edges.extend(responses.received.into_iter().flat_map(|(_, rows)| rows.0));
        edges.sort_by_key(|edge| Reverse(edge.waited_ms));
        let row =
            |edge: &GraphEdge| [bulk(&edge.waiter), bulk(&edge.lock_name), bulk(&edge.holder), integer(edge.waited_ms)];
        table_reply(
            ["waiter", "resource", "holder", "waited"],
            edges.iter().map(row).collect(),
            &responses.silent_peers,
        )
    }

    /// Builds the `LOCK.DEADLOCKS` reply, newest deadlock first.
    pub async fn history_reply(&self, count: Option<u64>) -> LockReply {
        let max = count.map_or(HISTORY_MAX, |count| usize::try_from(count).unwrap_or(HISTORY_MAX)).min(HISTORY_MAX);
        let mut deadlocks = self.local_history(max);
        let responses = self.rpc.query_all(query::DeadlockHistory { max }).await;
        deadlocks.extend(responses.received.into_iter().flat_map(|(_, rows)| rows.0));
        deadlocks.sort_by_key(|deadlock| Reverse(deadlock.at_ms));
        let row =
            |past: &PastDeadlock| [integer(past.at_ms), bulk(&past.cycle), bulk(&past.victim), bulk(&past.policy)];
        let rows = deadlocks.iter().take(max).map(row).collect();
        table_reply(["when", "cycle", "victim", "policy"], rows, &responses.silent_peers)
    }
}

fn fit_into_response(edges: Vec<GraphEdge>) -> Rows<GraphEdge> {
    let size = |edge: &GraphEdge| edge.waiter.len() + edge.lock_name.len() + edge.holder.len();
    Rows(take_up_to_bytes(edges, RPC_RESPONSE_BYTES_MAX, size).collect())
}

/// A map for each of `rows`. If there are none and a peer is silent, one row of nils names that peer.
fn table_reply(columns: [&'static str; 4], mut rows: Vec<[LockReply; 4]>, silent_peers: &[Arc<str>]) -> LockReply {
    if rows.is_empty() && !silent_peers.is_empty() {
        rows.push(columns.map(|_| LockReply::Nil));
    }
    let to_map = |row: [LockReply; 4]| LockReply::Map(columns.into_iter().zip(row).collect());
    array(rows.into_iter().map(|row| name_missing_nodes(to_map(row), silent_peers)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edges_are_sent_up_to_the_size_limit() {
        let name = vec![b'x'; 2000];
        let edge = GraphEdge { waiter: name.clone(), lock_name: name.clone(), holder: name, waited_ms: 1 };
        let sent = |count| fit_into_response(vec![edge.clone(); count]).0.len();
        assert_eq!([1, 100, 200].map(sent), [1, 100, RPC_RESPONSE_BYTES_MAX / 6000]);
    }
}
