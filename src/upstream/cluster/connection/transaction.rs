//! `MULTI` and `WATCH` on a cluster. A transaction runs on one node. If its slot moves before `EXEC`, the commands are queued again on the
//! new node without the client noticing. If keys were watched, the transaction aborts as if one had changed.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Connection, Ended, route_of, slot_of};
use crate::commands::{Effect, Treatment, resolve};
use crate::domain::Resp;
use crate::protocol::args::{args, encode_command};
use crate::testing::injected_bug;
use crate::upstream::caller::call_over;
use crate::upstream::cluster::Node;
use crate::upstream::cluster::merge::Merge;
use crate::upstream::cluster::redirect::Redirect;
use crate::upstream::cluster::route::{Route, keys_of};
use crate::upstream::cluster::slot::Slot;
use crate::upstream::link::Sink;
use crate::upstream::own::OwnLink;

/// Pause before a retry after `TRYAGAIN` or `CLUSTERDOWN`.
const PAUSE: Duration = Duration::from_millis(20);
/// The error for a key in a different slot than the rest of the transaction.
const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// The error when no node has taken the transaction within `links.hold`.
const MOVING: &str = "TRYAGAIN the keys of this transaction are moving to another node; try again";
/// A `GET` without a key. The server rejects it, which makes `EXEC` abort the transaction.
const SPOILS: &[u8] = b"*1\r\n$3\r\nGET\r\n";
const ASKING: &[u8] = b"*1\r\n$6\r\nASKING\r\n";
const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
const DISCARD: &[u8] = b"*1\r\n$7\r\nDISCARD\r\n";
/// Enough of a reply to tell its kind.
const FIRST_MAX: usize = 32;

/// The queued commands and watch state of a cluster connection.
#[derive(Default)]
pub(super) struct Transaction {
    /// The slot of the first key.
    slot: Option<Slot>,
    leg: Option<(Rc<Node>, OwnLink)>,
    /// The node that an `ASK` has named.
    importer: Option<Rc<Node>>,
    /// `MULTI` was accepted.
    is_open: bool,
    /// The commands queued since `MULTI`.
    queued: Vec<Vec<u8>>,
    is_watching: bool,
    /// The link that held the watches was replaced, so a watched key may have changed unnoticed.
    is_void: bool,
    /// A command was rejected while being queued, so `EXEC` runs nothing.
    is_spoilt: bool,
    /// A command leaves state on the link, which must be reset before reuse.
    leaves_traces: bool,
}

impl Transaction {
    /// Whether `MULTI` has been accepted, and `EXEC` or `DISCARD` has not.
    pub(super) fn is_open(&self) -> bool {
        self.is_open
    }
}

/// Why a command cannot be part of a transaction: it spans several nodes or several slots.
enum Several {
    Nodes,
    Slots,
}

/// One command of a transaction.
struct TransactionStep {
    name: Vec<u8>,
    command: Vec<u8>,
    /// If set, the client gets this error and the transaction aborts.
    refusal: Option<String>,
}

impl Connection {
    /// Runs `command`, together with any buffered commands of the same transaction.
    pub(super) async fn transact(&mut self, command: Vec<u8>) -> Result<(), Ended> {
        self.settled().await?;
        let mut transaction = self.transaction.take().unwrap_or_default();
        let mut steps = vec![self.step(&mut transaction, command)];
        while opens(&steps, transaction.is_open)
            && let Some(command) = self.next_command().await?
        {
            steps.push(self.step(&mut transaction, command));
        }
        let incoming = self.incoming.clone();
        let closed = pin!(incoming.closed());
        let goes_on = tokio::select! {
            biased;
            ran = self.run(&mut transaction, &mut steps) => ran?,
            () = closed => return Err(Ended),
        };
        match goes_on {
            true => self.transaction = Some(transaction),
            false => {
                if let Some((node, leg)) = transaction.leg.take() {
                    match transaction.leaves_traces {
                        true => node.links.wash(leg),
                        false => node.links.give_back(leg),
                    }
                }
            }
        }
        Ok(())
    }

    fn step(&self, transaction: &mut Transaction, command: Vec<u8>) -> TransactionStep {
        let name = args(&command).next().unwrap_or_default().to_ascii_lowercase();
        let slot = slot_of(&self.cluster, &command);
        let is_apart = matches!((slot, transaction.slot), (Some(slot), Some(first)) if slot != first);
        let refusal = match self.is_for_several(&command) {
            _ if is_apart => Some(CROSS_SLOT.to_owned()),
            Some(Several::Slots) => Some(CROSS_SLOT.to_owned()),
            Some(Several::Nodes) => Some(format!(
                "ERR '{}' involves several nodes, but a transaction runs on one; send it outside of MULTI",
                name.escape_ascii()
            )),
            None => None,
        };
        if transaction.slot.is_none() && refusal.is_none() {
            transaction.slot = slot;
        }
        transaction.leaves_traces |= self.leaves_traces(&name, &command);
        TransactionStep { name, command, refusal }
    }

