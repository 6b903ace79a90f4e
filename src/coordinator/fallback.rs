//! Counts and logs `SET NX` calls that were forwarded as the plain command because they could not be queued.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::domain::LockKey;
use crate::observe::seldom::Seldom;

/// The `fallback` setting and the number of fallbacks.
#[derive(Debug)]
pub struct Fallback {
    happened: Seldom,
    is_allowed: AtomicBool,
}

impl Fallback {
    pub fn new(is_allowed: bool) -> Self {
        Fallback { happened: Seldom::new(), is_allowed: AtomicBool::new(is_allowed) }
    }

    pub fn is_allowed(&self) -> bool {
        self.is_allowed.load(Ordering::Relaxed)
    }

    pub fn allow(&self, is_allowed: bool) {
        self.is_allowed.store(is_allowed, Ordering::Relaxed);
    }

    /// Counts a fallback for `key` and logs it, rate-limited.
    pub fn note(&self, key: &LockKey) {
        if let Some(calls) = self.happened.happened() {
            tracing::warn!(
                %key,
                db = key.db,
                calls,
                "could not queue SET NX; forwarding it as a plain command, without waiting or ordering; set fallback \
                 = false to reject such calls instead"
            );
        }
    }

    pub fn count(&self) -> u64 {
        self.happened.count()
    }
}
