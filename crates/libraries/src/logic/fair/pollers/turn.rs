//! Decides whether an attempt may run, or the lock is kept for an earlier poller.
//!
//! Strict order leaves the lock free for about half a sleep at each hand-over. That is affordable after a long hold, and for pollers that
//! do not sleep. Between short holds it would halve the rate at which a crowd is served, and clients would run out of retries. There
//! the lock is kept only from those who came much later, such as a client that asks again right after its release, and only within a
//! [lenient allowance](Allowance::lenient).
//!
//! A client that backs off sleeps longest when it is first in line, and usually has a deadline. Waiting for it would make the others miss
//! theirs, so the lock is kept for it only after a hold that is longer than its sleep, or has earned the whole budget.

use lockgate_core::domain::MonotonicTime;

use super::PollerQueue;
use crate::logic::fair::budget::{Allowance, BUDGET_MAX_US};
use crate::logic::fair::poller::{AwaitedPoller, ContenderId, Due};
use crate::logic::fair::refusals::FirstAttempt;

/// Between short holds, a client may pass the first poller if it has waited this share of that poller's time, or has come in the
/// same burst.
const SAME_AGE_PERCENT: u64 = 75;
const SAME_BURST_MS: u64 = 20;
/// A retry behind other pollers does not run if the lock was seen held this recently.
const SEEN_HELD_MS: u64 = 5;
/// The longest that a free lock waits for a poller that a message wakes, in case the node that has to wake it does not.
pub(super) const MESSAGE_WAIT_MAX_MS: u64 = 250;
/// A poller stays due for this long after its delay, while its last attempt runs and the other nodes hear that it sleeps.
pub(super) const DELAY_END_WAIT_MS: u64 = 100;
/// All threads of a process are woken for one that has waited through a hold of this length, plus that much for each waiter.
const WAKE_ALL_HOLD_US: u64 = 20_000;
const WAKE_ALL_HOLD_PER_WAITER_US: u64 = 1000;

/// The client of one attempt.
#[derive(Debug, Clone, Copy)]
pub struct Contender {
    pub id: ContenderId,
    /// `None` if this is its first attempt.
    pub first_attempt: Option<FirstAttempt>,
    /// It has retried before, so if its library waits for a message, one has woken it.
    pub has_retried: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// No earlier poller is due.
    First,
    /// It may run although an earlier poller is due.
    Passes,
    /// It does not get the lock now. If that is free, it is kept until then at the latest.
    Behind { until: MonotonicTime },
    /// The lock may have room for it beside its holders. A read can show that it has none.
    Unknown,
}

impl<C> PollerQueue<C> {
    pub fn turn(&self, contender: &Contender, now: MonotonicTime) -> Turn {
        let Some(ahead) = self.first_due(Some(contender), now) else { return Turn::First };
        if !self.occupancy.predicts(contender.id) {
            return Turn::Unknown;
        }
        if !self.is_free() && now < self.budget.free_since().plus_ms(SEEN_HELD_MS) {
            return Turn::Behind { until: now };
        }

        let may_pass = match ahead.due {
            _ if contender.id.is_reader && ahead.id.is_reader => true,
            Due::Delayed { .. } => false,
            Due::OnMessage => {
                is_woken_instead(contender, &ahead) && self.wake_all_until.is_none_or(|until| until < ahead.arrived_at)
            }
            Due::Sleeping { .. } => {
                !self.is_strict(&ahead)
                    && contender.first_attempt.is_some_and(|first| is_of_same_age(first.at, ahead.arrived_at, now))
            }
        };
        match self.kept_until(&ahead).filter(|until| now < *until && !may_pass) {
            Some(until) => Turn::Behind { until },
            None => Turn::Passes,
        }
    }

    /// When the latest read, grant or release was sent that has shown the state of the key.
    pub fn read_at(&self) -> MonotonicTime {
        self.occupancy.read_at
    }

    /// Whether the lock is free, or may have room for `id` beside its holders.
    pub fn may_admit(&self, id: ContenderId) -> bool {
        self.is_free() || !self.occupancy.predicts(id)
    }

    /// Records that Lockgate has refused `contender` for an earlier poller.
    pub fn on_refused_for_order(&mut self, contender: &Contender, now: MonotonicTime) {
        if let Some(ahead) = self.first_due(Some(contender), now) {
            self.budget.on_kept(self.allowance_for(&ahead));
            self.needs_wake_up |= self.is_free() && is_woken_instead(contender, &ahead);
        }
    }

    /// Charges the time until a grant to the budget if a poller was due, because any node may have kept the lock for it.
    pub(super) fn charge_free_time(&mut self) {
        if let Some(first) = self.first_due(None, self.budget.free_since()).filter(|_| self.is_free()) {
            self.budget.on_kept(self.allowance_for(&first));
        }
    }

    /// Whether a grant to `contender` gives up the order.
    pub fn is_passing(&self, contender: &Contender, now: MonotonicTime) -> bool {
        let (local, peers) = self.earlier_pollers(Some(contender), now);
        local.chain(peers).any(|ahead| !(ahead.id.is_reader && contender.id.is_reader))
    }

    /// For how many ms the lock may be reserved for a poller that was just refused, against waiters that do not sleep. The reservation
    /// is paid for by a whole sleep.
    pub fn reservation_ms(&self, token_hash: u64) -> Option<u64> {
        let prediction = self.get(token_hash)?.rhythm.predict(self.usual_sleep)?;
        (prediction.latest_us <= self.budget.available_us(Allowance::Strict))
            .then_some(prediction.overdue_us.min(BUDGET_MAX_US) / 1000)
    }

