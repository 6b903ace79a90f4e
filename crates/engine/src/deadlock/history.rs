//! `LOCK.GRAPH` and `LOCK.DEADLOCKS`: the wait-for graph and the deadlock history of all nodes.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockgate_core::locks::merged_graph::Cycle;
use lockgate_core::locks::wait::Wait;
use lockgate_telemetry::events::LockEventKind;
use parking_lot::Mutex;

use super::Deadlocks;
use super::codec::WAIT_EDGES;
use crate::peers::{Args, Request, number_arg, parse_number};
use crate::reply::{LockReply, array, bulk, integer};
use crate::settings::DeadlockMode;
use crate::shared::Shared;

const HISTORY_MAX: usize = 100;
/// A deadlock has four fields (time, cycle, victim, policy), and so has an edge of the wait-for graph.
const ARGS_PER_ROW: usize = 4;

/// Asks a peer for its most recent deadlocks. The argument limits their number.
const HISTORY: &str = "deadlocks";

/// Remembers this node's recent deadlocks, and builds the `LOCK.DEADLOCKS` and `LOCK.GRAPH` replies for all nodes.
pub struct DeadlockHistory {
    /// Recent deadlocks, newest first, already encoded as RPC fields.
    history: Mutex<VecDeque<[Vec<u8>; ARGS_PER_ROW]>>,
    shared: Arc<Shared>,
    deadlocks: Arc<Deadlocks>,
}

impl DeadlockHistory {
    pub fn new(shared: Arc<Shared>, deadlocks: Arc<Deadlocks>) -> Self {
        DeadlockHistory { history: Mutex::default(), shared, deadlocks }
    }

    /// Logs, counts and publishes a deadlock whose victim was on this node.
    pub fn record_deadlock(&self, cycle: &Cycle, victim: &Wait, line: &str) {
        let (mode, policy) = *self.deadlocks.policy.lock();
        self.shared.stats.deadlock_count.fetch_add(1, Ordering::Relaxed);
        let policy = if mode == DeadlockMode::Prevent { "prevent" } else { policy.name() };
        let at_ms = self.shared.clock.steady_unix_ms();
        tracing::warn!(
            cycle = line, victim = %victim.display_name.escape_ascii(), policy, parties = cycle.steps().len(),
            "deadlock detected; aborted one of its calls"
        );
        let what = LockEventKind::Deadlock { cycle: line, policy };
        self.shared.stats.emit_event(what, &victim.key, &victim.display_name, None);
        let mut history = self.history.lock();
        history.truncate(HISTORY_MAX - 1);
        history.push_front([number_arg(at_ms), line.into(), victim.display_name.to_vec(), policy.into()]);
    }

    fn encode_history(&self, max: usize) -> Args {
        self.history.lock().iter().take(max).flatten().cloned().collect()
    }

    /// `LOCK.GRAPH`: one entry per wait with a known holder, longest wait first.
    pub async fn graph_reply(&self) -> LockReply {
        let (local, request) = (self.deadlocks.local_edges().concat(), Request::new(WAIT_EDGES, []));
        self.merge_rows(local, request, ["waiter", "resource", "holder", "waited"], 3, usize::MAX).await
    }

    /// Builds the `LOCK.DEADLOCKS` reply, newest deadlock first.
    pub async fn history_reply(&self, count: Option<u64>) -> LockReply {
        let max = count.map_or(HISTORY_MAX, |count| usize::try_from(count).unwrap_or(HISTORY_MAX)).min(HISTORY_MAX);
        let (local, request) = (self.encode_history(max), Request::new(HISTORY, [number_arg(max)]));
        self.merge_rows(local, request, ["when", "cycle", "victim", "policy"], 0, max).await
    }

    /// Merges the `local` rows with the peers' rows, sorts them by `sort_column` in descending order, and returns the first `max`.
    async fn merge_rows(
        &self,
        local: Args,
        request: Request,
        columns: [&'static str; ARGS_PER_ROW],
        sort_column: usize,
        max: usize,
    ) -> LockReply {
        let responses = self.shared.rpc.query(request).await;
        let all = std::iter::once(&local).chain(responses.received.iter().map(|(_, fields)| fields));
        let rows = all.flat_map(|fields| fields.chunks_exact(ARGS_PER_ROW));
        let mut rows: Vec<(u64, _)> = rows.filter_map(|row| Some((parse_number(&row[sort_column])?, row))).collect();
        rows.sort_by_key(|(number, _)| Reverse(*number));
        array(rows.into_iter().take(max).map(|(number, row)| {
            let field = |at: usize| (columns[at], if at == sort_column { integer(number) } else { bulk(&row[at]) });
            LockReply::Map((0..ARGS_PER_ROW).map(field).collect())
        }))
    }

    pub(crate) fn answer_peer(&self, request: &Request) -> Option<Args> {
        (request.method == HISTORY).then(|| request.number(0)).flatten().map(|max| self.encode_history(max))
    }
}
