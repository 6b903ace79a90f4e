//! Which keys a fault can hold up, and until when. The liveness checks apply to all other keys, and to these afterwards.

use std::collections::BTreeMap;

use super::availability::{RECONNECT_US, RunId};
use super::{Key, POSITION_RETENTION_US, RECOVERY_US};

/// The one-way trips that a node needs to connect, subscribe, and read the keys that it watches.
const RESUME_TRIPS: u64 = 16;

#[derive(Debug, Clone, Copy)]
pub enum Disturbance {
    /// A node, or every node, cannot reach the master.
    Outage(Option<RunId>),
    Start(RunId),
    Stop(RunId),
}

#[derive(Debug)]
struct Period {
    /// `None` if all keys are affected. Otherwise only those that this node has in use.
    run: Option<RunId>,
    from_us: u64,
    until_us: u64,
}

#[derive(Debug)]
pub struct Disturbances {
    periods: Vec<Period>,
    /// Until when each key has been held up by a fault of a node that had it in use.
    affected_until_us: BTreeMap<Key, u64>,
    /// When each node last had a call on a key, or wrote to it.
    last_used_us: BTreeMap<RunId, BTreeMap<Key, u64>>,
    /// The keys whose queues the failover has changed. A waiter that has left may be registered again, until the leader removes it.
    restored_queues: Vec<Key>,
    recovery_until_us: u64,
    resume_us: u64,
}

impl Disturbances {
    pub fn new(max_latency_ms: u64) -> Self {
        let (periods, affected_until_us, last_used_us, restored_queues) = Default::default();
        let resume_us = RECONNECT_US + RESUME_TRIPS * (max_latency_ms + 1) * 1000;
        Disturbances { periods, affected_until_us, last_used_us, restored_queues, recovery_until_us: 0, resume_us }
    }

    /// Records a fault that lasts from now until `end_us`.
    pub fn add(&mut self, disturbance: Disturbance, now_us: u64, end_us: u64) {
        let (run, until_us) = match disturbance {
            Disturbance::Outage(run) => (run, end_us + self.resume_us),
            Disturbance::Start(run) | Disturbance::Stop(run) => (Some(run), end_us + RECOVERY_US),
        };
        self.add_period(run, now_us, until_us);
    }

    fn add_period(&mut self, run: Option<RunId>, now_us: u64, until_us: u64) {
        let used = run.and_then(|run| self.last_used_us.get(&run)).into_iter().flatten();
        for (key, _) in used.filter(|(_, used_us)| now_us < **used_us + POSITION_RETENTION_US) {
            extend(&mut self.affected_until_us, key, until_us);
        }
        self.periods.push(Period { run, from_us: now_us, until_us });
    }

    /// Records a failover or a flush, which holds up all keys until the nodes have recovered.
    pub fn on_data_loss(&mut self) {
        self.recovery_until_us = u64::MAX;
    }

    pub fn on_queue_restored(&mut self, key: &[u8]) {
        self.restored_queues.push(key.to_vec());
    }

    /// Records by when the recovery must be over.
    pub fn limit_recovery(&mut self, until_us: u64) {
        self.recovery_until_us = self.recovery_until_us.min(until_us);
    }

    /// Records that the recovery is over. A node that is still away has a round of its own to come.
    pub fn on_recovered(&mut self, now_us: u64) {
        self.limit_recovery(now_us + self.resume_us);
        for key in self.restored_queues.drain(..) {
            extend(&mut self.affected_until_us, &key, now_us + RECOVERY_US);
        }
        let late = self.periods.iter().filter(|period| period.until_us > now_us);
        for (run, until_us) in Vec::from_iter(late.filter_map(|period| Some((period.run?, period.until_us)))) {
            self.add_period(Some(run), now_us, until_us + RECOVERY_US);
        }
    }

    pub fn on_key_used(&mut self, run: RunId, key: &[u8], now_us: u64) {
        extend(self.last_used_us.entry(run).or_default(), key, now_us);
        let is_current =
            |period: &&Period| period.run == Some(run) && (period.from_us..period.until_us).contains(&now_us);
        for period in self.periods.iter().filter(is_current) {
            extend(&mut self.affected_until_us, key, period.until_us);
        }
    }

    pub fn until_us(&self, keys: &[Key]) -> u64 {
        let on_all_keys = self.periods.iter().filter(|period| period.run.is_none()).map(|period| period.until_us);
        let on_these = keys.iter().filter_map(|key| self.affected_until_us.get(key).copied());
        on_all_keys.chain(on_these).fold(self.recovery_until_us, u64::max)
    }
}

fn extend(times_us: &mut BTreeMap<Key, u64>, key: &[u8], us: u64) {
    match times_us.get_mut(key) {
        Some(known_us) => *known_us = us.max(*known_us),
        None => _ = times_us.insert(key.to_vec(), us),
    }
}

#[test]
fn the_outage_of_a_node_holds_up_only_its_keys_until_it_has_reconnected() {
    const SECOND_US: u64 = 1_000_000;
    let mut disturbances = Disturbances::new(0);
    disturbances.on_key_used(0, b"long ago", 0);
    disturbances.on_key_used(0, b"before", 9 * SECOND_US);
    disturbances.add(Disturbance::Outage(Some(0)), 10 * SECOND_US, 12 * SECOND_US);
    disturbances.on_key_used(0, b"during", 11 * SECOND_US);
    disturbances.on_key_used(1, b"elsewhere", 11 * SECOND_US);
    disturbances.on_key_used(0, b"after", 14 * SECOND_US);
    let until_s = ["long ago", "before", "during", "elsewhere", "after"]
        .map(|key| disturbances.until_us(&[key.into()]) / SECOND_US);
    assert_eq!(until_s, [0, 13, 13, 0, 0]);
}
