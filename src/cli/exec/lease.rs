//! Decides when `lockgate exec` must stop its command so that it does not outlive the lease. No I/O: the time is passed in.

use std::time::{Duration, Instant};

/// The minimum time between SIGKILL and the end of the lease, to allow for scheduling delays. Capped at a sixth of the lease.
const MIN_LEASE_SAFETY_MARGIN: Duration = Duration::from_millis(250);
/// How long after the last extension a job should still run. A cluster with default timers promotes a replica 16 to 21 s after a crash.
const FAILOVER_ALLOWANCE: Duration = Duration::from_secs(24);
/// The shortest grace period that [`FAILOVER_ALLOWANCE`] may leave.
const MIN_GRACE_AFTER_FAILOVER: Duration = Duration::from_secs(3);

/// A lease that the upstream has confirmed.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConfirmedLease {
    /// The full lease duration. A server-side limit may have made it shorter than `--ttl`.
    pub duration: Duration,
    /// The earliest time at which the lease can end: the remaining TTL, counted from when the request was sent.
    pub ends_at: Instant,
}

impl ConfirmedLease {
    /// When the command gets SIGKILL: shortly before the lease ends, to allow for clock drift and for the time that killing takes.
    fn sigkill_deadline(&self) -> Instant {
        self.instant_before_expiry(self.safety_margin())
    }

    /// When the command gets SIGTERM. `grace` is capped at a fifth of the lease, so that a short outage does not stop the command, and
    /// further if that lets the command outlast a failover.
    pub fn sigterm_deadline(&self, grace: Duration) -> Instant {
        let left_after_failover = self.duration.saturating_sub(self.safety_margin() + FAILOVER_ALLOWANCE);
        let grace_max = (self.duration / 5).min(left_after_failover.max(MIN_GRACE_AFTER_FAILOVER));
        self.instant_before_expiry(self.safety_margin() + grace.min(grace_max))
    }

    fn safety_margin(&self) -> Duration {
        (self.duration / 10).max(MIN_LEASE_SAFETY_MARGIN.min(self.duration / 6))
    }

    fn instant_before_expiry(&self, time: Duration) -> Instant {
        self.ends_at.checked_sub(time).unwrap_or(self.ends_at)
    }
}

/// Why the lock can no longer be relied on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LockLoss {
    /// The lock was released or taken by another client, so its lease no longer matters. Holds the reason.
    Revoked(String),
    /// The lease has ended. Holds the reason.
    Expired(String),
    /// The lock cannot be renewed, but is held until its lease ends. Holds the reason.
    Unrenewed(String),
}

impl LockLoss {
    pub fn reason(&self) -> &str {
        let (LockLoss::Revoked(reason) | LockLoss::Expired(reason) | LockLoss::Unrenewed(reason)) = self;
        reason
    }
}

/// What `lockgate exec` must do to the user's command now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChildProcessAction {
    Run,
    Terminate,
    Kill,
}

/// Decides when the user's command gets SIGTERM and SIGKILL.
pub(super) struct KillSchedule {
    grace_period: Duration,
    pub lease: ConfirmedLease,
    /// Why a node has refused to renew `lease`, if one has.
    pub renewal_refusal: Option<String>,
    /// When the grace period between SIGTERM and SIGKILL started.
    grace_started_at: Option<Instant>,
    /// Why the lock was first lost, if it was. A later confirmation of the lease does not clear this.
    pub lock_loss: Option<LockLoss>,
}

impl KillSchedule {
    pub fn new(lease: ConfirmedLease, grace_period: Duration) -> Self {
        KillSchedule { grace_period, lease, renewal_refusal: None, grace_started_at: None, lock_loss: None }
    }

    /// Starts the grace period between SIGTERM and SIGKILL, unless it is already running.
    pub fn start_grace_period(&mut self, now: Instant) {
        self.grace_started_at.get_or_insert(now);
    }

    pub fn record_lock_loss(&mut self, loss: LockLoss, now: Instant) {
        // Checks the lease first, so that a lock that has simply expired is not reported as revoked.
        self.stop_if_lease_ending(now);
        if matches!(loss, LockLoss::Expired(_)) {
            self.lease.ends_at = self.lease.ends_at.min(now);
        }
        self.lock_loss.get_or_insert(loss);
        self.start_grace_period(now);
    }

