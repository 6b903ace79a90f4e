//! The checker's records of holds and of each key's history.

use super::Lease;
use super::availability::RunId;
use crate::limits::Limit;
use lockgate_core::value::LockValue;

/// Identifies a hold by its owner and fence, or by the whole value of a `SET NX`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum HoldId {
    /// The owner and fence of a `LOCK.*` hold.
    Fenced(Vec<u8>, u64),
    /// The value of a `SET NX` hold.
    SetNx(Vec<u8>),
    /// A claim for a `SET NX`, identified by node and call.
    Claimed(Vec<u8>),
}

impl HoldId {
    pub fn parse(value: &[u8]) -> (HoldId, bool) {
        match LockValue::parse(value) {
            Some(fields) if fields.is_claim && fields.fence.0 == 0 => {
                (HoldId::Claimed([fields.node, b":", fields.call_id].concat()), true)
            }
            Some(fields) => (HoldId::Fenced(fields.owner.to_vec(), fields.fence.0), fields.is_claim),
            None => (HoldId::SetNx(value.to_vec()), false),
        }
    }

    pub fn owner(&self) -> &[u8] {
        match self {
            HoldId::Fenced(owner, _) => owner,
            // `value` has the form `client.connection.sequence`.
            HoldId::SetNx(value) => value.split(|byte| *byte == b'.').next().unwrap_or_default(),
            HoldId::Claimed(_) => b"",
        }
    }
}

impl std::fmt::Display for HoldId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            HoldId::Fenced(owner, fence) => write!(f, "{}#{fence}", owner.escape_ascii()),
            HoldId::SetNx(value) => write!(f, "'{}'", value.escape_ascii()),
            HoldId::Claimed(call) => write!(f, "a claim of {}", call.escape_ascii()),
        }
    }
}

#[derive(Debug, Clone)]
pub struct Hold {
    pub hold_id: HoldId,
    pub is_claim: bool,
    pub is_provisional: bool,
    pub started_us: u64,
    /// When a client last disconnected that could still have polled the grant, or 0.
    pub abandoned_us: u64,
    pub is_reported: bool,
    /// The connection on which the hold was last reported.
    pub reported_on: Option<u64>,
    /// The connections that got it before that one.
    pub earlier_connections: Vec<u64>,
    /// The hold was or may have been reported on several connections of its owner, and any of them may release it.
    pub is_shared: bool,
    /// When a node undid the hold without any client requesting it.
    pub undone_us: Option<u64>,
    /// The hold existed when the upstream was replaced.
    pub predates_failover: bool,
    /// No node can be expected to undo the hold: it may belong to a call with an unknown outcome, or a stale replica restored it.
    pub may_be_orphaned: bool,
    /// `None` for a live hold, even if the master has lost it. A current hold with an end has come back.
    pub end: Option<HoldEnd>,
    /// Unlike `started_us`, it stays when the hold comes back.
    pub first_written_us: u64,
    /// When the hold was first reported.
    pub reported_us: Option<u64>,
    pub last_reported_us: Option<u64>,
    /// It was written directly, or by a user for whom the key is no lock.
    pub has_bypassed_locking: bool,
    /// What has removed the hold or taken its key, so that it need not be restored.
    pub forfeited: Option<Limit>,
}

/// How a hold ended.
#[derive(Debug, Clone, Copy)]
pub struct HoldEnd {
    pub at_us: u64,
    pub cause: EndCause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndCause {
    /// A command through this node. `is_answered` is set when the client of `intent` has the reply.
    Node { run: RunId, intent: Option<u64>, is_answered: bool, carried_value: bool },
    /// Expiry, a flush, or a command that bypassed Lockgate.
    Upstream,
    /// The master lost the hold and this node gave the key to another.
    Superseded(RunId),
}

/// What wrote a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writer {
    /// A lock script or a forwarded command.
    Node(RunId),
    /// A node's recovery.
    Recovery(RunId),
    Failover,
    /// Expiry, a flush, or a command that bypassed Lockgate.
    Upstream,
}

/// A key's value and expiry from `since_us` until the next change.
#[derive(Debug, Clone)]
pub struct KeyVersion {
    pub since_us: u64,
    /// `None` if the key did not exist.
    pub value: Option<Vec<u8>>,
    /// The expiry in Unix ms; `None` if there is none.
    pub expires_at_ms: Option<u64>,
    pub writer: Writer,
    /// A client has the reply to the command that wrote it.
    pub is_answered: bool,
    /// The node has renewed the lease on its own.
    pub is_renewal: bool,
    /// A renewal that an outage may have delayed until its node had reported the lock as lost, and stopped waiting for the reply.
    pub is_late_renewal: bool,
}

