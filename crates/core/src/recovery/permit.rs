//! What a lock call asks of the register: whether a lease may be acknowledged. The register itself is in `lockgate_recovery`.

use std::fmt::Debug;

use super::slot_set::SlotSet;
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
    pub const COUNT: usize = STEPS_MS.len();
    pub const LONG: LeaseStep = LeaseStep(LeaseStep::COUNT as u8 - 1);

    #[inline]
    pub fn of(lease_ms: u64) -> LeaseStep {
        LeaseStep(STEPS_MS.iter().filter(|step_ms| **step_ms < lease_ms).count() as u8)
    }

    /// This step in a set of steps.
    #[inline]
    pub fn bit(self) -> u64 {
        1 << self.0
    }

    pub fn index(self) -> usize {
        self.0.into()
    }

    fn ms(self) -> u64 {
        STEPS_MS[self.index()]
    }

    pub fn all() -> impl Iterator<Item = LeaseStep> {
        (0..=LeaseStep::LONG.0).map(LeaseStep)
    }

    /// The bound that a lease of this step needs. `strict_limit_ms` is the longest lease under `failover.strict`, which cannot count on
    /// any copy to survive.
    pub fn bound_ms(self, strict_limit_ms: Option<u64>) -> u64 {
        match strict_limit_ms {
            Some(limit_ms) => self.ms().min(limit_ms),
            None if self == LeaseStep::LONG => 0,
            None => self.ms(),
        }
    }
}

/// Why no new `LOCK.*` hold is granted in a slot, although its holders go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantStop {
    RestartGuard {
        left_ms: u64,
    },
    /// See [`Eviction::stops_grants`](super::Eviction::stops_grants).
    Eviction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permit {
    /// Leases may be acknowledged.
    Full,
    /// Extensions may be acknowledged, and grants are refused.
    Stopped(GrantStop),
    /// Extensions may be acknowledged, and grants wait until a new peer has read the register.
    Extensions,
    /// This node is no grantor there at the moment.
    None,
}

/// What may be acknowledged in all slots, without a look at the key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpenPermit {
    pub until: MonotonicTime,
    /// A set of [`LeaseStep::bit`]s.
    pub steps: u64,
}

/// A node's knowledge of the registers, as far as its lock calls depend on it.
pub trait PermitSource: Debug + Send {
    /// Records that leases with these [`LeaseStep::bit`]s are about to be acknowledged.
    fn record_leases(&mut self, steps: u64, now: MonotonicTime);
    /// Makes grants wait until `peer`, which has just appeared, has read the registers too. `None` stands for any number of them.
    fn on_new_peer(&mut self, peer: Option<&str>);
    /// Ends all guards, and returns how many of them stopped grants. The next updates remove them from the registers.
    fn end_guards(&mut self) -> usize;
    /// The longest guard that this node's recent leases would need.
    fn bound_ms(&self) -> u64;
    /// For a lease of `step` in `slot`.
    fn permit(&self, slot: u16, step: LeaseStep, now: MonotonicTime) -> Permit;
    fn open_permit(&self, now: MonotonicTime) -> OpenPermit;
    /// The slots in which a guard may be about to begin.
    fn undecided_slots(&self) -> &SlotSet;
    fn grant_stop_in(&self, slot: u16, now: MonotonicTime) -> Option<GrantStop>;
    /// The [`GrantStop`] for libraries' locks, which know neither eviction nor the longer waits of `failover.strict`.
    fn library_stop_in(&self, slot: u16, now: MonotonicTime) -> Option<GrantStop>;
    /// Under `failover.strict`, the longest lease that a bound covers.
    fn strict_limit_ms(&self) -> Option<u64>;
    /// Whether any slot has a [`GrantStop`].
    fn has_grant_stop(&self, now: MonotonicTime) -> bool;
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
}
