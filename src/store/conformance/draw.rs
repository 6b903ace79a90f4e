//! Generators for the arguments of random script calls.

use std::sync::Arc;

use crate::domain::{CallId, Level, OwnerId, PlainLease};
use crate::locks::{Form, Offer, Standing};
use crate::store::BRIDGE;

/// Owner names that are prefixes of each other, contain Lua pattern characters, or equal a `SET NX` value.
pub const OWNERS: [&[u8]; 6] = [b"ann", b"ann2", b"an", b"v", b"b\x00%b?\xff", b"ann?"];
/// Node names, in sort order.
pub const NODES: [&str; 3] = ["n", "n:1", "n:10"];
pub const KEYS: [&[u8]; 3] = [b"k", b"k2", b"%{k}\x00"];
/// Leases far enough apart that a stall of the test machine cannot make one look like another.
pub const LEASES_MS: [u64; 4] = [200_000, 400_000, 600_000, 800_000];
pub const KEPT_MS: [u64; 2] = [300_000, 500_000];
/// Values not written by `LOCK.*`: `SET NX` values, bare owner names, and malformed lock values.
pub const AROUND: [&[u8]; 16] = [
    b"v",
    b"ann",
    b"ann2",
    b"ann",
    b"stranger",
    b"",
    b"ann\x1f5\x1f4\x1f1\x1fn:1\x1f",
    b"ann\x1f5\x1f1\x1f1\x1fn:1",
    b"ann\x1fx\x1f1\x1f1\x1fn:1\x1f",
    b"ann\x1f\x1f1\x1f1\x1fn:1\x1f",
    b"ann\x1f5\x1f1\x1f\x1fn:1\x1f",
    b"ann\x1f5\x1f1\x1f1\x1f",
    b"v\x1fann\x1f5\x1f1\x1f1\x1fn:1\x1f",
    // Valid lock values from another writer, with an empty or zero field.
    b"ann\x1f5\x1f1\x1f1\x1f\x1f",
    b"\x1f5\x1f1\x1f1\x1fn:1\x1f",
    b"ann\x1f5\x1f1\x1f0\x1fn:1?\x1fnote",
];
/// The waiting time that equals one priority level.
const PROMOTES_AFTER_US: u64 = 10_000_000;
/// The arrival time of all tied waiters, earlier than that of any other waiter.
const TWINS_CAME_US: u64 = 1_763_700_000_000_000;
/// Offsets generated arrival times by half a second, so that their order relative to real arrivals does not depend on timing.
const HALF_US: u64 = 500_000;

pub fn one_of<T: Copy>(dice: &mut fastrand::Rng, all: &[T]) -> T {
    all[dice.usize(..all.len())]
}

pub fn owner(dice: &mut fastrand::Rng) -> OwnerId {
    // Prefer two of the owners, so that calls often share an owner.
    let known = if dice.bool() { 2 } else { OWNERS.len() };
    OwnerId::new(one_of(dice, &OWNERS[..known])).expect("a valid owner")
}

pub fn level(dice: &mut fastrand::Rng) -> Level {
    one_of(dice, &[Level::Low, Level::Normal, Level::High, Level::Critical])
}

pub fn lease_ms(dice: &mut fastrand::Rng) -> u64 {
    one_of(dice, &LEASES_MS)
}

fn plain_lease(dice: &mut fastrand::Rng, now_ms: u64) -> PlainLease {
    match dice.u8(..4) {
        0 => PlainLease::Forever,
        1 => PlainLease::AtMs(now_ms + lease_ms(dice)),
        2 => PlainLease::AtMs(now_ms - 100_000),
        _ => PlainLease::Ms(lease_ms(dice)),
    }
}

pub fn form(dice: &mut fastrand::Rng, now_ms: u64) -> Form {
    if dice.u8(..4) == 0 {
        return Form::Plain { value: Arc::from(one_of(dice, &AROUND[..3])), lease: plain_lease(dice, now_ms) };
    }
    let meta = one_of(dice, &[&b""[..], b"", b"note\x1f\x00?", BRIDGE, b"?"]);
    Form::Lock { owner: owner(dice), lease_ms: lease_ms(dice), meta: meta.into() }
}

/// Generates a level and rank input. One call in five gets a fixed rank, so that waiters on different nodes tie and the node name decides.
pub fn level_and_standing(dice: &mut fastrand::Rng, call: CallId, now_us: u64) -> (Level, Standing) {
    let (waits, claim_ms) = (dice.u8(..3) > 0, lease_ms(dice));
    if dice.u8(..5) == 0 {
        let arrival_us = Some(TWINS_CAME_US);
        return (Level::High, Standing { first_call: CallId(1), arrival_us, promote_after_us: 0, waits, claim_ms });
    }
    let second = now_us / 1_000_000 - dice.u64(..60) + 30;
    let standing = Standing {
        first_call: call,
        arrival_us: dice.bool().then_some(second * 1_000_000 - HALF_US),
        promote_after_us: if dice.u8(..3) == 0 { PROMOTES_AFTER_US } else { 0 },
        waits,
        claim_ms,
    };
    (level(dice), standing)
}

/// Picks a value that another client might write.
pub fn around(dice: &mut fastrand::Rng) -> Vec<u8> {
    one_of(dice, &AROUND).to_vec()
}

/// Picks the waiters that a node sends with a script: up to two, best first.
pub fn offers(dice: &mut fastrand::Rng, waiters: &mut [Offer]) -> Vec<Offer> {
    waiters.sort_by_key(|offer| offer.rank);
    waiters.iter().take(dice.usize(..3)).cloned().collect()
}
