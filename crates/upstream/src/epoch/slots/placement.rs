//! Compares each poll of the cluster with what was known, and says what has happened to each slot. No I/O.
//!
//! A move counts as a possible loss unless it is shown to be healthy: both its masters have answered in the epochs that they had before,
//! and no master has lost writes since the slot was last seen in its old place.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockgate_core::recovery::{SLOT_COUNT, SlotPlacements, SlotSet};

use crate::cluster::map::{Importer, SlotMap, SlotMaster};
use crate::epoch::MasterIdentity;

/// A cluster node's ID.
pub(super) type NodeId = Arc<str>;

/// What the cluster's nodes have answered.
#[derive(Debug)]
pub struct Poll {
    pub map: Arc<SlotMap>,
    /// The identity of each node that has answered, by its ID. It is read after the node's view of the cluster.
    pub identities: BTreeMap<Box<str>, MasterIdentity>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// A move has begun or ended, or the slot may have left and returned. Nothing shows a loss.
    Moved,
    /// Keys may have been lost, or left behind on a master that no longer serves them.
    MayHaveLostKeys,
    /// The owner has restarted, or its replica has replaced it. `was_moving` is set if any master was migrating or importing the slot.
    FailedOver { was_moving: bool },
}

#[derive(Debug, Default)]
struct Server {
    /// From its last answer as a master.
    identity: Option<MasterIdentity>,
    config_epoch: Option<u64>,
    /// The number of the last poll that it has answered.
    last_answered_poll: u64,
    /// The master that this server last followed as a replica. Cleared when the server has slots of its own.
    replica_of: Option<Box<str>>,
}

#[derive(Debug, Default)]
pub(super) struct Placement {
    map: Arc<SlotMap>,
    servers: BTreeMap<NodeId, Server>,
    /// A slot that no master claims keeps its last owner. Empty until the first poll.
    owners: Vec<Option<NodeId>>,
    /// The importer of each moving slot, as last reported by the slot's owner.
    importers: BTreeMap<u16, Importer>,
    poll_count: u64,
    /// The number of the last poll that has shown a master in a new epoch.
    last_failure_poll: u64,
}

/// What one poll shows about the servers.
struct Findings<'a> {
    poll: &'a Poll,
    /// The nodes that have answered in another epoch than before.
    restarted: BTreeSet<&'a str>,
    /// For each master of the map, whether its configuration epoch has changed. A master raises it to take a slot.
    has_taken_slots: Vec<bool>,
}

impl Placement {
    pub fn map(&self) -> &SlotMap {
        &self.map
    }

    pub fn importer(&self, slot: u16) -> Option<&Importer> {
        self.importers.get(&slot)
    }

    pub fn has_moves(&self) -> bool {
        !self.importers.is_empty()
    }

    /// Forgets the move of `slot`, whose owner has answered a call on an absent key instead of redirecting it. Returns whether a move was
    /// known.
    pub fn end_move(&mut self, slot: u16) -> bool {
        self.importers.remove(&slot).is_some()
    }

    pub fn identity_of(&self, id: &str) -> Option<&MasterIdentity> {
        self.servers.get(id)?.identity.as_ref()
    }

    pub fn config_epochs(&self) -> impl Iterator<Item = u64> {
        self.map.masters.iter().map(|master| self.config_epoch_of(master))
    }

    fn config_epoch_of(&self, master: &SlotMaster) -> u64 {
        self.servers.get(&*master.id).and_then(|server| server.config_epoch).unwrap_or(master.config_epoch)
    }

    /// Leaves out the slots whose importer has never answered.
    pub fn places_of(&self, id: &str) -> SlotPlacements {
        let mut places = SlotPlacements::default();
        let Some(master) = self.map.masters.iter().find(|master| *master.id == *id) else { return places };
        let config_epoch = self.config_epoch_of(master);
        let mut steady = master.slots.clone();
        for (slot, importer) in self.importers.iter().filter(|(slot, _)| master.slots.contains(**slot)) {
            steady.remove(*slot);
            if let Some(identity) = self.identity_of(&importer.id) {
                places.insert(config_epoch, Some(&identity.epoch_name), &SlotSet::from_iter([*slot]));
            }
        }
        places.insert(config_epoch, None, &steady);
        places
    }

