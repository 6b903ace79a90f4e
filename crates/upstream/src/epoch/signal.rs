//! Wakes tasks in the order in which they began to wait. A `watch` channel wakes them in a random order, which a simulation cannot replay.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(super) struct Signal {
    count: AtomicU64,
    notify: Notify,
}

/// Notices every signal that was raised since its creation.
#[derive(Debug)]
pub struct SignalListener<'a> {
    signal: &'a Signal,
    seen_count: u64,
}

impl Signal {
    pub fn raise(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
        self.notify.notify_waiters();
    }

    /// How often it has been raised.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    pub fn subscribe(&self) -> SignalListener<'_> {
        SignalListener { signal: self, seen_count: self.count.load(Ordering::SeqCst) }
    }
}

impl SignalListener<'_> {
    /// Resolves when the signal has been raised since this last resolved. Cancel safe.
    pub async fn changed(&mut self) {
        loop {
            let notified = self.signal.notify.notified();
            let count = self.signal.count.load(Ordering::SeqCst);
            if std::mem::replace(&mut self.seen_count, count) != count {
                return;
            }
            notified.await;
        }
    }
}
