//! One connection to a node, from its handshake to its end. It pipelines the commands of many holds, and polls for their outcomes.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, Cmd, ConnectionAddr, ConnectionInfo, ProtocolVersion, PushInfo, PushKind,
    RedisResult, Value, cmd,
};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Error, ErrorKind};
use crate::nodes::{Directory, LIST_INTERVAL, Node};
use crate::reply::ValueExt;
use crate::sync::{Mutex, OnDrop};

/// A connection that owes a reply for this long is closed, because its node may be frozen or cut off.
const SILENCE_LIMIT_S: u64 = 4;
const IDLE_LIMIT_S: u64 = 10;
/// Replies come in order, so a command for a master that hangs delays all later ones. After this long, they use another connection.
pub(crate) const STALL_TIME: Duration = Duration::from_millis(300);
const POLL_WAIT_MS: u64 = 1000;
/// How long a node that is shutting down may take to name its peers.
const LAST_REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Opens the package's connections in your own way, as for a transport that the `redis` crate does not have.
pub trait Connector: Send + Sync + 'static {
    /// Connects to the node in `info`, with its login and database. `config` must be passed on unchanged.
    fn connect(
        &self,
        info: ConnectionInfo,
        config: AsyncConnectionConfig,
    ) -> BoxFuture<'_, RedisResult<MultiplexedConnection>>;
}

/// Who uses a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// All holds. It is given up whenever another serves them better.
    Regular,
    /// The ephemeral holds, which end with it. So it is never given up, and no request waits behind another on it.
    Ephemeral,
    /// One call that blocks it, or that needs it to be closed afterwards.
    Private,
}

/// A hold's key and owner, under which the node reports its outcomes.
pub(crate) type Name = Arc<(String, String)>;

/// The key in the name of a hold that waits for any of several locks. No lock can have it.
pub(crate) const ANY_KEY: &str = "lockgate:any";

/// An entry of a `LOCK.POLL` reply.
pub(crate) struct Outcome {
    pub event: String,
    pub key: String,
    pub fence: Option<u64>,
    pub ttl: Duration,
    pub reason: String,
    /// When the poll was sent. The outcome was delivered after that.
    pub polled_at: Instant,
    pub connection: Arc<Connection>,
}

pub(crate) type Mailbox = mpsc::UnboundedSender<Outcome>;

struct State {
    /// `None` once the connection is closed.
    redis: Option<MultiplexedConnection>,
    /// The mailbox of each attached hold, and the number of its attachments.
    mailboxes: HashMap<Name, (Mailbox, usize)>,
    watcher_count: usize,
    /// The commands without a reply, apart from the poll, which ends when another command arrives.
    unanswered_count: usize,
    /// A task has chosen it for its next command, because it was idle.
    is_claimed: bool,
    is_polling: bool,
    quiet_since: Instant,
    /// Counted in ticks, so that a blocked runtime is not taken for a silent node.
    silent_s: u64,
    idle_s: u64,
    /// No longer chosen, and closed with its last attachment.
    is_retired: bool,
}

pub(crate) struct Connection {
    pub info: ConnectionInfo,
    pub opened_at: Instant,
    pub role: Role,
    nodes: Arc<Mutex<Directory>>,
    state: Mutex<State>,
    has_watcher: Notify,
    failure: watch::Sender<Option<Error>>,
}

