//! A session's dedicated link: sends commands on it, records the replies to expect, and gives the link back.
//!
//! `MONITOR` shows commands as they reach the upstream, including the one after `CLIENT REPLY SKIP`. After a `SKIP` inside a transaction,
//! it omits the last command and `EXEC`. A monitor that ends a pause can get the lines of the resumed commands before its reply.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll};

use super::acl_recheck::AclRecheckState;
use super::plan::{DedicatedPlan, is_client_caching, plan_dedicated_command};
use super::queued_writes::QueuedWrites;
use super::replies::ReplyReader;
use super::shared::SharedLinks;
use super::state::{
    CommandEffect, ConnectionModes, ConnectionState, DeferredCommandArgs, ExpectedReply, LinkCleanup, StateChange,
    SubscriptionCommand,
};
use crate::session::client::{ClientOutput, ReplyStream, SentinelSubscriber};
use crate::session::{Client, Disconnected, SessionAuth};
use crate::wire::{DISCARD_COMMAND, EXEC_COMMAND, MULTI_COMMAND, error_reply, parse_unsigned, split_args};
use lockgate_acl::{AuthorizedFrame, PartialCommandPermit, Refusal};
use lockgate_core::domain::Db;
use lockgate_core::hash::stable_hash;
use lockgate_engine::Observation;
use lockgate_resp::commands::sentinel_events::receives_events;
use lockgate_resp::commands::{CommandTable, ConnectionEffect, SubscriptionKind};
use lockgate_resp::protocol::args::args;
use lockgate_telemetry::events::SubscriptionGuard;
use lockgate_upstream::cluster::written::UnreplicatedWrites;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::link::dedicated::DedicatedLink;

/// Marks a position in an `EXEC` reply. Every server queues this command without a permission, and fails it with a syntax error.
pub const EXEC_MARKER_COMMAND: &[u8] = b"*4\r\n$4\r\nAUTH\r\n$0\r\n\r\n$0\r\n\r\n$0\r\n\r\n";
/// A command that every server rejects, without side effects.
pub const FAILING_COMMAND: &[u8] = b"*1\r\n$6\r\nCLIENT\r\n";
const UNWATCH_COMMAND: &[u8] = b"*1\r\n$7\r\nUNWATCH\r\n";
/// A write that changes no data. It makes `WAIT` cover earlier writes on shared links, and tests whether writes are paused.
pub const NOOP_WRITE: &[u8] = b"*3\r\n$7\r\nPUBLISH\r\n$13\r\nlockgate:wait\r\n$0\r\n\r\n";

pub struct DedicatedBackend {
    pub link: DedicatedLink,
    pub state: ConnectionState,
    pub reader: ReplyReader,
    output: Rc<ClientOutput>,
    /// The link's place in the client's output, while it owes replies or is in the middle of a frame.
    stream: Option<ReplyStream>,
    /// Relay mode: the session keeps this link for life, and forwards unchanged the commands that Lockgate emulates on shared links.
    pub is_relay: bool,
    /// The upstream has closed the link, or reading from it has failed.
    pub is_link_lost: bool,
    /// The client may have written through other upstream links. Its next `WAIT` must also wait for those writes.
    wrote_on_other_links: bool,
    /// Like `wrote_on_other_links`, for the client's next `WAITAOF`.
    has_writes_to_sync: bool,
    /// Lockgate is between two commands of its own on this link, so the session keeps it.
    pub is_reserved: bool,
    written_slots: Option<Rc<RefCell<UnreplicatedWrites>>>,
    /// `CLIENT CACHING` was sent, and applies to the next command.
    is_client_caching_pending: bool,
    /// The client's subscriptions to Lockgate's event channels.
    event_subscriptions: SubscriptionGuard,
    sentinel_subscriber: Option<Box<SentinelSubscriber>>,
    /// Set while a big command is forwarded in parts: how to handle its reply once it is complete, and its ACL approval.
    pub streamed_command: Option<(DedicatedPlan, PartialCommandPermit)>,
    /// Set if that command writes a lock.
    pub streamed_write: Option<Box<Observation>>,
    /// A later argument of that command that starts like one of Lockgate's keys may be a key.
    pub may_stream_reserved_key: bool,
    /// Data for authorizing commands again when permissions change. Only for Lockgate's own users.
    pub acl_recheck: Option<Box<AclRecheckState>>,
    /// Set from `MULTI` until `EXEC` or `DISCARD` is sent.
    queued_writes: Option<QueuedWrites>,
    /// The hashes of the latest keys of `WATCH`.
    watched_keys: Vec<u64>,
    /// Carries the commands on locks that are diverted from this link. Created on first use.
    shared_links: Option<Box<SharedLinks>>,
    /// How many replies were pending when the last command had been diverted.
    pub diverted_count: u64,
    /// How many more commands on data follow the latest lock call to the shared link.
    pub data_diversions_left: u32,
}

