//! The arguments and results of lock operations. They are the same for every kind of upstream.

use std::sync::Arc;

use crate::error::{Result, StoreError};
use crate::lease_registry::Receipt;
use crate::reply::Reply;
use lockgate_core::domain::{CallId, Fence, LockKey, PriorityLevel};
use lockgate_core::grant::{AcquireAttempt, ScriptContext};
use lockgate_core::locks::{CandidateWaiter, Grant, GrantRecipient, RegisteredWaiter};
use lockgate_core::value::{LockValue, NewValue};

/// The outcome of an extension, and the key of the hold if it was applied: a hold key, or else the lock's.
pub type Extension = (HolderOutcome, Option<LockKey>);

/// The input that acquire, release and hand-over share, because each of them can grant the lock to a waiter.
#[derive(Clone, Copy)]
pub(crate) struct GrantInput<'a> {
    pub key: &'a LockKey,
    pub is_rule_key: bool,
    /// The waiters on this node that are next in line for the lock, in grant order.
    pub offered_waiters: &'a [CandidateWaiter],
    pub context: ScriptContext,
}

impl GrantInput<'_> {
    /// Whether any string in the key counts as a lock, because the key matches a lock rule or a `SET NX` is waiting for the key.
    pub fn treats_any_value_as_lock(&self) -> bool {
        self.is_rule_key || self.offered_waiters.iter().any(|offer| offer.value_spec.is_set_nx())
    }
}

/// The owner and fence that a hold must have; `None` matches any.
pub(crate) type HoldFilter<'a> = (Option<&'a [u8]>, Option<Fence>);

#[derive(Clone, Copy)]
pub struct ExtendLeaseInput<'a> {
    pub key: &'a LockKey,
    pub is_rule_key: bool,
    pub owner: &'a [u8],
    /// The fence that the hold must have; `None` accepts any.
    pub fence: Option<Fence>,
    pub lease_ms: u64,
    /// A fence whose grant has reached its client. That grant cannot be undone, so the hold needs no mark.
    pub delivered_fence: Option<Fence>,
}

#[derive(Clone, Copy)]
pub(crate) struct LockTransferInput<'a> {
    pub key: &'a LockKey,
    pub is_rule_key: bool,
    pub request: &'a TransferRequest<'a>,
}

/// One reply for each call of a batch.
pub type BatchReplies = Vec<Result<ScriptReply>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// On a quorum, masters that do not reply are assumed to have the lock too.
    Unconfirmed,
    /// Fails unless a majority confirms the hold.
    Confirmed,
    /// Fails if the user may not modify the key's queue.
    ForUpdate,
}

/// A lock that is held, or briefly reserved for a waiter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldLock {
    /// The complete string that is stored in the lock key.
    pub value: Arc<[u8]>,
    /// The remaining lease; `None` for no expiry.
    pub left_ms: Option<u64>,
}

impl HeldLock {
    /// Creates the lock from a key's value and `PTTL`.
    pub(crate) fn new(value: &[u8], pttl: i64) -> HeldLock {
        HeldLock { value: value.into(), left_ms: u64::try_from(pttl).ok() }
    }

    /// Fails if the key holds ordinary data: a value that has no expiry, is not in the lock format and matches no lock rule.
    pub(crate) fn ensure_is_lock(self, key: &LockKey, is_rule_key: bool) -> Result<HeldLock> {
        let is_lock = self.left_ms.is_some() || is_rule_key || LockValue::parse(&self.value).is_some();
        if is_lock { Ok(self) } else { Err(StoreError::NotALock(key.clone())) }
    }

    /// Whether the lock is only reserved for a waiter whose node has not confirmed the reservation yet. A reserved lock has no holder.
    pub fn is_reserved_for_waiter(&self) -> bool {
        LockValue::parse(&self.value).is_some_and(|fields| fields.is_claim)
    }
}

