//! The leases that are tracked for expiry events, ordered by the time of their next check.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockgate_core::domain::{FastMap, Fence, LockKey, MonotonicTime};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Leases beyond this number are not tracked and produce no expiry event.
const LEASES_MAX: usize = 65_536;
/// The longest that the upstream is assumed to keep a key after its TTL ends.
const EXPIRY_DELAY_MS: u64 = 5;
/// A lock is read this long before its lease ends. If it is still held, it is about to expire. If it is gone, it was released.
const FINAL_READ_LEAD_MS: u64 = 25;
/// A lock is first read this long before its estimated expiry. The read corrects the estimate, and weeds out most `SET NX` locks that were
/// already deleted.
const EARLY_READ_LEAD_MS: u64 = 2000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    pub key: LockKey,
    pub owner: Arc<[u8]>,
    pub fence: Option<Fence>,
    pub expires_at: MonotonicTime,
    pub next_check: LeaseCheck,
}

/// When a tracked lock is next read from the upstream, relative to its expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseCheck {
    Early,
    NearExpiry,
    AfterExpiry,
}

impl LeaseCheck {
    /// The next check for a lease with `left_ms` remaining.
    pub fn for_remaining(left_ms: u64, fence: Option<Fence>) -> LeaseCheck {
        match left_ms {
            0..=FINAL_READ_LEAD_MS => LeaseCheck::AfterExpiry,
            left_ms if fence.is_some() || left_ms <= EARLY_READ_LEAD_MS + FINAL_READ_LEAD_MS => LeaseCheck::NearExpiry,
            _ => LeaseCheck::Early,
        }
    }
}

impl Lease {
    fn due(&self) -> MonotonicTime {
        let before = |ms: u64| MonotonicTime(self.expires_at.0.saturating_sub(ms * 1000));
        match self.next_check {
            LeaseCheck::Early => before(EARLY_READ_LEAD_MS),
            LeaseCheck::NearExpiry => before(FINAL_READ_LEAD_MS),
            LeaseCheck::AfterExpiry => self.expires_at.plus_ms(EXPIRY_DELAY_MS),
        }
    }
}

#[derive(Debug, Default)]
struct DueLeases {
    by_due: BTreeMap<(MonotonicTime, LockKey), Lease>,
    by_key: FastMap<LockKey, MonotonicTime>,
}

impl DueLeases {
    fn remove(&mut self, key: &LockKey) -> Option<Lease> {
        let due = self.by_key.remove(key)?;
        self.by_due.remove(&(due, key.clone()))
    }
}

#[derive(Debug, Default)]
pub struct Leases {
    schedule: Mutex<DueLeases>,
    /// Notified when a lease moves to the front of the schedule.
    pub(super) earliest_changed: Notify,
}

impl Leases {
    /// Tracks a grant, and returns the key's previous lease.
    pub fn insert(&self, key: &LockKey, owner: &[u8], fence: Option<Fence>, until: MonotonicTime) -> Option<Lease> {
        let (key, owner, next_check) = (key.clone(), owner.into(), LeaseCheck::Early);
        self.insert_into(&mut self.schedule.lock(), Lease { key, owner, fence, expires_at: until, next_check })
    }

    /// Stops tracking a released or transferred lock, and returns its lease.
    pub fn remove(&self, key: &LockKey) -> Option<Lease> {
        self.schedule.lock().remove(key)
    }

    /// Records an extension that shortens the lease to `until`. A longer lease is noticed when the lock is next read.
    pub fn on_extended(&self, key: &LockKey, until: MonotonicTime) {
        let mut schedule = self.schedule.lock();
        let Some(mut lease) = schedule.remove(key) else { return };
        if until < lease.expires_at {
            lease = Lease { expires_at: until, next_check: LeaseCheck::Early, ..lease };
        }
        self.insert_into(&mut schedule, lease);
    }

    fn insert_into(&self, schedule: &mut DueLeases, lease: Lease) -> Option<Lease> {
        let before = schedule.remove(&lease.key);
        if schedule.by_due.len() < LEASES_MAX {
            let due = lease.due();
            schedule.by_key.insert(lease.key.clone(), due);
            schedule.by_due.insert((due, lease.key.clone()), lease);
            if schedule.by_due.first_key_value().is_some_and(|((first, _), _)| *first == due) {
                self.earliest_changed.notify_one();
            }
        }
        before
    }

    pub fn next_due(&self) -> Option<MonotonicTime> {
        self.schedule.lock().by_due.first_key_value().map(|((due, _), _)| *due)
    }

    pub fn first_due(&self, now: MonotonicTime) -> Option<Lease> {
        let schedule = self.schedule.lock();
        schedule.by_due.first_key_value().filter(|((due, _), _)| *due <= now).map(|(_, lease)| lease.clone())
    }

    /// Replaces `lease` after a check. Returns `false`, and changes nothing, if the lock was released, granted or shortened meanwhile.
    pub fn replace(&self, lease: &Lease, next: Option<Lease>) -> bool {
        let mut schedule = self.schedule.lock();
        if schedule.by_due.get(&(lease.due(), lease.key.clone())) != Some(lease) {
            return false;
        }
        match next {
            Some(next) => self.insert_into(&mut schedule, next),
            None => schedule.remove(&lease.key),
        };
        true
    }

    pub fn contains(&self, key: &LockKey) -> bool {
        self.schedule.lock().by_key.contains_key(key)
    }

    pub fn clear(&self) {
        *self.schedule.lock() = DueLeases::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_come_in_the_order_of_their_ends() {
        let leases = Leases::default();
        let at = |ms| MonotonicTime::default().plus_ms(ms);
        let fence = Some(Fence(1));
        for (name, ms) in [(b"b", 3120), (b"a", 3110), (b"c", 3120), (b"d", 3115)] {
            assert_eq!(leases.insert(&LockKey::new(0, name), b"ann", fence, at(ms)), None);
        }
        let before = leases.insert(&LockKey::new(0, b"b"), b"bob", fence, at(3130)).expect("the key had a lease");
        assert_eq!((&*before.owner, before.expires_at), (&b"ann"[..], at(3120)));
        assert!(leases.remove(&LockKey::new(0, b"d")).is_some());
        assert!(leases.remove(&LockKey::new(0, b"d")).is_none());
        assert_eq!(leases.next_due(), Some(at(3110 - EARLY_READ_LEAD_MS)), "the lease is read before it ends");
        assert!(leases.first_due(at(3109 - EARLY_READ_LEAD_MS)).is_none());
        let order: Vec<u8> =
            std::iter::from_fn(|| leases.first_due(at(3130)).filter(|lease| leases.replace(lease, None)))
                .map(|lease| lease.key.name[0])
                .collect();
        assert_eq!(order, b"acb");
        assert_eq!(leases.next_due(), None);
        assert!(leases.insert(&LockKey::new(0, b"e"), b"v", None, at(5000)).is_none());
        assert_eq!(leases.next_due(), Some(at(5000 - EARLY_READ_LEAD_MS)), "the release of a SET NX is not reported");
    }

    #[test]
    fn a_check_does_not_overwrite_the_next_holder() {
        let (leases, key, end) = (Leases::default(), LockKey::new(0, b"k"), MonotonicTime::default().plus_ms(100));
        leases.insert(&key, b"ann", Some(Fence(1)), end);
        let checked = leases.first_due(end).expect("it is due");
        leases.insert(&key, b"bob", Some(Fence(2)), end);
        assert!(!leases.replace(&checked, Some(checked.clone())));
        assert_eq!(leases.remove(&key).and_then(|lease| lease.fence), Some(Fence(2)));
    }
}
