//! One `LOCK.ACQUIRE` or `SET NX`, from its arrival until no script in flight can affect it.

use std::sync::Arc;

use crate::domain::{Fence, MonotonicTime};
use crate::locks::event::{AcquireRequest, AcquireResult, OfferedWaiter};
use crate::locks::rank::{QueuePosition, Rank};
use crate::locks::settings::QueueSettings;
use crate::testing::injected_bug;

/// One call. `stage` is what the client sees. The other fields can outlive the answer, because scripts may still be in flight.
#[derive(Debug)]
pub struct Call {
    pub request: AcquireRequest,
    pub requested_at: MonotonicTime,
    pub stage: Stage,
    pub arrival: CallArrival,
    pub unreported: UnreportedGrant,
    /// The registration epoch of the call's last promotion. Scripts sent earlier register its old rank.
    pub rank_epoch: u64,
    pub(super) attempt_state: AttemptState,
    /// The number of scripts in flight that may grant to this call, plus one while a script whose reply was lost may have done so.
    pub(super) pins: u32,
}

#[derive(Debug)]
pub enum Stage {
    /// Not queued yet. No other script of this node grants to the call: only its own attempt proves that the client may access the key.
    Attempting {
        attempts: u32,
        /// Why the last attempt failed.
        last_error: Option<Arc<str>>,
        /// An older call of the same owner was granted during this attempt, so a refusal is out of date.
        owner_was_granted: bool,
    },
    /// Refused once, and queued.
    Waiting(QueuedState),
    /// Answered with this fence.
    Granted(Fence),
    /// Ended without reporting a grant. A client that disconnected may return to its reserved position.
    Ended { reserves_position: bool },
}

#[derive(Debug)]
pub struct QueuedState {
    pub position: QueuePosition,
    pub state: WaitState,
    /// The owner got the lock through another call, so this call must send an attempt to repeat that hold.
    pub must_repeat: bool,
}

/// What the client of a queued call is doing.
#[derive(Debug)]
pub enum WaitState {
    /// The client is waiting for the answer.
    Blocked,
    /// The deadline has passed; the attempt or confirmation in flight decides the answer.
    Overdue,
    /// The client was refused and will poll again. The call only reserves its queue position, and any claim, for the next poll.
    Ticket { until: MonotonicTime, reserved_claim: Option<Arc<[u8]>> },
}

/// The state of the call's own acquire script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptState {
    /// No attempt is in flight.
    Idle,
    /// The attempt waits for that of an older call of the same actor. Two attempts on different links could be reordered, and the older
    /// call would overwrite the newer one's value.
    Deferred,
    /// `free_count_at_send` is the `KeyView::free_count` at `sent_at`.
    InFlight { sent_at: MonotonicTime, free_count_at_send: u64 },
}

/// Orders a call against releases by its owner through other nodes. Times are the upstream's Unix time in µs.
#[derive(Debug, Clone, Copy)]
pub enum CallArrival {
    /// No refusal has arrived yet.
    Unknown,
    /// No refusal has arrived yet, and the owner's latest release was at this time.
    RacesRelease(u64),
    /// The time of the call's first refusal. Its queue position may be older, inherited from another call.
    At(u64),
}

impl CallArrival {
    /// Records a refusal. Returns whether a later release has already ended the call.
    pub fn record_refusal(&mut self, at_us: u64) -> bool {
        let was_released = match *self {
            CallArrival::At(_) => return false,
            CallArrival::Unknown => false,
            CallArrival::RacesRelease(released_us) => at_us <= released_us,
        };
        *self = CallArrival::At(at_us);
        was_released
    }

    /// Records a release. Returns whether it is known to end the call.
    pub fn record_release(&mut self, at_us: u64) -> bool {
        *self = match *self {
            CallArrival::At(arrived_us) => {
                return arrived_us <= at_us || injected_bug("remote-release-ends-later-call");
            }
            CallArrival::Unknown => CallArrival::RacesRelease(at_us),
            CallArrival::RacesRelease(earlier_us) => CallArrival::RacesRelease(earlier_us.max(at_us)),
        };
        false
    }
}

/// Evidence that the key may hold a grant for this call that no client knows about. Such a grant must be reported or undone.
#[derive(Debug, Default)]
pub struct UnreportedGrant {
    /// The reply to an attempt or confirmation was lost.
    pub is_reply_lost: bool,
    /// The value granted to an older call of the same owner, whose client had disconnected. This call must repeat or undo that grant.
    pub inherited: Option<Arc<[u8]>>,
    /// A value that the queue failed to undo, because this call's repeat had just replaced it.
    pub replaced: Option<Arc<[u8]>>,
}

impl UnreportedGrant {
    /// Clears and returns the inherited value and whether a reply was lost.
    pub fn take_pending(&mut self) -> (Option<Arc<[u8]>>, bool) {
        (self.inherited.take(), std::mem::take(&mut self.is_reply_lost))
    }

