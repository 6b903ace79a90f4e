//! `MULTI` and `WATCH` on a cluster. A transaction runs on one node. If its slot moves before `EXEC`, the commands are queued again on the
//! new node without the client noticing. If keys were watched, the transaction aborts as if one had changed.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use super::output::{ConnectionClosed, ConnectionOutput};
use crate::cluster::merge::MergeStrategy;
use crate::cluster::nodes::{Cluster, Node};
use crate::cluster::redirect::Redirect;
use crate::cluster::route::{KnownCommands, Route, keys_of, route, scan_frame};
use crate::cluster::slot::Slot;
use crate::connect::LinkKey;
use crate::link::Sink;
use crate::link::dedicated::DedicatedLink;
use crate::links::dedicated::DedicatedUse;
use crate::wire::{ASKING, encoded};
use lockgate_core::domain::Resp;
use lockgate_core::testing::injected_bug;
use lockgate_resp::commands::{ConnectionEffect, Handling, resolve};
use lockgate_resp::protocol::args::args;

/// Pause before a retry after `TRYAGAIN` or `CLUSTERDOWN`.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The error for a key in a different slot than the rest of the transaction.
const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// The error when no node has taken the transaction within `links.hold`.
const SLOT_MOVING_ERROR: &str = "TRYAGAIN the keys of this transaction are moving to another node; try again";
/// A `GET` without a key. The server rejects it, which makes `EXEC` abort the transaction.
const INVALID_COMMAND: &[u8] = b"*1\r\n$3\r\nGET\r\n";
const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
const DISCARD: &[u8] = b"*1\r\n$7\r\nDISCARD\r\n";
/// Enough of a reply to tell its kind.
const REPLY_PREFIX_BYTES: usize = 32;

/// The queued commands and watch state of a cluster connection.
#[derive(Default)]
pub(super) struct Transaction {
    /// The slot of the first key.
    slot: Option<Slot>,
    node_link: Option<(Rc<Node>, DedicatedLink)>,
    /// The node that an `ASK` has named.
    importing_node: Option<Rc<Node>>,
    /// `MULTI` was accepted.
    is_open: bool,
    /// The commands queued since `MULTI`.
    queued: Vec<Vec<u8>>,
    is_watching: bool,
    /// The link that held the watches was replaced, so a watched key may have changed unnoticed.
    is_watch_lost: bool,
    /// A command was rejected while being queued, so `EXEC` runs nothing.
    is_aborted: bool,
    /// A command leaves state on the link, which must be reset before reuse.
    needs_reset: bool,
}

/// Why a command cannot be part of a transaction: it spans several nodes or several slots.
enum Spans {
    Nodes,
    Slots,
}

/// One command of a transaction.
pub(super) struct TransactionStep {
    name: Vec<u8>,
    command: Vec<u8>,
    /// If set, the client gets this error and the transaction aborts.
    refusal: Option<String>,
}

/// Runs the steps of a transaction for a connection with the settings `key`, and writes their replies to `out`.
pub(super) struct TransactionRunner<'a> {
    pub cluster: &'a Rc<Cluster>,
    pub key: &'a LinkKey,
    pub out: &'a ConnectionOutput,
}

