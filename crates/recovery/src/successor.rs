//! Takes over the lease indexes of another node: reads each key under a new number, and adds it to this node's own index.
//!
//! The index of a crashed node has no releases, so a master that goes back to earlier data can bring its ended holds back. A library lock
//! whose indexed holder has been replaced is not taken over, and health does not count it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use lockgate_core::recovery::{Chunk, IndexDetail, Unprotected};
use lockgate_node::Node;
use lockgate_node::peers::response::Takeover;
use lockgate_store::recovery::Access;
use lockgate_store::{StoreError, companion};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use crate::connections::master_changed;
use crate::context::RecoveryContext;
use crate::logic::{IndexState, StoredIndex};
use crate::storage::{IndexStore, read_roster};
use crate::takeover_requests::{IndexVersions, Request};

/// One chunk is read upstream while the keys of another enter the ledgers.
const CHUNKS_IN_FLIGHT_MAX: usize = 2;
/// If a successor crashes, another one begins after this time.
const CLAIM_LIFETIME_MS: u64 = 3000;
const CLAIM_RENEWAL_INTERVAL: Duration = Duration::from_millis(CLAIM_LIFETIME_MS / 3);
const STORE_TIMEOUT: Duration = Duration::from_millis(CLAIM_LIFETIME_MS / 2);
const LOADED_NODES_MAX: usize = 256;

/// One node's indexes, each with the slot of its roster.
pub(super) type Indexes = Vec<(Option<Slot>, StoredIndex)>;

pub(super) fn versions_of(indexes: &Indexes) -> IndexVersions {
    indexes.iter().map(|(roster_slot, index)| (*roster_slot, index.version())).collect()
}

struct LoadedIndexes {
    node: String,
    versions: IndexVersions,
    key_count: u64,
}

pub(super) struct Successor<'a> {
    pub recovery: &'a RecoveryContext,
    pub router: &'a Rc<Router>,
    /// The indexes that this node has loaded. They stay upstream until its own indexes have their keys, and are not read again meanwhile.
    loaded: RefCell<VecDeque<LoadedIndexes>>,
}

impl<'a> Successor<'a> {
    pub fn new(recovery: &'a RecoveryContext, router: &'a Rc<Router>) -> Self {
        Successor { recovery, router, loaded: RefCell::default() }
    }

