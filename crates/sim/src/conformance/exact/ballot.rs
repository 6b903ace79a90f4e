//! The specification of one master's vote, based on docs/deploy/quorum.md and the header of `lua/ballot.lua`.

use super::keyspace::{CommandFailure, ExpectedReply, KeyExpiry, KeyspaceModel, decimal};
use super::turns::{BallotTurn, Registrations};

pub const LOCK_KEY: &str = "job";
pub const COUNTER_KEY: &str = "lockgate:fence:3";
pub const RUN_RECORD_KEY: &str = "lockgate:life";
pub const LOW_FENCE_KEY: &str = "lockgate:low:job";

/// How far ahead of its clock a master resumes fences after losing its counter: more than an hour.
pub const LOST_COUNTER_LEAD_US: u64 = 1 << 32;

/// The branches of the specification that the random calls must cover.
pub const BRANCHES: &[&str] = &[
    "key: unreadable",
    "key: free",
    "nothing ends: held",
    "value: the same",
    "value: another",
    "value: repeat of a low fence",
    "release: data",
    "release: plain value",
    "release: plain value under a fence",
    "release: another owner",
    "release: its fence",
    "release: another fence",
    "release: another node's grant",
    "release: a later grant",
    "release: a known grant",
    "release: the highest known grant",
    "release: no node to compare",
    "no write: deleted",
    "no write: deleted with its marker",
    "no write: deletion fails",
    "no write: unchanged",
    "record: missing or corrupt",
    "record: another run",
    "record: another run, still new",
    "record: this run",
    "record: a new master's guard is over",
    "record: cannot be written",
    "guard: in force",
    "guard: last millisecond",
    "guard: ends now",
    "guard: over",
    "write: refused",
    "write: the value to replace is gone",
    "write: on a free key",
    "write: in place of a hold",
    "write: already expired",
    "write: fails on a free key",
    "write: fails, the hold stays",
    "write: fails, the hold ends",
    "write: fails, and so does the deletion",
    "counter: missing or unreadable",
    "counter: corrupt",
    "counter: plausible",
    "counter: just plausible",
    "counter: just implausible",
    "counter: implausible",
    "counter: cannot be written",
    "fence: none",
    "fence: above the counter",
    "fence: equal to the counter",
    "fence: below the counter",
    "marker: set",
    "marker: not set for a raised fence",
    "marker: ends with its hold",
    "turn: a registration is not in force",
    "turn: nothing to register",
    "turn: registers",
    "turn: withdraws",
    "turn: the last one withdraws",
    "turn: cannot be written",
    "turn: equal ranks",
    "turn: yields a free key",
    "turn: yields, and the hold ends",
];

/// The hold that a ballot ends.
#[derive(Debug, Clone)]
pub enum BallotTarget {
    Nothing,
    Value(String),
    Release(BallotRelease),
}

#[derive(Debug, Clone)]
pub struct BallotRelease {
    /// `None` for `LOCK.FORCE`.
    pub owner: Option<String>,
    pub fence: Option<u64>,
    /// The sending node, and the highest fence that it knows.
    pub sender: Option<(&'static str, u64)>,
}

/// The value that a ballot writes.
#[derive(Debug, Clone)]
pub struct BallotWrite {
    pub value: String,
    pub expiry: KeyExpiry,
    /// `None` unless the value has a new fence.
    pub fence: Option<u64>,
    /// Whether this is the second round, whose fence a majority has shown to be high enough.
    pub is_raised: bool,
    /// Whether the existing hold must remain if the write fails.
    pub replaces: bool,
}

#[derive(Debug, Clone)]
pub struct BallotCall {
    pub target: BallotTarget,
    pub write: Option<BallotWrite>,
    pub is_rule_key: bool,
    pub guard_ms: u64,
    /// The remaining restart guard, counted from when the node first saw this run.
    pub guard_left_ms: u64,
    pub turn: Option<BallotTurn>,
}

/// The parts of `owner␟fence␟level␟acquired_at␟node:call␟meta` that a vote depends on.
pub struct LockParts<'a> {
    pub owner: &'a str,
    pub fence: u64,
    pub node: Option<&'a str>,
}

