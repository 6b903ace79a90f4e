//! Tracks lease ends to produce expiry events, while there is a subscriber or an audit log. Nothing else notices the expiry of a lock that
//! is not released, renewed or waited for. Each node tracks its own grants, and the leader tracks those of dead or unknown nodes.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::coordinator::{Coordinator, holder};
use crate::domain::{FastMap, Fence, LockKey, Moment};
use crate::events::What;
use crate::store::Held;
use crate::store::value::Fields;
use crate::upstream::router::Router;

/// Most tracked leases. Further ones produce no expiry event.
const LEASES_MAX: usize = 65_536;
/// The longest delay between a key's expiry and its removal upstream, in ms.
const LATE_MS: u64 = 5;
/// A lock that is still held this many ms before its end counts as expiring. One that is gone by then was released.
const NEAR_MS: u64 = 25;
/// How long before its estimated expiry a lock is first read, in ms. This corrects the estimate after a slow grant, and drops most `SET NX` locks
/// that `DEL` or a script has freed.
const EARLY_MS: u64 = 2000;
/// Least time between scans for locks that predate a subscriber, in ms. Every dashboard reload is a new subscriber.
const ADOPTS_EVERY_MS: u64 = 30_000;
/// Each scan step is followed by a pause of this multiple of its duration.
const RESTS: u32 = 4;

/// A tracked lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    key: LockKey,
    pub owner: Arc<[u8]>,
    pub fence: Option<Fence>,
    pub until: Moment,
    next: LeaseLook,
}

/// When a lease is next read, relative to its expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaseLook {
    Early,
    Near,
    End,
}

impl LeaseLook {
    /// The next check for a lease with `left_ms` remaining.
    fn after(left_ms: u64, fence: Option<Fence>) -> LeaseLook {
        match left_ms {
            0..=NEAR_MS => LeaseLook::End,
            left_ms if fence.is_some() || left_ms <= EARLY_MS + NEAR_MS => LeaseLook::Near,
            _ => LeaseLook::Early,
        }
    }
}

impl Lease {
    /// The time of the next check.
    fn due(&self) -> Moment {
        let before = |ms: u64| Moment(self.until.0.saturating_sub(ms * 1000));
        match self.next {
            LeaseLook::Early => before(EARLY_MS),
            LeaseLook::Near => before(NEAR_MS),
            LeaseLook::End => self.until.plus_ms(LATE_MS),
        }
    }
}

/// One lease per lock, ordered by the time of its next check.
#[derive(Debug, Default)]
struct DueLeases {
    by_due: BTreeMap<(Moment, LockKey), Lease>,
    by_key: FastMap<LockKey, Moment>,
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
    is_sooner: Notify,
}

impl Leases {
    /// Tracks a grant, and returns the key's previous lease.
    pub fn begins(&self, key: &LockKey, owner: &[u8], fence: Option<Fence>, until: Moment) -> Option<Lease> {
        self.add_to(
            &mut self.open(),
            Lease { key: key.clone(), owner: owner.into(), fence, until, next: LeaseLook::Early },
        )
    }

    /// Stops tracking a released or transferred lock, and returns its lease.
    pub fn ends(&self, key: &LockKey) -> Option<Lease> {
        self.open().remove(key)
    }

    /// Moves the expiry to `until` if that is earlier. A later expiry is found when the lock is next read.
    pub fn extended(&self, key: &LockKey, until: Moment) {
        let mut ends = self.open();
        let Some(mut lease) = ends.remove(key) else { return };
        if until < lease.until {
            lease = Lease { until, next: LeaseLook::Early, ..lease };
        }
        self.add_to(&mut ends, lease);
    }

    fn add_to(&self, ends: &mut DueLeases, lease: Lease) -> Option<Lease> {
        let before = ends.remove(&lease.key);
        if ends.by_due.len() < LEASES_MAX {
            let due = lease.due();
            ends.by_key.insert(lease.key.clone(), due);
            ends.by_due.insert((due, lease.key.clone()), lease);
            if ends.by_due.first_key_value().is_some_and(|((first, _), _)| *first == due) {
                self.is_sooner.notify_one();
            }
        }
        before
    }

