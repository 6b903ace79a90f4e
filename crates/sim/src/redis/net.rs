//! The simulated network between Lockgate and the upstream. It delays data, stalls, and breaks connections.
//!
//! Data on one connection arrives in order. There is no ordering between connections.
//!
//! A Sentinel or cluster deployment has a server at each of several addresses. The methods that name no server are for a run with one
//! address. During its failover there are two servers. The old one stays the master, whose changes are reported, until a lock is used on its
//! successor. Locks therefore have a single history, although the nodes reach the successor at different times.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::address::{SERVERS_MAX, SINGLE_SERVER, ServerIndex};
use super::server::{Change, DataLoss, Message, Server};
use lockgate_upstream::transport::pipe::{PipeChannel, PipeEnd, pipe};
use lockgate_upstream::transport::socket::Socket;

/// Identifies the source of a connection: a node, or a client that bypasses the nodes.
pub type NodeIndex = usize;

/// A callback that receives every change to the server's data.
type ChangeCallback = Box<dyn FnMut(&[Change], &Server)>;

/// A callback that receives what each failover has lost.
type FailoverCallback = Box<dyn FnMut(DataLoss)>;

/// Selects the requests that the network delays.
type RequestFilter = Box<dyn FnMut(&str) -> bool>;

/// After this many server operations in one instant, data takes a millisecond. Otherwise the clock could stand still while a node repeats
/// a request until it is later than another.
const INSTANT_OPERATIONS_MAX: u64 = 200;

/// The commands of a node that `CLIENT PAUSE WRITE` blocks.
const WRITE_COMMANDS: [&str; 11] =
    ["EVAL", "EVALSHA", "EXEC", "PUBLISH", "SET", "SETNX", "DEL", "PEXPIRE", "HSET", "APPEND", "INCR"];

thread_local! {
    static NET: RefCell<Option<Rc<Network>>> = const { RefCell::new(None) };
}

/// The network conditions between one node and the servers.
#[derive(Default)]
struct Conditions {
    /// No data is delivered while this is set.
    is_stalled: Cell<bool>,
    /// The servers to which no data is delivered, and which answer no connection attempt.
    unreachable: RefCell<BTreeSet<ServerIndex>>,
    stall_changed: Notify,
    /// A connection attempt that begins while this is set never gets an answer.
    drops_attempts: Cell<bool>,
    /// The servers answer a connection attempt as they do at `maxclients`.
    is_over_client_limit: Cell<bool>,
    /// Nothing reaches the node on its subscribed connections while this is set.
    are_messages_stalled: Cell<bool>,
    /// The maximum one-way latency.
    max_latency_ms: Cell<u64>,
    /// A connection stops at the first request that this selects, until `deliver_delayed`.
    delay_filter: RefCell<Option<RequestFilter>>,
    /// The client ID of each stopped connection, and the requests that wait on it.
    delayed: RefCell<BTreeMap<u64, String>>,
    delay_ended: Notify,
}

/// The server's side of one connection.
struct Connection {
    node_index: NodeIndex,
    server: ServerIndex,
    client: u64,
    server_end: PipeEnd,
    output_ready: Notify,
    is_cut: Cell<bool>,
}

/// A period in which a server was frozen, or one node could not reach it.
#[derive(Debug, Clone, Copy)]
pub struct Stall {
    pub server: ServerIndex,
    /// `None` for all nodes.
    pub node_index: Option<NodeIndex>,
    pub from_us: u64,
    /// `u64::MAX` while it lasts.
    pub until_us: u64,
}

/// What is at one address.
#[derive(Default)]
struct Host {
    server: RefCell<Server>,
    /// By client ID.
    connections: RefCell<BTreeMap<u64, Rc<Connection>>>,
    /// The server processes no commands while this is set.
    is_frozen: Cell<bool>,
    /// The messages from other servers that have arrived meanwhile.
    unread_messages: RefCell<Vec<Message>>,
    /// New connections are refused while this is set.
    is_refusing: Cell<bool>,
}

/// A server that is about to replace the master.
struct Successor {
    server: Server,
    /// The nodes whose new connections reach it.
    nodes: BTreeSet<NodeIndex>,
    /// A request that contains one of these uses a lock.
    lock_patterns: Vec<Vec<u8>>,
}

