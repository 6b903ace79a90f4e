//! Throttles authentication by source address: each wrong password increases the delay before the next attempt. The delay comes before the
//! password check, so reconnecting does not avoid it.

use std::collections::hash_map::RandomState;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, Hash};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Number of wrong passwords per address that cause no delay, to allow for typos.
const FREE: u32 = 3;
/// The delay after the first failure beyond `FREE_FAILURES`. It doubles with each further failure.
const FIRST_DELAY: Duration = Duration::from_millis(50);
/// An attempt is rejected if it would wait longer than this multiple of the maximum delay behind other attempts from its address.
const LINE_MAX: u32 = 5;
/// An address's failure count decreases by one per this interval.
const FORGET_AFTER: Duration = Duration::from_secs(30);
/// Maximum number of tracked addresses. The one with the oldest failure is evicted.
const ADDRESSES_MAX: usize = 10_000;

/// Maximum number of remembered valid credentials. The set is cleared when it is full.
const RIGHT_MAX: usize = 4096;

/// Authentication delays per source address, shared by all workers.
#[derive(Debug, Default)]
pub struct Knocks {
    /// Maximum delay between attempts; zero disables throttling.
    delay_max: Duration,
    /// The size of `addresses`, so that the mutex can be skipped while the map is empty.
    count: AtomicUsize,
    addresses: Mutex<HashMap<IpAddr, Knocker>>,
    /// Keyed hashes of credentials that were accepted.
    right: Mutex<HashSet<u64>>,
    hash: RandomState,
    /// Total number of wrong passwords from all addresses.
    wrong: AtomicU64,
}

#[derive(Debug)]
struct Knocker {
    wrong: u32,
    /// When the failure count last changed.
    since: Instant,
    /// The earliest time at which the next attempt is checked.
    next: Instant,
}

/// Too many attempts from this address are already waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooMany {
    /// How long to wait before retrying.
    pub wait: Duration,
}

impl Knocks {
    /// `delay_max` caps the delay between attempts; zero disables throttling.
    pub fn new(delay_max: Duration) -> Knocks {
        Knocks { delay_max, ..Knocks::default() }
    }

    /// Returns the address if it is subject to throttling. Loopback is exempt: local processes are trusted, and all clients of a local
    /// relay would share one address.
    fn guarded(&self, address: Option<IpAddr>) -> Option<IpAddr> {
        address.filter(|address| !address.is_loopback() && !self.delay_max.is_zero())
    }

    fn addresses(&self) -> MutexGuard<'_, HashMap<IpAddr, Knocker>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers accepted credentials, so that clients using them are not delayed by other clients' failures from the same address.
    pub fn was_right(&self, credentials: &impl Hash) {
        let mut right = self.right.lock().unwrap_or_else(PoisonError::into_inner);
        if right.len() >= RIGHT_MAX {
            right.clear();
        }
        right.insert(self.hash.hash_one(credentials));
    }

    /// Whether these credentials were accepted before. They must still be checked.
    pub fn were_right(&self, credentials: &impl Hash) -> bool {
        // The result is irrelevant while no address is throttled.
        self.count.load(Ordering::Acquire) > 0
            && self.right.lock().unwrap_or_else(PoisonError::into_inner).contains(&self.hash.hash_one(credentials))
    }

    /// Reserves the next attempt slot for `address` and returns how long to wait for it.
    pub fn wait(&self, address: Option<IpAddr>, now: Instant) -> Result<Duration, TooMany> {
        let Some(address) = self.guarded(address).filter(|_| self.count.load(Ordering::Acquire) > 0) else {
            return Ok(Duration::ZERO);
        };
        let mut addresses = self.addresses();
        let Some(known) = addresses.get_mut(&address) else { return Ok(Duration::ZERO) };
        known.forgets(now);
        if known.wrong == 0 {
            addresses.remove(&address);
            self.count.store(addresses.len(), Ordering::Release);
            return Ok(Duration::ZERO);
        }
        let delay = delay(known.wrong).min(self.delay_max);
        if delay.is_zero() {
            return Ok(Duration::ZERO);
        }
        let turn = known.next.max(now);
        let wait = turn - now;
        if wait > self.delay_max * LINE_MAX {
            return Err(TooMany { wait });
        }
        known.next = turn + delay;
        Ok(wait)
    }

    /// Total number of wrong passwords since startup.
    pub fn wrong(&self) -> u64 {
        self.wrong.load(Ordering::Relaxed)
    }

    pub fn was_wrong(&self, address: Option<IpAddr>, now: Instant) {
        self.wrong.fetch_add(1, Ordering::Relaxed);
        let Some(address) = self.guarded(address) else { return };
        let mut addresses = self.addresses();
        if addresses.len() >= ADDRESSES_MAX && !addresses.contains_key(&address) {
            let quietest = addresses.iter().min_by_key(|(_, known)| known.since).map(|(address, _)| *address);
            quietest.map(|address| addresses.remove(&address));
        }
        let known = addresses.entry(address).or_insert(Knocker { wrong: 0, since: now, next: now });
        known.forgets(now);
        known.wrong = known.wrong.saturating_add(1).min(FREE + 10);
        known.since = now;
        known.next = known.next.max(now + delay(known.wrong).min(self.delay_max));
        self.count.store(addresses.len(), Ordering::Release);
    }
}

