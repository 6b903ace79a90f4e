//! A session's dedicated upstream link: acquiring it, forwarding commands on it, and releasing it.

use std::sync::atomic::Ordering;
use std::task::Context;

use super::acl_recheck::AclRecheckState;
use super::addresses::reveals_addresses;
use super::client_command::TrackingRedirect;
use super::connection_state::{ConnectionState, LinkCleanup};
use super::handshake::{command_credentials, parse_db_number};
use super::lock_keys::StreamedKeyScanner;
use super::set_nx::{FilterDecision, SetNxFilter};
use super::stand_ins::{failing_command, marker_command};
use super::transaction::{ChannelCommand, CommandEffect, StateChange};
use super::{
    BIG_REQUEST_BYTES, BUFFERED_REQUEST_MAX_BYTES, BigRequestAuth, Disconnected, Pause, Progress, Session,
    authorize_big_request,
};
use crate::registry::CommandPath;
use lockgate_acl::{Authorizer, Permitted, PermittedPrefix, PrefixDecision, Refusal};
use lockgate_core::domain::Db;
use lockgate_core::testing::injected_bug;
use lockgate_resp::commands::{CommandTable, ConnectionEffect, DedicatedReason, Handling, SubscriptionKind, resolve};
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_telemetry::events::SubscriptionGuard;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::dedicated::DedicatedLink;
use lockgate_upstream::link::BACKLOG_MAX_BYTES;
use lockgate_upstream::links::DedicatedLinkError;

/// A reply larger than this moves the session to a dedicated link.
pub(super) const BIG_REPLY_BYTES: u64 = 256 << 10;
/// After a big reply, the session stays on its dedicated link for this many further replies.
pub(super) const REPLIES_AFTER_BIG_REPLY: u32 = 16;
/// The channel of the no-op write, which makes `WAIT` cover earlier writes on shared links and tests whether writes are paused.
const WAIT_CHANNEL: &[u8] = b"lockgate:wait";

/// A session's dedicated link and its state.
pub(super) struct DedicatedMode {
    /// The link belongs to this session for its whole lifetime. Commands that Lockgate emulates on shared links are forwarded unchanged.
    pub(super) is_relay: bool,
    pub(super) link: DedicatedLink,
    pub(super) state: ConnectionState,
    pub(super) buffers: super::dedicated_replies::ReadBuffers,
    /// Lockgate's ID of the client.
    pub(super) client_id: u64,
    /// The client's subscriptions to Lockgate's event channels.
    event_subscriptions: SubscriptionGuard,
    /// The plan and permit of the big command that is being streamed. The plan is applied when the command is complete.
    streaming: Option<(DedicatedPlan, PermittedPrefix)>,
    /// On a quorum, checks that the command that is streaming names no lock key.
    streamed_keys: Option<StreamedKeyScanner>,
    /// Data for authorizing commands again when permissions change. Only for Lockgate's own users.
    pub(super) recheck: Option<Box<AclRecheckState>>,
}

/// The settings that apply to one pass over the client's input.
struct ForwardContext<'a> {
    table: &'a CommandTable,
    filter: SetNxFilter,
    authorizer: Authorizer,
    /// `CLIENT PAUSE` is blocking writes on the upstream.
    is_paused: bool,
}

/// How a command is handled on a dedicated link.
#[derive(Clone, Copy)]
enum DedicatedPlan {
    Forward { effect: ConnectionEffect, is_blocking: bool, is_known: bool },
    Local,
    Disconnect,
}

impl Session {
    /// Waits for pending replies, then acquires a dedicated link. `Ok(Err(_))` is a failure to report to the client.
    pub(super) async fn acquire_dedicated(
        &mut self,
        reason: DedicatedReason,
    ) -> Result<Result<(), DedicatedLinkError>, Disconnected> {
        if self.dedicated.is_some() {
            return Ok(Ok(()));
        }
        self.drain().await?;
        let router = self.worker.router().clone();
        let key = self.link_key.clone();
        match self.while_connected(router.take_dedicated(&key)).await? {
            Ok(link) => {
                self.worker.registry().count_dedicated_link(reason);
                tracing::debug!(client = self.client_info().id, why = reason.name(), "taking a dedicated link");
                self.client_info().attach_link(link.upstream_id());
                self.dedicated = Some(DedicatedMode::new(link, ConnectionState::new(key.resp), false, self));
                Ok(Ok(()))
            }
            Err(error) => Ok(Err(error)),
        }
    }

