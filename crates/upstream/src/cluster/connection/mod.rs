//! A virtual connection to the whole cluster: a task that acts as one Redis server behind an in-memory pipe. It serves clients that need
//! connection state, and Lockgate's own subscriber.
//!
//! Stateless commands use shared upstream links. Commands that block or change connection state use dedicated links. Transactions and
//! subscriptions each use one node (`transaction`, `subscriptions`).

mod commands;
mod output;
mod replicas;
mod subscription_link;
mod subscriptions;
mod tracked_commands;
mod tracking;
mod transaction;
mod transaction_command;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::join_all;
use tokio::sync::mpsc;

use self::commands::{command_rejection, ends_connection_state, is_named, link_key_after_command};
use self::output::{CommandError, CommandResult, ConnectionOutput, DiscardSink, NodePushListener, error_reply};
use self::replicas::{merge_wait_replies, plan_wait, run_wait_on_master};
use self::subscriptions::Subscriptions;

use self::tracking::{Tracking, TrackingEvent};
use self::transaction::{Transaction, TransactionRunner};
use super::control::{ClientControlCommand, ControlRequest};
use super::invalidations::InvalidationInbox;
use super::nodes::{Cluster, ClusterNode};
use super::state_commands::{StateCommands, is_state_command};
use super::stream::ClusterStream;
use super::written::{WRITTEN_SLOTS_COMMAND, WrittenSlots};
use crate::connect::{ConnectedLink, Identity, LinkHolder, LinkKey};
use crate::link::dedicated::DedicatedLink;
use crate::link::{ClusterRouter, ReplySink, RetryPolicy};
use crate::links::DedicatedLinkError;
use crate::links::dedicated::DedicatedUse;
use crate::links::pools::Lane;
use crate::transport::pipe::{PipeChannel, pipe};
use crate::transport::socket::Socket;
use crate::wire::integer_reply;
use lockgate_core::domain::Resp;
use lockgate_resp::commands::{ConnectionEffect, Handling, resolve_handling};
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::handshake::is_wrong_password;
use lockgate_resp::protocol::request::{RequestLimits, RequestScanner};
use lockgate_resp::protocol::{frame, inline};
use lockgate_telemetry::panic_guard::catch_panic;

/// The connection stops reading commands while more than this many replies are pending.
const PENDING_REPLIES_MAX: usize = 1024;
/// Size limit of one argument. Commands are buffered completely before they are routed.
const BULK_MAX_BYTES: usize = 512 << 20;

const SCRIPT_DEBUG_ERROR: &str =
    "ERR the script debugger is not available through Lockgate on a cluster; connect to a node";
const CLUSTER_ADMIN_ERROR: &str = "ERR manage cluster nodes with redis-cli --cluster, or connect to them directly";

/// Opens a cluster connection with the identity, database and protocol of `key`.
pub(super) fn open_virtual_connection(cluster: &Rc<Cluster>, key: LinkKey, retry_policy: RetryPolicy) -> ConnectedLink {
    let (ours, theirs) = pipe();
    let invalidations = Arc::new(InvalidationInbox::default());
    let (id, control_inbox) = cluster.state.connections.register(invalidations.clone());
    let output = ConnectionOutput::new(theirs.outgoing.clone(), key.resp);
    // Lockgate's own subscriber publishes, which a pause of writes blocks. Clients' reads must not wait behind that.
    let lane = if matches!(retry_policy, RetryPolicy::Deadline(_)) { Lane::Locks } else { Lane::Data };
    let shared_stream = Rc::new(ClusterStream::new(cluster.clone(), key.clone(), lane, retry_policy));
    let holder = Rc::new(Cell::new(LinkHolder::Node));
    let connection = ClusterConnection {
        subscriptions: Subscriptions::new(cluster.clone(), output.clone(), retry_policy, holder.clone()),
        holder: holder.clone(),
        cluster: cluster.clone(),
        key,
        retry_policy,
        input_pipe: theirs.incoming.clone(),
        output,
        input: BytesMut::new(),
        scanner: RequestScanner::new(),
        shared_stream,
        dedicated_stream: None,
        state_commands: Rc::default(),
        tracking: None,
        transaction: None,
        is_multi_permitted: false,
        written_slots: WrittenSlots::default(),
        control_inbox,
        id,
    };
    tokio::task::spawn_local(async move {
        let _ = catch_panic(connection.run(&invalidations)).await;
        theirs.close();
    });
    ConnectedLink { client_id: id, node_link_holder: Some(holder), ..ConnectedLink::new(Socket::Pipe(ours)) }
}

