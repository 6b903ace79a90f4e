//! This node's entry in the key's queue upstream. It should name the node's best waiter.

use std::collections::BTreeSet;

use super::CallTable;
use crate::domain::{CallId, Moment};
use crate::locks::event::{Offer, Registered, Turn};
use crate::testing::injected_bug;

/// The call that the upstream entry is known to name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueEntry {
    /// The entry names this call, or does not exist.
    Known(Registered),
    /// Replies were reordered or lost.
    Unsure,
}

impl Default for QueueEntry {
    fn default() -> Self {
        QueueEntry::Known(None)
    }
}

/// What the queue knows about the entry, from replies that may arrive in any order.
#[derive(Debug, Default)]
pub struct NodeRegistration {
    entry: QueueEntry,
    /// Incremented with each report. A reply is trusted only if no other report arrived while it was in flight.
    epoch: u64,
    /// Attempts in flight that register their call if refused, ordered by the time they were sent.
    tries: BTreeSet<(Moment, CallId)>,
    /// The entry seems wrong, but one of `attempts` may explain it.
    awaits_try: bool,
    /// Since when the entry has existed without a local waiter.
    orphaned_since: Option<Moment>,
    /// A registered call that is unknown here. An earlier run of this node may have left it with a timestamp in the future, which scripts
    /// would otherwise mistake for an attempt in flight.
    left_over: Option<CallId>,
}

impl NodeRegistration {
    /// Applies the entry reported by a script that was sent at `sent_epoch`. `best` is the call that should be registered.
    pub fn reported(&mut self, registered: Registered, sent_epoch: u64, best: Registered, calls: &CallTable) {
        let rank_epoch = registered.and_then(|id| calls.get(id)).map_or(0, |call| call.rank_epoch);
        if sent_epoch < rank_epoch && !injected_bug("trust-reply-from-before-promotion") {
            self.entry = QueueEntry::Unsure;
        } else if self.entry != QueueEntry::Known(registered) {
            let is_trusted = sent_epoch == self.epoch || injected_bug("trust-reordered-replies");
            self.entry = if is_trusted { QueueEntry::Known(registered) } else { QueueEntry::Unsure };
        }
        self.epoch += 1;
        self.note_left_over(registered, calls);
        self.awaits_try = !self.tries.is_empty() && self.entry != QueueEntry::Known(best);
    }

    /// Applies the entry read by the watch link. That read may be older than a script's reply, so it can only invalidate what is known.
    pub fn observed(&mut self, registered: Registered, calls: &CallTable) {
        if self.entry != QueueEntry::Known(registered) {
            self.note_left_over(registered, calls);
            self.invalidate();
        }
    }

    /// Records that the entry may have changed in an unknown way.
    pub fn invalidate(&mut self) {
        self.entry = QueueEntry::Unsure;
        self.epoch += 1;
    }

    /// A script whose reply was lost may have registered one of its offers, or removed the entry.
    pub fn reply_lost(&mut self, had_offers: bool) {
        if had_offers || !self.tries.is_empty() || self.entry != QueueEntry::Known(None) {
            self.invalidate();
        }
    }

    /// A script that found the key unusable has still registered its best offer.
    pub fn script_failed(&mut self, had_offers: bool) {
        self.entry = if had_offers { QueueEntry::Unsure } else { QueueEntry::Known(None) };
    }

    pub fn try_sent(&mut self, id: CallId, now: Moment) {
        self.tries.insert((now, id));
    }

    /// Marks the attempt as completed. Returns whether it was one that registers its call.
    pub fn try_returned(&mut self, id: CallId, sent: Moment) -> bool {
        self.awaits_try = false;
        self.tries.remove(&(sent, id))
    }

    pub fn queue_changed(&mut self) {
        self.awaits_try = false;
    }

    /// Whether the entry must be rewritten to name `best`.
    pub fn is_stale(&self, best: Registered) -> bool {
        !self.awaits_try && !(best.is_none() && injected_bug("keep-orphaned-registration")) && self.entry != QueueEntry::Known(best)
    }

    /// Stops trying to remove an orphaned entry after `ttl_ms`, by which time the upstream has expired it.
    pub fn expire_orphan(&mut self, best: Registered, kept_ms: u64, now: Moment) {
        if best.is_some() || !self.is_stale(best) {
            self.orphaned_since = None;
        } else if now >= self.orphaned_since.get_or_insert(now).plus_ms(kept_ms) {
            self.entry = QueueEntry::Known(None);
        }
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Builds the input that a script needs to grant the lock and update the entry.
    pub fn turn(&self, offers: Vec<Offer>, line: u64, now: Moment) -> Turn {
        let knows_until = self.tries.first().map_or(now, |(sent, _)| Moment(sent.0.saturating_sub(1)).min(now));
        Turn { offers, at: now, knows_until, epoch: self.epoch, left_over: self.left_over, line }
    }

    fn note_left_over(&mut self, registered: Registered, calls: &CallTable) {
        self.left_over = registered.filter(|id| calls.get(*id).is_none()).or(self.left_over);
    }
}