    /// Whether `poll` shows a move, and lacks the answer of one of its masters.
    pub fn lacks_answer(&self, poll: &Poll) -> bool {
        let is_missing = |id: &str| !poll.identities.contains_key(id);
        let has_moved = |slot: u16| {
            let (Some(Some(old)), Some(new)) = (self.owners.get(usize::from(slot)), poll.map.master_of(slot)) else {
                return false;
            };
            **old != *new.id && !self.is_successor(&new.id, old, &poll.map) && (is_missing(old) || is_missing(&new.id))
        };
        let mut begun = poll.map.importers.iter().filter(|(slot, to)| self.importer(**slot) != Some(to));
        begun.any(|(_, to)| is_missing(&to.id)) || (poll.map != self.map && (0..SLOT_COUNT).any(has_moved))
    }

    fn is_successor(&self, new: &str, old: &str, map: &SlotMap) -> bool {
        let followed = self.servers.get(new).and_then(|server| server.replica_of.as_deref());
        followed == Some(old) && map.masters.iter().all(|master| *master.id != *old)
    }

    /// Returns the changed slots. `asked` has the slots for which an owner answered `ASK` before the poll began. A slot is removed from
    /// `asked` if its owner has answered the poll.
    pub fn apply(&mut self, poll: &Poll, asked: &mut SlotSet) -> Vec<(u16, Change)> {
        self.poll_count += 1;
        let findings = self.examine_servers(poll);
        let is_unchanged = poll.map == self.map
            && findings.restarted.is_empty()
            && !findings.has_taken_slots.contains(&true)
            && poll.map.importers == self.importers;
        let changes = if is_unchanged && asked.is_empty() { Vec::new() } else { self.compare_slots(&findings, asked) };
        self.remember_servers(poll);
        self.map = poll.map.clone();
        changes
    }

