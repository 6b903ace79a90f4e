//! An independent check with the WGL linearizability checker of todc-utils: can the replies for each key be explained by some order of
//! operations on one fenced lock ([`lock`])? It shares only the recording with `history::check`.
//!
//! Uncertainty is resolved in Lockgate's favour, so there are no false positives. An unanswered call may take effect at any later time, a
//! lease may end at any time after its earliest expiry, and only fences are checked around a data loss.

mod lock;
mod translate;

use super::check::Violation;
use super::record::Record;
use lock::FencedLock;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use translate::Timed;

/// The number of search steps after which a key counts as undecided. A linearizable history takes a few per call.
const STEPS_MAX: u64 = 3_000_000;

/// Statistics of a linearizability check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Judged {
    /// The number of operations on all keys.
    pub operations: usize,
    /// The number of keys whose search exceeded the step budget.
    pub undecided: usize,
}

/// Checks the history of each key for linearizability.
pub fn judge(history: &[Record]) -> (Vec<Violation>, Judged) {
    let (mut found, mut judged) = (Vec::new(), Judged::default());
    for (key, operations) in translate::by_key(history) {
        judged.operations += operations.len();
        match decide(&operations) {
            Verdict::Linearizable => {}
            Verdict::Undecided => judged.undecided += 1,
            Verdict::Not => {
                let shortest = shortest_wrong(&operations);
                let story: Vec<String> = shortest.iter().map(|timed| format!("    {timed}")).collect();
                let story = format!("no order explains what was told of '{key}'\n{}", story.join("\n"));
                found.push(Violation { rule: "not linearizable", story });
            }
        }
    }
    (found, judged)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Linearizable,
    Not,
    Undecided,
}

fn decide(operations: &[Timed]) -> Verdict {
    if operations.is_empty() {
        return Verdict::Linearizable;
    }
    lock::begin_search(STEPS_MAX);
    let is_linearizable = WGLChecker::<FencedLock>::is_linearizable(History::from_actions(actions(operations)));
    match (lock::is_exhausted(), is_linearizable) {
        (true, _) => Verdict::Undecided,
        (false, true) => Verdict::Linearizable,
        (false, false) => Verdict::Not,
    }
}

/// Returns call and response events in time order. On a tie calls come first, so that adjacent operations count as concurrent.
fn actions(operations: &[Timed]) -> Vec<(usize, Action<lock::Operation>)> {
    let mut events: Vec<(u64, bool, usize)> = Vec::with_capacity(operations.len() * 2);
    for (process, timed) in operations.iter().enumerate() {
        events.push((timed.from_us, false, process));
        events.push((timed.until_us, true, process));
    }
    events.sort_unstable();
    let action = |(_, is_response, process): (u64, bool, usize)| {
        let operation = operations[process].operation;
        (process, if is_response { Action::Response(operation) } else { Action::Call(operation) })
    };
    events.into_iter().map(action).collect()
}

/// Finds the shortest prefix of the history that is not linearizable, and returns its last operations for the report.
fn shortest_wrong(operations: &[Timed]) -> Vec<Timed> {
    const SHOWN: usize = 12;
    let mut by_end: Vec<&Timed> = operations.iter().collect();
    by_end.sort_by_key(|timed| timed.until_us);
    let beginning = |count: usize| -> Vec<Timed> {
        let cut_us = by_end.get(count.saturating_sub(1)).map_or(0, |timed| timed.until_us);
        operations.iter().filter(|timed| timed.from_us <= cut_us).map(|timed| timed.cut_at(cut_us)).collect()
    };
    let (mut good, mut bad) = (0, by_end.len());
    while good + 1 < bad {
        let middle = usize::midpoint(good, bad);
        match decide(&beginning(middle)) {
            Verdict::Not => bad = middle,
            Verdict::Linearizable | Verdict::Undecided => good = middle,
        }
    }
    let mut wrong = beginning(bad);
    wrong.sort_by_key(|timed| timed.until_us);
    wrong.split_off(wrong.len().saturating_sub(SHOWN))
}

#[cfg(test)]
mod tests;
