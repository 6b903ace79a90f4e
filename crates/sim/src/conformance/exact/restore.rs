//! The specification of `lua/restore.lua`, and a generator of random calls.

use std::time::SystemTime;

use fastrand::Rng;

use super::super::generate::one_of;
use super::super::server::AmbiguousTiming;
use super::harness::ScriptHarness;
use super::keyspace::{CommandFailure, ExpectedReply, HashFields, KeyContent, KeyExpiry, KeyspaceModel, decimal};
use lockgate_core::recovery::SET_LOCK_VALUE_BYTES_MAX;

const KEYS: [&str; 3] = ["a", "b", "c"];
pub const COUNTER: &str = "lockgate:fence";
/// An expiry that is corrected by less does not count as restored.
const LOST_LEASE_MIN_MS: i64 = 100;
/// A key may end earlier by this part of the lease.
const CLOCK_DRIFT_DIVISOR: i64 = 2000;
/// The lease of the keys that a call finds. None of them expires during a test.
const LEASE_MS: u64 = 3_600_000;
/// The number of the records that have one.
const NUMBER: u64 = 1_763_740_000_000_007;

/// The branches of the specification that the random calls must cover.
pub const BRANCHES: &[&str] = &[
    "the counter has reached the number",
    "found: absent",
    "found: other content",
    "found: cannot be compared",
    "delete: absent",
    "delete: expected",
    "write: absent",
    "write: expected",
    "write: over other content",
    "write: a hash",
    "same: kept",
    "same: a little longer",
    "same: much longer",
    "same: shortened",
    "same: expiry added or removed",
    "fails",
];

#[derive(Debug, PartialEq, Eq)]
enum Condition {
    Any,
    Free,
    Equals(String),
}

/// What a call asks for one key.
#[derive(Debug)]
struct Step {
    key: &'static str,
    number: u64,
    condition: Condition,
    content: KeyContent,
    /// `After(0)` deletes the key.
    lease: KeyExpiry,
}

/// A string, or the snapshot of a hash.
pub fn encode(content: &KeyContent) -> Option<String> {
    match content {
        KeyContent::Text(text) => Some(text.clone()),
        KeyContent::Hash(fields) => {
            let parts = fields.iter().flat_map(|(name, value)| [name, value]);
            Some(parts.fold("\0lockgate:hash".into(), |text, part| format!("{text} {}:{part}", part.len())))
        }
        KeyContent::List => None,
    }
}

fn reply(model: &mut KeyspaceModel, branch: &'static str, code: u64) -> Result<ExpectedReply, CommandFailure> {
    model.cover(branch);
    Ok(code.into())
}

fn write(model: &mut KeyspaceModel, step: &Step) -> Result<(), CommandFailure> {
    let is_hash = matches!(step.content, KeyContent::Hash(_));
    model.check_write(if is_hash { "hset" } else { "set" }, step.key)?;
    model.cover_if(is_hash, "write: a hash");
    model.keys.insert(step.key.into(), (step.content.clone(), step.lease));
    Ok(())
}

fn restore(model: &mut KeyspaceModel, step: &Step, counter: u64) -> Result<ExpectedReply, CommandFailure> {
    if (1..=counter).contains(&step.number) {
        return reply(model, "the counter has reached the number", 0);
    }
    let stored = model.keys.get(step.key).cloned();
    // The script tries `SET NX` before it reads.
    if let (Condition::Any, KeyContent::Text(_), KeyExpiry::After(_)) = (&step.condition, &step.content, step.lease) {
        model.check_write("set", step.key)?;
        if stored.is_none() {
            write(model, step)?;
            return reply(model, "write: absent", 1);
        }
    }
    model.check_permission("get", step.key)?;
    let is_delete = step.lease == KeyExpiry::After(0);
    let Some((content, expiry)) = stored else {
        return match step.condition {
            _ if is_delete => reply(model, "delete: absent", 0),
            Condition::Any | Condition::Free => write(model, step).and_then(|()| reply(model, "write: absent", 1)),
            Condition::Equals(_) => {
                model.cover("found: absent");
                Ok(ExpectedReply::Array(Vec::new()))
            }
        };
    };
    model.check_permission("pttl", step.key)?;
    let found = encode(&content).filter(|found| found.len() <= SET_LOCK_VALUE_BYTES_MAX);
    let is_expected = found.clone().is_some_and(|found| step.condition == Condition::Equals(found));
    if is_delete && is_expected {
        model.delete(&[step.key])?;
        model.record_write();
        reply(model, "delete: expected", 1)
    } else if !is_delete && found.is_some() && content == step.content {
        correct_expiry(model, step, expiry)
    } else if is_expected {
        write(model, step).and_then(|()| reply(model, "write: expected", 1))
    } else if step.condition == Condition::Any {
        write(model, step).and_then(|()| reply(model, "write: over other content", 2))
    } else {
        model.cover(if found.is_some() { "found: other content" } else { "found: cannot be compared" });
        Ok(ExpectedReply::Array(
            [ExpectedReply::TimeLeft(expiry)].into_iter().chain(found.map(ExpectedReply::Text)).collect(),
        ))
    }
}

