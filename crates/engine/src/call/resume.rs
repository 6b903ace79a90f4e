//! `LOCK.ACQUIRE … FENCE n KEEPALIVE`: a holder moves its lock to a new connection, usually on another node. A plain repeat cannot do
//! that safely, because it takes a lock that was lost meanwhile, and can get a new fence after a failover.

use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, OwnerId};
use lockgate_core::locks::{AcquireResult, Grant};
use lockgate_core::value::owner_of;
use lockgate_upstream::call::Caller;

use super::{LockComponents, update};
use crate::context::RequestContext;
use crate::error::LockError;
use crate::reply::LockReply;
use crate::value::parse_fence;

/// Extends the hold of `owner` under `fence`, and returns its grant. It never takes the lock or changes its value.
pub async fn resume_hold<C: Caller>(
    components: &Arc<LockComponents>,
    ctx: &RequestContext<C>,
    key: &LockKey,
    owner: &OwnerId,
    fence: Fence,
    lease_ms: u64,
) -> Result<AcquireResult, LockError> {
    let extended = update::extend(components, ctx, key.clone(), owner.clone(), lease_ms, Some(fence)).await?;
    if extended != LockReply::Integer(1) {
        return Ok(AcquireResult::NotGranted);
    }
    // Renewals compare the full value, which only the upstream knows.
    Ok(match components.queues.read_hold_of(&ctx.client_link, key, owner).await? {
        Some(held) if owner_of(&held.value) == owner.as_bytes() && parse_fence(&held.value) == Some(fence) => {
            AcquireResult::Granted { grant: Grant { fence, value: held.value }, is_new: false, is_observed: false }
        }
        _ => AcquireResult::NotGranted,
    })
}