    pub fn index_store<'n>(&self, node: &'n str, roster_slot: Option<Slot>) -> IndexStore<'n> {
        IndexStore { service: self.recovery.roster_caller(self.router), roster_slot, node }
    }

    /// Reads the manifests of the indexes with `versions`. Fails if one has another version, as after a failover.
    pub async fn read_manifests(&self, node: &str, versions: &IndexVersions) -> Result<Indexes, StoreError> {
        let service = self.recovery.roster_caller(self.router);
        let mut indexes = Indexes::new();
        for (roster_slot, version) in versions {
            let index = read_roster(&service, *roster_slot).await?.stored_indexes().remove(node);
            indexes.push((*roster_slot, index.filter(|index| index.version() == *version).ok_or_else(master_changed)?));
        }
        Ok(indexes)
    }

    /// Returns whether no other node is taking over `indexes`. Where the master is full, every node does.
    pub async fn claim(&self, node: &str, indexes: &Indexes) -> Result<bool, StoreError> {
        let Some((roster_slot, _)) = indexes.first() else { return Ok(true) };
        match self.index_store(node, *roster_slot).claim(&self.recovery.peers.own_name(), CLAIM_LIFETIME_MS).await {
            Err(error) if error.is_permanent_refusal() && !error.is_caused_by_move() => Ok(true),
            outcome => outcome,
        }
    }

    /// How many keys of `indexes` this node has loaded, if it has loaded them.
    pub fn loaded_count(&self, node: &str, indexes: &Indexes) -> Option<u64> {
        let loaded = self.loaded.borrow();
        let versions = versions_of(indexes);
        loaded.iter().find(|known| known.node == node && known.versions == versions).map(|known| known.key_count)
    }

    /// Loads `indexes` into the ledgers, and returns the number of keys that were found and read. `are_current` says that `node` still
    /// runs.
    pub async fn load(&self, node: &str, indexes: &Indexes, are_current: bool) -> Result<u64, StoreError> {
        if let Some(key_count) = self.loaded_count(node, indexes) {
            return Ok(key_count);
        }
        let Node { store, .. } = &*self.recovery.node;
        self.recovery.checks.mark_leases_inherited();
        // A node restores records only on a master that follows one which it has known. So it opens the present masters before it reads.
        for (roster_slot, _) in indexes {
            let service = self.recovery.roster_caller(self.router);
            let [roster, _] = companion::roster_keys(*roster_slot);
            store.recovery_store().wait_for_recovery(&service, &roster, Access::Grant).await?;
        }
        let claimed_at = Cell::new(Instant::now());
        let load_chunk = async |(roster_slot, index, number): (Option<Slot>, &StoredIndex, usize)| {
            if claimed_at.get().elapsed() >= CLAIM_RENEWAL_INTERVAL {
                claimed_at.set(Instant::now());
                self.claim(node, indexes).await?;
            }
            let bytes = self.index_store(node, roster_slot).read_chunk(number).await?;
            let decode = |bytes: Vec<u8>| {
                if index.manifest.is_some() {
                    Chunk::decode(&bytes)
                } else {
                    Some(Chunk::decode_without_checksum(&bytes))
                }
            };
            let Some(chunk) = bytes.and_then(decode).filter(|_| !self.recovery.peers.is_stopping()) else {
                return Ok(0);
            };
            store.recovery_store().take_over(chunk, are_current, |db| self.router.service_caller(db)).await
        };
        let chunks = indexes
            .iter()
            .flat_map(|(roster_slot, index)| index.chunks().map(move |number| (*roster_slot, index, number)));
        let counts = stream::iter(chunks).map(load_chunk).buffered(CHUNKS_IN_FLIGHT_MAX);
        let key_count = counts.try_fold(0, async |sum, count| Ok(sum + count)).await?;
        // A master that still has an index has every write from before it, so the reads have missed none.
        let versions = versions_of(indexes);
        self.read_manifests(node, &versions).await?;
        self.recovery.leases.request_lease_count();
        let mut loaded = self.loaded.borrow_mut();
        loaded.retain(|known| known.node != node);
        loaded.truncate(LOADED_NODES_MAX);
        loaded.push_front(LoadedIndexes { node: node.to_owned(), versions, key_count });
        Ok(key_count)
    }

    /// Whether the ledgers have kept all that they were given.
    pub fn has_kept_all(&self) -> bool {
        self.recovery.leases.usage().unprotected[Unprotected::Memory] == 0
    }

    /// Returns whether this node's own indexes have all its leases, so that the indexes which it has loaded are no longer needed.
    pub async fn store_own_index(&self) -> bool {
        let stored =
            tokio::time::timeout(STORE_TIMEOUT, self.recovery.lease_index.store_all(IndexDetail::IndexedLeases)).await;
        stored.is_ok_and(|status| status.state() == IndexState::Complete)
    }
}

impl Successor<'_> {
    /// Serves the request of a node that stops.
    pub async fn take_over_on_request(&self, node: &str, request: &Request) -> Result<Takeover, StoreError> {
        let indexes = self.read_manifests(node, &request.versions).await?;
        let listed_count: u64 =
            indexes.iter().filter_map(|(_, index)| index.manifest.as_ref()).map(|manifest| manifest.key_count).sum();
        if self.load(node, &indexes, true).await? < listed_count || self.recovery.peers.is_stopping() {
            return Ok(Takeover::Refused);
        }
        if !self.recovery.answer_for_inherited_leases(self.router).await {
            return Err(master_changed());
        }
        if request.is_complete && self.has_kept_all() {
            self.recovery.taken_over_nodes.lock().insert(node);
        }
        Ok(if indexes.is_empty() || self.store_own_index().await { Takeover::Stored } else { Takeover::Loaded })
    }
}
