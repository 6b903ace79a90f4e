//! The events that a `WaitQueue` receives and the actions that it returns.

use std::sync::Arc;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{CallId, LockKey, MonotonicTime, OwnerId, PriorityLevel};
use lockgate_core::locks::rank::QueuePosition;
use lockgate_core::locks::{
    CandidateWaiter, Grant, GrantRecipient, HandOverTask, LocalGrantee, RankInput, RegisteredWaiter, ValueSpec,
};

/// Identifies who is behind a lock call. A newer call with the same identity replaces the older one in the queue.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Principal {
    /// The owner that a `LOCK.*` call names.
    Owner(OwnerId),
    /// A `SET NX` call. Many clients may write the same value, so each call counts as a separate caller.
    Call(CallId),
    /// A `SET NX` client that keeps its queue position between polls. Its value identifies it on any connection.
    Poller(Arc<[u8]>),
}

impl Principal {
    /// The length of the owner ID or `SET NX` value, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        match self {
            Principal::Owner(owner) => owner.as_bytes().len(),
            Principal::Call(_) => 0,
            Principal::Poller(value) => value.len(),
        }
    }
}

/// Marks one of the requests with which a `LOCK.ACQUIREANY` waits for each of its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alternative {
    /// It stands for the whole call in the node's count of waits.
    First,
    Further,
}

/// What the error of a deadlock's victim may say.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AbortedCycle {
    pub description: String,
    /// The keys that the description names.
    pub keys: Vec<LockKey>,
}

/// One `LOCK.ACQUIRE` or `SET NX` request.
#[derive(Debug, Clone)]
pub struct AcquireRequest {
    pub call: CallId,
    pub caller: Principal,
    pub value_spec: ValueSpec,
    pub priority: PriorityLevel,
    /// If `false`, a refused attempt is answered immediately instead of queued.
    pub may_wait: bool,
    /// The wait counts in no statistic.
    pub is_standby: bool,
    /// The version of `SUPERSEDE`.
    pub version: Option<u64>,
    /// An alternative never repeats a hold of its owner, and is part of no deadlock.
    pub alternative: Option<Alternative>,
    /// How long a refused `SET NX` client keeps its queue position for its next poll, in ms; 0 for not at all.
    pub ticket_ms: u64,
    /// The maximum number of waiters on this key, if a `[[lock_keys]]` rule overrides the default.
    pub max_waiters_override: Option<u64>,
    /// The queue position that the caller had on a node that has shut down; `None` for a new arrival.
    pub inherited_position: Option<QueuePosition>,
    /// When the wait times out. The queue only displays this time; the call's own timer enforces it.
    pub deadline: Option<MonotonicTime>,
    /// The client to show while the request is queued.
    pub client: Option<ClientLabel>,
}

impl AcquireRequest {
    /// The size of the owner, metadata or value in bytes. Excludes the key.
    pub fn size_bytes(&self) -> usize {
        self.value_spec.display_owner().len() + self.value_spec.display_meta().len()
    }
}

/// What a script needs to grant a free lock: the candidate waiters, and what the node knew when it sent the script.
#[derive(Debug, Clone, Default)]
pub struct GrantInput {
    /// This node's best-ranked waiters, best first. The script records the first one that it does not grant to in the upstream queue.
    pub candidates: Vec<CandidateWaiter>,
    /// When the script was sent, by the node's clock.
    pub sent_at: MonotonicTime,
    /// Acquire scripts sent after this time may still be in flight, so the script must leave their waiters in the upstream queue.
    pub attempts_known_until: MonotonicTime,
    /// The version of this node's upstream queue entry when the script was sent.
    pub registration_epoch: u64,
    /// A waiter that is queued upstream under this node's name but is unknown here. It dates from before a restart of the node, so its
    /// timestamp may come from a different clock.
    pub stale_waiter: Option<CallId>,
    /// The ID of the wait queue that sends the script; 0 for none.
    pub queue_id: u64,
    /// No wait that the script may register lasts longer.
    pub last_deadline: MonotonicTime,
}

impl GrantInput {
    /// The context that must be passed back to the queue with the script's reply.
    #[inline]
    pub fn to_sent_script(&self) -> SentScript {
        let candidate_calls = self.candidates.iter().map(|offer| offer.call).collect();
        SentScript { candidate_calls, registration_epoch: self.registration_epoch, queue_id: self.queue_id }
    }
}

/// The context of a script in flight, passed back to the queue with its reply.
#[derive(Debug, Clone, Default)]
pub struct SentScript {
    /// The waiters that the script may grant to.
    pub(crate) candidate_calls: Vec<CallId>,
    /// The version of this node's upstream queue entry when the script was sent. It detects replies that arrive out of order.
    pub(crate) registration_epoch: u64,
    /// The ID of the wait queue that sent the script; 0 for none. A queue that was recreated after a panic ignores older replies.
    pub(crate) queue_id: u64,
}

