//! The events that a `WaitQueue` receives and the actions that it returns.

use std::sync::Arc;

use super::rank::{QueuePosition, Rank};
use crate::domain::{CallId, Fence, MonotonicTime, OwnerId, PriorityLevel, SetNxExpiry};

/// A granted lock. Renewing or undoing a grant always compares the full value.
/// Repeated calls of an owner share the fence and the owner, so matching on those could free a lock that a client was just granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token; 0 for a `SET NX`, which has none.
    pub fence: Fence,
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

impl Actor {
    /// The length of the actor's name in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        match self {
            Actor::Owner(owner) => owner.as_bytes().len(),
            Actor::Call(_) => 0,
            Actor::Poller(value) => value.len(),
        }
    }
}

/// What a grant writes to the key.
#[derive(Debug, Clone)]
pub enum ValueSpec {
    /// A `LOCK.*` value, which gets a fence when it is written.
    Lock { owner: OwnerId, lease_ms: u64, meta: Arc<[u8]> },
    /// The unmodified value and expiry of a `SET NX`.
    SetNx { value: Arc<[u8]>, lease: SetNxExpiry },
}

impl ValueSpec {
    /// The owner shown in listings.
    #[inline]
    pub fn display_owner(&self) -> &[u8] {
        match self {
            ValueSpec::Lock { owner, .. } => owner.as_bytes(),
            ValueSpec::SetNx { value, .. } => value,
        }
    }

    /// The metadata shown in listings; empty for a `SET NX`.
    #[inline]
    pub fn display_meta(&self) -> &[u8] {
        match self {
            ValueSpec::Lock { meta, .. } => meta,
            ValueSpec::SetNx { .. } => b"",
        }
    }

    /// The lease in ms, counted from the grant; `None` if there is no expiry or an absolute one.
    #[inline]
    pub fn lease_ms(&self) -> Option<u64> {
        match self {
            ValueSpec::Lock { lease_ms, .. } => Some(*lease_ms),
            ValueSpec::SetNx { lease: SetNxExpiry::AfterMs(ms), .. } => Some(*ms),
            ValueSpec::SetNx { .. } => None,
        }
    }
}

/// One `LOCK.ACQUIRE` or `SET NX` request.
#[derive(Debug, Clone)]
pub struct AcquireRequest {
    pub call: CallId,
    pub actor: Actor,
    pub value_spec: ValueSpec,
    pub level: PriorityLevel,
    /// If `false`, a refused attempt is answered immediately instead of queued.
    pub may_wait: bool,
    /// How long a refused poller keeps its queue position, in ms; 0 disables tickets.
    pub ticket_ms: u64,
    /// The queue limit of this key, if a rule overrides the default.
    pub max_waiters_override: Option<u64>,
    /// A queue position carried over from elsewhere; `None` for a new arrival.
    pub position: Option<QueuePosition>,
    /// The deadline, for listings only. The call's own timer enforces it.
    pub deadline: Option<MonotonicTime>,
}

impl AcquireRequest {
    /// The size of the owner, metadata or value in bytes. Excludes the key.
    pub fn size_bytes(&self) -> usize {
        self.value_spec.display_owner().len() + self.value_spec.display_meta().len()
    }
}

/// A waiter that a script may grant the lock to.
#[derive(Debug, Clone)]
pub struct OfferedWaiter {
    pub call: CallId,
    pub rank: Rank,
    pub level: PriorityLevel,
    pub value_spec: ValueSpec,
    /// The lease of an unconfirmed claim for this waiter, in ms.
    pub claim_ms: u64,
}

/// Input to a script's grant step: the waiters that it may grant to, and what the node knew when it sent the script.
#[derive(Debug, Clone, Default)]
pub struct GrantStep {
    /// This node's best waiters, best first. The script registers the best one that it does not grant to.
    pub offers: Vec<OfferedWaiter>,
    /// When the script was sent, by the node's clock.
    pub sent_at: MonotonicTime,
    /// Attempts sent after this time may still be in flight, so the script keeps their registrations.
    pub attempts_known_until: MonotonicTime,
    /// See [`SentScript::epoch`].
    pub epoch: u64,
    /// A call registered under this node's name but unknown here. An earlier run of the node left it, possibly with a
    /// different clock.
    pub stale_call: Option<CallId>,
    /// See [`SentScript::queue_id`].
    pub queue_id: u64,
}