    /// Records that the lock is reserved as [`Self::reservation_ms`] allows.
    pub fn on_reserved(&mut self) {
        self.budget.on_kept(Allowance::Strict);
    }

    /// The first poller before `contender` that can be back within the largest budget.
    pub(super) fn first_due(&self, contender: Option<&Contender>, now: MonotonicTime) -> Option<AwaitedPoller> {
        let limit = MonotonicTime(self.budget.free_since().0 + BUDGET_MAX_US);
        let hold_us = self.budget.hold_us();
        let skips_sleepers = hold_us < BUDGET_MAX_US && self.usual_sleep.backs_off_beyond(hold_us);
        let is_due = |poller: &AwaitedPoller| !matches!(poller.due, Due::Sleeping { latest_at, .. } if skips_sleepers || latest_at > limit);
        let (local, peers) = self.earlier_pollers(contender, now);
        // The local pollers are in order of arrival, so the time to find the first does not grow with their number.
        let mut local = local.filter(is_due);
        let first = local.next();
        let tied = local.take_while(|poller| first.is_some_and(|first| first.arrival_us == poller.arrival_us));
        let candidates = first.into_iter().chain(tied).chain(peers.filter(is_due));
        candidates.min_by_key(|poller| (poller.arrival_us, poller.id.token_hash))
    }

    /// The pollers of this node and of the others that arrived before `contender` and are not overdue.
    fn earlier_pollers(
        &self,
        contender: Option<&Contender>,
        now: MonotonicTime,
    ) -> (impl Iterator<Item = AwaitedPoller>, impl Iterator<Item = AwaitedPoller>) {
        let own_hash = contender.map(|contender| contender.id.token_hash);
        let peers = || self.peer_heads();
        // A client whose calls go through several nodes has the earliest of its positions.
        let elsewhere = peers().filter(|peer| Some(peer.id.token_hash) == own_hash).map(|peer| peer.arrival_us);
        let here = contender.and_then(|contender| contender.first_attempt).map(|first| first.arrival_us);
        let arrival_us = elsewhere.chain(here).min().unwrap_or(u64::MAX);
        let local = self.local_awaited().take_while(move |poller| poller.arrival_us < arrival_us);
        let is_awaited = move |poller: &AwaitedPoller| {
            Some(poller.id.token_hash) != own_hash && self.overdue_at(poller).is_none_or(|at| now < at)
        };
        (local.filter(is_awaited), peers().filter(move |peer| peer.arrival_us < arrival_us && is_awaited(peer)))
    }

    pub(super) fn overdue_at(&self, poller: &AwaitedPoller) -> Option<MonotonicTime> {
        match poller.due {
            Due::Delayed { until } => Some(until.plus_ms(DELAY_END_WAIT_MS)),
            Due::Sleeping { overdue_at, .. } => Some(overdue_at),
            Due::OnMessage => self.is_free().then(|| self.budget.free_since().plus_ms(MESSAGE_WAIT_MAX_MS)),
        }
    }

    /// Until when the lock is kept for `poller`. `None` if the budget would end before it is back, and so is better saved.
    pub(super) fn kept_until(&self, poller: &AwaitedPoller) -> Option<MonotonicTime> {
        let budget_end = self.budget.ends_at(self.allowance_for(poller));
        match poller.due {
            Due::Delayed { .. } => self.overdue_at(poller),
            Due::Sleeping { latest_at, overdue_at } => (latest_at <= budget_end).then(|| overdue_at.min(budget_end)),
            Due::OnMessage => Some(self.overdue_at(poller).map_or(budget_end, |at| at.min(budget_end))),
        }
    }

    fn allowance_for(&self, poller: &AwaitedPoller) -> Allowance {
        let waited_ms = self.budget.free_since().micros_since(poller.arrived_at) / 1000;
        if self.is_strict(poller) { Allowance::Strict } else { Allowance::lenient(waited_ms) }
    }

    fn is_strict(&self, poller: &AwaitedPoller) -> bool {
        !matches!(poller.due, Due::Sleeping { .. })
            || self.long_hold_until.is_some_and(|until| poller.arrived_at <= until)
    }

    /// Called when the present hold is seen to go on or to end.
    pub(super) fn update_strictness(&mut self, now: MonotonicTime) {
        let hold_us = self.budget.hold_us();
        let sleep_us = self.usual_sleep.mean_us();
        if hold_us >= WAKE_ALL_HOLD_US + self.pollers.len() as u64 * WAKE_ALL_HOLD_PER_WAITER_US {
            self.wake_all_until = Some(now);
        }
        if self.usual_sleep.is_long_hold(hold_us) {
            self.long_hold_until = Some(now);
        } else if let Some(until) = self.long_hold_until.filter(|_| self.is_free()) {
            let waiting = self.pollers.iter().filter(|poller| poller.first_attempt.at <= until).count() as u64;
            if waiting * (sleep_us / 2).saturating_sub(hold_us) > self.budget.available_us(Allowance::Strict) {
                self.long_hold_until = None;
            }
        }
    }
}

fn is_of_same_age(later: MonotonicTime, earlier: MonotonicTime, now: MonotonicTime) -> bool {
    later <= earlier.plus_ms(SAME_BURST_MS)
        || 100 * now.micros_since(later) >= SAME_AGE_PERCENT * now.micros_since(earlier)
}

/// Whether the message has woken `contender` and left `ahead` asleep, because it wakes one thread of each process.
fn is_woken_instead(contender: &Contender, ahead: &AwaitedPoller) -> bool {
    contender.has_retried && contender.id.process_hash != 0 && contender.id.process_hash == ahead.id.process_hash
}
