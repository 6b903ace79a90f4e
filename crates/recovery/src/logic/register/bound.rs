//! Tracks which leases a node has granted lately. The longest of them is its bound, and so the length of a guard if it goes missing.

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::LeaseStep;

/// When a lease of each step was last granted, as long as that step counts as recent.
#[derive(Debug, Clone, Default)]
pub(super) struct RecentLeases([Option<MonotonicTime>; LeaseStep::COUNT]);

impl RecentLeases {
    /// `steps` is a set of [`LeaseStep::bit`]s.
    pub(super) fn record(&mut self, steps: u64, now: MonotonicTime) {
        for step in LeaseStep::all().filter(|step| steps & step.bit() != 0) {
            self.0[step.index()] = Some(now);
        }
    }

    /// Forgets the steps that have been unused for `linger_ms`, unless `has_leases` and one of their leases can still be held.
    pub(super) fn expire(&mut self, now: MonotonicTime, linger_ms: u64, has_leases: bool, limit_ms: Option<u64>) {
        for (step, used_at) in LeaseStep::all().zip(&mut self.0) {
            let held_ms = if has_leases { step.bound_ms(limit_ms) } else { 0 };
            used_at.take_if(|at| at.plus_ms(held_ms.max(linger_ms)) <= now);
        }
    }

    fn steps(&self) -> impl Iterator<Item = LeaseStep> {
        LeaseStep::all().zip(&self.0).filter_map(|(step, used_at)| used_at.map(|_| step))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.steps().next().is_none()
    }

    pub(super) fn bound_ms(&self, strict_limit_ms: Option<u64>) -> u64 {
        self.steps().map(|step| step.bound_ms(strict_limit_ms)).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_falls_when_the_leases_have_ended_or_were_released() {
        let at = |ms| MonotonicTime::default().plus_ms(ms);
        for (has_leases, now_ms, bound_ms) in
            [(true, 29_000, 30_000), (true, 30_000, 0), (false, 4000, 30_000), (false, 5000, 0)]
        {
            let mut recent = RecentLeases::default();
            recent.record(LeaseStep::of(30_000).bit() | LeaseStep::of(500).bit(), at(0));
            recent.expire(at(now_ms), 5000, has_leases, None);
            assert_eq!(recent.bound_ms(None), bound_ms, "{has_leases} {now_ms}");
        }
    }
}
