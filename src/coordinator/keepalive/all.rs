//! The process-wide registry of renewed locks. It ensures that a release on one connection is not reported as a loss on another, and that a
//! lease set on one connection counts on all. Costs nothing while empty.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use dashmap::DashMap;

use super::bell::RenewalBell;
use super::deadline::{HoldDeadline, LeaseOutcome, deadline_of};
use crate::domain::{Hashing, LockKey, Moment};

/// Upper bound on the memory of a renewed lock besides its key and owner, in bytes: three table entries and the rest of its value.
const COST: u64 = 512;

fn cost(key: &LockKey, owner: &[u8]) -> u64 {
    COST + (key.name.len() + owner.len()) as u64
}

#[derive(Debug, Default)]
struct Renewed {
    /// One for each connection that renews this owner's lock, the newest last.
    bells: Box<[Arc<RenewalBell>]>,
    /// The owner has released the lock since the latest grant.
    has_let_go: bool,
    deadline: HoldDeadline,
}

impl Renewed {
    /// If the deadline moves closer, every connection renews at once, which also restarts its timer.
    fn change_deadline(&mut self, key: &LockKey, change: impl FnOnce(&mut HoldDeadline)) {
        let before = self.deadline.get();
        change(&mut self.deadline);
        if self.deadline.get() < before {
            self.bells.iter().for_each(|bell| bell.rings_for(key));
        }
    }
}

/// A request in flight that sets the lease of a lock. It does nothing unless the lock is renewed. If it is dropped, its outcome is unknown.
pub(in crate::coordinator) struct LeaseTicket<'a> {
    all: &'a AllKeepalives,
    key: &'a LockKey,
    /// The hash of the lock's entry, and the request's ID.
    request: Option<(u64, u64)>,
    outcome: LeaseOutcome,
}

impl LeaseTicket<'_> {
    pub fn finish(mut self, outcome: LeaseOutcome) {
        self.outcome = outcome;
    }
}

impl Drop for LeaseTicket<'_> {
    fn drop(&mut self) {
        if let Some((number, id)) = self.request
            && let Some(mut lock) = self.all.locks.get_mut(&number)
        {
            lock.change_deadline(self.key, |deadline| deadline.end(id, self.outcome));
        }
    }
}

/// The renewed locks of all connections in the process.
#[derive(Debug, Default)]
pub struct AllKeepalives {
    /// Keyed by the hash of key and owner. After a collision, a loss might go unreported.
    locks: DashMap<u64, Renewed, Hashing>,
    hasher: Hashing,
    count: AtomicUsize,
    bytes: AtomicU64,
    /// At this size, no further locks are accepted for renewal.
    bytes_max: AtomicU64,
    next_request_id: AtomicU64,
}

impl AllKeepalives {
    pub fn new(bytes_max: u64) -> AllKeepalives {
        AllKeepalives { bytes_max: AtomicU64::new(bytes_max), ..AllKeepalives::default() }
    }

