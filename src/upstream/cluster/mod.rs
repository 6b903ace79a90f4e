//! Presents a cluster as one server. Each command goes to the node that serves its keys, and replies return in command order ([`stream`]).
//! A stateful connection is served by [`connection`]. No layer above `upstream` knows about slots.

pub mod announced;
mod bell;
pub mod connection;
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
use self::stream::{DeferredFlushes, LentStream, Patience};
use super::dial::{DialError, Dialled, Greet, LinkKey};
use super::facts::Facts;
use super::links::{Leads, Links};
use super::pools::Pool;
use super::router::{Common, followed};
use super::url::{Address, Endpoint};
use crate::testing::injected_bug;
pub use crate::url::Seeds;

/// Former masters whose links are kept, because they may still have lost links to kill.
const FORMER_MAX: usize = 8;

/// For this long after an `ASK` has named it, a master without slots gets the commands that go to all masters.
const IMPORTS_FOR: Duration = Duration::from_secs(10);

/// The links of one worker to a node.
pub struct Node {
    pub links: Rc<Links>,
    address: Address,
    /// The connect count of `links` when the master was last identified; 0 if it never was.
    met_after: Cell<u64>,
    /// When an `ASK` last named it.
    asked_at: Cell<Option<Instant>>,
    /// The node did not answer the last probe; see [`liveness`].
    is_silent: Cell<bool>,
    is_probed: Cell<bool>,
}

/// One worker's view of a cluster, with its links to the nodes.
pub struct Cluster {
    common: Rc<Common>,
    state: Arc<ClusterState>,
    map: RefCell<watch::Receiver<Arc<SlotMap>>>,
    nodes: RefCell<ClusterNodes>,
    facts: RefCell<Rc<Facts>>,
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
    pub(super) fn new(common: Rc<Common>, state: Arc<ClusterState>) -> Rc<Cluster> {
        let mut map = state.map();
        map.mark_changed();
        let facts = RefCell::new(Rc::new(Facts::before_contact()));
        let (nodes, routes_version, deferred) = Default::default();
        Rc::new(Cluster { common, state, map: RefCell::new(map), nodes, facts, routes_version, deferred })
    }

    /// Stores the command table and limits that the cluster's servers have reported.
    pub(super) fn has_learned(&self, facts: Rc<Facts>) {
        self.facts.replace(facts);
    }

    fn facts(&self) -> Rc<Facts> {
        self.facts.borrow().clone()
    }

    /// The cluster state that all workers share.
    fn state(&self) -> &Arc<ClusterState> {
        &self.state
    }

    /// Applies a newer slot map, if there is one.
    pub(super) fn follow(&self) {
        if !self.map.borrow().has_changed().unwrap_or(false) {
            return;
        }
        let map = self.map.borrow_mut().borrow_and_update().clone();
        let mut nodes = self.nodes.borrow_mut();
        let before = std::mem::take(&mut *nodes);
        let mut known: Vec<Rc<Node>> =
            before.masters.into_iter().chain(before.moved.into_values()).chain(before.former).collect();
        for master in &map.masters {
            let place = known.iter().position(|node| node.address == master.address);
            let node = match place.map(|place| known.swap_remove(place)) {
                Some(node) => node,
                None => self.node(&master.address),
            };
            if node.links.is_former() {
                node.links.is_master_now();
            }
            nodes.masters.push(node);
        }
        for node in known {
            let is_there = |other: &Rc<Node>| Rc::ptr_eq(other, &node);
            if nodes.masters.iter().any(is_there) || nodes.former.iter().any(is_there) {
                continue;
            }
            if !node.links.is_former() {
                node.links.is_master_no_more();
            }
            if nodes.former.len() < FORMER_MAX {
                nodes.former.push(node);
            }
        }
        nodes.map = map;
        self.routes_version.update(|version| version + 1);
    }

    fn node(&self, address: &Address) -> Rc<Node> {
        let endpoint = Endpoint { address: address.clone(), ..self.common.endpoint.clone() };
        let links = followed(&self.common, endpoint, Leads::ToNode);
        let (met_after, asked_at, is_silent, is_probed) = Default::default();
        Rc::new(Node { links, address: address.clone(), met_after, asked_at, is_silent, is_probed })
    }

