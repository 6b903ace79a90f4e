//! Lock commands that need not wait, in their place among what a client pipelines: each is a script, or a part of one ([`super::batch`]), on the link that the session is on
//! anyway, sent where the command stood, and its answer has its place among the replies (see [`super::answers`]). So the stream goes on,
//! and the order of effects is that of a direct connection.
//!
//! What such a command could not be in order with runs as a step: a call that may wait, one that is not sent at once, and a second
//! one on the same key while the first is under way, which the lock engine would take for the owner's newer call.
//!
//! A script that goes by its digest may have to be sent again, so nothing is sent behind it until it is answered. If the session already
//! has the next command, the script carries its text instead ([`PipelinePosition`]).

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
use crate::upstream::caller::LinkCaller;
use crate::upstream::dial::{Identity, LinkKey};
use crate::upstream::link::{Link, Sink};
use crate::upstream::pools::Lane;
use crate::upstream::scripts::PipelinePosition;

/// What became of a lock command at the front of the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Queued {
    /// It is under way, and has its place.
    UnderWay,
    /// It has to wait; the session is woken to try again.
    Held,
    /// It is to run alone.
    Alone,
}

/// How a call ended.
enum CallOutcome {
    Lock(LockReply),
    SetNx(SetNx, SetNxAnswer),
}

type Work = Pin<Box<dyn Future<Output = (Recipient, CallOutcome)>>>;

/// The calls of one session that are in flight in their places. Only the session keeps it alive.
pub(super) struct InLine {
    worker: Rc<Worker>,
    io: Rc<ClientIo>,
    pub keepalives: Keepalives,
    /// The calls that have a future of their own; batches hold the others.
    calls: RefCell<FuturesUnordered<Work>>,
    /// The hashes of the keys of all of them. A collision only makes a command wait for an earlier one.
    keys: RefCell<FastSet<u64>>,
    /// The newest call, until it is answered. Each earlier one shares its script or will not be sent again.
    newest: RefCell<Option<(AnswerPlace, Rc<PipelinePosition>)>>,
    /// A command has had to wait behind the newest call, answered or not.
    had_to_wait: Cell<bool>,
    /// The session has to be woken when a batch has been answered.
    needs_session: Cell<bool>,
    /// What `SET NX` calls have taken since the session last looked.
    taken: RefCell<Vec<TakenKey>>,
}

/// Most calls of a session that are in flight at once: each keeps up to some KB.
const CALLS_MAX: usize = 256;

impl InLine {
    /// Whether a call on `key` may begin now; if not, the session is woken when a call ends.
    fn has_room_for(&self, key: &LockKey) -> bool {
        let keys = self.keys.borrow();
        let has_room = keys.len() < CALLS_MAX && !keys.contains(&key.cached_hash());
        self.needs_session.set(self.needs_session.get() || !has_room);
        has_room
    }

    /// Reserves the answer to a call on `key` whose script stands at `position`.
    fn begin_call(self: &Rc<Self>, callers: &Rc<Callers>, key: &LockKey, position: &Rc<PipelinePosition>) -> Recipient {
        self.keys.borrow_mut().insert(key.cached_hash());
        let place = self.io.owe_answer();
        self.newest.replace(Some((place, position.clone())));
        self.had_to_wait.set(false);
        Recipient { in_line: Rc::downgrade(self), callers: callers.clone(), place, key: key.clone() }
    }

    /// Whether the newest call is part of the script at `position`.
    pub fn is_newest_at(&self, position: &Rc<PipelinePosition>) -> bool {
        self.newest.borrow().as_ref().is_some_and(|(_, newest)| Rc::ptr_eq(newest, position))
    }

    /// A command is about to follow the newest call.
    pub fn mark_followed(&self) {
        self.newest.borrow().as_ref().inspect(|(_, position)| position.mark_followed());
    }

    /// Whether a command that is sent now could run before the newest call.
    pub fn must_wait(&self) -> bool {
        self.newest.borrow().as_ref().is_some_and(|(_, position)| !position.is_final())
    }

    /// A command waits behind the newest call, whose answer has to wake the session.
    pub fn wake_on_answer(&self) {
        self.had_to_wait.set(true);
    }

    /// Sends the newest call if `link` still holds it. `false` if the next command has to wait for its answer, which wakes the session.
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

    /// Goes on with a batched call that has its reply.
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

    /// Polls `work` once, which sends its script; `false` where that has ended it. The session polls it from then on.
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

