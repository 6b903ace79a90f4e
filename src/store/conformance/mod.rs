//! Every script, by the same random calls on a real redis-server and on what the spec says, in every state of a key: each reply, the
//! key with its lease, the queue and the counter are the same afterwards (`play.rs`, `spec/`). And the simulation of one lock is worth
//! what its model of the upstream is worth: it is played against the server in the same way (`lives.rs`). The model of Redis that whole
//! days are played before (`upstream/simulated`) hears every one of these commands, too, and must answer as the server does.
//!
//! `LOCKGATE_SEEDS=n` runs more of them, `LOCKGATE_SEED=n` one.

mod batches;
mod claims;
mod coverage;
mod draw;
mod exact;
mod foreign;
mod lives;
mod play;
mod refused;
mod server;
mod spec;

use coverage::Coverage;
use lives::Pair;
use play::Play;
use server::{Server, Undecidable};

/// Plays the lives that are asked for, so many where nobody asks.
fn each_seed(usual: u64, mut life: impl FnMut(u64)) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = match number("LOCKGATE_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("LOCKGATE_SEEDS").map_or(usual, |seeds| seeds.clamp(usual, 2000)),
    };
    for seed in seeds {
        while let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| life(seed))) {
            if !panic.is::<Undecidable>() {
                eprintln!("seed {seed} failed; replay it with LOCKGATE_SEED={seed}");
                std::panic::resume_unwind(panic);
            }
        }
    }
}

/// How many lives of the scripts are played where nobody asks for more.
const SCRIPT_SEEDS: u64 = 80;
/// From so many on everything has been seen.
const LONG_RUN: u64 = 1000;

#[test]
fn every_script_does_what_the_spec_says_in_every_state_of_a_key() {
    let server = Server::start();
    let link = server.link();
    let mut coverage = Coverage::default();
    let mut count = 0;
    each_seed(SCRIPT_SEEDS, |seed| {
        count += 1;
        let mut play = Play::new(seed, &link, &mut coverage);
        for _ in 0..150 {
            play.step();
        }
    });
    println!("{}", coverage.report());
    if count >= SCRIPT_SEEDS {
        let differences = coverage.differences(count >= LONG_RUN);
        assert!(differences.is_empty(), "{differences:#?}");
    }
}

#[test]
fn the_model_of_the_simulation_does_what_the_scripts_do_on_a_real_server() {
    let server = Server::start();
    let link = server.link();
    each_seed(60, |seed| {
        let mut pair = Pair::new(seed, &link);
        for _ in 0..120 {
            pair.step();
        }
    });
}
