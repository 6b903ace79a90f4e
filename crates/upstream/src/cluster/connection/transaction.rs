//! `MULTI` and `WATCH` on a cluster. A transaction runs on one node. If its slot moves before `EXEC`, the commands are queued again on the
//! new node without the client noticing. If keys were watched, the transaction aborts as if one had changed.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use super::output::{CommandError, CommandResult, ConnectionOutput, error_reply};
use super::transaction_command::TransactionCommand;
use crate::cluster::nodes::{Cluster, ClusterNode};
use crate::cluster::redirect::Redirect;
use crate::cluster::route::command_keys;
use crate::cluster::slot::Slot;
use crate::cluster::state_commands::StateCommands;
use crate::connect::{LinkHolder, LinkKey, is_max_clients_error};
use crate::link::ReplySink;
use crate::link::dedicated::DedicatedLink;
use crate::links::DedicatedLinkError;
use crate::links::dedicated::DedicatedUse;
use crate::wire::{ASKING_COMMAND, command_bytes};
use lockgate_core::domain::Resp;
use lockgate_resp::commands::errors::{is_discarding_error, is_non_aborting_error};
use lockgate_resp::commands::{ConnectionEffect, Handling};
use lockgate_resp::protocol::args::args;

/// Pause before a retry after `TRYAGAIN` or `CLUSTERDOWN`.
const TRANSACTION_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Later redirects pause too. Two masters can keep naming each other, and each attempt opens a connection.
const IMMEDIATE_REDIRECTS_MAX: u32 = 4;
const CROSS_SLOT_ERROR: &str = "CROSSSLOT Keys in request don't hash to the same slot";
const ABORTED_ERROR: &str = "EXECABORT Transaction discarded because of previous errors.";
/// The error when no node accepts the transaction before the retry timeout (the `links.hold` setting).
const SLOT_MOVING_ERROR: &str = "TRYAGAIN the keys of this transaction are moving to another node; try again";
/// A `GET` without a key. The server rejects it, which makes `EXEC` abort the transaction.
const ABORT_TRANSACTION_COMMAND: &[u8] = b"*1\r\n$3\r\nGET\r\n";
const MULTI_COMMAND: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
const DISCARD_COMMAND: &[u8] = b"*1\r\n$7\r\nDISCARD\r\n";
/// A larger transaction is queued on its node.
const LOCAL_TRANSACTION_MAX_BYTES: usize = 1 << 20;
/// How many leading bytes of a reply are kept to recognize `+QUEUED` and the like.
const REPLY_PREFIX_BYTES: usize = 32;

#[derive(Default)]
pub(super) struct Transaction {
    /// The slot of the transaction's first key. Its master decides about the keys of other slots.
    slot: Option<Slot>,
    node_link: Option<(Rc<ClusterNode>, DedicatedLink)>,
    /// The node to which an `ASK` has redirected the transaction.
    importing_node: Option<Rc<ClusterNode>>,
    /// The client is between `MULTI` and `EXEC` or `DISCARD`.
    pub is_open: bool,
    queued_commands: Vec<Vec<u8>>,
    is_watching: bool,
    /// The upstream connection that ran `WATCH` was replaced, so a watched key may have changed unnoticed.
    is_watch_lost: bool,
    /// A command was rejected while being queued, so `EXEC` runs nothing.
    is_aborted: bool,
    /// The upstream connection may have state of this client, so it is closed afterwards. `RESET` does not clear every such state.
    has_link_state: bool,
    /// The queued commands that change a setting of the client's connection.
    queued_settings: Vec<Vec<u8>>,
    /// Those that `EXEC` has run. So far they have changed only the transaction's upstream connection.
    pub executed_settings: Vec<Vec<u8>>,
    /// The size of the commands that no node has seen yet.
    local_bytes: usize,
}

