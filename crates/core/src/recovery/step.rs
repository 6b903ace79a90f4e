//! One write of a recovery. `lockgate_recovery` decides it, and the store encodes it.

use crate::domain::{LockKey, MonotonicTime};

/// When a write takes effect. Unless it is `Any`, a key that has the content already is only lengthened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    Any,
    Free,
    Equals(Vec<u8>),
}

/// A call of `lua/restore.lua` on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryStep {
    pub key: LockKey,
    /// The step does nothing once the master's counter has reached this number. 0 if the counter says nothing.
    pub number: u64,
    pub condition: Condition,
    /// The content and the end of its lease. Without one, the key is deleted if it meets the condition.
    pub lease: Option<(Vec<u8>, MonotonicTime)>,
}
