//! `LOCK.EXTEND` and `LOCK.TRANSFER`: changes to a lock that stays held.

use std::sync::Arc;

use crate::freeze::ensure_not_frozen;
use lockgate_core::domain::{Fence, LockKey, OwnerId};
use lockgate_core::group::is_group_marker;
use lockgate_core::locks::{Event, Grant};
use lockgate_core::value::{LockValue, mode_of, owner_of};
use lockgate_resp::commands::lock_args::LockTransferArgs;
use lockgate_store::{HolderOutcome, Store, StoreError, TransferRequest, TransferredLock};
use lockgate_telemetry::events::LockEventKind;
use lockgate_upstream::call::{CallError, Caller};

use super::LockComponents;
use crate::confirmation::{WrittenLease, confirm_lease, ensure_not_cut_off};
use crate::context::RequestContext;
use crate::error::{LockError, UnconfirmedChange};
use crate::history::{HistoryEvent, HistoryKind};
use crate::holds::HoldEndEvidence;
use crate::renewal::LeaseOutcome;
use crate::reply::{CallResult, LockReply, integer};
use crate::shared::NodeContext;
use crate::tasks::DetachOnDrop;
use crate::value::parse_fence;

/// How often `LOCK.EXTEND` is sent if replies are lost. Resending is safe, but each attempt can take the full reply timeout.
const MAX_EXTEND_ATTEMPTS: u32 = 2;

pub async fn extend<C: Caller>(
    path: &Arc<LockComponents>,
    ctx: &RequestContext<C>,
    key: LockKey,
    owner: OwnerId,
    ttl_ms: u64,
    mut fence: Option<Fence>,
) -> CallResult {
    let NodeContext { settings, holds, tasks, .. } = &*path.shared;
    ensure_not_cut_off(&path.shared, &key)?;
    let mut lease_ms = settings.lease_ms_for_key(&key, &ctx.user, Some(ttl_ms));
    if settings.hold_max_ms(&key, &ctx.user).is_some()
        && let Ok(Some(held)) = path.queues.read_hold_of(&ctx.client_link, &key, &owner).await
        && owner_of(&held.value) == owner.as_bytes()
    {
        let left_ms = holds.remaining_hold_ms(&key, &ctx.user, &held.value).unwrap_or(u64::MAX);
        if left_ms == 0 {
            return Ok(LockReply::Integer(0));
        }
        // Require the current fence, because the remaining hold time was computed for this hold only.
        (lease_ms, fence) = (lease_ms.min(left_ms), fence.or(parse_fence(&held.value)));
    }
    let (path, caller, service) = (path.clone(), ctx.client_link.clone(), ctx.service_link.clone());
    let work = async move {
        let LockComponents { shared, queues, .. } = &*path;
        let (is_rule_key, mut attempts) = (shared.settings.is_rule_key(&key), 0);
        let (extended, extension, sent_at) = loop {
            attempts += 1;
            let sent_at = shared.now();
            let extension = shared.keepalives.begin_extension(&key, owner.as_bytes(), lease_ms, || sent_at);
            match shared.store.extend_hold(&caller, &key, owner.as_bytes(), fence, lease_ms, is_rule_key).await {
                Err(StoreError::Call(CallError::Lost(_))) if attempts < MAX_EXTEND_ATTEMPTS => {}
                extended => break (extended, extension, sent_at),
            }
        };
        let Ok((HolderOutcome::Applied, Some(hold_key))) = &extended else {
            extension.finish(LeaseOutcome::of(&extended, |_| false));
            if extended?.0 == HolderOutcome::NotHeld {
                queues.recheck_key(&key);
            }
            return Ok(LockReply::Integer(0));
        };
        shared.holds.by_key.record_extension(hold_key, lease_ms, shared.now());
        if shared.events.has_consumers() {
            shared.holds.by_expiry.on_extended(hold_key, shared.now().plus_ms(lease_ms));
        }
        queues.apply_event(&key, Event::Extended { lease_ms }, &service);
        let lease = WrittenLease::Extended { owner: owner.as_bytes(), fence, sent_at, lease_ms };
        let confirmed = confirm_lease(shared, &service, hold_key, lease).await;
        extension.finish(if confirmed.is_ok() { LeaseOutcome::Applied } else { LeaseOutcome::Unknown });
        // Reschedule the lock's automatic renewal, whose timer was set for the previous lease.
        shared.keepalives.request_recheck(&key, owner.as_bytes());
        confirmed.map_err(|why| LockError::unconfirmed(&key, UnconfirmedChange::Extension, why))?;
        Ok(LockReply::Integer(1))
    };
    DetachOnDrop::new(tasks, work).await
}

