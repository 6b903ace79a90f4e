//! The events that a `WaitQueue` receives and the actions that it returns.

use std::sync::Arc;

use super::rank::{Place, Rank};
use crate::domain::{CallId, Fence, Level, Moment, OwnerId, PlainLease};

/// A granted lock. Renewing or undoing a grant always compares the full value.
/// Repeated calls of an owner share the fence and the owner, so matching on those could free a lock that a client was just granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token; 0 for a `SET NX`, which has none.
    pub fence: Fence,
    /// The full value stored in the key.
    pub value: Arc<[u8]>,
}

/// The identity behind a call. An actor's newer call replaces its older one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Actor {
    /// The owner that a `LOCK.*` call names.
    Owner(OwnerId),
    /// A `SET NX` call. Many clients write the same value, so each call is its own actor.
    Call(CallId),
    /// A polling `SET NX` client with a ticket, identified by its value on any connection.
    Poller(Arc<[u8]>),
}

/// What a grant writes to the key.
#[derive(Debug, Clone)]
pub enum Form {
    /// A `LOCK.*` lock.
    Lock {
        owner: OwnerId,
        /// The requested lease, in ms.
        lease_ms: u64,
        /// Metadata stored in the lock's value.
        meta: Arc<[u8]>,
    },
    /// The unmodified value and expiry of a `SET NX`.
    Plain {
        value: Arc<[u8]>,
        lease: PlainLease,
    },
}

impl Form {
    /// The owner shown in listings.
    pub fn shown_owner(&self) -> &[u8] {
        match self {
            Form::Lock { owner, .. } => owner.as_bytes(),
            Form::Plain { value, .. } => value,
        }
    }

    /// The metadata shown in listings; empty for a `SET NX`.
    pub fn shown_meta(&self) -> &[u8] {
        match self {
            Form::Lock { meta, .. } => meta,
            Form::Plain { .. } => b"",
        }
    }

    /// The lease in ms, counted from the grant; `None` if there is no expiry or an absolute one.
    pub fn lease_ms(&self) -> Option<u64> {
        match self {
            Form::Lock { lease_ms, .. } => Some(*lease_ms),
            Form::Plain { lease: PlainLease::Ms(ms), .. } => Some(*ms),
            Form::Plain { .. } => None,
        }
    }
}

/// One `LOCK.ACQUIRE` or `SET NX` request.
#[derive(Debug, Clone)]
pub struct AskedFor {
    pub call: CallId,
    pub actor: Actor,
    pub form: Form,
    /// The priority level.
    pub level: Level,
    /// If `false`, a refused attempt is answered immediately instead of queued.
    pub may_wait: bool,
    /// How long a refused poller keeps its queue position, in ms; 0 disables tickets.
    pub ticket_ms: u64,
    /// The queue limit of this key, if a rule overrides the default.
    pub queue_max: Option<u64>,
    /// A queue position carried over from elsewhere; `None` for a new arrival.
    pub place: Option<Place>,
    /// The deadline, for listings only. The call's own timer enforces it.
    pub deadline: Option<Moment>,
}

impl AskedFor {
    /// The size of the owner, metadata or value in bytes. Excludes the key.
    pub fn bytes(&self) -> usize {
        match &self.form {
            Form::Lock { owner, meta, .. } => owner.as_bytes().len() + meta.len(),
            Form::Plain { value, .. } => value.len(),
        }
    }
}

impl Actor {
    /// The length of the actor's name in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Actor::Owner(owner) => owner.as_bytes().len(),
            Actor::Call(_) => 0,
            Actor::Poller(value) => value.len(),
        }
    }
}

/// A waiter that a script may grant the lock to.
#[derive(Debug, Clone)]
pub struct Offer {
    pub call: CallId,
    pub rank: Rank,
    pub level: Level,
    pub form: Form,
    /// The lease of an unconfirmed claim for this waiter, in ms.
    pub claim_ms: u64,
}

