//! Per-user limits (`[acl.limits.NAME]`) on priority, leases, hold time, locks, waiters and connections. Users without limits are not
//! tracked.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use super::deadlock::held_by;
use super::holds::HolderIndex;
use super::many::join_all;
use super::peers::Question;
use super::{Asker, Coordinator};
use crate::config;
use crate::domain::{Level, LockKey, PlainLease};
use crate::locks::wait::Hold;
use crate::store::Store;
use crate::upstream::call::Caller;

/// One user's limits. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limits {
    /// The highest allowed priority.
    pub level_max: Option<Level>,
    /// The cap on leases.
    pub ttl_max_ms: Option<u64>,
    /// The cap on a hold's total duration.
    pub hold_max_ms: Option<u64>,
    /// Most locks held at once, across all nodes.
    pub locks_max: Option<usize>,
    /// Most waiting calls on this node.
    pub waiting_max: Option<u64>,
    /// Most connections to this node.
    pub connections_max: Option<u64>,
}

impl Limits {
    fn of(limits: &config::UserLimitsConfig) -> Limits {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Limits {
            level_max: limits.max_priority,
            ttl_max_ms: limits.max_ttl.map(ms),
            hold_max_ms: limits.max_hold.map(ms),
            locks_max: (limits.max_locks > 0).then_some(limits.max_locks),
            waiting_max: (limits.max_waiting > 0).then_some(limits.max_waiting as u64),
            connections_max: (limits.max_connections > 0).then_some(limits.max_connections as u64),
        }
    }

    /// The longest lease.
    fn lease_max_ms(&self) -> u64 {
        self.ttl_max_ms.unwrap_or(u64::MAX).min(self.hold_max_ms.unwrap_or(u64::MAX)).max(1)
    }
}

/// A user's current resource usage.
#[derive(Debug, Default)]
struct TakenByUser {
    waiting: AtomicU64,
    connections: AtomicU64,
    /// The number of calls in flight for each key. Granted locks are in the registry of holds.
    requested: Mutex<HashMap<LockKey, usize>>,
}

/// A user with limits.
#[derive(Debug, Clone)]
struct Limited {
    limits: Limits,
    taken: Arc<TakenByUser>,
}

