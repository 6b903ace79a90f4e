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
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use futures_util::stream::{FuturesUnordered, Stream};

use super::callers::{LockCallers, SetNxPath};
use super::set_nx_call::retry_or_fall_back;
use super::set_nx_holds::SetNxHold;
use crate::session::client::{Client, ClientOutput, ReplySlot};
use crate::worker::Worker;
use lockgate_acl::Authorizer;
use lockgate_core::domain::{FastSet, LockKey, MonotonicTime};
use lockgate_core::testing::injected_bug;
use lockgate_engine::{
    BatchCallOutcome, BatchSpan, Keepalives, LockReply, MaybeReady, RequestContext, SetNx, SetNxAnswer,
};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::commands::set_nx::SetNxForm;
use lockgate_resp::protocol::frame;
use lockgate_upstream::caller::LinkCaller;
use lockgate_upstream::link::{Link, Sink};
use lockgate_upstream::scripts::PipelinePosition;

/// Maximum pipelined calls in flight per session. Each can use several KB.
const CALLS_MAX: usize = 256;

/// A lock command that does not wait for the lock.
pub enum NonBlockingCall {
    Lock(LockCommand),
    SetNx(SetNx),
}

pub enum CallOutcome {
    Lock(LockReply),
    SetNx(SetNx, SetNxAnswer),
}

pub type CallFuture = Pin<Box<dyn Future<Output = (Recipient, CallOutcome)>>>;

/// The destination of a call's reply.
#[derive(Clone)]
pub struct Recipient {
    /// Weak, so that a batch does not keep a closed session's state alive.
    pub pipelined: Weak<PipelinedCalls>,
    pub callers: Rc<LockCallers>,
    pub slot: ReplySlot,
    pub key: LockKey,
}

/// The pipelined lock calls that one session has in flight. Only the session holds a strong reference.
pub struct PipelinedCalls {
    worker: Rc<Worker>,
    output: Rc<ClientOutput>,
    keepalives: Keepalives,
    /// The calls that have their own future. Batches hold the others.
    calls: RefCell<FuturesUnordered<CallFuture>>,
    /// The key hashes of all calls in flight. A collision only makes a command wait for an earlier one.
    key_hashes: RefCell<FastSet<u64>>,
    /// The newest call, until it is answered. Each earlier call shares its script or will not be resent.
    newest: RefCell<Option<(ReplySlot, Rc<PipelinePosition>)>>,
    /// A command had to wait for the newest call. Stays set after that call is answered.
    had_to_wait: Cell<bool>,
    /// The session has to be woken when a batch has been answered.
    needs_wake: Cell<bool>,
    /// Holds acquired by `SET NX` calls that the session has not collected yet.
    new_holds: RefCell<Vec<SetNxHold>>,
}

impl PipelinedCalls {
    pub fn new(client: &Client) -> PipelinedCalls {
        PipelinedCalls {
            worker: client.worker().clone(),
            output: client.output().clone(),
            keepalives: client.keepalives().clone(),
            calls: RefCell::default(),
            key_hashes: RefCell::default(),
            newest: RefCell::default(),
            had_to_wait: Cell::new(false),
            needs_wake: Cell::new(false),
            new_holds: RefCell::default(),
        }
    }

    pub fn keepalives(&self) -> &Keepalives {
        &self.keepalives
    }

    pub fn had_to_wait(&self) -> bool {
        self.had_to_wait.get()
    }

    pub fn take_new_holds(&self) -> Vec<SetNxHold> {
        self.new_holds.take()
    }

    /// Polls the calls that have their own future, and delivers their replies.
    pub fn poll(&self, cx: &mut Context<'_>) {
        let (mut calls, mut reply) = (self.calls.borrow_mut(), Vec::new());
        while !calls.is_empty()
            && let Poll::Ready(Some((recipient, outcome))) = Pin::new(&mut *calls).poll_next(cx)
        {
            self.deliver_reply(&recipient, outcome, &mut reply);
        }
        if !reply.is_empty() {
            self.output.poll_flush(cx);
        }
    }

