//! Wakes a connection's renewal timer from any thread.

use lockgate_core::domain::LockKey;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The wake-up signal of one connection's renewal timer.
#[derive(Debug, Default)]
pub struct RenewalSignal {
    notify: Notify,
    /// Locks that may have been lost or changed.
    keys_to_recheck: Mutex<Vec<LockKey>>,
}

impl RenewalSignal {
    pub fn wake(&self) {
        self.notify.notify_one();
    }

    /// Wakes the timer and makes it check `key`.
    pub fn request_recheck(&self, key: &LockKey) {
        self.keys_to_recheck.lock().push(key.clone());
        self.wake();
    }

    pub fn take_rechecks(&self) -> Vec<LockKey> {
        std::mem::take(&mut *self.keys_to_recheck.lock())
    }

    /// Resolves at the next wake-up, or immediately if one is pending.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }
}
