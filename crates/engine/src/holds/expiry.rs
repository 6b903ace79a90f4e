//! Tracks lease ends to produce expiry events, while there is a subscriber or an audit log. Nothing else notices the expiry of a lock that
//! is not released, renewed or waited for. Each node tracks its own grants, and the leader tracks those of dead or unknown nodes.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::{LockService, holder};
use lockgate_core::domain::{FastMap, Fence, LockKey, MonotonicTime};
use lockgate_store::HeldLock;
use lockgate_store::value::LockValue;
use lockgate_telemetry::events::LockEventKind;
use lockgate_upstream::router::Router;

/// Most tracked leases. Further ones produce no expiry event.
const LEASES_MAX: usize = 65_536;
/// The longest delay between a key's expiry and its removal upstream, in ms.
const EXPIRY_DELAY_MS: u64 = 5;
/// A lock that is still held this many ms before its end counts as expiring. One that is gone by then was released.
const FINAL_READ_LEAD_MS: u64 = 25;
/// How long before its estimated expiry a lock is first read, in ms. This corrects the estimate after a slow grant, and drops most `SET NX` locks
/// that `DEL` or a script has freed.
const EARLY_READ_LEAD_MS: u64 = 2000;
/// Least time between scans for locks that predate a subscriber, in ms. Every dashboard reload is a new subscriber.
const SCAN_INTERVAL_MIN_MS: u64 = 30_000;
/// Each scan step is followed by a pause of this multiple of its duration.
const SCAN_PAUSE_FACTOR: u32 = 4;

/// A tracked lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    key: LockKey,
    pub owner: Arc<[u8]>,
    pub fence: Option<Fence>,
    pub expires_at: MonotonicTime,
    next_check: LeaseCheck,
}

/// When a lease is next read, relative to its expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaseCheck {
    LongBeforeExpiry,
    JustBeforeExpiry,
    AfterExpiry,
}

impl LeaseCheck {
    /// The next check for a lease with `left_ms` remaining.
    fn for_remaining(left_ms: u64, fence: Option<Fence>) -> LeaseCheck {
        match left_ms {
            0..=FINAL_READ_LEAD_MS => LeaseCheck::AfterExpiry,
            left_ms if fence.is_some() || left_ms <= EARLY_READ_LEAD_MS + FINAL_READ_LEAD_MS => {
                LeaseCheck::JustBeforeExpiry
            }
            _ => LeaseCheck::LongBeforeExpiry,
        }
    }
}

impl Lease {
    /// The time of the next check.
    fn due(&self) -> MonotonicTime {
        let before = |ms: u64| MonotonicTime(self.expires_at.0.saturating_sub(ms * 1000));
        match self.next_check {
            LeaseCheck::LongBeforeExpiry => before(EARLY_READ_LEAD_MS),
            LeaseCheck::JustBeforeExpiry => before(FINAL_READ_LEAD_MS),
            LeaseCheck::AfterExpiry => self.expires_at.plus_ms(EXPIRY_DELAY_MS),
        }
    }
}

/// One lease per lock, ordered by the time of its next check.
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

/// The leases tracked for expiry events.
#[derive(Debug, Default)]
pub struct Leases {
    schedule: Mutex<DueLeases>,
    /// Notified when a lease becomes the first one due.
    earliest_changed: Notify,
}

impl Leases {
    /// Tracks a grant, and returns the key's previous lease.
    pub fn insert(&self, key: &LockKey, owner: &[u8], fence: Option<Fence>, until: MonotonicTime) -> Option<Lease> {
        self.insert_into(
            &mut self.lock(),
            Lease {
                key: key.clone(),
                owner: owner.into(),
                fence,
                expires_at: until,
                next_check: LeaseCheck::LongBeforeExpiry,
            },
        )
    }

    /// Stops tracking a released or transferred lock, and returns its lease.
    pub fn remove(&self, key: &LockKey) -> Option<Lease> {
        self.lock().remove(key)
    }

    /// Moves the expiry to `until` if that is earlier. A later expiry is found when the lock is next read.
    pub fn on_extended(&self, key: &LockKey, until: MonotonicTime) {
        let mut schedule = self.lock();
        let Some(mut lease) = schedule.remove(key) else { return };
        if until < lease.expires_at {
            lease = Lease { expires_at: until, next_check: LeaseCheck::LongBeforeExpiry, ..lease };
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

    fn next_due(&self) -> Option<MonotonicTime> {
        self.lock().by_due.first_key_value().map(|((due, _), _)| *due)
    }

    fn first_due(&self, now: MonotonicTime) -> Option<Lease> {
        self.lock().by_due.first_key_value().filter(|((due, _), _)| *due <= now).map(|(_, lease)| lease.clone())
    }

    /// Replaces `lease` after a check. Returns `false`, and changes nothing, if the lock was released, granted or shortened meanwhile.
    fn replace(&self, lease: &Lease, next: Option<Lease>) -> bool {
        let mut schedule = self.lock();
        if schedule.by_due.get(&(lease.due(), lease.key.clone())) != Some(lease) {
            return false;
        }
        match next {
            Some(next) => self.insert_into(&mut schedule, next),
            None => schedule.remove(&lease.key),
        };
        true
    }

    fn contains(&self, key: &LockKey) -> bool {
        self.lock().by_key.contains_key(key)
    }

    fn clear(&self) {
        *self.lock() = DueLeases::default();
    }

    fn lock(&self) -> MutexGuard<'_, DueLeases> {
        self.schedule.lock()
    }
}

impl LockService {
    /// Emits expiry events until dropped.
    pub(crate) async fn run_expiry_events(self: Arc<Self>, router: Rc<Router>) {
        tokio::join!(self.check_due_leases(&router), self.scan_on_new_subscribers(&router));
    }

