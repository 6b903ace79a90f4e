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
use lockgate_core::domain::{KeyHashSet, LockKey};
use lockgate_core::testing::injected_bug;
use lockgate_engine::{KeepaliveLocks, LockAnswer, RequestContext, SentRequest, SubmittedCall};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::link::scripts::PipelinePosition;
use lockgate_upstream::link::{Link, ReplySink};

/// Maximum pipelined calls in flight per session. Each can use several KB.
const PIPELINED_CALLS_MAX: usize = 256;

type LockCallFuture = Join<Ready<LockReplyTarget>, LocalBoxFuture<'static, LockAnswer>>;

/// Where the reply to a pipelined lock call goes.
#[derive(Clone)]
pub struct LockReplyTarget {
    /// Weak, so that a batch does not keep a closed session's state alive.
    pub session_calls: Weak<PipelinedLockCalls>,
    pub callers: Rc<LockCallers>,
    reply_slot: ReplySlot,
    key_hash: u64,
}

/// The pipelined lock calls that one session has in flight. Only the session holds a strong reference.
pub struct PipelinedLockCalls {
    worker: Rc<Worker>,
    pub output: Rc<ClientOutput>,
    pub keepalives: KeepaliveLocks,
    /// The lock calls that were sent individually. Batched calls are stored in their batch.
    unbatched_calls: RefCell<FuturesUnordered<LockCallFuture>>,
    /// The key hashes of all calls in flight. A collision only makes a command wait for an earlier one.
    key_hashes: RefCell<KeyHashSet>,
    /// The latest lock call, until it is answered. Only its script can still be resent, so later commands need to wait only for it.
    newest_call: RefCell<Option<(ReplySlot, Rc<PipelinePosition>)>>,
    /// A command had to wait for the latest lock call, so that call's reply wakes the session. Stays set after the reply.
    pub was_stalled: Cell<bool>,
    /// The session has to be woken when a batch has been answered.
    needs_wake: Cell<bool>,
    /// Holds acquired by `SET NX` calls that the session has not collected yet.
    pub new_set_nx_holds: RefCell<Vec<SetNxHold>>,
}

impl PipelinedLockCalls {
    pub fn new(client: &Client) -> PipelinedLockCalls {
        PipelinedLockCalls {
            worker: client.worker.clone(),
            output: client.output.clone(),
            keepalives: client.keepalives.clone(),
            unbatched_calls: RefCell::default(),
            key_hashes: RefCell::default(),
            newest_call: RefCell::default(),
            was_stalled: Cell::new(false),
            needs_wake: Cell::new(false),
            new_set_nx_holds: RefCell::default(),
        }
    }

    /// Polls the calls that have their own future, and delivers their replies.
    pub fn poll(&self, cx: &mut Context<'_>) {
        let (mut calls, mut reply) = (self.unbatched_calls.borrow_mut(), Vec::new());
        while !calls.is_empty()
            && let Poll::Ready(Some((recipient, answer))) = Pin::new(&mut *calls).poll_next(cx)
        {
            self.deliver_reply(&recipient, &answer, &mut reply);
        }
        if !reply.is_empty() {
            self.output.poll_flush(cx);
        }
    }

    /// Returns whether a lock call on this key may start now. If not, the session is woken when a call in flight ends.
    #[inline]
    pub fn check_capacity(&self, key_hash: u64) -> bool {
        let keys = self.key_hashes.borrow();
        let has_room = keys.len() < PIPELINED_CALLS_MAX
            && (!keys.contains(&key_hash) || injected_bug("pipeline-calls-on-same-key"));
        if !has_room {
            self.needs_wake.set(true);
        }
        has_room
    }

    pub fn has_call_on(&self, key: &LockKey) -> bool {
        self.key_hashes.borrow().contains(&key.cached_hash())
    }

