//! The locks that this node may have changed. An upstream without tracking reports no change, so the node that causes one reports it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use lockgate_core::domain::FastMap;

/// A forwarded command is given this long to reach the upstream before the read that looks for its effect.
const UNANSWERED_WRITE_DELAY: Duration = Duration::from_millis(1);
/// Changes beyond these limits are found by polling.
const PENDING_NAMES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub struct ChangeHints {
    due_at_by_name: Mutex<FastMap<Arc<[u8]>, Instant>>,
    added: Notify,
}

impl ChangeHints {
    /// Records that the lock `name` has changed.
    pub fn add(&self, name: &[u8]) {
        self.add_at(name, Instant::now());
    }

    /// Records that a command which may change the lock `name` is being sent.
    pub fn add_unanswered(&self, name: &[u8]) {
        self.add_at(name, Instant::now() + UNANSWERED_WRITE_DELAY);
    }

    fn add_at(&self, name: &[u8], at: Instant) {
        let mut pending = self.due_at_by_name.lock();
        if pending.len() < PENDING_NAMES_MAX && name.len() <= NAME_BYTES_MAX {
            pending.entry(name.into()).and_modify(|due_at| *due_at = at.min(*due_at)).or_insert(at);
            self.added.notify_one();
        }
    }

    /// Waits until names are due, and takes them. Cancel-safe.
    pub async fn take_due(&self) -> Vec<Arc<[u8]>> {
        loop {
            let (due, next_at) = {
                let mut pending = self.due_at_by_name.lock();
                let now = Instant::now();
                let due: Vec<_> = pending.extract_if(|_, at| *at <= now).map(|(name, _)| name).collect();
                (due, pending.values().min().copied())
            };
            match next_at {
                _ if !due.is_empty() => return due,
                Some(at) => drop(tokio::time::timeout_at(at, self.added.notified()).await),
                None => self.added.notified().await,
            }
        }
    }
}
