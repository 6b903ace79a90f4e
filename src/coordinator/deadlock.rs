//! Deadlock state: this node's waits, the holders that they wait for, and the history. `search` finds cycles across nodes and aborts one
//! call in each.
//!
//! Calls register their own waits, and holders come from the values that attempts and the watch link see. Both are only hints. Before a
//! call is aborted, every wait is verified on its node and every key is read, twice.

mod found;
mod search;
mod words;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::Coordinator;
use super::holds::HoldId;
use super::settings::DeadlockMode;
use crate::domain::{CallId, FastSet, LockKey, OwnerId};
use crate::events::What;
use crate::locks::survey::Cycle;
use crate::locks::victim::VictimPolicy;
use crate::locks::wait::{HeldBy, Wait, WaitId};
use crate::locks::wait_graph::WaitGraph;
use crate::locks::{AskedFor, Form};
use crate::store::BRIDGE;
use crate::store::value::Fields;
use crate::testing::injected_bug;
use found::BrokenDeadlock;

pub(super) use words::{Suspect, read_holds, write_holds, write_keys};

/// Most calls queued for a search. Further ones are covered by the next periodic search.
const SUSPECTS_MAX: usize = 4096;
/// Most locks of one owner that a node reports for the `fewest_locks` policy.
const COUNTED_LOCKS_MAX: usize = 128;

/// The deadlock detector's state on one node.
#[derive(Debug)]
pub(super) struct Deadlocks {
    ways: Mutex<(DeadlockMode, VictimPolicy)>,
    /// Whether the mode is `Off`, readable without the mutex.
    is_off: AtomicBool,
    graph: Mutex<WaitGraph>,
    /// The number of waits in `graph`. Lets uncontended grants skip its mutex.
    waits: AtomicUsize,
    counts_locks: AtomicBool,
    suspects: Mutex<FastSet<CallId>>,
    /// Wakes the search task.
    bell: Notify,
    history: Mutex<VecDeque<BrokenDeadlock>>,
    count: AtomicU64,
}

/// A call's entry in the wait-for graph. Dropping it removes the wait.
pub(super) struct Waiting {
    coordinator: Arc<Coordinator>,
    call: CallId,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let deadlocks = &self.coordinator.deadlocks;
        deadlocks.graph().ends(self.call);
        deadlocks.waits.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The releases pipelined behind a connection's blocked call. Dropping this removes them from the wait-for graph.
pub struct StandsBehind {
    coordinator: Arc<Coordinator>,
    connection: u64,
    releases: Vec<(LockKey, OwnerId)>,
    /// How many of `releases` are in the graph.
    told: usize,
}

impl StandsBehind {
    /// Adds a release, which takes effect at the next [`Self::publish`].
    pub fn add(&mut self, key: LockKey, owner: OwnerId) {
        self.releases.push((key, owner));
    }

    /// Adds the new releases to the wait-for graph and schedules a search.
    pub fn tell(&mut self) {
        if self.told == self.releases.len() {
            return;
        }
        self.told = self.releases.len();
        let deadlocks = &self.coordinator.deadlocks;
        let suspect = {
            let mut graph = deadlocks.graph();
            graph.stands_behind(self.connection, self.releases.clone());
            graph.blocks(self.connection)
        };
        self.coordinator.suspect(suspect);
    }

    pub fn is_full(&self) -> bool {
        self.releases.len() >= crate::locks::wait_graph::BEHIND_MAX
    }
}

impl Drop for StandsBehind {
    fn drop(&mut self) {
        if self.told > 0 {
            self.coordinator.deadlocks.graph().stands_behind(self.connection, Vec::new());
        }
    }
}

impl Deadlocks {
    pub fn new(mode: DeadlockMode, policy: VictimPolicy) -> Self {
        let deadlocks = Deadlocks {
            ways: Mutex::new((mode, policy)),
            is_off: AtomicBool::default(),
            graph: Mutex::default(),
            waits: AtomicUsize::new(0),
            counts_locks: AtomicBool::default(),
            suspects: Mutex::default(),
            bell: Notify::new(),
            history: Mutex::default(),
            count: AtomicU64::new(0),
        };
        deadlocks.change(mode, policy);
        deadlocks
    }

    pub fn change(&self, mode: DeadlockMode, policy: VictimPolicy) {
        // The call that closes a cycle is the most recent one.
        let policy = if mode == DeadlockMode::Prevent { VictimPolicy::Requester } else { policy };
        let policy = if mode == DeadlockMode::Prevent && injected_bug("prevent-aborts-earlier-waiter") { VictimPolicy::LowestPriority } else { policy };
        *self.ways.lock().unwrap_or_else(PoisonError::into_inner) = (mode, policy);
        self.is_off.store(mode == DeadlockMode::Off, Ordering::Relaxed);
        self.counts_locks.store(policy == VictimPolicy::FewestLocks && mode != DeadlockMode::Off, Ordering::Relaxed);
    }

