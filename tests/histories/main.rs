//! Randomized fault tests with real servers, two nodes and many clients. Each call is recorded, and the history is checked for double
//! holders, fence violations, overtaken or stuck waiters, and leftover keys. The upstream is a single server, a master with Sentinels, a
//! cluster, or a quorum.
//!
//! - `LOCKGATE_HISTORY_SEED=n` runs one seed.
//! - `LOCKGATE_HISTORY_MINUTES=n` runs seeds for that long, starting at the given seed if both are set.
//! - `LOCKGATE_HISTORY_FILE=path` checks an existing recording.

#![allow(clippy::unwrap_used)]

mod history;

use history::check::{Count, check};
use history::fleet::Trouble;
use history::foreign::judge as judge_foreign;
use history::record::{self, Topology};
use history::run::{Variant, forget, judge};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The duration of a run's workload, not counting the final checks.
const LASTS: Duration = Duration::from_secs(9);
/// The number of concurrent runs. Each has two nodes, a server, and clients that mostly wait.
const AT_A_TIME: usize = 3;

fn number(name: &str) -> Option<u64> {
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
    lasts: Option<Duration>,
}

impl Seeds {
    fn wanted(topology: Topology) -> Self {
        let (seed, minutes) = (number("LOCKGATE_HISTORY_SEED"), number("LOCKGATE_HISTORY_MINUTES"));
        let lasts = minutes.map(|minutes| Duration::from_secs(60 * minutes));
        match seed {
            Some(first) => Self { topology, first, count: 1, lasts },
            None if lasts.is_some() => Self { topology, first: 1000, count: 1, lasts },
            None if topology != Topology::Single => Self { topology, first: 1, count: 1, lasts },
            None => Self { topology, first: 1, count: Variant::ALL.len() as u64, lasts },
        }
    }

    /// Runs and checks the seeds, and returns how often each kind of fault was injected.
    fn run(&self) -> BTreeMap<String, usize> {
        let (next, all) = (AtomicU64::new(self.first), Mutex::new((0, Count::default(), Vec::new(), BTreeMap::new())));
        let began = Instant::now();
        let work = || {
            loop {
                let seed = next.fetch_add(1, Ordering::SeqCst);
                if self.lasts.map_or(seed >= self.first + self.count, |lasts| began.elapsed() >= lasts) {
                    return;
                }
                let variant = Variant::of_seed(seed, self.topology);
                let judged = judge(seed, variant, LASTS);
                let mut all = all.lock().unwrap();
                all.0 += 1;
                match judged {
                    Ok((count, faults)) => {
                        faults.into_iter().for_each(|kind| *all.3.entry(kind).or_default() += 1);
                        all.1 += count;
                        if self.lasts.is_some() {
                            forget(seed, variant);
                        }
                    }
                    Err(story) => {
                        eprintln!("{story}");
                        all.2.push(story);
                    }
                }
            }
        };
        std::thread::scope(|scope| {
            let at_a_time = if self.topology == Topology::Single { AT_A_TIME } else { 1 };
            for _ in 0..at_a_time {
                scope.spawn(work);
            }
        });
        let (runs, count, found, faults) = all.into_inner().unwrap();
        println!("{:?}, {runs} histories: {count:?} {faults:?}", self.topology);
        assert!(found.is_empty(), "{} of {runs} histories went wrong:\n{}", found.len(), found.join("\n"));
        assert!(count.grants > 0, "nobody was ever granted anything");
        faults
    }
}

#[test]
fn seeds_draw_histories_in_which_a_lock_is_a_lock() {
    Seeds::wanted(Topology::Single).run();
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
                let played = Seeds::wanted(topology).run();
                for trouble in Trouble::all(topology) {
                    assert!(played.contains_key(&format!("{trouble:?}")), "{topology:?} never had {trouble:?}");
                }
            });
        }
    });
}

#[test]
fn a_recording_can_be_checked_again() {
    let Some(file) = std::env::var_os("LOCKGATE_HISTORY_FILE") else { return };
    let history = record::load(file.as_ref());
    let (mut found, count) = check(&history);
    let (foreign, judged) = judge_foreign(&history);
    found.extend(foreign);
    println!("{count:?} {judged:?}");
    let story: Vec<String> = found.iter().map(|violation| format!("- {violation}")).collect();
    assert!(found.is_empty(), "{} violations\n{}", found.len(), story.join("\n"));
}