impl TakenByUser {
    fn requested(&self) -> MutexGuard<'_, HashMap<LockKey, usize>> {
        self.requested.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A shared handle to the per-user limits, which SIGHUP can replace.
#[derive(Debug, Clone, Default)]
pub struct UserLimits(Arc<LimitedUsers>);

#[derive(Debug, Default)]
struct LimitedUsers {
    users: RwLock<HashMap<Box<[u8]>, Limited>>,
    are_there: AtomicBool,
}

/// Counts a wait, or requested locks, against a user's limits until dropped.
#[derive(Debug)]
pub(super) struct Counted {
    taken: Arc<TakenByUser>,
    locks: Vec<LockKey>,
    waits: bool,
}

impl Drop for Counted {
    fn drop(&mut self) {
        if !self.locks.is_empty() {
            let mut requested = self.taken.requested();
            for key in &self.locks {
                if let Entry::Occupied(mut calls) = requested.entry(key.clone()) {
                    *calls.get_mut() -= 1;
                    if *calls.get() == 0 {
                        calls.remove();
                    }
                }
            }
        }
        if self.waits {
            self.taken.waiting.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

/// Counts a connection against its user's limit until dropped.
#[derive(Debug)]
pub struct UserSeat {
    taken: Arc<TakenByUser>,
    user: Box<[u8]>,
}

impl UserSeat {
    pub fn is_of(&self, user: &[u8]) -> bool {
        *self.user == *user
    }
}

impl Drop for UserSeat {
    fn drop(&mut self) {
        self.taken.connections.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Increments `count` unless it has reached `max`, and returns whether it did.
fn takes_one(count: &AtomicU64, most: u64) -> bool {
    let one_more = |taken: u64| (taken < most).then_some(taken + 1);
    count.fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more).is_ok()
}

impl UserLimits {
    pub fn of(limits: &BTreeMap<String, config::UserLimitsConfig>) -> UserLimits {
        let all = UserLimits::default();
        all.replace(limits);
        all
    }

    /// Replaces the limits and keeps each user's current usage.
    pub fn replace(&self, limits: &BTreeMap<String, config::UserLimitsConfig>) {
        let mut users = self.0.users.write().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *users);
        for (name, limits) in limits {
            let name: Box<[u8]> = name.as_bytes().into();
            let taken = before.get(&name).map(|before| before.taken.clone()).unwrap_or_default();
            users.insert(name, Limited { limits: Limits::of(limits), taken });
        }
        self.0.are_there.store(!users.is_empty(), Ordering::Release);
    }

    fn find(&self, user: &[u8]) -> Option<Limited> {
        if !self.are_there() {
            return None;
        }
        self.0.users.read().unwrap_or_else(PoisonError::into_inner).get(user).cloned()
    }

    pub fn limits(&self, user: &[u8]) -> Limits {
        self.find(user).map(|limited| limited.limits).unwrap_or_default()
    }

    /// Caps `lease_ms` at the user's limit.
    pub fn cut(&self, user: &[u8], lease_ms: u64) -> u64 {
        lease_ms.min(self.limits(user).lease_max_ms())
    }

    /// Caps the lease of a `SET NX`, which may be absent or absolute. `now_ms` is Unix time.
    pub fn cut_plain(&self, user: &[u8], lease: PlainLease, now_ms: u64) -> PlainLease {
        let most = self.limits(user).lease_max_ms();
        match lease {
            _ if most == u64::MAX => lease,
            PlainLease::Ms(ms) => PlainLease::Ms(ms.min(most)),
            PlainLease::AtMs(at_ms) if at_ms <= now_ms.saturating_add(most) => lease,
            PlainLease::AtMs(_) | PlainLease::Forever => PlainLease::Ms(most),
        }
    }

    /// Counts a waiting call against `max_waiting`, or returns the error reply.
    pub(super) fn waits(&self, user: &[u8]) -> Result<Option<Counted>, String> {
        let Some(Limited { limits, taken }) = self.find(user) else { return Ok(None) };
        let Some(most) = limits.waiting_max else { return Ok(None) };
        if takes_one(&taken.waiting, most) {
            return Ok(Some(Counted { taken, locks: Vec::new(), waits: true }));
        }
        Err(format!(
            "LIMIT user '{user}' has reached the limit of {most} waiting calls (acl.limits.{user}.max_waiting)",
            user = user.escape_ascii()
        ))
    }

    /// Whether any user has limits.
    pub fn are_there(&self) -> bool {
        self.0.are_there.load(Ordering::Acquire)
    }

    /// Counts a connection against `max_connections`, or returns the error reply.
    pub fn seat(&self, user: &[u8]) -> Result<Option<UserSeat>, String> {
        let Some(Limited { limits, taken }) = self.find(user) else { return Ok(None) };
        let Some(most) = limits.connections_max else { return Ok(None) };
        if takes_one(&taken.connections, most) {
            return Ok(Some(UserSeat { taken, user: user.into() }));
        }
        Err(format!(
            "LIMIT user '{user}' has reached the limit of {most} connections (acl.limits.{user}.max_connections)",
            user = user.escape_ascii()
        ))
    }
}

impl TakenByUser {
    /// Reserves `keys`, unless the user's locks would exceed `max`, including `elsewhere` locks on other nodes.
    fn asks_for(
        self: &Arc<Self>,
        (index, user): (&HolderIndex<Arc<[u8]>>, &Arc<[u8]>),
        keys: &[LockKey],
        elsewhere: usize,
        most: usize,
    ) -> Option<Counted> {
        let mut requested = self.requested();
        let is_too_many = index.read(user, |held, is_held| {
            let pending = requested.keys().filter(|key| !is_held(key)).count();
            let more = keys.iter().filter(|key| !is_held(key) && !requested.contains_key(key)).count();
            more > 0 && held + pending + elsewhere + more > most
        });
        if is_too_many {
            return None;
        }
        // Held keys are counted too: the hold may end now, and this call may take the key again.
        keys.iter().for_each(|key| *requested.entry(key.clone()).or_default() += 1);
        Some(Counted { taken: self.clone(), locks: keys.to_vec(), waits: false })
    }
}

impl Coordinator {
    /// Counts `keys` against the user's `max_locks` across all nodes, or returns the error reply. Before refusing, it reads all recorded
    /// locks, because most end without this node noticing.
    pub(super) async fn asks_for<C: Caller>(
        &self,
        asker: &Asker<C>,
        keys: &[LockKey],
    ) -> Result<Option<Counted>, String> {
        let Some(Limited { limits, taken }) = self.settings.users.find(&asker.user) else { return Ok(None) };
        let Some(most) = limits.locks_max else { return Ok(None) };
        let answers = self.ask_others(&LockKey::new(0, b""), &Question::HeldBy(asker.user.clone()), &[]).await;
        let told =
            answers.came.iter().filter_map(|(_, words)| super::deadlock::read_holds(words.iter().map(Vec::as_slice)));
        let (index, user) = (&self.holds.by_user, &asker.user);
        // A lock that is recorded both here and on a peer counts once.
        let elsewhere: Vec<Hold> =
            told.flatten().filter(|hold| !index.read(user, |_, is_held| is_held(&hold.key))).collect();
        if let Some(counted) = taken.asks_for((index, user), keys, elsewhere.len(), most) {
            return Ok(Some(counted));
        }
        for hold in over(&self.store, asker, index.list(user, usize::MAX)).await {
            // Another grant of the key may have come meanwhile.
            index.remove_if(user, &hold.key, |by| *by == hold.by);
        }
        let elsewhere = elsewhere.len() - over(&self.store, asker, elsewhere).await.len();
        taken.asks_for((index, user), keys, elsewhere, most).map(Some).ok_or_else(|| {
            format!(
                "LIMIT user '{user}' has reached the limit of {most} held or requested locks \
                 (acl.limits.{user}.max_locks); release one first",
                user = asker.user.escape_ascii()
            )
        })
    }
}

/// Returns those of `holds` that have ended. Holds in other databases cannot be read, and count as held.
async fn over<C: Caller>(store: &Store, asker: &Asker<C>, holds: Vec<Hold>) -> Vec<Hold> {
    let looks = holds.into_iter().filter(|hold| hold.key.db == asker.db).map(|hold| async move {
        let held = store.look(&asker.service, &hold.key, true).await;
        let stands = match held {
            Ok(held) => held.is_some_and(|held| held_by(&held.value).is_some_and(|by| by.print() == hold.by.print())),
            // A lock that cannot be read counts as held.
            Err(error) => !error.is_wrong_type(),
        };
        (!stands).then_some(hold)
    });
    join_all(looks).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::Moment;
    use crate::locks::wait::HeldBy;

    fn limits(change: impl FnOnce(&mut config::UserLimitsConfig)) -> UserLimits {
        let mut one = config::UserLimitsConfig::default();
        change(&mut one);
        UserLimits::of(&BTreeMap::from([("app".to_owned(), one)]))
    }

    #[test]
    fn only_whoever_is_named_is_cut() {
        let users = limits(|one| {
            one.max_ttl = Some(Duration::from_secs(60));
            one.max_hold = Some(Duration::from_secs(30));
        });
        assert_eq!((users.cut(b"app", 90_000), users.cut(b"app", 5), users.cut(b"other", 90_000)), (30_000, 5, 90_000));
        let cut = |lease| users.cut_plain(b"app", lease, 1_000_000);
        assert_eq!(cut(PlainLease::Forever), PlainLease::Ms(30_000));
        assert_eq!(cut(PlainLease::AtMs(1_030_000)), PlainLease::AtMs(1_030_000));
        assert_eq!(cut(PlainLease::AtMs(1_030_001)), PlainLease::Ms(30_000));
        assert_eq!(users.cut_plain(b"other", PlainLease::Forever, 0), PlainLease::Forever);
    }

    #[test]
    fn calls_that_wait_are_counted_until_they_end() {
        let users = limits(|one| one.max_waiting = 1);
        let first = users.waits(b"app").expect("there is room");
        assert!(
            users
                .waits(b"app")
                .is_err_and(|line| line.starts_with("LIMIT user 'app' has reached the limit of 1 waiting"))
        );
        assert!(users.waits(b"other").is_ok_and(|counted| counted.is_none()));
        users.replace(&BTreeMap::from([(
            "app".to_owned(),
            config::UserLimitsConfig { max_waiting: 2, ..Default::default() },
        )]));
        let second = users.waits(b"app").expect("two may");
        assert!(users.waits(b"app").is_err());
        drop((first, second));
        assert!(users.waits(b"app").is_ok());
    }

    #[test]
    fn a_lock_that_is_held_is_asked_for_again_without_being_one_more() {
        let users = limits(|one| one.max_locks = 2);
        let taken = users.find(b"app").expect("the user has limits").taken;
        let key = |name: &[u8]| LockKey::new(0, name);
        let (index, user) = (&HolderIndex::default(), &Arc::from(&b"app"[..]));
        let took = |user: &[u8], key: &LockKey| index.insert(&user.into(), key, HeldBy::plain(b"me"), None, Moment(0));
        took(b"app", &key(b"a"));
        took(b"other", &key(b"b"));
        let asked = taken.asks_for((index, user), &[key(b"c")], 0, 2).expect("one more may be");
        assert!(taken.asks_for((index, user), &[key(b"d")], 0, 2).is_none(), "a pending request counts");
        assert!(taken.asks_for((index, user), &[key(b"a")], 0, 2).is_some());
        drop(asked);
        assert!(taken.asks_for((index, user), &[key(b"d")], 1, 2).is_none(), "one is held elsewhere");
        index.remove_key(&key(b"a"));
        assert!(taken.asks_for((index, user), &[key(b"d")], 1, 2).is_some());
        took(b"app", &key(b"a"));
        let again = taken.asks_for((index, user), &[key(b"a")], 0, 2).expect("it is held");
        index.remove_key(&key(b"a"));
        took(b"app", &key(b"b"));
        assert!(taken.asks_for((index, user), &[key(b"c")], 0, 2).is_none(), "a requested key counts after its hold ends");
        drop(again);
        assert!(taken.asks_for((index, user), &[key(b"c")], 0, 2).is_some());
    }
}
