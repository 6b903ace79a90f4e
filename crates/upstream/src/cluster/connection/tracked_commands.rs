//! The commands that a cluster connection handles differently because of `CLIENT TRACKING`.
//!
//! A transaction has to run on the link that tracks its keys, in the pipeline. The connection therefore queues it itself, and sends it as
//! one request at `EXEC`. A transaction that needs a node's answer earlier runs on another link, and the keys that it reads are invalidated.

use std::rc::Rc;

use super::ClusterConnection;
use super::commands::is_named;
use super::output::{CommandResult, DiscardSink, error_reply};
use super::tracking::{Tracking, TrackingEvent, TrackingOptions};
use super::transaction::Transaction;
use crate::cluster::stream::{Framing, RepliesBeforeExec};
use crate::link::{ClusterRouter, ReplySink, RetryPolicy};
use crate::wire::command_bytes;
use lockgate_resp::protocol::args::args;

const OK_REPLY: &[u8] = b"+OK\r\n";
/// Stands in for `CLIENT CACHING` in a transaction. It has the same reply and no effect there.
const UNWATCH_COMMAND: &[u8] = b"*1\r\n$7\r\nUNWATCH\r\n";
const PREFIXES_MAX_BYTES: usize = 1 << 20;

impl ClusterConnection {
    /// Handles `CLIENT TRACKING`.
    pub(super) async fn change_tracking(&mut self, argv: &[&[u8]]) -> CommandResult {
        self.wait_for_pending_replies().await?;
        let connections = &self.cluster.state.connections;
        let (mut options, probe) = TrackingOptions::parse(argv, |id| connections.invalidation_inbox(id).is_some());
        self.tracking.iter().for_each(|earlier| options.keep_prefixes_of(&earlier.options));
        if options.prefix_bytes() > PREFIXES_MAX_BYTES {
            return self
                .reply(&error_reply("ERR the prefixes of CLIENT TRACKING exceed 1 MB; use fewer and shorter ones"))
                .await;
        }
        let reply = self.call_with_tracking_state(&probe).await?;
        let is_on = argv.get(2).is_some_and(|arg| arg.eq_ignore_ascii_case(b"on"));
        if reply == OK_REPLY && !is_on {
            self.tracking = None;
            self.dedicated_stream = None;
        } else if reply == OK_REPLY && self.tracking.as_ref().is_none_or(|earlier| earlier.options != options) {
            self.start_tracking(options).await?;
        }
        self.reply(&reply).await
    }

    async fn start_tracking(&mut self, options: TrackingOptions) -> CommandResult {
        let tracking = Tracking::new(&self.cluster, self.output.clone(), options);
        let is_broadcast = tracking.is_broadcast();
        self.dedicated_stream = None;
        self.tracking.replace(tracking).inspect(Tracking::invalidate_all);
        if is_broadcast {
            // `DBSIZE` goes to all masters, so its reply shows that each of them has started its broadcast.
            let ignored: Rc<dyn ReplySink> = Rc::new(DiscardSink(self.output.clone()));
            self.ensure_dedicated_stream().send(&command_bytes(&[b"DBSIZE"]), &ignored, false);
            self.wait_for_pending_replies().await?;
            self.handle_tracking_event(&TrackingEvent::LinkMissing);
        }
        Ok(())
    }

    /// Has a node answer `command` as it would on a connection with the client's tracking options.
    async fn call_with_tracking_state(&self, command: &[u8]) -> CommandResult<Vec<u8>> {
        let replay = self.tracking.as_ref().map(Tracking::replay_commands).unwrap_or_default();
        self.call_any_master(&replay, command).await.map(|(_, _, reply)| reply)
    }

