//! This node's entry in the key's queue upstream. It should name the node's best waiter.

use std::collections::BTreeSet;

use super::CallTable;
use crate::domain::{CallId, MonotonicTime};
use crate::locks::event::{GrantStep, OfferedWaiter, RegisteredCall};
use crate::testing::injected_bug;

/// The call that the upstream entry is known to name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RegistrationState {
    /// The entry names this call, or does not exist.
    Known(RegisteredCall),
    /// Replies were reordered or lost.
    Unknown,
}

impl Default for RegistrationState {
    fn default() -> Self {
        RegistrationState::Known(None)
    }
}

/// What the queue knows about the entry, from replies that may arrive in any order.
#[derive(Debug, Default)]
pub struct NodeRegistration {
    entry: RegistrationState,
    /// Incremented with each report. A reply is trusted only if no other report arrived while it was in flight.
    epoch: u64,
    /// Attempts in flight that register their call if refused, ordered by the time they were sent.
    attempts: BTreeSet<(MonotonicTime, CallId)>,
    /// The entry seems wrong, but one of `attempts` may explain it.
    awaits_attempt: bool,
    /// Since when the entry has existed without a local waiter.
    orphaned_since: Option<MonotonicTime>,
    /// A registered call that is unknown here. An earlier run of this node may have left it with a timestamp in the future, which scripts
    /// would otherwise mistake for an attempt in flight.
    stale_call: Option<CallId>,
}

impl NodeRegistration {
    /// Applies the entry reported by a script that was sent at `sent_epoch`. `best` is the call that should be registered.
    pub fn on_script_report(
        &mut self,
        registered: RegisteredCall,
        sent_epoch: u64,
        best: RegisteredCall,
        calls: &CallTable,
    ) {
        let rank_epoch = registered.and_then(|id| calls.get(id)).map_or(0, |call| call.rank_epoch);
        if sent_epoch < rank_epoch && !injected_bug("trust-reply-from-before-promotion") {
            self.entry = RegistrationState::Unknown;
        } else if self.entry != RegistrationState::Known(registered) {
            let is_trusted = sent_epoch == self.epoch || injected_bug("trust-reordered-replies");
            self.entry = if is_trusted { RegistrationState::Known(registered) } else { RegistrationState::Unknown };
        }
        self.epoch += 1;
        self.record_stale_call(registered, calls);
        self.awaits_attempt = !self.attempts.is_empty() && self.entry != RegistrationState::Known(best);
    }

    /// Applies the entry read by the watch link. That read may be older than a script's reply, so it can only invalidate what is known.
    pub fn on_watch_report(&mut self, registered: RegisteredCall, calls: &CallTable) {
        if self.entry != RegistrationState::Known(registered) {
            self.record_stale_call(registered, calls);
            self.invalidate();
        }
    }

    /// Records that the entry may have changed in an unknown way.
    pub fn invalidate(&mut self) {
        self.entry = RegistrationState::Unknown;
        self.epoch += 1;
    }

    /// A script whose reply was lost may have registered one of its offers, or removed the entry.
    pub fn on_reply_lost(&mut self, had_offers: bool) {
        if had_offers || !self.attempts.is_empty() || self.entry != RegistrationState::Known(None) {
            self.invalidate();
        }
    }

    /// A script that found the key unusable has still registered its best offer.
    pub fn on_script_failed(&mut self, had_offers: bool) {
        self.entry = if had_offers { RegistrationState::Unknown } else { RegistrationState::Known(None) };
    }

    pub fn on_attempt_sent(&mut self, id: CallId, now: MonotonicTime) {
        self.attempts.insert((now, id));
    }

    /// Marks the attempt as completed. Returns whether it was one that registers its call.
    pub fn on_attempt_returned(&mut self, id: CallId, sent_at: MonotonicTime) -> bool {
        self.awaits_attempt = false;
        self.attempts.remove(&(sent_at, id))
    }

    pub fn on_queue_changed(&mut self) {
        self.awaits_attempt = false;
    }

    /// Whether the entry must be rewritten to name `best`.
    pub fn is_stale(&self, best: RegisteredCall) -> bool {
        if best.is_none() && injected_bug("keep-orphaned-registration") {
            return false;
        }
        !self.awaits_attempt && self.entry != RegistrationState::Known(best)
    }

    /// Stops trying to remove an orphaned entry after `ttl_ms`, by which time the upstream has expired it.
    pub fn expire_orphan(&mut self, best: RegisteredCall, ttl_ms: u64, now: MonotonicTime) {
        if best.is_some() || !self.is_stale(best) {
            self.orphaned_since = None;
        } else if now >= self.orphaned_since.get_or_insert(now).plus_ms(ttl_ms) {
            self.entry = RegistrationState::Known(None);
        }
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Builds the input that a script needs to grant the lock and update the entry.
    pub fn grant_step(&self, offers: Vec<OfferedWaiter>, queue_id: u64, now: MonotonicTime) -> GrantStep {
        let attempts_known_until =
            self.attempts.first().map_or(now, |(sent_at, _)| MonotonicTime(sent_at.0.saturating_sub(1)).min(now));
        let NodeRegistration { epoch, stale_call, .. } = *self;
        GrantStep { offers, sent_at: now, attempts_known_until, epoch, stale_call, queue_id }
    }

    fn record_stale_call(&mut self, registered: RegisteredCall, calls: &CallTable) {
        self.stale_call = registered.filter(|id| calls.get(*id).is_none()).or(self.stale_call);
    }
}
