//! Throttles authentication by source address: each wrong password increases the delay before the next attempt. The delay comes before the
//! password check, so reconnecting does not avoid it.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, Hash, RandomState};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Number of wrong passwords per address that cause no delay, to allow for typos.
const AUTH_FAILURES_WITHOUT_DELAY: u32 = 3;
/// The first delay imposed once an address has exceeded its allowance of wrong passwords. It doubles with each further failure.
const INITIAL_AUTH_DELAY: Duration = Duration::from_millis(50);
/// A login attempt is rejected if it would have to wait longer than this many times the maximum delay.
const MAX_AUTH_WAIT_FACTOR: u32 = 5;
/// An IP address's count of failed logins drops by one each time this interval passes.
const AUTH_FAILURE_DECAY_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of IP addresses whose failed logins are tracked. The address with the oldest failure is evicted first.
const THROTTLED_ADDRESSES_MAX: usize = 10_000;

/// Maximum number of remembered valid credentials. The set is cleared when it is full.
const CREDENTIALS_CACHE_MAX: usize = 4096;

/// Authentication delays per source address, shared by all workers.
#[derive(Default)]
pub struct AuthThrottle {
    /// Maximum delay between login attempts from one address; zero disables throttling.
    delay_max: Duration,
    /// The size of `addresses`, so that the mutex can be skipped while the map is empty.
    address_count: AtomicUsize,
    failures_by_address: Mutex<HashMap<IpAddr, AuthFailureHistory>>,
    /// Keyed hashes of credentials that were accepted.
    valid_credentials: Mutex<HashSet<u64>>,
    credentials_hasher: RandomState,
    total_failures: AtomicU64,
}

struct AuthFailureHistory {
    failures: u32,
    /// When the failure count last changed.
    updated_at: Instant,
    /// The earliest time at which the next password from this address may be checked.
    next_attempt_at: Instant,
}

/// The login attempt is rejected, because too many attempts from the same address are already waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyAuthAttempts {
    pub retry_after: Duration,
}

impl AuthThrottle {
    pub fn new(delay_max: Duration) -> AuthThrottle {
        AuthThrottle { delay_max, ..AuthThrottle::default() }
    }

    /// Returns `address` if its logins are throttled. Loopback is exempt: local processes are trusted, and all clients behind a local proxy
    /// would share that one address.
    fn throttled_address(&self, address: Option<IpAddr>) -> Option<IpAddr> {
        address.filter(|address| !address.is_loopback() && !self.delay_max.is_zero())
    }

    /// Remembers accepted credentials, so that clients using them are not delayed by other clients' failures from the same address.
    pub fn record_success(&self, credentials: &impl Hash) {
        let mut valid_credentials = self.valid_credentials.lock();
        if valid_credentials.len() >= CREDENTIALS_CACHE_MAX {
            valid_credentials.clear();
        }
        valid_credentials.insert(self.credentials_hasher.hash_one(credentials));
    }

    /// Whether these credentials were accepted before. Such a login skips the delay, but its password must still be checked.
    pub fn was_accepted_before(&self, credentials: &impl Hash) -> bool {
        // Skip the mutex while no address has failed logins, because then no login is delayed anyway.
        self.address_count.load(Ordering::Acquire) > 0
            && self.valid_credentials.lock().contains(&self.credentials_hasher.hash_one(credentials))
    }

    /// Whether any client has logged in.
    pub fn has_accepted_any(&self) -> bool {
        !self.valid_credentials.lock().is_empty()
    }

    /// Reserves the next time at which `address` may try a password, and returns how long the client must wait until then.
    pub fn schedule_auth_attempt(
        &self,
        address: Option<IpAddr>,
        now: Instant,
    ) -> Result<Duration, TooManyAuthAttempts> {
        let address = self.throttled_address(address).filter(|_| self.address_count.load(Ordering::Acquire) > 0);
        let Some(address) = address else { return Ok(Duration::ZERO) };
        let mut addresses = self.failures_by_address.lock();
        let Some(state) = addresses.get_mut(&address) else { return Ok(Duration::ZERO) };
        state.forget_old_failures(now);
        if state.failures == 0 {
            addresses.remove(&address);
            self.address_count.store(addresses.len(), Ordering::Release);
            return Ok(Duration::ZERO);
        }
        let delay = auth_delay_after(state.failures).min(self.delay_max);
        if delay.is_zero() {
            return Ok(Duration::ZERO);
        }
        let slot = state.next_attempt_at.max(now);
        let wait = slot - now;
        if wait > self.delay_max * MAX_AUTH_WAIT_FACTOR {
            return Err(TooManyAuthAttempts { retry_after: wait });
        }
        state.next_attempt_at = slot + delay;
        Ok(wait)
    }

    pub fn total_failures(&self) -> u64 {
        self.total_failures.load(Ordering::Relaxed)
    }

    pub fn record_failure(&self, address: Option<IpAddr>, now: Instant) {
        self.total_failures.fetch_add(1, Ordering::Relaxed);
        let Some(address) = self.throttled_address(address) else { return };
        let mut addresses = self.failures_by_address.lock();
        if addresses.len() >= THROTTLED_ADDRESSES_MAX && !addresses.contains_key(&address) {
            let oldest = addresses.iter().min_by_key(|(_, state)| state.updated_at).map(|(address, _)| *address);
            oldest.map(|address| addresses.remove(&address));
        }
        let state = addresses.entry(address).or_insert(AuthFailureHistory {
            failures: 0,
            updated_at: now,
            next_attempt_at: now,
        });
        state.forget_old_failures(now);
        state.failures = state.failures.saturating_add(1).min(AUTH_FAILURES_WITHOUT_DELAY + 10);
        state.updated_at = now;
        state.next_attempt_at = state.next_attempt_at.max(now + auth_delay_after(state.failures).min(self.delay_max));
        self.address_count.store(addresses.len(), Ordering::Release);
    }
}

