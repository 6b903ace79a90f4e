//! Whether a majority of a quorum's masters can vote for a new holder. Nothing is written.

use std::io;
use std::time::Duration;

use super::CONNECT_MAX;
use super::verdict::{Finding, Weight};
use crate::cli::client::ServerPlace;
use crate::cli::upstream::Direct;
use crate::protocol::frame::{Value, decode};
use crate::store::companion;
use crate::upstream::misfit::{Misfit, trial};

/// The state of a quorum master that determines whether its vote counts.
#[derive(Debug, Default)]
pub(super) struct VoteFacts {
    /// Set if the master refuses writes or scripts.
    refusal: Option<String>,
    run_id: String,
    /// The fields of `lockgate:life`: run ID, end of the guard in Unix ms, 1 if it has never counted, the run IDs at the first lock.
    record: Vec<String>,
    now_ms: u64,
}

impl VoteFacts {
    fn is_new(&self) -> bool {
        self.record.get(2).is_none_or(|is_new| is_new == "1")
    }

    /// Time until this master's vote counts, in ms. If its run ID is not recorded yet, the restart guard lasts up to `guard_ms` from the
    /// next request.
    fn guard_left_ms(&self, guard_ms: u64) -> u64 {
        match &self.record[..] {
            [run_id, until_ms, ..] if *run_id == self.run_id || self.run_id.is_empty() => {
                until_ms.parse().map_or(guard_ms, |until_ms: u64| until_ms.saturating_sub(self.now_ms))
            }
            _ => guard_ms,
        }
    }
}

/// Reads the voting state of one master.
pub(super) fn read_vote(place: &ServerPlace) -> io::Result<VoteFacts> {
    let direct = Direct::connect(place, CONNECT_MAX)?;
    let text = |value: &Value<'_>| value.as_bytes().map(|text| String::from_utf8_lossy(text).into_owned());
    let ask = |words: &[&[u8]]| direct.ask(words).map(|reply| decode(&reply).ok().as_ref().and_then(text));
    let info = ask(&[b"INFO", b"server"])?.unwrap_or_default();
    let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap_or_default().to_owned();
    let record = ask(&[b"GET", companion::LIFE])?.unwrap_or_default().split_whitespace().map(str::to_owned).collect();
    let time = direct.ask(&["TIME"])?;
    let seconds = decode(&time).ok().and_then(|time| text(time.as_array()?.first()?)?.parse::<u64>().ok());
    // The key does not exist, so this only shows whether the server accepts writes.
    let write = direct.ask(&["SET", "lockgate:probe", "", "XX"])?;
    let refusal = match decode(&write) {
        Ok(Value::Error(line)) => Some(format!("refuses writes ({})", String::from_utf8_lossy(line))),
        _ => Misfit::of_trial(&direct.ask(&trial())?).map(|_| "refuses scripts".to_owned()),
    };
    Ok(VoteFacts { refusal, run_id, record, now_ms: seconds.unwrap_or(0).saturating_mul(1000) })
}

/// `masters` has each address, with `None` for a master that did not answer.
pub(super) fn majority_finding(masters: &[(String, Option<VoteFacts>)], guard: Duration) -> Finding {
    let guard_ms = u64::try_from(guard.as_millis()).unwrap_or(u64::MAX);
    let reached = || masters.iter().filter_map(|(_, facts)| facts.as_ref());
    let is_new = reached().all(VoteFacts::is_new);
    let can_initialize = is_new && reached().filter(|facts| facts.refusal.is_none()).count() == masters.len();
    let was_initialized = |run_id: &String| reached().any(|facts| facts.record.iter().skip(3).any(|id| id == run_id));
    let problem = |facts: &Option<VoteFacts>| {
        let Some(facts) = facts else { return Some("does not answer".to_owned()) };
        let seconds = facts.guard_left_ms(guard_ms).div_ceil(1000);
        match () {
            () if facts.refusal.is_some() => facts.refusal.clone(),
            () if seconds == 0 || can_initialize || (facts.is_new() && was_initialized(&facts.run_id)) => None,
            () if is_new => Some(format!("is new: the first lock needs every master, or up to {seconds} s")),
            () => Some(format!("has restarted and is excluded for up to {seconds} s")),
        }
    };
    let problems: Vec<String> =
        masters.iter().filter_map(|(address, facts)| Some(format!("; {address} {}", problem(facts)?))).collect();
    let (all, voting) = (masters.len(), masters.len() - problems.len());
    let (weight, advice) = match voting {
        _ if voting == all => (Weight::Fine, ""),
        _ if voting > all / 2 => (Weight::Warning, "locks work, but tolerate fewer failures until these masters count"),
        _ => {
            (Weight::Blocker, "no lock can be granted until a majority counts; see 'Master restarts' in docs/quorum.md")
        }
    };
    Finding {
        weight,
        about: "quorum",
        says: format!("{voting} of {all} masters can grant locks{}", problems.concat()),
        advice,
    }
}