/// Input to a script's grant step: the waiters that it may grant to, and what the node knew when it sent the script.
#[derive(Debug, Clone, Default)]
pub struct Turn {
    /// This node's best waiters, best first. The script registers the best one that it does not grant to.
    pub offers: Vec<Offer>,
    /// When the script was sent, by the node's clock.
    pub at: Moment,
    /// Attempts sent after this time may still be in flight, so the script keeps their registrations.
    pub knows_until: Moment,
    /// See [`SentScript::epoch`].
    pub epoch: u64,
    /// A call registered under this node's name but unknown here. An earlier run of the node left it, possibly with a
    /// different clock.
    pub left_over: Option<CallId>,
    /// See [`SentScript::queue_id`].
    pub line: u64,
}

impl Turn {
    /// The context that must be passed back to the queue with the script's reply.
    pub fn sent(&self) -> Sent {
        Sent { offered: self.offers.iter().map(|offer| offer.call).collect(), epoch: self.epoch, line: self.line }
    }
}

/// The context of a script in flight, passed back to the queue with its reply.
#[derive(Debug, Clone, Default)]
pub struct Sent {
    /// The waiters that the script may grant to.
    pub offered: Vec<CallId>,
    /// The registration epoch when the script was sent. Detects replies that were reordered between links.
    pub epoch: u64,
    /// The ID of the queue that sent the script; 0 for none. A queue that replaces a failed one does not know its predecessor's scripts.
    pub line: u64,
}

/// The values from which the acquire script computes the caller's rank.
#[derive(Debug, Clone, Copy)]
pub struct Standing {
    /// The actor's first call, which breaks ties.
    pub first_call: CallId,
    /// The arrival time by the upstream's clock, Unix time in µs; `None` uses the time at which the script runs.
    pub arrival_us: Option<u64>,
    /// The waiting time that is worth one priority level, in µs; 0 for strict levels.
    pub promote_after_us: u64,
    /// Whether a refusal registers the call upstream if it is the node's best waiter.
    pub waits: bool,
    /// The lease of an unconfirmed claim for this call, in ms.
    pub claim_ms: u64,
}

/// A held lock, as read by a script or the watch link.
#[derive(Debug, Clone)]
pub struct Seen {
    /// The key's full value.
    pub value: Arc<[u8]>,
    /// The remaining lease in ms; `None` if the key has no expiry.
    pub left_ms: Option<u64>,
    /// The call of this node that the value names.
    pub ours: Option<Named>,
    /// The owner of a `LOCK.*` hold; `None` for a claim or a `SET NX` value.
    pub by: Option<OwnerId>,
}

/// A call of this node that is named in a lock's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Named {
    pub call: CallId,
    pub fence: Fence,
    /// The call repeated an existing hold: an older call of the same owner was granted this fence.
    pub is_repeat: bool,
    /// The value is a claim, which has no holder until it is confirmed.
    pub is_claim: bool,
}

/// The waiter that a script gave the lock to.
#[derive(Debug, Clone)]
pub enum Handed {
    /// A waiter of this node was granted the lock.
    To {
        call: CallId,
        grant: Grant,
    },
    /// The script wrote a claim, which the waiter's node must confirm.
    Claimed {
        /// The call of this node that must confirm the claim; `None` if the claim is for another node.
        call: Option<CallId>,
        /// The claim's full value.
        value: Arc<[u8]>,
    },
}

/// The call of this node that is registered upstream after a script.
pub type Registered = Option<CallId>;

