//! The checker's records of holds and of each key's history.

use super::Lease;
use crate::store::value::Fields;

/// Identifies a hold by its owner and fence, or by the whole value of a `SET NX`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    /// The owner and fence of a `LOCK.*` hold.
    Fenced(Vec<u8>, u64),
    /// The value of a `SET NX` hold.
    Plain(Vec<u8>),
    /// A claim for a `SET NX`, identified by node and call.
    Claimed(Vec<u8>),
}

impl Mark {
    pub fn of(value: &[u8]) -> (Mark, bool) {
        match Fields::read(value) {
            Some(fields) if fields.is_claim && fields.fence.0 == 0 => {
                (Mark::Claimed([fields.node, b":", fields.call].concat()), true)
            }
            Some(fields) => (Mark::Fenced(fields.owner.to_vec(), fields.fence.0), fields.is_claim),
            None => (Mark::Plain(value.to_vec()), false),
        }
    }

    pub fn owner(&self) -> &[u8] {
        match self {
            Mark::Fenced(owner, _) => owner,
            // `value` has the form `client.connection.sequence`.
            Mark::Plain(value) => value.split(|byte| *byte == b'.').next().unwrap_or_default(),
            Mark::Claimed(_) => b"",
        }
    }
}

impl std::fmt::Display for Mark {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Mark::Fenced(owner, fence) => write!(f, "{}#{fence}", owner.escape_ascii()),
            Mark::Plain(value) => write!(f, "'{}'", value.escape_ascii()),
            Mark::Claimed(call) => write!(f, "a claim of {}", call.escape_ascii()),
        }
    }
}

#[derive(Debug, Clone)]
pub struct Hold {
    pub mark: Mark,
    pub is_claim: bool,
    pub is_bridge: bool,
    pub begun_us: u64,
    pub is_told: bool,
    /// The connection on which the hold was last reported.
    pub told_on: Option<u64>,
    /// The hold was or may have been reported on several connections of its owner, and any of them may release it.
    pub is_shared: bool,
    /// When a node undid the hold without any client requesting it.
    pub taken_back_us: Option<u64>,
}

/// A key's value and expiry from `since_us` until the next change.
#[derive(Debug, Clone)]
pub struct Held {
    pub since_us: u64,
    /// `None` if the key did not exist.
    pub value: Option<Vec<u8>>,
    /// The expiry in Unix ms; `None` if there is none.
    pub until_ms: Option<u64>,
}

impl Held {
    /// The lease that was written, in ms.
    pub fn lease_ms(&self) -> Option<u64> {
        self.until_ms.map(|until| until.saturating_sub(self.since_us / 1000))
    }

    /// Whether the value was written with this lease.
    pub fn has(&self, lease: Lease) -> bool {
        match lease {
            Lease::Ms(ms) => self.lease_ms() == Some(ms),
            Lease::UntilMs(until_ms) => self.until_ms == Some(until_ms),
        }
    }

    /// Whether the value is plain data, which has no expiry, and not a lock.
    pub fn is_data(&self) -> bool {
        self.value.is_some() && self.until_ms.is_none()
    }

    pub fn fields(&self) -> Option<Fields<'_>> {
        self.value.as_deref().and_then(Fields::read)
    }

    /// Whether the key is only reserved for a waiter, and not held yet.
    pub fn is_claim(&self) -> bool {
        self.fields().is_some_and(|fields| fields.is_claim)
    }

    /// Whether `owner` holds the lock, with `fence` if one is given. A claim does not count.
    pub fn is_held_by(&self, owner: &[u8], fence: Option<u64>) -> bool {
        self.fields().is_some_and(|fields| {
            fields.owner == owner && !fields.is_claim && fence.is_none_or(|fence| fence == fields.fence.0)
        })
    }

    /// Whether `owner` holds the lock or has a claim on it.
    pub fn names(&self, owner: &[u8]) -> bool {
        match self.fields() {
            Some(fields) => fields.owner == owner,
            None => self.value.as_deref() == Some(owner),
        }
    }
}

#[derive(Debug, Default)]
pub struct Lock {
    pub hold: Option<Hold>,
    /// Every state of the key during the run.
    pub story: Vec<Held>,
    pub past: Vec<Hold>,
    pub free_since_us: u64,
    /// When the key's hold or claim was last removed by force, or an attempt was made.
    pub rough_us: Option<u64>,
}

impl Lock {
    /// The record of a key that was never held.
    pub const NEVER: Lock = Lock { hold: None, story: Vec::new(), past: Vec::new(), free_since_us: 0, rough_us: None };
}
