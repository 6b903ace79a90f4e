//! The jobs of a wait queue: scripts that the queue sends itself, not on behalf of a client.

use std::collections::VecDeque;
use std::sync::Arc;

use super::expired_by;
use crate::domain::{CallId, Moment};

/// A claim for a call of this node.
#[derive(Debug, Clone)]
pub struct Claim {
    pub call: CallId,
    pub value: Arc<[u8]>,
}

/// A grant to undo. `until` is when it has expired and no longer needs undoing.
#[derive(Debug, Clone)]
pub struct GiveBack {
    pub value: Arc<[u8]>,
    until: Moment,
}

/// What a script does besides handing a free key to the best waiter.
#[derive(Debug, Clone)]
pub enum LineJob {
    Look,
    GiveBack(GiveBack),
    Confirm(Claim),
}

/// At most one job is in flight.
#[derive(Debug, Default)]
enum JobSlot {
    #[default]
    Idle,
    InFlight {
        job: LineJob,
        /// The key's lease version when the job was sent.
        lease_version: u64,
    },
}

/// The job in flight and the backlog.
#[derive(Debug, Default)]
pub struct LineJobs {
    slot: JobSlot,
    /// A key holds one claim at a time, so a newer one replaces this.
    to_confirm: Option<Claim>,
    give_backs: VecDeque<GiveBack>,
}

impl LineJobs {
    pub fn confirm(&mut self, call: CallId, value: Arc<[u8]>) {
        self.to_confirm = Some(Claim { call, value });
    }

    pub fn give_back(&mut self, value: Arc<[u8]>, lease_ms: u64, now: Moment) {
        if !self.give_backs.iter().any(|known| known.value == value) {
            self.give_backs.push_back(GiveBack { value, until: expired_by(lease_ms, now) });
        }
    }

    pub fn drop_expired(&mut self, now: Moment) {
        self.give_backs.retain(|give_back| give_back.until > now);
    }

    /// Takes the most urgent job from the backlog, or returns a plain check if the backlog is empty.
    pub fn pop(&mut self) -> LineJob {
        match self.to_confirm.take() {
            Some(claim) => LineJob::Confirm(claim),
            None => self.give_backs.pop_front().map_or(LineJob::Look, LineJob::GiveBack),
        }
    }

    pub fn begin(&mut self, job: LineJob, lease_version: u64) {
        assert!(!self.is_in_flight(), "a queue has two jobs in flight");
        self.slot = JobSlot::InFlight { job, lease_version };
    }

    /// Marks the job as completed, and returns what was passed to [`QueueJobs::begin`].
    pub fn finish(&mut self) -> (LineJob, u64) {
        match std::mem::take(&mut self.slot) {
            JobSlot::InFlight { job, lease_version } => (job, lease_version),
            JobSlot::Idle => unreachable!("a hand-over returned that was never sent"),
        }
    }

    /// Puts a failed job back in the backlog.
    pub fn retry(&mut self, job: &LineJob) {
        match job.clone() {
            LineJob::GiveBack(give_back) => self.give_backs.push_back(give_back),
            LineJob::Confirm(claim) if self.to_confirm.is_none() => self.to_confirm = Some(claim),
            LineJob::Confirm(_) | LineJob::Look => {}
        }
    }

    pub fn is_in_flight(&self) -> bool {
        matches!(self.slot, JobSlot::InFlight { .. })
    }

    pub fn has_backlog(&self) -> bool {
        !self.give_backs.is_empty() || self.to_confirm.is_some()
    }

    pub fn claim_in_flight(&self) -> Option<&Claim> {
        if let JobSlot::InFlight { job: LineJob::Confirm(claim), .. } = &self.slot { Some(claim) } else { None }
    }

    /// Whether a confirmation for the call is in flight or in the backlog.
    pub fn confirms(&self, id: CallId) -> bool {
        self.claim_in_flight().into_iter().chain(&self.to_confirm).any(|claim| claim.call == id)
    }

    /// Whether an undo of a matching value is in flight or in the backlog.
    pub fn gives_back(&self, is_it: impl Fn(&[u8]) -> bool) -> bool {
        matches!(&self.slot, JobSlot::InFlight { job: LineJob::GiveBack(sent), .. } if is_it(&sent.value))
            || self.give_backs.iter().any(|give_back| is_it(&give_back.value))
    }
}
