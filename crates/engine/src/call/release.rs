//! `LOCK.RELEASE`, `LOCK.RELEASEALL` and `LOCK.FORCE`: a hold ends, and the lock goes to the next waiter in the same script.

use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{Fence, LockKey, OwnerId};
use lockgate_core::locks::{Event, GrantStep, ReleaseScriptOutcome};
use lockgate_core::testing::injected_bug;
use lockgate_core::value::{LockValue, owner_of};
use lockgate_store::{HoldOutcome, ReleaseScriptReply, Store, StoreError};
use lockgate_telemetry::events::{EventClient, LockEventKind};
use lockgate_upstream::call::{CallError, Caller};

use super::queue_driver::{PanicGuard, QueueDriver, grant_step_without_waiters};
use super::shards::Shards;
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::error::LockError;
use crate::holds::{HoldEnd, Holds};
use crate::peers::{Args, Membership, Origin, PeerHandler, PeerRpc, Request, number_arg};
use crate::renewal::{KeepaliveRegistry, Renewals};
use crate::reply::{CallResult, LockReply, integer};
use crate::settings::LockSettings;
use crate::shared::Shared;
use crate::stats::Stats;
use crate::tasks::{BackgroundTasks, Detached};
use crate::value::fence_of;

/// One-way RPC: the owner released the key at this upstream time (Unix µs), which ends its earlier calls.
const RELEASED: &str = "released";
/// One-way RPC: the key was taken from this owner, so its renewing connection must recheck it.
const FORCED: &str = "taken";

/// A release as it was sent.
pub struct ReleaseRequest<'a> {
    pub by: &'a EventClient,
    pub key: &'a LockKey,
    /// `None` for `LOCK.FORCE`.
    pub owner: Option<&'a OwnerId>,
    pub fence: Option<Fence>,
    pub grant_step: &'a GrantStep,
}

/// The outcome of a release and the value that `LOCK.FORCE` took.
type ReleaseResult = Result<(HoldOutcome, Option<Arc<[u8]>>), LockError>;

/// Ends holds, and tells the peers.
pub struct Releases {
    clock: Clock,
    settings: Arc<LockSettings>,
    store: Arc<Store>,
    shards: Arc<Shards>,
    tasks: Arc<BackgroundTasks>,
    keepalives: Arc<KeepaliveRegistry>,
    membership: Arc<Membership>,
    rpc: Arc<PeerRpc>,
    holds: Arc<Holds>,
    stats: Arc<Stats>,
    renewals: Arc<Renewals>,
    queues: Arc<QueueDriver>,
}

impl Releases {
    pub fn new(shared: &Shared, renewals: Arc<Renewals>, queues: Arc<QueueDriver>) -> Arc<Self> {
        let Shared { clock, settings, store, shards, tasks, keepalives, membership, rpc, holds, stats, .. } =
            shared.clone();
        Arc::new(Releases {
            clock,
            settings,
            store,
            shards,
            tasks,
            keepalives,
            membership,
            rpc,
            holds,
            stats,
            renewals,
            queues,
        })
    }

