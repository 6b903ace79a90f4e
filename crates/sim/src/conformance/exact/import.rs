//! The specification of `lua/import.lua`, based on docs/concepts/locks.md and docs/reference/cli.md, and a generator of random calls.

use fastrand::Rng;

use super::super::generate::one_of;
use super::harness::{LEASES_MS, ScriptHarness, any_expiry};
use super::keyspace::{
    CommandFailure, ExpectedReply, KeyContent, KeyExpiry, KeyspaceModel, MAX_FENCE_LEAD_US, decimal,
};

const LOCK_KEY: &str = "job";
const COUNTER_KEY: &str = "lockgate:fence";
/// The part of the lock value after the fence.
const VALUE_SUFFIX: &str = "\x1f1\x1f1763740000000\x1fn:0\x1fnote\x1f%d";

/// The branches of the specification that the random calls must cover.
pub const BRANCHES: &[&str] = &[
    "key: taken",
    "key: of another type",
    "plain value",
    "new fence",
    "own fence",
    "own fence: just plausible",
    "own fence: just implausible",
    "own fence: implausible",
    "counter: missing or unreadable",
    "counter: corrupt",
    "counter: plausible",
    "counter: just plausible",
    "counter: just implausible",
    "counter: implausible",
    "counter: cannot be written",
    "highest: clock",
    "highest: floor",
    "highest: counter",
    "highest: counter, in a tie",
    "lock: with a lease",
    "lock: without a lease",
    "lock: cannot be written",
];

#[derive(Debug, Clone, Copy)]
enum ImportedFence {
    /// A `SET NX` value, which has no fence.
    None,
    New,
    Own(u64),
}

#[derive(Debug, Clone, Copy)]
struct ImportCall {
    owner: &'static str,
    fence: ImportedFence,
    floor: u64,
    expiry: KeyExpiry,
}

fn import(model: &mut KeyspaceModel, call: ImportCall) -> Result<ExpectedReply, CommandFailure> {
    model.check_permission("exists", LOCK_KEY)?;
    if model.keys.contains_key(LOCK_KEY) {
        model.cover(if model.text(LOCK_KEY).is_some() { "key: taken" } else { "key: of another type" });
        return Ok(ExpectedReply::Integer(-1));
    }
    let fence = match call.fence {
        ImportedFence::None => {
            model.cover("plain value");
            None
        }
        ImportedFence::New => {
            model.cover("new fence");
            Some(advance_counter(model, call.floor)?)
        }
        ImportedFence::Own(fence) => {
            model.check_permission("time", "")?;
            let limit = model.now_us + MAX_FENCE_LEAD_US;
            if fence >= limit {
                model.cover(if fence == limit { "own fence: just implausible" } else { "own fence: implausible" });
                return Ok(ExpectedReply::Integer(-2));
            }
            model.cover(if fence == limit - 1 { "own fence: just plausible" } else { "own fence" });
            advance_counter(model, fence)?;
            Some(fence)
        }
    };
    let value = fence.map_or(call.owner.into(), |fence| format!("{}\x1f{fence}{VALUE_SUFFIX}", call.owner));
    model.set(LOCK_KEY, value, call.expiry).inspect_err(|_| model.cover("lock: cannot be written"))?;
    model.cover(if call.expiry == KeyExpiry::Never { "lock: without a lease" } else { "lock: with a lease" });
    Ok(ExpectedReply::Array(vec![fence.unwrap_or(0).into()]))
}

/// Sets the counter to the lowest number that is above it and not below the clock or `floor`.
fn advance_counter(model: &mut KeyspaceModel, floor: u64) -> Result<u64, CommandFailure> {
    model.check_permission("time", "")?;
    let text = model.text(COUNTER_KEY).map(str::to_owned);
    let counter = model.plausible_counter(text.as_deref());
    let min_fence = floor.max(model.now_us);
    let (next, branch) = match counter {
        Some(counter) if counter > min_fence => (counter + 1, "highest: counter"),
        Some(counter) if counter == min_fence => (counter + 1, "highest: counter, in a tie"),
        _ if floor > model.now_us => (floor, "highest: floor"),
        _ => (min_fence, "highest: clock"),
    };
    model.cover(branch);
    model
        .set(COUNTER_KEY, next.to_string(), KeyExpiry::Never)
        .inspect_err(|_| model.cover("counter: cannot be written"))?;
    Ok(next)
}

/// Randomly changes the server's state, then compares one call with the specification.
pub fn step(harness: &mut ScriptHarness, rng: &mut Rng) {
    if rng.bool() {
        harness.advance_clock(rng);
    }
    if rng.bool() {
        harness.damage_counter(rng, COUNTER_KEY);
    }
    harness
        .choose_faults(rng, &[("exists", None), ("time", None), ("set", Some(LOCK_KEY)), ("set", Some(COUNTER_KEY))]);
    let model = &mut harness.model;
    match rng.u8(..16) {
        0 => {}
        1 => drop(model.keys.insert(LOCK_KEY.into(), (KeyContent::List, any_expiry(rng)))),
        2 => model.put(LOCK_KEY, one_of(rng, &["", "ann"]), any_expiry(rng)),
        3 => model.keys.clear(),
        _ => drop(model.keys.remove(LOCK_KEY)),
    }
    let now_us = model.now_us;
    let counter = model.text(COUNTER_KEY).and_then(decimal).unwrap_or(now_us);
    let [floor, own] = [now_us + 5000, now_us + MAX_FENCE_LEAD_US]
        .map(|far| (one_of(rng, &[1, now_us, counter, far]) + rng.u64(..3)).saturating_sub(1));
    let call = ImportCall {
        owner: one_of(rng, &["ann", "", "none", "b\0%b?"]),
        fence: one_of(
            rng,
            &[ImportedFence::None, ImportedFence::New, ImportedFence::Own(own), ImportedFence::Own(own)],
        ),
        floor,
        expiry: match rng.u8(..12) {
            0 => KeyExpiry::After(0),
            1..=4 => KeyExpiry::Never,
            _ => KeyExpiry::After(one_of(rng, &LEASES_MS)),
        },
    };
    let lease = if let KeyExpiry::After(ms) = call.expiry { ms.to_string() } else { String::new() };
    let fence = match call.fence {
        ImportedFence::None => "none".into(),
        ImportedFence::New => String::new(),
        ImportedFence::Own(fence) => fence.to_string(),
    };
    let arguments = [floor.to_string(), lease, fence, call.owner.into(), VALUE_SUFFIX.into()];
    harness.compare(&[LOCK_KEY, COUNTER_KEY], &arguments, |model| import(model, call));
}
