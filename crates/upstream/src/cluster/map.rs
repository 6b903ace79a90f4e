//! The slot map, built from the nodes' `CLUSTER NODES` replies. No I/O.

use std::collections::{BTreeSet, HashMap};

use super::endpoint_type::EndpointType;
use super::slot::{SLOT_COUNT, Slot};
use crate::topology::deployment::TopologyReport;
use lockgate_config::url::Address;

/// A master that serves slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotMaster {
    /// The node ID, which is stable while the node is part of the cluster.
    pub id: Box<str>,
    pub address: Address,
    /// The master's lowest slot. Broadcast commands reach this master by routing to this slot.
    pub first_slot: Slot,
    /// Its lowest slot that is not being moved, or else its lowest one. A command with several keys may fail in a moving slot.
    pub(crate) first_stable_slot: Slot,
}

#[derive(Clone, PartialEq, Eq)]
pub struct SlotMap {
    /// The masters that serve slots, sorted by node ID.
    pub masters: Vec<SlotMaster>,
    /// Nodes without slots, which can also be queried for the topology.
    pub(crate) slotless_nodes: Vec<Address>,
    /// For each slot, the index of its master in `masters`, or [`UNASSIGNED_SLOT`].
    master_by_slot: Box<[u16]>,
    /// The slots that a node is migrating or importing.
    pub(super) open_slots: BTreeSet<Slot>,
    /// A checksum of the slot assignment. It always changes when a single slot moves; other changes collide 1 time in 251.
    pub(crate) fingerprint: u8,
}

/// The largest prime that fits in a `u8`.
const FINGERPRINT_MODULUS: u64 = 251;
const UNASSIGNED_SLOT: u16 = u16::MAX;

impl Default for SlotMap {
    fn default() -> Self {
        let master_by_slot = vec![UNASSIGNED_SLOT; SLOT_COUNT].into();
        SlotMap {
            masters: Vec::new(),
            slotless_nodes: Vec::new(),
            master_by_slot,
            open_slots: BTreeSet::new(),
            fingerprint: 0,
        }
    }
}

impl std::fmt::Debug for SlotMap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let slot_counts = (0..self.masters.len()).map(|index| self.slots_of_master(index).count());
        f.debug_map().entries(self.masters.iter().map(|master| &master.address).zip(slot_counts)).finish()
    }
}

impl SlotMap {
    /// Merges the topologies that several nodes report. Each slot goes to the claiming node with the highest config epoch.
    pub fn from_views(views: &[ClusterView]) -> SlotMap {
        let mut claims: Vec<Option<&ClusterNodesEntry>> = vec![None; SLOT_COUNT];
        let mut known: HashMap<&str, &ClusterNodesEntry> = HashMap::new();
        for reported in views.iter().flat_map(|view| &view.nodes) {
            let newest = known.entry(&reported.id).or_insert(reported);
            if reported.config_epoch > newest.config_epoch {
                *newest = reported;
            }
            for slot in reported.slots.iter().flat_map(|(first, last)| *first..=*last) {
                let claim = &mut claims[usize::from(slot)];
                if claim.is_none_or(|claimant| reported.config_epoch > claimant.config_epoch) {
                    *claim = Some(reported);
                }
            }
        }
        let open_slots: BTreeSet<Slot> = views.iter().flat_map(ClusterView::moves).map(|(slot, _)| slot).collect();
        let mut masters: Vec<SlotMaster> = Vec::new();
        for (slot, claim) in (0_u16..).zip(&claims) {
            let (Some(node), Some(first_slot)) = (claim, Slot::from_number(slot)) else { continue };
            match masters.binary_search_by(|master| master.id.cmp(&node.id)) {
                Err(at) => masters.insert(
                    at,
                    SlotMaster {
                        id: node.id.clone(),
                        address: node.address.clone(),
                        first_slot,
                        first_stable_slot: first_slot,
                    },
                ),
                Ok(at) if open_slots.contains(&masters[at].first_stable_slot) && !open_slots.contains(&first_slot) => {
                    masters[at].first_stable_slot = first_slot
                }
                Ok(_) => {}
            }
        }
        let index =
            |node: &ClusterNodesEntry| u16::try_from(masters.iter().position(|master| master.id == node.id)?).ok();
        let master_by_slot: Box<[u16]> =
            claims.iter().map(|claim| claim.and_then(index).unwrap_or(UNASSIGNED_SLOT)).collect();
        let others = known.values().filter(|node| index(node).is_none());
        let mut others: Vec<Address> = others.map(|node| node.address.clone()).collect();
        others.sort_unstable_by_key(Address::to_string);
        let ids = masters.iter().flat_map(|master| master.id.bytes().map(u16::from));
        let weighted = master_by_slot
            .iter()
            .copied()
            .chain(ids)
            .zip((1..FINGERPRINT_MODULUS).cycle())
            .map(|(part, weight)| u64::from(part) * weight);
        let fingerprint = (weighted.sum::<u64>() % FINGERPRINT_MODULUS) as u8;
        SlotMap { masters, slotless_nodes: others, master_by_slot, open_slots, fingerprint }
    }