#[derive(PartialEq, Eq)]
pub enum ForwardOutcome {
    Sent,
    /// Lockgate executes the command itself, or needs a pending reply to decide how to handle it.
    NotSent,
    Disconnect,
}

impl DedicatedBackend {
    pub fn new(link: DedicatedLink, is_relay: bool, had_big_reply: bool, client: &Client, auth: &SessionAuth) -> Self {
        DedicatedBackend {
            link,
            state: ConnectionState::new(auth.key().resp),
            reader: ReplyReader::new((!is_relay).then_some(client.info().id), had_big_reply),
            output: client.output.clone(),
            stream: None,
            is_relay,
            is_link_lost: false,
            wrote_on_other_links: !is_relay,
            has_writes_to_sync: !is_relay,
            is_reserved: false,
            written_slots: client.written_slots.clone(),
            is_client_caching_pending: false,
            event_subscriptions: SubscriptionGuard::new(client.worker.lock_service().events()),
            sentinel_subscriber: None,
            streamed_command: None,
            streamed_write: None,
            may_stream_reserved_key: false,
            queued_writes: None,
            watched_keys: Vec::new(),
            shared_links: None,
            diverted_count: 0,
            data_diversions_left: 0,
            acl_recheck: auth.account().map(|account| Box::new(AclRecheckState::new(account.user_list_version))),
        }
    }

    /// Returns the upstream link to the pool, after a `RESET` if needed, or closes it if it cannot be reused.
    pub fn release(self, client: &Client) {
        let is_reusable = client.info().detach_dedicated_link();
        ConnectionState::default().publish_status(&client.info().status);
        if !is_reusable || !self.state.has_no_pending() || !self.is_idle() {
            return;
        }
        let links = client.worker.links();
        match self.state.required_cleanup() {
            LinkCleanup::NotNeeded => links.dedicated.put_back(self.link),
            LinkCleanup::Reset => links.dedicated.reset_and_put_back(self.link),
            LinkCleanup::Close => {}
        }
    }

    pub fn prevent_reuse(&mut self) {
        self.state.modes.require_cleanup(LinkCleanup::Close);
    }

    pub fn modes(&self) -> &ConnectionModes {
        &self.state.modes
    }

    pub fn is_watching(&self, key: &[u8]) -> bool {
        self.modes().is_watching_keys && self.watched_keys.contains(&stable_hash(&[key]))
    }

    fn record_watch(&mut self, keys: &[&[u8]]) {
        const KEYS_MAX: usize = 16;
        if !self.modes().is_watching_keys && self.state.has_no_pending() {
            self.watched_keys.clear();
        }
        self.watched_keys.extend(keys.iter().take(KEYS_MAX).map(|key| stable_hash(&[key])));
        self.watched_keys.drain(..self.watched_keys.len().saturating_sub(KEYS_MAX));
    }

    /// Whether the session could continue on shared links.
    pub fn is_releasable(&self) -> bool {
        !(self.is_relay || self.is_reserved)
            && self.state.is_stateless()
            && self.is_idle()
            && self.reader.big_reply_cooldown == 0
    }

    /// Whether no partial command or reply is in transit on the link.
    fn is_idle(&self) -> bool {
        self.reader.is_empty()
            && self.streamed_command.is_none()
            && self.link.unwritten_bytes() == 0
            && self.link.scanner.is_between_frames()
    }

    /// Whether a push can be sent to the client without splitting a frame.
    pub fn is_between_frames(&self) -> bool {
        self.state.is_between_replies() && self.link.scanner.is_between_frames()
    }

    /// The writes of the transaction in which the next command is queued, if there is one or its `MULTI` is unanswered.
    pub fn queued_writes(&mut self) -> Option<&mut QueuedWrites> {
        self.queued_writes.take_if(|_| !self.state.is_multi && self.state.has_only_stateless_pending());
        self.queued_writes.as_mut()
    }

