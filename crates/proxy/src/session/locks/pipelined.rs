//! Pipelined lock commands. A command is sent in a [batch](super::batch), in its position on the
//! session's current link. Its reply gets a slot in the client's output. The pipeline keeps flowing, and effects happen in the same
//! order as on a direct connection.
//!
//! The pipeline stalls when order cannot be kept: behind a [blocking call](super::blocking), for a call that cannot be sent immediately,
//! and for most calls on a key that already has a call in flight ([`CallsInFlight`]). It can also stall behind a script that may have to be
//! resent ([`ScriptOrder`]).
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

use super::blocking::{BlockingCalls, WaitingCall};
use super::callers::LockCallers;
use super::calls_in_flight::CallsInFlight;
use super::requester::SessionRequester;
use super::script_order::{CallSlot, ScriptOrder};
use super::set_nx_holds::SetNxHold;
use crate::session::client::{Client, ClientOutput, ReplySlot};
use crate::worker::Worker;
use lockgate_core::domain::LockKey;
use lockgate_engine::{AsyncCalls, KeepaliveLocks, LockAnswer, PendingCall, Request, RequestContext};
use lockgate_upstream::link::Link;
use lockgate_upstream::link::scripts::PipelinePosition;

type LockCallFuture = Join<Ready<LockReplyTarget>, LocalBoxFuture<'static, LockAnswer>>;

/// How a call waits for a lock that is held.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WaitMode {
    None,
    Async,
    Blocking { command_len: usize },
}

