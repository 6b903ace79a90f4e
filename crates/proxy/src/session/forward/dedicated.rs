//! Forwards complete commands, and the received part of a big one, on a dedicated link. Commands on locks that do not need the link are
//! *diverted* to a shared one, where they are pipelined as those of any session. Only one of the two links has pending replies at a time, so
//! the commands on data among them are diverted too, if the link has no state that concerns them.

use std::task::Context;

use super::big_request::{BIG_REQUEST_BYTES, BigRequestAcl, check_buffer_limit};
use super::context::{ForwardContext, ForwardResult, ForwardStop, Interruption, is_canonical_frame, wait_for_replies};
use super::shared::SharedForwarder;
use super::window::ReplyWindow;
use crate::clients::ExecutionPath;
use crate::session::auth::may_stream_reserved_key;
use crate::session::backend::{DedicatedBackend, ForwardOutcome, is_conditional_exec, plan_dedicated_command};
use crate::session::commands::reveals_server_addresses;
use crate::session::locks::{
    LockClient, ObservedPipeline, Route, Sender, StreamedKeyScanner, is_exec_with_lock_writes,
};
use crate::wire::{BUFFERED_REQUEST_MAX_BYTES, split_args};
use lockgate_acl::AuthorizedFrame;
use lockgate_core::domain::LockKey;
use lockgate_engine::{Observation, WriteCommand, WritePlan};
use lockgate_resp::commands::{Handling, LocalCommand};
use lockgate_resp::protocol::request::{RequestFrame, RequestScanner};
use lockgate_upstream::client_scripts::ScriptCommand;
use lockgate_upstream::link::BACKLOG_MAX_BYTES;

/// After this many commands on data without a lock call, a session returns to its dedicated link.
const DATA_DIVERSIONS_MAX: u32 = 256;

#[derive(Clone, Copy)]
enum Diversion {
    Lock,
    Data,
}

/// Forwards one chunk of a client's input on its dedicated link.
pub struct DedicatedForwarder<'a> {
    pub context: ForwardContext<'a>,
    pub scanner: &'a mut RequestScanner,
    pub backend: &'a mut DedicatedBackend,
    pub locks: &'a mut LockClient,
    pub reply_window: &'a mut ReplyWindow,
    pub big_request_acl: &'a mut BigRequestAcl,
    pub lock_key_scanner: &'a mut Option<Box<StreamedKeyScanner>>,
    /// The writes to locks that have been queued on the link so far.
    pub observed: Option<Box<ObservedPipeline>>,
}

