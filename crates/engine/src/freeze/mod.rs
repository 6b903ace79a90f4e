//! Freezes: the commands that change them, and the task that keeps this node's copy current. The store enforces them.

mod commands;
mod follower;
mod listing;

pub use commands::FreezeCommands;
pub use follower::{FreezeFollower, answer_freeze_rpc};
pub use listing::FreezeListing;

use lockgate_core::domain::LockKey;
use lockgate_core::text::escape;
use lockgate_store::Store;

use crate::error::LockError;

/// Fails with `-FROZEN` if a freeze covers `key`.
pub fn ensure_not_frozen(store: &Store, key: &LockKey) -> Result<(), LockError> {
    let freezes = store.freezes();
    match freezes.is_frozen(key).then(|| freezes.find(key)).flatten() {
        Some(freeze) => Err(LockError::Frozen { reason: escape(freeze.reason), user: escape(freeze.user) }),
        None => Ok(()),
    }
}
