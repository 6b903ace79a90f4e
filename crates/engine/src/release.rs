//! `LOCK.RELEASE` and `LOCK.FORCE`: a hold ends, and the lock goes to the next waiter in the same script.

use std::sync::Arc;

use super::batch::grant_step_without_waiters;
use super::detached::Detached;
use super::hand_over::PanicGuard;
use super::holds::HoldEnd;
use super::{LockReply, LockService, RequestContext, holder};
use lockgate_core::domain::{Fence, LockKey, OwnerId};
use lockgate_core::locks::{Event, GrantStep, ReleaseScriptOutcome};
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::unavailable;
use lockgate_store::value::LockValue;
use lockgate_store::{HoldOutcome, ReleaseScriptReply, StoreError};
use lockgate_telemetry::events::{EventClient, LockEventKind};
use lockgate_upstream::call::{CallError, Caller};

/// A release as it was sent.
pub(super) struct ReleaseRequest<'a> {
    pub by: &'a EventClient,
    pub key: &'a LockKey,
    /// `None` for `LOCK.FORCE`.
    pub owner: Option<&'a OwnerId>,
    pub fence: Option<Fence>,
    pub grant_step: &'a GrantStep,
}

/// The outcome of a release and the value that `LOCK.FORCE` took, or a whole error line.
type ReleaseResult = Result<(HoldOutcome, Option<Arc<[u8]>>), String>;

