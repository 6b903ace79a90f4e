//! What the lock scripts are told about waiters, and what they report of a grant.

use std::sync::Arc;

use super::rank::WaiterRank;
use crate::domain::{CallId, Fence, OwnerId, PriorityLevel, SetNxExpiry};
use crate::mode::LockMode;

/// Minimum length at which a `SET NX` value identifies its client on any connection. Many clients may share a shorter one ("1", "locked").
pub const MIN_UNIQUE_SET_NX_BYTES: usize = 16;

/// A granted lock. Renewing or undoing a grant compares the full value, not just owner and fence. A reacquisition has the same owner and
/// fence, so comparing only those could free a lock that a client has just been granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token; 0 for a `SET NX`, which has none.
    pub fence: Fence,
    pub value: Arc<[u8]>,
}

/// What a grant writes to the key.
#[derive(Debug, Clone)]
pub enum ValueSpec {
    /// A `LOCK.*` value, which gets a fence when it is written.
    Lock { owner: OwnerId, lease_ms: u64, meta: Arc<[u8]>, mode: LockMode },
    /// The unmodified value and expiry of a `SET NX`.
    SetNx { value: Arc<[u8]>, lease: SetNxExpiry },
}

impl ValueSpec {
    /// The owner that commands such as `LOCK.QUEUE` show. For a `SET NX`, this is its value.
    #[inline]
    pub fn display_owner(&self) -> &[u8] {
        match self {
            ValueSpec::Lock { owner, .. } => owner.as_bytes(),
            ValueSpec::SetNx { value, .. } => value,
        }
    }

    /// The metadata shown in listings; empty for a `SET NX`.
    #[inline]
    pub fn display_meta(&self) -> &[u8] {
        match self {
            ValueSpec::Lock { meta, .. } => meta,
            ValueSpec::SetNx { .. } => b"",
        }
    }

    #[inline]
    pub fn mode(&self) -> LockMode {
        match self {
            ValueSpec::Lock { mode, .. } => *mode,
            ValueSpec::SetNx { .. } => LockMode::EXCLUSIVE,
        }
    }

    /// The lease in ms, counted from the grant; `None` if there is no expiry or an absolute one.
    #[inline]
    pub fn lease_ms(&self) -> Option<u64> {
        match self {
            ValueSpec::Lock { lease_ms, .. } => Some(*lease_ms),
            ValueSpec::SetNx { lease: SetNxExpiry::AfterMs(ms), .. } => Some(*ms),
            ValueSpec::SetNx { .. } => None,
        }
    }
}

/// A waiter that a script may grant the lock to.
#[derive(Debug, Clone)]
pub struct CandidateWaiter {
    pub call: CallId,
    pub rank: WaiterRank,
    pub priority: PriorityLevel,
    pub value_spec: ValueSpec,
    /// How long the lock stays reserved for this waiter until its node confirms the grant, in ms.
    pub claim_ms: u64,
}

/// The values from which the acquire script computes the caller's rank.
#[derive(Debug, Clone, Copy)]
pub struct RankInput {
    /// The ID of the caller's first lock call, which breaks ties between equal arrival times.
    pub first_call_id: CallId,
    /// The arrival time by the upstream's clock, Unix time in µs; `None` uses the time at which the script runs.
    pub arrival_us: Option<u64>,
    /// A waiter gains one priority level for each such period that it waits, in µs; 0 disables this aging.
    pub promote_after_us: u64,
    /// Whether the script adds a refused call to the upstream queue, provided that it is this node's best waiter.
    pub may_queue: bool,
    /// How long the lock stays reserved for this call until its node confirms the grant, in ms.
    pub claim_ms: u64,
}

/// The call on this node that a lock was granted to, according to the lock's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalGrantee {
    pub call: CallId,
    pub fence: Fence,
    /// The call reacquired the lock: an older call of the same owner was granted this fence first.
    pub is_reacquired: bool,
    /// The value is only a claim (a short reservation of the lock). Nobody holds the lock until the claim is confirmed.
    pub is_lock_claim: bool,
}

/// The waiter that a script gave the lock to.
#[derive(Debug, Clone)]
pub enum GrantRecipient {
    /// A waiter of this node was granted the lock.
    LocalWaiter { call: CallId, grant: Grant },
    /// The script reserved the lock for a waiter, whose node must confirm the grant. `call` is `None` for another node's waiter.
    Claimed { call: Option<CallId>, value: Arc<[u8]> },
}

/// The waiter that represents this node in the key's upstream queue, as reported by a script.
pub type RegisteredWaiter = Option<CallId>;

/// What the hand-over script does before it gives a free key to the best waiter.
#[derive(Debug, Clone)]
pub enum HandOverTask {
    /// Only check the key.
    Check,
    /// Check the key, and report the shared or counted holds of these owners, which a script whose reply was lost may have granted.
    Verify(Vec<OwnerId>),
    /// Remove the hold that has exactly this value.
    Undo(Arc<[u8]>),
    /// Turn a waiter's claim (a short reservation of the lock) into a hold.
    Confirm { claim: Arc<[u8]>, offer: CandidateWaiter },
}