    /// Whether `command` needs several nodes or slots; `None` if one node can run it.
    fn is_for_several(&self, command: &[u8]) -> Option<Several> {
        let name = args(command).next().unwrap_or_default().to_ascii_lowercase();
        if matches!(&*name, b"auth" | b"hello" | b"select" | b"cluster" | b"monitor") || name.ends_with(b"subscribe") {
            return Some(Several::Nodes);
        }
        match route_of(&self.cluster, command)? {
            // Any one master's reply is acceptable.
            Route::Masters(Merge::Info | Merge::NotNil) => None,
            Route::Masters(_) | Route::Scan => Some(Several::Nodes),
            Route::Parts(..) => Some(Several::Slots),
            _ => None,
        }
    }

    fn leaves_traces(&self, name: &[u8], command: &[u8]) -> bool {
        let facts = self.cluster.facts();
        let Some(entry) = facts.table.find(name) else { return true };
        let effect = match entry.treatment {
            Treatment::Look(look) => resolve(look, &args(command).collect::<Vec<_>>()).1,
            _ => entry.effect,
        };
        let of_transaction = [Effect::Multi, Effect::Exec, Effect::Discard, Effect::Watch, Effect::Unwatch];
        name == b"client" || !(effect == Effect::None || of_transaction.contains(&effect))
    }

