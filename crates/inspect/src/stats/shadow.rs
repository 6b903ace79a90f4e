//! Shadow mode (`mode = "shadow"`): estimates from forwarded `SET NX` calls what queuing would change. It counts the calls that would have
//! waited or been refused, the polls saved, overtaken callers and deadlocks.
//!
//! Only attempts and their replies are visible here. Releases and locks taken without Lockgate are not.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use super::counters::{LatencySummary, record_in_histogram, summarize_histogram};
use hdrhistogram::Histogram;
use lockgate_core::domain::{Db, LockKey, MonotonicTime, SetNxExpiry};
use lockgate_core::locks::MIN_UNIQUE_SET_NX_BYTES;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::clock::Clock;
use lockgate_node::settings::LockKeyRule;
use lockgate_resp::commands::set_nx::SetNxArgs;
use parking_lot::Mutex;

/// A client that has not retried its `SET NX` for this long is assumed to have given up.
const POLLER_TIMEOUT_MS: u64 = 10_000;
/// Shadow mode tracks at most this many polling clients, and this many holders. Further calls are only counted.
const SHADOW_CALLERS_MAX: usize = 10_000;
const POLLER_SWEEP_INTERVAL_MS: u64 = 1000;
/// Limit on the rules that get counters of their own. The rest share one set of counters.
const SHADOW_RULE_LABELS_MAX: usize = 1000;
/// The label of the counters that the rules beyond `SHADOW_RULE_LABELS_MAX` share.
const OVERFLOW_RULE_LABEL: &str = "(others)";
const DEADLOCK_CYCLE_LEN_MAX: usize = 32;

/// Shadow mode's estimates of what would have happened if the forwarded `SET NX` calls had been queued.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShadowCounts {
    /// All forwarded `SET NX` calls, granted or not.
    pub set_nx_calls: u64,
    /// Callers that would have queued. All polls of one caller count once.
    pub would_wait: u64,
    /// Polls that queuing would have made unnecessary.
    pub polls_saved: u64,
    /// Grants to a client while another client had been polling for the lock longer.
    pub out_of_order_grants: u64,
    /// Callers that would have found the queue full (`max_queue`).
    pub would_find_queue_full: u64,
    /// Callers that never got the lock.
    pub abandoned_waits: u64,
    /// Calls that would have closed a cycle by waiting.
    pub deadlocks: u64,
}

/// One `SET NX` attempt under a rule in shadow mode.
#[derive(Debug, Clone)]
pub struct ShadowedSetNx {
    key: LockKey,
    caller: PollingCaller,
    lease: SetNxExpiry,
    rule: Arc<str>,
    max_waiters: usize,
    /// The rule would let the call wait although its connection holds a lock. Otherwise the client stays a poller, which blocks nothing.
    would_block_connection: bool,
}

/// Identifies a client across its retries of `SET NX`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PollingCaller {
    /// The connection of the latest poll.
    connection: u64,
    /// The `SET NX` value, if it is long enough to identify the client.
    unique_value: Option<Arc<[u8]>>,
}

impl PollingCaller {
    fn is_same_caller(&self, other: &PollingCaller) -> bool {
        match (&self.unique_value, &other.unique_value) {
            (Some(name), Some(others)) => name == others,
            _ => self.connection == other.connection,
        }
    }
}

#[derive(Debug)]
struct LockPoller {
    caller: PollingCaller,
    first_poll_at: MonotonicTime,
    last_poll_at: MonotonicTime,
    rule: Arc<str>,
}

#[derive(Debug)]
struct PresumedHolder {
    connection: u64,
    expires_at: Option<MonotonicTime>,
}

#[derive(Debug, Default)]
struct ShadowModeState {
    counts: BTreeMap<Arc<str>, ShadowCounts>,
    wait_histogram: Option<Box<Histogram<u64>>>,
    /// The pollers of each key, in the order of their first attempts.
    pollers: HashMap<LockKey, Vec<LockPoller>>,
    poller_count: usize,
    holders: HashMap<LockKey, PresumedHolder>,
    /// The key for which each connection would be blocked.
    awaited_keys: HashMap<u64, LockKey>,
    /// Connections that are in a deadlock that has already been counted.
    deadlocked_connections: HashSet<u64>,
    last_sweep: MonotonicTime,
}

