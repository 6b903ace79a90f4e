//! Runs a range of seeds on all cores.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use crate::env::env_number;

/// A broken build fails on nearly every seed, so a test ends after this many, or after `LOCKGATE_FAILURES_MAX`.
const DEFAULT_FAILURES_MAX: u64 = 20;

/// `run_count` seeds of the kind that begins at `kind`, from `LOCKGATE_FIRST_SEED`.
pub fn seed_range(kind: u64, run_count: u64) -> Range<u64> {
    let first = kind + env_number("LOCKGATE_FIRST_SEED").unwrap_or(0);
    first..first + run_count
}

/// How many runs a test makes: `LOCKGATE_RUNS`, or else `default`.
pub fn run_count(default: u64) -> u64 {
    env_number("LOCKGATE_RUNS").unwrap_or(default)
}

/// Whether the tests make their default runs, of which they also check the totals.
pub fn are_default_runs() -> bool {
    env_number("LOCKGATE_RUNS").is_none() && env_number("LOCKGATE_FIRST_SEED").is_none()
}

/// Merges the results of `run` for each of `seeds`, and panics if any fails. `replay` is the test that prints a trace.
pub fn run_each<T: Send, Sum: Default + Send>(
    seeds: Range<u64>,
    replay: &str,
    run: impl Fn(u64) -> T + Sync,
    merge: impl Fn(&mut Sum, T) + Sync,
) -> Sum {
    println!("seeds {seeds:?}");
    let failures_max = env_number("LOCKGATE_FAILURES_MAX").unwrap_or(DEFAULT_FAILURES_MAX).max(1);
    let state = Mutex::new((seeds, Sum::default(), Vec::new()));
    let lock = || state.lock().expect("no run holds the lock");
    let next_seed = || {
        let (seeds, _, failed) = &mut *lock();
        seeds.next().filter(|_| (failed.len() as u64) < failures_max)
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, std::num::NonZero::get) {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    match catch_unwind(AssertUnwindSafe(|| run(seed))) {
                        Ok(result) => merge(&mut lock().1, result),
                        Err(_) => lock().2.push(seed),
                    }
                }
            });
        }
    });
    let (_, sum, mut failed) = state.into_inner().expect("no run holds the lock");
    failed.sort_unstable();
    assert!(
        failed.is_empty(),
        "seeds {failed:?} failed; LOCKGATE_SEED=n cargo test -p lockgate-sim {replay} -- --ignored --nocapture prints a trace"
    );
    sum
}
