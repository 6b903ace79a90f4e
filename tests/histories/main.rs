//! Randomized fault tests with real servers, two nodes and many clients. Each call is recorded, and the history is checked for double
//! holders, fence violations, overtaken or stuck waiters, and leftover keys. The upstream is a single server, a master with Sentinels, a
//! cluster, or a quorum.
//!
//! - `LOCKGATE_HISTORY_SEED=n` runs one seed.
//! - `LOCKGATE_HISTORY_MINUTES=n` runs seeds for that long, starting at the given seed if both are set.
//! - `LOCKGATE_HISTORY_FILE=path` checks an existing recording, with `-- --ignored`.
//! - `LOCKGATE_HISTORY_NO_NAMESPACE=1` leaves out packet loss, which needs a network namespace.

#![allow(clippy::unwrap_used)]

mod history;

use history::check::{RunStats, check};
use history::linearizability::check_linearizability as judge_foreign;
use history::multi_server::MultiServerFault;
use history::record::{self, Topology};
use history::run::{RunConfig, delete_files, run_and_check};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The duration of a run's workload, not counting the final checks.
const RUN_DURATION: Duration = Duration::from_secs(9);
/// The number of concurrent runs. Each has two nodes, a server, and clients that mostly wait.
const CONCURRENT_RUNS: usize = 3;

fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

/// Which seeds to run.
struct Seeds {
    topology: Topology,
    first: u64,
    /// The number of seeds to run.
    count: u64,
    /// If set, seeds run for this long instead, and the recordings of passing runs are deleted.
    duration: Option<Duration>,
}

impl Seeds {
    fn from_env(topology: Topology) -> Self {
        let (seed, minutes) = (number_from_env("LOCKGATE_HISTORY_SEED"), number_from_env("LOCKGATE_HISTORY_MINUTES"));
        let duration = minutes.map(|minutes| Duration::from_secs(60 * minutes));
        match seed {
            Some(first) => Self { topology, first, count: 1, duration },
            None if duration.is_some() => Self { topology, first: 1000, count: 1, duration },
            None if topology != Topology::Single => Self { topology, first: 1, count: 1, duration },
            None => Self { topology, first: 1, count: RunConfig::ALL.len() as u64, duration },
        }
    }

    /// Runs and checks the seeds, and returns how often each kind of fault was injected.
    fn run(&self) -> BTreeMap<String, usize> {
        let (next, all) =
            (AtomicU64::new(self.first), Mutex::new((0, RunStats::default(), Vec::new(), BTreeMap::new())));
        let started_at = Instant::now();
        let work = || {
            loop {
                let seed = next.fetch_add(1, Ordering::SeqCst);
                if self.duration.map_or(seed >= self.first + self.count, |duration| started_at.elapsed() >= duration) {
                    return;
                }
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

#[test]
fn seeds_draw_histories_in_which_a_lock_is_a_lock() {
    Seeds::from_env(Topology::Single).run();
}

/// The topologies run concurrently because they mostly wait. `LOCKGATE_HISTORY_TOPOLOGY=cluster` selects one.
#[test]
fn a_lock_is_a_lock_through_every_fault_on_all_topologies() {
    let only = std::env::var("LOCKGATE_HISTORY_TOPOLOGY").ok();
    let mut topologies = vec![Topology::Sentinel, Topology::Cluster, Topology::Quorum];
    topologies.retain(|topology| only.as_ref().is_none_or(|only| only.eq_ignore_ascii_case(&format!("{topology:?}"))));
    assert!(!topologies.is_empty(), "{only:?} is not sentinel, cluster or quorum");
    std::thread::scope(|scope| {
        for topology in topologies {
            scope.spawn(move || {
                let injected = Seeds::from_env(topology).run();
                for fault in MultiServerFault::all(topology) {
                    assert!(injected.contains_key(&format!("{fault:?}")), "{topology:?} never had {fault:?}");
                }
            });
        }
    });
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
