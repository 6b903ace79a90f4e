//! Checks the outcomes of `ASYNC` calls, and tracks until when such a call is known not to have ended.

use super::holds::{EndCause, HoldId, KeyVersion, LockRecord, Writer};
use super::{Call, Check, Checker, ClientId, RunId};
use crate::process::outcomes::{Event, PolledOutcome};

/// The one-way trips for which a poll can wait for the end of an answered command, such as the `DISCARD` of a refused `LOCK.GUARD`.
const POLL_TRIPS: u64 = 4;
/// How long a grant waits for a peer that does not acknowledge the new fences after a failover.
const ANNOUNCEMENT_US: u64 = 200_000;

/// Whether a client would learn of the end of its call at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attention {
    /// It waits for the reply to the call.
    Blocked,
    /// It waits for the reply to a poll, which would have reported an earlier end by `due_us`. The call had not ended at `pending_us`.
    Polling { due_us: u64, pending_us: u64 },
    /// It does something else. The call had not ended at `pending_us`.
    Away { pending_us: u64 },
}

impl Call {
    /// The latest time at which the call is known not to have ended.
    pub(super) fn pending_until_us(&self, now_us: u64) -> u64 {
        match self.attention {
            Attention::Blocked => now_us,
            // Within one instant, each operation of the server advances the clock by a microsecond.
            Attention::Polling { due_us, .. } if due_us / 1000 < now_us / 1000 => now_us,
            Attention::Polling { pending_us, .. } | Attention::Away { pending_us } => pending_us,
        }
    }
}

impl Checker {
    pub fn on_answered_with_zero(&mut self, call: u64) {
        if let Some(call) = self.calls.get_mut(&call) {
            call.attention = Attention::Away { pending_us: self.now_us };
        }
        self.update_cycles();
    }

    /// When a poll that was sent at `sent_us` has certainly begun.
    pub fn poll_due_us(&self, sent_us: u64) -> u64 {
        sent_us + POLL_TRIPS * self.plan.max_latency_ms * 1000
    }

    pub fn on_poll_sent(&mut self, client_id: ClientId) {
        self.trace(|| format!("client {client_id} polls"));
        let due_us = self.poll_due_us(self.now_us);
        for call in self.calls.values_mut().filter(|call| call.request.client_id == client_id) {
            if let Attention::Away { pending_us } = call.attention {
                call.attention = Attention::Polling { due_us, pending_us };
            }
        }
        self.update_cycles();
    }

    /// Call this after the poll's outcomes have been reported.
    pub fn on_poll_answered(&mut self, client_id: ClientId) {
        for call in self.calls.values_mut().filter(|call| call.request.client_id == client_id) {
            call.attention = Attention::Away { pending_us: self.now_us };
        }
        self.update_cycles();
    }

    /// Whether the call may have failed without its client having read that yet.
    pub(super) fn may_have_failed_unread(&self, call: &Call, lock: &LockRecord) -> bool {
        let key = &call.request.keys[0];
        call.pending_until_us(self.now_us) < self.now_us
            && (call.last_in_cycle_us.is_some()
                || self.had_fault_since(call.sent_us)
                || self.may_be_full(key, call.request.client_id, call.sent_us)
                || lock.history_since(call.sent_us).iter().any(KeyVersion::is_data))
    }