struct ClusterConnection {
    cluster: Rc<Cluster>,
    key: LinkKey,
    retry_policy: RetryPolicy,
    holder: Rc<Cell<LinkHolder>>,
    input_pipe: PipeChannel,
    output: Rc<ConnectionOutput>,
    input: BytesMut,
    scanner: RequestScanner,
    /// Carries the commands that neither block nor change connection state, over shared upstream links.
    shared_stream: Rc<ClusterStream>,
    /// Carries the commands that block or change connection state, over this client's own upstream links.
    dedicated_stream: Option<Rc<ClusterStream>>,
    state_commands: Rc<StateCommands>,
    /// While tracking is on, no command uses a shared link.
    tracking: Option<Tracking>,
    transaction: Option<Transaction>,
    /// A node has accepted a `MULTI` of this user.
    is_multi_permitted: bool,
    /// What the session has reported for the next `WAIT`.
    written_slots: WrittenSlots,
    subscriptions: Rc<Subscriptions>,
    control_inbox: mpsc::UnboundedReceiver<ControlRequest>,
    id: u64,
}

impl Drop for ClusterConnection {
    fn drop(&mut self) {
        self.cluster.state.connections.unregister(self.id);
        self.subscriptions.close();
        if let Some(dedicated) = self.dedicated_stream.take() {
            dedicated.close();
        }
    }
}

impl ClusterConnection {
    /// Serves the client, and passes on the invalidations that other connections redirect to it.
    async fn run(self, invalidations: &InvalidationInbox) -> CommandResult {
        let output = self.output.clone();
        let subscriptions = self.subscriptions.clone();
        let forward_invalidations = async {
            loop {
                output.wait_for_room().await;
                for push in invalidations.take().await {
                    output.send_redirected(push, subscriptions.is_subscribed());
                }
            }
        };
        tokio::select! {
        biased;
        outcome = self.serve() => outcome,
        outcome = forward_invalidations => outcome,
        }
    }

    async fn serve(mut self) -> CommandResult {
        loop {
            while let Some(command) = self.next_command().await? {
                let is_client_command = is_named(&command, b"client");
                match self.dispatch(command).await {
                    Err(CommandError::Rejected(line)) => self.reply(&line).await?,
                    outcome => outcome?,
                }
                if !is_client_command {
                    self.consume_client_caching();
                }
            }
            self.read_input().await?;
        }
    }

    /// Takes the next complete command from the input buffer, converted to multibulk form.
    async fn next_command(&mut self) -> CommandResult<Option<Vec<u8>>> {
        const LIMITS: RequestLimits = RequestLimits {
            args_max: i32::MAX as u64,
            bulk_max_bytes: BULK_MAX_BYTES as u64,
            is_unauthenticated: false,
        };
        loop {
            let frame = match self.scanner.scan_command(&self.input, &LIMITS) {
                Ok(Some(frame)) => frame,
                Ok(None) => return Ok(None),
                Err(error) => {
                    let mut line = Vec::new();
                    error.encode(&mut line);
                    return self.reply(&line).await.and(Err(CommandError::Closed));
                }
            };
            let command = self.input.split_to(frame.len);
            if frame.arg_count == 0 {
                continue;
            }
            let mut whole = Vec::new();
            if frame.is_multibulk {
                whole.extend_from_slice(&command);
            } else {
                encode_command(&inline::split_inline_command(&command).unwrap_or_default(), &mut whole);
            }
            if !self.cluster.has_upstream_info.initialized() {
                Box::pin(self.wait_until_described(&whole)).await?;
            }
            return Ok(Some(whole));
        }
    }

    /// Only the upstream's command table has the masters and the effect of a command that is newer than Lockgate.
    async fn wait_until_described(&self, command: &[u8]) -> CommandResult {
        if args(command).next().is_none_or(|name| self.cluster.upstream_info().table.find(name).is_some()) {
            return Ok(());
        }
        let table = tokio::time::timeout(self.cluster.retry_timeout(), self.cluster.has_upstream_info.wait());
        self.race_disconnect(table).await?.map(drop).map_err(|_| CommandError::Closed)
    }

