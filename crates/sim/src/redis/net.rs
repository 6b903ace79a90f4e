//! The simulated network between Lockgate and the upstream. It delays data, stalls, and breaks connections.
//!
//! Data on one connection arrives in order. There is no ordering between connections.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::LocalSet;
use tokio::time::Instant;

use super::server::{Change, Server};
use lockgate_upstream::transport::pipe::{PipeEnd, pipe};
use lockgate_upstream::transport::socket::Socket;

/// Identifies the source of a connection: a node, or a client that bypasses the nodes.
pub type NodeIndex = usize;

/// A callback that receives every change to the server's data.
type ChangeCallback = Box<dyn FnMut(&[Change], &Server)>;

thread_local! {
    static NET: RefCell<Option<Rc<Network>>> = const { RefCell::new(None) };
}

/// The network conditions between one node and the server.
#[derive(Default)]
struct Conditions {
    /// No data is delivered while this is set.
    is_stalled: Cell<bool>,
    stall_changed: Notify,
    /// The maximum one-way latency.
    max_latency_ms: Cell<u64>,
}

/// The server's side of one connection.
struct Connection {
    node_index: NodeIndex,
    client: u64,
    server_end: PipeEnd,
    output_ready: Notify,
    is_cut: Cell<bool>,
}

/// A simulated server and all connections to it.
pub struct Network {
    /// Weak, because the tasks hold the network.
    tasks: Weak<LocalSet>,
    server: RefCell<Server>,
    rng: RefCell<fastrand::Rng>,
    connections: RefCell<BTreeMap<u64, Rc<Connection>>>,
    conditions: RefCell<BTreeMap<NodeIndex, Rc<Conditions>>>,
    on_change: RefCell<Option<ChangeCallback>>,
    /// The server processes no commands while this is set.
    is_frozen: Cell<bool>,
    /// New connections are refused while this is set.
    is_refusing: Cell<bool>,
    resumed: Notify,
    origin: Instant,
    origin_us: u64,
    last_us: Cell<u64>,
}

/// Connects a node to the server through this thread's network.
pub async fn connect(node_index: NodeIndex) -> io::Result<Socket> {
    match NET.with_borrow(|net| net.clone()) {
        Some(net) => net.connect(node_index).await.map(Socket::Pipe),
        None => Err(io::ErrorKind::NotConnected.into()),
    }
}

impl Network {
    /// Creates a network and installs it for this thread. The server's clock starts at `now_us` (Unix µs), and the network's tasks run in
    /// `tasks`.
    pub fn install(tasks: &Rc<LocalSet>, seed: u64, now_us: u64) -> Rc<Network> {
        let net = Rc::new(Network {
            tasks: Rc::downgrade(tasks),
            server: RefCell::default(),
            rng: RefCell::new(fastrand::Rng::with_seed(seed)),
            connections: RefCell::default(),
            conditions: RefCell::default(),
            on_change: RefCell::default(),
            is_frozen: Cell::new(false),
            is_refusing: Cell::new(false),
            resumed: Notify::new(),
            origin: Instant::now(),
            origin_us: now_us,
            last_us: Cell::new(0),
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

    /// The simulation's reference time in Unix µs, without any node's skew.
    pub fn unix_us(&self) -> u64 {
        self.origin_us + u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Runs `work` on the server immediately, then reports the data changes and wakes the connections that have output.
    pub fn with_server<T>(&self, work: impl FnOnce(&mut Server) -> T) -> T {
        let mut server = self.server.borrow_mut();
        // Give every server operation a distinct timestamp.
        let now_us = self.unix_us().max(self.last_us.get() + 1);
        self.last_us.set(now_us);
        server.set_time(now_us);
        server.remove_expired();
        let outcome = work(&mut server);
        let changes = server.take_changes();
        if !changes.is_empty()
            && let Some(callback) = &mut *self.on_change.borrow_mut()
        {
            callback(&changes, &server);
        }
        for connection in self.connections.borrow().values() {
            if !server.has_client(connection.client) || server.has_output(connection.client) {
                connection.output_ready.notify_one();
            }
        }
        outcome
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

    /// Freezes or resumes the server.
    pub fn set_frozen(&self, is_frozen: bool) {
        self.is_frozen.set(is_frozen);
        self.resumed.notify_waiters();
    }

    /// Makes the server refuse or accept new connections.
    pub fn set_refusing(&self, is_refusing: bool) {
        self.is_refusing.set(is_refusing);
    }

    /// Breaks each connection of a node (of all nodes for `None`) with a probability of `percent`. Requests in flight may still reach the
    /// server, but their replies are lost.
    pub fn cut_connections(&self, node_index: Option<NodeIndex>, percent: u8) {
        for connection in self.connections.borrow().values() {
            if node_index.is_none_or(|node_index| node_index == connection.node_index)
                && self.rng.borrow_mut().u8(..100) < percent
            {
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
    async fn delay(&self, node_index: NodeIndex) {
        let conditions = self.conditions(node_index);
        let (yields, ms) = {
            let (mut rng, max_ms) = (self.rng.borrow_mut(), conditions.max_latency_ms.get());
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
        if ms > 0 {
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
        while conditions.is_stalled.get() {
            conditions.stall_changed.notified().await;
        }
    }

    async fn wait_until_resumed(&self) {
        while self.is_frozen.get() {
            self.resumed.notified().await;
        }
    }

    async fn connect(self: Rc<Self>, node_index: NodeIndex) -> io::Result<PipeEnd> {
        self.delay(node_index).await;
        if self.is_refusing.get() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let tasks = self.tasks.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let (client_end, server_end) = pipe();
        let client = self.with_server(Server::connect);
        let connection = Rc::new(Connection {
            node_index,
            client,
            server_end,
            output_ready: Notify::new(),
            is_cut: Cell::new(false),
        });
        self.connections.borrow_mut().insert(client, connection.clone());
        tasks.spawn_local(self.clone().forward_requests(connection.clone()));
        tasks.spawn_local(self.clone().forward_replies(connection));
        Ok(client_end)
    }

    /// Delivers a connection's requests to the server.
    async fn forward_requests(self: Rc<Self>, connection: Rc<Connection>) {
        while let Some(bytes) = connection.server_end.incoming.read_available().await {
            self.delay(connection.node_index).await;
            if connection.is_cut.get() && self.rng.borrow_mut().bool() {
                break;
            }
            self.wait_until_resumed().await;
            if !self.with_server(|server| server.receive(connection.client, &bytes)) {
                break;
            }
        }
        self.delay(connection.node_index).await;
        self.wait_until_resumed().await;
        self.with_server(|server| server.disconnect(connection.client));
    }

    /// Delivers the server's output to a connection.
    async fn forward_replies(self: Rc<Self>, connection: Rc<Connection>) {
        loop {
            let (bytes, is_connected) = {
                let mut server = self.server.borrow_mut();
                (server.take_output(connection.client), server.has_client(connection.client))
            };
            if !bytes.is_empty() {
                self.delay(connection.node_index).await;
                let is_broken = connection.is_cut.get() || connection.server_end.outgoing.try_write(&bytes).is_err();
                if is_broken {
                    break;
                }
            } else if !is_connected || connection.is_cut.get() {
                break;
            } else {
                connection.output_ready.notified().await;
            }
        }
        self.connections.borrow_mut().remove(&connection.client);
        connection.server_end.close();
    }
}
