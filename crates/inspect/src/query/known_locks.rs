//! The locks that the live nodes know by name. A list reads those, and does not have to read data in order to find them.

use std::rc::Rc;
use std::sync::Arc;

use lockgate_core::detect::{Family, to_family_glob};
use lockgate_core::domain::{Db, FastSet, LockKey, MonotonicTime};
use lockgate_core::hash::stable_hash;
use lockgate_core::recovery::Unprotected;
use lockgate_libraries::fair::FairTable;
use lockgate_locks::holds::Holds;
use lockgate_node::Node;
use lockgate_node::peers::response::{LockInventory, NodeLocks};
use lockgate_node::peers::{OrEmpty, Query, query};
use lockgate_store::unlisted::has_issued_fences;
use lockgate_store::{Store, StoreError};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::router::Router;

use super::unlisted::{Causes, UnlistedLocks};

/// A node sends at most this many names, or else families.
const NAMES_MAX: usize = 1000;
/// Beyond this number of locks, finding their families takes too long.
const LOCKS_WITH_FAMILIES_MAX: usize = 100_000;

/// The position of a lock in a list without a scan. It is above 0 and below 2^53, as a cursor must be.
fn position_of(name: &[u8]) -> u64 {
    (stable_hash(&[name]) >> 12) + 1
}

/// The first `max` of `names` from the position `cursor` on.
fn first_names(names: impl IntoIterator<Item = Arc<[u8]>>, cursor: u64, max: usize) -> Vec<Arc<[u8]>> {
    let mut names: Vec<_> =
        names.into_iter().map(|name| (position_of(&name), name)).filter(|(position, _)| *position >= cursor).collect();
    names.sort_unstable();
    names.dedup();
    names.into_iter().take(max).map(|(_, name)| name).collect()
}

/// One page of the locks that the live nodes know.
#[derive(Debug, Default)]
pub struct KnownPage {
    pub keys: Vec<LockKey>,
    /// 0 at the end.
    pub next_cursor: u64,
    /// Why there can be other locks, for operators.
    pub gaps: Vec<String>,
}

/// The locks of all live nodes in one database.
#[derive(Debug, Default)]
pub struct KnownLocks {
    pub keys: FastSet<LockKey>,
    /// The families of the locks of nodes that have too many to name them.
    families: FastSet<Family>,
    /// Some node has not said which locks it has.
    pub has_gaps: bool,
    /// `Some` while there can be `LOCK.*` locks that no live node knows.
    pub unlisted_causes: Option<Causes>,
}

impl KnownLocks {
    fn add(&mut self, db: Db, locks: NodeLocks) {
        match locks {
            NodeLocks::Names(names) => {
                self.keys.extend(names.into_iter().map(|name| LockKey::from_shared_name(db, name)))
            }
            NodeLocks::Families(globs) => self.families.extend(globs.iter().map(|glob| Family::of_glob(db, glob))),
            NodeLocks::TooMany => self.has_gaps = true,
        }
    }

    /// Whether `keys` has every lock that a node knows.
    pub fn has_all_names(&self) -> bool {
        !self.has_gaps && self.families.is_empty()
    }

    /// Whether a node knows `key` as a lock, or may.
    pub fn may_contain(&self, key: &LockKey) -> bool {
        let is_in_family = || Family::of_key(key.db, &key.name).is_none_or(|family| self.families.contains(&family));
        self.keys.contains(key) || (!self.families.is_empty() && is_in_family())
    }
}

/// Asks the nodes for their locks, and keeps track of whether there can be others.
pub struct LockDirectory {
    node: Arc<Node>,
    pub(super) unlisted: UnlistedLocks,
    holds: Arc<Holds>,
    fair_table: Arc<FairTable>,
}

impl LockDirectory {
    pub fn new(node: Arc<Node>, holds: Arc<Holds>, fair_table: Arc<FairTable>) -> Self {
        LockDirectory { node, unlisted: UnlistedLocks::default(), holds, fair_table }
    }