    /// Acquires the link that a relay session keeps for its lifetime. On failure, reports the error and disconnects.
    pub(super) async fn begin_relay(&mut self) -> Result<(), Disconnected> {
        let router = self.worker.router().clone();
        let key = self.link_key.clone();
        match self.while_connected(router.open_relay_link(&key)).await? {
            Ok(link) => {
                self.dedicated = Some(DedicatedMode::new(link, ConnectionState::for_relay(key.resp), true, self));
                Ok(())
            }
            Err(error) => {
                self.report_dedicated_error(&error).await?;
                self.flush_output().await?;
                Err(Disconnected)
            }
        }
    }

    /// Moves the session to a dedicated link, for example so that a slow reader does not delay a shared one. If none is available, waits
    /// for the client to read its output.
    pub(super) async fn switch_to_dedicated(&mut self, reason: DedicatedReason) -> Result<(), Disconnected> {
        // Another client's `REDIRECT` can require a link for a client that has not sent a command yet.
        self.check_admission().await?;
        if let Err(error) = self.acquire_dedicated(reason).await? {
            tracing::debug!(client = self.client_info().id, %error, why = reason.name(), "no dedicated link; waiting for the client");
            self.big_reply_countdown = 0;
            self.client_info().mark_link_unavailable();
            self.flush_output().await?;
        }
        Ok(())
    }

    /// Acquires a dedicated link for an incomplete command longer than [`BIG_REQUEST_BYTES`].
    pub(super) async fn handle_big_request(&mut self) -> Result<(), Disconnected> {
        if let Err(error) = self.acquire_dedicated(DedicatedReason::BigRequest).await? {
            // Disconnect, because finding the next command would require reading all of this one.
            self.send_reply_line(&format!("-{error}"));
            self.flush_output().await?;
            return Err(Disconnected);
        }
        Ok(())
    }

    /// Releases the dedicated link if the session no longer needs it.
    pub(super) fn release_dedicated_if_idle(&mut self) {
        let is_done = self.dedicated.as_ref().is_some_and(|dedicated| {
            !dedicated.is_relay
                && dedicated.state.is_default()
                && dedicated.is_idle()
                && !self.registry_entry.client_info.needs_dedicated_link()
                && self.big_reply_countdown == 0
                && self.io.is_keeping_up()
                // The link may have been acquired for a command that is still incomplete.
                && self.scanner.is_at_start()
        });
        if is_done {
            self.release_dedicated();
        }
    }

    /// Gives up the dedicated link, which is reused, reset or closed depending on its state.
    pub(super) fn release_dedicated(&mut self) {
        let Some(dedicated) = self.dedicated.take() else { return };
        let is_reusable = self.client_info().detach_link();
        self.publish_client_state();
        if !is_reusable || !dedicated.state.has_no_pending() || !dedicated.is_idle() {
            return;
        }
        match dedicated.state.cleanup() {
            LinkCleanup::NotNeeded => self.worker.links().return_dedicated(dedicated.link),
            LinkCleanup::Reset if injected_bug("reuse-link-without-reset") => {
                self.worker.links().return_dedicated(dedicated.link)
            }
            LinkCleanup::Reset => self.worker.links().reset_and_return(dedicated.link),
            LinkCleanup::Close => {}
        }
    }

