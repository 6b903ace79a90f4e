//! `LOCK.FREEZE` and `LOCK.THAW`.

use lockgate_core::domain::PriorityLevel;
use lockgate_core::text::escape;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::peers::query;
use lockgate_node::reply::{CallResult, LockReply};
use lockgate_resp::commands::lock_args::FreezeArgs;
use lockgate_store::freezes::Freeze;

use crate::context::RequestContext;

/// Every lock call on a database with freezes is matched against them.
const FREEZES_MAX: usize = 100;
const USER_BYTES_MAX: usize = 255;

pub struct FreezeCommands<'a> {
    pub node: &'a Node,
}

impl FreezeCommands<'_> {
    pub async fn freeze(&self, ctx: &RequestContext, args: FreezeArgs) -> CallResult {
        let FreezeArgs { pattern, reason, ttl_ms, allowed_level } = args;
        self.node.store.freezes().request_sync().await?;
        let active = self.node.store.freezes().active();
        if active.iter().filter(|other| (other.db, &other.pattern) != (ctx.db, &pattern)).count() >= FREEZES_MAX {
            return Err(LockError::TooManyFreezes(FREEZES_MAX));
        }
        tracing::warn!(db = ctx.db, pattern = %escape(&pattern), reason = %escape(&reason), user = %escape(&*ctx.user), ttl_ms, allow = allowed_level.map(PriorityLevel::name), "locks are frozen");
        let length_us = ttl_ms.map_or(Freeze::NO_END, |ms| ms * 1000);
        self.apply_everywhere(ctx, (pattern, reason), allowed_level, length_us).await.map(|()| LockReply::ok())
    }

    pub async fn thaw(&self, ctx: &RequestContext, pattern: Vec<u8>) -> CallResult {
        self.node.store.freezes().request_sync().await?;
        if !self.node.store.freezes().active().iter().any(|freeze| (freeze.db, &freeze.pattern) == (ctx.db, &pattern)) {
            return Ok(LockReply::Integer(0));
        }
        tracing::warn!(db = ctx.db, pattern = %escape(&pattern), user = %escape(&*ctx.user), "locks are thawed");
        self.apply_everywhere(ctx, (pattern, Vec::new()), None, 0).await.map(|()| LockReply::Integer(1))
    }

    async fn apply_everywhere(
        &self,
        ctx: &RequestContext,
        (pattern, reason): (Vec<u8>, Vec<u8>),
        allowed_level: Option<PriorityLevel>,
        length_us: u64,
    ) -> Result<(), LockError> {
        let freezes = self.node.store.freezes();
        let user = ctx.user[..ctx.user.len().min(USER_BYTES_MAX)].to_vec();
        let since_us = freezes.now_us();
        let change = freezes.apply(Freeze {
            since_us,
            until_us: since_us.saturating_add(length_us),
            db: ctx.db,
            pattern,
            reason,
            user,
            allowed_level,
        });
        self.node.rpc.query_all(query::Freezes { change: Some(change.encode()) }).await;
        self.node.store.freezes().request_sync().await.map_err(|error| LockError::FreezeNotStored(error.to_string()))
    }
}
