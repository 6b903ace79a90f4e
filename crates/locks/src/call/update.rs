//! `LOCK.EXTEND`, `LOCK.TRANSFER` and the resumption of a hold: changes to a lock that stays held.

use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, OwnerId, PriorityLevel};
use lockgate_core::group::is_group_marker;
use lockgate_core::locks::Grant;
use lockgate_core::value::{LockValue, mode_of, owner_of};
use lockgate_node::Node;
use lockgate_node::error::{LockError, UnconfirmedChange};
use lockgate_node::reply::{CallResult, LockReply, array, integer};
use lockgate_node::tasks::DetachOnDrop;
use lockgate_resp::commands::lock_args::{ExtendArgs, LockTransferArgs};
use lockgate_store::{ExtendLeaseInput, HolderOutcome, Store, StoreError, TransferRequest, TransferredLock};
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

use super::admission::ensure_within_limit;
use super::grants::GrantRecorder;
use super::ids::CallIdGenerator;
use crate::confirmation::{LeaseConfirmation, WrittenLease};
use crate::context::RequestContext;
use crate::events::{EndCause, Ended, GrantKind, HoldChange};
use crate::freeze::ensure_not_frozen;
use crate::holds::{Holds, KeepaliveRegistry, LeaseOutcome};
use crate::logic::queue::{AcquireResult, Event};
use crate::queue_driver::QueueDriver;
use crate::value::parse_fence;

/// How often `LOCK.EXTEND` is sent if replies are lost. Resending is safe, but each attempt can take the full reply timeout.
const MAX_EXTEND_ATTEMPTS: u32 = 2;

/// What becomes of an extension beyond `max_ttl` or `max_hold`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AboveLimit {
    Refuse,
    /// The caller learns the lease from the reply, or the node renews it.
    Shorten,
    Grant,
}

/// Runs those commands.
pub struct Updater {
    pub node: Arc<Node>,
    pub call_ids: Arc<CallIdGenerator>,
    pub queue_driver: Arc<QueueDriver>,
    pub holds: Arc<Holds>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub confirmation: Arc<LeaseConfirmation>,
    pub grants: Arc<GrantRecorder>,
}

impl Updater {
    pub async fn extend(
        self: &Arc<Self>,
        ctx: &RequestContext,
        ExtendArgs { key, owner, ttl_ms, fence, reports_ttl, is_exempt }: ExtendArgs,
    ) -> CallResult {
        let key = LockKey::from_shared_name(ctx.db, key);
        let above_limit = match () {
            () if !self.node.settings.is_limited(is_exempt) => AboveLimit::Grant,
            () if reports_ttl || self.keepalives.is_renewed(&key, owner.as_bytes()) => AboveLimit::Shorten,
            () => AboveLimit::Refuse,
        };
        Ok(match self.extend_hold(ctx, key, owner, (ttl_ms, above_limit), fence).await? {
            Some(lease_ms) if reports_ttl => array([LockReply::Integer(1), integer(lease_ms)]),
            lease_ms => LockReply::Integer(lease_ms.is_some().into()),
        })
    }

