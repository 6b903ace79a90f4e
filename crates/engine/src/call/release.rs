//! `LOCK.RELEASE`, `LOCK.RELEASEALL` and `LOCK.FORCE`: a hold ends, and the lock goes to the next waiter in the same script.

use std::borrow::Cow;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::group::is_group_marker;
use lockgate_core::locks::{Event, GrantInput, ReleaseScriptOutcome};
use lockgate_core::value::{LockValue, owner_of};
use lockgate_store::{
    BatchOperation, BatchScriptCall, HolderOutcome, ReleaseScriptReply, ScriptContext, ScriptReply, StoreError,
};
use lockgate_telemetry::events::{EventClient, LockEventKind};
use lockgate_upstream::call::{CallError, Caller};

use super::queue_driver::{QueueDriver, QueuePanicGuard, empty_grant_input};
use super::shards::WaitQueues;
use super::{LockComponents, admission};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::error::LockError;
use crate::fair::{force_fair_key, record_key_size};
use crate::history::{HistoryEvent, HistoryKind};
use crate::hold_id::HoldId;
use crate::holds::HoldEndEvidence;
use crate::peers::{RpcOrigin, RpcRequest, encode_number};
use crate::reply::{CallResult, LockReply, integer};
use crate::settings::LockSettings;
use crate::shared::NodeContext;
use crate::tasks::DetachOnDrop;
use crate::value::parse_fence;
use lockgate_core::fair::KeySize;

/// The one-way RPC that reports an owner's release and its upstream time (Unix µs). Peers end that owner's earlier calls on the key.
const RPC_LOCK_RELEASED: &str = "released";
/// The one-way RPC that reports a `LOCK.FORCE`, so that the connection that renews the former owner's lock rechecks it.
const RPC_FORCE_RELEASED: &str = "taken";

/// The outcome of a release, and the values that have ended if it was forced or they were shared or counted.
type ReleaseResult = Result<(HolderOutcome, Vec<Arc<[u8]>>), LockError>;

/// A release that is about to be sent, or is in flight.
pub struct Release {
    key: LockKey,
    is_rule_key: bool,
    /// `None` for `LOCK.FORCE`.
    owner: Option<OwnerId>,
    fence: Option<Fence>,
    grant_input: GrantInput,
}

impl Release {
    /// A release that offers the lock to no waiter of this node. Without an `owner`, it ends any hold.
    #[inline]
    pub fn new(
        settings: &LockSettings,
        key: LockKey,
        owner: Option<OwnerId>,
        fence: Option<Fence>,
        now: MonotonicTime,
    ) -> Release {
        // `force` has found that a key of a fair rule is a lock.
        let is_rule_key = settings.is_rule_key(&key) || (owner.is_none() && settings.is_fair_key(&key));
        Release { key, is_rule_key, owner, fence, grant_input: empty_grant_input(now, 0) }
    }

    /// Announces the release to the key's queue, if it has one, and offers the lock to its best waiters.
    pub fn offer_to_waiters<C: Caller>(&mut self, shards: &WaitQueues, queues: &Arc<QueueDriver>, service: &C) {
        let event = Event::Release { owner: self.owner.clone() };
        let Some(mut effects) = shards.dispatch_event(&self.key, event, None, self.grant_input.sent_at) else { return };
        if let Some(grant_input) = effects.release_input.take() {
            self.grant_input = grant_input;
        }
        queues.execute_effects(effects, &self.key, service);
    }

