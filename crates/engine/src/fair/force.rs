//! `LOCK.FORCE` on the keys of `fair` rules, where a key can be data or a library's hash or sorted set.

use futures_util::future::join_all;
use lockgate_core::domain::LockKey;
use lockgate_core::fair::wake_channel::{MessageLibrary, fair_lock_channel, fair_lock_queue};
use lockgate_core::fair::{KeySize, LibraryProfile};
use lockgate_store::StoreError;
use lockgate_store::plain::call;
use lockgate_store::reply::Reply;
use lockgate_telemetry::events::LockEventKind;
use lockgate_upstream::call::Caller;

use super::effect::record_key_size;
use crate::context::RequestContext;
use crate::error::LockError;
use crate::query::holders::{HolderQuery, find_holders};
use crate::query::library_locks::{CollectionLock, is_string_lock, read_collection_lock};
use crate::reply::LockReply;
use crate::shared::NodeContext;

/// The index of the last waiter for Redisson's fair lock that is woken. Its script drops those that are gone.
const LAST_WOKEN_WAITER: &[u8] = b"15";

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
    record_key_size(shared, key, KeySize::ABSENT, now);
    if profile != LibraryProfile::Symfony {
        wake_redisson_waiters(&ctx.client_link, &key.name).await;
    }
    Ok(Some(LockReply::Integer(1)))
}

/// Sends the messages of Redisson's `forceUnlock()`, also to waiters that bypass Lockgate. If that fails, they wake when the lease would
/// have ended.
async fn wake_redisson_waiters(caller: &impl Caller, name: &[u8]) {
    let queue = call(caller, &[b"LRANGE", &fair_lock_queue(name), b"0", LAST_WOKEN_WAITER]).await;
    let queued = queue.iter().flat_map(|queue| queue.as_array().unwrap_or_default());
    let own_channel =
        |token: &Reply| if let Reply::Text(token) = token { Some(fair_lock_channel(name, token)) } else { None };
    let shared_channels = MessageLibrary::Redisson.channels(name).into_iter().map(|channel| channel.name);
    let publish = async |channel: Vec<u8>| {
        // Readers have to be woken together, and otherwise one thread of each process is enough.
        let message = if channel.starts_with(b"redisson_rwlock") { b"1" } else { b"0" };
        call(caller, &[b"PUBLISH", &channel, message]).await
    };
    join_all(shared_channels.chain(queued.filter_map(own_channel)).map(publish)).await;
}