impl Knocker {
    fn forgets(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.since).as_secs() / FORGET_AFTER.as_secs();
        let forgotten = u32::try_from(passed).unwrap_or(u32::MAX).min(self.wrong);
        self.wrong -= forgotten;
        self.since += FORGET_AFTER * forgotten;
    }
}

fn delay(wrong: u32) -> Duration {
    match wrong.checked_sub(FREE + 1) {
        None => Duration::ZERO,
        Some(further) => FIRST_DELAY.saturating_mul(1 << further.min(16)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Option<IpAddr> = Some(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 9)));
    const MS: Duration = Duration::from_millis(1);

    fn try_in_vain(knocks: &Knocks, now: &mut Instant) -> Duration {
        let wait = knocks.wait(HERE, *now).expect("the attempt is accepted");
        *now += wait;
        knocks.was_wrong(HERE, *now);
        wait
    }

    #[test]
    fn each_further_wrong_password_makes_the_next_one_wait_longer_up_to_a_bound() {
        let (knocks, mut now) = (Knocks::new(2000 * MS), Instant::now());
        let waits: Vec<u128> = (0..14).map(|_| try_in_vain(&knocks, &mut now).as_millis()).collect();
        assert_eq!(waits, [0, 0, 0, 0, 50, 100, 200, 400, 800, 1600, 2000, 2000, 2000, 2000]);
        let elsewhere = Some("192.0.2.1".parse().expect("an address"));
        assert_eq!(knocks.wait(elsewhere, now), Ok(Duration::ZERO), "other addresses are not delayed");
        assert_eq!(knocks.wait(None, now), Ok(Duration::ZERO), "unix sockets are not delayed");
        let (unguarded, local) = (Knocks::new(Duration::ZERO), Some(std::net::Ipv4Addr::LOCALHOST.into()));
        for _ in 0..20 {
            assert_eq!(try_in_vain(&unguarded, &mut now), Duration::ZERO, "throttling is disabled");
            knocks.was_wrong(local, now);
            assert_eq!(knocks.wait(local, now), Ok(Duration::ZERO), "loopback is not delayed");
        }
    }

    #[test]
    fn many_connections_gain_nothing() {
        let (knocks, mut now) = (Knocks::new(2000 * MS), Instant::now());
        for _ in 0..20 {
            try_in_vain(&knocks, &mut now);
        }
        let turns: Vec<_> = (0..20).map(|_| knocks.wait(HERE, now)).collect();
        assert_eq!(turns[..3], [Ok(2000 * MS), Ok(4000 * MS), Ok(6000 * MS)]);
        assert_eq!(turns[5], Err(TooMany { wait: 12_000 * MS }));
        assert_eq!(turns[19], Err(TooMany { wait: 12_000 * MS }), "rejected attempts reserve no slot");
    }

    #[test]
    fn what_was_wrong_is_forgotten() {
        let (knocks, mut now) = (Knocks::new(2000 * MS), Instant::now());
        for _ in 0..40 {
            try_in_vain(&knocks, &mut now);
        }
        now += FORGET_AFTER * 10 + MS;
        assert_eq!(knocks.wait(HERE, now), Ok(Duration::ZERO));
        now += FORGET_AFTER * 4;
        assert_eq!(knocks.wait(HERE, now), Ok(Duration::ZERO));
        assert_eq!(knocks.count.load(Ordering::Relaxed), 0, "the entry is removed");
    }

    #[test]
    fn what_was_right_is_known_again() {
        let knocks = Knocks::new(2000 * MS);
        knocks.was_right(&("ann", "secret"));
        knocks.was_wrong(HERE, Instant::now());
        assert!(knocks.were_right(&("ann", "secret")) && !knocks.were_right(&("ann", "secrets")));
        (0..RIGHT_MAX).for_each(|number| knocks.was_right(&number));
        assert!(knocks.right.lock().expect("not poisoned").len() <= RIGHT_MAX);
    }

    #[test]
    fn so_many_addresses_are_kept_in_mind() {
        let (knocks, now) = (Knocks::new(2000 * MS), Instant::now());
        for number in 0..u32::try_from(ADDRESSES_MAX + 10).expect("small") {
            knocks.was_wrong(Some(IpAddr::V4(number.into())), now + MS * number);
        }
        assert_eq!(knocks.count.load(Ordering::Relaxed), ADDRESSES_MAX);
        assert!(!knocks.addresses().contains_key(&IpAddr::V4(0.into())), "the oldest entry is evicted");
    }
}
