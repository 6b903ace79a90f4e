//! This node's wait-for graph: its waiting calls and the holders that they wait for. `search` finds cycles across nodes and aborts one call
//! in each.
//!
//! The graph is only a hint, because its holders come from earlier reads of the keys. Before a call is aborted, every wait in the cycle is
//! verified on its node and every key is read, twice.

mod search;

pub use search::DeadlockSearch;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lockgate_core::domain::{CallId, Db, FastSet, LockKey, MonotonicTime, OwnerId, PriorityLevel};
use lockgate_core::locks::ValueSpec;
use lockgate_core::locks::rank::WaiterRank;
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_core::locks::wait::{Hold, LockWait, WaitEdge, WaitId, WaitReport};
use lockgate_node::clock::Clock;
use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::Membership;
use lockgate_node::peers::response::{BlockingWaits, GraphEdge};
use lockgate_node::settings::LockSettings;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::holds::Holds;
use crate::logic::deadlock::wait_graph::WaitGraph;
use crate::logic::queue::AcquireRequest;
use crate::wait_queues::WaitQueues;

/// Limit on the calls queued for an immediate deadlock search. The next periodic search covers the rest.
const PENDING_SEARCHES_MAX: usize = 4096;
/// A node reports at most this many locks of one owner for the `fewest_locks` victim policy.
const LOCKS_COUNTED_PER_OWNER: usize = 128;
/// A node contributes at most this many waits to `LOCK.GRAPH`.
const REPORTED_WAITS_MAX: usize = 10_000;

/// This node's wait-for graph, and the waiting calls that are queued for a deadlock search.
pub struct DeadlockDetector {
    settings: Arc<LockSettings>,
    graph: Mutex<WaitGraph>,
    /// The number of waits in `graph`. Lets uncontended grants skip its mutex.
    wait_count: AtomicUsize,
    calls_to_search: Mutex<FastSet<CallId>>,
    wake_search: Notify,
    clock: Clock,
    membership: Arc<Membership>,
    wait_queues: Arc<WaitQueues>,
    holds: Arc<Holds>,
}

impl DeadlockDetector {
    pub fn new(
        settings: Arc<LockSettings>,
        clock: Clock,
        membership: Arc<Membership>,
        wait_queues: Arc<WaitQueues>,
        holds: Arc<Holds>,
    ) -> Self {
        DeadlockDetector {
            settings,
            graph: Mutex::default(),
            wait_count: AtomicUsize::new(0),
            calls_to_search: Mutex::default(),
            wake_search: Notify::new(),
            clock,
            membership,
            wait_queues,
            holds,
        }
    }

