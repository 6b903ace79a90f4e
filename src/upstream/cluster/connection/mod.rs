//! A stateful connection to the whole cluster, used as a session's dedicated link or as the watch link. It is a task on the same worker
//! that acts as a server at the other end of an in-memory pipe.
//!
//! Stateless commands use shared links. Commands that can block or leave state on a link use links dedicated to this connection.
//! Transactions and subscriptions each use one node ([`transaction`], [`subscriptions`]).

mod asked;
mod ears;
mod out;
mod transaction;

use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, PoisonError};

use bytes::BytesMut;
use futures_util::future::join_all;

pub(super) use self::asked::AskedOfClient;
use self::ears::ClusterEars;
use self::out::{NodeHearer, Out};
use self::transaction::Transaction;
use super::bell::{Bell, ConnectionWish};
use super::route::{KnownCommands, Route, frame_of, route};
use super::state::ClusterState;
use super::stream::{Patience, Stream};
use super::{Cluster, Node};
use crate::commands::{Effect, Treatment, Why, resolve};
use crate::domain::Resp;
use crate::observe::fault::caught;
use crate::protocol::args::{args, encode_command};
use crate::protocol::frame;
use crate::protocol::inline;
use crate::protocol::request::{RequestLimits, RequestScanner};
use crate::upstream::dial::{Credentials, Dialled, Identity, LinkKey};
use crate::upstream::link::Sink;
use crate::upstream::own::OwnLink;
use crate::upstream::pipe::{Flow, pipe};
use crate::upstream::socket::Socket;

/// Pending replies above which the connection stops reading commands.
const OWED_MAX: usize = 1024;
/// Size limit of one argument. Commands are buffered completely before they are routed.
const HELD_MAX: usize = 512 << 20;
/// Maximum databases, other than the current one, in which keys stay tracked.
const PARKED_MAX: usize = 16;

/// The error that ends a cluster connection's task.
struct Ended;

/// Opens a cluster connection with the identity, database and protocol of `key`.
pub(super) fn open(cluster: &Rc<Cluster>, key: LinkKey, patience: Patience) -> Dialled {
    let (ours, theirs) = pipe();
    let number = cluster.state().next_connection();
    let bell = Arc::new(Bell::default());
    let registered = RegisteredConnection::new(cluster.state().clone(), number, bell.clone());
    let out = Out::new(theirs.outgoing.clone());
    let shared = Stream::over_shared(cluster.clone(), key.clone(), crate::upstream::pools::Lane::Data, patience);
    let connection = Connection {
        ears: ClusterEars::new(cluster.clone(), out.clone(), patience),
        cluster: cluster.clone(),
        key,
        patience,
        incoming: theirs.incoming.clone(),
        sink: out.clone(),
        out,
        input: BytesMut::new(),
        scanner: RequestScanner::new(),
        shared,
        own: None,
        parked: Vec::new(),
        preamble: None,
        transaction: None,
        bell,
        number,
    };
    tokio::task::spawn_local(async move {
        let _registered = registered;
        let _ = caught(connection.serve()).await;
        theirs.close();
    });
    let (reader, writer) = Socket::Pipe(ours).split();
    Dialled { upstream_id: number, ..Dialled::unasked(reader, writer) }
}

/// Keeps the connection registered for `CLIENT KILL` and `CLIENT UNBLOCK` until it is dropped.
struct RegisteredConnection {
    state: Arc<ClusterState>,
    number: u64,
}

impl RegisteredConnection {
    fn new(state: Arc<ClusterState>, number: u64, bell: Arc<Bell>) -> RegisteredConnection {
        state.connections.lock().unwrap_or_else(PoisonError::into_inner).insert(number, bell);
        RegisteredConnection { state, number }
    }
}

impl Drop for RegisteredConnection {
    fn drop(&mut self) {
        self.state.connections.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.number);
    }
}

