//! `LOCK.TRANSFER`: moves a lock from its holder to another owner.

use std::sync::Arc;

use super::detached::Detached;
use super::holds::HoldEnd;
use super::{Asker, Coordinator, LockReply, integer};
use crate::commands::lock_args::TransferArgs;
use crate::domain::{CallId, LockKey, Replicas};
use crate::events::What;
use crate::locks::{Event, Grant};
use crate::protocol::unavailable;
use crate::store::value::Fields;
use crate::store::{Moved, StoreError, Transfer};
use crate::upstream::call::{CallError, Caller};

impl Coordinator {
    /// `LOCK.TRANSFER`
    pub(super) async fn transfer<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: LockKey,
        args: TransferArgs,
    ) -> LockReply {
        let (coordinator, caller, service) = (self.clone(), asker.caller.clone(), asker.service.clone());
        let (lock, from, to, call) = (key.clone(), args.from.clone(), args.to.clone(), self.next_call());
        let lease_ms = args.ttl_ms.map(|ttl_ms| self.settings.lease_ms_at(&key, &asker.user, Some(ttl_ms)));
        let work = async move {
            let TransferArgs { from, to, fence, .. } = args;
            let (from, to) = (from.as_bytes(), to.as_bytes());
            let transfer =
                Transfer { from, fence, to, lease_ms, call, now_ms: coordinator.unix_us_at(coordinator.now()) / 1000 };
            let is_rule_key = coordinator.settings.lock_keys.matches(&lock.name);
            let moved = match coordinator.store.transfer(&caller, &lock, &transfer, is_rule_key).await {
                Err(StoreError::Call(error @ CallError::Lost(_))) => {
                    coordinator.moved_after_all(&caller, &lock, call).await.ok_or(StoreError::Call(error))
                }
                moved => moved,
            };
            if let (Ok(Some(_)), Some(lease_ms)) = (&moved, lease_ms) {
                coordinator.fed(&lock, Event::Extended { lease_ms }, &service);
            }
            moved
        };
        match Detached::new(&self.errands, work).await {
            Ok(Some(Moved { grant, left_ms, since_ms })) => {
                let was_renewed_here = asker.keepalives.ends(self, &key, &from);
                if !was_renewed_here && self.keepalives.is_renewed(&key, from.as_bytes()) {
                    // The renewing connection gets no notification of this transfer, so log it.
                    let (from, to) = (from.as_bytes().escape_ascii(), to.as_bytes().escape_ascii());
                    let (fence, by, user) = (grant.fence.0, asker.session, asker.user.escape_ascii());
                    tracing::info!(%key, %from, %to, fence, by, %user, "a renewed lock was transferred over another connection");
                }
                self.keepalives.lets_go(&key, from.as_bytes());
                let held_us = self.hold_ends(&key, HoldEnd::Upstream { since_ms });
                let what = What::Transferred { to: to.as_bytes(), held_us };
                self.happens_by(Some(&asker.by()), what, &key, from.as_bytes(), Some(grant.fence), self.now());
                self.holds.unindex(&key, Some(&from));
                self.record_transfer(&asker.user, &key, (&to, grant.fence), left_ms);
                match self.transfer_replicated(&key, &grant, &asker.service).await {
                    Ok(()) => integer(grant.fence.0),
                    Err(line) => LockReply::Error(line),
                }
            }
            Ok(None) => LockReply::Nil,
            // Never retried, because the new holder may have transferred the lock back in between.
            Err(StoreError::Call(CallError::Lost(why))) => LockReply::Error(unavailable::line(format_args!(
                "the link to the upstream was lost before the reply: {why}; the lock may or may not have been \
                 transferred, check LOCK.INFO"
            ))),
            Err(error) => LockReply::Error(error.into_line()),
        }
    }

    /// Waits for replicas. A transfer cannot be undone without lowering the fence, so the error says that it took effect.
    async fn transfer_replicated<C: Caller>(&self, key: &LockKey, grant: &Grant, service: &C) -> Result<(), String> {
        self.others_know_fences().await;
        if self.settings.replicas == Replicas::NotAsked {
            return Ok(());
        }
        self.replicas_have(key, &grant.value, service).await.map_err(|why| {
            format!("NOREPLICAS '{key}' was transferred, but {why}: a failover would undo it; check LOCK.INFO, INFO replication and wait_replicas")
        })
    }

    /// After a lost reply, returns the transfer if the key's value names `call`. Any other value leaves the outcome unknown.
    async fn moved_after_all<C: Caller>(&self, caller: &C, key: &LockKey, call: CallId) -> Option<Option<Moved>> {
        let held = self.store.look(caller, key, true).await.ok()??;
        let fields = Fields::read(&held.value)?;
        let is_ours = fields.call_of(self.store.node()) == Some(call);
        let grant = Grant { fence: fields.fence, value: held.value.clone() };
        is_ours.then_some(Some(Moved { grant, left_ms: held.left_ms, since_ms: None }))
    }
}