impl Connection {
    pub async fn open(
        connector: Option<&dyn Connector>,
        nodes: &Arc<Mutex<Directory>>,
        node: Node,
        role: Role,
    ) -> Result<Arc<Self>, Error> {
        let (push_sender, pushes) = mpsc::unbounded_channel();
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let config = config.set_push_sender(push_sender);
        // Only RESP3 has the pushes that tell of a disconnect and of a shutdown.
        let settings = node.info.redis_settings().clone().set_protocol(ProtocolVersion::RESP3);
        // The `redis` crate turns any error of its own `SELECT` into `ERR`, so the handshake selects the database.
        let settings = settings.set_db(0);
        let tcp_settings = node.info.tcp_settings().clone().set_nodelay(true);
        let info = node.info.clone().set_redis_settings(settings).set_tcp_settings(tcp_settings);
        let connect = async {
            let redis = match connector {
                Some(connector) => connector.connect(info, config).await?,
                None => Client::open(info)?.get_multiplexed_async_connection_with_config(&config).await?,
            };
            shake_hands(&redis, nodes, &node, role).await.map(|()| redis)
        };
        let redis = timeout(Duration::from_secs(SILENCE_LIMIT_S), connect).await.unwrap_or_else(|_| Err(silence()));
        let redis = redis.map_err(|error| Error::from_node(node.info.addr(), error));
        // What an unverified address says has no bearing on this deployment.
        let redis =
            redis.map_err(|error| if node.is_verified { error } else { error.with_kind(ErrorKind::Unavailable) })?;
        let state = State {
            redis: Some(redis),
            mailboxes: HashMap::new(),
            watcher_count: 0,
            unanswered_count: 0,
            is_claimed: false,
            is_polling: false,
            quiet_since: Instant::now(),
            silent_s: 0,
            idle_s: 0,
            is_retired: role == Role::Private,
        };
        let connection = Arc::new(Connection {
            info: node.info,
            opened_at: Instant::now(),
            role,
            nodes: nodes.clone(),
            state: Mutex::new(state),
            has_watcher: Notify::new(),
            failure: watch::Sender::new(None),
        });
        tokio::spawn(connection.clone().serve(pushes));
        Ok(connection)
    }

    pub fn address(&self) -> &ConnectionAddr {
        self.info.addr()
    }

    /// Delivers the outcomes for `name` to `mailbox`, and keeps the connection open, until the attachment is dropped.
    pub fn attach(self: &Arc<Self>, name: &Name, mailbox: &Mailbox) -> Attachment {
        let mut state = self.state.lock();
        let count = state.mailboxes.get(name).map_or(0, |(_, count)| *count);
        state.mailboxes.insert(name.clone(), (mailbox.clone(), count + 1));
        state.idle_s = 0;
        Attachment { connection: self.clone(), name: name.clone(), is_watching: false }
    }

    /// The future must be run to its end, or the connection counts as stalled.
    pub fn call(self: &Arc<Self>, command: Cmd) -> impl Future<Output = Result<Value, Error>> + Send + use<> {
        let mut state = self.state.lock();
        if state.unanswered_count == 0 {
            state.quiet_since = Instant::now();
        }
        state.unanswered_count += 1;
        state.is_claimed = false;
        let connection = self.clone();
        async move {
            let reply = connection.exchange(&command).await;
            connection.state.lock().unanswered_count -= 1;
            reply
        }
    }

    /// Whether the caller's next command will have it to itself. Tasks on other threads may be looking for an idle one too.
    pub fn try_claim(&self) -> bool {
        let mut state = self.state.lock();
        state.unanswered_count == 0 && !state.is_retired && !std::mem::replace(&mut state.is_claimed, true)
    }

    pub fn has_unanswered_commands(&self) -> bool {
        self.state.lock().unanswered_count > 0
    }

    /// When the connection starts to count as stalled, unless a reply arrives first.
    pub fn stalls_at(&self) -> Instant {
        self.state.lock().quiet_since + STALL_TIME
    }

    pub fn is_stalled(&self) -> bool {
        self.has_unanswered_commands() && self.stalls_at() <= Instant::now()
    }

    pub fn is_retired(&self) -> bool {
        self.state.lock().is_retired
    }

    pub fn is_closed(&self) -> bool {
        self.failure.borrow().is_some()
    }

    /// Makes new calls prefer another node.
    pub fn retire(&self) {
        self.nodes.lock().failing = Some(self.address().clone());
        let mut state = self.state.lock();
        state.is_retired = true;
        let is_unused = state.mailboxes.is_empty();
        drop(state);
        if is_unused {
            self.close();
        }
    }

    pub fn close(&self) {
        self.fail(io::Error::new(io::ErrorKind::ConnectionAborted, "it was closed").into());
    }

    pub async fn closed(&self) -> Error {
        let mut failure = self.failure.subscribe();
        loop {
            if let Some(error) = failure.borrow_and_update().clone() {
                return error;
            }
            let _ = failure.changed().await;
        }
    }

