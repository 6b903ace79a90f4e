//! Gathers what [`KeyScope`] needs in order to tell a library's lock from data: whether a node knows its holder, and a profile its content.

use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::detect::{KeyContent, KeyScope};
use lockgate_core::domain::LockKey;
use lockgate_core::fair::{KeyProbe, LibraryProfile};
use lockgate_core::group::is_group_marker;
use lockgate_store::probe::ProbeRequest;
use lockgate_store::{HeldLock, StoreError};
use lockgate_upstream::call::Caller;

use super::holders::{HolderQuery, HolderReport, find_holders};
use crate::shared::NodeContext;

/// Further holders of a key are not shown.
const HOLDERS_MAX: usize = 32;

/// A lock in a hash or a sorted set.
pub struct CollectionLock {
    /// Its value is the first of `owners` whose client is known, or else the first.
    pub held: HeldLock,
    pub owners: Vec<Arc<[u8]>>,
    pub profile: Option<LibraryProfile>,
}

/// Whether a string is a lock, given what the nodes know about its holder.
pub fn is_string_lock(shared: &NodeContext, key: &LockKey, held: &HeldLock, report: &HolderReport) -> bool {
    let content = KeyContent::String { value: &held.value, has_known_holder: report.holder.is_some() };
    is_group_marker(&held.value) || shared.key_scope(key).is_lock(content)
}

/// Reads `keys`, which are no strings, and returns those that are locks, or with `accepts_undetected` may yet turn out to be.
pub async fn read_collection_locks<C: Caller>(
    shared: &NodeContext,
    caller: &C,
    mut keys: Vec<LockKey>,
    accepts_undetected: bool,
) -> Result<Vec<(LockKey, CollectionLock)>, StoreError> {
    keys.retain(|key| shared.settings.is_fair_key(key));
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
    let mut reports = find_holders(shared, &queries).await.into_iter();
    let to_lock = |(key, probe): (LockKey, KeyProbe)| {
        let owners: Vec<Arc<[u8]>> = LibraryProfile::holders(&probe).map(Arc::from).collect();
        let is_known: Vec<bool> = reports.by_ref().take(owners.len()).map(|report| report.holder.is_some()).collect();
        let profile = LibraryProfile::of_key(&probe);
        let known = is_known.iter().position(|is_known| *is_known);
        let scope =
            shared.key_scope(&key).max(if accepts_undetected { KeyScope::Detected } else { KeyScope::Unmatched });
        let content = KeyContent::Collection { has_profile: profile.is_some(), has_known_holder: known.is_some() };
        let shown = scope.is_lock(content).then(|| known.unwrap_or(0))?;
        Some((key, CollectionLock { held: to_held_lock(&owners[shown], &probe), owners, profile }))
    };
    Ok(found.into_iter().filter_map(to_lock).collect())
}

/// Handles the `error` of reading `key` as a string. Returns that error if the key is no lock of another type either.
pub async fn read_collection_lock<C: Caller>(
    shared: &NodeContext,
    caller: &C,
    key: &LockKey,
    error: StoreError,
    accepts_undetected: bool,
) -> Result<CollectionLock, StoreError> {
    if !error.is_wrong_type() || caller.quorum_callers().is_some() {
        return Err(error);
    }
    let mut locks = Box::pin(read_collection_locks(shared, caller, vec![key.clone()], accepts_undetected)).await?;
    locks.pop().map(|(_, lock)| lock).ok_or(error)
}

fn to_held_lock(owner: &[u8], probe: &KeyProbe) -> HeldLock {
    HeldLock { value: owner.into(), left_ms: probe.left_ms }
}