    /// Waits for more input from the client, or handles one `CLIENT KILL` or `CLIENT UNBLOCK`.
    async fn read_input(&mut self) -> CommandResult {
        tokio::select! {
            biased;
            Some(request) = self.control_inbox.recv() => self.handle_control_request(request).await,
            () = self.output.wait_until_broken() => Err(CommandError::Closed),
            event = next_tracking_event(&mut self.tracking) => {
                self.handle_tracking_event(&event);
                Ok(())
            }
            received = self.input_pipe.read_available() => {
                self.input.extend_from_slice(&received.ok_or(CommandError::Closed)?);
                Ok(())
            }
        }
    }

    /// Waits for all pending replies. Handles `CLIENT KILL` and `CLIENT UNBLOCK` meanwhile.
    async fn wait_for_pending_replies(&mut self) -> CommandResult {
        while self.pending_replies() > 0 {
            tokio::select! {
                biased;
                () = self.output.reply_arrived.notified() => {}
                () = self.output.wait_until_broken() => return Err(CommandError::Closed),
                Some(request) = self.control_inbox.recv() => self.handle_control_request(request).await?,
                event = next_tracking_event(&mut self.tracking) => self.handle_tracking_event(&event),
                () = self.input_pipe.closed() => return Err(CommandError::Closed),
            }
        }
        Ok(())
    }

    fn pending_replies(&self) -> usize {
        self.shared_stream.pending_replies()
            + self.dedicated_stream.as_ref().map_or(0, |dedicated| dedicated.pending_replies())
    }

    /// Executes a `CLIENT KILL` or `CLIENT UNBLOCK` that addresses this connection.
    async fn handle_control_request(&mut self, (command, reply_tx): ControlRequest) -> CommandResult {
        let is_kill = matches!(command, ClientControlCommand::Kill(_));
        let dedicated = if is_kill { self.dedicated_stream.take() } else { self.dedicated_stream.clone() };
        let is_done = match dedicated {
            Some(dedicated) => dedicated.kill_or_unblock_links(command).await,
            None => false,
        };
        let _ = reply_tx.send(is_kill || is_done);
        if is_kill { Err(CommandError::Closed) } else { Ok(()) }
    }