/// The simulated servers and all connections to them.
pub struct Network {
    /// Weak, because the tasks hold the network.
    tasks: Weak<LocalSet>,
    hosts: [Host; SERVERS_MAX],
    successor: RefCell<Option<Successor>>,
    rng: RefCell<fastrand::Rng>,
    conditions: RefCell<BTreeMap<NodeIndex, Rc<Conditions>>>,
    on_change: RefCell<Option<ChangeCallback>>,
    on_failover: RefCell<Option<FailoverCallback>>,
    /// A connection stops at its first write while this is set.
    are_writes_paused: Cell<bool>,
    resumed: Notify,
    stalls: RefCell<Vec<Stall>>,
    origin: Instant,
    origin_us: u64,
    last_us: Cell<u64>,
    /// How far the servers' clocks have been set back.
    setback_us: Cell<u64>,
    /// The instants that reached `INSTANT_OPERATIONS_MAX`.
    busy_instants: RefCell<BTreeSet<u64>>,
}

/// Connects a node to a server through this thread's network.
pub async fn connect(node_index: NodeIndex, server: ServerIndex) -> io::Result<Socket> {
    match NET.with_borrow(|net| net.clone()) {
        Some(net) => net.connect(node_index, server).await.map(Socket::Pipe),
        None => Err(io::ErrorKind::NotConnected.into()),
    }
}

/// Writes `bytes`, and waits for room if they do not fit into the pipe.
pub async fn write_all(pipe: &PipeChannel, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        std::future::poll_fn(|cx| pipe.poll_writable(cx)).await?;
        bytes = &bytes[pipe.try_write(bytes)?..];
    }
    Ok(())
}

fn has_write(requests: &[u8]) -> bool {
    let mut lines = requests.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
    lines.any(|line| WRITE_COMMANDS.iter().any(|name| name.as_bytes() == line))
}

impl Network {
    /// Creates a network and installs it for this thread. The server's clock starts at `now_us` (Unix µs), and the network's tasks run in
    /// `tasks`.
    pub fn install(tasks: &Rc<LocalSet>, seed: u64, now_us: u64) -> Rc<Network> {
        let net = Rc::new(Network {
            tasks: Rc::downgrade(tasks),
            hosts: Default::default(),
            successor: RefCell::default(),
            rng: RefCell::new(fastrand::Rng::with_seed(seed)),
            conditions: RefCell::default(),
            on_change: RefCell::default(),
            on_failover: RefCell::default(),
            are_writes_paused: Cell::new(false),
            resumed: Notify::new(),
            stalls: RefCell::default(),
            origin: Instant::now(),
            origin_us: now_us,
            last_us: Cell::new(0),
            setback_us: Cell::new(0),
            busy_instants: RefCell::default(),
        });
        NET.set(Some(net.clone()));
        net
    }

    /// Uninstalls this thread's network.
    pub fn uninstall() {
        NET.set(None);
    }

    /// Sets the callback that receives every change to the server's data.
    pub fn on_changes(&self, callback: impl FnMut(&[Change], &Server) + 'static) {
        *self.on_change.borrow_mut() = Some(Box::new(callback));
    }

    /// Sets the callback that runs when the master has been replaced, after its changes have been reported.
    pub fn on_failover(&self, callback: impl FnMut(DataLoss) + 'static) {
        *self.on_failover.borrow_mut() = Some(Box::new(callback));
    }

