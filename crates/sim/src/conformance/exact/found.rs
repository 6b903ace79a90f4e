//! The specification of `lua/found.lua`, and a generator of random calls.

use fastrand::Rng;

use super::super::generate::one_of;
use super::ballot::RUN_RECORD_KEY;
use super::ballot_generator::damage_record;
use super::harness::ScriptHarness;
use super::keyspace::{CommandFailure, ExpectedReply, KeyExpiry, KeyspaceModel, decimal};

/// The branches of the specification that the random calls must cover.
pub const BRANCHES: &[&str] =
    &["no record", "founder", "restarted", "restarted, seen earlier", "not new", "cannot be written"];

/// A founder (a master present at the quorum's first lock) can vote immediately. Any other new master has restarted, and its guard counts
/// from when the node first saw its run.
fn bootstrap_master(
    model: &mut KeyspaceModel,
    founders: &str,
    guard_left_ms: u64,
) -> Result<ExpectedReply, CommandFailure> {
    let text = model.get(RUN_RECORD_KEY).ok().flatten().unwrap_or_default();
    let record = match text.splitn(3, ' ').collect::<Vec<_>>()[..] {
        [run_id, end, rest] if !run_id.is_empty() => decimal(end).map(|end_ms| (run_id, end_ms, rest)),
        _ => None,
    };
    let Some((run_id, end_ms, rest)) = record else {
        model.cover("no record");
        return Ok(ExpectedReply::Integer(-1));
    };
    model.check_permission("time", "")?;
    let latest_ms = model.now_ms() + guard_left_ms;
    let (end_ms, rest, branch) = match rest {
        _ if founders.split(' ').any(|founder| founder == run_id) => (0, format!("0 {founders}"), "founder"),
        "1" if latest_ms < end_ms => (latest_ms, "0".into(), "restarted, seen earlier"),
        "1" => (end_ms, "0".into(), "restarted"),
        _ => (end_ms, rest.into(), "not new"),
    };
    model.cover(branch);
    let record = format!("{run_id} {end_ms} {rest}");
    model.set(RUN_RECORD_KEY, record, KeyExpiry::Never).inspect_err(|_| model.cover("cannot be written"))?;
    Ok(end_ms.saturating_sub(model.now_ms()).into())
}

/// Compares one random call with the specification.
pub fn step(harness: &mut ScriptHarness, rng: &mut Rng) {
    harness.advance_clock(rng);
    harness.model.run_id = one_of(rng, &["run0", "run0", "run", "r.n0", "-"]).into();
    if rng.u8(..4) > 0 {
        damage_record(&mut harness.model, rng);
    }
    harness.choose_faults(rng, &[("get", None), ("set", None), ("time", None)]);
    let founders = one_of(rng, &["", "", "run0 b c", "a run0 c", "a b run0", "run00 xrun0 c", "- - -"]);
    let guard_left_ms = one_of(rng, &[0, 1, 4999, 5000, 5001]);
    harness.compare(&[RUN_RECORD_KEY], &[founders.into(), guard_left_ms.to_string()], |model| {
        bootstrap_master(model, founders, guard_left_ms)
    });
}