    async fn check_due_leases(&self, router: &Rc<Router>) {
        loop {
            match self.holds.by_expiry.next_due() {
                None => self.holds.by_expiry.earliest_changed.notified().await,
                Some(due) => tokio::select! {
                    biased;
                    () = self.holds.by_expiry.earliest_changed.notified() => {}
                    () = self.sleep_until(due) => {}
                },
            }
            if !self.events.has_consumers() {
                self.holds.by_expiry.clear();
            }
            while let Some(lease) = self.holds.by_expiry.first_due(self.now()) {
                self.check_lease(router, lease).await;
            }
        }
    }

    /// Starts tracking the existing locks whenever events gain a subscriber.
    async fn scan_on_new_subscribers(&self, router: &Rc<Router>) {
        loop {
            self.events.consumer_added.notified().await;
            let again_at = self.now().plus_ms(SCAN_INTERVAL_MIN_MS);
            self.track_existing_locks(router).await;
            self.sleep_until(again_at).await;
        }
    }

    async fn track_existing_locks(&self, router: &Rc<Router>) {
        let db = router.default_db();
        let (service, mut cursor) = (router.service_caller(db), 0);
        while self.events.has_consumers() {
            let (begun, sent_at) = (tokio::time::Instant::now(), self.now());
            let Some((next, locks)) = self.scan_held_locks(&service, db, cursor).await else { return };
            for (key, HeldLock { value, left_ms }) in locks {
                let fields = LockValue::parse(&value);
                // An existing entry is newer than this scan.
                if let Some(left_ms) = left_ms
                    .filter(|_| !self.holds.by_expiry.contains(&key) && self.should_report_expiry(fields.as_ref()))
                {
                    let fence = fields.map(|fields| fields.fence);
                    self.holds.by_expiry.insert(&key, holder(&value), fence, sent_at.plus_ms(left_ms));
                }
            }
            cursor = next;
            if cursor == 0 {
                return;
            }
            tokio::time::sleep(begun.elapsed() * SCAN_PAUSE_FACTOR).await;
        }
    }

    /// Whether this node reports the lock's expiry. The granting node does, or the leader if that node is dead or unknown.
    fn should_report_expiry(&self, fields: Option<&LockValue<'_>>) -> bool {
        let me = &self.nodes.me.id;
        let granted_by = fields.map(|fields| fields.node);
        if granted_by == Some(me.as_bytes()) {
            return true;
        }
        let is_granter_alive =
            granted_by.is_some_and(|node| self.nodes.names().iter().any(|name| name.as_bytes() == node));
        !is_granter_alive && self.nodes.leader(self.now()).is_some_and(|leader| leader == *me)
    }

    /// Reads a lock whose check is due, and either schedules the next check or reports the expiry.
    async fn check_lease(&self, router: &Rc<Router>, lease: Lease) {
        let Lease { key, owner, fence, .. } = &lease;
        // Count the lease from the request. Counted from a slow reply, the next check would miss the lock and assume a release.
        let sent_at = self.now();
        let Ok(held) = self.store.read_holder(&router.service_caller(key.db), key, true).await else {
            self.holds.by_expiry.replace(&lease, None);
            return;
        };
        // A read that may have run after the lease ended cannot distinguish expiry from deletion, and reports an expiry.
        let is_late = lease.expires_at <= self.now();
        let is_same_hold = held.as_ref().is_some_and(|held| {
            let fields = LockValue::parse(&held.value);
            holder(&held.value) == &**owner && fields.map(|fields| fields.fence) == *fence
        });
        match held {
            Some(HeldLock { left_ms, value }) if is_same_hold => {
                let fields = LockValue::parse(&value);
                // The holder may have repeated the call on another node, which then tracks the lease.
                let is_ours = fields.is_none() || self.should_report_expiry(fields.as_ref());
                let next = left_ms.filter(|_| is_ours).map(|left_ms| Lease {
                    expires_at: sent_at.plus_ms(left_ms.max(1)),
                    next_check: LeaseCheck::for_remaining(left_ms, *fence),
                    ..lease.clone()
                });
                self.holds.by_expiry.replace(&lease, next);
            }
            _ => {
                let has_expired = match lease.next_check {
                    LeaseCheck::LongBeforeExpiry => is_late && fence.is_some(),
                    LeaseCheck::JustBeforeExpiry => is_late,
                    LeaseCheck::AfterExpiry => true,
                };
                if self.holds.by_expiry.replace(&lease, None) && has_expired {
                    self.emit_event(LockEventKind::Expired, key, owner, *fence, self.now());
                }
            }
        }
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