    /// Whether the value `before`, which this call's repeat replaced, was unreported. The full value must match: the fence alone proves
    /// nothing, because the owner may have learned it from a repeat through another node.
    pub fn matches_value(&self, before: &Arc<[u8]>) -> bool {
        self.inherited.as_ref().is_some_and(|value| value == before || injected_bug("undo-grant-reported-elsewhere"))
            || self.replaced.as_ref() == Some(before)
    }
}

impl Call {
    pub(super) fn new(request: AcquireRequest, requested_at: MonotonicTime, attempt_state: AttemptState) -> Self {
        Call {
            request,
            requested_at,
            stage: Stage::Attempting { attempts: 0, last_error: None, owner_was_granted: false },
            arrival: CallArrival::Unknown,
            unreported: UnreportedGrant::default(),
            rank_epoch: 0,
            attempt_state,
            pins: 0,
        }
    }

    /// The result for a call that the upstream never replied to.
    pub fn no_reply_result(&self, reason: Arc<str>) -> AcquireResult {
        if self.unreported.is_reply_lost { AcquireResult::Unavailable(reason) } else { AcquireResult::NotSent(reason) }
    }

    pub fn is_pending(&self) -> bool {
        matches!(self.stage, Stage::Attempting { .. } | Stage::Waiting(_))
    }

    pub fn is_attempting(&self) -> bool {
        matches!(self.stage, Stage::Attempting { .. })
    }

    pub fn is_set_nx(&self) -> bool {
        self.request.value_spec.is_set_nx()
    }

    /// Whether a refusal queues the call, blocked or with a ticket.
    pub fn may_queue(&self) -> bool {
        self.request.may_wait || self.request.ticket_ms > 0
    }

    pub fn in_queue(&self) -> Option<&QueuedState> {
        if let Stage::Waiting(in_queue) = &self.stage { Some(in_queue) } else { None }
    }

    pub fn in_queue_mut(&mut self) -> Option<&mut QueuedState> {
        if let Stage::Waiting(in_queue) = &mut self.stage { Some(in_queue) } else { None }
    }

    pub fn ticket_expiry(&self) -> Option<MonotonicTime> {
        if let WaitState::Ticket { until, .. } = self.in_queue()?.state { Some(until) } else { None }
    }

    pub fn has_ticket(&self) -> bool {
        self.ticket_expiry().is_some()
    }

    /// Takes the claim that is reserved for the call's next poll.
    pub fn take_reserved_claim(&mut self) -> Option<Arc<[u8]>> {
        let WaitState::Ticket { reserved_claim, .. } = &mut self.in_queue_mut()?.state else { return None };
        reserved_claim.take()
    }

    pub fn is_overdue(&self) -> bool {
        matches!(self.stage, Stage::Waiting(QueuedState { state: WaitState::Overdue, .. }))
    }

    pub fn has_attempt_in_flight(&self) -> bool {
        matches!(self.attempt_state, AttemptState::InFlight { .. })
    }

    pub fn is_deferred(&self) -> bool {
        self.attempt_state == AttemptState::Deferred
    }

    /// Whether the call has ended and no reply can refer to it any more.
    pub(super) fn is_finished(&self) -> bool {
        !self.is_pending() && !self.has_attempt_in_flight() && self.pins == 0
    }

    /// The call's position; `None` unless it is queued.
    pub fn position(&self) -> Option<QueuePosition> {
        self.in_queue().map(|in_queue| in_queue.position)
    }

    /// The call's rank; `None` unless it is queued.
    pub fn rank(&self, promote_after_us: u64) -> Option<Rank> {
        Some(Rank::new(self.request.level, self.position()?, promote_after_us))
    }

    /// The lease of an unconfirmed claim for this call, in ms.
    pub fn claim_ms(&self, settings: &QueueSettings) -> u64 {
        self.request.ticket_ms.max(settings.claim_ms)
    }

    /// How long an unreported grant to this call can exist and is therefore worth undoing, in ms.
    pub fn undo_window_ms(&self, settings: &QueueSettings) -> u64 {
        self.request.value_spec.lease_ms().unwrap_or(settings.claim_ms)
    }

    /// Keeps the call in its table until the matching `unpin`.
    pub fn pin(&mut self) {
        self.pins += 1;
    }

    /// Pins a queued call and describes it for a script that may grant to it.
    pub fn pin_and_offer(&mut self, settings: &QueueSettings) -> Option<OfferedWaiter> {
        let rank = self.rank(settings.promote_after_us)?;
        self.pin();
        let AcquireRequest { call, ref value_spec, level, .. } = self.request;
        Some(OfferedWaiter { call, rank, level, value_spec: value_spec.clone(), claim_ms: self.claim_ms(settings) })
    }
}
