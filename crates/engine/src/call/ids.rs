//! Numbers the calls of a node.

use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::domain::CallId;

/// Issues IDs that are unique across restarts, provided that they start at the clock's time in µs.
pub struct CallIds(AtomicU64);

impl CallIds {
    pub fn starting_after(last: u64) -> Self {
        CallIds(AtomicU64::new(last))
    }

    #[inline]
    pub fn next(&self) -> CallId {
        CallId(self.0.fetch_add(1, Ordering::Relaxed) + 1)
    }
}
