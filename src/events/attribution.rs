//! Names the client in audit lines that no request causes: an expired lease, a lost lock, a release on disconnect, a deadlock victim.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};

use super::{By, Happened, What};

/// Entries per generation. Locks that end unseen (by `DEL`, or on another node) age out after two generations.
const GENERATION_MAX: usize = 32_768;

/// A client and its address.
type Attributed = (By, Option<String>);

/// The clients behind recent grants and waits, by a hash of key and owner so that entries have a fixed size.
#[derive(Default)]
pub(super) struct Attribution {
    hasher: RandomState,
    holders: Mutex<RecentClients>,
    waiters: Mutex<RecentClients>,
}

#[derive(Default)]
struct RecentClients {
    newer: HashMap<u64, Attributed>,
    older: HashMap<u64, Attributed>,
}

impl Attribution {
    /// The client to name for `event`: the one that caused it, or else the one whose hold or wait it ends.
    pub fn of(&self, happened: &Happened<'_>, address_of: impl Fn(u64) -> Option<String>) -> Option<Attributed> {
        let client = || happened.by.map(|by| (by.clone(), address_of(by.session)));
        let (table, begins) = match happened.what {
            What::Asked { .. } => (&self.waiters, true),
            What::Deadlock { .. } => (&self.waiters, false),
            What::Acquired { .. } => (&self.holders, true),
            What::Released { .. } | What::Forced { .. } | What::Transferred { .. } => (&self.holders, false),
            What::Expired | What::Lost { .. } => (&self.holders, false),
            What::Denied { .. } => return client(),
            _ => return None,
        };
        let (id, client) = (self.hasher.hash_one((happened.key, happened.owner)), client());
        let mut table = table.lock().unwrap_or_else(PoisonError::into_inner);
        match (begins, &client) {
            (true, Some(client)) => table.insert(id, client.clone()),
            (true, None) => {}
            (false, Some(_)) => table.remove(id),
            // The entry stays: one hold can be reported both as expired and as lost.
            (false, None) => return table.newer.get(&id).or(table.older.get(&id)).cloned(),
        }
        client
    }
}

impl RecentClients {
    fn insert(&mut self, id: u64, client: Attributed) {
        if self.newer.len() >= GENERATION_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(id, client);
    }

    fn remove(&mut self, id: u64) {
        self.newer.remove(&id);
        self.older.remove(&id);
    }
}