impl LockService {
    pub(super) async fn release<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: LockKey,
        owner: OwnerId,
        fence: Option<Fence>,
    ) -> LockReply {
        let ended = self.end_hold(ctx, &key, Some(owner.clone()), fence).await;
        self.release_reply(ctx, &key, &owner, ended)
    }

    /// Stops renewing a released lock, and builds the reply.
    pub(super) fn release_reply<C>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        owner: &OwnerId,
        ended: ReleaseResult,
    ) -> LockReply {
        match ended {
            Ok((outcome, _)) => {
                if outcome == HoldOutcome::Applied {
                    ctx.keepalives.stop_renewing(self, key, owner);
                    self.keepalives.mark_released(key, owner.as_bytes());
                }
                LockReply::Integer(match outcome {
                    HoldOutcome::Applied => 1,
                    HoldOutcome::HeldByAnother => 0,
                    HoldOutcome::NotHeld => -1,
                })
            }
            Err(line) => LockReply::Error(line),
        }
    }

    /// `LOCK.FORCE`: ends any owner's hold and hands the lock to the next waiter.
    pub(super) async fn force<C: Caller>(self: &Arc<Self>, ctx: &RequestContext<C>, key: LockKey) -> LockReply {
        match self.end_hold(ctx, &key, None, None).await {
            Ok((outcome, taken)) => {
                if let Some(value) = taken {
                    let fence = LockValue::parse(&value).map_or(0, |fields| fields.fence.0);
                    let (owner, by, user) = (holder(&value).escape_ascii(), ctx.session, ctx.user.escape_ascii());
                    tracing::warn!(%key, %owner, fence, by, %user, "a lock was taken from its holder (LOCK.FORCE)");
                    self.broadcast_forced_release(&key, &value);
                }
                LockReply::Integer(i64::from(outcome == HoldOutcome::Applied))
            }
            Err(line) => LockReply::Error(line),
        }
    }

    /// Ends the hold of `owner`. With `None`, ends any hold and returns its value.
    pub(super) async fn end_hold<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: &LockKey,
        owner: Option<OwnerId>,
        fence: Option<Fence>,
    ) -> ReleaseResult {
        let event = Event::Release { owner: owner.clone() };
        let grant_step = self.shards.feed(key, event, None, self.now()).and_then(|mut effects| {
            let grant_step = effects.release_step.take();
            self.execute_effects(effects, key, &ctx.service);
            grant_step
        });
        let (coordinator, caller, service) = (self.clone(), ctx.caller.clone(), ctx.service.clone());
        let (key, grant_step, by) = (
            key.clone(),
            grant_step.unwrap_or_else(|| grant_step_without_waiters(self.now(), 0)),
            ctx.client_identity(),
        );
        let work = async move {
            let _panic_guard = PanicGuard::new(&coordinator, &key, grant_step.queue_id);
            let is_rule_key = coordinator.settings.lock_keys.matches(&key.name);
            let (name, times) = (owner.as_ref().map(OwnerId::as_bytes), coordinator.script_times(&grant_step));
            let freed =
                coordinator.store.release(&caller, &key, name, fence, &grant_step.offers, times, is_rule_key).await;
            let hold = ReleaseRequest { by: &by, key: &key, owner: owner.as_ref(), fence, grant_step: &grant_step };
            coordinator.on_release_result(&hold, freed, &service)
        };
        Detached::new(&self.background_tasks, work).await
    }

    /// Handles the outcome of a release script.
    pub(super) fn on_release_result<C: Caller>(
        self: &Arc<Self>,
        hold: &ReleaseRequest<'_>,
        freed: Result<ReleaseScriptReply, StoreError>,
        service: &C,
    ) -> ReleaseResult {
        let ReleaseRequest { by, key, owner, fence, grant_step } = *hold;
        if let Ok(ReleaseScriptReply { hand_over: Some(handed), .. }) = &freed {
            self.record_hand_over(key, handed, grant_step.sent_at);
        }
        // Record the release before the next waiter is answered and records its own hold.
        self.record_release(by, key, owner, fence, &freed);
        let outcome = match &freed {
            Ok(freed) if freed.outcome == HoldOutcome::HeldByAnother => ReleaseScriptOutcome::Unchanged,
            Ok(freed) => {
                ReleaseScriptOutcome::Freed { recipient: freed.hand_over.clone(), registered: freed.registered }
            }
            Err(StoreError::Call(CallError::Lost(_))) => ReleaseScriptOutcome::ReplyLost,
            Err(_) => ReleaseScriptOutcome::Unchanged,
        };
        // A release with a fence may refer to an older hold, so it ends the owner's calls only if it succeeded.
        let ends_calls = match &freed {
            Ok(freed) => fence.is_none() || freed.outcome == HoldOutcome::Applied,
            Err(_) => false,
        };
        let ends_calls_of = owner.filter(|_| ends_calls).cloned();
        if let (Some(owner), Ok(ReleaseScriptReply { released_at_us: Some(at_us), .. })) = (&ends_calls_of, &freed) {
            if !injected_bug("skip-release-broadcast") {
                self.broadcast_release(key, owner, *at_us);
            }
        }
        self.apply_event(key, Event::ReleaseReply { ends_calls_of, sent: grant_step.sent_script(), outcome }, service);
        freed.map(|freed| (freed.outcome, freed.forced_value)).map_err(|error| match error {
            // Never retried, because the same owner may have acquired the lock again in between.
            StoreError::Call(CallError::Lost(why)) => unavailable::error_line(format_args!(
                "the link to the upstream was lost before the reply: {why}; the lock may or may not have been released, \
                 check LOCK.INFO"
            )),
            error => error.into_error_reply(),
        })
    }

    /// Updates the hold registry, statistics and events after a release.
    fn record_release(
        &self,
        by: &EventClient,
        key: &LockKey,
        owner: Option<&OwnerId>,
        fence: Option<Fence>,
        freed: &Result<ReleaseScriptReply, StoreError>,
    ) {
        let Ok(ReleaseScriptReply { outcome, acquired_at_ms: since_ms, forced_value: taken, .. }) = freed else {
            return;
        };
        if *outcome != HoldOutcome::HeldByAnother {
            self.holds.unindex(key, owner);
        }
        match outcome {
            HoldOutcome::Applied => {
                let by_force = owner.is_none();
                let owner = owner.map(OwnerId::as_bytes).or(taken.as_deref().map(holder)).unwrap_or_default();
                let held_us = self.record_hold_end(key, HoldEnd::Confirmed { since_ms: *since_ms });
                let fence = fence.or(taken.as_deref().and_then(LockValue::parse).map(|fields| fields.fence));
                let what =
                    if by_force { LockEventKind::Forced { held_us } } else { LockEventKind::Released { held_us } };
                self.emit_client_event(Some(by), what, key, owner, fence, self.now());
            }
            HoldOutcome::NotHeld => {
                self.on_found_free(key);
                if let Some(owner) = owner {
                    self.emit_event(LockEventKind::ReleasedAfterExpiry, key, owner.as_bytes(), None, self.now());
                }
            }
            HoldOutcome::HeldByAnother => {}
        }
    }
}
