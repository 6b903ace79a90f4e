//! Forwards stateless commands unchanged on a shared link, and handles the lock calls and denied commands between them.

use std::ops::Range;
use std::task::{Context, Poll};

use super::big_request::{BIG_REQUEST_BYTES, BigRequestAuth, keep_buffering};
use super::pass::{Flow, PassContext, Pause, Stop, wait_for_replies};
use super::window::ReplyWindow;
use crate::clients::CommandPath;
use crate::session::auth::skips_admission;
use crate::session::locks::{PipelineOutcome, Route, SetNxMatch};
use crate::session::{Auth, Client, LockClient, SharedLinks};
use crate::wire::error_reply;
use lockgate_acl::{Permitted, Refusal};
use lockgate_core::domain::Resp;
use lockgate_resp::commands::{Handling, LocalCommand};
use lockgate_resp::protocol::request::{RequestFrame, RequestScanner};
use lockgate_upstream::link::BACKLOG_MAX_BYTES;
use lockgate_upstream::links::pools::Lane;
use lockgate_upstream::transport::budget::yield_to_others;

/// Consecutive complete commands, `bytes[start..end]`, that are sent in one piece.
struct CommandRun<'a> {
    bytes: &'a [u8],
    start: usize,
    end: usize,
    count: u32,
    /// The range of the last command's name in `bytes`.
    last_name: Range<usize>,
}

impl CommandRun<'_> {
    fn include(&mut self, frame: &Permitted) {
        self.last_name = self.end + frame.name.start..self.end + frame.name.end;
        self.end += frame.len;
        self.count += 1;
    }

    /// Skips the next `len` bytes and starts a new span after them.
    fn skip(&mut self, len: usize) {
        self.end += len;
        self.start = self.end;
    }
}

/// Forwards one chunk of a client's input on a shared link.
pub struct SharedPass<'a> {
    pub context: PassContext<'a>,
    pub scanner: &'a mut RequestScanner,
    pub links: &'a mut SharedLinks,
    pub locks: &'a mut LockClient,
    pub window: &'a mut ReplyWindow,
    pub big_request: &'a mut BigRequestAuth,
}