    #[inline]
    pub fn script_call(&self) -> BatchScriptCall<'_> {
        BatchScriptCall {
            key: &self.key,
            is_rule_key: self.is_rule_key,
            offered_waiters: &self.grant_input.candidates,
            operation: BatchOperation::Release(self.owner.as_ref().map(OwnerId::as_bytes), self.fence),
        }
    }

    pub fn script_context(&self, clock: &Clock) -> ScriptContext {
        clock.script_context(&self.grant_input)
    }

    /// Handles the reply to a `LOCK.RELEASE`.
    pub fn finish<C: Caller>(
        &self,
        components: &LockComponents,
        ctx: &RequestContext<C>,
        reply: Result<ScriptReply, StoreError>,
    ) -> CallResult {
        let ended = self.on_reply(components, ctx.client_identity(), reply, &ctx.service_link);
        let result = release_reply(&components.shared, ctx, &self.key, self.owner.as_ref(), ended);
        admission::record_denial(&components.shared, ctx, Some(&self.key), &result);
        result
    }

    #[inline]
    fn on_reply<C: Caller>(
        &self,
        components: &LockComponents,
        client: &EventClient,
        reply: Result<ScriptReply, StoreError>,
        service: &C,
    ) -> ReleaseResult {
        let NodeContext { clock, store, shards, .. } = &*components.shared;
        let Release { key, owner, fence, grant_input, .. } = self;
        let _panic_guard = QueuePanicGuard::new(shards, key, grant_input.queue_id);
        let context = self.script_context(clock);
        let freed = reply
            .and_then(|reply| store.parse_release_reply(reply, key, owner.is_none(), &grant_input.candidates, context));
        SentRelease { components, client, key, owner: owner.as_ref(), fence: *fence, grant_input }
            .on_result(freed, service)
    }
}

/// Stops renewing a released lock, and builds the reply.
fn release_reply<C>(
    shared: &NodeContext,
    ctx: &RequestContext<C>,
    key: &LockKey,
    owner: Option<&OwnerId>,
    ended: ReleaseResult,
) -> CallResult {
    let (outcome, values) = ended?;
    Ok(LockReply::Integer(match outcome {
        HolderOutcome::Applied => {
            if let Some(owner) = owner {
                let hold_key = values.first().map_or(Cow::Borrowed(key), |value| key.for_value(value));
                ctx.keepalives.stop_renewing(shared, &hold_key, owner);
                shared.keepalives.mark_released(key, owner.as_bytes());
            }
            1
        }
        HolderOutcome::HeldByAnother => 0,
        HolderOutcome::NotHeld => -1,
    }))
}

/// `LOCK.RELEASEALL`: returns the number of locks released, or the first error. An error does not stop the other releases.
pub async fn release_all<C: Caller>(
    path: &Arc<LockComponents>,
    ctx: &RequestContext<C>,
    keys: Vec<LockKey>,
    owner: OwnerId,
) -> CallResult {
    let releases = keys.iter().map(async |key| {
        let ended = end_hold(path, ctx, key.clone(), Some(owner.clone())).await;
        release_reply(&path.shared, ctx, key, Some(&owner), ended)
    });
    let mut released = 0;
    for reply in join_all(releases).await {
        released += u64::from(reply? == LockReply::Integer(1));
    }
    Ok(integer(released))
}

/// `LOCK.FORCE`: ends any owner's hold and hands the lock to the next waiter.
pub async fn force<C: Caller>(path: &Arc<LockComponents>, ctx: &RequestContext<C>, key: LockKey) -> CallResult {
    if path.shared.settings.is_fair_key(&key)
        && let Some(reply) = force_fair_key(&path.shared, ctx, &key).await?
    {
        return Ok(reply);
    }
    let sent_at = path.shared.now();
    let (outcome, taken) = end_hold(path, ctx, key.clone(), None).await?;
    if outcome == HolderOutcome::Applied && path.shared.fair.has_keys() {
        record_key_size(&path.shared, &key, KeySize::ABSENT, sent_at);
    }
    for value in taken {
        let fence = parse_fence(&value).map_or(0, |fence| fence.0);
        let (owner, by, user) = (owner_of(&value).escape_ascii(), ctx.session_id, ctx.user.escape_ascii());
        tracing::warn!(%key, %owner, fence, by, %user, "a lock was taken from its holder (LOCK.FORCE)");
        broadcast_forced_release(&path.shared, &key, &value);
    }
    Ok(LockReply::Integer(i64::from(outcome == HolderOutcome::Applied)))
}