    fn next_due(&self) -> Option<Moment> {
        self.open().by_due.first_key_value().map(|((due, _), _)| *due)
    }

    fn first_due(&self, now: Moment) -> Option<Lease> {
        self.open().by_due.first_key_value().filter(|((due, _), _)| *due <= now).map(|(_, lease)| lease.clone())
    }

    /// Replaces `lease` after a check. Returns `false`, and changes nothing, if the lock was released, granted or shortened meanwhile.
    fn replace(&self, lease: &Lease, next: Option<Lease>) -> bool {
        let mut ends = self.open();
        if ends.by_due.get(&(lease.due(), lease.key.clone())) != Some(lease) {
            return false;
        }
        match next {
            Some(next) => self.add_to(&mut ends, next),
            None => ends.remove(&lease.key),
        };
        true
    }

    fn knows(&self, key: &LockKey) -> bool {
        self.open().by_key.contains_key(key)
    }

    fn clear(&self) {
        *self.open() = DueLeases::default();
    }

    fn open(&self) -> MutexGuard<'_, DueLeases> {
        self.schedule.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Coordinator {
    /// Emits expiry events until dropped.
    pub(in crate::coordinator) async fn tell_of_expiry(self: Arc<Self>, router: Rc<Router>) {
        tokio::join!(self.look_after_leases(&router), self.adopt_again_and_again(&router));
    }

    async fn look_after_leases(&self, router: &Rc<Router>) {
        loop {
            match self.holds.by_expiry.next_due() {
                None => self.holds.by_expiry.is_sooner.notified().await,
                Some(due) => tokio::select! {
                    biased;
                    () = self.holds.by_expiry.is_sooner.notified() => {}
                    () = self.sleep_until(due) => {}
                },
            }
            if !self.events.is_wanted() {
                self.holds.by_expiry.clear();
            }
            while let Some(lease) = self.holds.by_expiry.first_due(self.now()) {
                self.is_about_to_end(router, lease).await;
            }
        }
    }

    /// Starts tracking the existing locks whenever events gain a subscriber.
    async fn adopt_again_and_again(&self, router: &Rc<Router>) {
        loop {
            self.events.begins_to_be_heard.notified().await;
            let again_at = self.now().plus_ms(ADOPTS_EVERY_MS);
            self.adopt(router).await;
            self.sleep_until(again_at).await;
        }
    }

    async fn adopt(&self, router: &Rc<Router>) {
        let db = router.default_db();
        let (service, mut cursor) = (router.service(db), 0);
        while self.events.is_wanted() {
            let (begun, asked) = (tokio::time::Instant::now(), self.now());
            let Some((next, locks)) = self.some_standing(&service, db, cursor).await else { return };
            for (key, Held { value, left_ms }) in locks {
                let fields = Fields::read(&value);
                // An existing entry is newer than this scan.
                if let Some(left_ms) =
                    left_ms.filter(|_| !self.holds.by_expiry.knows(&key) && self.is_to_tell_of(fields.as_ref()))
                {
                    let fence = fields.map(|fields| fields.fence);
                    self.holds.by_expiry.begins(&key, holder(&value), fence, asked.plus_ms(left_ms));
                }
            }
            cursor = next;
            if cursor == 0 {
                return;
            }
            tokio::time::sleep(begun.elapsed() * RESTS).await;
        }
    }

    /// Whether this node reports the lock's expiry. The granting node does, or the leader if that node is dead or unknown.
    fn is_to_tell_of(&self, fields: Option<&Fields<'_>>) -> bool {
        let me = &self.nodes.me.id;
        let granted_by = fields.map(|fields| fields.node);
        if granted_by == Some(me.as_bytes()) {
            return true;
        }
        let is_there = granted_by.is_some_and(|node| self.nodes.names().iter().any(|name| name.as_bytes() == node));
        !is_there && self.nodes.leader(self.now()).is_some_and(|leader| leader == *me)
    }

    /// Reads a lock whose check is due, and either schedules the next check or reports the expiry.
    async fn is_about_to_end(&self, router: &Rc<Router>, lease: Lease) {
        let Lease { key, owner, fence, .. } = &lease;
        // Count the lease from the request. Counted from a slow reply, the next check would miss the lock and assume a release.
        let asked = self.now();
        let Ok(held) = self.store.look(&router.service(key.db), key, true).await else {
            self.holds.by_expiry.replace(&lease, None);
            return;
        };
        // A read that may have run after the lease ended cannot distinguish expiry from deletion, and reports an expiry.
        let is_late = lease.until <= self.now();
        let is_it = held.as_ref().is_some_and(|held| {
            let fields = Fields::read(&held.value);
            holder(&held.value) == &**owner && fields.map(|fields| fields.fence) == *fence
        });
        match held {
            Some(Held { left_ms, value }) if is_it => {
                let fields = Fields::read(&value);
                // The holder may have repeated the call on another node, which then tracks the lease.
                let is_ours = fields.is_none() || self.is_to_tell_of(fields.as_ref());
                let next = left_ms.filter(|_| is_ours).map(|left_ms| Lease {
                    until: asked.plus_ms(left_ms.max(1)),
                    next: LeaseLook::after(left_ms, *fence),
                    ..lease.clone()
                });
                self.holds.by_expiry.replace(&lease, next);
            }
            _ => {
                let has_expired = match lease.next {
                    LeaseLook::Early => is_late && fence.is_some(),
                    LeaseLook::Near => is_late,
                    LeaseLook::End => true,
                };
                if self.holds.by_expiry.replace(&lease, None) && has_expired {
                    self.happens(What::Expired, key, owner, *fence, self.now());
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
        let at = |ms| Moment::default().plus_ms(ms);
        let fence = Some(Fence(1));
        for (name, ms) in [(b"b", 3120), (b"a", 3110), (b"c", 3120), (b"d", 3115)] {
            assert_eq!(leases.begins(&LockKey::new(0, name), b"ann", fence, at(ms)), None);
        }
        let before = leases.begins(&LockKey::new(0, b"b"), b"bob", fence, at(3130)).expect("the key had a lease");
        assert_eq!((&*before.owner, before.until), (&b"ann"[..], at(3120)));
        assert!(leases.ends(&LockKey::new(0, b"d")).is_some());
        assert!(leases.ends(&LockKey::new(0, b"d")).is_none());
        assert_eq!(leases.next_due(), Some(at(3110 - EARLY_MS)), "the lease is read before it ends");
        assert!(leases.first_due(at(3109 - EARLY_MS)).is_none());
        let order: Vec<u8> =
            std::iter::from_fn(|| leases.first_due(at(3130)).filter(|lease| leases.replace(lease, None)))
                .map(|lease| lease.key.name[0])
                .collect();
        assert_eq!(order, b"acb");
        assert_eq!(leases.next_due(), None);
        assert!(leases.begins(&LockKey::new(0, b"e"), b"v", None, at(5000)).is_none());
        assert_eq!(leases.next_due(), Some(at(5000 - EARLY_MS)), "the release of a SET NX is not reported");
    }

    #[test]
    fn a_look_does_not_overwrite_the_next_holder() {
        let (leases, key, end) = (Leases::default(), LockKey::new(0, b"k"), Moment::default().plus_ms(100));
        leases.begins(&key, b"ann", Some(Fence(1)), end);
        let looked_at = leases.first_due(end).expect("it is due");
        leases.begins(&key, b"bob", Some(Fence(2)), end);
        assert!(!leases.replace(&looked_at, Some(looked_at.clone())));
        assert_eq!(leases.ends(&key).and_then(|lease| lease.fence), Some(Fence(2)));
    }
}
