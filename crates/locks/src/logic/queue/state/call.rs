//! One `LOCK.ACQUIRE` or `SET NX`, from its arrival until no script in flight can affect it.

use std::sync::Arc;

use lockgate_core::domain::{CallId, Fence, MonotonicTime};
use lockgate_core::locks::rank::{ALLOWED_PROMOTE_AFTER_US, QueuePosition, WaiterRank};
use lockgate_core::locks::{CandidateWaiter, QueueSettings};

use crate::logic::queue::event::{AcquireRequest, AcquireResult};

/// The state of one lock call in a wait queue. It is kept after the client is answered, while scripts in flight may still refer to it.
#[derive(Debug)]
pub struct AcquireState {
    pub request: AcquireRequest,
    pub requested_at: MonotonicTime,
    /// When the oldest script was sent that may still grant the lock to this call, or that has done so.
    pub offered_at: MonotonicTime,
    pub stage: AcquireStage,
    pub arrival: CallArrival,
    pub unreported_grant: UnreportedGrant,
    /// The version of this node's upstream queue entry at the call's last priority change. Scripts sent before then store the old rank.
    pub promotion_epoch: u64,
    /// The key is frozen, and the freeze allows the call's priority.
    pub is_allowed: bool,
    pub(super) attempt_state: AttemptState,
    /// How many scripts may still grant the lock to this call: those in flight, plus one if a script's reply was lost.
    pub(super) pin_count: u32,
}

#[derive(Debug)]
pub enum AcquireStage {
    /// Not queued yet. No other script may grant the lock to this call, because only its own acquire script checks the client's ACL.
    Attempting {
        attempts: u32,
        /// Why the last attempt failed.
        last_error: Option<Arc<str>>,
        /// An older call of the same owner got the lock while this acquire script was in flight, so a refusal is out of date.
        owner_was_granted: bool,
    },
    /// The call's acquire script was refused, and the call is in the queue.
    Waiting(QueuedState),
    /// The client was granted the lock with this fence.
    Granted(Fence),
    /// The call ended without the lock. `reserves_position` is set if the client disconnected and may return to its queue position.
    Ended { reserves_position: bool },
}

#[derive(Debug)]
pub struct QueuedState {
    pub position: QueuePosition,
    pub wait_state: WaitState,
    /// The owner got the lock through another call, so this call must send its acquire script again to reacquire it.
    pub must_reacquire: bool,
}

/// What the client of a queued call is doing.
#[derive(Debug)]
pub enum WaitState {
    /// The client is waiting for the answer.
    Blocked,
    /// The deadline has passed, but a script in flight may still grant the lock, so the answer waits for its reply.
    Overdue,
    /// The client got nil and will poll again. The call keeps its queue position, and any reservation of the lock, for that poll.
    Ticket { until: MonotonicTime, reserved_claim: Option<Arc<[u8]>> },
}

/// The state of the call's own acquire script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptState {
    /// No acquire script of this call is in flight.
    Idle,
    /// The script is held back until the same caller's older script returns. On different links the two could be reordered, and the older
    /// call would overwrite the newer one's lock value.
    Deferred,
    /// The script was sent at `sent_at`. `free_count_at_send` is how often the key had been seen to become free by then.
    InFlight { sent_at: MonotonicTime, free_count_at_send: u64 },
}

/// Decides whether a call arrived before or after its owner released the lock through another node. Times are upstream Unix µs.
#[derive(Debug, Clone, Copy)]
pub enum CallArrival {
    /// The call's arrival time is unknown until the upstream refuses it.
    Unknown,
    /// The call's arrival time is still unknown, and its owner last released the lock at this time.
    RacesRelease(u64),
    /// When the upstream first refused the call. An inherited queue position may be older than this.
    At(u64),
}

impl CallArrival {
    /// Records when the upstream refused the call. Returns `true` if the owner released the lock after that, which ends the call.
    pub fn record_refusal(&mut self, at_us: u64) -> bool {
        let was_released = match *self {
            CallArrival::At(_) => return false,
            CallArrival::Unknown => false,
            CallArrival::RacesRelease(released_us) => at_us <= released_us,
        };
        *self = CallArrival::At(at_us);
        was_released
    }

