//! The upstream's users that have signed in to the admin server.

use std::collections::HashSet;

use parking_lot::Mutex;

/// With more credentials than this, all are forgotten.
const CREDENTIALS_MAX: usize = 4096;

/// Keyed hashes of the credentials that the upstream accepted when it was last asked, and whose users have a password.
#[derive(Default)]
pub struct SignedIn(Mutex<HashSet<u64>>);

impl SignedIn {
    pub fn contains(&self, hash: u64) -> bool {
        self.0.lock().contains(&hash)
    }

    pub fn insert(&self, hash: u64) {
        let mut hashes = self.0.lock();
        if hashes.len() >= CREDENTIALS_MAX {
            hashes.clear();
        }
        hashes.insert(hash);
    }

    pub fn remove(&self, hash: u64) {
        self.0.lock().remove(&hash);
    }
}