impl ShadowModeState {
    fn record_attempt(&mut self, attempt: ShadowedSetNx, is_granted: bool, now: MonotonicTime) {
        self.drop_idle_pollers(now);
        let ShadowedSetNx { key, caller, lease, mut rule, max_waiters, would_block_connection } = attempt;
        if self.counts.len() >= SHADOW_RULE_LABELS_MAX && !self.counts.contains_key(&rule) {
            rule = OVERFLOW_RULE_LABEL.into();
        }
        let counts = self.counts.entry(rule.clone()).or_default();
        counts.set_nx_calls += 1;
        let queue = self.pollers.entry(key.clone()).or_default();
        let position = queue.iter().position(|poller| poller.caller.is_same_caller(&caller));
        let connection = caller.connection;
        let mut is_tracked = true;
        match (position, is_granted) {
            (Some(position), true) => {
                let poller = queue.remove(position);
                self.awaited_keys.remove(&poller.caller.connection);
                self.poller_count -= 1;
                counts.polls_saved += 1;
                counts.out_of_order_grants += u64::from(position > 0);
                record_in_histogram(&mut self.wait_histogram, now.micros_since(poller.first_poll_at));
            }
            (None, true) => counts.out_of_order_grants += u64::from(!queue.is_empty()),
            (Some(position), false) => {
                counts.polls_saved += 1;
                self.awaited_keys.remove(&queue[position].caller.connection);
                queue[position].last_poll_at = now;
                queue[position].caller = caller;
            }
            (None, false) => {
                counts.would_wait += 1;
                counts.would_find_queue_full += u64::from(queue.len() >= max_waiters);
                is_tracked = self.poller_count < SHADOW_CALLERS_MAX;
                if is_tracked {
                    self.poller_count += 1;
                    queue.push(LockPoller { caller, first_poll_at: now, last_poll_at: now, rule: rule.clone() });
                }
            }
        }
        if queue.is_empty() {
            self.pollers.remove(&key);
        }
        if is_granted {
            self.awaited_keys.remove(&connection);
            self.deadlocked_connections.remove(&connection);
            let expires_at = match lease {
                SetNxExpiry::AfterMs(ms) => Some(now.plus_ms(ms)),
                SetNxExpiry::AtUnixMs(_) | SetNxExpiry::Never => None,
            };
            if self.holders.len() < SHADOW_CALLERS_MAX || self.holders.contains_key(&key) {
                self.holders.insert(key, PresumedHolder { connection, expires_at });
            }
            return;
        }
        if !would_block_connection {
            return;
        }
        let cycle = self.find_deadlock_cycle(&key, connection, now);
        if !cycle.is_empty() && !cycle.iter().any(|one| self.deadlocked_connections.contains(one)) {
            self.deadlocked_connections.extend(cycle);
            self.counts.entry(rule).or_default().deadlocks += 1;
        }
        if is_tracked {
            self.awaited_keys.insert(connection, key);
        }
    }

    /// The connections in the cycle that `connection` closes by waiting for `key`. Empty if there is no cycle.
    fn find_deadlock_cycle(&self, key: &LockKey, connection: u64, now: MonotonicTime) -> Vec<u64> {
        let holder = |key: &LockKey| {
            let holder = self.holders.get(key)?;
            holder.expires_at.is_none_or(|until| now < until).then_some(holder.connection)
        };
        let mut cycle = vec![connection];
        let mut next = holder(key);
        while let Some(waiting) = next.filter(|next| !cycle.contains(next) && cycle.len() < DEADLOCK_CYCLE_LEN_MAX) {
            cycle.push(waiting);
            next = self.awaited_keys.get(&waiting).and_then(holder);
        }
        // A connection that polls for a lock that it holds itself is not counted as a deadlock.
        let is_closed = cycle.len() > 1 && next == Some(connection);
        if is_closed { cycle } else { Vec::new() }
    }