/// After a `LOCK.FORCE`, tells all nodes to recheck their renewal of the lock, so that the holder learns of the loss promptly.
fn broadcast_forced_release(shared: &NodeContext, key: &LockKey, value: &[u8]) {
    let Some(owner) = OwnerId::new(owner_of(value)) else { return };
    shared.keepalives.request_recheck(key, owner.as_bytes());
    if !shared.membership.is_alone() {
        shared.rpc.broadcast(&RpcRequest::for_key(RPC_FORCE_RELEASED, key, [owner.as_bytes().to_vec()]));
    }
}

/// Sends a release as a batch of one. If `owner` is `None`, it releases the lock whoever holds it, and returns the removed value.
fn end_hold<C: Caller>(
    path: &Arc<LockComponents>,
    ctx: &RequestContext<C>,
    key: LockKey,
    owner: Option<OwnerId>,
) -> DetachOnDrop<ReleaseResult> {
    let NodeContext { clock, settings, shards, tasks, .. } = &*path.shared;
    let mut release = Release::new(settings, key, owner, None, clock.now());
    release.offer_to_waiters(shards, &path.queues, &ctx.service_link);
    let components = path.clone();
    let caller = ctx.client_link.clone();
    let service = ctx.service_link.clone();
    let client = ctx.client.clone();
    DetachOnDrop::new(tasks, async move {
        let NodeContext { clock, store, shards, .. } = &*components.shared;
        let _panic_guard = QueuePanicGuard::new(shards, &release.key, release.grant_input.queue_id);
        let reply = store.run_batch_of_one(&caller, release.script_call(), release.script_context(clock)).await;
        release.on_reply(&components, &client, reply, &service)
    })
}

/// The arguments of a release script that was sent, kept for handling its reply.
pub struct SentRelease<'a> {
    pub components: &'a LockComponents,
    pub client: &'a EventClient,
    pub key: &'a LockKey,
    /// `None` for `LOCK.FORCE`.
    pub owner: Option<&'a OwnerId>,
    pub fence: Option<Fence>,
    pub grant_input: &'a GrantInput,
}

