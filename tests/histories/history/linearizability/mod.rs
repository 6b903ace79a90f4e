//! An independent check with the WGL linearizability checker of todc-utils: can the replies for each key be explained by some order of
//! operations on one fenced lock ([`lock`])? It shares only the recording and `history::losses` with `history::check`.
//!
//! Uncertainty is resolved in Lockgate's favour, so there are no false positives. An unanswered call may take effect at any later time, a
//! lease may end at any time after its earliest expiry, and only fences are checked on a key and in an interval that a data loss excuses.

mod lock;
mod translate;

use super::check::Violation;
use super::record::Record;
use lock::FencedLock;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use translate::TimedOperation;

/// The number of search steps after which a key counts as undecided. A linearizable history takes a few per call.
const MAX_SEARCH_STEPS: u64 = 3_000_000;

/// Statistics of a linearizability check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinearizabilityStats {
    /// The number of operations on all keys.
    pub operations: usize,
    /// The number of keys whose search exceeded the step budget.
    pub undecided: usize,
}

/// Checks the history of each key for linearizability.
pub fn check_linearizability(history: &[Record]) -> (Vec<Violation>, LinearizabilityStats) {
    let mut found = Vec::new();
    let mut stats = LinearizabilityStats::default();
    for (key, operations) in translate::by_key(history) {
        stats.operations += operations.len();
        match decide(&operations) {
            SearchResult::Linearizable => {}
            SearchResult::Undecided => stats.undecided += 1,
            SearchResult::NotLinearizable => {
                let shortest = shortest_failing_prefix(&operations);
                let description: Vec<String> = shortest.iter().map(|timed| format!("    {timed}")).collect();
                let description = format!("no order explains what was told of '{key}'\n{}", description.join("\n"));
                found.push(Violation { rule: "not linearizable", description });
            }
        }
    }
    (found, stats)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SearchResult {
    Linearizable,
    NotLinearizable,
    Undecided,
}

fn decide(operations: &[TimedOperation]) -> SearchResult {
    if operations.is_empty() {
        return SearchResult::Linearizable;
    }
    lock::begin_search(MAX_SEARCH_STEPS);
    let is_linearizable = WGLChecker::<FencedLock>::is_linearizable(History::from_actions(actions(operations)));
    match (lock::is_exhausted(), is_linearizable) {
        (true, _) => SearchResult::Undecided,
        (false, true) => SearchResult::Linearizable,
        (false, false) => SearchResult::NotLinearizable,
    }
}

/// Returns call and response events in time order. On a tie calls come first, so that adjacent operations count as concurrent.
fn actions(operations: &[TimedOperation]) -> Vec<(usize, Action<lock::Operation>)> {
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
fn shortest_failing_prefix(operations: &[TimedOperation]) -> Vec<TimedOperation> {
    const SHOWN: usize = 12;
    let mut by_end: Vec<&TimedOperation> = operations.iter().collect();
    by_end.sort_by_key(|timed| timed.until_us);
    let prefix = |count: usize| -> Vec<TimedOperation> {
        let cut_us = by_end.get(count.saturating_sub(1)).map_or(0, |timed| timed.until_us);
        operations.iter().filter(|timed| timed.from_us <= cut_us).map(|timed| timed.cut_at(cut_us)).collect()
    };
    let mut good = 0;
    let mut bad = by_end.len();
    while good + 1 < bad {
        let middle = usize::midpoint(good, bad);
        match decide(&prefix(middle)) {
            SearchResult::NotLinearizable => bad = middle,
            SearchResult::Linearizable | SearchResult::Undecided => good = middle,
        }
    }
    let mut wrong = prefix(bad);
    wrong.sort_by_key(|timed| timed.from_us);
    wrong.split_off(wrong.len().saturating_sub(SHOWN))
}

#[cfg(test)]
mod tests;
