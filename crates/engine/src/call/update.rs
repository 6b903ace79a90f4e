//! `LOCK.EXTEND` and `LOCK.TRANSFER`: changes to a lock that stays held.

use std::sync::Arc;

use lockgate_core::domain::{CallId, Fence, LockKey, OwnerId};
use lockgate_core::locks::{Event, Grant};
use lockgate_core::value::{LockValue, owner_of};
use lockgate_resp::commands::lock_args::TransferArgs;
use lockgate_store::{HoldOutcome, Store, StoreError, TransferRequest, TransferredLock};
use lockgate_telemetry::events::{EventHub, LockEventKind};
use lockgate_upstream::call::{CallError, Caller};

use super::grants::Grants;
use super::ids::CallIds;
use super::queue_driver::{Access, QueueDriver};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::error::LockError;
use crate::holds::{HoldEnd, Holds};
use crate::renewal::{KeepaliveRegistry, Renewals};
use crate::reply::{CallResult, LockReply, integer};
use crate::settings::LockSettings;
use crate::shared::Shared;
use crate::stats::Stats;
use crate::tasks::{BackgroundTasks, Detached};
use crate::value::fence_of;

/// EXTEND compares before it writes, so it can be retried after a lost reply. Each attempt can take the full reply timeout.
const EXTEND_ATTEMPTS_MAX: u32 = 2;

/// Runs `LOCK.EXTEND` and `LOCK.TRANSFER`.
pub struct HoldUpdates {
    clock: Clock,
    settings: Arc<LockSettings>,
    store: Arc<Store>,
    call_ids: Arc<CallIds>,
    tasks: Arc<BackgroundTasks>,
    events: Arc<EventHub>,
    keepalives: Arc<KeepaliveRegistry>,
    holds: Arc<Holds>,
    stats: Arc<Stats>,
    renewals: Arc<Renewals>,
    queues: Arc<QueueDriver>,
    grants: Arc<Grants>,
}

impl HoldUpdates {
    pub fn new(shared: &Shared, renewals: Arc<Renewals>, queues: Arc<QueueDriver>, grants: Arc<Grants>) -> Arc<Self> {
        let Shared { clock, settings, store, call_ids, tasks, events, keepalives, holds, stats, .. } = shared.clone();
        Arc::new(HoldUpdates {
            clock,
            settings,
            store,
            call_ids,
            tasks,
            events,
            keepalives,
            holds,
            stats,
            renewals,
            queues,
            grants,
        })
    }