    /// The index in [`SlotMap::masters`] of the master of `slot`.
    pub fn master_index(&self, slot: Slot) -> Option<usize> {
        Some(self.master_by_slot[slot.index()]).filter(|index| *index != UNASSIGNED_SLOT).map(usize::from)
    }

    pub(crate) fn slots_of_master(&self, index: usize) -> impl Iterator<Item = Slot> {
        (0..).map_while(Slot::from_number).filter(move |slot| self.master_index(*slot) == Some(index))
    }

    /// The slots that have another master than in `before`, with the addresses of both. A failover is no move.
    pub(super) fn moves_since<'a>(&'a self, before: &'a SlotMap) -> impl Iterator<Item = (Slot, [&'a Address; 2])> {
        (0..).map_while(Slot::from_number).filter_map(|slot| {
            let from = &before.masters[before.master_index(slot)?].address;
            let to = &self.masters[self.master_index(slot)?].address;
            (from != to && self.has_master(from)).then_some((slot, [from, to]))
        })
    }

    pub(super) fn has_master(&self, address: &Address) -> bool {
        self.masters.iter().any(|master| master.address == *address)
    }

    /// Whether every slot has a master.
    pub fn is_complete(&self) -> bool {
        !self.master_by_slot.contains(&UNASSIGNED_SLOT)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterNodesEntry {
    id: Box<str>,
    address: Address,
    config_epoch: u64,
    /// Inclusive slot ranges; empty for a replica.
    slots: Vec<(u16, u16)>,
    /// The ID of the master that this replica could replace. `None` if it never fails over, or if most masters report it as down.
    promotable_for: Option<Box<str>>,
    is_myself: bool,
    /// It is a master that most masters can reach.
    is_serving: bool,
    /// The slots that it is migrating or importing, each with the ID of the other master. A node reports only its own.
    moves: Vec<(Slot, Box<str>)>,
}

/// The cluster topology according to one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    nodes: Vec<ClusterNodesEntry>,
    /// The reporting node is migrating a slot to another node.
    pub(crate) is_resharding: bool,
}

impl ClusterView {
    /// Parses the `CLUSTER NODES` reply of the node at `queried`, which may not know its own address.
    pub fn parse(text: &str, queried: &Address, endpoint_type: EndpointType) -> ClusterView {
        let nodes = text.lines().filter_map(|line| parse_node_line(line, queried, endpoint_type)).collect();
        ClusterView { nodes, is_resharding: text.contains("->-") }
    }

    /// Each slot that the reporting node is moving, once for either master.
    pub(super) fn moves(&self) -> impl Iterator<Item = (Slot, &Address)> {
        self.nodes.iter().flat_map(move |reporter| {
            reporter.moves.iter().flat_map(move |(slot, other_id)| {
                let other = self.nodes.iter().filter(move |node| node.id == *other_id);
                other.chain([reporter]).map(|node| (*slot, &node.address))
            })
        })
    }

    /// The address of the reporting node, and whether it is a master.
    pub(super) fn own_role(&self) -> Option<(&Address, bool)> {
        self.nodes.iter().find(|node| node.is_myself).map(|node| (&node.address, node.is_serving))
    }

    /// The addresses of replicas and of failed masters.
    pub(super) fn nodes_out_of_service(&self) -> impl Iterator<Item = &Address> {
        self.nodes.iter().filter(|node| !node.is_serving).map(|node| &node.address)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The ID of each master that serves slots, with the replicas that could replace it.
    pub(crate) fn promotable_replicas_by_master(&self) -> HashMap<Box<str>, Vec<Address>> {
        let masters = self.nodes.iter().filter(|node| !node.slots.is_empty());
        let mut by_master: HashMap<_, _> = masters.map(|master| (master.id.clone(), Vec::new())).collect();
        for node in &self.nodes {
            if let Some(replicas) = node.promotable_for.as_ref().and_then(|master| by_master.get_mut(master)) {
                replicas.push(node.address.clone());
            }
        }
        by_master
    }

    /// Whether any node in the view serves a slot. False for a node that has not joined a cluster.
    pub fn has_slots(&self) -> bool {
        self.nodes.iter().any(|node| !node.slots.is_empty())
    }
}

impl TopologyReport for ClusterView {
    /// Two views describe the same cluster if they share a node ID, because node IDs are random and stable.
    fn is_same_deployment(&self, other: &Self) -> bool {
        self.nodes.iter().any(|node| other.nodes.iter().any(|theirs| theirs.id == node.id))
    }
}

/// Parses one `CLUSTER NODES` line: `id ip:port@cport[,name[,…]] flags master ping pong epoch link slot slot …`.
fn parse_node_line(line: &str, queried: &Address, endpoint_type: EndpointType) -> Option<ClusterNodesEntry> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [id, endpoint, flags, master, _ping, _pong, epoch, _link, slots @ ..] = fields.as_slice() else { return None };
    let has = |flag: &str| flags.split(',').any(|word| word == flag);
    if has("handshake") || has("noaddr") {
        return None;
    }
    let mut names = endpoint.split(',');
    let (host, port) = names.next()?.split('@').next()?.rsplit_once(':')?;
    let name =
        names.next().filter(|name| endpoint_type == EndpointType::Hostname && !name.is_empty() && !name.contains('='));
    let host = match (name, queried) {
        (Some(name), _) => name,
        (None, Address::Tcp { host: known, .. }) if endpoint_type == EndpointType::Unknown => known,
        (None, Address::Tcp { host: known, .. }) if host.is_empty() && has("myself") => known,
        (None, _) => host,
    };
    if host.is_empty() {
        return None;
    }
    let address = Address::Tcp { host: host.to_owned(), port: port.parse().ok()? };
    let moves = slots.iter().filter_map(|entry| parse_move(entry)).collect();
    let slots =
        if has("master") { slots.iter().filter_map(|range| parse_slot_range(range)).collect() } else { Vec::new() };
    let promotable_for = (has("slave") && !has("nofailover") && !has("fail")).then(|| (*master).into());
    Some(ClusterNodesEntry {
        id: (*id).into(),
        address,
        config_epoch: epoch.parse().unwrap_or(0),
        slots,
        promotable_for,
        is_myself: has("myself"),
        is_serving: has("master") && !has("fail"),
        moves,
    })
}

