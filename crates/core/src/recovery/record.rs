//! Defines a record, which is what a write or a read has shown about a key, and the rules for keeping it.

use std::fmt;
use std::sync::Arc;

use super::unprotected::Unprotected;
use crate::detect::TokenForm;
use crate::domain::{Db, Fence, LockKey, MonotonicTime};
use crate::locks::MIN_UNIQUE_SET_NX_BYTES;

/// A library's lock with a longer value is not protected.
pub const LIBRARY_VALUE_BYTES_MAX: usize = 1024;
/// The longest protected value under a rule with `set_acquires`.
pub const SET_LOCK_VALUE_BYTES_MAX: usize = 1 << 20;
/// With peers, an entry is kept at least this long, because a peer may still have an older record of its key.
pub const PEER_RETENTION_MS: u64 = 60_000;
/// The end of a lease without an expiry.
pub const NO_EXPIRY: MonotonicTime = MonotonicTime(u64::MAX);
/// The number of a state that has yet to get one. It is below every real number.
pub const UNNUMBERED: u64 = 1;
/// A longer lease is meant to last until it is released, like that of a Terraform lock.
const OPEN_ENDED_LEASE_MS: u64 = 10 * 365 * 86_400_000;
/// A state with an open-ended lease, or without an expiry, is remembered for this long after it was last seen. A lock that is still held is
/// remembered until it ends.
const OPEN_ENDED_RETENTION_MS: u64 = 3_600_000;

/// How long to remember a state that is seen `now` and expires at `until`.
#[inline]
pub fn remembered_until(until: MonotonicTime, now: MonotonicTime) -> MonotonicTime {
    if until > now.plus_ms(OPEN_ENDED_LEASE_MS) { now.plus_ms(OPEN_ENDED_RETENTION_MS) } else { until }
}

/// Whether a call that carries `value` and deletes a key with that value has released one hold. A short number may be a counter's amount.
pub fn can_identify_hold(value: &[u8]) -> bool {
    let is_number = || value.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'-' | b'.'));
    value.len() <= LIBRARY_VALUE_BYTES_MAX && (value.len() >= MIN_UNIQUE_SET_NX_BYTES || !is_number())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyState<'a> {
    Absent,
    Present {
        /// A string, a [snapshot](super::Snapshot), or the reason why it cannot be restored.
        content: Result<&'a [u8], Unprotected>,
        /// `None` without an expiry.
        left_ms: Option<u64>,
    },
}

/// The kind of operation that has produced a record. It decides whether the key counts as a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A write that takes a lock.
    Take,
    /// A lock script has set a new lease of an existing hold.
    Extension,
    /// A write that renews a lock, unless this node knows that the key was stored as data.
    Renewal,
    /// Any other write. The key stays what it was.
    Write,
    /// Like `Write`, but it was sent while the key was this node's lock under this number and had time left. The lease may run out before
    /// the reply.
    WriteToLock(u64),
    /// This node has read one of its locks again.
    Check,
    /// A peer has sent its record of a long lease.
    Copy,
}

/// The state of a key after every write with a lower number.
#[derive(Debug, Clone, Copy)]
pub struct Record<'a> {
    pub number: u64,
    /// Orders the calls of a batch, which share a number.
    pub position: u8,
    pub state: KeyState<'a>,
    pub origin: Origin,
}

/// The end of a hold by a call that named it. Only such a hold is deleted from a master that still has it.
#[derive(Debug, Clone, Copy)]
pub enum Release<'a> {
    Fenced(Fence),
    /// The value of a string, or a member of a hash or sorted set.
    Token(&'a [u8]),
}

/// Identifies the counter from which a key's numbers come. Outside a cluster, all slots of a database share one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CounterId {
    pub db: Db,
    pub slot: u16,
}

/// Which locks of a rule are restored: its setting `reclaim`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Restores {
    #[default]
    Expiring,
    All,
    None,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct KeyPolicy {
    pub restores: Restores,
    /// Any string in the key is a lock, up to [`SET_LOCK_VALUE_BYTES_MAX`].
    pub is_set_lock: bool,
    /// Its rule has `restart_guard = false`.
    pub skips_guard: bool,
}

impl KeyPolicy {
    /// Whether a restart guard stops the attempts of libraries on the key.
    #[inline]
    pub fn is_guarded(self) -> bool {
        !self.skips_guard && self.restores != Restores::None
    }

    /// Whether a library's lease on the key needs a permit. One without an expiry is `u64::MAX` long.
    #[inline]
    pub fn protects(self, lease_ms: u64) -> bool {
        self.is_guarded() && (lease_ms != u64::MAX || self.restores == Restores::All)
    }
}

type PolicyLookup = dyn Fn(&[u8]) -> KeyPolicy + Send + Sync;
type TokenFormLookup = dyn Fn(&LockKey) -> Option<TokenForm> + Send + Sync;

/// What a ledger needs to know about the name of a lock.
#[derive(Clone)]
pub struct RecordRules {
    pub policy_of: Arc<PolicyLookup>,
    /// The form of the key's tokens, if only detection has made it a lock.
    pub token_form_of: Arc<TokenFormLookup>,
    pub slot_of: fn(&[u8]) -> u16,
}

impl Default for RecordRules {
    fn default() -> Self {
        RecordRules { policy_of: Arc::new(|_| KeyPolicy::default()), token_form_of: Arc::new(|_| None), slot_of: |_| 0 }
    }
}

impl fmt::Debug for RecordRules {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RecordRules")
    }
}

/// A number of leases, and a time by which all of them have ended, except those without an expiry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaseTotals {
    pub count: u64,
    pub until: MonotonicTime,
    /// One of them has no expiry.
    pub has_unlimited: bool,
}

impl LeaseTotals {
    #[must_use]
    pub fn plus(self, other: LeaseTotals) -> LeaseTotals {
        LeaseTotals {
            count: self.count + other.count,
            until: self.until.max(other.until),
            has_unlimited: self.has_unlimited || other.has_unlimited,
        }
    }
}