    /// Copies the connection state to the registry, for `CLIENT LIST`.
    pub(super) fn publish_client_state(&self) {
        let client_info = self.client_info();
        let Some(dedicated) = &self.dedicated else {
            client_info.queued_commands.store(-1, Ordering::Relaxed);
            client_info.queued_markers.store(0, Ordering::Relaxed);
            client_info.tracking_redirect.store(-1, Ordering::Relaxed);
            for count in
                [&client_info.subscriptions, &client_info.pattern_subscriptions, &client_info.shard_subscriptions]
            {
                count.store(0, Ordering::Relaxed);
            }
            let flags = [
                &client_info.is_watching,
                &client_info.is_blocked,
                &client_info.is_monitor,
                &client_info.is_tracking,
                &client_info.is_unverified,
            ];
            for flag in flags {
                flag.store(false, Ordering::Relaxed);
            }
            return;
        };
        let state = &dedicated.state;
        let multi = if state.is_multi() { i32::try_from(state.queued_count()).unwrap_or(i32::MAX) } else { -1 };
        client_info.queued_commands.store(multi, Ordering::Relaxed);
        client_info
            .queued_markers
            .store(u32::try_from(state.current_marker_count()).unwrap_or(u32::MAX), Ordering::Relaxed);
        client_info.is_watching.store(state.is_watching(), Ordering::Relaxed);
        client_info.is_blocked.store(state.is_blocking(), Ordering::Relaxed);
        client_info.is_tracking.store(state.is_tracking(), Ordering::Relaxed);
        let redirect = state.redirect().and_then(|id| i64::try_from(id).ok()).unwrap_or(0);
        client_info.tracking_redirect.store(if state.is_tracking() { redirect } else { -1 }, Ordering::Relaxed);
        client_info.is_monitor.store(state.is_monitor(), Ordering::Relaxed);
        client_info.is_unverified.store(state.unverified_hello().is_some(), Ordering::Relaxed);
        let counts = [&client_info.subscriptions, &client_info.pattern_subscriptions, &client_info.shard_subscriptions];
        for (counter, count) in counts.into_iter().zip(state.subscriptions()) {
            counter.store(u32::try_from(count).unwrap_or(u32::MAX), Ordering::Relaxed);
        }
    }