impl GrantStep {
    /// The context that must be passed back to the queue with the script's reply.
    #[inline]
    pub fn sent_script(&self) -> SentScript {
        let offered = self.offers.iter().map(|offer| offer.call).collect();
        SentScript { offered, epoch: self.epoch, queue_id: self.queue_id }
    }
}

/// The context of a script in flight, passed back to the queue with its reply.
#[derive(Debug, Clone, Default)]
pub struct SentScript {
    /// The waiters that the script may grant to.
    pub(crate) offered: Vec<CallId>,
    /// The registration epoch when the script was sent. Detects replies that were reordered between links.
    pub(crate) epoch: u64,
    /// The ID of the queue that sent the script; 0 for none. A queue that replaces a failed one does not know its predecessor's scripts.
    pub(crate) queue_id: u64,
}

/// The values from which the acquire script computes the caller's rank.
#[derive(Debug, Clone, Copy)]
pub struct RankInput {
    /// The actor's first call, which breaks ties.
    pub first_call: CallId,
    /// The arrival time by the upstream's clock, Unix time in µs; `None` uses the time at which the script runs.
    pub arrival_us: Option<u64>,
    /// The waiting time that is worth one priority level, in µs; 0 for strict levels.
    pub promote_after_us: u64,
    /// Whether a refusal registers the call upstream if it is the node's best waiter.
    pub may_queue: bool,
    /// The lease of an unconfirmed claim for this call, in ms.
    pub claim_ms: u64,
}

/// A held lock, as read by a script or the watch link.
#[derive(Debug, Clone)]
pub struct ObservedLock {
    /// The key's full value.
    pub value: Arc<[u8]>,
    /// The remaining lease in ms; `None` if the key has no expiry.
    pub remaining_ms: Option<u64>,
    /// The call of this node that the value names.
    pub local_call: Option<LocalCallRef>,
    /// The owner of a `LOCK.*` hold; `None` for a claim or a `SET NX` value.
    pub owner: Option<OwnerId>,
}

/// A call of this node that is named in a lock's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalCallRef {
    pub call: CallId,
    pub fence: Fence,
    /// The call repeated an existing hold: an older call of the same owner was granted this fence.
    pub is_repeat: bool,
    /// The value is a claim, which has no holder until it is confirmed.
    pub is_claim: bool,
}

/// The waiter that a script gave the lock to.
#[derive(Debug, Clone)]
pub enum GrantRecipient {
    /// A waiter of this node was granted the lock.
    LocalWaiter { call: CallId, grant: Grant },
    /// The script wrote a claim, which the waiter's node must confirm. `call` is `None` if that is another node.
    Claimed { call: Option<CallId>, value: Arc<[u8]> },
}

/// The call of this node that is registered upstream after a script.
pub type RegisteredCall = Option<CallId>;

/// The result of a call's attempt, that is, of its acquire script. `arrival_us` is Unix time by the upstream's clock.
#[derive(Debug, Clone)]
pub enum AttemptOutcome {
    /// The key was free and was granted to the caller. `registered` is reported only if the key has waiters on some node.
    Granted { grant: Grant, registered: Option<RegisteredCall> },
    /// The owner already held the lock.
    Repeated {
        /// The existing fence with the caller's value.
        grant: Grant,
        /// The full value that the script replaced.
        previous_value: Arc<[u8]>,
        /// The replaced value was a claim, so no client had received its fence.
        was_claim: bool,
        /// The call of this node that the replaced value named.
        local_call: Option<LocalCallRef>,
    },
    /// The key was free and went to a waiter that ranks ahead of the caller.
    HandedOver { recipient: GrantRecipient, registered: RegisteredCall, arrival_us: u64 },
    /// Another owner holds the lock. `registered` is `None` if the script did not read the registration.
    Refused { observed_lock: ObservedLock, registered: Option<RegisteredCall>, arrival_us: u64 },
    /// A `SET NX` that does not wait was refused. The script reports nothing else.
    NotSet,
    /// An error reply. If it is temporary (LOADING, for example), a call that may wait retries.
    Failed { error: Arc<str>, is_temporary: bool },
    /// The upstream is unreachable and the attempt was not sent.
    NotSent(Arc<str>),
    /// The attempt was sent and its reply was lost, so the lock may have been granted.
    ReplyLost(Arc<str>),
}

