//! A lock that was exported from another upstream.

use lockgate_core::domain::{CallId, Fence, PriorityLevel};
use lockgate_core::locks::Grant;
use lockgate_core::mode::LockMode;
use lockgate_core::value::NewValue;

#[derive(Debug, Clone, Copy)]
pub enum ImportedLock<'a> {
    /// A `SET NX` lock and its remaining lease, which is `None` for no expiry.
    SetNx { value: &'a [u8], lease_ms: Option<u64> },
    /// A lock acquired with a `LOCK.*` command, which has an owner and a fence.
    Fenced {
        owner: &'a [u8],
        /// The fence that the holder was given. With `None`, the import issues a new fence.
        fence: Option<Fence>,
        level: PriorityLevel,
        mode: LockMode,
        /// When the lock was acquired, in Unix ms.
        acquired_at_ms: u64,
        meta: &'a [u8],
        /// The remaining lease.
        lease_ms: u64,
    },
}

impl ImportedLock<'_> {
    /// The value that the script writes when it has the fence. `node` is the importing one.
    pub(crate) fn to_grant(self, node: &str, fence: Fence) -> Grant {
        match self {
            ImportedLock::SetNx { value, .. } => Grant { fence, value: value.into() },
            ImportedLock::Fenced { owner, level, mode, acquired_at_ms, meta, .. } => {
                NewValue { mode, meta, ..NewValue::new(owner, level, acquired_at_ms, node, CallId(0)) }.to_grant(fence)
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImportOutcome {
    /// The fence of a `SET NX` lock is 0.
    Written(Grant),
    /// The key already exists, and has no room for the hold. It was left unchanged.
    KeyExists,
}