impl<'a> LockParts<'a> {
    pub fn parse(value: &'a str) -> Option<Self> {
        let [owner, fence, "0" | "1" | "2" | "3", since, call, _] = value.splitn(6, '\x1f').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        decimal(since)?;
        Some(LockParts { owner, fence: decimal(fence)?, node: call.rsplit_once(':').map(|(node, _)| node) })
    }
}

/// Returns the fence of a value. Only the first two fields need to be valid.
pub fn leading_fence(value: &str) -> Option<&str> {
    let [_, fence, _] = value.splitn(3, '\x1f').collect::<Vec<_>>()[..] else { return None };
    decimal(fence).map(|_| fence)
}

/// The content of `lockgate:life`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunRecord {
    pub run_id: String,
    pub guard_end_ms: u64,
    pub is_new: bool,
    /// The run IDs of all masters at the first lock, each preceded by a space.
    pub rest: String,
}

impl RunRecord {
    pub fn parse(text: &str) -> Option<Self> {
        let [run_id, end, rest] = text.splitn(3, ' ').collect::<Vec<_>>()[..] else { return None };
        let (flag @ ("0" | "1"), rest) = rest.split_at_checked(1).filter(|_| !run_id.is_empty())? else { return None };
        Some(RunRecord { run_id: run_id.into(), guard_end_ms: decimal(end)?, is_new: flag == "1", rest: rest.into() })
    }

    pub fn text(&self) -> String {
        format!("{} {} {}{}", self.run_id, self.guard_end_ms, u8::from(self.is_new), self.rest)
    }
}

/// The state of the targeted hold, which is the first element of the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TargetState {
    Ended = 1,
    Other = 0,
    Free = -1,
    Data = -2,
}

/// Applies the ballot to `model` and returns the expected reply.
pub fn vote(model: &mut KeyspaceModel, call: &BallotCall) -> Result<ExpectedReply, CommandFailure> {
    let before = model.get(LOCK_KEY).inspect_err(|_| model.cover("key: unreadable"))?;
    let (state, time_left) = match &before {
        Some(value) => {
            model.check_permission("pttl", LOCK_KEY)?;
            let (state, branch) = match_target(model, call, value);
            model.cover(branch);
            (state, ExpectedReply::TimeLeft(model.keys[LOCK_KEY].1))
        }
        None => {
            model.cover("key: free");
            (TargetState::Free, ExpectedReply::Integer(-2))
        }
    };
    let mut counter_before = None;
    let mut guard_ms = 0;
    let mut new_run = String::new();
    let registrations = call.turn.as_ref().map(|turn| Registrations::read(model, turn));
    let must_yield = registrations.as_ref().is_some_and(Registrations::must_yield);
    match &call.write {
        None if state == TargetState::Ended => {
            let branch = if model.keys.contains_key(LOW_FENCE_KEY) {
                "no write: deleted with its marker"
            } else {
                "no write: deleted"
            };
            model.delete(&[LOCK_KEY, LOW_FENCE_KEY]).inspect_err(|_| model.cover("no write: deletion fails"))?;
            model.cover(branch);
        }
        None => model.cover("no write: unchanged"),
        Some(write) => {
            let record = update_record(model, call)?;
            guard_ms = record.guard_end_ms.saturating_sub(model.now_ms());
            new_run = if record.is_new { record.run_id } else { String::new() };
            match (state, &call.target) {
                (TargetState::Other | TargetState::Data, _) => model.cover("write: refused"),
                (TargetState::Free, BallotTarget::Value(_)) => model.cover("write: the value to replace is gone"),
                (TargetState::Free, _) if must_yield => model.cover("turn: yields a free key"),
                _ if must_yield => {
                    model.delete(&[LOCK_KEY, LOW_FENCE_KEY])?;
                    model.cover("turn: yields, and the hold ends");
                }
                _ => counter_before = write_or_release(model, write, state == TargetState::Ended)?,
            }
        }
    }
    let mut reply = vec![
        ExpectedReply::Integer(state as i64),
        ExpectedReply::Text(before.unwrap_or_default()),
        time_left,
        u64::from(counter_before.is_some()).into(),
        counter_before.unwrap_or(0).into(),
        guard_ms.into(),
        ExpectedReply::Text(new_run),
    ];
    // A script that has deleted a key may write although the server is out of memory.
    model.faults.is_out_of_memory &= state != TargetState::Ended;
    reply.extend(registrations.iter().flat_map(|registrations| registrations.update(model, counter_before.is_some())));
    Ok(ExpectedReply::Array(reply))
}

