//! The events that a line receives and the actions that it returns.

use std::sync::Arc;

use super::rank::{Place, Rank};
use crate::domain::{CallId, Fence, Level, Moment, OwnerId, PlainLease};

/// A granted lock. Lockgate renews or gives back a grant only by comparing the whole value.
/// Repeats share the fence and the owner, so matching on those could free a lock that a client has just been granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token; 0 for a `SET NX`, which has none.
    pub fence: Fence,
    /// What the key holds.
    pub value: Arc<[u8]>,
}

/// The identity behind a call. An actor's newer call replaces its older one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Actor {
    /// The owner that a `LOCK.*` call names.
    Owner(OwnerId),
    /// A `SET NX` call. Many clients write the same value, so each call is its own actor.
    Call(CallId),
    /// A `SET NX` poller with a ticket, identified by its value on any connection.
    Poller(Arc<[u8]>),
}

/// What a grant writes to the key.
#[derive(Debug, Clone)]
pub enum Form {
    /// A lock of `LOCK.*`.
    Lock {
        /// Its owner.
        owner: OwnerId,
        /// The requested lease, in ms.
        lease_ms: u64,
        /// Metadata stored in the lock's value.
        meta: Arc<[u8]>,
    },
    /// Exactly what a `SET NX` writes.
    Plain {
        /// The value.
        value: Arc<[u8]>,
        /// Its expiry.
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

    /// The lease in ms from the grant; `None` where it has none, or ends at a time of day.
    pub fn lease_ms(&self) -> Option<u64> {
        match self {
            Form::Lock { lease_ms, .. } => Some(*lease_ms),
            Form::Plain { lease: PlainLease::Ms(ms), .. } => Some(*ms),
            Form::Plain { .. } => None,
        }
    }
}

/// One `LOCK.ACQUIRE` or `SET NX`.
#[derive(Debug, Clone)]
pub struct AskedFor {
    /// Its unique id.
    pub call: CallId,
    /// Who asks.
    pub actor: Actor,
    /// What it would write.
    pub form: Form,
    /// Its priority.
    pub level: Level,
    /// `false` without a wait: a refusal is the answer.
    pub may_wait: bool,
    /// For how long a refused poller's place is kept, in ms; 0 for not at all.
    pub ticket_ms: u64,
    /// The queue limit of this key, if a rule overrides the default.
    pub queue_max: Option<u64>,
    /// The place it had elsewhere; `None` for a newcomer.
    pub place: Option<Place>,
    /// The deadline, for listings only. The call's own timer enforces it.
    pub deadline: Option<Moment>,
}

impl AskedFor {
    /// Its size in bytes, without the key.
    pub fn bytes(&self) -> usize {
        match &self.form {
            Form::Lock { owner, meta, .. } => owner.as_bytes().len() + meta.len(),
            Form::Plain { value, .. } => value.len(),
        }
    }
}

impl Actor {
    /// How long its name is, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Actor::Owner(owner) => owner.as_bytes().len(),
            Actor::Call(_) => 0,
            Actor::Poller(value) => value.len(),
        }
    }
}

/// A waiter whom a script may grant the lock to.
#[derive(Debug, Clone)]
pub struct Offer {
    /// Its call.
    pub call: CallId,
    /// Its rank.
    pub rank: Rank,
    /// Its level.
    pub level: Level,
    /// What it asks for.
    pub form: Form,
    /// The lease of an unconfirmed claim for it, in ms.
    pub claim_ms: u64,
}

/// Whom a script may grant to, and what was known when it was sent.
#[derive(Debug, Clone, Default)]
pub struct Turn {
    /// This node's best waiters, best first. The script registers the best one that it does not grant to.
    pub offers: Vec<Offer>,
    /// When it was decided.
    pub at: Moment,
    /// Tries sent after this time may still be in flight, so the script keeps their registrations.
    pub knows_until: Moment,
    /// See [`Sent::epoch`].
    pub epoch: u64,
    /// A call registered under this node's name but unknown here. An earlier run of the node left it, possibly with a
    /// different clock.
    pub left_over: Option<CallId>,
    /// See [`Sent::line`].
    pub line: u64,
}

impl Turn {
    /// What comes back with the script's reply.
    pub fn sent(&self) -> Sent {
        Sent { offered: self.offers.iter().map(|offer| offer.call).collect(), epoch: self.epoch, line: self.line }
    }
}

/// What was sent along with a script.
#[derive(Debug, Clone, Default)]
pub struct Sent {
    /// The waiters it could have granted to.
    pub offered: Vec<CallId>,
    /// The registration epoch when it was sent. Detects replies that were reordered between links.
    pub epoch: u64,
    /// The number of the line that sent it; 0 for none. A line that failed is followed by another, which knows nothing of it.
    pub line: u64,
}