    /// Checks what a blocking call's reply would not say. `call` is the open call with the outcome's key and owner, on the node's `run`.
    pub fn check_outcome(&mut self, outcome: &PolledOutcome, call: Option<u64>, run: RunId) {
        let PolledOutcome { key, owner, event } = outcome;
        let text = format!("{event:?} of {} for {}", key.escape_ascii(), owner.escape_ascii());
        self.trace(|| format!("polled: {text}"));
        *self.counts.outcomes.entry(event.name()).or_default() += 1;
        match (event, call.and_then(|call| self.calls.get(&call))) {
            // The checker has no history of the private keys of pipelines.
            (Event::Lost { .. }, _) if !self.plan.keys.contains(key) => {}
            (Event::Lost { fence }, _) if self.was_ever(key, 0, |state| state.is_held_by(owner, Some(*fence))) => {}
            (Event::Lost { .. }, _) => self.fail(format!("{text} is about no hold")),
            (_, None) => self.fail(format!("{text} is the outcome of no open call")),
            // The owner's other call may have shortened the lease, and has got no reply.
            (Event::Granted { .. }, Some(call)) if self.has_sibling_left(call) => {}
            (Event::Granted { fence, ttl_ms }, Some(call)) => {
                self.check_ttl(call, &HoldId::Fenced(owner.clone(), *fence), *ttl_ms, run);
            }
            // Within a millisecond, the time of the checker advances with each upstream command, and that of a node stands still.
            (Event::Timeout, Some(call)) if self.now_us / 1000 < call.request.deadline_us(call.sent_us) / 1000 => {
                self.fail(format!("{text} comes before the end of the wait"));
            }
            (Event::Cancelled, Some(call)) if !call.may_end && !self.had_fault_since(call.sent_us) => {
                self.fail(format!("{text} has no cause"));
            }
            _ => {}
        }
    }

    /// Whether another call of the same owner on the key has lost its client since this one was sent.
    fn has_sibling_left(&self, call: &Call) -> bool {
        self.recently_ended_calls(&call.request.keys[0], call.sent_us)
            .any(|(owner, ended)| owner == call.request.owner && ended.keeps_position && ended.at_us >= call.sent_us)
    }

    /// Checks that `ttl_ms` is at most what the upstream has left of the lease, apart from changes that the node may not know of.
    fn check_ttl(&self, call: &Call, hold_id: &HoldId, ttl_ms: u64, run: RunId) {
        let Some(lock) = self.locks.get(&call.request.keys[0]).filter(|_| ttl_ms > 0) else { return };
        let is_known =
            |writer: RunId, at_us: u64| writer == run && self.availability.has_reply(run, at_us, self.now_us);
        let versions: Vec<&KeyVersion> = lock.history.iter().filter(|version| version.is_hold(hold_id)).collect();
        // A node records a grant when it has confirmed it, and does not know of an extension or a release before that.
        let is_grant = |version: &&KeyVersion| {
            version.writer == Writer::Node(run) && version.fields().is_some_and(|fields| !fields.is_claim)
        };
        // A repeat is confirmed like the first grant. A call without a write of its own reports the grant of an earlier one.
        let is_own_grant = |version: &&KeyVersion| {
            is_grant(version)
                && version.since_us >= call.sent_us
                && call.request.leases.iter().any(|lease| version.has_lease(*lease))
        };
        let grant = versions.iter().position(is_own_grant).or_else(|| versions.iter().position(is_grant));
        let granted_us = grant.map_or(0, |index| versions[index].since_us);
        let announcement_us = if self.availability.has_failovers() { ANNOUNCEMENT_US } else { 0 };
        // Within one instant, each operation of the server advances the clock by a microsecond.
        let recorded_us = (self.poll_due_us(granted_us) + announcement_us + 1).next_multiple_of(1000) - 1;
        if let Some(end) = lock.find(hold_id).filter(|_| !self.availability.has_failovers()).and_then(|hold| hold.end)
            && matches!(end.cause, EndCause::Node { run: ender, is_answered: true, .. } if is_known(ender, end.at_us))
            && end.at_us > recorded_us
        {
            self.fail(format!("{hold_id} has a ttl of {ttl_ms} ms after it has ended through the same node"));
        }
        let known = versions.iter().enumerate().rposition(|(index, version)| {
            version.is_answered
                && (Some(index) <= grant || version.since_us > recorded_us)
                && matches!(version.writer, Writer::Node(writer) if is_known(writer, version.since_us))
        });
        let until_ms = versions[known.unwrap_or(0)..].iter().filter_map(|version| version.expires_at_ms).max();
        self.enforces(Check::LatestTtl, until_ms != versions.last().and_then(|version| version.expires_at_ms));
        let left_ms = until_ms.unwrap_or(0).saturating_sub(self.now_us / 1000);
        if ttl_ms > left_ms {
            self.fail(format!("{hold_id} has a ttl of {ttl_ms} ms, and {left_ms} ms are left of its lease"));
        }
    }
}
