//! Finds wait cycles across nodes and aborts one call in each.
//!
//! A search starts from a waiting call and queries the nodes in rounds. Each node reports its waiting calls that keep a given lock from
//! being released, so a cycle takes one round each time it crosses nodes. Then every key of the cycle is read. The search runs twice: if
//! both runs find the cycle, all its edges existed at the same time.
//!
//! All nodes choose the same victim for a cycle. Only the victim's node aborts it; other nodes ask that node to verify the cycle.
//!
//! A search breaks one cycle of its call, so a writer that is in a cycle with each of several readers needs several. A silent node adds 200
//! ms to each run. With `fewest_locks`, the search is repeated until each node has answered or is declared dead.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{CallId, FastMap, FastSet, LockKey, OwnerId};
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_core::locks::wait::{HeldBy, Hold, LockWait, WaitReport};
use lockgate_core::mode::{HOLDERS_MAX, LockMode};
use lockgate_core::value::mode_of;
use lockgate_node::Node;
use lockgate_node::peers::response::{BlockingWaits, count_holds_that_fit};
use lockgate_node::peers::{RPC_TIMEOUT, query};
use lockgate_store::HoldSelection;
use lockgate_upstream::router::Router;

use super::DeadlockDetector;
use crate::events::{self, EventStream};
use crate::holds::Holds;
use crate::logic::deadlock::merged_graph::{DeadlockCycle, DeadlockEdge, MergedWaitGraph};
use crate::logic::queue::Event;
use crate::value::parse_holder;
use crate::wait_queues::WaitQueues;
use crate::wait_queues::entry::QueueEffects;

/// How often a deadlock search starts from the new waits. These periodic searches find cycles that span nodes.
const DEADLOCK_SEARCH_INTERVAL_MS: u64 = 200;
/// One in this many periodic deadlock searches starts from all waits, not only from the new ones.
const SEARCHES_PER_FULL_SEARCH: u64 = 25;
/// The pause between finding a cycle and confirming it, which lets an imminent release complete.
const CYCLE_CONFIRM_DELAY_MS: u64 = 40;
/// Limit on the RPC rounds of one deadlock search. A cycle that crosses nodes more often is not found.
const SEARCH_RPC_ROUNDS_MAX: usize = 64;
/// One deadlock search finds at most this many cycles, and leaves the rest to the next search.
const CYCLES_PER_SEARCH_MAX: usize = 64;
const HOLDER_READ_BATCH_SIZE: usize = 64;

#[derive(Default)]
struct FoundCycles {
    cycles: Vec<DeadlockCycle>,
    /// A node did not respond or a key could not be read, so there may be more cycles.
    is_partial: bool,
}

pub struct DeadlockSearch<'a> {
    pub node: &'a Node,
    pub wait_queues: &'a WaitQueues,
    /// Whether a key changes hands many times a second.
    pub is_key_busy: &'a dyn Fn(&LockKey) -> bool,
    pub holds: &'a Holds,
    pub deadlocks: &'a DeadlockDetector,
    pub stream: &'a EventStream,
    /// Starts the timers and scripts that a wait queue asks for after one of its calls was aborted.
    pub execute_effects: &'a dyn Fn(QueueEffects, &LockKey),
    pub router: &'a Rc<Router>,
}