/// A held lock, as read by a script or by the connection that watches keys for changes.
#[derive(Debug, Clone)]
pub struct ObservedLock {
    pub value: Arc<[u8]>,
    /// The remaining lease in ms, or the time until a group's next change; `None` if the key has no expiry.
    pub remaining_ms: Option<u64>,
    /// The call that the lock was granted to, if that call was made on this node.
    pub local_grantee: Option<LocalGrantee>,
    /// The owner of a `LOCK.*` hold; `None` if the key holds a reservation or a `SET NX` value.
    pub owner: Option<OwnerId>,
}

/// The result of a call's acquire script. `arrival_us` is Unix time by the upstream's clock.
#[derive(Debug, Clone)]
pub enum AttemptOutcome {
    /// The key was free and was granted to the caller. `registered` is reported only if the key has waiters on some node.
    Granted { grant: Grant, registered: Option<RegisteredWaiter> },
    /// The owner already held the lock.
    Reacquired {
        /// The grant, which keeps the existing fence and has the caller's new value.
        grant: Grant,
        /// The full value that the script replaced.
        previous_value: Arc<[u8]>,
        /// The replaced value was only a reservation, so no client had received its fence.
        was_claim: bool,
        /// The call on this node that the replaced value was granted to.
        local_call: Option<LocalGrantee>,
    },
    /// The key was free and went to a waiter that ranks ahead of the caller.
    HandedOver { recipient: GrantRecipient, registered: RegisteredWaiter, arrival_us: u64 },
    /// Another owner holds the lock. `registered` is `None` if the script did not read this node's upstream queue entry.
    Refused { observed_lock: ObservedLock, registered: Option<RegisteredWaiter>, arrival_us: u64 },
    /// A `SET NX` that does not wait was refused. The script reports nothing else.
    NotSet,
    /// The request contradicts the present holds. An earlier script of the attempt may have registered it.
    Conflict(Arc<str>),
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
    Freed { recipient: Option<GrantRecipient>, registered: Option<RegisteredWaiter> },
    /// The key has a group, which has admitted the waiters that fit.
    Group { observed_lock: ObservedLock, registered: RegisteredWaiter },
    /// The script changed nothing.
    Unchanged,
    /// The reply was lost: the key may be free or handed over to a waiter.
    ReplyLost,
}

#[derive(Debug, Clone)]
pub enum HandOverOutcome {
    /// The key was free and went to a waiter.
    HandedOver { recipient: GrantRecipient, registered: RegisteredWaiter },
    /// The waiter's reservation of the lock was turned into a hold.
    Confirmed { grant: Grant, registered: RegisteredWaiter },
    /// The key is free and has no waiters.
    Free { registered: RegisteredWaiter },
    /// The `SET NX` asked for an absolute expiry that has already passed upstream, so the call ends. The key still holds its reservation.
    ExpiryPassed { registered: RegisteredWaiter },
    /// The lock is still held or reserved.
    Held { observed_lock: ObservedLock, registered: RegisteredWaiter },
    /// An error reply. `is_final` means that the key is not a lock, so that waiting is pointless.
    Failed { error: Arc<str>, is_final: bool },
    /// The upstream is unreachable and the script was not sent.
    NotSent,
    /// The reply was lost, so the script may have run.
    ReplyLost,
}