    fn ways(&self) -> (DeadlockMode, VictimPolicy) {
        *self.ways.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn policy(&self) -> VictimPolicy {
        self.ways().1
    }

    /// The number of deadlocks whose victim was on this node.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub fn waits(&self) -> usize {
        self.waits.load(Ordering::SeqCst)
    }

    pub fn is_off(&self) -> bool {
        self.is_off.load(Ordering::Relaxed)
    }

    fn graph(&self) -> MutexGuard<'_, WaitGraph> {
        self.graph.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn suspects(&self) -> MutexGuard<'_, FastSet<CallId>> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn history(&self) -> MutexGuard<'_, VecDeque<BrokenDeadlock>> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the victim policy needs to know how many locks each owner holds.
    pub fn counts_locks(&self) -> bool {
        self.counts_locks.load(Ordering::Relaxed)
    }

    /// The hold `id` was taken over `connection` and is already in the registry, where later waiters look it up.
    pub fn taken_over(&self, key: &LockKey, id: HoldId, connection: u64) {
        if self.waits.load(Ordering::SeqCst) == 0 {
            return;
        }
        // A waiter may have seen the value before this node recorded which connection took the lock.
        let mut graph = self.graph();
        if let Some(known) = graph.holder(key).filter(|known| HoldId::of(known) == id).cloned() {
            graph.held(key, Some(known), Some(connection));
        }
    }
}

impl Coordinator {
    /// Starts tracking the releases pipelined behind a blocking call of `connection`. `None` if deadlock detection is off.
    pub fn notes_releases(self: &Arc<Self>, connection: u64) -> Option<StandsBehind> {
        let coordinator = self.clone();
        (!self.deadlocks.is_off()).then(|| StandsBehind { coordinator, connection, releases: Vec::new(), told: 0 })
    }

    /// Adds a wait to the graph. The call's attempt found `value` in the key at `arrival_us` (upstream clock).
    pub(super) fn begins_to_wait(
        self: &Arc<Self>,
        asked: &AskedFor,
        key: &LockKey,
        connection: u64,
        value: Option<&[u8]>,
        arrival_us: u64,
    ) -> Option<Waiting> {
        if self.deadlocks.is_off() {
            return None;
        }
        let owner = match &asked.form {
            Form::Lock { owner, .. } => Some(owner.clone()),
            Form::Plain { .. } => None,
        };
        let wait = Wait {
            id: WaitId { node: self.nodes.me.id.clone(), call: asked.call },
            connection,
            owner,
            shown: asked.form.shown_owner().into(),
            key: key.clone(),
            level: asked.level,
            since_us: arrival_us,
        };
        self.deadlocks.waits.fetch_add(1, Ordering::SeqCst);
        {
            let mut graph = self.deadlocks.graph();
            graph.begins(wait);
            if value.is_some() || self.last_observed(key).is_some() {
                self.set_holder(&mut graph, key, value);
            }
        }
        self.suspect([asked.call]);
        // Starts the periodic search, which sleeps while the graph is empty.
        self.deadlocks.bell.notify_one();
        Some(Waiting { coordinator: self.clone(), call: asked.call })
    }

    /// Records the value that a script or the watch link saw in a key with waiters (`None` if free). The watch link must update the key's
    /// queue first.
    pub(super) fn saw_holder(&self, key: &LockKey, value: Option<&[u8]>) {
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
        self.suspect(waits);
    }

    /// Records who holds `key`; `true` if that is a change. The watch link's value wins over `value`, because a script's reply can be older
    /// and every later change will be reported.
    ///
    /// Both that value and the holder's connection are read under the graph's lock. Otherwise another worker could record newer ones in
    /// between, and nothing would correct the overwritten edge while the lock stays held.
    fn set_holder(&self, graph: &mut WaitGraph, key: &LockKey, value: Option<&[u8]>) -> bool {
        let observed = self.last_observed(key);
        let by = observed.as_deref().filter(|_| value.is_none() || !injected_bug("prefer-stale-script-holder")).or(value).and_then(held_by);
        let taken_by = by.as_ref().and_then(|by| self.holds.by_key.connection(key, by));
        graph.held(key, by, taken_by)
    }