struct Connection {
    cluster: Rc<Cluster>,
    key: LinkKey,
    patience: Patience,
    incoming: Flow,
    out: Rc<Out>,
    sink: Rc<dyn Sink>,
    input: BytesMut,
    scanner: RequestScanner,
    /// For commands that neither block nor leave state on a link.
    shared: Rc<Stream>,
    /// For all other commands.
    own: Option<Rc<Stream>>,
    /// The streams from before a `SELECT` or `AUTH`. They stay open, because nodes send invalidations on the links that read the keys.
    parked: Vec<(LinkKey, Rc<Stream>)>,
    /// The `CLIENT TRACKING` command that starts each dedicated link. While it is set, all commands use dedicated links.
    preamble: Option<Vec<u8>>,
    transaction: Option<Transaction>,
    ears: ClusterEars,
    bell: Arc<Bell>,
    number: u64,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.ears.close();
        if let Some(own) = self.own.take() {
            own.ends();
        }
    }
}

/// Commands that cannot apply to several servers at once, each with the advice for the error reply.
const REFUSED: [(&str, &str); 9] = [
    ("sync", "a cluster has no single replication stream"),
    ("psync", "a cluster has no single replication stream"),
    ("replconf", "a cluster has no single replication stream"),
    ("failover", "connect to the node directly"),
    ("replicaof", "connect to the node directly"),
    ("slaveof", "connect to the node directly"),
    ("shutdown", "connect to the node that you want to stop"),
    ("migrate", "use redis-cli --cluster reshard"),
    ("module", "load modules in each node's configuration"),
];

impl Connection {
    async fn serve(mut self) -> Result<(), Ended> {
        loop {
            while let Some(command) = self.next_command().await? {
                self.obey(command).await?;
            }
            self.take_in().await?;
        }
    }

    /// Takes the next complete command from the input buffer, converted to multibulk form.
    async fn next_command(&mut self) -> Result<Option<Vec<u8>>, Ended> {
        const LIMITS: RequestLimits =
            RequestLimits { args_max: i32::MAX as u64, bulk_max: HELD_MAX as u64, unauthenticated: false };
        loop {
            let frame = match self.scanner.advance(&self.input, &LIMITS) {
                Ok(Some(frame)) => frame,
                Ok(None) => return Ok(None),
                Err(error) => {
                    let mut line = Vec::new();
                    error.encode(&mut line);
                    self.settled().await?;
                    self.answer(&line);
                    return Err(Ended);
                }
            };
            let command = self.input.split_to(frame.len);
            if frame.args == 0 {
                continue;
            }
            if frame.is_multibulk {
                return Ok(Some(command.to_vec()));
            }
            let words = inline::split(&command).unwrap_or_default();
            let mut whole = Vec::new();
            encode_command(&words, &mut whole);
            return Ok(Some(whole));
        }
    }

    /// Waits for more input or handles one control request.
    async fn take_in(&mut self) -> Result<(), Ended> {
        tokio::select! {
            biased;
            wish = self.bell.rung() => self.fulfil(wish).await,
            () = self.out.is_lost() => Err(Ended),
            came = self.incoming.take() => {
                self.input.extend_from_slice(&came.ok_or(Ended)?);
                Ok(())
            }
        }
    }

    /// Waits until all pending replies have arrived, and handles control requests meanwhile.
    async fn settled(&mut self) -> Result<(), Ended> {
        while self.owed() > 0 {
            let incoming = self.incoming.clone();
            let closed = pin!(incoming.closed());
            tokio::select! {
                biased;
                () = self.out.came() => {}
                () = self.out.is_lost() => return Err(Ended),
                wish = self.bell.rung() => self.fulfil(wish).await?,
                () = closed => return Err(Ended),
            }
        }
        Ok(())
    }

    fn owed(&self) -> usize {
        self.shared.owed() + self.own.as_ref().map_or(0, |own| own.owed())
    }

    /// Executes a `CLIENT KILL` or `CLIENT UNBLOCK` that addresses this connection.
    async fn fulfil(&mut self, wish: ConnectionWish) -> Result<(), Ended> {
        match wish {
            ConnectionWish::End(ended) => {
                if let Some(own) = self.own.take() {
                    own.ends_upstream().await;
                }
                let _ = ended.send(());
                Err(Ended)
            }
            ConnectionWish::Unblock { with_error, answer } => {
                let was_blocked = match &self.own {
                    Some(own) => own.unblocks(with_error).await,
                    None => false,
                };
                let _ = answer.send(was_blocked);
                Ok(())
            }
        }
    }

