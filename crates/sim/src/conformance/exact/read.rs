//! The specification of `lua/read.lua` inside `lua/numbered.lua`, and a generator of random calls.

use fastrand::Rng;

use super::super::generate::one_of;
use super::harness::ScriptHarness;
use super::keyspace::{
    CommandFailure, ExpectedReply, KeyContent, KeyExpiry, KeyspaceModel, MAX_FENCE_LEAD_US, decimal,
};
use super::restore::{COUNTER, encode, random_keys};
use lockgate_core::recovery::{LIBRARY_VALUE_BYTES_MAX, SET_LOCK_VALUE_BYTES_MAX};

/// The branches of the specification that the random calls must cover.
pub const BRANCHES: &[&str] = &[
    "absent",
    "string",
    "start of a string",
    "hash",
    "other type",
    "fails",
    "number: not needed",
    "number: the next",
    "number: from the clock",
    "number: the next, without INCR",
    "number: out of memory",
];

fn read(model: &mut KeyspaceModel, key: &str, bytes_max: usize) -> Result<ExpectedReply, CommandFailure> {
    let Some((content, expiry)) = model.keys.get(key).cloned() else {
        model.cover("absent");
        return Ok(0.into());
    };
    model.check_permission("pttl", key)?;
    let (branch, kind, is_complete, text) = match &content {
        KeyContent::Text(text) if text.len() > bytes_max => {
            ("start of a string", "string", false, text[..=LIBRARY_VALUE_BYTES_MAX].to_owned())
        }
        KeyContent::Text(text) => {
            model.check_permission("get", key)?;
            ("string", "string", true, text.clone())
        }
        KeyContent::Hash(_) => ("hash", "hash", true, encode(&content).unwrap_or_default()),
        KeyContent::List => ("other type", "list", false, String::new()),
    };
    model.cover(branch);
    Ok(ExpectedReply::Array(vec![
        ExpectedReply::Text(kind.into()),
        ExpectedReply::TimeLeft(expiry),
        u64::from(is_complete).into(),
        ExpectedReply::Text(text),
    ]))
}

/// Takes a number that is at least `floor`, and above the counter unless that is damaged.
fn take_number(model: &mut KeyspaceModel, floor: u64, ahead_us: u64) -> u64 {
    let next =
        model.text(COUNTER).and_then(decimal).filter(|counter| *counter < MAX_FENCE_LEAD_US).map(|counter| counter + 1);
    let from_clock = floor.max(model.now_us + ahead_us);
    let (branch, number) = match (model.check_write("incr", COUNTER), next) {
        (Ok(()), Some(next)) if next >= floor => ("number: the next", next),
        (Err(CommandFailure::OutOfMemory), _) => ("number: out of memory", from_clock.max(next.unwrap_or(0))),
        (Err(_), Some(next)) if next > from_clock => ("number: the next, without INCR", next),
        _ => ("number: from the clock", from_clock),
    };
    model.cover(branch);
    model.put(COUNTER, number.to_string(), KeyExpiry::Never);
    number
}

/// Compares one random call with its specification. It changes no key but the counter.
pub fn step(harness: &mut ScriptHarness, rng: &mut Rng) {
    let locks = random_keys(&mut harness.model, rng);
    let now_us = harness.model.now_us;
    let floor = now_us + rng.u64(..20) - 10;
    let ahead_us = one_of(rng, &[0, 5]);
    match rng.u8(..8) {
        0 => drop(harness.model.keys.remove(COUNTER)),
        1 => drop(harness.model.keys.insert(COUNTER.into(), (KeyContent::List, KeyExpiry::Never))),
        2 => harness.model.put(COUNTER, one_of(rng, &["rubbish", "7", "9000000000000000"]), KeyExpiry::Never),
        _ => harness.model.put(COUNTER, (floor + rng.u64(..8) - 3).to_string(), KeyExpiry::Never),
    }
    harness.choose_faults(rng, &[("get", Some("b")), ("pttl", None), ("incr", None)]);
    let bytes_max = one_of(rng, &[LIBRARY_VALUE_BYTES_MAX, SET_LOCK_VALUE_BYTES_MAX]);
    let numbers_absence = rng.bool();
    let arguments = [
        bytes_max.to_string(),
        u8::from(numbers_absence).to_string(),
        "0".into(),
        format!("{} {ahead_us} ", floor - 1),
    ];
    harness.compare(&[&locks[..], &[COUNTER]].concat(), &arguments, |model| {
        let states: Result<Vec<_>, _> = locks.iter().map(|key| read(model, key, bytes_max)).collect();
        let states = states.inspect_err(|_| model.cover("fails"))?;
        let needs_number = numbers_absence || states.iter().any(|state| *state != 0.into());
        model.cover_if(!needs_number, "number: not needed");
        let number = if needs_number { take_number(model, floor, ahead_us) } else { 0 };
        Ok(ExpectedReply::Array(vec![number.into(), ExpectedReply::Array(states)]))
    });
}
