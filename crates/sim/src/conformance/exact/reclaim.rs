//! The specifications of `lua/reclaim.lua` and `lua/inspect.lua`, and generators of random calls.

use std::time::SystemTime;

use fastrand::Rng;

use super::super::generate::one_of;
use super::super::server::AmbiguousExpiry;
use super::harness::ScriptHarness;
use super::keyspace::{CommandFailure, ExpectedReply, KeyContent, KeyExpiry, KeyspaceModel};

const KEYS: [&str; 3] = ["a", "b", "c"];
/// The scripts return and compare only this much of a value.
const VALUE_BYTES_MAX: usize = lockgate_core::reclaim::SET_LOCK_VALUE_BYTES_MAX + 1;
/// A lease that is lengthened by less does not count as restored.
const LOST_LEASE_MIN_MS: u64 = 100;
/// A key may end earlier by this part of the lease.
const CLOCK_DRIFT_DIVISOR: u64 = 2000;
/// The lease of the keys that a call finds. None of them expires during a test.
const LEASE_MS: u64 = 3_600_000;

/// The branches of the specification of `reclaim.lua` that the random calls must cover.
pub const RECLAIM_BRANCHES: &[&str] = &[
    "not a string",
    "other value",
    "other value: long",
    "delete: absent",
    "delete: expected",
    "write: absent",
    "write: expected",
    "write: expected, long",
    "same: no expiry",
    "same: lasts longer",
    "same: a little shorter",
    "same: much shorter",
    "fails",
];

pub const INSPECT_BRANCHES: &[&str] = &["free", "not a string", "other value", "other value: long", "fails"];

/// What a call asks for one key.
#[derive(Debug)]
struct Step {
    key: &'static str,
    expected: Option<String>,
    value: String,
    /// 0 deletes the expected value.
    lease_ms: u64,
}

fn prefix(value: &str) -> &str {
    &value[..value.len().min(VALUE_BYTES_MAX)]
}

fn describe(model: &mut KeyspaceModel, key: &str, value: &str) -> Result<ExpectedReply, CommandFailure> {
    model.check_permission("pttl", key)?;
    model.cover(if value.len() > VALUE_BYTES_MAX { "other value: long" } else { "other value" });
    Ok(ExpectedReply::Array(vec![
        ExpectedReply::Text(prefix(value).into()),
        ExpectedReply::TimeLeft(model.keys[key].1),
    ]))
}

fn not_a_string(model: &mut KeyspaceModel) -> ExpectedReply {
    model.cover("not a string");
    ExpectedReply::Integer(-1)
}

fn apply(model: &mut KeyspaceModel, step: &Step) -> Result<ExpectedReply, CommandFailure> {
    let found = match model.get(step.key) {
        Err(CommandFailure::WrongType) => return Ok(not_a_string(model)),
        found => found?,
    };
    let is_delete = step.lease_ms == 0;
    let branch = match &found {
        None if is_delete => {
            model.cover("delete: absent");
            return Ok(0.into());
        }
        None => "write: absent",
        Some(found) if !is_delete && *found == step.value => return lengthen(model, step),
        Some(found) if step.expected.as_deref() != Some(prefix(found)) => return describe(model, step.key, found),
        Some(_) if is_delete => "delete: expected",
        Some(found) if found.len() > VALUE_BYTES_MAX => "write: expected, long",
        Some(_) => "write: expected",
    };
    match is_delete {
        true => model.delete(&[step.key])?,
        false => model.set(step.key, &step.value, KeyExpiry::After(step.lease_ms))?,
    }
    model.cover(branch);
    model.record_write();
    Ok(1.into())
}

/// Gives the key the step's lease, unless it lasts longer already.
fn lengthen(model: &mut KeyspaceModel, step: &Step) -> Result<ExpectedReply, CommandFailure> {
    model.check_permission("pttl", step.key)?;
    let expiry = model.keys[step.key].1;
    let drift_ms = (step.lease_ms / CLOCK_DRIFT_DIVISOR).min(LOST_LEASE_MIN_MS / 2);
    let branch_at = |now_ms: u64| match expiry {
        KeyExpiry::At(end_ms) if end_ms + drift_ms >= now_ms + step.lease_ms => "same: lasts longer",
        KeyExpiry::At(end_ms) if end_ms + LOST_LEASE_MIN_MS > now_ms + step.lease_ms => "same: a little shorter",
        KeyExpiry::At(_) => "same: much shorter",
        _ => "same: no expiry",
    };
    let branch = branch_at(model.call_time_ms.0);
    if branch != branch_at(model.call_time_ms.1) {
        std::panic::resume_unwind(Box::new(AmbiguousExpiry));
    }
    if branch.ends_with("shorter") {
        model.check_permission("pexpire", step.key)?;
        model.put(step.key, &step.value, KeyExpiry::After(step.lease_ms));
        model.record_write();
    }
    model.cover(branch);
    Ok(u64::from(branch == "same: much shorter").into())
}

