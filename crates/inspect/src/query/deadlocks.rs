//! `LOCK.GRAPH` and `LOCK.DEADLOCKS`: the wait-for graph and the deadlock history of all nodes. A caller who may not read all keys
//! gets only what concerns its own keys in its database.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey};
use lockgate_locks::context::RequestContext;
use lockgate_locks::deadlock::DeadlockDetector;
use lockgate_locks::events::Event;
use lockgate_node::Node;
use lockgate_node::clock::Clock;
use lockgate_node::peers::response::{GraphEdge, PastDeadlock, Texts};
use lockgate_node::peers::{RPC_RESPONSE_BYTES_MAX, Rows, query, take_up_to_bytes};
use lockgate_node::reply::{CallResult, LockReply, array, bulk, integer};
use parking_lot::Mutex;

use super::name_access::{NameAccess, retain_readable};
use super::outage::name_missing_nodes;

const HISTORY_MAX: usize = 100;

/// The deadlocks whose victim was on this node.
pub struct RecentDeadlocks {
    /// Newest first, each with the keys that its text names.
    entries: Mutex<VecDeque<(PastDeadlock, Vec<LockKey>)>>,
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
            let past =
                PastDeadlock { at_ms, cycle: line.into(), victim: victim.display_name.to_vec(), policy: policy.into() };
            entries.push_front((past, cycle.edges().iter().map(|edge| edge.wait.key.lock().into_owned()).collect()));
        }
    }
}

/// Builds the `LOCK.DEADLOCKS` and `LOCK.GRAPH` replies for all nodes.
pub struct DeadlockReports<'a> {
    pub node: &'a Node,
    pub recent: &'a RecentDeadlocks,
    pub deadlocks: &'a DeadlockDetector,
    pub name_access: &'a NameAccess,
}

impl DeadlockReports<'_> {
    pub fn local_history(&self, max: usize) -> Vec<PastDeadlock> {
        self.recent.entries.lock().iter().take(max).map(|(past, _)| past.clone()).collect()
    }

    /// The deadlocks whose keys are all in `db`, with the names of those keys.
    pub fn history_in_db(&self, db: Db) -> Rows<(PastDeadlock, Texts)> {
        let entries = self.recent.entries.lock();
        let in_db = entries.iter().filter(|(_, keys)| keys.iter().all(|key| key.db == db));
        let rows = in_db.map(|(past, keys)| (past.clone(), Texts(keys.iter().map(|key| key.name.to_vec()).collect())));
        let size =
            |(past, names): &(PastDeadlock, Texts)| past.cycle.len() + names.0.iter().map(Vec::len).sum::<usize>();
        Rows(take_up_to_bytes(rows, RPC_RESPONSE_BYTES_MAX, size).collect())
    }

    pub fn edges_for_peer(&self, db: Option<Db>) -> Rows<GraphEdge> {
        fit_into_response(self.deadlocks.local_graph_edges(db))
    }

    /// `LOCK.GRAPH`: one entry per wait with a known holder, longest wait first.
    pub async fn wait_graph_reply(&self, ctx: &RequestContext) -> CallResult {
        let only_db = (!self.name_access.may_read_all(ctx).await).then_some(ctx.db);
        let mut edges = self.deadlocks.local_graph_edges(only_db);
        let responses = match only_db {
            None => self.node.rpc.query_all(query::WaitEdges {}).await,
            Some(db) => self.node.rpc.query_all(query::WaitEdgesInDb { db }).await,
        };
        edges.extend(responses.received.into_iter().flat_map(|(_, rows)| rows.0));
        if only_db.is_some() {
            retain_readable(ctx, &mut edges, |edge| std::slice::from_ref(&edge.lock_name)).await?;
        }
        edges.sort_by_key(|edge| Reverse(edge.waited_ms));
        let row =
            |edge: &GraphEdge| [bulk(&edge.waiter), bulk(&edge.lock_name), bulk(&edge.holder), integer(edge.waited_ms)];
        let rows = edges.iter().map(row).collect();
        Ok(table_reply(["waiter", "resource", "holder", "waited"], rows, &responses.silent_peers))
    }

    /// Builds the `LOCK.DEADLOCKS` reply, newest deadlock first.
    pub async fn history_reply(&self, ctx: &RequestContext, count: Option<u64>) -> CallResult {
        let max = count.map_or(HISTORY_MAX, |count| usize::try_from(count).unwrap_or(HISTORY_MAX)).min(HISTORY_MAX);
        let (mut deadlocks, mut missing) = if self.name_access.may_read_all(ctx).await {
            let responses = self.node.rpc.query_all(query::DeadlockHistory { max }).await;
            let mut all = self.local_history(max);
            all.extend(responses.received.into_iter().flat_map(|(_, rows)| rows.0));
            (all, responses.silent_peers)
        } else {
            let responses = self.node.rpc.query_all(query::DeadlocksInDb { db: ctx.db }).await;
            let Rows(mut own) = self.history_in_db(ctx.db);
            own.extend(responses.received.into_iter().flat_map(|(_, rows)| rows.0));
            retain_readable(ctx, &mut own, |(_, names)| &names.0).await?;
            (own.into_iter().map(|(past, _)| past).collect(), responses.silent_peers)
        };
        let departed = self.node.membership.roster().departed_peers(self.node.clock.now());
        // `status` takes a running node that is named here for a silent one.
        missing.extend(departed.into_iter().filter(|id| !self.node.membership.is_live_peer(id)));
        deadlocks.sort_by_key(|deadlock| Reverse(deadlock.at_ms));
        let row =
            |past: &PastDeadlock| [integer(past.at_ms), bulk(&past.cycle), bulk(&past.victim), bulk(&past.policy)];
        let rows = deadlocks.iter().take(max).map(row).collect();
        Ok(table_reply(["when", "cycle", "victim", "policy"], rows, &missing))
    }
}

fn fit_into_response(edges: Vec<GraphEdge>) -> Rows<GraphEdge> {
    let size = |edge: &GraphEdge| edge.waiter.len() + edge.lock_name.len() + edge.holder.len();
    Rows(take_up_to_bytes(edges, RPC_RESPONSE_BYTES_MAX, size).collect())
}

/// A map for each of `rows`. If there are none and a peer is missing, one row of nils names that peer.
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
