//! Names the client in audit lines that no request causes: an expired lease, a lost lock, a release on disconnect, a deadlock victim.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;

use super::{EventClient, LockEvent, LockEventKind};

/// Entries per generation. Locks that end unseen (by `DEL`, or on another node) age out after two generations.
const MAX_GENERATION_ENTRIES: usize = 32_768;

type AttributedClient = (EventClient, Option<String>);

/// The clients behind recent grants and waits, by a hash of key and owner so that entries have a fixed size.
#[derive(Default)]
pub(super) struct Attribution {
    hasher: RandomState,
    holders: Mutex<RecentClients>,
    waiters: Mutex<RecentClients>,
}

#[derive(Default)]
struct RecentClients {
    newer: HashMap<u64, AttributedClient>,
    older: HashMap<u64, AttributedClient>,
}

impl Attribution {
    /// The client to name for `event`: the one that caused it, or else the one whose hold or wait it ends.
    pub fn resolve_client(
        &self,
        event: &LockEvent<'_>,
        address_of: impl Fn(u64) -> Option<String>,
    ) -> Option<AttributedClient> {
        let client = || event.client.map(|event_client| (event_client.clone(), address_of(event_client.session)));
        let (table, is_start) = match event.kind {
            LockEventKind::Requested { .. } => (&self.waiters, true),
            LockEventKind::Deadlock { .. } => (&self.waiters, false),
            LockEventKind::Acquired { .. } => (&self.holders, true),
            LockEventKind::Released { .. } | LockEventKind::Forced { .. } | LockEventKind::Transferred { .. } => {
                (&self.holders, false)
            }
            LockEventKind::Expired | LockEventKind::Lost { .. } => (&self.holders, false),
            LockEventKind::Denied { .. } => return client(),
            _ => return None,
        };
        let (id, client) = (self.hasher.hash_one((event.key, event.owner)), client());
        let mut table = table.lock();
        match (is_start, &client) {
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
    fn insert(&mut self, id: u64, client: AttributedClient) {
        if self.newer.len() >= MAX_GENERATION_ENTRIES {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(id, client);
    }

    fn remove(&mut self, id: u64) {
        self.newer.remove(&id);
        self.older.remove(&id);
    }
}