/// How a call ranks if it has to wait.
#[derive(Debug, Clone, Copy)]
pub struct Standing {
    /// Its first call.
    pub first_call: CallId,
    /// Its arrival, Unix time of the upstream in µs; `None` means now.
    pub arrival_us: Option<u64>,
    /// By how much one level outweighs waiting, in µs; 0 for strict levels.
    pub promote_after_us: u64,
    /// A refusal registers it if it is the node's best waiter.
    pub waits: bool,
    /// The lease of an unconfirmed claim for it, in ms.
    pub claim_ms: u64,
}

/// A held lock as a script saw it.
#[derive(Debug, Clone)]
pub struct Seen {
    /// The whole value.
    pub value: Arc<[u8]>,
    /// The rest of the lease in ms; `None` where it has no expiry.
    pub left_ms: Option<u64>,
    /// The call of this node that the value names.
    pub ours: Option<Named>,
    /// The owner that holds it by `LOCK.*`; `None` for a claim or a plain value.
    pub by: Option<OwnerId>,
}

/// A call of this node, as the value of a lock names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Named {
    /// The call.
    pub call: CallId,
    /// The fence it holds the lock under.
    pub fence: Fence,
    /// It only repeated: an older call of its owner was granted this fence.
    pub is_repeat: bool,
    /// It is a claim, which has no holder until it is confirmed.
    pub is_claim: bool,
}

/// Whom a script gave the lock to.
#[derive(Debug, Clone)]
pub enum Handed {
    /// A waiter of this node has it.
    To {
        /// Its call.
        call: CallId,
        /// The grant.
        grant: Grant,
    },
    /// The key holds a claim.
    Claimed {
        /// The call of this node that is to confirm it; `None` where it is another node's.
        call: Option<CallId>,
        /// The whole value.
        value: Arc<[u8]>,
    },
}

/// The call of this node that is registered upstream after a script.
pub type Registered = Option<CallId>;

/// The result of a call's own try.
#[derive(Debug, Clone)]
pub enum Tried {
    /// The key was free and is the caller's.
    Granted {
        /// The grant.
        grant: Grant,
        /// Reported only if the key has waiters on some node.
        registered: Option<Registered>,
    },
    /// The owner already held it.
    Repeated {
        /// Same fence, the caller's value.
        grant: Grant,
        /// The whole value until then.
        before: Arc<[u8]>,
        /// It was a claim, so no client had received its fence.
        was_claim: bool,
        /// Which call of this node that named.
        ours: Option<Named>,
    },
    /// The key was free and went to a waiter before the caller.
    HandedOver {
        /// To whom.
        handed: Handed,
        /// The call registered afterwards.
        registered: Registered,
        /// The upstream's clock, Unix time in µs.
        arrival_us: u64,
    },
    /// Another holds it.
    Refused {
        /// The holder.
        seen: Seen,
        /// The call registered afterwards; `None` where the script did not look.
        registered: Option<Registered>,
        /// The upstream's clock, Unix time in µs.
        arrival_us: u64,
    },
    /// It is refused and nothing more is known: a `SET NX` that does not wait.
    NotSet,
    /// The upstream answered with an error.
    Failed {
        /// The whole error line.
        line: Arc<str>,
        /// The error is temporary (LOADING, for example), so a call that may wait retries.
        passes: bool,
    },
    /// The upstream is unreachable and the try was not sent.
    NotReached(Arc<str>),
    /// The try went out, its reply is lost: it may have been granted.
    Lost(Arc<str>),
}

/// The result of a RELEASE.
#[derive(Debug, Clone)]
pub enum Released {
    /// The key was free or is free now.
    Freed {
        /// Who has it next.
        handed: Option<Handed>,
        /// The registered call; `None` if the key has no waiters on any node.
        registered: Option<Registered>,
    },
    /// Nothing changed.
    Kept,
    /// The reply is lost: the key may be free, or the waiter's.
    Lost,
}

