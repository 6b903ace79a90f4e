//! Per-key mutexes that let this node run only one quorum operation at a time on each key.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};

use super::fan_out::REPLY_TIMEOUT;
use crate::error::{Result, StoreError};
use lockgate_core::domain::{FastMap, LockKey};
use lockgate_core::grant::NodeWaiter;
use lockgate_core::locks::RegisteredCall;

pub type SharedKeyState = Arc<tokio::sync::Mutex<KeyStepState>>;

/// This node's state for one key. It is kept while a quorum request on the key is in flight or the key has a waiter.
#[derive(Default)]
pub struct KeyStepState {
    /// The waiter on this node that is next in line for the lock.
    pub registered: Option<NodeWaiter>,
    /// The lock value that this node last wrote to the key; `None` if the key has no value from this node.
    pub current_value: Option<Arc<[u8]>>,
    /// One receiver for each earlier request that a majority of the masters has not answered, and that may therefore still run. The
    /// received value turns `true` once enough masters have replied.
    pub pending_steps: Vec<watch::Receiver<bool>>,
}

/// The exclusive right, within this node, to run a quorum operation on a key. Dropping the guard lets the next operation proceed.
pub struct StepGuard {
    guards: Arc<KeyGuards>,
    pub key: LockKey,
    state: Option<OwnedMutexGuard<KeyStepState>>,
}

impl StepGuard {
    pub fn state(&mut self) -> &mut KeyStepState {
        self.state.as_mut().expect("the state is taken only on drop")
    }

    /// Records `best` as the waiter on this node that is next in line, and returns the ID of its lock call.
    pub fn register(&mut self, best: Option<&NodeWaiter>) -> RegisteredCall {
        self.state().registered = best.cloned();
        best.map(|best| best.offer.call)
    }
}

impl Drop for StepGuard {
    fn drop(&mut self) {
        self.state = None;
        self.guards.remove_if_idle(&self.key);
    }
}

#[derive(Default)]
pub struct KeyGuards(Mutex<FastMap<LockKey, SharedKeyState>>);

impl KeyGuards {
    /// Waits until this node has no other quorum operation in flight on `key`.
    pub async fn lock(self: &Arc<Self>, key: &LockKey) -> Result<StepGuard> {
        let state = self.0.lock().entry(key.clone()).or_default().clone();
        let acquire_state = async {
            let mut state = state.lock_owned().await;
            for pending_step in &mut state.pending_steps {
                // A dropped sender also means that the earlier request has finished.
                let _ = pending_step.wait_for(|is_settled| *is_settled).await;
            }
            state.pending_steps.clear();
            state
        };
        let Ok(state) = tokio::time::timeout(REPLY_TIMEOUT, acquire_state).await else {
            self.remove_if_idle(key);
            let reason = format!("most masters of the quorum have not answered the previous request for '{key}'");
            return Err(StoreError::NoMajority(reason));
        };
        Ok(StepGuard { guards: self.clone(), key: key.clone(), state: Some(state) })
    }

    /// Locks several keys, in an order that cannot deadlock.
    pub async fn lock_all(self: &Arc<Self>, keys: &[LockKey]) -> Result<Vec<StepGuard>> {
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
    pub fn share(&self, key: &LockKey) -> Option<SharedKeyState> {
        self.0.lock().get(key).cloned()
    }

    pub fn remove_if_idle(&self, key: &LockKey) {
        let mut key_states = self.0.lock();
        let is_idle = |state: &SharedKeyState| {
            Arc::strong_count(state) == 1 && state.try_lock().is_ok_and(|state| state.registered.is_none())
        };
        if key_states.get(key).is_some_and(is_idle) {
            key_states.remove(key);
        }
    }
}