/// Runs a client's transaction commands on the right node, and writes the replies to the client.
pub(super) struct TransactionRunner<'a> {
    pub cluster: &'a Rc<Cluster>,
    pub key: &'a LinkKey,
    pub holder: LinkHolder,
    pub out: &'a ConnectionOutput,
    pub state_commands: &'a StateCommands,
    pub state: &'a mut Transaction,
}

impl TransactionRunner<'_> {
    /// Runs the commands and replies to the client, following redirects.
    pub(super) async fn run(mut self, mut commands: &mut [TransactionCommand]) -> CommandResult {
        let until = Instant::now() + self.cluster.retry_timeout();
        let mut redirect_count = 0;
        while !commands.is_empty() {
            let node = self.target_node().ok_or(CommandError::Closed)?;
            let is_keyless = self.state.slot.is_none() && !commands.iter().any(TransactionCommand::is_exec);
            let cluster = self.cluster;
            let mut done = 0;
            let attempt = self.run_on_node(&node, commands, &mut done);
            let outcome = if is_keyless {
                Box::pin(cluster.race_node_failure(&node, attempt)).await
            } else {
                Some(attempt.await)
            };
            commands = &mut commands[done..];
            let Some(redirect) = outcome.transpose()?.flatten() else { continue };
            // A retry is safe: closing the redirected connection discarded its queued commands, so none has run.
            self.state.importing_node = None;
            if let Redirect::Moved(..) | Redirect::Ask(_) = redirect {
                redirect_count += 1;
                if redirect_count > IMMEDIATE_REDIRECTS_MAX {
                    tokio::time::sleep(TRANSACTION_RETRY_DELAY).await;
                }
            }
            match redirect {
                _ if Instant::now() > until => commands = self.reject_first_command(commands),
                Redirect::Moved(slot, address) => {
                    // The command table may have missed the keys.
                    self.state.slot = Some(slot);
                    self.cluster.record_moved(slot, &address);
                }
                Redirect::Ask(address) => self.state.importing_node = Some(self.cluster.mark_importing(&address)),
                Redirect::TryAgain => tokio::time::sleep(TRANSACTION_RETRY_DELAY).await,
                Redirect::ClusterDown | Redirect::NotMaster => {
                    self.cluster.state.mark_map_stale();
                    tokio::time::sleep(TRANSACTION_RETRY_DELAY).await;
                }
            }
        }
        Ok(())
    }

    fn target_node(&self) -> Option<Rc<ClusterNode>> {
        let master = self.state.importing_node.clone().or_else(|| self.cluster.master_of(self.state.slot?));
        master.or_else(|| Some(self.state.node_link.as_ref()?.0.clone())).or_else(|| self.cluster.keyless_node())
    }

    /// Rejects the first command with `TRYAGAIN`, which aborts the transaction. Returns the remaining commands.
    fn reject_first_command<'a>(&mut self, commands: &'a mut [TransactionCommand]) -> &'a mut [TransactionCommand] {
        let Some((first, rest)) = commands.split_first_mut() else { return &mut [] };
        match first.effect {
            ConnectionEffect::Discard => self.out.send_reply(b"+OK\r\n"),
            _ => self.out.send_reply(&error_reply(SLOT_MOVING_ERROR)),
        }
        self.state.queued_commands.clear();
        self.state.is_aborted = self.state.is_open;
        if first.ends_transaction() {
            // The link has not seen the end.
            self.state.node_link = None;
            self.state.reset();
        }
        for command in rest.iter_mut().filter(|command| !command.ends_transaction()) {
            command.rejection_error = Some(SLOT_MOVING_ERROR.to_owned());
        }
        rest
    }

    /// Sends the commands to `node` and forwards the replies until one is a redirect. `done` counts the forwarded replies.
    async fn run_on_node(
        &mut self,
        node: &Rc<ClusterNode>,
        commands: &[TransactionCommand],
        done: &mut usize,
    ) -> CommandResult<Option<Redirect>> {
        if self.state.importing_node.is_some()
            && self.state.is_watching
            && !Box::pin(self.check_keys_migrated(node, commands)).await
        {
            return Ok(Some(Redirect::TryAgain));
        }
        let mut node_link = match self.prepare_node_link(node).await? {
            Ok(node_link) => node_link,
            Err(redirect) => return Ok(Some(redirect)),
        };
        if self.state.importing_node.is_some() && !self.state.is_open {
            node_link.request(ASKING_COMMAND).await?;
        }
        let is_watch_lost = self.state.is_watch_lost && (self.state.is_open || commands.len() > 1);
        // The reply of `EXEC` when a watched key has changed.
        let nil: &[u8] = if self.key.resp == Resp::V3 { b"_\r\n" } else { b"*-1\r\n" };
        let is_cancelled_exec =
            |command: &TransactionCommand| is_watch_lost && command.is_exec() && !command.is_malformed;
        for command in commands {
            node_link.queue_command(match command {
                command if command.rejection_error.is_some() => ABORT_TRANSACTION_COMMAND,
                command if is_cancelled_exec(command) => DISCARD_COMMAND,
                command => &command.encoded,
            });
        }
        for command in commands {
            let mut first = None;
            let mut forward = |piece: &[u8], is_complete| {
                first.get_or_insert_with(|| piece[..piece.len().min(REPLY_PREFIX_BYTES)].to_vec());
                if !is_cancelled_exec(command) {
                    self.out.deliver(piece, u32::from(is_complete));
                }
            };
            let mut error = node_link.stream_next_reply(&mut forward).await?;
            match error.as_ref().and_then(|line| Redirect::parse(line, &node.address)) {
                Some(redirect) if self.state.is_for_other_slot(&redirect, command.slot) => {
                    error = Some(error_reply(CROSS_SLOT_ERROR));
                }
                Some(redirect) => return Ok(Some(redirect)),
                None => {}
            }
            match (&error, &command.rejection_error) {
                (Some(_), Some(refusal)) => self.out.send_reply(&error_reply(refusal)),
                (Some(line), None) => self.out.send_reply(line),
                (None, _) if is_cancelled_exec(command) && self.state.is_aborted => {
                    self.out.send_reply(&error_reply(ABORTED_ERROR))
                }
                (None, _) if is_cancelled_exec(command) => self.out.send_reply(nil),
                (None, _) => {}
            }
            *done += 1;
            self.state.record_reply(command, error.as_deref().or(first.as_deref()).unwrap_or_default());
        }
        self.state.node_link = Some((node.clone(), node_link));
        Ok(None)
    }

    /// Whether all keys of these commands have left the slot's old master. An `ASK` for a watched key proves nothing about the other keys.
    /// The importing node does not catch this case, because its own check ignores watched keys, so it could create a second copy of a key.
    async fn check_keys_migrated(&self, importing_node: &Rc<ClusterNode>, commands: &[TransactionCommand]) -> bool {
        let Some(source) = self.state.slot.and_then(|slot| self.cluster.master_of(slot)) else { return false };
        let mut argv: Vec<&[u8]> = vec![b"EXISTS"];
        for command in commands.iter().filter(|command| command.rejection_error.is_none()) {
            let keys =
                command_keys(&self.cluster.upstream_info().acl_catalog, &args(&command.encoded).collect::<Vec<_>>());
            if keys.is_empty() && command.slot.is_some() {
                return false;
            }
            argv.extend(keys);
        }
        if argv.len() == 1 || Rc::ptr_eq(&source, importing_node) {
            return true;
        }
        let reply = source.links.call_as_service(self.key.db, &command_bytes(&argv)).await.unwrap_or_default();
        matches!(Redirect::parse(&reply, &source.address), Some(Redirect::Ask(_) | Redirect::Moved(..)))
    }

    /// Returns a connection to `node` that has the transaction's earlier commands queued. On a new connection, replays those commands.
    async fn prepare_node_link(&mut self, node: &Rc<ClusterNode>) -> CommandResult<Result<DedicatedLink, Redirect>> {
        match self.state.node_link.take() {
            Some((old, node_link)) if Rc::ptr_eq(&old, node) => return Ok(Ok(node_link)),
            Some((old, node_link)) if !self.state.has_link_state => old.links.dedicated.reset_and_put_back(node_link),
            _ => {}
        }
        // Any `WATCH` was lost with the previous upstream connection.
        self.state.is_watch_lost |= self.state.is_watching;
        let mut node_link = match node.links.dedicated.take(self.key, DedicatedUse::ClusterNode(self.holder)).await {
            Ok(node_link) => node_link,
            Err(_) if node.links.is_former() => return Ok(Err(Redirect::NotMaster)),
            // Close the connection: pipelined commands must not run outside their transaction.
            Err(DedicatedLinkError::Refused(line)) if is_max_clients_error(&line) => {
                self.out.send_reply(&error_reply(&String::from_utf8_lossy(&line)));
                return Err(CommandError::Closed);
            }
            Err(_) => return Err(CommandError::Closed),
        };
        let state_commands = self.state_commands.commands().clone();
        self.state.has_link_state |= !state_commands.is_empty();
        state_commands.iter().for_each(|command| node_link.queue_request(command));
        for _ in &state_commands {
            node_link.stream_next_reply(&mut |_, _| ()).await?;
        }
        if !self.state.is_open {
            return Ok(Ok(node_link));
        }
        // `ASKING` before `MULTI` holds for the whole transaction.
        if self.state.importing_node.is_some() {
            node_link.request(ASKING_COMMAND).await?;
        }
        if node_link.request(MULTI_COMMAND).await?.starts_with(b"-") {
            return Err(CommandError::Closed);
        }
        self.state.queued_commands.iter().for_each(|command| node_link.queue_command(command));
        for _ in 0..self.state.queued_commands.len() {
            let error = node_link.stream_next_reply(&mut |_, _| ()).await?;
            let Some(error) = error else { continue };
            match Redirect::parse(&error, &node.address) {
                Some(redirect) if !self.state.is_for_other_slot(&redirect, None) => return Ok(Err(redirect)),
                _ => self.state.is_aborted = true,
            }
        }
        if self.state.is_aborted {
            node_link.request(ABORT_TRANSACTION_COMMAND).await?;
        }
        Ok(Ok(node_link))
    }
}

