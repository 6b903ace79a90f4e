//! Steps: commands that run alone, because Lockgate answers them itself or they need a dedicated link first.

use std::borrow::Cow;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use super::account::AccountOutcome;
use super::set_nx::FilterDecision;
use super::transaction::CommandEffect;
use super::{
    ARGS_MAX_BEFORE_AUTH, BUFFERED_REQUEST_MAX_BYTES, BULK_MAX_BEFORE_AUTH, Disconnected, Session,
    single_master_treatment, treatment,
};
use crate::registry::{CommandPath, ControlRequest};
use lockgate_acl::Permitted;
use lockgate_resp::commands::{ArgDependent, DedicatedReason, Handling, IntrospectionPlan, LocalCommand, plan};
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::error::ProtocolError;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::inline;
use lockgate_resp::protocol::request::{RequestFrame, RequestScanner};
use lockgate_upstream::call::CallError;
use lockgate_upstream::link::Sink;
use lockgate_upstream::pools::Lane;

/// The error for publishing on a channel that is reserved for Lockgate.
pub(super) const RESERVED_CHANNEL_ERROR: &str =
    "NOPERM channels that begin with 'lockgate:' are reserved for Lockgate; publish on another one";

/// Whether a command that needs authentication exceeds the multibulk limits for unauthenticated clients.
fn exceeds_unauthenticated_limits(argv: &[Vec<u8>]) -> bool {
    let needs_no_auth = |name: &Vec<u8>| {
        ["auth", "hello", "quit", "reset"].iter().any(|open| name.eq_ignore_ascii_case(open.as_bytes()))
    };
    let exceeds =
        argv.len() as u64 > ARGS_MAX_BEFORE_AUTH || argv.iter().any(|arg| arg.len() as u64 > BULK_MAX_BEFORE_AUTH);
    exceeds && !argv.first().is_some_and(needs_no_auth)
}

impl Session {
    /// Converts an inline command to multibulk form. Returns `None` if the line is empty or has already been handled.
    async fn inline_to_multibulk(&mut self, line: &[u8]) -> Result<Option<(Vec<u8>, RequestFrame)>, Disconnected> {
        let argv = match inline::split(line) {
            Ok(argv) if argv.is_empty() => return Ok(None),
            Ok(argv) => argv,
            Err(error) => return self.refuse_protocol(error).await.map(|()| None),
        };
        // Forward the line unchanged: as a multibulk it would exceed the unauthenticated limits and get a different error.
        if self.is_unauthenticated_upstream() && exceeds_unauthenticated_limits(&argv) {
            return self.forward_stateless(line).await.map(|()| None);
        }
        let mut command = Vec::new();
        encode_command(&argv, &mut command);
        Ok(parse_frame(&command).map(|frame| (command, frame)))
    }

