//! What has happened to locks and among nodes, and who is told of it. `Happened` is made in one place, where the outcome is known; all that
//! keeps or passes on anything about it (statistics, slow log, events) takes it from there.

mod attribution;
mod deed;
mod hub;
mod outbox;
mod text;

pub use deed::Deed;
pub use hub::{Ears, Events, Feed, OutgoingEvent};
pub use outbox::{WebhookBatch, WebhookOutbox};
pub use text::{of_notice, shown};

use std::sync::Arc;

use crate::domain::{Fence, Level, LockKey};

/// How a call for a lock ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// With the lock.
    Granted,
    /// At once, without it: another holds it, or the queue is full.
    Refused,
    /// Its wait was over.
    TimedOut,
    /// Cancelled, released, unblocked, taken over by the owner's newer call, or its client left.
    Cancelled,
    /// With an error.
    Failed,
}

/// What has happened.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum What<'a> {
    /// A call does not get the lock at once, and waits.
    Queued {
        /// Its level.
        level: Level,
    },
    /// A call got the lock, or its holder asked for it again.
    Acquired {
        /// How long the call had waited, in µs; `None` where it could not wait.
        waited_us: Option<u64>,
        /// The lease, in ms; `None` where it has no end.
        lease_ms: Option<u64>,
    },
    /// A call for locks has come. Of several keys, the first stands for all.
    Asked {
        /// The rule that it falls under, as it was written.
        rule: Option<&'a str>,
    },
    /// It has ended.
    Ended {
        /// How.
        how: End,
        /// How long after it came, in µs.
        took_us: u64,
        /// It could wait.
        may_wait: bool,
        /// The rule that it falls under, as it was written.
        rule: Option<&'a str>,
    },
    /// A lock that was let go of, or found free, went to the next who waited.
    HandedOver {
        /// How long after that, in µs.
        took_us: u64,
    },
    /// Somebody came to release it, and its lease was over.
    FoundOver,
    /// The holder let go of it.
    Released {
        /// For how long it was held, in µs, where that is known.
        held_us: Option<u64>,
    },
    /// It was taken from its holder (`LOCK.FORCE`).
    Forced {
        /// For how long it was held, in µs, where that is known.
        held_us: Option<u64>,
    },
    /// Its holder gave it to another.
    Transferred {
        /// Who holds it now.
        to: &'a [u8],
        /// For how long the one before held it, in µs, where that is known.
        held_us: Option<u64>,
    },
    /// Its lease ended without a release.
    Expired,
    /// A lock that was renewed (`KEEPALIVE`, `EPHEMERAL`) was lost all the same.
    Lost {
        /// `expired`, `taken` or `freed`.
        reason: &'a str,
    },
    /// A call was refused because its user may not make it.
    Denied {
        /// What the client was told.
        why: &'a str,
    },
    /// A cycle of waits was broken by ending the call of this owner.
    Deadlock {
        /// Owners and keys in turn.
        cycle: &'a str,
        /// How the victim was chosen.
        policy: &'a str,
    },
}

impl What<'_> {
    /// As the audit names it; `None` for what it does not hold: who waits has changed nothing.
    fn audited_name(&self) -> Option<&'static str> {
        match self {
            What::Denied { .. } => Some("denied"),
            What::Queued { .. } | What::Ended { .. } => None,
            what => what.name(),
        }
    }

    /// As events name it; `None` for what is counted only.
    pub fn name(&self) -> Option<&'static str> {
        Some(match self {
            What::Queued { .. } => "queued",
            What::Acquired { .. } => "acquired",
            What::Ended { how: End::TimedOut, .. } => "timeout",
            What::Ended { how: End::Cancelled, may_wait: true, .. } => "cancelled",
            What::Asked { .. }
            | What::Ended { .. }
            | What::HandedOver { .. }
            | What::FoundOver
            | What::Denied { .. } => return None,
            What::Released { .. } => "released",
            What::Forced { .. } => "forced",
            What::Transferred { .. } => "transferred",
            What::Expired => "expired",
            What::Lost { .. } => "lost",
            What::Deadlock { .. } => "deadlock",
        })
    }
}

/// Something that has happened, and not to a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notice<'a> {
    /// Another node has come.
    NodeUp {
        /// Its name.
        peer: &'a str,
    },
    /// Another node has gone.
    NodeDown {
        /// Its name.
        peer: &'a str,
    },
    /// The breaker of an upstream server stands otherwise.
    Breaker {
        /// Its address.
        upstream: &'a str,
        /// `closed`, `open` or `half_open`.
        state: &'a str,
        /// The server's last failure.
        why: &'a str,
    },
    /// Events came faster than they could be told: so many are missing before this one.
    Dropped {
        /// So many.
        count: u64,
    },
}

/// Who brought it about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct By {
    /// Lockgate's number of the client.
    pub session: u64,
    /// The user that it is.
    pub user: Arc<[u8]>,
}

/// Something that has happened to a lock.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Happened<'a> {
    /// What.
    pub what: What<'a>,
    /// To which lock.
    pub key: &'a LockKey,
    /// Who held it, holds it or asked for it; empty where that is not known.
    pub owner: &'a [u8],
    /// The fence of the hold, where there is one and it is known.
    pub fence: Option<Fence>,
    /// When, Unix time in ms.
    pub at_ms: u64,
    /// Who brought it about, where a client did and that is known.
    pub by: Option<&'a By>,
}
