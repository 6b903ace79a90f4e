//! A lock that was exported from another upstream.

use lockgate_core::domain::{Fence, PriorityLevel};
use lockgate_core::mode::LockMode;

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportOutcome {
    /// The lock was written with this fence (0 for a `SET NX` lock).
    Written(Fence),
    /// The key already exists, and has no room for the hold. It was left unchanged.
    KeyExists,
}