    /// Runs the command at the front of the input.
    pub(super) async fn step(&mut self, frame: RequestFrame) -> Result<(), Disconnected> {
        let bytes = self.input.split_to(frame.len);
        self.consume(0);
        let (command, frame) = if frame.is_multibulk {
            (Cow::Borrowed(&bytes[..]), frame)
        } else {
            match Box::pin(self.inline_to_multibulk(&bytes)).await? {
                Some((command, frame)) => (Cow::Owned(command), frame),
                None => return Ok(()),
            }
        };
        self.client_info().record_command(&command[frame.name.clone()]);
        self.client_info().count_commands(CommandPath::Single, 1);
        // The larger futures are boxed, so that a connection waiting for a lock does not reserve memory for them.
        Box::pin(self.verify_failed_hello()).await?;
        #[cfg(feature = "testing")]
        assert!(command[frame.name.clone()] != *super::PANIC_TEST_COMMAND, "a test wants a fault");
        let db = self.dedicated.as_ref().map_or(self.link_key.db, |dedicated| dedicated.effective_db(self.link_key.db));
        let frame = match self.authorizer().authorize(&command, frame, db) {
            Ok(frame) => frame,
            Err(refusal) => return Box::pin(self.reply_denied(&refusal, &command)).await,
        };
        let (command, frame) = match self.account.is_some() {
            true => match Box::pin(self.handle_account_command(&command, &frame)).await? {
                AccountOutcome::Handled => return Ok(()),
                AccountOutcome::NotHandled => (command, frame),
                AccountOutcome::Rewritten(command) => {
                    let Some(parsed) = parse_frame(&command) else { return Ok(()) };
                    (Cow::Owned(command), frame.with_frame(parsed))
                }
            },
            false => (command, frame),
        };
        let facts = self.worker.links().upstream_info();
        let filter = self.set_nx_filter();
        let mut shadow_sink = None;
        match filter.classify(&facts.table, &command, &frame) {
            FilterDecision::Pass => {}
            FilterDecision::Shadow => {
                Box::pin(self.await_known_state()).await?;
                shadow_sink = self.shadow_sink(&filter, &facts.table, &command, &frame);
            }
            FilterDecision::Intercept => {
                self.set_waiting_command(Some(&command));
                let was_intercepted = Box::pin(self.intercept(&filter, &command, &frame)).await?;
                self.set_waiting_command(None);
                if was_intercepted {
                    return Ok(());
                }
            }
        }
        if Box::pin(self.handle_address_command(&command[frame.name.clone()], &command)).await?
            || Box::pin(self.route_quorum_command(&filter, &command)).await?
        {
            return Ok(());
        }
        if self.dedicated.is_some() && Box::pin(self.forward_step_on_dedicated(&command, &frame)).await? {
            return Ok(());
        }
        let treatment = match treatment(&facts.table, &filter, &command, &frame) {
            // The quorum has left the command to the first master.
            Handling::ByArgs(ArgDependent::LockWrite) => {
                single_master_treatment(&facts.table, &filter, &command, &frame)
            }
            treatment => treatment,
        };
        if self.is_blocked_by_pause(treatment, &command, &frame) {
            return Box::pin(self.run_on_dedicated(DedicatedReason::Blocking, &command, &frame)).await;
        }
        self.run_in_default_state(treatment, &command, &frame, shadow_sink).await
    }

    /// Runs `command` on a connection without state.
    async fn run_in_default_state(
        &mut self,
        treatment: Handling,
        command: &[u8],
        frame: &Permitted,
        shadow_sink: Option<Rc<dyn Sink>>,
    ) -> Result<(), Disconnected> {
        match treatment {
            Handling::Disconnect => Err(Disconnected),
            Handling::Local(here) if frame.has_non_crlf_ending => {
                // Normalize the line ends, which Redis ignores, so that a forwarded copy cannot break a shared link.
                let mut normalized = Vec::new();
                encode_command(&args(command).collect::<Vec<_>>(), &mut normalized);
                let Some(parsed) = parse_frame(&normalized) else { return Ok(()) };
                Box::pin(self.run_local_command(here, &normalized, &frame.with_frame(parsed))).await
            }
            // An upstream that validates line ends closes the connection, so the command must not use a shared link.
            Handling::Shared | Handling::Script | Handling::ByArgs(_) if frame.has_non_crlf_ending => {
                Box::pin(self.run_on_dedicated(DedicatedReason::Unknown, command, frame)).await
            }
            Handling::Local(here) => Box::pin(self.run_local_command(here, command, frame)).await,
            Handling::ByArgs(ArgDependent::AnyMaster) => {
                Box::pin(self.drain()).await?;
                match Box::pin(self.call_upstream(command.to_vec())).await? {
                    Ok(reply) => self.send_reply(&reply),
                    Err(error) => Box::pin(self.report_call_error(&error)).await?,
                }
                Ok(())
            }
            Handling::Script | Handling::ByArgs(ArgDependent::LockScript) => {
                Box::pin(self.drain()).await?;
                self.switch_lane(Lane::Scripts);
                Box::pin(self.submit_step(command, shadow_sink)).await
            }
            Handling::Shared | Handling::ByArgs(_) => Box::pin(self.submit_step(command, shadow_sink)).await,
            // These commands must bypass whatever keeps the server busy, and need no database.
            Handling::Dedicated(DedicatedReason::Kill) => {
                self.worker.registry().count_dedicated_link(DedicatedReason::Kill);
                if let Some(reply) = Box::pin(self.run_admin_command(command)).await? {
                    self.send_reply(&reply);
                }
                Ok(())
            }
            Handling::Dedicated(reason) => Box::pin(self.run_on_dedicated(reason, command, frame)).await,
        }
    }