/// The result of a call's attempt, that is, of its acquire script.
#[derive(Debug, Clone)]
pub enum Tried {
    /// The key was free and was granted to the caller.
    Granted {
        grant: Grant,
        /// The registered call. Reported only if the key has waiters on some node.
        registered: Option<Registered>,
    },
    /// The owner already held the lock.
    Repeated {
        /// The existing fence with the caller's value.
        grant: Grant,
        /// The full value that the script replaced.
        before: Arc<[u8]>,
        /// The replaced value was a claim, so no client had received its fence.
        was_claim: bool,
        /// The call of this node that the replaced value named.
        ours: Option<Named>,
    },
    /// The key was free and went to a waiter that ranks ahead of the caller.
    HandedOver {
        handed: Handed,
        /// The call registered afterwards.
        registered: Registered,
        /// The upstream's clock, Unix time in µs.
        arrival_us: u64,
    },
    /// Another owner holds the lock.
    Refused {
        seen: Seen,
        /// The call registered afterwards; `None` if the script did not read the registration.
        registered: Option<Registered>,
        /// The upstream's clock, Unix time in µs.
        arrival_us: u64,
    },
    /// A `SET NX` that does not wait was refused. The script reports nothing else.
    NotSet,
    /// The upstream replied with an error.
    Failed {
        line: Arc<str>,
        /// The error is temporary (LOADING, for example), so a call that may wait retries.
        passes: bool,
    },
    /// The upstream is unreachable and the attempt was not sent.
    NotReached(Arc<str>),
    /// The attempt was sent and its reply was lost, so the lock may have been granted.
    Lost(Arc<str>),
}

/// The result of a RELEASE.
#[derive(Debug, Clone)]
pub enum Released {
    /// The key was free or is free now.
    Freed {
        /// The next holder, if the script handed the lock over.
        handed: Option<Handed>,
        /// The registered call; `None` if the key has no waiters on any node.
        registered: Option<Registered>,
    },
    /// The script changed nothing.
    Kept,
    /// The reply was lost: the key may be free or handed over to a waiter.
    Lost,
}

/// The result of the hand-over script.
#[derive(Debug, Clone)]
pub enum Handing {
    /// The key was free and went to a waiter.
    To {
        handed: Handed,
        /// The call registered afterwards.
        registered: Registered,
    },
    /// The claim was converted into a hold.
    Confirmed {
        grant: Grant,
        /// The call registered afterwards.
        registered: Registered,
    },
    /// The key is free and has no waiters.
    Free {
        /// The call registered afterwards.
        registered: Registered,
    },
    /// The absolute expiry that the call asked for has passed by the upstream's clock, so the call ends. Its claim
    /// is still in the key.
    Over {
        /// The call registered afterwards.
        registered: Registered,
    },
    /// The key is held.
    Held {
        seen: Seen,
        /// The call registered afterwards.
        registered: Registered,
    },
    /// The upstream replied with an error.
    Failed {
        line: Arc<str>,
        /// The key is not a lock, so waiting is pointless.
        is_final: bool,
    },
    /// The upstream is unreachable and the script was not sent.
    NotReached,
    /// The reply was lost, so the script may have run.
    Lost,
}

/// An input to [`WaitQueue::step`](super::WaitQueue::step).
#[derive(Debug, Clone)]
pub enum Event {
    /// A new call arrives.
    Asks(AskedFor),
    /// A call retries after [`Action::RetryLater`] or [`Action::ResumeAttempt`].
    TriesAgain(CallId),
    /// The reply to a call's attempt has arrived.
    Tried {
        call: CallId,
        sent: Sent,
        outcome: Tried,
    },
    /// The client has disconnected or stopped waiting.
    Leaves(CallId),
    /// The call's deadline has passed, or the call blocks later commands. A poller keeps its position with a ticket.
    TimesOut(CallId),
    /// The call is the victim of a deadlock.
    Aborts {
        call: CallId,
        /// The error reply for the client. A `SET NX` gets nil instead.
        line: Arc<str>,
    },
    /// A client cancels this owner's wait.
    Cancels(Arc<[u8]>),
    /// A waiter's level changes; its arrival time stays.
    Promotes {
        /// The waiter's owner, as shown in listings.
        owner: Arc<[u8]>,
        level: Level,
    },
    /// A RELEASE is about to be sent.
    Releases {
        /// The releasing owner; `None` for a forced release.
        owner: Option<OwnerId>,
    },
    /// The reply to a RELEASE has arrived.
    Released {
        /// The owner whose pending calls the release ends. `None` if the release failed or named a stale fence.
        ends_calls_of: Option<OwnerId>,
        sent: Sent,
        outcome: Released,
    },
    /// The owner released the key through another node, which ends the owner's earlier calls.
    ReleasedElsewhere {
        owner: OwnerId,
        /// The time of the release by the upstream's clock, Unix time in µs. Later calls are not affected.
        at_us: u64,
    },
    /// A grant must be undone, because no client received it or because its connection has closed.
    GivesBack {
        /// The grant's full value.
        value: Arc<[u8]>,
        /// The grant's lease in ms. After that the key has expired and needs no undo.
        lease_ms: u64,
    },
    /// The holder set a new lease.
    Extended {
        /// The lease in ms from now.
        lease_ms: u64,
    },
    /// The reply to a hand-over script has arrived.
    HandedOver {
        sent: Sent,
        outcome: Handing,
    },
    /// The watch link has read the key and will report its next change.
    Observed {
        /// The holder; `None` if the key is free.
        seen: Option<Seen>,
        /// The call of this node that is registered upstream.
        registered: Registered,
    },
    /// The watch link was already tracking the key before this queue existed.
    Watched,
    /// Change notifications have stopped.
    Unwatched,
    /// The key may have changed.
    Hint,
    /// The timer has fired.
    Tick,
    /// All waits end: the node is shutting down, or queues were disabled.
    ShutsDown,
}

