//! Deadlock state: this node's waits, the holders that they wait for, and the history. `search` finds cycles across nodes and aborts one
//! call in each.
//!
//! Calls register their own waits, and holders come from the values that attempts and the watch link see. Both are only hints. Before a
//! call is aborted, every wait is verified on its node and every key is read, twice.

mod codec;
mod report;
mod search;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::LockService;
use super::holds::HoldId;
use super::settings::DeadlockMode;
use lockgate_core::domain::{CallId, FastSet, LockKey, OwnerId};
use lockgate_core::locks::merged_graph::Cycle;
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_core::locks::wait::{HeldBy, Wait, WaitId};
use lockgate_core::locks::wait_graph::WaitGraph;
use lockgate_core::locks::{AcquireRequest, ValueSpec};
use lockgate_core::testing::injected_bug;
use lockgate_store::PROVISIONAL_META;
use lockgate_store::value::LockValue;
use lockgate_telemetry::events::LockEventKind;
use report::BrokenDeadlock;

pub(super) use codec::{Suspect, read_holds, write_holds, write_keys};

/// Most calls queued for a search. Further ones are covered by the next periodic search.
const SUSPECTS_MAX: usize = 4096;
/// Most locks of one owner that a node reports for the `fewest_locks` policy.
const COUNTED_LOCKS_MAX: usize = 128;

/// The deadlock detector's state on one node.
#[derive(Debug)]
pub(super) struct Deadlocks {
    settings: Mutex<(DeadlockMode, VictimPolicy)>,
    /// Whether the mode is `Off`, readable without the mutex.
    is_off: AtomicBool,
    graph: Mutex<WaitGraph>,
    /// The number of waits in `graph`. Lets uncontended grants skip its mutex.
    wait_count: AtomicUsize,
    counts_locks: AtomicBool,
    suspects: Mutex<FastSet<CallId>>,
    /// Wakes the search task.
    notify: Notify,
    history: Mutex<VecDeque<BrokenDeadlock>>,
    broken_count: AtomicU64,
}

/// A call's entry in the wait-for graph. Dropping it removes the wait.
pub(super) struct WaitRegistration {
    coordinator: Arc<LockService>,
    call: CallId,
}

impl Drop for WaitRegistration {
    fn drop(&mut self) {
        let deadlocks = &self.coordinator.deadlocks;
        deadlocks.graph().remove_wait(self.call);
        deadlocks.wait_count.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The releases pipelined behind a connection's blocked call. Dropping this removes them from the wait-for graph.
pub struct PipelinedReleases {
    coordinator: Arc<LockService>,
    connection: u64,
    releases: Vec<(LockKey, OwnerId)>,
    /// How many of `releases` are in the graph.
    published_count: usize,
}

impl PipelinedReleases {
    /// Adds a release, which takes effect at the next [`Self::publish`].
    pub fn add(&mut self, key: LockKey, owner: OwnerId) {
        self.releases.push((key, owner));
    }

    /// Adds the new releases to the wait-for graph and schedules a search.
    pub fn publish(&mut self) {
        if self.published_count == self.releases.len() {
            return;
        }
        self.published_count = self.releases.len();
        let deadlocks = &self.coordinator.deadlocks;
        let suspect = {
            let mut graph = deadlocks.graph();
            graph.set_pipelined_releases(self.connection, self.releases.clone());
            graph.blocking_call(self.connection)
        };
        self.coordinator.schedule_deadlock_search(suspect);
    }

    pub fn is_full(&self) -> bool {
        self.releases.len() >= lockgate_core::locks::wait_graph::MAX_PIPELINED_RELEASES
    }
}

impl Drop for PipelinedReleases {
    fn drop(&mut self) {
        if self.published_count > 0 {
            self.coordinator.deadlocks.graph().set_pipelined_releases(self.connection, Vec::new());
        }
    }
}

impl Deadlocks {
    pub fn new(mode: DeadlockMode, policy: VictimPolicy) -> Self {
        let deadlocks = Deadlocks {
            settings: Mutex::new((mode, policy)),
            is_off: AtomicBool::default(),
            graph: Mutex::default(),
            wait_count: AtomicUsize::new(0),
            counts_locks: AtomicBool::default(),
            suspects: Mutex::default(),
            notify: Notify::new(),
            history: Mutex::default(),
            broken_count: AtomicU64::new(0),
        };
        deadlocks.configure(mode, policy);
        deadlocks
    }

    pub fn configure(&self, mode: DeadlockMode, policy: VictimPolicy) {
        // The call that closes a cycle is the most recent one.
        let policy = if mode == DeadlockMode::Prevent { VictimPolicy::Requester } else { policy };
        let policy = if mode == DeadlockMode::Prevent && injected_bug("prevent-aborts-earlier-waiter") {
            VictimPolicy::LowestPriority
        } else {
            policy
        };
        *self.settings.lock() = (mode, policy);
        self.is_off.store(mode == DeadlockMode::Off, Ordering::Relaxed);
        self.counts_locks.store(policy == VictimPolicy::FewestLocks && mode != DeadlockMode::Off, Ordering::Relaxed);
    }

    fn settings(&self) -> (DeadlockMode, VictimPolicy) {
        *self.settings.lock()
    }

    fn policy(&self) -> VictimPolicy {
        self.settings().1
    }

    /// The number of deadlocks whose victim was on this node.
    pub fn broken_count(&self) -> u64 {
        self.broken_count.load(Ordering::Relaxed)
    }

    #[cfg(feature = "testing")]
    pub fn wait_count(&self) -> usize {
        self.wait_count.load(Ordering::SeqCst)
    }

    pub fn is_off(&self) -> bool {
        self.is_off.load(Ordering::Relaxed)
    }

    fn graph(&self) -> MutexGuard<'_, WaitGraph> {
        self.graph.lock()
    }

    fn suspects(&self) -> MutexGuard<'_, FastSet<CallId>> {
        self.suspects.lock()
    }

