//! Waiters whose grant is being confirmed. They are in no wait queue meanwhile, but may return to it, so `LOCK.CANCEL` must find them.
//!
//! While a grant is retried for `wait_replicas`, `LOCK.POSITION` shows its waiter as the holder, and `LOCK.CANCEL` still ends the wait,
//! except in the instant of a grant. A lease of under about 2 s can expire between two tries, which gives the next waiter a turn.

use std::sync::Arc;

use lockgate_core::domain::{CallId, FastMap, LockKey};
use parking_lot::Mutex;

type Owner = Arc<[u8]>;

#[derive(Debug, Default)]
pub struct UnconfirmedWaiters(Mutex<FastMap<LockKey, Vec<(CallId, Owner)>>>);

/// A waiter's entry, which is removed on drop.
pub struct UnconfirmedWaiterGuard<'a> {
    waiters: &'a UnconfirmedWaiters,
    key: &'a LockKey,
    call: CallId,
}

impl UnconfirmedWaiters {
    pub fn register<'a>(&'a self, key: &'a LockKey, call: CallId, owner: &[u8]) -> UnconfirmedWaiterGuard<'a> {
        self.0.lock().entry(key.clone()).or_default().push((call, owner.into()));
        UnconfirmedWaiterGuard { waiters: self, key, call }
    }

    /// Cancels the waiters of `owner`, and returns whether there were any.
    pub fn cancel(&self, key: &LockKey, owner: &[u8]) -> bool {
        self.remove(key, |_, known| known == owner)
    }

    fn remove(&self, key: &LockKey, matches: impl Fn(CallId, &[u8]) -> bool) -> bool {
        let mut by_key = self.0.lock();
        let Some(waiters) = by_key.get_mut(key) else { return false };
        let removed = waiters.extract_if(.., |(call, owner)| matches(*call, owner)).count();
        if waiters.is_empty() {
            by_key.remove(key);
        }
        removed > 0
    }
}

impl UnconfirmedWaiterGuard<'_> {
    /// Removes the entry. Returns `false` if the waiter was cancelled first.
    pub fn unregister(&self) -> bool {
        self.waiters.remove(self.key, |call, _| call == self.call)
    }
}

impl Drop for UnconfirmedWaiterGuard<'_> {
    fn drop(&mut self) {
        self.unregister();
    }
}
