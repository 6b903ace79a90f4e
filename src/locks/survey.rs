//! Merges the waits reported by several nodes and finds cycles in them.

use std::sync::Arc;

use super::victim::{Candidate, VictimPolicy, victim};
use super::wait::{HeldBy, Hold, Told, Via, Wait, WaitId, WaitLink};
use crate::domain::{FastMap, FastSet};
use crate::text::escape;

/// Names in a cycle's description are truncated to this many bytes.
const NAME_MAX: usize = 128;
/// Maximum number of parties listed in a cycle's description.
const NAMED_MAX: usize = 64;

/// One step of a cycle: a wait, the hold that it waits for, and how that hold depends on the next wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CycleStep {
    pub wait: Wait,
    /// The holder of the awaited key.
    pub by: HeldBy,
    /// Why the hold cannot end before the next wait does.
    pub via: Via,
}

/// A cycle of waits. Two cycles are equal if all their edges are equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cycle {
    steps: Vec<CycleStep>,
}

/// The wait-for edges reported by all nodes.
#[derive(Debug, Default)]
pub struct Survey {
    links: FastMap<Hold, Vec<WaitLink>>,
    /// For each hold, the `(node, connection)` pairs that report having taken it.
    claims: FastMap<Hold, FastSet<(Arc<str>, u64)>>,
}

impl Survey {
    /// Adds a node's report. If a wait is reported twice, the first report counts.
    pub fn add(&mut self, links: Vec<WaitLink>) {
        for link in links {
            let known = self.links.entry(link.hold.clone()).or_default();
            if !known.iter().any(|other| (other.via, &other.to.wait.id) == (link.via, &link.to.wait.id)) {
                known.push(link);
            }
        }
    }

    /// Records that `connection` of `node` took a lock with the value of `hold` at some time.
    pub fn claim(&mut self, hold: Hold, node: Arc<str>, connection: u64) {
        self.claims.entry(hold).or_default().insert((node, connection));
    }

    /// The holds that the reported waits are waiting for.
    pub fn holds(&self) -> FastSet<Hold> {
        self.links.values().flatten().filter_map(|link| link.to.hold()).collect()
    }

    /// The waits that some hold depends on. No other wait can be on a cycle.
    pub fn waits(&self) -> FastSet<&WaitId> {
        self.links.values().flatten().map(|link| &link.to.wait.id).collect()
    }

    /// The edges from `hold` to the waits that it depends on. If connections on several nodes have written the same value, the current
    /// holder is unknown and none of them counts.
    fn after<'a>(&'a self, hold: &Hold, waiter: &'a Wait) -> impl Iterator<Item = &'a WaitLink> {
        let links = self.links.get(hold).map(Vec::as_slice).unwrap_or_default();
        let claims = self.claims.get(hold).map_or(0, FastSet::len);
        links.iter().filter(move |link| match link.via {
            // An owner does not wait for itself: its next call repeats the hold.
            Via::Owner => waiter.owner.is_none() || waiter.owner != link.to.wait.owner,
            Via::Took | Via::Over => claims == 1,
            Via::Behind => true,
        })
    }

    /// A cycle through the wait `start`.
    pub fn cycle(&self, start: &Told) -> Option<Cycle> {
        let mut met: FastMap<&WaitId, (&Told, &Told, Via)> = FastMap::default();
        let mut todo: Vec<&Told> = vec![start];
        while let Some(at) = todo.pop() {
            let Some(hold) = at.hold() else { continue };
            for link in self.after(&hold, &at.wait) {
                if link.to.wait.id == start.wait.id {
                    return path(start, at, link.via, &met);
                }
                if !met.contains_key(&link.to.wait.id) {
                    met.insert(&link.to.wait.id, (&link.to, at, link.via));
                    todo.push(&link.to);
                }
            }
        }
        None
    }
}

/// Builds the cycle from the search path between `start` and `last`, whose awaited hold depends on `start`.
fn path(start: &Told, last: &Told, via: Via, met: &FastMap<&WaitId, (&Told, &Told, Via)>) -> Option<Cycle> {
    let (mut at, mut via) = (last, via);
    let mut steps = Vec::new();
    loop {
        steps.push(CycleStep { wait: at.wait.clone(), by: at.by.clone()?, via });
        if at.wait.id == start.wait.id {
            break;
        }
        let (_, before, via_before) = met.get(&at.wait.id)?;
        (at, via) = (before, *via_before);
    }
    steps.reverse();
    Some(Cycle::new(steps))
}

impl Cycle {
    /// Normalizes the cycle, so that its starting point does not matter.
    fn new(mut steps: Vec<CycleStep>) -> Self {
        let first = steps.iter().enumerate().min_by_key(|(_, step)| step.wait.id.clone()).map_or(0, |(place, _)| place);
        steps.rotate_left(first);
        Cycle { steps }
    }

    pub fn steps(&self) -> &[CycleStep] {
        &self.steps
    }

    /// The wait to abort. `locks` returns how many locks a party holds.
    pub fn victim(&self, policy: VictimPolicy, locks: impl Fn(&Wait) -> u64) -> Option<&Wait> {
        let before = self.steps.iter().cycle().skip(self.steps.len().saturating_sub(1));
        let candidates = self.steps.iter().zip(before).map(|(step, before)| Candidate {
            id: step.wait.id.clone(),
            is_plain: step.wait.owner.is_none(),
            level: step.wait.level,
            since_us: step.wait.since_us,
            holds_since_ms: match &before.by {
                HeldBy::Owner { since_ms, .. } if before.via == Via::Owner => Some(*since_ms),
                _ => None,
            },
            locks: locks(&step.wait),
        });
        let candidates: Vec<Candidate> = candidates.collect();
        victim(&candidates, policy).map(|place| &self.steps[place].wait)
    }

    /// Describes the cycle, starting at the wait `first`: `a -> orders:1 -> b -> orders:2 -> a`. A connection is listed if a hold cannot
    /// end because of the call that blocks that connection.
    pub fn line(&self, first: &WaitId) -> String {
        let at = self.steps.iter().position(|step| step.wait.id == *first).unwrap_or(0);
        let (until, from) = self.steps.split_at(at);
        let mut parts: Vec<Arc<str>> = Vec::new();
        let steps: Vec<&CycleStep> = from.iter().chain(until).collect();
        for (place, step) in steps.iter().enumerate().take(NAMED_MAX) {
            let next = &steps[(place + 1) % steps.len()].wait;
            if place == 0 {
                parts.push(name(&step.wait.shown));
            }
            parts.push(name(&step.wait.key.name));
            parts.push(name(step.by.shown()));
            if step.via != Via::Owner {
                parts.push(format!("connection {} of {}", next.connection, next.id.node).into());
                parts.push(name(&next.shown));
            }
        }
        if steps.len() > NAMED_MAX {
            parts.push(format!("({} more)", steps.len() - NAMED_MAX).into());
            parts.push(name(&steps[0].wait.shown));
        }
        parts.join(" -> ")
    }
}

fn name(bytes: &[u8]) -> Arc<str> {
    let cut = &bytes[..bytes.len().min(NAME_MAX)];
    let more = if cut.len() < bytes.len() { "…" } else { "" };
    format!("{}{more}", escape(cut)).into()
}
