//! The lock calls of one wait queue, indexed by ID, by caller, and by when a polling client's queue position expires.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use super::{AttemptState, Call, Stage, WaitState};
use crate::domain::{CallId, FastMap, MonotonicTime};
use crate::locks::event::{AcquireRequest, Actor};

/// The lock calls that one caller, such as an owner, has on the key.
#[derive(Debug, Default)]
struct ActorCalls {
    /// The calls that have not ended, oldest first. At most one of them is queued.
    pending: Vec<CallId>,
    has_attempt_in_flight: bool,
    /// The number of this caller's calls in the table, including ended ones.
    count: usize,
}

/// Stores each lock call for as long as a script reply may refer to it. Allows each caller one acquire script in flight.
#[derive(Debug, Default)]
pub struct CallTable {
    by_id: FastMap<CallId, Call>,
    by_actor: FastMap<Actor, ActorCalls>,
    tickets: BTreeSet<(MonotonicTime, CallId)>,
    /// The total size of all owners, values and metadata.
    pub bytes: usize,
}

const CALL_MISSING: &str = "a call is kept while a script in flight may refer to it";

impl Index<CallId> for CallTable {
    type Output = Call;

    fn index(&self, id: CallId) -> &Call {
        self.get(id).expect(CALL_MISSING)
    }
}

impl IndexMut<CallId> for CallTable {
    fn index_mut(&mut self, id: CallId) -> &mut Call {
        self.get_mut(id).expect(CALL_MISSING)
    }
}

impl CallTable {
    /// Adds a call. Its acquire script is deferred if an older call of the same caller has one in flight or deferred.
    pub fn insert(&mut self, request: AcquireRequest, now: MonotonicTime) {
        let actor_calls = self.by_actor.entry(request.actor.clone()).or_default();
        let is_deferred =
            actor_calls.has_attempt_in_flight || actor_calls.pending.iter().any(|id| self.by_id[id].is_deferred());
        actor_calls.pending.push(request.call);
        actor_calls.count += 1;
        self.bytes += request.size_bytes();
        let attempt_state = if is_deferred { AttemptState::Deferred } else { AttemptState::Idle };
        let before = self.by_id.insert(request.call, Call::new(request, now, attempt_state));
        assert!(before.is_none(), "a call id was used twice");
    }

    /// Marks the call's acquire script as sent. If the same caller already has one in flight, defers it and returns `false`.
    pub fn begin_attempt(&mut self, id: CallId, free_count_at_send: u64, now: MonotonicTime) -> bool {
        let (call, actor_calls) = self.call_and_actor_mut(id);
        if std::mem::replace(&mut actor_calls.has_attempt_in_flight, true) {
            call.attempt_state = AttemptState::Deferred;
            return false;
        }
        call.attempt_state = AttemptState::InFlight { sent_at: now, free_count_at_send };
        match &mut call.stage {
            Stage::Attempting { attempts, .. } => *attempts += 1,
            Stage::Waiting(in_queue) => in_queue.must_repeat = false,
            Stage::Granted(_) | Stage::Ended { .. } => unreachable!("an ended call sends no attempt"),
        }
        true
    }

    /// Marks the call's acquire script as returned. Returns when it was sent, and how often the key had become free by then.
    pub fn end_attempt(&mut self, id: CallId) -> (MonotonicTime, u64) {
        let (call, actor_calls) = self.call_and_actor_mut(id);
        let AttemptState::InFlight { sent_at, free_count_at_send } =
            std::mem::replace(&mut call.attempt_state, AttemptState::Idle)
        else {
            unreachable!("an attempt returned that was never sent");
        };
        actor_calls.has_attempt_in_flight = false;
        (sent_at, free_count_at_send)
    }

    pub fn end(&mut self, id: CallId, stage: Stage) {
        self.unindex_ticket(id);
        let (call, actor_calls) = self.call_and_actor_mut(id);
        call.stage = stage;
        actor_calls.pending.retain(|pending| *pending != id);
    }

