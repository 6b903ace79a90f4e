//! `LOCK.IMPORT`: creates a hold that was granted elsewhere. It is recorded and confirmed like a grant.

use std::sync::Arc;

use lockgate_core::domain::{LockKey, SetNxExpiry};
use lockgate_core::locks::{Grant, ValueSpec};
use lockgate_node::Node;
use lockgate_node::error::{LockError, UnconfirmedChange};
use lockgate_node::reply::{CallResult, LockReply, integer};
use lockgate_node::tasks::DetachOnDrop;
use lockgate_resp::commands::lock_args::{ImportArgs, ImportedHold};
use lockgate_store::Store;
use lockgate_store::import::{ImportOutcome, ImportedLock};

use super::admission::ensure_within_limit;
use super::unreported::GrantOrigin;
use super::update::Updater;
use crate::confirmation::WrittenLease;
use crate::context::RequestContext;
use crate::events::GrantKind;
use crate::renewal::KeepaliveLocks;

impl Updater {
    /// Replies with the fence, which is 0 for a plain string, or with nil if the lock has no room for the hold.
    pub async fn import(self: &Arc<Self>, ctx: &RequestContext, ImportArgs { key, hold }: ImportArgs) -> CallResult {
        let key = LockKey::from_shared_name(ctx.db, key);
        if !Store::has_single_master(&ctx.service_link) {
            return Err(LockError::ImportOnQuorum);
        }
        self.confirmation.ensure_not_cut_off(&key)?;
        if let ImportedHold::Native { ttl_ms, .. } = hold
            && self.node.settings.needs_lease_limit()
        {
            ensure_within_limit(&self.node.settings, &key.name, &ctx.user, ttl_ms)?;
        }
        self.confirmation.ensure_may_grant(&key, false)?;
        let this = self.clone();
        // The task must not keep the connection's renewals running.
        let ctx = RequestContext { keepalives: KeepaliveLocks::default(), ..ctx.clone() };
        DetachOnDrop::new(&self.node.tasks, async move { this.write_and_confirm(&ctx, &key, &hold).await }).await
    }

    async fn write_and_confirm(&self, ctx: &RequestContext, key: &LockKey, hold: &ImportedHold) -> CallResult {
        let Node { clock, store, .. } = &*self.node;
        let lock = to_imported_lock(hold, clock.steady_unix_ms());
        let outcome = store.import(&ctx.client_link, key, &lock).await;
        let ImportOutcome::Written(Grant { fence, value }) =
            outcome.map_err(|error| LockError::from_unretried_script(error, "imported"))?
        else {
            return Ok(LockReply::Nil);
        };
        let hold_key = key.for_value(&value);
        let (kind, lease_ms) = match *hold {
            ImportedHold::Plain { ref value, ttl_ms } => {
                let grant = Grant { fence, value: value[..].into() };
                let lease = ttl_ms.map_or(SetNxExpiry::Never, SetNxExpiry::AfterMs);
                let spec = ValueSpec::SetNx { value: grant.value.clone(), lease };
                let pending = self.grants.begin_confirmation(key, (&grant, GrantOrigin::New), &spec, &ctx.service_link);
                pending.confirm().await.map_err(|why| pending.to_error(why))?;
                pending.restore_lease(false).await.map_err(|why| pending.to_error(why))?;
                pending.commit();
                (GrantKind::SetNx { value }, ttl_ms)
            }
            ImportedHold::Native { ref owner, ttl_ms, mode, .. } => {
                let lease = WrittenLease::Granted { value: &value, lease_ms: ttl_ms };
                self.grants.announce_fence_offset().await;
                if let Err(why) = self.confirmation.confirm_in_time(&ctx.service_link, &hold_key, lease).await {
                    self.queue_driver.undo_grant(key, value.clone(), ttl_ms, &ctx.service_link);
                    return Err(LockError::unconfirmed(key, UnconfirmedChange::Grant, why));
                }
                (
                    GrantKind::Acquire { owner, fence, mode, is_new: true, is_renewed: false, is_resumed: false },
                    Some(ttl_ms),
                )
            }
        };
        self.grants.record(&hold_key, kind, &ctx.client, lease_ms, None, clock.now());
        Ok(integer(fence.0))
    }
}

fn to_imported_lock(hold: &ImportedHold, now_ms: u64) -> ImportedLock<'_> {
    match *hold {
        ImportedHold::Plain { ref value, ttl_ms } => ImportedLock::SetNx { value, lease_ms: ttl_ms },
        ImportedHold::Native { ref owner, ttl_ms, fence, since_ms, priority, ref meta, mode } => ImportedLock::Fenced {
            owner: owner.as_bytes(),
            fence,
            level: priority,
            mode,
            acquired_at_ms: since_ms.unwrap_or(now_ms),
            meta,
            lease_ms: ttl_ms,
        },
    }
}
