//! A client session: the task that serves one connection.
//!
//! Runs of stateless commands are forwarded unchanged on a shared link, and their replies return through [`ClientIo`]. Lock commands that
//! do not wait are pipelined among them ([`pipelined_locks`]). Any other command is a *step*: it waits until no replies are pending and
//! then runs alone. While the connection has state, all its commands use a dedicated link.
//!
//! A *local* command or reply is one that Lockgate executes or generates itself.

mod account;
mod acl_recheck;
mod addresses;
mod admission;
mod batch;
mod client_command;
mod connection_limit;
mod connection_state;
mod dedicated;
mod dedicated_replies;
mod deleted_users;
mod failed_hello;
mod guard;
mod handshake;
mod info;
mod io;
mod lock_command;
mod lock_help;
mod lock_keys;
mod lock_permissions;
mod lock_transaction;
mod lock_writes;
mod maint_notifications;
mod outage;
mod outbox;
mod pipelined_locks;
mod read_ahead;
mod reply_order;
mod set_nx;
mod set_nx_call;
mod set_nx_holds;
mod shadow;
mod stand_ins;
mod step;
mod transaction;
mod window;

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Buf, BytesMut};

use self::account::Account;
use self::admission::Admission;
use self::dedicated::{DedicatedMode, REPLIES_AFTER_BIG_REPLY};
use self::io::{ClientIo, DistinctSink};
use self::maint_notifications::MaintNotifications;
use self::outage::{PendingLink, SubmitOutcome};
pub use self::outbox::{Outbox, OutboxBudget};
use self::pipelined_locks::{LockCallers, PipelineOutcome, PipelinedCalls};
use self::set_nx::{FilterDecision, SetNxFilter};
use self::set_nx_holds::SetNxHolds;
use self::window::ReplyWindow;
use super::registry::{AuthRecord, ClientInfo, ClientRegistration, CommandPath, ControlRequest};
use super::worker::Worker;
use lockgate_acl::{Authorizer, Permitted, PermittedPrefix, PrefixDecision, Refusal};
use lockgate_core::domain::{Db, Resp};
use lockgate_engine::{ConnectionPermit, Keepalives};
use lockgate_resp::commands::lock_scripts::is_eval_command;
use lockgate_resp::commands::{self, CommandTable, DedicatedReason, Handling, resolve};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::error::ProtocolError;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::request::{RequestFrame, RequestLimits, RequestScanner};
use lockgate_upstream::budget::yield_to_others;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::link::{BACKLOG_MAX_BYTES, Link, Sink};
use lockgate_upstream::links::Links;
use lockgate_upstream::pools::{Lane, Pool};
use lockgate_upstream::socket::{Reader, Socket};

/// A command that is still incomplete after this many bytes is streamed over a dedicated link.
const BIG_REQUEST_BYTES: usize = 64 << 10;
/// Size limit of a command that has to be buffered completely (`LOCK.*`, `HELLO`, `CLIENT`, …).
const BUFFERED_REQUEST_MAX_BYTES: usize = 8 << 20;
/// Maximum number of arguments from an unauthenticated client, as in Redis.
const ARGS_MAX_BEFORE_AUTH: u64 = 10;
/// Maximum argument size from an unauthenticated client, in bytes.
const BULK_MAX_BEFORE_AUTH: u64 = 16 << 10;
/// An input buffer larger than this is freed once it is empty.
const RETAINED_INPUT_MAX_BYTES: usize = 4 << 10;

/// A command that makes the session panic, for tests.
#[cfg(feature = "testing")]
pub const PANIC_TEST_COMMAND: &[u8] = b"fault.for.a.test";

/// The client connection is closed or must be closed without further output.
#[derive(Debug)]
pub struct Disconnected;

/// Why command forwarding has paused.
#[derive(Debug)]
enum Pause {
    /// The next command runs as a step.
    Step(RequestFrame),
    /// The next command is incomplete and large enough to be streamed.
    BigRequest,
    /// The following commands need a dedicated link.
    NeedsDedicatedLink(DedicatedReason),
    /// The input is not valid RESP.
    ProtocolError(ProtocolError),
    /// A command that must be buffered exceeds [`BUFFERED_REQUEST_MAX_BYTES`].
    TooLong,
    /// The next element of an `EXEC` reply has to be produced locally.
    LocalCommandDue,
    /// The admission check or an identity sync has to run first.
    NeedsAdmission,
    /// The connection must be closed.
    Close,
}