    /// Whether the command `name` is the `EXEC` of a transaction that concerns locks.
    pub fn is_observed_exec(&self, name: &[u8]) -> bool {
        self.queued_writes.as_ref().is_some_and(|writes| !writes.observations.is_empty())
            && name.eq_ignore_ascii_case(b"exec")
    }

    /// Whether the user list has changed since the open transaction began.
    pub fn has_stale_transaction(&self) -> bool {
        self.acl_recheck.as_deref().is_some_and(AclRecheckState::has_stale_transaction)
    }

    /// Notes a `SELECT` that has just been sent.
    pub fn record_select(&mut self, db: Db) {
        if let Some(queued) = &mut self.queued_writes {
            queued.db = Some(db);
        }
        if let Some(recheck) = &mut self.acl_recheck {
            recheck.record_select(db);
        }
    }

    /// The database of the next command: that of a `SELECT` queued in the open transaction, or else the connection's `db`.
    pub fn effective_db(&self, db: Db) -> Db {
        let db = self.queued_writes.as_ref().and_then(|writes| writes.db).unwrap_or(db);
        self.acl_recheck.as_ref().map_or(db, |recheck| recheck.effective_db(db))
    }

    /// Whether Lockgate may answer the next command itself. This requires a known user, and no transaction, `MONITOR` or replication.
    pub fn may_answer_locally(&self) -> bool {
        self.runs_immediately() && !self.state.session_changes.is_user_unknown
    }

    /// Whether a lock script may be refused, or run on another link. A client that tracks the script's keys waits for their invalidation.
    pub fn may_divert_script(&self) -> bool {
        let modes = self.modes();
        let is_tracked = modes.is_tracking && (!modes.is_optin || self.is_client_caching_pending);
        let is_queued = self.queued_writes.is_some();
        self.may_answer_locally() && !(is_queued || is_tracked || modes.is_pubsub_only() || modes.is_noop_write_refused)
    }

    /// Whether a lock call may be pipelined on a shared link, once this link has no pending replies.
    pub fn may_divert_lock_call(&self) -> bool {
        let modes = self.modes();
        let needs_link = modes.is_pubsub_only() || modes.is_noop_write_refused;
        let is_queued = self.queued_writes.is_some();
        self.state.has_only_stateless_pending()
            && self.may_answer_locally()
            && modes.replies_enabled()
            && !(needs_link || is_queued || self.is_client_caching_pending)
    }

    /// Whether that also holds for a client's own write. Only the states that last, and are known not to affect it, are worth that.
    pub fn may_divert_write(&self) -> bool {
        let modes = self.modes();
        (modes.is_tracking || modes.is_subscribed())
            && !(self.is_relay || modes.is_noloop())
            && self.may_divert_script()
    }

    /// The links for a write that is diverted from this link.
    pub fn divert_write(&mut self, client: &Client, key: &LinkKey) -> &mut SharedLinks {
        (self.wrote_on_other_links, self.has_writes_to_sync) = (true, true);
        let links = self.shared_links.get_or_insert_with(|| Box::new(SharedLinks::new(client, key)));
        // A big reply asks for a dedicated link, which the session has.
        links.had_big_reply = false;
        links
    }

    /// Whether the upstream runs a command at once (no `MULTI`), and sends nothing but pub/sub messages before its reply.
    pub fn runs_immediately(&self) -> bool {
        self.accepts_internal_commands() && !self.modes().is_monitor
    }

    /// Whether Lockgate can send its own commands on the link. It cannot inside a transaction or a replication stream.
    pub fn accepts_internal_commands(&self) -> bool {
        !self.state.is_multi && !self.modes().is_raw_stream
    }