    /// Returns whether a call on `key` may start. If not, the session is woken when a call ends.
    pub fn check_capacity(&self, key: &LockKey) -> bool {
        let keys = self.key_hashes.borrow();
        let has_room = keys.len() < CALLS_MAX
            && (!keys.contains(&key.cached_hash()) || injected_bug("pipeline-calls-on-same-key"));
        self.needs_wake.set(self.needs_wake.get() || !has_room);
        has_room
    }

    /// Reserves the reply slot for a call on `key` whose script is at `position`.
    pub fn begin_call(
        self: &Rc<Self>,
        callers: &Rc<LockCallers>,
        key: &LockKey,
        position: &Rc<PipelinePosition>,
    ) -> Recipient {
        self.key_hashes.borrow_mut().insert(key.cached_hash());
        let slot = self.output.reserve_reply();
        if !injected_bug("overtake-unsent-lock-call") {
            self.newest.replace(Some((slot, position.clone())));
        }
        self.had_to_wait.set(false);
        Recipient { pipelined: Rc::downgrade(self), callers: callers.clone(), slot, key: key.clone() }
    }

    /// Whether the newest call is part of the script at `position`.
    pub fn is_newest_at(&self, position: &Rc<PipelinePosition>) -> bool {
        self.newest.borrow().as_ref().is_some_and(|(_, newest)| Rc::ptr_eq(newest, position))
    }

    /// Records that another command is about to follow the newest call.
    pub fn mark_followed(&self) {
        self.newest.borrow().as_ref().inspect(|(_, position)| position.mark_followed());
    }

    /// Whether a command that is sent now could run before the newest call.
    pub fn must_wait(&self) -> bool {
        self.newest.borrow().as_ref().is_some_and(|(_, position)| !position.is_final())
    }

    /// Wakes the session when the newest call is answered, because a command is waiting for it.
    pub fn wake_on_reply(&self) {
        self.had_to_wait.set(true);
    }

    /// Sends the newest call if `link` is still deferring it. Returns `false` if the next command has to wait for that call's reply, which
    /// wakes the session.
    pub fn prepare_next_send(&self, link: &Link) -> bool {
        if self.must_wait() {
            self.mark_followed();
            link.send_deferred();
        }
        let must_wait = self.must_wait();
        if must_wait {
            self.wake_on_reply();
        }
        !must_wait
    }

    /// Answers a batched call, or continues it as a future if its script reply was not final.
    pub fn on_batch_result(
        &self,
        recipient: &Recipient,
        concluded: BatchCallOutcome,
        span: BatchSpan,
        scratch: &mut Vec<u8>,
    ) {
        let future: CallFuture = match concluded {
            BatchCallOutcome::Abandoned => return,
            BatchCallOutcome::Lock(MaybeReady::Ready(reply)) => {
                return self.deliver_reply(recipient, CallOutcome::Lock(reply), scratch);
            }
            BatchCallOutcome::SetNx(request, MaybeReady::Ready(answer @ (SetNxAnswer::Set | SetNxAnswer::NotSet))) => {
                let keys = std::slice::from_ref(&recipient.key);
                let request_record = self.worker.lock_service().track_request_since(
                    keys,
                    &request.value,
                    &recipient.callers.by,
                    0,
                    span.started_at,
                );
                request_record.finish_set_nx(&answer, request.lease);
                return self.deliver_reply(recipient, CallOutcome::SetNx(request, answer), scratch);
            }
            BatchCallOutcome::Lock(MaybeReady::Pending(reply)) => {
                let recipient = recipient.clone();
                Box::pin(async move { (recipient, CallOutcome::Lock(reply.await)) })
            }
            BatchCallOutcome::SetNx(request, first) => {
                let context = recipient.callers.request_context(self.keepalives.clone(), Authorizer::Upstream);
                self.set_nx_future(recipient.clone(), context, request, Some((first, span.started_at)))
            }
        };
        self.start_future(future);
    }

