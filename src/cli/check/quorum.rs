//! Whether a majority of a quorum's masters can vote for a new holder. Nothing is written.

use std::io;
use std::time::Duration;

use super::findings::{Finding, Severity};
use crate::cli::client::ServerTarget;
use crate::cli::direct::DirectConnection;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_store::companion;
use lockgate_upstream::connect::incompatibility::{Incompatibility, script_probe_command};

/// The state of a quorum master that determines whether its vote counts.
#[derive(Debug, Default)]
pub(super) struct VoterState {
    /// Set if the master refuses writes or scripts.
    write_error: Option<String>,
    run_id: String,
    /// The fields of `lockgate:life`: run ID, end of the guard in Unix ms, 1 if it has never counted, the run IDs at the first lock.
    restart_record: Vec<String>,
    now_ms: u64,
}

impl VoterState {
    fn is_new(&self) -> bool {
        self.restart_record.get(2).is_none_or(|is_new| is_new == "1")
    }

    /// Time until this master's vote counts, in ms. If its run ID is not recorded yet, the restart guard lasts up to `guard_ms` from the
    /// next request.
    fn guard_left_ms(&self, guard_ms: u64) -> u64 {
        match &self.restart_record[..] {
            [run_id, until_ms, ..] if *run_id == self.run_id || self.run_id.is_empty() => {
                until_ms.parse().map_or(guard_ms, |until_ms: u64| until_ms.saturating_sub(self.now_ms))
            }
            _ => guard_ms,
        }
    }
}

/// Reads the voting state of one master.
pub(super) fn read_voter_state(server: &ServerTarget, connect_timeout: Duration) -> io::Result<VoterState> {
    let connection = DirectConnection::connect(server, connect_timeout)?;
    let text = |value: &Value<'_>| value.as_bytes().map(|text| String::from_utf8_lossy(text).into_owned());
    let call_for_text =
        |args: &[&[u8]]| connection.query(args).map(|reply| decode(&reply).ok().as_ref().and_then(text));
    let info = call_for_text(&[b"INFO", b"server"])?.unwrap_or_default();
    let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap_or_default().to_owned();
    let record = call_for_text(&[b"GET", companion::RUN_RECORD_KEY])?
        .unwrap_or_default()
        .split_whitespace()
        .map(str::to_owned)
        .collect();
    let time = connection.query(&["TIME"])?;
    let seconds = decode(&time).ok().and_then(|time| text(time.as_array()?.first()?)?.parse::<u64>().ok());
    // The key does not exist, so this only shows whether the server accepts writes.
    let write = connection.query(&["SET", "lockgate:probe", "", "XX"])?;
    let write_error = match decode(&write) {
        Ok(Value::Error(line)) => Some(format!("refuses writes ({})", String::from_utf8_lossy(line))),
        _ => Incompatibility::from_script_probe(&connection.query(&script_probe_command())?)
            .map(|_| "refuses scripts".to_owned()),
    };
    Ok(VoterState { write_error, run_id, restart_record: record, now_ms: seconds.unwrap_or(0).saturating_mul(1000) })
}

/// `masters` has each address, with `None` for a master that did not answer.
pub(super) fn majority_finding(masters: &[(String, Option<VoterState>)], guard: Duration) -> Finding {
    let guard_ms = u64::try_from(guard.as_millis()).unwrap_or(u64::MAX);
    let reachable = || masters.iter().filter_map(|(_, facts)| facts.as_ref());
    let is_new = reachable().all(VoterState::is_new);
    let can_initialize = is_new && reachable().filter(|facts| facts.write_error.is_none()).count() == masters.len();
    let was_initialized =
        |run_id: &String| reachable().any(|facts| facts.restart_record.iter().skip(3).any(|id| id == run_id));
    let problem = |facts: &Option<VoterState>| {
        let Some(facts) = facts else { return Some("does not answer".to_owned()) };
        let seconds = facts.guard_left_ms(guard_ms).div_ceil(1000);
        match () {
            () if facts.write_error.is_some() => facts.write_error.clone(),
            () if seconds == 0 || can_initialize || (facts.is_new() && was_initialized(&facts.run_id)) => None,
            () if is_new => Some(format!("is new: the first lock needs every master, or up to {seconds} s")),
            () => Some(format!("has restarted and is excluded for up to {seconds} s")),
        }
    };
    let problems: Vec<String> =
        masters.iter().filter_map(|(address, facts)| Some(format!("; {address} {}", problem(facts)?))).collect();
    let (total, voting) = (masters.len(), masters.len() - problems.len());
    let (severity, advice) = match voting {
        _ if voting == total => (Severity::Ok, ""),
        _ if voting > total / 2 => {
            (Severity::Warning, "locks work, but tolerate fewer failures until these masters count")
        }
        _ => (
            Severity::Blocker,
            "no lock can be granted until a majority counts; see 'Master restarts' in docs/quorum.md",
        ),
    };
    Finding {
        severity,
        topic: "quorum",
        message: format!("{voting} of {total} masters can grant locks{}", problems.concat()),
        advice,
    }
}
