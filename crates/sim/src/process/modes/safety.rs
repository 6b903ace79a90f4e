//! Checks capacity, fences, leases and order.

use super::LIMIT;
use super::history::{Call, Check, History, Hold, Lease, Outcome, excludes};
use crate::limits::Limit;
use crate::process::checker::POSITION_AFTER_TIMEOUT_US;
use lockgate_core::mode::LockMode;

impl History {
    fn lease_limit(&self, hold: &Hold, lease: Lease) -> Option<Limit> {
        self.checker(|checker| {
            let is_closed = hold.bound_to.is_some_and(|run| checker.availability.is_stopped_in_order(run));
            let is_interrupted =
                hold.downgrade_sent_us.is_some_and(|sent_us| checker.availability.had_failover_since(sent_us));
            checker
                .lease_limit(lease.run, lease.sent_us)
                .filter(|_| self.has_upstream_lost(hold, lease))
                .or(is_closed.then_some(Limit::ConnectionClosed))
                .or(is_interrupted.then_some(Limit::InterruptedDowngrade))
        })
    }

    /// Checks and records a new hold, and returns its index.
    pub fn add_hold(&mut self, hold: Hold) -> usize {
        let twin = self.holds.iter().find(|other| other.fence == hold.fence).cloned();
        let returned = twin.as_ref().filter(|twin| twin.owner == hold.owner && twin.key == hold.key);
        let limit = returned.and_then(|twin| self.checker(|checker| checker.old_fence_limit(twin.asked_us)));
        if self.enforces_guarantee(Check::FenceGrows, limit) {
            // `Limit::FenceCounterLost`.
            let lead_lost_us = self.checker(|checker| checker.fence_lead_lost_us);
            let is_forgotten = |other: &Hold| other.asked_us < lead_lost_us && other.fence > lead_lost_us;
            if let Some(twin) = twin.filter(|twin| !is_forgotten(twin)) {
                self.fail(format!("two holds have one fence: {twin:?} and {hold:?}"));
            }
            let mut earlier =
                self.holds.iter().filter(|other| other.key == hold.key && other.reported_us < hold.asked_us);
            if let Some(earlier) = earlier.find(|other| other.fence > hold.fence && !is_forgotten(other)) {
                self.fail(format!("{hold:?} comes after {earlier:?}"));
            }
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
        let hold = self.holds[index].clone();
        let now_us = self.now_us();
        let is_live = |other: &Hold| other.key == hold.key && other.lease.until_us > now_us;
        if !is_live(&hold) {
            return;
        }
        let others = self.holds.iter().enumerate().filter(|(at, other)| *at != index && is_live(other));
        let mut others: Vec<Hold> = others.map(|(_, other)| other.clone()).collect();
        others.retain(|other| {
            let limit = self.lease_limit(&hold, hold.lease).or(self.lease_limit(other, other.lease));
            self.enforces_guarantee(Check::Capacity, limit)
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
            && self.enforces_guarantee(Check::LeaseSurvives, self.lease_limit(&self.holds[index], lease))
            && !is_found
        {
            self.fail(format!("{:?} was lost during {lease:?}", self.holds[index]));
        }
    }

    /// Checks the fence with which a repeat was answered.
    pub fn check_fence_kept(&mut self, index: usize, fence: u64) {
        let hold @ Hold { lease, .. } = self.holds[index].clone();
        let limit = self.lease_limit(&hold, lease).or(self.checker(|checker| checker.new_fence_limit(hold.asked_us)));
        if lease.until_us > self.now_us() && self.enforces_guarantee(Check::FenceKept, limit) && fence != hold.fence {
            self.fail(format!("a repeat changes the fence of {hold:?} to {fence}"));
        }
    }

    /// When the wait began whose position `call` may have. An owner keeps it for a second after a timeout.
    fn arrival_us(&self, call: &Call) -> u64 {
        let has_left_position = |earlier: &&Call| {
            let kept_us = POSITION_AFTER_TIMEOUT_US + self.propagation_us();
            (earlier.key, &earlier.owner, earlier.run) == (call.key, &call.owner, call.run)
                && earlier.wait_ms > 0
                && earlier.sent_us < call.sent_us
                && matches!(earlier.end, Some((at_us, Outcome::Refused)) if call.sent_us < at_us + kept_us)
        };
        self.calls.iter().find(has_left_position).map_or(call.sent_us, |earlier| self.arrival_us(earlier))
    }

    /// Checks that no grant has passed an earlier waiter of at least its priority, unless both are shared. So no request can starve.
    pub fn check_order(&self) {
        let margin_us = self.propagation_us();
        for granted in self.orderly_grants.iter().map(|index| &self.calls[*index]) {
            let Some((granted_us, Outcome::Granted(fence))) = granted.end else { continue };
            // The owner's last call may have been granted in its turn as it ended. This one then repeats that hold before it is undone.
            let may_have_left_hold = |earlier: &Call| {
                (earlier.key, &earlier.owner) == (granted.key, &granted.owner)
                    && earlier.wait_ms > 0
                    && matches!(earlier.end, Some((at_us, Outcome::Refused | Outcome::Abandoned))
                        if (at_us..at_us + margin_us).contains(&granted.sent_us))
            };
            if self.calls.iter().any(may_have_left_hold) {
                continue;
            }
            let arrival_us = self.arrival_us(granted);
            let is_passed = |waiter: &&Call| {
                waiter.key == granted.key
                    && waiter.level >= granted.level
                    && (waiter.mode, granted.mode) != (LockMode::SHARED, LockMode::SHARED)
                    && waiter.sent_us + margin_us < arrival_us
                    && match waiter.end {
                        // Fences start lower again if their counter is lost.
                        Some((at_us, Outcome::Granted(later))) => later > fence && at_us >= granted.sent_us,
                        _ => waiter.left_queue_by_us > granted_us + margin_us,
                    }
            };
            if let Some(waiter) = self.calls.iter().filter(|waiter| waiter.is_surely_queued).find(is_passed) {
                self.fail(format!("{granted:?} has passed {waiter:?}"));
            }
        }
    }
}
