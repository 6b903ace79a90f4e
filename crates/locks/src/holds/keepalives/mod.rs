//! The process-wide registry of renewed locks. It ensures that a release on one connection is not reported as a loss on another, and that a
//! lease set on one connection counts on all. Costs nothing while empty.
//!
//! If an owner has acquired a lock on several connections, the call that was answered last decides on an `EPHEMERAL` release. An earlier
//! connection keeps renewing the lock, but closing it releases nothing. A `LOCK.ACQUIREALL` on another connection does not count.

mod deadline;

pub use deadline::{LeaseOutcome, renewal_interval_ms, safe_lease_deadline};

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use dashmap::DashMap;
use dashmap::mapref::one::RefMut;
use lockgate_core::domain::{FastHasher, LockKey, MonotonicTime, ReplicaRequirement};
use lockgate_upstream::confirmation::MasterConfirmation;
use parking_lot::Mutex;
use tokio::sync::Notify;

use deadline::LockLossDeadline;

/// Upper bound on the memory of a renewed lock besides its key and owner, in bytes: three table entries and the rest of its value.
const RENEWED_LOCK_OVERHEAD_BYTES: u64 = 512;

fn renewed_lock_bytes(key: &LockKey, owner: &[u8]) -> u64 {
    RENEWED_LOCK_OVERHEAD_BYTES + (key.name.len() + owner.len()) as u64
}

/// Wakes a connection's renewal timer from any thread.
#[derive(Debug, Default)]
pub struct RenewalSignal {
    pub wake: Notify,
    /// Locks that may have been lost or changed.
    keys_to_recheck: Mutex<Vec<LockKey>>,
    /// The deadline of any lock may have become earlier.
    has_new_deadlines: AtomicBool,
}

impl RenewalSignal {
    fn request_recheck(&self, key: &LockKey) {
        self.keys_to_recheck.lock().push(key.clone());
        self.wake.notify_one();
    }

    pub fn take_new_deadlines_flag(&self) -> bool {
        self.has_new_deadlines.swap(false, Ordering::SeqCst)
    }

    pub fn take_rechecks(&self) -> Vec<LockKey> {
        std::mem::take(&mut *self.keys_to_recheck.lock())
    }
}

#[derive(Debug, Default)]
struct RenewalEntry {
    /// One for each connection that renews this owner's lock, the newest last.
    timer_signals: Box<[Arc<RenewalSignal>]>,
    /// The key under which connections renew the owner's hold if it is shared or counted.
    hold_key: Option<Box<LockKey>>,
    /// The owner has released the lock since it was last granted.
    was_released: bool,
    deadline: LockLossDeadline,
}

impl RenewalEntry {
    /// Applies `change` to the deadline. If the deadline becomes earlier, every connection that renews the lock renews it at once.
    fn change_deadline(&mut self, key: &LockKey, change: impl FnOnce(&mut LockLossDeadline)) {
        let before = self.deadline.get();
        change(&mut self.deadline);
        if self.deadline.get() < before {
            self.timer_signals.iter().for_each(|signal| self.request_recheck(signal, key));
        }
    }

    fn request_recheck(&self, signal: &RenewalSignal, key: &LockKey) {
        signal.request_recheck(&key.lock());
        self.hold_key.iter().for_each(|hold_key| signal.request_recheck(hold_key));
    }
}

/// Tracks a request in flight that sets the lease of a renewed lock. Dropping the guard without `finish` records an unknown outcome.
pub struct LeaseRequestGuard<'a> {
    registry: &'a KeepaliveRegistry,
    key: &'a LockKey,
    /// The hash of the lock's entry, and the request's ID.
    entry_and_request_id: Option<(u64, u64)>,
    outcome: LeaseOutcome,
}

impl LeaseRequestGuard<'_> {
    pub fn finish(mut self, outcome: LeaseOutcome) {
        self.outcome = outcome;
    }
}

impl Drop for LeaseRequestGuard<'_> {
    fn drop(&mut self) {
        if let Some((entry_hash, id)) = self.entry_and_request_id
            && let Some(mut lock) = self.registry.locks.get_mut(&entry_hash)
        {
            if self.outcome == LeaseOutcome::Applied {
                self.registry.begin_acknowledgement(self.key, &mut lock.deadline);
            }
            lock.change_deadline(self.key, |deadline| deadline.finish_lease_request(id, self.outcome));
        }
    }
}

#[derive(Debug, Default)]
pub struct KeepaliveRegistry {
    /// Keyed by the hash of key and owner. After a collision, a loss might go unreported.
    locks: DashMap<u64, RenewalEntry, FastHasher>,
    hasher: FastHasher,
    count: AtomicUsize,
    used_bytes: AtomicU64,
    next_request_id: AtomicU64,
    confirmation: Arc<MasterConfirmation>,
    /// `wait_replicas` ensures that this many replicas have every acknowledged lease.
    min_replicas_per_lease: u64,
}

