//! The masters that store locks, and the keys that each of them serves.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_config::url::Address;
use lockgate_core::recovery::{SLOT_COUNT, SlotSet};

use crate::cluster::map::{SlotMap, SlotMaster};
use crate::cluster::slot::Slot;
use crate::cluster::state::ClusterState;
use crate::links::ServerLinks;
use crate::router::Router;

/// The keys of one master: all keys, or those of its slots in a cluster.
#[derive(Clone, Debug, Default)]
pub struct KeyRange(Option<(Arc<SlotMap>, usize)>);

impl KeyRange {
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.is_none() || self.has_slot(Slot::for_key(key))
    }

    pub fn has_slot(&self, slot: Slot) -> bool {
        self.0.as_ref().is_none_or(|(map, index)| map.master_index(slot) == Some(*index))
    }

    /// Whether every key has a known master.
    pub fn is_from_complete_map(&self) -> bool {
        self.0.as_ref().is_none_or(|(map, _)| map.is_complete())
    }

    /// The master's lowest slot that is not being moved, if it is part of a cluster.
    pub fn first_slot(&self) -> Option<Slot> {
        self.master().map(|master| master.first_stable_slot)
    }

    /// A slot of the master that is not being moved, and that stays the same through most moves.
    pub fn steady_slot(&self) -> Option<Slot> {
        self.master().map(|master| master.steady_slot)
    }

    /// Whether the master has no slot that could take a roster.
    pub fn are_all_moving(&self) -> bool {
        self.0.as_ref().zip(self.first_slot()).is_some_and(|((map, _), slot)| map.open_slots.contains(&slot))
    }

    /// The master's ID in a cluster.
    pub fn node_id(&self) -> Option<&str> {
        self.master().map(|master| &*master.id)
    }

    pub fn slots(&self) -> SlotSet {
        self.master().map_or_else(|| (0..SLOT_COUNT).collect(), |master| master.slots.clone())
    }

    fn master(&self) -> Option<&SlotMaster> {
        self.0.as_ref().map(|(map, index)| &map.masters[*index])
    }
}

#[derive(Clone)]
pub struct LockMaster {
    pub links: Rc<ServerLinks>,
    pub keys: KeyRange,
}

impl Router {
    /// The current master, or each master of a cluster. Empty while no master is known.
    pub fn lock_masters(&self) -> Vec<LockMaster> {
        let links = self.master();
        match links.cluster() {
            Some(cluster) => {
                let (map, masters) = cluster.slot_map_and_masters();
                let master = |(index, links)| LockMaster { links, keys: KeyRange(Some((map.clone(), index))) };
                masters.into_iter().enumerate().map(master).collect()
            }
            None if links.connector.is_address_unknown() => Vec::new(),
            None => vec![LockMaster { links, keys: KeyRange::default() }],
        }
    }

    /// The links to the master that imports a slot, which need not own any.
    pub fn importer_links(&self, address: &Address) -> Option<Rc<ServerLinks>> {
        Some(self.master().cluster()?.importer_links(address))
    }

    /// `None` unless the upstream is a cluster.
    pub fn cluster_state(&self) -> Option<Arc<ClusterState>> {
        Some(self.master().cluster()?.state().clone())
    }

    /// Resolves when [`Router::lock_masters`] may have changed.
    pub async fn masters_changed(&self) {
        let links = self.master();
        match links.cluster() {
            Some(cluster) => cluster.slot_map_changed().await,
            None => links.connector.demoted().await,
        }
    }
}