#[derive(Debug, Clone)]
pub enum ReleaseScriptOutcome {
    /// The key is free, or was handed over to `recipient`. `registered` is `None` if the key has no waiters on any node.
    Freed { recipient: Option<GrantRecipient>, registered: Option<RegisteredCall> },
    /// The script changed nothing.
    Unchanged,
    /// The reply was lost: the key may be free or handed over to a waiter.
    ReplyLost,
}

#[derive(Debug, Clone)]
pub enum HandOverOutcome {
    /// The key was free and went to a waiter.
    HandedOver { recipient: GrantRecipient, registered: RegisteredCall },
    /// The claim was converted into a hold.
    Confirmed { grant: Grant, registered: RegisteredCall },
    /// The key is free and has no waiters.
    Free { registered: RegisteredCall },
    /// The absolute expiry that the call asked for has passed by the upstream's clock, so the call ends. Its claim
    /// is still in the key.
    ExpiryPassed { registered: RegisteredCall },
    /// The key still has a holder or a claim.
    Held { observed_lock: ObservedLock, registered: RegisteredCall },
    /// An error reply. It is final if the key is not a lock, so that waiting is pointless.
    Failed { error: Arc<str>, is_final: bool },
    /// The upstream is unreachable and the script was not sent.
    NotSent,
    /// The reply was lost, so the script may have run.
    ReplyLost,
}

/// An input to [`WaitQueue::step`](super::WaitQueue::step).
#[derive(Debug, Clone)]
pub enum Event {
    /// A call arrives.
    Acquire(AcquireRequest),
    /// A call retries after [`Action::RetryLater`] or [`Action::ResumeAttempt`].
    Retry(CallId),
    /// The script of an [`Action::SendAttempt`] has returned or failed.
    AttemptReply { call: CallId, sent: SentScript, outcome: AttemptOutcome },
    /// The client has disconnected or stopped waiting.
    Disconnect(CallId),
    /// The call's deadline has passed, or the call blocks later commands. A poller keeps its position with a ticket.
    Timeout(CallId),
    /// The call is the victim of a deadlock. A `SET NX` gets nil instead of `error`.
    Abort { call: CallId, error: Arc<str> },
    /// A client cancels this owner's wait.
    Cancel(Arc<[u8]>),
    /// The level of the waiter that listings show as `owner` changes; its arrival time stays.
    Promote { owner: Arc<[u8]>, level: PriorityLevel },
    /// A RELEASE is about to be sent. A forced one has no owner.
    Release { owner: Option<OwnerId> },
    /// `ends_calls_of` is the owner whose pending calls end; `None` if the release failed or named a stale fence.
    ReleaseReply { ends_calls_of: Option<OwnerId>, sent: SentScript, outcome: ReleaseScriptOutcome },
    /// The owner released the key through another node, which ends its calls up to `at_us` (Unix time by the upstream's clock).
    ReleasedElsewhere { owner: OwnerId, at_us: u64 },
    /// A grant must be undone, because no client received it or because its connection has closed. After `lease_ms` it has expired.
    UndoGrant { value: Arc<[u8]>, lease_ms: u64 },
    /// The holder set a new lease, counted from now.
    Extended { lease_ms: u64 },
    /// The script of an [`Action::SendHandOver`] has returned or failed.
    HandOverReply { sent: SentScript, outcome: HandOverOutcome },
    /// The watch link has read the key and will report its next change. `observed_lock` is `None` if the key is free.
    Observed { observed_lock: Option<ObservedLock>, registered: RegisteredCall },
    /// The watch link was already tracking the key before this queue existed.
    Watched,
    /// Change notifications have stopped.
    Unwatched,
    /// The key may have changed, and its new value is unknown.
    KeyChanged,
    /// The time that [`WaitQueue::wake_at`](super::WaitQueue::wake_at) returned has come.
    Tick,
    /// All waits end: the node is shutting down, or queues were disabled.
    Shutdown,
}

