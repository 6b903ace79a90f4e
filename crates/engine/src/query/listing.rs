//! `LOCK.INFO` and `LOCK.LIST`. Reads use the client's identity, and lists are filtered by its Lockgate ACL, so a client sees only keys
//! that it may read.

use lockgate_core::domain::LockKey;
use lockgate_core::value::{LockValue, owner_of};
use lockgate_resp::commands::lock_args::LockListArgs;
use lockgate_store::HeldLock;
use lockgate_upstream::call::Caller;

use super::queue_lengths::{count_waiters, count_waiters_on_peers};
use crate::call::{LockAccess, LockComponents};
use crate::context::RequestContext;
use crate::reply::{CallResult, LockReply, array, bulk, integer};
use crate::shared::NodeContext;

pub async fn run_lock_info<C: Caller>(
    LockComponents { shared, queues, .. }: &LockComponents,
    caller: &C,
    key: LockKey,
) -> CallResult {
    let held = queues.read_lock(caller, &key, LockAccess::Read).await?;
    Ok(lock_info_reply(&key, held.as_ref(), count_waiters(shared, &key).await))
}

pub async fn run_lock_list<C: Caller>(shared: &NodeContext, ctx: &RequestContext<C>, args: LockListArgs) -> CallResult {
    let NodeContext { store, settings, shards, .. } = shared;
    let (cursor, found) = store.list_locks(&ctx.client_link, ctx.db, &args, |key| settings.is_rule_key(key)).await?;
    let on_peers = count_waiters_on_peers(shared).await;
    let waiting = |key| on_peers.get(key).unwrap_or(&0).saturating_add(shards.waiter_count(key) as u64);
    let locks = found
        .iter()
        .filter(|(key, _)| ctx.authorizer.can_read_key(&key.name, ctx.db))
        .filter(|(_, held)| args.owner.as_ref().is_none_or(|owner| owner_of(&held.value) == &**owner))
        .map(|(key, held)| lock_info_reply(key, Some(held), waiting(key)));
    Ok(array([LockReply::Bulk(cursor), array(locks)]))
}

/// Builds the reply map for one key, with nil for unknown fields. A key that is only reserved for a waiter is reported as not held.
fn lock_info_reply(key: &LockKey, held: Option<&HeldLock>, waiters: u64) -> LockReply {
    let held = held.filter(|held| !held.is_reserved_for_waiter());
    let value = held.map(|held| &*held.value);
    let fields = value.and_then(LockValue::parse);
    let field = |read: fn(&LockValue<'_>) -> LockReply| fields.as_ref().map_or(LockReply::Nil, read);
    let owner = fields.as_ref().map(|fields| fields.owner).or(value);
    LockReply::Map(vec![
        ("key", bulk(&key.name)),
        ("held", LockReply::Integer(i64::from(held.is_some()))),
        ("owner", owner.map_or(LockReply::Nil, bulk)),
        ("fence", field(|fields| integer(fields.fence.0))),
        ("ttl", held.map_or(LockReply::Nil, |held| held.left_ms.map_or(LockReply::Integer(-1), integer))),
        ("priority", field(|fields| bulk(fields.priority.name()))),
        ("acquired_at", field(|fields| integer(fields.acquired_at_ms))),
        ("meta", field(|fields| LockReply::Bulk(fields.meta.to_vec()))),
        ("waiters", integer(waiters)),
        ("node", field(|fields| LockReply::Bulk(fields.node.to_vec()))),
    ])
}