    async fn run_on_dedicated(
        &mut self,
        reason: DedicatedReason,
        command: &[u8],
        frame: &Permitted,
    ) -> Result<(), Disconnected> {
        match self.acquire_dedicated(reason).await? {
            Ok(()) => {
                self.forward_step_on_dedicated(command, frame).await?;
            }
            Err(error) => self.report_dedicated_error_for(reason, &error).await?,
        }
        Ok(())
    }

    async fn run_local_command(
        &mut self,
        here: LocalCommand,
        command: &[u8],
        frame: &Permitted,
    ) -> Result<(), Disconnected> {
        Box::pin(self.drain()).await?;
        let args: Vec<&[u8]> = args(command).collect();
        if !matches!(here, LocalCommand::Auth | LocalCommand::Hello | LocalCommand::Reset | LocalCommand::Quit) {
            Box::pin(self.check_admission()).await?;
        }
        if here == LocalCommand::Client && self.must_authenticate() {
            return Box::pin(self.forward_stateless(command)).await;
        }
        let outcome = match here {
            LocalCommand::Quit if !self.replies_enabled() => self.wait_for_client_close().await,
            LocalCommand::Quit => {
                self.send_reply_line("+OK");
                self.flush_output().await?;
                Err(Disconnected)
            }
            LocalCommand::Reset => Box::pin(self.reset(&args)).await,
            LocalCommand::Hello => Box::pin(self.hello(command, frame, &args)).await,
            LocalCommand::Auth => Box::pin(self.auth(command, &args)).await,
            LocalCommand::Select => Box::pin(self.select(command, &args)).await,
            LocalCommand::Client => Box::pin(self.client_command(command, frame, &args)).await,
            LocalCommand::Command => Box::pin(self.handle_command_introspection(command, &args)).await,
            LocalCommand::Lock => {
                self.set_waiting_command(Some(command));
                let outcome = Box::pin(self.lock_command(&args)).await;
                self.set_waiting_command(None);
                outcome
            }
            LocalCommand::Info => Box::pin(self.info(command)).await,
            LocalCommand::DeleteUsers => Box::pin(self.delete_users(command, &args)).await,
            LocalCommand::ReservedChannel => {
                let line =
                    if self.must_authenticate() { "NOAUTH Authentication required." } else { RESERVED_CHANNEL_ERROR };
                self.send_reply_line(&format!("-{line}"));
                Ok(())
            }
        };
        if let Some(dedicated) = self.dedicated.as_mut()
            && matches!(
                here,
                LocalCommand::Lock
                    | LocalCommand::Command
                    | LocalCommand::Info
                    | LocalCommand::ReservedChannel
                    | LocalCommand::DeleteUsers
            )
        {
            dedicated.consume_pending_caching();
        }
        outcome
    }