impl Transaction {
    /// Opens a transaction without a node. It continues on one when a command has to be queued there.
    pub(super) fn begin_locally() -> Transaction {
        Transaction { is_open: true, ..Transaction::default() }
    }

    pub(super) fn is_local(&self) -> bool {
        self.is_open && self.node_link.is_none() && !self.is_watching && !self.is_aborted
    }

    /// Queues `encoded` without a node. Returns `false` if it would be rejected, or would change the state of the link.
    pub(super) fn queue_locally(&mut self, cluster: &Cluster, encoded: &[u8]) -> bool {
        let command = self.prepare_command(cluster, encoded.to_vec());
        let is_queued = command.rejection_error.is_none()
            && !(self.has_link_state || command.is_malformed || command.may_span_slots)
            && command.slot.is_none_or(|slot| Some(slot) == self.slot)
            && matches!(command.effect, ConnectionEffect::None | ConnectionEffect::Unwatch)
            && self.local_bytes + encoded.len() <= LOCAL_TRANSACTION_MAX_BYTES;
        if is_queued {
            self.local_bytes += encoded.len();
            self.queued_commands.push(command.encoded);
        }
        is_queued
    }

    /// The commands from `MULTI` to `exec`, their slot, and the number of replies before that to `exec`.
    pub(super) fn encode_with_exec(&self, exec: &[u8]) -> (Vec<u8>, Option<Slot>, usize) {
        ([MULTI_COMMAND, &self.queued_commands.concat(), exec].concat(), self.slot, self.queued_commands.len() + 1)
    }

