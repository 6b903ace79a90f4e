//! `LOCK.TRANSFER`: moves a lock from its holder to another owner.

use std::sync::Arc;

use super::detached::Detached;
use super::holds::HoldEnd;
use super::{LockReply, LockService, RequestContext, integer};
use lockgate_core::domain::{CallId, LockKey, ReplicaRequirement};
use lockgate_core::locks::{Event, Grant};
use lockgate_resp::commands::lock_args::TransferArgs;
use lockgate_resp::protocol::unavailable;
use lockgate_store::value::LockValue;
use lockgate_store::{StoreError, TransferRequest, TransferredLock};
use lockgate_telemetry::events::LockEventKind;
use lockgate_upstream::call::{CallError, Caller};

impl LockService {
    /// `LOCK.TRANSFER`
    pub(super) async fn transfer<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: LockKey,
        args: TransferArgs,
    ) -> LockReply {
        let (coordinator, caller, service) = (self.clone(), ctx.caller.clone(), ctx.service.clone());
        let (lock, from, to, call) = (key.clone(), args.from.clone(), args.to.clone(), self.next_call_id());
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
                now_ms: coordinator.unix_us_at(coordinator.now()) / 1000,
            };
            let is_rule_key = coordinator.settings.lock_keys.matches(&lock.name);
            let moved = match coordinator.store.transfer(&caller, &lock, &transfer, is_rule_key).await {
                Err(StoreError::Call(error @ CallError::Lost(_))) => {
                    coordinator.check_lost_transfer(&caller, &lock, call).await.ok_or(StoreError::Call(error))
                }
                moved => moved,
            };
            if let (Ok(Some(_)), Some(lease_ms)) = (&moved, lease_ms) {
                coordinator.apply_event(&lock, Event::Extended { lease_ms }, &service);
            }
            moved
        };
        match Detached::new(&self.background_tasks, work).await {
            Ok(Some(TransferredLock { grant, left_ms, previous_acquired_at_ms: since_ms })) => {
                let was_renewed_here = ctx.keepalives.stop_renewing(self, &key, &from);
                if !was_renewed_here && self.keepalives.is_renewed(&key, from.as_bytes()) {
                    // The renewing connection gets no notification of this transfer, so log it.
                    let (from, to) = (from.as_bytes().escape_ascii(), to.as_bytes().escape_ascii());
                    let (fence, by, user) = (grant.fence.0, ctx.session, ctx.user.escape_ascii());
                    tracing::info!(%key, %from, %to, fence, by, %user, "a renewed lock was transferred over another connection");
                }
                self.keepalives.mark_released(&key, from.as_bytes());
                let held_us = self.record_hold_end(&key, HoldEnd::Confirmed { since_ms });
                let what = LockEventKind::Transferred { to: to.as_bytes(), held_us };
                self.emit_client_event(
                    Some(&ctx.client_identity()),
                    what,
                    &key,
                    from.as_bytes(),
                    Some(grant.fence),
                    self.now(),
                );
                self.holds.unindex(&key, Some(&from));
                self.record_transfer(&ctx.user, &key, (&to, grant.fence), left_ms);
                match self.wait_transfer_replicated(&key, &grant, &ctx.service).await {
                    Ok(()) => integer(grant.fence.0),
                    Err(line) => LockReply::Error(line),
                }
            }
            Ok(None) => LockReply::Nil,
            // Never retried, because the new holder may have transferred the lock back in between.
            Err(StoreError::Call(CallError::Lost(why))) => LockReply::Error(unavailable::error_line(format_args!(
                "the link to the upstream was lost before the reply: {why}; the lock may or may not have been \
                 transferred, check LOCK.INFO"
            ))),
            Err(error) => LockReply::Error(error.into_error_reply()),
        }
    }

    /// Waits for replicas. A transfer cannot be undone without lowering the fence, so the error says that it took effect.
    async fn wait_transfer_replicated<C: Caller>(
        &self,
        key: &LockKey,
        grant: &Grant,
        service: &C,
    ) -> Result<(), String> {
        self.announce_fence_offset().await;
        if self.settings.replicas == ReplicaRequirement::NotRequired {
            return Ok(());
        }
        self.wait_for_replicas(key, &grant.value, service).await.map_err(|why| {
            format!("NOREPLICAS '{key}' was transferred, but {why}: a failover would undo it; check LOCK.INFO, INFO replication and wait_replicas")
        })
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