    /// Returns the new lease, or `None` if the owner does not hold the lock.
    async fn extend_hold(
        self: &Arc<Self>,
        ctx: &RequestContext,
        key: LockKey,
        owner: OwnerId,
        (ttl_ms, above_limit): (u64, AboveLimit),
        mut fence: Option<Fence>,
    ) -> Result<Option<u64>, LockError> {
        let Updater { node, holds, .. } = &**self;
        let Node { settings, tasks, .. } = &**node;
        self.confirmation.ensure_not_cut_off(&key)?;
        let mut lease_ms = match above_limit {
            AboveLimit::Refuse => ensure_within_limit(settings, &key.name, &ctx.user, ttl_ms).map(|()| ttl_ms)?,
            AboveLimit::Shorten => settings.lease_ms_for_key(&key, &ctx.user, Some(ttl_ms)),
            AboveLimit::Grant => ttl_ms,
        };
        if above_limit != AboveLimit::Grant
            && settings.hold_max_ms(&key, &ctx.user).is_some()
            && let Ok(Some(held)) = self.read_hold_of(&ctx.client_link, &key, &owner).await
            && owner_of(&held.value) == owner.as_bytes()
        {
            let left_ms = holds.remaining_hold_ms(&key, &ctx.user, &held.value).unwrap_or(u64::MAX);
            if left_ms == 0 {
                return Ok(None);
            }
            let is_same_hold = fence.is_none() || fence == parse_fence(&held.value);
            if left_ms < lease_ms && above_limit == AboveLimit::Refuse && is_same_hold {
                return Err(LockError::HoldLimit { key, left_ms });
            }
            // Require the current fence, because the remaining hold time was computed for this hold only.
            lease_ms = lease_ms.min(left_ms);
            fence = fence.or(parse_fence(&held.value));
        }
        let delivered_fence = self.delivered_fence(ctx, &key, &owner);
        let client = ctx.client.clone();
        let this = self.clone();
        let caller = ctx.client_link.clone();
        let service = ctx.service_link.clone();
        let work = async move {
            let is_rule_key = this.node.settings.is_rule_key(&key);
            let input =
                ExtendLeaseInput { key: &key, is_rule_key, owner: owner.as_bytes(), fence, lease_ms, delivered_fence };
            let mut attempts = 0;
            let (extended, extension, sent_at) = loop {
                attempts += 1;
                let sent_at = this.node.clock.now();
                let extension = this.keepalives.begin_extension(&key, owner.as_bytes(), lease_ms, || sent_at);
                match this.node.store.extend_hold(&caller, input).await {
                    Err(StoreError::Call(CallError::Lost(_))) if attempts < MAX_EXTEND_ATTEMPTS => {}
                    extended => break (extended, extension, sent_at),
                }
            };
            let Ok((HolderOutcome::Applied, Some(hold_key))) = &extended else {
                extension.finish(LeaseOutcome::of(&extended, |_| false));
                if extended?.0 == HolderOutcome::NotHeld {
                    this.queue_driver.recheck_key(&key);
                }
                this.holds.report_missing_hold(&key, (owner.as_bytes(), false), &client);
                return Ok(None);
            };
            let now = this.node.clock.now();
            this.holds.apply(hold_key, HoldChange::Extended { hold: None, until: now.plus_ms(lease_ms) }, now);
            this.queue_driver.apply_event(&key, Event::Extended { lease_ms }, &service);
            let lease = WrittenLease::Extended { owner: owner.as_bytes(), fence, sent_at, lease_ms };
            let confirmed = this.confirmation.confirm_in_time(&service, hold_key, lease).await;
            extension.finish(if confirmed.is_ok() { LeaseOutcome::Applied } else { LeaseOutcome::Unknown });
            // The automatic renewal was scheduled for the previous lease. It runs only now, because it would change the lease that is being confirmed.
            this.keepalives.request_recheck(&key, owner.as_bytes());
            confirmed.map_err(|why| LockError::unconfirmed(&key, UnconfirmedChange::Extension, why))?;
            Ok(Some(lease_ms))
        };
        DetachOnDrop::new(tasks, work).await
    }

    /// The fence of the owner's hold, if this connection was answered with it. The grant of an `ASYNC` call may still be unread.
    fn delivered_fence(&self, ctx: &RequestContext, key: &LockKey, owner: &OwnerId) -> Option<Fence> {
        let holds = self.holds.table();
        let hold = holds.open_hold(key).or_else(|| holds.open_hold(&key.for_holder(owner.as_bytes())))?;
        hold.id.fence().filter(|_| hold.client.session_id == ctx.session_id && !ctx.keepalives.is_polled())
    }