impl SentRelease<'_> {
    /// Handles the outcome of the release script, and tells the peers.
    pub fn on_result<C: Caller>(&self, freed: Result<ReleaseScriptReply, StoreError>, service: &C) -> ReleaseResult {
        let SentRelease { components, key, owner, fence, grant_input, .. } = *self;
        let shared = &components.shared;
        if let Ok(freed) = &freed {
            // Record the release before the next waiter is answered and records its own hold.
            self.record_outcome(freed);
        }
        let outcome = match &freed {
            Ok(ReleaseScriptReply { group: Some(step), .. }) => {
                let observed_lock = components.queues.apply_group_step(key, step, grant_input.sent_at);
                ReleaseScriptOutcome::Group { observed_lock, registered: step.registered }
            }
            Ok(freed) if freed.outcome != HolderOutcome::HeldByAnother => {
                ReleaseScriptOutcome::Freed { recipient: freed.hand_over.clone(), registered: freed.registered_waiter }
            }
            Err(StoreError::Call(CallError::Lost(_))) => ReleaseScriptOutcome::ReplyLost,
            _ => ReleaseScriptOutcome::Unchanged,
        };
        // A release with a fence may refer to an older hold, so it ends the owner's calls only if it succeeded.
        let ends_calls = freed.as_ref().is_ok_and(|freed| fence.is_none() || freed.outcome == HolderOutcome::Applied);
        let ends_calls_of = owner.filter(|_| ends_calls).cloned();
        if let (Some(owner), Ok(ReleaseScriptReply { released_at_us: Some(at_us), .. })) = (&ends_calls_of, &freed)
            && !shared.membership.is_alone()
        {
            shared.rpc.broadcast(&RpcRequest::for_key(
                RPC_LOCK_RELEASED,
                key,
                [owner.as_bytes().to_vec(), encode_number(at_us)],
            ));
        }
        let event = Event::ReleaseReply { ends_calls_of, sent: grant_input.to_sent_script(), outcome };
        components.queues.apply_event(key, event, service);
        let freed = freed.map_err(|error| LockError::from_unretried_script(error, "released"))?;
        let mut values = freed.ended_shared;
        if let Some(value) = freed.forced_value.filter(|value| !is_group_marker(value)) {
            values.push(value);
        }
        Ok((freed.outcome, values))
    }

    /// Records the release in this node's list of holds and its statistics, and emits the lock event.
    fn record_outcome(&self, freed: &ReleaseScriptReply) {
        let SentRelease { components, key, owner, grant_input, .. } = *self;
        let NodeContext { holds, stats, .. } = &*components.shared;
        if let Some(recipient) = &freed.hand_over {
            stats.record_hand_over(key, recipient, grant_input.sent_at);
        }
        match freed.outcome {
            HolderOutcome::Applied if freed.ended_shared.is_empty() => {
                self.record_end(key, freed.ended_fence, freed.acquired_at_ms, freed.forced_value.as_deref());
            }
            HolderOutcome::Applied => {
                for (value, hold) in
                    freed.ended_shared.iter().filter_map(|value| Some((value, LockValue::parse(value)?)))
                {
                    self.record_end(&key.for_holder(hold.owner), hold.fence, Some(hold.acquired_at_ms), Some(value));
                }
            }
            HolderOutcome::NotHeld => {
                holds.remove_from_indexes(key, owner);
                stats.on_lock_found_free(key);
                if let Some(owner) = owner {
                    stats.emit_event(LockEventKind::ReleasedAfterExpiry, key, owner.as_bytes(), None);
                }
            }
            HolderOutcome::HeldByAnother => {}
        }
    }

    /// Records the end of one hold. `key` is the lock or a hold key.
    #[inline]
    fn record_end(&self, key: &LockKey, ended_fence: Fence, since_ms: Option<u64>, value: Option<&[u8]>) {
        let SentRelease { components, client, owner, fence, .. } = *self;
        let NodeContext { clock, holds, stats, .. } = &*components.shared;
        holds.remove_from_indexes(key, owner);
        let now = clock.now();
        let held_us = holds.record_hold_end(key, HoldEndEvidence::Confirmed { since_ms }, now);
        let (kind, history_kind) = match owner {
            Some(_) => (LockEventKind::Released { held_us }, HistoryKind::Released),
            None => (LockEventKind::Forced { held_us }, HistoryKind::Forced),
        };
        let owner = owner.map(OwnerId::as_bytes).or(value.map(owner_of)).unwrap_or_default();
        stats.emit_client_event(Some(client), kind, key, owner, fence.or(value.and_then(parse_fence)), now);
        let (event, hold) = (HistoryEvent::new(history_kind, owner, now), HoldId::from_number(ended_fence.0));
        holds.history.record(key, &HistoryEvent { hold, elapsed_us: held_us, client: Some(&client.label), ..event });
    }
}

/// Handles a peer's notice of a release. Other requests are ignored.
pub fn on_peer_release(
    LockComponents { shared, queues, .. }: &LockComponents,
    request: &RpcRequest,
    origin: &RpcOrigin<'_>,
) {
    let (key, owner) = (&request.key, || OwnerId::new(request.arg(0)?));
    if request.method == RPC_FORCE_RELEASED
        && let Some(owner) = owner()
    {
        shared.keepalives.request_recheck(key, owner.as_bytes());
    } else if request.method == RPC_LOCK_RELEASED
        && let (Some(owner), Some(at_us)) = (owner(), request.numeric_arg(1))
    {
        let event = Event::ReleasedElsewhere { owner: owner.clone(), at_us };
        if let Some(effects) =
            shared.shards.dispatch_event_if(key, |queue| queue.view().has_owner(&owner), event, shared.now())
        {
            queues.execute_effects(effects, key, &origin.router.service_caller(key.db));
        }
    }
}
