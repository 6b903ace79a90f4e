//! What the registers let this node grant and acknowledge, shared by the workers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::ledger_time::ledger_time;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::recovery::{GrantStop, LeaseStep, OpenPermit, Permit, PermitSource};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::ordered_watch as watch;

/// How long a call waits for the registers. That leaves time for a peer that answers neither a copy nor a rise of the bound.
pub const PERMIT_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const NO_PERMIT_REASON: &str = "this node could not register its leases with the master and the other nodes";

/// Recovery keeps the gate with the type of its state `S`, and lock calls see only a [`PermitSource`].
#[derive(Debug)]
pub struct GrantGate<S: ?Sized = dyn PermitSource> {
    origin: Instant,
    is_cluster: bool,
    /// The steps of the leases that have asked for a permit since the last update of `state`.
    used_steps: AtomicU64,
    /// This field and the next four are derived from `state`, so that most lock calls need not take the mutex.
    open_until: AtomicU64,
    open_steps: AtomicU64,
    may_have_stop: AtomicBool,
    bound_ms: AtomicU64,
    /// `u64::MAX` without `failover.strict`.
    strict_limit_ms: AtomicU64,
    /// Until then, a lease that no ledger has may be held.
    pub(super) unrecorded_until: AtomicU64,
    /// For the simulations that check what a recovery does when an operator has ended the guard.
    #[cfg(feature = "testing")]
    pub(crate) ends_guards_at_once: AtomicBool,
    pub changed: Notify,
    /// Changes when the registers should be updated at once.
    pub update_requests: watch::Sender<()>,
    state: Mutex<S>,
}

impl<S> GrantGate<S> {
    pub(crate) fn new(state: S, is_cluster: bool, origin: Instant) -> Self {
        let (used_steps, open_until, open_steps, may_have_stop, changed, update_requests) = Default::default();
        GrantGate {
            origin,
            is_cluster,
            used_steps,
            open_until,
            open_steps,
            may_have_stop,
            bound_ms: AtomicU64::new(0),
            unrecorded_until: AtomicU64::new(0),
            strict_limit_ms: AtomicU64::new(u64::MAX),
            #[cfg(feature = "testing")]
            ends_guards_at_once: AtomicBool::new(false),
            changed,
            update_requests,
            state: Mutex::new(state),
        }
    }
}

impl<S: PermitSource + ?Sized> GrantGate<S> {
    /// On the ledgers' clock.
    #[inline]
    pub fn now(&self) -> MonotonicTime {
        ledger_time(self.origin)
    }

    pub fn has_unrecorded_lease(&self) -> bool {
        self.now().0 < self.unrecorded_until.load(Ordering::Relaxed)
    }

    pub fn is_cluster(&self) -> bool {
        self.is_cluster
    }

    /// See [`PermitSource::bound_ms`].
    pub(crate) fn bound_ms(&self) -> u64 {
        self.bound_ms.load(Ordering::Relaxed)
    }

    /// See [`PermitSource::strict_limit_ms`].
    #[inline]
    pub(crate) fn strict_limit_ms(&self) -> Option<u64> {
        Some(self.strict_limit_ms.load(Ordering::Relaxed)).filter(|limit_ms| *limit_ms != u64::MAX)
    }

    fn slot_of(&self, key: &[u8]) -> u16 {
        if self.is_cluster { Slot::for_key(key).number() } else { 0 }
    }

    /// Whether a lease of `lease_ms` on `key` may be acknowledged right now. Asking makes this node's bound cover it.
    #[inline]
    pub fn request_permit(&self, key: &LockKey, lease_ms: u64) -> Permit {
        let step = LeaseStep::of(lease_ms);
        if self.request_open_permit(step) {
            Permit::Full
        } else {
            self.state.lock().permit(self.slot_of(key.lock_name()), step, self.now())
        }
    }

    /// Like [`Self::request_permit`], for the keys in `slots`, and without regard to guards.
    pub fn request_permit_in(&self, mut slots: impl Iterator<Item = u16>, lease_ms: u64) -> bool {
        let step = LeaseStep::of(lease_ms);
        self.request_open_permit(step)
            || slots.all(|slot| {
                matches!(self.state.lock().permit(slot, step, self.now()), Permit::Full | Permit::Stopped(_))
            })
    }

    #[inline]
    fn request_open_permit(&self, step: LeaseStep) -> bool {
        if self.used_steps.load(Ordering::SeqCst) & step.bit() == 0 {
            self.used_steps.fetch_or(step.bit(), Ordering::SeqCst);
        }
        self.now().0 < self.open_until.load(Ordering::SeqCst)
            && self.open_steps.load(Ordering::SeqCst) & step.bit() != 0
    }

    #[inline]
    pub fn grant_stop(&self, key: &LockKey) -> Option<GrantStop> {
        if !self.may_have_stop.load(Ordering::Acquire) {
            return None;
        }
        self.state.lock().grant_stop_in(self.slot_of(key.lock_name()), self.now())
    }

    /// See [`PermitSource::library_stop_in`].
    #[inline]
    pub fn library_stop(&self, key: &LockKey) -> Option<GrantStop> {
        if !self.may_have_stop.load(Ordering::Acquire) {
            return None;
        }
        self.state.lock().library_stop_in(self.slot_of(key.lock_name()), self.now())
    }

    /// Whether a recovery may have missed a lease of `key`, and it is not yet known whether a guard follows.
    #[inline]
    pub fn is_guard_undecided(&self, key: &[u8]) -> bool {
        self.may_have_stop.load(Ordering::Acquire) && self.state.lock().undecided_slots().contains(self.slot_of(key))
    }

    pub async fn wait_for_guard_decision(&self, key: &[u8]) {
        loop {
            let changed = self.changed.notified();
            if !self.is_guard_undecided(key) {
                return;
            }
            changed.await;
        }
    }

    pub fn read<T>(&self, read: impl FnOnce(&S) -> T) -> T {
        read(&self.state.lock())
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut S) -> T) -> T {
        let mut state = self.state.lock();
        state.record_leases(self.used_steps.swap(0, Ordering::SeqCst), self.now());
        let result = change(&mut state);
        let now = self.now();
        #[cfg(feature = "testing")]
        if self.ends_guards_at_once.load(Ordering::Relaxed) {
            state.end_guards();
        }
        let OpenPermit { until, steps } = state.open_permit(now);
        self.open_steps.store(steps, Ordering::SeqCst);
        self.open_until.store(until.0, Ordering::SeqCst);
        // `change` has lowered the bound, and meanwhile a worker has acknowledged a lease under the former permit. The bound must be back
        // before the next plan.
        state.record_leases(self.used_steps.swap(0, Ordering::SeqCst), self.now());
        let may_have_stop = state.has_grant_stop(now) || !state.undecided_slots().is_empty();
        self.may_have_stop.store(may_have_stop, Ordering::Release);
        self.bound_ms.store(state.bound_ms(), Ordering::Relaxed);
        self.strict_limit_ms.store(state.strict_limit_ms().unwrap_or(u64::MAX), Ordering::Relaxed);
        drop(state);
        self.changed.notify_waiters();
        result
    }
}