    fn answer(&self, reply: &[u8]) {
        self.out.deliver(reply, 1);
        self.out.flush();
    }

    fn refuse(&self, text: impl AsRef<str>) {
        let mut line = Vec::new();
        frame::error(text.as_ref(), &mut line);
        self.answer(&line);
    }

    async fn obey(&mut self, command: Vec<u8>) -> Result<(), Ended> {
        if self.transaction.as_ref().is_some_and(Transaction::is_open) {
            return self.transact(command).await;
        }
        let facts = self.cluster.facts();
        let words: Vec<&[u8]> = args(&command).collect();
        let Some(entry) = words.first().and_then(|name| facts.table.find(name)) else {
            return self.run_alone(&command).await;
        };
        if let Some(refusal) = self.refusal_of(&entry.name) {
            self.settled().await?;
            self.refuse(refusal);
            return Ok(());
        }
        let (treatment, effect) = match entry.treatment {
            Treatment::Look(look) => resolve(look, &words),
            treatment => (treatment, entry.effect),
        };
        let is_fit = entry.takes(words.len());
        match (&*entry.name, effect) {
            ("ping", _) if self.key.resp == Resp::V2 && self.ears.are_open() => {
                self.settled().await?;
                let mut pong = b"*2\r\n$4\r\npong\r\n".to_vec();
                frame::bulk(words.get(1).copied().unwrap_or_default(), &mut pong);
                self.answer(&pong);
                Ok(())
            }
            ("multi" | "watch" | "unwatch" | "exec" | "discard", _) if is_fit => self.transact(command).await,
            ("quit", _) => {
                self.settled().await?;
                self.answer(b"+OK\r\n");
                Err(Ended)
            }
            ("reset", _) if is_fit => self.reset().await,
            ("auth" | "hello" | "select", _) => self.becomes(&command).await,
            ("client", _) => self.client(&command).await,
            ("wait" | "waitaof", _) if is_fit => self.wait_for_replicas(&command).await,
            (_, Effect::Subscribe(kind)) if is_fit => {
                self.settled().await?;
                let names = words[1..].iter().map(|name| name.to_vec()).collect();
                self.until_closed(ClusterEars::subscribe, (kind, names)).await
            }
            (_, Effect::Unsubscribe(kind)) => {
                self.settled().await?;
                let names = words[1..].iter().map(|name| name.to_vec()).collect();
                self.until_closed(ClusterEars::unsubscribe, (kind, names)).await
            }
            (_, Effect::Monitor) if is_fit => {
                self.settled().await?;
                self.until_closed(ClusterEars::monitor, ()).await
            }
            (_, Effect::Replication) => {
                self.settled().await?;
                self.refuse(
                    "ERR the script debugger is not available through Lockgate on a cluster; connect to a node",
                );
                Ok(())
            }
            ("cluster", _) if matches!(treatment, Treatment::Own(_)) => {
                self.settled().await?;
                self.refuse("ERR manage cluster nodes with redis-cli --cluster, or connect to them directly");
                Ok(())
            }
            ("readonly" | "asking", _) if treatment == Treatment::Own(Why::ClientFlags) => self.plain(&command).await,
            _ if matches!(treatment, Treatment::Own(_)) => self.run_alone(&command).await,
            _ => self.plain(&command).await,
        }
    }

