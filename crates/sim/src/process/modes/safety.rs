//! Checks capacity, fences, leases and order.

use super::LIMIT;
use super::history::{Call, Check, History, Hold, Lease, Outcome, excludes};
use lockgate_core::mode::LockMode;

impl History {
    fn is_guaranteed(&self, lease: Lease) -> bool {
        self.checker(|checker| checker.guarantees_lease(lease.run, lease.sent_us))
    }

    /// Checks and records a new hold, and returns its index. Its owner has asked for it since `asked_us`.
    pub fn add_hold(&mut self, hold: Hold, asked_us: u64) -> usize {
        if let Some(twin) = self.holds.iter().find(|other| other.fence == hold.fence) {
            self.fail(format!("two holds have one fence: {twin:?} and {hold:?}"));
        }
        let has_failovers = self.checker(|checker| checker.availability.has_failovers());
        let lead_lost_us = self.checker(|checker| checker.fence_lead_lost_us);
        let is_forgotten = |other: &Hold| other.reported_us < lead_lost_us && other.fence > lead_lost_us;
        let is_earlier = |other: &&Hold| other.key == hold.key && other.reported_us < asked_us && !is_forgotten(other);
        if self.enforces(Check::FenceGrows, has_failovers && !self.world.plan.reclaims)
            && let Some(earlier) = self.holds.iter().filter(is_earlier).find(|other| other.fence > hold.fence)
        {
            self.fail(format!("{hold:?} comes after {earlier:?}"));
        }
        self.holds.push(hold);
        self.check_capacity(self.holds.len() - 1);
        self.holds.len() - 1
    }

    /// Checks the `ttl` of the grant to call `index`. No command but a renewal has touched its hold.
    pub fn check_ttl(&mut self, index: usize, ttl_ms: u64) {
        let Call { key, run, sent_us, .. } = self.calls[index];
        let holds = self.upstream_holds(key);
        let hold = holds.iter().find(|hold| hold.owner == self.calls[index].owner.as_bytes());
        let left_ms = hold.map_or(0, |hold| hold.until_ms.saturating_sub(self.now_us() / 1000));
        let may_be_lost = self.checker(|checker| {
            checker.flushed_us >= sent_us || !checker.availability.has_run_on_one_master(run, sent_us)
        });
        if ttl_ms > 0 && self.enforces(Check::TtlIsLeft, may_be_lost) && ttl_ms > left_ms {
            self.fail(format!(
                "{:?} has a ttl of {ttl_ms} ms, and {left_ms} ms are left of its lease",
                self.calls[index]
            ));
        }
    }

    pub fn renew_lease(&mut self, index: usize, lease: Lease) {
        self.holds[index].lease = lease;
        self.check_capacity(index);
    }

    /// Checks that a lease that has just been acknowledged fits beside the others.
    fn check_capacity(&mut self, index: usize) {
        let (hold, now_us) = (self.holds[index].clone(), self.now_us());
        let is_live = |other: &Hold| other.key == hold.key && other.lease.until_us > now_us;
        if !is_live(&hold) {
            return;
        }
        let others = self.holds.iter().enumerate().filter(|(at, other)| *at != index && is_live(other));
        let mut others: Vec<Hold> = others.map(|(_, other)| other.clone()).collect();
        others.retain(|other| {
            self.enforces(Check::Capacity, !self.is_guaranteed(hold.lease) || !self.is_guaranteed(other.lease))
        });
        let permits = others.iter().chain([&hold]).map(|hold| hold.mode.permits()).sum::<u64>();
        if others.iter().any(|other| excludes(hold.mode, other.mode))
            || (hold.mode.limit().is_some() && permits > LIMIT)
        {
            self.fail(format!("{hold:?} does not fit beside {others:?}"));
        }
    }

    /// Checks the reply to a command on a hold, which had `lease` when the command was sent.
    pub fn check_hold_found(&mut self, index: usize, lease: Lease, is_found: bool) {
        if lease.until_us > self.now_us()
            && self.enforces(Check::LeaseSurvives, !self.is_guaranteed(lease))
            && !is_found
        {
            self.fail(format!("{:?} was lost during {lease:?}", self.holds[index]));
        }
    }

    /// Checks that no grant has passed an earlier waiter of at least its priority, unless both are shared. So no request can starve.
    pub fn check_order(&self) {
        let margin_us = self.propagation_us();
        for granted in self.orderly_grants.iter().map(|index| &self.calls[*index]) {
            let Some((granted_us, Outcome::Granted(fence))) = granted.end else { continue };
            let is_passed = |waiter: &&Call| {
                waiter.key == granted.key
                    && waiter.level >= granted.level
                    && (waiter.mode, granted.mode) != (LockMode::SHARED, LockMode::SHARED)
                    && waiter.sent_us + margin_us < granted.sent_us
                    && match waiter.end {
                        Some((_, Outcome::Granted(later))) => later > fence,
                        _ => waiter.left_queue_by_us > granted_us + margin_us,
                    }
            };
            if let Some(waiter) = self.calls.iter().filter(|waiter| waiter.is_surely_queued).find(is_passed) {
                self.fail(format!("{granted:?} has passed {waiter:?}"));
            }
        }
    }
}
