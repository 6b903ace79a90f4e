//! `LOCK.FORCE` on the keys of `fair` rules, where a key can be data or a library's hash or sorted set.

use lockgate_core::domain::LockKey;
use lockgate_store::StoreError;
use lockgate_store::plain::call;
use lockgate_store::reply::Reply;
use lockgate_telemetry::events::LockEventKind;
use lockgate_upstream::call::Caller;

use super::keys::update_fair_key;
use crate::context::RequestContext;
use crate::error::LockError;
use crate::query::holders::{HolderQuery, find_holders};
use crate::query::library_locks::{CollectionLock, is_string_lock, read_collection_lock};
use crate::reply::LockReply;
use crate::shared::NodeContext;

/// Frees a hash or sorted set, and refuses data. Returns `None` for a string lock or a free key, which the release script handles.
pub async fn force_fair_key<C: Caller>(
    shared: &NodeContext,
    ctx: &RequestContext<C>,
    key: &LockKey,
) -> Result<Option<LockReply>, LockError> {
    let lock = match shared.store.read_holder(&ctx.client_link, key, true).await {
        Ok(None) => return Ok(None),
        Ok(Some(held)) => {
            let report = find_holders(shared, &[HolderQuery::new(key, Some(&held))]).await.pop().unwrap_or_default();
            return if is_string_lock(shared, key, &held, &report) {
                Ok(None)
            } else {
                Err(StoreError::NotALock(key.clone()).into())
            };
        }
        Err(error) => read_collection_lock(shared, &ctx.client_link, key, error, false).await?,
    };
    let CollectionLock { held, profile: Some(profile), .. } = lock else {
        let line = format!(
            "ERR '{key}' is a lock of a library that Lockgate has no profile for; free it with that library, or with DEL"
        );
        return Err(StoreError::from_error_line(line).into());
    };
    let deleted = call(&ctx.client_link, &[b"DEL", &key.name]).await?;
    if deleted != Reply::Integer(1) {
        return Ok(Some(LockReply::Integer(0)));
    }
    let (owner, by, user) = (held.value.escape_ascii(), ctx.session_id, ctx.user.escape_ascii());
    tracing::warn!(%key, %owner, by, %user, "a lock was taken from its holder (LOCK.FORCE)");
    let (kind, now) = (LockEventKind::Forced { held_us: None }, shared.now());
    shared.stats.emit_client_event(Some(&ctx.client), kind, key, &held.value, None, now);
    update_fair_key(shared, key, |state| {
        state.tokens.clear();
        state.queue.on_size_read(0, now, now);
    });
    if let Some((channel, message)) = profile.wake_message(&key.name) {
        // Without the message, the library's waiters wake when the lease would have ended.
        let _ = call(&ctx.client_link, &[b"PUBLISH", &channel, message]).await;
    }
    Ok(Some(LockReply::Integer(1)))
}
