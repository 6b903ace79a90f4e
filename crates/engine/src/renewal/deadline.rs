//! Computes how long the holder of a renewed lock can rely on it, by this node's clock. The caller passes in the time.
//!
//! A lease starts no earlier than its request was sent, so every deadline is counted from the send time. Renewals only lengthen a lease. An
//! extension or a reacquisition can also shorten it, even if the reply is lost. Requests on different links can run in any order.

use lockgate_core::domain::MonotonicTime;

/// A lock is reported as lost `lease / LEASE_MARGIN_DIVISOR` before its lease ends, to allow for clock drift and for notifying the holder.
const MARGIN_DIVISOR: u64 = 10;
/// An unanswered request for a very short lease cannot make the lock count as lost sooner than this, because the upstream may refuse it.
const REPLY_ALLOWANCE_US: u64 = 200_000;

/// The time until which a holder can rely on a lease that was requested at `sent_at`.
pub fn deadline_of(sent_at: MonotonicTime, lease_ms: u64) -> MonotonicTime {
    let lease_us = lease_ms.saturating_mul(1000);
    MonotonicTime(sent_at.0.saturating_add(lease_us - lease_us / MARGIN_DIVISOR))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseOutcome {
    Applied,
    NotApplied,
    Unknown,
}

#[derive(Debug)]
struct LeaseInFlight {
    id: u64,
    sent_at: MonotonicTime,
    deadline_on_success: MonotonicTime,
    /// Set if the request can shorten the lease: the earliest time at which the new lease can start, and its safe duration in µs.
    shortens: Option<(MonotonicTime, u64)>,
}

/// The unanswered requests that set one lock's lease. Boxed in [`HoldDeadline`], because most locks have none.
#[derive(Debug, Default)]
struct LeasesInFlight(Vec<LeaseInFlight>);

#[derive(Debug, Default)]
pub struct HoldDeadline {
    confirmed: MonotonicTime,
    in_flight: Option<Box<LeasesInFlight>>,
}

impl HoldDeadline {
    /// The time at which the lock must be reported as lost.
    pub fn get(&self) -> MonotonicTime {
        let shortened = self.in_flight.iter().flat_map(|all| &all.0).filter_map(|request| request.shortens);
        let shortened = shortened.map(|(from, span_us)| MonotonicTime(from.0 + span_us.max(REPLY_ALLOWANCE_US)));
        shortened.fold(self.confirmed, MonotonicTime::min)
    }

    /// Sets the deadline after a grant has replaced the lease.
    pub fn reset(&mut self, deadline: MonotonicTime) {
        self.shorten(deadline);
        self.confirmed = deadline;
    }

    /// Marks the lock as lost. Requests still in flight cannot revive it.
    pub fn expire(&mut self) {
        *self = HoldDeadline::default();
    }

    /// Registers a request that is about to be sent.
    pub fn begin(&mut self, id: u64, sent_at: MonotonicTime, deadline_on_success: MonotonicTime, can_shorten: bool) {
        let shortens = can_shorten.then(|| (sent_at, deadline_on_success.since_us(sent_at)));
        self.in_flight.get_or_insert_default().0.push(LeaseInFlight { id, sent_at, deadline_on_success, shortens });
    }

    pub fn end(&mut self, id: u64, outcome: LeaseOutcome) {
        let Some(all) = &mut self.in_flight else { return };
        let Some(request) = all.0.extract_if(.., |request| request.id == id).next() else { return };
        if all.0.is_empty() {
            self.in_flight = None;
        }
        if let Some((from, span_us)) = request.shortens.filter(|_| outcome != LeaseOutcome::NotApplied) {
            self.shorten(MonotonicTime(from.0 + span_us));
        }
        if outcome != LeaseOutcome::Applied {
            return;
        }
        self.confirmed = self.confirmed.max(request.deadline_on_success);
        // Another pending request matters only if it runs after the one just applied, so its lease can be assumed to start later.
        for (from, span_us) in self.requests().filter_map(|other| other.shortens.as_mut()) {
            let latest = MonotonicTime(request.deadline_on_success.0.saturating_sub(*span_us));
            *from = (*from).max(request.sent_at.min(latest));
        }
    }

    /// Caps the deadline, and also the deadlines that pending requests would confirm: they may have run before the lease was shortened.
    fn shorten(&mut self, deadline: MonotonicTime) {
        self.confirmed = self.confirmed.min(deadline);
        for request in self.requests() {
            request.deadline_on_success = request.deadline_on_success.min(deadline);
        }
    }

    fn requests(&mut self) -> impl Iterator<Item = &mut LeaseInFlight> {
        self.in_flight.iter_mut().flat_map(|all| &mut all.0)
    }
}

#[cfg(test)]
mod tests {
    use super::LeaseOutcome::{Applied, NotApplied, Unknown};
    use super::*;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::default().plus_ms(ms)
    }

    /// Granted at time 0 for 10 s.
    fn granted() -> HoldDeadline {
        let mut deadline = HoldDeadline::default();
        deadline.reset(deadline_of(at(0), 10_000));
        deadline
    }

    fn send(deadline: &mut HoldDeadline, id: u64, sent_ms: u64, lease_ms: u64, can_shorten: bool) {
        deadline.begin(id, at(sent_ms), deadline_of(at(sent_ms), lease_ms), can_shorten);
    }

    #[test]
    fn only_a_confirmed_renewal_counts_and_from_when_it_was_sent() {
        for (outcome, expected_ms) in [(Applied, 14_000), (NotApplied, 9000), (Unknown, 9000)] {
            let mut deadline = granted();
            send(&mut deadline, 1, 5000, 10_000, false);
            assert_eq!(deadline.get(), at(9000));
            deadline.end(1, outcome);
            assert_eq!(deadline.get(), at(expected_ms), "{outcome:?}");
        }
    }

    #[test]
    fn a_shorter_lease_counts_unless_it_is_refused() {
        for (outcome, expected_ms) in [(Applied, 1900), (NotApplied, 9000), (Unknown, 1900)] {
            let mut deadline = granted();
            send(&mut deadline, 1, 1000, 1000, true);
            assert_eq!(deadline.get(), at(1900));
            deadline.end(1, outcome);
            assert_eq!(deadline.get(), at(expected_ms), "{outcome:?}");
        }
    }

    #[test]
    fn a_request_for_a_tiny_lease_has_time_to_be_refused() {
        let mut deadline = granted();
        send(&mut deadline, 1, 1000, 1, true);
        assert_eq!(deadline.get(), at(1200));
    }

    #[test]
    fn a_renewal_that_overlaps_a_shorter_extension_may_have_run_before_it() {
        for (order, expected_ms) in [([1, 2], 1900), ([2, 1], 2400)] {
            let mut deadline = granted();
            send(&mut deadline, 1, 1000, 1000, true);
            send(&mut deadline, 2, 1500, 10_000, false);
            for id in order {
                deadline.end(id, Applied);
                assert_eq!(deadline.get(), at(expected_ms), "{order:?}");
            }
        }
    }

    #[test]
    fn a_late_confirmation_does_not_undo_a_loss() {
        let mut deadline = granted();
        send(&mut deadline, 1, 5000, 10_000, false);
        deadline.expire();
        deadline.end(1, Applied);
        assert_eq!(deadline.get(), at(0));
    }
}
