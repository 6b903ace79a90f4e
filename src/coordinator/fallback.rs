//! `SET NX` calls that passed as the plain command because their queue could not be kept: counted, and said in the log.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::domain::LockKey;
use crate::observe::seldom::Seldom;

/// How often it happened.
#[derive(Debug)]
pub struct Fallback {
    happened: Seldom,
    is_allowed: AtomicBool,
}

impl Fallback {
    /// `is_allowed`: it may happen.
    pub fn new(is_allowed: bool) -> Self {
        Fallback { happened: Seldom::new(), is_allowed: AtomicBool::new(is_allowed) }
    }

    /// Whether it may happen.
    pub fn is_allowed(&self) -> bool {
        self.is_allowed.load(Ordering::Relaxed)
    }

    /// Whether it may happen from here on.
    pub fn allow(&self, is_allowed: bool) {
        self.is_allowed.store(is_allowed, Ordering::Relaxed);
    }

    /// It happened to a call for `key`.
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

    /// How often it happened so far.
    pub fn count(&self) -> u64 {
        self.happened.count()
    }
}