    /// The simulation's reference time in Unix µs, without any node's skew.
    pub fn unix_us(&self) -> u64 {
        self.origin_us + u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Runs `work` on the server immediately, then reports the data changes and wakes the connections that have output.
    pub fn with_server<T>(&self, work: impl FnOnce(&mut Server) -> T) -> T {
        self.with_server_at(SINGLE_SERVER, work)
    }

    /// Like `with_server`, for any server. It also passes on what that has published.
    pub fn with_server_at<T>(&self, index: ServerIndex, work: impl FnOnce(&mut Server) -> T) -> T {
        let mut server = self.hosts[index].server.borrow_mut();
        self.update_time(&mut server);
        let outcome = work(&mut server);
        let changes = server.take_changes();
        if !changes.is_empty()
            && let Some(callback) = &mut *self.on_change.borrow_mut()
        {
            callback(&changes, &server);
        }
        let messages = std::mem::take(&mut server.published);
        let receivers = if messages.is_empty() { Vec::new() } else { server.message_receivers.clone() };
        drop(server);
        self.wake_connections(index);
        for receiver in receivers {
            self.hosts[receiver].unread_messages.borrow_mut().extend_from_slice(&messages);
            self.read_messages(receiver);
        }
        outcome
    }

    /// Runs `work` on a server without advancing the time or reporting anything.
    pub fn peek<T>(&self, index: ServerIndex, work: impl FnOnce(&mut Server) -> T) -> T {
        work(&mut self.hosts[index].server.borrow_mut())
    }

    /// Sends a message to the subscribers of one server, as a Sentinel does.
    pub fn publish(&self, server: ServerIndex, channel: &[u8], payload: &[u8]) {
        self.hosts[server].unread_messages.borrow_mut().push((channel.to_vec(), payload.to_vec()));
        self.read_messages(server);
    }

    fn read_messages(&self, index: ServerIndex) {
        if !self.is_frozen(index) {
            let deliver = |(channel, payload): Message| self.peek(index, |server| server.deliver(&channel, &payload));
            if self.hosts[index].unread_messages.take().into_iter().map(deliver).sum::<i64>() > 0 {
                self.wake_connections(index);
            }
        }
    }

    /// Runs `work` on the successor, or else on the master.
    fn with_successor<T>(&self, work: impl FnOnce(&mut Server) -> T) -> T {
        let mut slot = self.successor.borrow_mut();
        let Some(Successor { server, .. }) = &mut *slot else {
            drop(slot);
            return self.with_server(work);
        };
        self.update_time(server);
        let outcome = work(server);
        drop(slot);
        self.wake_connections(SINGLE_SERVER);
        outcome
    }

    /// Runs `work` on the server that the client is connected to.
    fn with_server_of<T>(&self, connection: &Connection, work: impl FnOnce(&mut Server) -> T) -> T {
        let is_replaced = connection.server == SINGLE_SERVER
            && !self.peek(SINGLE_SERVER, |server| server.has_client(connection.client));
        if is_replaced { self.with_successor(work) } else { self.with_server_at(connection.server, work) }
    }

    /// Like `with_server_of`, without advancing the time or reporting anything.
    fn peek_server_of<T>(&self, connection: &Connection, work: impl FnOnce(&mut Server) -> T) -> T {
        match &mut *self.successor.borrow_mut() {
            Some(Successor { server, .. }) if server.has_client(connection.client) => work(server),
            _ => self.peek(connection.server, work),
        }
    }

    pub fn set_clocks_back(&self, ms: u64) {
        self.setback_us.update(|us| us + ms * 1000);
        self.with_server(|server| server.set_clock_back(ms * 1000));
    }

    /// Gives every server operation a distinct timestamp.
    fn update_time(&self, server: &mut Server) {
        let now_us = self.unix_us().max(self.last_us.get() + 1);
        self.last_us.set(now_us);
        server.set_time(now_us - self.setback_us.get());
        server.remove_expired();
    }

    fn wake_connections(&self, index: ServerIndex) {
        let master = self.hosts[index].server.borrow();
        let successor = self.successor.borrow();
        for (&client, connection) in self.hosts[index].connections.borrow().iter() {
            if !master.is_idle(client) && !successor.as_ref().is_some_and(|next| next.server.is_idle(client)) {
                connection.output_ready.notify_one();
            }
        }
    }

    /// Starts a second server. It replaces the master at `complete_failover`, or at the first request to it that contains one of the
    /// `lock_patterns`, other than the reads of a watch link.
    pub fn begin_failover(&self, server: Server, lock_patterns: Vec<Vec<u8>>) {
        self.successor.replace(Some(Successor { server, nodes: BTreeSet::new(), lock_patterns }));
    }

    /// Sends the node's new connections to the successor, and breaks each of those to the old master with a probability of `percent`.
    pub fn move_to_successor(&self, node_index: NodeIndex, percent: u8) {
        if let Some(successor) = &mut *self.successor.borrow_mut() {
            successor.nodes.insert(node_index);
            let master = self.hosts[SINGLE_SERVER].server.borrow();
            self.cut(|connection| connection.node_index == node_index && master.has_client(connection.client), percent);
        }
    }

    /// Ends the old master. The replies that it has sent still arrive.
    pub fn complete_failover(&self) {
        let Some(successor) = self.successor.take() else { return };
        let loss = self.with_server(|server| server.lose_data(|server| server.become_successor(successor.server)));
        if let Some(callback) = &mut *self.on_failover.borrow_mut() {
            callback(loss);
        }
    }

    fn uses_lock_on_successor(&self, client: u64, bytes: &[u8]) -> bool {
        self.successor.borrow().as_ref().is_some_and(|Successor { server, lock_patterns, .. }| {
            let is_in_request = |pattern: &Vec<u8>| bytes.windows(pattern.len()).any(|window| window == pattern);
            server.has_client(client) && !server.is_listening(client) && lock_patterns.iter().any(is_in_request)
        })
    }

    /// In how many milliseconds the server has had more operations than it can run without delay.
    pub fn busy_ms(&self) -> usize {
        self.busy_instants.borrow().len()
    }

    /// Sets the maximum one-way latency between a node and the server.
    pub fn set_max_latency(&self, node_index: NodeIndex, max_latency_ms: u64) {
        self.conditions(node_index).max_latency_ms.set(max_latency_ms);
    }

    /// Stalls or resumes all traffic between a node and the server.
    pub fn set_stalled(&self, node_index: NodeIndex, is_stalled: bool) {
        let conditions = self.conditions(node_index);
        conditions.is_stalled.set(is_stalled);
        conditions.stall_changed.notify_waiters();
    }

    /// Stalls or resumes the traffic between a node and one server. A connection attempt that begins meanwhile never gets an answer.
    pub fn set_unreachable(&self, node_index: NodeIndex, server: ServerIndex, is_unreachable: bool) {
        let conditions = self.conditions(node_index);
        let mut unreachable = conditions.unreachable.borrow_mut();
        _ = if is_unreachable { unreachable.insert(server) } else { unreachable.remove(&server) };
        conditions.stall_changed.notify_waiters();
        self.record_stall(server, Some(node_index), is_unreachable);
    }

    fn record_stall(&self, server: ServerIndex, node_index: Option<NodeIndex>, is_stalled: bool) {
        let mut stalls = self.stalls.borrow_mut();
        let now_us = self.unix_us();
        let same = stalls.iter_mut().filter(|stall| (stall.server, stall.node_index) == (server, node_index));
        same.for_each(|stall| stall.until_us = stall.until_us.min(now_us));
        stalls.extend(is_stalled.then_some(Stall { server, node_index, from_us: now_us, until_us: u64::MAX }));
    }

    pub fn stalls(&self) -> Vec<Stall> {
        self.stalls.borrow().clone()
    }

    /// Breaks the connections between a node and one server.
    pub fn cut_link(&self, node_index: NodeIndex, server: ServerIndex) {
        self.cut(|connection| (connection.node_index, connection.server) == (node_index, server), 100);
    }

    /// Drops or answers the node's new connection attempts, as a packet filter does.
    pub fn set_dropping_attempts(&self, node_index: NodeIndex, drops_attempts: bool) {
        self.conditions(node_index).drops_attempts.set(drops_attempts);
    }

    /// Makes the servers refuse or accept the node's new connections, as at `maxclients`.
    pub fn set_over_client_limit(&self, node_index: NodeIndex, is_over: bool) {
        self.conditions(node_index).is_over_client_limit.set(is_over);
    }

    /// Stalls or resumes what the servers send on the node's subscribed connections.
    pub fn set_messages_stalled(&self, node_index: NodeIndex, are_stalled: bool) {
        let conditions = self.conditions(node_index);
        conditions.are_messages_stalled.set(are_stalled);
        conditions.stall_changed.notify_waiters();
    }

    /// Breaks the node's subscribed connections.
    pub fn cut_subscriptions(&self, node_index: NodeIndex) {
        self.cut(|connection| connection.node_index == node_index && self.is_listening(connection), 100);
    }

    fn is_listening(&self, connection: &Connection) -> bool {
        self.peek_server_of(connection, |server| server.is_listening(connection.client))
    }

    /// Stops each connection of the node at the first write that `filter` selects. Its other connections go on.
    pub fn delay_requests(&self, node_index: NodeIndex, filter: impl FnMut(&str) -> bool + 'static) {
        self.conditions(node_index).delay_filter.replace(Some(Box::new(filter)));
    }

    /// The writes that `delay_requests` has stopped.
    pub fn delayed_requests(&self, node_index: NodeIndex) -> Vec<String> {
        self.conditions(node_index).delayed.borrow().values().cloned().collect()
    }

    /// Breaks the connections that `delay_requests` has stopped. Their requests still reach the server at `deliver_delayed`.
    pub fn cut_delayed_connections(&self, node_index: NodeIndex) {
        let conditions = self.conditions(node_index);
        self.cut(|connection| conditions.delayed.borrow().contains_key(&connection.client), 100);
    }

    /// Ends `delay_requests`. Panics if it has stopped nothing, because the test has then missed its race.
    #[track_caller]
    pub fn deliver_delayed(&self, node_index: NodeIndex) {
        let conditions = self.conditions(node_index);
        conditions.delay_filter.take();
        assert!(!conditions.delayed.take().is_empty(), "no request of node {node_index} was delayed");
        conditions.delay_ended.notify_waiters();
    }

    /// Freezes or resumes the server.
    pub fn set_frozen(&self, is_frozen: bool) {
        self.set_server_frozen(SINGLE_SERVER, is_frozen);
    }

    pub fn set_server_frozen(&self, server: ServerIndex, is_frozen: bool) {
        self.hosts[server].is_frozen.set(is_frozen);
        self.record_stall(server, None, is_frozen);
        self.read_messages(server);
        self.resumed.notify_waiters();
    }

    pub fn is_frozen(&self, server: ServerIndex) -> bool {
        self.hosts[server].is_frozen.get()
    }

    /// Pauses or resumes writes, like `CLIENT PAUSE WRITE`.
    pub fn set_writes_paused(&self, are_paused: bool) {
        self.are_writes_paused.set(are_paused);
        self.resumed.notify_waiters();
    }

    /// Makes the server refuse or accept new connections.
    pub fn set_refusing(&self, is_refusing: bool) {
        self.set_server_refusing(SINGLE_SERVER, is_refusing);
    }

    pub fn set_server_refusing(&self, server: ServerIndex, is_refusing: bool) {
        self.hosts[server].is_refusing.set(is_refusing);
    }

    /// Breaks each connection of a node (of all nodes for `None`) with a probability of `percent`. Requests in flight may still reach the
    /// server, but their replies are lost.
    pub fn cut_connections(&self, node_index: Option<NodeIndex>, percent: u8) {
        self.cut(|connection| node_index.is_none_or(|node_index| node_index == connection.node_index), percent);
    }

    fn cut(&self, is_target: impl Fn(&Connection) -> bool, percent: u8) {
        for connection in self.hosts.iter().flat_map(|host| host.connections.borrow().clone().into_values()) {
            if is_target(&connection) && self.rng.borrow_mut().u8(..100) < percent {
                connection.is_cut.set(true);
                connection.server_end.close();
                connection.output_ready.notify_one();
            }
        }
    }

    fn conditions(&self, node_index: NodeIndex) -> Rc<Conditions> {
        self.conditions.borrow_mut().entry(node_index).or_default().clone()
    }

    /// Waits for a random one-way latency, and for any stall to end.
    async fn delay(&self, node_index: NodeIndex, server: ServerIndex) {
        let conditions = self.conditions(node_index);
        let (yields, ms) = {
            let mut rng = self.rng.borrow_mut();
            let max_ms = conditions.max_latency_ms.get();
            let ms = match rng.u8(..20) {
                0..12 => 0,
                12..17 => rng.u64(0..=max_ms.min(3)),
                _ => rng.u64(0..=max_ms),
            };
            (rng.u8(..4), ms)
        };
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
        // Each operation takes one µs of the server's time.
        let is_busy = self.last_us.get() > self.unix_us() + INSTANT_OPERATIONS_MAX;
        if is_busy {
            self.busy_instants.borrow_mut().insert(self.unix_us());
        }
        let ms = ms.max(u64::from(is_busy));
        if ms > 0 {
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
        while conditions.is_stalled.get() || conditions.unreachable.borrow().contains(&server) {
            conditions.stall_changed.notified().await;
        }
    }

    async fn wait_if_delayed(&self, connection: &Connection, requests: &[u8]) {
        let conditions = self.conditions(connection.node_index);
        let text = || String::from_utf8_lossy(requests);
        if conditions.delay_filter.borrow_mut().as_mut().is_some_and(|filter| filter(&text())) {
            conditions.delayed.borrow_mut().insert(connection.client, text().into_owned());
            conditions.delay_ended.notified().await;
        }
    }

    async fn wait_until_resumed(&self, server: ServerIndex) {
        while self.is_frozen(server) {
            self.resumed.notified().await;
        }
    }

    async fn connect(self: Rc<Self>, node_index: NodeIndex, server: ServerIndex) -> io::Result<PipeEnd> {
        let conditions = self.conditions(node_index);
        if conditions.drops_attempts.get() || conditions.unreachable.borrow().contains(&server) {
            std::future::pending::<()>().await;
        }
        self.delay(node_index, server).await;
        if self.hosts[server].is_refusing.get() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let tasks = self.tasks.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let (client_end, server_end) = pipe();
        if conditions.is_over_client_limit.get() {
            write_all(&server_end.outgoing, b"-ERR max number of clients reached\r\n").await?;
            tasks.spawn_local(async move {
                server_end.incoming.read_available().await;
                server_end.close();
            });
            return Ok(client_end);
        }
        let has_moved = self.successor.borrow().as_ref().is_some_and(|next| next.nodes.contains(&node_index));
        let connect = |server: &mut Server| server.connect_node(node_index);
        let client = if has_moved { self.with_successor(connect) } else { self.with_server_at(server, connect) };
        let connection = Rc::new(Connection {
            node_index,
            server,
            client,
            server_end,
            output_ready: Notify::new(),
            is_cut: Cell::new(false),
        });
        self.hosts[server].connections.borrow_mut().insert(client, connection.clone());
        tasks.spawn_local(self.clone().forward_requests(connection.clone()));
        tasks.spawn_local(self.clone().forward_replies(connection));
        Ok(client_end)
    }

    /// Delivers a connection's requests to the server.
    async fn forward_requests(self: Rc<Self>, connection: Rc<Connection>) {
        while let Some(bytes) = connection.server_end.incoming.read_available().await {
            self.delay(connection.node_index, connection.server).await;
            if connection.is_cut.get() && self.rng.borrow_mut().bool() {
                break;
            }
            self.wait_if_delayed(&connection, &bytes).await;
            while self.are_writes_paused.get() && has_write(&bytes) {
                self.resumed.notified().await;
                // The connections resume in any order.
                self.delay(connection.node_index, connection.server).await;
            }
            self.wait_until_resumed(connection.server).await;
            if self.uses_lock_on_successor(connection.client, &bytes) {
                self.complete_failover();
            }
            if !self.with_server_of(&connection, |server| server.receive(connection.client, &bytes)) {
                break;
            }
        }
        self.delay(connection.node_index, connection.server).await;
        self.wait_until_resumed(connection.server).await;
        self.with_server_of(&connection, |server| server.disconnect(connection.client));
    }

    /// Delivers the server's output to a connection.
    async fn forward_replies(self: Rc<Self>, connection: Rc<Connection>) {
        loop {
            let client = connection.client;
            let (bytes, is_connected) =
                self.peek_server_of(&connection, |server| (server.take_output(client), server.has_client(client)));
            if !bytes.is_empty() {
                self.delay(connection.node_index, connection.server).await;
                let conditions = self.conditions(connection.node_index);
                while conditions.are_messages_stalled.get() && self.is_listening(&connection) {
                    conditions.stall_changed.notified().await;
                }
                if connection.is_cut.get() || write_all(&connection.server_end.outgoing, &bytes).await.is_err() {
                    break;
                }
            } else if !is_connected || connection.is_cut.get() {
                break;
            } else {
                connection.output_ready.notified().await;
            }
        }
        self.hosts[connection.server].connections.borrow_mut().remove(&connection.client);
        connection.server_end.close();
    }
}