    /// Runs and answers `steps`, following redirects. Returns `false` if no transaction or watch remains.
    async fn run(&self, transaction: &mut Transaction, mut steps: &mut [TransactionStep]) -> Result<bool, Ended> {
        let until = Instant::now() + self.cluster.hold();
        while !steps.is_empty() {
            let node = self.node_for(transaction).ok_or(Ended)?;
            let (mut done, is_keyless) =
                (0, transaction.slot.is_none() && !steps.iter().any(|step| step.name == b"exec"));
            let tried = self.run_on(&node, transaction, steps, &mut done);
            let outcome = if is_keyless { self.cluster.unless_silent(&node, tried).await } else { Some(tried.await) };
            steps = &mut steps[done..];
            let Some(redirect) = outcome.transpose()?.flatten() else { continue };
            // Nothing has run: the link was closed together with its queued commands.
            transaction.importer = None;
            match redirect {
                _ if Instant::now() > until => steps = self.give_up(transaction, steps),
                Redirect::Moved(slot, address) => self.cluster.has_moved(slot, &address),
                Redirect::Ask(address) => transaction.importer = Some(self.cluster.importer(&address)),
                Redirect::TryAgain => tokio::time::sleep(PAUSE).await,
                Redirect::Down | Redirect::NoMaster => {
                    self.cluster.state().is_in_doubt();
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
        Ok(transaction.is_open || transaction.is_watching)
    }

    fn node_for(&self, transaction: &Transaction) -> Option<Rc<Node>> {
        let master = transaction.importer.clone().or_else(|| self.cluster.master_of(transaction.slot?));
        master.or_else(|| Some(transaction.leg.as_ref()?.0.clone())).or_else(|| self.cluster.home())
    }

    /// Rejects the first of `steps`, which aborts the transaction, and returns the others.
    fn give_up<'a>(
        &self,
        transaction: &mut Transaction,
        steps: &'a mut [TransactionStep],
    ) -> &'a mut [TransactionStep] {
        let Some((first, rest)) = steps.split_first_mut() else { return &mut [] };
        self.refuse(MOVING);
        transaction.queued.clear();
        match &*first.name {
            b"exec" | b"discard" => transaction.is_over(),
            _ => transaction.is_spoilt = transaction.is_open,
        }
        for step in rest.iter_mut().filter(|step| !matches!(&*step.name, b"exec" | b"discard")) {
            step.refusal = Some(MOVING.to_owned());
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
    ) -> Result<Option<Redirect>, Ended> {
        if transaction.importer.is_some() && transaction.is_watching && !self.have_left(node, transaction, steps).await
        {
            return Ok(Some(Redirect::TryAgain));
        }
        let mut leg = match self.leg_on(node, transaction).await? {
            Ok(leg) => leg,
            Err(redirect) => return Ok(Some(redirect)),
        };
        if transaction.importer.is_some() && !transaction.is_open {
            leg.ask(ASKING).await.map_err(|_| Ended)?;
        }
        let is_void = transaction.is_void && (transaction.is_open || steps.len() > 1);
        let comes_to_nothing = |step: &TransactionStep| is_void && step.name == b"exec";
        for step in steps {
            leg.push(match step {
                step if step.refusal.is_some() => SPOILS,
                step if comes_to_nothing(step) => DISCARD,
                step => &step.command,
            });
        }
        for step in steps {
            let mut first = None;
            let relayed = leg.relay(|piece, is_whole| {
                first.get_or_insert_with(|| piece[..piece.len().min(FIRST_MAX)].to_vec());
                if !comes_to_nothing(step) {
                    self.out.deliver(piece, u32::from(is_whole));
                }
            });
            let error = relayed.await.map_err(|_| Ended)?;
            if let Some(redirect) = error.as_ref().and_then(|line| Redirect::read(line, &node.address)).filter(|_| !injected_bug("transaction-redirect-reaches-client")) {
                return Ok(Some(redirect));
            }
            match (&error, &step.refusal) {
                (Some(_), Some(refusal)) => self.refuse(refusal),
                (Some(line), None) => self.answer(line),
                (None, _) if comes_to_nothing(step) => self.answer(self.nothing()),
                (None, _) => {}
            }
            *done += 1;
            transaction.took(step, error.as_deref().or(first.as_deref()).unwrap_or_default());
        }
        transaction.leg = Some((node.clone(), leg));
        Ok(None)
    }

    /// Whether the slot's master would redirect every key of `steps` too. An `ASK` for a watched key says nothing about other keys. The
    /// importing node ignores watched keys when it checks that a transaction's keys have arrived, so it could create a second copy of a
    /// key.
    async fn have_left(&self, importer: &Rc<Node>, transaction: &Transaction, steps: &[TransactionStep]) -> bool {
        let Some(source) = transaction.slot.and_then(|slot| self.cluster.master_of(slot)) else { return false };
        let mut words: Vec<&[u8]> = vec![b"EXISTS"];
        for step in steps.iter().filter(|step| step.refusal.is_none()) {
            let keys = keys_of(&self.cluster.facts().catalog, &args(&step.command).collect::<Vec<_>>());
            if keys.is_empty() && slot_of(&self.cluster, &step.command).is_some() {
                return false;
            }
            words.extend(keys);
        }
        if words.len() == 1 || Rc::ptr_eq(&source, importer) {
            return true;
        }
        let mut request = Vec::new();
        encode_command(&words, &mut request);
        let link = source.links.pick(&source.links.service_pool(self.key.db));
        let reply = call_over(source.links.clone(), link, &request).await.unwrap_or_default();
        matches!(Redirect::read(&reply, &source.address), Some(Redirect::Ask(_) | Redirect::Moved(..)))
    }

    /// The nil reply of `EXEC` when a watched key has changed.
    fn nothing(&self) -> &'static [u8] {
        if self.key.resp == Resp::V3 { b"_\r\n" } else { b"*-1\r\n" }
    }

    /// Returns a link to `node` on which all commands so far are queued. Replays them if the link is new.
    async fn leg_on(&self, node: &Rc<Node>, transaction: &mut Transaction) -> Result<Result<OwnLink, Redirect>, Ended> {
        match transaction.leg.take() {
            Some((old, leg)) if Rc::ptr_eq(&old, node) => return Ok(Ok(leg)),
            Some((old, leg)) if !transaction.leaves_traces => old.links.wash(leg),
            _ => {}
        }
        // The watches ended with the old link.
        transaction.is_void |= transaction.is_watching;
        let mut leg = match node.links.take_leg(&self.key).await {
            Ok(leg) => leg,
            Err(_) if node.links.is_former() => return Ok(Err(Redirect::NoMaster)),
            // Close the connection: pipelined commands must not run outside their transaction.
            Err(_) => return Err(Ended),
        };
        if !transaction.is_open {
            return Ok(Ok(leg));
        }
        // `ASKING` before `MULTI` holds for the whole transaction.
        if transaction.importer.is_some() {
            leg.ask(ASKING).await.map_err(|_| Ended)?;
        }
        if leg.ask(MULTI).await.map_err(|_| Ended)?.starts_with(b"-") {
            return Err(Ended);
        }
        transaction.queued.iter().for_each(|command| leg.push(command));
        for _ in 0..transaction.queued.len() {
            let error = leg.relay(|_, _| ()).await.map_err(|_| Ended)?;
            if let Some(redirect) = error.and_then(|line| Redirect::read(&line, &node.address)) {
                return Ok(Err(redirect));
            }
        }
        if transaction.is_spoilt {
            leg.ask(SPOILS).await.map_err(|_| Ended)?;
        }
        Ok(Ok(leg))
    }
}

/// Whether the transaction is still open after `steps`.
fn opens(steps: &[TransactionStep], is_open: bool) -> bool {
    steps.iter().fold(is_open, |is_open, step| match &*step.name {
        b"multi" => true,
        b"exec" | b"discard" => false,
        _ => is_open,
    })
}

impl Transaction {
    fn is_over(&mut self) {
        *self = Transaction { leg: self.leg.take(), leaves_traces: self.leaves_traces, ..Transaction::default() };
    }

    /// Updates the state after the node has answered `step`. `reply` may be only the start of the frame.
    fn took(&mut self, step: &TransactionStep, reply: &[u8]) {
        let is_refused = reply.first() == Some(&b'-');
        match &*step.name {
            b"multi" if !is_refused => self.is_open = true,
            b"exec" if !is_refused || reply.starts_with(b"-EXECABORT") => {
                self.is_over();
            }
            b"discard" if !is_refused => self.is_over(),
            b"watch" if !is_refused && !self.is_open => self.is_watching = true,
            b"unwatch" if !is_refused && !self.is_open => (self.is_watching, self.is_void) = (false, false),
            _ if self.is_open && reply.starts_with(b"+QUEUED") => self.queued.push(step.command.clone()),
            // Redis rejects these inside MULTI without aborting the transaction.
            b"multi" | b"watch" => {}
            _ => self.is_spoilt |= self.is_open && is_refused,
        }
    }
}
