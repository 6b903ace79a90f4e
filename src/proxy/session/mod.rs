//! A client session: the task that serves one connection.
//!
//! Runs of stateless commands are forwarded unchanged on a shared link, and their replies return through [`ClientIo`]. Lock commands that
//! do not wait are pipelined among them ([`pipelined_locks`]). Any other command is a *step*: it waits until no replies are pending and
//! then runs alone. While the connection has state, all its commands use a dedicated link.
//!
//! A *local* command or reply is one that Lockgate executes or generates itself.

mod account;
mod addresses;
mod admission;
mod answers;
mod away;
mod batch;
mod bring;
mod client_command;
mod conversation;
mod deleted_users;
mod doubt;
mod grants;
mod guard;
mod handshake;
mod in_line;
mod info;
mod io;
mod kept;
mod lock_command;
mod lock_help;
mod lock_keys;
mod lock_transaction;
mod lock_writes;
mod moving;
mod outbox;
mod own;
mod pipelined;
mod queued;
mod rights;
mod seat;
mod set_nx;
mod set_nx_call;
mod step;
mod transaction;
mod watching;
mod window;

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};

use self::account::Account;
use self::admission::Admission;
use self::away::{Reaching, Submitted};
use self::grants::Grants;
use self::in_line::{Callers, InLine, Queued};
use self::io::{Behind, ClientIo};
use self::moving::Notices;
pub use self::outbox::{AllOutboxes, Outbox};
use self::own::{BIG_REPLIES_KEEP, OwnMode};
use self::set_nx::{Gate, GateVerdict};
use self::window::Window;
use super::registry::{AuthMark, Card, Member, Path, Wish};
use super::worker::Worker;
use crate::access::{Begun, Judge, Permitted, PermittedBeginning, Refusal};
use crate::commands::lock_scripts::is_script;
use crate::commands::{self, CommandTable, Treatment, Why, resolve};
use crate::coordinator::{Keepalives, UserSeat};
use crate::domain::{Db, Resp};
use crate::protocol::args::args;
use crate::protocol::error::ProtocolError;
use crate::protocol::frame;
use crate::protocol::request::{RequestFrame, RequestLimits, RequestScanner};
use crate::upstream::dial::{Identity, LinkKey};
use crate::upstream::link::{BACKLOG_MAX, Link, Sink};
use crate::upstream::links::Links;
use crate::upstream::pools::{Lane, Pool};
use crate::upstream::socket::{Reader, Socket};
use crate::upstream::turn::gives_way;

/// A command that is still incomplete after this many bytes is streamed over a dedicated link.
const BIG_REQUEST: usize = 64 << 10;
/// Size limit of a command that has to be buffered completely (`LOCK.*`, `HELLO`, `CLIENT`, …).
const HELD_REQUEST_MAX: usize = 8 << 20;
/// Maximum number of arguments from an unauthenticated client, as in Redis.
const ARGS_MAX_BEFORE_AUTH: u64 = 10;
/// Maximum argument size from an unauthenticated client, in bytes.
const BULK_MAX_BEFORE_AUTH: u64 = 16 << 10;
/// An input buffer larger than this is freed once it is empty.
const INPUT_KEPT: usize = 4 << 10;

/// A command that makes the session panic, for tests.
#[cfg(test)]
pub const FAULT_FOR_A_TEST: &[u8] = b"fault.for.a.test";

/// The client connection is closed or must be closed without further output.
#[derive(Debug)]
pub struct Gone;

/// Why command forwarding has paused.
#[derive(Debug)]
enum Pause {
    /// The next command runs as a step.
    Step(RequestFrame),
    /// The next command is incomplete and large enough to be streamed.
    Big,
    /// The following commands need a dedicated link.
    NeedsOwn(Why),
    /// The input is not valid RESP.
    Bad(ProtocolError),
    /// A command that must be buffered exceeds [`BUFFERED_REQUEST_MAX_BYTES`].
    TooLong,
    /// The next element of an `EXEC` reply has to be produced locally.
    Due,
    /// The admission check or an identity sync has to run first.
    Unknown,
    /// The connection must be closed.
    Close,
}