/// Parses `[5->-id]` or `[5-<-id]`.
fn parse_move(entry: &str) -> Option<(Slot, Box<str>)> {
    let entry = entry.strip_prefix('[')?.strip_suffix(']')?;
    let (slot, id) = entry.split_once("->-").or_else(|| entry.split_once("-<-"))?;
    Some((Slot::from_number(slot.parse().ok()?)?, id.into()))
}

/// Parses `5` or `5-17`. Bracketed migration entries are ignored, because a migrating slot is also listed normally.
fn parse_slot_range(range: &str) -> Option<(u16, u16)> {
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (first <= last && usize::from(last) < SLOT_COUNT).then_some((first, last))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Address {
        Address::Tcp { host: "127.0.0.1".into(), port }
    }

    fn view(text: &str) -> ClusterView {
        ClusterView::parse(text, &at(1), EndpointType::Ip)
    }

    fn master_of(map: &SlotMap, slot: u16) -> Option<Address> {
        let index = map.master_index(Slot::from_number(slot).expect("a slot"))?;
        Some(map.masters[index].address.clone())
    }

    const STABLE_CLUSTER: &str = "\
        b 127.0.0.1:2@12 master - 0 1426238316232 2 connected 5461-10922\n\
        a :1@11 myself,master - 0 0 1 connected 0-5460 [93-<-b]\n\
        c 127.0.0.1:3@13,host.example master - 0 1426238318243 3 connected 10923-16383\n\
        d 127.0.0.1:4@14 slave a 0 1426238317741 1 connected\n\
        e :0@0 master,noaddr - 0 0 0 disconnected\n";

    #[test]
    fn one_view_describes_a_stable_cluster() {
        let map = SlotMap::from_views(&[view(STABLE_CLUSTER)]);
        assert!(map.is_complete());
        assert_eq!([0, 5460, 5461, 16383].map(|slot| master_of(&map, slot)), [1, 1, 2, 3].map(|port| Some(at(port))));
        assert_eq!((map.masters.len(), map.slotless_nodes.clone()), (3, vec![at(4)]));
        assert_eq!(map.masters[1].first_slot.index(), 5461);
        let named = SlotMap::from_views(&[ClusterView::parse(STABLE_CLUSTER, &at(1), EndpointType::Hostname)]);
        assert_eq!(master_of(&named, 16383), Some(Address::Tcp { host: "host.example".into(), port: 3 }));
    }

    #[test]
    fn newest_claim_wins_in_any_view() {
        let failed_over = "\
            a 127.0.0.1:1@11 master,fail - 1 1 1 disconnected\n\
            d 127.0.0.1:4@14 myself,master - 0 0 7 connected 0-5460\n";
        for views in [[view(STABLE_CLUSTER), view(failed_over)], [view(failed_over), view(STABLE_CLUSTER)]] {
            let map = SlotMap::from_views(&views);
            assert_eq!((master_of(&map, 0), master_of(&map, 6000)), (Some(at(4)), Some(at(2))));
            assert_eq!(map.masters.len(), 3);
        }
    }

    #[test]
    fn malformed_lines_are_ignored() {
        let map = SlotMap::from_views(&[view(
            "\nx\n a 127.0.0.1:x@1 master - 0 0 1 connected 0\n a 127.0.0.1:1@1 master - 0 0 1 up 9-5 99999 7 x\n",
        )]);
        assert_eq!((master_of(&map, 7), master_of(&map, 9), map.is_complete()), (Some(at(1)), None, false));
    }
}
