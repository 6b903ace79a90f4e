//! Remembers which users a server last allowed to run `INFO`, for use while the server is unavailable. Shared by all threads.

use std::collections::HashSet;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;

use parking_lot::Mutex;

use crate::connect::Identity;

const USERS_MAX: usize = 1024;

/// The users that may run `INFO`. Stores hashes of identities, so that no password is kept.
#[derive(Default)]
pub(crate) struct InfoPermissions {
    hasher: RandomState,
    users: Mutex<HashSet<u64>>,
}

impl InfoPermissions {
    pub fn record(&self, user: &Identity, is_allowed: bool) {
        let (hash, mut users) = (self.hasher.hash_one(user), self.users.lock());
        if !is_allowed {
            users.remove(&hash);
        } else if users.len() < USERS_MAX {
            users.insert(hash);
        }
    }

    /// Whether the server allowed `INFO` on the last link that was opened for `user`.
    pub fn was_allowed(&self, user: &Identity) -> bool {
        self.users.lock().contains(&self.hasher.hash_one(user))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_record_wins() {
        let permissions = InfoPermissions::default();
        assert!(!permissions.was_allowed(&Identity::Service));
        permissions.record(&Identity::Service, true);
        assert!(permissions.was_allowed(&Identity::Service) && !permissions.was_allowed(&Identity::Anonymous));
        permissions.record(&Identity::Service, false);
        assert!(!permissions.was_allowed(&Identity::Service));
    }
}
