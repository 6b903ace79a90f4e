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
use super::answers::AnswerPlace;
use super::batch::{self, Joined, OfferedCall, Recipient};
use super::grants::TakenKey;
use super::io::ClientIo;
use super::set_nx::Gate;
use super::set_nx_call::goes_on;
use crate::access::{Judge, Permitted};
use crate::commands::lock_args::{LockCommand, LockRequest};
use crate::commands::set_nx::{PlainCall, PlainForm};
use crate::commands::{self, Here, Treatment};
use crate::coordinator::{
    Asker, BatchSpan, Concluded, Eventually, Keepalives, LockReply, RuleCounts, SetNx, SetNxAnswer,
};
use crate::domain::{Db, FastSet, LockKey, Moment, Resp};
use crate::events::By;
use crate::protocol::args::args;
use crate::protocol::frame;
use crate::protocol::request::RequestFrame;
use crate::proxy::registry::Path;
use crate::proxy::worker::Worker;
use crate::testing::injected_bug;
use crate::upstream::caller::LinkCaller;
use crate::upstream::dial::{Identity, LinkKey};
use crate::upstream::link::{Link, Sink};
use crate::upstream::pools::Lane;
use crate::upstream::scripts::PipelinePosition;

/// The result of trying to pipeline a lock command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Queued {
    /// The call has started and has a reply slot.
    UnderWay,
    /// The call has to wait. The session is woken to retry.
    Held,
    Alone,
}

/// The result of a pipelined call.
enum CallOutcome {
    Lock(LockReply),
    SetNx(SetNx, SetNxAnswer),
}

type Work = Pin<Box<dyn Future<Output = (Recipient, CallOutcome)>>>;

/// The pipelined lock calls that one session has in flight. Only the session holds a strong reference.
pub(super) struct InLine {
    worker: Rc<Worker>,
    io: Rc<ClientIo>,
    pub keepalives: Keepalives,
    /// The calls that have their own future. Batches hold the others.
    calls: RefCell<FuturesUnordered<Work>>,
    /// The key hashes of all calls in flight. A collision only makes a command wait for an earlier one.
    keys: RefCell<FastSet<u64>>,
    /// The newest call, until it is answered. Each earlier call shares its script or will not be resent.
    newest: RefCell<Option<(AnswerPlace, Rc<PipelinePosition>)>>,
    /// A command had to wait for the newest call. Stays set after that call is answered.
    had_to_wait: Cell<bool>,
    /// The session has to be woken when a batch has been answered.
    needs_session: Cell<bool>,
    /// Holds acquired by `SET NX` calls that the session has not collected yet.
    taken: RefCell<Vec<TakenKey>>,
}

/// Maximum pipelined calls in flight per session. Each can use several KB.
const CALLS_MAX: usize = 256;

impl InLine {
    /// Returns whether a call on `key` may start. If not, the session is woken when a call ends.
    fn has_room_for(&self, key: &LockKey) -> bool {
        let keys = self.keys.borrow();
        let has_room = keys.len() < CALLS_MAX
            && (!keys.contains(&key.cached_hash()) || injected_bug("pipeline-calls-on-same-key"));
        self.needs_session.set(self.needs_session.get() || !has_room);
        has_room
    }

