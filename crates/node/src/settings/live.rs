//! The settings that a reload or `LOCK.CONFIG SET` can change. A component reads them here for each use, and keeps no copy.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use lockgate_config::{Config, DeadlockModeConfig};
use lockgate_core::locks::victim::VictimPolicy;
use parking_lot::Mutex;

/// Every lock call reads several of these values, so they are atomics. No value depends on another one being of the same reload.
#[derive(Debug)]
pub struct LiveSettings {
    default_ttl_ms: AtomicU64,
    max_ttl_ms: AtomicU64,
    max_wait_ms: AtomicU64,
    max_queue: AtomicUsize,
    promote_after_us: AtomicU64,
    waiter_bytes_max: AtomicU64,
    owner_bytes_max: AtomicU64,
    meta_bytes_max: AtomicU64,
    allows_plain_set_nx: AtomicBool,
    allows_eviction: AtomicBool,
    detects_deadlocks: AtomicBool,
    deadlock_policy: Mutex<DeadlockPolicy>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeadlockPolicy {
    /// `deadlock.mode` is `prevent`.
    pub prevents: bool,
    pub victim: VictimPolicy,
}

impl Default for LiveSettings {
    fn default() -> Self {
        LiveSettings::from_config(&Config::default())
    }
}

impl LiveSettings {
    pub fn from_config(config: &Config) -> Self {
        let settings = LiveSettings {
            default_ttl_ms: AtomicU64::default(),
            max_ttl_ms: AtomicU64::default(),
            max_wait_ms: AtomicU64::default(),
            max_queue: AtomicUsize::default(),
            promote_after_us: AtomicU64::default(),
            waiter_bytes_max: AtomicU64::default(),
            owner_bytes_max: AtomicU64::default(),
            meta_bytes_max: AtomicU64::default(),
            allows_plain_set_nx: AtomicBool::default(),
            allows_eviction: AtomicBool::default(),
            detects_deadlocks: AtomicBool::default(),
            deadlock_policy: Mutex::default(),
        };
        settings.replace(config);
        settings
    }

    pub fn replace(&self, config: &Config) {
        self.default_ttl_ms.store(duration_ms(config.default_ttl), Relaxed);
        self.max_ttl_ms.store(config.max_ttl.map_or(0, duration_ms), Relaxed);
        self.max_wait_ms.store(duration_ms(config.max_wait.longest()), Relaxed);
        self.max_queue.store(config.max_queue, Relaxed);
        self.promote_after_us.store(config.promote_after.map_or(0, duration_ms).saturating_mul(1000), Relaxed);
        self.waiter_bytes_max.store(config.limits.waiting_bytes.0 as u64, Relaxed);
        self.owner_bytes_max.store(config.limits.owner.0 as u64, Relaxed);
        self.meta_bytes_max.store(config.limits.meta.0 as u64, Relaxed);
        self.allows_plain_set_nx.store(config.fallback, Relaxed);
        self.allows_eviction.store(config.allow_eviction, Relaxed);
        let prevents = config.deadlock.mode == DeadlockModeConfig::Prevent;
        // The call that closes a cycle is the most recent one.
        let victim = if prevents { VictimPolicy::Requester } else { config.deadlock.victim };
        *self.deadlock_policy.lock() = DeadlockPolicy { prevents, victim };
        self.detects_deadlocks.store(config.deadlock.mode != DeadlockModeConfig::Off, Relaxed);
    }

    /// The lease for calls without a TTL.
    #[inline]
    pub(super) fn default_ttl_ms(&self) -> u64 {
        self.default_ttl_ms.load(Relaxed)
    }

    /// 0 if `max_ttl` is not set.
    #[inline]
    pub(super) fn max_ttl_ms(&self) -> u64 {
        self.max_ttl_ms.load(Relaxed)
    }

    #[inline]
    pub(super) fn max_wait_ms(&self) -> u64 {
        self.max_wait_ms.load(Relaxed)
    }

    /// Most waiters of one key on this node.
    #[inline]
    pub fn max_queue(&self) -> usize {
        self.max_queue.load(Relaxed)
    }

    /// Only for a new queue, because the order of an existing queue depends on the value with which it began.
    #[inline]
    pub(super) fn promote_after_us(&self) -> u64 {
        self.promote_after_us.load(Relaxed)
    }

    /// Limit on the total size of the keys, owners and META of all waiting calls on this node.
    #[inline]
    pub fn waiter_bytes_max(&self) -> u64 {
        self.waiter_bytes_max.load(Relaxed)
    }

    #[inline]
    pub fn owner_bytes_max(&self) -> u64 {
        self.owner_bytes_max.load(Relaxed)
    }

    #[inline]
    pub fn meta_bytes_max(&self) -> u64 {
        self.meta_bytes_max.load(Relaxed)
    }

    /// Whether a `SET NX` that cannot be queued is forwarded as the plain command.
    pub fn allows_plain_set_nx(&self) -> bool {
        self.allows_plain_set_nx.load(Relaxed)
    }

    pub(super) fn allows_eviction(&self) -> bool {
        self.allows_eviction.load(Relaxed)
    }

    #[inline]
    pub fn detects_deadlocks(&self) -> bool {
        self.detects_deadlocks.load(Relaxed)
    }

    pub fn deadlock_policy(&self) -> DeadlockPolicy {
        *self.deadlock_policy.lock()
    }
}

pub fn duration_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