    /// The master of `slot`, after applying any newer map.
    pub(super) fn master_of(&self, slot: Slot) -> Option<Rc<Node>> {
        self.follow();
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
        nodes.masters.get(nodes.map.place(slot)?).cloned()
    }

    /// The master for commands without keys: the first responsive one, if there is any.
    pub(super) fn home(&self) -> Option<Rc<Node>> {
        self.follow();
        let nodes = self.nodes.borrow();
        let find = |is_fit: fn(&Node) -> bool| nodes.masters.iter().find(|node| is_fit(node));
        find(Node::is_responsive).or_else(|| find(|node| node.links.is_there())).or(nodes.masters.first()).cloned()
    }

    fn routes_version(&self) -> u64 {
        self.follow();
        self.routes_version.get()
    }

    /// The map, unless a redirect contradicts it.
    fn undisputed_map(&self) -> Option<Arc<SlotMap>> {
        let nodes = self.nodes.borrow();
        nodes.moved.is_empty().then(|| nodes.map.clone())
    }

    /// Returns the node that an `ASK` has named, and records that it is importing a slot.
    fn importer(&self, address: &Address) -> Rc<Node> {
        let node = self.at(address);
        if !injected_bug("broadcast-skips-importing-node") {
            node.asked_at.set(Some(Instant::now()));
        }
        node
    }

    /// Masters that have keys but no slot yet.
    fn importers(&self) -> Vec<Address> {
        let nodes = self.nodes.borrow();
        let imports = |node: &&Rc<Node>| {
            node.asked_at.get().is_some_and(|at| at.elapsed() < IMPORTS_FOR)
                && node.links.is_there()
                && !nodes.moved.values().any(|owner| Rc::ptr_eq(owner, node))
        };
        nodes.former.iter().filter(imports).map(|node| node.address.clone()).collect()
    }

    /// One slot of each master, in ID order. Masters known only from redirects come last.
    fn shards(&self) -> Vec<Slot> {
        self.follow();
        let nodes = self.nodes.borrow();
        if nodes.moved.is_empty() {
            return nodes.map.masters.iter().map(|master| master.first).collect();
        }
        let mut moved: Vec<(&Slot, &Rc<Node>)> = nodes.moved.iter().collect();
        moved.sort_by_key(|(slot, _)| slot.number());
        let given_to = |node: &Rc<Node>| moved.iter().find(|(_, to)| Rc::ptr_eq(to, node)).map(|(slot, _)| **slot);
        let of_map = nodes.masters.iter().enumerate().filter_map(|(place, node)| {
            nodes.map.slots_at(place).find(|slot| !nodes.moved.contains_key(slot)).or_else(|| given_to(node))
        });
        let mut shards: Vec<Slot> = of_map.collect();
        let mut newcomers: Vec<&Rc<Node>> = Vec::new();
        for (slot, node) in &moved {
            let is_known = |other: &&Rc<Node>| Rc::ptr_eq(other, node);
            if !nodes.masters.iter().any(|other| is_known(&other)) && !newcomers.iter().any(is_known) {
                newcomers.push(node);
                shards.push(**slot);
            }
        }
        shards
    }

    /// The masters and their slots.
    fn slot_map(&self) -> Arc<SlotMap> {
        self.follow();
        self.nodes.borrow().map.clone()
    }

    /// The node at an address from a redirect. Created if it is unknown.
    fn at(&self, address: &Address) -> Rc<Node> {
        self.follow();
        let mut nodes = self.nodes.borrow_mut();
        let ClusterNodes { masters, moved, former, .. } = &mut *nodes;
        let all = masters.iter().chain(moved.values()).chain(former.iter());
        let known = all.into_iter().find(|node| node.address == *address).cloned();
        let node = known.unwrap_or_else(|| {
            let node = self.node(address);
            former.truncate(FORMER_MAX - 1);
            former.insert(0, node.clone());
            node
        });
        if node.links.is_former() {
            node.links.is_master_now();
            self.routes_version.update(|version| version + 1);
        }
        node
    }

    /// Records a `MOVED` redirect, and requests a map refresh.
    fn has_moved(&self, slot: Slot, address: &Address) {
        let node = self.at(address);
        if self.known_master_of(slot).is_none_or(|known| !Rc::ptr_eq(&known, &node)) {
            self.nodes.borrow_mut().moved.insert(slot, node);
            self.routes_version.update(|version| version + 1);
        }
        self.state.is_in_doubt();
    }

