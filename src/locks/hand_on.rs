//! Runs the queue's own jobs, one at a time: confirm a claim, undo a grant, or check the key. Each job also hands a free key to the best
//! waiter and updates this node's registration.

use super::event::{Action, Answer, Handing, Seen, Sent, Task};
use super::line::Line;
use super::state::{Claim, LineJob};
use crate::domain::Moment;
use crate::testing::injected_bug;

impl Line {
    pub(super) fn send_due_job(&mut self, now: Moment, out: &mut Vec<Action>) {
        if self.jobs.is_in_flight() {
            return;
        }
        self.jobs.drop_expired(now);
        self.calls.unpin(self.lost.take_expired(now));
        self.registration.expire_orphan(self.best(), self.rules.queue_kept_ms, now);
        if self.next_job_at().is_none_or(|at| at > now) {
            return;
        }
        self.pacing.job_sent();
        self.lost.begin_check();
        let (job, task) = self.next_job(now);
        self.jobs.begin(job, self.key.lease_version());
        let turn = self.turn_without(None, now);
        out.push(Action::HandOver { task, turn });
    }

    pub(super) fn next_job_at(&self) -> Option<Moment> {
        let has_waiters = !self.queue.is_empty();
        let is_in_doubt = self.lost.needs_check()
            || self.registration.is_stale(self.best())
            || (self.pacing.wants_look() && has_waiters);
        let backlog_at = self.jobs.has_backlog().then(Moment::default);
        let doubt_at = is_in_doubt.then(|| self.pacing.earliest_recheck());
        let look_at = self.key.next_look_at(self.rules.look_every_ms).filter(|_| has_waiters);
        let at = backlog_at.into_iter().chain(doubt_at).chain(look_at).min()?;
        Some(at.max(self.pacing.earliest_job()))
    }

    fn next_job(&mut self, now: Moment) -> (LineJob, Task) {
        loop {
            let job = self.jobs.pop();
            match job.clone() {
                LineJob::Look => return (job, Task::Look),
                LineJob::GiveBack(give_back) => return (job, Task::TakeBack(give_back.value)),
                LineJob::Confirm(Claim { call, value }) => {
                    match self.calls.get_mut(call).and_then(|call| call.offer(&self.rules)) {
                        Some(offer) => return (job, Task::Confirm { claim: value, offer }),
                        // The claim's waiter has left the queue.
                        None => self.jobs.give_back(value, self.rules.claim_ms, now),
                    }
                }
            }
        }
    }

    pub(super) fn on_job_reply(&mut self, sent: Sent, outcome: Handing, now: Moment, out: &mut Vec<Action>) {
        let (job, lease_version) = self.jobs.finish();
        let claim = if let LineJob::Confirm(claim) = &job { Some(claim) } else { None };
        let was_lost = matches!(outcome, Handing::Lost);
        match (&job, &outcome) {
            (LineJob::Look, Handing::Held { .. } | Handing::Free { .. }) => {
                self.pacing.look_was_fruitless(&self.rules, now)
            }
            _ => self.pacing.progressed(),
        }
        match outcome {
            Handing::To { handed, registered } => {
                self.note_registered(registered, &sent);
                self.job_succeeded(now);
                self.settle_unconfirmed(None, now, out);
                self.note_handed(handed, now, out);
            }
            Handing::Confirmed { grant, registered } => {
                self.note_registered(registered, &sent);
                self.job_succeeded(now);
                if let Some(claim) = claim {
                    self.claim_confirmed(claim.call, grant, now, out);
                }
            }
            Handing::Free { registered } => {
                self.note_registered(registered, &sent);
                self.job_succeeded(now);
                self.settle_unconfirmed(None, now, out);
                self.note_free();
            }
            Handing::Over { registered } => {
                self.note_registered(registered, &sent);
                self.job_succeeded(now);
                if let Some(claim) = claim {
                    if !injected_bug("expired-set-nx-keeps-waiting") {
                        self.reject(claim.call, Answer::NotGranted, now, out);
                    }
                    self.jobs.give_back(claim.value.clone(), self.rules.claim_ms, now);
                }
            }
            Handing::Held { seen, registered } => {
                self.note_registered(registered, &sent);
                self.key.seen_by_job(seen.left_ms, lease_version, now);
                self.job_found_holder(&job, &seen, now, out);
            }
            failure => self.job_failed(&job, failure, &sent, now, out),
        }
        if let Some(claim) = claim {
            self.confirmation_ended(claim.call, was_lost, now, out);
            self.calls.unpin([claim.call]);
        }
        self.calls.unpin(sent.offered);
    }

    fn job_found_holder(&mut self, job: &LineJob, seen: &Seen, now: Moment, out: &mut Vec<Action>) {
        // A newer call of the owner may have repeated the grant first. If its client disconnects too, that call must undo the grant.
        if let LineJob::GiveBack(give_back) = job
            && let Some(newer) = seen.ours.and_then(|ours| self.calls.get_mut(ours.call))
        {
            newer.unreported.note_replaced(give_back.value.clone());
        }
        // The order matters: the value may name a call that stays in the table only until it is verified.
        self.note_holder(seen, now, out);
        self.job_succeeded(now);
    }

    fn job_succeeded(&mut self, now: Moment) {
        self.pacing.job_succeeded();
        self.key.looked(now);
        self.calls.unpin(self.lost.take_checked());
    }

    fn job_failed(&mut self, job: &LineJob, failure: Handing, sent: &Sent, now: Moment, out: &mut Vec<Action>) {
        match (&failure, job) {
            (Handing::Failed { line, is_final: true }, _) => {
                for id in self.queue.in_order() {
                    // Redis refuses a SET NX on any existing key with nil, whatever its type.
                    let answer =
                        if self.calls[id].is_set_nx() { Answer::NotGranted } else { Answer::Failed(line.clone()) };
                    self.reject(id, answer, now, out);
                }
                self.registration.script_failed(!sent.offered.is_empty());
            }
            // The confirmation may have run; the next check will show.
            (Handing::Lost, LineJob::Confirm(_)) => {}
            // An undo compares the full value, so it is safe to repeat even if it has run.
            _ => self.jobs.retry(job),
        }
        self.pacing.job_failed(&self.rules, self.key.looked_at().0, now);
        self.lost.check_failed();
        if matches!(failure, Handing::Lost) {
            self.note_lost_reply(sent, now);
        }
    }
}
