//! `LOCK.RELEASE`, `LOCK.RELEASEALL` and `LOCK.FORCE`: a hold ends, and the lock goes to the next waiter in the same script.

use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{Fence, LockKey, OwnerId};
use lockgate_core::locks::{Event, GrantStep, ReleaseScriptOutcome};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::owner_of;
use lockgate_store::{HoldOutcome, ReleaseScriptReply, StoreError};
use lockgate_telemetry::events::{EventClient, LockEventKind};
use lockgate_upstream::call::{CallError, Caller};

use super::LockPath;
use super::queue_driver::{PanicGuard, grant_step_without_waiters};
use crate::context::RequestContext;
use crate::error::LockError;
use crate::holds::HoldEnd;
use crate::peers::{Origin, Request, number_arg};
use crate::reply::{CallResult, LockReply, integer};
use crate::shared::Shared;
use crate::tasks::Detached;
use crate::value::fence_of;

/// The one-way RPC that reports an owner's release and its upstream time (Unix µs). Peers end that owner's earlier calls on the key.
const RELEASED: &str = "released";
/// The one-way RPC that reports a `LOCK.FORCE`, so that the connection that renews the former owner's lock rechecks it.
const FORCED: &str = "taken";

/// The outcome of a release and, for `LOCK.FORCE`, the lock value that it removed.
type ReleaseResult = Result<(HoldOutcome, Option<Arc<[u8]>>), LockError>;

pub async fn release<C: Caller>(
    path: &Arc<LockPath>,
    ctx: &RequestContext<C>,
    key: LockKey,
    owner: OwnerId,
    fence: Option<Fence>,
) -> CallResult {
    let ended = end_hold(path, ctx, key.clone(), Some(owner.clone()), fence).await;
    release_reply(&path.shared, ctx, &key, &owner, ended)
}

/// Stops renewing a released lock, and builds the reply.
pub fn release_reply<C>(
    shared: &Shared,
    ctx: &RequestContext<C>,
    key: &LockKey,
    owner: &OwnerId,
    ended: ReleaseResult,
) -> CallResult {
    Ok(LockReply::Integer(match ended?.0 {
        HoldOutcome::Applied => {
            ctx.keepalives.stop_renewing(shared, key, owner);
            shared.keepalives.mark_released(key, owner.as_bytes());
            1
        }
        HoldOutcome::HeldByAnother => 0,
        HoldOutcome::NotHeld => -1,
    }))
}

/// `LOCK.RELEASEALL`: returns the number of locks released, or the first error. An error does not stop the other releases.
pub async fn release_all<C: Caller>(
    path: &Arc<LockPath>,
    ctx: &RequestContext<C>,
    keys: Vec<LockKey>,
    owner: OwnerId,
) -> CallResult {
    let count = if injected_bug("release-all-skips-keys") { 2 } else { keys.len() };
    let releases = keys.into_iter().take(count).map(|key| release(path, ctx, key, owner.clone(), None));
    let mut released = 0;
    for reply in join_all(releases).await {
        released += u64::from(reply? == LockReply::Integer(1));
    }
    Ok(integer(released))
}

/// `LOCK.FORCE`: ends any owner's hold and hands the lock to the next waiter.
pub async fn force<C: Caller>(path: &Arc<LockPath>, ctx: &RequestContext<C>, key: LockKey) -> CallResult {
    let (outcome, taken) = end_hold(path, ctx, key.clone(), None, None).await?;
    if let Some(value) = taken {
        let fence = fence_of(&value).map_or(0, |fence| fence.0);
        let (owner, by, user) = (owner_of(&value).escape_ascii(), ctx.session, ctx.user.escape_ascii());
        tracing::warn!(%key, %owner, fence, by, %user, "a lock was taken from its holder (LOCK.FORCE)");
        broadcast_forced_release(&path.shared, &key, &value);
    }
    Ok(LockReply::Integer(i64::from(outcome == HoldOutcome::Applied)))
}

/// After a `LOCK.FORCE`, tells all nodes to recheck their renewal of the lock, so that the holder learns of the loss promptly.
fn broadcast_forced_release(shared: &Shared, key: &LockKey, value: &[u8]) {
    let Some(owner) = OwnerId::new(owner_of(value)) else { return };
    shared.keepalives.request_recheck(key, owner.as_bytes());
    if !shared.membership.is_alone() {
        shared.rpc.broadcast(&Request::for_key(FORCED, key, [owner.as_bytes().to_vec()]));
    }
}

/// Releases the lock if `owner` holds it. If `owner` is `None`, releases it whoever holds it, and returns the removed value.
fn end_hold<C: Caller>(
    path: &Arc<LockPath>,
    ctx: &RequestContext<C>,
    key: LockKey,
    owner: Option<OwnerId>,
    fence: Option<Fence>,
) -> Detached<ReleaseResult> {
    let (shared, mut grant_step) = (&path.shared, None);
    if let Some(mut effects) = shared.shards.feed(&key, Event::Release { owner: owner.clone() }, None, shared.now()) {
        grant_step = effects.release_step.take();
        path.queues.execute_effects(effects, &key, &ctx.service);
    }
    let grant_step = grant_step.unwrap_or_else(|| grant_step_without_waiters(shared.now(), 0));
    let (path, caller, service, by) = (path.clone(), ctx.caller.clone(), ctx.service.clone(), ctx.client_identity());
    Detached::new(&shared.tasks, async move {
        let Shared { clock, settings, store, shards, .. } = &*path.shared;
        let (key, owner, grant_step) = (&key, owner.as_ref(), &grant_step);
        let _panic_guard = PanicGuard::new(shards, key, grant_step.queue_id);
        let (name, times) = (owner.map(OwnerId::as_bytes), clock.script_context(grant_step));
        let freed =
            store.release(&caller, key, name, fence, &grant_step.offers, times, settings.is_rule_key(key)).await;
        Release { path: &path, by: &by, key, owner, fence, grant_step }.on_result(freed, &service)
    })
}

