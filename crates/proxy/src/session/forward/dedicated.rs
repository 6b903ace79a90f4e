//! Forwards complete commands, and the received part of a big one, on a dedicated link.

use std::task::Context;

use super::big_request::{BIG_REQUEST_BYTES, BigRequestAuth, keep_buffering};
use super::pass::{Flow, PassContext, Pause, Stop};
use crate::clients::CommandPath;
use crate::session::backend::{DedicatedBackend, ForwardOutcome, plan_dedicated};
use crate::session::commands::reveals_addresses;
use crate::session::locks::{StreamedKeyScanner, ends_lock_transaction};
use crate::wire::{BUFFERED_REQUEST_MAX_BYTES, split_args};
use lockgate_acl::Permitted;
use lockgate_resp::protocol::request::{RequestFrame, RequestScanner};
use lockgate_upstream::link::BACKLOG_MAX_BYTES;

/// Forwards one chunk of a client's input on its dedicated link.
pub struct DedicatedPass<'a> {
    pub context: PassContext<'a>,
    pub scanner: &'a mut RequestScanner,
    pub dedicated: &'a mut DedicatedBackend,
    pub big_request: &'a mut BigRequestAuth,
    pub streamed_keys: &'a mut Option<Box<StreamedKeyScanner>>,
}