/// The result of processing client input.
enum Progress {
    /// All complete commands were forwarded.
    Consumed,
    /// The remaining input must wait for replies or buffer space.
    Wait,
    /// The session has to handle something else first.
    Pause(Pause),
}

/// Consecutive complete commands, `bytes[start..end]`, that are sent in one piece.
struct CommandRun<'a> {
    bytes: &'a [u8],
    start: usize,
    end: usize,
    count: u32,
    /// The position of the last command's name in `bytes`.
    last_name: Range<usize>,
}

impl<'a> CommandRun<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        CommandRun { bytes, start: 0, end: 0, count: 0, last_name: 0..0 }
    }

    /// Extends the run by the next command.
    fn include(&mut self, frame: &Permitted) {
        self.last_name = self.end + frame.name.start..self.end + frame.name.end;
        self.end += frame.len;
        self.count += 1;
    }

    /// Skips the next `len` bytes and starts a new run after them.
    fn skip(&mut self, len: usize) {
        self.end += len;
        self.start = self.end;
    }
}

/// The state of one client connection.
pub struct Session {
    worker: Rc<Worker>,
    io: Rc<ClientIo>,
    sink: Rc<dyn Sink>,
    reader: Reader,
    registry_entry: ClientRegistration,
    input: BytesMut,
    scanner: RequestScanner,
    /// The links to the master that receives the session's commands.
    master: Rc<Links>,
    /// The identity, database and protocol of the session's commands.
    link_key: LinkKey,
    /// The user name in the client's TLS certificate. It applies until the client authenticates as another user, and again after `RESET`.
    certificate_user: Option<String>,
    /// The client's Lockgate user, if Lockgate manages users itself.
    account: Option<Box<Account>>,
    /// The authorization state of an incomplete big command.
    big_request_auth: Option<BigRequestAuth>,
    /// Whether the upstream has been asked if this client must authenticate.
    admission: Admission,
    pool: Rc<Pool>,
    /// The shared link with pending replies. No other link is used until they have arrived.
    link: Option<Rc<Link>>,
    dedicated: Option<Box<DedicatedMode>>,
    /// The lane of the session's shared links. It changes only when no replies are pending.
    lane: Lane,
    /// Set while commands are waiting for a shared link to connect.
    pending_link: Option<PendingLink>,
    /// Limits the pending replies on shared links.
    window: ReplyWindow,
    /// The number of further replies for which the session stays on a dedicated link after a big reply.
    big_reply_countdown: u32,
    is_input_closed: bool,
    /// The upstream has closed the dedicated link.
    is_dedicated_link_lost: bool,
    keepalives: Keepalives,
    /// The locks that this connection acquired with `SET NX`.
    set_nx_holds: SetNxHolds,
    /// The pipelined lock calls in flight.
    pipelined: Option<Rc<PipelinedCalls>>,
    /// The cached upstream callers for lock scripts.
    callers: Option<Rc<LockCallers>>,
    /// Set if the client asked to be notified before this process shuts down.
    maint_notifications: Option<MaintNotifications>,
    /// Counts this connection towards its user's connection limit.
    connection_permit: Option<ConnectionPermit>,
}

/// Closes the client connection on drop. It is declared before the session, so it is dropped after it.
struct CloseGuard {
    io: Rc<ClientIo>,
    client: u64,
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.io.close();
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
    pub async fn serve(worker: Rc<Worker>, socket: Socket, member: ClientRegistration, user: Option<String>) {
        let (reader, writer) = socket.split();
        worker.peer_monitor().add(&writer);
        let io = Rc::new(ClientIo::new(writer, worker.new_outbox(), worker.close_when_unavailable()));
        let key = worker.initial_link_key(user.as_deref());
        let account = worker.accounts().map(|accounts| Account::new(accounts, user.as_deref()));
        if let Some(user) = &user {
            member.client_info.profile().user = user.clone().into_bytes();
        }
        let master = worker.links();
        let pool = master.pool(key.clone());
        // The session's name, locks and dedicated link are released before the client sees the connection close, even after a panic.
        let _close_guard = CloseGuard { io: io.clone(), client: member.client_info.id };
        let mut session = Session {
            sink: io.clone(),
            io,
            reader,
            registry_entry: member,
            input: BytesMut::new(),
            scanner: RequestScanner::new(),
            pool,
            master,
            link_key: key,
            certificate_user: user,
            account,
            big_request_auth: None,
            admission: Admission::Unchecked,
            link: None,
            dedicated: None,
            lane: Lane::Data,
            pending_link: None,
            window: ReplyWindow::default(),
            big_reply_countdown: 0,
            is_input_closed: false,
            is_dedicated_link_lost: false,
            keepalives: Keepalives::default(),
            set_nx_holds: SetNxHolds::default(),
            pipelined: None,
            callers: None,
            maint_notifications: None,
            connection_permit: None,
            worker,
        };
        session.run_with_budget().await;
        if session.worker.is_relay() || session.is_dedicated_link_lost {
            // Deliver the upstream's final bytes, such as the reply to `QUIT` or the end of an RDB file.
            let _ = session.flush_output().await;
        }
    }