    /// Forwards complete commands, and the received part of a big one, on the dedicated link.
    pub(super) fn forward_on_dedicated(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, Progress) {
        if self.needs_identity_sync_on_dedicated() {
            return (0, Progress::Pause(Pause::NeedsAdmission));
        }
        let limits = self.request_limits();
        let facts = self.worker.links().upstream_info();
        let is_paused = self.worker.registry().is_paused();
        let context = ForwardContext {
            table: &facts.table,
            filter: self.set_nx_filter(),
            authorizer: self.authorizer(),
            is_paused,
        };
        let mut at = 0;
        let progress = loop {
            let Some(dedicated) = self.dedicated.as_mut() else { return (at, Progress::Wait) };
            let rest = &bytes[at..];
            if dedicated.state.is_opaque() {
                dedicated.link.push(rest);
                at = bytes.len();
                break Progress::Consumed;
            }
            if dedicated.link.backlog() > BACKLOG_MAX_BYTES {
                break Progress::Wait;
            }
            if rest.is_empty() {
                break Progress::Consumed;
            }
            match self.scanner.advance(rest, &limits) {
                Err(error) => break Progress::Pause(Pause::ProtocolError(error)),
                Ok(None) => {
                    let (used, progress) = self.stream_partial_command(&context, rest);
                    at += used;
                    break progress;
                }
                Ok(Some(frame)) => {
                    let len = frame.len;
                    if let Some(pause) = self.send_on_dedicated(&context, &rest[..len], frame) {
                        break Progress::Pause(pause);
                    }
                    at += len;
                }
            }
        };
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.link.poll_flush(cx);
        }
        (at, progress)
    }

    /// Handles the incomplete command in `rest`, which is streamed if it is big. Returns the number of bytes consumed.
    fn stream_partial_command(&mut self, context: &ForwardContext<'_>, rest: &[u8]) -> (usize, Progress) {
        let Some(dedicated) = self.dedicated.as_mut() else { return (0, Progress::Wait) };
        let is_refused = |big: &Option<BigRequestAuth>| matches!(big, Some(BigRequestAuth::Denied(_)));
        if dedicated.streaming.is_none() && !is_refused(&self.big_request_auth) {
            if rest.len() <= BIG_REQUEST_BYTES {
                return (0, Progress::Consumed);
            }
            let too_long = || {
                if rest.len() > BUFFERED_REQUEST_MAX_BYTES {
                    Progress::Pause(Pause::TooLong)
                } else {
                    Progress::Consumed
                }
            };
            let name = self.scanner.pending_name().and_then(|range| rest.get(range)).unwrap_or_default();
            let count = self.scanner.pending_args();
            let may_be_intercepted = (dedicated.may_intercept() || !dedicated.state.is_state_known())
                && context.filter.may_intercept(context.table, name, count, rest);
            if rest.len() <= BUFFERED_REQUEST_MAX_BYTES
                && (may_be_intercepted || context.filter.may_need_quorum(context.table, name, rest))
            {
                // Keep buffering: `NX` can only appear after the value.
                return (0, Progress::Consumed);
            }
            let plan = plan(context.table, name, &args(rest).collect::<Vec<_>>());
            if plan.must_be_buffered() {
                return (0, too_long());
            }
            match authorize_big_request(
                &context.authorizer,
                &mut self.big_request_auth,
                rest,
                count,
                dedicated.effective_db(self.link_key.db),
            ) {
                Some(PrefixDecision::Permitted(permit)) => {
                    dedicated.streaming = Some((plan, permit));
                    dedicated.streamed_keys =
                        context.filter.quorum_rules().and_then(|_| StreamedKeyScanner::new(context.table, name));
                }
                Some(PrefixDecision::Refused(_)) => {}
                _ => return (0, too_long()),
            }
        }
        if dedicated.scan_for_lock_key(&context.filter, rest) {
            return (0, Progress::Pause(Pause::TooLong));
        }
        // A denied command is read and discarded.
        if !is_refused(&self.big_request_auth) {
            dedicated.link.push(rest);
        }
        self.scanner.mark_forwarded(rest.len());
        (rest.len(), Progress::Consumed)
    }

    /// Sends or denies the complete `command`. Returns `Some` if the session has to handle it instead.
    fn send_on_dedicated(
        &mut self,
        context: &ForwardContext<'_>,
        command: &[u8],
        frame: RequestFrame,
    ) -> Option<Pause> {
        let dedicated = self.dedicated.as_mut()?;
        if let Some(BigRequestAuth::Denied(refusal)) = self.big_request_auth.take() {
            dedicated.refuse(&refusal, command);
            return None;
        }
        if dedicated.scan_for_lock_key(&context.filter, command) {
            return Some(Pause::TooLong);
        }
        if let Some((plan, _)) = dedicated.streaming.take() {
            dedicated.streamed_keys = None;
            if let Some(recheck) = &mut dedicated.recheck {
                recheck.mark_transaction_too_large();
            }
            dedicated.link.push(command);
            dedicated.expect_reply_for(plan, &[]);
            return None;
        }
        if frame.args == 0 {
            return None;
        }
        if !frame.is_multibulk {
            return Some(Pause::Step(frame));
        }
        let frame = match context.authorizer.authorize(command, frame, dedicated.effective_db(self.link_key.db)) {
            Ok(frame) => frame,
            Err(refusal) => {
                if let Some(account) = &self.account {
                    let origin = (&*self.worker, &self.registry_entry.client_info, self.link_key.db);
                    account.log_denial(&refusal, dedicated.state.is_multi(), origin, command);
                }
                dedicated.refuse(&refusal, command);
                return None;
            }
        };
        if dedicated.needs_step(context, command, &frame) {
            return Some(Pause::Step(frame.into_frame()));
        }
        match dedicated.forward(context.table, command, &frame, context.is_paused) {
            ForwardOutcome::Sent => {
                self.registry_entry.client_info.record_command(&command[frame.name.clone()]);
                self.registry_entry.client_info.count_commands(CommandPath::Dedicated, 1);
                None
            }
            ForwardOutcome::Wait | ForwardOutcome::Step | ForwardOutcome::Disconnect => {
                Some(Pause::Step(frame.into_frame()))
            }
        }
    }

    /// Sends one complete multibulk command on the dedicated link, first waiting for replies that determine its handling. Returns `false`
    /// if Lockgate has to execute it locally.
    pub(super) async fn forward_step_on_dedicated(
        &mut self,
        command: &[u8],
        frame: &Permitted,
    ) -> Result<bool, Disconnected> {
        let facts = self.worker.links().upstream_info();
        let is_paused = self.worker.registry().is_paused();
        for _ in 0..2 {
            let Some(dedicated) = self.dedicated.as_mut() else { return Ok(false) };
            match dedicated.forward(&facts.table, command, frame, is_paused) {
                ForwardOutcome::Sent => return Ok(true),
                // Redis reads this command only after an earlier blocking one ends, and then closes without writing the pending replies.
                ForwardOutcome::Disconnect => {
                    dedicated.state.disable_replies();
                    self.drain().await?;
                    return Err(Disconnected);
                }
                ForwardOutcome::Wait | ForwardOutcome::Step if !dedicated.state.has_no_pending() => {
                    self.drain().await?
                }
                ForwardOutcome::Wait | ForwardOutcome::Step => break,
            }
        }
        // A redirect target needs a dedicated link that the upstream can name. If the check is rejected, the real command will be too.
        let argv: Vec<&[u8]> = args(command).collect();
        if is_client_tracking(&argv)
            && self.dedicated.as_ref().is_some_and(|dedicated| dedicated.state.is_multi() && !dedicated.is_relay)
            && let TrackingRedirect::Unavailable = self.prepare_redirect(&argv).await?
        {
            return Ok(true);
        }
        if !self.throttle_auth_on_dedicated(&argv).await? {
            return Ok(true);
        }
        let was_sent = self.queue_local_command(command, frame);
        if was_sent {
            let databases = self.account.as_ref().map_or(0, |account| account.permissions().database_count());
            if let Some(recheck) = self.dedicated.as_mut().and_then(|dedicated| dedicated.recheck.as_mut()) {
                recheck.record_command(command);
                if let Some(db) = selected_db(&argv, databases) {
                    recheck.record_select(db);
                }
            }
            // Redis 8.2 omits the error of a `HELLO` if another command has already arrived after it.
            self.await_known_state().await?;
            if command_credentials(&argv).is_some() {
                self.acquire_connection_permit(true).await?;
            }
        }
        Ok(was_sent)
    }

    /// Sends an internal command on the dedicated link and returns its reply. No replies may be pending.
    pub(super) async fn call_on_dedicated(&mut self, request: &[u8]) -> Result<Vec<u8>, Disconnected> {
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.buffers.captured.clear();
            dedicated.link.push(request);
            dedicated.state.expect_captured();
        }
        self.await_pending_replies().await?;
        Ok(self.dedicated.as_mut().map(|dedicated| std::mem::take(&mut dedicated.buffers.captured)).unwrap_or_default())
    }
}