impl KeepaliveRegistry {
    pub fn new(confirmation: Arc<MasterConfirmation>, replicas: ReplicaRequirement) -> Self {
        KeepaliveRegistry { confirmation, min_replicas_per_lease: replicas.required_acks(0), ..Self::default() }
    }

    /// Whether the lock may be renewed within the memory limit `bytes_max`. A lock that is already renewed always may.
    pub fn has_room(&self, key: &LockKey, owner: &[u8], bytes_max: u64) -> bool {
        let bytes = self.used_bytes.load(Ordering::Relaxed).saturating_add(renewed_lock_bytes(key, owner));
        bytes <= bytes_max || self.is_renewed(key, owner)
    }

    /// Registers a renewed lock, whose lease was requested at `sent_at`. `signal` wakes the timer of the connection that renews it.
    pub fn register(
        &self,
        key: &LockKey,
        owner: &[u8],
        signal: &Arc<RenewalSignal>,
        sent_at: MonotonicTime,
        lease_ms: u64,
    ) {
        self.count.fetch_add(1, Ordering::SeqCst);
        self.used_bytes.fetch_add(renewed_lock_bytes(key, owner), Ordering::Relaxed);
        let mut lock = self.locks.entry(self.entry_hash(key, owner)).or_default();
        if key.holder().is_some() {
            lock.hold_key = Some(Box::new(key.clone()));
        }
        if std::mem::take(&mut lock.was_released) {
            // What the replicas have of the previous hold does not protect this one.
            lock.deadline.forget_lease();
        }
        self.begin_acknowledgement(key, &mut lock.deadline);
        lock.change_deadline(key, |known| known.reset(sent_at, safe_lease_deadline(sent_at, lease_ms)));
        let older = lock.timer_signals.last().filter(|older| !Arc::ptr_eq(older, signal)).cloned();
        lock.timer_signals = lock.timer_signals.iter().chain([signal]).cloned().collect();
        // Alert the connection that renewed the lock so far: the lock has a new value, and perhaps a shorter lease.
        if let Some(older) = older {
            lock.request_recheck(&older, key);
        }
    }

    pub fn unregister(&self, key: &LockKey, owner: &[u8], signal: &Arc<RenewalSignal>) {
        self.locks.remove_if_mut(&self.entry_hash(key, owner), |_, lock| {
            let mut signals = std::mem::take(&mut lock.timer_signals).into_vec();
            if let Some(at) = signals.iter().position(|known| Arc::ptr_eq(known, signal)) {
                signals.remove(at);
            }
            lock.timer_signals = signals.into();
            lock.timer_signals.is_empty()
        });
        self.count.fetch_sub(1, Ordering::SeqCst);
        self.used_bytes.fetch_sub(renewed_lock_bytes(key, owner), Ordering::Relaxed);
    }

    /// Returns the time at which the lock must be reported as lost. If that time has passed, the loss becomes final.
    pub fn check_loss_deadline(&self, key: &LockKey, owner: &[u8], now: MonotonicTime) -> MonotonicTime {
        let Some(mut lock) = self.locks.get_mut(&self.entry_hash(key, owner)) else { return now };
        let deadline = match self.confirmation.cut_off(key.lock_name()) {
            Some(cut_off)
                if cut_off.promotable_replicas.is_none_or(|count| count as u64 > self.min_replicas_per_lease) =>
            {
                lock.deadline.get_replicated(cut_off.replicated_at)
            }
            _ => lock.deadline.get(),
        };
        if deadline <= now {
            lock.deadline.expire();
        }
        deadline
    }

    /// Makes every connection check the deadlines of its locks, after this node was cut off with a master.
    pub fn request_deadline_checks(&self) {
        for lock in &self.locks {
            for signal in
                lock.timer_signals.iter().filter(|signal| !signal.has_new_deadlines.swap(true, Ordering::SeqCst))
            {
                signal.wake.notify_one();
            }
        }
    }

    fn begin_acknowledgement(&self, key: &LockKey, deadline: &mut LockLossDeadline) {
        deadline.begin_acknowledgement(self.confirmation.now(), self.confirmation.replicated_at(key.lock_name()));
    }