    fn history(&self) -> MutexGuard<'_, VecDeque<BrokenDeadlock>> {
        self.history.lock()
    }

    /// Whether the victim policy needs to know how many locks each owner holds.
    pub fn counts_locks(&self) -> bool {
        self.counts_locks.load(Ordering::Relaxed)
    }

    /// The hold `id` was taken over `connection` and is already in the registry, where later waiters look it up.
    pub fn record_hold_connection(&self, key: &LockKey, id: HoldId, connection: u64) {
        if self.wait_count.load(Ordering::SeqCst) == 0 {
            return;
        }
        // A waiter may have seen the value before this node recorded which connection took the lock.
        let mut graph = self.graph();
        if let Some(known) = graph.holder(key).filter(|known| HoldId::of(known) == id).cloned() {
            graph.set_holder(key, Some(known), Some(connection));
        }
    }
}

impl LockService {
    /// Starts tracking the releases pipelined behind a blocking call of `connection`. `None` if deadlock detection is off.
    pub fn track_pipelined_releases(self: &Arc<Self>, connection: u64) -> Option<PipelinedReleases> {
        let coordinator = self.clone();
        (!self.deadlocks.is_off()).then(|| PipelinedReleases {
            coordinator,
            connection,
            releases: Vec::new(),
            published_count: 0,
        })
    }

    /// Adds a wait to the graph. The call's attempt found `value` in the key at `arrival_us` (upstream clock).
    pub(super) fn register_wait(
        self: &Arc<Self>,
        request: &AcquireRequest,
        key: &LockKey,
        connection: u64,
        value: Option<&[u8]>,
        arrival_us: u64,
    ) -> Option<WaitRegistration> {
        if self.deadlocks.is_off() {
            return None;
        }
        let owner = match &request.value_spec {
            ValueSpec::Lock { owner, .. } => Some(owner.clone()),
            ValueSpec::SetNx { .. } => None,
        };
        let wait = Wait {
            id: WaitId { node: self.nodes.me.id.clone(), call: request.call },
            connection,
            owner,
            display_name: request.value_spec.display_owner().into(),
            key: key.clone(),
            level: request.level,
            since_us: arrival_us,
        };
        self.deadlocks.wait_count.fetch_add(1, Ordering::SeqCst);
        {
            let mut graph = self.deadlocks.graph();
            graph.add_wait(wait);
            if value.is_some() || self.last_observed(key).is_some() {
                self.set_holder(&mut graph, key, value);
            }
        }
        self.schedule_deadlock_search([request.call]);
        // Starts the periodic search, which sleeps while the graph is empty.
        self.deadlocks.notify.notify_one();
        Some(WaitRegistration { coordinator: self.clone(), call: request.call })
    }

    /// Records the value that a script or the watch link saw in a key with waiters (`None` if free). The watch link must update the key's
    /// queue first.
    pub(super) fn on_holder_observed(&self, key: &LockKey, value: Option<&[u8]>) {
        if self.deadlocks.is_off() {
            return;
        }
        let waits = {
            let mut graph = self.deadlocks.graph();
            if !self.set_holder(&mut graph, key, value) {
                return;
            }
            graph.calls_of_holder(key)
        };
        self.schedule_deadlock_search(waits);
    }

    /// Records who holds `key`; `true` if that is a change. The watch link's value wins over `value`, because a script's reply can be older
    /// and every later change will be reported.
    ///
    /// Both that value and the holder's connection are read under the graph's lock. Otherwise another worker could record newer ones in
    /// between, and nothing would correct the overwritten edge while the lock stays held.
    fn set_holder(&self, graph: &mut WaitGraph, key: &LockKey, value: Option<&[u8]>) -> bool {
        let observed = self.last_observed(key);
        let by = observed
            .as_deref()
            .filter(|_| value.is_none() || !injected_bug("prefer-stale-script-holder"))
            .or(value)
            .and_then(held_by);
        let taken_by = by.as_ref().and_then(|by| self.holds.by_key.connection(key, by));
        graph.set_holder(key, by, taken_by)
    }

