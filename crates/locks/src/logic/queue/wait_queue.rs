//! The wait queue of one lock: the only place that decides between grant, timeout, cancellation and disconnect. A queue exists while there
//! is a waiter, a reserved position or a script in flight. A lock that is only held needs none.

use std::collections::BTreeSet;

use lockgate_core::domain::{CallId, MonotonicTime, PriorityLevel};
use lockgate_core::locks::QueueSettings;
use lockgate_core::locks::rank::WaiterRank;

use super::event::{Action, Event, Principal};
use super::rank_tree::RankTree;
use super::state::{
    CallTable, KeyCheckBackoff, ObservedKeyState, ReservedQueuePositions, ScriptBacklog, UnverifiedGrants,
    UpstreamQueueEntry,
};

/// The state machine for the calls on one lock key. It does no I/O; see [`WaitQueue::handle_event`].
#[derive(Debug, Default)]
pub struct WaitQueue {
    pub(super) settings: QueueSettings,
    pub(super) id: u64,
    pub(super) calls: CallTable,
    /// The queued calls in rank order: exactly those whose stage is `Waiting`.
    pub(super) ranked_waiters: RankTree,
    /// The lowest priority that is granted, during a freeze that allows one.
    pub(super) allowed_level: Option<PriorityLevel>,
    /// The worst rank that a shared waiter has had. A registration can name it after that waiter has left.
    pub(super) last_shared_rank: Option<WaiterRank>,
    pub(super) reserved_positions: ReservedQueuePositions,
    pub(super) key_state: ObservedKeyState,
    pub(super) upstream_entry: UpstreamQueueEntry,
    pub(super) unverified_grants: UnverifiedGrants,
    /// Queued `SET NX` calls that may have been granted by a script whose reply was lost. Their value cannot prove who wrote it.
    pub(super) unconfirmed_set_nx: BTreeSet<CallId>,
    pub(super) scripts: ScriptBacklog,
    pub(super) check_backoff: KeyCheckBackoff,
    /// The actions collected while handling the current event. Empty between events.
    pub(super) actions: Vec<Action>,
}

impl WaitQueue {
    pub fn new(settings: QueueSettings, now: MonotonicTime) -> Self {
        WaitQueue::with_id(settings, 0, now)
    }