/// The result of processing client input.
enum Progress {
    /// All complete commands were forwarded.
    Used,
    /// The remaining input must wait for replies or buffer space.
    Wait,
    /// The session has to handle something else first.
    Pause(Pause),
}

/// Consecutive complete commands, `bytes[start..end]`, that are sent in one piece.
struct Run<'a> {
    bytes: &'a [u8],
    start: usize,
    at: usize,
    count: u32,
    /// The position of the last command's name in `bytes`.
    name: Range<usize>,
}

impl<'a> Run<'a> {
    fn of(bytes: &'a [u8]) -> Self {
        Run { bytes, start: 0, at: 0, count: 0, name: 0..0 }
    }

    /// Extends the run by the next command.
    fn takes(&mut self, frame: &Permitted) {
        self.name = self.at + frame.name.start..self.at + frame.name.end;
        self.at += frame.len;
        self.count += 1;
    }

    /// Skips the next `len` bytes and starts a new run after them.
    fn skips(&mut self, len: usize) {
        self.at += len;
        self.start = self.at;
    }
}

/// The state of one client connection.
pub struct Session {
    worker: Rc<Worker>,
    io: Rc<ClientIo>,
    sink: Rc<dyn Sink>,
    reader: Reader,
    member: Member,
    input: BytesMut,
    scanner: RequestScanner,
    /// The links to the master that receives the session's commands.
    master: Rc<Links>,
    /// The identity, database and protocol of the session's commands.
    key: LinkKey,
    /// The user name in the client's TLS certificate. It applies until the client authenticates as another user, and again after `RESET`.
    certified: Option<String>,
    /// The client's Lockgate user, if Lockgate manages users itself.
    account: Option<Box<Account>>,
    /// The authorization state of an incomplete big command.
    big: Option<Big>,
    /// Whether the upstream has been asked if this client must authenticate.
    admission: Admission,
    pool: Rc<Pool>,
    /// The shared link with pending replies. No other link is used until they have arrived.
    link: Option<Rc<Link>>,
    own: Option<Box<OwnMode>>,
    /// The lane of the session's shared links. It changes only when no replies are pending.
    lane: Lane,
    /// Set while commands are waiting for a shared link to connect.
    reaching: Option<Reaching>,
    /// Limits the pending replies on shared links.
    window: Window,
    /// The number of further replies for which the session stays on a dedicated link after a big reply.
    big_replies: u32,
    has_ended: bool,
    /// The upstream has closed the dedicated link.
    has_lost_own: bool,
    keepalives: Keepalives,
    /// The locks that this connection acquired with `SET NX`.
    grants: Grants,
    /// The pipelined lock calls in flight.
    in_line: Option<Rc<InLine>>,
    /// The cached upstream callers for lock scripts.
    callers: Option<Rc<Callers>>,
    /// Set if the client asked to be notified before this process shuts down.
    notices: Option<Notices>,
    /// Counts this connection towards its user's connection limit.
    seat: Option<UserSeat>,
}

/// Closes the client connection on drop. It is declared before the session, so it is dropped after it.
struct HangsUp {
    io: Rc<ClientIo>,
    client: u64,
}

impl Drop for HangsUp {
    fn drop(&mut self) {
        self.io.hang_up();
        if std::thread::panicking() {
            tracing::error!(
                client = self.client,
                "internal error closed this client's connection; other clients are unaffected; please report this \
                 with the panic above"
            );
        }
    }
}