    /// The error text if the command `name` is unsupported, or not allowed while subscribed.
    fn refusal_of(&self, name: &str) -> Option<String> {
        if self.key.resp == Resp::V2 && self.ears.are_open() && !ears::may_run(name) {
            return Some(format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            ));
        }
        let (_, instead) = REFUSED.iter().find(|(refused, _)| *refused == name)?;
        Some(format!("ERR '{name}' is not available through Lockgate on a cluster; {instead}"))
    }

    /// Runs a subscription operation that may take long, and cancels it if the client disconnects.
    async fn until_closed<A>(
        &mut self,
        act: impl AsyncFnOnce(&mut ClusterEars, &LinkKey, A) -> Result<(), Vec<u8>>,
        with: A,
    ) -> Result<(), Ended> {
        let incoming = self.incoming.clone();
        let closed = pin!(incoming.closed());
        let acted = tokio::select! {
            biased;
            acted = act(&mut self.ears, &self.key, with) => acted,
            () = closed => return Err(Ended),
        };
        match acted {
            Ok(()) => {}
            Err(line) if line.is_empty() => return Err(Ended),
            Err(line) => self.answer(&line),
        }
        self.out.flush();
        Ok(())
    }

    /// Sends a command that neither blocks nor leaves state. Later commands do not wait for its reply.
    async fn plain(&mut self, command: &[u8]) -> Result<(), Ended> {
        if self.preamble.is_some() {
            // Keys read on a shared link would not be tracked.
            return self.over_own(command).await;
        }
        if self.own.as_ref().is_some_and(|own| own.owed() > 0) || self.shared.owed() > OWED_MAX || self.out.is_full() {
            self.settled().await?;
        }
        self.shared.send(command, &self.sink, false);
        Ok(())
    }

    /// Sends a command that may block or leave state on a dedicated link, and waits for its reply.
    async fn run_alone(&mut self, command: &[u8]) -> Result<(), Ended> {
        self.over_own(command).await?;
        self.settled().await
    }

    async fn over_own(&mut self, command: &[u8]) -> Result<(), Ended> {
        if self.shared.owed() > 0 || self.owed() > OWED_MAX || self.out.is_full() {
            self.settled().await?;
        }
        let own = self.own.get_or_insert_with(|| {
            let preamble = self.preamble.clone().map_or((Vec::new(), 0), |command| (command, 1));
            let hears = Rc::new(NodeHearer {
                out: self.out.clone(),
                is_tracking: self.preamble.is_some() && self.key.resp == Resp::V3,
            });
            Stream::over_own(self.cluster.clone(), self.key.clone(), self.patience, preamble, hears)
        });
        own.send(command, &self.sink, false);
        Ok(())
    }

    /// Handles `RESET`: restores the state of a new connection.
    async fn reset(&mut self) -> Result<(), Ended> {
        self.settled().await?;
        self.transaction = None;
        self.ears.close();
        (self.own, self.preamble, self.parked) = (None, None, Vec::new());
        self.acts_as(LinkKey { identity: Identity::Anonymous, db: 0, resp: Resp::V2 });
        self.answer(b"+RESET\r\n");
        Ok(())
    }

    fn acts_as(&mut self, key: LinkKey) {
        self.shared =
            Stream::over_shared(self.cluster.clone(), key.clone(), crate::upstream::pools::Lane::Data, self.patience);
        if let Some(own) = self.own.take().filter(|_| self.preamble.is_some()) {
            self.parked.push((self.key.clone(), own));
        }
        self.parked.retain(|(parked, _)| (parked.resp, key.resp) == (Resp::V3, Resp::V3));
        self.own = self.parked.iter().position(|(parked, _)| *parked == key).map(|at| self.parked.swap_remove(at).1);
        if self.parked.len() > PARKED_MAX {
            self.parked.clear();
            self.out.invalidates_all();
        }
        self.key = key;
    }

    /// Handles `AUTH`, `HELLO` or `SELECT`. A node validates the command on a dedicated link before the new settings apply.
    async fn becomes(&mut self, command: &[u8]) -> Result<(), Ended> {
        self.settled().await?;
        let Some((node, mut link, reply)) = self.ask_home(command).await? else { return Ok(()) };
        if !matches!(reply.first(), None | Some(b'-' | b'!')) {
            let words: Vec<&[u8]> = args(command).collect();
            let key = key_after(&self.key, &words);
            link.rekey(key.clone());
            node.links.wash(link);
            self.acts_as(key);
        }
        self.answer(&reply);
        Ok(())
    }

    /// Sends `command` to any responsive master on a dedicated link. `None` if the link was rejected; the client has received that error.
    async fn ask_home(&self, command: &[u8]) -> Result<Option<(Rc<Node>, OwnLink, Vec<u8>)>, Ended> {
        loop {
            let home = self.cluster.home().ok_or(Ended)?;
            let asked = async {
                let Some(mut link) = self.leg(&home).await? else { return Ok(None) };
                let reply = link.ask(command).await.map_err(|_| Ended)?;
                Ok(Some((home.clone(), link, reply)))
            };
            if let Some(outcome) = self.cluster.unless_silent(&home, asked).await {
                return outcome;
            }
        }
    }

    /// Takes a dedicated link to `node`. `None` if it was rejected; the client has received that error.
    async fn leg(&self, node: &Node) -> Result<Option<OwnLink>, Ended> {
        match node.links.take_leg(&self.key).await {
            Ok(link) => Ok(Some(link)),
            Err(crate::upstream::links::OwnError::Refused(line)) => {
                self.refuse(String::from_utf8_lossy(&line));
                Ok(None)
            }
            Err(_) => Err(Ended),
        }
    }

    /// Handles `CLIENT`. Sessions answer most subcommands themselves, and send them here only as a permission check.
    async fn client(&mut self, command: &[u8]) -> Result<(), Ended> {
        let words: Vec<&[u8]> = args(command).collect();
        let word = words.get(1).map(|word| word.to_ascii_lowercase()).unwrap_or_default();
        match word.as_slice() {
            b"tracking" => self.track(command, &words).await,
            b"caching" => {
                self.settled().await?;
                self.refuse("ERR CLIENT CACHING is not available through Lockgate on a cluster; use CLIENT TRACKING ON without OPTIN and OPTOUT");
                Ok(())
            }
            b"no-evict" | b"no-touch" | b"import-source" | b"capa" => {
                // Validated but not applied, because this connection keeps no link to a node for long.
                self.settled().await?;
                let Some((_, _, reply)) = self.ask_home(command).await? else { return Ok(()) };
                self.answer(&reply);
                Ok(())
            }
            b"id" if words.len() == 2 => {
                self.settled().await?;
                let mut reply = Vec::new();
                frame::integer(i64::try_from(self.number).unwrap_or(i64::MAX), &mut reply);
                self.answer(&reply);
                Ok(())
            }
            _ => self.plain(command).await,
        }
    }

    /// Handles `CLIENT TRACKING`: every master sends invalidations for the keys that are read afterwards.
    async fn track(&mut self, command: &[u8], words: &[&[u8]]) -> Result<(), Ended> {
        self.settled().await?;
        let has = |option: &str| words.iter().any(|word| word.eq_ignore_ascii_case(option.as_bytes()));
        if has("redirect") || has("optin") || has("optout") {
            self.refuse(
                "ERR REDIRECT, OPTIN and OPTOUT are not available through Lockgate on a cluster; use RESP3 and CLIENT TRACKING ON",
            );
            return Ok(());
        }
        let Some((_, _, reply)) = self.ask_home(command).await? else { return Ok(()) };
        if reply == b"+OK\r\n" {
            self.preamble = words.get(2).is_some_and(|word| word.eq_ignore_ascii_case(b"on")).then(|| command.to_vec());
            (self.own, self.parked) = (None, Vec::new());
            if has("bcast") {
                // BCAST covers keys that were never read, so open a link to every master with a command that goes to all of them.
                let mut ping = Vec::new();
                encode_command(&[&b"DBSIZE"[..]], &mut ping);
                let ignored: Rc<dyn Sink> = Rc::new(out::Nobody(self.out.clone()));
                let sink = std::mem::replace(&mut self.sink, ignored);
                let sent = self.over_own(&ping).await;
                self.sink = sink;
                sent?;
                self.settled().await?;
            }
        }
        self.answer(&reply);
        Ok(())
    }

    /// Runs `WAIT` or `WAITAOF` on every master, each after a dummy write, and replies with the minimum.
    async fn wait_for_replicas(&mut self, command: &[u8]) -> Result<(), Ended> {
        self.settled().await?;
        let mut least: Option<Vec<i64>> = None;
        let mut asked = Vec::new();
        for slot in self.cluster.shards() {
            let node = self.cluster.master_of(slot).ok_or(Ended)?;
            let Some(link) = self.leg(&node).await? else { return Ok(()) };
            asked.push(wait_on(node, link, slot, command));
        }
        let all = join_all(asked);
        let incoming = self.incoming.clone();
        let closed = pin!(incoming.closed());
        let replies = tokio::select! {
            replies = all => replies,
            () = closed => return Err(Ended),
        };
        for reply in replies {
            let reply = reply.ok_or(Ended)?;
            let value = frame::decode(&reply).map_err(|_| Ended)?;
            let numbers: Vec<i64> = match (&value, value.as_array()) {
                (frame::Value::Integer(number), _) => vec![*number],
                (_, Some(numbers)) => numbers.iter().filter_map(frame::Value::as_integer).collect(),
                _ => {
                    self.answer(&reply);
                    return Ok(());
                }
            };
            least = Some(match least {
                None => numbers,
                Some(least) => least.into_iter().zip(numbers).map(|(a, b)| a.min(b)).collect(),
            });
        }
        let (least, mut reply) = (least.unwrap_or_default(), Vec::new());
        if least.len() > 1 {
            frame::array(least.len(), &mut reply);
        }
        least.iter().for_each(|number| frame::integer(*number, &mut reply));
        self.answer(&reply);
        Ok(())
    }
}

