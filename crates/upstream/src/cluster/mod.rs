//! Presents a cluster as one server. Each command goes to the node that serves its keys, and replies return in command order ([`stream`]).
//! A stateful connection is served by [`connection`]. No layer above `upstream` knows about slots.

pub mod announced;
pub mod connection;
mod control;
pub mod follow;
pub mod identity;
mod liveness;
pub mod map;
mod merge;
mod redirect;
mod route;
mod scan;
pub mod slot;
pub mod state;
pub mod stream;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use self::map::SlotMap;
use self::slot::Slot;
use self::state::ClusterState;
use self::stream::{DeferredFlushes, PooledStream, RetryPolicy};
use super::connect::{ConnectError, ConnectedLink, HandshakeMode, LinkKey};
use super::links::{LinkTarget, Links};
use super::pools::Pool;
use super::router::{RouterContext, new_links_with_callbacks};
use super::upstream_info::UpstreamInfo;
pub use lockgate_config::url::ClusterSeeds;
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::testing::injected_bug;

/// Former masters whose links are kept, because they may still have lost links to kill.
const FORMER_MASTERS_MAX: usize = 8;

/// For this long after an `ASK` has named it, a master without slots gets the commands that go to all masters.
const IMPORTING_DURATION: Duration = Duration::from_secs(10);

/// The links of one worker to a node.
pub struct Node {
    pub links: Rc<Links>,
    address: Address,
    /// The connect count of `links` when the master was last identified; 0 if it never was.
    identified_at_connect_count: Cell<u64>,
    /// When an `ASK` last named it.
    ask_redirected_at: Cell<Option<Instant>>,
    /// The node did not answer the last probe; see [`liveness`].
    is_silent: Cell<bool>,
    is_probed: Cell<bool>,
}

/// One worker's view of a cluster, with its links to the nodes.
pub struct Cluster {
    context: Rc<RouterContext>,
    state: Arc<ClusterState>,
    map: RefCell<watch::Receiver<Arc<SlotMap>>>,
    nodes: RefCell<ClusterNodes>,
    upstream_info: RefCell<Rc<UpstreamInfo>>,
    /// Grows whenever a slot is routed to another node.
    routes_version: Cell<u64>,
    deferred: DeferredFlushes,
}

#[derive(Default)]
struct ClusterNodes {
    map: Arc<SlotMap>,
    /// In the same order as the map's masters.
    masters: Vec<Rc<Node>>,
    /// Slots that `MOVED` has redirected since the last map update.
    moved: HashMap<Slot, Rc<Node>>,
    former: Vec<Rc<Node>>,
}

impl Cluster {
    /// Must run within a `LocalSet`.
    pub(super) fn new(context: Rc<RouterContext>, state: Arc<ClusterState>) -> Rc<Cluster> {
        let mut map = state.map();
        map.mark_changed();
        let upstream_info = RefCell::new(Rc::new(UpstreamInfo::builtin()));
        let (nodes, routes_version, deferred) = Default::default();
        Rc::new(Cluster { context, state, map: RefCell::new(map), nodes, upstream_info, routes_version, deferred })
    }

    /// Stores the command table and limits that the cluster's servers have reported.
    pub(super) fn set_upstream_info(&self, upstream_info: Rc<UpstreamInfo>) {
        self.upstream_info.replace(upstream_info);
    }

    fn upstream_info(&self) -> Rc<UpstreamInfo> {
        self.upstream_info.borrow().clone()
    }

    /// The cluster state that all workers share.
    fn state(&self) -> &Arc<ClusterState> {
        &self.state
    }

    /// Applies a newer slot map, if there is one.
    pub(super) fn apply_latest_map(&self) {
        if !self.map.borrow().has_changed().unwrap_or(false) {
            return;
        }
        let map = self.map.borrow_mut().borrow_and_update().clone();
        let mut nodes = self.nodes.borrow_mut();
        let before = std::mem::take(&mut *nodes);
        let mut known: Vec<Rc<Node>> =
            before.masters.into_iter().chain(before.moved.into_values()).chain(before.former).collect();
        for master in &map.masters {
            let index = known.iter().position(|node| node.address == master.address);
            let node = match index.map(|index| known.swap_remove(index)) {
                Some(node) => node,
                None => self.new_node(&master.address),
            };
            if node.links.is_former() {
                node.links.mark_current_master();
            }
            nodes.masters.push(node);
        }
        for node in known {
            let is_same_node = |other: &Rc<Node>| Rc::ptr_eq(other, &node);
            if nodes.masters.iter().any(is_same_node) || nodes.former.iter().any(is_same_node) {
                continue;
            }
            if !node.links.is_former() {
                node.links.mark_former_master();
            }
            if nodes.former.len() < FORMER_MASTERS_MAX {
                nodes.former.push(node);
            }
        }
        nodes.map = map;
        self.routes_version.update(|version| version + 1);
    }