    /// Runs `COMMAND …`, adding the `LOCK.*` commands to the reply.
    async fn handle_command_introspection(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Disconnected> {
        match plan(args, self.resp()) {
            IntrospectionPlan::Forward => self.forward_stateless(command).await,
            IntrospectionPlan::Rewrite { request, merge } => {
                match self.call_upstream(request).await? {
                    Ok(reply) => self.send_reply(&merge.apply(reply)),
                    Err(error) => self.report_call_error(&error).await?,
                }
                Ok(())
            }
        }
    }

    /// Forwards a stateless command unchanged on the session's current link.
    pub(super) async fn forward_stateless(&mut self, command: &[u8]) -> Result<(), Disconnected> {
        match self.dedicated.as_mut() {
            Some(dedicated) => dedicated.forward_entry(command, CommandEffect::Plain),
            None => self.submit_step(command, None).await?,
        }
        Ok(())
    }

    /// Sends one stateless request with this client's identity, and returns the reply instead of forwarding it.
    pub(super) async fn call_upstream(&mut self, request: Vec<u8>) -> Result<Result<Vec<u8>, CallError>, Disconnected> {
        let (router, key) = (self.worker.router().clone(), self.link_key.clone());
        self.while_connected(router.call(key, request)).await
    }

    /// Sends a local reply, unless `CLIENT REPLY` suppresses it. No replies may be pending.
    pub(super) fn send_reply(&mut self, reply: &[u8]) {
        if self.take_reply_permission() {
            self.io.push(reply);
            self.io.flush();
        }
    }

    /// Returns whether `CLIENT REPLY` allows the current command's reply. Call it once per command, because it consumes a `SKIP`.
    pub(super) fn take_reply_permission(&mut self) -> bool {
        self.dedicated.as_mut().is_none_or(|dedicated| dedicated.state.take_reply_permission())
    }

    pub(super) fn replies_enabled(&self) -> bool {
        self.dedicated.as_ref().is_none_or(|dedicated| dedicated.state.replies_enabled())
    }

    /// Handles `QUIT` or a self-`CLIENT KILL` while replies are suppressed. Redis closes only after writing a reply, so the connection
    /// stays open, silent and ignoring input, until the client closes it.
    pub(super) async fn wait_for_client_close(&mut self) -> Result<(), Disconnected> {
        self.client_info().is_quitting.store(true, Ordering::Relaxed);
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.state.mute();
        }
        std::future::poll_fn(|cx| {
            let must_close = self.poll_must_disconnect(cx) || self.worker.is_draining();
            if must_close || (self.dedicated.is_some() && self.poll_dedicated_replies(cx).is_err()) {
                return Poll::Ready(());
            }
            self.discard_input(cx)
        })
        .await;
        Err(Disconnected)
    }

    /// Discards input, and is ready when the client has closed. Unread input would hide the disconnect.
    fn discard_input(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let scratch = self.worker.router().read_buffer().clone();
        let mut scratch = scratch.borrow_mut();
        loop {
            if self.worker.task_budget().requests.yield_if_exhausted(cx) {
                return Poll::Pending;
            }
            match ready!(self.reader.poll_read(cx, &mut scratch)) {
                Ok(n @ 1..) => self.worker.task_budget().requests.consume(n),
                _ => return Poll::Ready(()),
            }
        }
    }

    /// Sends a single-line reply. `line` starts with the RESP type byte and has no line end; it may quote arbitrary text.
    pub(super) fn send_reply_line(&mut self, line: &str) {
        let mut out = Vec::new();
        frame::line(line, &mut out);
        self.send_reply(&out);
    }

    /// Reports a protocol error as Redis does, and closes the connection.
    pub(super) async fn refuse_protocol(&mut self, error: ProtocolError) -> Result<(), Disconnected> {
        self.drain().await?;
        tracing::debug!(client = self.client_info().id, %error, "protocol error");
        if !self.replies_enabled() {
            return self.wait_for_client_close().await;
        }
        let mut line = Vec::new();
        error.encode(&mut line);
        self.send_reply(&line);
        self.flush_output().await?;
        Err(Disconnected)
    }

    /// Rejects a command that cannot be streamed and exceeds [`BUFFERED_REQUEST_MAX_BYTES`], and closes the connection.
    pub(super) async fn refuse_length(&mut self) -> Result<(), Disconnected> {
        self.drain().await?;
        self.send_reply_line(&format!(
            "-ERR this command is longer than {BUFFERED_REQUEST_MAX_BYTES} bytes, the most that Lockgate buffers; shorten its \
             arguments"
        ));
        self.flush_output().await?;
        Err(Disconnected)
    }