    /// This future is created for each command, so the large ones of rare commands are boxed.
    async fn dispatch(&mut self, command: Vec<u8>) -> CommandResult {
        let may_be_queued = !ends_connection_state(&command);
        if may_be_queued && self.try_queue_locally(&command).await? {
            return Ok(());
        }
        if may_be_queued && self.transaction.as_ref().is_some_and(|transaction| transaction.is_open) {
            return Box::pin(self.run_transaction_commands(command)).await;
        }
        let upstream_info = self.cluster.upstream_info();
        let argv: Vec<&[u8]> = args(&command).collect();
        if let [WRITTEN_SLOTS_COMMAND, bitmap, lock_script_slots] = argv[..] {
            self.written_slots = WrittenSlots::decode(bitmap, lock_script_slots);
            return self.reply(b"+OK\r\n").await;
        }
        let Some(entry) = argv.first().and_then(|name| upstream_info.table.find(name)) else {
            return self.run_serially(&command).await;
        };
        let is_resp2_subscriber = self.key.resp == Resp::V2 && self.subscriptions.is_subscribed();
        if let Some(refusal) = command_rejection(&entry.name, is_resp2_subscriber) {
            return self.reply(&error_reply(&refusal)).await;
        }
        let (handling, effect) = match entry.handling {
            Handling::ByArgs(rule) => resolve_handling(rule, &argv),
            handling => (handling, entry.effect),
        };
        let has_valid_arity = entry.accepts_arg_count(argv.len());
        match (&*entry.name, effect) {
            ("ping", _) if is_resp2_subscriber => {
                let mut pong = b"*2\r\n$4\r\npong\r\n".to_vec();
                frame::bulk(argv.get(1).copied().unwrap_or_default(), &mut pong);
                self.reply(&pong).await
            }
            // Only the first key shows which node is to get the `MULTI`.
            ("multi", _)
                if has_valid_arity
                    && self.is_multi_permitted
                    && self.transaction.is_none()
                    && self.input.is_empty() =>
            {
                self.transaction = Some(Transaction::begin_locally());
                self.reply(b"+OK\r\n").await
            }
            // Even a malformed `EXEC` clears the watches.
            ("multi" | "watch" | "unwatch" | "exec" | "discard", _)
                if has_valid_arity || effect == ConnectionEffect::Exec =>
            {
                Box::pin(self.run_transaction_commands(command)).await
            }
            ("quit", _) => self.reply(b"+OK\r\n").await.and(Err(CommandError::Closed)),
            ("reset", _) if has_valid_arity => self.reset().await,
            ("auth" | "hello" | "select", _) => Box::pin(self.change_connection_settings(&command)).await,
            ("client", _) => Box::pin(self.handle_client_command(&command)).await,
            ("wait" | "waitaof", _) if has_valid_arity => Box::pin(self.wait_for_replicas(&command)).await,
            (_, ConnectionEffect::Subscribe(_) | ConnectionEffect::Monitor) if has_valid_arity => {
                Box::pin(self.change_subscriptions(effect, &argv[1..])).await
            }
            (_, ConnectionEffect::Unsubscribe(_)) => Box::pin(self.change_subscriptions(effect, &argv[1..])).await,
            (_, ConnectionEffect::Replication) => self.reply(&error_reply(SCRIPT_DEBUG_ERROR)).await,
            ("cluster", _) if matches!(handling, Handling::Dedicated(_)) => {
                self.reply(&error_reply(CLUSTER_ADMIN_ERROR)).await
            }
            _ if matches!(handling, Handling::Dedicated(_)) => {
                self.run_serially(&command).await?;
                if is_state_command(&upstream_info, &argv) { self.keep_state_command(&command) } else { Ok(()) }
            }
            _ => self.send_stateless(&command).await,
        }
    }

    /// Sends `reply` to the client after the replies to all earlier commands.
    async fn reply(&mut self, reply: &[u8]) -> CommandResult {
        self.wait_for_pending_replies().await.map(|()| self.output.send_reply(reply))
    }

    /// Runs `work`, which may take long, and cancels it if the client disconnects.
    async fn race_disconnect<T>(&self, work: impl Future<Output = T>) -> CommandResult<T> {
        tokio::select! {
            biased;
            outcome = work => Ok(outcome),
            () = self.input_pipe.closed() => Err(CommandError::Closed),
        }
    }

    async fn change_subscriptions(&mut self, effect: ConnectionEffect, names: &[&[u8]]) -> CommandResult {
        self.wait_for_pending_replies().await?;
        self.race_disconnect(self.subscriptions.run_command(&self.key, effect, names)).await?
    }

    /// Runs `command`, together with any buffered commands of the same transaction.
    async fn run_transaction_commands(&mut self, command: Vec<u8>) -> CommandResult {
        self.wait_for_pending_replies().await?;
        let mut transaction = self.transaction.take().unwrap_or_default();
        let mut commands = vec![transaction.prepare_command(&self.cluster, command)];
        while transaction.is_open_after_commands(&commands)
            && let Some(command) = self.next_command().await?
        {
            commands.push(transaction.prepare_command(&self.cluster, command));
        }
        let tracking =
            self.tracking.as_ref().filter(|tracking| !tracking.is_broadcast() && !tracking.is_command_untracked());
        let read_keys = tracking.map(|_| transaction.keys_read_by_exec(&self.cluster, &commands)).unwrap_or_default();
        let cluster = &self.cluster;
        let key = &self.key;
        let out = &*self.output;
        let holder = self.holder.get();
        let state_commands = &*self.state_commands;
        let runner = TransactionRunner { cluster, key, holder, out, state_commands, state: &mut transaction };
        self.race_disconnect(runner.run(&mut commands)).await??;
        tracking.inspect(|tracking| tracking.invalidate_keys(&read_keys));
        self.is_multi_permitted |= transaction.is_open;
        let settings = std::mem::take(&mut transaction.executed_settings);
        self.transaction = transaction.finish_if_inactive();
        for command in settings {
            // The client has its reply, so it can learn of a failure only by losing the connection.
            self.repeat_setting(&command).await.map_err(|_| CommandError::Closed)?;
        }
        Ok(())
    }