    fn new_node(&self, address: &Address) -> Rc<Node> {
        let endpoint = Endpoint { address: address.clone(), ..self.context.endpoint.clone() };
        let links = new_links_with_callbacks(&self.context, endpoint, LinkTarget::ClusterNode);
        let (identified_at_connect_count, ask_redirected_at, is_silent, is_probed) = Default::default();
        Rc::new(Node {
            links,
            address: address.clone(),
            identified_at_connect_count,
            ask_redirected_at,
            is_silent,
            is_probed,
        })
    }

    /// The master of `slot`, after applying any newer map.
    pub(super) fn master_of(&self, slot: Slot) -> Option<Rc<Node>> {
        self.apply_latest_map();
        self.known_master_of(slot)
    }

    /// Like `master_of`, without checking for a newer map.
    fn known_master_of(&self, slot: Slot) -> Option<Rc<Node>> {
        let nodes = self.nodes.borrow();
        if !nodes.moved.is_empty()
            && let Some(node) = nodes.moved.get(&slot)
        {
            return Some(node.clone());
        }
        nodes.masters.get(nodes.map.master_index(slot)?).cloned()
    }

    /// The master for commands without keys: the first responsive one, if there is any.
    pub(super) fn default_node(&self) -> Option<Rc<Node>> {
        self.apply_latest_map();
        let nodes = self.nodes.borrow();
        let find = |predicate: fn(&Node) -> bool| nodes.masters.iter().find(|node| predicate(node));
        find(Node::is_responsive).or_else(|| find(|node| node.links.is_available())).or(nodes.masters.first()).cloned()
    }

    fn routes_version(&self) -> u64 {
        self.apply_latest_map();
        self.routes_version.get()
    }

    /// The map, unless a redirect contradicts it.
    fn undisputed_map(&self) -> Option<Arc<SlotMap>> {
        let nodes = self.nodes.borrow();
        nodes.moved.is_empty().then(|| nodes.map.clone())
    }

    /// Returns the node that an `ASK` has named, and records that it is importing a slot.
    fn mark_importing(&self, address: &Address) -> Rc<Node> {
        let node = self.node_at(address);
        if !injected_bug("broadcast-skips-importing-node") {
            node.ask_redirected_at.set(Some(Instant::now()));
        }
        node
    }

    /// Masters that have keys but no slot yet.
    fn importing_nodes(&self) -> Vec<Address> {
        let nodes = self.nodes.borrow();
        let imports = |node: &&Rc<Node>| {
            node.ask_redirected_at.get().is_some_and(|at| at.elapsed() < IMPORTING_DURATION)
                && node.links.is_available()
                && !nodes.moved.values().any(|owner| Rc::ptr_eq(owner, node))
        };
        nodes.former.iter().filter(imports).map(|node| node.address.clone()).collect()
    }

    /// One slot of each master, in ID order. Masters known only from redirects come last.
    fn one_slot_per_master(&self) -> Vec<Slot> {
        self.apply_latest_map();
        let nodes = self.nodes.borrow();
        if nodes.moved.is_empty() {
            return nodes.map.masters.iter().map(|master| master.first_slot).collect();
        }
        let mut moved: Vec<(&Slot, &Rc<Node>)> = nodes.moved.iter().collect();
        moved.sort_by_key(|(slot, _)| slot.number());
        let given_to = |node: &Rc<Node>| moved.iter().find(|(_, to)| Rc::ptr_eq(to, node)).map(|(slot, _)| **slot);
        let of_map = nodes.masters.iter().enumerate().filter_map(|(index, node)| {
            nodes.map.slots_of_master(index).find(|slot| !nodes.moved.contains_key(slot)).or_else(|| given_to(node))
        });
        let mut one_slot_per_master: Vec<Slot> = of_map.collect();
        let mut newcomers: Vec<&Rc<Node>> = Vec::new();
        for (slot, node) in &moved {
            let is_known = |other: &&Rc<Node>| Rc::ptr_eq(other, node);
            if !nodes.masters.iter().any(|other| is_known(&other)) && !newcomers.iter().any(is_known) {
                newcomers.push(node);
                one_slot_per_master.push(**slot);
            }
        }
        one_slot_per_master
    }

    /// The masters and their slots.
    fn slot_map(&self) -> Arc<SlotMap> {
        self.apply_latest_map();
        self.nodes.borrow().map.clone()
    }

    /// The node at an address from a redirect. Created if it is unknown.
    fn node_at(&self, address: &Address) -> Rc<Node> {
        self.apply_latest_map();
        let mut nodes = self.nodes.borrow_mut();
        let ClusterNodes { masters, moved, former, .. } = &mut *nodes;
        let all = masters.iter().chain(moved.values()).chain(former.iter());
        let known = all.into_iter().find(|node| node.address == *address).cloned();
        let node = known.unwrap_or_else(|| {
            let node = self.new_node(address);
            former.truncate(FORMER_MASTERS_MAX - 1);
            former.insert(0, node.clone());
            node
        });
        if node.links.is_former() {
            node.links.mark_current_master();
            self.routes_version.update(|version| version + 1);
        }
        node
    }

