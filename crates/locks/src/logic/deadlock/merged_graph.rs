//! Merges the waits reported by several nodes and finds cycles in them.

use std::sync::Arc;

use lockgate_core::domain::{FastMap, FastSet, LockKey};
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_core::locks::wait::{DependencyKind, HeldBy, Hold, LockWait, WaitEdge, WaitId, WaitReport};
use lockgate_core::text::escape;

use crate::logic::queue::AbortedCycle;

use super::victim::{VictimCandidate, choose_victim};

/// Names in a cycle's description are truncated to this many bytes.
const MAX_DISPLAY_NAME_BYTES: usize = 128;
const MAX_LISTED_CYCLE_WAITS: usize = 64;

/// One edge of a deadlock cycle: a waiting call, the holder that it waits for, and why that holder depends on the next call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadlockEdge {
    pub wait: LockWait,
    pub holder: HeldBy,
    /// The holder is one of several that share the lock.
    pub is_shared: bool,
    /// Why the hold cannot end before the next wait does.
    pub dependency: DependencyKind,
}

/// A cycle of waits. Two cycles are equal if all their edges are equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadlockCycle {
    edges: Vec<DeadlockEdge>,
}

/// The wait-for edges reported by all nodes.
#[derive(Debug, Default)]
pub struct MergedWaitGraph {
    /// Sorted by wait, so that two searches find the same cycle in whatever order the nodes have answered.
    edges: FastMap<Hold, Vec<WaitEdge>>,
    /// For each held lock, the `(node, connection)` pairs that report having acquired it.
    holder_connections: FastMap<Hold, FastSet<(Arc<str>, u64)>>,
    /// The holders of each shared lock.
    readers: FastMap<Hold, Vec<HeldBy>>,
}

impl MergedWaitGraph {
    /// Adds the edges that one node reported. Duplicates of known edges are ignored, and so are edges that do not apply.
    pub fn add_edges(&mut self, edges: Vec<WaitEdge>) {
        for edge in edges.into_iter().filter(|edge| edge.dependency.applies_to(&edge.blocking_wait.wait)) {
            let known = self.edges.entry(edge.hold.clone()).or_default();
            if !known.iter().any(|other| {
                (other.dependency, &other.blocking_wait.wait.id) == (edge.dependency, &edge.blocking_wait.wait.id)
            }) {
                let at = known.partition_point(|other| other.blocking_wait.wait.id <= edge.blocking_wait.wait.id);
                known.insert(at, edge);
            }
        }
    }

    /// Records that `connection` on `node` acquired a lock with the value of `hold`, now or in the past.
    pub fn record_holder_connection(&mut self, hold: Hold, node: Arc<str>, connection: u64) {
        self.holder_connections.entry(hold).or_default().insert((node, connection));
    }

    /// Records the holders behind `group`, whose holder is [`HeldBy::Readers`].
    pub fn set_readers(&mut self, group: Hold, readers: Vec<HeldBy>) {
        self.readers.insert(group, readers);
    }

    /// The holds that must all end before the call of `report` can be granted.
    fn holds_awaited_by(&self, report: &WaitReport) -> Vec<Hold> {
        let Some(hold) = report.awaited_hold() else { return Vec::new() };
        match self.readers.get(&hold) {
            Some(readers) => {
                readers.iter().map(|holder| Hold { key: hold.key.clone(), holder: holder.clone() }).collect()
            }
            None => vec![hold],
        }
    }

    /// The holds that the reported waits are waiting for.
    pub fn awaited_holds(&self) -> FastSet<Hold> {
        self.edges.values().flatten().filter_map(|edge| edge.blocking_wait.awaited_hold()).collect()
    }

    /// The waiting calls that keep some lock from being released. Only these can be part of a deadlock.
    pub fn waits(&self) -> FastSet<&WaitId> {
        self.edges.values().flatten().map(|edge| &edge.blocking_wait.wait.id).collect()
    }

    /// The edges from `hold` to the waiting calls that block its release. If several connections wrote the same lock value, the holder's
    /// connection is unknown, so edges through those connections are skipped.
    fn edges_from<'a>(&'a self, hold: &Hold, waiter: &'a LockWait) -> impl Iterator<Item = &'a WaitEdge> {
        let edges = self.edges.get(hold).map(Vec::as_slice).unwrap_or_default();
        let taker_count = self.holder_connections.get(hold).map_or(0, FastSet::len);
        edges.iter().filter(move |edge| match edge.dependency {
            // An owner never waits for itself, because its call reacquires the lock.
            DependencyKind::OwnerWaits => waiter.owner.is_none() || waiter.owner != edge.blocking_wait.wait.owner,
            DependencyKind::SetNxConnection | DependencyKind::GrantConnection => taker_count == 1,
            DependencyKind::PipelinedRelease => true,
        })
    }

    pub fn find_cycle(&self, start: &WaitReport) -> Option<DeadlockCycle> {
        let mut visited = WaitPredecessors::default();
        let mut pending: Vec<&WaitReport> = vec![start];
        while let Some(at) = pending.pop() {
            for edge in self.holds_awaited_by(at).iter().flat_map(|hold| self.edges_from(hold, &at.wait)) {
                if edge.blocking_wait.wait.id == start.wait.id {
                    return build_cycle(start, (at, edge), &visited);
                }
                if !visited.contains_key(&edge.blocking_wait.wait.id) {
                    visited.insert(&edge.blocking_wait.wait.id, (at, edge));
                    pending.push(&edge.blocking_wait);
                }
            }
        }
        None
    }
}

