//! The calls of one wait queue, indexed by ID, by actor and by ticket expiry.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use super::{Call, OwnTry, Stage, WaitState};
use crate::domain::{CallId, FastMap, Moment};
use crate::locks::event::{Actor, AskedFor};

/// One actor's calls on the key.
#[derive(Debug, Default)]
struct ActorCalls {
    /// Oldest first. At most one of them is queued.
    pending: Vec<CallId>,
    has_try_in_flight: bool,
    /// The number of the actor's calls in the table, including ended ones.
    count: usize,
}

/// Keeps each call for as long as a reply may refer to it, and allows each actor one attempt at a time.
#[derive(Debug, Default)]
pub struct CallTable {
    by_id: FastMap<CallId, Call>,
    by_actor: FastMap<Actor, ActorCalls>,
    tickets: BTreeSet<(Moment, CallId)>,
    bytes: usize,
}

const KEPT: &str = "a call is kept while a script in flight may refer to it";

impl Index<CallId> for CallTable {
    type Output = Call;

    fn index(&self, id: CallId) -> &Call {
        self.get(id).expect(KEPT)
    }
}

impl IndexMut<CallId> for CallTable {
    fn index_mut(&mut self, id: CallId) -> &mut Call {
        self.get_mut(id).expect(KEPT)
    }
}

impl CallTable {
    /// Adds a call. Its attempt is deferred if an older call of the same actor has one in flight or deferred.
    pub fn insert(&mut self, asked: AskedFor, now: Moment) {
        let own = self.by_actor.entry(asked.actor.clone()).or_default();
        let is_deferred = own.has_try_in_flight || own.pending.iter().any(|id| self.by_id[id].is_deferred());
        own.pending.push(asked.call);
        own.count += 1;
        self.bytes += asked.bytes();
        let own_try = if is_deferred { OwnTry::Deferred } else { OwnTry::Idle };
        let before = self.by_id.insert(asked.call, Call::new(asked, now, own_try));
        assert!(before.is_none(), "a call id was used twice");
    }

    /// Marks the call's attempt as sent. Defers it and returns `false` if the actor has another attempt in flight.
    pub fn begin_try(&mut self, id: CallId, frees_before: u64, now: Moment) -> bool {
        let (call, own) = self.with_actor(id);
        if std::mem::replace(&mut own.has_try_in_flight, true) {
            call.own_try = OwnTry::Deferred;
            return false;
        }
        call.own_try = OwnTry::InFlight { sent: now, frees_before };
        match &mut call.stage {
            Stage::Asking { tries, .. } => *tries += 1,
            Stage::Waiting(in_queue) => in_queue.must_repeat = false,
            Stage::Granted(_) | Stage::Gone { .. } => unreachable!("an ended call sends no attempt"),
        }
        true
    }

    /// Marks the attempt as completed. Returns when it was sent, and the key's free count at that time.
    pub fn end_try(&mut self, id: CallId) -> (Moment, u64) {
        let (call, own) = self.with_actor(id);
        let OwnTry::InFlight { sent, frees_before } = std::mem::replace(&mut call.own_try, OwnTry::Idle) else {
            unreachable!("an attempt returned that was never sent");
        };
        own.has_try_in_flight = false;
        (sent, frees_before)
    }

    /// Moves a pending call to its final stage.
    pub fn end(&mut self, id: CallId, stage: Stage) {
        self.unindex_ticket(id);
        let (call, own) = self.with_actor(id);
        call.stage = stage;
        own.pending.retain(|pending| *pending != id);
    }

    /// Gives a queued call a ticket, or extends the one it has.
    pub fn set_ticket(&mut self, id: CallId, until: Moment) {
        self.unindex_ticket(id);
        let reserved = self[id].take_reserved();
        self[id].in_queue_mut().expect("only a queued call has a ticket").state = WaitState::Ticket { until, reserved };
        self.tickets.insert((until, id));
    }

    /// The ticket that expires first.
    pub fn next_ticket(&self) -> Option<(Moment, CallId)> {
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
        let Call { asked, .. } = self.by_id.remove(&id).expect(KEPT);
        self.bytes -= asked.bytes();
        match self.by_actor.get_mut(&asked.actor) {
            Some(own) if own.count > 1 => own.count -= 1,
            _ => drop(self.by_actor.remove(&asked.actor)),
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

    /// The actor's pending calls, oldest first.
    pub fn pending(&self, actor: &Actor) -> Vec<CallId> {
        self.by_actor.get(actor).map_or_else(Vec::new, |own| own.pending.clone())
    }

    /// The actor's oldest pending call that satisfies `predicate`.
    pub fn find(&self, actor: &Actor, is_wanted: impl Fn(&Call) -> bool) -> Option<CallId> {
        self.by_actor.get(actor)?.pending.iter().copied().find(|id| is_wanted(&self[*id]))
    }

    /// The actor's queued call.
    pub fn queued(&self, actor: &Actor) -> Option<CallId> {
        self.find(actor, |call| call.in_queue().is_some())
    }

    pub fn knows(&self, actor: &Actor) -> bool {
        self.by_actor.contains_key(actor)
    }

    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// The total size of all owners, values and metadata, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Checks the indexes against the calls.
    pub fn assert_sound(&self) {
        assert_eq!(self.bytes, self.iter().map(|call| call.asked.bytes()).sum::<usize>(), "the byte count is wrong");
        assert_eq!(
            self.tickets.len(),
            self.iter().filter(|call| call.has_ticket()).count(),
            "the ticket index is wrong"
        );
        for (id, call) in &self.by_id {
            let own = &self.by_actor[&call.asked.actor];
            assert!(!call.is_finished(), "a finished call is still kept");
            assert!(call.in_queue().is_none() || call.may_queue(), "a call that may not wait is queued");
            assert_eq!(call.is_pending(), own.pending.contains(id), "the index of pending calls is wrong");
            let queued = own.pending.iter().filter(|id| self[**id].in_queue().is_some()).count();
            assert!(queued <= 1, "an actor is queued twice");
        }
    }

    fn unindex_ticket(&mut self, id: CallId) {
        if let Some(until) = self[id].ticket_until() {
            self.tickets.remove(&(until, id));
        }
    }

    fn with_actor(&mut self, id: CallId) -> (&mut Call, &mut ActorCalls) {
        let call = self.by_id.get_mut(&id).expect(KEPT);
        let own = self.by_actor.get_mut(&call.asked.actor).expect("an actor with a call is indexed");
        (call, own)
    }
}
