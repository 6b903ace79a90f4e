//! The description of one lock in `LOCK.INFO` and `LOCK.LIST`.

use super::{LockReply, LockService, RequestContext, integer};
use lockgate_core::domain::LockKey;
use lockgate_store::HeldLock;
use lockgate_store::value::LockValue;
use lockgate_upstream::call::Caller;

impl LockService {
    pub(super) async fn info<C: Caller>(&self, ctx: &RequestContext<C>, key: LockKey) -> LockReply {
        match self.read_lock(ctx, &key).await {
            Ok(held) => {
                let waiters = self.count_waiters(&key).await;
                lock_info_reply(&key, held.as_ref(), waiters)
            }
            Err(error) => LockReply::Error(error.into_error_reply()),
        }
    }
}

/// Builds the reply map for one key, with nil for unknown fields. A claim does not count as held.
pub(super) fn lock_info_reply(key: &LockKey, held: Option<&HeldLock>, waiters: u64) -> LockReply {
    let held = held.filter(|held| !held.is_claim());
    let value = held.map(|held| &*held.value);
    let fields = value.and_then(LockValue::parse);
    let bulk = |bytes: &[u8]| LockReply::Bulk(bytes.to_vec());
    let field = |read: fn(&LockValue<'_>) -> LockReply| fields.as_ref().map_or(LockReply::Nil, read);
    let owner = fields.as_ref().map(|fields| fields.owner).or(value);
    LockReply::Map(vec![
        ("key", bulk(&key.name)),
        ("held", LockReply::Integer(i64::from(held.is_some()))),
        ("owner", owner.map_or(LockReply::Nil, bulk)),
        ("fence", field(|fields| integer(fields.fence.0))),
        ("ttl", held.map_or(LockReply::Nil, |held| held.left_ms.map_or(LockReply::Integer(-1), integer))),
        ("priority", field(|fields| LockReply::Bulk(fields.level.name().into()))),
        ("acquired_at", field(|fields| integer(fields.acquired_at_ms))),
        ("meta", field(|fields| LockReply::Bulk(fields.meta.to_vec()))),
        ("waiters", integer(waiters)),
        ("node", field(|fields| LockReply::Bulk(fields.node.to_vec()))),
    ])
}
