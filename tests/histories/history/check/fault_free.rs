//! Finds the fault-free periods of a history. Order and latency are only checked within them.

use super::HistoryIndex;
use crate::history::record::Outcome;

/// How long a stall still affects the system after it has ended.
const STALL_RECOVERY_US: u64 = 1_500_000;

/// Answers whether a period was fault-free. Each span is a fault or stall, including its recovery time, and the node that it affected.
pub struct FaultFreePeriods {
    spans: Vec<(u64, u64, Option<usize>)>,
}

impl FaultFreePeriods {
    /// Extends each fault by the given recovery time. A tick or a direct read that took longer than `stall_us` counts as a stall of the
    /// machine, a node or a server.
    pub fn of(history_index: &HistoryIndex, recovery_us: u64, stall_us: u64) -> Self {
        let faults = history_index.faults.iter().map(|fault| (fault.from_us, fault.until_us + recovery_us, fault.node));
        let stalls = history_index.ticks.iter().filter(|tick| {
            tick.until_us - tick.from_us > stall_us || !matches!(tick.outcome, Outcome::Int(1..) | Outcome::Ok)
        });
        let stalls = stalls.map(|tick| (tick.from_us, tick.until_us + STALL_RECOVERY_US, tick.node));
        let gaps = history_index.observed_values.values().flatten().filter(|held| held.gap_us > stall_us);
        let gaps = gaps.map(|held| (held.first_us.0, held.last_us.1 + STALL_RECOVERY_US, None));
        FaultFreePeriods { spans: faults.chain(stalls).chain(gaps).collect() }
    }

    /// Returns true if no fault was active anywhere from `from_us` to `until_us`.
    pub fn covers(&self, from_us: u64, until_us: u64) -> bool {
        self.spans.iter().all(|(from, until, _)| *until < from_us || until_us < *from)
    }

    /// Returns true if no fault affected `node` in this period. Faults of other nodes are ignored.
    pub fn covers_for_node(&self, node: Option<usize>, from_us: u64, until_us: u64) -> bool {
        self.spans.iter().all(|span| !affects_node(span, node) || span.1 < from_us || until_us < span.0)
    }

    /// Returns the longest part of this period in which no fault affected `node`.
    pub fn longest_for_node(&self, node: Option<usize>, from_us: u64, until_us: u64) -> (u64, u64) {
        let mut faults: Vec<(u64, u64)> =
            self.spans.iter().filter(|span| affects_node(span, node)).map(|(from, until, _)| (*from, *until)).collect();
        faults.sort_unstable();
        let mut longest = (from_us, from_us);
        let mut whole_from = from_us;
        for (from, until) in faults.into_iter().chain([(until_us, until_us)]) {
            let whole_until = from.min(until_us);
            if whole_until.saturating_sub(whole_from) > longest.1 - longest.0 {
                longest = (whole_from, whole_until);
            }
            whole_from = whole_from.max(until);
        }
        longest
    }
}

fn affects_node((_, _, of): &(u64, u64, Option<usize>), node: Option<usize>) -> bool {
    of.is_none() || node.is_none() || *of == node
}
