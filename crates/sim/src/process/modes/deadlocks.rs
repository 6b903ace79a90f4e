//! Checks that deadlocks are found, and that none is invented. A wait for or behind a counted hold is never part of one.

use std::collections::BTreeSet;

use super::history::{Call, Check, History, Hold, Outcome, excludes};
use crate::process::checker::Checker;
use lockgate_core::mode::LockMode;

/// How long a cycle may last without latency.
const CYCLE_MAX_US: u64 = 1_500_000;

/// Which edges of the wait-for graph to follow.
#[derive(Clone, Copy, PartialEq)]
enum Edges {
    Certain,
    Possible,
}

impl History {
    /// The owners that `call` waits for.
    fn blockers(&self, call: &Call, edges: Edges) -> Vec<&str> {
        let now_us = self.now_us();
        let margin_us = self.propagation_us();
        if call.mode.limit().is_some() {
            return Vec::new();
        }
        let is_held = |hold: &&Hold| match edges {
            Edges::Certain => hold.lease.until_us > now_us && !self.had_fault_since(hold.lease.sent_us),
            Edges::Possible => hold.ends_by_us > now_us,
        };
        // A reader waits for other readers while a request in another mode is before it in the queue.
        let is_behind_writer = self.waiting_calls().any(|(_, writer)| {
            writer.key == call.key
                && writer.mode != LockMode::SHARED
                && (edges == Edges::Possible
                    || (writer.is_attended(now_us)
                        && writer.level >= call.level
                        && writer.sent_us + margin_us < call.sent_us))
        });
        let is_in_the_way = |hold: &&Hold| {
            hold.key == call.key && hold.mode.limit().is_none() && (is_behind_writer || excludes(hold.mode, call.mode))
        };
        self.holds.iter().filter(is_in_the_way).filter(is_held).map(|hold| &*hold.owner).collect()
    }

    fn calls_in_cycles(&self, edges: Edges) -> Vec<usize> {
        let is_in_cycle = |start: &Call| {
            let mut seen = BTreeSet::new();
            let mut open = self.blockers(start, edges);
            while let Some(owner) = open.pop() {
                if seen.insert(owner) {
                    let calls = self.waiting_calls().filter(|(_, call)| call.owner == owner);
                    open.extend(calls.flat_map(|(_, call)| self.blockers(call, edges)));
                }
            }
            seen.contains(&*start.owner)
        };
        self.waiting_calls().filter(|(_, call)| is_in_cycle(call)).map(|(index, _)| index).collect()
    }

    /// Only a new call can close a cycle, because an owner that is granted a lock does not wait at that moment.
    pub fn mark_possible_cycles(&mut self) {
        for index in self.calls_in_cycles(Edges::Possible) {
            self.calls[index].was_in_cycle = true;
        }
    }

    pub fn check_deadlock_reply(&mut self, index: usize) {
        let Call { sent_us, was_in_cycle, .. } = self.calls[index];
        // A node may not know yet that a client has gone.
        let has_left = |call: &Call| {
            matches!(call.end, Some((at_us, Outcome::Failed | Outcome::Unknown)) if at_us + self.propagation_us() > sent_us)
                && self.holds.iter().any(|hold| hold.owner == call.owner && hold.ends_by_us > sent_us)
        };
        let is_excused = self.had_fault_since(sent_us) || (!was_in_cycle && self.calls.iter().any(has_left));
        if self.enforces(Check::DeadlockIsReal, is_excused) && !was_in_cycle {
            self.fail(format!("{:?} was in no deadlock", self.calls[index]));
        }
        // A wait for readers can be in one cycle for each of them, and a search breaks one of those.
        self.calls.iter_mut().for_each(|call| call.in_cycle_since_us = None);
    }

    pub fn check_no_lasting_cycle(&mut self) {
        let in_cycles = self.calls_in_cycles(Edges::Certain);
        let now_us = self.now_us();
        let max_us = CYCLE_MAX_US + 2 * self.propagation_us() + self.checker(Checker::lock_count_max_us);
        for index in self.waiting_calls().map(|(index, _)| index).collect::<Vec<_>>() {
            let is_enforced = in_cycles.contains(&index)
                && self.enforces(Check::DeadlockIsFound, self.had_fault_since(self.calls[index].sent_us));
            let since_us = is_enforced.then(|| self.calls[index].in_cycle_since_us.unwrap_or(now_us));
            self.calls[index].in_cycle_since_us = since_us;
            if since_us.is_some_and(|since_us| now_us > since_us + max_us) {
                self.fail(format!("{:?} stays in a deadlock", self.calls[index]));
            }
        }
    }
}
