//! `LOCK.INFO` and `LOCK.LIST`. Reads use the client's identity, and lists are filtered by its Lockgate ACL, so a client sees only keys
//! that it may read.

use futures_util::future::join;
use lockgate_core::domain::LockKey;
use lockgate_core::value::{LockValue, owner_of};
use lockgate_resp::commands::lock_args::LockListArgs;
use lockgate_store::HeldLock;
use lockgate_upstream::call::Caller;

use super::clients::client_fields;
use super::holders::{HolderQuery, HolderReport, find_holders};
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
    let queries = [HolderQuery::new(&key, held.as_ref())];
    let (waiters, mut reports) = join(count_waiters(shared, &key), find_holders(shared, &queries)).await;
    Ok(lock_info_reply(&key, held.as_ref(), waiters, &reports.pop().unwrap_or_default()))
}

pub async fn run_lock_list<C: Caller>(shared: &NodeContext, ctx: &RequestContext<C>, args: LockListArgs) -> CallResult {
    let NodeContext { store, settings, shards, .. } = shared;
    let (cursor, mut found) =
        store.list_locks(&ctx.client_link, ctx.db, &args, |key| settings.is_rule_key(key)).await?;
    found.retain(|(key, held)| {
        ctx.authorizer.can_read_key(&key.name, ctx.db)
            && args.owner.as_ref().is_none_or(|owner| owner_of(&held.value) == &**owner)
    });
    let queries: Vec<_> = found.iter().map(|(key, held)| HolderQuery::new(key, Some(held))).collect();
    let (on_peers, reports) = join(count_waiters_on_peers(shared), find_holders(shared, &queries)).await;
    let waiting = |key| on_peers.get(key).unwrap_or(&0).saturating_add(shards.waiter_count(key) as u64);
    let locks =
        found.iter().zip(&reports).map(|((key, held), report)| lock_info_reply(key, Some(held), waiting(key), report));
    Ok(array([LockReply::Bulk(cursor), array(locks)]))
}

/// Builds the reply map for one key, with nil for unknown fields. A key that is only reserved for a waiter is reported as not held.
fn lock_info_reply(key: &LockKey, held: Option<&HeldLock>, waiters: u64, report: &HolderReport) -> LockReply {
    let held = held.filter(|held| !held.is_reserved_for_waiter());
    let value = held.map(|held| &*held.value);
    let fields = value.and_then(LockValue::parse);
    let field = |read: fn(&LockValue<'_>) -> LockReply| fields.as_ref().map_or(LockReply::Nil, read);
    let owner = fields.as_ref().map(|fields| fields.owner).or(value);
    let holder = report.holder.as_ref();
    let acquired_at_ms =
        fields.as_ref().map(|fields| fields.acquired_at_ms).or(holder.map(|holder| holder.granted_at_us / 1000));
    let node = fields.as_ref().map(|fields| fields.node).or(holder.map(|holder| holder.node.as_bytes()));
    let [client, client_name, user] = client_fields(holder.map(|holder| &holder.client));
    LockReply::Map(vec![
        ("key", bulk(&key.name)),
        ("held", LockReply::Integer(i64::from(held.is_some()))),
        ("owner", owner.map_or(LockReply::Nil, bulk)),
        ("fence", field(|fields| integer(fields.fence.0))),
        ("ttl", held.map_or(LockReply::Nil, |held| held.left_ms.map_or(LockReply::Integer(-1), integer))),
        ("priority", field(|fields| bulk(fields.priority.name()))),
        ("acquired_at", acquired_at_ms.map_or(LockReply::Nil, integer)),
        ("meta", field(|fields| LockReply::Bulk(fields.meta.to_vec()))),
        ("waiters", integer(waiters)),
        ("node", node.map_or(LockReply::Nil, bulk)),
        client,
        client_name,
        user,
        ("history_since", report.history_since_us.map_or(LockReply::Nil, |since_us| integer(since_us / 1000))),
    ])
}
