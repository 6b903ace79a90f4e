//! Wakes a connection's renewal timer from any thread.

use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;

use crate::domain::LockKey;

/// The wake-up signal of one connection's renewal timer.
#[derive(Debug, Default)]
pub struct RenewalBell {
    notify: Notify,
    /// Locks that may have been lost or changed.
    looks: Mutex<Vec<LockKey>>,
}

impl RenewalBell {
    pub fn rings(&self) {
        self.notify.notify_one();
    }

    /// Wakes the timer and makes it check `key`.
    pub fn rings_for(&self, key: &LockKey) {
        self.looks.lock().unwrap_or_else(PoisonError::into_inner).push(key.clone());
        self.rings();
    }

    pub fn take_looks(&self) -> Vec<LockKey> {
        std::mem::take(&mut *self.looks.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Resolves at the next wake-up, or immediately if one is pending.
    pub async fn heard(&self) {
        self.notify.notified().await;
    }
}