impl TransactionRunner<'_> {
    /// Runs and answers `steps`, following redirects.
    pub(super) async fn run(
        &self,
        transaction: &mut Transaction,
        mut steps: &mut [TransactionStep],
    ) -> Result<(), ConnectionClosed> {
        let until = Instant::now() + self.cluster.hold_timeout();
        while !steps.is_empty() {
            let node = self.node_for(transaction).ok_or(ConnectionClosed)?;
            let (mut done, is_keyless) =
                (0, transaction.slot.is_none() && !steps.iter().any(|step| step.name == b"exec"));
            let attempt = self.run_on(&node, transaction, steps, &mut done);
            let outcome =
                if is_keyless { self.cluster.unless_silent(&node, attempt).await } else { Some(attempt.await) };
            steps = &mut steps[done..];
            let Some(redirect) = outcome.transpose()?.flatten() else { continue };
            // Nothing has run: the link was closed together with its queued commands.
            transaction.importing_node = None;
            match redirect {
                _ if Instant::now() > until => steps = self.abort_first_step(transaction, steps),
                Redirect::Moved(slot, address) => self.cluster.record_moved(slot, &address),
                Redirect::Ask(address) => transaction.importing_node = Some(self.cluster.mark_importing(&address)),
                Redirect::TryAgain => tokio::time::sleep(RETRY_PAUSE).await,
                Redirect::ClusterDown | Redirect::NotMaster => {
                    self.cluster.state.mark_map_suspect();
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
        Ok(())
    }

    fn node_for(&self, transaction: &Transaction) -> Option<Rc<Node>> {
        let master = transaction.importing_node.clone().or_else(|| self.cluster.master_of(transaction.slot?));
        master.or_else(|| Some(transaction.node_link.as_ref()?.0.clone())).or_else(|| self.cluster.default_node())
    }

    /// Rejects the first of `steps`, which aborts the transaction, and returns the others.
    fn abort_first_step<'a>(
        &self,
        transaction: &mut Transaction,
        steps: &'a mut [TransactionStep],
    ) -> &'a mut [TransactionStep] {
        let Some((first, rest)) = steps.split_first_mut() else { return &mut [] };
        self.out.send_error(SLOT_MOVING_ERROR);
        transaction.queued.clear();
        match &*first.name {
            b"exec" | b"discard" => transaction.reset(),
            _ => transaction.is_aborted = transaction.is_open,
        }
        for step in rest.iter_mut().filter(|step| !matches!(&*step.name, b"exec" | b"discard")) {
            step.refusal = Some(SLOT_MOVING_ERROR.to_owned());
        }
        rest
    }

    /// Sends `steps` to `node` and answers them up to the first redirect. `done` counts the answers.
    async fn run_on(
        &self,
        node: &Rc<Node>,
        transaction: &mut Transaction,
        steps: &[TransactionStep],
        done: &mut usize,
    ) -> Result<Option<Redirect>, ConnectionClosed> {
        if transaction.importing_node.is_some()
            && transaction.is_watching
            && !self.check_keys_migrated(node, transaction, steps).await
        {
            return Ok(Some(Redirect::TryAgain));
        }
        let mut node_link = match self.prepare_link_on(node, transaction).await? {
            Ok(node_link) => node_link,
            Err(redirect) => return Ok(Some(redirect)),
        };
        if transaction.importing_node.is_some() && !transaction.is_open {
            node_link.request(ASKING).await?;
        }
        let is_watch_lost = transaction.is_watch_lost && (transaction.is_open || steps.len() > 1);
        let is_cancelled_exec = |step: &TransactionStep| is_watch_lost && step.name == b"exec";
        for step in steps {
            node_link.push(match step {
                step if step.refusal.is_some() => INVALID_COMMAND,
                step if is_cancelled_exec(step) => DISCARD,
                step => &step.command,
            });
        }
        for step in steps {
            let mut first = None;
            let relayed = node_link.relay_reply(|piece, is_complete| {
                first.get_or_insert_with(|| piece[..piece.len().min(REPLY_PREFIX_BYTES)].to_vec());
                if !is_cancelled_exec(step) {
                    self.out.deliver(piece, u32::from(is_complete));
                }
            });
            let error = relayed.await?;
            if let Some(redirect) = error
                .as_ref()
                .and_then(|line| Redirect::parse(line, &node.address))
                .filter(|_| !injected_bug("transaction-redirect-reaches-client"))
            {
                return Ok(Some(redirect));
            }
            match (&error, &step.refusal) {
                (Some(_), Some(refusal)) => self.out.send_error(refusal),
                (Some(line), None) => self.out.send_reply(line),
                (None, _) if is_cancelled_exec(step) => self.out.send_reply(self.aborted_exec_reply()),
                (None, _) => {}
            }
            *done += 1;
            transaction.record_reply(step, error.as_deref().or(first.as_deref()).unwrap_or_default());
        }
        transaction.node_link = Some((node.clone(), node_link));
        Ok(None)
    }

    /// Whether the slot's master would redirect every key of `steps` too. An `ASK` for a watched key says nothing about other keys. The
    /// importing node ignores watched keys when it checks that a transaction's keys have arrived, so it could create a second copy of a
    /// key.
    async fn check_keys_migrated(
        &self,
        importing_node: &Rc<Node>,
        transaction: &Transaction,
        steps: &[TransactionStep],
    ) -> bool {
        let Some(source) = transaction.slot.and_then(|slot| self.cluster.master_of(slot)) else { return false };
        let mut argv: Vec<&[u8]> = vec![b"EXISTS"];
        for step in steps.iter().filter(|step| step.refusal.is_none()) {
            let keys = keys_of(&self.cluster.upstream_info().catalog, &args(&step.command).collect::<Vec<_>>());
            if keys.is_empty() && slot_of(self.cluster, &step.command).is_some() {
                return false;
            }
            argv.extend(keys);
        }
        if argv.len() == 1 || Rc::ptr_eq(&source, importing_node) {
            return true;
        }
        let reply = source.links.call_as_service(self.key.db, &encoded(&argv)).await.unwrap_or_default();
        matches!(Redirect::parse(&reply, &source.address), Some(Redirect::Ask(_) | Redirect::Moved(..)))
    }

    /// The nil reply of `EXEC` when a watched key has changed.
    fn aborted_exec_reply(&self) -> &'static [u8] {
        if self.key.resp == Resp::V3 { b"_\r\n" } else { b"*-1\r\n" }
    }

    /// Returns a link to `node` on which all commands so far are queued. Replays them if the link is new.
    async fn prepare_link_on(
        &self,
        node: &Rc<Node>,
        transaction: &mut Transaction,
    ) -> Result<Result<DedicatedLink, Redirect>, ConnectionClosed> {
        match transaction.node_link.take() {
            Some((old, node_link)) if Rc::ptr_eq(&old, node) => return Ok(Ok(node_link)),
            Some((old, node_link)) if !transaction.needs_reset => old.links.reset_and_return(node_link),
            _ => {}
        }
        // The watches ended with the old link.
        transaction.is_watch_lost |= transaction.is_watching;
        let mut node_link = match node.links.dedicated.take(self.key, DedicatedUse::ClusterNode).await {
            Ok(node_link) => node_link,
            Err(_) if node.links.is_former() => return Ok(Err(Redirect::NotMaster)),
            // Close the connection: pipelined commands must not run outside their transaction.
            Err(_) => return Err(ConnectionClosed),
        };
        if !transaction.is_open {
            return Ok(Ok(node_link));
        }
        // `ASKING` before `MULTI` holds for the whole transaction.
        if transaction.importing_node.is_some() {
            node_link.request(ASKING).await?;
        }
        if node_link.request(MULTI).await?.starts_with(b"-") {
            return Err(ConnectionClosed);
        }
        transaction.queued.iter().for_each(|command| node_link.push(command));
        for _ in 0..transaction.queued.len() {
            let error = node_link.relay_reply(|_, _| ()).await?;
            if let Some(redirect) = error.and_then(|line| Redirect::parse(&line, &node.address)) {
                return Ok(Err(redirect));
            }
        }
        if transaction.is_aborted {
            node_link.request(INVALID_COMMAND).await?;
        }
        Ok(Ok(node_link))
    }
}

