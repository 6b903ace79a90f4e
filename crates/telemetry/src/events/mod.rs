//! Lock events, system events and their subscribers. A `LockEvent` is created once, where the outcome is known, and all consumers
//! (statistics, slow log, event channels) read that one value.

mod attribution;
mod audit_event;
mod hub;
mod json;
mod outbox;

pub use audit_event::AuditEvent;
pub use hub::{ChannelKind, EventHub, OutgoingEvent, SubscriptionGuard};
pub use json::{bytes_to_json, system_event_json};
pub use outbox::{WebhookBatch, WebhookOutbox};

use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, PriorityLevel};

/// How a call for a lock ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallEnd {
    /// The call got the lock.
    Granted,
    /// The call was refused immediately: the lock is held, or the queue is full.
    Refused,
    /// The call's wait timed out.
    TimedOut,
    /// The call was cancelled, released, unblocked or replaced by the owner's newer call, or its client disconnected.
    Cancelled,
    /// The call ended with an error.
    Failed,
}

/// The kind of a lock event, with the data specific to that kind.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum LockEventKind<'a> {
    /// A call did not get the lock immediately, and waits.
    Queued { level: PriorityLevel },
    /// A call got the lock, or its holder acquired it again.
    Acquired {
        /// How long the call waited, in µs; `None` if it was not allowed to wait.
        waited_us: Option<u64>,
        /// The lease in ms; `None` if the lock has no expiry.
        lease_ms: Option<u64>,
    },
    /// A lock call has arrived. A call for several keys is reported under its first key.
    Requested {
        /// The matching rule, as written in the configuration.
        rule: Option<&'a str>,
    },
    /// A lock call has ended.
    Ended {
        outcome: CallEnd,
        /// The time since the call arrived, in µs.
        elapsed_us: u64,
        /// Whether the call was allowed to wait.
        may_wait: bool,
        /// The matching rule, as written in the configuration.
        rule: Option<&'a str>,
    },
    /// A lock that was released or found free went to the next waiter.
    HandedOver {
        /// The time from the release or discovery to the hand-over, in µs.
        elapsed_us: u64,
    },
    /// A client tried to release a lock whose lease had already expired.
    ReleasedAfterExpiry,
    /// The holder released the lock.
    Released {
        /// How long the lock was held, in µs, if known.
        held_us: Option<u64>,
    },
    /// `LOCK.FORCE` took the lock from its holder.
    Forced {
        /// How long the lock was held, in µs, if known.
        held_us: Option<u64>,
    },
    /// The holder transferred the lock to another owner.
    Transferred {
        /// The new owner.
        to: &'a [u8],
        /// How long the previous owner held the lock, in µs, if known.
        held_us: Option<u64>,
    },
    /// The lease expired without a release.
    Expired,
    /// An automatically renewed lock (`KEEPALIVE`, `EPHEMERAL`) was lost.
    Lost {
        /// `expired`, `taken` or `freed`.
        reason: &'a str,
    },
    /// A call was denied because its user lacks the permission.
    Denied {
        /// The error reply sent to the client.
        reason: &'a str,
    },
    /// A deadlock was broken by aborting this owner's call.
    Deadlock {
        /// The cycle, as alternating owners and keys.
        cycle: &'a str,
        /// How the victim was chosen.
        policy: &'a str,
    },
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
    pub fn name(&self) -> Option<&'static str> {
        Some(match self {
            LockEventKind::Queued { .. } => "queued",
            LockEventKind::Acquired { .. } => "acquired",
            LockEventKind::Ended { outcome: CallEnd::TimedOut, .. } => "timeout",
            LockEventKind::Ended { outcome: CallEnd::Cancelled, may_wait: true, .. } => "cancelled",
            LockEventKind::Requested { .. }
            | LockEventKind::Ended { .. }
            | LockEventKind::HandedOver { .. }
            | LockEventKind::ReleasedAfterExpiry
            | LockEventKind::Denied { .. } => return None,
            LockEventKind::Released { .. } => "released",
            LockEventKind::Forced { .. } => "forced",
            LockEventKind::Transferred { .. } => "transferred",
            LockEventKind::Expired => "expired",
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
    /// The circuit breaker of an upstream server has changed state.
    Breaker {
        /// The server's address.
        upstream: &'a str,
        /// `closed`, `open` or `half_open`.
        state: &'a str,
        /// The server's last failure.
        reason: &'a str,
    },
    /// `count` events were dropped at this point, because they arrived faster than they could be published.
    Dropped { count: u64 },
}

/// The client that caused an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventClient {
    /// The client's ID in Lockgate.
    pub session: u64,
    /// The client's user name.
    pub user: Arc<[u8]>,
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
