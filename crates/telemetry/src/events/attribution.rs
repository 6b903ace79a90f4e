//! Finds the client to name in the audit log for events without a request: expiry, a lost lock, release on disconnect, a deadlock.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;

use super::{EventClient, LockEvent, LockEventKind};

/// How many clients one generation remembers. If a lock ends unnoticed (by `DEL`, or on another node), its entry lasts two generations.
const MAX_CLIENTS_PER_GENERATION: usize = 32_768;

type ClientWithAddress = (EventClient, Option<String>);

/// Remembers which client recently acquired or waited for each lock. Entries are keyed by a hash of key and owner, to bound their size.
#[derive(Default)]
pub(super) struct ClientAttribution {
    hasher: RandomState,
    lock_holders: Mutex<RecentClients>,
    waiters: Mutex<RecentClients>,
}

#[derive(Default)]
struct RecentClients {
    current_generation: HashMap<u64, ClientWithAddress>,
    previous_generation: HashMap<u64, ClientWithAddress>,
}

impl ClientAttribution {
    /// Returns the client to name in the audit record: the client that caused `event`, or else the one whose hold or wait has ended.
    pub fn resolve_client(
        &self,
        event: &LockEvent<'_>,
        address_of: impl Fn(u64) -> Option<String>,
    ) -> Option<ClientWithAddress> {
        let client = || event.client.map(|event_client| (event_client.clone(), address_of(event_client.session_id)));
        let (table, is_start) = match event.kind {
            LockEventKind::Requested { .. } => (&self.waiters, true),
            LockEventKind::Deadlock { .. } => (&self.waiters, false),
            LockEventKind::Acquired { .. } => (&self.lock_holders, true),
            LockEventKind::Released { .. } | LockEventKind::Forced { .. } | LockEventKind::Transferred { .. } => {
                (&self.lock_holders, false)
            }
            LockEventKind::Expired | LockEventKind::Lost { .. } => (&self.lock_holders, false),
            LockEventKind::Denied { .. } => return client(),
            _ => return None,
        };
        let id = self.hasher.hash_one((event.key, event.owner));
        let client = client();
        let mut table = table.lock();
        match (is_start, &client) {
            (true, Some(client)) => table.insert(id, client.clone()),
            (true, None) => {}
            (false, Some(_)) => table.remove(id),
            // Keep the client's entry, because the same lock can be reported both as expired and as lost.
            (false, None) => return table.current_generation.get(&id).or(table.previous_generation.get(&id)).cloned(),
        }
        client
    }
}

impl RecentClients {
    fn insert(&mut self, id: u64, client: ClientWithAddress) {
        if self.current_generation.len() >= MAX_CLIENTS_PER_GENERATION {
            self.previous_generation = std::mem::take(&mut self.current_generation);
        }
        self.current_generation.insert(id, client);
    }

    fn remove(&mut self, id: u64) {
        self.current_generation.remove(&id);
        self.previous_generation.remove(&id);
    }
}
