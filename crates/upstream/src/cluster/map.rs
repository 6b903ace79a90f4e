//! The slot map, built from the nodes' `CLUSTER NODES` replies. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use super::endpoint_type::EndpointType;
use super::slot::{SLOT_COUNT, Slot};
use crate::reported_replicas::ReportedReplicas;
use crate::topology::deployment::TopologyReport;
use lockgate_config::url::Address;
use lockgate_core::recovery::SlotSet;

/// The master to which the owner of a slot sends calls on the keys that it lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Importer {
    pub id: Box<str>,
    pub address: Address,
}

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
    /// One of its slots that is not being moved, or else its lowest slot. The choice is the first in a scrambled order, so it rarely
    /// changes when ranges of slots are added or removed.
    pub(crate) steady_slot: Slot,
    pub(crate) config_epoch: u64,
    pub(crate) slots: SlotSet,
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
    pub(crate) open_slots: BTreeSet<Slot>,
    /// The slots that a master says it is importing.
    pub(crate) imported_slots: SlotSet,
    /// The importer of each slot whose owner says that it is migrating the slot.
    pub(crate) importers: BTreeMap<u16, Importer>,
    /// The ID of each replica's master.
    pub(crate) replicas: BTreeMap<Box<str>, Box<str>>,
    node_ids: BTreeSet<Box<str>>,
    /// A checksum of the slot assignment. It always changes when a single slot moves; other changes collide 1 time in 251.
    pub(crate) fingerprint: u8,
}

/// The largest prime that fits in a `u8`.
const FINGERPRINT_MODULUS: u64 = 251;
const UNASSIGNED_SLOT: u16 = u16::MAX;
/// An odd number, so multiplying by it permutes the slots.
const SLOT_SCRAMBLER: u16 = 40_503;

