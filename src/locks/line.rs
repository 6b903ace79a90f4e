//! The wait queue of one lock: the only place that decides between grant, timeout, cancellation and disconnect. A queue exists while there
//! is a waiter, a reserved position or a script in flight. A lock that is only held needs none.

use super::event::{Action, Actor, Event};
use super::ranking::Ranking;
use super::state::{CallTable, KeptPlaces, KeyView, LineJobs, LookPacing, LostReplies, NodeRegistration};
use crate::domain::Moment;
use crate::testing::injected_bug;

/// The settings of a wait queue.
#[derive(Debug, Clone, Copy)]
pub struct LineRules {
    /// The waiting time that is worth one priority level, in µs; 0 for strict levels.
    pub promote_after_us: u64,
    /// Maximum number of waiters per key.
    pub waiting_max: usize,
    /// How long the position of a disconnected client is reserved, in ms.
    pub place_kept_ms: u64,
    /// The polling interval for a key without change notifications, in ms; 0 disables polling.
    pub look_every_ms: u64,
    /// The pause before the first retry, in ms; it doubles each time.
    pub retry_base_ms: u64,
    /// The longest pause before a retry, in ms.
    pub retry_max_ms: u64,
    /// The lease of an unconfirmed claim, in ms.
    pub claim_ms: u64,
    /// How long the upstream queue key outlives its last change, in ms.
    pub queue_kept_ms: u64,
}

/// The state machine for the calls on one lock key. It does no I/O; see [`WaitQueue::step`].
#[derive(Debug)]
pub struct Line {
    pub(super) rules: LineRules,
    pub(super) number: u64,
    pub(super) calls: CallTable,
    /// Exactly the calls whose stage is `Waiting`.
    pub(super) queue: Ranking,
    pub(super) kept: KeptPlaces,
    pub(super) key: KeyView,
    pub(super) registration: NodeRegistration,
    pub(super) lost: LostReplies,
    pub(super) jobs: LineJobs,
    pub(super) pacing: LookPacing,
}

impl Line {
    pub fn new(rules: LineRules, now: Moment) -> Self {
        Line::numbered(rules, 0, now)
    }

    /// Creates an empty queue whose `id` distinguishes it from earlier queues of the same key.
    pub fn numbered(rules: LineRules, number: u64, now: Moment) -> Self {
        Line {
            rules,
            number,
            calls: CallTable::default(),
            queue: Ranking::default(),
            kept: KeptPlaces::default(),
            key: KeyView::new(now),
            registration: NodeRegistration::default(),
            lost: LostReplies::default(),
            jobs: LineJobs::default(),
            pacing: LookPacing::default(),
        }
    }

