//! Shadow mode (`mode = "shadow"`): estimates from forwarded `SET NX` calls what queuing would change. It counts the calls that would have
//! waited or been refused, the polls saved, overtaken callers and deadlocks.
//!
//! Only attempts and their replies are visible here. Releases and locks taken without Lockgate are not.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use hdrhistogram::Histogram;
use lockgate_core::domain::{Db, LockKey, MonotonicTime, SetNxExpiry};
use lockgate_core::locks::MIN_UNIQUE_VALUE_BYTES;
use lockgate_resp::commands::set_nx::SetNxArgs;
use parking_lot::Mutex;

use super::counters::{LatencySummary, record, summarize};
use crate::settings::Rule;
use crate::shared::Shared;

/// A client that has not retried its `SET NX` for this long is assumed to have given up.
const POLLER_TIMEOUT_MS: u64 = 10_000;
/// Shadow mode tracks at most this many polling clients, and this many holders. Further calls are only counted.
const TRACKED_MAX: usize = 10_000;
const SWEEP_EVERY_MS: u64 = 1000;
/// Limit on the rules that get counters of their own. The rest share one set of counters.
const RULES_MAX: usize = 1000;
/// The label of the counters that the rules beyond `SHADOW_RULE_LABELS_MAX` share.
const OTHERS: &str = "(others)";
const CYCLE_MAX: usize = 32;

/// Shadow mode's estimates of what would have happened if the forwarded `SET NX` calls had been queued.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShadowCounts {
    /// All forwarded `SET NX` calls, granted or not.
    pub calls: u64,
    /// Callers that would have queued. All polls of one caller count once.
    pub would_wait: u64,
    /// Polls that queuing would have made unnecessary.
    pub polls_saved: u64,
    /// Grants to a client while another client had been polling for the lock longer.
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
pub struct ShadowAttempt {
    key: LockKey,
    by: PollingCaller,
    lease: SetNxExpiry,
    rule: Arc<str>,
    queue_max: usize,
}

/// Identifies a client across its retries of `SET NX`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PollingCaller {
    /// The connection of the latest poll.
    connection: u64,
    /// The `SET NX` value, if it is long enough to identify the client.
    name: Option<Arc<[u8]>>,
}

impl PollingCaller {
    fn is_same_caller(&self, other: &PollingCaller) -> bool {
        match (&self.name, &other.name) {
            (Some(name), Some(others)) => name == others,
            _ => self.connection == other.connection,
        }
    }
}

#[derive(Debug)]
struct Poller {
    by: PollingCaller,
    since: MonotonicTime,
    last: MonotonicTime,
    rule: Arc<str>,
}

#[derive(Debug)]
struct Holder {
    connection: u64,
    until: Option<MonotonicTime>,
}

#[derive(Debug, Default)]
struct ShadowState {
    counts: BTreeMap<Arc<str>, ShadowCounts>,
    waited: Option<Box<Histogram<u64>>>,
    /// The pollers of each key, in the order of their first attempts.
    pollers: HashMap<LockKey, Vec<Poller>>,
    poller_count: usize,
    holders: HashMap<LockKey, Holder>,
    /// The key that each connection last polled for.
    awaited_keys: HashMap<u64, LockKey>,
    /// Connections that are in a deadlock that has already been counted.
    deadlocked: HashSet<u64>,
    last_sweep: MonotonicTime,
}

impl ShadowState {
    fn record_attempt(&mut self, attempt: ShadowAttempt, is_granted: bool, now: MonotonicTime) {
        self.sweep(now);
        let ShadowAttempt { key, by, lease, mut rule, queue_max } = attempt;
        if self.counts.len() >= RULES_MAX && !self.counts.contains_key(&rule) {
            rule = OTHERS.into();
        }
        let counts = self.counts.entry(rule.clone()).or_default();
        counts.calls += 1;
        let queue = self.pollers.entry(key.clone()).or_default();
        let position = queue.iter().position(|poller| poller.by.is_same_caller(&by));
        let (connection, mut is_tracked) = (by.connection, true);
        match (position, is_granted) {
            (Some(position), true) => {
                let poller = queue.remove(position);
                self.awaited_keys.remove(&poller.by.connection);
                self.poller_count -= 1;
                counts.polls_saved += 1;
                counts.overtaken += u64::from(position > 0);
                record(&mut self.waited, now.since_us(poller.since));
            }
            (None, true) => counts.overtaken += u64::from(!queue.is_empty()),
            (Some(position), false) => {
                counts.polls_saved += 1;
                self.awaited_keys.remove(&queue[position].by.connection);
                (queue[position].last, queue[position].by) = (now, by);
            }
            (None, false) => {
                counts.would_wait += 1;
                counts.refused += u64::from(queue.len() >= queue_max);
                is_tracked = self.poller_count < TRACKED_MAX;
                if is_tracked {
                    self.poller_count += 1;
                    queue.push(Poller { by, since: now, last: now, rule: rule.clone() });
                }
            }
        }
        if queue.is_empty() {
            self.pollers.remove(&key);
        }
        if is_granted {
            self.awaited_keys.remove(&connection);
            self.deadlocked.remove(&connection);
            let until = match lease {
                SetNxExpiry::AfterMs(ms) => Some(now.plus_ms(ms)),
                SetNxExpiry::AtUnixMs(_) | SetNxExpiry::Never => None,
            };
            if self.holders.len() < TRACKED_MAX || self.holders.contains_key(&key) {
                self.holders.insert(key, Holder { connection, until });
            }
            return;
        }
        let cycle = self.cycle(&key, connection, now);
        if !cycle.is_empty() && !cycle.iter().any(|one| self.deadlocked.contains(one)) {
            self.deadlocked.extend(cycle);
            self.counts.entry(rule).or_default().deadlocks += 1;
        }
        if is_tracked {
            self.awaited_keys.insert(connection, key);
        }
    }

