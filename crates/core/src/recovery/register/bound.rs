//! Tracks which leases a node has granted lately. The longest of them is its bound, and so the length of a guard if it goes missing.

use crate::domain::MonotonicTime;

/// A longer lease is copied to the peers instead of raising the bound.
pub const SHORT_LEASE_MAX_MS: u64 = 60_000;
/// Few steps, because the peers have to see each rise.
const STEPS_MS: [u64; 11] =
    [1000, 2000, 3000, 5000, 10_000, 15_000, 20_000, 30_000, 45_000, SHORT_LEASE_MAX_MS, u64::MAX];

/// A lease's length, rounded up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseStep(u8);

impl LeaseStep {
    pub const LONG: LeaseStep = LeaseStep(STEPS_MS.len() as u8 - 1);

    #[inline]
    pub fn of(lease_ms: u64) -> LeaseStep {
        LeaseStep(STEPS_MS.iter().filter(|step_ms| **step_ms < lease_ms).count() as u8)
    }

    /// This step in a set of steps.
    #[inline]
    pub fn bit(self) -> u64 {
        1 << self.0
    }

    fn ms(self) -> u64 {
        STEPS_MS[usize::from(self.0)]
    }

    pub(super) fn all() -> impl Iterator<Item = LeaseStep> {
        (0..=LeaseStep::LONG.0).map(LeaseStep)
    }

    /// The bound that a lease of this step needs. `strict_limit_ms` is the longest lease under `failover.strict`, which cannot count on
    /// any copy to survive.
    pub(super) fn bound_ms(self, strict_limit_ms: Option<u64>) -> u64 {
        match strict_limit_ms {
            Some(limit_ms) => self.ms().min(limit_ms),
            None if self == LeaseStep::LONG => 0,
            None => self.ms(),
        }
    }
}

/// When a lease of each step was last granted, as long as that step counts as recent.
#[derive(Debug, Clone, Default)]
pub(super) struct RecentLeases([Option<MonotonicTime>; STEPS_MS.len()]);

impl RecentLeases {
    /// `steps` is a set of [`LeaseStep::bit`]s.
    pub(super) fn record(&mut self, steps: u64, now: MonotonicTime) {
        for step in LeaseStep::all().filter(|step| steps & step.bit() != 0) {
            self.0[usize::from(step.0)] = Some(now);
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
    fn a_step_is_never_shorter_than_its_lease() {
        let bounds = [0, 1000, 1001, 30_000, 60_000, 60_001, u64::MAX].map(|ms| LeaseStep::of(ms).bound_ms(None));
        assert_eq!(bounds, [1000, 1000, 2000, 30_000, 60_000, 0, 0]);
        assert_eq!([12_000, 90_000].map(|ms| LeaseStep::of(ms).bound_ms(Some(100_000))), [15_000, 100_000]);
    }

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
