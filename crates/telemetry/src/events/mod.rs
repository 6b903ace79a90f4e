//! Lock events, system events and their subscribers. A `LockEvent` is created once, where the outcome is known, and all consumers
//! (statistics, slow log, event channels) read that one value.

mod attribution;
mod audit_event;
mod hub;
mod json;
mod outbox;

pub use audit_event::AuditEvent;
pub use hub::{ChannelKind, EventHub, OutgoingEvent, SubscriptionGuard};
pub use json::{bytes_from_json, bytes_to_json, system_event_json};
pub use outbox::WebhookBatch;
pub(crate) use outbox::WebhookOutbox;

use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{Fence, LockKey, PriorityLevel};
use lockgate_core::mode::LockMode;

/// How a request to acquire a lock ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockCallOutcome {
    Granted,
    /// The call was refused immediately: the lock is held, or the queue is full.
    Refused,
    TimedOut,
    /// The wait was cancelled, released, unblocked or replaced by a newer request of the same owner, or the client disconnected.
    Cancelled,
    Failed,
    /// A call with a higher version has asked for the lock. Totals count it as cancelled.
    Superseded,
}

/// Who was granted a lock while its former holder was still working.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherHolder {
    pub owner: Vec<u8>,
    pub client: ClientLabel,
}

/// The kind of a lock event, with the data specific to that kind.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum LockEventKind<'a> {
    /// A lock request was not granted immediately, and now waits in the queue.
    Queued { level: PriorityLevel },
    /// A lock was acquired or reacquired. `waited_us` is `None` if the request was not allowed to wait. `lease_ms` is `None` if the lock
    /// has no expiry.
    Acquired { waited_us: Option<u64>, lease_ms: Option<u64>, mode: LockMode },
    /// A lock call has arrived. A call for several keys is reported under its first key. `rule` is the pattern of the matching rule.
    Requested { rule: Option<&'a str> },
    /// A lock call has ended, `elapsed_us` after it arrived.
    Ended { outcome: LockCallOutcome, elapsed_us: u64, may_wait: bool, rule: Option<&'a str> },
    /// The holder released the lock. `held_us` is how long the lock was held, if known.
    Released { held_us: Option<u64> },
    /// `LOCK.FORCE` took the lock from its holder.
    Forced { held_us: Option<u64> },
    /// The holder transferred the lock to the owner `to`.
    Transferred { to: &'a [u8], held_us: Option<u64> },
    /// The owner tried to release or extend the lock `late_ms` after its lease had ended. If `other` had the lock meanwhile, it is an overlap.
    Overrun { late_ms: u64, other: Option<&'a OtherHolder> },
    /// The lease expired without a release.
    Expired,
    /// An automatically renewed lock (`KEEPALIVE`, `EPHEMERAL`) was lost. `reason` is `expired`, `taken` or `freed`.
    Lost { reason: &'a str },
    /// A lock request was denied because its user lacks the permission. `reason` is the error reply.
    Denied { reason: &'a str },
    /// A deadlock was broken by aborting this owner's wait. `policy` chose the victim. `cycle` lists alternating owners and keys.
    Deadlock { cycle: &'a str, policy: &'a str },
}

impl LockEventKind<'_> {
    /// The event's name in the audit log; `None` if it is not audited. Waits are not audited, because they change no lock.
    fn audit_name(&self) -> Option<&'static str> {
        match self {
            LockEventKind::Denied { .. } => Some("denied"),
            LockEventKind::Queued { .. } | LockEventKind::Ended { .. } => None,
            kind => kind.name(),
        }
    }

    /// The event's published name; `None` if it is only counted in statistics.
    pub(crate) fn name(&self) -> Option<&'static str> {
        Some(match self {
            LockEventKind::Queued { .. } => "queued",
            LockEventKind::Acquired { .. } => "acquired",
            LockEventKind::Ended { outcome: LockCallOutcome::TimedOut, .. } => "timeout",
            LockEventKind::Ended { outcome: LockCallOutcome::Cancelled, may_wait: true, .. } => "cancelled",
            LockEventKind::Ended { outcome: LockCallOutcome::Superseded, may_wait: true, .. } => "superseded",
            LockEventKind::Requested { .. } | LockEventKind::Ended { .. } | LockEventKind::Denied { .. } => {
                return None;
            }
            LockEventKind::Released { .. } => "released",
            LockEventKind::Forced { .. } => "forced",
            LockEventKind::Transferred { .. } => "transferred",
            LockEventKind::Expired => "expired",
            LockEventKind::Overrun { other: None, .. } => "overrun",
            LockEventKind::Overrun { .. } => "overlap",
            LockEventKind::Lost { .. } => "lost",
            LockEventKind::Deadlock { .. } => "deadlock",
        })
    }
}

/// An event that concerns a node, an upstream server or the event stream, not a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SystemEvent<'a> {
    /// Another node has joined.
    NodeUp { peer: &'a str },
    /// Another node has left or died.
    NodeDown { peer: &'a str },
    /// The circuit breaker of the server at `upstream` is now `closed`, `open` or `half_open`. `reason` is the server's last failure.
    Breaker { upstream: &'a str, state: &'a str, reason: &'a str },
    /// This node has finished a recovery on the master at `upstream`. It restored `restored` leases, deleted `removed` values that had
    /// ended, and found another holder for `conflicts` leases. `silent_nodes` did not take part within `failover.grace`.
    Recovered { upstream: &'a str, restored: u64, removed: u64, conflicts: u64, silent_nodes: u64, duration_ms: u64 },
    /// `count` events are missing from the stream here, because they arrived faster than they could be published.
    Dropped { count: u64 },
}

/// The client that caused an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventClient {
    /// The client's ID in Lockgate.
    pub session_id: u64,
    pub user: Arc<[u8]>,
    pub label: ClientLabel,
}

impl EventClient {
    /// A client without an address or a name.
    pub fn new(session_id: u64, user: &[u8]) -> Self {
        EventClient { session_id, user: user.into(), label: ClientLabel::new(b"", b"", user) }
    }
}

/// An event on one lock.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LockEvent<'a> {
    pub kind: LockEventKind<'a>,
    pub key: &'a LockKey,
    /// The owner that held, holds or requested the lock; empty if unknown.
    pub owner: &'a [u8],
    /// The fence of the hold, if it has one and it is known.
    pub fence: Option<Fence>,
    /// Unix time in ms.
    pub at_ms: u64,
    /// The client that caused the event, if there is one and it is known.
    pub client: Option<&'a EventClient>,
}