/// The result of trying to forward a command on a dedicated link.
enum ForwardOutcome {
    Sent,
    /// The command's handling depends on a pending reply.
    Wait,
    Step,
    Disconnect,
}

impl DedicatedMode {
    /// `link` must be idle, with no unread data.
    fn new(link: DedicatedLink, state: ConnectionState, is_relay: bool, session: &Session) -> Box<Self> {
        let event_subscriptions = SubscriptionGuard::new(session.worker.lock_service().events());
        let client_id = session.client_info().id;
        let recheck = session.account.as_ref().map(|account| {
            let mut recheck = Box::<AclRecheckState>::default();
            recheck.set_users_version(account.users_version());
            recheck
        });
        Box::new(DedicatedMode {
            is_relay,
            link,
            state,
            buffers: Default::default(),
            client_id,
            event_subscriptions,
            streaming: None,
            streamed_keys: None,
            recheck,
        })
    }

    /// The database of the next command: that of a `SELECT` queued in the open transaction, or else the connection's `db`.
    pub(super) fn effective_db(&self, db: Db) -> Db {
        self.recheck.as_ref().map_or(db, |recheck| recheck.effective_db(db))
    }

    /// Whether Lockgate may answer a command instead of the upstream: the command would run immediately, and as a known user.
    pub(super) fn may_intercept(&self) -> bool {
        self.executes_immediately() && !self.state.is_user_unknown()
    }

    /// Whether a command runs immediately and its reply is the next frame other than pub/sub messages.
    pub(super) fn executes_immediately(&self) -> bool {
        self.accepts_internal_commands() && !self.state.is_monitor()
    }

    /// Whether Lockgate can send its own commands, which excludes transactions and replication streams.
    pub(super) fn accepts_internal_commands(&self) -> bool {
        !self.state.is_multi() && !self.state.is_opaque()
    }

    /// Scans the next part of a streamed command, and returns whether it names a lock key of a quorum. Such a command must stay
    /// incomplete, because it would run on one master.
    fn scan_for_lock_key(&mut self, filter: &SetNxFilter, part: &[u8]) -> bool {
        self.streamed_keys.as_mut().zip(filter.quorum_rules()).is_some_and(|(keys, rules)| keys.scan(part, rules))
    }

    /// Whether no partial command or reply is in transit on the link.
    fn is_idle(&self) -> bool {
        self.buffers.is_empty()
            && self.streaming.is_none()
            && self.link.backlog() == 0
            && self.link.scanner.is_at_boundary()
    }