impl KeyVersion {
    /// The state of a key that was never written.
    pub const INITIAL: KeyVersion = KeyVersion {
        since_us: 0,
        value: None,
        expires_at_ms: None,
        writer: Writer::Upstream,
        is_answered: false,
        is_renewal: false,
        is_late_renewal: false,
    };

    /// Whether the value is this hold, and not only its claim or provisional hold.
    pub fn is_hold(&self, hold_id: &HoldId) -> bool {
        match (self.fields(), hold_id) {
            (Some(fields), HoldId::Fenced(owner, fence)) => {
                fields.fence.0 == *fence && fields.owner == owner && !fields.is_claim && !fields.is_provisional()
            }
            (None, HoldId::SetNx(value)) => self.value.as_ref() == Some(value),
            _ => false,
        }
    }

    /// Whether the value is this hold, with a lease that lasts until `until_ms`.
    pub fn covers(&self, hold_id: &HoldId, until_ms: u64) -> bool {
        self.is_hold(hold_id) && self.expires_at_ms >= Some(until_ms)
    }

    /// The lease that was written, in ms.
    pub fn lease_ms(&self) -> Option<u64> {
        self.expires_at_ms.map(|until| until.saturating_sub(self.since_us / 1000))
    }

    /// Whether the value was written with this lease.
    pub fn has_lease(&self, lease: Lease) -> bool {
        match lease {
            Lease::Ms(ms) => self.lease_ms() == Some(ms),
            Lease::UntilMs(until_ms) => self.expires_at_ms == Some(until_ms),
        }
    }

    /// Whether the value is plain data, which has no expiry, and not a lock.
    pub fn is_data(&self) -> bool {
        self.value.is_some() && self.expires_at_ms.is_none()
    }

    pub fn fields(&self) -> Option<LockValue<'_>> {
        self.value.as_deref().and_then(LockValue::parse)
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
    pub fn has_owner(&self, owner: &[u8]) -> bool {
        match self.fields() {
            Some(fields) => fields.owner == owner,
            None => self.value.as_deref() == Some(owner),
        }
    }
}

#[derive(Debug, Default)]
pub struct LockRecord {
    pub hold: Option<Hold>,
    /// Every state of the key during the run.
    pub history: Vec<KeyVersion>,
    pub past_holds: Vec<Hold>,
    pub free_since_us: u64,
    /// When the key's hold or claim was last removed by force, or an attempt was made.
    pub forced_us: Option<u64>,
}

impl LockRecord {
    /// The states since `from_us`. A change in that exact microsecond may have come before or after, so both states are included.
    pub fn history_since(&self, from_us: u64) -> Vec<KeyVersion> {
        match self.history.iter().rposition(|state| state.since_us < from_us) {
            Some(at) => self.history[at..].to_vec(),
            None => std::iter::once(KeyVersion::INITIAL).chain(self.history.iter().cloned()).collect(),
        }
    }

    /// The record of a key that was never held.
    pub const NEVER_HELD: LockRecord =
        LockRecord { hold: None, history: Vec::new(), past_holds: Vec::new(), free_since_us: 0, forced_us: None };

    /// The holds that have not ended, whether or not the master still has them.
    pub fn live_holds(&self) -> impl Iterator<Item = &Hold> {
        self.past_holds.iter().chain(&self.hold).filter(|hold| hold.end.is_none())
    }

    /// The current hold, if a client has had it and it has ended before.
    pub fn returned_hold(&self) -> Option<(&Hold, HoldEnd)> {
        self.hold.as_ref().filter(|hold| hold.is_reported).and_then(|hold| Some((hold, hold.end?)))
    }

    /// Whether two nodes have granted the hold, so that neither knows whether the other has delivered it.
    pub fn was_repeated_elsewhere(&self, hold: &Hold) -> bool {
        let versions = self.history.iter().rev().take_while(|version| version.since_us >= hold.first_written_us);
        let mut grants = versions.filter(|version| version.is_hold(&hold.hold_id)).filter_map(KeyVersion::fields);
        grants.next().is_some_and(|last| grants.any(|earlier| earlier.node != last.node))
    }

    pub fn find(&self, hold_id: &HoldId) -> Option<&Hold> {
        self.hold.iter().chain(self.past_holds.iter().rev()).find(|hold| hold.hold_id == *hold_id)
    }
}
