//! Forwards stateless commands and whole transactions unchanged on a shared link, and handles the lock calls and denied commands between them.
//!
//! During the first 100 ms of a long script, or of a pause that was set directly on Redis, another client's command can be sent on the same
//! link, and then waits just as long.

use std::ops::Range;
use std::task::{Context, Poll};

use super::big_request::{BIG_REQUEST_BYTES, BigRequestAcl, check_buffer_limit};
use super::context::{ForwardContext, ForwardResult, ForwardStop, Interruption, is_canonical_frame, wait_for_replies};
use super::transaction::WholeTransaction;
use super::window::ReplyWindow;
use crate::clients::ExecutionPath;
use crate::session::auth::skips_auth_check;
use crate::session::backend::{Admission, Effect, Ticket};
use crate::session::client::Prerequisite;
use crate::session::commands::limits_for_discovery;
use crate::session::locks::{ObservedEffect, PipelineOutcome, Route, Sender, SetNxMatch, send_observed};
use crate::session::{Client, LockClient, SessionAuth, SharedLinks};
use crate::wire::error_reply;
use lockgate_acl::{AuthorizedFrame, Refusal};
use lockgate_core::domain::Resp;
use lockgate_engine::WritePlan;
use lockgate_resp::commands::{CommandEntry, DedicatedReason, Handling, LocalCommand};
use lockgate_resp::protocol::request::{RequestFrame, RequestScanner};
use lockgate_upstream::link::BACKLOG_MAX_BYTES;
use lockgate_upstream::transport::budget::yield_to_other_tasks;

/// Limits the scripts' texts that a link may add to one span. The link's backlog is checked only between spans.
const SPAN_TEXTS_MAX_BYTES: usize = 16 * BACKLOG_MAX_BYTES;

/// Consecutive complete commands, `bytes[start..end]`, that are sent in one piece.
struct CommandSpan<'a> {
    bytes: &'a [u8],
    start: usize,
    end: usize,
    count: u32,
    /// The range of the last command's name in `bytes`.
    last_name_range: Range<usize>,
}

impl CommandSpan<'_> {
    fn add_command(&mut self, frame: &AuthorizedFrame) {
        self.last_name_range = self.end + frame.name_range.start..self.end + frame.name_range.end;
        self.end += frame.len;
        self.count += 1;
    }

    /// Skips the next `len` bytes and starts a new span after them.
    fn skip_bytes(&mut self, len: usize) {
        self.end += len;
        self.start = self.end;
    }
}

/// Forwards one chunk of a client's input on a shared link.
pub struct SharedForwarder<'a> {
    pub context: ForwardContext<'a>,
    pub scanner: &'a mut RequestScanner,
    pub links: &'a mut SharedLinks,
    pub locks: &'a mut LockClient,
    pub reply_window: &'a mut ReplyWindow,
    pub big_request_acl: &'a mut BigRequestAcl,
}

