//! The history checker: finds violations in a recording. It uses only bounds that follow from the clients' replies and the recorder's
//! clock, so a slow machine cannot cause false positives.
//!
//! - `holds`: overlapping leases, a value that does not name the holder, a released lock that came back, and grants to disconnected clients.
//! - `fences`: fences that do not increase or are issued twice.
//! - `order`: a waiter that is overtaken by a later one without a higher priority.
//! - `liveness`: missing, late or unsolicited replies, waiters blocked on a free key, and leftover keys.
//! - `refusals`: a holder that is rejected, a stale holder that is accepted, partial multi-key grants, and deadlock victims without a
//!   cycle.
//! - `modes`: capacity, fences and order on the lock that is also shared and counted.
//! - `data`: lost updates under the lock.
//!
//! Only `history::losses` excuses anomalies that the server's data loss causes.

mod data;
mod fault_free;
mod fences;
mod grants;
mod holds;
mod liveness;
mod modes;
mod order;
mod refusals;
#[cfg(test)]
mod tests;
mod waiters;

use super::losses::Losses;
use super::record::{Call, Closed, End, Fault, Held, Loss, Op, Outcome, Record, Round, Setup, Stray, Write};
use fault_free::FaultFreePeriods;
use grants::Grant;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;

/// The key prefix of tick locks, which are acquired periodically, each time by a new owner. They share a fence counter with the other
/// locks, so their fences show when other fences were issued.
pub const TICK_KEY_PREFIX: &str = "tick:";

/// A broken rule, with a description of the calls involved.
#[derive(Clone, Debug, PartialEq)]
pub struct Violation {
    pub rule: &'static str,
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.description)
    }
}

/// Statistics of a checked run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunStats {
    pub calls: usize,
    pub grants: usize,
    /// Grants to calls that had to wait.
    pub waited: usize,
    pub faults: usize,
    pub writes: usize,
    /// Pairs of waiters whose order could be checked.
    pub ordered_pairs: usize,
    /// Faults in which the server lost data.
    pub losses: usize,
    /// `LOCK.GUARD` calls that were run or refused.
    pub guards: usize,
    /// Granted multi-key calls.
    pub sets: usize,
    /// Waiters whose priority was changed.
    pub promoted: usize,
    /// Refused `SET NX` calls that got a poll ticket.
    pub tickets: usize,
    /// Grants of the lock that is taken in all modes.
    pub grants_in_all_modes: usize,
    /// Operations that the linearizability checker examined.
    pub linearized: usize,
    /// Keys on which the linearizability checker gave up.
    pub undecided: usize,
}

impl std::ops::AddAssign for RunStats {
    fn add_assign(&mut self, other: Self) {
        self.calls += other.calls;
        self.grants += other.grants;
        self.waited += other.waited;
        self.faults += other.faults;
        self.writes += other.writes;
        self.ordered_pairs += other.ordered_pairs;
        self.losses += other.losses;
        self.guards += other.guards;
        self.sets += other.sets;
        self.promoted += other.promoted;
        self.tickets += other.tickets;
        self.grants_in_all_modes += other.grants_in_all_modes;
        self.linearized += other.linearized;
        self.undecided += other.undecided;
    }
}

/// A recording, indexed for lookups.
struct HistoryIndex<'a> {
    setup: Setup,
    /// The calls on each key, in the order in which they were sent.
    calls: BTreeMap<&'a str, Vec<&'a Call>>,
    ticks: Vec<&'a Call>,
    rounds: Vec<&'a Round>,
    closed: HashMap<u64, &'a Closed>,
    faults: Vec<&'a Fault>,
    losses: Losses<'a>,
    observed_values: BTreeMap<&'a str, Vec<&'a Held>>,
    writes: Vec<&'a Write>,
    unsolicited_frames: Vec<&'a Stray>,
    end: Option<&'a End>,
}

impl<'a> HistoryIndex<'a> {
    fn of(history: &'a [Record]) -> Self {
        let mut history_index = HistoryIndex {
            setup: Setup::default(),
            calls: BTreeMap::new(),
            ticks: Vec::new(),
            rounds: Vec::new(),
            closed: HashMap::new(),
            faults: Vec::new(),
            losses: Losses::of(history),
            observed_values: BTreeMap::new(),
            writes: Vec::new(),
            unsolicited_frames: Vec::new(),
            end: None,
        };
        for record in history {
            match record {
                Record::Run(setup) => history_index.setup = setup.clone(),
                Record::Call(call) if call.key.starts_with(TICK_KEY_PREFIX) => history_index.ticks.push(call),
                Record::Call(call) => history_index.calls.entry(&call.key).or_default().push(call),
                Record::Round(round) => history_index.rounds.push(round),
                Record::Closed(closed) => drop(history_index.closed.insert(closed.conn, closed)),
                Record::Fault(fault) => history_index.faults.push(fault),
                Record::Held(held) => history_index.observed_values.entry(&held.key).or_default().push(held),
                Record::Write(write) => history_index.writes.push(write),
                Record::Stray(stray) => history_index.unsolicited_frames.push(stray),
                Record::End(end) => history_index.end = Some(end),
            }
        }
        for calls in history_index.calls.values_mut().chain([&mut history_index.ticks]) {
            calls.sort_by_key(|call| call.from_us);
        }
        for held in history_index.observed_values.values_mut() {
            held.sort_by_key(|held| held.first_us);
        }
        history_index
    }

