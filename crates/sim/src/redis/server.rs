//! A model of one Redis server. Commands run instantly and atomically, one at a time.
//!
//! The caller sets the time before each operation. Expired keys are removed before each command and by [`Server::remove_expired`]. Time
//! does not advance during a script.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use super::address::{SINGLE_SERVER, ServerIndex};
use super::cluster_view::{ClusterView, Flavor, slot_of};
use super::commands::{is_write, keys_of, needs_memory};
use super::data::{Database, Entry, StoredValue};
use super::journal::{Event, Write};
use super::replication::Replication;
use super::reply::Reply;
use super::request_forms::RequestForms;
use super::sentinel_view::SentinelView;
use super::{hash, lua, sorted_set};
use lockgate_core::domain::{Db, FastMap, Resp};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::request::{RequestLimits, RequestScanner};
use lockgate_upstream::epoch::MasterIdentity;

/// Why a key changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeCause {
    /// A command or script of the client with this ID.
    Client(u64),
    Expiry,
    Flush,
    /// A restart or failover.
    DataLoss,
}

/// How a server comes to replace the master.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Succession {
    /// A new process that has never been a replica.
    Restart,
    /// Another process, which was a replica.
    Promotion,
    /// The same process, which has been a replica in between. Its run ID stays.
    Failback,
}

/// The numbers behind `run_id`, `master_replid` and `master_replid2`.
#[derive(Debug, Clone, Copy, Default)]
struct Identity {
    run: u64,
    replication: u64,
    previous_replication: Option<u64>,
    /// When the process started, in Unix µs.
    started_us: u64,
}

/// A change to a key that held a string before or holds one afterwards, or a write to a hash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Unix time in µs.
    pub at_us: u64,
    pub db: Db,
    pub key: Vec<u8>,
    pub before: Option<Vec<u8>>,
    pub after: Option<Vec<u8>>,
    /// The new expiry in Unix ms; `None` if there is none.
    pub expires_at_ms: Option<u64>,
    pub cause: ChangeCause,
    /// The node whose connection caused the change.
    pub node_index: Option<usize>,
    /// The encoded command that caused the change; empty if there was none.
    pub request: Vec<u8>,
}

/// A command's name and arguments.
type CommandArgs = Vec<Vec<u8>>;

/// A key's value, if it is a string.
type Text = Option<Vec<u8>>;

#[derive(Debug, Default)]
struct Client {
    node_index: Option<usize>,
    db: Db,
    resp: Resp,
    input: Vec<u8>,
    output: Vec<u8>,
    is_tracking: bool,
    has_read_replication_info: bool,
    channels: BTreeSet<Vec<u8>>,
    /// The commands queued since MULTI; `None` outside a transaction.
    queued: Option<Vec<CommandArgs>>,
    watched: BTreeSet<(Db, Vec<u8>)>,
    is_dirty: bool,
    /// A command of its transaction was refused.
    is_aborted: bool,
    is_asking: bool,
}

/// A channel and a payload.
pub type Message = (Vec<u8>, Vec<u8>);

/// A copy of the server's data, as a replica would have it.
#[derive(Debug, Clone, Default)]
pub struct Snapshot(BTreeMap<Db, Database>);

impl Snapshot {
    pub fn key_names(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.0.values().flat_map(|data| data.key_names())
    }

    /// A key of database 0.
    pub fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.0.get(&0)?.entry(key)
    }

    /// The names of the fields of a hash in database 0.
    pub fn field_names(&self, key: &[u8]) -> BTreeSet<Vec<u8>> {
        let fields = self.0.get(&0).and_then(|data| data.get_hash(key).ok()).unwrap_or_default();
        fields.iter().map(|(name, _)| name.clone()).collect()
    }
}

/// The server's data just before and after a failover or a flush.
#[derive(Debug)]
pub struct DataLoss {
    pub at_us: u64,
    pub before: Snapshot,
    pub after: Snapshot,
}

/// A master that keeps running while its name points to another server.
#[derive(Debug)]
pub struct FormerMaster {
    identity: Identity,
    data: Snapshot,
}

/// A simulated Redis server.
#[derive(Debug, Default)]
pub struct Server {
    now_us: u64,
    databases: BTreeMap<Db, Database>,
    scripts: FastMap<String, Arc<[u8]>>,
    clients: BTreeMap<u64, Client>,
    last_client_id: u64,
    /// For each key, the tracking clients that get an invalidation when it changes.
    tracked: BTreeMap<Vec<u8>, BTreeSet<u64>>,
    changes: Vec<Change>,
    identity: Identity,
    /// The highest number in the identity of any master so far.
    last_identity_number: u64,
    /// `None` unless a test has asked for it.
    journal: Option<Vec<Event>>,
    /// The keys of database 0 that the current command has written.
    written: BTreeSet<Vec<u8>>,
    is_in_script: bool,
    /// The encoded command that is being executed.
    request: Vec<u8>,
    /// The number of replicas, all of which acknowledge writes immediately.
    pub replicas: i64,
    /// Print every command and reply.
    pub is_tracing: bool,
    /// The nodes that get no published messages, as when a cluster's bus loses them.
    pub deaf_nodes: BTreeSet<usize>,
    /// The nodes whose `SUBSCRIBE` is refused, as by a server that is full.
    pub unsubscribable_nodes: BTreeSet<usize>,
    pub request_forms: RequestForms,
    pub index: ServerIndex,
    pub replication: Replication,
    pub cluster: Option<ClusterView>,
    pub sentinel: Option<SentinelView>,
    /// The servers whose subscribers also get what is published here.
    pub message_receivers: Vec<ServerIndex>,
    /// The messages that are yet to be passed on to those.
    pub published: Vec<Message>,
    /// When a node's command on a lock first got `ASK` or `TRYAGAIN` in each slot, in Unix µs.
    pub first_redirects_us: BTreeMap<usize, u64>,
}

/// How far apart the identity numbers of the servers of a deployment are.
const IDENTITY_NUMBER_GAP: u64 = 1 << 16;

/// The error for a nested `EVAL`.
const NOT_ALLOWED_IN_SCRIPT: &str = "ERR This Redis command is not allowed from script";