impl SharedForwarder<'_> {
    /// Forwards the commands in `bytes`. Returns the number of bytes consumed, and why forwarding stopped.
    pub fn run(mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, ForwardResult) {
        let mut run = CommandSpan { bytes, start: 0, end: 0, count: 0, last_name_range: 0..0 };
        let flow = self.check_ready(cx, bytes).and_then(|()| self.forward(cx, &mut run));
        (run.start, flow)
    }

    /// Like [`Self::run`], for the first command of `bytes`, which has `len` bytes, and any blocking acquires that may go with it.
    pub fn run_first(mut self, cx: &mut Context<'_>, bytes: &[u8], len: usize) -> (usize, ForwardResult) {
        let mut run = CommandSpan { bytes: &bytes[..len], start: 0, end: 0, count: 0, last_name_range: 0..0 };
        let mut flow = self.check_ready(cx, run.bytes).and_then(|()| self.forward(cx, &mut run));
        if flow.is_ok() && self.context.client.is_blocking() {
            run.bytes = bytes;
            flow = self.forward_blocking_calls(cx, &mut run);
        }
        (run.start, flow)
    }

    /// Stops if the commands in `bytes` cannot use a shared link yet, because they must wait or need a dedicated link.
    fn check_ready(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> ForwardResult {
        let ForwardContext { client, auth, .. } = self.context;
        let output = &client.output;
        self.links.follow_master(&client.worker, auth.key());
        if auth.needs_auth_check() && !skips_auth_check(bytes) {
            return Err(Interruption::NeedsAuthCheck.into());
        }
        if self.admission().poll_open().is_pending() {
            return Err(ForwardStop::Wait);
        }
        self.reply_window.resize(|| output.take_mean_reply_bytes());
        match self.links.check_dedicated_needed(output) {
            Some(_) if output.pending_replies() > 0 => wait_for_replies(output, 0),
            Some(reason) => Err(Interruption::NeedsDedicatedLink(reason).into()),
            None => check_shared_link_capacity(cx, client, auth, self.links, self.reply_window),
        }
    }

    #[inline]
    fn admission(&mut self) -> Admission<'_> {
        Admission::new(self.links, self.context.client)
    }

    fn window_room(&mut self) -> u64 {
        // A span that cannot be sent would be parsed and planned again, so it ends after its first command.
        let room = self.reply_window.free_slots(self.context.client.output.pending_replies());
        let any_data = self.on_data(b"");
        if self.admission().must_wait(any_data) { room.min(1) } else { room }
    }

    #[inline]
    fn on_data<'a>(&self, commands: &'a [u8]) -> Effect<'a> {
        Effect::OnData(self.context.auth.key().db, commands)
    }

    fn forward(&mut self, cx: &mut Context<'_>, run: &mut CommandSpan<'_>) -> ForwardResult {
        let ForwardContext { client, auth, table, lock_filter, are_writes_paused, .. } = self.context;
        let bytes = run.bytes;
        let limits = auth.request_limits();
        let mut room = self.window_room();
        // Lockgate answers the `PING` of a client that has subscribed without a password.
        let runs_all_serially =
            are_writes_paused || client.is_redirected() || client.open_subscriber.borrow().is_some();
        let unsent = Some(&client.worker.shared.unsent_subscriptions).filter(|unsent| !unsent.is_empty());
        let flow = loop {
            if u64::from(run.count) >= room && run.end < bytes.len() {
                self.send_span(cx, run)?;
                return self.wait_for_reply_window(cx);
            }
            let rest = &bytes[run.end..];
            let limits = if limits.is_unauthenticated { limits_for_discovery(client, limits, rest) } else { limits };
            let frame = match self.scanner.scan_command(rest, &limits) {
                Ok(Some(frame)) => frame,
                Ok(None) if rest.len() > BIG_REQUEST_BYTES || self.big_request_acl.is_pending() => {
                    break self.on_incomplete_big_request(cx, run);
                }
                Ok(None) => break Ok(()),
                Err(error) => break Err(Interruption::ProtocolError(error).into()),
            };
            let command = &rest[..frame.len];
            let is_canonical = is_canonical_frame(&frame)
                && !runs_all_serially
                && unsent.is_none_or(|unsent| !unsent.must_wait(command));
            let frame = match self.authorize(command, frame) {
                Ok(frame) => frame,
                Err(NotForwardedReason::SerialCommand(frame)) => {
                    break Err(Interruption::SerialCommand(frame, None).into());
                }
                Err(NotForwardedReason::Skipped(refusal)) => {
                    room = self.skip_command(cx, run, command, refusal.as_deref())?;
                    continue;
                }
            };
            let name = &command[frame.name_range.clone()];
            match client.check_server_state(auth, name, command) {
                Prerequisite::None { text_bytes: 0 } => {}
                Prerequisite::None { text_bytes } => room = room.min((SPAN_TEXTS_MAX_BYTES / text_bytes) as u64),
                _ => break Err(Interruption::SerialCommand(frame.into_frame(), None).into()),
            }
            client.record_writes(command, &frame);
            let entry = table.find(name);
            match lock_filter.route(entry, command, &frame) {
                Route::Other(handling @ (Handling::Shared | Handling::Script)) if is_canonical => {
                    // A script on a library's lock is as short as Lockgate's own, which use any lane too.
                    let is_on_lock = || entry.is_some_and(|entry| lock_filter.writes_library_key(entry, command));
                    if handling == Handling::Script && !self.try_use_script_lane() && !is_on_lock() {
                        break Err(ForwardStop::Wait);
                    }
                    room = self.add_command(cx, run, frame, entry)?.unwrap_or(room);
                }
                Route::Other(Handling::Dedicated(DedicatedReason::Transaction)) if is_canonical => {
                    room = self.forward_transaction(cx, run, frame)?
                }
                Route::Other(Handling::Disconnect) => break Err(ForwardStop::Close),
                Route::Other(Handling::Local(LocalCommand::Lock)) if is_canonical => {
                    room = self.forward_lock_call(cx, run, frame, None)?;
                    if client.is_blocking() {
                        return self.forward_blocking_calls(cx, run);
                    }
                }
                Route::SetNx(ref found) if is_canonical => {
                    room = self.forward_lock_call(cx, run, frame, Some(found))?
                }
                _ => break Err(Interruption::SerialCommand(frame.into_frame(), None).into()),
            }
        };
        self.send_span(cx, run)?;
        flow
    }

    #[inline]
    fn authorize(&mut self, command: &[u8], frame: RequestFrame) -> Result<AuthorizedFrame, NotForwardedReason> {
        let authorizer = self.context.authorizer;
        if frame.arg_count == 0 {
            return Err(NotForwardedReason::Skipped(None));
        }
        if authorizer.uses_local_users() {
            if !frame.is_multibulk {
                return Err(NotForwardedReason::SerialCommand(frame));
            }
            if let Some(refusal) = self.big_request_acl.finish() {
                return Err(NotForwardedReason::Skipped(Some(refusal)));
            }
        }
        match authorizer.authorize(command, frame.clone(), self.context.auth.key().db) {
            Err(refusal) if refusal.needs_reported_keys => Err(NotForwardedReason::SerialCommand(frame)),
            Ok(frame)
                if authorizer.uses_local_users() && command[frame.name_range.clone()].eq_ignore_ascii_case(b"acl") =>
            {
                Err(NotForwardedReason::SerialCommand(frame.into_frame()))
            }
            decision => decision.map_err(|refusal| NotForwardedReason::Skipped(Some(refusal))),
        }
    }

    /// Sends the collected commands. If that is not possible yet, resets the scanner so that they are parsed again.
    fn send_span(&mut self, cx: &mut Context<'_>, run: &mut CommandSpan<'_>) -> ForwardResult {
        let commands = &run.bytes[run.start..run.end];
        let count = run.count;
        self.send_span_with(cx, run, self.on_data(commands), |_, ticket| ticket.forward(commands, count))
    }

    /// Like [`Self::send_span`], with `send` to put the commands on the link.
    #[inline]
    fn send_span_with(
        &mut self,
        cx: &mut Context<'_>,
        run: &mut CommandSpan<'_>,
        effect: Effect<'_>,
        send: impl FnOnce(&mut LockClient, Ticket<'_>),
    ) -> ForwardResult {
        if run.count > 0 {
            let ForwardContext { client, auth, .. } = self.context;
            client.info().record_command(&run.bytes[run.last_name_range.clone()]);
            let send = |ticket: Ticket<'_>| send(self.locks, ticket);
            let sent = Admission::new(self.links, client).poll_send(cx, auth, (run.count, effect), send);
            if !matches!(sent, Poll::Ready(Ok(()))) {
                *self.scanner = RequestScanner::new();
                return Err(if sent.is_pending() { ForwardStop::Wait } else { ForwardStop::Close });
            }
            client.info().count_commands(ExecutionPath::Shared, u64::from(run.count));
        }
        (run.start, run.count) = (run.end, 0);
        Ok(())
    }

    /// Skips `command`, whose denial follows the pending replies. Returns how many more commands may be sent.
    fn skip_command(
        &mut self,
        cx: &mut Context<'_>,
        run: &mut CommandSpan<'_>,
        command: &[u8],
        refusal: Option<&Refusal>,
    ) -> ForwardResult<u64> {
        self.send_span(cx, run)?;
        if let Some(refusal) = refusal {
            self.context.auth.log_denial(refusal, false, command);
            self.queue_reply(cx, &error_reply(&refusal.error_text));
        }
        run.skip_bytes(command.len());
        Ok(self.window_room())
    }

    /// Queues a reply of Lockgate's own after the pending ones.
    fn queue_reply(&mut self, cx: &mut Context<'_>, reply: &[u8]) {
        let output = &self.context.client.output;
        output.answer(reply);
        output.poll_flush(cx);
    }

    /// Authorizes a big command that has not fully arrived, and then streams, buffers or discards it.
    fn on_incomplete_big_request(&mut self, cx: &mut Context<'_>, run: &mut CommandSpan<'_>) -> ForwardResult {
        let rest = &run.bytes[run.end..];
        let db = self.context.auth.key().db;
        if self.big_request_acl.authorize(self.context.authorizer, rest, self.scanner.pending_arg_count(), db).is_some()
        {
            return Err(Interruption::BigRequest.into());
        }
        if !self.big_request_acl.is_denied() {
            return check_buffer_limit(rest);
        }
        // A denied command is discarded as it arrives, but the commands before it are sent first.
        self.send_span(cx, run).inspect_err(|_| *self.big_request_acl = BigRequestAcl::None)?;
        self.scanner.mark_forwarded(rest.len());
        run.skip_bytes(rest.len());
        Ok(())
    }

    /// Returns `false` if a script has to wait. It is then scanned again.
    #[inline]
    fn try_use_script_lane(&mut self) -> bool {
        let is_ready = self.admission().poll_script_lane().is_ready();
        if !is_ready {
            *self.scanner = RequestScanner::new();
        }
        is_ready
    }

    /// Adds the next command to `run`, unless it concerns a lock. Returns how many more commands may be sent if it has sent any.
    #[inline(always)]
    fn add_command(
        &mut self,
        cx: &mut Context<'_>,
        run: &mut CommandSpan<'_>,
        frame: AuthorizedFrame,
        entry: Option<&CommandEntry>,
    ) -> ForwardResult<Option<u64>> {
        let ForwardContext { client, auth, lock_filter: filter, .. } = self.context;
        let sender = Sender { client, auth, filter, dedicated: None };
        let command = &run.bytes[run.end..run.end + frame.len];
        match self.locks.plan_write(&sender, entry, command, frame.arg_count) {
            WritePlan::Forward => {
                run.add_command(&frame);
                Ok(None)
            }
            plan => self.forward_lock_write(cx, run, frame, plan).map(Some),
        }
    }

    /// Forwards the transaction that `multi` begins, unless it needs a dedicated link. Returns how many more commands may be sent.
    fn forward_transaction(
        &mut self,
        cx: &mut Context<'_>,
        run: &mut CommandSpan<'_>,
        multi: AuthorizedFrame,
    ) -> ForwardResult<u64> {
        self.send_span(cx, run)?;
        let context = self.context;
        let is_valid = multi.arg_count == 1;
        let whole = WholeTransaction::find(&context, &run.bytes[run.end..], multi.len).filter(|_| is_valid);
        let serially = || Interruption::SerialCommand(multi.into_frame(), None).into();
        let Some(whole) = whole else { return Err(serially()) };
        let effect = self.on_data(whole.bytes);
        if self.admission().must_wait(effect) || (whole.has_script && !self.try_use_script_lane()) {
            return wait_for_replies(&context.client.output, 0).map(|()| 0);
        }
        let transaction = whole.plan(&context, self.locks).ok_or_else(serially)?;
        (run.end, run.count) = (run.end + transaction.before_exec.len(), transaction.count - 1);
        run.add_command(&whole.exec);
        self.send_span_with(cx, run, effect, |_, ticket| ticket.forward_transaction(&transaction))?;
        Ok(self.window_room())
    }

    /// Forwards a command that concerns a lock, with the reads that show its effect. Returns how many more commands may be sent.
    fn forward_lock_write(
        &mut self,
        cx: &mut Context<'_>,
        run: &mut CommandSpan<'_>,
        frame: AuthorizedFrame,
        plan: WritePlan,
    ) -> ForwardResult<u64> {
        let ForwardContext { client, auth, .. } = self.context;
        self.send_span(cx, run)?;
        let callers = self.locks.callers(client, auth);
        if let WritePlan::RunSerially(call) = &plan
            && let Some(refusal) = call.try_refuse(&callers.event_client, callers.resp)
        {
            client.info().count_commands(ExecutionPath::Serial, 1);
            self.queue_reply(cx, &refusal);
            run.skip_bytes(frame.len);
            return Ok(self.window_room());
        }
        let service = &callers.as_service;
        // Planning has effects, so a write that has to wait keeps its plan.
        let serially = |frame: AuthorizedFrame, plan| Err(Interruption::SerialWrite(frame.into_frame(), plan).into());
        let WritePlan::Observe(mut observation) = plan else { return serially(frame, plan) };
        let has_recovered =
            observation.can_be_pipelined() && observation.find_open_epochs(service) && !observation.may_be_stopped();
        let command = &run.bytes[run.end..run.end + frame.len];
        let observed = ObservedEffect::of(&observation);
        let effect = observed.with_command(auth.key().db, command);
        if !has_recovered || self.admission().must_wait(effect) {
            return serially(frame, WritePlan::Observe(observation));
        }
        run.add_command(&frame);
        self.send_span_with(cx, run, effect, |locks, ticket| {
            send_observed(observation, command, locks.callers(client, auth), ticket);
        })?;
        Ok(self.window_room())
    }

    /// Sends the collected commands, and starts the next one as a pipelined lock call. Returns how many more commands may be sent.
    fn forward_lock_call(
        &mut self,
        cx: &mut Context<'_>,
        run: &mut CommandSpan<'_>,
        frame: AuthorizedFrame,
        set_nx: Option<&SetNxMatch<'_>>,
    ) -> ForwardResult<u64> {
        if run.count > 0 {
            self.send_span(cx, run)?;
        }
        let ForwardContext { client, auth, .. } = self.context;
        let command = &run.bytes[run.end..run.end + frame.len];
        match self.locks.start_pipelined_call(cx, client, auth, self.links, command, set_nx) {
            PipelineOutcome::InFlight => {
                // `record_command` reads the clock, so it is skipped in the middle of a pipeline.
                if run.end == 0 || run.end + frame.len == run.bytes.len() {
                    client.info().record_command(&command[frame.name_range.clone()]);
                }
                run.skip_bytes(frame.len);
                Ok(self.window_room())
            }
            PipelineOutcome::Blocked => {
                *self.scanner = RequestScanner::new();
                Err(ForwardStop::Wait)
            }
            PipelineOutcome::RunSerially(parsed) => Err(Interruption::SerialCommand(frame.into_frame(), parsed).into()),
        }
    }

    /// Starts the blocking acquires that come next, together with the one before them. Any other command waits until they have ended.
    fn forward_blocking_calls(&mut self, cx: &mut Context<'_>, run: &mut CommandSpan<'_>) -> ForwardResult {
        let ForwardContext { client, auth, authorizer, .. } = self.context;
        let limits = auth.request_limits();
        while run.end < run.bytes.len() {
            let rest = &run.bytes[run.end..];
            let acquire = RequestScanner::new().scan_command(rest, &limits).ok().flatten().filter(|frame| {
                is_canonical_frame(frame) && rest[frame.name_range.clone()].eq_ignore_ascii_case(b"lock.acquire")
            });
            let acquire = acquire.and_then(|frame| authorizer.authorize(&rest[..frame.len], frame, auth.key().db).ok());
            let started = acquire.filter(|frame| {
                let outcome = self.locks.start_pipelined_call(cx, client, auth, self.links, &rest[..frame.len], None);
                matches!(outcome, PipelineOutcome::InFlight)
            });
            let Some(frame) = started else {
                client.wake_when_unblocked();
                return Err(ForwardStop::Wait);
            };
            run.skip_bytes(frame.len);
        }
        Ok(())
    }

    /// Waits until enough replies have arrived to send more. Only yields if Lockgate has already answered the commands with errors.
    fn wait_for_reply_window(&mut self, cx: &mut Context<'_>) -> ForwardResult {
        let output = &self.context.client.output;
        let pending = self.reply_window.mark_full();
        if output.pending_replies() <= pending {
            yield_to_other_tasks(cx);
        } else {
            output.wake_at_pending_count(pending);
        }
        Err(ForwardStop::Wait)
    }
}

/// Why a command is not forwarded together with the commands before it.
enum NotForwardedReason {
    SerialCommand(RequestFrame),
    /// The command is empty, or was denied.
    Skipped(Option<Box<Refusal>>),
}

/// Stops if no more commands may be sent on shared links for now.
pub fn check_shared_link_capacity(
    cx: &mut Context<'_>,
    client: &Client,
    auth: &SessionAuth,
    links: &SharedLinks,
    window: &mut ReplyWindow,
) -> ForwardResult {
    let output = &client.output;
    // Stop sending until the pending replies have arrived, so that a waiting `lock.lost` push can go out.
    if output.pending_replies() > 0 && client.keepalives.has_lost_lock() && auth.key().resp == Resp::V3 {
        return wait_for_replies(output, 0);
    }
    if window.free_slots(output.pending_replies()) == 0 {
        return wait_for_replies(output, window.mark_full());
    }
    if links.poll_writable(cx).is_ready() { Ok(()) } else { Err(ForwardStop::Wait) }
}