    /// Returns the action that is due, and the time at which to poll again.
    pub fn due_action(&mut self, now: Instant) -> (ChildProcessAction, Option<Instant>) {
        self.stop_if_lease_ending(now);
        let Some(since) = self.grace_started_at else {
            return (ChildProcessAction::Run, Some(self.lease.sigterm_deadline(self.grace_period)));
        };
        let lease_deadline =
            (!matches!(self.lock_loss, Some(LockLoss::Revoked(_)))).then(|| self.lease.sigkill_deadline());
        match since.checked_add(self.grace_period).into_iter().chain(lease_deadline).min() {
            Some(kill_at) if kill_at <= now => (ChildProcessAction::Kill, None),
            kill_at => (ChildProcessAction::Terminate, kill_at),
        }
    }

    fn stop_if_lease_ending(&mut self, now: Instant) {
        if self.lock_loss.is_none() && self.lease.sigterm_deadline(self.grace_period) <= now {
            let reason = "its lease is about to end: Lockgate or its upstream does not answer, or max_hold is reached";
            self.lock_loss = Some(LockLoss::Unrenewed(self.renewal_refusal.as_deref().unwrap_or(reason).to_owned()));
            self.start_grace_period(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A 30 s lease that starts at second 0, and a clock in seconds.
    fn schedule(grace_s: u64) -> (KillSchedule, impl Fn(u64) -> Instant) {
        let start = Instant::now();
        let at = move |seconds| start + Duration::from_secs(seconds);
        (KillSchedule::new(lease_until(at(30)), Duration::from_secs(grace_s)), at)
    }

    fn lease_until(ends_at: Instant) -> ConfirmedLease {
        ConfirmedLease { duration: Duration::from_secs(30), ends_at }
    }

    #[test]
    fn the_job_is_killed_before_the_lease_ends_whatever_the_grace_period() {
        for (grace_s, terminate_s) in [(1, 26), (10, 24), (u64::MAX, 24)] {
            let (mut schedule, at) = schedule(grace_s);
            assert_eq!(schedule.due_action(at(20)), (ChildProcessAction::Run, Some(at(terminate_s))));
            assert_eq!(schedule.due_action(at(terminate_s)), (ChildProcessAction::Terminate, Some(at(27))));
            assert_eq!(schedule.due_action(at(27)).0, ChildProcessAction::Kill);
        }
    }

    #[test]
    fn the_grace_period_is_a_fifth_of_the_lease_unless_a_failover_needs_the_time() {
        for (lease_s, grace_s) in [(10, 2), (20, 3), (30, 3), (40, 8), (600, 10)] {
            let lease = ConfirmedLease {
                duration: Duration::from_secs(lease_s),
                ends_at: Instant::now() + Duration::from_secs(lease_s),
            };
            let grace = lease.sigkill_deadline() - lease.sigterm_deadline(Duration::from_secs(10));
            assert_eq!(grace, Duration::from_secs(grace_s), "{lease_s}");
        }
    }

    #[test]
    fn a_renewal_moves_the_deadlines_but_does_not_undo_a_loss() {
        let (mut schedule, at) = schedule(10);
        schedule.lease = lease_until(at(50));
        assert_eq!(schedule.due_action(at(40)), (ChildProcessAction::Run, Some(at(44))));
        assert_eq!(schedule.due_action(at(44)), (ChildProcessAction::Terminate, Some(at(47))));
        schedule.lease = lease_until(at(72));
        assert_eq!(schedule.due_action(at(47)), (ChildProcessAction::Terminate, Some(at(54))));
        assert!(schedule.lock_loss.is_some());
    }

    #[test]
    fn the_kind_of_loss_decides_how_much_of_the_grace_period_is_left() {
        let losses = [
            (LockLoss::Revoked(String::new()), 5, Some(65)),
            (LockLoss::Revoked(String::new()), 31, None),
            (LockLoss::Unrenewed(String::new()), 5, Some(27)),
            (LockLoss::Expired(String::new()), 5, None),
        ];
        for (loss, lost_s, kill_s) in losses {
            let (mut schedule, at) = schedule(60);
            schedule.record_lock_loss(loss.clone(), at(lost_s));
            assert_eq!(schedule.due_action(at(lost_s)).1, kill_s.map(at), "{loss:?}");
        }
    }

    #[test]
    fn stopping_under_a_held_lock_is_no_loss() {
        let (mut schedule, at) = schedule(10);
        schedule.start_grace_period(at(1));
        assert_eq!(schedule.due_action(at(2)), (ChildProcessAction::Terminate, Some(at(11))));
        assert_eq!((schedule.due_action(at(11)).0, schedule.lock_loss), (ChildProcessAction::Kill, None));
    }
}
