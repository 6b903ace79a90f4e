//! Randomized fault tests with real servers, two nodes and many clients. Each call is recorded, and the history is checked for double
//! holders, fence violations, overtaken or stuck waiters, and leftover keys. The upstream is a single server, a master with Sentinels, a
//! cluster, or a quorum.
//!
//! The tests in `chosen_seeds` run with `-- --ignored`, on whichever server a seed draws:
//!
//! - `LOCKGATE_HISTORY_SEED=n` runs one seed.
//! - `LOCKGATE_HISTORY_MINUTES=n` runs seeds for that long, starting at the given seed if both are set.
//! - `LOCKGATE_HISTORY_TOPOLOGY=cluster` selects one topology.
//!
//! `LOCKGATE_HISTORY_FILE=path` checks an existing recording, also with `-- --ignored`. `LOCKGATE_HISTORY_NO_NAMESPACE=1`
//! leaves out packet loss, which needs a network namespace.

#![allow(clippy::unwrap_used)]

mod history;

use history::check::{RunStats, check};
use history::linearizability::check_linearizability as judge_foreign;
use history::multi_server::MultiServerFault;
use history::record::{self, Topology};
use history::run::{RunConfig, delete_files, run_and_check};
use lockgate_testkit::{ServerKind, on_each_server};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The duration of a run's workload, not counting the final checks.
const RUN_DURATION: Duration = Duration::from_secs(9);
/// The number of concurrent runs. Each has two nodes, a server, and clients that mostly wait.
const CONCURRENT_RUNS: usize = 3;
const MULTI_SERVER_TOPOLOGIES: [Topology; 3] = [Topology::Sentinel, Topology::Cluster, Topology::Quorum];

fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

/// Which seeds to run.
struct Seeds {
    topology: Topology,
    seeds: Box<dyn Iterator<Item = u64> + Send>,
    /// If set, no run starts after this time, and the recordings of passing runs are deleted.
    duration: Option<Duration>,
}

impl Seeds {
    /// Returns the seeds of the regular suite that draw `server`: one for each kind of run.
    fn on_server(topology: Topology, server: ServerKind) -> Self {
        let kinds_of_run = if topology == Topology::Single { RunConfig::ALL.len() } else { ServerKind::ALL.len() };
        let seeds = (1..=kinds_of_run as u64).filter(move |seed| RunConfig::of_seed(*seed, topology).server == server);
        Self { topology, seeds: Box::new(seeds), duration: None }
    }

    fn from_env(topology: Topology) -> Self {
        let first = number_from_env("LOCKGATE_HISTORY_SEED");
        let duration = number_from_env("LOCKGATE_HISTORY_MINUTES").map(|minutes| Duration::from_secs(60 * minutes));
        let seeds: Box<dyn Iterator<Item = u64> + Send> = match (first, duration) {
            (first, Some(_)) => Box::new(first.unwrap_or(1000)..),
            (Some(seed), None) => Box::new(seed..=seed),
            (None, None) => panic!("set LOCKGATE_HISTORY_SEED or LOCKGATE_HISTORY_MINUTES"),
        };
        Self { topology, seeds, duration }
    }

    /// Runs and checks the seeds, and returns how often each kind of fault was injected.
    fn run(self) -> BTreeMap<String, usize> {
        let seeds = Mutex::new(self.seeds);
        let all = Mutex::new((0, RunStats::default(), Vec::new(), BTreeMap::new()));
        let started_at = Instant::now();
        let work = || {
            while self.duration.is_none_or(|duration| started_at.elapsed() < duration) {
                let Some(seed) = seeds.lock().unwrap().next() else { return };
                let variant = RunConfig::of_seed(seed, self.topology);
                let judged = run_and_check(seed, variant, RUN_DURATION);
                let mut all = all.lock().unwrap();
                all.0 += 1;
                match judged {
                    Ok((count, faults)) => {
                        faults.into_iter().for_each(|kind| *all.3.entry(kind).or_default() += 1);
                        all.1 += count;
                        if self.duration.is_some() {
                            delete_files(seed, variant);
                        }
                    }
                    Err(report) => {
                        eprintln!("{report}");
                        all.2.push(report);
                    }
                }
            }
        };
        std::thread::scope(|scope| {
            let at_a_time = if self.topology == Topology::Single { CONCURRENT_RUNS } else { 1 };
            for _ in 0..at_a_time {
                scope.spawn(work);
            }
        });
        let (runs, count, found, faults) = all.into_inner().unwrap();
        println!("{:?}, {runs} histories: {count:?} {faults:?}", self.topology);
        assert!(found.is_empty(), "{} of {runs} histories went wrong:\n{}", found.len(), found.join("\n"));
        assert!(count.grants > 0 && count.grants_in_all_modes > 0, "nobody was ever granted anything");
        faults
    }
}

/// Runs the topologies concurrently, because they mostly wait, and checks that each had all its faults.
fn run_topologies(topologies: impl IntoIterator<Item = Seeds>) {
    std::thread::scope(|scope| {
        for seeds in topologies {
            scope.spawn(move || {
                let topology = seeds.topology;
                let injected = seeds.run();
                for fault in MultiServerFault::all(topology) {
                    assert!(injected.contains_key(&format!("{fault:?}")), "{topology:?} never had {fault:?}");
                }
            });
        }
    });
}

on_each_server!(seeds_draw_histories_in_which_a_lock_is_a_lock);
fn seeds_draw_histories_in_which_a_lock_is_a_lock(kind: ServerKind) {
    Seeds::on_server(Topology::Single, kind).run();
}

on_each_server!(a_lock_is_a_lock_through_every_fault_on_all_topologies: redis_70, redis_86);
fn a_lock_is_a_lock_through_every_fault_on_all_topologies(kind: ServerKind) {
    run_topologies(MULTI_SERVER_TOPOLOGIES.map(|topology| Seeds::on_server(topology, kind)));
}

mod chosen_seeds {
    use super::*;

    #[test]
    #[ignore = "runs what LOCKGATE_HISTORY_SEED or LOCKGATE_HISTORY_MINUTES selects"]
    fn on_one_server() {
        Seeds::from_env(Topology::Single).run();
    }

    #[test]
    #[ignore = "runs what LOCKGATE_HISTORY_SEED or LOCKGATE_HISTORY_MINUTES selects"]
    fn on_topologies() {
        let only = std::env::var("LOCKGATE_HISTORY_TOPOLOGY").ok();
        let mut topologies = MULTI_SERVER_TOPOLOGIES.to_vec();
        topologies
            .retain(|topology| only.as_ref().is_none_or(|only| only.eq_ignore_ascii_case(&format!("{topology:?}"))));
        assert!(!topologies.is_empty(), "{only:?} is not sentinel, cluster or quorum");
        run_topologies(topologies.into_iter().map(Seeds::from_env));
    }
}

#[test]
#[ignore = "checks the recording that LOCKGATE_HISTORY_FILE names"]
fn a_recording_can_be_checked_again() {
    let file = std::env::var_os("LOCKGATE_HISTORY_FILE").expect("LOCKGATE_HISTORY_FILE names a recording");
    let history = record::load(file.as_ref());
    let (mut found, count) = check(&history);
    let (foreign, judged) = judge_foreign(&history);
    found.extend(foreign);
    println!("{count:?} {judged:?}");
    let report: Vec<String> = found.iter().map(|violation| format!("- {violation}")).collect();
    assert!(found.is_empty(), "{} violations\n{}", found.len(), report.join("\n"));
}
