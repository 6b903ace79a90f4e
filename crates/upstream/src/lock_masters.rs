//! The masters that store locks, and the keys that each of them serves.

use std::rc::Rc;
use std::sync::Arc;

use crate::cluster::map::SlotMap;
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

    /// Whether both are from the same reading of the slot map. If not, they may still have the same keys.
    pub fn is_same(&self, other: &KeyRange) -> bool {
        match (&self.0, &other.0) {
            (Some((map, index)), Some((other_map, other_index))) => Arc::ptr_eq(map, other_map) && index == other_index,
            (own, other) => own.is_none() && other.is_none(),
        }
    }

    /// Whether every key has a known master.
    pub fn is_from_complete_map(&self) -> bool {
        self.0.as_ref().is_none_or(|(map, _)| map.is_complete())
    }

    /// The master's lowest slot that is not being moved, if it is part of a cluster.
    pub fn first_slot(&self) -> Option<Slot> {
        self.0.as_ref().map(|(map, index)| map.masters[*index].first_stable_slot)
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