impl Session {
    /// Serves `socket` until the client or Lockgate closes it. `user` is the user name in the client's TLS certificate.
    pub async fn serve(worker: Rc<Worker>, socket: Socket, member: Member, user: Option<String>) {
        let (reader, writer) = socket.split();
        worker.clients().add(&writer);
        let io = Rc::new(ClientIo::new(writer, worker.outbox(), worker.closes_when_away()));
        let key = worker.initial_key(user.as_deref());
        let account = worker.accounts().map(|accounts| Account::begins(accounts, user.as_deref()));
        if let Some(user) = &user {
            member.card.profile().user = user.clone().into_bytes();
        }
        let master = worker.links();
        let pool = master.pool(key.clone());
        // The session's name, locks and dedicated link are released before the client sees the connection close, even after a panic.
        let _ending = HangsUp { io: io.clone(), client: member.card.id };
        let mut session = Session {
            sink: io.clone(),
            io,
            reader,
            member,
            input: BytesMut::new(),
            scanner: RequestScanner::new(),
            pool,
            master,
            key,
            certified: user,
            account,
            big: None,
            admission: Admission::Unasked,
            link: None,
            own: None,
            lane: Lane::Data,
            reaching: None,
            window: Window::default(),
            big_replies: 0,
            has_ended: false,
            has_lost_own: false,
            keepalives: Keepalives::default(),
            grants: Grants::default(),
            in_line: None,
            callers: None,
            notices: None,
            seat: None,
            worker,
        };
        session.takes_turns().await;
        if session.worker.is_relay() || session.has_lost_own {
            // Deliver the upstream's final bytes, such as the reply to `QUIT` or the end of an RDB file.
            let _ = session.flushed().await;
        }
    }

    /// Runs the session to completion, resetting the task budget on every poll.
    async fn takes_turns(&mut self) {
        let worker = self.worker.clone();
        let mut run = pin!(self.run());
        std::future::poll_fn(|cx| {
            worker.turn().begins();
            run.as_mut().poll(cx).map(|_| ())
        })
        .await;
    }

    async fn run(&mut self) -> Result<(), Gone> {
        std::future::poll_fn(|cx| {
            self.member.card.set_waker(cx.waker());
            self.io.set_task(cx.waker());
            self.keepalives.set_task(cx.waker());
            Poll::Ready(())
        })
        .await;
        if self.worker.coordinator().user_limits().are_there() {
            Box::pin(self.takes_seat(false)).await?;
        }
        if self.worker.is_relay() {
            Box::pin(self.settles()).await?;
            Box::pin(self.begin_relay()).await?;
        }
        loop {
            // Steps are rare and their futures are large. Boxing them keeps idle connections small.
            match std::future::poll_fn(|cx| self.pump(cx)).await {
                Pause::Step(frame) => {
                    self.worker.turn().requests.steps();
                    Box::pin(self.step(frame)).await?;
                }
                Pause::NeedsOwn(why) => Box::pin(self.enter_own(why)).await?,
                Pause::Big => Box::pin(self.big_request()).await?,
                Pause::Bad(error) => return Box::pin(self.refuse_protocol(error)).await,
                Pause::TooLong => return Box::pin(self.refuse_length()).await,
                Pause::Due => Box::pin(self.answer_due()).await?,
                Pause::Unknown => Box::pin(self.is_admitted()).await?,
                Pause::Close => return Ok(()),
            }
        }
    }