/// An input to [`WaitQueue::handle_event`](super::WaitQueue::handle_event).
#[derive(Debug, Clone)]
pub enum Event {
    /// A client requests the lock.
    Acquire(AcquireRequest),
    /// A waiter whose grant could not be confirmed returns to `position`, under a new call ID. The grant with the value `undo` is undone,
    /// which hands the lock to the best waiter. The caller must have no [active call](super::WaitQueue::has_active_call).
    Requeue { request: AcquireRequest, position: QueuePosition, undo: Option<Arc<[u8]>> },
    /// A call retries after [`Action::RetryLater`] or [`Action::ResumeAttempt`].
    Retry(CallId),
    /// The script of an [`Action::SendAttempt`] has returned or failed.
    AttemptReply { call: CallId, sent: SentScript, outcome: AttemptOutcome },
    /// The client has disconnected or stopped waiting.
    Disconnect(CallId),
    /// The call's deadline has passed, or the call must stop blocking later commands. A polling client keeps its queue position.
    Timeout(CallId),
    /// The call is the victim of a deadlock. A `SET NX` gets nil instead of the error.
    Abort { call: CallId, cycle: Arc<AbortedCycle> },
    /// A client cancels this owner's wait.
    Cancel(Arc<[u8]>),
    /// A call with this version has asked for the lock, which ends the waits of lower versions.
    Superseded(u64),
    /// The owner will not return to the position that a call of it has left.
    GiveUpPosition(OwnerId),
    /// Changes the priority of the waiter with this owner or `SET NX` value. Its arrival time stays the same.
    Promote { owner: Arc<[u8]>, level: PriorityLevel },
    /// A release script is about to be sent. `owner` is `None` for `LOCK.FORCE`.
    Release { owner: Option<OwnerId> },
    /// A release script has returned. It ends the pending calls of `ends_calls_of`, which is `None` if it failed or had a stale fence.
    ReleaseReply { ends_calls_of: Option<OwnerId>, sent: SentScript, outcome: ReleaseScriptOutcome },
    /// The owner released the key through another node, which ends its calls up to `at_us` (Unix time by the upstream's clock).
    ReleasedElsewhere { owner: OwnerId, at_us: u64 },
    /// Another node reports that it has written the claim `value` for `call`. The key may have changed again since.
    ClaimAnnounced { call: CallId, value: Arc<[u8]> },
    /// A grant must be undone, because no client received it or its connection has closed. It expires by itself after `lease_ms`.
    UndoGrant { value: Arc<[u8]>, lease_ms: u64 },
    /// The holder set a new lease, counted from now.
    Extended { lease_ms: u64 },
    /// The script of an [`Action::SendHandOver`] has returned or failed.
    HandOverReply { sent: SentScript, outcome: HandOverOutcome },
    /// A script has granted or found these shared or counted holds of this node's calls. The script's reply follows.
    HoldsFound(Vec<ObservedLock>),
    /// The key was read and is now watched for changes. `observed_lock` is `None` if the key is free.
    Observed { observed_lock: Option<ObservedLock>, registered: RegisteredWaiter },
    /// The key was already being watched for changes before this queue was created.
    Watched,
    /// Change notifications have stopped.
    Unwatched,
    /// The key may have changed, and its new value is unknown.
    KeyChanged,
    /// A client or another node may have freed the key. Unlike a change notification, this is never caused by the queue's own scripts.
    PossiblyFreed,
    /// The time that [`WaitQueue::wake_at`](super::WaitQueue::wake_at) returned has come.
    Tick,
    /// All waits must end, because the node is shutting down or waiting was disabled.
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
    /// `is_new` is `false` if the owner already held the lock with this fence. Such a grant must not be undone if the client has gone.
    /// `is_observed` means that the grant is known from the key's value, and not from the reply of the script that made it.
    /// The lease began at `offered_at` or later. `replaced_value` is what the call's own repeat has overwritten.
    Granted {
        grant: Grant,
        is_new: bool,
        is_observed: bool,
        offered_at: MonotonicTime,
        replaced_value: Option<Arc<[u8]>>,
    },
    /// The client gets nil.
    NotGranted,
    /// A newer call of the same owner has taken this call's position. The client gets nil.
    Replaced,
    /// The key already has the maximum number of waiters.
    QueueFull { waiting: usize },
    /// A call with this higher version has asked for the lock.
    Superseded { highest: u64 },
    /// An [`Alternative`] has met a hold of its owner, or has lost its grant. It keeps its position for a new request.
    LookAgain,
    /// The call is the victim of this deadlock.
    Deadlock(Arc<AbortedCycle>),
    /// The upstream's error line.
    Failed(Arc<str>),
    /// The upstream was not reached, so no script of the call has run.
    NotSent(Arc<str>),
    /// The upstream did not reply, so the call's script may have run.
    Unavailable(Arc<str>),
    /// The node is shutting down, or queues were disabled.
    ShuttingDown,
}

impl AcquireResult {
    /// The `reason` of the outcome `cancelled`, for a wait that has ended early with this answer.
    pub fn cancel_reason(&self) -> &'static str {
        match self {
            AcquireResult::Replaced => "replaced",
            AcquireResult::ShuttingDown => "off",
            _ => "command",
        }
    }
}

/// An effect that the caller of `WaitQueue::handle_event` must carry out.
#[derive(Debug, Clone)]
pub enum Action {
    /// Send the call's acquire script on its client's upstream link. The script may give a free lock to a better-ranked waiter.
    SendAttempt { call: CallId, rank_input: RankInput, grant_input: GrantInput },
    /// Pass [`Event::Retry`] to the queue after a pause.
    RetryLater { call: CallId, after_ms: u64 },
    /// Retry the call now, because its owner's older acquire script has returned or its owner got the lock through another call.
    ResumeAttempt(CallId),
    /// Answer the call's client. Each call is answered at most once.
    Reply { call: CallId, answer: AcquireResult },
    /// Send the release that [`Event::Release`] announced.
    SendRelease(GrantInput),
    /// Send the hand-over script as Lockgate's own upstream user. A queue has at most one such script in flight.
    SendHandOver { task: HandOverTask, grant_input: GrantInput },
}