    /// The key's value as the watch link last saw it, if the key is watched.
    fn last_observed(&self, key: &LockKey) -> Option<Arc<[u8]>> {
        self.shards.read(key, |line| line.last_observed().cloned()).flatten()
    }

    /// The keys that `owner` may hold through this node.
    pub(super) fn keys_held_by(&self, owner: &OwnerId) -> Vec<LockKey> {
        self.holds.by_owner.list(owner, COUNTED_LOCKS_MAX).into_iter().map(|hold| hold.key).collect()
    }

    /// Schedules a search from waits that may have closed a cycle. A call that no local call waits for is skipped: any cycle through it is
    /// found by the nodes that wait for it.
    fn schedule_deadlock_search(&self, calls: impl IntoIterator<Item = CallId>) {
        let mut graph = self.deadlocks.graph();
        let is_alone = self.nodes.is_alone();
        let mut has_new = false;
        for call in calls {
            if !graph.is_awaited(call) || (is_alone && graph.find_cycle(call).is_none()) {
                continue;
            }
            let mut suspects = self.deadlocks.suspects();
            if suspects.len() < SUSPECTS_MAX {
                has_new |= suspects.insert(call);
            }
        }
        drop(graph);
        if has_new {
            self.deadlocks.notify.notify_one();
        }
    }

    /// Schedules a search after a peer found a cycle whose victim is `call`. Returns whether the call still waits.
    pub(super) fn on_suspected_victim(&self, call: CallId) -> bool {
        let waits = self.deadlocks.graph().wait_report(call).is_some();
        if waits && self.deadlocks.suspects().insert(call) {
            self.deadlocks.notify.notify_one();
        }
        waits
    }

    /// Logs, counts and publishes a deadlock whose victim was on this node.
    fn record_deadlock(&self, cycle: &Cycle, victim: &Wait, line: &str) {
        let (mode, policy) = self.deadlocks.settings();
        self.deadlocks.broken_count.fetch_add(1, Ordering::Relaxed);
        let policy = if mode == DeadlockMode::Prevent { "prevent" } else { policy.name() };
        let at_ms = self.unix_us_at(self.now()) / 1000;
        tracing::warn!(
            cycle = line, victim = %victim.display_name.escape_ascii(), policy, parties = cycle.steps().len(),
            "deadlock detected; aborted one of its calls"
        );
        let what = LockEventKind::Deadlock { cycle: line, policy };
        self.emit_event(what, &victim.key, &victim.display_name, None, self.now());
        self.deadlocks.add_to_history(BrokenDeadlock {
            at_ms,
            cycle: line.to_owned(),
            victim: victim.display_name.to_vec(),
            policy,
        });
    }
}

/// The holder named in a lock value. `None` for an unconfirmed claim, and for a provisional hold of ACQUIREALL, which is undone before its
/// owner waits again.
pub(super) fn held_by(value: &[u8]) -> Option<HeldBy> {
    match LockValue::parse(value) {
        Some(fields) if fields.is_claim || fields.meta == PROVISIONAL_META => None,
        Some(fields) => Some(HeldBy::Owner {
            owner: OwnerId::new(fields.owner)?,
            fence: fields.fence,
            since_ms: fields.acquired_at_ms,
        }),
        None => Some(HeldBy::from_set_nx_value(value)),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{LockSettings, to_observation};
    use lockgate_core::locks::Event;
    use lockgate_store::HeldLock;

    #[test]
    fn a_late_script_reply_does_not_overwrite_a_newer_holder() {
        let coordinator = LockService::new(LockSettings::default());
        let (key, now) = (LockKey::new(0, b"k"), coordinator.now());
        // Any event that keeps a queue alive will do.
        coordinator.shards.feed_or_create(&key, Event::UndoGrant { value: (*b"x").into(), lease_ms: 60_000 }, now);
        let mut graph = coordinator.deadlocks.graph();
        graph.add_wait(Wait {
            id: WaitId { node: "n".into(), call: coordinator.next_call_id() },
            connection: 1,
            owner: None,
            display_name: (*b"bob").into(),
            key: key.clone(),
            level: Default::default(),
            since_us: 0,
        });
        std::thread::scope(|scope| {
            scope.spawn(|| coordinator.on_holder_observed(&key, Some(b"old")));
            // Lets that worker reach the graph's lock. If it is late, the test passes without proving anything.
            std::thread::sleep(Duration::from_millis(100));
            let seen = Some(to_observation(&coordinator.store, HeldLock { value: (*b"new").into(), left_ms: None }));
            coordinator.shards.feed_deferred(&key, Event::Observed { observed_lock: seen, registered: None }, now);
            graph.set_holder(&key, held_by(b"new"), None);
            drop(graph);
        });
        assert_eq!(coordinator.deadlocks.graph().holder(&key), held_by(b"new").as_ref());
    }
}
