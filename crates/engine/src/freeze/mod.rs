//! Freezes: the commands that change them, and the task that keeps this node's copy current. The store enforces them.

mod commands;
mod follower;
mod listing;

pub use commands::{freeze, thaw};
pub use follower::{answer_freeze_rpc, follow_freezes};
pub use listing::list_freezes;

use lockgate_core::domain::LockKey;
use lockgate_core::text::escape;

use crate::error::LockError;
use crate::shared::NodeContext;

/// Fails with `-FROZEN` if a freeze covers `key`.
pub fn ensure_not_frozen(shared: &NodeContext, key: &LockKey) -> Result<(), LockError> {
    let freezes = shared.store.freezes();
    match freezes.is_frozen(key).then(|| freezes.find(key)).flatten() {
        Some(freeze) => Err(LockError::Frozen { reason: escape(freeze.reason), user: escape(freeze.user) }),
        None => Ok(()),
    }
}
