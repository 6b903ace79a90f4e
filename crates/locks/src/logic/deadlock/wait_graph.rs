//! The wait-for graph of one node. It is updated with every wait and searched when a wait starts.
//!
//! An edge goes from a waiting call to each call that must end before the awaited lock can be released:
//! - the waiting calls of the lock's owner, on any connection;
//! - the `SET NX` that blocks the connection on which the lock was taken;
//! - the call that the holder's release is pipelined behind.
//!
//! There are no edges to waiters further ahead in the same queue. Every waiter also waits for the holder, so a cycle over such an edge has
//! a shorter form through the holder, unless the waiter ahead is in several queues at once. That cycle is not a deadlock while the holder
//! is outside it: the holder releases, the queue moves, and the edge then leads to a holder. No call is aborted because of an order that
//! could still change.
//!
//! A shared lock is the exception: a reader waits for its holders only through a writer ahead of it. The search checks that there is one.

use lockgate_core::domain::{CallId, FastMap, FastSet, LockKey, OwnerId};
use lockgate_core::locks::wait::{DependencyKind, HeldBy, Hold, LockWait, NO_CONNECTION, WaitEdge, WaitReport};
use slab::Slab;

/// Maximum number of releases that are tracked in the pipeline behind one blocked call.
pub const MAX_PIPELINED_RELEASES: usize = 256;
/// How many times a changed wait is reported for deadlock detection. One report may come before other nodes know their part of a cycle.
const REPORTS_PER_WAIT_CHANGE: u8 = 2;
/// The index in [`AwaitedKey::holder_parties`] of the connection on which the lock was taken.
const GRANT_CONNECTION_INDEX: usize = 2;
pub(crate) const MAX_EDGES_PER_QUERY: usize = 4096;

/// An owner or connection that can hold locks and wait for them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum OwnerOrConnection {
    Owner(OwnerId),
    Connection(u64),
}

/// An owner or connection that waits for a lock, or holds a lock that others wait for.
#[derive(Debug)]
struct WaitGraphParty {
    name: OwnerOrConnection,
    /// The indexes of this owner's or connection's waiting calls. A connection has at most one.
    waits: Vec<usize>,
    /// How many locks with waiters this owner or connection holds.
    hold_count: usize,
}

#[derive(Debug)]
struct AwaitedKey {
    key: LockKey,
    held_by: Option<HeldBy>,
    /// The owner and connections that must be unblocked before the lock can be released:
    /// 0. the owner;
    /// 1. the connection on which the holder's release is pipelined behind a blocked call;
    /// 2. the connection on which the lock was taken.
    holder_parties: [Option<usize>; 3],
    wait_count: usize,
    /// How many times this key's waiters were reported for deadlock detection since they or the holder last changed.
    reports_since_change: u8,
}

#[derive(Debug)]
struct WaitEntry {
    wait: LockWait,
    key: usize,
    owner: Option<usize>,
    connection: Option<usize>,
    /// The ID of the last cycle search that visited this wait, and the index of the wait that the search came from.
    last_visit: (u32, usize),
}

#[derive(Debug, Default)]
pub struct WaitGraph {
    waits: Slab<WaitEntry>,
    keys: Slab<AwaitedKey>,
    parties: Slab<WaitGraphParty>,
    by_call: FastMap<CallId, usize>,
    by_key: FastMap<LockKey, usize>,
    by_party: FastMap<OwnerOrConnection, usize>,
    /// Releases pipelined behind a blocked call, by connection.
    pipelined_releases: FastMap<u64, Vec<(LockKey, OwnerId)>>,
    release_connection_by_hold: FastMap<(LockKey, OwnerId), u64>,
    search_id: u32,
    /// The waits that a search has yet to visit. Kept between searches to save an allocation.
    search_stack: Vec<usize>,
}