    /// Returns when the client closed the connection, if that was recorded.
    fn closed_us(&self, conn: u64) -> Option<u64> {
        self.closed.get(&conn).map(|closed| closed.from_us)
    }
}

/// Checks a history, and returns its violations and statistics.
pub fn check(history: &[Record]) -> (Vec<Violation>, RunStats) {
    let history_index = HistoryIndex::of(history);
    let mut violations = Vec::new();
    fences::check(&history_index, &mut violations);
    let grants = grants::reconstruct(&history_index);
    holds::check(&history_index, &grants, &mut violations);
    refusals::check(&history_index, &grants, &mut violations);
    let checked_count = order::check(&history_index, &grants, &mut violations);
    liveness::check(&history_index, &grants, &mut violations);
    data::check(&history_index, &grants, &mut violations);
    modes::check(&history_index, &mut violations);
    (violations, history_index.stats(&grants, checked_count))
}

impl HistoryIndex<'_> {
    fn stats(&self, grants: &BTreeMap<&str, Vec<Grant>>, checked_count: usize) -> RunStats {
        let calls: Vec<&Call> = self.calls.values().flatten().copied().collect();
        // A multi-key call has one record per key, so count distinct IDs.
        let count_calls = |predicate: &dyn Fn(&Call) -> bool| {
            calls.iter().filter(|call| predicate(call)).map(|call| call.id).collect::<HashSet<u64>>().len()
        };
        let has_waited = |call: &Call| {
            let is_granted = matches!(call.outcome, Outcome::Int(_) | Outcome::Ok);
            is_granted && wait_us(&call.op) > 0 && call.until_us > call.from_us + 10_000
        };
        let is_answered = |call: &Call| !matches!(call.outcome, Outcome::Unknown | Outcome::Missing);
        RunStats {
            calls: self.ticks.len() + count_calls(&|_| true),
            grants: grants.values().map(Vec::len).sum(),
            waited: count_calls(&has_waited),
            faults: self.faults.len(),
            writes: self.writes.len(),
            ordered_pairs: checked_count,
            losses: self.faults.iter().filter(|fault| fault.loses.is_some_and(|loss| loss != Loss::Nothing)).count(),
            guards: count_calls(&|call| matches!(call.op, Op::Guard { .. }) && is_answered(call)),
            sets: count_calls(&|call| {
                matches!(&call.op, Op::AcquireAll { keys, .. } if keys.len() > 1) && fence_of(call).is_some()
            }),
            promoted: count_calls(&|call| matches!((&call.op, &call.outcome), (Op::Promote { .. }, Outcome::Int(_)))),
            tickets: count_calls(&|call| {
                matches!((&call.op, &call.outcome), (Op::SetNx { ticket_ms: 1.., .. }, Outcome::Nil))
            }),
            grants_in_all_modes: self.rounds.iter().filter(|round| fence_of(&round.acquire).is_some()).count(),
            linearized: 0,
            undecided: 0,
        }
    }
}

/// Returns how long the operation is allowed to wait.
fn wait_us(op: &Op) -> u64 {
    match op {
        Op::Acquire { wait_ms, .. } | Op::AcquireAll { wait_ms, .. } | Op::SetNx { wait_ms, .. } => wait_ms * 1000,
        _ => 0,
    }
}

/// Formats a call for a violation report.
fn describe_call(call: &Call) -> String {
    let node = call.node.map_or("around".into(), |node| format!("node {node}"));
    let from = call.from_us as f64 / 1000.0;
    let until = call.until_us as f64 / 1000.0;
    format!(
        "[{from:.1} … {until:.1} ms, {node}, connection {}, call {}] {:?} {} {:?} → {:?}",
        call.conn, call.id, call.op, call.key, call.owner, call.outcome
    )
}

/// Returns the fence that the call was granted, if any.
fn fence_of(call: &Call) -> Option<i64> {
    match (&call.op, &call.outcome) {
        (Op::Acquire { .. } | Op::AcquireAll { .. } | Op::Transfer { .. }, Outcome::Int(fence)) => Some(*fence),
        _ => None,
    }
}