/// The result of a `LOCK.ACQUIRE` or `SET NX` attempt.
#[derive(Debug, Clone)]
pub enum AcquireScriptReply {
    /// The lock was free and was granted to the caller.
    Granted(Grant, Option<RegisteredWaiter>),
    /// The owner already held the lock and gets a new lease, normally with the same fence. Includes the previous value.
    Repeated(Grant, Arc<[u8]>),
    /// The lock was free and went to a waiter that ranks ahead of the caller.
    HandedToWaiter(GrantRecipient, RegisteredWaiter, ArrivalTimeUs),
    /// Another owner holds the lock. If the caller waits, the second field is the waiter that this node has in the wait queue.
    Refused(HeldLock, Option<RegisteredWaiter>, ArrivalTimeUs),
    /// A `SET NX` failed, and the reply has no details about the holder.
    NotSet,
}

/// When a lock call that was not granted reached the upstream, in Unix µs on the upstream's clock.
pub type ArrivalTimeUs = u64;

/// The result of a release or extension, which only the holder may perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HolderOutcome {
    /// The owner held the lock, and the operation took effect.
    Applied,
    /// Another owner holds the lock, or the same owner holds it under another fence.
    HeldByAnother,
    NotHeld,
}

#[derive(Debug, Clone)]
pub struct ReleaseScriptReply {
    pub outcome: HolderOutcome,
    /// The waiter that got the lock after the release, if any.
    pub hand_over: Option<GrantRecipient>,
    /// The waiter that this node has in the wait queue after the release; `None` if no node has waiters.
    pub registered_waiter: Option<RegisteredWaiter>,
    /// When the released lock was acquired, in Unix ms, as recorded in its value.
    pub acquired_at_ms: Option<u64>,
    /// The fence of the hold that has ended; 0 if it had none.
    pub ended_fence: Fence,
    /// The full value that a forced release removed.
    pub forced_value: Option<Arc<[u8]>>,
    /// Time of the release, in Unix µs on the upstream's clock. Reported only if other nodes have waiters.
    pub released_at_us: Option<u64>,
    /// The values of the shared or counted holds that have ended.
    pub ended_shared: Vec<Arc<[u8]>>,
    /// The key's group afterwards, if it has one and there are waiters.
    pub group: Option<Box<GroupStep>>,
}

/// What a script has done for this node's waiters on a lock that now has a group.
#[derive(Debug, Clone)]
pub struct GroupStep {
    pub marker: HeldLock,
    pub registered: RegisteredWaiter,
    /// The holds that it has granted, or was asked to look for.
    pub holds: Vec<HeldLock>,
}

impl ReleaseScriptReply {
    /// Creates the result of a release that found no waiters.
    pub(crate) fn new(outcome: HolderOutcome, acquired_at_ms: Option<u64>) -> ReleaseScriptReply {
        Self {
            outcome,
            acquired_at_ms,
            hand_over: None,
            registered_waiter: None,
            ended_fence: Fence(0),
            forced_value: None,
            released_at_us: None,
            ended_shared: Vec::new(),
            group: None,
        }
    }
}

#[derive(Debug, Clone)]
pub enum HandOverScriptReply {
    /// The lock was free and went to a waiter.
    HandedToWaiter(GrantRecipient, RegisteredWaiter),
    /// The waiter's reservation of the lock was confirmed, so the waiter now holds the lock.
    Confirmed(Grant, RegisteredWaiter),
    /// The lock is free and has no waiters.
    Free(RegisteredWaiter),
    /// The waiter asked for an absolute expiry that has already passed, so its reservation was not confirmed. The reservation remains.
    Expired(RegisteredWaiter),
    StillHeld(HeldLock, RegisteredWaiter),
    Group(Box<GroupStep>),
}

#[derive(Debug, Clone, Copy)]
pub struct TransferRequest<'a> {
    pub from_owner: &'a [u8],
    /// The fence that the hold must have; `None` accepts any.
    pub fence: Option<Fence>,
    pub to_owner: &'a [u8],
    /// The new holder's lease; `None` keeps the remaining lease.
    pub lease_ms: Option<u64>,
    /// The call ID to write into the new lock value, so that the new grant differs from the old one.
    pub call_id: CallId,
    /// Unix time in ms.
    pub now_ms: u64,
}