/// The arguments of a release script that was sent, kept for handling its reply.
pub struct Release<'a> {
    pub path: &'a LockPath,
    pub by: &'a EventClient,
    pub key: &'a LockKey,
    /// `None` for `LOCK.FORCE`.
    pub owner: Option<&'a OwnerId>,
    pub fence: Option<Fence>,
    pub grant_step: &'a GrantStep,
}

impl Release<'_> {
    /// Handles the outcome of the release script, and tells the peers.
    pub fn on_result<C: Caller>(&self, freed: Result<ReleaseScriptReply, StoreError>, service: &C) -> ReleaseResult {
        let Release { path, key, owner, fence, grant_step, .. } = *self;
        let shared = &path.shared;
        if let Ok(freed) = &freed {
            // Record the release before the next waiter is answered and records its own hold.
            self.record(freed);
        }
        let outcome = match &freed {
            Ok(freed) if freed.outcome != HoldOutcome::HeldByAnother => {
                ReleaseScriptOutcome::Freed { recipient: freed.hand_over.clone(), registered: freed.registered }
            }
            Err(StoreError::Call(CallError::Lost(_))) => ReleaseScriptOutcome::ReplyLost,
            _ => ReleaseScriptOutcome::Unchanged,
        };
        // A release with a fence may refer to an older hold, so it ends the owner's calls only if it succeeded.
        let ends_calls = freed.as_ref().is_ok_and(|freed| fence.is_none() || freed.outcome == HoldOutcome::Applied);
        let ends_calls_of = owner.filter(|_| ends_calls).cloned();
        if let (Some(owner), Ok(ReleaseScriptReply { released_at_us: Some(at_us), .. })) = (&ends_calls_of, &freed)
            && !shared.membership.is_alone()
            && !injected_bug("skip-release-broadcast")
        {
            shared.rpc.broadcast(&Request::for_key(RELEASED, key, [owner.as_bytes().to_vec(), number_arg(at_us)]));
        }
        let event = Event::ReleaseReply { ends_calls_of, sent: grant_step.sent_script(), outcome };
        path.queues.apply_event(key, event, service);
        let freed = freed.map_err(|error| LockError::from_store_once(error, "released"))?;
        Ok((freed.outcome, freed.forced_value))
    }

    /// Records the release in this node's list of holds and its statistics, and emits the lock event.
    fn record(&self, freed: &ReleaseScriptReply) {
        let Release { path, by, key, owner, fence, grant_step } = *self;
        let Shared { clock, holds, stats, .. } = &*path.shared;
        if let Some(recipient) = &freed.hand_over {
            stats.record_hand_over(key, recipient, grant_step.sent_at);
        }
        match freed.outcome {
            HoldOutcome::Applied => {
                holds.unindex(key, owner);
                let held_us = holds.record_hold_end(key, HoldEnd::Confirmed { since_ms: freed.acquired_at_ms });
                let kind = match owner {
                    Some(_) => LockEventKind::Released { held_us },
                    None => LockEventKind::Forced { held_us },
                };
                let taken = freed.forced_value.as_deref();
                let owner = owner.map(OwnerId::as_bytes).or(taken.map(owner_of)).unwrap_or_default();
                stats.emit_client_event(Some(by), kind, key, owner, fence.or(taken.and_then(fence_of)), clock.now());
            }
            HoldOutcome::NotHeld => {
                holds.unindex(key, owner);
                stats.on_found_free(key);
                if let Some(owner) = owner {
                    stats.emit_event(LockEventKind::ReleasedAfterExpiry, key, owner.as_bytes(), None);
                }
            }
            HoldOutcome::HeldByAnother => {}
        }
    }
}

/// Handles a peer's notice of a release. Other requests are ignored.
pub fn on_peer_release(LockPath { shared, queues, .. }: &LockPath, request: &Request, origin: &Origin<'_>) {
    let (key, owner) = (&request.key, || OwnerId::new(request.arg(0)?));
    if request.method == FORCED
        && let Some(owner) = owner()
    {
        shared.keepalives.request_recheck(key, owner.as_bytes());
    } else if request.method == RELEASED
        && let (Some(owner), Some(at_us)) = (owner(), request.number(1))
    {
        let event = Event::ReleasedElsewhere { owner: owner.clone(), at_us };
        if let Some(effects) = shared.shards.feed_if(key, |queue| queue.has_owner(&owner), event, shared.now()) {
            queues.execute_effects(effects, key, &origin.router.service_caller(key.db));
        }
    }
}