    /// Runs the session to completion, resetting the task budget on every poll.
    async fn run_with_budget(&mut self) {
        let worker = self.worker.clone();
        let mut run = pin!(self.run());
        std::future::poll_fn(|cx| {
            worker.task_budget().reset();
            run.as_mut().poll(cx).map(|_| ())
        })
        .await;
    }

    async fn run(&mut self) -> Result<(), Disconnected> {
        std::future::poll_fn(|cx| {
            self.registry_entry.client_info.set_waker(cx.waker());
            self.io.set_task(cx.waker());
            self.keepalives.set_task(cx.waker());
            Poll::Ready(())
        })
        .await;
        if self.worker.lock_service().user_limits().has_limits() {
            Box::pin(self.acquire_connection_permit(false)).await?;
        }
        if self.worker.is_relay() {
            Box::pin(self.sync_upstream_identity()).await?;
            Box::pin(self.begin_relay()).await?;
        }
        loop {
            // Steps are rare and their futures are large. Boxing them keeps idle connections small.
            match std::future::poll_fn(|cx| self.poll_io(cx)).await {
                Pause::Step(frame) => {
                    self.worker.task_budget().requests.consume_step();
                    Box::pin(self.step(frame)).await?;
                }
                Pause::NeedsDedicatedLink(reason) => Box::pin(self.switch_to_dedicated(reason)).await?,
                Pause::BigRequest => Box::pin(self.handle_big_request()).await?,
                Pause::ProtocolError(error) => return Box::pin(self.refuse_protocol(error)).await,
                Pause::TooLong => return Box::pin(self.refuse_length()).await,
                Pause::LocalCommandDue => Box::pin(self.run_due_command()).await?,
                Pause::NeedsAdmission => Box::pin(self.check_admission()).await?,
                Pause::Close => return Ok(()),
            }
        }
    }