    /// Reserves the reply slot for a call on `key` whose script is at `position`.
    fn begin_call(self: &Rc<Self>, callers: &Rc<Callers>, key: &LockKey, position: &Rc<PipelinePosition>) -> Recipient {
        self.keys.borrow_mut().insert(key.cached_hash());
        let place = self.io.owe_answer();
        if !injected_bug("overtake-unsent-lock-call") {
            self.newest.replace(Some((place, position.clone())));
        }
        self.had_to_wait.set(false);
        Recipient { in_line: Rc::downgrade(self), callers: callers.clone(), place, key: key.clone() }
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
    pub fn wake_on_answer(&self) {
        self.had_to_wait.set(true);
    }

    /// Sends the newest call if `link` is still deferring it. Returns `false` if the next command has to wait for that call's reply, which
    /// wakes the session.
    pub fn clear_way(&self, link: &Link) -> bool {
        if self.must_wait() {
            self.mark_followed();
            link.send_deferred();
        }
        let must_wait = self.must_wait();
        if must_wait {
            self.wake_on_answer();
        }
        !must_wait
    }

    /// Answers a batched call, or continues it as a future if its script reply was not final.
    pub fn has_concluded(&self, to: &Recipient, concluded: Concluded, span: BatchSpan, scratch: &mut Vec<u8>) {
        let work: Work = match concluded {
            Concluded::Abandoned => return,
            Concluded::Lock(Eventually::Now(reply)) => return self.answer(to, CallOutcome::Lock(reply), scratch),
            Concluded::SetNx(ask, Eventually::Now(answer @ (SetNxAnswer::Set | SetNxAnswer::NotSet))) => {
                let keys = std::slice::from_ref(&to.key);
                let asking = self.worker.coordinator().asks_since(keys, &ask.value, &to.callers.by, 0, span.since);
                asking.ends_plainly(&answer, ask.lease);
                return self.answer(to, CallOutcome::SetNx(ask, answer), scratch);
            }
            Concluded::Lock(Eventually::Later(reply)) => {
                let to = to.clone();
                Box::pin(async move { (to, CallOutcome::Lock(reply.await)) })
            }
            Concluded::SetNx(ask, first) => {
                let asker = to.callers.asker(self.keepalives.clone(), Judge::Upstream);
                self.set_nx(to.clone(), asker, ask, Some((first, span.since)))
            }
        };
        self.begin(work);
    }

    /// Polls `future` once, which sends its script, and leaves further polling to the session. Returns `false` if it has already completed.
    fn begin(&self, mut work: Work) -> bool {
        let Poll::Ready((to, outcome)) = work.as_mut().poll(&mut Context::from_waker(Waker::noop())) else {
            self.calls.borrow_mut().push(work);
            self.needs_session.set(true);
            return true;
        };
        self.answer(&to, outcome, &mut Vec::new());
        false
    }

    fn work(&self, to: Recipient, asker: Asker<LinkCaller>, brief: Brief) -> Work {
        match brief {
            Brief::Lock(command) => {
                let coordinator = self.worker.coordinator().clone();
                Box::pin(async move { (to, CallOutcome::Lock(coordinator.run_while(&asker, command, || true).await)) })
            }
            Brief::SetNx(ask) => self.set_nx(to, asker, ask, None),
        }
    }

    /// Builds the future that completes a `SET NX`. For a call that started in a batch, `batched` is its first result and arrival time.
    fn set_nx(
        &self,
        to: Recipient,
        asker: Asker<LinkCaller>,
        ask: SetNx,
        batched: Option<(Eventually<SetNxAnswer>, Moment)>,
    ) -> Work {
        let (coordinator, links) = (self.worker.coordinator().clone(), self.worker.links());
        Box::pin(async move {
            let (keys, by) = (std::slice::from_ref(&to.key), &to.callers.by);
            let asking = match &batched {
                Some((_, since)) => coordinator.asks_since(keys, &ask.value, by, 0, *since),
                None => coordinator.asks(keys, &ask.value, by, 0),
            };
            let hold = pin!(links.hold());
            let again = || coordinator.set_nx(&asker, ask.clone(), None, || true);
            let first = match batched {
                Some((Eventually::Now(answer), _)) => answer,
                Some((Eventually::Later(answer), _)) => answer.await,
                None => again().await,
            };
            let pass_on = || {
                to.callers.decided.set(Decided::ByCommand);
                Box::pin(coordinator.pass_on(&asker, &ask, PlainForm::Set))
            };
            let answer = goes_on(&links, hold, first, again, pass_on).await;
            asking.ends_plainly(&answer, ask.lease);
            (to, CallOutcome::SetNx(ask, answer))
        })
    }

    /// Encodes a call's reply into its slot. `out` is a scratch buffer.
    fn answer(&self, to: &Recipient, outcome: CallOutcome, out: &mut Vec<u8>) {
        self.keys.borrow_mut().remove(&to.key.cached_hash());
        if self.newest.borrow_mut().take_if(|(place, _)| *place == to.place).is_some() && self.had_to_wait.get() {
            self.needs_session.set(true);
        }
        out.clear();
        match outcome {
            CallOutcome::Lock(reply) => reply.encode(to.callers.resp, out),
            CallOutcome::SetNx(ask, SetNxAnswer::Set) => {
                if self.worker.rules().have_waits() {
                    self.taken.borrow_mut().push(TakenKey::new(to.key.db, &ask.key, &ask.value));
                }
                out.extend_from_slice(b"+OK\r\n");
            }
            CallOutcome::SetNx(_, SetNxAnswer::NotSet | SetNxAnswer::PassOn) => frame::null(to.callers.resp, out),
            CallOutcome::SetNx(_, SetNxAnswer::Error(line)) => frame::error(line, out),
            CallOutcome::SetNx(_, SetNxAnswer::Unreached(line) | SetNxAnswer::Unknown(line)) => {
                if self.worker.closes_when_away() {
                    self.io.cut();
                }
                frame::error(line, out);
            }
        }
        self.io.answer(to.place, out);
    }

    /// Closes the connection after the replies that are already queued.
    pub fn cut(&self) {
        self.io.cut();
    }

    /// Flushes the replies of a batch. If more may follow, the session is woken to flush instead, so that they leave in one write.
    pub fn flush(&self) {
        if self.needs_session.take() || !self.keys.borrow().is_empty() || self.worker.is_draining() {
            self.io.wake();
        } else {
            self.io.flush();
        }
    }
}

/// The upstream callers for a session's lock scripts: one with the client's identity and one with Lockgate's.
pub(super) struct Callers {
    pub own: LinkCaller,
    service: LinkCaller,
    pub by: By,
    db: Db,
    resp: Resp,
    decided: Rc<Cell<Decided>>,
}

impl Callers {
    pub fn asker(&self, keepalives: Keepalives, judge: Judge) -> Asker<LinkCaller> {
        let By { session, user } = self.by.clone();
        Asker { db: self.db, session, user, caller: self.own.clone(), service: self.service.clone(), keepalives, judge }
    }
}

/// How the session's `SET NX` calls have been executed so far.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Decided {
    /// No call has completed yet.
    #[default]
    Unknown,
    ByEngine,
    /// The upstream rejected the lock script, so the plain command was sent. In a pipeline, that fallback would run after later commands
    /// unless they wait.
    ByCommand,
}