fn match_target(model: &KeyspaceModel, call: &BallotCall, value: &str) -> (TargetState, &'static str) {
    match &call.target {
        BallotTarget::Nothing => (TargetState::Other, "nothing ends: held"),
        BallotTarget::Value(target) if target != value => (TargetState::Other, "value: another"),
        BallotTarget::Value(_) => {
            let kept_fence =
                call.write.as_ref().filter(|write| write.fence.is_none()).and_then(|write| leading_fence(&write.value));
            match kept_fence.is_some() && kept_fence == model.get(LOW_FENCE_KEY).ok().flatten().as_deref() {
                true => (TargetState::Other, "value: repeat of a low fence"),
                false => (TargetState::Ended, "value: the same"),
            }
        }
        BallotTarget::Release(release) => match LockParts::parse(value) {
            Some(lock) => match_lock(release, &lock),
            None => {
                // For a release by owner, a plain value with an expiry is a lock on any key. `LOCK.FORCE` requires a matching rule.
                let is_lock =
                    call.is_rule_key || (release.owner.is_some() && model.keys[LOCK_KEY].1 != KeyExpiry::Never);
                match &release.owner {
                    _ if !is_lock => (TargetState::Data, "release: data"),
                    Some(owner) if owner != value => (TargetState::Other, "release: another owner"),
                    Some(_) if release.fence.is_some() => (TargetState::Other, "release: plain value under a fence"),
                    _ => (TargetState::Ended, "release: plain value"),
                }
            }
        },
    }
}

/// A release can arrive late, so it ends only a grant that it names by fence or that its own node had already made when it was sent.
fn match_lock(release: &BallotRelease, lock: &LockParts<'_>) -> (TargetState, &'static str) {
    use TargetState::{Ended, Other};
    if release.owner.as_ref().is_some_and(|owner| owner != lock.owner) {
        return (Other, "release: another owner");
    }
    match (release.fence, release.sender.zip(lock.node)) {
        (Some(fence), _) if fence == lock.fence => (Ended, "release: its fence"),
        (Some(_), nodes) if nodes.is_some() || release.owner.is_some() => (Other, "release: another fence"),
        (_, None) => (Ended, "release: no node to compare"),
        (_, Some(((sender, _), node))) if sender != node => (Other, "release: another node's grant"),
        (_, Some(((_, known), _))) if lock.fence > known => (Other, "release: a later grant"),
        (_, Some(((_, known), _))) if lock.fence == known => (Ended, "release: the highest known grant"),
        _ => (Ended, "release: a known grant"),
    }
}