    /// Resolves when there is a newer map than the one last applied.
    async fn changes(&self) {
        let mut map = self.map.borrow().clone();
        if map.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves once the slot map has at least one master.
    pub(super) async fn is_known(&self) {
        let mut map = self.state.map();
        if map.wait_for(|map| !map.masters.is_empty()).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Takes a stream that sends one connection's commands over shared links.
    pub(super) fn stream(self: &Rc<Self>, pool: &Rc<Pool>, patience: Patience) -> LentStream {
        LentStream::take(self, pool, patience)
    }

    /// The node that serves `key`, and its pool with the same key and lane as `pool`.
    pub(super) fn towards(&self, key: &[u8], pool: &Pool) -> Option<(Rc<Node>, Rc<Pool>)> {
        let node = self.master_of(Slot::of(key))?;
        let pool = node.links.pool(pool.key().clone()).lane(pool.in_lane());
        Some((node, pool))
    }

    /// How long a command that has not run is retried.
    fn hold(&self) -> Duration {
        self.common.settings.hold
    }

    /// Records a node's `INFO replication`, and returns the text with the cluster-wide replication ID.
    pub(super) fn has_met(&self, node: &Node, info: &[u8]) -> Vec<u8> {
        node.met_after.set(node.links.dials());
        let mut text = info;
        // Skip the `$length` header of the bulk string.
        if info.first() == Some(&b'$')
            && let Some(end) = memchr::memchr(b'\n', info)
        {
            text = &info[end + 1..];
        }
        self.state.met(&node.address, text)
    }

    /// Opens missing links to every master, and returns how many it opened.
    pub(super) fn warm_up(&self) -> usize {
        self.follow();
        let masters = self.nodes.borrow().masters.clone();
        masters.iter().map(|node| node.links.warm_up()).sum()
    }

    /// Opens a connection to the whole cluster.
    pub(super) async fn dial(
        self: &Rc<Self>,
        greet: Greet<'_>,
        key: &LinkKey,
        patience: Patience,
    ) -> Result<Dialled, DialError> {
        let nobody = || DialError::Unreachable(NOBODY.into());
        let limit = self.common.settings.reply_timeout + self.common.settings.connect_timeout;
        if self.nodes.borrow().masters.is_empty() {
            tokio::time::timeout(self.common.settings.connect_timeout, self.is_known()).await.map_err(|_| nobody())?;
        }
        // Any master can validate the handshake, so move on from one that is unreachable or silent.
        let mut others = self.nodes.borrow().masters.len().saturating_sub(1);
        loop {
            let home = self.home().ok_or_else(nobody)?;
            match self.unless_silent(&home, self.dial_by(&home, greet, key, patience, limit)).await {
                Some(Err(DialError::Unreachable(_))) if others > 0 => {
                    others -= 1;
                    home.is_silent.set(true);
                    self.probe(&home);
                }
                Some(dialled) => return dialled,
                None => {}
            }
        }
    }

    /// Like `connect`, with the handshake validated by `default_node`.
    async fn dial_by(
        self: &Rc<Self>,
        home: &Rc<Node>,
        greet: Greet<'_>,
        key: &LinkKey,
        patience: Patience,
        limit: Duration,
    ) -> Result<Dialled, DialError> {
        if greet == Greet::ForAuth {
            return Box::pin(home.links.dial_and(greet, key, limit)).await;
        }
        // An open link with the same key proves that the node accepts it. Otherwise, test a handshake.
        let has_said = home.links.standing_pool(key).is_some();
        let (needs_auth, is_busy, time_us) = match has_said {
            true => (false, false, None),
            false => {
                let asked = Box::pin(home.links.dial_within(Greet::Fully, key, limit)).await?;
                (asked.needs_auth, asked.is_busy, asked.time_us)
            }
        };
        Ok(Dialled { needs_auth, is_busy, time_us, ..connection::open(self, key.clone(), patience) })
    }
}

impl Node {
    /// Whether the master has been identified since its last new link, which could lead to a restarted server.
    pub(super) fn is_known(&self) -> bool {
        self.met_after.get() > 0 && self.met_after.get() == self.links.dials()
    }
}

/// The error reason when no master is known for a request.
pub(super) const NOBODY: &str = "no cluster node reported a slot map";
