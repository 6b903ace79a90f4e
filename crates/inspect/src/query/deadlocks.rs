//! `LOCK.GRAPH` and `LOCK.DEADLOCKS`: the wait-for graph and the deadlock history of all nodes.

use std::cmp::Reverse;
use std::collections::VecDeque;

use lockgate_locks::deadlock::DeadlockDetector;
use lockgate_locks::events::Event;
use lockgate_node::clock::Clock;
use lockgate_node::peers::{PeerRpc, RpcArgs, RpcRequest, encode_number, parse_number};
use lockgate_node::reply::{LockReply, array, bulk, integer};
use parking_lot::Mutex;

use super::outage::name_missing_nodes;

const HISTORY_MAX: usize = 100;
/// A deadlock has four fields (time, cycle, victim, policy), and so has an edge of the wait-for graph.
const REPORT_COLUMN_COUNT: usize = 4;

/// The deadlocks whose victim was on this node.
pub struct RecentDeadlocks {
    /// Newest first, already encoded as RPC fields.
    entries: Mutex<VecDeque<[Vec<u8>; REPORT_COLUMN_COUNT]>>,
    clock: Clock,
}

impl RecentDeadlocks {
    pub fn new(clock: Clock) -> Self {
        RecentDeadlocks { entries: Mutex::default(), clock }
    }

    #[inline]
    pub fn on_event(&self, event: &Event<'_>) {
        if let Event::Deadlock { cycle, victim, policy } = *event {
            let (at_ms, line) = (self.clock.steady_unix_ms(), cycle.describe(&victim.id));
            let mut entries = self.entries.lock();
            entries.truncate(HISTORY_MAX - 1);
            entries.push_front([encode_number(at_ms), line.into(), victim.display_name.to_vec(), policy.into()]);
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
    pub fn encode_history(&self, max: usize) -> RpcArgs {
        self.recent.entries.lock().iter().take(max).flatten().cloned().collect()
    }

    /// `LOCK.GRAPH`: one entry per wait with a known holder, longest wait first.
    pub async fn wait_graph_reply(&self) -> LockReply {
        let local = self.deadlocks.local_graph_rows().concat();
        let request = RpcRequest::WaitEdges;
        self.merge_peer_rows(local, request, ["waiter", "resource", "holder", "waited"], 3, usize::MAX).await
    }

    /// Builds the `LOCK.DEADLOCKS` reply, newest deadlock first.
    pub async fn history_reply(&self, count: Option<u64>) -> LockReply {
        let max = count.map_or(HISTORY_MAX, |count| usize::try_from(count).unwrap_or(HISTORY_MAX)).min(HISTORY_MAX);
        let local = self.encode_history(max);
        let request = RpcRequest::DeadlockHistory { max };
        self.merge_peer_rows(local, request, ["when", "cycle", "victim", "policy"], 0, max).await
    }

    /// Merges the `local` rows with the peers' rows, sorts them by `sort_column` in descending order, and returns the first `max`. If there
    /// are none and a peer is silent, one row of nils names it.
    async fn merge_peer_rows(
        &self,
        local: RpcArgs,
        request: RpcRequest,
        columns: [&'static str; REPORT_COLUMN_COUNT],
        sort_column: usize,
        max: usize,
    ) -> LockReply {
        let responses = self.rpc.query_all(request).await;
        let all = std::iter::once(&local).chain(responses.received.iter().map(|(_, fields)| fields));
        let rows = all.flat_map(|fields| fields.as_chunks::<REPORT_COLUMN_COUNT>().0);
        let mut rows: Vec<(u64, _)> = rows.filter_map(|row| Some((parse_number(&row[sort_column])?, row))).collect();
        rows.sort_by_key(|(number, _)| Reverse(*number));
        if rows.is_empty() && !responses.silent_peers.is_empty() {
            let notice = LockReply::Map(columns.map(|name| (name, LockReply::Nil)).into());
            return array([name_missing_nodes(notice, &responses.silent_peers)]);
        }
        array(rows.into_iter().take(max).map(|(number, row)| {
            let field = |at: usize| (columns[at], if at == sort_column { integer(number) } else { bulk(&row[at]) });
            let row = LockReply::Map((0..REPORT_COLUMN_COUNT).map(field).collect());
            name_missing_nodes(row, &responses.silent_peers)
        }))
    }
}