    fn examine_servers<'a>(&mut self, poll: &'a Poll) -> Findings<'a> {
        // A master that has given away its last slot becomes a replica, and has lost nothing.
        let has_restarted = |id: &str, now: &MasterIdentity| {
            self.identity_of(id)
                .is_some_and(|known| known.run_id != now.run_id || known.is_other_epoch(&now.epoch_name))
        };
        let restarted: BTreeSet<&str> =
            poll.identities.iter().filter(|(id, now)| has_restarted(id, now)).map(|(id, _)| &**id).collect();
        let has_successor = poll.map.masters.iter().any(|master| {
            let followed = self.servers.get(&*master.id).and_then(|server| server.replica_of.as_deref());
            followed.is_some_and(|old| self.is_successor(&master.id, old, &poll.map))
        });
        // A master that was replaced long ago is seen again, as a replica, only when a poll asks all nodes.
        let has_served =
            |id: &&str| !poll.identities[*id].is_replica || self.map.masters.iter().any(|master| *master.id == **id);
        if has_successor || restarted.iter().any(has_served) {
            self.last_failure_poll = self.poll_count;
        }
        let has_taken_slots = poll.map.masters.iter().map(|master| {
            let known = self.servers.get(&*master.id).and_then(|server| server.config_epoch);
            poll.identities.contains_key(&master.id) && known.is_some_and(|known| known != master.config_epoch)
        });
        Findings { poll, restarted, has_taken_slots: has_taken_slots.collect() }
    }

    fn compare_slots(&mut self, findings: &Findings<'_>, asked: &mut SlotSet) -> Vec<(u16, Change)> {
        let Poll { map, identities } = findings.poll;
        let ids: Vec<NodeId> = map.masters.iter().map(|master| self.intern(&master.id)).collect();
        let has_answered: Vec<bool> = map.masters.iter().map(|master| identities.contains_key(&master.id)).collect();
        let is_steady = |index: usize| !findings.has_taken_slots[index] && !findings.restarted.contains(&*ids[index]);
        let is_steady: Vec<bool> = (0..ids.len()).map(is_steady).collect();
        let open: SlotSet = self.importers.keys().chain(map.importers.keys()).copied().chain(asked.iter()).collect();
        self.owners.resize(SLOT_COUNT.into(), None);
        let mut changes = Vec::new();
        for slot in 0..SLOT_COUNT {
            let Some(index) = map.index_of(slot) else { continue };
            let old = &mut self.owners[usize::from(slot)];
            let is_same_owner = old.as_ref().is_some_and(|old| Arc::ptr_eq(old, &ids[index]));
            if is_same_owner && (!has_answered[index] || (is_steady[index] && !open.contains(slot))) {
                continue;
            }
            let old_owner = old.replace(ids[index].clone());
            let old_importer = match map.importers.get(&slot) {
                Some(importer) => self.importers.insert(slot, importer.clone()),
                None => self.importers.remove(&slot),
            };
            let was_asked = asked.remove(slot);
            let change = match old_owner {
                Some(old) => self.classify(findings, (slot, index), (&old, old_importer.as_ref()), was_asked),
                None => self.importers.contains_key(&slot).then_some(Change::Moved),
            };
            changes.extend(change.map(|change| (slot, change)));
        }
        changes
    }

    /// What has happened to a slot that the master with `index` owns now.
    fn classify(
        &self,
        findings: &Findings<'_>,
        (slot, index): (u16, usize),
        (old_owner, old_importer): (&str, Option<&Importer>),
        was_asked: bool,
    ) -> Option<Change> {
        let Findings { poll: Poll { map, identities }, restarted, has_taken_slots } = findings;
        let owner = &*map.masters[index].id;
        let importer = self.importer(slot);
        if (owner == old_owner && restarted.contains(owner)) || self.is_successor(owner, old_owner, map) {
            let was_moving = was_asked || old_importer.or(importer).is_some() || map.imported_slots.contains(slot);
            return Some(Change::FailedOver { was_moving });
        }
        let may_have_left_keys = match old_importer {
            Some(before) if owner != old_owner => *before.id != *owner,
            // The move was given up, and the keys that had moved are out of reach.
            Some(before) if importer != Some(before) => true,
            Some(before) => return restarted.contains(&*before.id).then_some(Change::MayHaveLostKeys),
            None if owner != old_owner || importer.is_some() => false,
            None if was_asked => true,
            None if has_taken_slots[index] => false,
            None => return None,
        };
        let mut masters = [old_owner, owner].into_iter().chain(importer.map(|importer| &*importer.id));
        let last_seen_poll = self.servers.get(old_owner).map_or(0, |server| server.last_answered_poll);
        let is_healthy = !may_have_left_keys
            && masters.all(|id| identities.contains_key(id))
            && self.last_failure_poll <= last_seen_poll;
        Some(if is_healthy { Change::Moved } else { Change::MayHaveLostKeys })
    }

    fn intern(&mut self, id: &str) -> NodeId {
        let id = self.servers.get_key_value(id).map_or_else(|| NodeId::from(id), |(known, _)| known.clone());
        self.servers.entry(id.clone()).or_default();
        id
    }

    fn remember_servers(&mut self, Poll { map, identities }: &Poll) {
        // Keep a server that `owners` still refers to, which the reference count of its ID shows.
        self.servers.retain(|id, _| map.knows_node(id) || Arc::strong_count(id) > 1);
        for (id, identity) in identities {
            let server = self.servers.entry(Arc::from(&**id)).or_default();
            server.last_answered_poll = self.poll_count;
            if !identity.is_replica {
                server.identity = Some(identity.clone());
            } else if server.identity.as_ref().is_some_and(|known| known.run_id != identity.run_id) {
                server.identity = None;
            }
        }
        for (replica, master) in &map.replicas {
            self.servers.entry(Arc::from(&**replica)).or_default().replica_of = Some(master.clone());
        }
        for master in &map.masters {
            let server = self.servers.entry(Arc::from(&*master.id)).or_default();
            server.replica_of = None;
            if identities.contains_key(&master.id) {
                server.config_epoch = Some(master.config_epoch);
            }
        }
    }
}
