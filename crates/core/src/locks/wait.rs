//! The waits and holds that nodes exchange in a search for deadlocks.

use std::sync::Arc;

use crate::domain::{CallId, Fence, LockKey, OwnerId, PriorityLevel};

/// Identifies one waiting call across all nodes. Ids are never reused.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WaitId {
    pub node: Arc<str>,
    pub call: CallId,
}

/// Stands for the connection of an `ASYNC` call, which blocks none. No connection has this ID, so older nodes find no edge through it either.
pub const NO_CONNECTION: u64 = u64::MAX;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockWait {
    pub id: WaitId,
    /// The client connection that this call blocks, or [`NO_CONNECTION`]. The ID is unique only within its node.
    pub connection: u64,
    /// The waiting owner; `None` for a `SET NX`, which has no owner ID.
    pub owner: Option<OwnerId>,
    /// The owner as shown in listings and error messages.
    pub display_name: Arc<[u8]>,
    pub key: LockKey,
    pub priority: PriorityLevel,
    /// When the wait started, Unix time in µs by the upstream's clock.
    pub started_at_us: u64,
}

/// The holder of a lock, according to the key's value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HeldBy {
    /// A `LOCK.*` owner. `fence` identifies this hold, and `since_ms` is its start in Unix time.
    Owner { owner: OwnerId, fence: Fence, since_ms: u64 },
    /// A `SET NX` client. `display_name` is the start of its value, and `fingerprint` is a hash of the whole value.
    SetNx { display_name: Arc<[u8]>, fingerprint: u64 },
    /// The holders of a shared lock together, since this Unix time. A search replaces them with their holds.
    Readers { since_ms: u64 },
}

/// `SET NX` values are truncated to this many bytes for display.
const MAX_DISPLAYED_VALUE_BYTES: usize = 256;

impl HeldBy {
    /// The holder for a value that is not in the `LOCK.*` format.
    pub fn from_set_nx_value(value: &[u8]) -> Self {
        HeldBy::from_named_value(value, value)
    }

    /// Like [`Self::from_set_nx_value`], for a value that is shown as `owner`.
    pub fn from_named_value(value: &[u8], owner: &[u8]) -> Self {
        let display_name = owner[..owner.len().min(MAX_DISPLAYED_VALUE_BYTES)].into();
        HeldBy::SetNx { display_name, fingerprint: fingerprint(value) }
    }

    /// A hash that distinguishes this hold from others on its key.
    pub fn fingerprint(&self) -> u64 {
        match self {
            HeldBy::Owner { owner, fence, .. } => {
                fingerprint(owner.as_bytes()) ^ fence.0.wrapping_mul(0x9E37_79B9_7F4A_7C15)
            }
            HeldBy::SetNx { fingerprint, .. } => *fingerprint,
            HeldBy::Readers { since_ms } => *since_ms,
        }
    }

    /// The holder as shown in listings and error messages.
    pub fn display_name(&self) -> &[u8] {
        match self {
            HeldBy::Owner { owner, .. } => owner.as_bytes(),
            HeldBy::SetNx { display_name, .. } => display_name,
            HeldBy::Readers { .. } => b"(shared holders)",
        }
    }
}

/// The FNV-1a hash of `value`. It must be the same on all nodes and in all versions.
pub fn fingerprint(value: &[u8]) -> u64 {
    value.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3))
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Hold {
    pub key: LockKey,
    pub holder: HeldBy,
}

/// Why a lock cannot be released until a certain waiting call has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DependencyKind {
    /// The holder itself is waiting, on any connection or node.
    OwnerWaits,
    /// A `SET NX` blocks the connection that acquired the lock with `SET NX`.
    SetNxConnection,
    /// A `SET NX` blocks the connection on which the owner got the lock, so the owner cannot release the lock there.
    GrantConnection,
    /// The holder's release is pipelined behind the waiting call.
    PipelinedRelease,
}

impl DependencyKind {
    /// Whether a hold can depend on `wait` in this way. A `LOCK.*` call names its owner, so the other locks that were taken on its connection
    /// may be those of other tasks, which release them on other connections.
    pub fn applies_to(self, wait: &LockWait) -> bool {
        match self {
            DependencyKind::SetNxConnection | DependencyKind::GrantConnection => wait.owner.is_none(),
            DependencyKind::OwnerWaits | DependencyKind::PipelinedRelease => true,
        }
    }
}

/// A waiting call and the holder of the lock that it waits for, as the call's node knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitReport {
    pub wait: LockWait,
    /// `None` if the key is free or its holder is unknown.
    pub holder: Option<HeldBy>,
}

impl WaitReport {
    /// The hold that the call waits for, if the holder is known.
    pub fn awaited_hold(&self) -> Option<Hold> {
        Some(Hold { key: self.wait.key.clone(), holder: self.holder.clone()? })
    }
}

/// An edge of the wait-for graph: the lock `hold` cannot be released until a certain waiting call has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitEdge {
    pub hold: Hold,
    pub dependency: DependencyKind,
    pub blocking_wait: WaitReport,
}