/// Arms the restart guard once per run. A master is new until it is bootstrapped or its first guard ends.
fn update_record(model: &mut KeyspaceModel, call: &BallotCall) -> Result<RunRecord, CommandFailure> {
    model.check_permission("time", "")?;
    let now_ms = model.now_ms();
    let run_id = model.run_id.clone();
    let stored = model.get(RUN_RECORD_KEY).ok().flatten().and_then(|text| RunRecord::parse(&text));
    let (mut record, branch) = match stored.clone() {
        Some(record) if record.run_id == run_id => (record, "record: this run"),
        Some(record) => {
            let branch = if record.is_new { "record: another run, still new" } else { "record: another run" };
            (RunRecord { run_id, guard_end_ms: now_ms + call.guard_left_ms, ..record }, branch)
        }
        None => {
            let record = RunRecord { run_id, guard_end_ms: now_ms + call.guard_ms, is_new: true, rest: String::new() };
            (record, "record: missing or corrupt")
        }
    };
    model.cover(branch);
    model.cover(match record.guard_end_ms.checked_sub(now_ms) {
        None => "guard: over",
        Some(0) => "guard: ends now",
        Some(1) => "guard: last millisecond",
        Some(_) => "guard: in force",
    });
    if record.is_new && record.guard_end_ms <= now_ms {
        model.cover("record: a new master's guard is over");
        record.is_new = false;
    }
    if stored.as_ref() != Some(&record) {
        model
            .set(RUN_RECORD_KEY, record.text(), KeyExpiry::Never)
            .inspect_err(|_| model.cover("record: cannot be written"))?;
    }
    Ok(record)
}

/// Writes the lock and returns the previous counter. Returns `None` if the write failed but the hold was still released.
fn write_or_release(
    model: &mut KeyspaceModel,
    write: &BallotWrite,
    ends_hold: bool,
) -> Result<Option<u64>, CommandFailure> {
    match write_lock(model, write, ends_hold) {
        Ok(counter) => Ok(Some(counter)),
        Err(failure) if !ends_hold || write.replaces => {
            model.cover(if ends_hold { "write: fails, the hold stays" } else { "write: fails on a free key" });
            Err(failure)
        }
        Err(_) => {
            model
                .delete(&[LOCK_KEY, LOW_FENCE_KEY])
                .inspect_err(|_| model.cover("write: fails, and so does the deletion"))?;
            model.cover("write: fails, the hold ends");
            Ok(None)
        }
    }
}

fn write_lock(model: &mut KeyspaceModel, write: &BallotWrite, ends_hold: bool) -> Result<u64, CommandFailure> {
    let counter = write.fence.map_or(Ok(0), |fence| raise_counter(model, fence))?;
    model.cover_if(write.fence.is_none(), "fence: none");
    model.set(LOCK_KEY, &write.value, write.expiry)?;
    model.cover(if ends_hold { "write: in place of a hold" } else { "write: on a free key" });
    model.cover_if(!model.keys.contains_key(LOCK_KEY), "write: already expired");
    // The lock is written, so a failure from here on is not reported.
    let low_fence = write.fence.filter(|fence| *fence <= counter);
    model.cover_if(low_fence.is_some() && write.is_raised, "marker: not set for a raised fence");
    if let Some(fence) = low_fence.filter(|_| !write.is_raised) {
        model.cover("marker: set");
        let _ = model.set(LOW_FENCE_KEY, fence.to_string(), write.expiry);
    } else if ends_hold {
        model.cover_if(model.keys.contains_key(LOW_FENCE_KEY), "marker: ends with its hold");
        let _ = model.delete(&[LOW_FENCE_KEY]);
    }
    Ok(counter)
}

/// Raises the counter to at least `fence`, and returns its previous value.
fn raise_counter(model: &mut KeyspaceModel, fence: u64) -> Result<u64, CommandFailure> {
    let text = model.get(COUNTER_KEY).ok().flatten();
    let stored = model.plausible_counter(text.as_deref());
    let before = stored.unwrap_or(model.now_us + LOST_COUNTER_LEAD_US);
    model.cover(match fence.cmp(&before) {
        std::cmp::Ordering::Greater => "fence: above the counter",
        std::cmp::Ordering::Equal => "fence: equal to the counter",
        std::cmp::Ordering::Less => "fence: below the counter",
    });
    let after = before.max(fence);
    if stored != Some(after) {
        model
            .set(COUNTER_KEY, after.to_string(), KeyExpiry::Never)
            .inspect_err(|_| model.cover("counter: cannot be written"))?;
    }
    Ok(before)
}