impl WaitMode {
    #[inline]
    pub fn of(request: &Request, command: &[u8]) -> WaitMode {
        match () {
            () if request.may_wait() => WaitMode::Blocking { command_len: command.len() },
            () if request.is_async() => WaitMode::Async,
            () => WaitMode::None,
        }
    }
}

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
    in_flight: RefCell<CallsInFlight>,
    order: RefCell<ScriptOrder>,
    pub blocking: RefCell<BlockingCalls>,
    /// The command that had to wait for a script, whose reply therefore wakes the session. Stays set after the reply.
    stalled_command: Cell<Option<CallSlot>>,
    /// How often a command has waited for a script since the session last ran out of input.
    script_waits: Cell<u32>,
    /// The session has to be woken when a batch has been answered.
    needs_wake: Cell<bool>,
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
            in_flight: RefCell::default(),
            order: RefCell::default(),
            blocking: RefCell::default(),
            script_waits: Cell::new(0),
            stalled_command: Cell::new(None),
            needs_wake: Cell::new(false),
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

    /// Returns whether a lock call on this key may start now. If not, the session is woken when a call in flight ends.
    #[inline]
    pub fn check_capacity(&self, key_hash: u64, is_set_nx: bool) -> bool {
        let has_room = self.in_flight.borrow().has_room_for(key_hash, is_set_nx);
        if !has_room {
            self.needs_wake.set(true);
        }
        has_room
    }

    /// Returns whether the session's unanswered commands let a call start now. If not, the session is woken when they do. A blocking call
    /// comes after nothing but others of its kind, so that no reply is pending when the session has to wait for it.
    #[inline]
    pub fn check_turn(&self, wait_mode: WaitMode) -> bool {
        let blocks = matches!(wait_mode, WaitMode::Blocking { .. });
        if self.is_blocking() {
            return (blocks && self.blocking.borrow().accepts_follower()) || self.check_unblocked();
        }
        let must_wait = blocks && self.output.pending_replies() > 0;
        if must_wait {
            self.output.wake_at_pending_count(0);
        }
        !must_wait
    }

    pub fn has_calls_in_flight(&self) -> bool {
        !self.in_flight.borrow().is_empty()
    }

    /// Whether a call on the key with this hash is in flight.
    pub fn has_call_on(&self, key_hash: u64) -> bool {
        self.in_flight.borrow().has_key(key_hash)
    }

    /// Registers a lock call whose script is at `position` in the pipeline, and reserves the place of its reply.
    #[inline]
    pub fn begin_call(
        self: &Rc<Self>,
        callers: &Rc<LockCallers>,
        (key_hash, slot): (u64, CallSlot),
        is_set_nx: bool,
        wait_mode: WaitMode,
        position: &Rc<PipelinePosition>,
    ) -> LockReplyTarget {
        self.in_flight.borrow_mut().add(key_hash, is_set_nx);
        let reply_slot = self.output.reserve();
        self.order.borrow_mut().on_call(reply_slot.position(), position, slot);
        self.stalled_command.set(None);
        LockReplyTarget {
            session_calls: Rc::downgrade(self),
            callers: callers.clone(),
            reply_slot: Cell::new(Some(reply_slot)),
            key_hash,
            wait_mode,
        }
    }

    /// Whether the latest lock call is part of the script at `position`.
    pub fn is_newest_call_in(&self, position: &Rc<PipelinePosition>) -> bool {
        self.order.borrow().newest().is_some_and(|newest| Rc::ptr_eq(newest, position))
    }

    /// Records that another command will follow the latest lock call, whose script may therefore be sent as text instead of by SHA.
    pub fn mark_command_follows(&self) {
        if !self.is_blocking() {
            self.order.borrow().newest().inspect(|position| position.mark_later_command(self.script_waits.get()));
        }
    }

    pub fn on_input_exhausted(&self) {
        self.script_waits.set(0);
    }

    #[inline]
    pub fn is_blocking(&self) -> bool {
        self.blocking.borrow().is_blocking()
    }

    /// Returns whether no blocking call keeps the next command from running. If one does, the session is woken when it ends.
    #[inline]
    pub fn check_unblocked(&self) -> bool {
        let is_blocking = self.is_blocking();
        if is_blocking {
            self.needs_wake.set(true);
        }
        !is_blocking
    }

    /// Whether a call in `slot` may begin a new script as far as blocking calls are concerned. If not, the session is woken when they end.
    #[inline]
    pub fn check_new_script(&self, slot: CallSlot) -> bool {
        (slot.is_some() && self.is_blocking() && self.order.borrow().is_independent(slot)) || self.check_unblocked()
    }

    /// A blocking call that did not end in its batch, once the calls behind it have been taken back.
    #[inline]
    pub fn take_waiting_call(&self) -> Option<Box<WaitingCall>> {
        let mut blocking = self.blocking.borrow_mut();
        if blocking.has_waiting_call() && !self.in_flight.borrow().is_empty() {
            self.needs_wake.set(true);
            return None;
        }
        blocking.take_waiting_call()
    }

    /// Whether a lock call in `slot` is likely to be followed by a command that depends on it. The next command may not have been read yet,
    /// so one is assumed to follow if the client has been pipelining.
    #[inline]
    pub fn expects_later_command(&self, slot: CallSlot) -> bool {
        (self.output.pending_replies() > 0 || self.stalled_command.get().is_some())
            && self.order.borrow().expects_dependent(slot)
    }

    /// Returns whether a command in `slot` can be sent without overtaking a lock call. If not, the session is woken by that call's reply.
    #[inline]
    pub fn check_order(&self, slot: CallSlot) -> bool {
        let must_wait = self.order.borrow_mut().must_wait(slot);
        if must_wait && self.stalled_command.replace(Some(slot)).is_none() {
            self.script_waits.update(|waits| waits.saturating_add(1));
        }
        !must_wait
    }

    /// Whether the command that had to wait still has to.
    pub fn is_stalled(&self) -> bool {
        self.stalled_command.get().is_some_and(|slot| self.order.borrow_mut().must_wait(slot))
    }

    /// Like [`Self::check_order`] for a command that is no lock call, but first sends the latest batch if `link` still holds it back.
    pub fn prepare_send_after_calls(&self, link: &Link) -> bool {
        if !self.order.borrow_mut().must_wait(None) {
            return true;
        }
        self.mark_command_follows();
        link.send_deferred();
        self.check_order(None)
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
            self.blocking.borrow_mut().on_wait(command_len, answer);
            self.end_call(recipient, b"");
            return self.output.wake();
        }
        if let Some(answer) = early_answer {
            return self.deliver_reply(recipient, &answer, &mut Vec::new());
        }
        self.pending_calls.borrow_mut().push(join(ready(recipient.take()), answer));
        self.needs_wake.set(true);
    }

    /// Writes `answer` to its reserved place in the client's output. `out` is a scratch buffer.
    pub fn deliver_reply(&self, recipient: &LockReplyTarget, answer: &LockAnswer, out: &mut Vec<u8>) {
        if let WaitMode::Blocking { command_len } = recipient.wait_mode {
            self.blocking.borrow_mut().on_answer(command_len);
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
        self.in_flight.borrow_mut().remove(recipient.key_hash);
        if self.order.borrow_mut().on_reply(slot.position()) && self.stalled_command.get().is_some() {
            self.needs_wake.set(true);
        }
        slot.fill(reply);
    }

    /// Writes a batch's replies to the client. If more replies may follow, wakes the session instead, which writes them all at once.
    pub fn flush(&self) {
        if self.needs_wake.take() || !self.in_flight.borrow().is_empty() || self.worker.is_draining() {
            self.output.wake();
        } else {
            self.output.flush();
        }
    }
}