impl Transaction {
    /// Whether `MULTI` has been accepted, and `EXEC` or `DISCARD` has not.
    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }

    pub(super) fn is_open_after(&self, steps: &[TransactionStep]) -> bool {
        steps.iter().fold(self.is_open, |is_open, step| match &*step.name {
            b"multi" => true,
            b"exec" | b"discard" => false,
            _ => is_open,
        })
    }

    pub(super) fn prepare_step(&mut self, cluster: &Cluster, command: Vec<u8>) -> TransactionStep {
        let name = args(&command).next().unwrap_or_default().to_ascii_lowercase();
        let slot = slot_of(cluster, &command);
        let is_cross_slot = matches!((slot, self.slot), (Some(slot), Some(first)) if slot != first);
        let refusal = match command_span(cluster, &command) {
            _ if is_cross_slot => Some(CROSS_SLOT.to_owned()),
            Some(Spans::Slots) => Some(CROSS_SLOT.to_owned()),
            Some(Spans::Nodes) => Some(format!(
                "ERR '{}' involves several nodes, but a transaction runs on one; send it outside of MULTI",
                name.escape_ascii()
            )),
            None => None,
        };
        if self.slot.is_none() && refusal.is_none() {
            self.slot = slot;
        }
        self.needs_reset |= changes_link_state(cluster, &name, &command);
        TransactionStep { name, command, refusal }
    }

    /// Gives the link back and returns `None` if neither a transaction nor a watch remains.
    pub(super) fn finish_if_inactive(self) -> Option<Transaction> {
        match self.node_link {
            _ if self.is_open || self.is_watching => return Some(self),
            Some((node, link)) if self.needs_reset => node.links.reset_and_return(link),
            Some((node, link)) => node.links.return_dedicated(link),
            None => {}
        }
        None
    }

    fn reset(&mut self) {
        *self =
            Transaction { node_link: self.node_link.take(), needs_reset: self.needs_reset, ..Transaction::default() };
    }

    /// Updates the state after the node has answered `step`. `reply` may be only the start of the frame.
    fn record_reply(&mut self, step: &TransactionStep, reply: &[u8]) {
        let is_refused = reply.first() == Some(&b'-');
        match &*step.name {
            b"multi" if !is_refused => self.is_open = true,
            b"exec" if !is_refused || reply.starts_with(b"-EXECABORT") => {
                self.reset();
            }
            b"discard" if !is_refused => self.reset(),
            b"watch" if !is_refused && !self.is_open => self.is_watching = true,
            b"unwatch" if !is_refused && !self.is_open => (self.is_watching, self.is_watch_lost) = (false, false),
            _ if self.is_open && reply.starts_with(b"+QUEUED") => self.queued.push(step.command.clone()),
            // Redis rejects these inside MULTI without aborting the transaction.
            b"multi" | b"watch" => {}
            _ => self.is_aborted |= self.is_open && is_refused,
        }
    }
}