    /// Forwards the next bytes from the upstream to the client. Returns `false` if none can be processed now.
    pub fn read_replies(&mut self, cx: &mut Context<'_>, client: &Client) -> Result<bool, Disconnected> {
        let output = &client.output;
        let budget = &client.worker.task_budget.replies;
        // A push must not come before the reply to the diverted write that has caused it, and no reply must split a push.
        if output.pending_replies() > 0 {
            output.wake_at_pending_count(0);
            return Ok(false);
        }
        // Backpressure: a slow client's replies stay on the upstream. Flushing the client's output wakes this task.
        if !output.is_keeping_up() || self.state.due_local_command.is_some() || budget.yield_if_exhausted(cx) {
            return Ok(false);
        }
        let mut scratch = client.worker.router.read_buffer().borrow_mut();
        let unread = std::mem::take(&mut self.reader.unprocessed_bytes);
        let mut bytes = &unread[..];
        if bytes.is_empty() {
            let Poll::Ready(read) = self.link.poll_read(cx, &mut scratch) else { return Ok(false) };
            let Ok(n @ 1..) = read else {
                // The connection state is lost with the link, as when a direct connection to Redis breaks.
                self.is_link_lost = true;
                output.flush_now();
                return Err(Disconnected);
            };
            budget.consume(n);
            bytes = &scratch[..n];
        }
        let had_shard_subscription = self.modes().has_shard_subscription();
        let stream = self.stream.get_or_insert_with(|| output.open_stream());
        if self.reader.process(bytes, &mut self.link, &mut self.state, stream).is_err() {
            output.flush_now();
            return Err(Disconnected);
        }
        self.update_stream();
        if !had_shard_subscription && self.modes().has_shard_subscription() {
            client.worker.lock_service().write_observer().on_shard_subscription();
        }
        if let Some((is_satisfied, writes)) = self.state.is_wait_satisfied.take().zip(self.written_slots.as_ref()) {
            writes.borrow_mut().is_replicated = is_satisfied;
        }
        if self.state.has_no_pending() {
            self.event_subscriptions.confirm();
            if !self.state.is_multi && self.streamed_command.is_none() {
                self.link.settle_text_calls(std::mem::take(&mut self.state.worst_outcome));
            }
        }
        Ok(true)
    }

    /// Takes the queued command that Lockgate must now execute for the `EXEC` reply, and the upstream's reply to its placeholder.
    pub fn take_due_local_command(&mut self) -> Option<(DeferredCommandArgs, Vec<u8>)> {
        Some((self.state.due_local_command.clone()?, self.reader.take_captured_reply()))
    }

    /// Sends the result of that command as its element of the `EXEC` reply, unless `CLIENT REPLY` suppresses it.
    pub fn send_exec_element(&mut self, reply: &[u8]) {
        if let Some(stream) = self.stream.as_ref().filter(|_| self.state.apply_reply_mode()) {
            stream.write(reply);
            self.output.flush();
        }
    }

    /// Moves on to the next element of the `EXEC` reply.
    pub fn complete_local_command(&mut self) {
        self.state.complete_local_command();
        self.update_stream();
    }

    /// Gives up the link's place in the client's output if nothing more belongs there.
    fn update_stream(&mut self) {
        let is_between_frames = self.is_between_frames();
        match self.stream.take_if(|_| is_between_frames && !self.state.owes_replies()) {
            Some(stream) => stream.end(),
            None => self.stream.iter().for_each(|stream| stream.set_between_frames(is_between_frames)),
        }
    }

    /// Enters a command of the client into its output.
    fn enter_command(&mut self) {
        self.stream.get_or_insert_with(|| self.output.open_stream()).add_command();
    }

    fn expect_reply(&mut self, expected: ExpectedReply) {
        if !expected.is_internal() {
            self.enter_command();
        }
        self.state.expect_reply(expected);
    }

    pub fn send(&mut self, command: &[u8], expected: ExpectedReply) {
        self.link.queue_command(command);
        self.expect_reply(expected);
    }

    /// Forwards a client command, and records the effect to apply if it succeeds.
    pub fn forward_with_effect(&mut self, command: &[u8], entry: CommandEffect) {
        self.send(command, entry.into());
    }

    /// Answers the current command with `error`. A failing command is sent in its place, which keeps the reply in order and aborts an open
    /// transaction.
    pub fn reject_command(&mut self, error: Vec<u8>) {
        self.send(FAILING_COMMAND, ExpectedReply::Replace(error.into()));
    }

    /// Answers `command` with its ACL denial, which affects an open transaction as the upstream's own denial would.
    pub fn deny_by_acl(&mut self, refusal: &Refusal, command: &[u8]) {
        if !args(command).next().is_some_and(|name| name.eq_ignore_ascii_case(b"exec")) {
            return self.reject_command(error_reply(&refusal.error_text));
        }
        // A denied `EXEC` ends the transaction, and clears the watches even outside one.
        self.discard_transaction(error_reply(&refusal.error_text));
        self.send(UNWATCH_COMMAND, ExpectedReply::Ignore);
    }

