//! What the clients were told, and the replies and stored values that contradict it. It performs no I/O.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// Allows for rounding, and for the drift between the server's clock and the test's.
const CLOCK_MARGIN: Duration = Duration::from_millis(100);

/// An acknowledged lease.
#[derive(Clone, Debug)]
pub struct Hold {
    pub key: String,
    /// Unique to this hold. For a library's lock, it is the value.
    pub owner: String,
    /// `None` for a library's lock.
    pub fence: Option<i64>,
    /// The earliest end of the lease.
    pub until: Instant,
}

impl Hold {
    pub fn is_certain_at(&self, time: Instant) -> bool {
        time + CLOCK_MARGIN < self.until
    }
}

/// A lock key as the master has it.
#[derive(Debug)]
pub struct StoredLock {
    pub owner: String,
    pub fence: Option<i64>,
    /// The latest end of the lease.
    pub until: Instant,
}

#[derive(Default)]
pub struct Checker {
    /// By key, the holds whose release has not been sent.
    holds: HashMap<String, Hold>,
    released_owners: HashSet<String>,
    highest_fence: i64,
    pub grants: usize,
    pub violations: Vec<String>,
}

/// What was certain before the master's keys were read.
pub struct Expected {
    holds: Vec<Hold>,
    released_owners: HashSet<String>,
}

impl Checker {
    pub fn highest_fence(&self) -> i64 {
        self.highest_fence
    }

    pub fn releases(&self) -> usize {
        self.released_owners.len()
    }

    /// `fence_floor` is the highest fence that had been returned when the call was sent.
    pub fn record_grant(&mut self, hold: Hold, fence_floor: i64, now: Instant) {
        self.grants += 1;
        if let Some(fence) = hold.fence {
            if fence <= fence_floor {
                self.violations.push(format!("a falling fence: {hold:?} after {fence_floor}"));
            }
            self.highest_fence = self.highest_fence.max(fence);
        }
        // A reply that comes after the end of its lease says nothing about the present.
        if hold.is_certain_at(now)
            && let Some(other) = self.holds.insert(hold.key.clone(), hold.clone())
            && other.is_certain_at(now)
        {
            self.violations.push(format!("a second holder: {hold:?} beside {other:?}"));
        }
    }

    pub fn record_extension(&mut self, hold: &Hold) {
        if self.is_current(hold) {
            self.holds.insert(hold.key.clone(), hold.clone());
        }
    }

    /// The holder was told that it does not hold the lock.
    pub fn record_refusal(&mut self, hold: &Hold, call: &str, now: Instant) {
        if hold.is_certain_at(now) {
            self.violations.push(format!("a lost lock: {call} was refused for {hold:?}"));
        }
    }

    pub fn begin_release(&mut self, hold: &Hold) {
        if self.is_current(hold) {
            self.holds.remove(&hold.key);
        }
    }

    pub fn record_release(&mut self, hold: &Hold) {
        self.released_owners.insert(hold.owner.clone());
    }

    pub fn expected(&self) -> Expected {
        Expected { holds: self.holds.values().cloned().collect(), released_owners: self.released_owners.clone() }
    }

    /// Compares the master's keys with the holds that lasted while they were read, and with the releases before that.
    pub fn check_stored(&mut self, expected: &Expected, stored: &HashMap<String, StoredLock>, now: Instant) {
        for hold in &expected.holds {
            let lock = stored.get(&hold.key);
            let is_intact = lock.is_some_and(|lock| {
                (&lock.owner, lock.fence) == (&hold.owner, hold.fence) && !hold.is_certain_at(lock.until)
            });
            if !is_intact && self.is_current(hold) && hold.is_certain_at(now) {
                self.violations.push(format!("a lost lock or extension: {hold:?} is stored as {lock:?}"));
            }
        }
        for (key, lock) in stored.iter().filter(|(_, lock)| expected.released_owners.contains(&lock.owner)) {
            self.violations.push(format!("a released lock came back: {key} is {lock:?}"));
        }
    }

    fn is_current(&self, hold: &Hold) -> bool {
        self.holds.get(&hold.key).is_some_and(|current| current.owner == hold.owner)
    }
}