/// Gives the key the step's lease. Only a step without a condition shortens it.
fn correct_expiry(model: &mut KeyspaceModel, step: &Step, expiry: KeyExpiry) -> Result<ExpectedReply, CommandFailure> {
    let may_shorten = step.condition == Condition::Any;
    let branch_at = |now_ms: u64| match (expiry, step.lease) {
        (KeyExpiry::At(end_ms), KeyExpiry::After(lease_ms)) => {
            let drift_ms = (lease_ms as i64 / CLOCK_DRIFT_DIVISOR).min(LOST_LEASE_MIN_MS / 2);
            match (now_ms + lease_ms) as i64 - end_ms as i64 {
                LOST_LEASE_MIN_MS.. => "same: much longer",
                missing_ms if missing_ms > drift_ms => "same: a little longer",
                missing_ms if may_shorten && missing_ms <= -LOST_LEASE_MIN_MS => "same: shortened",
                _ => "same: kept",
            }
        }
        (KeyExpiry::Never, lease) if lease == KeyExpiry::Never || !may_shorten => "same: kept",
        _ => "same: expiry added or removed",
    };
    let branch = branch_at(model.call_time_ms.0);
    if branch != branch_at(model.call_time_ms.1) {
        std::panic::resume_unwind(Box::new(AmbiguousTiming));
    }
    match (&step.content, step.lease) {
        _ if branch == "same: kept" => {}
        (KeyContent::Text(text), KeyExpiry::After(_)) => {
            model.check_permission("pexpire", step.key)?;
            model.put(step.key, text, step.lease);
            model.record_write();
        }
        _ => write(model, step)?,
    }
    reply(model, branch, u64::from(!matches!(branch, "same: kept" | "same: a little longer")))
}

fn random_content(rng: &mut Rng) -> KeyContent {
    let field = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    match rng.u8(..60) {
        0 => KeyContent::Text("v".repeat(SET_LOCK_VALUE_BYTES_MAX + rng.usize(..2))),
        1..8 => KeyContent::Hash(HashFields::from([field("ann", "1")])),
        8..15 => KeyContent::Hash(HashFields::from([field("ann", "2"), field("bob", " 1:")])),
        _ => KeyContent::Text(one_of(rng, &["", "=", "0", "ann\x1f7\x1f1\x1f5\x1fn:1\x1f"]).into()),
    }
}

/// Gives each key a random state, and returns some of them.
pub fn random_keys(model: &mut KeyspaceModel, rng: &mut Rng) -> Vec<&'static str> {
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    for key in KEYS {
        let expiry = if rng.u8(..4) == 0 { KeyExpiry::Never } else { KeyExpiry::At(now_ms + LEASE_MS) };
        match rng.u8(..8) {
            0 | 1 => drop(model.keys.remove(key)),
            2 => drop(model.keys.insert(key.into(), (KeyContent::List, expiry))),
            _ => drop(model.keys.insert(key.into(), (random_content(rng), expiry))),
        }
    }
    KEYS[..rng.usize(1..=KEYS.len())].to_vec()
}

fn random_step(model: &KeyspaceModel, key: &'static str, rng: &mut Rng) -> Step {
    let stored = model.keys.get(key).map(|(content, _)| content).filter(|content| **content != KeyContent::List);
    let mut pick = || stored.filter(|_| rng.bool()).cloned().unwrap_or_else(|| random_content(rng));
    let content = pick();
    let expected = encode(&pick()).unwrap_or_default();
    let leases_ms = [LEASE_MS / 2, LEASE_MS - 60, LEASE_MS + 10, LEASE_MS + 70, LEASE_MS + 120, 2 * LEASE_MS];
    let lease = match rng.u8(..8) {
        0 | 1 => KeyExpiry::After(0),
        2 => KeyExpiry::Never,
        _ => KeyExpiry::After(one_of(rng, &leases_ms)),
    };
    let condition = match rng.u8(..5) {
        0 | 1 if lease != KeyExpiry::After(0) => Condition::Any,
        2 => Condition::Free,
        _ => Condition::Equals(expected),
    };
    Step { key, number: one_of(rng, &[0, NUMBER]), condition, content, lease }
}

fn arguments(step: &Step) -> [String; 4] {
    let condition = match &step.condition {
        Condition::Any => "*".into(),
        Condition::Free => String::new(),
        Condition::Equals(content) => format!("={content}"),
    };
    let lease = if let KeyExpiry::After(ms) = step.lease { ms.to_string() } else { String::new() };
    [step.number.to_string(), condition, encode(&step.content).unwrap_or_default(), lease]
}

/// Compares one random call with its specification.
pub fn step(harness: &mut ScriptHarness, rng: &mut Rng) {
    let mut keys = random_keys(&mut harness.model, rng);
    let steps: Vec<Step> = keys.iter().map(|key| random_step(&harness.model, key, rng)).collect();
    match rng.u8(..6) {
        0 => drop(harness.model.keys.remove(COUNTER)),
        1 => harness.model.put(COUNTER, "rubbish", KeyExpiry::Never),
        _ => harness.model.put(COUNTER, (NUMBER + rng.u64(..3) - 1).to_string(), KeyExpiry::Never),
    }
    let has_counter = rng.u8(..4) > 0;
    keys.extend(has_counter.then_some(COUNTER));
    // A hash is written with several commands, and the model covers only a refusal of the first.
    let writes_hash = steps.iter().any(|step| matches!(step.content, KeyContent::Hash(_)));
    let denials =
        [("get", Some("b")), ("set", Some("b")), ("pttl", None), ("hset", None), ("del", None), ("pexpire", None)];
    harness.choose_faults(rng, &denials[..if writes_hash { 4 } else { 6 }]);
    let all: Vec<String> =
        [u8::from(has_counter).to_string()].into_iter().chain(steps.iter().flat_map(arguments)).collect();
    harness.compare(&keys, &all, |model| {
        let counter = model.text(COUNTER).filter(|_| has_counter).and_then(decimal).unwrap_or(0);
        // A failure ends the call, and leaves the earlier writes in place.
        let replies: Result<_, _> = steps.iter().map(|step| restore(model, step, counter)).collect();
        replies.map(ExpectedReply::Array).inspect_err(|_| model.cover("fails"))
    });
}
