//! Pipelined lock commands. A command that does not wait is sent as a script, or as part of a [batch](super::batch), in its position on the
//! session's current link. Its reply gets a slot in [`super::reply_order`]. The pipeline keeps flowing, and effects happen in the same
//! order as on a direct connection.
//!
//! The pipeline stalls when order cannot be kept: for a call that may wait, a call that cannot be sent immediately, and a second call on a
//! key that has one in flight, which the lock engine would treat as the owner's newer call.
//!
//! A script sent by digest may have to be resent, so nothing follows it until its reply arrives. If the session already has the next
//! command, the script is sent as text instead ([`PipelinePosition`]).

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::stream::{FuturesUnordered, Stream};
use smallvec::SmallVec;

use super::Session;
use super::batch::{self, JoinOutcome, OfferedCall, Recipient};
use super::io::ClientIo;
use super::reply_order::ReplySlot;
use super::set_nx::SetNxFilter;
use super::set_nx_call::retry_or_fall_back;
use super::set_nx_holds::SetNxHold;
use crate::registry::CommandPath;
use crate::worker::Worker;
use lockgate_acl::{Authorizer, Permitted};
use lockgate_core::domain::{Db, FastSet, LockKey, MonotonicTime, Resp};
use lockgate_core::testing::injected_bug;
use lockgate_engine::{
    BatchCallOutcome, BatchSpan, Keepalives, LockReply, MaybeReady, RequestContext, RuleCounts, SetNx, SetNxAnswer,
};
use lockgate_resp::commands::lock_args::{LockCommand, LockRequest};
use lockgate_resp::commands::set_nx::{SetNxArgs, SetNxForm};
use lockgate_resp::commands::{self, Handling, LocalCommand};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::caller::LinkCaller;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::link::{Link, Sink};
use lockgate_upstream::pools::Lane;
use lockgate_upstream::scripts::PipelinePosition;

/// The result of trying to pipeline a lock command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PipelineOutcome {
    /// The call has started and has a reply slot.
    InFlight,
    /// The call has to wait. The session is woken to retry.
    Blocked,
    RunAsStep,
}

/// The result of a pipelined call.
enum CallOutcome {
    Lock(LockReply),
    SetNx(SetNx, SetNxAnswer),
}

type CallFuture = Pin<Box<dyn Future<Output = (Recipient, CallOutcome)>>>;

/// The pipelined lock calls that one session has in flight. Only the session holds a strong reference.
pub(super) struct PipelinedCalls {
    worker: Rc<Worker>,
    io: Rc<ClientIo>,
    pub keepalives: Keepalives,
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

/// Maximum pipelined calls in flight per session. Each can use several KB.
const CALLS_MAX: usize = 256;

impl PipelinedCalls {
    /// Returns whether a call on `key` may start. If not, the session is woken when a call ends.
    fn check_capacity(&self, key: &LockKey) -> bool {
        let keys = self.key_hashes.borrow();
        let has_room = keys.len() < CALLS_MAX
            && (!keys.contains(&key.cached_hash()) || injected_bug("pipeline-calls-on-same-key"));
        self.needs_wake.set(self.needs_wake.get() || !has_room);
        has_room
    }

    /// Reserves the reply slot for a call on `key` whose script is at `position`.
    fn begin_call(
        self: &Rc<Self>,
        callers: &Rc<LockCallers>,
        key: &LockKey,
        position: &Rc<PipelinePosition>,
    ) -> Recipient {
        self.key_hashes.borrow_mut().insert(key.cached_hash());
        let slot = self.io.reserve_reply();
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
    fn start_future(&self, mut future: CallFuture) -> bool {
        let Poll::Ready((recipient, outcome)) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) else {
            self.calls.borrow_mut().push(future);
            self.needs_wake.set(true);
            return true;
        };
        self.deliver_reply(&recipient, outcome, &mut Vec::new());
        false
    }

    fn call_future(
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
                    self.io.close_after_flush();
                }
                frame::error(line, out);
            }
        }
        self.io.fill_reply(recipient.slot, out);
    }

    /// Closes the connection after the replies that are already queued.
    pub fn close_after_flush(&self) {
        self.io.close_after_flush();
    }

    /// Flushes the replies of a batch. If more may follow, the session is woken to flush instead, so that they leave in one write.
    pub fn flush(&self) {
        if self.needs_wake.take() || !self.key_hashes.borrow().is_empty() || self.worker.is_draining() {
            self.io.wake();
        } else {
            self.io.flush();
        }
    }
}

/// The upstream callers for a session's lock scripts: one with the client's identity and one with Lockgate's.
pub(super) struct LockCallers {
    pub client: LinkCaller,
    service: LinkCaller,
    pub by: EventClient,
    db: Db,
    resp: Resp,
    set_nx_path: Rc<Cell<SetNxPath>>,
}