const NON_LOCAL_KEY: &str = "ERR Script attempted to access a non local key in a cluster node";

/// How far the client IDs of a successor start above those of its predecessor, so that an ID tells the two apart.
const SUCCESSOR_CLIENT_ID_GAP: u64 = 10_000;

/// A trace shows only the start of a script or a large value.
const TRACED_ARG_BYTES_MAX: usize = 120;

const LIMITS: RequestLimits = RequestLimits { args_max: 1 << 20, bulk_max_bytes: 512 << 20, is_unauthenticated: false };

impl Server {
    /// Creates a server of a deployment.
    pub fn deployed_at(index: ServerIndex) -> Server {
        let number = index as u64 * IDENTITY_NUMBER_GAP;
        let identity = Identity { run: number, replication: number, ..Identity::default() };
        Server { index, identity, last_identity_number: number, ..Server::default() }
    }

    /// Advances the server's clock to `now_us` (Unix µs). The clock never goes backwards.
    pub fn set_time(&mut self, now_us: u64) {
        self.now_us = self.now_us.max(now_us);
    }

    pub fn set_clock_back(&mut self, us: u64) {
        self.now_us -= us;
    }

    /// The server's clock, in Unix µs.
    pub fn now_us(&self) -> u64 {
        self.now_us
    }

    /// Adds a connection and returns its client ID.
    pub fn connect(&mut self) -> u64 {
        self.last_client_id += 1;
        self.clients.insert(self.last_client_id, Client::default());
        self.last_client_id
    }

    /// Adds a connection of a node, to which its changes are attributed.
    pub fn connect_node(&mut self, node_index: usize) -> u64 {
        let client = self.connect();
        self.clients.insert(client, Client { node_index: Some(node_index), ..Client::default() });
        client
    }

    /// Whether the client has subscribed to a channel or enabled tracking, as a watch link does.
    pub fn is_listening(&self, client: u64) -> bool {
        self.clients.get(&client).is_some_and(|client| client.is_tracking || !client.channels.is_empty())
    }

    pub fn disconnect(&mut self, client: u64) {
        self.clients.remove(&client);
        for clients in self.tracked.values_mut() {
            clients.remove(&client);
        }
    }

    pub fn disconnect_all(&mut self) {
        self.clients.clear();
        self.tracked.clear();
    }

    pub fn has_client(&self, client: u64) -> bool {
        self.clients.contains_key(&client)
    }

    /// Takes the replies and pushes buffered for a client.
    pub fn take_output(&mut self, client: u64) -> Vec<u8> {
        self.clients.get_mut(&client).map(|client| std::mem::take(&mut client.output)).unwrap_or_default()
    }

    /// Whether the client is connected and has no output waiting.
    pub fn is_idle(&self, client: u64) -> bool {
        self.clients.get(&client).is_some_and(|client| client.output.is_empty())
    }

    /// Takes the changes recorded since the last call.
    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Takes the events since the last call. The first call starts the journal.
    pub fn take_journal(&mut self) -> Vec<Event> {
        self.journal.replace(Vec::new()).unwrap_or_default()
    }

    /// The keys of all databases.
    pub fn keys(&self) -> Vec<(Db, Vec<u8>)> {
        let all = self.databases.iter().flat_map(|(db, data)| data.key_names().map(|name| (*db, name.clone())));
        all.collect()
    }

