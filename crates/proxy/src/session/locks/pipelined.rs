//! Pipelined lock commands. A command is sent in a [batch](super::batch), in its position on the
//! session's current link. Its reply gets a slot in the client's output. The pipeline keeps flowing, and on one server effects happen in
//! the same order as on a direct connection.
//!
//! The [admission](crate::session::backend::Admission) stalls the pipeline where that order cannot be kept.
//!
//! On Redis 6.2 it stalls behind each release and extension, and in a cluster of that version behind every lock command. Calls that the
//! upstream refuses because their user has just lost a permission are sent again behind the commands that had followed them.

use std::cell::{Cell, OnceCell, RefCell};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::{Join, LocalBoxFuture, Ready, join, ready};
use futures_util::stream::{FuturesUnordered, Stream};

use super::callers::LockCallers;
use super::requester::SessionRequester;
use super::set_nx_holds::SetNxHold;
use crate::session::backend::{CallOrder, NewCall, WaitMode};
use crate::session::client::{Client, ClientOutput, ReplySlot};
use crate::worker::Worker;
use lockgate_core::domain::LockKey;
use lockgate_engine::{AsyncCalls, KeepaliveLocks, LockAnswer, PendingCall, RequestContext};

type LockCallFuture = Join<Ready<LockReplyTarget>, LocalBoxFuture<'static, LockAnswer>>;

/// Where the reply to a pipelined lock call goes.
pub struct LockReplyTarget {
    /// Weak, so that a batch does not keep a closed session's state alive.
    pub session_calls: Weak<PipelinedLockCalls>,
    pub callers: Rc<LockCallers>,
    /// Taken when the call is answered or continues. The targets of a batch are shared, so it cannot be moved out.
    reply_slot: Cell<Option<ReplySlot>>,
    pub key_hash: u64,
    pub wait_mode: WaitMode,
}

impl LockReplyTarget {
    /// Moves the reply's place to a new target.
    fn take(&self) -> LockReplyTarget {
        LockReplyTarget {
            session_calls: self.session_calls.clone(),
            callers: self.callers.clone(),
            reply_slot: Cell::new(self.reply_slot.take()),
            ..*self
        }
    }
}

/// The pipelined lock calls that one session has in flight. Only the session holds a strong reference.
pub struct PipelinedLockCalls {
    worker: Rc<Worker>,
    pub output: Rc<ClientOutput>,
    pub keepalives: KeepaliveLocks,
    /// Set before the first `ASYNC` call.
    pub async_calls: OnceCell<Rc<AsyncCalls>>,
    /// The lock calls that their batch did not answer. The others are stored in their batch.
    pending_calls: RefCell<FuturesUnordered<LockCallFuture>>,
    pub order: Rc<CallOrder>,
    /// Holds acquired by `SET NX` calls that the session has not collected yet.
    pub new_set_nx_holds: RefCell<Vec<SetNxHold>>,
    /// The keys that `SET NX` calls have written, while their [invalidations are hidden](super::noloop).
    pub written_keys: RefCell<Option<Vec<LockKey>>>,
}

impl PipelinedLockCalls {
    pub fn new(client: &Client) -> Rc<PipelinedLockCalls> {
        Rc::new(PipelinedLockCalls {
            worker: client.worker.clone(),
            output: client.output.clone(),
            keepalives: client.keepalives.clone(),
            async_calls: OnceCell::new(),
            pending_calls: RefCell::default(),
            order: client.start_call_order().clone(),
            new_set_nx_holds: RefCell::default(),
            written_keys: RefCell::default(),
        })
    }

    /// Polls the calls that have their own future, and delivers their replies.
    pub fn poll(&self, cx: &mut Context<'_>) {
        let mut calls = self.pending_calls.borrow_mut();
        let mut reply = Vec::new();
        while !calls.is_empty()
            && let Poll::Ready(Some((recipient, answer))) = Pin::new(&mut *calls).poll_next(cx)
        {
            self.deliver_reply(&recipient, &answer, &mut reply);
        }
        if !reply.is_empty() {
            self.output.poll_flush(cx);
        }
    }

    #[inline]
    pub fn reply_target(self: &Rc<Self>, callers: &Rc<LockCallers>, call: NewCall, slot: ReplySlot) -> LockReplyTarget {
        LockReplyTarget {
            session_calls: Rc::downgrade(self),
            callers: callers.clone(),
            reply_slot: Cell::new(Some(slot)),
            key_hash: call.key_hash,
            wait_mode: call.wait_mode,
        }
    }

    /// Continues a call that its batch did not answer. [`Self::poll`] delivers its reply later, unless it ends at once or blocks the session.
    pub fn continue_call(&self, recipient: &LockReplyTarget, context: RequestContext, call: PendingCall) {
        let requester = SessionRequester::new(&self.worker, &recipient.callers, None)
            .watching(call.has_wait().then(|| self.output.clone()));
        let lock_service = self.worker.lock_service().clone();
        let async_calls = self.async_calls.get().cloned();
        let mut answer =
            async move { lock_service.continue_call(&context, call, &requester, async_calls.as_deref()).await }
                .boxed_local();
        // The first poll puts the call's next request on its link, and makes the call safe to drop.
        let early_answer = answer.as_mut().now_or_never();
        if let WaitMode::Blocking { command_len } = recipient.wait_mode {
            let answer = early_answer.map_or(answer, |answer| ready(answer).boxed_local());
            self.order.on_wait(command_len, answer);
            self.end_call(recipient, b"");
            return self.output.wake();
        }
        if let Some(answer) = early_answer {
            return self.deliver_reply(recipient, &answer, &mut Vec::new());
        }
        self.pending_calls.borrow_mut().push(join(ready(recipient.take()), answer));
        self.order.request_wake();
    }

    /// Writes `answer` to its reserved place in the client's output. `out` is a scratch buffer.
    pub fn deliver_reply(&self, recipient: &LockReplyTarget, answer: &LockAnswer, out: &mut Vec<u8>) {
        if let WaitMode::Blocking { command_len } = recipient.wait_mode {
            self.order.on_blocking_answer(command_len);
        }
        if let LockAnswer::Set { key, .. } = answer {
            self.written_keys.borrow_mut().iter_mut().for_each(|keys| keys.push(key.clone()));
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
        self.end_call(recipient, out);
    }

    /// Takes a call out of the pipeline, and puts `reply` in its place. That is empty if the session is going to answer the call itself.
    #[inline]
    pub fn end_call(&self, recipient: &LockReplyTarget, reply: &[u8]) {
        let Some(slot) = recipient.reply_slot.take() else { unreachable!("a lock call has ended twice") };
        self.order.on_end(recipient.key_hash, slot.position());
        slot.fill(reply);
    }

    /// Writes a batch's replies to the client. If more replies may follow, wakes the session instead, which writes them all at once.
    pub fn flush(&self) {
        if self.order.take_wake_request() || self.order.has_calls_in_flight() || self.worker.is_draining() {
            self.output.wake();
        } else {
            self.output.flush();
        }
    }
}
