//! Runs the slow parts of a search on all nodes, away from the threads that serve locks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join;
use lockgate_core::domain::LockKey;
use lockgate_node::Node;
use lockgate_node::peers::{Query, RpcOrigin, RpcResponses};
use tokio::sync::Semaphore;

use super::gaps::{Gap, Gaps};
use crate::history::HistoryLog;

/// For one node's part, including its wait for a turn.
const SEARCH_TIME: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = SEARCH_TIME.saturating_add(Duration::from_secs(1));
const SEARCHES_AT_ONCE: usize = 2;

pub struct Searcher {
    pub(super) node: Arc<Node>,
    pub(super) history: Arc<HistoryLog>,
    turns: Arc<Semaphore>,
}

impl Searcher {
    pub fn new(node: Arc<Node>, history: Arc<HistoryLog>) -> Self {
        Searcher { node, history, turns: Arc::new(Semaphore::new(SEARCHES_AT_ONCE)) }
    }

    /// The Unix time up to which the memory can lack events of `key`, or of any key.
    pub(super) fn memory_start_ms(&self, key: Option<&LockKey>) -> u64 {
        let dropped_until = key.map_or_else(|| self.history.any_dropped_until(), |key| self.history.dropped_until(key));
        if self.history.is_enabled() { self.node.clock.unix_ms_at(dropped_until.unwrap_or_default()) } else { u64::MAX }
    }

    /// `search` gets its deadline. `None` if it has not had its turn by then.
    pub(super) async fn run_blocking<T: Send + 'static>(
        self: Arc<Self>,
        search: impl FnOnce(&Searcher, Instant) -> T + Send + 'static,
    ) -> Option<T> {
        let deadline = Instant::now() + SEARCH_TIME;
        let turn = tokio::time::timeout(SEARCH_TIME, self.turns.clone().acquire_owned()).await.ok()?.ok()?;
        let run = move || {
            // The thread keeps the turn, because it goes on if the client leaves.
            let _turn = turn;
            search(&self, deadline)
        };
        tokio::task::spawn_blocking(run).await.ok()
    }

    /// The response of each node, where `local` gives this node's. Adds those that give none to `gaps`, and does not ask them again.
    pub(super) async fn ask_all<Q: Query>(
        &self,
        request: Q,
        local: impl Future<Output = Option<Q::Response>>,
        gaps: &mut Gaps,
    ) -> Vec<(Arc<str>, Q::Response)> {
        let (peers, unreachable) = self.node.rpc.split_by_reachability(&gaps.silent_nodes());
        let remote = async {
            if peers.is_empty() {
                return RpcResponses::default();
            }
            self.node.rpc.query_nodes(RESPONSE_TIMEOUT, peers, request).await
        };
        let (RpcResponses { mut received, silent_peers }, local) = join(remote, local).await;
        silent_peers.iter().chain(&unreachable).for_each(|node| gaps.add(node, Gap::Silent));
        let me = &self.node.membership.local_node().id;
        match local {
            Some(response) => received.push((me.clone(), response)),
            None => gaps.add(me, Gap::Busy),
        }
        received
    }

    /// Sends nothing if `response` gives nothing, so that the peer names this node as missing.
    pub(super) fn respond_later<Q: Query>(
        &self,
        response: impl Future<Output = Option<Q::Response>> + Send + 'static,
        origin: &RpcOrigin<'_>,
    ) {
        let rpc = self.node.rpc.clone();
        let peer = origin.sender_id.to_owned();
        let request_id = origin.request_id;
        self.node.tasks.spawn(Box::pin(async move {
            if let Some(response) = response.await {
                rpc.respond::<Q>(&peer, request_id, &response);
            }
        }));
    }
}
