//! Per-user limits (`[acl.limits.NAME]`) on priority, leases, hold time, locks, waiters and connections. Users without limits are not
//! tracked.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockgate_config as config;
use lockgate_core::domain::{LockKey, PriorityLevel, SetNxExpiry};
use parking_lot::{Mutex, RwLock};

use super::duration_ms;
use crate::error::LockError;

/// One user's limits. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UserQuota {
    pub priority_max: Option<PriorityLevel>,
    pub ttl_max_ms: Option<u64>,
    /// The cap on a hold's total duration.
    pub hold_max_ms: Option<u64>,
    /// Most locks held at once, across all nodes.
    pub locks_max: Option<usize>,
    /// Most waiting calls on this node.
    pub waiting_calls_max: Option<u64>,
    /// Most connections to this node.
    pub connections_max: Option<u64>,
}

impl UserQuota {
    fn from_config(limits: &config::UserLimitsConfig) -> UserQuota {
        UserQuota {
            priority_max: limits.max_priority,
            ttl_max_ms: limits.max_ttl.map(duration_ms),
            hold_max_ms: limits.max_hold.map(duration_ms),
            locks_max: (limits.max_locks > 0).then_some(limits.max_locks),
            waiting_calls_max: (limits.max_waiting > 0).then_some(limits.max_waiting as u64),
            connections_max: (limits.max_connections > 0).then_some(limits.max_connections as u64),
        }
    }

    pub fn lease_max_ms(&self) -> u64 {
        self.ttl_max_ms.unwrap_or(u64::MAX).min(self.hold_max_ms.unwrap_or(u64::MAX)).max(1)
    }
}

#[derive(Debug, Default)]
pub struct UserUsage {
    waiting_calls: AtomicU64,
    connections: AtomicU64,
    /// The number of the user's acquire calls in flight, by key. Granted locks are counted in the index of holds instead.
    pending_acquires: Mutex<HashMap<LockKey, usize>>,
}

#[derive(Debug, Clone)]
struct LimitedUser {
    limits: UserQuota,
    usage: Arc<UserUsage>,
}

/// A shared handle to the per-user limits, which SIGHUP can replace.
#[derive(Debug, Clone, Default)]
pub struct UserLimits(Arc<LimitedUsers>);

#[derive(Debug, Default)]
struct LimitedUsers {
    users: RwLock<HashMap<Box<[u8]>, LimitedUser>>,
    has_limits: AtomicBool,
}

/// Counts a waiting call, or the keys of an acquire call, against a user's limits until dropped.
#[derive(Debug)]
pub struct UserLimitGuard {
    usage: Arc<UserUsage>,
    reserved_keys: Vec<LockKey>,
    counts_as_waiter: bool,
}