impl DeadlockSearch<'_> {
    /// Searches periodically, and whenever a new wait may close a cycle. Runs on one worker, and idles while detection is off.
    pub async fn run(self) {
        let mut next_round = self.node.clock.now();
        let mut rounds = 0u64;
        loop {
            let is_empty = self.deadlocks.graph.lock().is_empty();
            tokio::select! {
                biased;
                () = self.deadlocks.wake_search.notified() => {}
                () = self.node.clock.sleep_until(next_round), if !is_empty => {}
            }
            let mut starts = std::mem::take(&mut *self.deadlocks.calls_to_search.lock());
            if self.node.clock.now() >= next_round {
                next_round = self.node.clock.now().plus_ms(DEADLOCK_SEARCH_INTERVAL_MS);
                rounds += 1;
                starts.extend(self.take_periodic_starts(rounds.is_multiple_of(SEARCHES_PER_FULL_SEARCH)));
            }
            if !starts.is_empty() {
                self.search(&starts).await;
            }
        }
    }

    /// The waits from which a periodic search starts. A key that keeps changing hands is in no deadlock, so its waits are postponed.
    fn take_periodic_starts(&self, is_full: bool) -> Vec<CallId> {
        let mut graph = self.deadlocks.graph.lock();
        let calls = graph.take_changed_waits(is_full);
        let waits: Vec<_> =
            calls.into_iter().filter_map(|call| Some((call, graph.wait_report(call)?.wait.key))).collect();
        drop(graph);
        let (busy, quiet): (Vec<_>, Vec<_>) = waits.into_iter().partition(|(_, key)| (self.is_key_busy)(key));
        self.reschedule_search(&busy.into_iter().map(|(call, _)| call).collect());
        quiet.into_iter().map(|(call, _)| call).collect()
    }

    async fn search(&self, starts: &FastSet<CallId>) {
        let first = self.find_cycles(starts).await;
        if first.is_partial {
            self.reschedule_search(starts);
        }
        if first.cycles.is_empty() {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(CYCLE_CONFIRM_DELAY_MS)).await;
        let local_calls = |cycle: &DeadlockCycle| self.local_waits(cycle).map(|wait| wait.id.call).collect::<Vec<_>>();
        let starts: FastSet<CallId> = first.cycles.iter().flat_map(local_calls).collect();
        let second = self.find_cycles(&starts).await;
        let mut aborted: FastSet<CallId> = FastSet::default();
        for cycle in &first.cycles {
            let is_confirmed = second.cycles.contains(cycle);
            // One victim may break several cycles.
            if is_confirmed && !local_calls(cycle).iter().any(|call| aborted.contains(call)) {
                aborted.extend(self.abort_victim(cycle).await);
            }
        }
        self.reschedule_search(&starts);
    }

    /// Includes these waits in the next periodic search.
    fn reschedule_search(&self, starts: &FastSet<CallId>) {
        let mut graph = self.deadlocks.graph.lock();
        starts.iter().for_each(|call| graph.mark_changed(*call));
    }

    /// Queries all nodes afresh, and finds the cycles that contain one of the local calls in `starts`.
    async fn find_cycles(&self, starts: &FastSet<CallId>) -> FoundCycles {
        let is_alone = self.node.membership.is_alone();
        let starts: Vec<WaitReport> = {
            let mut graph = self.deadlocks.graph.lock();
            let is_complete = is_alone && !graph.has_wait_for_readers();
            let mut may_be_in_cycle =
                |call: &CallId| !is_complete || (graph.is_caller_awaited(*call) && graph.find_cycle(*call).is_some());
            let starts: Vec<CallId> = starts.iter().copied().filter(|call| may_be_in_cycle(call)).collect();
            starts.into_iter().filter_map(|call| graph.wait_report(call)).collect::<Vec<WaitReport>>()
        };
        let starts: Vec<_> =
            starts.into_iter().filter_map(|report| self.deadlocks.with_current_priority(report)).collect();
        if starts.is_empty() {
            return FoundCycles::default();
        }
        let (merged, mut is_partial) = self.collect_wait_graph(&starts).await;
        let mut cycles: Vec<DeadlockCycle> = Vec::new();
        let visited = merged.waits();
        for start in starts.iter().filter(|start| visited.contains(&start.wait.id)) {
            if let Some(cycle) = merged.find_cycle(start).filter(|cycle| !cycles.contains(cycle)) {
                cycles.push(cycle);
            }
            if cycles.len() == CYCLES_PER_SEARCH_MAX {
                is_partial = true;
                break;
            }
        }
        let read = self.read_cycle_holders(&cycles).await;
        let is_intact = |cycle: &DeadlockCycle| {
            cycle.edges().iter().all(|step| read.get(&step.hold_key()) == Some(&step.holder))
                && self.local_waits(cycle).all(|wait| self.is_still_waiting(wait))
        };
        is_partial |= retain_reporting_removal(&mut cycles, is_intact);
        FoundCycles { cycles, is_partial }
    }

    /// Builds the part of the cross-node wait-for graph that is reachable from `starts`. Also returns whether a node failed to respond.
    async fn collect_wait_graph(&self, starts: &[WaitReport]) -> (MergedWaitGraph, bool) {
        let mut merged = MergedWaitGraph::default();
        let mut queried = FastSet::default();
        let mut silent = Vec::new();
        let mut todo: FastSet<Hold> = starts.iter().filter_map(WaitReport::awaited_hold).collect();
        for _ in 0..SEARCH_RPC_ROUNDS_MAX {
            let (groups, mut holds): (Vec<Hold>, Vec<Hold>) =
                todo.drain().partition(|hold| matches!(hold.holder, HeldBy::Readers { .. }));
            for group in groups {
                let readers = self.read_awaited_readers(&group.key).await;
                holds.extend(readers.iter().map(|holder| Hold { key: group.key.clone(), holder: holder.clone() }));
                merged.set_readers(group.clone(), readers);
                queried.insert(group);
            }
            merge_node_waits(
                &mut merged,
                &self.node.membership.local_node().id,
                self.deadlocks.waits_blocking_holds(&holds),
            );
            let mut rest = &holds[..];
            while !rest.is_empty() && !self.node.membership.is_alone() {
                let fit = count_holds_that_fit(rest);
                let chunk = &rest[..fit];
                // A hold whose names exceed the request size limit is skipped.
                rest = &rest[fit.max(1)..];
                if chunk.is_empty() {
                    continue;
                }
                let request = query::BlockingWaits { holds: chunk.to_vec() };
                let responses = self.node.rpc.query_all_except(request, &silent).await;
                silent.extend(responses.silent_peers);
                for (node, waits) in responses.received {
                    merge_node_waits(&mut merged, &node, waits);
                }
            }
            queried.extend(holds);
            todo.extend(merged.awaited_holds().difference(&queried).cloned());
            if todo.is_empty() {
                break;
            }
        }
        (merged, !silent.is_empty())
    }

    /// The holders of the shared lock `key`, if its first waiter is not shared. That waiter, and all behind it, then wait for each of them.
    async fn read_awaited_readers(&self, key: &LockKey) -> Vec<HeldBy> {
        let responses = self.node.rpc.query_all(query::FirstWaiter { key: key.clone() }).await;
        let remote = responses.values().flatten().copied();
        let first = remote.chain(self.wait_queues.read_queue(key, |queue| queue.first_waiter()).flatten()).min();
        if first.is_none_or(|(_, is_shared)| is_shared) {
            return Vec::new();
        }
        let service = self.router.service_caller(key.db);
        let read =
            self.node.store.read_holds(&service, key, HoldSelection::Some(HOLDERS_MAX)).await.unwrap_or_default();
        let shared = read.holds.iter().filter(|hold| mode_of(&hold.value) == LockMode::SHARED);
        shared.filter_map(|hold| parse_holder(&hold.value)).collect()
    }

    fn is_still_waiting(&self, wait: &LockWait) -> bool {
        self.wait_queues.read_queue(&wait.key, |queue| queue.is_waiting(wait.id.call)).unwrap_or(false)
    }

    fn local_waits<'a>(&'a self, cycle: &'a DeadlockCycle) -> impl Iterator<Item = &'a LockWait> {
        cycle.edges().iter().map(|step| &step.wait).filter(|wait| wait.id.node == self.node.membership.local_node().id)
    }

    /// Reads the current holder of each key in `cycles` from the upstream. Keys that cannot be read are omitted.
    async fn read_cycle_holders(&self, cycles: &[DeadlockCycle]) -> FastMap<LockKey, HeldBy> {
        let keys: FastSet<LockKey> = cycles.iter().flat_map(DeadlockCycle::edges).map(DeadlockEdge::hold_key).collect();
        let keys: Vec<&LockKey> = keys.iter().collect();
        let store = &self.node.store;
        let service = |key: &LockKey| self.router.service_caller(key.db);
        let mut read = FastMap::default();
        for chunk in keys.chunks(HOLDER_READ_BATCH_SIZE) {
            let reads = chunk.iter().map(async |key| store.read_confirmed_holder(&service(key), key).await);
            for (key, held) in chunk.iter().zip(join_all(reads).await) {
                let Ok(held) = held else { continue };
                let value = held.as_ref().map(|held| &*held.value);
                self.deadlocks.on_holder_observed(key, value);
                read.extend(value.and_then(|value| self.holds.holder_of(key, value)).map(|by| ((*key).clone(), by)));
            }
        }
        read
    }

    /// Aborts the victim if it is local, and returns its call. Otherwise asks the victim's node to verify the cycle.
    async fn abort_victim(&self, cycle: &DeadlockCycle) -> Option<CallId> {
        let policy = self.node.settings.live.deadlock_policy().victim;
        let locks = match policy {
            VictimPolicy::FewestLocks => self.count_locks_by_owner(cycle).await?,
            _ => FastMap::default(),
        };
        let count = |wait: &LockWait| wait.owner.as_ref().and_then(|owner| locks.get(owner)).copied().unwrap_or(0);
        let victim = cycle.victim(policy, count)?;
        let call = victim.id.call;
        if victim.id.node != self.node.membership.local_node().id {
            let request = query::VerifyVictim { call };
            self.node.rpc.query_nodes(RPC_TIMEOUT, vec![victim.id.node.clone()], request).await;
            return None;
        }
        let event = Event::Abort { call, cycle: Arc::new(cycle.to_aborted(&victim.id)) };
        let effects = self.wait_queues.dispatch_event(&victim.key, event, None, self.node.clock.now())?;
        let has_ended = effects.answered_count > 0;
        if has_ended {
            let policy = self.node.settings.live.deadlock_policy();
            let policy = if policy.prevents { "prevent" } else { policy.victim.name() };
            self.stream.emit(events::Event::Deadlock { cycle, victim, policy }, self.node.clock.now());
        }
        (self.execute_effects)(effects, &victim.key);
        has_ended.then_some(call)
    }

    /// Counts the locks of each owner in `cycle` on all nodes, and verifies each lock upstream. Returns `None` if a peer did not respond:
    /// with incomplete counts, nodes could choose different victims. Later searches retry until the peer responds or is declared dead.
    async fn count_locks_by_owner(&self, cycle: &DeadlockCycle) -> Option<FastMap<OwnerId, u64>> {
        let DeadlockSearch { node, holds, .. } = self;
        let Node { store, rpc, .. } = node;
        let service = |key: &LockKey| self.router.service_caller(key.db);
        let mut locks = FastMap::default();
        for owner in cycle.edges().iter().filter_map(|step| step.wait.owner.as_ref()) {
            let mut keys: FastSet<LockKey> = self.deadlocks.keys_held_by(owner).into_iter().collect();
            let responses = rpc.query_all(query::LocksOfOwner { owner: owner.clone() }).await;
            let reachable = rpc.split_by_reachability(&[]).0;
            let is_incomplete = responses.silent_peers.iter().any(|node| reachable.contains(node));
            if is_incomplete {
                return None;
            }
            keys.extend(responses.values().flatten().cloned());
            // The owner also holds the keys that others in the cycle wait for.
            let awaited = cycle.edges().iter().filter(|step| step.holder.display_name() == owner.as_bytes());
            keys.extend(awaited.map(DeadlockEdge::hold_key));
            let keys: Vec<LockKey> = keys.into_iter().collect();
            let mut held = 0;
            for chunk in keys.chunks(HOLDER_READ_BATCH_SIZE) {
                let reads = chunk.iter().map(async |key| store.read_holder(&service(key), key, true).await);
                for (key, value) in chunk.iter().zip(join_all(reads).await) {
                    let Ok(value) = value else { continue };
                    match value.as_ref().and_then(|held| parse_holder(&held.value)) {
                        Some(HeldBy::Owner { owner: holder, .. }) if holder == *owner => held += 1,
                        _ => holds.drop_from_owner_index(owner, key),
                    }
                }
            }
            locks.insert(owner.clone(), held);
        }
        Some(locks)
    }
}

fn merge_node_waits(
    merged: &mut MergedWaitGraph,
    node: &Arc<str>,
    BlockingWaits { edges, holder_connections }: BlockingWaits,
) {
    merged.add_edges(edges);
    for (hold, connection) in holder_connections {
        merged.record_holder_connection(hold, node.clone(), connection);
    }
}

/// Retains the items that satisfy `condition`, and returns whether any was removed.
fn retain_reporting_removal<T>(all: &mut Vec<T>, condition: impl Fn(&T) -> bool) -> bool {
    let before = all.len();
    all.retain(condition);
    all.len() < before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retain_reports_whether_it_removed_anything() {
        let mut all = vec![1, 2, 3];
        assert!(!retain_reporting_removal(&mut all, |one| *one > 0));
        assert!(retain_reporting_removal(&mut all, |one| *one != 2));
        assert_eq!(all, [1, 3]);
    }
}
