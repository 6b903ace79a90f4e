//! Generators for the arguments of random script calls.

use std::sync::Arc;

use super::spec::PROVISIONAL_META;
use lockgate_core::domain::{CallId, OwnerId, PriorityLevel, SetNxExpiry};
use lockgate_core::locks::{CandidateWaiter, RankInput, ValueSpec};

/// Owner names that are prefixes of each other, contain Lua pattern characters, or equal a `SET NX` value.
pub const OWNERS: [&[u8]; 6] = [b"ann", b"ann2", b"an", b"v", b"b\x00%b?\xff", b"ann?"];
/// Node names, in sort order.
pub const NODES: [&str; 3] = ["n", "n:1", "n:10"];
pub const KEYS: [&[u8]; 3] = [b"k", b"k2", b"%{k}\x00"];
/// Leases far enough apart that a stall of the test machine cannot make one look like another.
pub const LEASES_MS: [u64; 4] = [200_000, 400_000, 600_000, 800_000];
pub const LONGEST_WAITS_MS: [u64; 2] = [300_000, 500_000];
/// Values not written by `LOCK.*`: `SET NX` values, bare owner names, and malformed lock values.
pub const FOREIGN_VALUES: [&[u8]; 16] = [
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
const PROMOTE_AFTER_US: u64 = 10_000_000;
/// The arrival time of all tied waiters, earlier than that of any other waiter.
const TIED_ARRIVAL_US: u64 = 1_763_700_000_000_000;
/// Offsets generated arrival times by half a second, so that their order relative to real arrivals does not depend on timing.
const HALF_SECOND_US: u64 = 500_000;

pub fn one_of<T: Copy>(rng: &mut fastrand::Rng, all: &[T]) -> T {
    all[rng.usize(..all.len())]
}

pub fn owner(rng: &mut fastrand::Rng) -> OwnerId {
    // Prefer two of the owners, so that calls often share an owner.
    let candidate_count = if rng.bool() { 2 } else { OWNERS.len() };
    OwnerId::new(one_of(rng, &OWNERS[..candidate_count])).expect("a valid owner")
}

pub fn level(rng: &mut fastrand::Rng) -> PriorityLevel {
    one_of(rng, &[PriorityLevel::Low, PriorityLevel::Normal, PriorityLevel::High, PriorityLevel::Critical])
}

pub fn lease_ms(rng: &mut fastrand::Rng) -> u64 {
    one_of(rng, &LEASES_MS)
}

fn plain_lease(rng: &mut fastrand::Rng, now_ms: u64) -> SetNxExpiry {
    match rng.u8(..4) {
        0 => SetNxExpiry::Never,
        1 => SetNxExpiry::AtUnixMs(now_ms + lease_ms(rng)),
        2 => SetNxExpiry::AtUnixMs(now_ms - 100_000),
        _ => SetNxExpiry::AfterMs(lease_ms(rng)),
    }
}

pub fn form(rng: &mut fastrand::Rng, now_ms: u64) -> ValueSpec {
    if rng.u8(..4) == 0 {
        return ValueSpec::SetNx {
            value: Arc::from(one_of(rng, &FOREIGN_VALUES[..3])),
            lease: plain_lease(rng, now_ms),
        };
    }
    let meta = one_of(rng, &[&b""[..], b"", b"note\x1f\x00?", PROVISIONAL_META, b"?"]);
    ValueSpec::Lock { owner: owner(rng), lease_ms: lease_ms(rng), meta: meta.into(), mode: Default::default() }
}

/// Generates a level and rank input. One call in five gets a fixed rank, so that waiters on different nodes tie and the node name decides.
pub fn level_and_rank_input(rng: &mut fastrand::Rng, call: CallId, now_us: u64) -> (PriorityLevel, RankInput) {
    let waits = rng.u8(..3) > 0;
    let claim_ms = lease_ms(rng);
    if rng.u8(..5) == 0 {
        let arrival_us = Some(TIED_ARRIVAL_US);
        return (
            PriorityLevel::High,
            RankInput { first_call_id: CallId(1), arrival_us, promote_after_us: 0, may_queue: waits, claim_ms },
        );
    }
    let second = now_us / 1_000_000 - rng.u64(..60) + 30;
    let rank_input = RankInput {
        first_call_id: call,
        arrival_us: rng.bool().then_some(second * 1_000_000 - HALF_SECOND_US),
        promote_after_us: if rng.u8(..3) == 0 { PROMOTE_AFTER_US } else { 0 },
        may_queue: waits,
        claim_ms,
    };
    (level(rng), rank_input)
}

/// Picks a value that another client might write.
pub fn foreign_value(rng: &mut fastrand::Rng) -> Vec<u8> {
    one_of(rng, &FOREIGN_VALUES).to_vec()
}

/// Picks the waiters that a node sends with a script: up to two, best first.
pub fn offers(rng: &mut fastrand::Rng, waiters: &mut [CandidateWaiter]) -> Vec<CandidateWaiter> {
    waiters.sort_by_key(|offer| offer.rank);
    waiters.iter().take(rng.usize(..3)).cloned().collect()
}
