//! The waits and holds that nodes exchange in a search for deadlocks.

use std::sync::Arc;

use crate::domain::{CallId, Fence, Level, LockKey, OwnerId};

/// Identifies one waiting call across all nodes. Ids are never reused.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WaitId {
    /// The node where the call waits.
    pub node: Arc<str>,
    pub call: CallId,
}

/// A call that waits for a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    pub id: WaitId,
    /// The ID, on its node, of the connection that the call blocks.
    pub connection: u64,
    /// The waiting owner; `None` for a `SET NX`, which is its own actor.
    pub owner: Option<OwnerId>,
    /// The owner as shown in listings and error messages.
    pub shown: Arc<[u8]>,
    pub key: LockKey,
    pub level: Level,
    /// When the wait started, Unix time in µs by the upstream's clock.
    pub since_us: u64,
}

/// The holder of a lock, according to the key's value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HeldBy {
    /// An owner, with the fence that identifies this hold.
    Owner {
        owner: OwnerId,
        fence: Fence,
        /// When the lock was acquired, Unix time in ms.
        since_ms: u64,
    },
    /// The client that wrote this value with `SET NX`.
    Plain {
        /// The value, truncated to `DISPLAY_MAX_BYTES`.
        shown: Arc<[u8]>,
        /// A hash of the whole value.
        print: u64,
    },
}

/// `SET NX` values are truncated to this many bytes for display.
const SHOWN_MAX: usize = 256;

impl HeldBy {
    /// The holder for a value that is not in the `LOCK.*` format.
    pub fn plain(value: &[u8]) -> Self {
        HeldBy::Plain { shown: value[..value.len().min(SHOWN_MAX)].into(), print: print(value) }
    }

    /// A hash that distinguishes this hold from others on its key.
    pub fn print(&self) -> u64 {
        match self {
            HeldBy::Owner { owner, fence, .. } => print(owner.as_bytes()) ^ fence.0.wrapping_mul(0x9E37_79B9_7F4A_7C15),
            HeldBy::Plain { print, .. } => *print,
        }
    }

    /// The holder as shown in listings and error messages.
    pub fn shown(&self) -> &[u8] {
        match self {
            HeldBy::Owner { owner, .. } => owner.as_bytes(),
            HeldBy::Plain { shown, .. } => shown,
        }
    }
}

/// The FNV-1a hash of `value`. It must be the same on all nodes and in all versions.
pub fn print(value: &[u8]) -> u64 {
    value.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3))
}

/// One hold on one key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Hold {
    pub key: LockKey,
    pub by: HeldBy,
}

/// Why a hold cannot end before a wait does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Via {
    /// The holder itself is waiting, on any connection or node.
    Owner,
    /// The connection that took the lock is blocked by the waiting call.
    Took,
    /// A `SET NX` blocks the connection on which the owner got the lock, so the owner cannot release the lock there.
    Over,
    /// The holder's release is pipelined behind the waiting call.
    Behind,
}

/// A wait and the holder of the awaited key, as known to the wait's node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Told {
    pub wait: Wait,
    /// `None` if the key is free or its holder is unknown.
    pub by: Option<HeldBy>,
}

impl Told {
    /// The hold that the call waits for, if the holder is known.
    pub fn hold(&self) -> Option<Hold> {
        Some(Hold { key: self.wait.key.clone(), by: self.by.clone()? })
    }
}

/// A wait-for edge: `hold` cannot end before `to` does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitLink {
    /// The hold being waited for.
    pub hold: Hold,
    pub via: Via,
    /// The wait that has to end first.
    pub to: Told,
}
