//! Remembers which users a server last allowed to run `INFO`, for use while the server is unavailable. Shared by all threads.

use std::collections::HashSet;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;

use parking_lot::Mutex;

use crate::connect::Identity;

const CACHED_USERS_MAX: usize = 1024;

/// The users that may run `INFO`. Stores hashes of identities, so that no password is kept.
#[derive(Default)]
pub(crate) struct InfoPermissionCache {
    hasher: RandomState,
    allowed_user_hashes: Mutex<HashSet<u64>>,
}

impl InfoPermissionCache {
    pub fn record(&self, user: &Identity, is_allowed: bool) {
        let hash = self.hasher.hash_one(user);
        let mut users = self.allowed_user_hashes.lock();
        if !is_allowed {
            users.remove(&hash);
        } else if users.len() < CACHED_USERS_MAX {
            users.insert(hash);
        }
    }

    /// Whether the server allowed `INFO` on the last link that was opened for `user`.
    pub fn was_allowed(&self, user: &Identity) -> bool {
        self.allowed_user_hashes.lock().contains(&self.hasher.hash_one(user))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_record_wins() {
        let permissions = InfoPermissionCache::default();
        assert!(!permissions.was_allowed(&Identity::Service));
        permissions.record(&Identity::Service, true);
        assert!(permissions.was_allowed(&Identity::Service) && !permissions.was_allowed(&Identity::Anonymous));
        permissions.record(&Identity::Service, false);
        assert!(!permissions.was_allowed(&Identity::Service));
    }
}