impl Default for SlotMap {
    fn default() -> Self {
        let master_by_slot = vec![UNASSIGNED_SLOT; SLOT_COUNT].into();
        SlotMap {
            masters: Vec::new(),
            slotless_nodes: Vec::new(),
            master_by_slot,
            open_slots: BTreeSet::new(),
            imported_slots: SlotSet::default(),
            importers: BTreeMap::new(),
            replicas: BTreeMap::new(),
            node_ids: BTreeSet::new(),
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
    /// Merges the topologies that several nodes report.
    pub fn from_views(views: &[ClusterView]) -> SlotMap {
        let entries = || views.iter().flat_map(|view| &view.nodes);
        let mut known: BTreeMap<&str, &ClusterNodesEntry> = BTreeMap::new();
        for reported in entries() {
            let newest = known.entry(&reported.id).or_insert(reported);
            if (reported.is_myself, reported.config_epoch) > (newest.is_myself, newest.config_epoch) {
                *newest = reported;
            }
        }
        let (claims, claim_by_slot) = find_claims(views);
        let open_slots: BTreeSet<Slot> = entries().flat_map(|node| &node.moves).map(|open| open.slot).collect();
        let mut map = SlotMap { open_slots, ..SlotMap::default() };
        map.assign_slots(&claims, &claim_by_slot);
        for reporter in entries().filter(|node| node.is_myself && node.master_id.is_none()) {
            map.add_moves(reporter, &known);
        }
        let others = known.values().filter(|node| map.masters.iter().all(|master| master.id != node.id));
        map.slotless_nodes = others.map(|node| node.address.clone()).collect();
        map.slotless_nodes.sort_unstable_by_key(Address::to_string);
        map.replicas = known.values().filter_map(|node| Some((node.id.clone(), node.master_id.clone()?))).collect();
        map.node_ids = known.into_keys().map(Box::from).collect();
        let ids = map.masters.iter().flat_map(|master| master.id.bytes().map(u16::from));
        let parts = map.master_by_slot.iter().copied().chain(ids);
        let weighted = parts.zip((1..FINGERPRINT_MODULUS).cycle()).map(|(part, weight)| u64::from(part) * weight);
        map.fingerprint = (weighted.sum::<u64>() % FINGERPRINT_MODULUS) as u8;
        map
    }

    /// `claim_by_slot` has an index into `claims` for each slot.
    fn assign_slots(&mut self, claims: &[&ClusterNodesEntry], claim_by_slot: &[u16]) {
        let mut end = 0;
        let runs: Vec<(Range<u16>, &ClusterNodesEntry)> = (claim_by_slot.chunk_by(|one, next| *one == *next))
            .filter_map(|run| {
                end += run.len() as u16;
                Some((end - run.len() as u16..end, *claims.get(usize::from(run[0]))?))
            })
            .collect();
        let runs = || runs.iter().cloned();
        let open: SlotSet = self.open_slots.iter().map(|slot| slot.number()).collect();
        let scrambled = |slot: &u16| (slot + 1).wrapping_mul(SLOT_SCRAMBLER) % SLOT_COUNT as u16;
        let ids: BTreeSet<&str> = runs().map(|(_, node)| &*node.id).collect();
        for (index, id) in (0..).zip(ids) {
            let own = || runs().filter(|(_, node)| *node.id == *id);
            let slots = || own().flat_map(|(slots, _)| slots);
            let stable = || slots().filter(|slot| !open.contains(*slot));
            let newest = own().map(|(_, node)| node).max_by_key(|node| node.config_epoch);
            let (Some(node), Some(first_slot)) = (newest, slots().next().and_then(Slot::from_number)) else { continue };
            let mut owned = SlotSet::default();
            for (slots, _) in own() {
                self.master_by_slot[slots.start.into()..slots.end.into()].fill(index);
                owned.insert_range(slots);
            }
            self.masters.push(SlotMaster {
                id: node.id.clone(),
                address: node.address.clone(),
                first_slot,
                first_stable_slot: stable().next().and_then(Slot::from_number).unwrap_or(first_slot),
                steady_slot: stable().min_by_key(scrambled).and_then(Slot::from_number).unwrap_or(first_slot),
                config_epoch: node.config_epoch,
                slots: owned,
            });
        }
    }

    /// Adds the moves that a master reports for itself. Replicas are not asked: Valkey's list their masters' moves, even for a while after
    /// those have ended.
    fn add_moves(&mut self, reporter: &ClusterNodesEntry, known: &BTreeMap<&str, &ClusterNodesEntry>) {
        for OpenSlot { slot, is_importing, other_id } in &reporter.moves {
            let is_owner = self.master_of(slot.number()).is_some_and(|owner| owner.id == reporter.id);
            match known.get(&**other_id) {
                _ if *is_importing => _ = self.imported_slots.insert(slot.number()),
                Some(other) if is_owner => {
                    self.importers
                        .insert(slot.number(), Importer { id: other.id.clone(), address: other.address.clone() });
                }
                _ => {}
            }
        }
    }

    /// The index in [`SlotMap::masters`] of the master of `slot`.
    pub fn master_index(&self, slot: Slot) -> Option<usize> {
        self.index_of(slot.number())
    }

    #[inline]
    pub(crate) fn index_of(&self, slot: u16) -> Option<usize> {
        Some(self.master_by_slot[usize::from(slot)]).filter(|index| *index != UNASSIGNED_SLOT).map(usize::from)
    }

    pub(crate) fn master_of(&self, slot: u16) -> Option<&SlotMaster> {
        self.masters.get(self.index_of(slot)?)
    }

    pub(crate) fn knows_node(&self, id: &str) -> bool {
        self.node_ids.contains(id)
    }

    pub(crate) fn slots_of_master(&self, index: usize) -> impl Iterator<Item = Slot> {
        self.masters.get(index).into_iter().flat_map(|master| master.slots.iter()).filter_map(Slot::from_number)
    }

    pub(super) fn has_same_masters(&self, other: &SlotMap) -> bool {
        let [own, others] = [self, other].map(|map| map.masters.iter().map(|master| &master.address));
        own.eq(others)
    }

    pub(super) fn has_master(&self, address: &Address) -> bool {
        self.masters.iter().any(|master| master.address == *address)
    }

    /// Whether every slot has a master.
    pub fn is_complete(&self) -> bool {
        !self.master_by_slot.contains(&UNASSIGNED_SLOT)
    }
}

/// Returns the distinct claims on slots, and for each slot the index of the one that wins, or [`UNASSIGNED_SLOT`].
///
/// The highest config epoch wins, but a claim ranks last if the node that it names denies it. The source of a move can learn that the move
/// has ended before it learns the importer's new epoch, and would otherwise seem to have the slot back.
fn find_claims(views: &[ClusterView]) -> (Vec<&ClusterNodesEntry>, Vec<u16>) {
    let entries = || views.iter().flat_map(|view| &view.nodes);
    let own_reports: HashMap<&str, &ClusterNodesEntry> =
        entries().filter(|node| node.is_myself).map(|node| (&*node.id, node)).collect();
    let mut claims: Vec<&ClusterNodesEntry> = Vec::new();
    for node in entries().filter(|node| !node.slots.is_empty()) {
        let is_same = |known: &&ClusterNodesEntry| {
            known.id == node.id && known.config_epoch == node.config_epoch && known.slots == node.slots
        };
        if !claims.iter().any(is_same) {
            claims.push(node);
        }
    }
    // Of claims with the same epoch, the first wins.
    claims.reverse();
    claims.sort_by_key(|node| node.config_epoch);
    let mut by_slot = vec![UNASSIGNED_SLOT; SLOT_COUNT];
    let mut undenied = Vec::new();
    for (index, node) in (0..UNASSIGNED_SLOT).zip(&claims) {
        let admitted = own_reports.get(&*node.id).map(|own| own.owned_or_imported_ranges());
        for &(first, last) in &node.slots {
            by_slot[first.into()..=last.into()].fill(index);
            match &admitted {
                None => undenied.push((first, last, index)),
                Some(ranges) => undenied.extend(ranges.iter().map(|own| (first.max(own.0), last.min(own.1), index))),
            }
            undenied.retain(|(first, last, _)| first <= last);
        }
    }
    undenied.into_iter().for_each(|(first, last, index)| by_slot[first.into()..=last.into()].fill(index));
    (claims, by_slot)
}

/// A slot that a node is migrating or importing.
#[derive(Clone, Debug, PartialEq, Eq)]
struct OpenSlot {
    slot: Slot,
    is_importing: bool,
    other_id: Box<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterNodesEntry {
    id: Box<str>,
    address: Address,
    config_epoch: u64,
    /// Inclusive slot ranges; empty for a replica.
    slots: Vec<(u16, u16)>,
    /// The ID of a replica's master.
    master_id: Option<Box<str>>,
    /// A replica could replace its master, unless it never fails over.
    is_promotable: bool,
    is_myself: bool,
    /// Listed only in the line of the reporting node.
    moves: Vec<OpenSlot>,
}

impl ClusterNodesEntry {
    fn owned_or_imported_ranges(&self) -> Vec<(u16, u16)> {
        let imported = self.moves.iter().filter(|open| open.is_importing && self.master_id.is_none());
        self.slots.iter().copied().chain(imported.map(|open| (open.slot.number(), open.slot.number()))).collect()
    }
}

/// The cluster topology according to one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    nodes: Vec<ClusterNodesEntry>,
    /// The master's ID for each replica whose address the reporting node does not know.
    masters_of_unnamed_replicas: Vec<Box<str>>,
    /// The reporting node is migrating a slot to another node.
    pub(crate) is_resharding: bool,
}

impl ClusterView {
    /// Parses the `CLUSTER NODES` reply of the node at `queried`, which may not know its own address.
    pub fn parse(text: &str, queried: &Address, endpoint_type: EndpointType) -> ClusterView {
        let mut view = ClusterView { is_resharding: text.contains("->-"), ..ClusterView::default() };
        for line in text.lines() {
            match parse_node_line(line, queried, endpoint_type) {
                Some(node) => view.nodes.push(node),
                None => {
                    let master_id = line.split_ascii_whitespace().nth(3).filter(|id| *id != "-");
                    view.masters_of_unnamed_replicas.extend(master_id.map(Box::from));
                }
            }
        }
        view
    }

    /// The ID and address of the reporting node.
    pub(super) fn reporter(&self) -> Option<(&str, &Address)> {
        self.nodes.iter().find(|node| node.is_myself).map(|node| (&*node.id, &node.address))
    }

    /// Whether the reporting master says something about itself that `map` lacks.
    pub(crate) fn has_news_for(&self, map: &SlotMap) -> bool {
        let Some(own) = self.nodes.iter().find(|node| node.is_myself) else { return false };
        let Some(index) = map.masters.iter().position(|master| master.id == own.id) else { return false };
        let slots = || own.slots.iter().flat_map(|(first, last)| &map.master_by_slot[(*first).into()..=(*last).into()]);
        let migrating = own.moves.iter().filter(|open| !open.is_importing).map(|open| open.slot.number());
        let known = map.importers.keys().copied().filter(|slot| map.index_of(*slot) == Some(index));
        own.config_epoch != map.masters[index].config_epoch
            || !migrating.eq(known)
            || slots().any(|owner| usize::from(*owner) != index)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The ID of each master that serves slots, with its replicas.
    pub(crate) fn replicas_by_master(&self) -> HashMap<Box<str>, ReportedReplicas> {
        let masters = self.nodes.iter().filter(|node| !node.slots.is_empty());
        let mut by_master: HashMap<_, _> =
            masters.map(|master| (master.id.clone(), ReportedReplicas::default())).collect();
        for node in &self.nodes {
            if let Some(replicas) = node.master_id.as_ref().and_then(|master| by_master.get_mut(master)) {
                let list = if node.is_promotable { &mut replicas.promotable } else { &mut replicas.excluded };
                list.push(node.address.clone());
            }
        }
        for master in &self.masters_of_unnamed_replicas {
            by_master.get_mut(master).into_iter().for_each(|replicas| replicas.unnamed_count += 1);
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
    Some(ClusterNodesEntry {
        id: (*id).into(),
        address,
        config_epoch: epoch.parse().unwrap_or(0),
        slots,
        master_id: has("slave").then(|| (*master).into()),
        is_promotable: !has("nofailover"),
        is_myself: has("myself"),
        moves,
    })
}

/// Parses `[5->-id]` or `[5-<-id]`.
fn parse_move(entry: &str) -> Option<OpenSlot> {
    let entry = entry.strip_prefix('[')?.strip_suffix(']')?;
    let (slot, id) = entry.split_once("->-").or_else(|| entry.split_once("-<-"))?;
    Some(OpenSlot {
        slot: Slot::from_number(slot.parse().ok()?)?,
        is_importing: entry.contains("-<-"),
        other_id: id.into(),
    })
}

/// Parses `5` or `5-17`. Bracketed migration entries are ignored, because a migrating slot is also listed normally.
fn parse_slot_range(range: &str) -> Option<(u16, u16)> {
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let first = first.parse().ok()?;
    let last = last.parse().ok()?;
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
    fn the_source_of_a_move_does_not_get_its_slot_back_by_its_higher_epoch() {
        let source = view("a h:1@1 myself,master - 0 0 5 up 1\nb h:2@1 master - 0 0 3 up 0 2");
        let importer = view("a h:1@1 master - 0 0 5 up 0-1\nb h:2@1 myself,master - 0 0 3 up 2 [0-<-a]");
        let map = SlotMap::from_views(&[source, importer]);
        assert_eq!([0, 1].map(|slot| map.master_of(slot).map(|master| &*master.id)), [Some("b"), Some("a")]);
    }

    #[test]
    fn only_the_owner_of_a_slot_says_that_it_is_moving() {
        let nodes = |flags: [&str; 2], open: [&str; 2]| {
            let [[master, replica], [own, inherited]] = [flags, open];
            view(&format!(
                "a h:1@1 {master} - 0 0 1 up 0 {own}\nb h:2@1 master - 0 0 2 up 1\nc h:3@1 {replica} a 0 0 1 up {inherited}"
            ))
        };
        let of_replica = nodes(["master", "myself,slave"], ["", "[0->-b]"]);
        assert!(SlotMap::from_views(&[of_replica]).importers.is_empty());
        let of_owner = nodes(["myself,master", "slave"], ["[0->-b]", ""]);
        assert_eq!(&*SlotMap::from_views(&[of_owner]).importers[&0].id, "b");
    }

    #[test]
    fn malformed_lines_are_ignored() {
        let map = SlotMap::from_views(&[view(
            "\nx\n a 127.0.0.1:x@1 master - 0 0 1 connected 0\n a 127.0.0.1:1@1 master - 0 0 1 up 9-5 99999 7 x\n",
        )]);
        assert_eq!((master_of(&map, 7), master_of(&map, 9), map.is_complete()), (Some(at(1)), None, false));
    }
}
