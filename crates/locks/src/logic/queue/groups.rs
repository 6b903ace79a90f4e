//! How a wait queue follows a lock that has a group. Room can appear while the key stays held, so the queue reads the marker to see when a
//! script of its own may admit waiters.

use std::sync::Arc;

use lockgate_core::domain::{CallId, MonotonicTime};
use lockgate_core::group::GroupMarker;
use lockgate_core::locks::rank::WaiterRank;
use lockgate_core::locks::{HandOverTask, ValueSpec};
use lockgate_core::mode::{LockMode, admissible_prefix};
use lockgate_core::value::{mode_of, owner_of};

use super::event::{AcquireResult, Action, ObservedLock, Principal};
use super::state::{AcquireStage, QueueScript, backoff_ms};
use super::wait_queue::WaitQueue;

impl WaitQueue {
    /// How many waiters a script needs: those that it could grant the lock to, and the one that it then registers.
    pub(super) fn candidate_count(&self, is_skipped: impl Fn(CallId) -> bool) -> usize {
        let waiters = (0..).map_while(|before| self.ranked_waiters.nth(before)).filter(|(_, id)| !is_skipped(*id));
        admissible_prefix(waiters.map(|(_, id)| self.calls.mode_of(id))).max(1) + 1
    }

    /// Whether the upstream may have a hold of `caller` that no client knows of, and that this queue will undo.
    pub fn may_have_abandoned_hold(&self, caller: &Principal) -> bool {
        let Principal::Owner(owner) = caller else { return false };
        self.calls.has_ended_call(caller) || self.scripts.is_undoing_grant(|value| owner_of(value) == owner.as_bytes())
    }

    /// Fails a call that cannot be granted beside the present holds, unless the hold in its way may be about to be undone.
    pub(super) fn on_attempt_conflict(&mut self, id: CallId, error: Arc<str>, now: MonotonicTime) {
        let call = &self.calls[id];
        match call.stage {
            AcquireStage::Attempting { attempts, .. } if call.unreported_grant.may_await_undo => {
                let after_ms = backoff_ms(&self.settings, attempts, id.0);
                self.actions.push(Action::RetryLater { call: id, after_ms });
            }
            // The waiter has tried to repeat a hold of its owner. It keeps its position.
            AcquireStage::Waiting(_) if call.unreported_grant.may_await_undo => {
                self.check_backoff.request_check();
                self.end_wait_if_overdue(id, now);
            }
            _ => self.reject(id, AcquireResult::Failed(error), now),
        }
    }

    pub(super) fn on_holds_found(&mut self, holds: &[ObservedLock], now: MonotonicTime) {
        let job = self.scripts.script_in_flight().cloned();
        for hold in holds {
            let is_about_owner = |job: &&QueueScript| match job {
                QueueScript::Undo(undo) => owner_of(&undo.value) == owner_of(&hold.value),
                _ => true,
            };
            if let Some(job) = job.as_ref().filter(is_about_owner) {
                self.record_replaced_grants(job, hold);
            }
            self.record_holder(hold, now);
            // No script repeats a hold for a waiter.
            if !self.is_undoing_grant(&hold.value) {
                self.make_waiter_repeat(hold.owner.as_ref(), mode_of(&hold.value), now);
            }
        }
    }

    /// Handles a marker in a script's reply or from the key watcher.
    pub(super) fn record_group(&mut self, marker: &ObservedLock) {
        let has_turn = marker.local_grantee.is_some();
        if has_turn {
            self.key_state.mark_possibly_freed();
            self.check_backoff.request_check();
        }
    }

    /// Handles a marker that the key watcher has read, before it becomes the last value.
    pub(super) fn on_group_observed(&mut self, observed_lock: &ObservedLock, marker: &GroupMarker) {
        if observed_lock.local_grantee.is_some() && self.key_state.last_value.as_ref() != Some(&observed_lock.value) {
            self.check_backoff.record_progress();
        }
        // A registration that kept this node's waiter out may have been removed without a script, as that of a dead node is.
        if !marker.has_turn() && self.best_waiter().is_some_and(|best| marker.has_room_for(self.calls.mode_of(best))) {
            self.check_backoff.request_check();
        }
    }

    /// After a script has granted one shared or counted hold without looking further, the next waiter may fit too.
    pub(super) fn check_after_grant(&mut self, mode: LockMode) {
        if !mode.is_exclusive() && !self.ranked_waiters.is_empty() {
            self.check_backoff.record_progress();
            self.check_backoff.request_check();
        }
    }

    /// A shared waiter's registration promises that the waiters behind it are shared too, up to some rank. `id` may have broken that.
    pub(super) fn on_waiter_inserted(&mut self, id: CallId, rank: WaiterRank) {
        let is_behind_reader = || self.best_waiter().is_some_and(|best| self.calls.mode_of(best) == LockMode::SHARED);
        if self.calls.mode_of(id) == LockMode::SHARED {
            self.last_shared_rank = self.last_shared_rank.max(Some(rank));
        } else if Some(rank) < self.last_shared_rank && is_behind_reader() {
            self.upstream_entry.invalidate();
        }
    }

    /// The key's value does not show a shared or counted hold, so the script has to look for those of the calls that are being verified.
    pub(super) fn verification_task(&self) -> Option<HandOverTask> {
        let owners = self.unverified_grants.being_checked().filter_map(|id| match &self.calls[id].request.value_spec {
            ValueSpec::Lock { owner, mode, .. } if !mode.is_exclusive() => Some(owner.clone()),
            _ => None,
        });
        let owners: Vec<_> = owners.collect();
        (!owners.is_empty()).then_some(HandOverTask::Verify(owners))
    }
}