    /// Records a client command of the open transaction, so that it can be authorized again if permissions change.
    pub fn record_queued_command(&mut self, command: &[u8]) {
        if let Some(recheck) = &mut self.acl_recheck {
            recheck.record_command(command);
        }
    }

    /// Queues a placeholder for an `ACL` command in a transaction. Lockgate executes the real command during `EXEC`.
    pub fn queue_acl_command(&mut self, command: &[u8]) {
        self.record_queued_command(command);
        self.forward_with_effect(EXEC_MARKER_COMMAND, CommandEffect::Local(args(command).map(Box::from).collect()));
    }

    /// Discards the open transaction. The client gets `reply` instead of the upstream's.
    pub fn discard_transaction(&mut self, reply: Vec<u8>) {
        self.queued_writes = None;
        self.record_for_acl_recheck(ConnectionEffect::Discard, DISCARD_COMMAND, &[]);
        self.send(DISCARD_COMMAND, ExpectedReply::Discarded(reply.into()));
    }

    pub fn restart_transaction(&mut self) {
        self.discard_transaction(Vec::new());
        self.queued_writes = Some(QueuedWrites::default());
        self.record_for_acl_recheck(ConnectionEffect::Multi, MULTI_COMMAND, &[]);
        self.send(MULTI_COMMAND, ExpectedReply::Multi);
    }

    /// Ends the transaction after Lockgate has sent the client's `EXEC` itself and read the reply.
    pub fn record_internal_exec(&mut self) {
        self.record_for_acl_recheck(ConnectionEffect::Exec, EXEC_COMMAND, &[]);
        self.state.end_transaction();
    }

    /// Records that the link's identity, database and protocol have changed to `key`.
    pub fn record_link_key(&mut self, key: LinkKey) {
        self.state.modes.resp = key.resp;
        self.state.modes.require_cleanup(LinkCleanup::Reset);
        self.link.set_key(key);
        self.shared_links = None;
    }

    /// Uses up a pending `CLIENT CACHING` when the current command bypasses this link. Otherwise it would apply to the next command.
    pub fn consume_client_caching(&mut self) {
        if std::mem::take(&mut self.is_client_caching_pending) {
            self.send(EXEC_MARKER_COMMAND, ExpectedReply::Ignore);
        }
    }

    /// Records that the current command was a write that ran on another link.
    pub fn record_other_link_write(&mut self) {
        (self.wrote_on_other_links, self.has_writes_to_sync) = (true, true);
        self.consume_client_caching();
    }

    /// Sends the last part of the streamed command. Returns `false` if none is being streamed.
    pub fn finish_streaming(&mut self, last_part: &[u8]) -> bool {
        let Some((plan, _)) = self.streamed_command.take() else { return false };
        self.streamed_write.take().inspect(|unobserved| unobserved.give_up());
        if let Some(recheck) = &mut self.acl_recheck {
            recheck.mark_transaction_too_large();
        }
        self.link.queue_request(last_part);
        self.expect_reply_for(plan, &[]);
        true
    }

    /// Sends `command`, unless Lockgate must handle it or await a reply first. `is_paused` means that `CLIENT PAUSE` is blocking writes.
    pub fn forward(
        &mut self,
        table: &CommandTable,
        command: &[u8],
        frame: &AuthorizedFrame,
        is_paused: bool,
    ) -> ForwardOutcome {
        use ConnectionEffect::{Monitor, Replication, Wait};
        let name = &command[frame.name_range.clone()];
        let argv = split_args(command);
        let plan = plan_dedicated_command(table, name, &argv);
        let effect = match plan {
            DedicatedPlan::Disconnect => return ForwardOutcome::Disconnect,
            DedicatedPlan::Local => return ForwardOutcome::NotSent,
            DedicatedPlan::Forward { effect, .. } => effect,
        };
        if (matches!(effect, Wait | Monitor | Replication) && !self.state.has_only_stateless_pending())
            || (effect == Wait && self.needs_aof_marker(table, command, frame, is_paused))
        {
            return ForwardOutcome::NotSent;
        }
        // `WAIT` covers only its own connection's writes, and earlier writes used a shared link. So send a no-op write, which replicates
        // after them.
        if effect == Wait && self.may_write_before_wait(&argv, is_paused) {
            // A cluster connection does that write itself, on the masters that the client has written to.
            match self.written_slots.as_ref().map(|slots| slots.borrow_mut().begin_wait()) {
                Some(written_slots) => self.send(&written_slots, ExpectedReply::Ignore),
                None if std::mem::take(&mut self.wrote_on_other_links) => {
                    self.send(NOOP_WRITE, ExpectedReply::NoopWrite)
                }
                None => {}
            }
        }
        self.link.queue_command(command);
        self.is_client_caching_pending = is_client_caching(&argv);
        self.state.modes.may_affect_data |= self.is_client_caching_pending;
        match effect {
            ConnectionEffect::Multi if self.queued_writes().is_none() => {
                self.queued_writes = Some(QueuedWrites::default())
            }
            ConnectionEffect::Exec | ConnectionEffect::Discard => self.queued_writes = None,
            _ => {}
        }
        let args = argv.get(1..).unwrap_or_default();
        self.record_for_acl_recheck(effect, command, args);
        // A paused write counts as blocking: if the client disconnects meanwhile, the server must not run it.
        match is_paused && effect == ConnectionEffect::None && is_write_command(table, name) {
            true => self.expect_reply(ExpectedReply::Blocking),
            false => self.expect_reply_for(plan, args),
        }
        ForwardOutcome::Sent
    }