    /// Drops idle pollers, and expired holders if the table is full.
    fn drop_idle_pollers(&mut self, now: MonotonicTime) {
        if now < self.last_sweep.plus_ms(POLLER_SWEEP_INTERVAL_MS) {
            return;
        }
        self.last_sweep = now;
        let ShadowModeState { counts, pollers, poller_count, awaited_keys, holders, deadlocked_connections, .. } = self;
        pollers.retain(|_, queue| {
            for poller in queue.extract_if(.., |poller| poller.last_poll_at.plus_ms(POLLER_TIMEOUT_MS) <= now) {
                *poller_count -= 1;
                awaited_keys.remove(&poller.caller.connection);
                deadlocked_connections.remove(&poller.caller.connection);
                counts.entry(poller.rule).or_default().abandoned_waits += 1;
            }
            !queue.is_empty()
        });
        if holders.len() >= SHADOW_CALLERS_MAX {
            holders.retain(|_, holder| holder.expires_at.is_some_and(|until| now < until));
        }
    }
}

pub struct ShadowModeEstimator {
    state: Mutex<ShadowModeState>,
    clock: Clock,
    wait_queues: Arc<WaitQueues>,
}

impl ShadowModeEstimator {
    pub(crate) fn new(clock: Clock, wait_queues: Arc<WaitQueues>) -> Self {
        ShadowModeEstimator { state: Mutex::default(), clock, wait_queues }
    }

    /// Captures a `SET NX` or known lock script before it is forwarded, so that its reply can be counted under the shadow-mode `rule`.
    pub fn begin_set_nx(&self, rule: &LockKeyRule, call: &SetNxArgs<'_>, db: Db, connection: u64) -> ShadowedSetNx {
        let unique_value = (call.value.len() >= MIN_UNIQUE_SET_NX_BYTES).then(|| call.value.into());
        let max_waiters = rule.max_waiters.map_or_else(|| self.wait_queues.max_waiters_per_key(), |max| max as usize);
        let key = LockKey::from_shared_name(db, call.key.into());
        let caller = PollingCaller { connection, unique_value };
        let would_block_connection = rule.set_nx_wait_ms > 0 && rule.wait_while_holding;
        ShadowedSetNx { key, caller, lease: call.lease, rule: rule.name.clone(), max_waiters, would_block_connection }
    }

    /// Records the upstream's answer to `attempt`.
    pub fn record_set_nx_reply(&self, attempt: ShadowedSetNx, is_granted: bool) {
        self.state.lock().record_attempt(attempt, is_granted, self.clock.now());
    }

    /// The counts for each rule, and the time that successful pollers took to get their locks.
    pub(crate) fn estimates(&self) -> (BTreeMap<Arc<str>, ShadowCounts>, LatencySummary) {
        let mut state = self.state.lock();
        state.drop_idle_pollers(self.clock.now());
        (state.counts.clone(), state.wait_histogram.as_deref().map(summarize_histogram).unwrap_or_default())
    }
}