    /// Keeps a polling client's queue position until `until`.
    pub fn set_ticket(&mut self, id: CallId, until: MonotonicTime) {
        self.unindex_ticket(id);
        let ticket = WaitState::Ticket { until, reserved_claim: self[id].take_reserved_claim() };
        self[id].in_queue_mut().expect("only a queued call has a ticket").state = ticket;
        self.tickets.insert((until, id));
    }

    /// The polling client's call whose queue position expires first, with that expiry time.
    pub fn next_ticket(&self) -> Option<(MonotonicTime, CallId)> {
        self.tickets.first().copied()
    }

    /// Undoes one [`Call::pin`] for each of `ids`.
    pub fn unpin(&mut self, ids: impl IntoIterator<Item = CallId>) {
        for id in ids {
            let call = &mut self[id];
            call.pins = call.pins.checked_sub(1).expect("a call is unpinned once for each pin");
            self.remove_if_finished(id);
        }
    }

    pub fn remove_if_finished(&mut self, id: CallId) {
        if !self.get(id).is_some_and(Call::is_finished) {
            return;
        }
        let Call { request, .. } = self.by_id.remove(&id).expect(CALL_MISSING);
        self.bytes -= request.size_bytes();
        match self.by_actor.get_mut(&request.actor) {
            Some(actor_calls) if actor_calls.count > 1 => actor_calls.count -= 1,
            _ => drop(self.by_actor.remove(&request.actor)),
        }
    }

    pub fn get(&self, id: CallId) -> Option<&Call> {
        self.by_id.get(&id)
    }

    pub fn get_mut(&mut self, id: CallId) -> Option<&mut Call> {
        self.by_id.get_mut(&id)
    }

    /// All calls, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &Call> {
        self.by_id.values()
    }

    /// The caller's calls that have not ended, oldest first.
    pub fn pending(&self, actor: &Actor) -> Vec<CallId> {
        self.by_actor.get(actor).map_or_else(Vec::new, |actor_calls| actor_calls.pending.clone())
    }

    /// The caller's oldest pending call that satisfies `predicate`.
    pub fn find(&self, actor: &Actor, predicate: impl Fn(&Call) -> bool) -> Option<CallId> {
        self.by_actor.get(actor)?.pending.iter().copied().find(|id| predicate(&self[*id]))
    }

    pub fn queued(&self, actor: &Actor) -> Option<CallId> {
        self.find(actor, |call| call.in_queue().is_some())
    }

    pub fn has_actor(&self, actor: &Actor) -> bool {
        self.by_actor.contains_key(actor)
    }

    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Panics if an index or the byte count disagrees with the stored calls.
    pub fn assert_invariants(&self) {
        let bytes: usize = self.iter().map(|call| call.request.size_bytes()).sum();
        assert_eq!(self.bytes, bytes, "the byte count is wrong");
        let tickets = self.iter().filter(|call| call.has_ticket()).count();
        assert_eq!(self.tickets.len(), tickets, "the ticket index is wrong");
        for (id, call) in &self.by_id {
            let actor_calls = &self.by_actor[&call.request.actor];
            assert!(!call.is_finished(), "a finished call is still kept");
            assert!(call.in_queue().is_none() || call.may_queue(), "a call that may not wait is queued");
            assert_eq!(call.is_pending(), actor_calls.pending.contains(id), "the index of pending calls is wrong");
            let queued = actor_calls.pending.iter().filter(|id| self[**id].in_queue().is_some()).count();
            assert!(queued <= 1, "an actor is queued twice");
        }
    }

    fn unindex_ticket(&mut self, id: CallId) {
        if let Some(until) = self[id].ticket_expiry() {
            self.tickets.remove(&(until, id));
        }
    }

    fn call_and_actor_mut(&mut self, id: CallId) -> (&mut Call, &mut ActorCalls) {
        let call = self.by_id.get_mut(&id).expect(CALL_MISSING);
        let actor_calls = self.by_actor.get_mut(&call.request.actor).expect("an actor with a call is indexed");
        (call, actor_calls)
    }
}