impl Drop for UserLimitGuard {
    fn drop(&mut self) {
        if !self.reserved_keys.is_empty() {
            let mut requested = self.usage.pending_acquires.lock();
            for key in &self.reserved_keys {
                match requested.get_mut(key) {
                    Some(calls) if *calls > 1 => *calls -= 1,
                    _ => drop(requested.remove(key)),
                }
            }
        }
        if self.counts_as_waiter {
            self.usage.waiting_calls.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

/// Counts a connection against its user's limit until dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    usage: Arc<UserUsage>,
    user: Box<[u8]>,
}

impl ConnectionPermit {
    pub fn belongs_to_user(&self, user: &[u8]) -> bool {
        *self.user == *user
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.usage.connections.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Increments `count` unless it has reached `max`, and returns whether it did.
fn try_increment(count: &AtomicU64, max: u64) -> bool {
    let one_more = |current: u64| (current < max).then_some(current + 1);
    count.try_update(Ordering::AcqRel, Ordering::Acquire, one_more).is_ok()
}

impl UserLimits {
    pub fn from_config(limits: &BTreeMap<String, config::UserLimitsConfig>) -> UserLimits {
        let all = UserLimits::default();
        all.replace(limits);
        all
    }

    /// Replaces the limits and keeps each user's current usage.
    pub fn replace(&self, limits: &BTreeMap<String, config::UserLimitsConfig>) {
        let mut users = self.0.users.write();
        let before = std::mem::take(&mut *users);
        for (name, limits) in limits {
            let name: Box<[u8]> = name.as_bytes().into();
            let usage = before.get(&name).map(|before| before.usage.clone()).unwrap_or_default();
            users.insert(name, LimitedUser { limits: UserQuota::from_config(limits), usage });
        }
        self.0.has_limits.store(!users.is_empty(), Ordering::Release);
    }

    fn find(&self, user: &[u8]) -> Option<LimitedUser> {
        if self.has_limits() { self.0.users.read().get(user).cloned() } else { None }
    }

    #[inline]
    pub fn quota_of(&self, user: &[u8]) -> UserQuota {
        // Checked here too, so that lock calls skip `find` while no user has limits.
        self.has_limits().then(|| self.find(user)).flatten().map(|limited| limited.limits).unwrap_or_default()
    }

    /// Whether the user has a `max_locks` limit. Enforcing it requires a query to the peers.
    #[inline]
    pub fn has_lock_limit(&self, user: &[u8]) -> bool {
        self.quota_of(user).locks_max.is_some()
    }

    pub(crate) fn cap_lease_ms(&self, user: &[u8], lease_ms: u64) -> u64 {
        lease_ms.min(self.quota_of(user).lease_max_ms())
    }

    /// Caps the lease of a `SET NX`, which may be absent or absolute. `now_ms` is Unix time.
    pub fn cap_set_nx_lease(&self, user: &[u8], lease: SetNxExpiry, now_ms: u64) -> SetNxExpiry {
        let max = self.quota_of(user).lease_max_ms();
        match lease {
            _ if max == u64::MAX => lease,
            SetNxExpiry::AfterMs(ms) => SetNxExpiry::AfterMs(ms.min(max)),
            SetNxExpiry::AtUnixMs(at_ms) if at_ms <= now_ms.saturating_add(max) => lease,
            SetNxExpiry::AtUnixMs(_) | SetNxExpiry::Never => SetNxExpiry::AfterMs(max),
        }
    }

    /// Counts a waiting call against `max_waiting`.
    pub fn reserve_waiter_slot(&self, user: &[u8]) -> Result<Option<UserLimitGuard>, LockError> {
        let Some(LimitedUser { limits, usage }) = self.find(user) else { return Ok(None) };
        let Some(max) = limits.waiting_calls_max else { return Ok(None) };
        if try_increment(&usage.waiting_calls, max) {
            return Ok(Some(UserLimitGuard { usage, reserved_keys: Vec::new(), counts_as_waiter: true }));
        }
        Err(LockError::WaitLimit { user: user.escape_ascii().to_string(), max })
    }

    /// The user's `max_locks` and current usage, if it has that limit.
    pub fn lock_quota(&self, user: &[u8]) -> Option<(usize, Arc<UserUsage>)> {
        let LimitedUser { limits, usage } = self.find(user)?;
        Some((limits.locks_max?, usage))
    }

    pub fn has_limits(&self) -> bool {
        self.0.has_limits.load(Ordering::Acquire)
    }

    /// Counts a connection against `max_connections`.
    pub fn reserve_connection(&self, user: &[u8]) -> Result<Option<ConnectionPermit>, LockError> {
        let Some(LimitedUser { limits, usage }) = self.find(user) else { return Ok(None) };
        let Some(max) = limits.connections_max else { return Ok(None) };
        if try_increment(&usage.connections, max) {
            return Ok(Some(ConnectionPermit { usage, user: user.into() }));
        }
        Err(LockError::ConnectionLimit { user: user.escape_ascii().to_string(), max })
    }
}

impl UserUsage {
    /// Reserves `keys` against the user's lock limit `max`. Returns `None` if that would exceed it. The user holds `held_count` locks on
    /// all nodes, and `is_held` tells those of this node.
    pub fn reserve_locks(
        self: &Arc<Self>,
        held_count: usize,
        is_held: &dyn Fn(&LockKey) -> bool,
        keys: &[LockKey],
        max: usize,
    ) -> Option<UserLimitGuard> {
        let mut requested = self.pending_acquires.lock();
        let pending = requested.keys().filter(|key| !is_held(key)).count();
        let more = keys.iter().filter(|key| !is_held(key) && !requested.contains_key(key)).count();
        if more > 0 && held_count + pending + more > max {
            return None;
        }
        // Also reserve keys that the user already holds: such a hold may end now, and this call may acquire the key again.
        keys.iter().for_each(|key| *requested.entry(key.clone()).or_default() += 1);
        Some(UserLimitGuard { usage: self.clone(), reserved_keys: keys.to_vec(), counts_as_waiter: false })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn limits(change: impl FnOnce(&mut config::UserLimitsConfig)) -> UserLimits {
        let mut one = config::UserLimitsConfig::default();
        change(&mut one);
        UserLimits::from_config(&BTreeMap::from([("app".to_owned(), one)]))
    }

    #[test]
    fn only_listed_users_have_their_leases_capped() {
        let users = limits(|one| {
            one.max_ttl = Some(Duration::from_secs(60));
            one.max_hold = Some(Duration::from_secs(30));
        });
        assert_eq!(
            (users.cap_lease_ms(b"app", 90_000), users.cap_lease_ms(b"app", 5), users.cap_lease_ms(b"other", 90_000)),
            (30_000, 5, 90_000)
        );
        let cap_lease_ms = |lease| users.cap_set_nx_lease(b"app", lease, 1_000_000);
        assert_eq!(cap_lease_ms(SetNxExpiry::Never), SetNxExpiry::AfterMs(30_000));
        assert_eq!(cap_lease_ms(SetNxExpiry::AtUnixMs(1_030_000)), SetNxExpiry::AtUnixMs(1_030_000));
        assert_eq!(cap_lease_ms(SetNxExpiry::AtUnixMs(1_030_001)), SetNxExpiry::AfterMs(30_000));
        assert_eq!(users.cap_set_nx_lease(b"other", SetNxExpiry::Never, 0), SetNxExpiry::Never);
    }

    #[test]
    fn calls_that_wait_are_counted_until_they_end() {
        let users = limits(|one| one.max_waiting = 1);
        let first = users.reserve_waiter_slot(b"app").expect("there is room");
        assert!(
            users.reserve_waiter_slot(b"app").is_err_and(|error| error
                .to_string()
                .starts_with("LIMIT user 'app' has reached the limit of 1 waiting"))
        );
        assert!(users.reserve_waiter_slot(b"other").is_ok_and(|guard| guard.is_none()));
        users.replace(&BTreeMap::from([(
            "app".to_owned(),
            config::UserLimitsConfig { max_waiting: 2, ..Default::default() },
        )]));
        let second = users.reserve_waiter_slot(b"app").expect("two may");
        assert!(users.reserve_waiter_slot(b"app").is_err());
        drop((first, second));
        assert!(users.reserve_waiter_slot(b"app").is_ok());
    }

    #[test]
    fn requesting_a_held_lock_does_not_count_twice() {
        let users = limits(|one| one.max_locks = 2);
        let usage = users.find(b"app").expect("the user has limits").usage;
        let key = |name: &[u8]| LockKey::new(0, name);
        let reserve = |name: &[u8], held: &[LockKey], elsewhere: usize| {
            usage.reserve_locks(held.len() + elsewhere, &|key| held.contains(key), &[key(name)], 2)
        };
        let pending = reserve(b"c", &[key(b"a")], 0).expect("there is room for one more");
        assert!(reserve(b"d", &[key(b"a")], 0).is_none(), "a pending request counts");
        assert!(reserve(b"a", &[key(b"a")], 0).is_some());
        drop(pending);
        assert!(reserve(b"d", &[key(b"a")], 1).is_none(), "one is held elsewhere");
        assert!(reserve(b"d", &[], 1).is_some());
        let again = reserve(b"a", &[key(b"a")], 0).expect("it is held");
        assert!(reserve(b"c", &[key(b"b")], 0).is_none(), "a requested key counts after its hold ends");
        drop(again);
        assert!(reserve(b"c", &[key(b"b")], 0).is_some());
    }
}