    /// Applies to this connection what `command` has changed on the link of a transaction.
    async fn repeat_setting(&mut self, command: &[u8]) -> CommandResult {
        if is_named(command, b"select") || is_named(command, b"hello") {
            return self.apply_connection_settings(command).await.map(drop);
        }
        let ignored: Rc<dyn ReplySink> = Rc::new(DiscardSink(self.output.clone()));
        self.ensure_dedicated_stream().send(command, &ignored, false);
        self.wait_for_pending_replies().await?;
        self.keep_state_command(command)
    }

    fn keep_state_command(&self, command: &[u8]) -> CommandResult {
        if self.state_commands.add(command) {
            return Ok(());
        }
        tracing::warn!("closing a connection whose setup on the masters of the cluster exceeds 1 MB");
        Err(CommandError::Closed)
    }

    /// Pipelines a command that neither blocks nor changes connection state.
    async fn send_stateless(&mut self, command: &[u8]) -> CommandResult {
        if self.tracking.is_some() {
            // `CLIENT TRACKING` does not cover reads on shared upstream connections.
            return self.send_tracked(command).await;
        }
        if self.dedicated_stream.as_ref().is_some_and(|dedicated| dedicated.pending_replies() > 0)
            || self.shared_stream.pending_replies() > PENDING_REPLIES_MAX
            || self.output.is_full()
        {
            self.wait_for_pending_replies().await?;
        }
        self.shared_stream.send(command, &(self.output.clone() as Rc<dyn ReplySink>), false);
        Ok(())
    }

    /// Runs a command that may block or change connection state. Uses a dedicated upstream link, and waits for the reply.
    async fn run_serially(&mut self, command: &[u8]) -> CommandResult {
        self.send_dedicated(command).await?;
        self.wait_for_pending_replies().await
    }

    async fn send_dedicated(&mut self, command: &[u8]) -> CommandResult {
        let sink = self.wait_for_dedicated_capacity().await?;
        self.ensure_dedicated_stream().send(command, &sink, false);
        Ok(())
    }

    /// Waits until the dedicated stream may take another command. Returns the sink for its reply.
    async fn wait_for_dedicated_capacity(&mut self) -> CommandResult<Rc<dyn ReplySink>> {
        if self.shared_stream.pending_replies() > 0
            || self.pending_replies() > PENDING_REPLIES_MAX
            || self.output.is_full()
        {
            self.wait_for_pending_replies().await?;
        }
        Ok(self.output.clone())
    }

    fn ensure_dedicated_stream(&mut self) -> &Rc<ClusterStream> {
        self.dedicated_stream.get_or_insert_with(|| {
            let stream = ClusterStream::new(self.cluster.clone(), self.key.clone(), Lane::Data, self.retry_policy);
            let stream = match &self.tracking {
                Some(tracking) => tracking.attach(stream, self.holder.get(), self.key.resp),
                None => {
                    stream.with_dedicated_links(self.holder.get(), None, Rc::new(NodePushListener(self.output.clone())))
                }
            };
            stream.repeat_on_new_links(&self.state_commands);
            stream
        })
    }

    /// Handles `RESET`: restores the state of a new connection.
    async fn reset(&mut self) -> CommandResult {
        self.wait_for_pending_replies().await?;
        self.transaction = None;
        self.subscriptions.close();
        self.state_commands.clear();
        self.tracking = None;
        self.switch_link_key(LinkKey { identity: Identity::Anonymous, db: 0, resp: Resp::V2 });
        self.output.send_reply(b"+RESET\r\n");
        Ok(())
    }

    fn switch_link_key(&mut self, key: LinkKey) {
        self.shared_stream =
            Rc::new(ClusterStream::new(self.cluster.clone(), key.clone(), Lane::Data, self.retry_policy));
        self.output.resp.set(key.resp);
        let former = self.dedicated_stream.take().map(|stream| (self.key.clone(), stream));
        self.dedicated_stream = self.tracking.as_mut().and_then(|tracking| tracking.switch_stream(former, &key));
        self.is_multi_permitted &= key.identity == self.key.identity;
        self.key = key;
    }

