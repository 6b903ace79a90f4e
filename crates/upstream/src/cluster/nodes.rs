//! One worker's view of the cluster: which node serves each slot, the links to the nodes, and which of them hang.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::SetOnce;
use tokio::time::Instant;

use super::flush::FlushTimer;
use super::map::SlotMap;
use super::slot::Slot;
use super::state::ClusterState;
use crate::connect::{ConnectError, HandshakeMode};
use crate::links::settings::RouterContext;
use crate::links::upstream_info::UpstreamInfo;
use crate::links::{LinkTarget, ServerLinks};
use crate::ordered_watch;
use lockgate_config::url::{Address, Endpoint};

pub(crate) const NO_SLOT_MAP_REASON: &str = "no cluster node reported a slot map";

/// How many former masters are remembered. Their broken connections may still need a `CLIENT KILL`.
const FORMER_MASTERS_MAX: usize = 8;

/// A master without slots gets broadcast commands for this long after an `ASK` redirect to it.
const IMPORTING_NODE_TTL: Duration = Duration::from_secs(10);

/// A request that waits this long triggers a health probe of its node. The result is polled at the same interval.
pub(super) const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A node is unresponsive if a probe's handshake takes longer than this.
const NODE_PROBE_TIMEOUT: Duration = Duration::from_millis(700);
const NODE_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// A Redis Cluster node, and one worker's upstream connections to it.
pub(super) struct ClusterNode {
    pub links: Rc<ServerLinks>,
    pub address: Address,
    /// When an `ASK` last redirected a command to this node.
    ask_redirected_at: Cell<Option<Instant>>,
    /// The node did not answer the last health probe.
    pub is_unresponsive: Cell<bool>,
    has_probe_task: Cell<bool>,
}

impl ClusterNode {
    fn was_asked_recently(&self) -> bool {
        self.ask_redirected_at.get().is_some_and(|at| at.elapsed() < IMPORTING_NODE_TTL)
    }

    /// Whether the node is not marked down and answered its last health probe.
    pub(super) fn is_responsive(&self) -> bool {
        !self.is_unresponsive.get() && self.links.is_available()
    }
}

pub(crate) struct Cluster {
    pub(super) context: Rc<RouterContext>,
    pub(super) state: Arc<ClusterState>,
    slot_map_rx: RefCell<ordered_watch::Receiver<Arc<SlotMap>>>,
    nodes: RefCell<NodeTable>,
    pub(super) upstream_info: RefCell<Rc<UpstreamInfo>>,
    /// Set once the upstream's command table has replaced the built-in one.
    pub(super) has_upstream_info: SetOnce<()>,
    /// Grows whenever a slot is routed to another node.
    routes_version: Cell<u64>,
    pub(super) flush_timer: Rc<FlushTimer>,
    /// The slots in which a script has waited in vain for its keys to be on one master. They leave it when their move ends.
    pub(super) stalled_slots: RefCell<BTreeSet<Slot>>,
}

#[derive(Default)]
struct NodeTable {
    slot_map: Arc<SlotMap>,
    /// In the same order as the map's masters.
    masters: Vec<Rc<ClusterNode>>,
    /// The new master of each slot that got a `MOVED` since the last slot map update.
    moved_slots: BTreeMap<Slot, Rc<ClusterNode>>,
    former_masters: Vec<Rc<ClusterNode>>,
}

impl Cluster {
    pub(crate) fn new(context: Rc<RouterContext>, state: Arc<ClusterState>) -> Rc<Cluster> {
        context.epoch_gate.iter().for_each(|gate| _ = state.epoch_gate.set(gate.clone()));
        let mut map = state.map();
        map.mark_changed();
        let slot_map_rx = RefCell::new(map);
        let upstream_info = RefCell::new(Rc::new(UpstreamInfo::builtin_defaults()));
        let (nodes, routes_version, flush_timer) = Default::default();
        Rc::new(Cluster {
            context,
            state,
            slot_map_rx,
            nodes,
            upstream_info,
            has_upstream_info: SetOnce::new(),
            routes_version,
            flush_timer,
            stalled_slots: RefCell::default(),
        })
    }

    /// The masters in this worker's current slot map. Does not check for a newer map.
    pub(super) fn known_masters(&self) -> Vec<Rc<ClusterNode>> {
        self.nodes.borrow().masters.clone()
    }

    pub(super) fn upstream_info(&self) -> Rc<UpstreamInfo> {
        self.upstream_info.borrow().clone()
    }

