//! The specification of `lua/roster.lua`, and a generator of random calls.

use fastrand::Rng;

use super::super::generate::one_of;
use super::harness::{ScriptHarness, any_expiry};
use super::keyspace::{CommandFailure, ExpectedReply, HashFields, KeyContent, KeyExpiry, KeyspaceModel};

const ROSTER_KEY: &str = "lockgate:nodes";
const NOTES_KEY: &str = "lockgate:notes";
const NOTES_LIFETIME_MS: u64 = 600_000;
const FIELDS: [&str; 3] = ["round", "node:a:1", "node:b:2"];

/// The branches of the specification that the random calls must cover.
pub const BRANCHES: &[&str] = &[
    "another type is removed",
    "a field differs",
    "notes: posted",
    "notes: deleted",
    "field: only compared",
    "field: written",
    "field: removed",
    "fails",
];

/// A field's name, expected value and new value. An empty value stands for no field.
type Edit = [String; 3];

#[derive(Debug)]
struct RosterCall {
    notes_action: &'static str,
    node: &'static str,
    notes: &'static str,
    edits: Vec<Edit>,
}

/// The fields of one of Lockgate's own hashes, which `command` is about to use. A value of another type is removed.
fn own_hash(model: &mut KeyspaceModel, command: &str, key: &str) -> Result<HashFields, CommandFailure> {
    model.check_permission(command, key)?;
    if command == "hset" && model.faults.is_out_of_memory {
        return Err(CommandFailure::OutOfMemory);
    }
    match model.keys.get(key) {
        None => {}
        Some((KeyContent::Hash(fields), _)) => return Ok(fields.clone()),
        Some(_) => {
            model.delete(&[key])?;
            model.record_write();
            model.cover("another type is removed");
        }
    }
    Ok(HashFields::new())
}

/// Sets a field, or removes it if `value` is `None`. The key keeps its expiry.
fn write_field(model: &mut KeyspaceModel, key: &str, field: &str, value: Option<&str>) -> Result<(), CommandFailure> {
    let mut fields = own_hash(model, if value.is_some() { "hset" } else { "hdel" }, key)?;
    match value {
        Some(value) => fields.insert(field.into(), value.into()),
        None => fields.remove(field),
    };
    let expiry = model.keys.remove(key).map_or(KeyExpiry::Never, |(_, expiry)| expiry);
    if !fields.is_empty() {
        model.keys.insert(key.into(), (KeyContent::Hash(fields), expiry));
    }
    model.record_write();
    Ok(())
}

/// Applies the call if every field has its expected value, and returns whether it did.
fn change(model: &mut KeyspaceModel, call: &RosterCall) -> Result<bool, CommandFailure> {
    for [field, expected, _] in &call.edits {
        if own_hash(model, "hget", ROSTER_KEY)?.get(field).map_or("", String::as_str) != expected {
            model.cover("a field differs");
            return Ok(false);
        }
    }
    match call.notes_action {
        "post" => {
            write_field(model, NOTES_KEY, call.node, Some(call.notes))?;
            model.check_permission("pexpire", NOTES_KEY)?;
            model.keys.get_mut(NOTES_KEY).expect("just written").1 = KeyExpiry::After(NOTES_LIFETIME_MS);
            model.cover("notes: posted");
        }
        "delete" => {
            model.delete(&[NOTES_KEY])?;
            model.record_write();
            model.cover("notes: deleted");
        }
        _ => {}
    }
    for [field, expected, new] in &call.edits {
        if new == expected {
            model.cover("field: only compared");
            continue;
        }
        write_field(model, ROSTER_KEY, field, Some(new.as_str()).filter(|new| !new.is_empty()))?;
        model.cover(if new.is_empty() { "field: removed" } else { "field: written" });
    }
    Ok(true)
}

fn roster(model: &mut KeyspaceModel, call: &RosterCall) -> Result<ExpectedReply, CommandFailure> {
    let is_changed = change(model, call)?;
    Ok(ExpectedReply::IntegerAndFields(is_changed.into(), own_hash(model, "hgetall", ROSTER_KEY)?))
}

/// Randomly damages the two keys, then compares one call with the specification.
pub fn step(harness: &mut ScriptHarness, rng: &mut Rng) {
    let denials = [("hget", None), ("hset", Some(ROSTER_KEY)), ("hset", Some(NOTES_KEY)), ("hdel", None)];
    harness.choose_faults(rng, &[&denials[..], &[("del", None), ("pexpire", None), ("hgetall", None)]].concat());
    let model = &mut harness.model;
    let key = one_of(rng, &[ROSTER_KEY, NOTES_KEY]);
    match rng.u8(..16) {
        0 => drop(model.keys.remove(key)),
        1 => drop(model.keys.insert(key.into(), (KeyContent::List, any_expiry(rng)))),
        2 => model.put(key, "text", any_expiry(rng)),
        _ => {}
    }
    let mut fields = FIELDS;
    rng.shuffle(&mut fields);
    let count = rng.usize(..=FIELDS.len());
    let edit = |field: &&str| {
        let found = match model.keys.get(ROSTER_KEY) {
            Some((KeyContent::Hash(fields), _)) => fields.get(*field).map_or("", String::as_str),
            _ => "",
        };
        let expected = if rng.u8(..6) > 0 { found } else { one_of(rng, &["", "0", "done 1"]) };
        [*field, expected, one_of(rng, &["", "0", "done 1", "done 2"])].map(str::to_owned)
    };
    let edits = fields[..count].iter().map(edit).collect();
    let call = RosterCall {
        notes_action: one_of(rng, &["", "", "post", "delete"]),
        node: one_of(rng, &["a:1", "b:2"]),
        notes: one_of(rng, &["", "\0\x01notes"]),
        edits,
    };
    let head = [call.notes_action, call.node, call.notes].map(str::to_owned);
    let arguments = [&head[..], call.edits.as_flattened()].concat();
    harness.compare(&[ROSTER_KEY, NOTES_KEY], &arguments, |model| {
        roster(model, &call).inspect_err(|_| model.cover("fails"))
    });
}
