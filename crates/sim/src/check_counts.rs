//! Counts how often each check of a simulation was enforced or excused, so that a test can prove that its checks do run under faults.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};

use crate::limits::Limit;

#[derive(Debug, Default, Clone, Copy)]
struct Count {
    enforced: u64,
    excused: u64,
}

/// The counts for each check `C`, before and after the first fault of a run.
#[derive(Debug, Clone)]
pub struct CheckCounts<C> {
    counts: BTreeMap<C, [Count; 2]>,
    limits: BTreeMap<Limit, u64>,
    is_after_fault: bool,
}

impl<C> Default for CheckCounts<C> {
    fn default() -> Self {
        CheckCounts { counts: BTreeMap::new(), limits: BTreeMap::new(), is_after_fault: false }
    }
}

impl<C: Ord + Debug> CheckCounts<C> {
    /// Counts everything from here on as "after a fault".
    pub fn record_fault(&mut self) {
        self.is_after_fault = true;
    }

    /// Counts one occasion for `check`, and returns whether the check must be enforced.
    pub fn record(&mut self, check: C, is_excused: bool) -> bool {
        let count = &mut self.counts.entry(check).or_default()[usize::from(self.is_after_fault)];
        *if is_excused { &mut count.excused } else { &mut count.enforced } += 1;
        !is_excused
    }

    /// Like `record`, for a check of exclusion, fences or leases.
    pub fn record_guarantee(&mut self, check: C, limit: Option<Limit>) -> bool {
        if let Some(limit) = limit {
            *self.limits.entry(limit).or_default() += 1;
        }
        self.record(check, limit.is_some())
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: CheckCounts<C>) {
        for (limit, count) in other.limits {
            *self.limits.entry(limit).or_default() += count;
        }
        for (check, counts) in other.counts {
            for (sum, count) in self.counts.entry(check).or_default().iter_mut().zip(counts) {
                sum.enforced += count.enforced;
                sum.excused += count.excused;
            }
        }
    }

    /// Asserts that, after a fault, `check` was enforced on at least `percent` of its occasions, and at least once.
    pub fn assert_enforced_after_faults(&self, check: C, percent: u64) {
        let Count { enforced, excused } = self.counts.get(&check).map_or_else(Count::default, |counts| counts[1]);
        assert!(
            enforced > 0 && enforced * 100 >= (enforced + excused) * percent,
            "after faults, {check:?} was enforced {enforced} times and excused {excused} times; {percent} % must be enforced"
        );
    }
}

impl<C: Debug> fmt::Display for CheckCounts<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<28}{:>24}{:>24}", "enforced / excused", "before any fault", "after a fault")?;
        for (check, counts) in &self.counts {
            let [before, after] = counts.map(|count| format!("{} / {}", count.enforced, count.excused));
            writeln!(f, "{:<28}{before:>24}{after:>24}", format!("{check:?}"))?;
        }
        writeln!(f, "excused by a limit of the guarantees: {:?}", self.limits)
    }
}