    /// Asks all nodes. `service` is Lockgate's own caller in `db`.
    pub async fn collect(&self, service: &LinkCaller, db: Db) -> KnownLocks {
        let (answers, unlisted_causes) = self.ask_peers(service, query::KnownLocks { db }).await;
        let has_gaps = self.node.store.capabilities().lacks(Capability::PubSub);
        let mut known = KnownLocks { has_gaps, unlisted_causes, ..KnownLocks::default() };
        known.add(db, self.local_locks(db));
        answers.into_iter().for_each(|(_, locks)| known.add(db, locks.unwrap_or(NodeLocks::TooMany)));
        known
    }

    /// About `count` names from the position `cursor` on.
    pub async fn collect_page(&self, service: &LinkCaller, db: Db, cursor: u64, count: usize) -> KnownPage {
        // The name after the last gives the next cursor.
        let max = count + 1;
        let (mut answers, causes) = self.ask_peers(service, query::ListLockNames { db, cursor, max }).await;
        answers.push((self.node.membership.local_node().id.clone(), Some(self.local_page(db, cursor, max))));
        let mut names = Vec::new();
        let mut gaps = Vec::new();
        for (node, locks) in answers {
            match locks {
                Some(NodeLocks::Names(more)) => names.extend(more),
                Some(_) => gaps.push(format!("node {node} has too many locks to name them")),
                None => gaps.push(format!("node {node} did not answer")),
            }
        }
        if self.node.store.capabilities().lacks(Capability::PubSub) {
            gaps.push("other nodes cannot be asked without channels".to_owned());
        }
        let is_quorum = !Store::has_single_master(service);
        if causes.is_some_and(|causes| !self.unlisted.is_searched(db, causes))
            || (is_quorum && self.node.membership.roster().dead_peer_count(self.node.clock.now()) > 0)
        {
            gaps.push("locks that were imported, or granted by an earlier node, may be known to no node".to_owned());
        }
        let mut names = first_names(names, cursor, max);
        let next_cursor = names.get(count).map_or(0, |name| position_of(name));
        names.truncate(count);
        KnownPage {
            keys: names.into_iter().map(|name| LockKey::from_shared_name(db, name)).collect(),
            next_cursor,
            gaps,
        }
    }

    /// Each peer's locks, or `None` if it is silent, and why there can be `LOCK.*` locks that no live node knows.
    async fn ask_peers(
        &self,
        service: &LinkCaller,
        request: impl Query<Response = LockInventory>,
    ) -> (Vec<(Arc<str>, Option<NodeLocks>)>, Option<Causes>) {
        self.node.store.freezes().wait_until_loaded().await;
        let is_quorum = !Store::has_single_master(service);
        let responses = self.node.rpc.query_all(request).await;
        let mut answers: Vec<_> = responses.silent_peers.into_iter().map(|node| (node, None)).collect();
        for (node, LockInventory { unlisted_for_ms, locks }) in responses.received {
            self.adopt_unlisted_time(unlisted_for_ms.0);
            answers.push((node, Some(locks)));
        }
        let lost_at = self.node.membership.roster().locks_lost_at();
        let may_have_unlisted = self.unlisted_for_ms() != Some(0);
        // On a quorum every lock is also on a master without data, whose keys are all read.
        (answers, (may_have_unlisted && !is_quorum).then_some(Causes { lost_at }))
    }

    /// `None` if there are too many.
    fn local_names(&self, db: Db) -> Option<FastSet<Arc<[u8]>>> {
        let leases = self.node.store.leases();
        let usage = leases.usage();
        if usage.unprotected[Unprotected::Memory] > 0 || usage.leases > LOCKS_WITH_FAMILIES_MAX {
            return None;
        }
        let mut names = leases.lock_names(db);
        let others = [self.holds.table().held_keys(db), self.fair_table.keys_with_tokens(db), self.unlisted.found(db)];
        names.extend(others.into_iter().flatten().map(|key| key.name));
        (names.len() <= LOCKS_WITH_FAMILIES_MAX).then_some(names)
    }

    fn local_page(&self, db: Db, cursor: u64, max: usize) -> NodeLocks {
        self.local_names(db).map_or(NodeLocks::TooMany, |names| NodeLocks::Names(first_names(names, cursor, max)))
    }

