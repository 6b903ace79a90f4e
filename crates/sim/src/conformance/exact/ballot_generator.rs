//! Generates random calls of `lua/ballot.lua`, and changes to the master between calls. Most numbers are close to the value they are
//! compared with.

use fastrand::Rng;

use super::super::generate::one_of;
use super::ballot::{
    BallotCall, BallotRelease, BallotTarget, BallotWrite, COUNTER_KEY, LOCK_KEY, LOST_COUNTER_LEAD_US, LOW_FENCE_KEY,
    LockParts, RUN_RECORD_KEY, RunRecord, leading_fence, vote,
};
use super::harness::{LEASES_MS, ScriptHarness, any_expiry};
use super::keyspace::{FAR_FUTURE_MS, KeyContent, KeyExpiry, KeyspaceModel, decimal};
use super::turns::{BallotTurn, TURN_KEY, mutate_registrations};

/// Owner names that are prefixes of each other, differ only in case, or contain Lua pattern characters. A claim for a `SET NX` has an empty
/// owner.
const OWNERS: [&str; 7] = ["ann", "ann2", "an", "Ann", "a.n", "", "b\0%b?"];
const NODES: [&str; 5] = ["n", "n:1", "n1", "m", ""];

const DENIALS: [(&str, Option<&str>); 16] = [
    ("get", Some(LOCK_KEY)),
    ("get", Some(COUNTER_KEY)),
    ("get", Some(RUN_RECORD_KEY)),
    ("get", Some(LOW_FENCE_KEY)),
    ("get", Some(TURN_KEY)),
    ("set", Some(TURN_KEY)),
    ("del", Some(TURN_KEY)),
    ("set", None),
    ("set", Some(LOCK_KEY)),
    ("set", Some(COUNTER_KEY)),
    ("set", Some(RUN_RECORD_KEY)),
    ("set", Some(LOW_FENCE_KEY)),
    ("del", None),
    ("del", Some(LOW_FENCE_KEY)),
    ("pttl", None),
    ("time", None),
];

/// Randomly changes the master's state, then compares one call with the specification.
pub fn step(harness: &mut ScriptHarness, rng: &mut Rng) {
    if rng.u8(..4) > 0 {
        harness.advance_clock(rng);
    }
    mutate_master(harness, rng);
    mutate_lock(&mut harness.model, rng);
    mutate_registrations(&mut harness.model, rng);
    harness.choose_faults(rng, &DENIALS);
    let call = random_call(&harness.model, rng);
    let mut arguments = arguments(&call, &harness.model.run_id, rng);
    arguments.extend(call.turn.iter().flat_map(BallotTurn::arguments));
    harness.compare(&[LOCK_KEY, COUNTER_KEY, RUN_RECORD_KEY, LOW_FENCE_KEY, TURN_KEY], &arguments, |model| {
        vote(model, &call)
    });
}

fn near(rng: &mut Rng, number: u64) -> u64 {
    (number + one_of(rng, &[0, 1, 1, 2])).saturating_sub(1)
}

fn mutate_master(harness: &mut ScriptHarness, rng: &mut Rng) {
    let run_id = one_of(rng, &["run0", "run1", "run10", "run", "-"]).to_owned();
    let model = &mut harness.model;
    match rng.u8(..32) {
        // Restarts: with all data, empty, and from a snapshot.
        0 | 1 => model.run_id = run_id,
        2 => (model.run_id, model.keys) = (run_id, Default::default()),
        3 => (model.run_id, model.keys) = (run_id, harness.snapshot.clone()),
        4 => harness.snapshot.clone_from(&model.keys),
        5 => model.keys.clear(),
        6 => model.now_us -= one_of(rng, &[1, 1000, 10_000_000]),
        7..=10 => damage_record(model, rng),
        11..=16 => harness.damage_counter(rng, COUNTER_KEY),
        _ => {}
    }
}

/// Deletes or corrupts the run record, or writes one whose guard ends near the current time.
pub fn damage_record(model: &mut KeyspaceModel, rng: &mut Rng) {
    let run_id = model.run_id.clone();
    let now_ms = model.now_ms();
    let ends = [0, near(rng, now_ms), near(rng, now_ms), now_ms + 5000];
    let rest = one_of(rng, &["", "", " run0 other1 other2", "0"]).into();
    let record = RunRecord { run_id: run_id.clone(), guard_end_ms: one_of(rng, &ends), is_new: rng.bool(), rest };
    let garbage = ["", "@", "@ 5", "@ 5 ", "@ 5 2", "@  0", "@ x 0", "@ -5 0", "@ 5x 0", " 5 0", " @ 5 0", "x @ 5 0"];
    match rng.u8(..8) {
        0 => drop(model.keys.remove(RUN_RECORD_KEY)),
        1 => drop(model.keys.insert(RUN_RECORD_KEY.into(), (KeyContent::List, KeyExpiry::Never))),
        2 | 3 => model.put(RUN_RECORD_KEY, one_of(rng, &garbage).replace('@', &run_id), any_expiry(rng)),
        _ => model.put(RUN_RECORD_KEY, record.text(), any_expiry(rng)),
    }
}