impl DedicatedPass<'_> {
    /// Forwards the commands in `bytes`. Returns the number of bytes consumed, and why forwarding stopped.
    pub fn run(mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, Flow) {
        // If the client's permissions need another upstream identity, switch it as soon as the link can take an `AUTH`.
        if self.context.auth.needs_identity_sync()
            && self.dedicated.state.is_state_known()
            && self.dedicated.accepts_internal_commands()
        {
            return (0, Err(Pause::NeedsAdmission.into()));
        }
        let mut rest = bytes;
        let flow = self.forward(&mut rest);
        self.dedicated.link.poll_flush(cx);
        (bytes.len() - rest.len(), flow)
    }

    /// Forwards the commands in `rest`, and advances `rest` past them.
    fn forward(&mut self, rest: &mut &[u8]) -> Flow {
        if self.dedicated.modes().is_opaque {
            self.dedicated.link.push(std::mem::take(rest));
            return Ok(());
        }
        let limits = self.context.auth.request_limits();
        while self.dedicated.link.backlog() <= BACKLOG_MAX_BYTES {
            if rest.is_empty() {
                return Ok(());
            }
            let Some(frame) = self.scanner.advance(rest, &limits).map_err(Pause::ProtocolError)? else {
                return self.stream_partial_command(rest);
            };
            let (command, after) = rest.split_at(frame.len);
            self.send(command, frame)?;
            *rest = after;
        }
        Err(Stop::Wait)
    }

    /// Handles the incomplete command in `rest`, which is streamed if it is big.
    fn stream_partial_command(&mut self, rest: &mut &[u8]) -> Flow {
        let is_buffering = |pass: &Self| pass.dedicated.streaming.is_none() && !pass.big_request.is_denied();
        if is_buffering(self) && rest.len() > BIG_REQUEST_BYTES {
            self.try_start_streaming(rest);
        }
        if is_buffering(self) {
            return keep_buffering(rest);
        }
        self.check_streamed_keys(rest)?;
        // A denied command is read and discarded.
        if !self.big_request.is_denied() {
            self.dedicated.link.push(rest);
        }
        self.scanner.mark_forwarded(std::mem::take(rest).len());
        Ok(())
    }

    /// Starts to stream the big command that begins with `bytes`, or denies it. Does nothing if the decision needs the whole command.
    fn try_start_streaming(&mut self, bytes: &[u8]) {
        let PassContext { auth, table, filter, authorizer, .. } = self.context;
        let name = self.scanner.pending_name().and_then(|range| bytes.get(range)).unwrap_or_default();
        let count = self.scanner.pending_args();
        let may_be_intercepted = self.may_be_answered_locally() && filter.may_intercept(table, name, count, bytes);
        // Keep buffering a possible lock command: the `NX` of a `SET` arrives only after the value.
        if bytes.len() <= BUFFERED_REQUEST_MAX_BYTES
            && (may_be_intercepted || filter.may_need_quorum(table, name, bytes))
        {
            return;
        }
        let (plan, db) = (plan_dedicated(table, name, &split_args(bytes)), self.dedicated.effective_db(auth.key().db));
        if !plan.must_be_buffered()
            && let Some(permit) = self.big_request.authorize(authorizer, bytes, count, db)
        {
            self.dedicated.streaming = Some((plan, permit));
            *self.streamed_keys =
                filter.quorum_rules().and_then(|_| StreamedKeyScanner::new(table, name)).map(Box::new);
        }
    }

    /// Fails if the next part of a streamed command names a lock key of a quorum. The command must never be completed, because it would run
    /// on only one master.
    fn check_streamed_keys(&mut self, part: &[u8]) -> Flow {
        let scanner = self.streamed_keys.as_mut().zip(self.context.filter.quorum_rules());
        if scanner.is_some_and(|(keys, rules)| keys.scan(part, rules)) { Err(Pause::TooLong.into()) } else { Ok(()) }
    }

    /// Sends or denies the complete `command`.
    fn send(&mut self, command: &[u8], frame: RequestFrame) -> Flow {
        let PassContext { client, auth, table, authorizer, is_paused, .. } = self.context;
        if let Some(refusal) = self.big_request.finish() {
            self.dedicated.refuse(&refusal, command);
            return Ok(());
        }
        self.check_streamed_keys(command)?;
        *self.streamed_keys = None;
        if self.dedicated.finish_streaming(command) || frame.args == 0 {
            return Ok(());
        }
        if !frame.is_multibulk {
            return Err(Pause::Step(frame, None).into());
        }
        match authorizer.authorize(command, frame, self.dedicated.effective_db(auth.key().db)) {
            Ok(frame) => {
                if self.needs_step(command, &frame)
                    || self.dedicated.forward(table, command, &frame, is_paused) != ForwardOutcome::Sent
                {
                    return Err(Pause::Step(frame.into_frame(), None).into());
                }
                client.info().record_command(&command[frame.name.clone()]);
                client.info().count_commands(CommandPath::Dedicated, 1);
            }
            Err(refusal) => {
                auth.log_denial(&refusal, self.dedicated.state.is_multi, command);
                self.dedicated.refuse(&refusal, command);
            }
        }
        Ok(())
    }

    /// Whether Lockgate may answer the next command itself. Also true while a pending reply could still change the connection state.
    fn may_be_answered_locally(&self) -> bool {
        self.dedicated.may_intercept() || !self.dedicated.state.is_state_known()
    }

    /// Whether `command` must run alone, after all earlier replies, because Lockgate may have to answer it.
    fn needs_step(&self, command: &[u8], frame: &Permitted) -> bool {
        let PassContext { table, filter, authorizer, .. } = self.context;
        let (name, state) = (&command[frame.name.clone()], &self.dedicated.state);
        let needs_recheck = || name.eq_ignore_ascii_case(b"exec") && self.dedicated.has_stale_transaction();
        if authorizer.is_local() && (name.eq_ignore_ascii_case(b"acl") || needs_recheck()) {
            return true;
        }
        match filter.find_set_nx(table, command, frame) {
            Some(found) if !found.is_shadow && self.may_be_answered_locally() => true,
            Some(found) if found.is_shadow && !state.is_state_known() => true,
            _ if self.dedicated.is_relay => false,
            _ if reveals_addresses(name) && (self.may_be_answered_locally() || state.is_multi) => true,
            _ => filter.needs_quorum(command) || ends_lock_transaction(state, command),
        }
    }
}