    /// Forwards commands and replies until the session has to handle something else.
    fn pump(&mut self, cx: &mut Context<'_>) -> Poll<Pause> {
        self.poll_in_line(cx);
        if !self.io.is_flushed() {
            self.io.poll_flush(cx);
        }
        if self.notices.is_some() && self.worker.is_draining() {
            self.tell_moving();
        }
        if self.must_close() || !self.keeps_its_rights() {
            return Poll::Ready(Pause::Close);
        }
        if self.io.is_cut() {
            return Poll::Pending;
        }
        // Writing replies can reveal that the client has disconnected, and no later event might wake this task.
        if self.own.is_some() && (self.pump_own(cx).is_err() || self.io.is_broken()) {
            return Poll::Ready(Pause::Close);
        }
        if self.own.as_ref().is_some_and(|own| own.talk.due().is_some()) {
            return Poll::Ready(Pause::Due);
        }
        if self.own.is_none() && self.card().keeps_link() {
            return Poll::Ready(Pause::NeedsOwn(Why::Tracking));
        }
        self.tell_lost();
        loop {
            if self.worker.turn().requests.is_over(cx) {
                return Poll::Pending;
            }
            let look = if self.input.is_empty() { Progress::Used } else { self.use_input(cx) };
            match look {
                Progress::Used => {}
                Progress::Wait => return Poll::Pending,
                Progress::Pause(pause) => return Poll::Ready(pause),
            }
            if self.has_ended {
                return self.end_of_client();
            }
            if !self.may_read(cx) {
                return Poll::Pending;
            }
            let scratch = self.worker.router().scratch().clone();
            let mut scratch = scratch.borrow_mut();
            match self.reader.poll_read(cx, &mut scratch) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(0)) => self.has_ended = true,
                Poll::Ready(Err(_)) => return Poll::Ready(Pause::Close),
                Poll::Ready(Ok(n)) => {
                    self.worker.turn().requests.reads(n);
                    match self.take(cx, &scratch[..n]) {
                        Progress::Used => {}
                        Progress::Wait => return Poll::Pending,
                        Progress::Pause(pause) => return Poll::Ready(pause),
                    }
                }
            }
        }
    }

    fn must_close(&self) -> bool {
        let is_drained = || {
            self.worker.is_draining()
                && self.io.is_idle()
                && self.input.is_empty()
                && self.own.as_ref().is_none_or(|own| own.talk.is_settled())
                && self.may_end_now()
        };
        self.io.is_broken() || self.card().wished() == Wish::Kill || is_drained() || self.is_idle_for_too_long()
    }

    /// Whether the client has been silent for `limits.idle_timeout` and has no pending replies or renewed locks.
    fn is_idle_for_too_long(&self) -> bool {
        let limit = self.worker.idle_timeout();
        if limit.is_zero() || !self.card().is_idle(limit) {
            return false;
        }
        let is_settled = self.own.as_ref().is_none_or(|own| own.talk.is_settled());
        if self.keepalives.is_empty() && self.io.is_idle() && is_settled {
            return true;
        }
        self.card().is_busy();
        false
    }

    /// Flushes as much output as possible, and returns whether the connection is broken or killed.
    fn has_to_go(&self, cx: &mut Context<'_>) -> bool {
        self.io.poll_flush(cx);
        self.io.is_broken() || self.card().wished() == Wish::Kill
    }

    /// Handles a client that has closed its side. Pending replies are still delivered, but blocking commands are not awaited.
    fn end_of_client(&self) -> Poll<Pause> {
        if self.io.is_broken() {
            return Poll::Ready(Pause::Close);
        }
        let has_pending = !self.io.is_idle()
            || self.own.as_ref().is_some_and(|own| !own.talk.is_settled() && !own.talk.is_blocking());
        if has_pending {
            self.io.wake_when_owed(0);
            return Poll::Pending;
        }
        Poll::Ready(Pause::Close)
    }

    /// Processes newly read bytes. If no input is buffered they are forwarded directly, which saves a copy.
    fn take(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Progress {
        if !self.input.is_empty() {
            self.input.extend_from_slice(bytes);
            return self.use_input(cx);
        }
        let (used, look) = self.pass_on(cx, bytes);
        if used < bytes.len() {
            self.input.extend_from_slice(&bytes[used..]);
        }
        look
    }

    fn use_input(&mut self, cx: &mut Context<'_>) -> Progress {
        let input = std::mem::take(&mut self.input);
        let (used, look) = self.pass_on(cx, &input);
        self.input = input;
        self.consume(used);
        look
    }

    fn consume(&mut self, used: usize) {
        self.input.advance(used);
        if self.input.is_empty() && (used > INPUT_KEPT || self.input.capacity() > INPUT_KEPT) {
            self.input = BytesMut::new();
        }
    }

    /// Forwards complete commands. Returns the number of bytes consumed, and the reason for stopping.
    fn pass_on(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, Progress) {
        if self.own.is_some() { self.pass_on_own(cx, bytes) } else { self.pass_on_shared(cx, bytes) }
    }

    fn pass_on_shared(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, Progress) {
        if let Some(look) = self.wait_for_shared(cx, bytes) {
            return (0, look);
        }
        let limits = self.request_limits();
        let facts = self.worker.links().facts();
        let (gate, judge) = (self.gate(), self.who_judges());
        let is_paused = self.worker.registry().is_paused();
        let mut run = Run::of(bytes);
        let mut room = self.window.room(self.io.owed());
        let look = loop {
            if u64::from(run.count) >= room && run.at < bytes.len() {
                break Progress::Wait;
            }
            let frame = match self.scanner.advance(&bytes[run.at..], &limits) {
                Ok(Some(frame)) => frame,
                Ok(None) if bytes.len() - run.at > BIG_REQUEST || self.big.is_some() => {
                    break self.begins_big(cx, &judge, &mut run);
                }
                Ok(None) => break Progress::Used,
                Err(error) => break Progress::Pause(Pause::Bad(error)),
            };
            if frame.args == 0 {
                // An empty command is skipped, which ends the contiguous run.
                if let Some(look) = self.send_run(cx, &mut run) {
                    return (run.start, look);
                }
                run.skips(frame.len);
                room = self.window.room(self.io.owed());
                continue;
            }
            let is_plain = frame.is_multibulk && !frame.has_odd_end && !is_paused;
            let frame = match self.admits(cx, &judge, &mut run, frame) {
                Ok(frame) => frame,
                Err(NotHere::Step(frame)) => break Progress::Pause(Pause::Step(frame)),
                Err(NotHere::Refused(Some(look))) => return (run.start, look),
                Err(NotHere::Refused(None)) => {
                    room = self.window.room(self.io.owed());
                    continue;
                }
            };
            match treatment(&facts.table, &gate, &bytes[run.at..run.at + frame.len], &frame) {
                Treatment::Share if is_plain => run.takes(&frame),
                Treatment::Script if is_plain => {
                    if !self.may_go_to_scripts(run.count) {
                        self.scanner = RequestScanner::new();
                        break Progress::Wait;
                    }
                    run.takes(&frame);
                }
                Treatment::Hang => break Progress::Pause(Pause::Close),
                treatment if is_plain && Session::may_be_brief(treatment) => {
                    if let Some(look) = self.pass_on_brief(cx, &gate, &mut run, frame) {
                        return (run.start, look);
                    }
                    room = self.window.room(self.io.owed());
                }
                _ => break Progress::Pause(Pause::Step(frame.again())),
            }
        };
        if let Some(look) = self.send_run(cx, &mut run) {
            return (run.start, look);
        }
        if matches!(look, Progress::Wait) {
            self.waits_for_window(cx);
        }
        (run.at, look)
    }

    /// Sends the commands in `run`. Returns `Some` if they cannot be sent yet.
    fn send_run(&mut self, cx: &mut Context<'_>, run: &mut Run<'_>) -> Option<Progress> {
        if run.count > 0 {
            self.card().touch(&run.bytes[run.name.clone()]);
            if let Some(look) = self.hold_back(cx, &run.bytes[run.start..run.at], run.count) {
                return Some(look);
            }
            self.card().counts(Path::Shared, u64::from(run.count));
        }
        (run.start, run.count) = (run.at, 0);
        None
    }

    /// Authorizes the command that follows `run`.
    #[inline]
    fn admits(
        &mut self,
        cx: &mut Context<'_>,
        judge: &Judge,
        run: &mut Run<'_>,
        frame: RequestFrame,
    ) -> Result<Permitted, NotHere> {
        if judge.is_own() && !frame.is_multibulk {
            return Err(NotHere::Step(frame));
        }
        let len = frame.len;
        let command = &run.bytes[run.at..run.at + len];
        let judged = match judge.is_own().then(|| self.big.take()).flatten() {
            Some(Big::Refused(refusal)) => Err(refusal),
            _ => judge.permits(command, frame, self.key.db),
        };
        match judged {
            Ok(frame) if judge.is_own() && command[frame.name.clone()].eq_ignore_ascii_case(b"acl") => {
                Err(NotHere::Step(frame.again()))
            }
            Ok(frame) => Ok(frame),
            Err(refusal) => Err(NotHere::Refused(self.refuses_in_place(cx, run, &refusal, len))),
        }
    }

    /// Sends `run`, then queues the denial of the next command in pipeline order. Returns `Some` if `run` cannot be sent yet.
    fn refuses_in_place(
        &mut self,
        cx: &mut Context<'_>,
        run: &mut Run<'_>,
        refusal: &Refusal,
        len: usize,
    ) -> Option<Progress> {
        if let Some(look) = self.send_run(cx, run) {
            return Some(look);
        }
        self.notes_refusal(refusal, &run.bytes[run.at..run.at + len]);
        if self.io.owed() > 0 {
            self.sink = Rc::new(Behind(self.io.clone()));
        }
        let place = self.io.owe_answer();
        let mut line = Vec::new();
        frame::error(&refusal.line, &mut line);
        self.io.answer(place, &line);
        self.io.poll_flush(cx);
        run.skips(len);
        None
    }

    /// Handles an incomplete big command that follows `run`.
    fn begins_big(&mut self, cx: &mut Context<'_>, judge: &Judge, run: &mut Run<'_>) -> Progress {
        let (rest, count) = (&run.bytes[run.at..], self.scanner.pending_args());
        match judge_big(judge, &mut self.big, rest, count, self.key.db) {
            Some(Begun::Permitted(_)) => Progress::Pause(Pause::Big),
            Some(Begun::Refused(_)) => {
                // A denied command is discarded as it arrives, but the commands before it are sent first.
                if let Some(look) = self.send_run(cx, run) {
                    self.big = None;
                    return look;
                }
                self.scanner.passed_on(rest.len());
                run.skips(rest.len());
                Progress::Used
            }
            _ if rest.len() <= HELD_REQUEST_MAX => Progress::Used,
            _ => Progress::Pause(Pause::TooLong),
        }
    }

    /// Sends `run`, then starts the next command as a pipelined lock call. Returns `Some` if forwarding has to stop.
    fn pass_on_brief(
        &mut self,
        cx: &mut Context<'_>,
        gate: &Gate,
        run: &mut Run<'_>,
        frame: Permitted,
    ) -> Option<Progress> {
        if let Some(look) = self.send_run(cx, run) {
            return Some(look);
        }
        match self.queue_brief(cx, gate, &run.bytes[run.at..run.at + frame.len], &frame) {
            Queued::UnderWay => {
                // `touch` reads the clock, so it is skipped in the middle of a pipeline.
                if run.at == 0 || run.at + frame.len == run.bytes.len() {
                    self.card().touch(&run.bytes[run.at..][frame.name.clone()]);
                }
                run.skips(frame.len);
                self.is_held_in_line().then_some(Progress::Wait)
            }
            Queued::Held => {
                self.scanner = RequestScanner::new();
                Some(Progress::Wait)
            }
            Queued::Alone => Some(Progress::Pause(Pause::Step(frame.again()))),
        }
    }

    /// Waits for room in the reply window. If the commands were already answered with errors, it only yields.
    fn waits_for_window(&mut self, cx: &mut Context<'_>) {
        let owed = self.window.holds_back();
        if self.io.owed() <= owed {
            gives_way(cx);
        } else {
            self.io.wake_when_owed(owed);
        }
    }

    /// Returns `Some` if the commands in `bytes` cannot use a shared link yet, because they must wait or need a dedicated link.
    fn wait_for_shared(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Option<Progress> {
        if self.master.is_former() {
            self.follows();
        }
        if self.must_ask() && !admission::is_credentials(bytes) && !admission::is_quit(bytes) {
            return Some(Progress::Pause(Pause::Unknown));
        }
        if self.is_held_in_line() {
            return Some(Progress::Wait);
        }
        self.window.goes_on(|| self.io.take_reply_size());
        if self.io.owed() == 0 {
            self.link = None;
            if self.reaching.is_none() {
                self.lane = Lane::Data;
            }
        } else if self.must_tell_lost() {
            self.io.wake_when_owed(0);
            return Some(Progress::Wait);
        }
        if self.io.take_big_reply() {
            self.big_replies = BIG_REPLIES_KEEP;
        }
        if self.big_replies > 0 || !self.io.client_keeps_up() {
            if self.io.owed() > 0 {
                self.io.wake_when_owed(0);
                return Some(Progress::Wait);
            }
            let why = if self.big_replies > 0 { Why::BigReply } else { Why::SlowReader };
            return Some(Progress::Pause(Pause::NeedsOwn(why)));
        }
        let link = self.link.as_ref()?;
        if !link.is_usable() {
            // The link still has pending replies, which later commands must not overtake on another link.
            self.io.wake_when_owed(0);
            return Some(Progress::Wait);
        }
        if link.backlog() > BACKLOG_MAX {
            link.wake_when_room(cx.waker());
            return Some(Progress::Wait);
        }
        if self.window.room(self.io.owed()) == 0 {
            self.io.wake_when_owed(self.window.holds_back());
            return Some(Progress::Wait);
        }
        None
    }

    /// Switches to the script lane. Returns `false` if replies to plain commands must arrive first. Commands after a script stay on its
    /// lane, which keeps their order.
    fn may_go_to_scripts(&mut self, run: u32) -> bool {
        if self.lane != Lane::Scripts && (run > 0 || self.io.owed() > 0) {
            self.io.wake_when_owed(0);
            return false;
        }
        self.goes_over(Lane::Scripts);
        true
    }

    /// Sends further commands on `lane`. No replies may be pending.
    fn goes_over(&mut self, lane: Lane) {
        if self.lane != lane {
            (self.lane, self.link, self.reaching) = (lane, None, None);
        }
    }

    /// Sends a run of commands. If that is not possible, resets the scanner so that the run is parsed again, and returns `Some`.
    fn hold_back(&mut self, cx: &mut Context<'_>, commands: &[u8], replies: u32) -> Option<Progress> {
        let look = match self.submit(cx, commands, replies) {
            Submitted::Done => return None,
            Submitted::Held => Progress::Wait,
            Submitted::Ends => Progress::Pause(Pause::Close),
        };
        self.scanner = RequestScanner::new();
        Some(look)
    }

    /// Whether `CLIENT PAUSE` would block this command, and with it every other session on a shared link.
    fn is_held_back(&self, treatment: Treatment, command: &[u8], frame: &RequestFrame) -> bool {
        let name = &command[frame.name.clone()];
        self.own.is_none()
            && self.worker.registry().is_paused()
            && matches!(treatment, Treatment::Share | Treatment::Script | Treatment::Look(_))
            && self.worker.links().facts().table.find(name).is_some_and(|entry| !entry.is_readonly())
    }

    fn may_read(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(own) = &self.own {
            return own.link.backlog() < BACKLOG_MAX;
        }
        if self.io.owed() > 0 && self.must_tell_lost() {
            self.io.wake_when_owed(0);
            return false;
        }
        if self.window.room(self.io.owed()) == 0 {
            self.io.wake_when_owed(self.window.holds_back());
            return false;
        }
        match &self.link {
            Some(link) if link.backlog() > BACKLOG_MAX => {
                link.wake_when_room(cx.waker());
                false
            }
            _ => true,
        }
    }

    fn request_limits(&self) -> RequestLimits {
        let links = self.worker.links();
        if self.must_authenticate() {
            return RequestLimits {
                args_max: ARGS_MAX_BEFORE_AUTH,
                bulk_max: BULK_MAX_BEFORE_AUTH,
                unauthenticated: true,
            };
        }
        RequestLimits { args_max: i32::MAX as u64, bulk_max: links.facts().bulk_max, unauthenticated: false }
    }

    /// Sends further commands to the new master after a failover.
    fn follows(&mut self) {
        self.master = self.worker.links();
        self.pool = self.master.pool(self.key.clone());
        self.reaching = None;
    }

    fn card(&self) -> &Card {
        &self.member.card
    }

    fn resp(&self) -> Resp {
        self.key.resp
    }

    /// Switches the session's identity, database and protocol to `key`.
    fn set_key(&mut self, key: LinkKey) {
        let mut profile = self.card().profile();
        profile.db = key.db;
        profile.resp = key.resp;
        profile.user = match &key.identity {
            _ if self.account.is_some() => self.user().to_vec(),
            Identity::Named(credentials) => credentials.name().to_vec(),
            _ => b"default".to_vec(),
        };
        profile.proof = match (&key.identity, &self.key.identity) {
            (Identity::Named(new), Identity::Named(old)) if Rc::ptr_eq(new, old) => profile.proof,
            (Identity::Named(new), _) => {
                Some(AuthMark { mark: self.worker.registry().mark(new), at: std::time::Instant::now() })
            }
            _ => None,
        };
        drop(profile);
        self.master = self.worker.links();
        self.pool = self.master.pool(key.clone());
        self.link = None;
        self.callers = None;
        self.reaching = None;
        self.key = key;
    }
}

/// Why a command is not added to the current run.
enum NotHere {
    /// The command runs as a step.
    Step(RequestFrame),
    /// The command was denied. With `Some`, earlier commands must be sent before the client gets the error.
    Refused(Option<Progress>),
}

/// The authorization state of an incomplete big command of a Lockgate user.
enum Big {
    /// The decision needs the complete command.
    Unclear,
    Refused(Box<Refusal>),
}

/// Authorizes a command with `count` arguments from its first `bytes`. The result is cached in `big`.
fn judge_big(
    judge: &Judge,
    big: &mut Option<Big>,
    bytes: &[u8],
    count: u32,
    db: Db,
) -> Option<Begun<PermittedBeginning>> {
    match big {
        Some(Big::Unclear) => return None,
        Some(Big::Refused(refusal)) => return Some(Begun::Refused(refusal.clone())),
        None => {}
    }
    let begun = judge.permits_beginning(bytes, count, db);
    *big = match &begun {
        Begun::Permitted(_) => None,
        Begun::Refused(refusal) => Some(Big::Refused(refusal.clone())),
        Begun::Unclear => Some(Big::Unclear),
    };
    Some(begun)
}

/// How a session in its default state treats the complete `command`.
fn treatment(table: &CommandTable, gate: &Gate, command: &[u8], frame: &RequestFrame) -> Treatment {
    match alone(table, gate, command, frame) {
        Treatment::Share | Treatment::Script if gate.needs_quorum(command) => {
            Treatment::Look(commands::Look::LockWrite)
        }
        Treatment::Share if gate.is_quorum && is_for_anybody(&command[frame.name.clone()]) => {
            Treatment::Look(commands::Look::Anybody)
        }
        treatment => treatment,
    }
}

/// These commands only test liveness, so any master of a quorum can answer them.
fn is_for_anybody(name: &[u8]) -> bool {
    name.len() == 4 && (name.eq_ignore_ascii_case(b"ping") || name.eq_ignore_ascii_case(b"echo"))
}

/// How `command` is treated when one master has both the data and the locks.
fn alone(table: &CommandTable, gate: &Gate, command: &[u8], frame: &RequestFrame) -> Treatment {
    match table.find(&command[frame.name.clone()]).map(|entry| entry.treatment) {
        None => Treatment::Own(Why::Unknown),
        Some(look @ Treatment::Look(kind @ (commands::Look::Set | commands::Look::SetNx))) => {
            match gate.judge_set(kind, command, frame.args) {
                GateVerdict::Pass => Treatment::Share,
                // Runs as a step, where it is intercepted or counted for shadow mode.
                GateVerdict::Shadow | GateVerdict::Take => look,
            }
        }
        Some(Treatment::Script) if is_script(&command[frame.name.clone()]) => {
            match gate.judge_set(commands::Look::LockScript, command, frame.args) {
                GateVerdict::Pass => Treatment::Script,
                GateVerdict::Shadow | GateVerdict::Take => Treatment::Look(commands::Look::LockScript),
            }
        }
        // Runs as a step, which hides the upstream's addresses.
        Some(look @ Treatment::Look(commands::Look::Addresses)) => look,
        Some(Treatment::Look(look @ (commands::Look::Info | commands::Look::Cluster))) => {
            match resolve(look, &args(command).collect::<Vec<_>>()).0 {
                Treatment::Share => Treatment::Look(commands::Look::Addresses),
                other => other,
            }
        }
        // `PUBLISH` is frequent, so it is inspected without collecting all arguments.
        Some(Treatment::Look(commands::Look::Publish)) => match args(command).nth(1) {
            Some(channel) if commands::is_own_channel(channel) => Treatment::Here(commands::Here::OwnChannel),
            _ => Treatment::Share,
        },
        Some(Treatment::Look(look)) => resolve(look, &args(command).collect::<Vec<_>>()).0,
        Some(treatment) => treatment,
    }
}
