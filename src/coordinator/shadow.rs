//! Shadow mode (`mode = "shadow"`): estimates from forwarded `SET NX` calls what queuing would change. It counts the calls that would have
//! waited or been refused, the polls saved, overtaken callers and deadlocks.
//!
//! Only attempts and their replies are visible here. Releases and locks taken without Lockgate are not.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError};

use hdrhistogram::Histogram;

use super::rules::Rule;
use super::tally::{Spread, new_histogram, record, spread};
use super::{Coordinator, LockReply, integer};
use crate::commands::set_nx::PlainCall;
use crate::domain::{LockKey, Moment, PlainLease};
use crate::locks::NAME_MIN;

/// A poller that is idle for this many ms has given up.
const GIVEN_UP_MS: u64 = 10_000;
/// Most tracked pollers, and most tracked holders. Further calls are only counted.
const KEPT_MAX: usize = 10_000;
/// The interval between sweeps for idle pollers.
const SWEEP_EVERY_MS: u64 = 1000;
/// Most rules counted by name. The rest are counted together.
const RULES_MAX: usize = 1000;
/// The name for the rules beyond `RULES_MAX`.
const OTHERS: &str = "(others)";
/// The longest cycle that is detected.
const CYCLE_MAX: usize = 32;

/// Estimates of what queuing would have done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Would {
    /// Attempts, granted or not.
    pub calls: u64,
    /// Callers that would have queued. All polls of one caller count once.
    pub wait: u64,
    /// Polls that queuing would have made unnecessary.
    pub polls_saved: u64,
    /// Grants that overtook an earlier poller.
    pub overtaken: u64,
    /// Callers that would have found the queue full (`max_queue`).
    pub refused: u64,
    /// Callers that never got the lock.
    pub given_up: u64,
    /// Waits that closed a cycle.
    pub deadlocks: u64,
}

/// One `SET NX` attempt under a rule in shadow mode.
#[derive(Debug, Clone)]
pub struct Try {
    key: LockKey,
    by: PollingCaller,
    lease: PlainLease,
    rule: Arc<str>,
    queue_max: usize,
}

/// Identifies a caller across its polls.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PollingCaller {
    /// The connection of the latest poll.
    connection: u64,
    /// The value, if it is long enough to identify the caller.
    name: Option<Arc<[u8]>>,
}

impl PollingCaller {
    fn is(&self, other: &PollingCaller) -> bool {
        match (&self.name, &other.name) {
            (Some(name), Some(others)) => name == others,
            _ => self.connection == other.connection,
        }
    }
}

/// A caller that is polling for a lock.
#[derive(Debug)]
struct Poller {
    by: PollingCaller,
    since: Moment,
    last: Moment,
    rule: Arc<str>,
}

#[derive(Debug)]
struct Holder {
    connection: u64,
    until: Option<Moment>,
}

/// The tracked pollers and holders, and the resulting counts.
#[derive(Debug, Default)]
struct SeenTries {
    would: HashMap<Arc<str>, Would>,
    waited: Option<Box<Histogram<u64>>>,
    /// The pollers of each key, in the order of their first attempts.
    pollers: HashMap<LockKey, Vec<Poller>>,
    polling: usize,
    holders: HashMap<LockKey, Holder>,
    /// The key that each connection last polled for.
    wants: HashMap<u64, LockKey>,
    /// Connections whose cycle has already been counted.
    stuck: HashSet<u64>,
    swept: Moment,
}

/// The shadow mode state, shared by all workers.
#[derive(Debug, Default)]
pub(super) struct Shadow(Mutex<SeenTries>);

impl SeenTries {
    fn saw(&mut self, tried: Try, is_granted: bool, now: Moment) {
        self.forget(now);
        let Try { key, by, lease, mut rule, queue_max } = tried;
        if self.would.len() >= RULES_MAX && !self.would.contains_key(&rule) {
            rule = OTHERS.into();
        }
        let would = self.would.entry(rule.clone()).or_default();
        would.calls += 1;
        let line = self.pollers.entry(key.clone()).or_default();
        let place = line.iter().position(|poller| poller.by.is(&by));
        let (connection, mut is_kept) = (by.connection, true);
        match (place, is_granted) {
            (Some(place), true) => {
                let poller = line.remove(place);
                self.wants.remove(&poller.by.connection);
                self.polling -= 1;
                would.polls_saved += 1;
                would.overtaken += u64::from(place > 0);
                record(self.waited.get_or_insert_with(new_histogram), now.since_us(poller.since));
            }
            (None, true) => would.overtaken += u64::from(!line.is_empty()),
            (Some(place), false) => {
                would.polls_saved += 1;
                self.wants.remove(&line[place].by.connection);
                (line[place].last, line[place].by) = (now, by);
            }
            (None, false) => {
                would.wait += 1;
                would.refused += u64::from(line.len() >= queue_max);
                is_kept = self.polling < KEPT_MAX;
                if is_kept {
                    self.polling += 1;
                    line.push(Poller { by, since: now, last: now, rule: rule.clone() });
                }
            }
        }
        if line.is_empty() {
            self.pollers.remove(&key);
        }
        if is_granted {
            self.wants.remove(&connection);
            self.stuck.remove(&connection);
            let until = match lease {
                PlainLease::Ms(ms) => Some(now.plus_ms(ms)),
                PlainLease::AtMs(_) | PlainLease::Forever => None,
            };
            if self.holders.len() < KEPT_MAX || self.holders.contains_key(&key) {
                self.holders.insert(key, Holder { connection, until });
            }
            return;
        }
        let circle = self.circle(&key, connection, now);
        if !circle.is_empty() && !circle.iter().any(|one| self.stuck.contains(one)) {
            self.stuck.extend(circle);
            self.would.entry(rule).or_default().deadlocks += 1;
        }
        if is_kept {
            self.wants.insert(connection, key);
        }
    }

