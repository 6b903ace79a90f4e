//! The events of a lock's history, as they are recorded and as they are read.

use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::MonotonicTime;
use lockgate_core::mode::LockMode;
use lockgate_locks::events::EndedWait;
use lockgate_node::hold_id::HoldId;
use lockgate_telemetry::events::{LockCallOutcome, OtherHolder};

/// Refused attempts are not among these, because a single polling client would displace all other events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryKind {
    Acquired,
    Released,
    Forced,
    Transferred,
    /// As recorded: the lease ended, and this node saw no release. The timeline checks that against the other nodes' events.
    Expired,
    Lost,
    Timeout,
    Cancelled,
    Deadlock,
    /// A release or extension came after the lease had ended.
    Overrun,
    /// An overrun during which another owner had the lock.
    Overlap,
    Superseded,
    /// A peer has ended the hold, or may have. It is never shown, and stands in for that peer's event once the peer has stopped.
    EndedByPeer,
    /// Follows the grant of a counted hold, with its mode in place of an owner. The timeline moves that into the grant.
    Permits,
}

impl HistoryKind {
    /// Indexed by discriminant.
    pub const ALL: [(HistoryKind, &'static str); 14] = [
        (HistoryKind::Acquired, "acquired"),
        (HistoryKind::Released, "released"),
        (HistoryKind::Forced, "forced"),
        (HistoryKind::Transferred, "transferred"),
        (HistoryKind::Expired, "expired"),
        (HistoryKind::Lost, "lost"),
        (HistoryKind::Timeout, "timeout"),
        (HistoryKind::Cancelled, "cancelled"),
        (HistoryKind::Deadlock, "deadlock"),
        (HistoryKind::Overrun, "overrun"),
        (HistoryKind::Overlap, "overlap"),
        (HistoryKind::Superseded, "superseded"),
        (HistoryKind::EndedByPeer, "ended_by_peer"),
        (HistoryKind::Permits, "permits"),
    ];

    pub fn ends_hold(self) -> bool {
        use HistoryKind::{EndedByPeer, Expired, Forced, Lost, Released, Transferred};
        matches!(self, Released | Forced | Transferred | Expired | Lost | EndedByPeer)
    }

    pub fn begins_or_ends_hold(self) -> bool {
        matches!(self, HistoryKind::Acquired | HistoryKind::Permits) || self.ends_hold()
    }

    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    pub fn parse(name: &[u8]) -> Option<Self> {
        Self::ALL.iter().find(|(_, known)| known.as_bytes() == name).map(|(kind, _)| *kind)
    }
}

/// An event to record. For the end of a hold, what is unknown is taken from its grant when the history is read.
#[derive(Debug, Clone, Copy)]
pub struct HistoryEvent<'a> {
    pub kind: HistoryKind,
    pub at: MonotonicTime,
    /// Empty if unknown.
    pub owner: &'a [u8],
    /// Not needed for the grant of a `SET NX`, whose owner determines it.
    pub hold: Option<HoldId>,
    /// How long the call waited or the hold lasted.
    pub elapsed_us: Option<u64>,
    pub client: Option<&'a ClientLabel>,
}

impl<'a> HistoryEvent<'a> {
    pub fn new(kind: HistoryKind, owner: &'a [u8], at: MonotonicTime) -> Self {
        HistoryEvent { kind, at, owner, hold: None, elapsed_us: None, client: None }
    }

    /// `None` if the wait has ended with a grant or an error.
    pub fn of_wait(wait: &EndedWait<'a>, at: MonotonicTime) -> Option<Self> {
        let kind = match wait.outcome {
            LockCallOutcome::TimedOut => HistoryKind::Timeout,
            LockCallOutcome::Cancelled => HistoryKind::Cancelled,
            LockCallOutcome::Superseded => HistoryKind::Superseded,
            _ => return None,
        };
        Some(HistoryEvent {
            elapsed_us: Some(wait.waited_us),
            client: Some(wait.client),
            ..Self::new(kind, wait.owner, at)
        })
    }
}

/// An event that was read from the history of `node`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryEntry {
    pub kind: HistoryKind,
    /// Unix time.
    pub at_us: u64,
    pub owner: Vec<u8>,
    pub hold: Option<HoldId>,
    pub elapsed_ms: Option<u64>,
    pub client: ClientLabel,
    pub node: Arc<str>,
    /// The other holder of an overlap, if known.
    pub other: Option<OtherHolder>,
    /// The Unix time at which the first lease of a grant ends. Only the audit log has it.
    pub lease_end_us: Option<u64>,
    /// Set for the grant of a counted hold.
    pub counted: Option<LockMode>,
}

impl HistoryEntry {
    /// An event whose owner, duration and client are unknown.
    pub fn new(kind: HistoryKind, at_us: u64, hold: Option<HoldId>, node: &Arc<str>) -> Self {
        let owner = Vec::new();
        let client = ClientLabel::default();
        let node = node.clone();
        HistoryEntry {
            kind,
            at_us,
            owner,
            hold,
            elapsed_ms: None,
            client,
            node,
            other: None,
            lease_end_us: None,
            counted: None,
        }
    }
}