    pub(super) fn apply_latest_map(&self) {
        if !self.slot_map_rx.borrow().has_changed().unwrap_or(false) {
            return;
        }
        let map = self.slot_map_rx.borrow_mut().borrow_and_update().clone();
        let mut nodes = self.nodes.borrow_mut();
        let before = std::mem::take(&mut *nodes);
        let mut known: Vec<Rc<ClusterNode>> =
            before.masters.into_iter().chain(before.moved_slots.into_values()).chain(before.former_masters).collect();
        for master in &map.masters {
            let index = known.iter().position(|node| node.address == master.address);
            let node = index
                .map_or_else(|| self.new_node(&master.address, &before.slot_map), |index| known.swap_remove(index));
            if node.links.is_former() {
                node.links.failover.mark_current_master();
            }
            nodes.masters.push(node);
        }
        for node in known {
            let is_same_node = |other: &Rc<ClusterNode>| Rc::ptr_eq(other, &node);
            if nodes.masters.iter().any(is_same_node) || nodes.former_masters.iter().any(is_same_node) {
                continue;
            }
            // A master that imports its first slot is in use, although the map gives it no slot.
            let is_importing = node.was_asked_recently() && !before.slot_map.has_master(&node.address);
            if !node.links.is_former() && !is_importing {
                node.links.failover.mark_former_master();
            }
            if nodes.former_masters.len() < FORMER_MASTERS_MAX {
                nodes.former_masters.push(node);
            }
        }
        self.stalled_slots.borrow_mut().retain(|slot| map.open_slots.contains(slot));
        nodes.slot_map = map;
        self.on_routes_changed();
    }

    fn on_routes_changed(&self) {
        self.routes_version.update(|version| version + 1);
    }

    /// `map` is the one that this worker has used so far.
    fn new_node(&self, address: &Address, map: &SlotMap) -> Rc<ClusterNode> {
        if map.is_complete() && !self.context.servers.contains(address) {
            self.context.servers.record_change();
        }
        let (ask_redirected_at, is_unresponsive, has_probe_task) = Default::default();
        let endpoint = Endpoint { address: address.clone(), ..self.context.endpoint.clone() };
        let links = ServerLinks::new(self.context.clone(), endpoint, LinkTarget::ClusterNode);
        Rc::new(ClusterNode { links, address: address.clone(), ask_redirected_at, is_unresponsive, has_probe_task })
    }

    /// The master of `slot`, after applying any newer map.
    pub(super) fn master_of(&self, slot: Slot) -> Option<Rc<ClusterNode>> {
        self.apply_latest_map();
        self.known_master_of(slot)
    }

    /// Like `master_of`, without checking for a newer map.
    pub(super) fn known_master_of(&self, slot: Slot) -> Option<Rc<ClusterNode>> {
        let nodes = self.nodes.borrow();
        if !nodes.moved_slots.is_empty()
            && let Some(node) = nodes.moved_slots.get(&slot)
        {
            return Some(node.clone());
        }
        nodes.masters.get(nodes.slot_map.master_index(slot)?).cloned()
    }

    /// The master for commands without keys. Prefers a responsive one.
    pub(super) fn keyless_node(&self) -> Option<Rc<ClusterNode>> {
        self.apply_latest_map();
        let nodes = self.nodes.borrow();
        let find = |predicate: fn(&ClusterNode) -> bool| nodes.masters.iter().find(|node| predicate(node));
        find(ClusterNode::is_responsive)
            .or_else(|| find(|node| node.links.is_available()))
            .or(nodes.masters.first())
            .cloned()
    }

    pub(super) fn routes_version(&self) -> u64 {
        self.apply_latest_map();
        self.routes_version.get()
    }

    /// The slot map, or `None` if a `MOVED` reply has shown it to be out of date.
    pub(super) fn slot_map_if_current(&self) -> Option<Arc<SlotMap>> {
        let nodes = self.nodes.borrow();
        nodes.moved_slots.is_empty().then(|| nodes.slot_map.clone())
    }

    /// Returns the target node of an `ASK` redirect, and records that the node is importing a slot.
    pub(super) fn mark_importing(&self, address: &Address) -> Rc<ClusterNode> {
        let node = self.get_or_add_node(address);
        node.ask_redirected_at.set(Some(Instant::now()));
        node
    }

    /// Masters that are importing their first slot: they already store keys, but own no slot yet.
    pub(super) fn importing_nodes(&self) -> Vec<Address> {
        let nodes = self.nodes.borrow();
        let imports = |node: &&Rc<ClusterNode>| {
            node.was_asked_recently()
                && node.links.is_available()
                && !nodes.moved_slots.values().any(|owner| Rc::ptr_eq(owner, node))
        };
        nodes.former_masters.iter().filter(imports).map(|node| node.address.clone()).collect()
    }

    /// One slot of each master, in ID order. Masters known only from redirects come last.
    pub(super) fn one_slot_per_master(&self) -> Vec<Slot> {
        self.apply_latest_map();
        let nodes = self.nodes.borrow();
        if nodes.moved_slots.is_empty() {
            return nodes.slot_map.masters.iter().map(|master| master.first_slot).collect();
        }
        let moved_to = |node| nodes.moved_slots.iter().find(|(_, to)| Rc::ptr_eq(to, node)).map(|(slot, _)| *slot);
        let mut slots = Vec::new();
        for (index, node) in nodes.masters.iter().enumerate() {
            let kept = nodes.slot_map.slots_of_master(index).find(|slot| !nodes.moved_slots.contains_key(slot));
            slots.extend(kept.or_else(|| moved_to(node)));
        }
        let mut seen: Vec<&Rc<ClusterNode>> = nodes.masters.iter().collect();
        for (slot, node) in &nodes.moved_slots {
            if !seen.iter().any(|other| Rc::ptr_eq(other, node)) {
                seen.push(node);
                slots.push(*slot);
            }
        }
        slots
    }

