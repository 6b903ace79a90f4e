//! The scripts that a wait queue sends on its own behalf, not for a client.

use std::collections::VecDeque;
use std::sync::Arc;

use super::undo_deadline;
use crate::domain::{CallId, MonotonicTime};

/// A claim: a short reservation of the lock for one of this node's calls.
#[derive(Debug, Clone)]
pub struct Claim {
    pub call: CallId,
    pub value: Arc<[u8]>,
}

/// A grant that must be undone. After `until`, it has expired by itself.
#[derive(Debug, Clone)]
pub struct PendingUndo {
    pub value: Arc<[u8]>,
    until: MonotonicTime,
}

/// What a script does besides handing a free key to the best waiter.
#[derive(Debug, Clone)]
pub enum QueueJob {
    Check,
    Undo(PendingUndo),
    Confirm(Claim),
}

/// A wait queue's own scripts: the one in flight, and those that are yet to be sent.
#[derive(Debug, Default)]
pub struct QueueJobs {
    /// The script in flight, and the key's `lease_version` when it was sent.
    in_flight: Option<(QueueJob, u64)>,
    /// The reservation to turn into a hold. A key has only one at a time, so a newer one replaces it.
    to_confirm: Option<Claim>,
    undos: VecDeque<PendingUndo>,
}

impl QueueJobs {
    pub fn schedule_confirmation(&mut self, call: CallId, value: Arc<[u8]>) {
        self.to_confirm = Some(Claim { call, value });
    }

    pub fn schedule_undo(&mut self, value: Arc<[u8]>, lease_ms: u64, now: MonotonicTime) {
        if !self.undos.iter().any(|known| known.value == value) {
            self.undos.push_back(PendingUndo { value, until: undo_deadline(lease_ms, now) });
        }
    }

    pub fn drop_expired(&mut self, now: MonotonicTime) {
        self.undos.retain(|undo| undo.until > now);
    }

    /// Takes the most urgent unsent script. If there is none, returns a script that only checks the key.
    pub fn pop(&mut self) -> QueueJob {
        match self.to_confirm.take() {
            Some(claim) => QueueJob::Confirm(claim),
            None => self.undos.pop_front().map_or(QueueJob::Check, QueueJob::Undo),
        }
    }

    pub fn begin(&mut self, job: QueueJob, lease_version: u64) {
        assert!(!self.is_in_flight(), "a queue has two jobs in flight");
        self.in_flight = Some((job, lease_version));
    }

    /// Takes the script in flight, with the lease version that was passed to [`QueueJobs::begin`].
    pub fn finish(&mut self) -> (QueueJob, u64) {
        self.in_flight.take().expect("a hand-over returns only after it was sent")
    }

    /// Schedules a failed script to be sent again.
    pub fn retry(&mut self, job: &QueueJob) {
        match job.clone() {
            QueueJob::Undo(undo) => self.undos.push_back(undo),
            QueueJob::Confirm(claim) if self.to_confirm.is_none() => self.to_confirm = Some(claim),
            QueueJob::Confirm(_) | QueueJob::Check => {}
        }
    }

    pub fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    pub fn has_backlog(&self) -> bool {
        !self.undos.is_empty() || self.to_confirm.is_some()
    }

    pub fn claim_in_flight(&self) -> Option<&Claim> {
        if let Some((QueueJob::Confirm(claim), _)) = &self.in_flight { Some(claim) } else { None }
    }

    /// Whether a script that confirms this call's reservation of the lock is in flight or yet to be sent.
    pub fn is_confirming(&self, id: CallId) -> bool {
        self.claim_in_flight().into_iter().chain(&self.to_confirm).any(|claim| claim.call == id)
    }

    /// Whether a script that undoes a matching lock value is in flight or yet to be sent.
    pub fn is_undoing(&self, matches_value: impl Fn(&[u8]) -> bool) -> bool {
        matches!(&self.in_flight, Some((QueueJob::Undo(sent), _)) if matches_value(&sent.value))
            || self.undos.iter().any(|undo| matches_value(&undo.value))
    }
}