    /// During `CLIENT PAUSE` the write would block, but a `WAIT 0` must return immediately.
    fn may_write_before_wait(&self, argv: &[&[u8]], is_paused: bool) -> bool {
        !(is_paused && waits_for_zero_replicas(argv)) && self.may_answer_locally() && !self.modes().is_pubsub_only()
    }

    /// Whether `command` is a `WAITAOF` that would miss writes on other links. A cluster connection covers those itself.
    pub fn needs_aof_marker(
        &self,
        table: &CommandTable,
        command: &[u8],
        frame: &AuthorizedFrame,
        is_paused: bool,
    ) -> bool {
        let name = &command[frame.name_range.clone()];
        name.eq_ignore_ascii_case(b"waitaof")
            && self.has_writes_to_sync
            && self.written_slots.is_none()
            && self.state.has_only_stateless_pending()
            && table.find(name).is_some()
            && self.may_write_before_wait(&split_args(command), is_paused)
    }

    /// The marker is also replicated, so it covers the earlier writes for a `WAIT` too.
    pub fn on_aof_marker_written(&mut self) {
        (self.wrote_on_other_links, self.has_writes_to_sync) = (false, false);
    }

    /// The client's subscriptions to Sentinel events, and whether it can be sent a message now.
    pub fn sentinel_subscriber(&mut self) -> (Option<&mut SentinelSubscriber>, bool) {
        let is_settled = self.sentinel_subscriber.is_some()
            && self.state.has_no_pending()
            && self.is_between_frames()
            && !self.state.is_multi;
        if is_settled && !self.modes().is_subscribed() {
            self.sentinel_subscriber = None;
        }
        let can_receive = is_settled && self.modes().replies_enabled();
        (self.sentinel_subscriber.as_deref_mut(), can_receive)
    }

    fn record_sentinel_subscriptions(&mut self, effect: ConnectionEffect, names: &[&[u8]]) {
        match (effect, &mut self.sentinel_subscriber) {
            (ConnectionEffect::Subscribe(kind), subscriber) if !self.is_relay => {
                for name in names.iter().filter(|name| receives_events(kind, name)) {
                    subscriber.get_or_insert_default().subscriptions.add(kind, name);
                }
            }
            (ConnectionEffect::Unsubscribe(kind), Some(subscriber)) if names.is_empty() => {
                subscriber.subscriptions.remove_all(kind)
            }
            (ConnectionEffect::Unsubscribe(kind), Some(subscriber)) => {
                names.iter().for_each(|name| subscriber.subscriptions.remove(kind, name))
            }
            _ => {}
        }
    }

    /// Records transactions and subscriptions, so that they can be authorized again if permissions change.
    fn record_for_acl_recheck(&mut self, effect: ConnectionEffect, command: &[u8], args: &[&[u8]]) {
        let Some(recheck) = &mut self.acl_recheck else { return };
        match effect {
            ConnectionEffect::Multi => return recheck.begin_transaction(),
            ConnectionEffect::Exec | ConnectionEffect::Discard => return recheck.end_transaction(),
            ConnectionEffect::Subscribe(kind) => recheck.record_subscribe(kind, args),
            ConnectionEffect::Unsubscribe(kind) => recheck.record_unsubscribe(kind, args),
            _ => {}
        }
        recheck.record_command(command);
    }