    /// `LOCK.ACQUIRE … FENCE n KEEPALIVE`: a holder moves its lock to a new connection, usually on another node. This extends the hold and
    /// returns its grant. A plain repeat would take a lock that was lost meanwhile, and could get a new fence after a failover.
    pub async fn resume_hold(
        self: &Arc<Self>,
        ctx: &RequestContext,
        key: &LockKey,
        owner: &OwnerId,
        fence: Fence,
        lease_ms: u64,
    ) -> Result<AcquireResult, LockError> {
        let sent_at = self.node.clock.now();
        if self
            .extend_hold(ctx, key.clone(), owner.clone(), (lease_ms, AboveLimit::Shorten), Some(fence))
            .await?
            .is_none()
        {
            return Ok(AcquireResult::NotGranted);
        }
        // Renewals compare the full value, which only the upstream knows.
        Ok(match self.read_hold_of(&ctx.client_link, key, owner).await? {
            Some(held) if owner_of(&held.value) == owner.as_bytes() && parse_fence(&held.value) == Some(fence) => {
                AcquireResult::Granted {
                    grant: Grant { fence, value: held.value },
                    is_new: false,
                    is_observed: false,
                    replaced_value: None,
                    offered_at: sent_at,
                }
            }
            _ => AcquireResult::NotGranted,
        })
    }

    /// Reads the holder of `key`, or the hold of `owner` if it has several.
    async fn read_hold_of(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        owner: &OwnerId,
    ) -> Result<Option<lockgate_store::HeldLock>, lockgate_store::StoreError> {
        match self.node.store.read_holder(caller, key, self.node.settings.is_rule_key(key)).await? {
            Some(held) if lockgate_core::group::is_group_marker(&held.value) => {
                self.node.store.read_holder(caller, &key.for_holder(owner.as_bytes()), true).await
            }
            Some(held) => Ok(Some(held)),
            None => {
                self.queue_driver.recheck_key(key);
                Ok(None)
            }
        }
    }

    pub async fn transfer(self: &Arc<Self>, ctx: &RequestContext, args: LockTransferArgs) -> CallResult {
        let key = LockKey::from_shared_name(ctx.db, args.key.clone());
        let from = args.from_owner.clone();
        let to = args.to_owner.clone();
        self.confirmation.ensure_not_cut_off(&key)?;
        self.node.store.freezes().wait_until_loaded().await;
        // A transfer has no priority, and no freeze allows the lowest.
        ensure_not_frozen(&self.node.store, &key, PriorityLevel::Low)?;
        self.confirmation.ensure_may_grant(&key, false)?;
        if args.ttl_ms.is_none() && self.node.settings.is_strict() {
            self.ensure_kept_lease_is_guarded(ctx, &key, &from).await?;
        }
        let moved = self.send_transfer(ctx, key.clone(), args).await;
        let moved = moved.map_err(|error| LockError::from_unretried_script(error, "transferred"))?;
        let Some(TransferredLock { grant, left_ms, previous_acquired_at_ms: since_ms }) = moved else {
            return Ok(LockReply::Nil);
        };
        let given = key.for_mode(mode_of(&grant.value), from.as_bytes());
        let received = key.for_value(&grant.value);
        let was_renewed_here = ctx.keepalives.stop_renewing(&self.keepalives, &given, &from);
        if !was_renewed_here && self.keepalives.is_renewed(&key, from.as_bytes()) {
            // The renewing connection gets no notification of this transfer, so log it.
            let user = ctx.user.escape_ascii();
            tracing::info!(%key, %from, %to, fence = grant.fence.0, by = ctx.session_id, %user, "a renewed lock was transferred over another connection");
        }
        let now = self.node.clock.now();
        let ended = Ended {
            cause: EndCause::Transferred { since_ms, to: to.as_bytes() },
            owner: from.as_bytes(),
            hold: given.holder().and_then(|_| self.holds.table().open_hold(&given)).map(|hold| hold.id),
            fence: Some(grant.fence),
            client: Some(&ctx.client),
        };
        self.holds.apply(&given, HoldChange::Ended(ended), now);
        // The new hold counts against the limit of the client that has made the transfer.
        self.grants.record(
            &received,
            GrantKind::Transfer { owner: &to, fence: grant.fence },
            &ctx.client,
            left_ms,
            None,
            now,
        );
        self.grants.announce_fence_offset().await;
        let lease = WrittenLease::Granted { value: &grant.value, lease_ms: left_ms.unwrap_or(u64::MAX) };
        let confirmed = self.confirmation.confirm_in_time(&ctx.service_link, &received, lease).await;
        confirmed.map_err(|why| LockError::unconfirmed(&key, UnconfirmedChange::Transfer, why))?;
        Ok(integer(grant.fence.0))
    }