    /// See [`WaitQueue::with_id`].
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Applies `event` and returns what the caller must do.
    ///
    /// Change notifications, other watch link events and [`Event::Shutdown`] send no script, because their caller may have no link.
    /// [`WaitQueue::wake_at`] then requests an immediate tick, which sends it.
    pub fn step(&mut self, event: Event, now: Moment) -> Vec<Action> {
        let mut out = Vec::new();
        let may_send = may_send_after(&event);
        if is_progress(&event) {
            self.pacing.progressed();
        }
        match event {
            Event::Asks(asked) => self.on_ask(asked, now, &mut out),
            Event::TriesAgain(call) => self.on_retry(call, now, &mut out),
            Event::Tried { call, sent, outcome } => self.on_try_reply(call, sent, outcome, now, &mut out),
            Event::Leaves(call) => self.on_leave(call, now),
            Event::TimesOut(call) => self.on_timeout(call, now, &mut out),
            Event::Aborts { call, line } => self.on_abort(call, line, now, &mut out),
            Event::Cancels(owner) => self.on_cancel(&owner, now, &mut out),
            Event::Promotes { owner, level } => self.on_promote(&owner, level),
            Event::Releases { owner } => {
                let turn = self.turn_without(owner.map(Actor::Owner).as_ref(), now);
                out.push(Action::Release(turn));
            }
            Event::Released { ends_calls_of, sent, outcome } => {
                if let Some(owner) = ends_calls_of {
                    self.end_calls_of(&Actor::Owner(owner), now, &mut out);
                }
                self.on_release_reply(sent, outcome, now, &mut out);
            }
            Event::ReleasedElsewhere { owner, at_us } => self.on_release_elsewhere(owner, at_us, now, &mut out),
            Event::GivesBack { value, lease_ms } => self.jobs.give_back(value, lease_ms, now),
            Event::Extended { lease_ms } => self.key.extended(lease_ms, now),
            Event::HandedOver { sent, outcome } => self.on_job_reply(sent, outcome, now, &mut out),
            Event::Observed { seen, registered } => self.on_observed(seen, registered, now, &mut out),
            Event::Watched => self.key.watch(),
            Event::Unwatched if injected_bug("ignore-lost-watch-link") => {}
            Event::Unwatched => {
                self.key.unwatch();
                self.pacing.request_look();
            }
            Event::Hint => self.pacing.request_look(),
            Event::Tick => {
                self.kept.drop_expired(now);
                self.expire_tickets(now, &mut out);
            }
            Event::ShutsDown => self.on_shutdown(now, &mut out),
        }
        if may_send {
            self.send_due_job(now, &mut out);
        }
        self.assert_sound();
        out
    }

    /// Changes the queue limit. Current waiters stay.
    pub fn set_waiting_max(&mut self, waiting_max: usize) {
        self.rules.waiting_max = waiting_max;
    }

    /// Whether the queue has no calls, reserved positions or work, and can be dropped.
    pub fn is_idle(&self) -> bool {
        self.calls.count() == 0 && self.kept.count() == 0 && !self.jobs.is_in_flight() && !self.has_writes()
    }

    /// Whether the queue needs a timer; see [`WaitQueue::wake_at`].
    pub fn needs_timer(&self) -> bool {
        !self.queue.is_empty() || self.kept.count() > 0 || self.lost.needs_check() || self.has_writes()
    }

    /// When the next [`Event::Tick`] is due, unless another event comes first.
    pub fn wake_at(&self) -> Option<Moment> {
        let job_at = if self.jobs.is_in_flight() { None } else { self.next_job_at() };
        let ticket_at = self.calls.next_ticket().map(|(until, _)| until);
        self.kept.next_expiry().into_iter().chain(job_at).chain(ticket_at).min()
    }

    /// Whether an undo, confirmation or registration is pending and the last job did not fail.
    pub fn has_urgent_work(&self) -> bool {
        self.has_writes() && !self.pacing.is_failing()
    }

    fn has_writes(&self) -> bool {
        self.jobs.has_backlog() || self.registration.is_stale(self.best())
    }

    fn assert_sound(&self) {
        assert!(
            self.queue.is_empty()
                || self.jobs.is_in_flight()
                || self.wake_at().is_some()
                || self.key.is_watched()
                || self.rules.look_every_ms == 0,
            "a call is waiting and nothing will wake it"
        );
        // These checks take linear time.
        if cfg!(debug_assertions) && self.calls.count() <= 64 {
            self.calls.assert_sound();
            self.kept.assert_sound();
            let queued = self.calls.iter().filter(|call| call.in_queue().is_some());
            assert_eq!(queued.count(), self.queue.len(), "the queue and the calls disagree");
        }
    }
}

/// Whether the event gives a new reason to check the key. The queue's own jobs cannot cause such an event.
fn is_progress(event: &Event) -> bool {
    match event {
        Event::HandedOver { .. } | Event::Hint | Event::Watched | Event::Unwatched | Event::Tick => false,
        Event::Observed { seen, .. } => seen.is_none(),
        _ => true,
    }
}

fn may_send_after(event: &Event) -> bool {
    !matches!(event, Event::Hint | Event::Observed { .. } | Event::Watched | Event::Unwatched | Event::ShutsDown)
}