    pub async fn extend<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: LockKey,
        owner: OwnerId,
        ttl_ms: u64,
        fence: Option<Fence>,
    ) -> CallResult {
        let mut lease_ms = self.settings.lease_ms_for_key(&key, &ctx.user, Some(ttl_ms));
        let mut fence = fence;
        if self.settings.hold_max_ms(&key, &ctx.user).is_some()
            && let Ok(Some(held)) = self.queues.read_lock(&ctx.caller, &key, Access::Read).await
            && owner_of(&held.value) == owner.as_bytes()
        {
            let left_ms = self.holds.remaining_hold_ms(&key, &ctx.user, &held.value).unwrap_or(u64::MAX);
            if left_ms == 0 {
                return Ok(LockReply::Integer(0));
            }
            // Pin the fence, because the remaining time was computed for this hold only.
            (lease_ms, fence) = (lease_ms.min(left_ms), fence.or(fence_of(&held.value)));
        }
        let (updates, caller, service) = (self.clone(), ctx.caller.clone(), ctx.service.clone());
        let work = async move {
            let is_rule_key = updates.settings.is_rule_key(&key);
            let mut attempts = 0;
            let extended = loop {
                let owner = owner.as_bytes();
                attempts += 1;
                match updates.renewals.set_lease(&caller, &key, owner, fence, lease_ms, is_rule_key).await {
                    Err(StoreError::Call(CallError::Lost(_))) if attempts < EXTEND_ATTEMPTS_MAX => {}
                    extended => break extended,
                }
            };
            match extended {
                Ok(HoldOutcome::Applied) => {
                    updates.holds.by_key.record_extension(&key, lease_ms, updates.clock.now());
                    if updates.events.has_consumers() {
                        updates.holds.by_expiry.on_extended(&key, updates.clock.now().plus_ms(lease_ms));
                    }
                    // The renewal timer was scheduled for the previous lease.
                    updates.keepalives.request_recheck(&key, owner.as_bytes());
                    updates.queues.apply_event(&key, Event::Extended { lease_ms }, &service);
                }
                Ok(HoldOutcome::NotHeld) => updates.queues.recheck_key(&key),
                _ => {}
            }
            extended
        };
        let outcome = Detached::new(&self.tasks, work).await?;
        Ok(LockReply::Integer(i64::from(outcome == HoldOutcome::Applied)))
    }

    /// `LOCK.TRANSFER`
    pub async fn transfer<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: LockKey,
        args: TransferArgs,
    ) -> CallResult {
        let (updates, caller, service) = (self.clone(), ctx.caller.clone(), ctx.service.clone());
        let (lock, from, to, call) = (key.clone(), args.from.clone(), args.to.clone(), self.call_ids.next());
        let lease_ms = args.ttl_ms.map(|ttl_ms| self.settings.lease_ms_for_key(&key, &ctx.user, Some(ttl_ms)));
        let work = async move {
            let TransferArgs { from, to, fence, .. } = args;
            let (from, to) = (from.as_bytes(), to.as_bytes());
            let transfer = TransferRequest {
                from,
                fence,
                to,
                lease_ms,
                call,
                now_ms: updates.clock.unix_ms_at(updates.clock.now()),
            };
            let is_rule_key = updates.settings.lock_keys.matches(&lock.name);
            let moved = match updates.store.transfer(&caller, &lock, &transfer, is_rule_key).await {
                Err(StoreError::Call(error @ CallError::Lost(_))) => {
                    updates.check_lost_transfer(&caller, &lock, call).await.ok_or(StoreError::Call(error))
                }
                moved => moved,
            };
            if let (Ok(Some(_)), Some(lease_ms)) = (&moved, lease_ms) {
                updates.queues.apply_event(&lock, Event::Extended { lease_ms }, &service);
            }
            moved
        };
        let moved =
            Detached::new(&self.tasks, work).await.map_err(|error| LockError::from_store_once(error, "transferred"))?;
        let Some(TransferredLock { grant, left_ms, previous_acquired_at_ms: since_ms }) = moved else {
            return Ok(LockReply::Nil);
        };
        let was_renewed_here = ctx.keepalives.stop_renewing(&self.renewals, &key, &from);
        if !was_renewed_here && self.keepalives.is_renewed(&key, from.as_bytes()) {
            // The renewing connection gets no notification of this transfer, so log it.
            let (from, to) = (from.as_bytes().escape_ascii(), to.as_bytes().escape_ascii());
            let (fence, by, user) = (grant.fence.0, ctx.session, ctx.user.escape_ascii());
            tracing::info!(%key, %from, %to, fence, by, %user, "a renewed lock was transferred over another connection");
        }
        self.keepalives.mark_released(&key, from.as_bytes());
        let held_us = self.holds.record_hold_end(&key, HoldEnd::Confirmed { since_ms });
        let what = LockEventKind::Transferred { to: to.as_bytes(), held_us };
        self.stats.emit_client_event(
            Some(&ctx.client_identity()),
            what,
            &key,
            from.as_bytes(),
            Some(grant.fence),
            self.clock.now(),
        );
        self.holds.unindex(&key, Some(&from));
        self.grants.record_transfer(&ctx.user, &key, (&to, grant.fence), left_ms);
        self.grants.announce_fence_offset().await;
        match self.grants.wait_for_replicas(&key, &grant.value, &ctx.service).await {
            Ok(()) => Ok(integer(grant.fence.0)),
            Err(why) => Err(LockError::TransferNotReplicated { key: key.into(), why: why.into() }),
        }
    }

    /// After a lost reply, returns the transfer if the key's value names `call`. Any other value leaves the outcome unknown.
    async fn check_lost_transfer<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        call: CallId,
    ) -> Option<Option<TransferredLock>> {
        let held = self.store.read_holder(caller, key, true).await.ok()??;
        let fields = LockValue::parse(&held.value)?;
        let is_ours = fields.call_id_on_node(self.store.node()) == Some(call);
        let grant = Grant { fence: fields.fence, value: held.value.clone() };
        is_ours.then_some(Some(TransferredLock { grant, left_ms: held.left_ms, previous_acquired_at_ms: None }))
    }
}