impl ShadowCounts {
    /// The counts with their names in replies and metrics.
    pub fn named_counts(&self) -> [(&'static str, u64); 7] {
        [
            ("calls", self.set_nx_calls),
            ("would_wait", self.would_wait),
            ("polls_saved", self.polls_saved),
            ("overtaken", self.out_of_order_grants),
            ("would_be_refused", self.would_find_queue_full),
            ("given_up", self.abandoned_waits),
            ("deadlocks", self.deadlocks),
        ]
    }

    pub fn sum<'a>(all: impl Iterator<Item = &'a ShadowCounts>) -> ShadowCounts {
        all.fold(ShadowCounts::default(), |sum, one| ShadowCounts {
            set_nx_calls: sum.set_nx_calls + one.set_nx_calls,
            would_wait: sum.would_wait + one.would_wait,
            polls_saved: sum.polls_saved + one.polls_saved,
            out_of_order_grants: sum.out_of_order_grants + one.out_of_order_grants,
            would_find_queue_full: sum.would_find_queue_full + one.would_find_queue_full,
            abandoned_waits: sum.abandoned_waits + one.abandoned_waits,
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

    fn attempt(key: &str, connection: u64, value: &str) -> ShadowedSetNx {
        let unique_value = (value.len() >= MIN_UNIQUE_SET_NX_BYTES).then(|| value.as_bytes().into());
        ShadowedSetNx {
            key: LockKey::new(0, key.as_bytes()),
            caller: PollingCaller { connection, unique_value },
            lease: SetNxExpiry::AfterMs(60_000),
            rule: "lock:*".into(),
            max_waiters: 2,
            would_block_connection: true,
        }
    }

    fn sum(state: &ShadowModeState) -> ShadowCounts {
        ShadowCounts::sum(state.counts.values())
    }

    #[test]
    fn repeated_polls_count_as_one_wait() {
        let mut state = ShadowModeState::default();
        state.record_attempt(attempt("k", 1, "1"), true, at(0));
        for ms in [10, 110, 210] {
            state.record_attempt(attempt("k", 2, "1"), false, at(ms));
        }
        state.record_attempt(attempt("k", 2, "1"), true, at(310));
        let counts = sum(&state);
        assert_eq!(
            (counts.set_nx_calls, counts.would_wait, counts.polls_saved, counts.out_of_order_grants),
            (5, 1, 3, 0)
        );
        let waited = summarize_histogram(state.wait_histogram.as_deref().unwrap());
        assert_eq!(waited.count, 1);
        assert!(waited.max_us.abs_diff(300_000) < 5_000, "{waited:?}");
        assert!(state.pollers.is_empty() && state.poller_count == 0);
    }

    #[test]
    fn a_caller_is_known_by_a_token_on_any_connection_and_else_by_its_connection() {
        let mut state = ShadowModeState::default();
        let token = "b0c1d2e3f4a5b6c7d8e9";
        state.record_attempt(attempt("k", 1, token), false, at(0));
        state.record_attempt(attempt("k", 2, token), false, at(1));
        assert_eq!((sum(&state).would_wait, sum(&state).polls_saved), (1, 1));
        state.record_attempt(attempt("k", 3, "locked"), false, at(2));
        state.record_attempt(attempt("k", 4, "locked"), false, at(3));
        assert_eq!(
            (sum(&state).would_wait, sum(&state).would_find_queue_full),
            (3, 1),
            "the queue already had two waiters"
        );
    }

    #[test]
    fn a_grant_ahead_of_an_earlier_poller_counts_as_overtaking() {
        let mut state = ShadowModeState::default();
        state.record_attempt(attempt("k", 1, "a"), false, at(0));
        state.record_attempt(attempt("k", 2, "b"), false, at(1));
        state.record_attempt(attempt("k", 2, "b"), true, at(2));
        state.record_attempt(attempt("k", 3, "c"), true, at(3));
        assert_eq!(sum(&state).out_of_order_grants, 2);
        state.record_attempt(attempt("k", 1, "a"), true, at(4));
        assert_eq!(sum(&state).out_of_order_grants, 2);
    }

    #[test]
    fn a_wait_that_can_never_end_is_counted_once() {
        let mut state = ShadowModeState::default();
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
        let mut state = ShadowModeState::default();
        for number in 0..2 * SHADOW_CALLERS_MAX as u64 {
            state.record_attempt(attempt(&format!("k{number}"), number, "x"), false, at(0));
        }
        assert_eq!((state.poller_count, state.pollers.len()), (SHADOW_CALLERS_MAX, SHADOW_CALLERS_MAX));
        state.drop_idle_pollers(at(POLLER_TIMEOUT_MS));
        assert_eq!((state.poller_count, state.pollers.len()), (0, 0));
        assert_eq!(sum(&state).abandoned_waits, SHADOW_CALLERS_MAX as u64);
        assert!(state.awaited_keys.len() <= SHADOW_CALLERS_MAX);
    }

    #[test]
    fn expired_holders_are_evicted_when_full() {
        let mut state = ShadowModeState::default();
        for number in 0..SHADOW_CALLERS_MAX as u64 {
            state.record_attempt(attempt(&format!("k{number}"), number, "x"), true, at(10 * (number % 2)));
        }
        state.drop_idle_pollers(at(59_999));
        assert_eq!(state.holders.len(), SHADOW_CALLERS_MAX);
        state.drop_idle_pollers(at(60_999));
        assert_eq!(state.holders.len(), 0);
        state.record_attempt(attempt("k", 1, "x"), true, at(61_000));
        state.drop_idle_pollers(at(200_000));
        assert_eq!(state.holders.len(), 1, "there is room");
    }
}