    /// A `SET NX` to its end; `batched` is the first answer and the arrival of one that began in a batch.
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

    /// Puts the answer to a call in its place; `out` is room to write it in.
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

    /// Ends the connection after what has been answered so far.
    pub fn cut(&self) {
        self.io.cut();
    }

    /// Writes the answers of a batch. Where more may follow in this turn the session does it, so that they leave in one write.
    pub fn flush(&self) {
        if self.needs_session.take() || !self.keys.borrow().is_empty() || self.worker.is_draining() {
            self.io.wake();
        } else {
            self.io.flush();
        }
    }
}

/// How the locks of a session are asked for: under its own identity, and Lockgate's.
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

/// What has decided the `SET NX` calls of a session's user so far.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Decided {
    /// There was none.
    #[default]
    Unknown,
    /// The lock engine.
    ByEngine,
    /// The plain command, which goes out when the upstream has refused the engine's script: behind what has followed it in a pipeline, unless
    /// that waits.
    ByCommand,
}

impl Decided {
    /// After a call that ran as a step. The first of all is one, and so is each behind one that fell back.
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

/// A lock command that need not wait.
pub(super) enum Brief {
    Lock(LockCommand),
    SetNx(SetNx),
}

/// A key, the call on it, and where its rule counts a `SET NX`.
type KeyedCall<'a> = (Arc<[u8]>, Brief, Option<&'a RuleCounts>);

impl Session {
    /// Whether such a command may have its place in the stream.
    pub(super) fn may_be_brief(treatment: Treatment) -> bool {
        matches!(treatment, Treatment::Here(Here::Lock) | Treatment::Look(commands::Look::Set | commands::Look::SetNx))
    }

    /// The next command is known to wait for the newest call, so the input need not be scanned again.
    pub(super) fn is_held_in_line(&self) -> bool {
        self.in_line.as_ref().is_some_and(|in_line| in_line.had_to_wait.get() && in_line.must_wait())
    }

    /// Prepares for plain commands behind the calls in flight; see [`InLine::clear_way`].
    pub(super) fn clear_way(&self) -> bool {
        self.in_line.as_ref().zip(self.link.as_ref()).is_none_or(|(in_line, link)| in_line.clear_way(link))
    }

    /// Begins the lock command `command`, before which nothing is left to be sent, if it need not wait.
    pub(super) fn queue_brief(
        &mut self,
        cx: &mut Context<'_>,
        gate: &Gate,
        command: &[u8],
        frame: &Permitted,
    ) -> Queued {
        if self.worker.router().is_quorum() {
            // Its effects are in order with others' on one master only: it waits until these are answered.
            return Queued::Alone;
        }
        let Some((name, brief, counts)) = self.brief(gate, command, frame) else { return Queued::Alone };
        let (key, in_line) = (LockKey::at(self.key.db, name), self.in_line());
        if !in_line.has_room_for(&key) {
            return Queued::Held;
        }
        let Some(link) = self.standing_link() else { return Queued::Alone };
        let callers = self.callers().clone();
        // A script that is sent at once cannot wait to see what follows it. A client that has been pipelining is expected to go on.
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

    /// The command as such a call, if it is one.
    fn brief<'a>(&self, gate: &'a Gate, command: &[u8], frame: &RequestFrame) -> Option<KeyedCall<'a>> {
        // A user whom the upstream judges may not do there what is done for its locks: over another link these are steps.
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

    /// What has decided this session's `SET NX` calls, to be noted there.
    pub(super) fn decided(&self) -> Rc<Cell<Decided>> {
        self.callers.as_ref().map(|callers| callers.decided.clone()).unwrap_or_default()
    }

    /// Takes in what has come of the calls under way.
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

    /// Who asks for locks, and how.
    pub(super) fn asker(&mut self) -> Asker<LinkCaller> {
        let (keepalives, judge) = (self.keepalives.clone(), self.who_judges());
        self.callers().asker(keepalives, judge)
    }

    /// Made once for each identity, database and protocol.
    fn callers(&mut self) -> &Rc<Callers> {
        let callers = self.callers.take().unwrap_or_else(|| {
            let (router, LinkKey { identity, db, resp }) = (self.worker.router(), &self.key);
            Rc::new(Callers {
                // The scripts' replies are read here, so that RESP2 serves whatever the client speaks.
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

/// As whom locks are asked for: a user of Lockgate's own was judged before.
fn for_locks(identity: &Identity) -> Identity {
    if let Identity::Mirrored(_) = identity { Identity::Service } else { identity.clone() }
}
