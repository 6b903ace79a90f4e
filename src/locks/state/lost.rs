//! Calls that may have been granted by a script whose reply was lost.

use std::collections::{BTreeMap, BTreeSet};

use super::expired_by;
use crate::domain::{CallId, Moment};

/// A doubt is settled by the reply to a job that was sent after the loss, or when the possible grant has expired.
#[derive(Debug, Default)]
pub struct LostReplies {
    /// Doubts for the next job, with their expiry.
    open: BTreeMap<CallId, Moment>,
    /// Doubts that the job in flight settles. Disjoint from `open`.
    checking: BTreeMap<CallId, Moment>,
    /// Queued `SET NX` calls whose confirmation was lost. Their value does not name the call, so it cannot prove a grant.
    unconfirmed: BTreeSet<CallId>,
}

impl LostReplies {
    /// Returns `true` if the call was not in doubt before.
    pub fn doubt(&mut self, id: CallId, lease_ms: u64, now: Moment) -> bool {
        // The job in flight may have run before the script that was lost just now.
        let is_new = self.checking.remove(&id).is_none() && !self.open.contains_key(&id);
        self.open.entry(id).or_insert(expired_by(lease_ms, now));
        is_new
    }

    pub fn needs_check(&self) -> bool {
        !self.open.is_empty()
    }

    pub fn begin_check(&mut self) {
        self.checking.append(&mut self.open);
    }

    pub fn check_failed(&mut self) {
        self.open.append(&mut self.checking);
    }

    /// Removes and returns the calls that the job has settled.
    pub fn take_checked(&mut self) -> impl Iterator<Item = CallId> {
        std::mem::take(&mut self.checking).into_keys()
    }

    /// Removes and returns the calls whose possible grant has expired.
    pub fn take_expired(&mut self, now: Moment) -> Vec<CallId> {
        let expired: Vec<CallId> = self.open.iter().filter(|(_, until)| **until <= now).map(|(id, _)| *id).collect();
        for id in &expired {
            self.open.remove(id);
        }
        expired
    }

    pub fn add_unconfirmed(&mut self, id: CallId) {
        self.unconfirmed.insert(id);
    }

    pub fn remove_unconfirmed(&mut self, id: CallId) {
        self.unconfirmed.remove(&id);
    }

    pub fn is_unconfirmed(&self, id: CallId) -> bool {
        self.unconfirmed.contains(&id)
    }

    pub fn take_unconfirmed(&mut self) -> BTreeSet<CallId> {
        std::mem::take(&mut self.unconfirmed)
    }
}
