//! The periodic checks, which compare the clients' calls with the holds that the upstream has.

use super::history::{Call, Check, History, Outcome, excludes};
use super::upstream::UpstreamHold;
use super::{KEY_COUNT, LIMIT};

impl History {
    pub fn check_liveness(&mut self) {
        self.waiting_calls().for_each(|(_, call)| self.record_use(call));
        for key in 0..KEY_COUNT {
            let holds = self.upstream_holds(key);
            self.record_returned_holds(&holds);
            self.check_room_is_used(key, &holds);
            self.check_no_orphans(key, &holds);
        }
        self.check_no_lasting_cycle();
    }

    /// An ended hold that a failover was allowed to bring back is in the way of other calls again.
    fn record_returned_holds(&mut self, holds: &[UpstreamHold]) {
        for found in holds {
            let Some(index) = self.holds.iter().position(|hold| Some(hold.fence) == found.fence) else { continue };
            if self.checker(|checker| checker.old_fence_limit(self.holds[index].asked_us)).is_some() {
                let ends_by_us = &mut self.holds[index].ends_by_us;
                *ends_by_us = found.until_ms.saturating_mul(1000).max(*ends_by_us);
            }
        }
    }

    /// Whether the owner of `call` may have such a hold on its key, with which a call in another mode conflicts.
    pub fn may_have_returned_hold(&self, call: &Call) -> bool {
        self.holds.iter().any(|hold| {
            (hold.key, &hold.owner) == (call.key, &call.owner)
                && hold.ends_by_us > call.sent_us
                && self.checker(|checker| checker.old_fence_limit(hold.asked_us)).is_some()
        })
    }

    fn check_room_is_used(&mut self, key: usize, holds: &[UpstreamHold]) {
        let now_us = self.now_us();
        let used = holds.iter().map(|hold| hold.mode.permits()).sum::<u64>();
        let fits = |call: &Call| {
            !holds.iter().any(|hold| excludes(hold.mode, call.mode))
                && (call.mode.limit().is_none() || used + call.mode.permits() <= LIMIT)
        };
        let waiters: Vec<&Call> = self.waiting_calls().map(|(_, call)| call).filter(|call| call.key == key).collect();
        // A call that is not being polled may keep others out, but it may also have ended.
        let attended = waiters.iter().filter(|call| call.is_attended(now_us));
        let oldest_us = attended.map(|call| call.sent_us).min();
        let all_fit = waiters.into_iter().all(fits);
        let is_enforced = oldest_us.is_some() && self.enforces(Check::RoomIsUsed, self.is_disturbed(key));
        self.unused_since_us[key] = (is_enforced && all_fit).then(|| self.unused_since_us[key].unwrap_or(now_us));
        if self.unused_since_us[key].max(oldest_us).is_some_and(|since_us| now_us > since_us + self.propagation_us())
            && self.unused_since_us[key].is_some()
        {
            self.fail(format!("lock {key} has room for all its waiters, and grants none"));
        }
    }

    /// A grant that races with the end of its call must be undone, even if its reply was lost.
    fn check_no_orphans(&mut self, key: usize, holds: &[UpstreamHold]) {
        let now_us = self.now_us();
        if self.is_disturbed(key) {
            return;
        }
        for index in 0..self.calls.len() {
            let call = self.calls[index].clone();
            let is_due = matches!(call.end, Some((at_us, Outcome::Refused | Outcome::Failed | Outcome::Abandoned)) if now_us > at_us + self.propagation_us());
            if call.key != key || call.is_orphan_checked || !is_due {
                continue;
            }
            self.calls[index].is_orphan_checked = true;
            if self.calls[index + 1..].iter().any(|later| later.key == key && later.owner == call.owner) {
                continue;
            }
            let is_forgotten =
                self.checker(|checker| !checker.availability.has_run_on_one_master(call.run, call.sent_us));
            // A failover may have brought back an earlier hold of the owner.
            let is_orphan = |hold: &UpstreamHold| {
                hold.owner == call.owner.as_bytes() && !self.holds.iter().any(|known| Some(known.fence) == hold.fence)
            };
            let has_orphan = holds.iter().any(is_orphan);
            if self.enforces(Check::NoOrphan, is_forgotten) && has_orphan {
                self.fail(format!("{call:?} was not granted, and has a hold"));
            }
        }
    }
}