    /// Whether `command` must run as a step, because Lockgate may have to answer it.
    fn needs_step(&self, context: &ForwardContext<'_>, command: &[u8], frame: &Permitted) -> bool {
        let name = &command[frame.name.clone()];
        if context.authorizer.is_local() && self.is_account_command(name) {
            return true;
        }
        // A pending reply decides whether the command is queued, rejected or intercepted.
        let is_state_unknown = !self.state.is_state_known();
        let may_be_intercepted = self.may_intercept() || is_state_unknown;
        match context.filter.classify(context.table, command, frame) {
            FilterDecision::Intercept if may_be_intercepted => return true,
            FilterDecision::Shadow if is_state_unknown => return true,
            _ => {}
        }
        !self.is_relay
            && (((may_be_intercepted || self.state.is_multi()) && reveals_addresses(name))
                || context.filter.needs_quorum(command)
                || self.ends_lock_transaction(command))
    }

    /// Whether `name` is `ACL`, or the `EXEC` of a transaction that must be authorized again.
    fn is_account_command(&self, name: &[u8]) -> bool {
        name.eq_ignore_ascii_case(b"acl")
            || (name.eq_ignore_ascii_case(b"exec") && self.recheck.as_ref().is_some_and(|recheck| recheck.is_stale()))
    }

    /// Denies `command` by sending a failing command in its place, so that an open transaction aborts as it would after an upstream denial.
    pub(super) fn refuse(&mut self, refusal: &Refusal, command: &[u8]) {
        let mut line = Vec::new();
        frame::error(&refusal.line, &mut line);
        // A denied `EXEC` ends the transaction.
        if args(command).next().is_some_and(|name| name.eq_ignore_ascii_case(b"exec")) {
            return self.discard(line);
        }
        self.link.push(&failing_command());
        self.state.expect_replaced(line);
    }

    /// Queues a stand-in for an `ACL` command in a transaction. Lockgate executes the real command during `EXEC`.
    pub(super) fn queue_acl(&mut self, command: &[u8]) {
        if let Some(recheck) = &mut self.recheck {
            recheck.record_command(command);
        }
        self.link.push(&marker_command());
        self.state.expect_entry(CommandEffect::Local(args(command).map(Box::from).collect()));
    }

    /// Discards the open transaction. The client gets `line` as the reply.
    pub(super) fn discard(&mut self, line: Vec<u8>) {
        if let Some(recheck) = &mut self.recheck {
            recheck.end_transaction();
        }
        self.link.push(b"*1\r\n$7\r\nDISCARD\r\n");
        self.state.expect_internal_discard(line);
    }

    /// Ends the transaction after Lockgate has sent the client's `EXEC` itself and read the reply.
    pub(super) fn record_internal_exec(&mut self) {
        if let Some(recheck) = &mut self.recheck {
            recheck.end_transaction();
        }
        self.state.end_transaction();
    }

    /// Sends `MULTI`.
    pub(super) fn begin_transaction(&mut self) {
        if let Some(recheck) = &mut self.recheck {
            recheck.begin_transaction();
        }
        self.link.push(b"*1\r\n$5\r\nMULTI\r\n");
        self.state.expect_multi();
    }

    /// Records that the link's identity, database and protocol have changed to `key`.
    pub(super) fn rekey(&mut self, key: LinkKey) {
        self.state.set_protocol(key.resp);
        self.state.mark_needs_reset();
        self.link.set_key(key);
    }

    /// Sends `command` if it needs no further handling. `is_paused` means that `CLIENT PAUSE` is blocking writes.
    fn forward(&mut self, table: &CommandTable, command: &[u8], frame: &Permitted, is_paused: bool) -> ForwardOutcome {
        let argv: Vec<&[u8]> = args(command).collect();
        let plan = plan(table, &command[frame.name.clone()], &argv);
        match plan {
            DedicatedPlan::Disconnect => return ForwardOutcome::Disconnect,
            DedicatedPlan::Local => return ForwardOutcome::Step,
            DedicatedPlan::Forward {
                effect: ConnectionEffect::Wait | ConnectionEffect::Monitor | ConnectionEffect::Replication,
                ..
            } if !self.state.is_state_known() => {
                return ForwardOutcome::Wait;
            }
            // A `WAIT` for zero replicas returns immediately, so it must not follow a no-op write that the pause would block.
            DedicatedPlan::Forward { effect: ConnectionEffect::Wait, .. }
                if is_paused && waits_for_zero_replicas(&argv) => {}
            DedicatedPlan::Forward { effect: ConnectionEffect::Wait, .. }
                if self.may_write() && self.state.take_first_wait() =>
            {
                // `WAIT` covers only its own connection's writes, but earlier ones used a shared link. The no-op write is replicated after
                // all of them.
                self.link.push(&noop_write());
                self.state.expect_ignored();
            }
            DedicatedPlan::Forward { .. } => {}
        }
        self.link.push(command);
        self.record_for_recheck(plan, command, argv.get(1..).unwrap_or_default());
        match plan {
            // A paused write counts as blocking: if the client disconnects meanwhile, the server must not run it.
            DedicatedPlan::Forward { effect: ConnectionEffect::None, is_known: true, .. }
                if is_paused && is_write(table, command, frame) =>
            {
                self.state.expect_blocking();
            }
            plan => self.expect_reply_for(plan, argv.get(1..).unwrap_or_default()),
        }
        ForwardOutcome::Sent
    }