impl WaitGraph {
    /// Adds a wait. Does nothing if the call is already in the graph.
    pub fn add_wait(&mut self, wait: LockWait) {
        if self.by_call.contains_key(&wait.id.call) {
            return;
        }
        let key = *self.by_key.entry(wait.key.clone()).or_insert_with(|| {
            let key = wait.key.clone();
            self.keys.insert(AwaitedKey {
                key,
                held_by: None,
                holder_parties: [None; 3],
                wait_count: 0,
                reports_since_change: 0,
            })
        });
        self.keys[key].wait_count += 1;
        self.keys[key].reports_since_change = 0;
        let owner = wait.owner.clone().map(|owner| self.intern_party(OwnerOrConnection::Owner(owner)));
        let connection = (wait.connection != NO_CONNECTION)
            .then(|| self.intern_party(OwnerOrConnection::Connection(wait.connection)));
        let call = wait.id.call;
        let entry = self.waits.insert(WaitEntry { wait, key, owner, connection, last_visit: (0, 0) });
        for party in owner.into_iter().chain(connection) {
            self.parties[party].waits.push(entry);
        }
        self.by_call.insert(call, entry);
    }

    pub fn remove_wait(&mut self, call: CallId) {
        let Some(index) = self.by_call.remove(&call) else { return };
        let WaitEntry { key, owner, connection, .. } = remove_and_shrink(&mut self.waits, index);
        for party in owner.into_iter().chain(connection) {
            self.parties[party].waits.retain(|wait| *wait != index);
            self.remove_party_if_unused(party);
        }
        self.keys[key].wait_count -= 1;
        if self.keys[key].wait_count == 0 {
            self.replace_holder_parties(key, [None; 3]);
            self.by_key.remove(&remove_and_shrink(&mut self.keys, key).key);
        }
    }

    /// Records the holder of `key`; `taken_by` is the connection of this node that took it. Returns `true` if the key has waiters and the
    /// holder has changed.
    pub fn set_holder(&mut self, key: &LockKey, held_by: Option<HeldBy>, taken_by: Option<u64>) -> bool {
        let Some(index) = self.by_key.get(key).copied() else { return false };
        let taken_by = taken_by.map(OwnerOrConnection::Connection);
        let named = match &held_by {
            Some(HeldBy::Owner { owner, .. }) => {
                let release_connection = self.release_connection_by_hold.get(&(key.clone(), owner.clone())).copied();
                [
                    Some(OwnerOrConnection::Owner(owner.clone())),
                    release_connection.map(OwnerOrConnection::Connection),
                    taken_by,
                ]
            }
            Some(HeldBy::SetNx { .. }) => [None, None, taken_by],
            Some(HeldBy::Readers { .. }) | None => [None, None, None],
        };
        let awaited = &self.keys[index];
        let name = |party: Option<usize>| party.map(|party| &self.parties[party].name);
        if awaited.held_by == held_by && awaited.holder_parties.map(name) == named.each_ref().map(Option::as_ref) {
            return false;
        }
        let parties = named.map(|party| party.map(|party| self.intern_party(party)));
        self.keys[index].held_by = held_by;
        self.keys[index].reports_since_change = 0;
        self.replace_holder_parties(index, parties);
        true
    }

    /// Records the releases pipelined behind the call that blocks `connection`; empty once it is unblocked.
    pub fn set_pipelined_releases(&mut self, connection: u64, mut releases: Vec<(LockKey, OwnerId)>) {
        releases.truncate(MAX_PIPELINED_RELEASES);
        let previous = self.pipelined_releases.remove(&connection).unwrap_or_default();
        for hold in &previous {
            if self.release_connection_by_hold.get(hold) == Some(&connection) {
                self.release_connection_by_hold.remove(hold);
            }
        }
        for hold in &releases {
            self.release_connection_by_hold.insert(hold.clone(), connection);
        }
        for (key, _) in previous.iter().chain(&releases) {
            let Some(index) = self.by_key.get(key) else { continue };
            let awaited = &self.keys[*index];
            let party = awaited.holder_parties[GRANT_CONNECTION_INDEX].map(|party| &self.parties[party].name);
            let grant_connection =
                if let Some(OwnerOrConnection::Connection(number)) = party { Some(*number) } else { None };
            let held_by = awaited.held_by.clone();
            if matches!(held_by, Some(HeldBy::Owner { .. })) {
                self.set_holder(key, held_by, grant_connection);
            }
        }
        if !releases.is_empty() {
            self.pipelined_releases.insert(connection, releases);
        }
    }