impl DedicatedForwarder<'_> {
    /// Forwards the commands in `bytes`. Returns the number of bytes consumed, and why forwarding stopped.
    pub fn run(mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, ForwardResult) {
        // The link is not read while diverted commands are pending. None follows the first reply, or the link's pushes could wait for ever.
        let has_first_reply = self.context.client.output.pending_replies() < self.backend.diverted_count;
        if self.has_diverted_commands() && has_first_reply && !self.is_link_unused() {
            return (0, self.wait_for_diverted_commands());
        }
        // If the client's permissions need another upstream identity, switch it as soon as the link can take an `AUTH`.
        if self.context.auth.needs_identity_sync()
            && self.backend.state.has_only_stateless_pending()
            && self.backend.accepts_internal_commands()
        {
            return (0, Err(Interruption::NeedsAuthCheck.into()));
        }
        let mut rest = bytes;
        let mut flow = self.forward(cx, &mut rest);
        match self.observed {
            // The command that has stopped the forwarding is scanned again afterwards.
            Some(pipeline) => {
                *self.scanner = RequestScanner::new();
                flow = Err(Interruption::ObservedPipeline(pipeline).into());
            }
            None => self.backend.link.poll_flush(cx),
        }
        (bytes.len() - rest.len(), flow)
    }

    /// Whether the link gets no pushes, and has no effect on the client's commands.
    fn is_link_unused(&self) -> bool {
        self.backend.modes().is_tracking_nothing() && !self.context.client.info().needs_dedicated_link()
    }

    fn has_diverted_commands(&self) -> bool {
        self.context.client.output.pending_replies() > 0 || self.context.client.is_blocking()
    }

    fn wait_for_diverted_commands(&self) -> ForwardResult {
        self.context.client.wake_when_unblocked();
        wait_for_replies(&self.context.client.output, 0)
    }

    /// Forwards the commands in `rest`, and advances `rest` past them.
    fn forward(&mut self, cx: &mut Context<'_>, rest: &mut &[u8]) -> ForwardResult {
        if self.backend.modes().is_raw_stream {
            self.backend.link.queue_request(std::mem::take(rest));
            return Ok(());
        }
        let limits = self.context.auth.request_limits();
        while self.backend.link.unwritten_bytes() <= BACKLOG_MAX_BYTES {
            if rest.is_empty() {
                return Ok(());
            }
            let Some(frame) = self.scanner.scan_command(rest, &limits).map_err(Interruption::ProtocolError)? else {
                return match () {
                    () if self.observed.is_some() => Ok(()),
                    () if self.has_diverted_commands() => self.wait_for_diverted_commands(),
                    () => self.stream_partial_command(rest),
                };
            };
            let (command, after) = rest.split_at(frame.len);
            if let Some(diversion) = self.find_diversion(command, &frame) {
                self.divert(cx, &frame, rest)?;
                self.backend.data_diversions_left = match diversion {
                    Diversion::Lock => DATA_DIVERSIONS_MAX,
                    Diversion::Data => self.backend.data_diversions_left - 1,
                };
            } else if self.has_diverted_commands() {
                return self.wait_for_diverted_commands();
            } else if self.observed.as_ref().is_some_and(|pipeline| !self.may_follow(pipeline, command, &frame)) {
                return Ok(());
            } else {
                self.send(command, frame)?;
                *rest = after;
            }
        }
        Err(ForwardStop::Wait)
    }

    /// `None` unless `command` is on a lock or among such commands, and has the same effect on a shared link.
    fn find_diversion(&self, command: &[u8], frame: &RequestFrame) -> Option<Diversion> {
        let ForwardContext { client, auth, table, lock_filter, are_writes_paused, .. } = self.context;
        let is_whole = self.backend.streamed_command.is_none() && !self.big_request_acl.is_pending();
        if !(self.observed.is_none() && is_whole && is_canonical_frame(frame) && self.backend.may_divert_lock_call()) {
            return None;
        }
        let entry = table.find(&command[frame.name_range.clone()])?;
        let is_on_lock = match lock_filter.find_set_nx(table, command, frame) {
            Some(found) => !found.is_shadow_mode,
            None if matches!(entry.handling, Handling::Shared | Handling::Script) => {
                self.backend.may_divert_write() && lock_filter.writes_library_key(entry, command)
            }
            None => entry.handling == Handling::Local(LocalCommand::Lock),
        };
        let is_among_locks = || {
            self.backend.data_diversions_left > 0
                && self.backend.may_divert_write()
                && self.is_link_unused()
                && matches!(
                    lock_filter.route(Some(entry), command, frame),
                    Route::Other(Handling::Shared | Handling::Script)
                )
        };
        let diversion = if is_on_lock { Diversion::Lock } else { is_among_locks().then_some(Diversion::Data)? };
        let is_serial = are_writes_paused || client.is_redirected() || lock_filter.is_quorum();
        (!is_serial && !auth.needs_auth_check() && client.output.is_keeping_up()).then_some(diversion)
    }

    /// Forwards the command in `frame`, which `rest` begins with, on a shared link.
    fn divert(&mut self, cx: &mut Context<'_>, frame: &RequestFrame, rest: &mut &[u8]) -> ForwardResult {
        if !(self.backend.state.has_no_pending() && self.backend.is_between_frames()) {
            return Err(ForwardStop::Wait);
        }
        let DedicatedForwarder { context, scanner, backend, locks, reply_window, big_request_acl, .. } = self;
        let command = &rest[..frame.len];
        if backend.modes().is_noloop()
            && let Some(found) = context.lock_filter.find_set_nx(context.table, command, frame)
        {
            locks.hide_own_invalidation(context.client, backend, found.args.key);
        }
        let links = backend.divert_write(context.client, context.auth.key());
        let (used, flow) = SharedForwarder { context: *context, scanner, links, locks, reply_window, big_request_acl }
            .run_first(cx, rest, frame.len);
        backend.diverted_count = context.client.output.pending_replies();
        *rest = &rest[used..];
        flow
    }

    /// If so, writes to locks and commands on data are never pending together, because they would run in any order.
    fn is_sharded(&self) -> bool {
        self.context.client.worker.links().is_sharded()
    }

    /// Whether `command` may be sent behind the writes of `pipeline`, before they have been read.
    fn may_follow(&self, pipeline: &ObservedPipeline, command: &[u8], frame: &RequestFrame) -> bool {
        let ForwardContext { auth, table, authorizer, lock_filter, .. } = self.context;
        let name = &command[frame.name_range.clone()];
        let db = auth.key().db;
        // Planning a write counts its script's calls, so the usual reason not to take it is found beforehand.
        let first_key = table.find(name).and_then(|entry| WriteCommand::first_key(entry, command));
        is_canonical_frame(frame)
            && (!self.is_sharded()
                || table.find(name).is_some_and(|entry| lock_filter.writes_library_key(entry, command)))
            && plan_dedicated_command(table, name, &split_args(command)).is_stateless()
            && first_key.is_none_or(|key| pipeline.accepts_key(LockKey::hash_of(db, key)))
            && authorizer.authorize(command, frame.clone(), db).is_ok()
    }

    /// Whether the write `command` may be queued on the link now, and read together with others.
    fn may_pipeline(&mut self, observation: &mut Observation, command: &[u8], frame: &RequestFrame) -> bool {
        let ForwardContext { client, auth, table, are_writes_paused, .. } = self.context;
        let accepts_keys = |pipeline: &ObservedPipeline| observation.key_hashes().all(|key| pipeline.accepts_key(key));
        self.observed.as_deref().map_or(!self.is_sharded() || self.backend.state.has_no_pending(), accepts_keys)
            && !(are_writes_paused || observation.is_read() || frame.has_non_crlf_ending)
            && self.backend.state.has_only_stateless_pending()
            && plan_dedicated_command(table, &command[frame.name_range.clone()], &split_args(command)).is_stateless()
            && observation.can_be_pipelined()
            && observation.find_open_epochs(&self.locks.callers(client, auth).as_service)
            && !observation.may_be_stopped()
    }

    /// Handles the incomplete command in `rest`, which is streamed if it is big.
    fn stream_partial_command(&mut self, rest: &mut &[u8]) -> ForwardResult {
        let is_buffering = |pass: &Self| pass.backend.streamed_command.is_none() && !pass.big_request_acl.is_denied();
        let is_first_part = is_buffering(self);
        if is_first_part && rest.len() > BIG_REQUEST_BYTES {
            self.try_start_streaming(rest);
        }
        if is_buffering(self) {
            return check_buffer_limit(rest);
        }
        self.reject_streamed_lock_keys(rest)?;
        match () {
            // A denied command is read and discarded.
            () if self.big_request_acl.is_denied() => {}
            () if is_first_part => self.backend.link.queue_command(rest),
            () => self.backend.link.queue_request(rest),
        }
        self.scanner.mark_forwarded(std::mem::take(rest).len());
        Ok(())
    }

    /// Starts to stream the big command that begins with `bytes`, or denies it. Does nothing if the decision needs the whole command.
    fn try_start_streaming(&mut self, bytes: &[u8]) {
        let ForwardContext { client, auth, table, lock_filter, authorizer, .. } = self.context;
        let name = self.scanner.pending_name_range().and_then(|range| bytes.get(range)).unwrap_or_default();
        let count = self.scanner.pending_arg_count();
        let may_be_intercepted = self.may_be_answered_locally() && lock_filter.may_intercept(table, name, count, bytes);
        let needs_whole_command =
            || ScriptCommand::awaits_text(bytes) || !client.check_server_state(auth, name, bytes).is_met();
        // Keep buffering a possible lock command: the `NX` of a `SET` arrives only after the value.
        if bytes.len() <= BUFFERED_REQUEST_MAX_BYTES
            && (may_be_intercepted || lock_filter.may_need_quorum(table, name, bytes) || needs_whole_command())
        {
            return;
        }
        let plan = plan_dedicated_command(table, name, &split_args(bytes));
        let db = self.backend.effective_db(auth.key().db);
        if !plan.must_be_buffered()
            && let Some(permit) = self.big_request_acl.authorize(authorizer, bytes, count, db)
        {
            self.backend.streamed_command = Some((plan, permit));
            let sender = Sender { client, auth, filter: lock_filter, dedicated: Some(self.backend) };
            match (self.locks.plan_write(&sender, table.find(name), bytes, count), self.backend.queued_writes()) {
                (WritePlan::Observe(observation), Some(queued)) => queued.add(*observation, 0),
                (WritePlan::Observe(observation), None) => self.backend.streamed_write = Some(observation),
                _ => {}
            }
            self.backend.may_stream_reserved_key = may_stream_reserved_key(table, name, bytes);
            client.written_slots.iter().for_each(|slots| slots.borrow_mut().new_slots.add_all());
            *self.lock_key_scanner =
                lock_filter.quorum_rules().and_then(|_| StreamedKeyScanner::new(table, name)).map(Box::new);
        }
    }

    /// Fails if the next part of a streamed command names a lock key of a quorum. The command must never be completed, because it would run
    /// on only one master.
    fn reject_streamed_lock_keys(&mut self, part: &[u8]) -> ForwardResult {
        let scanner = self.lock_key_scanner.as_mut().zip(self.context.lock_filter.quorum_rules());
        if scanner.is_some_and(|(keys, rules)| keys.scan(part, rules)) {
            Err(Interruption::TooLong.into())
        } else {
            Ok(())
        }
    }

    /// Sends or denies the complete `command`.
    fn send(&mut self, command: &[u8], frame: RequestFrame) -> ForwardResult {
        let ForwardContext { client, auth, table, authorizer, are_writes_paused, lock_filter: filter } = self.context;
        if let Some(refusal) = self.big_request_acl.finish() {
            self.backend.deny_by_acl(&refusal, command);
            return Ok(());
        }
        self.reject_streamed_lock_keys(command)?;
        *self.lock_key_scanner = None;
        if frame.has_reserved_arg && self.backend.streamed_command.is_some() && self.backend.may_stream_reserved_key {
            return Err(Interruption::StreamedReservedKey(frame).into());
        }
        if let Some(observation) = self.backend.streamed_write.take() {
            return Err(Interruption::StreamedWrite(frame, observation).into());
        }
        if self.backend.finish_streaming(command) || frame.arg_count == 0 {
            return Ok(());
        }
        if !frame.is_multibulk {
            return Err(Interruption::SerialCommand(frame, None).into());
        }
        match authorizer.authorize(command, frame.clone(), self.backend.effective_db(auth.key().db)) {
            Ok(frame) => {
                client.record_writes(command, &frame);
                if self.must_run_serially(command, &frame) {
                    return Err(Interruption::SerialCommand(frame.into_frame(), None).into());
                }
                let sender = Sender { client, auth, filter, dedicated: Some(self.backend) };
                let entry = table.find(&command[frame.name_range.clone()]);
                match (self.locks.plan_write(&sender, entry, command, frame.arg_count), self.backend.queued_writes()) {
                    (WritePlan::Forward, _) => {}
                    (WritePlan::Observe(observation), Some(queued)) => queued.add(*observation, command.len()),
                    (WritePlan::Observe(mut observation), None) => {
                        if !self.may_pipeline(&mut observation, command, &frame) {
                            return Err(
                                Interruption::SerialWrite(frame.into_frame(), WritePlan::Observe(observation)).into()
                            );
                        }
                        let position = self.backend.state.pending_stateless_replies() + 1;
                        self.observed.get_or_insert_default().add(*observation, position);
                    }
                    (plan, _) => return Err(Interruption::SerialWrite(frame.into_frame(), plan).into()),
                }
                if self.backend.forward(table, command, &frame, are_writes_paused) != ForwardOutcome::Sent {
                    return Err(Interruption::SerialCommand(frame.into_frame(), None).into());
                }
                client.info().record_command(&command[frame.name_range.clone()]);
                client.info().count_commands(ExecutionPath::Dedicated, 1);
            }
            Err(refusal) if refusal.needs_reported_keys => return Err(Interruption::SerialCommand(frame, None).into()),
            Err(refusal) => {
                auth.log_denial(&refusal, self.backend.state.is_multi, command);
                self.backend.deny_by_acl(&refusal, command);
            }
        }
        Ok(())
    }

    /// Whether Lockgate may answer the next command itself. Also true while a pending reply could still change the connection state.
    fn may_be_answered_locally(&self) -> bool {
        self.backend.may_answer_locally() || !self.backend.state.has_only_stateless_pending()
    }

    /// Whether `command` must run alone, after all earlier replies, because Lockgate may have to answer it.
    fn must_run_serially(&self, command: &[u8], frame: &AuthorizedFrame) -> bool {
        let ForwardContext { table, lock_filter, authorizer, .. } = self.context;
        let name = &command[frame.name_range.clone()];
        let state = &self.backend.state;
        let needs_recheck = || name.eq_ignore_ascii_case(b"exec") && self.backend.has_stale_transaction();
        if frame.has_reserved_arg
            || !self.context.client.check_server_state(self.context.auth, name, command).is_met()
            || self.context.client.worker.shared.unsent_subscriptions.must_wait(command)
            || (self.context.client.is_redirected() && !state.is_multi)
            || (authorizer.uses_local_users() && (name.eq_ignore_ascii_case(b"acl") || needs_recheck()))
        {
            return true;
        }
        match lock_filter.find_set_nx(table, command, frame) {
            Some(found) if !found.is_shadow_mode && self.may_be_answered_locally() => true,
            Some(found) if found.is_shadow_mode && !state.has_only_stateless_pending() => true,
            _ if self.backend.is_observed_exec(name) || is_conditional_exec(name, frame) => true,
            _ if self.backend.is_relay => false,
            _ if reveals_server_addresses(name) && (self.may_be_answered_locally() || state.is_multi) => true,
            _ => lock_filter.needs_quorum(command) || is_exec_with_lock_writes(state, command),
        }
    }
}
