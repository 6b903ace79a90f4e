//! A signal that ends a call's wait early.

use std::cell::Cell;

use tokio::sync::Notify;

/// A one-shot signal that stays set once triggered.
#[derive(Debug, Default)]
pub struct StopWaiting {
    is_triggered: Cell<bool>,
    notify: Notify,
}

impl StopWaiting {
    pub fn trigger(&self) {
        self.is_triggered.set(true);
        self.notify.notify_waiters();
    }

    pub fn is_triggered(&self) -> bool {
        self.is_triggered.get()
    }

    /// Resolves once the signal has been triggered.
    pub(crate) async fn triggered(&self) {
        let notify = self.notify.notified();
        if !self.is_triggered.get() {
            notify.await;
        }
    }
}