    /// A key of database 0.
    pub fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.databases.get(&0)?.entry(key)
    }

    /// The value of a key in database 0.
    pub fn value(&self, key: &[u8]) -> Option<&StoredValue> {
        self.databases.get(&0)?.get(key)
    }

    pub fn remove_expired(&mut self) {
        let now_ms = self.now_us / 1000;
        if !self.databases.values().any(|data| data.may_have_expired_keys(now_ms)) {
            return;
        }
        let expired: Vec<_> = self.databases.iter().map(|(db, data)| (*db, data.expired_keys(now_ms))).collect();
        for (db, keys) in expired {
            for key in keys {
                let before = self.databases.get_mut(&db).and_then(|data| data.remove(&key));
                self.on_key_changed(db, &key, before, ChangeCause::Expiry);
            }
        }
        self.databases.values_mut().for_each(Database::update_earliest_expiry);
    }

    pub fn snapshot(&self) -> Snapshot {
        Snapshot(self.databases.clone())
    }

    /// Runs `fault`, and returns what it has done to the data.
    pub fn lose_data(&mut self, fault: impl FnOnce(&mut Server)) -> DataLoss {
        let before = self.snapshot();
        fault(self);
        DataLoss { at_us: self.now_us, before, after: self.snapshot() }
    }

    /// Whether any key expires between these two Unix times in ms.
    pub fn has_expiry_between(&self, from_ms: u64, to_ms: u64) -> bool {
        self.databases.values().any(|data| data.expired_keys(from_ms).len() != data.expired_keys(to_ms).len())
    }

    /// Creates the server that will replace this one. It has this data, and no connections or scripts.
    pub fn successor(&self, snapshot: Snapshot, succession: Succession) -> Server {
        let Identity { run, replication, started_us, .. } = self.identity;
        let number = self.last_identity_number + 1;
        let identity = Identity {
            run: if succession == Succession::Failback { run } else { number },
            replication: number,
            previous_replication: (succession != Succession::Restart).then_some(replication),
            started_us: if succession == Succession::Restart { self.now_us } else { started_us },
        };
        Server {
            now_us: self.now_us,
            databases: snapshot.0,
            last_client_id: self.last_client_id + SUCCESSOR_CLIENT_ID_GAP,
            identity,
            last_identity_number: number,
            replicas: self.replicas,
            is_tracing: self.is_tracing,
            ..Server::default()
        }
    }

    /// This server as it stays when its name moves away now.
    pub fn to_former_master(&self) -> FormerMaster {
        FormerMaster { identity: self.identity, data: self.snapshot() }
    }

    /// Like `successor`, for a name that moves back to a former master.
    pub fn returning_successor(&self, former: FormerMaster) -> Server {
        Server { identity: former.identity, ..self.successor(former.data, Succession::Promotion) }
    }

    /// Simulates a restart with this data.
    pub fn replace_with(&mut self, snapshot: Snapshot) {
        self.become_successor(self.successor(snapshot, Succession::Restart));
    }

    /// Like `replace_with`, for a server of a deployment, which keeps its configuration.
    pub fn restart(&mut self, snapshot: Snapshot) {
        let successor = Server {
            index: self.index,
            replication: Replication { master: self.replication.master, ..Replication::default() },
            cluster: self.cluster.take(),
            first_redirects_us: std::mem::take(&mut self.first_redirects_us),
            ..self.successor(snapshot, Succession::Restart)
        };
        self.become_successor(successor);
    }

    /// Makes a replica a master, with a new replication ID.
    pub fn promote(&mut self) {
        self.last_identity_number += 1;
        self.identity.previous_replication = Some(self.identity.replication);
        self.identity.replication = self.last_identity_number;
        self.replication.master = None;
    }

    pub fn is_in_step_with(&self, master: &Server) -> bool {
        (self.identity.replication, self.replication.offset) == (master.identity.replication, master.replication.offset)
    }

    /// Takes over the data of `master`. If that has another history, tracking clients are told of a flush.
    pub fn replicate(&mut self, master: &Server) {
        if self.identity.replication != master.identity.replication {
            self.invalidate_all();
        }
        self.load_silently(master);
    }

    /// Like `replicate`, but leaves `invalidate_all` to the caller.
    pub fn load_silently(&mut self, master: &Server) {
        self.databases.clone_from(&master.databases);
        self.identity.replication = master.identity.replication;
        self.identity.previous_replication = None;
        self.replication.offset = master.replication.offset;
        self.clients.values_mut().for_each(|client| client.is_dirty |= !client.watched.is_empty());
    }

    /// Writes or deletes a key of database 0, as the move of a slot does. The journal does not list that.
    pub fn put(&mut self, key: &[u8], entry: Option<Entry>) {
        let data = self.databases.entry(0).or_default();
        let is_removed = data.remove(key).is_some();
        if is_removed || entry.is_some() {
            entry.into_iter().for_each(|entry| data.insert(key, entry));
            self.invalidate(0, key);
        }
    }

    /// Replaces this server, and records a change for each key of either.
    pub fn become_successor(&mut self, mut successor: Server) {
        successor.set_time(self.now_us);
        successor.remove_expired();
        successor.changes = self.take_changes();
        successor.journal = self.journal.take();
        if let Some(journal) = &mut successor.journal {
            journal.push(Event::Takeover(Snapshot(successor.databases.clone())));
        }
        successor.request_forms = std::mem::take(&mut self.request_forms);
        let before = std::mem::replace(self, successor).databases;
        let mut names: BTreeSet<(Db, Vec<u8>)> = BTreeSet::new();
        for data in [&before, &self.databases] {
            names.extend(data.iter().flat_map(|(db, data)| data.key_names().map(|name| (*db, name.clone()))));
        }
        for (db, key) in names {
            let old_value = before.get(&db).and_then(|data| data.get(&key)).cloned();
            self.record_change(db, &key, old_value, ChangeCause::DataLoss);
        }
    }

    pub fn epoch_name(&self) -> String {
        MasterIdentity::from_info(self.info(b"server").as_bytes(), self.info(b"replication").as_bytes()).epoch_name
    }

    /// Whether `client` is connected and has never sent `INFO replication`.
    pub fn has_not_identified_master(&self, client: u64) -> bool {
        self.clients.get(&client).is_some_and(|client| !client.has_read_replication_info)
    }

    /// Empties the script cache, like `SCRIPT FLUSH`.
    pub fn flush_scripts(&mut self) {
        self.scripts.clear();
    }

    /// Removes all keys, like `FLUSHALL`.
    pub fn flush(&mut self) {
        self.flush_databases(self.databases.keys().copied().collect());
    }

    fn flush_databases(&mut self, dbs: Vec<Db>) {
        for db in dbs {
            let data = self.databases.remove(&db).unwrap_or_default();
            for name in data.key_names() {
                self.invalidate(db, name);
                self.record_change(db, name, data.get(name).cloned(), ChangeCause::Flush);
            }
        }
        self.invalidate_all();
    }

    /// Tells the tracking clients that any key may have changed.
    pub fn invalidate_all(&mut self) {
        self.tracked.clear();
        for client in self.clients.values_mut().filter(|client| client.is_tracking) {
            frame::write_push_header(Resp::V3, 2, &mut client.output);
            frame::bulk("invalidate", &mut client.output);
            frame::write_null(Resp::V3, &mut client.output);
        }
    }

    /// Buffers bytes from a client and executes each complete command. Returns `false` if the connection must be closed.
    pub fn receive(&mut self, client: u64, bytes: &[u8]) -> bool {
        let Some(state) = self.clients.get_mut(&client) else { return false };
        state.input.extend_from_slice(bytes);
        loop {
            let Some(state) = self.clients.get_mut(&client) else { return false };
            let frame = match RequestScanner::new().scan_command(&state.input, &LIMITS) {
                Ok(Some(frame)) => frame,
                Ok(None) => return true,
                Err(_) => return false,
            };
            let request: Vec<u8> = state.input.drain(..frame.len).collect();
            let words: Vec<&[u8]> = args(&request).collect();
            self.remove_expired();
            self.request.clone_from(&request);
            self.request_forms.record(client, &words);
            self.written.clear();
            let before = self.entries_for_journal(client, &words);
            let reply = self.dispatch(client, &words);
            self.append_to_journal(client, before);
            self.request.clear();
            if self.is_tracing {
                let start = |arg: &&[u8]| arg[..arg.len().min(TRACED_ARG_BYTES_MAX)].escape_ascii().to_string();
                let words: Vec<String> = words.iter().map(start).collect();
                let mut encoded = Vec::new();
                reply.iter().for_each(|reply| reply.encode(Resp::V2, &mut encoded));
                let reply = encoded.escape_ascii().to_string().replace("\\r\\n", " ");
                let at_us = self.now_us % 1_000_000_000;
                let index = self.index;
                eprintln!("{at_us:>10}   {client} asks server {index}: {} => {reply:.2000}", words.join(" "));
            }
            let Some(state) = self.clients.get_mut(&client) else { return false };
            state.is_asking &= state.queued.is_some() || words.first().is_some_and(|name| *name == b"ASKING");
            if let Some(reply) = reply {
                reply.encode(state.resp, &mut state.output);
            }
        }
    }

    /// The keys that a command declares. Those of `EXEC` are the transaction's.
    fn declared_keys<'a>(&'a self, client: u64, name: &[u8], args: &'a [&'a [u8]]) -> Vec<&'a [u8]> {
        match self.clients.get(&client).and_then(|client| client.queued.as_ref()) {
            Some(queued) if name == b"EXEC" => {
                queued.iter().flat_map(|words| keys_of(&words[0].to_ascii_uppercase(), &words[1..])).collect()
            }
            _ => keys_of(name, args),
        }
    }

    fn entries_for_journal(&self, client: u64, words: &[&[u8]]) -> BTreeMap<Vec<u8>, Entry> {
        let Some((name, args)) = words.split_first().filter(|_| self.journal.is_some()) else { return BTreeMap::new() };
        let keys = self.declared_keys(client, &name.to_ascii_uppercase(), args).into_iter();
        let keys = keys.filter(|key| !key.starts_with(b"lockgate:"));
        keys.filter_map(|key| Some((key.to_vec(), self.entry(key)?.clone()))).collect()
    }

    fn append_to_journal(&mut self, client: u64, mut before: BTreeMap<Vec<u8>, Entry>) {
        let Some(journal) = &mut self.journal else { return };
        let node_index = self.clients.get(&client).and_then(|client| client.node_index);
        for key in std::mem::take(&mut self.written) {
            let after = self.databases.get(&0).and_then(|data| data.entry(&key)).cloned();
            journal.push(Event::Write(Write {
                at_us: self.now_us,
                node_index,
                request: self.request.clone(),
                before: before.remove(&key),
                key,
                after,
            }));
        }
    }

    /// Fails with the redirect that a command gets in a cluster.
    fn route(&self, client: u64, name: &[u8], args: &[&[u8]]) -> Result<(), Reply> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let Some(Client { is_asking, queued, .. }) = self.clients.get(&client) else { return Ok(()) };
        // Valkey looks for the keys of a transaction only at `EXEC`.
        let skips_lookup = cluster.flavor == Flavor::Valkey && queued.is_some() && name != b"EXEC";
        cluster
            .route(&self.declared_keys(client, name, args), *is_asking, |key| skips_lookup || self.entry(key).is_some())
    }

    /// Fails with the error that a client's command gets instead of being run or queued.
    fn admit(&mut self, client: u64, name: &[u8], args: &[&[u8]]) -> Result<(), Reply> {
        if let Err(error) = self.route(client, name, args) {
            let is_open =
                matches!(&error, Reply::Error(line) if line.starts_with("ASK") || line.starts_with("TRYAGAIN"));
            let lock = self.declared_keys(client, name, args).into_iter().find(|key| !key.starts_with(b"lockgate:"));
            if let Some(slot) = lock.filter(|_| is_open && !self.is_listening(client)).map(slot_of) {
                self.first_redirects_us.entry(slot).or_insert(self.now_us);
            }
            return Err(error);
        }
        match self.clients.get(&client).and_then(|client| client.queued.as_ref()) {
            Some(queued) if name == b"EXEC" => {
                let mut writes = queued.iter().map(|words| words[0].to_ascii_uppercase()).filter(|name| is_write(name));
                writes.try_for_each(|name| self.replication.check_write(needs_memory(&name))).map_err(|error| {
                    let Reply::Error(line) = error else { return error };
                    Reply::Error(format!("EXECABORT Transaction discarded because of: {line}"))
                })
            }
            _ if is_write(name) => self.replication.check_write(needs_memory(name)),
            _ => Ok(()),
        }
    }

    /// Like `admit`, for a script's command. A script that has written is not stopped by `maxmemory`.
    fn admit_in_script(&self, client: u64, words: &[&[u8]], has_written: bool) -> Result<(), Reply> {
        let name = words[0].to_ascii_uppercase();
        if is_write(&name) {
            self.replication.check_write(needs_memory(&name) && !has_written)?;
        }
        self.route(client, &name, &words[1..]).map_err(|_| Reply::Error(NON_LOCAL_KEY.into()))
    }

    /// Executes one command of a client. Returns `None` if the reply has already been written.
    fn dispatch(&mut self, client: u64, args: &[&[u8]]) -> Option<Reply> {
        let name = args.first()?.to_ascii_uppercase();
        let admission = self.admit(client, &name, &args[1..]);
        let state = self.clients.get_mut(&client)?;
        if let Err(error) = admission {
            state.is_aborted = state.queued.is_some();
            if name == b"EXEC" {
                self.take_transaction(client);
            }
            return Some(error);
        }
        if let Some(queued) = &mut state.queued
            && !matches!(name.as_slice(), b"EXEC" | b"DISCARD" | b"MULTI" | b"WATCH" | b"RESET")
        {
            queued.push(args.iter().map(|arg| arg.to_vec()).collect());
            return Some(Reply::Simple("QUEUED".into()));
        }
        Some(match (name.as_slice(), &args[1..]) {
            (b"HELLO", version) => {
                if version.first() == Some(&&b"3"[..]) {
                    state.resp = Resp::V3;
                }
                let role = if self.replication.master.is_some() { "replica" } else { "master" };
                let role = self.sentinel.is_none().then_some(["role", role]);
                let fields = ["server", "redis"].into_iter().chain(role.into_iter().flatten());
                Reply::Map(fields.map(|text| Reply::Bulk(text.into())).collect())
            }
            (b"ASKING", []) => {
                state.is_asking = true;
                Reply::ok()
            }
            (b"SENTINEL", [query, master]) => {
                self.sentinel.as_ref().map_or_else(|| unknown_command(&name), |view| view.answer(query, master))
            }
            (b"AUTH", _) => Reply::ok(),
            (b"RESET", []) => self.reset_client(client)?,
            (b"CLIENT", [arg, rest @ ..]) => return self.client_command(client, arg, rest),
            (b"SUBSCRIBE", _) if state.node_index.is_some_and(|node| self.unsubscribable_nodes.contains(&node)) => {
                Reply::Error("OOM command not allowed when used memory > 'maxmemory'.".into())
            }
            (b"SUBSCRIBE", channels) => {
                for channel in channels {
                    state.channels.insert(channel.to_vec());
                    frame::write_push_header(state.resp, 3, &mut state.output);
                    frame::bulk("subscribe", &mut state.output);
                    frame::bulk(channel, &mut state.output);
                    frame::write_integer(state.channels.len() as i64, &mut state.output);
                }
                return None;
            }
            (b"MULTI", []) => {
                (state.queued, state.is_aborted) = (Some(Vec::new()), false);
                Reply::ok()
            }
            (b"DISCARD", []) => {
                self.take_transaction(client);
                Reply::ok()
            }
            (b"WATCH", keys) => {
                let db = state.db;
                state.watched.extend(keys.iter().map(|key| (db, key.to_vec())));
                Reply::ok()
            }
            (b"UNWATCH", []) => {
                state.watched.clear();
                state.is_dirty = false;
                Reply::ok()
            }
            (b"EXEC", []) => self.exec_transaction(client)?,
            _ => self.execute(client, args),
        })
    }

    fn reset_client(&mut self, client: u64) -> Option<Reply> {
        let state = self.clients.get_mut(&client)?;
        let input = std::mem::take(&mut state.input);
        let output = std::mem::take(&mut state.output);
        *state = Client { node_index: state.node_index, input, output, ..Client::default() };
        self.tracked.values_mut().for_each(|clients| _ = clients.remove(&client));
        Some(Reply::Simple("RESET".into()))
    }

    fn exec_transaction(&mut self, client: u64) -> Option<Reply> {
        let is_aborted = self.clients.get(&client)?.is_aborted;
        let (is_dirty, queued) = self.take_transaction(client)?;
        Some(match queued {
            None => Reply::Error("ERR EXEC without MULTI".into()),
            Some(_) if is_aborted => Reply::Error("EXECABORT Transaction discarded because of previous errors.".into()),
            Some(_) if is_dirty => Reply::Nil,
            Some(queued) => {
                let run = |args: CommandArgs| {
                    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
                    self.execute(client, &args)
                };
                Reply::Array(queued.into_iter().map(run).collect())
            }
        })
    }

    fn take_transaction(&mut self, client: u64) -> Option<(bool, Option<Vec<CommandArgs>>)> {
        let state = self.clients.get_mut(&client)?;
        state.watched.clear();
        Some((std::mem::take(&mut state.is_dirty), state.queued.take()))
    }

    fn client_command(&mut self, client: u64, arg: &[u8], rest: &[&[u8]]) -> Option<Reply> {
        Some(match (arg.to_ascii_uppercase().as_slice(), rest) {
            (b"ID", _) => Reply::Integer(client as i64),
            (b"TRACKING", [on, ..]) => {
                self.clients.get_mut(&client)?.is_tracking = on.eq_ignore_ascii_case(b"ON");
                Reply::ok()
            }
            (b"KILL", [by, id, ..]) if by.eq_ignore_ascii_case(b"ID") => {
                let id = parse_integer(id).unwrap_or(0) as u64;
                let existed = self.clients.contains_key(&id);
                if existed {
                    self.disconnect(id);
                }
                Reply::Integer(i64::from(existed))
            }
            (b"SETNAME" | b"SETINFO" | b"REPLY" | b"NO-EVICT" | b"NO-TOUCH", _) => Reply::ok(),
            _ => Reply::Error("ERR unknown subcommand".into()),
        })
    }

    /// Executes a data command, sent by a client or by its script.
    fn execute(&mut self, client: u64, args: &[&[u8]]) -> Reply {
        self.data_command(client, args).unwrap_or_else(|error| error)
    }

    fn data_command(&mut self, client: u64, words: &[&[u8]]) -> Result<Reply, Reply> {
        let name = words[0].to_ascii_uppercase();
        let now_us = self.now_us;
        Ok(match (name.as_slice(), &words[1..]) {
            (b"PING", []) => Reply::Simple("PONG".into()),
            (b"PING" | b"ECHO", [text]) => Reply::Bulk(text.to_vec()),
            (b"TIME", []) => {
                let part = |part: u64| Reply::Bulk(part.to_string().into_bytes());
                Reply::Array(vec![part(now_us / 1_000_000), part(now_us % 1_000_000)])
            }
            (b"INFO", sections @ [_, ..]) => {
                if let Some(client) = self.clients.get_mut(&client).filter(|_| sections.contains(&&b"replication"[..]))
                {
                    client.has_read_replication_info = true;
                }
                Reply::Text(sections.iter().map(|section| self.info(section)).collect())
            }
            (b"CLUSTER", [query]) => self.cluster.as_ref().ok_or_else(|| unknown_command(&name))?.answer(query),
            (b"FLUSHALL", _) => {
                self.flush();
                Reply::ok()
            }
            (b"FLUSHDB", _) => {
                self.flush_databases(vec![self.db_of(client)]);
                Reply::ok()
            }
            (b"SELECT", [db]) => match (parse_integer(db), self.clients.get_mut(&client)) {
                (Some(db @ 0..16), Some(state)) => {
                    state.db = db as Db;
                    Reply::ok()
                }
                _ => Reply::Error("ERR DB index is out of range".into()),
            },
            (b"WAIT", [_, _]) if !self.is_in_script => Reply::Integer(self.replicas),
            (b"PUBLISH", [channel, payload]) => Reply::Integer(self.publish(channel, payload)),
            (b"EVAL", [text, rest @ ..]) if !self.is_in_script => {
                let digest = lua::digest_of(text);
                self.scripts.entry(digest.clone()).or_insert_with(|| Arc::from(*text));
                self.run_script(client, &digest, rest)?
            }
            (b"EVALSHA", [digest, rest @ ..]) if !self.is_in_script => {
                let digest = String::from_utf8_lossy(digest).to_ascii_lowercase();
                self.run_script(client, &digest, rest)?
            }
            (b"EVAL" | b"EVALSHA", _) => return Err(Reply::Error(NOT_ALLOWED_IN_SCRIPT.into())),
            (b"HSET" | b"HSETNX" | b"HINCRBY" | b"HDEL", args) => return self.write_hash(client, &name, args),
            (b"HGET" | b"HGETALL" | b"HEXISTS" | b"HLEN" | b"HRANDFIELD", [key, args @ ..]) => {
                let fields = self.databases.entry(self.db_of(client)).or_default().get_hash(key)?;
                let reply = hash::read(fields, &name, args).ok_or_else(|| unknown_command(&name))?;
                self.track_read(client, key);
                reply
            }
            (b"ZADD" | b"ZREM" | b"ZCARD" | b"ZSCORE" | b"ZRANGE", [key, args @ ..]) => {
                let db = self.db_of(client);
                let data = self.databases.entry(db).or_default();
                let reply = data.with_members(key, |members| sorted_set::execute(members, &name, args))?;
                let reply = reply.ok_or_else(|| unknown_command(&name))?;
                match (name.as_slice(), &reply) {
                    (b"ZADD", _) | (b"ZREM", Reply::Integer(1..)) => self.invalidate(db, key),
                    (b"ZREM", _) => {}
                    _ => self.track_read(client, key),
                }
                reply
            }
            (b"GET" | b"MGET" | b"STRLEN" | b"GETRANGE" | b"EXISTS" | b"PTTL" | b"TYPE" | b"SCAN", args) => {
                return self.read_command(client, &name, args);
            }
            (_, args) => return self.write_command(client, &name, args),
        })
    }

    fn db_of(&self, client: u64) -> Db {
        self.clients.get(&client).map_or(0, |client| client.db)
    }

    fn read_command(&mut self, client: u64, name: &[u8], args: &[&[u8]]) -> Result<Reply, Reply> {
        let now_us = self.now_us;
        let db = self.db_of(client);
        let data = self.databases.entry(db).or_default();
        Ok(match (name, args) {
            (b"GET", [key]) => {
                let reply = Reply::bulk_or_nil(data.get_string(key)?);
                self.track_read(client, key);
                reply
            }
            (b"MGET", keys @ [_, ..]) => {
                let values = keys.iter().map(|key| Reply::bulk_or_nil(data.get_string(key).unwrap_or(None))).collect();
                keys.iter().for_each(|key| self.track_read(client, key));
                Reply::Array(values)
            }
            (b"STRLEN", [key]) => Reply::Integer(data.get_string(key)?.unwrap_or_default().len() as i64),
            (b"GETRANGE", [key, _, end]) => {
                let text = data.get_string(key)?.unwrap_or_default();
                let end = parse_integer(end).and_then(|end| usize::try_from(end).ok()).unwrap_or(usize::MAX - 1);
                Reply::Bulk(text[..text.len().min(end.saturating_add(1))].to_vec())
            }
            (b"EXISTS", keys) => Reply::Integer(keys.iter().filter(|key| data.get(key).is_some()).count() as i64),
            (b"PTTL", [key]) => {
                let reply = match data.expires_at_ms(key) {
                    None => -2,
                    Some(None) => -1,
                    Some(Some(until)) => until.saturating_sub(now_us / 1000) as i64,
                };
                self.track_read(client, key);
                Reply::Integer(reply)
            }
            (b"TYPE", [key]) => Reply::Simple(
                match data.get(key) {
                    None => "none",
                    Some(StoredValue::Text(_)) => "string",
                    Some(StoredValue::Hash(_)) => "hash",
                    Some(StoredValue::SortedSet(_)) => "zset",
                }
                .into(),
            ),
            (b"SCAN", [cursor, options @ ..]) => scan(data, parse_integer(cursor).unwrap_or(0).unsigned_abs(), options),
            _ => return Err(unknown_command(name)),
        })
    }

    fn write_command(&mut self, client: u64, name: &[u8], args: &[&[u8]]) -> Result<Reply, Reply> {
        let now_us = self.now_us;
        let cause = ChangeCause::Client(client);
        let db = self.db_of(client);
        let data = self.databases.entry(db).or_default();
        Ok(match (name, args) {
            (b"SET", [key, value, options @ ..]) => return self.set(client, db, key, value, options),
            (b"SETNX", [key, value]) => {
                let set = self.set(client, db, key, value, &[b"NX"])?;
                Reply::Integer(i64::from(set == Reply::ok()))
            }
            (b"MSETNX", pairs @ [_, _, ..]) if pairs.len() % 2 == 0 => {
                let are_free = pairs.chunks(2).all(|pair| data.get(pair[0]).is_none());
                for pair in pairs.chunks(2).filter(|_| are_free) {
                    self.set(client, db, pair[0], pair[1], &[])?;
                }
                Reply::Integer(are_free.into())
            }
            (b"DEL" | b"UNLINK", keys) => {
                let mut removed = 0;
                for key in keys {
                    let before = self.databases.get_mut(&db).and_then(|data| data.remove(key));
                    removed += i64::from(before.is_some());
                    if before.is_some() {
                        self.on_key_changed(db, key, before, cause);
                    }
                }
                Reply::Integer(removed)
            }
            (b"INCR", [key]) => {
                let before = match data.get_string(key)? {
                    None => 0,
                    Some(text) => parse_integer(text)
                        .ok_or_else(|| Reply::Error("ERR value is not an integer or out of range".into()))?,
                };
                let expires_at_ms = data.expires_at_ms(key).flatten();
                data.set(key, (before + 1).to_string().as_bytes(), expires_at_ms);
                self.invalidate(db, key);
                Reply::Integer(before + 1)
            }
            (b"APPEND", [key, text]) => {
                let whole = [data.get_string(key)?.unwrap_or_default(), text].concat();
                let expires_at_ms = data.expires_at_ms(key).flatten();
                data.set(key, &whole, expires_at_ms);
                self.invalidate(db, key);
                Reply::Integer(whole.len() as i64)
            }
            (b"PEXPIRE" | b"EXPIRE", [key, time]) => {
                let unit_ms = if name == b"EXPIRE" { 1000 } else { 1 };
                let until = now_us / 1000 + parse_integer(time).unwrap_or(0).max(0) as u64 * unit_ms;
                let before = data.get(key).cloned();
                let exists = data.set_expiry(key, Some(until));
                if exists {
                    self.on_key_changed(db, key, before, cause);
                }
                Reply::Integer(i64::from(exists))
            }
            (b"PERSIST", [key]) => {
                let had_expiry = data.expires_at_ms(key).flatten().is_some();
                if had_expiry {
                    data.set_expiry(key, None);
                    self.invalidate(db, key);
                }
                Reply::Integer(i64::from(had_expiry))
            }
            _ => return Err(unknown_command(name)),
        })
    }

    fn write_hash(&mut self, client: u64, name: &[u8], args: &[&[u8]]) -> Result<Reply, Reply> {
        let db = self.db_of(client);
        let data = self.databases.entry(db).or_default();
        Ok(match (name, args) {
            (b"HSETNX", [key, field, _]) if hash::value(data.get_hash(key)?, field).is_some() => Reply::Integer(0),
            (b"HSETNX", [_, _, _]) => return self.write_hash(client, b"HSET", args),
            (b"HINCRBY", [key, field, step]) => {
                let before = hash::value(data.get_hash(key)?, field).map_or(Some(0), parse_integer);
                let not_a_number = || Reply::Error("ERR hash value is not an integer".into());
                let sum =
                    before.zip(parse_integer(step)).map(|(before, step)| before + step).ok_or_else(not_a_number)?;
                self.write_hash(client, b"HSET", &[key, field, sum.to_string().as_bytes()])?;
                Reply::Integer(sum)
            }
            (b"HSET", [key, pairs @ ..]) if !pairs.is_empty() && pairs.len() % 2 == 0 => {
                let mut new = 0;
                for pair in pairs.chunks(2) {
                    new += data.set_field(key, pair[0], pair[1])?;
                }
                self.invalidate(db, key);
                self.push_change(db, key, (None, None), ChangeCause::Client(client));
                Reply::Integer(new)
            }
            (b"HDEL", [key, fields @ ..]) => {
                let mut removed = 0;
                for field in fields {
                    removed += data.remove_field(key, field)?;
                }
                if removed > 0 {
                    self.invalidate(db, key);
                }
                Reply::Integer(removed)
            }
            _ => return Err(unknown_command(name)),
        })
    }

    fn set(&mut self, client: u64, db: Db, key: &[u8], value: &[u8], options: &[&[u8]]) -> Result<Reply, Reply> {
        let syntax = || Reply::Error("ERR syntax error".into());
        let now_ms = self.now_us / 1000;
        let data = self.databases.entry(db).or_default();
        let mut expires_at_ms = None;
        let mut is_nx = false;
        let mut is_xx = false;
        let mut is_get = false;
        let mut options = options.iter();
        while let Some(option) = options.next() {
            let mut time =
                || options.next().and_then(|time| parse_integer(time)).map(|time| time as u64).ok_or_else(syntax);
            match option.to_ascii_uppercase().as_slice() {
                b"NX" => is_nx = true,
                b"XX" => is_xx = true,
                b"GET" => is_get = true,
                b"KEEPTTL" => expires_at_ms = data.expires_at_ms(key).flatten(),
                b"PX" => expires_at_ms = Some(now_ms + time()?),
                b"EX" => expires_at_ms = Some(now_ms + time()? * 1000),
                b"PXAT" => expires_at_ms = Some(time()?),
                b"EXAT" => expires_at_ms = Some(time()? * 1000),
                _ => return Err(syntax()),
            }
        }
        let before = data.get(key).cloned();
        let old = match is_get {
            true => Reply::bulk_or_nil(data.get_string(key)?),
            false => Reply::ok(),
        };
        if (is_nx && before.is_some()) || (is_xx && before.is_none()) {
            return Ok(if is_get { old } else { Reply::Nil });
        }
        if expires_at_ms.is_some_and(|until| until < now_ms) {
            data.remove(key);
        } else {
            data.set(key, value, expires_at_ms);
        }
        self.on_key_changed(db, key, before, ChangeCause::Client(client));
        Ok(old)
    }

    fn run_script(&mut self, client: u64, digest: &str, rest: &[&[u8]]) -> Result<Reply, Reply> {
        let [count, rest @ ..] = rest else { return Err(Reply::Error("ERR wrong number of arguments".into())) };
        let count = parse_integer(count).and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX);
        let Some((keys, args)) = rest.split_at_checked(count) else {
            return Err(Reply::Error("ERR Number of keys can't be greater than number of args".into()));
        };
        let Some(text) = self.scripts.get(digest).cloned() else {
            return Err(Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into()));
        };
        // A script with a header counts as a write unless its flags say otherwise.
        let header = text.strip_prefix(b"#!").and_then(|rest| rest.split(|byte| *byte == b'\n').next());
        let header = header.map(String::from_utf8_lossy);
        if let Some(header) = header.as_ref().filter(|header| !header.contains("no-writes")) {
            self.replication.check_write(!header.contains("allow-oom"))?;
        }
        self.is_in_script = true;
        let mut has_written = header.is_some();
        let reply = lua::run(digest, &text, (keys, args), &mut |words| {
            if let Err(error) = self.admit_in_script(client, words, has_written) {
                return error;
            }
            has_written |= is_write(&words[0].to_ascii_uppercase());
            self.execute(client, words)
        });
        self.is_in_script = false;
        Ok(reply)
    }

    pub fn publish(&mut self, channel: &[u8], payload: &[u8]) -> i64 {
        if !self.message_receivers.is_empty() {
            self.published.push((channel.to_vec(), payload.to_vec()));
        }
        self.deliver(channel, payload)
    }

    /// Sends a message to this server's subscribers, and returns their number.
    pub fn deliver(&mut self, channel: &[u8], payload: &[u8]) -> i64 {
        let mut receivers = 0;
        for client in self.clients.values_mut().filter(|client| client.channels.contains(channel)) {
            receivers += 1;
            if client.node_index.is_some_and(|node| self.deaf_nodes.contains(&node)) {
                continue;
            }
            // A publisher that is also subscribed gets the message before the reply to its current command.
            frame::write_push_header(client.resp, 3, &mut client.output);
            frame::bulk("message", &mut client.output);
            frame::bulk(channel, &mut client.output);
            frame::bulk(payload, &mut client.output);
        }
        receivers
    }

    fn info(&self, section: &[u8]) -> String {
        match section.to_ascii_lowercase().as_slice() {
            b"server" => format!(
                "# Server\r\nredis_version:7.0.15\r\n{}run_id:{:040x}\r\nserver_time_usec:{}\r\nuptime_in_seconds:{}\r\n",
                match self.cluster.as_ref().map(|cluster| cluster.flavor) {
                    Some(Flavor::Redis) => "redis_mode:cluster\r\n",
                    Some(Flavor::Valkey) => "valkey_version:9.1.0\r\nserver_mode:cluster\r\n",
                    None if self.sentinel.is_some() => "redis_mode:sentinel\r\n",
                    None => "",
                },
                self.identity.run + 1,
                self.now_us,
                self.now_us / 1_000_000 - self.identity.started_us / 1_000_000
            ),
            b"replication" if self.sentinel.is_none() => format!(
                "# Replication\r\n{}master_replid:{:040x}\r\nmaster_replid2:{:040x}\r\n",
                if self.index == SINGLE_SERVER { "role:master\r\n".into() } else { self.replication.info() },
                self.identity.replication + 1,
                self.identity.previous_replication.map_or(0, |number| number + 1)
            ),
            b"keyspace" => {
                let dbs = self.databases.iter().filter(|(_, data)| !data.is_empty());
                let lines = dbs.map(|(db, data)| format!("db{db}:keys={},expires=0,avg_ttl=0\r\n", data.len()));
                format!("# Keyspace\r\n{}", lines.collect::<String>())
            }
            _ => String::new(),
        }
    }

    /// Records a read for `CLIENT TRACKING`. Reads inside scripts are not tracked.
    fn track_read(&mut self, client: u64, key: &[u8]) {
        if !self.is_in_script && self.clients.get(&client).is_some_and(|client| client.is_tracking) {
            self.tracked.entry(key.to_vec()).or_default().insert(client);
        }
    }

    fn on_key_changed(&mut self, db: Db, key: &[u8], before: Option<StoredValue>, cause: ChangeCause) {
        self.invalidate(db, key);
        self.record_change(db, key, before, cause);
    }

    /// Sends invalidations to the clients that track the key, and aborts the transactions that watch it.
    fn invalidate(&mut self, db: Db, key: &[u8]) {
        self.replication.offset += u64::from(self.replication.master.is_none());
        if db == 0 && self.journal.is_some() {
            self.written.insert(key.to_vec());
        }
        for client in self.clients.values_mut().filter(|client| !client.watched.is_empty()) {
            client.is_dirty |= client.watched.contains(&(db, key.to_vec()));
        }
        for client in self.tracked.remove(key).unwrap_or_default() {
            let Some(client) = self.clients.get_mut(&client) else { continue };
            frame::write_push_header(Resp::V3, 2, &mut client.output);
            frame::bulk("invalidate", &mut client.output);
            frame::write_array_header(1, &mut client.output);
            frame::bulk(key, &mut client.output);
        }
    }

    fn record_change(&mut self, db: Db, key: &[u8], before: Option<StoredValue>, cause: ChangeCause) {
        let text = |datum: Option<&StoredValue>| match datum {
            Some(StoredValue::Text(text)) => Some(text.clone()),
            _ => None,
        };
        let before = text(before.as_ref());
        let after = text(self.databases.get(&db).and_then(|data| data.get(key)));
        if before.is_some() || after.is_some() {
            self.push_change(db, key, (before, after), cause);
        }
    }

    fn push_change(&mut self, db: Db, key: &[u8], (before, after): (Text, Text), cause: ChangeCause) {
        let node_index = match cause {
            ChangeCause::Client(client) => self.clients.get(&client).and_then(|client| client.node_index),
            _ => None,
        };
        self.changes.push(Change {
            at_us: self.now_us,
            db,
            key: key.to_vec(),
            before,
            after,
            expires_at_ms: self.databases.get(&db).and_then(|data| data.expires_at_ms(key)).flatten(),
            cause,
            node_index,
            request: self.request.clone(),
        });
    }
}