pub async fn transfer<C: Caller>(
    path: &Arc<LockComponents>,
    ctx: &RequestContext<C>,
    args: LockTransferArgs,
) -> CallResult {
    let NodeContext { clock, keepalives, holds, stats, .. } = &*path.shared;
    let (key, from, to) =
        (LockKey::from_shared_name(ctx.db, args.key.clone()), args.from_owner.clone(), args.to_owner.clone());
    ensure_not_cut_off(&path.shared, &key)?;
    path.shared.store.freezes().wait_until_loaded().await;
    ensure_not_frozen(&path.shared, &key)?;
    let moved = send_transfer(path, ctx, key.clone(), args).await;
    let moved = moved.map_err(|error| LockError::from_unretried_script(error, "transferred"))?;
    let Some(TransferredLock { grant, left_ms, previous_acquired_at_ms: since_ms }) = moved else {
        return Ok(LockReply::Nil);
    };
    let (given, received) = (key.for_mode(mode_of(&grant.value), from.as_bytes()), key.for_value(&grant.value));
    let was_renewed_here = ctx.keepalives.stop_renewing(&path.shared, &given, &from);
    if !was_renewed_here && keepalives.is_renewed(&key, from.as_bytes()) {
        // The renewing connection gets no notification of this transfer, so log it.
        let (fence, by, user) = (grant.fence.0, ctx.session_id, ctx.user.escape_ascii());
        tracing::info!(%key, %from, %to, fence, by, %user, "a renewed lock was transferred over another connection");
    }
    keepalives.mark_released(&key, from.as_bytes());
    let hold = given.holder().and_then(|_| holds.by_key.open_hold(&given)).map(|hold| hold.id);
    let held_us = holds.record_hold_end(&given, HoldEndEvidence::Confirmed { since_ms }, clock.now());
    let kind = LockEventKind::Transferred { to: to.as_bytes(), held_us };
    stats.emit_client_event(Some(ctx.client_identity()), kind, &given, from.as_bytes(), Some(grant.fence), clock.now());
    let event = HistoryEvent::new(HistoryKind::Transferred, from.as_bytes(), clock.now());
    holds.history.record(&given, &HistoryEvent { hold, elapsed_us: held_us, client: Some(&ctx.client.label), ..event });
    holds.remove_from_indexes(&given, Some(&from));
    path.grants.record_transfer(&ctx.client, &received, (&to, grant.fence), left_ms);
    path.grants.announce_fence_offset().await;
    let confirmed =
        confirm_lease(&path.shared, &ctx.service_link, &received, WrittenLease::Granted(&grant.value)).await;
    confirmed.map_err(|why| LockError::unconfirmed(&key, UnconfirmedChange::Transfer, why))?;
    Ok(integer(grant.fence.0))
}

fn send_transfer<C: Caller>(
    path: &Arc<LockComponents>,
    ctx: &RequestContext<C>,
    key: LockKey,
    LockTransferArgs { from_owner, to_owner, fence, ttl_ms, .. }: LockTransferArgs,
) -> DetachOnDrop<Result<Option<TransferredLock>, StoreError>> {
    let (shared, path, caller, service) =
        (&path.shared, path.clone(), ctx.client_link.clone(), ctx.service_link.clone());
    let call_id = shared.call_ids.next();
    let lease_ms = ttl_ms.map(|ttl_ms| shared.settings.lease_ms_for_key(&key, &ctx.user, Some(ttl_ms)));
    DetachOnDrop::new(&shared.tasks, async move {
        let NodeContext { clock, settings, store, .. } = &*path.shared;
        let (from_owner, to_owner, now_ms) = (from_owner.as_bytes(), to_owner.as_bytes(), clock.steady_unix_ms());
        let transfer = TransferRequest { from_owner, fence, to_owner, lease_ms, call_id, now_ms };
        let moved = match store.transfer_lock(&caller, &key, &transfer, settings.is_rule_key(&key)).await {
            Err(error @ StoreError::Call(CallError::Lost(_))) => {
                verify_lost_transfer(store, &caller, &key, &transfer).await.map(Some).ok_or(error)
            }
            moved => moved,
        };
        if let (Ok(Some(_)), Some(lease_ms)) = (&moved, lease_ms) {
            path.queues.apply_event(&key, Event::Extended { lease_ms }, &service);
        }
        moved
    })
}

/// After a lost reply, reads the key to see whether `transfer` took effect. `None` means that the outcome is unknown.
async fn verify_lost_transfer<C: Caller>(
    store: &Store,
    caller: &C,
    key: &LockKey,
    transfer: &TransferRequest<'_>,
) -> Option<TransferredLock> {
    let (mut held, call) = (store.read_holder(caller, key, true).await.ok()??, transfer.call_id);
    if is_group_marker(&held.value) {
        held = store.read_holder(caller, &key.for_holder(transfer.to_owner), true).await.ok()??;
    }
    let fields = LockValue::parse(&held.value).filter(|fields| fields.call_id_on_node(store.node()) == Some(call))?;
    let grant = Grant { fence: fields.fence, value: held.value.clone() };
    Some(TransferredLock { grant, left_ms: held.left_ms, previous_acquired_at_ms: None })
}