/// The result of a hand-over.
#[derive(Debug, Clone)]
pub enum Handing {
    /// The key was free and went to a waiter.
    To {
        /// Who.
        handed: Handed,
        /// The call registered afterwards.
        registered: Registered,
    },
    /// The claim is a lock now.
    Confirmed {
        /// What the waiter has.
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
    /// Another holds it.
    Held {
        /// The holder.
        seen: Seen,
        /// The call registered afterwards.
        registered: Registered,
    },
    /// The upstream answered with an error.
    Failed {
        /// The whole error line.
        line: Arc<str>,
        /// The key is not a lock, so waiting is pointless.
        is_final: bool,
    },
    /// The upstream is unreachable and the script was not sent.
    NotReached,
    /// The reply is lost.
    Lost,
}

/// What happened.
#[derive(Debug, Clone)]
pub enum Event {
    /// A call arrives.
    Asks(AskedFor),
    /// A call retries after [`Action::TryLater`] or [`Action::GoOn`].
    TriesAgain(CallId),
    /// A call's own try has returned.
    Tried {
        /// The call.
        call: CallId,
        /// What the script was sent with.
        sent: Sent,
        /// The result.
        outcome: Tried,
    },
    /// The client has gone, or no longer wants to wait.
    Leaves(CallId),
    /// The call's deadline has passed, or it blocks later commands. A poller keeps its place with a ticket.
    TimesOut(CallId),
    /// The call is the victim of a deadlock.
    Aborts {
        /// The call.
        call: CallId,
        /// The whole error line for its client. A `SET NX` gets nil instead.
        line: Arc<str>,
    },
    /// A client cancels this owner's wait.
    Cancels(Arc<[u8]>),
    /// A waiter's level changes; its arrival time stays.
    Promotes {
        /// The owner it shows.
        owner: Arc<[u8]>,
        /// Its level from here on.
        level: Level,
    },
    /// A RELEASE is about to be sent.
    Releases {
        /// The releasing owner; `None` for a forced release.
        owner: Option<OwnerId>,
    },
    /// A RELEASE has returned.
    Released {
        /// The owner whose calls end with it. `None` if the release failed or named a stale fence.
        ends_calls_of: Option<OwnerId>,
        /// What the script was sent with.
        sent: Sent,
        /// The result.
        outcome: Released,
    },
    /// The owner released the key through another node, which ends its earlier calls.
    ReleasedElsewhere {
        /// Who.
        owner: OwnerId,
        /// When, Unix time of the upstream in µs. Later calls are not affected.
        at_us: u64,
    },
    /// A grant is given back because no client received it, or because its connection has closed.
    GivesBack {
        /// The whole value.
        value: Arc<[u8]>,
        /// Its lease in ms: after that it is gone by itself.
        lease_ms: u64,
    },
    /// The holder set a new lease.
    Extended {
        /// The lease in ms from now.
        lease_ms: u64,
    },
    /// A hand-over has returned.
    HandedOver {
        /// What the script was sent with.
        sent: Sent,
        /// The result.
        outcome: Handing,
    },
    /// The watch link has read the key and will report its next change.
    Observed {
        /// The holder; `None` if the key is free.
        seen: Option<Seen>,
        /// The call of this node that is registered upstream.
        registered: Registered,
    },
    /// The watch link was already tracking the key before this line existed.
    Watched,
    /// Change notifications have stopped.
    Unwatched,
    /// The key may have changed.
    Hint,
    /// Time has passed.
    Tick,
    /// All waits end: the node is shutting down, or queues were disabled.
    ShutsDown,
}

impl Event {
    /// The number of the line that sent the script whose reply this is; `None` for everything else.
    pub fn sent_by(&self) -> Option<u64> {
        match self {
            Event::Tried { sent, .. } | Event::Released { sent, .. } | Event::HandedOver { sent, .. } => {
                Some(sent.line).filter(|line| *line > 0)
            }
            _ => None,
        }
    }

    /// What a waiter of this node has been granted by it.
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

/// How a call ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// It has the lock.
    Granted {
        /// The fence and the value.
        grant: Grant,
        /// `false` if the owner had received this fence before, so that the hold must outlive this call.
        is_new: bool,
    },
    /// It has not.
    NotGranted,
    /// The queue is full.
    QueueFull {
        /// How many wait.
        waiting: usize,
    },
    /// The upstream's error line.
    Failed(Arc<str>),
    /// The upstream was not reached: nothing of the call has run.
    Unreached(Arc<str>),
    /// The upstream did not answer: what was sent may have run.
    Unavailable(Arc<str>),
    /// The node is shutting down, or queues were disabled.
    ShuttingDown,
}

/// What a hand-over is for, besides looking at the key.
#[derive(Debug, Clone)]
pub enum Task {
    /// Just look.
    Look,
    /// Take this whole value back.
    TakeBack(Arc<[u8]>),
    /// Make a claim the lock of its waiter.
    Confirm {
        /// The whole value of the claim.
        claim: Arc<[u8]>,
        /// Its waiter.
        offer: Offer,
    },
}

/// What the coordinator must do.
#[derive(Debug, Clone)]
pub enum Action {
    /// The call's own try goes out, on its client's link.
    Try {
        /// The call.
        call: CallId,
        /// How it would rank among the waiters.
        standing: Standing,
        /// Whom a free key may go to instead.
        turn: Turn,
    },
    /// The call retries after a pause.
    TryLater {
        /// The call.
        call: CallId,
        /// The pause in ms.
        after_ms: u64,
    },
    /// The try of the owner's older call has returned: this one's may go out.
    GoOn(CallId),
    /// The call ends.
    Answer {
        /// The call.
        call: CallId,
        /// How.
        answer: Answer,
    },
    /// The RELEASE goes out.
    Release(Turn),
    /// A hand-over goes out on Lockgate's own link. At most one a line.
    HandOver {
        /// What for.
        task: Task,
        /// Whom a free key may go to.
        turn: Turn,
    },
}