pub(super) fn parse_integer(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Implements `SCAN` in hash order, so a key that exists throughout the scan is returned even if other keys are added or removed.
fn scan(data: &Database, cursor: u64, options: &[&[u8]]) -> Reply {
    let option = |name: &[u8]| {
        let at = options.iter().position(|arg| arg.eq_ignore_ascii_case(name))?;
        options.get(at + 1)
    };
    let prefix = option(b"MATCH").map(|glob| glob.strip_suffix(b"*").unwrap_or(glob));
    let is_of_type = |name: &[u8]| match (option(b"TYPE"), data.get(name)) {
        (Some(kind), Some(StoredValue::Hash(_))) => kind.eq_ignore_ascii_case(b"hash"),
        (Some(kind), Some(StoredValue::Text(_))) => kind.eq_ignore_ascii_case(b"string"),
        _ => true,
    };
    let count = option(b"COUNT").and_then(|count| usize::try_from(parse_integer(count)?).ok()).unwrap_or(10);
    let position = |name: &Vec<u8>| {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        (hasher.finish() >> 32) + 1
    };
    let mut names: Vec<(u64, &Vec<u8>)> = data.key_names().map(|name| (position(name), name)).collect();
    names.retain(|(position, _)| *position >= cursor);
    names.sort_unstable();
    let next = names.get(count).map_or(0, |(position, _)| *position);
    let page = names.into_iter().filter(|(position, _)| next == 0 || *position < next).map(|(_, name)| name);
    let page = page.filter(|name| prefix.is_none_or(|prefix| name.starts_with(prefix)) && is_of_type(name));
    let page = page.map(|name| Reply::Bulk(name.clone())).collect();
    Reply::Array(vec![Reply::Bulk(next.to_string().into_bytes()), Reply::Array(page)])
}

fn unknown_command(name: &[u8]) -> Reply {
    Reply::Error(format!("ERR unknown command '{}', with args beginning with: ", String::from_utf8_lossy(name)))
}
