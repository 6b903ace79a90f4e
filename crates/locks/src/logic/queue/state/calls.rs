//! The lock calls of one wait queue, indexed by ID, by caller, and by when a polling client's queue position expires.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use lockgate_core::domain::{CallId, FastMap, MonotonicTime};
use lockgate_core::locks::LocalGrantee;
use lockgate_core::locks::rank::QueuePosition;
use lockgate_core::mode::LockMode;

use super::{AcquireStage, AcquireState, AttemptState, WaitState};
use crate::logic::queue::event::{AcquireRequest, Principal};

/// The lock calls that one caller, such as an owner, has on the key.
#[derive(Debug, Default)]
struct CallerCalls {
    /// The calls that have not ended, oldest first. At most one of them is queued.
    pending: Vec<CallId>,
    has_attempt_in_flight: bool,
    /// The number of this caller's calls in the table, including ended ones.
    count: u32,
}

/// Stores each lock call for as long as a script reply may refer to it. Allows each caller one acquire script in flight.
#[derive(Debug, Default)]
pub struct CallTable {
    /// Boxed, because up to half of the entries of a hash table are unused.
    by_id: FastMap<CallId, Box<AcquireState>>,
    by_caller: FastMap<Principal, CallerCalls>,
    poll_tickets: BTreeSet<(MonotonicTime, CallId)>,
    /// The total size of all owners, values and metadata.
    pub bytes: usize,
    /// The latest time at which any call that was in the table may still wait, or keep its position by polling.
    pub last_deadline: MonotonicTime,
}

const CALL_MISSING_MESSAGE: &str = "a call is kept while a script in flight may refer to it";

impl Index<CallId> for CallTable {
    type Output = AcquireState;

    fn index(&self, id: CallId) -> &AcquireState {
        self.get(id).expect(CALL_MISSING_MESSAGE)
    }
}

impl IndexMut<CallId> for CallTable {
    fn index_mut(&mut self, id: CallId) -> &mut AcquireState {
        self.get_mut(id).expect(CALL_MISSING_MESSAGE)
    }
}

impl CallTable {
    /// Whether the lock value that names this call, and that the call `newer` has overwritten, has a fence that no client has received yet.
    pub fn is_grant_unreported(&self, named: LocalGrantee, newer: CallId) -> bool {
        !named.is_reacquired
            && match self.get(named.call) {
                Some(call) => !matches!(call.stage, AcquireStage::Granted(fence) if fence == named.fence),
                None => self[newer].unreported_grant.ended_calls.contains(&named.call),
            }
    }

    /// Adds a call. Its acquire script is deferred if an older call of the same caller has one in flight or deferred.
    pub fn insert(&mut self, request: AcquireRequest, now: MonotonicTime) {
        let actor_calls = self.by_caller.entry(request.caller.clone()).or_default();
        let is_deferred =
            actor_calls.has_attempt_in_flight || actor_calls.pending.iter().any(|id| self.by_id[id].is_deferred());
        actor_calls.pending.push(request.call);
        actor_calls.count += 1;
        self.bytes += request.size_bytes();
        self.last_deadline = self.last_deadline.max(request.deadline.unwrap_or(now).plus_ms(request.ticket_ms));
        let attempt_state = if is_deferred { AttemptState::Deferred } else { AttemptState::Idle };
        let before = self.by_id.insert(request.call, Box::new(AcquireState::new(request, now, attempt_state)));
        assert!(before.is_none(), "a call id was used twice");
    }

    /// Marks the call's acquire script as sent. If the same caller already has one in flight, defers it and returns `false`.
    pub fn begin_attempt(&mut self, id: CallId, free_count_at_send: u64, now: MonotonicTime) -> bool {
        let (call, actor_calls) = self.call_and_caller_mut(id);
        if std::mem::replace(&mut actor_calls.has_attempt_in_flight, true) {
            call.attempt_state = AttemptState::Deferred;
            return false;
        }
        call.record_offer(now);
        call.attempt_state = AttemptState::InFlight { sent_at: now, free_count_at_send };
        match &mut call.stage {
            AcquireStage::Attempting { attempts, .. } => *attempts += 1,
            AcquireStage::Waiting(in_queue) => in_queue.must_reacquire = false,
            AcquireStage::Granted(_) | AcquireStage::Ended { .. } => unreachable!("an ended call sends no attempt"),
        }
        true
    }

    /// Marks the call's acquire script as returned. Returns when it was sent, and how often the key had become free by then.
    pub fn end_attempt(&mut self, id: CallId) -> (MonotonicTime, u64) {
        let (call, actor_calls) = self.call_and_caller_mut(id);
        let AttemptState::InFlight { sent_at, free_count_at_send } =
            std::mem::replace(&mut call.attempt_state, AttemptState::Idle)
        else {
            unreachable!("an attempt returned that was never sent");
        };
        actor_calls.has_attempt_in_flight = false;
        (sent_at, free_count_at_send)
    }

    pub fn end_call(&mut self, id: CallId, stage: AcquireStage) {
        self.remove_from_ticket_index(id);
        let (call, actor_calls) = self.call_and_caller_mut(id);
        call.stage = stage;
        actor_calls.pending.retain(|pending| *pending != id);
    }

