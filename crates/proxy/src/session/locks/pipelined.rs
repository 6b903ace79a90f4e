//! Pipelined lock commands. A command that does not wait is sent as a script, or as part of a [batch](super::batch), in its position on the
//! session's current link. Its reply gets a slot in the client's output. The pipeline keeps flowing, and effects happen in the same
//! order as on a direct connection.
//!
//! The pipeline stalls when order cannot be kept: for a call that may wait, a call that cannot be sent immediately, and a second call on a
//! key that has one in flight, which the lock engine would treat as the owner's newer call.
//!
//! A script sent by digest may have to be resent, so nothing follows it until its reply arrives. If the session already has the next
//! command, the script is sent as text instead ([`PipelinePosition`]).

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};

use futures_util::future::{Join, LocalBoxFuture, Ready, join, ready};
use futures_util::stream::{FuturesUnordered, Stream};

use super::callers::LockCallers;
use super::requester::SessionRequester;
use super::set_nx_holds::SetNxHold;
use crate::session::client::{Client, ClientOutput, ReplySlot};
use crate::worker::Worker;
use lockgate_core::domain::FastSet;
use lockgate_core::testing::injected_bug;
use lockgate_engine::{Answer, Call, Keepalives, RequestContext, Sent};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::link::scripts::PipelinePosition;
use lockgate_upstream::link::{Link, Sink};

/// Maximum pipelined calls in flight per session. Each can use several KB.
const CALLS_MAX: usize = 256;

type CallFuture = Join<Ready<Recipient>, LocalBoxFuture<'static, Answer>>;

/// Where the reply to a pipelined lock call goes.
#[derive(Clone)]
pub struct Recipient {
    /// Weak, so that a batch does not keep a closed session's state alive.
    pub pipelined: Weak<PipelinedCalls>,
    pub callers: Rc<LockCallers>,
    slot: ReplySlot,
    key_hash: u64,
}

/// The pipelined lock calls that one session has in flight. Only the session holds a strong reference.
pub struct PipelinedCalls {
    worker: Rc<Worker>,
    pub output: Rc<ClientOutput>,
    pub keepalives: Keepalives,
    /// The lock calls that were sent individually. Batched calls are stored in their batch.
    calls: RefCell<FuturesUnordered<CallFuture>>,
    /// The key hashes of all calls in flight. A collision only makes a command wait for an earlier one.
    key_hashes: RefCell<FastSet<u64>>,
    /// The latest lock call, until it is answered. Only its script can still be resent, so later commands need to wait only for it.
    newest: RefCell<Option<(ReplySlot, Rc<PipelinePosition>)>>,
    /// A command had to wait for the latest lock call, so that call's reply wakes the session. Stays set after the reply.
    pub had_to_wait: Cell<bool>,
    /// The session has to be woken when a batch has been answered.
    needs_wake: Cell<bool>,
    /// Holds acquired by `SET NX` calls that the session has not collected yet.
    pub new_holds: RefCell<Vec<SetNxHold>>,
}

impl PipelinedCalls {
    pub fn new(client: &Client) -> PipelinedCalls {
        PipelinedCalls {
            worker: client.worker.clone(),
            output: client.output.clone(),
            keepalives: client.keepalives.clone(),
            calls: RefCell::default(),
            key_hashes: RefCell::default(),
            newest: RefCell::default(),
            had_to_wait: Cell::new(false),
            needs_wake: Cell::new(false),
            new_holds: RefCell::default(),
        }
    }

    /// Polls the calls that have their own future, and delivers their replies.
    pub fn poll(&self, cx: &mut Context<'_>) {
        let (mut calls, mut reply) = (self.calls.borrow_mut(), Vec::new());
        while !calls.is_empty()
            && let Poll::Ready(Some((recipient, answer))) = Pin::new(&mut *calls).poll_next(cx)
        {
            self.deliver(&recipient, &answer, &mut reply);
        }
        if !reply.is_empty() {
            self.output.poll_flush(cx);
        }
    }