fn mutate_lock(model: &mut KeyspaceModel, rng: &mut Rng) {
    let is_list = model.keys.contains_key(LOCK_KEY) && model.text(LOCK_KEY).is_none();
    let any_fence = one_of(rng, &[0, 5, 9, 10, model.now_us]);
    match rng.u8(..if is_list { 4 } else { 24 }) {
        // The lease ends, or a client deletes the lock.
        0 | 1 => model.keys.retain(|key, _| key != LOCK_KEY && key != LOW_FENCE_KEY),
        2 => drop(model.keys.remove(LOCK_KEY)),
        3 => {
            drop(model.keys.insert(one_of(rng, &[LOCK_KEY, LOW_FENCE_KEY]).into(), (KeyContent::List, any_expiry(rng))))
        }
        4 | 5 => model.put(LOCK_KEY, owner(rng), any_expiry(rng)),
        6..=8 => model.put(LOCK_KEY, lock_value(rng, any_fence), any_expiry(rng)),
        9..=11 => model.put(LOCK_KEY, malformed_value(rng, any_fence), any_expiry(rng)),
        12..=14 => {
            let fence = model.text(LOCK_KEY).and_then(leading_fence).and_then(decimal).unwrap_or(any_fence);
            let marker = if rng.u8(..5) == 0 { String::new() } else { near(rng, fence).to_string() };
            model.put(LOW_FENCE_KEY, marker, any_expiry(rng));
        }
        _ => {}
    }
}

fn owner(rng: &mut Rng) -> &'static str {
    if rng.bool() { OWNERS[0] } else { one_of(rng, &OWNERS) }
}

fn lock_value(rng: &mut Rng, fence: u64) -> String {
    let owner = owner(rng);
    let level = rng.u8(..4);
    let since = one_of(rng, &[0, 1_763_740_000_000_u64]);
    let node = one_of(rng, &NODES);
    let call = one_of(rng, &["1z", "1z+", "1z?", ""]);
    // META is any text, and may look like a lock.
    let meta = one_of(rng, &["", "", "note:1", "x\x1f7\x1f1\x1f1\x1fm:1\x1f"]);
    format!("{owner}\x1f{fence}\x1f{level}\x1f{since}\x1f{node}:{call}\x1f{meta}")
}

/// Generates a lock value with one defect, which usually makes it data.
fn malformed_value(rng: &mut Rng, fence: u64) -> String {
    let value = lock_value(rng, fence);
    let mut fields: Vec<&str> = value.splitn(6, '\x1f').collect();
    match rng.u8(..6) {
        0 => fields.insert(0, owner(rng)),
        1 => fields.truncate(rng.usize(2..6)),
        2 => fields[4] = one_of(rng, &["", "n"]),
        3 => fields[2] = one_of(rng, &["", "4", "11", "x"]),
        _ => fields[one_of(rng, &[1, 3])] = one_of(rng, &["", "", "x", "5x", "-5"]),
    }
    fields.join("\x1f")
}

fn random_call(model: &KeyspaceModel, rng: &mut Rng) -> BallotCall {
    let held = model.text(LOCK_KEY).unwrap_or("ann");
    let target = match rng.u8(..10) {
        0 | 1 => BallotTarget::Nothing,
        2..=4 => BallotTarget::Value(held.into()),
        5 => BallotTarget::Value(match rng.u8(..4) {
            0 => format!("{held}x"),
            1 => held[..held.len().saturating_sub(1)].into(),
            2 => held.replacen("1z", "2z", 1),
            _ => held.split('\x1f').next().unwrap().into(),
        }),
        _ => BallotTarget::Release(random_release(held, rng)),
    };
    let write = (rng.u8(..4) > 0).then(|| random_write(model, &target, rng));
    let guard_ms = one_of(rng, &[0, 1, 2, 1000, 5000, 7_200_000]);
    let guard_left_ms = one_of(rng, &[0, guard_ms / 2, guard_ms]);
    let turn = rng.bool().then(|| BallotTurn::random(rng));
    BallotCall { target, write, is_rule_key: rng.bool(), guard_ms, guard_left_ms, turn }
}