/// The route of a complete command.
fn route_of(cluster: &Cluster, command: &[u8]) -> Option<Route> {
    let (upstream_info, frame) = (cluster.upstream_info(), scan_frame(command)?);
    Some(route(&KnownCommands { table: &upstream_info.table, catalog: &upstream_info.catalog }, command, &frame))
}

/// The slot of a command's keys.
fn slot_of(cluster: &Cluster, command: &[u8]) -> Option<Slot> {
    match route_of(cluster, command)? {
        Route::Slot(slot) => Some(slot),
        Route::Split(parts, _) => parts.first().map(|(slot, _)| *slot),
        _ => None,
    }
}

/// Whether `command` needs several nodes or slots; `None` if one node can run it.
fn command_span(cluster: &Cluster, command: &[u8]) -> Option<Spans> {
    let name = args(command).next().unwrap_or_default().to_ascii_lowercase();
    if matches!(&*name, b"auth" | b"hello" | b"select" | b"cluster" | b"monitor") || name.ends_with(b"subscribe") {
        return Some(Spans::Nodes);
    }
    match route_of(cluster, command)? {
        // Any one master's reply is acceptable.
        Route::AllMasters(MergeStrategy::Info | MergeStrategy::AnyNonNil) => None,
        Route::AllMasters(_) | Route::Scan => Some(Spans::Nodes),
        Route::Split(..) => Some(Spans::Slots),
        _ => None,
    }
}

fn changes_link_state(cluster: &Cluster, name: &[u8], command: &[u8]) -> bool {
    let upstream_info = cluster.upstream_info();
    let Some(entry) = upstream_info.table.find(name) else { return true };
    let effect = match entry.handling {
        Handling::ByArgs(rule) => resolve(rule, &args(command).collect::<Vec<_>>()).1,
        _ => entry.effect,
    };
    let transaction_effects = [
        ConnectionEffect::Multi,
        ConnectionEffect::Exec,
        ConnectionEffect::Discard,
        ConnectionEffect::Watch,
        ConnectionEffect::Unwatch,
    ];
    name == b"client" || !(effect == ConnectionEffect::None || transaction_effects.contains(&effect))
}
