//! Reads locks as a client. A library's lock is told from data by its key's [`KeyScope`], by whether a node knows its holder, and by whether
//! a profile knows its content.

use std::borrow::Cow;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::detect::{KeyContent, KeyScope, TokenForm};
use lockgate_core::domain::{LockKey, OwnerId};
use lockgate_core::fair::{KeyProbe, LibraryProfile};
use lockgate_core::group::is_group_marker;
use lockgate_core::value::LockValue;
use lockgate_libraries::detection::DetectionTable;
use lockgate_locks::queue_driver::QueueDriver;
use lockgate_node::Node;
use lockgate_store::probe::ProbeRequest;
use lockgate_store::{HeldLock, StoreError};

use super::lookup::{HolderLookup, HolderQuery, HolderReport};
use lockgate_upstream::call::caller::LinkCaller;

/// Further holders of a key are not shown.
const HOLDERS_MAX: usize = 32;

/// A lock in a hash or a sorted set.
pub struct CollectionLock {
    /// Its value is the first of `owners` whose client is known, or else the first.
    pub held: HeldLock,
    pub owners: Vec<Arc<[u8]>>,
    pub profile: Option<LibraryProfile>,
}

/// A lock's holder, and its owners if it is no string.
pub type LockState = (Option<HeldLock>, Vec<Arc<[u8]>>);

/// The permission that the upstream's ACL must give a client for a read of a lock to succeed.
#[derive(Clone, Copy)]
pub enum LockAccess {
    Read,
    /// Write permission, for commands that modify the key's queue.
    Update,
}

/// Reads lock keys of any type.
pub struct LockReader {
    node: Arc<Node>,
    detection_table: Arc<DetectionTable>,
    holders: Arc<HolderLookup>,
    queue_driver: Arc<QueueDriver>,
}

impl LockReader {
    pub fn new(
        node: Arc<Node>,
        detection_table: Arc<DetectionTable>,
        holders: Arc<HolderLookup>,
        queue_driver: Arc<QueueDriver>,
    ) -> Self {
        LockReader { node, detection_table, holders, queue_driver }
    }

    /// Reads a lock as the client's upstream user. If the lock is free and has waiters, triggers a hand-over.
    pub async fn read_lock(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        access: LockAccess,
    ) -> Result<Option<HeldLock>, StoreError> {
        match self.read_string_lock(caller, key, access).await {
            Err(error) => self.read_collection_lock(caller, key, error, true).await.map(|lock| Some(lock.held)),
            read => read,
        }
    }

    /// Like [`Self::read_lock`], but returns the hold of `owner` in place of a group's marker.
    pub async fn read_hold_of(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        owner: &OwnerId,
    ) -> Result<Option<HeldLock>, StoreError> {
        match self.read_lock(caller, key, LockAccess::Read).await? {
            Some(held) if is_group_marker(&held.value) => {
                self.node.store.read_holder(caller, &key.for_holder(owner.as_bytes()), true).await
            }
            held => Ok(held),
        }
    }

    /// Like [`Self::read_lock`], but fails for a library's hash or sorted set.
    async fn read_string_lock(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        access: LockAccess,
    ) -> Result<Option<HeldLock>, StoreError> {
        let is_rule_key = self.node.settings.is_rule_key(key);
        let held = match access {
            LockAccess::Read => self.node.store.read_holder(caller, key, is_rule_key).await?,
            LockAccess::Update => self.node.store.read_holder_checking_acl(caller, key, is_rule_key).await?,
        };
        if held.is_none() {
            self.queue_driver.recheck_key(key);
        }
        Ok(held)
    }

    /// Like [`Self::read_lock`], with all owners of a hash or sorted set.
    pub async fn read_lock_state(&self, caller: &LinkCaller, key: &LockKey) -> Result<LockState, StoreError> {
        match self.read_string_lock(caller, key, LockAccess::Read).await {
            Ok(held) => Ok((held, Vec::new())),
            Err(error) => {
                self.read_collection_lock(caller, key, error, true).await.map(|lock| (Some(lock.held), lock.owners))
            }
        }
    }