/// Maps each wait that the cycle search has visited to the previous wait on the search path, and the edge between them.
type WaitPredecessors<'a> = FastMap<&'a WaitId, (&'a WaitReport, &'a WaitEdge)>;

/// Builds the cycle by following the search path backwards from `last` to `start`.
fn build_cycle<'a>(
    start: &WaitReport,
    last: (&'a WaitReport, &'a WaitEdge),
    visited: &WaitPredecessors<'a>,
) -> Option<DeadlockCycle> {
    let (mut at, mut edge) = last;
    let mut edges = Vec::new();
    loop {
        let holder = edge.hold.holder.clone();
        let is_shared = matches!(at.holder, Some(HeldBy::Readers { .. }));
        edges.push(DeadlockEdge { wait: at.wait.clone(), holder, is_shared, dependency: edge.dependency });
        if at.wait.id == start.wait.id {
            break;
        }
        (at, edge) = *visited.get(&at.wait.id)?;
    }
    edges.reverse();
    // Start at the lowest ID, so that the cycle is the same wherever the search started.
    let first = (0..edges.len()).min_by_key(|index| &edges[*index].wait.id)?;
    edges.rotate_left(first);
    Some(DeadlockCycle { edges })
}

impl DeadlockEdge {
    /// The key under which the awaited hold can be read.
    pub fn hold_key(&self) -> LockKey {
        if self.is_shared { self.wait.key.for_holder(self.holder.display_name()) } else { self.wait.key.clone() }
    }
}

impl DeadlockCycle {
    pub fn edges(&self) -> &[DeadlockEdge] {
        &self.edges
    }

    /// Chooses the waiting call to abort. `locks` returns how many locks the client behind a wait holds.
    pub fn victim(&self, policy: VictimPolicy, locks: impl Fn(&LockWait) -> u64) -> Option<&LockWait> {
        let before = self.edges.iter().cycle().skip(self.edges.len().saturating_sub(1));
        let candidates = self.edges.iter().zip(before).map(|(step, before)| VictimCandidate {
            id: step.wait.id.clone(),
            is_set_nx: step.wait.owner.is_none(),
            priority: step.wait.priority,
            waiting_since_us: step.wait.started_at_us,
            holding_since_ms: match &before.holder {
                HeldBy::Owner { since_ms, .. } if before.dependency == DependencyKind::OwnerWaits => Some(*since_ms),
                _ => None,
            },
            lock_count: locks(&step.wait),
        });
        let candidates: Vec<VictimCandidate> = candidates.collect();
        choose_victim(&candidates, policy).map(|index| &self.edges[index].wait)
    }

    /// Describes the cycle, starting at the wait `first`: `a -> orders:1 -> b -> orders:2 -> a`. The text also names a connection if a call
    /// that blocks it keeps a lock from being released.
    pub fn describe(&self, first: &WaitId) -> String {
        self.describe_with(first, |_, owner| owner.to_vec())
    }

    pub fn to_aborted(&self, victim: &WaitId) -> AbortedCycle {
        let at = self.edges.iter().position(|step| step.wait.id == *victim).unwrap_or(0);
        let listed = self.edges[at..].iter().chain(&self.edges[..at]).take(MAX_LISTED_CYCLE_WAITS);
        let keys = listed.map(|step| step.wait.key.lock().into_owned()).collect();
        AbortedCycle { description: self.describe(victim), keys }
    }

    /// Like [`Self::describe`], with the name that `name_of` gives to each owner on a key.
    pub fn describe_with(&self, first: &WaitId, name_of: impl Fn(&LockKey, &[u8]) -> Vec<u8>) -> String {
        let waiter = |wait: &LockWait| display_name(&name_of(&wait.key, &wait.display_name));
        let at = self.edges.iter().position(|step| step.wait.id == *first).unwrap_or(0);
        let (until, from) = self.edges.split_at(at);
        let mut parts = Vec::new();
        let steps: Vec<&DeadlockEdge> = from.iter().chain(until).collect();
        for (index, step) in steps.iter().enumerate().take(MAX_LISTED_CYCLE_WAITS) {
            let next = &steps[(index + 1) % steps.len()].wait;
            if index == 0 {
                parts.push(waiter(&step.wait));
            }
            parts.push(display_name(&step.wait.key.name));
            parts.push(display_name(&name_of(&step.wait.key, step.holder.display_name())));
            if step.dependency != DependencyKind::OwnerWaits {
                parts.push(format!("connection {} of {}", next.connection, next.id.node));
                parts.push(waiter(next));
            }
        }
        if steps.len() > MAX_LISTED_CYCLE_WAITS {
            parts.push(format!("({} more)", steps.len() - MAX_LISTED_CYCLE_WAITS));
            parts.push(waiter(&steps[0].wait));
        }
        parts.join(" -> ")
    }
}

fn display_name(bytes: &[u8]) -> String {
    let truncated = &bytes[..bytes.len().min(MAX_DISPLAY_NAME_BYTES)];
    let ellipsis = if truncated.len() < bytes.len() { "…" } else { "" };
    format!("{}{ellipsis}", escape(truncated))
}