    /// The connections in the cycle that `connection` closes by waiting for `key`. Empty if there is no cycle.
    fn circle(&self, key: &LockKey, connection: u64, now: Moment) -> Vec<u64> {
        let holder = |key: &LockKey| {
            let holder = self.holders.get(key)?;
            holder.until.is_none_or(|until| now < until).then_some(holder.connection)
        };
        let mut circle = vec![connection];
        let mut next = holder(key);
        while let Some(waiting) = next.filter(|next| !circle.contains(next) && circle.len() < CYCLE_MAX) {
            circle.push(waiting);
            next = self.wants.get(&waiting).and_then(holder);
        }
        // Polling for a connection's own lock is not a deadlock.
        let is_closed = circle.len() > 1 && next == Some(connection);
        if is_closed { circle } else { Vec::new() }
    }

    /// Drops idle pollers, and expired holders if the table is full.
    fn forget(&mut self, now: Moment) {
        if now < self.swept.plus_ms(SWEEP_EVERY_MS) {
            return;
        }
        self.swept = now;
        let SeenTries { would, pollers, polling, wants, holders, stuck, .. } = self;
        let is_over = |poller: &Poller| poller.last.plus_ms(GIVEN_UP_MS) <= now;
        pollers.retain(|_, line| {
            line.retain(|poller| {
                let is_over = is_over(poller);
                if is_over {
                    *polling -= 1;
                    wants.remove(&poller.by.connection);
                    stuck.remove(&poller.by.connection);
                    would.entry(poller.rule.clone()).or_default().given_up += 1;
                }
                !is_over
            });
            !line.is_empty()
        });
        if holders.len() >= KEPT_MAX {
            holders.retain(|_, holder| holder.until.is_some_and(|until| now < until));
        }
    }
}

impl Coordinator {
    /// Describes a `SET NX` or known lock script that is forwarded under the shadow rule `rule`.
    pub fn tries_in_shadow(&self, rule: &Rule, call: &PlainCall<'_>, db: crate::domain::Db, connection: u64) -> Try {
        let name = (call.value.len() >= NAME_MIN).then(|| call.value.into());
        let queue_max = rule.queue_max.map(|max| usize::try_from(max).unwrap_or(usize::MAX));
        Try {
            key: LockKey::at(db, call.key.into()),
            by: PollingCaller { connection, name },
            lease: call.lease,
            rule: rule.name.clone(),
            queue_max: queue_max.unwrap_or_else(|| self.shards.waiting_max()),
        }
    }

    /// Records the upstream's answer to `attempt`.
    pub fn saw_in_shadow(&self, tried: Try, is_granted: bool) {
        let mut seen = self.shadow.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.saw(tried, is_granted, self.now());
    }

    /// The counts for each rule, and the time that successful pollers took to get their locks.
    pub(super) fn in_shadow(&self) -> (Vec<(Arc<str>, Would)>, Spread) {
        let mut seen = self.shadow.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.forget(self.now());
        let mut would: Vec<_> = seen.would.iter().map(|(rule, would)| (rule.clone(), *would)).collect();
        would.sort_by(|a, b| a.0.cmp(&b.0));
        (would, seen.waited.as_deref().map(spread).unwrap_or_default())
    }
}

impl Would {
    /// The counts with their names in replies and metrics.
    pub fn figures(&self) -> [(&'static str, u64); 7] {
        [
            ("calls", self.calls),
            ("would_wait", self.wait),
            ("polls_saved", self.polls_saved),
            ("overtaken", self.overtaken),
            ("would_be_refused", self.refused),
            ("given_up", self.given_up),
            ("deadlocks", self.deadlocks),
        ]
    }

    pub fn sum<'a>(all: impl Iterator<Item = &'a Would>) -> Would {
        all.fold(Would::default(), |sum, one| Would {
            calls: sum.calls + one.calls,
            wait: sum.wait + one.wait,
            polls_saved: sum.polls_saved + one.polls_saved,
            overtaken: sum.overtaken + one.overtaken,
            refused: sum.refused + one.refused,
            given_up: sum.given_up + one.given_up,
            deadlocks: sum.deadlocks + one.deadlocks,
        })
    }