/// Writes a key that expires at once, then sends `command` and returns its reply.
async fn wait_on(node: Rc<Node>, mut link: OwnLink, slot: super::slot::Slot, command: &[u8]) -> Option<Vec<u8>> {
    let key = format!("lockgate:wait:{{{}}}", slot.tag());
    let mut write = Vec::new();
    encode_command(&["SET", &key, "", "PX", "1"], &mut write);
    let written = link.ask(&write).await.ok()?;
    let reply = link.ask(command).await.ok()?;
    node.links.give_back(link);
    // If the write failed, WAIT reports success regardless of other connections' writes, so report zero replicas.
    if written.starts_with(b"-") && reply.starts_with(b":") {
        return Some(b":0\r\n".to_vec());
    }
    Some(reply)
}

/// The link key after a successful `AUTH`, `SELECT` or `HELLO` with these arguments.
fn key_after(key: &LinkKey, words: &[&[u8]]) -> LinkKey {
    let named = |user: Option<&[u8]>, password: &[u8]| {
        Identity::Named(Rc::new(Credentials { user: user.map(<[u8]>::to_vec), password: password.to_vec() }))
    };
    let mut key = key.clone();
    match words {
        [name, password] if name.eq_ignore_ascii_case(b"auth") => key.identity = named(None, password),
        [name, user, password] if name.eq_ignore_ascii_case(b"auth") => key.identity = named(Some(user), password),
        [name, db] if name.eq_ignore_ascii_case(b"select") => {
            key.db = std::str::from_utf8(db).ok().and_then(|db| db.parse().ok()).unwrap_or(key.db);
        }
        [_, version, rest @ ..] => {
            key.resp = if *version == b"3" { Resp::V3 } else { Resp::V2 };
            if let Some(at) = rest.iter().position(|word| word.eq_ignore_ascii_case(b"auth"))
                && let [user, password, ..] = &rest[at + 1..]
            {
                key.identity = named(Some(user), password);
            }
        }
        _ => {}
    }
    key
}

/// The route of a complete command.
fn route_of(cluster: &Cluster, command: &[u8]) -> Option<Route> {
    let (facts, frame) = (cluster.facts(), frame_of(command)?);
    Some(route(&KnownCommands { table: &facts.table, catalog: &facts.catalog }, command, &frame))
}

/// The slot of a command's keys.
fn slot_of(cluster: &Cluster, command: &[u8]) -> Option<super::slot::Slot> {
    match route_of(cluster, command)? {
        Route::Slot(slot) => Some(slot),
        Route::Parts(parts, _) => parts.first().map(|(slot, _)| *slot),
        _ => None,
    }
}
