//! Checks the scripts of the quorum, of recovery and of `locks import` against their specifications, on a real server whose `TIME` the test sets.
//!
//! After each call, the reply and the whole keyspace with its expiries must match. The fixed clock makes every fence and guard exact, so
//! that random inputs can hit boundary cases. Faults are real: the server is out of memory, or its ACL denies a command on one key.

mod ballot;
mod ballot_generator;
mod found;
mod harness;
mod import;
mod keyspace;
mod read;
mod restore;
mod roster;
mod turns;

use std::collections::BTreeSet;

use fastrand::Rng;

use super::each_seed;
use harness::ScriptHarness;
use lockgate_store::script::{BALLOT, FOUND, IMPORT, READ, RESTORE, ROSTER, Script};

/// The number of calls per seed.
const STEPS: usize = 250;

/// Runs `step` for all seeds, and checks that the specification took each of its `branches`.
fn check(script: &'static Script, seeds: u64, branches: &[&str], step: impl Fn(&mut ScriptHarness, &mut Rng)) {
    let mut harness = ScriptHarness::start(script);
    each_seed(seeds, |seed| {
        let mut rng = Rng::with_seed(seed);
        harness.reset();
        for _ in 0..STEPS {
            step(&mut harness, &mut rng);
        }
    });
    if std::env::var_os("LOCKGATE_SEED").is_none() {
        let taken = &harness.model.branches;
        println!("{taken:#?}");
        assert_eq!(taken.keys().copied().collect::<BTreeSet<_>>(), branches.iter().copied().collect());
    }
}

#[test]
fn ballot_matches_its_specification() {
    check(&BALLOT, 80, ballot::BRANCHES, ballot_generator::step);
}

#[test]
fn found_matches_its_specification() {
    check(&FOUND, 8, found::BRANCHES, found::step);
}

#[test]
fn import_matches_its_specification() {
    check(&IMPORT, 16, import::BRANCHES, import::step);
}

#[test]
fn restore_matches_its_specification() {
    check(&RESTORE, 8, restore::BRANCHES, restore::step);
}

#[test]
fn a_numbered_read_matches_its_specification() {
    check(READ.numbered(), 4, read::BRANCHES, read::step);
}

#[test]
fn roster_matches_its_specification() {
    check(&ROSTER, 4, roster::BRANCHES, roster::step);
}