impl Decided {
    /// Records the result of a `SET NX` that ran as a step. The session's first one does, and so does every one after a fallback.
    pub(super) fn note(decided: &Cell<Decided>, answer: &SetNxAnswer) {
        match answer {
            SetNxAnswer::PassOn => decided.set(Decided::ByCommand),
            SetNxAnswer::Set | SetNxAnswer::NotSet if decided.get() == Decided::Unknown => {
                decided.set(Decided::ByEngine);
            }
            _ => {}
        }
    }
}

/// A lock command that does not wait for the lock.
pub(super) enum Brief {
    Lock(LockCommand),
    SetNx(SetNx),
}

/// A key, the call on it, and for `SET NX` the counters of its rule.
type KeyedCall<'a> = (Arc<[u8]>, Brief, Option<&'a RuleCounts>);

impl Session {
    /// Whether a command with this treatment can be a pipelined lock call.
    pub(super) fn may_be_brief(treatment: Treatment) -> bool {
        matches!(treatment, Treatment::Here(Here::Lock) | Treatment::Look(commands::Look::Set | commands::Look::SetNx))
    }

    /// Whether the next command is known to wait for the newest call, so that the input need not be scanned again.
    pub(super) fn is_held_in_line(&self) -> bool {
        self.in_line.as_ref().is_some_and(|in_line| in_line.had_to_wait.get() && in_line.must_wait())
    }

    /// Prepares to send plain commands after the calls in flight; see [`PipelinedCalls::prepare_next_send`].
    pub(super) fn clear_way(&self) -> bool {
        self.in_line.as_ref().zip(self.link.as_ref()).is_none_or(|(in_line, link)| in_line.clear_way(link))
    }

    /// Starts `command` as a pipelined lock call if possible. All earlier commands must have been sent.
    pub(super) fn queue_brief(
        &mut self,
        cx: &mut Context<'_>,
        gate: &Gate,
        command: &[u8],
        frame: &Permitted,
    ) -> Queued {
        if self.worker.router().is_quorum() {
            // Order can be kept on one master only, so on a quorum the call waits for all earlier replies.
            return Queued::Alone;
        }
        let Some((name, brief, counts)) = self.brief(gate, command, frame) else { return Queued::Alone };
        let (key, in_line) = (LockKey::at(self.key.db, name), self.in_line());
        if !in_line.has_room_for(&key) {
            return Queued::Held;
        }
        let Some(link) = self.standing_link() else { return Queued::Alone };
        let callers = self.callers().clone();
        // A script that is sent immediately cannot know what follows it. Assume that a pipelining client continues to pipeline.
        let is_followed = self.io.owed() > 0 || in_line.had_to_wait.get();
        let call = OfferedCall { in_line: &in_line, callers: &callers, key: &key, brief, is_followed };
        let begin = |position: &Rc<PipelinePosition>| in_line.begin_call(&callers, &key, position);
        let alone = match batch::join(self.worker.coordinator(), &link, call, begin) {
            Joined::Held => return Queued::Held,
            Joined::Yes => None,
            Joined::No(brief) => Some(brief),
        };
        if let Some(counts) = counts {
            RuleCounts::note(&counts.taken);
        }
        self.card().counts(Path::Single, 1);
        if let Some(brief) = alone {
            let asker = self.asker();
            let (caller, position) = asker.caller.in_place(&link);
            if is_followed {
                position.mark_followed();
            }
            if !in_line.begin(in_line.work(begin(&position), Asker { caller, ..asker }, brief)) {
                self.io.poll_flush(cx);
            }
            self.poll_in_line(cx);
        }
        Queued::UnderWay
    }

