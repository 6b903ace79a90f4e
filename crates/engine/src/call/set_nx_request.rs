//! A `SET … NX` or `SETNX` on a lock key, and its answer.

use std::sync::Arc;

use lockgate_core::domain::{PriorityLevel, SetNxExpiry};

use crate::error::{ErrorReply, LockError};

/// A `SET … NX` or `SETNX` on a lock key in the client's database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetNx {
    pub key: Arc<[u8]>,
    /// The value to write, which is also shown as the owner. May contain any bytes.
    pub value: Arc<[u8]>,
    /// The lease, counted from the grant.
    pub lease: SetNxExpiry,
    pub terms: SetNxTerms,
}

/// The matching rule's settings for one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SetNxTerms {
    /// How long the call may wait; 0 for no waiting.
    pub wait_ms: u64,
    /// The priority.
    pub level: PriorityLevel,
    /// How long a refused call's position is reserved; 0 for not at all.
    pub ticket_ms: u64,
    /// Overrides the global limit on the key's waiters on this node.
    pub max_queue: Option<u64>,
}

/// The outcome of a `SET NX`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetNxAnswer {
    Set,
    /// The key was held until the wait ended.
    NotSet,
    Error(ErrorReply),
    /// The command never reached the upstream. Contains the error text.
    NotSent(String),
    /// The upstream did not reply, so the key may have been set. Contains the error text.
    Unknown(String),
    /// The call cannot be queued; see `LockService::fall_back_to_plain`.
    Fallback,
}

impl From<LockError> for SetNxAnswer {
    fn from(error: LockError) -> Self {
        SetNxAnswer::Error(error.into())
    }
}

/// The length of `lease` at `now_ms` (Unix time). `None` if it has no end.
pub fn set_nx_lease_ms(lease: SetNxExpiry, now_ms: u64) -> Option<u64> {
    match lease {
        SetNxExpiry::AfterMs(ms) => Some(ms),
        SetNxExpiry::AtUnixMs(at_ms) => Some(at_ms.saturating_sub(now_ms)),
        SetNxExpiry::Never => None,
    }
}