    fn fail(&self, cause: redis::RedisError) {
        if self.state.lock().redis.take().is_some() {
            let error = Error::from_node(self.address(), cause).with_kind(ErrorKind::Unavailable);
            self.failure.send_replace(Some(error));
        }
    }

    async fn exchange(&self, command: &Cmd) -> Result<Value, Error> {
        let redis = self.state.lock().redis.clone();
        let Some(mut redis) = redis else { return Err(self.closed().await) };
        let reply = tokio::select! {
            biased;
            reply = redis.send_packed_command(command) => reply,
            error = self.closed() => return Err(error),
        };
        let mut state = self.state.lock();
        (state.quiet_since, state.silent_s) = (Instant::now(), 0);
        drop(state);
        match reply {
            Ok(Value::ServerError(error)) => Err(Error::from_node(self.address(), error.into())),
            Ok(reply) => Ok(reply),
            Err(error) => {
                self.fail(error.clone());
                Err(Error::from_node(self.address(), error))
            }
        }
    }

    async fn serve(self: Arc<Self>, pushes: mpsc::UnboundedReceiver<PushInfo>) {
        let _close = OnDrop(|| self.close());
        let failure = tokio::select! {
            _ = self.closed() => return,
            () = self.refresh_node_list() => return,
            failure = self.count_seconds() => failure,
            failure = self.poll_outcomes() => Some(failure),
            failure = self.receive_pushes(pushes) => Some(failure),
        };
        if let Some(failure) = failure {
            if !self.state.lock().mailboxes.is_empty() {
                tracing::warn!("the connection to Lockgate at {} has ended: {failure}", self.address());
            }
            self.nodes.lock().failing = Some(self.address().clone());
            self.fail(failure);
        }
    }

    /// Ends with an error if the node is silent, and without one if the connection is idle.
    async fn count_seconds(&self) -> Option<redis::RedisError> {
        loop {
            sleep(Duration::from_secs(1)).await;
            let mut state = self.state.lock();
            state.silent_s += u64::from(state.unanswered_count > 0 || state.is_polling);
            state.idle_s += u64::from(state.mailboxes.is_empty());
            if state.silent_s > SILENCE_LIMIT_S {
                return Some(silence());
            }
            if state.idle_s >= IDLE_LIMIT_S {
                return None;
            }
        }
    }

    async fn poll_outcomes(self: &Arc<Self>) -> redis::RedisError {
        loop {
            while self.state.lock().watcher_count == 0 || self.nodes.lock().is_poll_denied {
                self.has_watcher.notified().await;
            }
            let polled_at = Instant::now();
            self.state.lock().is_polling = true;
            let reply = self.exchange(cmd("LOCK.POLL").arg("WAIT").arg(POLL_WAIT_MS)).await;
            self.state.lock().is_polling = false;
            let entries = match reply {
                Ok(entries) => entries,
                Err(error) => return io::Error::other(error).into(),
            };
            for entry in entries.items() {
                let text = |name| entry.field(name).text().unwrap_or_default();
                let fence = entry.field("fence").number();
                let ttl = entry.field("ttl").millis().unwrap_or_default();
                let event = text("event");
                let reason = text("reason");
                let connection = self.clone();
                self.deliver(
                    text("owner"),
                    Outcome { event, key: text("key"), fence, ttl, reason, polled_at, connection },
                );
            }
        }
    }

    async fn receive_pushes(self: &Arc<Self>, mut pushes: mpsc::UnboundedReceiver<PushInfo>) -> redis::RedisError {
        while let Some(PushInfo { kind: PushKind::Other(kind), data }) = pushes.recv().await {
            let text = |at: usize| data.get(at).and_then(Value::text).unwrap_or_default();
            if kind == "MOVING" {
                self.nodes.lock().record_redirect(&self.info, &text(2), Instant::now());
                // A peer may have just started to replace this node. The reply also follows all that are outstanding.
                if !self.nodes.lock().is_list_denied {
                    let _ = timeout(LAST_REPLY_TIMEOUT, self.list_nodes()).await;
                }
                return io::Error::new(io::ErrorKind::ConnectionAborted, "the node is shutting down").into();
            }
            // A user who may not poll is told of a loss in this way.
            if kind == "lock.lost" {
                let event = "lost".to_owned();
                let polled_at = Instant::now();
                let connection = self.clone();
                let outcome = Outcome {
                    event,
                    key: text(0),
                    fence: None,
                    ttl: Duration::ZERO,
                    reason: text(2),
                    polled_at,
                    connection,
                };
                self.deliver(text(1), outcome);
            }
        }
        io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection").into()
    }

