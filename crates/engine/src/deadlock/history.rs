//! `LOCK.GRAPH` and `LOCK.DEADLOCKS`: the wait-for graph and the deadlock history of all nodes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::locks::merged_graph::Cycle;
use lockgate_core::locks::wait::Wait;
use lockgate_telemetry::events::LockEventKind;
use parking_lot::Mutex;

use super::Deadlocks;
use super::codec::{Edge, Edges, WAIT_EDGES};
use crate::clock::Clock;
use crate::peers::{Args, Origin, PeerHandler, PeerRpc, Request, number_arg, parse_number};
use crate::reply::{LockReply, integer};
use crate::settings::DeadlockMode;
use crate::shared::Shared;
use crate::stats::Stats;

/// Most deadlocks in the history.
pub const HISTORY_MAX: usize = 100;
/// RPC arguments per deadlock: time, cycle, victim, policy.
const ARGS_PER_DEADLOCK: usize = 4;

/// RPC: returns up to this many recent deadlocks.
const HISTORY: &str = "deadlocks";

/// The deadlocks that were broken on this node, and the reports that merge those of all nodes.
pub struct DeadlockHistory {
    /// Newest first, each as its RPC arguments.
    history: Mutex<VecDeque<[Vec<u8>; ARGS_PER_DEADLOCK]>>,
    broken_count: AtomicU64,
    clock: Clock,
    rpc: Arc<PeerRpc>,
    stats: Arc<Stats>,
    deadlocks: Arc<Deadlocks>,
}

impl DeadlockHistory {
    pub fn new(shared: &Shared, deadlocks: Arc<Deadlocks>) -> Arc<Self> {
        let Shared { clock, rpc, stats, .. } = shared.clone();
        Arc::new(DeadlockHistory {
            history: Mutex::default(),
            broken_count: AtomicU64::new(0),
            clock,
            rpc,
            stats,
            deadlocks,
        })
    }

    /// The number of deadlocks whose victim was on this node.
    pub fn broken_count(&self) -> u64 {
        self.broken_count.load(Ordering::Relaxed)
    }

    /// Logs, counts and publishes a deadlock whose victim was on this node.
    pub fn record_deadlock(&self, cycle: &Cycle, victim: &Wait, line: &str) {
        let (mode, policy) = self.deadlocks.mode_and_policy();
        self.broken_count.fetch_add(1, Ordering::Relaxed);
        let policy = if mode == DeadlockMode::Prevent { "prevent" } else { policy.name() };
        let at_ms = self.clock.unix_ms_at(self.clock.now());
        tracing::warn!(
            cycle = line, victim = %victim.display_name.escape_ascii(), policy, parties = cycle.steps().len(),
            "deadlock detected; aborted one of its calls"
        );
        let what = LockEventKind::Deadlock { cycle: line, policy };
        self.stats.emit_event(what, &victim.key, &victim.display_name, None);
        let mut history = self.history.lock();
        history.truncate(HISTORY_MAX - 1);
        history.push_front([number_arg(at_ms), line.into(), victim.display_name.to_vec(), policy.into()]);
    }

    fn encode_history(&self, max: usize) -> Args {
        self.history.lock().iter().take(max).flatten().cloned().collect()
    }

    /// `LOCK.GRAPH`: one entry per wait with a known holder, longest wait first.
    pub async fn graph_reply(&self) -> LockReply {
        let mut edges = self.deadlocks.local_edges().0;
        let responses = self.rpc.query(Request::new(WAIT_EDGES, [])).await;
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

    /// `LOCK.DEADLOCKS`: the newest first.
    pub async fn history_reply(&self, count: Option<u64>) -> LockReply {
        let max = count.map_or(HISTORY_MAX, |count| usize::try_from(count).unwrap_or(HISTORY_MAX)).min(HISTORY_MAX);
        let mut found = self.encode_history(max);
        let responses = self.rpc.query(Request::new(HISTORY, [number_arg(max)])).await;
        for (_, fields) in responses.received {
            let whole = fields.len() / ARGS_PER_DEADLOCK * ARGS_PER_DEADLOCK;
            found.extend(fields.into_iter().take(whole));
        }
        let mut entries: Vec<(u64, &[Vec<u8>])> = found
            .chunks_exact(ARGS_PER_DEADLOCK)
            .filter_map(|fields| Some((parse_number(&fields[0])?, fields)))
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

impl PeerHandler for DeadlockHistory {
    fn answer(&self, request: &Request, _: &Origin<'_>) -> Option<Args> {
        (request.method == HISTORY).then(|| request.number(0)).flatten().map(|max| self.encode_history(max))
    }
}
