//! Counts and logs `SET NX` calls that were forwarded as the plain command because they could not be queued.

use std::sync::atomic::{AtomicBool, Ordering};

use lockgate_core::domain::LockKey;
use lockgate_telemetry::rate_limit::LogRateLimiter;

/// The `fallback` setting and the number of fallbacks.
#[derive(Debug)]
pub struct Fallback {
    log_limiter: LogRateLimiter,
    is_allowed: AtomicBool,
}

impl Fallback {
    pub fn new(is_allowed: bool) -> Self {
        Fallback { log_limiter: LogRateLimiter::new(), is_allowed: AtomicBool::new(is_allowed) }
    }

    pub fn is_allowed(&self) -> bool {
        self.is_allowed.load(Ordering::Relaxed)
    }

    pub fn set_allowed(&self, is_allowed: bool) {
        self.is_allowed.store(is_allowed, Ordering::Relaxed);
    }

    /// Counts a fallback for `key` and logs it, rate-limited.
    pub fn record(&self, key: &LockKey) {
        if let Some(calls) = self.log_limiter.record() {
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
        self.log_limiter.count()
    }
}