    /// Call before sending an extension or a reacquisition. Both replace the lease with `lease_ms`, and so can shorten it.
    pub(crate) fn begin_extension<'a>(
        &'a self,
        key: &'a LockKey,
        owner: &[u8],
        lease_ms: u64,
        now: impl FnOnce() -> MonotonicTime,
    ) -> LeaseRequestGuard<'a> {
        self.begin_lease_request(key, owner, |deadline, id| {
            let now = now();
            deadline.begin_lease_request(id, now, safe_lease_deadline(now, lease_ms), true);
        })
    }

    /// Call before sending a renewal. If that succeeds, the deadline becomes `deadline_on_success`.
    pub fn begin_renewal<'a>(
        &'a self,
        key: &'a LockKey,
        owner: &[u8],
        now: MonotonicTime,
        deadline_on_success: MonotonicTime,
    ) -> LeaseRequestGuard<'a> {
        self.begin_lease_request(key, owner, |deadline, id| {
            deadline.begin_lease_request(id, now, deadline_on_success, false)
        })
    }

    fn begin_lease_request<'a>(
        &'a self,
        key: &'a LockKey,
        owner: &[u8],
        begin: impl FnOnce(&mut LockLossDeadline, u64),
    ) -> LeaseRequestGuard<'a> {
        let entry_and_request_id = self.entry(key, owner).map(|mut lock| {
            let id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
            lock.change_deadline(key, |deadline| begin(deadline, id));
            (*lock.key(), id)
        });
        LeaseRequestGuard { registry: self, key, entry_and_request_id, outcome: LeaseOutcome::Unknown }
    }

    /// Records that the owner released or transferred the lock.
    pub fn mark_released(&self, key: &LockKey, owner: &[u8]) {
        if let Some(mut lock) = self.entry(key, owner) {
            lock.was_released = true;
        }
    }

    /// Makes the renewing connection check the lock immediately, after a forced release or a change of its lease.
    pub fn request_recheck(&self, key: &LockKey, owner: &[u8]) {
        if let Some(lock) = self.entry(key, owner) {
            lock.timer_signals.last().inspect(|signal| lock.request_recheck(signal, key));
        }
    }

    /// Whether a connection renews this owner's lock.
    pub fn is_renewed(&self, key: &LockKey, owner: &[u8]) -> bool {
        self.count() > 0 && self.locks.contains_key(&self.entry_hash(key, owner))
    }

    pub fn was_released(&self, key: &LockKey, owner: &[u8]) -> bool {
        self.locks.get(&self.entry_hash(key, owner)).is_none_or(|lock| lock.was_released)
    }

    /// A lock that several connections renew counts once.
    pub fn lock_count(&self) -> usize {
        self.locks.len()
    }

    /// A lock counts once for each connection that renews it.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    /// The registry entry of the owner's lock. Skips hashing while the registry is empty.
    #[inline]
    fn entry(&self, key: &LockKey, owner: &[u8]) -> Option<RefMut<'_, u64, RenewalEntry>> {
        if self.count() == 0 { None } else { self.locks.get_mut(&self.entry_hash(key, owner)) }
    }

    fn entry_hash(&self, key: &LockKey, owner: &[u8]) -> u64 {
        self.hasher.hash_one((key.db, key.lock_name(), owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_over_one_connection_is_known_to_the_other() {
        let all = KeepaliveRegistry::default();
        let key = LockKey::new(0, b"k");
        let signal = Arc::default();
        all.register(&key, b"ann", &signal, MonotonicTime(1), 1000);
        all.register(&key, b"ann", &signal, MonotonicTime(1), 1000);
        assert_eq!(all.lock_count(), 1);
        all.mark_released(&key, b"bob");
        assert!(!all.was_released(&key, b"ann"));
        all.mark_released(&key, b"ann");
        all.unregister(&key, b"ann", &signal);
        assert!(all.was_released(&key, b"ann"));
        all.register(&key, b"ann", &signal, MonotonicTime(1), 1000);
        assert!(!all.was_released(&key, b"ann"), "a new grant is a new hold");
        all.unregister(&key, b"ann", &signal);
        all.unregister(&key, b"ann", &signal);
        assert_eq!((all.count(), all.locks.len()), (0, 0));
    }

    #[test]
    fn a_recheck_wakes_only_the_renewing_connection() {
        let all = KeepaliveRegistry::default();
        let key = LockKey::new(0, b"k");
        let signal = Arc::<RenewalSignal>::default();
        all.request_recheck(&key, b"ann");
        all.register(&key, b"ann", &signal, MonotonicTime(1), 1000);
        all.request_recheck(&key, b"bob");
        assert_eq!(signal.take_rechecks(), []);
        all.request_recheck(&key, b"ann");
        assert_eq!(signal.take_rechecks(), [key]);
        assert_eq!(signal.take_rechecks(), []);
    }

    #[test]
    fn renewed_locks_are_bounded_by_bytes() {
        let key = |name: &str| LockKey::new(0, name.as_bytes());
        let all = KeepaliveRegistry::default();
        let has_room = |name| all.has_room(&key(name), b"ann", 2 * renewed_lock_bytes(&key("a"), b"ann"));
        let signal = Arc::default();
        for name in ["a", "b"] {
            assert!(has_room(name));
            all.register(&key(name), b"ann", &signal, MonotonicTime(1), 1000);
        }
        assert!(!has_room("c"));
        assert!(has_room("a"), "it is renewed already");
        all.unregister(&key("b"), b"ann", &signal);
        assert!(has_room("c"));
        assert!(!has_room("long"));
        all.unregister(&key("a"), b"ann", &signal);
        assert_eq!(all.used_bytes.load(Ordering::Relaxed), 0);
    }
}