    /// Polls `future` once, which sends its script, and leaves further polling to the session. Returns `false` if it has already completed.
    pub fn start_future(&self, mut future: CallFuture) -> bool {
        let Poll::Ready((recipient, outcome)) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) else {
            self.calls.borrow_mut().push(future);
            self.needs_wake.set(true);
            return true;
        };
        self.deliver_reply(&recipient, outcome, &mut Vec::new());
        false
    }

    pub fn call_future(
        &self,
        recipient: Recipient,
        context: RequestContext<LinkCaller>,
        call_kind: NonBlockingCall,
    ) -> CallFuture {
        match call_kind {
            NonBlockingCall::Lock(command) => {
                let lock_service = self.worker.lock_service().clone();
                Box::pin(async move {
                    (recipient, CallOutcome::Lock(lock_service.run_if_connected(&context, command, || true).await))
                })
            }
            NonBlockingCall::SetNx(request) => self.set_nx_future(recipient, context, request, None),
        }
    }

    /// Builds the future that completes a `SET NX`. For a call that started in a batch, `batched` is its first result and arrival time.
    fn set_nx_future(
        &self,
        recipient: Recipient,
        context: RequestContext<LinkCaller>,
        request: SetNx,
        batched: Option<(MaybeReady<SetNxAnswer>, MonotonicTime)>,
    ) -> CallFuture {
        let (lock_service, links) = (self.worker.lock_service().clone(), self.worker.links());
        Box::pin(async move {
            let (keys, by) = (std::slice::from_ref(&recipient.key), &recipient.callers.by);
            let request_record = match &batched {
                Some((_, since)) => lock_service.track_request_since(keys, &request.value, by, 0, *since),
                None => lock_service.track_request(keys, &request.value, by, 0),
            };
            let outage_timeout = pin!(links.hold_timer());
            let retry = || lock_service.set_nx(&context, request.clone(), None, || true);
            let first = match batched {
                Some((MaybeReady::Ready(answer), _)) => answer,
                Some((MaybeReady::Pending(answer), _)) => answer.await,
                None => retry().await,
            };
            let fall_back = || {
                recipient.callers.set_nx_path.set(SetNxPath::PlainCommand);
                Box::pin(lock_service.fall_back_to_plain(&context, &request, SetNxForm::Set))
            };
            let answer = retry_or_fall_back(&links, outage_timeout, first, retry, fall_back).await;
            request_record.finish_set_nx(&answer, request.lease);
            (recipient, CallOutcome::SetNx(request, answer))
        })
    }

    /// Encodes a call's reply into its slot. `out` is a scratch buffer.
    fn deliver_reply(&self, recipient: &Recipient, outcome: CallOutcome, out: &mut Vec<u8>) {
        self.key_hashes.borrow_mut().remove(&recipient.key.cached_hash());
        if self.newest.borrow_mut().take_if(|(slot, _)| *slot == recipient.slot).is_some() && self.had_to_wait.get() {
            self.needs_wake.set(true);
        }
        out.clear();
        match outcome {
            CallOutcome::Lock(reply) => reply.encode(recipient.callers.resp, out),
            CallOutcome::SetNx(request, SetNxAnswer::Set) => {
                if self.worker.rules().have_waits() {
                    self.new_holds.borrow_mut().push(SetNxHold::new(recipient.key.db, &request.key, &request.value));
                }
                out.extend_from_slice(b"+OK\r\n");
            }
            CallOutcome::SetNx(_, SetNxAnswer::NotSet | SetNxAnswer::Fallback) => {
                frame::null(recipient.callers.resp, out)
            }
            CallOutcome::SetNx(_, SetNxAnswer::Error(line)) => frame::error(line, out),
            CallOutcome::SetNx(_, SetNxAnswer::NotSent(line) | SetNxAnswer::Unknown(line)) => {
                if self.worker.close_when_unavailable() {
                    self.output.close_after_flush();
                }
                frame::error(line, out);
            }
        }
        self.output.fill_reply(recipient.slot, out);
    }

    pub fn close_after_flush(&self) {
        self.output.close_after_flush();
    }

    /// Flushes the replies of a batch. If more may follow, the session is woken to flush instead, so that they leave in one write.
    pub fn flush(&self) {
        if self.needs_wake.take() || !self.key_hashes.borrow().is_empty() || self.worker.is_draining() {
            self.output.wake();
        } else {
            self.output.flush();
        }
    }
}