    fn expect_reply_for(&mut self, plan: DedicatedPlan, args: &[&[u8]]) {
        use ConnectionEffect::{ReplyOff, ReplyOn, ReplySkip, TrackingOff, TrackingOn};
        let DedicatedPlan::Forward { effect, is_blocking, is_known } = plan else {
            return self.expect_reply(ExpectedReply::Stateless(1));
        };
        let on_success = |change: StateChange| ExpectedReply::WithEffect(change.into());
        let expected = match effect {
            _ if !is_known => on_success(StateChange::Unknown),
            ConnectionEffect::None if is_blocking => ExpectedReply::Blocking,
            ConnectionEffect::Multi => ExpectedReply::Multi,
            ConnectionEffect::Exec => ExpectedReply::Exec,
            ConnectionEffect::Discard => ExpectedReply::Discard,
            ConnectionEffect::Watch => {
                self.record_watch(args);
                on_success(StateChange::Watch)
            }
            ConnectionEffect::Unwatch => on_success(StateChange::Unwatch),
            ConnectionEffect::Subscribe(kind) | ConnectionEffect::Unsubscribe(kind) => {
                self.record_sentinel_subscriptions(effect, args);
                if let ConnectionEffect::Subscribe(_) = effect {
                    let is_pattern = kind == SubscriptionKind::Pattern;
                    args.iter().for_each(|name| self.event_subscriptions.subscribe(name, is_pattern));
                }
                CommandEffect::Channels(SubscriptionCommand { kind, channel_count: args.len(), acks_received: 0 })
                    .into()
            }
            // Redis treats a `MONITOR` client as a replica, and answers its `MONITOR` or `SYNC` only to reject or queue it.
            ConnectionEffect::Monitor | ConnectionEffect::Replication
                if self.modes().is_monitor && !self.state.is_multi && !self.modes().is_pubsub_only() =>
            {
                self.link.queue_request(EXEC_MARKER_COMMAND);
                self.enter_command();
                return self.state.expect_error_or_nothing();
            }
            ConnectionEffect::Monitor => on_success(StateChange::Monitor),
            // The link cannot be reused after a command that gets no reply.
            ConnectionEffect::Replication if is_replconf_ack(args) => {
                self.output.answer_silently();
                return self.state.modes.apply(&StateChange::Unknown);
            }
            ConnectionEffect::Replication => ExpectedReply::Raw,
            ConnectionEffect::Wait if !self.state.is_multi => ExpectedReply::Wait(wanted_replicas(args)),
            ConnectionEffect::SetFlag => on_success(StateChange::Flag),
            ConnectionEffect::PermanentState => on_success(StateChange::StickyFlag),
            // Only `CLIENT` subcommands have these effects, and they never reach this function.
            ReplyOn | ReplyOff | ReplySkip | TrackingOn | TrackingOff => on_success(StateChange::Unknown),
            ConnectionEffect::None | ConnectionEffect::Wait => ExpectedReply::Stateless(1),
        };
        self.expect_reply(expected);
    }
}

/// Whether `CLIENT PAUSE … WRITE` blocks the command `name`.
pub fn is_write_command(table: &CommandTable, name: &[u8]) -> bool {
    table.find(name).is_some_and(|entry| !entry.is_readonly())
}

/// The number of replicas in the arguments of a `WAIT`, unless it is zero.
fn wanted_replicas(args: &[&[u8]]) -> Option<i64> {
    let [replicas, _timeout] = args else { return None };
    i64::try_from(parse_unsigned(replicas)?).ok().filter(|replicas| *replicas > 0)
}

/// Whether all counts of a `WAIT` or `WAITAOF` are zero.
fn waits_for_zero_replicas(argv: &[&[u8]]) -> bool {
    argv.get(1..argv.len().saturating_sub(1)).is_some_and(|counts| counts.iter().all(|count| *count == b"0"))
}

/// Whether the arguments are those of `REPLCONF ACK` or `GETACK`, which never get a reply.
fn is_replconf_ack(args: &[&[u8]]) -> bool {
    args.first().is_some_and(|arg| arg.eq_ignore_ascii_case(b"ack") || arg.eq_ignore_ascii_case(b"getack"))
}