#[derive(Debug, Clone)]
pub struct TransferredLock {
    /// The new holder's grant.
    pub grant: Grant,
    /// The remaining lease; `None` for no expiry.
    pub left_ms: Option<u64>,
    /// When the previous holder acquired the lock, in Unix ms, if known.
    pub previous_acquired_at_ms: Option<u64>,
}

/// One attempt to acquire several locks.
#[derive(Debug, Clone, Copy)]
pub struct AcquireAllAttempt<'a> {
    pub owner: &'a [u8],
    /// The call ID to write into the lock values.
    pub call_id: CallId,
    pub priority: PriorityLevel,
    pub lease_ms: u64,
    /// Unix time in ms.
    pub now_ms: u64,
    /// The live holds that this node has granted on the keys. Only those keep their fence after a failover.
    pub current_holds: &'a [(&'a LockKey, Fence)],
}

/// The input of an all-or-none acquire of several locks.
pub(crate) struct AcquireAllInput<'a> {
    pub keys: &'a [LockKey],
    /// For each of `keys`, whether it matches a lock rule.
    pub is_rule_key: Vec<bool>,
    /// The lock value to write to each key that is free.
    pub value: NewValue<'a>,
    pub lease_ms: u64,
    pub current_holds: &'a [(&'a LockKey, Fence)],
}

impl<'a> AcquireAllAttempt<'a> {
    pub(crate) fn to_input(self, keys: &'a [LockKey], node: &'a str, is_rule_key: Vec<bool>) -> AcquireAllInput<'a> {
        let value = NewValue::new(self.owner, self.priority, self.now_ms, node, self.call_id);
        AcquireAllInput { keys, is_rule_key, value, lease_ms: self.lease_ms, current_holds: self.current_holds }
    }
}

/// One of the locks that a multi-key acquire was granted.
#[derive(Debug, Clone)]
pub struct AcquiredLock {
    pub grant: Grant,
    /// `true` if this call acquired the lock, `false` if the owner already held it.
    pub is_new: bool,
    /// The previous full value, if the owner already held the lock.
    pub previous_value: Option<Arc<[u8]>>,
}

#[derive(Debug, Clone)]
pub enum AcquireAllReply {
    /// All locks were granted. They are listed in key order.
    Granted(Vec<AcquiredLock>),
    /// No lock was granted. The key at `key_index` has a waiter or another holder. `is_provisional` means that this holder is an unfinished
    /// multi-key acquire.
    Blocked { key_index: usize, is_provisional: bool },
}

/// One acquire or release in a batch.
#[derive(Debug, Clone, Copy)]
pub struct BatchScriptCall<'a> {
    pub key: &'a LockKey,
    pub is_rule_key: bool,
    /// This node's best waiters for the key. Only a batch of one may have any.
    pub offered_waiters: &'a [CandidateWaiter],
    pub operation: BatchOperation<'a>,
    /// The call before this one is a blocking acquire of the same client. Unless that gets a free lock, the batch script skips this one.
    pub needs_previous_grant: bool,
}

impl<'a> BatchScriptCall<'a> {
    pub(crate) fn to_grant_input(self, context: ScriptContext) -> GrantInput<'a> {
        GrantInput { key: self.key, is_rule_key: self.is_rule_key, offered_waiters: self.offered_waiters, context }
    }
}

#[derive(Debug, Clone, Copy)]
pub enum BatchOperation<'a> {
    /// `LOCK.ACQUIRE` or `SET NX`. Only in a batch of one may it be shared or counted, or a `SET NX` that waits.
    Acquire(&'a AcquireAttempt),
    /// `LOCK.RELEASE` with the owner and an optional fence. Only in a batch of one may it lack an owner, which forces the release.
    Release(Option<&'a [u8]>, Option<Fence>),
}

/// The reply to one call of a batch, for `Store::parse_acquire_reply` or `Store::parse_release_reply`.
#[derive(Debug)]
pub enum ScriptReply {
    /// The reply of a lock script, not yet decoded.
    Raw(Reply, Receipt),
    /// The result of an acquire that is already decoded, because it may have taken several scripts. Boxed to keep the enum small.
    Acquire(Box<AcquireScriptReply>),
    Release(Box<ReleaseScriptReply>),
}
