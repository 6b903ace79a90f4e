//! A cluster as if it were one server. Each command goes to the node that has its keys, and the answers come in the order of the commands
//! ([`stream`]); a connection that has state of its own leads to [`connection`]. Nothing above `upstream` knows of slots.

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
pub use crate::url::Seeds;

/// Nodes that were masters once and are kept in mind: their connections may still have to be ended.
const FORMER_MAX: usize = 8;

/// For this long after an `ASK` has named it, a master without slots gets the commands that go to all masters.
const IMPORTS_FOR: Duration = Duration::from_secs(10);

/// The links of one worker to a node.
pub struct Node {
    /// They lead to this server alone.
    pub links: Rc<Links>,
    address: Address,
    /// How often it had been dialled when it was last asked who it is as a master; 0 before.
    met_after: Cell<u64>,
    /// When an `ASK` last named it.
    asked_at: Cell<Option<Instant>>,
    /// It did not answer the last probe, see [`liveness`].
    is_silent: Cell<bool>,
    is_probed: Cell<bool>,
}

/// The nodes of a cluster, as one worker reaches them.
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
    /// In the order of the map.
    masters: Vec<Rc<Node>>,
    /// Slots that a node has said to be elsewhere, until there is a newer map.
    moved: HashMap<Slot, Rc<Node>>,
    former: Vec<Rc<Node>>,
}

impl Cluster {
    /// To be made within a `LocalSet`.
    pub(super) fn new(common: Rc<Common>, state: Arc<ClusterState>) -> Rc<Cluster> {
        let mut map = state.map();
        map.mark_changed();
        let facts = RefCell::new(Rc::new(Facts::before_contact()));
        let (nodes, routes_version, deferred) = Default::default();
        Rc::new(Cluster { common, state, map: RefCell::new(map), nodes, facts, routes_version, deferred })
    }

    /// What the cluster's servers have said of their commands.
    pub(super) fn has_learned(&self, facts: Rc<Facts>) {
        self.facts.replace(facts);
    }

    fn facts(&self) -> Rc<Facts> {
        self.facts.borrow().clone()
    }

    /// What all workers know of the cluster.
    fn state(&self) -> &Arc<ClusterState> {
        &self.state
    }

    /// Takes over a newer map, if there is one.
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

    /// The master of `slot`, as far as is known.
    pub(super) fn master_of(&self, slot: Slot) -> Option<Rc<Node>> {
        self.follow();
        self.known_master_of(slot)
    }

    /// The same without a look for a newer map.
    fn known_master_of(&self, slot: Slot) -> Option<Rc<Node>> {
        let nodes = self.nodes.borrow();
        if !nodes.moved.is_empty()
            && let Some(node) = nodes.moved.get(&slot)
        {
            return Some(node.clone());
        }
        nodes.masters.get(nodes.map.place(slot)?).cloned()
    }

    /// The master that has what is in no slot: the first one that is there.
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

    /// The node that an `ASK` has named.
    fn importer(&self, address: &Address) -> Rc<Node> {
        let node = self.at(address);
        node.asked_at.set(Some(Instant::now()));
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

    /// A slot of each master, in the order of their ids; of one that no map knows yet those come last.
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

    /// The node at `address`, which another one has named.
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

    /// A node has said that `slot` is at `address`.
    fn has_moved(&self, slot: Slot, address: &Address) {
        let node = self.at(address);
        if self.known_master_of(slot).is_none_or(|known| !Rc::ptr_eq(&known, &node)) {
            self.nodes.borrow_mut().moved.insert(slot, node);
            self.routes_version.update(|version| version + 1);
        }
        self.state.is_in_doubt();
    }

    /// Resolves when there is a newer map than the one that was looked at last.
    async fn changes(&self) {
        let mut map = self.map.borrow().clone();
        if map.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves once it is known who belongs to the cluster.
    pub(super) async fn is_known(&self) {
        let mut map = self.state.map();
        if map.wait_for(|map| !map.masters.is_empty()).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// A way for the commands of one connection: over links that others use, too.
    pub(super) fn stream(self: &Rc<Self>, pool: &Rc<Pool>, patience: Patience) -> LentStream {
        LentStream::take(self, pool, patience)
    }

    /// Where the next command on `key` goes: the links to that node, and the pool that is as `pool` is.
    pub(super) fn towards(&self, key: &[u8], pool: &Pool) -> Option<(Rc<Node>, Rc<Pool>)> {
        let node = self.master_of(Slot::of(key))?;
        let pool = node.links.pool(pool.key().clone()).lane(pool.in_lane());
        Some((node, pool))
    }

    /// How long what has not run is tried again.
    fn hold(&self) -> Duration {
        self.common.settings.hold
    }

    /// A node has told `info` of itself as a master: the same as the cluster's.
    pub(super) fn has_met(&self, node: &Node, info: &[u8]) -> Vec<u8> {
        node.met_after.set(node.links.dials());
        let mut text = info;
        // `$length`, the text, and the end of the frame.
        if info.first() == Some(&b'$')
            && let Some(end) = memchr::memchr(b'\n', info)
        {
            text = &info[end + 1..];
        }
        self.state.met(&node.address, text)
    }

    /// Dials links to every node that are missing; how many that are.
    pub(super) fn warm_up(&self) -> usize {
        self.follow();
        let masters = self.nodes.borrow().masters.clone();
        masters.iter().map(|node| node.links.warm_up()).sum()
    }

    /// A connection to the cluster as a whole.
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
        // One that stands still is found out soon, where another can say as much.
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

    /// The same, with what `home` says of the client.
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
        // A node says whether somebody may come in, unless it has just done so.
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
    /// Who it is as a master has been asked since it was dialled last: it may have begun anew in between.
    pub(super) fn is_known(&self) -> bool {
        self.met_after.get() > 0 && self.met_after.get() == self.links.dials()
    }
}

/// Why nothing can be sent.
pub(super) const NOBODY: &str = "no cluster node reported a slot map";
