//! Remembers which users a server last allowed to run `INFO`, for use while the server is unavailable. Shared by all threads.

use std::collections::HashSet;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::{Mutex, PoisonError};

use super::dial::Identity;

/// Maximum number of remembered users.
const USERS_MAX: usize = 1024;

/// The users that may run `INFO`. Stores hashes of identities, so that no password is kept.
#[derive(Default)]
pub(super) struct Informed {
    hasher: RandomState,
    users: Mutex<HashSet<u64>>,
}

impl Informed {
    /// Records whether a new link of `user` could run `INFO`.
    pub fn heard(&self, user: &Identity, may: bool) {
        let (number, mut users) =
            (self.hasher.hash_one(user), self.users.lock().unwrap_or_else(PoisonError::into_inner));
        if !may {
            users.remove(&number);
        } else if users.len() < USERS_MAX {
            users.insert(number);
        }
    }

    /// Whether the last link of `user` could run `INFO`.
    pub fn could(&self, user: &Identity) -> bool {
        self.users.lock().unwrap_or_else(PoisonError::into_inner).contains(&self.hasher.hash_one(user))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_heard_last_counts() {
        let informed = Informed::default();
        assert!(!informed.could(&Identity::Service));
        informed.heard(&Identity::Service, true);
        assert!(informed.could(&Identity::Service) && !informed.could(&Identity::Anonymous));
        informed.heard(&Identity::Service, false);
        assert!(!informed.could(&Identity::Service));
    }
}
