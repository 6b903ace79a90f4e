//! The jobs of a wait queue: scripts that the queue sends itself, not on behalf of a client.

use std::collections::VecDeque;
use std::sync::Arc;

use super::undo_deadline;
use crate::domain::{CallId, MonotonicTime};

/// A claim for a call of this node.
#[derive(Debug, Clone)]
pub struct Claim {
    pub call: CallId,
    pub value: Arc<[u8]>,
}

/// A grant to undo. `until` is when it has expired and no longer needs undoing.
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

/// The job in flight and the backlog.
#[derive(Debug, Default)]
pub struct QueueJobs {
    /// The job that was sent, and the key's lease version at that time.
    in_flight: Option<(QueueJob, u64)>,
    /// A key holds one claim at a time, so a newer one replaces this.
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

    /// Takes the most urgent job from the backlog, or returns a plain check if the backlog is empty.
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

    /// Marks the job as completed, and returns what was passed to [`QueueJobs::begin`].
    pub fn finish(&mut self) -> (QueueJob, u64) {
        self.in_flight.take().expect("a hand-over returns only after it was sent")
    }

    /// Puts a failed job back in the backlog.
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

    /// Whether a confirmation for the call is in flight or in the backlog.
    pub fn is_confirming(&self, id: CallId) -> bool {
        self.claim_in_flight().into_iter().chain(&self.to_confirm).any(|claim| claim.call == id)
    }

    /// Whether an undo of a matching value is in flight or in the backlog.
    pub fn is_undoing(&self, matches_value: impl Fn(&[u8]) -> bool) -> bool {
        matches!(&self.in_flight, Some((QueueJob::Undo(sent), _)) if matches_value(&sent.value))
            || self.undos.iter().any(|undo| matches_value(&undo.value))
    }
}
