//! What `failover.strict` lets this node grant and acknowledge, shared by the workers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::reclaim::SLOT_COUNT;
use lockgate_core::reclaim::strict::{Permit, StrictState};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::ordered_watch as watch;

#[derive(Debug)]
pub struct StrictGate {
    /// The start of [`MonotonicTime`].
    origin: Instant,
    is_cluster: bool,
    state: Mutex<StrictState>,
    /// This field and the next are derived from `state`, so that most lock calls need not take the mutex.
    full_permit_until: AtomicU64,
    may_have_guard: AtomicBool,
    pub changed: Notify,
    /// Changes when the registers should be updated at once.
    pub update_requests: watch::Sender<()>,
}

impl StrictGate {
    pub(crate) fn new(state: StrictState, is_cluster: bool, origin: Instant) -> StrictGate {
        let (full_permit_until, may_have_guard, changed, update_requests) = Default::default();
        let state = Mutex::new(state);
        StrictGate { origin, is_cluster, state, full_permit_until, may_have_guard, changed, update_requests }
    }

    pub fn now(&self) -> MonotonicTime {
        MonotonicTime(u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    pub fn is_cluster(&self) -> bool {
        self.is_cluster
    }

    fn slot_of(&self, key: &LockKey) -> u16 {
        if self.is_cluster { Slot::for_key(key.lock_name()).number() } else { 0 }
    }

    /// Whether every lease may be acknowledged right now.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.now().0 < self.full_permit_until.load(Ordering::Acquire)
    }

    pub fn permit(&self, key: &LockKey) -> Permit {
        if self.is_open() { Permit::Full } else { self.state.lock().permit(self.slot_of(key), self.now()) }
    }

    /// For how many more ms a restart guard stops new `LOCK.*` holds of `key`.
    #[inline]
    pub fn guard_left_ms(&self, key: &LockKey) -> Option<u64> {
        if !self.may_have_guard.load(Ordering::Acquire) {
            return None;
        }
        let now = self.now();
        self.state.lock().guard_end_in(self.slot_of(key), now).map(|until| until.micros_since(now).div_ceil(1000))
    }

    pub fn read<T>(&self, read: impl FnOnce(&StrictState) -> T) -> T {
        read(&self.state.lock())
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut StrictState) -> T) -> T {
        let mut state = self.state.lock();
        let (result, now) = (change(&mut state), self.now());
        let slot_count = if self.is_cluster { SLOT_COUNT.into() } else { 1 };
        self.full_permit_until.store(state.full_permit_until(slot_count, now).0, Ordering::Release);
        self.may_have_guard.store(state.guard_status(now).is_some(), Ordering::Release);
        drop(state);
        self.changed.notify_waiters();
        result
    }
}