impl AuthFailureHistory {
    fn forget_old_failures(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.updated_at).as_secs() / AUTH_FAILURE_DECAY_INTERVAL.as_secs();
        let forgotten = u32::try_from(passed).unwrap_or(u32::MAX).min(self.failures);
        self.failures -= forgotten;
        self.updated_at += AUTH_FAILURE_DECAY_INTERVAL * forgotten;
    }
}

fn auth_delay_after(failures: u32) -> Duration {
    let doublings = failures.checked_sub(AUTH_FAILURES_WITHOUT_DELAY + 1);
    doublings.map_or(Duration::ZERO, |doublings| INITIAL_AUTH_DELAY.saturating_mul(1 << doublings.min(16)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT_IP: Option<IpAddr> = Some(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 9)));
    const MS: Duration = Duration::from_millis(1);

    fn fail_attempt(throttle: &AuthThrottle, now: &mut Instant) -> Duration {
        let wait = throttle.schedule_auth_attempt(CLIENT_IP, *now).expect("the attempt is accepted");
        *now += wait;
        throttle.record_failure(CLIENT_IP, *now);
        wait
    }

    #[test]
    fn each_further_wrong_password_makes_the_next_one_wait_longer_up_to_a_bound() {
        let throttle = AuthThrottle::new(2000 * MS);
        let mut now = Instant::now();
        let waits: Vec<u128> = (0..14).map(|_| fail_attempt(&throttle, &mut now).as_millis()).collect();
        assert_eq!(waits, [0, 0, 0, 0, 50, 100, 200, 400, 800, 1600, 2000, 2000, 2000, 2000]);
        let other_ip = Some("192.0.2.1".parse().expect("an address"));
        assert_eq!(
            throttle.schedule_auth_attempt(other_ip, now),
            Ok(Duration::ZERO),
            "other addresses are not delayed"
        );
        assert_eq!(throttle.schedule_auth_attempt(None, now), Ok(Duration::ZERO), "unix sockets are not delayed");
        let disabled = AuthThrottle::new(Duration::ZERO);
        let local = Some(std::net::Ipv4Addr::LOCALHOST.into());
        for _ in 0..20 {
            assert_eq!(fail_attempt(&disabled, &mut now), Duration::ZERO, "throttling is disabled");
            throttle.record_failure(local, now);
            assert_eq!(throttle.schedule_auth_attempt(local, now), Ok(Duration::ZERO), "loopback is not delayed");
        }
    }

    #[test]
    fn parallel_attempts_share_one_delay_queue() {
        let throttle = AuthThrottle::new(2000 * MS);
        let mut now = Instant::now();
        for _ in 0..20 {
            fail_attempt(&throttle, &mut now);
        }
        let slots: Vec<_> = (0..20).map(|_| throttle.schedule_auth_attempt(CLIENT_IP, now)).collect();
        assert_eq!(slots[..3], [Ok(2000 * MS), Ok(4000 * MS), Ok(6000 * MS)]);
        assert_eq!(slots[5], Err(TooManyAuthAttempts { retry_after: 12_000 * MS }));
        assert_eq!(
            slots[19],
            Err(TooManyAuthAttempts { retry_after: 12_000 * MS }),
            "rejected attempts reserve no slot"
        );
    }

    #[test]
    fn failures_decay_over_time() {
        let throttle = AuthThrottle::new(2000 * MS);
        let mut now = Instant::now();
        for _ in 0..40 {
            fail_attempt(&throttle, &mut now);
        }
        now += AUTH_FAILURE_DECAY_INTERVAL * 10 + MS;
        assert_eq!(throttle.schedule_auth_attempt(CLIENT_IP, now), Ok(Duration::ZERO));
        now += AUTH_FAILURE_DECAY_INTERVAL * 4;
        assert_eq!(throttle.schedule_auth_attempt(CLIENT_IP, now), Ok(Duration::ZERO));
        assert_eq!(throttle.address_count.load(Ordering::Relaxed), 0, "the entry is removed");
    }

    #[test]
    fn accepted_credentials_are_remembered() {
        let throttle = AuthThrottle::new(2000 * MS);
        throttle.record_success(&("ann", "secret"));
        throttle.record_failure(CLIENT_IP, Instant::now());
        assert!(throttle.was_accepted_before(&("ann", "secret")) && !throttle.was_accepted_before(&("ann", "secrets")));
        (0..CREDENTIALS_CACHE_MAX).for_each(|number| throttle.record_success(&number));
        assert!(throttle.valid_credentials.lock().len() <= CREDENTIALS_CACHE_MAX);
    }

    #[test]
    fn tracked_addresses_are_bounded() {
        let throttle = AuthThrottle::new(2000 * MS);
        let now = Instant::now();
        for number in 0..u32::try_from(THROTTLED_ADDRESSES_MAX + 10).expect("small") {
            throttle.record_failure(Some(IpAddr::V4(number.into())), now + MS * number);
        }
        assert_eq!(throttle.address_count.load(Ordering::Relaxed), THROTTLED_ADDRESSES_MAX);
        assert!(
            !throttle.failures_by_address.lock().contains_key(&IpAddr::V4(0.into())),
            "the oldest entry is evicted"
        );
    }
}