    fn in_line(&mut self) -> Rc<InLine> {
        let new = || InLine {
            worker: self.worker.clone(),
            io: self.io.clone(),
            keepalives: self.keepalives.clone(),
            calls: RefCell::default(),
            keys: RefCell::default(),
            newest: RefCell::default(),
            had_to_wait: Cell::new(false),
            needs_session: Cell::new(false),
            taken: RefCell::default(),
        };
        self.in_line.get_or_insert_with(|| Rc::new(new())).clone()
    }

    /// Parses `command` as a lock call that can be pipelined.
    fn brief<'a>(&self, gate: &'a Gate, command: &[u8], frame: &RequestFrame) -> Option<KeyedCall<'a>> {
        // A mirror user may not run the lock scripts, so its calls run as steps on another link.
        if self.must_authenticate() || self.is_mirrored() {
            return None;
        }
        let Some((rule, call)) = gate.plain_call(command, frame) else {
            let words: SmallVec<[&[u8]; 8]> = args(command).collect();
            let LockRequest::Engine(command) = LockRequest::parse(&words).ok()? else { return None };
            let key = match &command {
                LockCommand::Release { key, .. } | LockCommand::Extend { key, .. } => key.clone(),
                LockCommand::Acquire(acquire) if acquire.wait_ms == 0 => acquire.key.clone(),
                _ => return None,
            };
            return Some((key, Brief::Lock(command), None));
        };
        let coordinator = self.worker.coordinator();
        let terms = coordinator.terms(rule);
        let is_brief = call.form == PlainForm::Set && terms.wait_ms == 0 && terms.ticket_ms == 0;
        let decided = self.callers.as_ref().map(|callers| callers.decided.get());
        if !is_brief
            || decided != Some(Decided::ByEngine)
            || (self.worker.rules().have_waits() && self.grants.are_full())
        {
            return None;
        }
        let PlainCall { key, value, lease, .. } = call;
        let lease = coordinator.plain_lease(rule, lease);
        let ask = SetNx { key: key.into(), value: value.into(), lease, terms };
        Some((ask.key.clone(), Brief::SetNx(ask), Some(&rule.counts)))
    }

    /// The shared record of how this session's `SET NX` calls were executed.
    pub(super) fn decided(&self) -> Rc<Cell<Decided>> {
        self.callers.as_ref().map(|callers| callers.decided.clone()).unwrap_or_default()
    }

    /// Polls the calls in flight, delivers their replies and collects new `SET NX` holds.
    pub(super) fn poll_in_line(&mut self, cx: &mut Context<'_>) {
        let Some(in_line) = &self.in_line else { return };
        let (mut calls, mut answer) = (in_line.calls.borrow_mut(), Vec::new());
        while !calls.is_empty()
            && let Poll::Ready(Some((to, outcome))) = Pin::new(&mut *calls).poll_next(cx)
        {
            in_line.answer(&to, outcome, &mut answer);
        }
        in_line.taken.take().into_iter().for_each(|grant| self.grants.add(grant));
        if !answer.is_empty() {
            self.io.poll_flush(cx);
        }
    }

    /// The identity and upstream callers for this session's lock requests.
    pub(super) fn asker(&mut self) -> Asker<LinkCaller> {
        let (keepalives, judge) = (self.keepalives.clone(), self.who_judges());
        self.callers().asker(keepalives, judge)
    }

    /// The lock callers, cached until the identity, database or protocol changes.
    fn callers(&mut self) -> &Rc<Callers> {
        let callers = self.callers.take().unwrap_or_else(|| {
            let (router, LinkKey { identity, db, resp }) = (self.worker.router(), &self.key);
            Rc::new(Callers {
                // Lockgate parses the script replies itself, so RESP2 works for any client protocol.
                own: router.caller(LinkKey { resp: Resp::V2, identity: for_locks(identity), db: *db }, Lane::Locks),
                service: router.service(*db),
                by: By { session: self.card().id, user: self.user().into() },
                db: *db,
                resp: *resp,
                decided: Rc::default(),
            })
        });
        self.callers.insert(callers)
    }
}

/// The identity for lock scripts. A Lockgate user was authorized locally, so Lockgate's identity replaces its mirror.
fn for_locks(identity: &Identity) -> Identity {
    if let Identity::Mirrored(_) = identity { Identity::Service } else { identity.clone() }
}