    /// Records transactions and subscriptions, in case permissions change.
    fn record_for_recheck(&mut self, plan: DedicatedPlan, command: &[u8], args: &[&[u8]]) {
        let Some(recheck) = &mut self.recheck else { return };
        match plan {
            DedicatedPlan::Forward { effect: ConnectionEffect::Multi, .. } => recheck.begin_transaction(),
            DedicatedPlan::Forward { effect: ConnectionEffect::Exec | ConnectionEffect::Discard, .. } => {
                recheck.end_transaction()
            }
            DedicatedPlan::Forward { effect: ConnectionEffect::Subscribe(kind), .. } => {
                recheck.record_subscribe(kind, args);
                recheck.record_command(command);
            }
            DedicatedPlan::Forward { effect: ConnectionEffect::Unsubscribe(kind), .. } => {
                recheck.record_unsubscribe(kind, args);
                recheck.record_command(command);
            }
            _ => recheck.record_command(command),
        }
    }

    fn may_write(&self) -> bool {
        self.may_intercept() && !self.state.is_pubsub_only()
    }

    /// Forwards a client command that has the effect `entry` if it succeeds.
    pub(super) fn forward_entry(&mut self, command: &[u8], entry: CommandEffect) {
        self.link.push(command);
        match entry {
            CommandEffect::Plain => self.state.expect_plain(),
            entry => self.state.expect_entry(entry),
        }
    }

    pub(super) fn forward_caching(&mut self, command: &[u8]) {
        self.link.push(command);
        self.state.expect_caching();
    }

    /// Consumes a pending `CLIENT CACHING` when the current command runs elsewhere, so that it does not apply to the next one.
    pub(super) fn consume_pending_caching(&mut self) {
        if self.state.take_pending_caching() {
            self.link.push(&marker_command());
            self.state.expect_ignored();
        }
    }

    fn expect_reply_for(&mut self, plan: DedicatedPlan, args: &[&[u8]]) {
        let DedicatedPlan::Forward { effect, is_blocking, is_known } = plan else { return self.state.expect_plain() };
        if !is_known {
            return self.state.expect_entry(CommandEffect::StateChange(StateChange::Unknown));
        }
        match effect {
            ConnectionEffect::None if is_blocking => self.state.expect_blocking(),
            ConnectionEffect::Multi => self.state.expect_multi(),
            ConnectionEffect::Exec => self.state.expect_exec(),
            ConnectionEffect::Discard => self.state.expect_discard(),
            ConnectionEffect::Watch => self.state.expect_entry(CommandEffect::StateChange(StateChange::Watch)),
            ConnectionEffect::Unwatch => self.state.expect_entry(CommandEffect::StateChange(StateChange::Unwatch)),
            ConnectionEffect::Subscribe(kind) | ConnectionEffect::Unsubscribe(kind) => {
                if let ConnectionEffect::Subscribe(_) = effect {
                    let is_pattern = kind == SubscriptionKind::Pattern;
                    args.iter().for_each(|name| self.event_subscriptions.subscribe(name, is_pattern));
                }
                self.state.expect_entry(CommandEffect::Channels(ChannelCommand::new(kind, args.len())));
            }
            // A monitor counts as a replica, and gets no reply to these commands unless they are rejected or queued.
            ConnectionEffect::Monitor | ConnectionEffect::Replication
                if self.state.is_monitor() && !self.state.is_multi() && !self.state.is_pubsub_only() =>
            {
                self.link.push(&marker_command());
                self.state.expect_error_or_nothing();
            }
            ConnectionEffect::Monitor => self.state.expect_entry(CommandEffect::StateChange(StateChange::Monitor)),
            ConnectionEffect::Replication if has_no_reply(args) => self.state.expect_no_reply(),
            ConnectionEffect::Replication => self.state.expect_raw_stream(),
            ConnectionEffect::Wait if !self.state.is_multi() => self.state.expect_wait(),
            ConnectionEffect::SetFlag => self.state.expect_entry(CommandEffect::StateChange(StateChange::Flag)),
            ConnectionEffect::PermanentState => {
                self.state.expect_entry(CommandEffect::StateChange(StateChange::StickyFlag))
            }
            // Only `CLIENT` has these effects, and it does not take this path.
            ConnectionEffect::ReplyOn
            | ConnectionEffect::ReplyOff
            | ConnectionEffect::ReplySkip
            | ConnectionEffect::TrackingOn
            | ConnectionEffect::TrackingOff => {
                self.state.expect_entry(CommandEffect::StateChange(StateChange::Unknown));
            }
            ConnectionEffect::None | ConnectionEffect::Wait => self.state.expect_plain(),
        }
    }
}