    /// Has the holds indexed by owner while the victim policy counts an owner's locks.
    pub fn update_owner_index(&self) {
        let counts_locks = self.settings.live.deadlock_policy().victim == VictimPolicy::FewestLocks;
        self.holds.set_indexes_owners(counts_locks && !self.is_off());
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn wait_count(&self) -> usize {
        self.wait_count.load(Ordering::SeqCst)
    }

    pub fn is_off(&self) -> bool {
        !self.settings.live.detects_deadlocks()
    }

    /// Records in the wait-for graph that `connection` acquired the hold `id`. The hold must already be in the table of holds, where later
    /// waiters look it up.
    pub fn record_hold_connection(&self, key: &LockKey, id: impl FnOnce() -> HoldId, connection: u64) {
        if self.wait_count.load(Ordering::SeqCst) == 0 {
            return;
        }
        // A waiter may have seen the value before this node recorded which connection took the lock.
        let mut graph = self.graph.lock();
        if let Some(known) = graph.holder(key).filter(|known| HoldId::from_holder(known) == id()).cloned() {
            graph.set_holder(key, Some(known), Some(connection));
        }
    }

    /// Starts tracking the releases pipelined behind a blocking call of `connection`. `None` if deadlock detection is off.
    pub fn track_pipelined_releases(self: &Arc<Self>, connection_id: u64) -> Option<PipelinedReleases> {
        (!self.is_off()).then(|| PipelinedReleases {
            deadlocks: self.clone(),
            connection_id,
            releases: Vec::new(),
            count_in_graph: 0,
        })
    }

    /// Adds a waiting call to the graph. Its acquire attempt found `value` in the key at `arrival_us`, by the upstream's clock.
    pub fn register_wait(
        self: &Arc<Self>,
        request: &AcquireRequest,
        key: &LockKey,
        connection: u64,
        value: Option<&[u8]>,
        arrival_us: u64,
    ) -> Option<WaitGraphGuard> {
        // A wait for a counted lock, or for any of several, can end without the holder at hand, and is never reported as a deadlock.
        if self.is_off() || request.value_spec.mode().limit().is_some() || request.alternative.is_some() {
            return None;
        }
        let owner = match &request.value_spec {
            ValueSpec::Lock { owner, .. } => Some(owner.clone()),
            ValueSpec::SetNx { .. } => None,
        };
        let id = WaitId { node: self.membership.local_node().id.clone(), call: request.call };
        let display_name = match &request.value_spec {
            ValueSpec::Lock { owner, .. } => owner.to_shared_bytes(),
            ValueSpec::SetNx { value, .. } => self.holds.shown_owner(key, value, None).into(),
        };
        let priority = request.priority;
        let wait =
            LockWait { id, connection, owner, display_name, key: key.clone(), priority, started_at_us: arrival_us };
        self.wait_count.fetch_add(1, Ordering::SeqCst);
        let mut graph = self.graph.lock();
        graph.add_wait(wait);
        if value.is_some() || self.last_watched_value(key).is_some() {
            self.set_holder(&mut graph, key, value);
        }
        drop(graph);
        self.schedule_deadlock_search([request.call]);
        // Starts the periodic search, which sleeps while the graph is empty.
        self.wake_search.notify_one();
        Some(WaitGraphGuard { deadlocks: self.clone(), call: request.call })
    }

    /// Records the value that a script or the watch link saw in a key with waiters (`None` if free). The watch link must update the key's
    /// queue first.
    pub fn on_holder_observed(&self, key: &LockKey, value: Option<&[u8]>) {
        if self.is_off() {
            return;
        }
        let mut graph = self.graph.lock();
        if self.set_holder(&mut graph, key, value) {
            let waits = graph.waiting_calls_of_holder(key);
            drop(graph);
            self.schedule_deadlock_search(waits);
        }
    }

    /// Records who holds `key`, and returns whether the holder changed. The value that the watch link last saw overrides `value`: a
    /// script's reply can be older, and the watch link reports every later change.
    ///
    /// The watched value and the holder's connection are read while the graph is locked. Otherwise this call could overwrite another
    /// worker's newer edge, and nothing would correct the edge until the lock is released.
    fn set_holder(&self, graph: &mut WaitGraph, key: &LockKey, value: Option<&[u8]>) -> bool {
        let observed = self.last_watched_value(key);
        let by = observed.as_deref().or(value).and_then(|value| self.holds.holder_of(key, value));
        let taken_by = by.as_ref().and_then(|by| self.holds.table().holder_connection(key, by));
        graph.set_holder(key, by, taken_by)
    }

    /// The key's value as the watch link last saw it, if the key is watched.
    fn last_watched_value(&self, key: &LockKey) -> Option<Arc<[u8]>> {
        self.wait_queues.read_queue(key, |queue| queue.last_observed_value().cloned()).flatten()
    }

    /// The keys that `owner` may hold through this node.
    pub fn keys_held_by(&self, owner: &OwnerId) -> Vec<LockKey> {
        self.holds.by_owner().holds_of(owner, LOCKS_COUNTED_PER_OWNER).into_iter().map(|hold| hold.key).collect()
    }

    /// Schedules a deadlock search from each of `calls`. Skips a call that no other local call waits for: if it is in a cycle, the node
    /// that waits for it finds that cycle.
    fn schedule_deadlock_search(&self, calls: impl IntoIterator<Item = CallId>) {
        let mut graph = self.graph.lock();
        let is_alone = self.membership.is_alone();
        let mut has_new = false;
        for call in calls {
            if !graph.is_caller_awaited(call) || (is_alone && graph.find_cycle(call).is_none()) {
                continue;
            }
            let mut suspects = self.calls_to_search.lock();
            if suspects.len() < PENDING_SEARCHES_MAX {
                has_new |= suspects.insert(call);
            }
        }
        drop(graph);
        if has_new {
            self.wake_search.notify_one();
        }
    }

    /// Schedules a search after a peer found a cycle whose victim is `call`. Returns whether the call still waits.
    pub fn on_suspected_victim(&self, call: CallId) -> bool {
        let waits = self.graph.lock().wait_report(call).is_some();
        if waits && self.calls_to_search.lock().insert(call) {
            self.wake_search.notify_one();
        }
        waits
    }

    /// Finds the local waiting calls that keep `holds` from being released, and the local connections that acquired `holds`.
    pub fn waits_blocking_holds(&self, holds: &[Hold]) -> BlockingWaits {
        let connection = |hold: &Hold| self.holds.table().holder_connection(&hold.key, &hold.holder);
        let links = self.graph.lock().hold_dependencies(holds, connection);
        let links = links.into_iter().filter(|link| !self.is_hold_being_undone(&link.hold));
        let links = links.filter_map(|link| {
            Some(WaitEdge { blocking_wait: self.with_current_priority(link.blocking_wait)?, ..link })
        });
        let claims = holds.iter().filter_map(|hold| Some((hold.clone(), connection(hold)?)));
        BlockingWaits { edges: links.collect(), holder_connections: claims.collect() }
    }

    /// Returns `report` with the waiter's current priority, or `None` if the call no longer waits. The graph lags behind the queue: it
    /// keeps a wait until the client gets its reply.
    pub fn with_current_priority(&self, mut report: WaitReport) -> Option<WaitReport> {
        report.wait.priority = self.priority_and_wait_ms(&report.wait, self.clock.now())?.0;
        Some(report)
    }

    fn priority_and_wait_ms(&self, wait: &LockWait, now: MonotonicTime) -> Option<(PriorityLevel, u64)> {
        self.wait_queues.read_queue(&wait.key, |queue| queue.priority_and_wait_ms(wait.id.call, now)).flatten()
    }

    /// Whether this node is about to release `hold` to undo its grant.
    fn is_hold_being_undone(&self, hold: &Hold) -> bool {
        let predicate = |value: &[u8]| self.holds.holder_of(&hold.key, value).as_ref() == Some(&hold.holder);
        self.wait_queues.read_queue(&hold.key, |queue| queue.is_undoing_grant_where(predicate)).unwrap_or(false)
    }

    pub fn local_graph_edges(&self, db: Option<Db>) -> Vec<GraphEdge> {
        let is_in_db = |report: &WaitReport| db.is_none_or(|db| report.wait.key.db == db);
        let waits: Vec<WaitReport> = self.graph.lock().all_waits().filter(is_in_db).take(REPORTED_WAITS_MAX).collect();
        let now = self.clock.now();
        let edges = waits.into_iter().filter_map(|WaitReport { wait, holder }| {
            let waited_ms = self.priority_and_wait_ms(&wait, now)?.1;
            Some(GraphEdge {
                waiter: wait.display_name.to_vec(),
                lock_name: wait.key.name.to_vec(),
                holder: holder?.display_name().to_vec(),
                waited_ms,
            })
        });
        edges.collect()
    }

    /// The rank of this node's best waiter for `key`, and whether that is shared.
    pub fn first_waiter(&self, key: &LockKey) -> Option<(WaiterRank, bool)> {
        self.wait_queues.read_queue(key, |queue| queue.first_waiter()).flatten()
    }
}

/// A call's entry in the wait-for graph. Dropping it removes the wait.
pub struct WaitGraphGuard {
    deadlocks: Arc<DeadlockDetector>,
    call: CallId,
}

impl Drop for WaitGraphGuard {
    fn drop(&mut self) {
        self.deadlocks.graph.lock().remove_wait(self.call);
        self.deadlocks.wait_count.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The releases pipelined behind a connection's blocked call. Dropping this removes them from the wait-for graph.
pub struct PipelinedReleases {
    deadlocks: Arc<DeadlockDetector>,
    connection_id: u64,
    releases: Vec<(LockKey, OwnerId)>,
    count_in_graph: usize,
}

impl PipelinedReleases {
    /// Buffers a release. The wait-for graph gets it at the next [`Self::add_to_wait_graph`].
    pub fn add(&mut self, key: LockKey, owner: OwnerId) {
        self.releases.push((key, owner));
    }

    /// Adds the new releases to the wait-for graph and schedules a search.
    pub fn add_to_wait_graph(&mut self) {
        if self.count_in_graph == self.releases.len() {
            return;
        }
        self.count_in_graph = self.releases.len();
        let mut graph = self.deadlocks.graph.lock();
        graph.set_pipelined_releases(self.connection_id, self.releases.clone());
        let suspect = graph.blocking_call(self.connection_id);
        drop(graph);
        self.deadlocks.schedule_deadlock_search(suspect);
    }

    pub fn is_full(&self) -> bool {
        self.releases.len() >= crate::logic::deadlock::wait_graph::MAX_PIPELINED_RELEASES
    }
}

impl Drop for PipelinedReleases {
    fn drop(&mut self) {
        if self.count_in_graph > 0 {
            self.deadlocks.graph.lock().set_pipelined_releases(self.connection_id, Vec::new());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::logic::queue::{Event, ObservedLock};
    use crate::value::parse_holder;

    #[test]
    fn a_late_script_reply_does_not_overwrite_a_newer_holder() {
        let settings = LockSettings::default();
        let clock = Clock::start(settings.clock.clone());
        let wait_queues = Arc::new(WaitQueues::new(Arc::default()));
        let holds = Arc::new(Holds::with_settings(settings, Default::default()));
        let deadlocks =
            DeadlockDetector::new(Arc::default(), clock.clone(), Arc::default(), wait_queues.clone(), holds);
        let key = LockKey::new(0, b"k");
        let now = clock.now();
        // Any event that keeps a queue alive will do.
        wait_queues.create_and_dispatch(&key, Event::UndoGrant { value: (*b"x").into(), lease_ms: 60_000 }, now);
        let mut graph = deadlocks.graph.lock();
        graph.add_wait(LockWait {
            id: WaitId { node: "n".into(), call: CallId(1) },
            connection: 1,
            owner: None,
            display_name: (*b"bob").into(),
            key: key.clone(),
            priority: Default::default(),
            started_at_us: 0,
        });
        std::thread::scope(|scope| {
            scope.spawn(|| deadlocks.on_holder_observed(&key, Some(b"old")));
            // Lets that worker reach the graph's lock. If it is late, the test passes without proving anything.
            std::thread::sleep(Duration::from_millis(100));
            let seen =
                Some(ObservedLock { value: (*b"new").into(), owner: None, local_grantee: None, remaining_ms: None });
            wait_queues.dispatch_without_link(&key, Event::Observed { observed_lock: seen, registered: None }, now);
            graph.set_holder(&key, parse_holder(b"new"), None);
            drop(graph);
        });
        assert_eq!(deadlocks.graph.lock().holder(&key), parse_holder(b"new").as_ref());
    }
}
