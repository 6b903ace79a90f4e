//! Per-key mutexes that let this node run only one quorum operation at a time on each key.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};

use super::fan_out::REPLY_TIMEOUT;
use crate::error::{Result, StoreError};
use lockgate_core::domain::{FastMap, LockKey};
use lockgate_core::grant::InMemoryWaiter;
use lockgate_core::locks::RegisteredWaiter;

pub type SharedKeyState = Arc<tokio::sync::Mutex<GuardedKeyState>>;

/// This node's state for one key. It is kept while a quorum request on the key is in flight or the key has a waiter.
#[derive(Default)]
pub struct GuardedKeyState {
    /// The waiter on this node that is next in line for the lock.
    pub best_local_waiter: Option<InMemoryWaiter>,
    /// The lock value that this node last wrote to the key; `None` if the key has no value from this node.
    pub last_written_value: Option<Arc<[u8]>>,
    /// One receiver for each earlier request that a majority of the masters has not answered, and that may therefore still run. The
    /// received value turns `true` once enough masters have replied.
    pub unsettled_requests: Vec<watch::Receiver<bool>>,
}

/// The exclusive right, within this node, to run a quorum operation on a key. Dropping the guard lets the next operation proceed.
pub struct KeyGuard {
    guard_table: Arc<KeyMutexTable>,
    pub key: LockKey,
    state: Option<OwnedMutexGuard<GuardedKeyState>>,
}

impl KeyGuard {
    pub fn state(&mut self) -> &mut GuardedKeyState {
        self.state.as_mut().expect("the state is taken only on drop")
    }

    /// Records `best` as the waiter on this node that is next in line, and returns the ID of its lock call.
    pub fn set_best_waiter(&mut self, best: Option<&InMemoryWaiter>) -> RegisteredWaiter {
        self.state().best_local_waiter = best.cloned();
        best.map(|best| best.offer.call)
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        self.state = None;
        self.guard_table.remove_if_idle(&self.key);
    }
}

#[derive(Default)]
pub struct KeyMutexTable(Mutex<FastMap<LockKey, SharedKeyState>>);

impl KeyMutexTable {
    /// Waits until this node has no other quorum operation in flight on `key`.
    pub async fn lock(self: &Arc<Self>, key: &LockKey) -> Result<KeyGuard> {
        let state = self.0.lock().entry(key.clone()).or_default().clone();
        let acquire_state = async {
            let mut state = state.lock_owned().await;
            for pending_step in &mut state.unsettled_requests {
                // A dropped sender also means that the earlier request has finished.
                let _ = pending_step.wait_for(|is_settled| *is_settled).await;
            }
            state.unsettled_requests.clear();
            state
        };
        let Ok(state) = tokio::time::timeout(REPLY_TIMEOUT, acquire_state).await else {
            self.remove_if_idle(key);
            let reason = format!("most masters of the quorum have not answered the previous request for '{key}'");
            return Err(StoreError::NoMajority(reason));
        };
        Ok(KeyGuard { guard_table: self.clone(), key: key.clone(), state: Some(state) })
    }

    /// Locks several keys, in an order that cannot deadlock.
    pub async fn lock_all(self: &Arc<Self>, keys: &[LockKey]) -> Result<Vec<KeyGuard>> {
        let mut sorted: Vec<&LockKey> = keys.iter().collect();
        sorted.sort();
        sorted.dedup();
        let mut guards = Vec::with_capacity(sorted.len());
        for key in sorted {
            guards.push(self.lock(key).await?);
        }
        Ok(guards)
    }

    /// Returns a handle to the state of `key`. The state stays in the table for as long as the handle exists.
    pub fn shared_key_state(&self, key: &LockKey) -> Option<SharedKeyState> {
        self.0.lock().get(key).cloned()
    }

    pub fn remove_if_idle(&self, key: &LockKey) {
        let mut key_states = self.0.lock();
        let is_idle = |state: &SharedKeyState| {
            Arc::strong_count(state) == 1 && state.try_lock().is_ok_and(|state| state.best_local_waiter.is_none())
        };
        if key_states.get(key).is_some_and(is_idle) {
            key_states.remove(key);
        }
    }
}