    pub async fn release<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: LockKey,
        owner: OwnerId,
        fence: Option<Fence>,
    ) -> CallResult {
        let ended = self.end_hold(ctx, &key, Some(owner.clone()), fence).await;
        self.release_reply(ctx, &key, &owner, ended)
    }

    /// Stops renewing a released lock, and builds the reply.
    pub fn release_reply<C>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        owner: &OwnerId,
        ended: ReleaseResult,
    ) -> CallResult {
        let (outcome, _) = ended?;
        if outcome == HoldOutcome::Applied {
            ctx.keepalives.stop_renewing(&self.renewals, key, owner);
            self.keepalives.mark_released(key, owner.as_bytes());
        }
        Ok(LockReply::Integer(match outcome {
            HoldOutcome::Applied => 1,
            HoldOutcome::HeldByAnother => 0,
            HoldOutcome::NotHeld => -1,
        }))
    }

    /// `LOCK.FORCE`: ends any owner's hold and hands the lock to the next waiter.
    pub async fn force<C: Caller>(self: &Arc<Self>, ctx: &RequestContext<C>, key: LockKey) -> CallResult {
        let (outcome, taken) = self.end_hold(ctx, &key, None, None).await?;
        if let Some(value) = taken {
            let fence = LockValue::parse(&value).map_or(0, |fields| fields.fence.0);
            let (owner, by, user) = (owner_of(&value).escape_ascii(), ctx.session, ctx.user.escape_ascii());
            tracing::warn!(%key, %owner, fence, by, %user, "a lock was taken from its holder (LOCK.FORCE)");
            self.broadcast_forced_release(&key, &value);
        }
        Ok(LockReply::Integer(i64::from(outcome == HoldOutcome::Applied)))
    }

    /// Ends the hold of `owner`. With `None`, ends any hold and returns its value.
    async fn end_hold<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: &LockKey,
        owner: Option<OwnerId>,
        fence: Option<Fence>,
    ) -> ReleaseResult {
        let event = Event::Release { owner: owner.clone() };
        let grant_step = self.shards.feed(key, event, None, self.clock.now()).and_then(|mut effects| {
            let grant_step = effects.release_step.take();
            self.queues.execute_effects(effects, key, &ctx.service);
            grant_step
        });
        let (releases, caller, service) = (self.clone(), ctx.caller.clone(), ctx.service.clone());
        let (key, grant_step, by) = (
            key.clone(),
            grant_step.unwrap_or_else(|| grant_step_without_waiters(self.clock.now(), 0)),
            ctx.client_identity(),
        );
        let work = async move {
            let _panic_guard = PanicGuard::new(&releases.shards, &key, grant_step.queue_id);
            let is_rule_key = releases.settings.is_rule_key(&key);
            let (name, times) = (owner.as_ref().map(OwnerId::as_bytes), releases.clock.script_context(&grant_step));
            let freed =
                releases.store.release(&caller, &key, name, fence, &grant_step.offers, times, is_rule_key).await;
            let hold = ReleaseRequest { by: &by, key: &key, owner: owner.as_ref(), fence, grant_step: &grant_step };
            releases.on_release_result(&hold, freed, &service)
        };
        Detached::new(&self.tasks, work).await
    }

    /// Handles the outcome of a release script.
    pub fn on_release_result<C: Caller>(
        &self,
        hold: &ReleaseRequest<'_>,
        freed: Result<ReleaseScriptReply, StoreError>,
        service: &C,
    ) -> ReleaseResult {
        let ReleaseRequest { by, key, owner, fence, grant_step } = *hold;
        if let Ok(ReleaseScriptReply { hand_over: Some(handed), .. }) = &freed {
            self.stats.record_hand_over(key, handed, grant_step.sent_at);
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
        if let (Some(owner), Ok(ReleaseScriptReply { released_at_us: Some(at_us), .. })) = (&ends_calls_of, &freed)
            && !self.membership.is_alone()
            && !injected_bug("skip-release-broadcast")
        {
            self.rpc.broadcast(&Request::for_key(RELEASED, key, [owner.as_bytes().to_vec(), number_arg(at_us)]));
        }
        self.queues.apply_event(
            key,
            Event::ReleaseReply { ends_calls_of, sent: grant_step.sent_script(), outcome },
            service,
        );
        freed
            .map(|freed| (freed.outcome, freed.forced_value))
            .map_err(|error| LockError::from_store_once(error, "released"))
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
                let owner = owner.map(OwnerId::as_bytes).or(taken.as_deref().map(owner_of)).unwrap_or_default();
                let held_us = self.holds.record_hold_end(key, HoldEnd::Confirmed { since_ms: *since_ms });
                let fence = fence.or(taken.as_deref().and_then(fence_of));
                let what =
                    if by_force { LockEventKind::Forced { held_us } } else { LockEventKind::Released { held_us } };
                self.stats.emit_client_event(Some(by), what, key, owner, fence, self.clock.now());
            }
            HoldOutcome::NotHeld => {
                self.stats.on_found_free(key);
                if let Some(owner) = owner {
                    self.stats.emit_event(LockEventKind::ReleasedAfterExpiry, key, owner.as_bytes(), None);
                }
            }
            HoldOutcome::HeldByAnother => {}
        }
    }

    /// `LOCK.RELEASEALL`: returns the number of locks released, or the first error. An error does not stop the other releases.
    pub async fn release_all<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        keys: Vec<LockKey>,
        owner: OwnerId,
    ) -> CallResult {
        let count = if injected_bug("release-all-skips-keys") { 2 } else { keys.len() };
        let releases = keys.into_iter().take(count).map(|key| self.release(ctx, key, owner.clone(), None));
        let replies: Vec<LockReply> = join_all(releases).await.into_iter().collect::<Result<_, _>>()?;
        Ok(integer(replies.iter().filter(|reply| **reply == LockReply::Integer(1)).count() as u64))
    }

    /// Makes the connection that renews a forced lock recheck it, on any node, so that the holder learns of the loss promptly.
    fn broadcast_forced_release(&self, key: &LockKey, value: &[u8]) {
        let Some(owner) = OwnerId::new(owner_of(value)) else { return };
        self.keepalives.request_recheck(key, owner.as_bytes());
        if !self.membership.is_alone() {
            self.rpc.broadcast(&Request::for_key(FORCED, key, [owner.as_bytes().to_vec()]));
        }
    }
}

impl PeerHandler for Releases {
    fn answer(&self, request: &Request, origin: &Origin<'_>) -> Option<Args> {
        let service = || origin.router.service_caller(request.key.db);
        let (key, owner) = (&request.key, || OwnerId::new(request.arg(0)?));
        if request.method == FORCED
            && let Some(owner) = owner()
        {
            self.keepalives.request_recheck(key, owner.as_bytes());
        } else if request.method == RELEASED
            && let (Some(owner), Some(at_us)) = (owner(), request.number(1))
        {
            let event = Event::ReleasedElsewhere { owner: owner.clone(), at_us };
            if let Some(effects) = self.shards.feed_if(key, |queue| queue.has_owner(&owner), event, self.clock.now()) {
                self.queues.execute_effects(effects, key, &service());
            }
        }
        None
    }
}