    /// Changes the memory limit. Existing entries stay.
    pub fn keeps_at_most(&self, bytes_max: u64) {
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Whether the lock may be renewed within the memory limit. A lock that is already renewed always may.
    pub fn has_room(&self, key: &LockKey, owner: &[u8]) -> bool {
        let bytes = self.bytes.load(Ordering::Relaxed).saturating_add(cost(key, owner));
        bytes <= self.bytes_max.load(Ordering::Relaxed) || self.is_renewed(key, owner)
    }

    /// Registers a grant that is renewed by the connection with this `signal`.
    pub fn begins(&self, key: &LockKey, owner: &[u8], bell: &Arc<RenewalBell>, deadline: Moment) {
        self.count.fetch_add(1, Ordering::SeqCst);
        self.bytes.fetch_add(cost(key, owner), Ordering::Relaxed);
        let mut lock = self.locks.entry(self.number(key, owner)).or_default();
        lock.has_let_go = false;
        lock.change_deadline(key, |known| known.reset(deadline));
        let older = lock.bells.last().filter(|older| !Arc::ptr_eq(older, bell)).cloned();
        lock.bells = lock.bells.iter().chain([bell]).cloned().collect();
        drop(lock);
        // The lock has a new value, and perhaps a shorter lease than the other connection assumes.
        if let Some(older) = older {
            older.rings_for(key);
        }
    }

    /// Removes the registration of the connection with this `signal`.
    pub fn ends(&self, key: &LockKey, owner: &[u8], bell: &Arc<RenewalBell>) {
        self.locks.remove_if_mut(&self.number(key, owner), |_, lock| {
            let mut bells = std::mem::take(&mut lock.bells).into_vec();
            if let Some(at) = bells.iter().position(|known| Arc::ptr_eq(known, bell)) {
                bells.remove(at);
            }
            lock.bells = bells.into();
            lock.bells.is_empty()
        });
        self.count.fetch_sub(1, Ordering::SeqCst);
        self.bytes.fetch_sub(cost(key, owner), Ordering::Relaxed);
    }

    /// Returns the time at which the lock must be reported as lost. Once it has passed, no reply can change it.
    pub(super) fn check_deadline(&self, key: &LockKey, owner: &[u8], now: Moment) -> Moment {
        let Some(mut lock) = self.locks.get_mut(&self.number(key, owner)) else { return now };
        let deadline = lock.deadline.get();
        if deadline <= now {
            lock.deadline.expire();
        }
        deadline
    }

    /// To be called before an extension or a repeat is sent, which replaces the lease with `lease_ms`.
    pub(in crate::coordinator) fn begin_extension<'a>(
        &'a self,
        key: &'a LockKey,
        owner: &[u8],
        lease_ms: u64,
        now: impl FnOnce() -> Moment,
    ) -> LeaseTicket<'a> {
        self.begin_request(key, owner, |deadline, id| {
            let now = now();
            deadline.begin(id, now, deadline_of(now, lease_ms), true);
        })
    }

    /// Call before sending a renewal. If that succeeds, the deadline becomes `deadline_on_success`.
    pub(super) fn begin_renewal<'a>(
        &'a self,
        key: &'a LockKey,
        owner: &[u8],
        now: Moment,
        proves: Moment,
    ) -> LeaseTicket<'a> {
        self.begin_request(key, owner, |deadline, id| deadline.begin(id, now, proves, false))
    }

    fn begin_request<'a>(
        &'a self,
        key: &'a LockKey,
        owner: &[u8],
        begin: impl FnOnce(&mut HoldDeadline, u64),
    ) -> LeaseTicket<'a> {
        let lock = (self.count() > 0).then(|| self.locks.get_mut(&self.number(key, owner))).flatten();
        let request = lock.map(|mut lock| {
            let id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
            lock.change_deadline(key, |deadline| begin(deadline, id));
            (*lock.key(), id)
        });
        LeaseTicket { all: self, key, request, outcome: LeaseOutcome::Unknown }
    }

    /// Records that the owner released or transferred the lock.
    pub fn lets_go(&self, key: &LockKey, owner: &[u8]) {
        if self.count() == 0 {
            return;
        }
        if let Some(mut lock) = self.locks.get_mut(&self.number(key, owner)) {
            lock.has_let_go = true;
        }
    }

    /// Makes the renewing connection check the lock immediately, because it was forced or its lease was changed.
    pub fn is_to_be_looked_at(&self, key: &LockKey, owner: &[u8]) {
        if self.count() == 0 {
            return;
        }
        if let Some(bell) = self.locks.get(&self.number(key, owner)).and_then(|lock| lock.bells.last().cloned()) {
            bell.rings_for(key);
        }
    }

    /// Whether a connection renews this owner's lock.
    pub fn is_renewed(&self, key: &LockKey, owner: &[u8]) -> bool {
        self.count() > 0 && self.locks.contains_key(&self.number(key, owner))
    }

    /// Whether the owner released or transferred the lock.
    pub fn has_let_go(&self, key: &LockKey, owner: &[u8]) -> bool {
        self.locks.get(&self.number(key, owner)).is_none_or(|lock| lock.has_let_go)
    }

    /// The number of renewed locks on all workers.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    fn number(&self, key: &LockKey, owner: &[u8]) -> u64 {
        self.hasher.hash_one((key, owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_over_one_connection_is_known_to_the_other() {
        let (all, key, bell) = (AllKeepalives::default(), LockKey::new(0, b"k"), Arc::default());
        all.begins(&key, b"ann", &bell, Moment(1));
        all.begins(&key, b"ann", &bell, Moment(1));
        all.lets_go(&key, b"bob");
        assert!(!all.has_let_go(&key, b"ann"));
        all.lets_go(&key, b"ann");
        all.ends(&key, b"ann", &bell);
        assert!(all.has_let_go(&key, b"ann"));
        all.begins(&key, b"ann", &bell, Moment(1));
        assert!(!all.has_let_go(&key, b"ann"), "a new grant is a new hold");
        all.ends(&key, b"ann", &bell);
        all.ends(&key, b"ann", &bell);
        assert_eq!((all.count(), all.locks.len()), (0, 0));
    }

    #[test]
    fn who_renews_a_lock_is_told_that_it_was_taken() {
        let (all, key, bell) = (AllKeepalives::default(), LockKey::new(0, b"k"), Arc::<RenewalBell>::default());
        all.is_to_be_looked_at(&key, b"ann");
        all.begins(&key, b"ann", &bell, Moment(1));
        all.is_to_be_looked_at(&key, b"bob");
        assert_eq!(bell.take_looks(), []);
        all.is_to_be_looked_at(&key, b"ann");
        assert_eq!(bell.take_looks(), [key]);
        assert_eq!(bell.take_looks(), []);
    }

    #[test]
    fn one_more_has_room_while_all_together_keep_less_than_they_may() {
        let key = |name: &str| LockKey::new(0, name.as_bytes());
        let (all, bell) = (AllKeepalives::new(2 * cost(&key("a"), b"ann")), Arc::default());
        for name in ["a", "b"] {
            assert!(all.has_room(&key(name), b"ann"));
            all.begins(&key(name), b"ann", &bell, Moment(1));
        }
        assert!(!all.has_room(&key("c"), b"ann"));
        assert!(all.has_room(&key("a"), b"ann"), "it is renewed already");
        all.ends(&key("b"), b"ann", &bell);
        assert!(all.has_room(&key("c"), b"ann"));
        assert!(!all.has_room(&key("long"), b"ann"));
        all.ends(&key("a"), b"ann", &bell);
        assert_eq!(all.bytes.load(Ordering::Relaxed), 0);
    }
}