fn inspect(model: &mut KeyspaceModel, key: &str) -> Result<ExpectedReply, CommandFailure> {
    match model.get(key) {
        Err(CommandFailure::WrongType) => Ok(not_a_string(model)),
        Err(failure) => Err(failure),
        Ok(Some(value)) => describe(model, key, &value),
        Ok(None) => {
            model.cover("free");
            Ok(0.into())
        }
    }
}

/// Collects the reply for each item. A failure ends the call, and leaves the earlier writes in place.
fn for_each<T>(
    model: &mut KeyspaceModel,
    items: &[T],
    reply: impl Fn(&mut KeyspaceModel, &T) -> Result<ExpectedReply, CommandFailure>,
) -> Result<ExpectedReply, CommandFailure> {
    let replies: Result<_, _> = items.iter().map(|item| reply(model, item)).collect();
    replies.map(ExpectedReply::Array).inspect_err(|_| model.cover("fails"))
}

fn random_value(rng: &mut Rng) -> String {
    match rng.u8(..40) {
        0 => "v".repeat(VALUE_BYTES_MAX + rng.usize(..2)),
        _ => one_of(rng, &["", "=", "0", "ann\x1f7\x1f1\x1f5\x1fn:1\x1f"]).into(),
    }
}

/// Gives each key a random state, and returns some of them.
fn random_keys(model: &mut KeyspaceModel, rng: &mut Rng) -> Vec<&'static str> {
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    for key in KEYS {
        let expiry = if rng.u8(..4) == 0 { KeyExpiry::Never } else { KeyExpiry::At(now_ms + LEASE_MS) };
        match rng.u8(..8) {
            0 | 1 => drop(model.keys.remove(key)),
            2 => drop(model.keys.insert(key.into(), (KeyContent::List, expiry))),
            _ => model.put(key, random_value(rng), expiry),
        }
    }
    KEYS[..rng.usize(1..=KEYS.len())].to_vec()
}

/// Compares one random call of `reclaim.lua` with its specification.
pub fn reclaim_step(harness: &mut ScriptHarness, rng: &mut Rng) {
    let keys = random_keys(&mut harness.model, rng);
    let denials = [("get", Some("b")), ("set", Some("b")), ("del", None), ("pexpire", None), ("pttl", None)];
    harness.choose_faults(rng, &denials);
    let step = |key: &&'static str| {
        let found = harness.model.text(key);
        let mut pick = || found.filter(|_| rng.u8(..3) == 0).map_or_else(|| random_value(rng), str::to_owned);
        let (value, expected) = (pick(), prefix(&pick()).to_owned());
        let lease_ms = one_of(
            rng,
            &[0, 0, LEASE_MS / 2, LEASE_MS + 10, LEASE_MS + 60, LEASE_MS + LOST_LEASE_MIN_MS + 10, 2 * LEASE_MS],
        );
        Step { key, expected: (rng.u8(..4) > 0).then_some(expected), value, lease_ms }
    };
    let steps: Vec<Step> = keys.iter().map(step).collect();
    let encode = |step: &Step| {
        let expected = step.expected.as_ref().map_or_else(String::new, |value| format!("={value}"));
        [expected, step.value.clone(), step.lease_ms.to_string()]
    };
    let arguments: Vec<String> = steps.iter().flat_map(encode).collect();
    harness.compare(&keys, &arguments, |model| for_each(model, &steps, apply));
}

/// Compares one random call of `inspect.lua` with its specification. It never changes a key.
pub fn inspect_step(harness: &mut ScriptHarness, rng: &mut Rng) {
    let keys = random_keys(&mut harness.model, rng);
    harness.choose_faults(rng, &[("get", Some("a")), ("get", Some("b")), ("set", None), ("pttl", None)]);
    harness.compare(&keys, &[], |model| for_each(model, &keys, |model, key| inspect(model, key)));
}
