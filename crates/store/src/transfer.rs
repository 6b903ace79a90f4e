//! Transfers a lock from its holder to another owner.

use std::sync::atomic::Ordering;

use super::reply::Reply;
use super::value::LockValue;
use super::{Store, StoreError, encode_flag, fence_arg, not_a_lock_or_unexpected, script, unexpected_reply};
use lockgate_core::domain::{CallId, Fence, LockKey};
use lockgate_core::locks::Grant;
use lockgate_upstream::call::Caller;

/// The arguments of a lock transfer.
#[derive(Debug, Clone, Copy)]
pub struct TransferRequest<'a> {
    /// The current holder.
    pub from: &'a [u8],
    /// The fence that the hold must have; `None` accepts any.
    pub fence: Option<Fence>,
    /// The new holder.
    pub to: &'a [u8],
    /// The new holder's lease; `None` keeps the remaining lease.
    pub lease_ms: Option<u64>,
    /// The call ID for the new value, which distinguishes it from the old grant.
    pub call: CallId,
    /// Unix time in ms.
    pub now_ms: u64,
}

/// The result of a successful transfer.
#[derive(Debug, Clone)]
pub struct TransferredLock {
    /// The new holder's grant.
    pub grant: Grant,
    /// The remaining lease; `None` for no expiry.
    pub left_ms: Option<u64>,
    /// Start of the previous hold in Unix ms, if known.
    pub previous_acquired_at_ms: Option<u64>,
}

impl Store {
    /// Transfers the lock. Returns `None` if `transfer.from` does not hold it.
    pub async fn transfer<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        transfer: &TransferRequest<'_>,
        is_rule_key: bool,
    ) -> Result<Option<TransferredLock>, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.transfer_on_quorum(masters, key, transfer, is_rule_key)).await;
        }
        let TransferRequest { from, fence, to, lease_ms, call, now_ms } = *transfer;
        let caller = &self.bind_to_master(caller, &key.name).await?;
        let (floor, ahead) = (self.floor().to_string(), self.ahead_us().to_string());
        let (fence, now) = (fence_arg(fence), now_ms.to_string());
        let call = format!("{}:{call}", self.node);
        let lease = lease_ms.map(|ms| ms.to_string()).unwrap_or_default();
        let args = [
            floor.as_bytes(),
            from,
            fence.as_bytes(),
            encode_flag(is_rule_key),
            to,
            now.as_bytes(),
            call.as_bytes(),
            lease.as_bytes(),
            ahead.as_bytes(),
        ];
        let reply =
            self.run(&script::TRANSFER, caller, &[&key.name, &self.layout.fence_counter_key(key)], &args).await?;
        match reply {
            Reply::Integer(0) => Ok(None),
            Reply::Array(parts) => match parts.as_slice() {
                [Reply::Text(status), Reply::Text(value), Reply::Integer(pttl), Reply::Integer(acquired_at)]
                    if status == b"moved" =>
                {
                    let fence = LockValue::parse(value).ok_or_else(unexpected_reply)?.fence;
                    self.max_fence.fetch_max(fence.0, Ordering::Relaxed);
                    let grant = Grant { fence, value: value.as_slice().into() };
                    let previous_acquired_at_ms =
                        u64::try_from(*acquired_at).ok().filter(|previous_acquired_at_ms| *previous_acquired_at_ms > 0);
                    Ok(Some(TransferredLock { grant, left_ms: u64::try_from(*pttl).ok(), previous_acquired_at_ms }))
                }
                _ => Err(not_a_lock_or_unexpected(key, &parts)),
            },
            _ => Err(unexpected_reply()),
        }
    }
}