    /// Creates an empty queue whose `id` distinguishes it from earlier queues of the same key.
    pub fn with_id(settings: QueueSettings, id: u64, now: MonotonicTime) -> Self {
        let mut queue = WaitQueue { settings, id, ..WaitQueue::default() };
        queue.key_state.checked_at = now;
        queue
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    /// Applies `event` and returns what the caller must do.
    ///
    /// Events from the key watcher, [`Event::Superseded`] and [`Event::Shutdown`] never send a script, because their caller may have no
    /// upstream link. [`WaitQueue::wake_at`] then requests an immediate tick, which sends the script.
    pub fn handle_event(&mut self, event: Event, now: MonotonicTime) -> Vec<Action> {
        let may_send = may_send_script_after(&event);
        if resets_check_backoff(&event) {
            self.check_backoff.record_progress();
        }
        match event {
            Event::Acquire(request) => self.on_acquire(request, now),
            Event::Requeue { request, position, undo } => self.on_requeue(request, position, undo, now),
            Event::Retry(call) => self.on_retry(call, now),
            Event::AttemptReply { call, sent, outcome } => self.on_attempt_reply(call, sent, outcome, now),
            Event::Disconnect(call) => self.on_disconnect(call, now),
            Event::Timeout(call) => self.on_timeout(call, now),
            Event::Abort { call, cycle } => self.on_deadlock_abort(call, cycle, now),
            Event::Cancel(owner) => self.on_cancel(&owner, now),
            Event::Superseded(highest) => self.on_superseded(highest, now),
            Event::GiveUpPosition(owner) => self.reserved_positions.remove(&Principal::Owner(owner)),
            Event::Promote { owner, level } => self.on_promote(&owner, level),
            Event::Release { owner } => {
                let grant_input = self.build_admission_input(owner.map(Principal::Owner).as_ref(), now);
                self.actions.push(Action::SendRelease(grant_input));
            }
            Event::ReleaseReply { ends_calls_of, sent, outcome } => {
                if let Some(owner) = ends_calls_of {
                    self.end_calls_of(&Principal::Owner(owner), now);
                }
                self.on_release_reply(sent, outcome, now);
            }
            Event::ReleasedElsewhere { owner, at_us } => self.on_remote_release(owner, at_us, now),
            Event::ClaimAnnounced { call, value } => self.on_claim_announced(call, value, now),
            Event::UndoGrant { value, lease_ms } => self.scripts.schedule_grant_undo(value, lease_ms, now),
            Event::Extended { lease_ms } => self.key_state.record_extension(lease_ms, now),
            Event::HandOverReply { sent, outcome } => self.on_hand_over_reply(sent, outcome, now),
            Event::HoldsFound(holds) => self.on_holds_found(&holds, now),
            Event::Observed { observed_lock, registered } => self.on_key_observed(observed_lock, registered, now),
            Event::Watched => self.key_state.is_watched = true,
            Event::Unwatched => {
                self.key_state.is_watched = false;
                self.key_state.last_value = None;
                self.check_backoff.request_check();
            }
            Event::KeyChanged | Event::PossiblyFreed => self.check_backoff.request_check(),
            Event::Tick => {
                self.reserved_positions.drop_expired(now);
                self.expire_poll_tickets(now);
            }
            Event::Shutdown => self.on_shutdown(now),
        }
        if may_send {
            self.send_hand_over_if_due(now);
        }
        self.assert_invariants();
        std::mem::take(&mut self.actions)
    }

    /// Changes the maximum number of waiters. Current waiters stay queued even if they exceed it.
    pub fn set_max_waiters(&mut self, max_waiters: usize) {
        self.settings.max_waiters = max_waiters;
    }

    /// Whether the queue has no calls, reserved positions or work, and can be dropped.
    pub fn is_idle(&self) -> bool {
        self.calls.count() == 0
            && self.reserved_positions.count() == 0
            && !self.scripts.is_in_flight()
            && !self.has_pending_writes()
    }

    pub fn needs_timer(&self) -> bool {
        !self.ranked_waiters.is_empty()
            || self.reserved_positions.count() > 0
            || self.unverified_grants.needs_check()
            || self.has_pending_writes()
    }

    /// When the next [`Event::Tick`] is due, unless another event comes first.
    pub fn wake_at(&self) -> Option<MonotonicTime> {
        let job_at = if self.scripts.is_in_flight() { None } else { self.next_hand_over_at() };
        let ticket_at = self.calls.next_expiring_ticket().map(|(until, _)| until);
        self.reserved_positions.next_expiry().into_iter().chain(job_at).chain(ticket_at).min()
    }

    /// Whether the queue has a write to send upstream right now, such as an undo. `false` while its scripts are failing.
    pub fn has_script_to_send(&self) -> bool {
        self.has_pending_writes() && !self.check_backoff.is_failing()
    }

    /// Whether the upstream may have a hold that no client has, and that this queue has yet to end.
    pub fn has_grant_to_undo(&self) -> bool {
        self.scripts.is_undoing_grant(|_| true)
            || self.unverified_grants.needs_check()
            || self.unverified_grants.being_checked().next().is_some()
    }

    fn has_pending_writes(&self) -> bool {
        self.scripts.has_unsent() || self.upstream_entry.is_stale(self.best_waiter())
    }

    fn assert_invariants(&self) {
        assert!(
            self.ranked_waiters.is_empty()
                || self.scripts.is_in_flight()
                || self.wake_at().is_some()
                || self.key_state.is_watched
                || self.settings.poll_interval_ms == 0,
            "a call is waiting and nothing will wake it"
        );
        // These checks take linear time.
        if cfg!(debug_assertions) && self.calls.count() <= 64 {
            self.calls.assert_invariants();
            self.reserved_positions.assert_invariants();
            let queued = self.calls.iter().filter(|call| call.queued_state().is_some());
            assert_eq!(queued.count(), self.ranked_waiters.len(), "the queue and the calls disagree");
        }
    }
}

/// Whether the event is a new reason to read the key. Events caused by the queue's own scripts never count.
fn resets_check_backoff(event: &Event) -> bool {
    match event {
        Event::HandOverReply { .. } | Event::KeyChanged | Event::Watched | Event::Unwatched | Event::Tick => false,
        Event::Observed { observed_lock, .. } => observed_lock.is_none(),
        _ => true,
    }
}

fn may_send_script_after(event: &Event) -> bool {
    !matches!(
        event,
        Event::KeyChanged
            | Event::PossiblyFreed
            | Event::HoldsFound(_)
            | Event::Observed { .. }
            | Event::Watched
            | Event::Unwatched
            | Event::Superseded(_)
            | Event::Shutdown
    )
}
