//! A signal that ends a call's wait early.

use std::cell::Cell;

use tokio::sync::Notify;

/// A one-shot signal that stays set once triggered.
#[derive(Debug, Default)]
pub struct Hurry {
    was_given: Cell<bool>,
    bell: Notify,
}

impl Hurry {
    pub fn give(&self) {
        self.was_given.set(true);
        self.bell.notify_waiters();
    }

    pub fn was_given(&self) -> bool {
        self.was_given.get()
    }

    /// Resolves once the signal has been triggered.
    pub(super) async fn comes(&self) {
        let bell = self.bell.notified();
        if !self.was_given.get() {
            bell.await;
        }
    }
}