    /// Registers a lock call whose script is at `position` in the pipeline, and reserves the place of its reply.
    #[inline]
    pub fn begin_call(
        self: &Rc<Self>,
        callers: &Rc<LockCallers>,
        key_hash: u64,
        position: &Rc<PipelinePosition>,
    ) -> LockReplyTarget {
        self.key_hashes.borrow_mut().insert(key_hash);
        let reply_slot = self.output.reserve_reply_slot();
        match &mut *self.newest_call.borrow_mut() {
            _ if injected_bug("overtake-unsent-lock-call") => {}
            Some((newest_slot, newest)) if Rc::ptr_eq(newest, position) => *newest_slot = reply_slot,
            newest => *newest = Some((reply_slot, position.clone())),
        }
        self.was_stalled.set(false);
        LockReplyTarget { session_calls: Rc::downgrade(self), callers: callers.clone(), reply_slot, key_hash }
    }

    /// Whether the latest lock call is part of the script at `position`.
    pub fn is_newest_call_in(&self, position: &Rc<PipelinePosition>) -> bool {
        self.newest_call.borrow().as_ref().is_some_and(|(_, newest)| Rc::ptr_eq(newest, position))
    }

    /// Records that another command will follow the latest lock call, whose script must therefore be sent as text instead of by SHA.
    pub fn mark_command_follows(&self) {
        self.newest_call.borrow().as_ref().inspect(|(_, position)| position.mark_later_command());
    }

    /// Whether a command sent now could overtake the latest lock call, whose script is unsent or may have to be resent.
    pub fn must_await_newest_call(&self) -> bool {
        self.newest_call.borrow().as_ref().is_some_and(|(_, position)| !position.needs_no_retry())
    }

    /// Sends the latest lock call if `link` still holds it back for batching. Returns `false` if the next command has to wait for that
    /// call's reply, which wakes the session.
    pub fn prepare_send_after_calls(&self, link: &Link) -> bool {
        if self.must_await_newest_call() {
            self.mark_command_follows();
            link.send_deferred();
        }
        let must_wait = self.must_await_newest_call();
        if must_wait {
            self.was_stalled.set(true);
        }
        !must_wait
    }

    /// Sends `call` outside a batch; [`Self::poll`] delivers its reply later. Returns `false` if the call was answered immediately.
    pub fn send(
        &self,
        recipient: LockReplyTarget,
        context: RequestContext<LinkCaller>,
        call: SubmittedCall<LinkCaller>,
    ) -> bool {
        let requester = SessionRequester::new(&self.worker, &recipient.callers, None);
        match self.worker.lock_service().send_pipelined(context, call, requester) {
            SentRequest::Done(answer) => {
                self.deliver_reply(&recipient, &answer, &mut Vec::new());
                false
            }
            SentRequest::InFlight(answer) => {
                self.unbatched_calls.borrow_mut().push(join(ready(recipient), answer));
                self.needs_wake.set(true);
                true
            }
        }
    }

    /// Writes `answer` to its reserved place in the client's output. `out` is a scratch buffer.
    pub fn deliver_reply(&self, recipient: &LockReplyTarget, answer: &LockAnswer, out: &mut Vec<u8>) {
        self.key_hashes.borrow_mut().remove(&recipient.key_hash);
        if self.newest_call.borrow_mut().take_if(|(slot, _)| *slot == recipient.reply_slot).is_some()
            && self.was_stalled.get()
        {
            self.needs_wake.set(true);
        }
        match answer {
            LockAnswer::Set { .. } if self.worker.lock_service().lock_key_rules().lets_set_nx_wait() => {
                self.new_set_nx_holds.borrow_mut().extend(SetNxHold::from_answer(answer));
            }
            LockAnswer::Error(error) if error.is_set_nx_outage() && self.worker.closes_clients_on_outage() => {
                self.output.close_after_flush();
            }
            _ => {}
        }
        out.clear();
        answer.encode(recipient.callers.resp, out);
        self.output.fill_reply_slot(recipient.reply_slot, out);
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
