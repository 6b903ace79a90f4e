//! Freezes: the commands that change them, and the task that keeps this node's copy current. The store enforces them.

mod commands;
mod follower;

pub use commands::FreezeCommands;
pub use follower::{FreezeFollower, on_peer_freezes};

use lockgate_core::domain::{LockKey, PriorityLevel};
use lockgate_core::text::escape;
use lockgate_node::error::LockError;
use lockgate_store::Store;
use lockgate_store::freezes::Freeze;
use tokio::time::Instant;

/// Fails with `-FROZEN` if a freeze keeps `key` from a call of `level`.
pub fn ensure_not_frozen(store: &Store, key: &LockKey, level: PriorityLevel) -> Result<(), LockError> {
    let freezes = store.freezes();
    refuse(freezes.holds_back(key, level).then(|| freezes.find_for(key, level)).flatten())
}

/// Like [`ensure_not_frozen`], for a key that is not known to be a lock.
pub fn ensure_not_frozen_by_name(store: &Store, key: &LockKey) -> Result<(), LockError> {
    refuse(store.freezes().find_named(key.db, &key.name))
}

/// Explains a refusal. Fails with `-FROZEN` also if the freeze has ended while the call that arrived at `since` was under way.
#[inline]
pub fn ensure_not_frozen_since(
    store: &Store,
    key: &LockKey,
    level: &dyn Fn() -> PriorityLevel,
    since: Instant,
) -> Result<(), LockError> {
    refuse(store.freezes().find_since(key, level, since))
}

#[inline]
fn refuse(freeze: Option<Freeze>) -> Result<(), LockError> {
    freeze.map_or(Ok(()), |freeze| Err(LockError::Frozen { reason: escape(freeze.reason), user: escape(freeze.user) }))
}