    /// Records a release by the call's owner. Returns `true` if the call is known to have arrived before it, which ends the call.
    pub fn record_release(&mut self, at_us: u64) -> bool {
        *self = match *self {
            CallArrival::At(arrived_us) => {
                return arrived_us <= at_us;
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
    /// The reply to a script that may have granted the lock to this call was lost.
    pub is_reply_lost: bool,
    /// The lock value granted to an older, disconnected call of the same owner. This call must reacquire or undo that grant.
    pub inherited_value: Option<Arc<[u8]>>,
    /// The lock values that the queue failed to undo while the key named this call. Its reacquisition may have overwritten any of them.
    pub replaced_values: Vec<Arc<[u8]>>,
    /// Calls that ended without the lock after a lost reply, and that the queue may forget before this call's reacquisition returns. If the
    /// overwritten value was granted to one of them, no client received it.
    pub ended_calls: Vec<CallId>,
    /// When the acquire script was last sent, a grant to an ended call of the same owner could still have to be undone. A conflict with
    /// the owner's hold is then not final.
    pub may_await_undo: bool,
}

impl UnreportedGrant {
    /// Clears and returns the inherited value and whether a reply was lost.
    pub fn take_pending(&mut self) -> (Option<Arc<[u8]>>, bool) {
        (self.inherited_value.take(), std::mem::take(&mut self.is_reply_lost))
    }

    /// Whether `before`, the value that this call's reacquisition overwrote, is a grant that no client received. Comparing only fences
    /// would be wrong, because the owner may have learned the fence by reacquiring through another node.
    pub fn matches_value(&self, before: &Arc<[u8]>) -> bool {
        self.inherited_value.as_ref().is_some_and(|value| value == before) || self.replaced_values.contains(before)
    }
}

impl AcquireState {
    pub(super) fn new(request: AcquireRequest, requested_at: MonotonicTime, attempt_state: AttemptState) -> Self {
        AcquireState {
            request,
            requested_at,
            offered_at: requested_at,
            stage: AcquireStage::Attempting { attempts: 0, last_error: None, owner_was_granted: false },
            arrival: CallArrival::Unknown,
            unreported_grant: UnreportedGrant::default(),
            promotion_epoch: 0,
            is_allowed: false,
            attempt_state,
            pin_count: 0,
        }
    }

    /// The error for a call that got no reply from the upstream. It tells whether the call's script may have run.
    pub fn result_without_reply(&self, reason: Arc<str>) -> AcquireResult {
        if self.unreported_grant.is_reply_lost {
            AcquireResult::Unavailable(reason)
        } else {
            AcquireResult::NotSent(reason)
        }
    }

    pub fn is_pending(&self) -> bool {
        matches!(self.stage, AcquireStage::Attempting { .. } | AcquireStage::Waiting(_))
    }

    pub fn is_attempting(&self) -> bool {
        matches!(self.stage, AcquireStage::Attempting { .. })
    }

    pub fn is_set_nx(&self) -> bool {
        self.request.value_spec.is_set_nx()
    }

    /// Whether a refused call gets a queue position, either to block there or to keep it for the next poll.
    pub fn may_queue(&self) -> bool {
        self.request.may_wait || self.request.ticket_ms > 0
    }

    pub fn queued_state(&self) -> Option<&QueuedState> {
        if let AcquireStage::Waiting(in_queue) = &self.stage { Some(in_queue) } else { None }
    }

    pub fn queued_state_mut(&mut self) -> Option<&mut QueuedState> {
        if let AcquireStage::Waiting(in_queue) = &mut self.stage { Some(in_queue) } else { None }
    }

    pub fn poll_ticket_expiry(&self) -> Option<MonotonicTime> {
        if let WaitState::Ticket { until, .. } = self.queued_state()?.wait_state { Some(until) } else { None }
    }

    pub fn has_ticket(&self) -> bool {
        self.poll_ticket_expiry().is_some()
    }

    /// Takes the claim (a short reservation of the lock) that is being kept for the client's next poll.
    pub fn take_reserved_claim(&mut self) -> Option<Arc<[u8]>> {
        let WaitState::Ticket { reserved_claim, .. } = &mut self.queued_state_mut()?.wait_state else { return None };
        reserved_claim.take()
    }

    pub fn is_overdue(&self) -> bool {
        matches!(self.stage, AcquireStage::Waiting(QueuedState { wait_state: WaitState::Overdue, .. }))
    }

    pub fn has_attempt_in_flight(&self) -> bool {
        matches!(self.attempt_state, AttemptState::InFlight { .. })
    }

    pub fn is_deferred(&self) -> bool {
        self.attempt_state == AttemptState::Deferred
    }

    /// Whether the call has ended and no reply can refer to it any more.
    pub(super) fn is_removable(&self) -> bool {
        !self.is_pending() && !self.has_attempt_in_flight() && self.pin_count == 0
    }

    pub fn queue_position(&self) -> Option<QueuePosition> {
        self.queued_state().map(|in_queue| in_queue.position)
    }

    pub fn rank(&self, promote_after_us: u64) -> Option<WaiterRank> {
        Some(WaiterRank::new(self.request.priority, self.queue_position()?, self.promote_after_us(promote_after_us)))
    }

    /// The value by which this call is ranked, in a queue with `configured_us`.
    pub fn promote_after_us(&self, configured_us: u64) -> u64 {
        if self.is_allowed { ALLOWED_PROMOTE_AFTER_US } else { configured_us }
    }

    /// How long the lock stays reserved for this call until the grant is confirmed, in ms.
    pub fn claim_ms(&self, settings: &QueueSettings) -> u64 {
        self.request.ticket_ms.max(settings.claim_ms)
    }

    /// How long an undelivered grant to this call is worth undoing, in ms. After that it has expired anyway.
    pub fn undo_window_ms(&self, settings: &QueueSettings) -> u64 {
        self.request.value_spec.lease_ms().unwrap_or(settings.claim_ms)
    }

    /// Records that a script is being sent that may grant the lock to this call.
    pub(super) fn record_offer(&mut self, now: MonotonicTime) {
        if self.pin_count == 0 && !self.has_attempt_in_flight() && !self.unreported_grant.is_reply_lost {
            self.offered_at = now;
        }
    }

    /// Keeps the call from being removed from the call table until the matching `unpin`.
    pub fn pin(&mut self) {
        self.pin_count += 1;
    }

    /// Returns a queued call as a candidate for a script's grant, and keeps it in the call table until the matching `unpin`.
    pub fn pin_as_candidate(&mut self, settings: &QueueSettings, now: MonotonicTime) -> Option<CandidateWaiter> {
        let rank = self.rank(settings.promote_after_us)?;
        self.record_offer(now);
        self.pin();
        let AcquireRequest { call, ref value_spec, priority, .. } = self.request;
        Some(CandidateWaiter {
            call,
            rank,
            priority,
            value_spec: value_spec.clone(),
            claim_ms: self.claim_ms(settings),
        })
    }
}
