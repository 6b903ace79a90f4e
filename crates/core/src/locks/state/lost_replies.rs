//! Calls that may have been granted by a script whose reply was lost.

use std::collections::BTreeMap;

use super::undo_deadline;
use crate::domain::{CallId, MonotonicTime};

/// The calls whose outcome is unverified. A call is verified by the reply to a job that was sent after the loss, or dropped when its
/// possible grant has expired.
#[derive(Debug, Default)]
pub struct LostReplies {
    /// Calls that the next job will verify, with the expiry of their possible grant.
    unverified: BTreeMap<CallId, MonotonicTime>,
    /// Calls that the job in flight verifies. Disjoint from `unverified`.
    checking: BTreeMap<CallId, MonotonicTime>,
}

impl LostReplies {
    /// Marks the call as unverified. Returns `true` if it was not marked before.
    pub fn mark_unverified(&mut self, id: CallId, lease_ms: u64, now: MonotonicTime) -> bool {
        // The job in flight may have run before the script whose reply was just lost, so it cannot verify this call.
        let is_new = self.checking.remove(&id).is_none() && !self.unverified.contains_key(&id);
        self.unverified.entry(id).or_insert(undo_deadline(lease_ms, now));
        is_new
    }

    pub fn needs_check(&self) -> bool {
        !self.unverified.is_empty()
    }

    pub fn begin_check(&mut self) {
        self.checking.append(&mut self.unverified);
    }

    pub fn on_check_failed(&mut self) {
        self.unverified.append(&mut self.checking);
    }

    /// Removes and returns the calls that the completed job has verified.
    pub fn take_checked(&mut self) -> impl Iterator<Item = CallId> {
        std::mem::take(&mut self.checking).into_keys()
    }

    /// Removes and returns the calls whose possible grant has expired.
    pub fn take_expired(&mut self, now: MonotonicTime) -> Vec<CallId> {
        let expired: Vec<CallId> =
            self.unverified.iter().filter(|(_, until)| **until <= now).map(|(id, _)| *id).collect();
        self.unverified.retain(|_, until| *until > now);
        expired
    }
}