impl LockCallers {
    pub fn request_context(&self, keepalives: Keepalives, authorizer: Authorizer) -> RequestContext<LinkCaller> {
        let EventClient { session, user } = self.by.clone();
        RequestContext {
            db: self.db,
            session,
            user,
            caller: self.client.clone(),
            service: self.service.clone(),
            keepalives,
            authorizer,
        }
    }
}

/// How the session's `SET NX` calls have been executed so far.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum SetNxPath {
    /// No call has completed yet.
    #[default]
    Unknown,
    LockEngine,
    /// The upstream rejected the lock script, so the plain command was sent. In a pipeline, that fallback would run after later commands
    /// unless they wait.
    PlainCommand,
}

impl SetNxPath {
    /// Records the result of a `SET NX` that ran as a step. The session's first one does, and so does every one after a fallback.
    pub(super) fn record(set_nx_path: &Cell<SetNxPath>, answer: &SetNxAnswer) {
        match answer {
            SetNxAnswer::Fallback => set_nx_path.set(SetNxPath::PlainCommand),
            SetNxAnswer::Set | SetNxAnswer::NotSet if set_nx_path.get() == SetNxPath::Unknown => {
                set_nx_path.set(SetNxPath::LockEngine);
            }
            _ => {}
        }
    }
}

/// A lock command that does not wait for the lock.
pub(super) enum NonBlockingCall {
    Lock(LockCommand),
    SetNx(SetNx),
}

/// A key, the call on it, and for `SET NX` the counters of its rule.
type KeyedCall<'a> = (Arc<[u8]>, NonBlockingCall, Option<&'a RuleCounts>);

impl Session {
    /// Whether a command with this treatment can be a pipelined lock call.
    pub(super) fn may_be_pipelined(treatment: Handling) -> bool {
        matches!(
            treatment,
            Handling::Local(LocalCommand::Lock)
                | Handling::ByArgs(commands::ArgDependent::Set | commands::ArgDependent::SetNx)
        )
    }

    /// Whether the next command is known to wait for the newest call, so that the input need not be scanned again.
    pub(super) fn is_blocked_by_lock_call(&self) -> bool {
        self.pipelined.as_ref().is_some_and(|pipelined| pipelined.had_to_wait.get() && pipelined.must_wait())
    }

    /// Prepares to send plain commands after the calls in flight; see [`PipelinedCalls::prepare_next_send`].
    pub(super) fn prepare_next_send(&self) -> bool {
        self.pipelined
            .as_ref()
            .zip(self.link.as_ref())
            .is_none_or(|(pipelined, link)| pipelined.prepare_next_send(link))
    }

    /// Starts `command` as a pipelined lock call if possible. All earlier commands must have been sent.
    pub(super) fn start_pipelined_call(
        &mut self,
        cx: &mut Context<'_>,
        filter: &SetNxFilter,
        command: &[u8],
        frame: &Permitted,
    ) -> PipelineOutcome {
        if self.worker.router().is_quorum() {
            // Order can be kept on one master only, so on a quorum the call waits for all earlier replies.
            return PipelineOutcome::RunAsStep;
        }
        let Some((name, call_kind, counts)) = self.parse_non_blocking_call(filter, command, frame) else {
            return PipelineOutcome::RunAsStep;
        };
        let (key, pipelined) = (LockKey::from_shared_name(self.link_key.db, name), self.pipelined_calls());
        if !pipelined.check_capacity(&key) {
            return PipelineOutcome::Blocked;
        }
        let Some(link) = self.open_link_for_lock_call() else { return PipelineOutcome::RunAsStep };
        let callers = self.callers().clone();
        // A script that is sent immediately cannot know what follows it. Assume that a pipelining client continues to pipeline.
        let is_followed = self.io.pending_replies() > 0 || pipelined.had_to_wait.get();
        let call = OfferedCall { pipelined: &pipelined, callers: &callers, key: &key, call_kind, is_followed };
        let begin = |position: &Rc<PipelinePosition>| pipelined.begin_call(&callers, &key, position);
        let unbatched = match batch::join(self.worker.lock_service(), &link, call, begin) {
            JoinOutcome::Blocked => return PipelineOutcome::Blocked,
            JoinOutcome::Batched => None,
            JoinOutcome::Declined(call_kind) => Some(call_kind),
        };
        if let Some(counts) = counts {
            RuleCounts::increment(&counts.intercepted);
        }
        self.client_info().count_commands(CommandPath::Single, 1);
        if let Some(call_kind) = unbatched {
            let context = self.request_context();
            let (caller, position) = context.caller.pipelined_on(&link);
            if is_followed {
                position.mark_followed();
            }
            if !pipelined.start_future(pipelined.call_future(
                begin(&position),
                RequestContext { caller, ..context },
                call_kind,
            )) {
                self.io.poll_flush(cx);
            }
            self.poll_pipelined_calls(cx);
        }
        PipelineOutcome::InFlight
    }