impl Event {
    /// For a script reply, the ID of the queue that sent the script; `None` for other events.
    pub fn sent_by(&self) -> Option<u64> {
        match self {
            Event::Tried { sent, .. } | Event::Released { sent, .. } | Event::HandedOver { sent, .. } => {
                Some(sent.line).filter(|line| *line > 0)
            }
            _ => None,
        }
    }

    /// The grant that this event reports for a call of this node, if any.
    pub fn grant(&self) -> Option<&Grant> {
        match self {
            Event::Tried { outcome: Tried::Granted { grant, .. }, .. }
            | Event::Tried { outcome: Tried::HandedOver { handed: Handed::To { grant, .. }, .. }, .. }
            | Event::Released { outcome: Released::Freed { handed: Some(Handed::To { grant, .. }), .. }, .. }
            | Event::HandedOver { outcome: Handing::To { handed: Handed::To { grant, .. }, .. }, .. }
            | Event::HandedOver { outcome: Handing::Confirmed { grant, .. }, .. } => Some(grant),
            _ => None,
        }
    }
}

/// The final result of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    Granted {
        grant: Grant,
        /// `false` if the owner had received this fence before, in which case the hold must outlive this call.
        is_new: bool,
    },
    NotGranted,
    /// The queue is full.
    QueueFull {
        waiting: usize,
    },
    /// The upstream's error line.
    Failed(Arc<str>),
    /// The upstream was not reached, so no script of the call has run.
    Unreached(Arc<str>),
    /// The upstream did not reply, so the call's script may have run.
    Unavailable(Arc<str>),
    /// The node is shutting down, or queues were disabled.
    ShuttingDown,
}

/// What the hand-over script does before it gives a free key to the best waiter.
#[derive(Debug, Clone)]
pub enum Task {
    /// Only check the key.
    Look,
    /// Remove the key if it has exactly this value.
    TakeBack(Arc<[u8]>),
    /// Convert a claim into a hold of its waiter.
    Confirm {
        /// The claim's full value.
        claim: Arc<[u8]>,
        offer: Offer,
    },
}

/// An effect that the caller of `WaitQueue::step` must carry out.
#[derive(Debug, Clone)]
pub enum Action {
    /// Send the call's attempt on its client's link.
    Try {
        call: CallId,
        standing: Standing,
        /// The waiters that a free key may go to instead of the caller.
        turn: Turn,
    },
    /// Retry the call after a pause.
    TryLater {
        call: CallId,
        after_ms: u64,
    },
    /// Retry the call immediately: its owner's older attempt has returned, or its owner got the lock through another call.
    GoOn(CallId),
    /// Deliver the call's final result.
    Answer {
        call: CallId,
        answer: Answer,
    },
    /// Send the RELEASE script.
    Release(Turn),
    /// Send the hand-over script under Lockgate's own identity. A queue has at most one in flight.
    HandOver {
        task: Task,
        turn: Turn,
    },
}