    /// Handles `CLIENT CACHING`, `GETREDIR` and `TRACKINGINFO`.
    pub(super) async fn use_tracking_state(&mut self, command: &[u8], argv: &[&[u8]]) -> CommandResult {
        let Some(tracking) = &mut self.tracking else { return self.send_stateless(command).await };
        if tracking.accepts_caching(argv) {
            tracking.is_caching_set = true;
            return self.queue_reply(OK_REPLY).await;
        }
        let redirect = tracking.options.redirect;
        let mut reply = self.call_with_tracking_state(command).await?;
        let no_redirect: &[u8] = if reply.starts_with(b":") { b":0" } else { b"redirect\r\n:0" };
        if let Some((id, at)) = redirect.zip(memchr::memmem::find(&reply, no_redirect)) {
            let end = at + no_redirect.len();
            reply.splice(end - 1..end, id.to_string().into_bytes());
        }
        self.reply(&reply).await
    }

    /// Sends `reply` after the pending replies, without holding up the commands that follow.
    async fn queue_reply(&mut self, reply: &[u8]) -> CommandResult {
        let sink = self.wait_for_dedicated_capacity().await?;
        self.ensure_dedicated_stream().queue_reply(reply, &sink);
        Ok(())
    }

    /// Pipelines a command that neither blocks nor changes connection state.
    pub(super) async fn send_tracked(&mut self, command: &[u8]) -> CommandResult {
        // A `CLIENT` command would pass the exclusion on to the next command.
        if !self.tracking.as_ref().is_some_and(Tracking::is_command_untracked) || is_named(command, b"client") {
            return self.send_dedicated(command).await;
        }
        let sink = self.wait_for_dedicated_capacity().await?;
        self.ensure_dedicated_stream().send_untracked(command, &sink);
        Ok(())
    }

    /// Ends the effect of `CLIENT CACHING` after a command or transaction.
    pub(super) fn consume_client_caching(&mut self) {
        if let Some(tracking) = &mut self.tracking
            && !self.transaction.as_ref().is_some_and(|transaction| transaction.is_open)
        {
            tracking.is_caching_set = false;
        }
    }

    /// Handles `command` if it belongs to a transaction that this connection queues itself. Returns whether it did.
    pub(super) async fn try_queue_locally(&mut self, command: &[u8]) -> CommandResult<bool> {
        let Some(tracking) = &mut self.tracking else { return Ok(false) };
        let argv: Vec<&[u8]> = args(command).collect();
        let is_exactly = |name| argv.len() == 1 && is_named(command, name);
        let reply = match &mut self.transaction {
            None if is_exactly(b"multi") && !self.subscriptions.is_subscribed() => {
                self.transaction = Some(Transaction::begin_locally());
                OK_REPLY
            }
            Some(transaction) if transaction.is_local() && is_exactly(b"discard") => {
                self.transaction = None;
                OK_REPLY
            }
            Some(transaction) if transaction.is_local() && is_exactly(b"exec") => {
                let (commands, slot, discarded_replies) = transaction.encode_with_exec(command);
                let framing = Framing { is_untracked: tracking.is_command_untracked(), discarded_replies };
                self.transaction = None;
                let sink = self.wait_for_dedicated_capacity().await?;
                self.ensure_dedicated_stream().send_transaction(
                    &commands,
                    slot,
                    (framing, RepliesBeforeExec::Sent),
                    &sink,
                );
                return Ok(true);
            }
            Some(transaction) if transaction.is_local() => {
                let is_caching = tracking.accepts_caching(&argv);
                // `CLIENT CACHING NO` would also exclude the reads before it, so the whole transaction stays tracked.
                tracking.is_caching_set |= is_caching && tracking.is_command_untracked();
                if !transaction.queue_locally(&self.cluster, if is_caching { UNWATCH_COMMAND } else { command }) {
                    return Ok(false);
                }
                b"+QUEUED\r\n"
            }
            _ => return Ok(false),
        };
        self.queue_reply(reply).await.map(|()| true)
    }

    pub(super) fn handle_tracking_event(&mut self, event: &TrackingEvent) {
        // Lockgate's own subscriber follows the slot map itself.
        if matches!(self.retry_policy, RetryPolicy::Deadline(_)) {
            return;
        }
        let stream = self.ensure_dedicated_stream().clone();
        self.tracking.iter_mut().for_each(|tracking| tracking.handle_event(event, &stream));
    }
}