    pub(super) fn slot_map(&self) -> Arc<SlotMap> {
        self.apply_latest_map();
        self.nodes.borrow().slot_map.clone()
    }

    /// Returns the node at a redirect's target address, and adds the node if it is unknown.
    pub(super) fn get_or_add_node(&self, address: &Address) -> Rc<ClusterNode> {
        self.apply_latest_map();
        let mut nodes = self.nodes.borrow_mut();
        let NodeTable { slot_map, masters, moved_slots, former_masters } = &mut *nodes;
        let mut all = masters.iter().chain(moved_slots.values()).chain(former_masters.iter());
        let known = all.find(|node| node.address == *address).cloned();
        let node = known.unwrap_or_else(|| {
            let node = self.new_node(address, slot_map);
            former_masters.truncate(FORMER_MASTERS_MAX - 1);
            former_masters.insert(0, node.clone());
            node
        });
        if node.links.is_former() {
            node.links.failover.mark_current_master();
            self.on_routes_changed();
        }
        node
    }

    /// Records a `MOVED` redirect, and requests a map refresh.
    pub(super) fn record_moved(&self, slot: Slot, address: &Address) {
        let node = self.get_or_add_node(address);
        if self.known_master_of(slot).is_none_or(|known| !Rc::ptr_eq(&known, &node)) {
            self.nodes.borrow_mut().moved_slots.insert(slot, node);
            self.on_routes_changed();
        }
        self.state.has_redirects.store(true, Ordering::SeqCst);
        self.state.mark_map_stale();
    }

    /// Whether the map, and no redirect, makes `node` the master of `slot`.
    pub(super) fn is_mapped_to(&self, slot: Slot, node: &ClusterNode) -> bool {
        self.nodes.borrow().slot_map.master_of(slot.number()).is_some_and(|master| master.address == node.address)
    }

    /// Records an `ASK` redirect. It closes the slot for locks if the move is not known.
    pub(super) fn record_ask(&self, slot: Slot, sender: &Address, target: &Address) {
        if self.state.slots.update(|table| table.record_ask(slot.number(), sender, target)) {
            self.state.request_refresh();
        }
        self.record_open_slot(slot);
    }

    /// Requests a map refresh if a redirect shows a move that the map lacks.
    pub(super) fn record_open_slot(&self, slot: Slot) {
        if !self.nodes.borrow().slot_map.open_slots.contains(&slot) {
            self.state.request_refresh();
        }
    }

    /// Resolves when there is a newer map than the one last applied.
    pub(super) async fn wait_for_map_change(&self) {
        let mut map = self.slot_map_rx.borrow().clone();
        // `self.state` owns the channel's sender, so the channel cannot close.
        let _ = map.changed().await;
    }

    /// How long a command is retried while the cluster refuses to run it.
    pub(super) fn retry_timeout(&self) -> Duration {
        self.context.settings.recovery_wait
    }

    /// Starts a task that health-checks `node` until it answers or stops being a master.
    pub(super) fn spawn_node_probe(self: &Rc<Self>, node: &Rc<ClusterNode>) {
        if node.has_probe_task.replace(true) {
            return;
        }
        let cluster = self.clone();
        let node = node.clone();
        tokio::task::spawn_local(async move {
            let key = node.links.connector.service_link_key();
            while !node.links.is_former() {
                // Do not probe a node that is marked down: its reconnect loop already checks it.
                let is_silent = !node.links.is_available() || {
                    let handshake = node.links.connector.connect(HandshakeMode::AuthCheck, &key, NODE_PROBE_TIMEOUT);
                    let outcome = tokio::time::timeout(NODE_PROBE_TIMEOUT, handshake).await;
                    matches!(outcome, Err(_) | Ok(Err(ConnectError::Unreachable(_))))
                };
                node.is_unresponsive.set(is_silent);
                tokio::time::sleep(NODE_PROBE_INTERVAL).await;
                if !is_silent {
                    break;
                }
                cluster.state.mark_map_stale();
                cluster.apply_latest_map();
            }
            node.is_unresponsive.set(false);
            node.has_probe_task.set(false);
        });
    }

    /// Whether `node` is unresponsive and a responsive master is available instead.
    pub(super) fn should_avoid_node(&self, node: &ClusterNode) -> bool {
        node.is_unresponsive.get() && self.nodes.borrow().masters.iter().any(|master| master.is_responsive())
    }

    /// Awaits `work`. Gives up with `None` if `node` becomes unresponsive while another master is responsive.
    pub(super) async fn race_node_failure<T>(
        self: &Rc<Self>,
        node: &Rc<ClusterNode>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            outcome = work => Some(outcome),
            () = self.wait_for_node_failure(node) => None,
        }
    }

    async fn wait_for_node_failure(self: &Rc<Self>, node: &Rc<ClusterNode>) {
        loop {
            tokio::time::sleep(SILENCE_CHECK_INTERVAL).await;
            self.spawn_node_probe(node);
            if self.should_avoid_node(node) {
                return;
            }
        }
    }
}