    /// Handles `AUTH`, `HELLO` or `SELECT`.
    async fn change_connection_settings(&mut self, command: &[u8]) -> CommandResult {
        self.wait_for_pending_replies().await?;
        let reply = self.apply_connection_settings(command).await?;
        self.output.send_reply(&reply);
        Ok(())
    }

    /// A node validates `command` on a dedicated link before the new settings apply. Returns its reply.
    async fn apply_connection_settings(&mut self, command: &[u8]) -> CommandResult<Vec<u8>> {
        let (node, mut link, reply) = self.call_any_master(&[], command).await?;
        if !matches!(reply.first(), None | Some(b'-' | b'!')) {
            let key = link_key_after_command(&self.key, &args(command).collect::<Vec<_>>());
            link.set_key(key.clone());
            node.links.dedicated.reset_and_put_back(link);
            self.switch_link_key(key);
        }
        Ok(reply)
    }

    /// Sends `command` to any responsive master on a dedicated link, after the commands in `setup`.
    async fn call_any_master(
        &self,
        setup: &[Vec<u8>],
        command: &[u8],
    ) -> CommandResult<(Rc<ClusterNode>, DedicatedLink, Vec<u8>)> {
        loop {
            let node = self.cluster.keyless_node().ok_or(CommandError::Closed)?;
            let attempt = async {
                let mut link = self.take_node_link(&node, LinkHolder::Node).await?;
                for earlier in setup {
                    link.request(earlier).await?;
                }
                let reply = link.request(command).await?;
                Ok((node.clone(), link, reply))
            };
            if let Some(outcome) = self.cluster.race_node_failure(&node, attempt).await {
                return outcome;
            }
        }
    }

    async fn take_node_link(&self, node: &ClusterNode, holder: LinkHolder) -> CommandResult<DedicatedLink> {
        node.links.dedicated.take(&self.key, DedicatedUse::ClusterNode(holder)).await.map_err(|error| match error {
            DedicatedLinkError::Refused(line) if !is_wrong_password(&line) => {
                CommandError::Rejected(error_reply(&String::from_utf8_lossy(&line)))
            }
            _ => CommandError::Closed,
        })
    }

    /// Handles `CLIENT`. The proxy's session layer answers most subcommands itself, and forwards them only to check permissions.
    async fn handle_client_command(&mut self, command: &[u8]) -> CommandResult {
        let argv: Vec<&[u8]> = args(command).collect();
        let arg = argv.get(1).map(|arg| arg.to_ascii_lowercase()).unwrap_or_default();
        match arg.as_slice() {
            b"tracking" => self.change_tracking(&argv).await,
            b"caching" | b"getredir" | b"trackinginfo" => self.use_tracking_state(command, &argv).await,
            b"no-evict" | b"no-touch" | b"import-source" | b"capa" => {
                // A node validates these flags, but they have no lasting effect, because the client has no permanent connection to any
                // node.
                self.wait_for_pending_replies().await?;
                let (_, _, reply) = self.call_any_master(&[], command).await?;
                self.output.send_reply(&reply);
                Ok(())
            }
            b"id" if argv.len() == 2 => self.reply(&integer_reply(self.id)).await,
            _ => self.send_stateless(command).await,
        }
    }

    /// Runs `WAIT` or `WAITAOF` on the masters that the client has written to, each after a dummy write, and replies with the minimum.
    async fn wait_for_replicas(&mut self, command: &[u8]) -> CommandResult {
        self.wait_for_pending_replies().await?;
        let mut waits = Vec::new();
        let (check, slots) = plan_wait(&std::mem::take(&mut self.written_slots), &self.cluster.slot_map());
        for slot in slots {
            let node = self.cluster.master_of(slot).ok_or(CommandError::Closed)?;
            let link = self.take_node_link(&node, self.holder.get()).await?;
            waits.push(run_wait_on_master(node, link, slot, command, check));
        }
        let replies = self.race_disconnect(join_all(waits)).await?;
        let reply = merge_wait_replies(replies).ok_or(CommandError::Closed)?;
        self.output.send_reply(&reply);
        Ok(())
    }
}

async fn next_tracking_event(tracking: &mut Option<Tracking>) -> TrackingEvent {
    match tracking {
        Some(tracking) => tracking.next_event().await,
        None => std::future::pending().await,
    }
}