    /// Keeps a polling client's queue position until `until`.
    pub fn set_poll_ticket(&mut self, id: CallId, until: MonotonicTime) {
        self.remove_from_ticket_index(id);
        let ticket = WaitState::Ticket { until, reserved_claim: self[id].take_reserved_claim() };
        self[id].queued_state_mut().expect("only a queued call has a ticket").wait_state = ticket;
        self.poll_tickets.insert((until, id));
    }

    /// The polling client's call whose queue position expires first, with that expiry time.
    pub fn next_expiring_ticket(&self) -> Option<(MonotonicTime, CallId)> {
        self.poll_tickets.first().copied()
    }

    /// Undoes one [`AcquireState::pin`] for each of `ids`.
    pub fn unpin(&mut self, ids: impl IntoIterator<Item = CallId>) {
        for id in ids {
            let call = &mut self[id];
            call.pin_count = call.pin_count.checked_sub(1).expect("a call is unpinned once for each pin");
            self.remove_if_finished(id);
        }
    }

    pub fn remove_if_finished(&mut self, id: CallId) {
        if !self.get(id).is_some_and(AcquireState::is_removable) {
            return;
        }
        let AcquireState { request, .. } = *self.by_id.remove(&id).expect(CALL_MISSING_MESSAGE);
        self.bytes -= request.size_bytes();
        let actor_calls = self.by_caller.get_mut(&request.caller).expect("every call is counted for its caller");
        actor_calls.count -= 1;
        if actor_calls.count == 0 {
            self.by_caller.remove(&request.caller);
        }
    }

    pub fn get(&self, id: CallId) -> Option<&AcquireState> {
        self.by_id.get(&id).map(Box::as_ref)
    }

    pub fn get_mut(&mut self, id: CallId) -> Option<&mut AcquireState> {
        self.by_id.get_mut(&id).map(Box::as_mut)
    }

    pub fn mode_of(&self, id: CallId) -> LockMode {
        self[id].request.value_spec.mode()
    }

    pub fn queued_position(&self, caller: &Principal) -> Option<QueuePosition> {
        self[self.queued_call_of(caller)?].queue_position()
    }

    pub fn has_active_call(&self, caller: &Principal) -> bool {
        self.by_caller.get(caller).is_some_and(|calls| calls.has_attempt_in_flight || !calls.pending.is_empty())
    }

    /// Whether a script may still refer to a call of `caller` that has been answered.
    pub fn has_ended_call(&self, caller: &Principal) -> bool {
        self.by_caller.get(caller).is_some_and(|calls| calls.count as usize > calls.pending.len())
    }

    /// All calls, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &AcquireState> {
        self.by_id.values().map(Box::as_ref)
    }

    /// The caller's calls that have not ended, oldest first.
    pub fn pending_calls_of(&self, actor: &Principal) -> Vec<CallId> {
        self.by_caller.get(actor).map_or_else(Vec::new, |actor_calls| actor_calls.pending.clone())
    }

    /// The caller's oldest pending call that satisfies `predicate`.
    pub fn find_pending(&self, actor: &Principal, predicate: impl Fn(&AcquireState) -> bool) -> Option<CallId> {
        self.by_caller.get(actor)?.pending.iter().copied().find(|id| predicate(&self[*id]))
    }

    /// The caller's oldest deferred call, unless an acquire script in flight still holds it back.
    pub fn next_to_resume(&self, caller: &Principal) -> Option<CallId> {
        self.find_pending(caller, AcquireState::is_deferred).filter(|_| !self.by_caller[caller].has_attempt_in_flight)
    }

    pub fn queued_call_of(&self, actor: &Principal) -> Option<CallId> {
        self.find_pending(actor, |call| call.queued_state().is_some())
    }

    pub fn has_caller(&self, actor: &Principal) -> bool {
        self.by_caller.contains_key(actor)
    }

    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Panics if an index or the byte count disagrees with the stored calls.
    pub fn assert_invariants(&self) {
        let bytes: usize = self.iter().map(|call| call.request.size_bytes()).sum();
        assert_eq!(self.bytes, bytes, "the byte count is wrong");
        let tickets = self.iter().filter(|call| call.has_ticket()).count();
        assert_eq!(self.poll_tickets.len(), tickets, "the ticket index is wrong");
        for (id, call) in &self.by_id {
            let actor_calls = &self.by_caller[&call.request.caller];
            assert!(!call.is_removable(), "a finished call is still kept");
            assert!(call.queued_state().is_none() || call.may_queue(), "a call that may not wait is queued");
            assert_eq!(call.is_pending(), actor_calls.pending.contains(id), "the index of pending calls is wrong");
            let queued = actor_calls.pending.iter().filter(|id| self[**id].queued_state().is_some()).count();
            assert!(queued <= 1, "an actor is queued twice");
        }
    }

    fn remove_from_ticket_index(&mut self, id: CallId) {
        if let Some(until) = self[id].poll_ticket_expiry() {
            self.poll_tickets.remove(&(until, id));
        }
    }

    fn call_and_caller_mut(&mut self, id: CallId) -> (&mut AcquireState, &mut CallerCalls) {
        let call = self.by_id.get_mut(&id).expect(CALL_MISSING_MESSAGE);
        let actor_calls = self.by_caller.get_mut(&call.request.caller).expect("an actor with a call is indexed");
        (call, actor_calls)
    }
}
