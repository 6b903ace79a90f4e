//! Runs every fuzz target on its corpus in `fuzz/corpus/` and on seeded mutations of it. `cargo fuzz` extends the corpus (see
//! docs/testing/fuzzing.md).

// The lookup by name is only used by `cargo fuzz`.
#[allow(dead_code)]
#[path = "../../fuzz/src/lib.rs"]
mod targets;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::scanner_common::{Dice, number_from_env};
use targets::Target;

/// The number of panics in any thread, including those that Lockgate recovers from.
static FAULTS: AtomicUsize = AtomicUsize::new(0);

fn corpus(target: &Target) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target.name);
    let mut files: Vec<_> = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files.iter().map(|file| std::fs::read(file).unwrap()).collect()
}

#[track_caller]
fn holds(target: &Target, data: &[u8], story: &str) {
    let outcome = catch_unwind(AssertUnwindSafe(|| (target.check)(data)));
    let faults = FAULTS.load(Ordering::SeqCst);
    assert!(outcome.is_ok() && faults == 0, "{} {story}: b\"{}\"", target.name, data.escape_ascii());
}

/// How long each target runs on mutated input, unless `FUZZ_SECONDS` is set.
const SECONDS: u64 = 2;

fn plays(target: &Target) {
    let known = corpus(target);
    known.iter().for_each(|data| holds(target, data, "in the corpus"));
    let (mut dice, seed) = Dice::seeded();
    let until = Instant::now() + Duration::from_secs(number_from_env("FUZZ_SECONDS").unwrap_or(SECONDS));
    let mut round = 0;
    while Instant::now() < until {
        let mut data = dice.pick(&known).clone();
        for _ in 0..=dice.below(4) {
            dice.mutate(&mut data);
        }
        holds(target, &data, &format!("seed {seed}, round {round}"));
        round += 1;
    }
    println!("{}: {round} variations", target.name);
}

#[test]
fn whatever_comes_is_read_the_same_or_refused() {
    std::panic::set_hook(Box::new(|fault| {
        FAULTS.fetch_add(1, Ordering::SeqCst);
        eprintln!("{fault}");
    }));
    for target in &targets::TARGETS {
        plays(target);
    }
}
