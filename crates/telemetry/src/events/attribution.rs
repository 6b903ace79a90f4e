//! Finds the client to name in the audit log for events without a request: expiry, a lost lock, release on disconnect, a deadlock.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;

use super::{EventClient, LockEvent, LockEventKind};

/// How many clients one generation remembers. If a lock ends unnoticed (by `DEL`, or on another node), its entry lasts two generations.
const MAX_GENERATION_ENTRIES: usize = 32_768;

type AttributedClient = (EventClient, Option<String>);

/// Remembers which client recently acquired or waited for each lock. Entries are keyed by a hash of key and owner, to bound their size.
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
    /// Returns the client to name in the audit record: the client that caused `event`, or else the one whose hold or wait has ended.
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
            // Keep the client's entry, because the same lock can be reported both as expired and as lost.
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