    fn deliver(&self, owner: String, outcome: Outcome) {
        let state = self.state.lock();
        let name = (outcome.key.clone(), owner);
        if let Some((mailbox, _)) =
            state.mailboxes.get(&name).or_else(|| state.mailboxes.get(&(ANY_KEY.to_owned(), name.1)))
        {
            let _ = mailbox.send(outcome);
        }
    }

    /// Keeps the peers known while a hold would have to move to one.
    async fn refresh_node_list(self: &Arc<Self>) {
        loop {
            sleep(LIST_INTERVAL).await;
            let is_needed = self.role == Role::Regular && self.state.lock().watcher_count > 0;
            if is_needed && self.nodes.lock().claim_list_request(Instant::now()) {
                self.list_nodes().await;
            }
        }
    }

    async fn list_nodes(self: &Arc<Self>) {
        match self.call(cmd("LOCK.NODES")).await {
            Ok(list) => self.nodes.lock().record_node_list(&self.info, &list, Instant::now()),
            Err(error) => self.nodes.lock().is_list_denied |= error.is_denial(),
        }
    }
}

/// Selects the database, makes sure in the same round trip that the server is a node of the right deployment, and learns what the
/// user may do there.
async fn shake_hands(
    redis: &MultiplexedConnection,
    nodes: &Mutex<Directory>,
    node: &Node,
    role: Role,
) -> RedisResult<()> {
    let polls = !nodes.lock().is_poll_denied;
    let lists = !node.is_verified || nodes.lock().needs_first_list();
    // Lockgate honours the request for a `MOVING` push even though it replies with an error.
    let notifications = cmd("CLIENT").arg(&["MAINT_NOTIFICATIONS", "ON", "moving-endpoint-type", "none"]).clone();
    let send = async |is_wanted: bool, command: Cmd| match is_wanted {
        true => redis.clone().send_packed_command(&command).await.and_then(Value::extract_error),
        false => Ok(Value::Nil),
    };
    let db = node.info.redis_settings().db();
    let (selected, poll, list, _) = tokio::join!(
        send(db != 0, cmd("SELECT").arg(db).take()),
        send(polls, cmd("LOCK.POLL")),
        send(lists, cmd("LOCK.NODES")),
        send(role == Role::Regular, notifications)
    );
    let mut nodes = nodes.lock();
    if !node.is_verified && !list.as_ref().is_ok_and(|list| nodes.lists_known_node(list)) {
        return Err(io::Error::other("it may belong to another deployment").into());
    }
    selected?;
    match poll {
        Err(error) if error.code() == Some("NOPERM") => nodes.is_poll_denied = true,
        poll => drop(poll?),
    }
    match list {
        Ok(list) if lists => nodes.record_node_list(&node.info, &list, Instant::now()),
        list => nodes.is_list_denied |= list.is_err_and(|error| error.code() == Some("NOPERM")),
    }
    Ok(())
}

fn silence() -> redis::RedisError {
    io::Error::new(io::ErrorKind::TimedOut, format!("no reply for {SILENCE_LIMIT_S} s")).into()
}

/// A hold's use of a connection.
pub(crate) struct Attachment {
    pub connection: Arc<Connection>,
    name: Name,
    is_watching: bool,
}

impl Attachment {
    /// Makes the connection poll for outcomes for as long as this attachment lasts.
    pub fn watch(&mut self) {
        if !std::mem::replace(&mut self.is_watching, true) {
            self.connection.state.lock().watcher_count += 1;
            self.connection.has_watcher.notify_one();
        }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        let mut state = self.connection.state.lock();
        state.watcher_count -= usize::from(self.is_watching);
        match state.mailboxes.get_mut(&self.name) {
            Some((_, count @ 2..)) => *count -= 1,
            _ => drop(state.mailboxes.remove(&self.name)),
        }
        let is_over = state.is_retired && state.mailboxes.is_empty();
        drop(state);
        if is_over {
            self.connection.close();
        }
    }
}