/// The database that a `SELECT` command names, if it is below `databases`.
pub(super) fn selected_db(argv: &[&[u8]], databases: u32) -> Option<Db> {
    match argv {
        [name, db] if name.eq_ignore_ascii_case(b"select") => parse_db_number(db).filter(|db| *db < databases),
        _ => None,
    }
}

/// A `PUBLISH` that counts as a write but changes no data.
pub(super) fn noop_write() -> Vec<u8> {
    let mut write = Vec::new();
    encode_command(&[b"PUBLISH", WAIT_CHANNEL, b""], &mut write);
    write
}

/// Whether `CLIENT PAUSE … WRITE` blocks the command.
fn is_write(table: &CommandTable, command: &[u8], frame: &RequestFrame) -> bool {
    table.find(&command[frame.name.clone()]).is_some_and(|entry| !entry.is_readonly())
}

fn is_client_tracking(argv: &[&[u8]]) -> bool {
    matches!(argv, [name, subcommand, ..] if name.eq_ignore_ascii_case(b"client") && subcommand.eq_ignore_ascii_case(b"tracking"))
}

/// Whether all counts of a `WAIT` or `WAITAOF` are zero.
fn waits_for_zero_replicas(argv: &[&[u8]]) -> bool {
    argv.get(1..argv.len().saturating_sub(1)).is_some_and(|counts| counts.iter().all(|count| *count == b"0"))
}

/// Whether the arguments are those of `REPLCONF ACK` or `GETACK`, which never get a reply.
fn has_no_reply(args: &[&[u8]]) -> bool {
    args.first().is_some_and(|arg| arg.eq_ignore_ascii_case(b"ack") || arg.eq_ignore_ascii_case(b"getack"))
}

impl DedicatedPlan {
    /// Whether the command must be complete before any of it is forwarded.
    fn must_be_buffered(self) -> bool {
        match self {
            DedicatedPlan::Local => true,
            DedicatedPlan::Forward { effect, .. } => {
                matches!(effect, ConnectionEffect::Subscribe(_) | ConnectionEffect::Unsubscribe(_))
            }
            DedicatedPlan::Disconnect => false,
        }
    }
}

fn plan(table: &CommandTable, name: &[u8], argv: &[&[u8]]) -> DedicatedPlan {
    let Some(entry) = table.find(name) else {
        return DedicatedPlan::Forward { effect: ConnectionEffect::None, is_blocking: false, is_known: false };
    };
    let (treatment, effect) = match entry.handling {
        Handling::ByArgs(look) if !argv.is_empty() => resolve(look, argv),
        treatment => (treatment, entry.effect),
    };
    // A command with the wrong arity is rejected and changes nothing, except that `EXEC` still ends the transaction.
    let has_effect = argv.is_empty() || entry.accepts_arg_count(argv.len()) || effect == ConnectionEffect::Exec;
    let effect = if has_effect { effect } else { ConnectionEffect::None };
    match treatment {
        Handling::Local(_) => DedicatedPlan::Local,
        Handling::Disconnect => DedicatedPlan::Disconnect,
        treatment => DedicatedPlan::Forward {
            effect,
            is_blocking: treatment == Handling::Dedicated(DedicatedReason::Blocking),
            is_known: true,
        },
    }
}