    fn local_locks(&self, db: Db) -> NodeLocks {
        let Some(names) = self.local_names(db) else { return NodeLocks::TooMany };
        if names.len() <= NAMES_MAX {
            return NodeLocks::Names(names.into_iter().collect());
        }
        let globs: FastSet<Vec<u8>> = names.iter().map(|name| to_family_glob(name)).collect();
        if globs.len() <= NAMES_MAX { NodeLocks::Families(globs.into_iter().collect()) } else { NodeLocks::TooMany }
    }

    /// For how long `LOCK.*` locks can still exist that no live node knows. `None` before [`LockDirectory::check_for_earlier_locks`].
    fn unlisted_for_ms(&self) -> Option<u64> {
        let of_lost_node = self.node.membership.roster().locks_lost_at().map(|at| self.lease_end(at));
        Some(
            self.unlisted
                .inherited_until()?
                .max(of_lost_node.unwrap_or_default())
                .micros_since(self.node.clock.now())
                .div_ceil(1000),
        )
    }

    /// When the locks of a node that was lost `at` this time have expired or become known by an extension, which only the ledger records.
    /// Unless a limit is needed, a Terraform lock can last for any time, whatever `max_ttl` says.
    fn lease_end(&self, at: MonotonicTime) -> MonotonicTime {
        if self.node.settings.recovers() && self.node.settings.needs_lease_limit() {
            at.plus_ms(self.node.settings.longest_lease_ms())
        } else {
            MonotonicTime(u64::MAX / 2)
        }
    }

    /// A peer that has run for longer may know that the locks which this node has found at its start are all known.
    fn adopt_unlisted_time(&self, for_ms: Option<u64>) {
        if let Some(for_ms) = for_ms {
            self.unlisted.limit_inherited(self.node.clock.now().plus_ms(for_ms));
        }
    }

    /// Finds out, once, whether `LOCK.*` locks were granted before this node grants its first.
    pub async fn check_for_earlier_locks(&self, router: &Rc<Router>) {
        let service = router.service_caller(router.url_db());
        if self.unlisted.inherited_until().is_some() || !Store::has_single_master(&service) {
            return;
        }
        let first_slots: Vec<_> = router.lock_masters().iter().map(|master| master.keys.first_slot()).collect();
        match has_issued_fences(
            self.node.store.key_layout(),
            router.url_db(),
            |db| router.service_caller(db),
            &first_slots,
        )
        .await
        {
            Ok(false) => self.unlisted.limit_inherited(MonotonicTime::default()),
            // Freezes cannot be loaded either, so no lock is granted before the next check.
            Err(StoreError::Call(_)) => {}
            Ok(true) | Err(_) => self.unlisted.limit_inherited(self.lease_end(self.node.clock.now())),
        }
    }

    /// Tells the peers that this node stops, unless it leaves locks that they do not know. `has_passed_leases` says that a peer has its leases.
    pub async fn announce_departure(&self, has_passed_leases: bool) {
        let leases = self.node.store.leases();
        let has_no_locks = || leases.is_empty() && self.holds.table().count_live_holds(self.node.clock.now()) == 0;
        if (has_passed_leases && leases.usage().unprotected[Unprotected::Memory] == 0) || has_no_locks() {
            self.node.rpc.query_all(query::CleanDeparture { unlisted_for_ms: OrEmpty(self.unlisted_for_ms()) }).await;
        }
    }

    pub fn locks_for_peer(&self, db: Db) -> LockInventory {
        LockInventory { unlisted_for_ms: OrEmpty(self.unlisted_for_ms()), locks: self.local_locks(db) }
    }

    pub fn page_for_peer(&self, db: Db, cursor: u64, max: usize) -> LockInventory {
        LockInventory { unlisted_for_ms: OrEmpty(self.unlisted_for_ms()), locks: self.local_page(db, cursor, max) }
    }

    pub fn on_clean_departure(&self, unlisted_for_ms: Option<u64>, peer: &str) {
        self.adopt_unlisted_time(unlisted_for_ms);
        self.node.membership.roster().expect_clean_departure(peer);
    }
}