    /// Waits until all pending replies are delivered and no frame is partly written.
    pub(super) async fn drain(&mut self) -> Result<(), Disconnected> {
        self.await_pending_replies().await?;
        // One of the replies may have been a failed `HELLO` that left the user unverified.
        match self.dedicated.as_ref().is_some_and(|dedicated| dedicated.state.unverified_hello().is_some()) {
            true => Box::pin(self.verify_failed_hello()).await,
            false => Ok(()),
        }
    }

    /// Waits for all pending replies, without verifying a failed `HELLO`.
    pub(super) async fn await_pending_replies(&mut self) -> Result<(), Disconnected> {
        while !self.poll_until_drained().await? {
            Box::pin(self.run_due_command()).await?;
        }
        Ok(())
    }

    /// Drains the pending replies if one of them could change how the next command is handled.
    pub(super) async fn await_known_state(&mut self) -> Result<(), Disconnected> {
        match self.dedicated.as_ref().is_none_or(|dedicated| dedicated.state.is_state_known()) {
            true => Ok(()),
            false => self.drain().await,
        }
    }

    /// Waits for all pending replies. Returns `false` early if a local command in an `EXEC` reply is due.
    async fn poll_until_drained(&mut self) -> Result<bool, Disconnected> {
        let io = self.io.clone();
        let mut closed = pin!(io.closed_by_peer());
        std::future::poll_fn(|cx| {
            self.poll_pipelined_calls(cx);
            self.io.poll_flush(cx);
            if self.io.is_broken() || self.client_info().pending_control_request() == ControlRequest::Kill {
                return Poll::Ready(Err(Disconnected));
            }
            if self.dedicated.is_some() && (self.poll_dedicated_replies(cx).is_err() || self.io.is_broken()) {
                return Poll::Ready(Err(Disconnected));
            }
            if self.io.pending_replies() > 0 {
                self.push_lost_locks();
                self.io.wake_when_pending(0);
                return Poll::Pending;
            }
            let Some(dedicated) = &self.dedicated else { return Poll::Ready(Ok(true)) };
            if dedicated.state.due_command().is_some() {
                return Poll::Ready(Ok(false));
            }
            if dedicated.state.has_no_pending() && dedicated.link.scanner.is_at_boundary() {
                return Poll::Ready(Ok(true));
            }
            if dedicated.state.is_blocking() && (self.poll_input_closed(cx)? || closed.as_mut().poll(cx).is_ready()) {
                return Poll::Ready(Err(Disconnected));
            }
            self.push_lost_locks();
            Poll::Pending
        })
        .await
    }

    /// Waits until all buffered output has been written to the client.
    pub(super) async fn flush_output(&mut self) -> Result<(), Disconnected> {
        std::future::poll_fn(|cx| {
            self.io.poll_flush(cx);
            match self.io.is_broken() || self.client_info().pending_control_request() == ControlRequest::Kill {
                true => Poll::Ready(Err(Disconnected)),
                false if self.io.is_flushed() => Poll::Ready(Ok(())),
                false => Poll::Pending,
            }
        })
        .await
    }

    /// Awaits `work` while flushing output, and cancels it if the connection breaks or is killed.
    pub(super) async fn while_connected<F: Future>(&self, work: F) -> Result<F::Output, Disconnected> {
        let mut work = pin!(work);
        std::future::poll_fn(|cx| {
            self.push_lost_locks();
            self.io.poll_flush(cx);
            if self.io.is_broken() || self.client_info().pending_control_request() == ControlRequest::Kill {
                return Poll::Ready(Err(Disconnected));
            }
            work.as_mut().poll(cx).map(Ok)
        })
        .await
    }
}

/// Parses the frame of a command that Lockgate encoded itself.
pub(super) fn parse_frame(command: &[u8]) -> Option<RequestFrame> {
    let limits = lockgate_resp::protocol::request::RequestLimits {
        args_max: i32::MAX as u64,
        bulk_max: BUFFERED_REQUEST_MAX_BYTES as u64,
        unauthenticated: false,
    };
    RequestScanner::new().advance(command, &limits).ok().flatten()
}