    /// Returns whether a lock call on this key may start now. If not, the session is woken when a call in flight ends.
    pub fn check_capacity(&self, key_hash: u64) -> bool {
        let keys = self.key_hashes.borrow();
        let has_room =
            keys.len() < CALLS_MAX && (!keys.contains(&key_hash) || injected_bug("pipeline-calls-on-same-key"));
        if !has_room {
            self.needs_wake.set(true);
        }
        has_room
    }

    /// Registers a lock call whose script is at `position` in the pipeline, and reserves the place of its reply.
    pub fn begin_call(
        self: &Rc<Self>,
        callers: &Rc<LockCallers>,
        key_hash: u64,
        position: &Rc<PipelinePosition>,
    ) -> Recipient {
        self.key_hashes.borrow_mut().insert(key_hash);
        let slot = self.output.reserve_reply();
        match &mut *self.newest.borrow_mut() {
            _ if injected_bug("overtake-unsent-lock-call") => {}
            Some((newest_slot, newest)) if Rc::ptr_eq(newest, position) => *newest_slot = slot,
            newest => *newest = Some((slot, position.clone())),
        }
        self.had_to_wait.set(false);
        Recipient { pipelined: Rc::downgrade(self), callers: callers.clone(), slot, key_hash }
    }

    /// Whether the latest lock call is part of the script at `position`.
    pub fn is_newest_at(&self, position: &Rc<PipelinePosition>) -> bool {
        self.newest.borrow().as_ref().is_some_and(|(_, newest)| Rc::ptr_eq(newest, position))
    }

    /// Records that another command will follow the latest lock call, whose script must therefore be sent as text instead of by SHA.
    pub fn mark_followed(&self) {
        self.newest.borrow().as_ref().inspect(|(_, position)| position.mark_followed());
    }

    /// Whether a command sent now could overtake the latest lock call, whose script is unsent or may have to be resent.
    pub fn must_wait(&self) -> bool {
        self.newest.borrow().as_ref().is_some_and(|(_, position)| !position.is_final())
    }

    /// Sends the latest lock call if `link` still holds it back for batching. Returns `false` if the next command has to wait for that
    /// call's reply, which wakes the session.
    pub fn prepare_next_send(&self, link: &Link) -> bool {
        if self.must_wait() {
            self.mark_followed();
            link.send_deferred();
        }
        let must_wait = self.must_wait();
        if must_wait {
            self.had_to_wait.set(true);
        }
        !must_wait
    }

    /// Sends `call` outside a batch; [`Self::poll`] delivers its reply later. Returns `false` if the call was answered immediately.
    pub fn send(&self, recipient: Recipient, context: RequestContext<LinkCaller>, call: Call<LinkCaller>) -> bool {
        let requester = SessionRequester::new(&self.worker, &recipient.callers, None);
        match self.worker.lock_service().send(context, call, requester) {
            Sent::Done(answer) => {
                self.deliver(&recipient, &answer, &mut Vec::new());
                false
            }
            Sent::InFlight(answer) => {
                self.calls.borrow_mut().push(join(ready(recipient), answer));
                self.needs_wake.set(true);
                true
            }
        }
    }

    /// Writes `answer` to its reserved place in the client's output. `out` is a scratch buffer.
    pub fn deliver(&self, recipient: &Recipient, answer: &Answer, out: &mut Vec<u8>) {
        self.key_hashes.borrow_mut().remove(&recipient.key_hash);
        if self.newest.borrow_mut().take_if(|(slot, _)| *slot == recipient.slot).is_some() && self.had_to_wait.get() {
            self.needs_wake.set(true);
        }
        match answer {
            Answer::Set { .. } if self.worker.lock_service().lock_keys().have_waits() => {
                self.new_holds.borrow_mut().extend(SetNxHold::from_answer(answer));
            }
            Answer::Error(error) if error.is_set_nx_outage() && self.worker.close_when_unavailable() => {
                self.output.close_after_flush();
            }
            _ => {}
        }
        out.clear();
        answer.encode(recipient.callers.resp, out);
        self.output.fill_reply(recipient.slot, out);
    }

    /// Writes a batch's replies to the client. If more replies may follow, wakes the session instead, which writes them all at once.
    pub fn flush(&self) {
        if self.needs_wake.take() || !self.key_hashes.borrow().is_empty() || self.worker.is_draining() {
            self.output.wake();
        } else {
            self.output.flush();
        }
    }
}