    /// The keys that the transaction may read if `commands` end with its `EXEC`, and otherwise none.
    pub(super) fn keys_read_by_exec(&self, cluster: &Cluster, commands: &[TransactionCommand]) -> Vec<Vec<u8>> {
        if commands.last().is_none_or(|command| !command.is_exec()) {
            return Vec::new();
        }
        let known = cluster.upstream_info();
        let may_read = |name: &&[u8]| {
            known.table.find(name).is_some_and(|entry| entry.is_readonly() || entry.handling == Handling::Script)
        };
        let all = self.queued_commands.iter().chain(commands.iter().map(|command| &command.encoded));
        let reads =
            all.map(|command| args(command).collect::<Vec<_>>()).filter(|argv| argv.first().is_some_and(may_read));
        reads.flat_map(|argv| command_keys(&known.acl_catalog, &argv)).map(<[u8]>::to_vec).collect()
    }

    pub(super) fn is_open_after_commands(&self, commands: &[TransactionCommand]) -> bool {
        commands.iter().fold(self.is_open, |is_open, command| {
            command.effect == ConnectionEffect::Multi || (is_open && !command.ends_transaction())
        })
    }

    pub(super) fn prepare_command(&mut self, cluster: &Cluster, encoded: Vec<u8>) -> TransactionCommand {
        let command = TransactionCommand::new(&cluster.upstream_info(), encoded);
        self.slot = self.slot.or(command.slot);
        self.has_link_state |= command.changes_link;
        command
    }