impl SharedPass<'_> {
    /// Forwards the commands in `bytes`. Returns the number of bytes consumed, and why forwarding stopped.
    pub fn run(mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, Flow) {
        let mut run = CommandRun { bytes, start: 0, end: 0, count: 0, last_name: 0..0 };
        let flow = self.check_ready(cx, bytes).and_then(|()| self.forward(cx, &mut run));
        (run.start, flow)
    }

    /// Stops if the commands in `bytes` cannot use a shared link yet, because they must wait or need a dedicated link.
    fn check_ready(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Flow {
        let PassContext { client, auth, .. } = self.context;
        let output = &client.output;
        self.links.follow_master(&client.worker, auth.key());
        if auth.needs_admission_check() && !skips_admission(bytes) {
            return Err(Pause::NeedsAdmission.into());
        }
        if self.locks.is_blocked() {
            return Err(Stop::Wait);
        }
        self.window.resize(|| output.take_mean_reply_bytes());
        if output.pending_replies() == 0 {
            self.links.unbind();
        }
        match (self.links.check_reply_load(output), &self.links.link) {
            (Some(_), _) if output.pending_replies() > 0 => wait_for_replies(output, 0),
            (Some(reason), _) => Err(Pause::NeedsDedicatedLink(reason).into()),
            // The current link takes no more commands but still owes replies. Wait, or commands on another link could overtake them.
            (None, Some(link)) if !link.is_usable() => wait_for_replies(output, 0),
            (None, _) => check_shared_capacity(cx, client, auth, self.links, self.window),
        }
    }

    fn room(&self) -> u64 {
        self.window.room(self.context.client.output.pending_replies())
    }

    fn forward(&mut self, cx: &mut Context<'_>, run: &mut CommandRun<'_>) -> Flow {
        let PassContext { client, auth, table, filter, is_paused, .. } = self.context;
        let (bytes, limits, mut room) = (run.bytes, auth.request_limits(), self.room());
        let flow = loop {
            if u64::from(run.count) >= room && run.end < bytes.len() {
                break Err(Stop::Wait);
            }
            let frame = match self.scanner.advance(&bytes[run.end..], &limits) {
                Ok(Some(frame)) => frame,
                Ok(None) if bytes.len() - run.end > BIG_REQUEST_BYTES || self.big_request.is_pending() => {
                    break self.on_incomplete_big_request(cx, run);
                }
                Ok(None) => break Ok(()),
                Err(error) => break Err(Pause::ProtocolError(error).into()),
            };
            let command = &bytes[run.end..run.end + frame.len];
            let is_plain = frame.is_multibulk && !frame.has_non_crlf_ending && !is_paused;
            let frame = match self.authorize(command, frame) {
                Ok(frame) => frame,
                Err(NotForwarded::Step(frame)) => break Err(Pause::Step(frame, None).into()),
                Err(NotForwarded::Skipped(refusal)) => {
                    self.send_run(cx, run)?;
                    if let Some(refusal) = refusal {
                        self.deny(cx, &refusal, command);
                    }
                    run.skip(command.len());
                    room = self.room();
                    continue;
                }
            };
            match filter.route(table, command, &frame) {
                Route::Other(Handling::Shared) if is_plain => run.include(&frame),
                // Scripts use separate links, so a script first waits for earlier replies. Later commands follow on its link, in order.
                Route::Other(Handling::Script) if is_plain => {
                    if self.links.lane != Lane::Scripts && (run.count > 0 || client.output.pending_replies() > 0) {
                        *self.scanner = RequestScanner::new();
                        break wait_for_replies(&client.output, 0);
                    }
                    self.links.switch_lane(Lane::Scripts);
                    run.include(&frame);
                }
                Route::Other(Handling::Disconnect) => break Err(Stop::Close),
                Route::Other(Handling::Local(LocalCommand::Lock)) if is_plain => {
                    room = self.forward_lock_call(cx, run, frame, None)?;
                }
                Route::SetNx(ref found) if is_plain => room = self.forward_lock_call(cx, run, frame, Some(found))?,
                _ => break Err(Pause::Step(frame.into_frame(), None).into()),
            }
        };
        self.send_run(cx, run)?;
        if matches!(flow, Err(Stop::Wait)) {
            self.wait_for_window(cx);
        }
        flow
    }

    #[inline]
    fn authorize(&mut self, command: &[u8], frame: RequestFrame) -> Result<Permitted, NotForwarded> {
        let authorizer = self.context.authorizer;
        if frame.args == 0 {
            return Err(NotForwarded::Skipped(None));
        }
        if authorizer.is_local() {
            if !frame.is_multibulk {
                return Err(NotForwarded::Step(frame));
            }
            if let Some(refusal) = self.big_request.finish() {
                return Err(NotForwarded::Skipped(Some(refusal)));
            }
        }
        match authorizer.authorize(command, frame, self.context.auth.key().db) {
            Ok(frame) if authorizer.is_local() && command[frame.name.clone()].eq_ignore_ascii_case(b"acl") => {
                Err(NotForwarded::Step(frame.into_frame()))
            }
            decision => decision.map_err(|refusal| NotForwarded::Skipped(Some(refusal))),
        }
    }

    /// Sends the collected commands. If that is not possible yet, resets the scanner so that they are parsed again.
    fn send_run(&mut self, cx: &mut Context<'_>, run: &mut CommandRun<'_>) -> Flow {
        if run.count > 0 {
            let PassContext { client, auth, .. } = self.context;
            client.info().record_command(&run.bytes[run.last_name.clone()]);
            let sent = match self.locks.prepare_next_send(self.links) {
                true => self.links.poll_send(cx, client, auth, &run.bytes[run.start..run.end], run.count, None),
                false => Poll::Pending,
            };
            if !matches!(sent, Poll::Ready(Ok(()))) {
                *self.scanner = RequestScanner::new();
                return Err(if sent.is_pending() { Stop::Wait } else { Stop::Close });
            }
            client.info().count_commands(CommandPath::Shared, u64::from(run.count));
        }
        (run.start, run.count) = (run.end, 0);
        Ok(())
    }

    /// Queues the denial of `command` after the pending replies.
    fn deny(&mut self, cx: &mut Context<'_>, refusal: &Refusal, command: &[u8]) {
        let output = &self.context.client.output;
        self.context.auth.log_denial(refusal, false, command);
        self.links.separate_replies(output);
        output.fill_reply(output.reserve_reply(), &error_reply(&refusal.line));
        output.poll_flush(cx);
    }

    /// Authorizes a big command that has not fully arrived, and then streams, buffers or discards it.
    fn on_incomplete_big_request(&mut self, cx: &mut Context<'_>, run: &mut CommandRun<'_>) -> Flow {
        let (rest, db) = (&run.bytes[run.end..], self.context.auth.key().db);
        if self.big_request.authorize(self.context.authorizer, rest, self.scanner.pending_args(), db).is_some() {
            return Err(Pause::BigRequest.into());
        }
        if !self.big_request.is_denied() {
            return keep_buffering(rest);
        }
        // A denied command is discarded as it arrives, but the commands before it are sent first.
        self.send_run(cx, run).inspect_err(|_| *self.big_request = BigRequestAuth::None)?;
        self.scanner.mark_forwarded(rest.len());
        run.skip(rest.len());
        Ok(())
    }

    /// Sends the collected commands, and starts the next one as a pipelined lock call. Returns how many more commands may be sent.
    fn forward_lock_call(
        &mut self,
        cx: &mut Context<'_>,
        run: &mut CommandRun<'_>,
        frame: Permitted,
        set_nx: Option<&SetNxMatch<'_>>,
    ) -> Flow<u64> {
        if run.count > 0 {
            self.send_run(cx, run)?;
        }
        let PassContext { client, auth, .. } = self.context;
        let command = &run.bytes[run.end..run.end + frame.len];
        match self.locks.start_pipelined_call(cx, client, auth, self.links, command, set_nx) {
            PipelineOutcome::InFlight => {
                // `record_command` reads the clock, so it is skipped in the middle of a pipeline.
                if run.end == 0 || run.end + frame.len == run.bytes.len() {
                    client.info().record_command(&command[frame.name.clone()]);
                }
                run.skip(frame.len);
                if self.locks.is_blocked() { Err(Stop::Wait) } else { Ok(self.room()) }
            }
            PipelineOutcome::Blocked => {
                *self.scanner = RequestScanner::new();
                Err(Stop::Wait)
            }
            PipelineOutcome::RunAsStep(parsed) => Err(Pause::Step(frame.into_frame(), parsed).into()),
        }
    }

    /// Waits until enough replies have arrived to send more. Only yields if Lockgate has already answered the commands with errors.
    fn wait_for_window(&mut self, cx: &mut Context<'_>) {
        let (output, pending) = (&self.context.client.output, self.window.mark_full());
        if output.pending_replies() <= pending {
            yield_to_others(cx);
        } else {
            output.wake_when_pending(pending);
        }
    }
}

/// Why a command is not forwarded together with the commands before it.
enum NotForwarded {
    Step(RequestFrame),
    /// The command is empty, or was denied.
    Skipped(Option<Box<Refusal>>),
}

/// Stops if no more commands may be sent on shared links for now.
pub fn check_shared_capacity(
    cx: &mut Context<'_>,
    client: &Client,
    auth: &Auth,
    links: &SharedLinks,
    window: &mut ReplyWindow,
) -> Flow {
    let output = &client.output;
    // Stop sending until the pending replies have arrived, so that a waiting `lock.lost` push can go out.
    if output.pending_replies() > 0 && client.keepalives.has_lost() && auth.key().resp == Resp::V3 {
        return wait_for_replies(output, 0);
    }
    if window.room(output.pending_replies()) == 0 {
        return wait_for_replies(output, window.mark_full());
    }
    if let Some(link) = links.link.as_ref().filter(|link| link.backlog() > BACKLOG_MAX_BYTES) {
        link.wake_when_room(cx.waker());
        return Err(Stop::Wait);
    }
    Ok(())
}