    /// Forwards commands and replies until the session has to handle something else.
    fn poll_io(&mut self, cx: &mut Context<'_>) -> Poll<Pause> {
        self.poll_pipelined_calls(cx);
        if !self.io.is_flushed() {
            self.io.poll_flush(cx);
        }
        if self.maint_notifications.is_some() && self.worker.is_draining() {
            self.push_moving();
        }
        if self.must_close() || !self.refresh_permissions() {
            return Poll::Ready(Pause::Close);
        }
        if self.io.is_closing() {
            return Poll::Pending;
        }
        // Writing replies can reveal that the client has disconnected, and no later event might wake this task.
        if self.dedicated.is_some() && (self.poll_dedicated_replies(cx).is_err() || self.io.is_broken()) {
            return Poll::Ready(Pause::Close);
        }
        if self.dedicated.as_ref().is_some_and(|dedicated| dedicated.state.due_command().is_some()) {
            return Poll::Ready(Pause::LocalCommandDue);
        }
        if self.dedicated.is_none() && self.client_info().needs_dedicated_link() {
            return Poll::Ready(Pause::NeedsDedicatedLink(DedicatedReason::Tracking));
        }
        self.push_lost_locks();
        loop {
            if self.worker.task_budget().requests.yield_if_exhausted(cx) {
                return Poll::Pending;
            }
            let progress = if self.input.is_empty() { Progress::Consumed } else { self.process_buffered_input(cx) };
            match progress {
                Progress::Consumed => {}
                Progress::Wait => return Poll::Pending,
                Progress::Pause(pause) => return Poll::Ready(pause),
            }
            if self.is_input_closed {
                return self.poll_half_closed();
            }
            if !self.check_read_capacity(cx) {
                return Poll::Pending;
            }
            let scratch = self.worker.router().read_buffer().clone();
            let mut scratch = scratch.borrow_mut();
            match self.reader.poll_read(cx, &mut scratch) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(0)) => self.is_input_closed = true,
                Poll::Ready(Err(_)) => return Poll::Ready(Pause::Close),
                Poll::Ready(Ok(n)) => {
                    self.worker.task_budget().requests.consume(n);
                    match self.on_client_bytes(cx, &scratch[..n]) {
                        Progress::Consumed => {}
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
                && self.dedicated.as_ref().is_none_or(|dedicated| dedicated.state.has_no_pending())
                && self.may_close_for_drain()
        };
        self.io.is_broken()
            || self.client_info().pending_control_request() == ControlRequest::Kill
            || is_drained()
            || self.is_idle_for_too_long()
    }

    /// Whether the client has been silent for `limits.idle_timeout` and has no pending replies or renewed locks.
    fn is_idle_for_too_long(&self) -> bool {
        let limit = self.worker.idle_timeout();
        if limit.is_zero() || !self.client_info().is_idle(limit) {
            return false;
        }
        let has_no_pending = self.dedicated.as_ref().is_none_or(|dedicated| dedicated.state.has_no_pending());
        if self.keepalives.is_empty() && self.io.is_idle() && has_no_pending {
            return true;
        }
        self.client_info().mark_busy();
        false
    }

    /// Flushes as much output as possible, and returns whether the connection is broken or killed.
    fn poll_must_disconnect(&self, cx: &mut Context<'_>) -> bool {
        self.io.poll_flush(cx);
        self.io.is_broken() || self.client_info().pending_control_request() == ControlRequest::Kill
    }

    /// Handles a client that has closed its side. Pending replies are still delivered, but blocking commands are not awaited.
    fn poll_half_closed(&self) -> Poll<Pause> {
        if self.io.is_broken() {
            return Poll::Ready(Pause::Close);
        }
        let has_pending = !self.io.is_idle()
            || self
                .dedicated
                .as_ref()
                .is_some_and(|dedicated| !dedicated.state.has_no_pending() && !dedicated.state.is_blocking());
        if has_pending {
            self.io.wake_when_pending(0);
            return Poll::Pending;
        }
        Poll::Ready(Pause::Close)
    }

    /// Processes newly read bytes. If no input is buffered they are forwarded directly, which saves a copy.
    fn on_client_bytes(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Progress {
        if !self.input.is_empty() {
            self.input.extend_from_slice(bytes);
            return self.process_buffered_input(cx);
        }
        let (used, progress) = self.forward_commands(cx, bytes);
        if used < bytes.len() {
            self.input.extend_from_slice(&bytes[used..]);
        }
        progress
    }

    fn process_buffered_input(&mut self, cx: &mut Context<'_>) -> Progress {
        let input = std::mem::take(&mut self.input);
        let (used, progress) = self.forward_commands(cx, &input);
        self.input = input;
        self.consume(used);
        progress
    }

    fn consume(&mut self, used: usize) {
        self.input.advance(used);
        if self.input.is_empty()
            && (used > RETAINED_INPUT_MAX_BYTES || self.input.capacity() > RETAINED_INPUT_MAX_BYTES)
        {
            self.input = BytesMut::new();
        }
    }

    /// Forwards complete commands. Returns the number of bytes consumed, and the reason for stopping.
    fn forward_commands(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, Progress) {
        if self.dedicated.is_some() { self.forward_on_dedicated(cx, bytes) } else { self.forward_on_shared(cx, bytes) }
    }

    fn forward_on_shared(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, Progress) {
        if let Some(progress) = self.wait_for_shared(cx, bytes) {
            return (0, progress);
        }
        let limits = self.request_limits();
        let facts = self.worker.links().upstream_info();
        let (filter, authorizer) = (self.set_nx_filter(), self.authorizer());
        let is_paused = self.worker.registry().is_paused();
        let mut run = CommandRun::new(bytes);
        let mut room = self.window.room(self.io.pending_replies());
        let progress = loop {
            if u64::from(run.count) >= room && run.end < bytes.len() {
                break Progress::Wait;
            }
            let frame = match self.scanner.advance(&bytes[run.end..], &limits) {
                Ok(Some(frame)) => frame,
                Ok(None) if bytes.len() - run.end > BIG_REQUEST_BYTES || self.big_request_auth.is_some() => {
                    break self.on_incomplete_big_request(cx, &authorizer, &mut run);
                }
                Ok(None) => break Progress::Consumed,
                Err(error) => break Progress::Pause(Pause::ProtocolError(error)),
            };
            if frame.args == 0 {
                // An empty command is skipped, which ends the contiguous run.
                if let Some(progress) = self.send_run(cx, &mut run) {
                    return (run.start, progress);
                }
                run.skip(frame.len);
                room = self.window.room(self.io.pending_replies());
                continue;
            }
            let is_plain = frame.is_multibulk && !frame.has_non_crlf_ending && !is_paused;
            let frame = match self.authorize_next(cx, &authorizer, &mut run, frame) {
                Ok(frame) => frame,
                Err(NotForwarded::Step(frame)) => break Progress::Pause(Pause::Step(frame)),
                Err(NotForwarded::Denied(Some(progress))) => return (run.start, progress),
                Err(NotForwarded::Denied(None)) => {
                    room = self.window.room(self.io.pending_replies());
                    continue;
                }
            };
            match treatment(&facts.table, &filter, &bytes[run.end..run.end + frame.len], &frame) {
                Handling::Shared if is_plain => run.include(&frame),
                Handling::Script if is_plain => {
                    if !self.try_use_script_lane(run.count) {
                        self.scanner = RequestScanner::new();
                        break Progress::Wait;
                    }
                    run.include(&frame);
                }
                Handling::Disconnect => break Progress::Pause(Pause::Close),
                treatment if is_plain && Session::may_be_pipelined(treatment) => {
                    if let Some(progress) = self.forward_lock_call(cx, &filter, &mut run, frame) {
                        return (run.start, progress);
                    }
                    room = self.window.room(self.io.pending_replies());
                }
                _ => break Progress::Pause(Pause::Step(frame.into_frame())),
            }
        };
        if let Some(progress) = self.send_run(cx, &mut run) {
            return (run.start, progress);
        }
        if matches!(progress, Progress::Wait) {
            self.wait_for_window(cx);
        }
        (run.end, progress)
    }

    /// Sends the commands in `run`. Returns `Some` if they cannot be sent yet.
    fn send_run(&mut self, cx: &mut Context<'_>, run: &mut CommandRun<'_>) -> Option<Progress> {
        if run.count > 0 {
            self.client_info().record_command(&run.bytes[run.last_name.clone()]);
            if let Some(progress) = self.try_submit(cx, &run.bytes[run.start..run.end], run.count) {
                return Some(progress);
            }
            self.client_info().count_commands(CommandPath::Shared, u64::from(run.count));
        }
        (run.start, run.count) = (run.end, 0);
        None
    }

    /// Authorizes the command that follows `run`.
    #[inline]
    fn authorize_next(
        &mut self,
        cx: &mut Context<'_>,
        authorizer: &Authorizer,
        run: &mut CommandRun<'_>,
        frame: RequestFrame,
    ) -> Result<Permitted, NotForwarded> {
        if authorizer.is_local() && !frame.is_multibulk {
            return Err(NotForwarded::Step(frame));
        }
        let len = frame.len;
        let command = &run.bytes[run.end..run.end + len];
        let decision = match authorizer.is_local().then(|| self.big_request_auth.take()).flatten() {
            Some(BigRequestAuth::Denied(refusal)) => Err(refusal),
            _ => authorizer.authorize(command, frame, self.link_key.db),
        };
        match decision {
            Ok(frame) if authorizer.is_local() && command[frame.name.clone()].eq_ignore_ascii_case(b"acl") => {
                Err(NotForwarded::Step(frame.into_frame()))
            }
            Ok(frame) => Ok(frame),
            Err(refusal) => Err(NotForwarded::Denied(self.deny_in_order(cx, run, &refusal, len))),
        }
    }

    /// Sends `run`, then queues the denial of the next command in pipeline order. Returns `Some` if `run` cannot be sent yet.
    fn deny_in_order(
        &mut self,
        cx: &mut Context<'_>,
        run: &mut CommandRun<'_>,
        refusal: &Refusal,
        len: usize,
    ) -> Option<Progress> {
        if let Some(progress) = self.send_run(cx, run) {
            return Some(progress);
        }
        self.log_denied_command(refusal, &run.bytes[run.end..run.end + len]);
        if self.io.pending_replies() > 0 {
            self.sink = Rc::new(DistinctSink(self.io.clone()));
        }
        let slot = self.io.reserve_reply();
        let mut line = Vec::new();
        frame::error(&refusal.line, &mut line);
        self.io.fill_reply(slot, &line);
        self.io.poll_flush(cx);
        run.skip(len);
        None
    }

    /// Handles an incomplete big command that follows `run`.
    fn on_incomplete_big_request(
        &mut self,
        cx: &mut Context<'_>,
        authorizer: &Authorizer,
        run: &mut CommandRun<'_>,
    ) -> Progress {
        let (rest, count) = (&run.bytes[run.end..], self.scanner.pending_args());
        match authorize_big_request(authorizer, &mut self.big_request_auth, rest, count, self.link_key.db) {
            Some(PrefixDecision::Permitted(_)) => Progress::Pause(Pause::BigRequest),
            Some(PrefixDecision::Refused(_)) => {
                // A denied command is discarded as it arrives, but the commands before it are sent first.
                if let Some(progress) = self.send_run(cx, run) {
                    self.big_request_auth = None;
                    return progress;
                }
                self.scanner.mark_forwarded(rest.len());
                run.skip(rest.len());
                Progress::Consumed
            }
            _ if rest.len() <= BUFFERED_REQUEST_MAX_BYTES => Progress::Consumed,
            _ => Progress::Pause(Pause::TooLong),
        }
    }

    /// Sends `run`, then starts the next command as a pipelined lock call. Returns `Some` if forwarding has to stop.
    fn forward_lock_call(
        &mut self,
        cx: &mut Context<'_>,
        filter: &SetNxFilter,
        run: &mut CommandRun<'_>,
        frame: Permitted,
    ) -> Option<Progress> {
        if let Some(progress) = self.send_run(cx, run) {
            return Some(progress);
        }
        match self.start_pipelined_call(cx, filter, &run.bytes[run.end..run.end + frame.len], &frame) {
            PipelineOutcome::InFlight => {
                // `touch` reads the clock, so it is skipped in the middle of a pipeline.
                if run.end == 0 || run.end + frame.len == run.bytes.len() {
                    self.client_info().record_command(&run.bytes[run.end..][frame.name.clone()]);
                }
                run.skip(frame.len);
                self.is_blocked_by_lock_call().then_some(Progress::Wait)
            }
            PipelineOutcome::Blocked => {
                self.scanner = RequestScanner::new();
                Some(Progress::Wait)
            }
            PipelineOutcome::RunAsStep => Some(Progress::Pause(Pause::Step(frame.into_frame()))),
        }
    }

    /// Waits for room in the reply window. If the commands were already answered with errors, it only yields.
    fn wait_for_window(&mut self, cx: &mut Context<'_>) {
        let pending = self.window.mark_full();
        if self.io.pending_replies() <= pending {
            yield_to_others(cx);
        } else {
            self.io.wake_when_pending(pending);
        }
    }

    /// Returns `Some` if the commands in `bytes` cannot use a shared link yet, because they must wait or need a dedicated link.
    fn wait_for_shared(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Option<Progress> {
        if self.master.is_former() {
            self.follow_new_master();
        }
        if self.needs_admission_check() && !admission::starts_with_auth(bytes) && !admission::starts_with_quit(bytes) {
            return Some(Progress::Pause(Pause::NeedsAdmission));
        }
        if self.is_blocked_by_lock_call() {
            return Some(Progress::Wait);
        }
        self.window.resize(|| self.io.take_mean_reply_bytes());
        if self.io.pending_replies() == 0 {
            self.link = None;
            if self.pending_link.is_none() {
                self.lane = Lane::Data;
            }
        } else if self.has_lost_lock_push() {
            self.io.wake_when_pending(0);
            return Some(Progress::Wait);
        }
        if self.io.take_big_reply() {
            self.big_reply_countdown = REPLIES_AFTER_BIG_REPLY;
        }
        if self.big_reply_countdown > 0 || !self.io.is_keeping_up() {
            if self.io.pending_replies() > 0 {
                self.io.wake_when_pending(0);
                return Some(Progress::Wait);
            }
            let reason =
                if self.big_reply_countdown > 0 { DedicatedReason::BigReply } else { DedicatedReason::SlowReader };
            return Some(Progress::Pause(Pause::NeedsDedicatedLink(reason)));
        }
        let link = self.link.as_ref()?;
        if !link.is_usable() {
            // The link still has pending replies, which later commands must not overtake on another link.
            self.io.wake_when_pending(0);
            return Some(Progress::Wait);
        }
        if link.backlog() > BACKLOG_MAX_BYTES {
            link.wake_when_room(cx.waker());
            return Some(Progress::Wait);
        }
        if self.window.room(self.io.pending_replies()) == 0 {
            self.io.wake_when_pending(self.window.mark_full());
            return Some(Progress::Wait);
        }
        None
    }

    /// Switches to the script lane. Returns `false` if replies to plain commands must arrive first. Commands after a script stay on its
    /// lane, which keeps their order.
    fn try_use_script_lane(&mut self, run: u32) -> bool {
        if self.lane != Lane::Scripts && (run > 0 || self.io.pending_replies() > 0) {
            self.io.wake_when_pending(0);
            return false;
        }
        self.switch_lane(Lane::Scripts);
        true
    }

    /// Sends further commands on `lane`. No replies may be pending.
    fn switch_lane(&mut self, lane: Lane) {
        if self.lane != lane {
            (self.lane, self.link, self.pending_link) = (lane, None, None);
        }
    }

    /// Sends a run of commands. If that is not possible, resets the scanner so that the run is parsed again, and returns `Some`.
    fn try_submit(&mut self, cx: &mut Context<'_>, commands: &[u8], replies: u32) -> Option<Progress> {
        let progress = match self.submit(cx, commands, replies) {
            SubmitOutcome::Done => return None,
            SubmitOutcome::Blocked => Progress::Wait,
            SubmitOutcome::Disconnect => Progress::Pause(Pause::Close),
        };
        self.scanner = RequestScanner::new();
        Some(progress)
    }

    /// Whether `CLIENT PAUSE` would block this command, and with it every other session on a shared link.
    fn is_blocked_by_pause(&self, treatment: Handling, command: &[u8], frame: &RequestFrame) -> bool {
        let name = &command[frame.name.clone()];
        self.dedicated.is_none()
            && self.worker.registry().is_paused()
            && matches!(treatment, Handling::Shared | Handling::Script | Handling::ByArgs(_))
            && self.worker.links().upstream_info().table.find(name).is_some_and(|entry| !entry.is_readonly())
    }

    fn check_read_capacity(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(dedicated) = &self.dedicated {
            return dedicated.link.backlog() < BACKLOG_MAX_BYTES;
        }
        if self.io.pending_replies() > 0 && self.has_lost_lock_push() {
            self.io.wake_when_pending(0);
            return false;
        }
        if self.window.room(self.io.pending_replies()) == 0 {
            self.io.wake_when_pending(self.window.mark_full());
            return false;
        }
        match &self.link {
            Some(link) if link.backlog() > BACKLOG_MAX_BYTES => {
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
        RequestLimits {
            args_max: i32::MAX as u64,
            bulk_max: links.upstream_info().bulk_max_bytes,
            unauthenticated: false,
        }
    }

    /// Sends further commands to the new master after a failover.
    fn follow_new_master(&mut self) {
        self.master = self.worker.links();
        self.pool = self.master.pool(self.link_key.clone());
        self.pending_link = None;
    }

    fn client_info(&self) -> &ClientInfo {
        &self.registry_entry.client_info
    }

    fn resp(&self) -> Resp {
        self.link_key.resp
    }

    /// Switches the session's identity, database and protocol to `key`.
    fn set_link_key(&mut self, key: LinkKey) {
        let mut profile = self.client_info().profile();
        profile.db = key.db;
        profile.resp = key.resp;
        profile.user = match &key.identity {
            _ if self.account.is_some() => self.user().to_vec(),
            Identity::Named(credentials) => credentials.name().to_vec(),
            _ => b"default".to_vec(),
        };
        profile.auth = match (&key.identity, &self.link_key.identity) {
            (Identity::Named(new), Identity::Named(old)) if Rc::ptr_eq(new, old) => profile.auth,
            (Identity::Named(new), _) => Some(AuthRecord {
                credentials_hash: self.worker.registry().hash_credentials(new),
                accepted_at: std::time::Instant::now(),
            }),
            _ => None,
        };
        drop(profile);
        self.master = self.worker.links();
        self.pool = self.master.pool(key.clone());
        self.link = None;
        self.callers = None;
        self.pending_link = None;
        self.link_key = key;
    }
}

/// Why a command is not added to the current run.
enum NotForwarded {
    /// The command runs as a step.
    Step(RequestFrame),
    /// The command was denied. With `Some`, earlier commands must be sent before the client gets the error.
    Denied(Option<Progress>),
}

/// The authorization state of an incomplete big command of a Lockgate user.
enum BigRequestAuth {
    /// The decision needs the complete command.
    Undecided,
    Denied(Box<Refusal>),
}

/// Authorizes a command with `count` arguments from its first `bytes`. The result is cached in `big`.
fn authorize_big_request(
    authorizer: &Authorizer,
    big: &mut Option<BigRequestAuth>,
    bytes: &[u8],
    count: u32,
    db: Db,
) -> Option<PrefixDecision<PermittedPrefix>> {
    match big {
        Some(BigRequestAuth::Undecided) => return None,
        Some(BigRequestAuth::Denied(refusal)) => return Some(PrefixDecision::Refused(refusal.clone())),
        None => {}
    }
    let decision = authorizer.authorize_prefix(bytes, count, db);
    *big = match &decision {
        PrefixDecision::Permitted(_) => None,
        PrefixDecision::Refused(refusal) => Some(BigRequestAuth::Denied(refusal.clone())),
        PrefixDecision::Undecided => Some(BigRequestAuth::Undecided),
    };
    Some(decision)
}

/// How a session in its default state treats the complete `command`.
fn treatment(table: &CommandTable, filter: &SetNxFilter, command: &[u8], frame: &RequestFrame) -> Handling {
    match single_master_treatment(table, filter, command, frame) {
        Handling::Shared | Handling::Script if filter.needs_quorum(command) => {
            Handling::ByArgs(commands::ArgDependent::LockWrite)
        }
        Handling::Shared if filter.is_quorum && is_ping_or_echo(&command[frame.name.clone()]) => {
            Handling::ByArgs(commands::ArgDependent::AnyMaster)
        }
        treatment => treatment,
    }
}

/// These commands only test liveness, so any master of a quorum can answer them.
fn is_ping_or_echo(name: &[u8]) -> bool {
    name.len() == 4 && (name.eq_ignore_ascii_case(b"ping") || name.eq_ignore_ascii_case(b"echo"))
}

/// How `command` is treated when one master has both the data and the locks.
fn single_master_treatment(
    table: &CommandTable,
    filter: &SetNxFilter,
    command: &[u8],
    frame: &RequestFrame,
) -> Handling {
    match table.find(&command[frame.name.clone()]).map(|entry| entry.handling) {
        None => Handling::Dedicated(DedicatedReason::Unknown),
        Some(look @ Handling::ByArgs(kind @ (commands::ArgDependent::Set | commands::ArgDependent::SetNx))) => {
            match filter.classify_set(kind, command, frame.args) {
                FilterDecision::Pass => Handling::Shared,
                // Runs as a step, where it is intercepted or counted for shadow mode.
                FilterDecision::Shadow | FilterDecision::Intercept => look,
            }
        }
        Some(Handling::Script) if is_eval_command(&command[frame.name.clone()]) => {
            match filter.classify_set(commands::ArgDependent::LockScript, command, frame.args) {
                FilterDecision::Pass => Handling::Script,
                FilterDecision::Shadow | FilterDecision::Intercept => {
                    Handling::ByArgs(commands::ArgDependent::LockScript)
                }
            }
        }
        // Runs as a step, which hides the upstream's addresses.
        Some(look @ Handling::ByArgs(commands::ArgDependent::HideAddresses)) => look,
        Some(Handling::ByArgs(look @ (commands::ArgDependent::Info | commands::ArgDependent::Cluster))) => {
            match resolve(look, &args(command).collect::<Vec<_>>()).0 {
                Handling::Shared => Handling::ByArgs(commands::ArgDependent::HideAddresses),
                other => other,
            }
        }
        // `PUBLISH` is frequent, so it is inspected without collecting all arguments.
        Some(Handling::ByArgs(commands::ArgDependent::Publish)) => match args(command).nth(1) {
            Some(channel) if commands::is_reserved_channel(channel) => {
                Handling::Local(commands::LocalCommand::ReservedChannel)
            }
            _ => Handling::Shared,
        },
        Some(Handling::ByArgs(look)) => resolve(look, &args(command).collect::<Vec<_>>()).0,
        Some(treatment) => treatment,
    }
}