    /// The connections in the cycle that `connection` closes by waiting for `key`. Empty if there is no cycle.
    fn cycle(&self, key: &LockKey, connection: u64, now: MonotonicTime) -> Vec<u64> {
        let holder = |key: &LockKey| {
            let holder = self.holders.get(key)?;
            holder.until.is_none_or(|until| now < until).then_some(holder.connection)
        };
        let mut cycle = vec![connection];
        let mut next = holder(key);
        while let Some(waiting) = next.filter(|next| !cycle.contains(next) && cycle.len() < CYCLE_MAX) {
            cycle.push(waiting);
            next = self.awaited_keys.get(&waiting).and_then(holder);
        }
        // A connection that polls for a lock that it holds itself is not counted as a deadlock.
        let is_closed = cycle.len() > 1 && next == Some(connection);
        if is_closed { cycle } else { Vec::new() }
    }

    /// Drops idle pollers, and expired holders if the table is full.
    fn sweep(&mut self, now: MonotonicTime) {
        if now < self.last_sweep.plus_ms(SWEEP_EVERY_MS) {
            return;
        }
        self.last_sweep = now;
        let ShadowState { counts, pollers, poller_count, awaited_keys, holders, deadlocked, .. } = self;
        pollers.retain(|_, queue| {
            for poller in queue.extract_if(.., |poller| poller.last.plus_ms(POLLER_TIMEOUT_MS) <= now) {
                *poller_count -= 1;
                awaited_keys.remove(&poller.by.connection);
                deadlocked.remove(&poller.by.connection);
                counts.entry(poller.rule).or_default().given_up += 1;
            }
            !queue.is_empty()
        });
        if holders.len() >= TRACKED_MAX {
            holders.retain(|_, holder| holder.until.is_some_and(|until| now < until));
        }
    }
}

pub struct Shadow {
    state: Mutex<ShadowState>,
    shared: Arc<Shared>,
}

impl Shadow {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Shadow { state: Mutex::default(), shared }
    }

    /// Captures a `SET NX` or known lock script before it is forwarded, so that its reply can be counted under the shadow-mode `rule`.
    pub fn begin_shadow_attempt(&self, rule: &Rule, call: &SetNxArgs<'_>, db: Db, connection: u64) -> ShadowAttempt {
        let name = (call.value.len() >= MIN_UNIQUE_VALUE_BYTES).then(|| call.value.into());
        let queue_max = rule.queue_max.map_or_else(|| self.shared.shards.waiting_max(), |max| max as usize);
        let (key, by) = (LockKey::from_shared_name(db, call.key.into()), PollingCaller { connection, name });
        ShadowAttempt { key, by, lease: call.lease, rule: rule.name.clone(), queue_max }
    }

    /// Records the upstream's answer to `attempt`.
    pub fn record_shadow_attempt(&self, attempt: ShadowAttempt, is_granted: bool) {
        self.state.lock().record_attempt(attempt, is_granted, self.shared.now());
    }

    /// The counts for each rule, and the time that successful pollers took to get their locks.
    pub(crate) fn shadow_stats(&self) -> (BTreeMap<Arc<str>, ShadowCounts>, LatencySummary) {
        let mut state = self.state.lock();
        state.sweep(self.shared.now());
        (state.counts.clone(), state.waited.as_deref().map(summarize).unwrap_or_default())
    }
}