    /// Whether any local call waits for a lock that this call's owner or connection holds. If not, the call is in no local deadlock.
    pub fn is_caller_awaited(&self, call: CallId) -> bool {
        let Some(index) = self.by_call.get(&call) else { return false };
        let entry = &self.waits[*index];
        entry.owner.into_iter().chain(entry.connection).any(|party| self.parties[party].hold_count > 0)
    }

    /// Whether a call waits for a shared lock. This graph does not know its holders, so it cannot rule out a deadlock then.
    pub fn has_wait_for_readers(&self) -> bool {
        self.keys.iter().any(|(_, awaited)| matches!(awaited.held_by, Some(HeldBy::Readers { .. })))
    }

    /// Finds a deadlock cycle that includes `call`, and returns its calls, starting with `call`.
    pub fn find_cycle(&mut self, call: CallId) -> Option<Vec<CallId>> {
        let start = *self.by_call.get(&call)?;
        self.search_id = self.search_id.wrapping_add(1).max(1);
        let search_id = self.search_id;
        let stack = &mut self.search_stack;
        stack.clear();
        stack.push(start);
        let mut last = None;
        'search: while let Some(at) = stack.pop() {
            let entry = &self.waits[at];
            let mut parties = self.keys[entry.key].holder_parties;
            // An owner never waits for itself, because its call reacquires the lock.
            parties[0].take_if(|holder| entry.owner == Some(*holder));
            for (kind, party) in parties.into_iter().enumerate().filter_map(|(kind, party)| Some((kind, party?))) {
                for &next in &self.parties[party].waits {
                    if kind == GRANT_CONNECTION_INDEX
                        && !DependencyKind::GrantConnection.applies_to(&self.waits[next].wait)
                    {
                        continue;
                    }
                    if next == start {
                        last = Some(at);
                        break 'search;
                    }
                    let last_visit = &mut self.waits[next].last_visit;
                    if last_visit.0 != search_id {
                        *last_visit = (search_id, at);
                        stack.push(next);
                    }
                }
            }
        }
        let mut path = vec![last?];
        while path[path.len() - 1] != start {
            path.push(self.waits[path[path.len() - 1]].last_visit.1);
        }
        Some(path.iter().rev().map(|index| self.waits[*index].wait.id.call).collect())
    }

    pub fn wait_report(&self, call: CallId) -> Option<WaitReport> {
        self.by_call.get(&call).map(|index| self.wait_report_at(*index))
    }

    pub fn all_waits(&self) -> impl Iterator<Item = WaitReport> {
        self.waits.iter().map(|(index, _)| self.wait_report_at(index))
    }

    /// The waiting calls that keep the holder of `key` from releasing it.
    pub fn waiting_calls_of_holder(&self, key: &LockKey) -> Vec<CallId> {
        let Some(index) = self.by_key.get(key) else { return Vec::new() };
        let parties = self.keys[*index].holder_parties.into_iter().flatten();
        let waits = parties.flat_map(|party| &self.parties[party].waits);
        waits.map(|wait| self.waits[*wait].wait.id.call).collect()
    }

    /// The call that blocks `connection`.
    pub fn blocking_call(&self, connection: u64) -> Option<CallId> {
        let party = self.by_party.get(&OwnerOrConnection::Connection(connection))?;
        self.parties[*party].waits.first().map(|wait| self.waits[*wait].wait.id.call)
    }

    /// The holder of `key`, if the key has waiters.
    pub fn holder(&self, key: &LockKey) -> Option<&HeldBy> {
        self.keys[*self.by_key.get(key)?].held_by.as_ref()
    }

    /// Returns the waiting calls that changed recently and must be reported (all calls if `all`), and counts them as reported once more.
    pub fn take_changed_waits(&mut self, all: bool) -> Vec<CallId> {
        let is_changed =
            |entry: &&WaitEntry| all || self.keys[entry.key].reports_since_change < REPORTS_PER_WAIT_CHANGE;
        let changed = self.waits.iter().map(|(_, entry)| entry).filter(is_changed);
        let changed = changed.map(|entry| entry.wait.id.call).collect();
        for (_, awaited) in &mut self.keys {
            awaited.reports_since_change = awaited.reports_since_change.saturating_add(1);
        }
        changed
    }

    /// Marks the wait of `call` to be reported again.
    pub fn mark_changed(&mut self, call: CallId) {
        if let Some(index) = self.by_call.get(&call) {
            self.keys[self.waits[*index].key].reports_since_change = 0;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.by_call.is_empty()
    }

    /// Follows the graph from `holds` to the local waiting calls that block their release, and on from there. Returns all edges found.
    /// `taking_connection` returns the local connection that acquired a lock.
    pub fn hold_dependencies(&self, holds: &[Hold], taking_connection: impl Fn(&Hold) -> Option<u64>) -> Vec<WaitEdge> {
        let mut edges = Vec::new();
        let mut visited: FastSet<Hold> = holds.iter().cloned().collect();
        let mut pending: Vec<Hold> = holds.to_vec();
        while let Some(hold) = pending.pop() {
            let taken_by = taking_connection(&hold).map(OwnerOrConnection::Connection);
            let parties = match &hold.holder {
                HeldBy::Owner { owner, .. } => {
                    let released_by = self.release_connection_by_hold.get(&(hold.key.clone(), owner.clone()));
                    vec![
                        (DependencyKind::OwnerWaits, Some(OwnerOrConnection::Owner(owner.clone()))),
                        (DependencyKind::PipelinedRelease, released_by.copied().map(OwnerOrConnection::Connection)),
                        (DependencyKind::GrantConnection, taken_by),
                    ]
                }
                HeldBy::SetNx { .. } => vec![(DependencyKind::SetNxConnection, taken_by)],
                HeldBy::Readers { .. } => Vec::new(),
            };
            for (dependency, party) in parties {
                let Some(party) = party.and_then(|party| self.by_party.get(&party)) else { continue };
                for wait in &self.parties[*party].waits {
                    if !dependency.applies_to(&self.waits[*wait].wait) {
                        continue;
                    }
                    if edges.len() >= MAX_EDGES_PER_QUERY {
                        return edges;
                    }
                    let blocking_wait = self.wait_report_at(*wait);
                    if let Some(next) = blocking_wait.awaited_hold()
                        && visited.insert(next.clone())
                    {
                        pending.push(next);
                    }
                    edges.push(WaitEdge { hold: hold.clone(), dependency, blocking_wait });
                }
            }
        }
        edges
    }

    fn wait_report_at(&self, index: usize) -> WaitReport {
        let entry = &self.waits[index];
        WaitReport { wait: entry.wait.clone(), holder: self.keys[entry.key].held_by.clone() }
    }

    fn intern_party(&mut self, name: OwnerOrConnection) -> usize {
        if let Some(index) = self.by_party.get(&name) {
            return *index;
        }
        let index = self.parties.insert(WaitGraphParty { name: name.clone(), waits: Vec::new(), hold_count: 0 });
        self.by_party.insert(name, index);
        index
    }

    fn replace_holder_parties(&mut self, key: usize, parties: [Option<usize>; 3]) {
        let before = std::mem::replace(&mut self.keys[key].holder_parties, parties);
        for party in parties.into_iter().flatten() {
            self.parties[party].hold_count += 1;
        }
        for party in before.into_iter().flatten() {
            self.parties[party].hold_count -= 1;
            self.remove_party_if_unused(party);
        }
    }

    fn remove_party_if_unused(&mut self, party: usize) {
        if self.parties[party].waits.is_empty() && self.parties[party].hold_count == 0 {
            self.by_party.remove(&remove_and_shrink(&mut self.parties, party).name);
        }
    }
}

/// Removes an entry, and frees the slab's memory if that was the last one.
fn remove_and_shrink<T>(slab: &mut Slab<T>, index: usize) -> T {
    let entry = slab.remove(index);
    if slab.is_empty() {
        *slab = Slab::new();
    }
    entry
}