impl Event {
    /// For a script reply, the ID of the queue that sent the script; `None` for other events.
    pub fn sender_queue_id(&self) -> Option<u64> {
        match self {
            Event::AttemptReply { sent, .. } | Event::ReleaseReply { sent, .. } | Event::HandOverReply { sent, .. } => {
                Some(sent.queue_id).filter(|queue_id| *queue_id > 0)
            }
            _ => None,
        }
    }

    /// The grant that this event reports for a call of this node, if any.
    pub fn grant(&self) -> Option<&Grant> {
        let recipient = match self {
            Event::AttemptReply { outcome: AttemptOutcome::Granted { grant, .. }, .. }
            | Event::HandOverReply { outcome: HandOverOutcome::Confirmed { grant, .. }, .. } => return Some(grant),
            Event::AttemptReply { outcome: AttemptOutcome::HandedOver { recipient, .. }, .. }
            | Event::ReleaseReply { outcome: ReleaseScriptOutcome::Freed { recipient: Some(recipient), .. }, .. }
            | Event::HandOverReply { outcome: HandOverOutcome::HandedOver { recipient, .. }, .. } => recipient,
            _ => return None,
        };
        if let GrantRecipient::LocalWaiter { grant, .. } = recipient { Some(grant) } else { None }
    }
}

/// The final result of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AcquireResult {
    /// `is_new` is `false` if the owner had received this fence before, in which case the hold must outlive this call.
    Granted { grant: Grant, is_new: bool },
    /// The client gets nil.
    NotGranted,
    /// The key already has the maximum number of waiters.
    QueueFull { waiting: usize },
    /// The upstream's error line.
    Failed(Arc<str>),
    /// The upstream was not reached, so no script of the call has run.
    NotSent(Arc<str>),
    /// The upstream did not reply, so the call's script may have run.
    Unavailable(Arc<str>),
    /// The node is shutting down, or queues were disabled.
    ShuttingDown,
}

/// What the hand-over script does before it gives a free key to the best waiter.
#[derive(Debug, Clone)]
pub enum HandOverTask {
    /// Only check the key.
    Check,
    /// Remove the key if it has exactly this value.
    Undo(Arc<[u8]>),
    /// Convert a claim into a hold of its waiter.
    Confirm { claim: Arc<[u8]>, offer: OfferedWaiter },
}

/// An effect that the caller of `WaitQueue::step` must carry out.
#[derive(Debug, Clone)]
pub enum Action {
    /// Send the call's attempt on its client's link. A free key may go to a waiter in `grant_step` instead of the caller.
    SendAttempt { call: CallId, rank_input: RankInput, grant_step: GrantStep },
    /// Pass [`Event::Retry`] to the queue after a pause.
    RetryLater { call: CallId, after_ms: u64 },
    /// Retry the call immediately: its owner's older attempt has returned, or its owner got the lock through another call.
    ResumeAttempt(CallId),
    /// Answer the call's client. Each call is answered at most once.
    Reply { call: CallId, answer: AcquireResult },
    /// Send the release that [`Event::Release`] announced.
    SendRelease(GrantStep),
    /// Send the hand-over script under Lockgate's own identity. A queue has at most one in flight.
    SendHandOver { task: HandOverTask, grant_step: GrantStep },
}