impl ShadowCounts {
    /// The counts with their names in replies and metrics.
    pub fn named_counts(&self) -> [(&'static str, u64); 7] {
        [
            ("calls", self.calls),
            ("would_wait", self.would_wait),
            ("polls_saved", self.polls_saved),
            ("overtaken", self.overtaken),
            ("would_be_refused", self.refused),
            ("given_up", self.given_up),
            ("deadlocks", self.deadlocks),
        ]
    }

    pub fn sum<'a>(all: impl Iterator<Item = &'a ShadowCounts>) -> ShadowCounts {
        all.fold(ShadowCounts::default(), |sum, one| ShadowCounts {
            calls: sum.calls + one.calls,
            would_wait: sum.would_wait + one.would_wait,
            polls_saved: sum.polls_saved + one.polls_saved,
            overtaken: sum.overtaken + one.overtaken,
            refused: sum.refused + one.refused,
            given_up: sum.given_up + one.given_up,
            deadlocks: sum.deadlocks + one.deadlocks,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::default().plus_ms(ms)
    }

    fn attempt(key: &str, connection: u64, value: &str) -> ShadowAttempt {
        let name = (value.len() >= MIN_UNIQUE_VALUE_BYTES).then(|| value.as_bytes().into());
        ShadowAttempt {
            key: LockKey::new(0, key.as_bytes()),
            by: PollingCaller { connection, name },
            lease: SetNxExpiry::AfterMs(60_000),
            rule: "lock:*".into(),
            queue_max: 2,
        }
    }

    fn sum(state: &ShadowState) -> ShadowCounts {
        ShadowCounts::sum(state.counts.values())
    }

    #[test]
    fn repeated_polls_count_as_one_wait() {
        let mut state = ShadowState::default();
        state.record_attempt(attempt("k", 1, "1"), true, at(0));
        for ms in [10, 110, 210] {
            state.record_attempt(attempt("k", 2, "1"), false, at(ms));
        }
        state.record_attempt(attempt("k", 2, "1"), true, at(310));
        let counts = sum(&state);
        assert_eq!((counts.calls, counts.would_wait, counts.polls_saved, counts.overtaken), (5, 1, 3, 0));
        let waited = summarize(state.waited.as_deref().unwrap());
        assert_eq!(waited.count, 1);
        assert!(waited.max_us.abs_diff(300_000) < 5_000, "{waited:?}");
        assert!(state.pollers.is_empty() && state.poller_count == 0);
    }

    #[test]
    fn a_caller_is_known_by_a_token_on_any_connection_and_else_by_its_connection() {
        let mut state = ShadowState::default();
        let token = "b0c1d2e3f4a5b6c7d8e9";
        state.record_attempt(attempt("k", 1, token), false, at(0));
        state.record_attempt(attempt("k", 2, token), false, at(1));
        assert_eq!((sum(&state).would_wait, sum(&state).polls_saved), (1, 1));
        state.record_attempt(attempt("k", 3, "locked"), false, at(2));
        state.record_attempt(attempt("k", 4, "locked"), false, at(3));
        assert_eq!((sum(&state).would_wait, sum(&state).refused), (3, 1), "the queue already had two waiters");
    }

    #[test]
    fn a_grant_ahead_of_an_earlier_poller_counts_as_overtaking() {
        let mut state = ShadowState::default();
        state.record_attempt(attempt("k", 1, "a"), false, at(0));
        state.record_attempt(attempt("k", 2, "b"), false, at(1));
        state.record_attempt(attempt("k", 2, "b"), true, at(2));
        state.record_attempt(attempt("k", 3, "c"), true, at(3));
        assert_eq!(sum(&state).overtaken, 2);
        state.record_attempt(attempt("k", 1, "a"), true, at(4));
        assert_eq!(sum(&state).overtaken, 2);
    }

    #[test]
    fn a_wait_that_can_never_end_is_counted_once() {
        let mut state = ShadowState::default();
        for (connection, key) in [(1, "a"), (2, "b"), (3, "c")] {
            state.record_attempt(attempt(key, connection, "x"), true, at(0));
        }
        state.record_attempt(attempt("b", 1, "x"), false, at(1));
        state.record_attempt(attempt("c", 2, "x"), false, at(2));
        assert_eq!(sum(&state).deadlocks, 0);
        state.record_attempt(attempt("a", 3, "x"), false, at(3));
        state.record_attempt(attempt("a", 3, "x"), false, at(4));
        state.record_attempt(attempt("b", 1, "x"), false, at(5));
        assert_eq!(sum(&state).deadlocks, 1);
        state.record_attempt(attempt("d", 4, "x"), true, at(5));
        state.record_attempt(attempt("d", 4, "x"), false, at(6));
        assert_eq!(sum(&state).deadlocks, 1);
    }

    #[test]
    fn idle_pollers_time_out_and_memory_is_bounded() {
        let mut state = ShadowState::default();
        for number in 0..2 * TRACKED_MAX as u64 {
            state.record_attempt(attempt(&format!("k{number}"), number, "x"), false, at(0));
        }
        assert_eq!((state.poller_count, state.pollers.len()), (TRACKED_MAX, TRACKED_MAX));
        state.sweep(at(POLLER_TIMEOUT_MS));
        assert_eq!((state.poller_count, state.pollers.len()), (0, 0));
        assert_eq!(sum(&state).given_up, TRACKED_MAX as u64);
        assert!(state.awaited_keys.len() <= TRACKED_MAX);
    }

    #[test]
    fn expired_holders_are_evicted_when_full() {
        let mut state = ShadowState::default();
        for number in 0..TRACKED_MAX as u64 {
            state.record_attempt(attempt(&format!("k{number}"), number, "x"), true, at(10 * (number % 2)));
        }
        state.sweep(at(59_999));
        assert_eq!(state.holders.len(), TRACKED_MAX);
        state.sweep(at(60_999));
        assert_eq!(state.holders.len(), 0);
        state.record_attempt(attempt("k", 1, "x"), true, at(61_000));
        state.sweep(at(200_000));
        assert_eq!(state.holders.len(), 1, "there is room");
    }
}