fn random_release(held: &str, rng: &mut Rng) -> BallotRelease {
    let lock = LockParts::parse(held);
    let held_fence = leading_fence(held).and_then(decimal).unwrap_or(5);
    let owner = match rng.u8(..6) {
        0 | 1 => None,
        2 => Some(owner(rng)),
        _ => held.split('\x1f').next(),
    };
    let granted_by = NODES.into_iter().find(|node| lock.as_ref().is_some_and(|lock| lock.node == Some(node)));
    let node = granted_by.filter(|_| rng.u8(..4) > 0).unwrap_or_else(|| one_of(rng, &NODES));
    let known = if rng.u8(..4) > 0 { near(rng, held_fence) } else { one_of(rng, &[0, 9, 10, 1 << 52]) };
    BallotRelease {
        owner: owner.map(str::to_owned),
        fence: (rng.u8(..3) == 0).then(|| near(rng, held_fence)),
        sender: (!node.is_empty()).then_some((node, known)),
    }
}

fn random_write(model: &KeyspaceModel, target: &BallotTarget, rng: &mut Rng) -> BallotWrite {
    let if_lost = model.now_us + LOST_COUNTER_LEAD_US;
    let counter = model.text(COUNTER_KEY).and_then(decimal).filter(|counter| *counter < 1 << 53).unwrap_or(if_lost);
    let marked = model.text(LOW_FENCE_KEY).and_then(decimal).unwrap_or(5);
    let around = one_of(rng, &[counter, counter, counter, if_lost, model.now_us, marked, 1]);
    let new_fence = near(rng, around).max(1);
    let (value, fence) = match rng.u8(..10) {
        0 => (owner(rng).into(), None),
        // A repeat, or a copy for a master that lacks the lock.
        1 => (model.text(LOCK_KEY).unwrap_or_default().into(), None),
        2 | 3 => (lock_value(rng, marked), None),
        4 if rng.u8(..4) == 0 => (lock_value(rng, 5).replacen("\x1f5", "\x1f", 1), None),
        4 => (malformed_value(rng, marked), None),
        _ => (lock_value(rng, new_fence), Some(new_fence)),
    };
    let expiry = match rng.u8(..16) {
        0 => KeyExpiry::After(0),
        1 => KeyExpiry::At(1000),
        2..=7 => any_expiry(rng),
        8 => KeyExpiry::At(FAR_FUTURE_MS),
        _ => KeyExpiry::After(one_of(rng, &LEASES_MS)),
    };
    let is_by_value = matches!(target, BallotTarget::Value(_));
    BallotWrite { value, expiry, fence, is_raised: rng.u8(..4) == 0, replaces: is_by_value && rng.bool() }
}

/// Encodes `ARGV` as the script's header describes it.
fn arguments(call: &BallotCall, run_id: &str, rng: &mut Rng) -> Vec<String> {
    let (target_kind, target_value, fence, sender) = match &call.target {
        BallotTarget::Nothing => ("", "", None, None),
        BallotTarget::Value(value) => ("value", value.as_str(), None, None),
        BallotTarget::Release(BallotRelease { owner, fence, sender }) => {
            (if owner.is_some() { "owner" } else { "anybody" }, owner.as_deref().unwrap_or(""), *fence, *sender)
        }
    };
    let write = call.write.as_ref();
    let lease = write.map_or(String::new(), |write| match write.expiry {
        KeyExpiry::Never => "N".into(),
        KeyExpiry::At(ms) => format!("A{ms}"),
        KeyExpiry::After(ms) => format!("{}{ms}", one_of(rng, &['L', 'P'])),
    });
    let flag = |is_set: bool| u8::from(is_set).to_string();
    let (node, known) = sender.unwrap_or_default();
    vec![
        target_kind.into(),
        target_value.into(),
        fence.map(|fence| fence.to_string()).unwrap_or_default(),
        flag(call.is_rule_key),
        write.map(|write| write.value.clone()).unwrap_or_default(),
        lease,
        write.and_then(|write| write.fence).unwrap_or(0).to_string(),
        run_id.into(),
        call.guard_ms.to_string(),
        node.into(),
        known.to_string(),
        flag(write.is_some_and(|write| write.is_raised)),
        call.guard_left_ms.to_string(),
        flag(write.is_some_and(|write| write.replaces)),
    ]
}