    /// Records a `MOVED` redirect, and requests a map refresh.
    fn record_moved(&self, slot: Slot, address: &Address) {
        let node = self.node_at(address);
        if self.known_master_of(slot).is_none_or(|known| !Rc::ptr_eq(&known, &node)) {
            self.nodes.borrow_mut().moved.insert(slot, node);
            self.routes_version.update(|version| version + 1);
        }
        self.state.mark_map_suspect();
    }

    /// Resolves when there is a newer map than the one last applied.
    async fn wait_for_map_change(&self) {
        let mut map = self.map.borrow().clone();
        if map.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves once the slot map has at least one master.
    pub(super) async fn wait_until_known(&self) {
        let mut map = self.state.map();
        if map.wait_for(|map| !map.masters.is_empty()).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Takes a stream that sends one connection's commands over shared links.
    pub(super) fn stream(self: &Rc<Self>, pool: &Rc<Pool>, retry_policy: RetryPolicy) -> PooledStream {
        PooledStream::take(self, pool, retry_policy)
    }

    /// The node that serves `key`, and its pool with the same key and lane as `pool`.
    pub(super) fn route_key(&self, key: &[u8], pool: &Pool) -> Option<(Rc<Node>, Rc<Pool>)> {
        let node = self.master_of(Slot::for_key(key))?;
        let pool = node.links.pool(pool.key().clone()).lane(pool.current_lane());
        Some((node, pool))
    }

    /// How long a command that has not run is retried.
    fn hold_timeout(&self) -> Duration {
        self.context.settings.hold_timeout
    }

    /// Records a node's `INFO replication`, and returns the text with the cluster-wide replication ID.
    pub(super) fn record_replication_info(&self, node: &Node, info: &[u8]) -> Vec<u8> {
        node.identified_at_connect_count.set(node.links.connect_count());
        let mut text = info;
        // Skip the `$length` header of the bulk string.
        if info.first() == Some(&b'$')
            && let Some(end) = memchr::memchr(b'\n', info)
        {
            text = &info[end + 1..];
        }
        self.state.record_replication_info(&node.address, text)
    }

    /// Opens missing links to every master, and returns how many it opened.
    pub(super) fn warm_up(&self) -> usize {
        self.apply_latest_map();
        let masters = self.nodes.borrow().masters.clone();
        masters.iter().map(|node| node.links.warm_up()).sum()
    }

    /// Opens a connection to the whole cluster.
    pub(super) async fn connect(
        self: &Rc<Self>,
        handshake_mode: HandshakeMode<'_>,
        key: &LinkKey,
        retry_policy: RetryPolicy,
    ) -> Result<ConnectedLink, ConnectError> {
        let no_map_error = || ConnectError::Unreachable(NO_SLOT_MAP_REASON.into());
        let limit = self.context.settings.reply_timeout + self.context.settings.connect_timeout;
        if self.nodes.borrow().masters.is_empty() {
            tokio::time::timeout(self.context.settings.connect_timeout, self.wait_until_known())
                .await
                .map_err(|_| no_map_error())?;
        }
        // Any master can validate the handshake, so move on from one that is unreachable or silent.
        let mut others = self.nodes.borrow().masters.len().saturating_sub(1);
        loop {
            let default_node = self.default_node().ok_or_else(no_map_error)?;
            match self
                .unless_silent(&default_node, self.connect_via(&default_node, handshake_mode, key, retry_policy, limit))
                .await
            {
                Some(Err(ConnectError::Unreachable(_))) if others > 0 => {
                    others -= 1;
                    default_node.is_silent.set(true);
                    self.probe(&default_node);
                }
                Some(connected) => return connected,
                None => {}
            }
        }
    }

    /// Like `connect`, with the handshake validated by `default_node`.
    async fn connect_via(
        self: &Rc<Self>,
        default_node: &Rc<Node>,
        handshake_mode: HandshakeMode<'_>,
        key: &LinkKey,
        retry_policy: RetryPolicy,
        limit: Duration,
    ) -> Result<ConnectedLink, ConnectError> {
        if handshake_mode == HandshakeMode::AuthCheck {
            return Box::pin(default_node.links.connect_unrecorded(handshake_mode, key, limit)).await;
        }
        // An open link with the same key proves that the node accepts it. Otherwise, test a handshake.
        let has_open_link = default_node.links.connected_pool(key).is_some();
        let (needs_auth, is_busy, time_us) = match has_open_link {
            true => (false, false, None),
            false => {
                let link = Box::pin(default_node.links.connect_within(HandshakeMode::Full, key, limit)).await?;
                (link.needs_auth, link.is_busy, link.time_us)
            }
        };
        Ok(ConnectedLink { needs_auth, is_busy, time_us, ..connection::open(self, key.clone(), retry_policy) })
    }
}

impl Node {
    /// Whether the master has been identified since its last new link, which could lead to a restarted server.
    pub(super) fn is_identified(&self) -> bool {
        self.identified_at_connect_count.get() > 0
            && self.identified_at_connect_count.get() == self.links.connect_count()
    }
}

/// The error reason when no master is known for a request.
pub(super) const NO_SLOT_MAP_REASON: &str = "no cluster node reported a slot map";