    /// Whether `redirect`, the reply to a command with `slot`, names a key that cannot join this transaction on any node.
    fn is_for_other_slot(&self, redirect: &Redirect, slot: Option<Slot>) -> bool {
        let redirected = match redirect {
            Redirect::Moved(slot, _) => Some(*slot),
            Redirect::Ask(_) => slot,
            _ => None,
        };
        redirected.zip(self.slot).is_some_and(|(redirected, own)| redirected != own)
    }

    /// If neither `MULTI` nor `WATCH` is active, returns the upstream connection to its pool and yields `None`.
    pub(super) fn finish_if_inactive(self) -> Option<Transaction> {
        match self.node_link {
            _ if self.is_open || self.is_watching => return Some(self),
            Some((node, link)) if !self.has_link_state => node.links.dedicated.put_back(link),
            _ => {}
        }
        None
    }

    fn reset(&mut self) {
        *self = Transaction {
            node_link: self.node_link.take(),
            has_link_state: self.has_link_state,
            ..Transaction::default()
        };
    }

    /// Updates the transaction from the node's reply to one command. `reply` may be only the first bytes.
    fn record_reply(&mut self, command: &TransactionCommand, reply: &[u8]) {
        match (command.effect, reply.strip_prefix(b"-")) {
            (ConnectionEffect::Exec, Some(error)) if is_discarding_error(error) => self.reset(),
            (_, Some(error)) => self.is_aborted |= self.is_open && !is_non_aborting_error(error),
            (ConnectionEffect::Exec, None) => {
                let has_run = reply.starts_with(b"*") && !reply.starts_with(b"*-");
                let settings = std::mem::take(&mut self.queued_settings);
                self.reset();
                if has_run {
                    self.executed_settings = settings;
                }
            }
            (ConnectionEffect::Discard, None) => self.reset(),
            // An aborted transaction stores no more commands.
            _ if self.is_aborted => {}
            _ if self.is_open => {
                self.queued_commands.push(command.encoded.clone());
                self.queued_settings.extend(command.is_setting.then(|| command.encoded.clone()));
            }
            (ConnectionEffect::Multi, None) => self.is_open = true,
            (ConnectionEffect::Watch, None) => self.is_watching = true,
            (ConnectionEffect::Unwatch, None) => {
                self.is_watching = false;
                self.is_watch_lost = false;
            }
            _ => {}
        }
    }
}