    pub(super) fn told(&self) -> Vec<(&'static str, LockReply)> {
        self.figures().map(|(name, count)| (name, integer(count))).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::default().plus_ms(ms)
    }

    fn tried(key: &str, connection: u64, value: &str) -> Try {
        let name = (value.len() >= NAME_MIN).then(|| value.as_bytes().into());
        Try {
            key: LockKey::new(0, key.as_bytes()),
            by: PollingCaller { connection, name },
            lease: PlainLease::Ms(60_000),
            rule: "lock:*".into(),
            queue_max: 2,
        }
    }

    fn sum(seen: &SeenTries) -> Would {
        Would::sum(seen.would.values())
    }

    #[test]
    fn tries_of_one_caller_are_one_wait_and_all_but_the_first_are_saved() {
        let mut seen = SeenTries::default();
        seen.saw(tried("k", 1, "1"), true, at(0));
        for ms in [10, 110, 210] {
            seen.saw(tried("k", 2, "1"), false, at(ms));
        }
        seen.saw(tried("k", 2, "1"), true, at(310));
        let would = sum(&seen);
        assert_eq!((would.calls, would.wait, would.polls_saved, would.overtaken), (5, 1, 3, 0));
        let waited = spread(seen.waited.as_deref().unwrap());
        assert_eq!(waited.count, 1);
        assert!(waited.max_us.abs_diff(300_000) < 5_000, "{waited:?}");
        assert!(seen.pollers.is_empty() && seen.polling == 0);
    }

    #[test]
    fn a_caller_is_known_by_a_token_on_any_connection_and_else_by_its_connection() {
        let mut seen = SeenTries::default();
        let token = "b0c1d2e3f4a5b6c7d8e9";
        seen.saw(tried("k", 1, token), false, at(0));
        seen.saw(tried("k", 2, token), false, at(1));
        assert_eq!((sum(&seen).wait, sum(&seen).polls_saved), (1, 1));
        seen.saw(tried("k", 3, "locked"), false, at(2));
        seen.saw(tried("k", 4, "locked"), false, at(3));
        assert_eq!((sum(&seen).wait, sum(&seen).refused), (3, 1), "the queue already had two waiters");
    }

    #[test]
    fn whoever_gets_the_lock_before_an_earlier_one_has_overtaken_him() {
        let mut seen = SeenTries::default();
        seen.saw(tried("k", 1, "a"), false, at(0));
        seen.saw(tried("k", 2, "b"), false, at(1));
        seen.saw(tried("k", 2, "b"), true, at(2));
        seen.saw(tried("k", 3, "c"), true, at(3));
        assert_eq!(sum(&seen).overtaken, 2);
        seen.saw(tried("k", 1, "a"), true, at(4));
        assert_eq!(sum(&seen).overtaken, 2);
    }

    #[test]
    fn a_wait_that_can_never_end_is_counted_once() {
        let mut seen = SeenTries::default();
        for (connection, key) in [(1, "a"), (2, "b"), (3, "c")] {
            seen.saw(tried(key, connection, "x"), true, at(0));
        }
        seen.saw(tried("b", 1, "x"), false, at(1));
        seen.saw(tried("c", 2, "x"), false, at(2));
        assert_eq!(sum(&seen).deadlocks, 0);
        seen.saw(tried("a", 3, "x"), false, at(3));
        seen.saw(tried("a", 3, "x"), false, at(4));
        seen.saw(tried("b", 1, "x"), false, at(5));
        assert_eq!(sum(&seen).deadlocks, 1);
        seen.saw(tried("d", 4, "x"), true, at(5));
        seen.saw(tried("d", 4, "x"), false, at(6));
        assert_eq!(sum(&seen).deadlocks, 1);
    }

    #[test]
    fn whoever_tries_no_more_has_given_up_and_memory_is_bounded() {
        let mut seen = SeenTries::default();
        for number in 0..2 * KEPT_MAX as u64 {
            seen.saw(tried(&format!("k{number}"), number, "x"), false, at(0));
        }
        assert_eq!((seen.polling, seen.pollers.len()), (KEPT_MAX, KEPT_MAX));
        seen.forget(at(GIVEN_UP_MS));
        assert_eq!((seen.polling, seen.pollers.len()), (0, 0));
        assert_eq!(sum(&seen).given_up, KEPT_MAX as u64);
        assert!(seen.wants.len() <= KEPT_MAX);
    }

    #[test]
    fn where_there_is_no_room_for_holders_those_whose_lease_is_over_go() {
        let mut seen = SeenTries::default();
        for number in 0..KEPT_MAX as u64 {
            seen.saw(tried(&format!("k{number}"), number, "x"), true, at(10 * (number % 2)));
        }
        seen.forget(at(59_999));
        assert_eq!(seen.holders.len(), KEPT_MAX);
        seen.forget(at(60_999));
        assert_eq!(seen.holders.len(), 0);
        seen.saw(tried("k", 1, "x"), true, at(61_000));
        seen.forget(at(200_000));
        assert_eq!(seen.holders.len(), 1, "there is room");
    }
}