    fn pipelined_calls(&mut self) -> Rc<PipelinedCalls> {
        let new = || PipelinedCalls {
            worker: self.worker.clone(),
            io: self.io.clone(),
            keepalives: self.keepalives.clone(),
            calls: RefCell::default(),
            key_hashes: RefCell::default(),
            newest: RefCell::default(),
            had_to_wait: Cell::new(false),
            needs_wake: Cell::new(false),
            new_holds: RefCell::default(),
        };
        self.pipelined.get_or_insert_with(|| Rc::new(new())).clone()
    }

    /// Parses `command` as a lock call that can be pipelined.
    fn parse_non_blocking_call<'a>(
        &self,
        filter: &'a SetNxFilter,
        command: &[u8],
        frame: &RequestFrame,
    ) -> Option<KeyedCall<'a>> {
        // A mirror user may not run the lock scripts, so its calls run as steps on another link.
        if self.must_authenticate() || self.is_mirrored() {
            return None;
        }
        let Some((rule, call)) = filter.plain_call(command, frame) else {
            let argv: SmallVec<[&[u8]; 8]> = args(command).collect();
            let LockRequest::Engine(command) = LockRequest::parse(&argv).ok()? else { return None };
            let key = match &command {
                LockCommand::Release { key, .. } | LockCommand::Extend { key, .. } => key.clone(),
                LockCommand::Acquire(acquire) if acquire.wait_ms == 0 => acquire.key.clone(),
                _ => return None,
            };
            return Some((key, NonBlockingCall::Lock(command), None));
        };
        let lock_service = self.worker.lock_service();
        let terms = lock_service.set_nx_terms(rule);
        let is_non_blocking = call.form == SetNxForm::Set && terms.wait_ms == 0 && terms.ticket_ms == 0;
        let set_nx_path = self.callers.as_ref().map(|callers| callers.set_nx_path.get());
        if !is_non_blocking
            || set_nx_path != Some(SetNxPath::LockEngine)
            || (self.worker.rules().have_waits() && self.set_nx_holds.is_full())
        {
            return None;
        }
        let SetNxArgs { key, value, lease, .. } = call;
        let lease = lock_service.plain_lease(rule, lease);
        let request = SetNx { key: key.into(), value: value.into(), lease, terms };
        Some((request.key.clone(), NonBlockingCall::SetNx(request), Some(&rule.counts)))
    }

    /// The shared record of how this session's `SET NX` calls were executed.
    pub(super) fn set_nx_path(&self) -> Rc<Cell<SetNxPath>> {
        self.callers.as_ref().map(|callers| callers.set_nx_path.clone()).unwrap_or_default()
    }

    /// Polls the calls in flight, delivers their replies and collects new `SET NX` holds.
    pub(super) fn poll_pipelined_calls(&mut self, cx: &mut Context<'_>) {
        let Some(pipelined) = &self.pipelined else { return };
        let (mut calls, mut answer) = (pipelined.calls.borrow_mut(), Vec::new());
        while !calls.is_empty()
            && let Poll::Ready(Some((recipient, outcome))) = Pin::new(&mut *calls).poll_next(cx)
        {
            pipelined.deliver_reply(&recipient, outcome, &mut answer);
        }
        pipelined.new_holds.take().into_iter().for_each(|grant| self.set_nx_holds.add(grant));
        if !answer.is_empty() {
            self.io.poll_flush(cx);
        }
    }

    /// The identity and upstream callers for this session's lock requests.
    pub(super) fn request_context(&mut self) -> RequestContext<LinkCaller> {
        let (keepalives, authorizer) = (self.keepalives.clone(), self.authorizer());
        self.callers().request_context(keepalives, authorizer)
    }

    /// The lock callers, cached until the identity, database or protocol changes.
    fn callers(&mut self) -> &Rc<LockCallers> {
        let callers = self.callers.take().unwrap_or_else(|| {
            let (router, LinkKey { identity, db, resp }) = (self.worker.router(), &self.link_key);
            Rc::new(LockCallers {
                // Lockgate parses the script replies itself, so RESP2 works for any client protocol.
                client: router
                    .caller(LinkKey { resp: Resp::V2, identity: lock_identity(identity), db: *db }, Lane::Locks),
                service: router.service_caller(*db),
                by: EventClient { session: self.client_info().id, user: self.user().into() },
                db: *db,
                resp: *resp,
                set_nx_path: Rc::default(),
            })
        });
        self.callers.insert(callers)
    }
}

/// The identity for lock scripts. A Lockgate user was authorized locally, so Lockgate's identity replaces its mirror.
fn lock_identity(identity: &Identity) -> Identity {
    if let Identity::Mirrored(_) = identity { Identity::Service } else { identity.clone() }
}