    /// A transfer without a `TTL` keeps the lease. That of a `SET NX` has no limit, so it could outlast the guard of `failover.strict`.
    async fn ensure_kept_lease_is_guarded(
        &self,
        ctx: &RequestContext,
        key: &LockKey,
        owner: &OwnerId,
    ) -> Result<(), LockError> {
        match self.read_hold_of(&ctx.client_link, key, owner).await? {
            Some(held) if *held.value == *owner.as_bytes() => {
                ensure_within_limit(&self.node.settings, &key.name, &ctx.user, held.left_ms.unwrap_or(u64::MAX))
            }
            _ => Ok(()),
        }
    }

    fn send_transfer(
        self: &Arc<Self>,
        ctx: &RequestContext,
        key: LockKey,
        LockTransferArgs { from_owner, to_owner, fence, ttl_ms, .. }: LockTransferArgs,
    ) -> DetachOnDrop<Result<Option<TransferredLock>, StoreError>> {
        let this = self.clone();
        let caller = ctx.client_link.clone();
        let service = ctx.service_link.clone();
        let call_id = self.call_ids.next();
        let lease_ms = ttl_ms.map(|ttl_ms| self.node.settings.lease_ms_for_key(&key, &ctx.user, Some(ttl_ms)));
        DetachOnDrop::new(&self.node.tasks, async move {
            let Node { clock, settings, store, .. } = &*this.node;
            let transfer = TransferRequest {
                from_owner: from_owner.as_bytes(),
                fence,
                to_owner: to_owner.as_bytes(),
                lease_ms,
                call_id,
                now_ms: clock.steady_unix_ms(),
            };
            let moved = match store.transfer_lock(&caller, &key, &transfer, settings.is_rule_key(&key)).await {
                Err(error @ StoreError::Call(CallError::Lost(_))) => {
                    verify_lost_transfer(store, &caller, &key, &transfer).await.map(Some).ok_or(error)
                }
                moved => moved,
            };
            if let (Ok(Some(_)), Some(lease_ms)) = (&moved, lease_ms) {
                this.queue_driver.apply_event(&key, Event::Extended { lease_ms }, &service);
            }
            moved
        })
    }
}

/// After a lost reply, reads the key to see whether `transfer` took effect. `None` means that the outcome is unknown.
async fn verify_lost_transfer(
    store: &Store,
    caller: &LinkCaller,
    key: &LockKey,
    transfer: &TransferRequest<'_>,
) -> Option<TransferredLock> {
    let mut held = store.read_holder(caller, key, true).await.ok()??;
    let call = transfer.call_id;
    if is_group_marker(&held.value) {
        held = store.read_holder(caller, &key.for_holder(transfer.to_owner), true).await.ok()??;
    }
    let fields = LockValue::parse(&held.value).filter(|fields| fields.call_id_on_node(store.node()) == Some(call))?;
    // The lost reply has left no record, and without one a recovery would give the lock back to its former holder.
    if store.leases().is_recording() {
        store.recovery_store().adopt(caller, &key.for_value(&held.value), &[&held.value]).await.ok()??;
    }
    let grant = Grant { fence: fields.fence, value: held.value.clone() };
    Some(TransferredLock { grant, left_ms: held.left_ms, previous_acquired_at_ms: None })
}