    /// The key's value as the watch link last saw it, if the key is watched.
    fn last_observed(&self, key: &LockKey) -> Option<Arc<[u8]>> {
        self.shards.read(key, |line| line.last_observed().cloned()).flatten()
    }

    /// The keys that `owner` may hold through this node.
    pub(super) fn keys_of(&self, owner: &OwnerId) -> Vec<LockKey> {
        self.holds.by_owner.list(owner, COUNTED_LOCKS_MAX).into_iter().map(|hold| hold.key).collect()
    }

    /// Schedules a search from waits that may have closed a cycle. A call that no local call waits for is skipped: any cycle through it is
    /// found by the nodes that wait for it.
    fn suspect(&self, calls: impl IntoIterator<Item = CallId>) {
        let mut graph = self.deadlocks.graph();
        let is_alone = self.nodes.is_alone();
        let mut are_new = false;
        for call in calls {
            if !graph.is_awaited(call) || (is_alone && graph.cycle(call).is_none()) {
                continue;
            }
            let mut suspects = self.deadlocks.suspects();
            if suspects.len() < SUSPECTS_MAX {
                are_new |= suspects.insert(call);
            }
        }
        drop(graph);
        if are_new {
            self.deadlocks.bell.notify_one();
        }
    }

    /// Schedules a search after a peer found a cycle whose victim is `call`. Returns whether the call still waits.
    pub(super) fn is_suspected(&self, call: CallId) -> bool {
        let waits = self.deadlocks.graph().told(call).is_some();
        if waits && self.deadlocks.suspects().insert(call) {
            self.deadlocks.bell.notify_one();
        }
        waits
    }

    /// Logs, counts and publishes a deadlock whose victim was on this node.
    fn note_deadlock(&self, cycle: &Cycle, victim: &Wait, line: &str) {
        let (mode, policy) = self.deadlocks.ways();
        self.deadlocks.count.fetch_add(1, Ordering::Relaxed);
        let policy = if mode == DeadlockMode::Prevent { "prevent" } else { policy.name() };
        let at_ms = self.unix_us_at(self.now()) / 1000;
        tracing::warn!(
            cycle = line, victim = %victim.shown.escape_ascii(), policy, parties = cycle.steps().len(),
            "deadlock detected; aborted one of its calls"
        );
        let what = What::Deadlock { cycle: line, policy };
        self.happens(what, &victim.key, &victim.shown, None, self.now());
        self.deadlocks.remember(BrokenDeadlock {
            at_ms,
            cycle: line.to_owned(),
            victim: victim.shown.to_vec(),
            policy,
        });
    }
}

/// The holder named in a lock value. `None` for an unconfirmed claim, and for a provisional hold of ACQUIREALL, which is undone before its
/// owner waits again.
pub(super) fn held_by(value: &[u8]) -> Option<HeldBy> {
    match Fields::read(value) {
        Some(fields) if fields.is_claim || fields.meta == BRIDGE => None,
        Some(fields) => Some(HeldBy::Owner {
            owner: OwnerId::new(fields.owner)?,
            fence: fields.fence,
            since_ms: fields.acquired_at_ms,
        }),
        None => Some(HeldBy::plain(value)),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::coordinator::{LockSettings, seen};
    use crate::locks::Event;
    use crate::store::Held;

    #[test]
    fn a_late_script_reply_does_not_overwrite_a_newer_holder() {
        let coordinator = Coordinator::new(LockSettings::default());
        let (key, now) = (LockKey::new(0, b"k"), coordinator.now());
        // Any event that keeps a queue alive will do.
        coordinator.shards.feed_always(&key, Event::GivesBack { value: (*b"x").into(), lease_ms: 60_000 }, now);
        let mut graph = coordinator.deadlocks.graph();
        graph.begins(Wait {
            id: WaitId { node: "n".into(), call: coordinator.next_call() },
            connection: 1,
            owner: None,
            shown: (*b"bob").into(),
            key: key.clone(),
            level: Default::default(),
            since_us: 0,
        });
        std::thread::scope(|scope| {
            scope.spawn(|| coordinator.saw_holder(&key, Some(b"old")));
            // Lets that worker reach the graph's lock. If it is late, the test passes without proving anything.
            std::thread::sleep(Duration::from_millis(100));
            let seen = Some(seen(&coordinator.store, Held { value: (*b"new").into(), left_ms: None }));
            coordinator.shards.tell(&key, Event::Observed { seen, registered: None }, now);
            graph.held(&key, held_by(b"new"), None);
            drop(graph);
        });
        assert_eq!(coordinator.deadlocks.graph().holder(&key), held_by(b"new").as_ref());
    }
}