    /// The owner that is shown for a lock with `value`.
    pub fn owner_of<'a>(&self, key: &LockKey, value: &'a [u8]) -> Cow<'a, [u8]> {
        self.node.settings.lock_keys.owner_of(key, value)
    }

    /// The pointer that gives the owner of `key`, if a rule has one.
    pub fn owner_pointer(&self, key: &LockKey) -> Option<Arc<str>> {
        self.node.settings.lock_keys.owner_pointer(key)
    }

    /// Whether a string is a lock, given what the nodes know about its holder.
    pub fn is_string_lock(&self, key: &LockKey, held: &HeldLock, report: &HolderReport) -> bool {
        let content = KeyContent::String { value: &held.value, has_known_holder: report.holder.is_some() };
        is_group_marker(&held.value) || self.detection_table.scope_of(key).is_lock(content)
    }

    /// Whether a list leaves a string out, unless it has waiters: only a default rule calls it a lock, and nothing else speaks for that.
    pub fn may_be_data(&self, key: &LockKey, held: &HeldLock, report: &HolderReport) -> bool {
        held.left_ms.is_none()
            && report.holder.is_none()
            && LockValue::parse(&held.value).is_none()
            && !is_group_marker(&held.value)
            && self.node.settings.lock_keys.read(|rules| rules.is_declared_by_default(&key.name))
    }

    /// Reads `keys`, which are no strings, and returns those that are locks, or with `accepts_undetected` may yet turn out to be.
    pub async fn read_collection_locks(
        &self,
        caller: &LinkCaller,
        mut keys: Vec<LockKey>,
        accepts_undetected: bool,
    ) -> Result<Vec<(LockKey, CollectionLock)>, StoreError> {
        keys.retain(|key| self.node.settings.is_fair_key(key));
        let probes = join_all(keys.iter().map(|key| ProbeRequest::new(&key.name, [], HOLDERS_MAX).run(caller))).await;
        let is_candidate = |probe: &KeyProbe| probe.is_collection() && probe.left_ms.is_some();
        let probes = probes.into_iter().collect::<Result<Vec<_>, _>>()?;
        let found: Vec<(LockKey, KeyProbe)> =
            keys.into_iter().zip(probes).filter(|(_, probe)| is_candidate(probe)).collect();
        let queries_of = |(key, probe): &(LockKey, KeyProbe)| {
            LibraryProfile::holders(probe)
                .map(|owner| HolderQuery::new(key, Some(&to_held_lock(owner, probe))))
                .collect::<Vec<_>>()
        };
        let queries: Vec<HolderQuery> = found.iter().flat_map(queries_of).collect();
        let mut reports = self.holders.find_holders(&queries).await.into_iter();
        let to_lock = |(key, probe): (LockKey, KeyProbe)| {
            let owners: Vec<Arc<[u8]>> = LibraryProfile::holders(&probe).map(Arc::from).collect();
            let is_known: Vec<bool> =
                reports.by_ref().take(owners.len()).map(|report| report.holder.is_some()).collect();
            let profile = LibraryProfile::of_key(&probe);
            let known = is_known.iter().position(|is_known| *is_known);
            let scope = self.detection_table.scope_of(&key).max(if accepts_undetected {
                KeyScope::Detected(TokenForm::UNKNOWN)
            } else {
                KeyScope::Unmatched
            });
            let content = KeyContent::Collection { has_profile: profile.is_some(), has_known_holder: known.is_some() };
            let shown = scope.is_lock(content).then(|| known.unwrap_or(0))?;
            Some((key, CollectionLock { held: to_held_lock(&owners[shown], &probe), owners, profile }))
        };
        Ok(found.into_iter().filter_map(to_lock).collect())
    }

    /// Handles the `error` of reading `key` as a string. Returns that error if the key is no lock of another type either.
    pub async fn read_collection_lock(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        error: StoreError,
        accepts_undetected: bool,
    ) -> Result<CollectionLock, StoreError> {
        if !error.is_wrong_type() || caller.quorum_callers().is_some() {
            return Err(error);
        }
        let mut locks = Box::pin(self.read_collection_locks(caller, vec![key.clone()], accepts_undetected)).await?;
        locks.pop().map(|(_, lock)| lock).ok_or(error)
    }
}

fn to_held_lock(owner: &[u8], probe: &KeyProbe) -> HeldLock {
    HeldLock { value: owner.into(), left_ms: probe.left_ms }
}
