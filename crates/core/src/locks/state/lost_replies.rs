//! Calls that may have been granted by a script whose reply was lost.

use std::collections::BTreeMap;

use super::undo_deadline;
use crate::domain::{CallId, MonotonicTime};

/// The calls that may hold the lock because a script reply was lost. A call stays here until a later hand-over script has read the key, or
/// until its possible grant has expired.
#[derive(Debug, Default)]
pub struct LostReplies {
    /// The calls that the next hand-over script will verify, each with the expiry of its possible grant.
    unverified: BTreeMap<CallId, MonotonicTime>,
    /// The calls that the hand-over script in flight is verifying. No call is in both maps.
    checking: BTreeMap<CallId, MonotonicTime>,
}

impl LostReplies {
    /// Records that the call may have been granted the lock. Returns `true` if that was not recorded before.
    pub fn mark_unverified(&mut self, id: CallId, lease_ms: u64, now: MonotonicTime) -> bool {
        // The check in flight may have run before the script whose reply was just lost, so it cannot verify this call.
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

    /// Removes and returns the calls that the completed hand-over script has verified.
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
