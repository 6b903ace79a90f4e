//! Checks, without writing anything, whether enough of a quorum's masters can grant locks to form a majority.

use std::io;
use std::time::Duration;

use super::findings::{CheckFinding, Severity, finding};
use crate::cli::client::{ServerTarget, ValueExt, error_text, lossy_text};
use crate::cli::direct::DirectConnection;
use lockgate_store::companion;
use lockgate_store::reply::parse_time_us;
use lockgate_upstream::connect::incompatibility::{Incompatibility, script_probe_command};

/// What decides whether one master counts towards the quorum's majority: whether it accepts writes, and when it last restarted.
pub(super) struct QuorumMasterState {
    /// Set if the master refuses writes or scripts.
    write_error: Option<String>,
    run_id: String,
    /// The fields of the key `lockgate:life`, by which Lockgate detects a master's restart: the server's run ID, the Unix ms until which it
    /// is excluded from the majority, 1 if it has never been part of one, and all masters' run IDs at the quorum's first lock.
    restart_marker_fields: Vec<String>,
    server_time_ms: u64,
}

impl QuorumMasterState {
    fn has_never_voted(&self) -> bool {
        self.restart_marker_fields.get(2).is_none_or(|is_new| is_new == "1")
    }

    /// How much longer this master is excluded from the majority because it has restarted, in ms. If the restart is not recorded yet,
    /// returns `guard_ms`, the longest exclusion.
    fn restart_guard_left_ms(&self, guard_ms: u64) -> u64 {
        match &self.restart_marker_fields[..] {
            [run_id, until_ms, ..] if *run_id == self.run_id || self.run_id.is_empty() => {
                until_ms.parse().map_or(guard_ms, |until_ms: u64| until_ms.saturating_sub(self.server_time_ms))
            }
            _ => guard_ms,
        }
    }
}

pub(super) fn read_quorum_master_state(
    server: &ServerTarget,
    connect_timeout: Duration,
) -> io::Result<QuorumMasterState> {
    let connection = DirectConnection::connect(server, connect_timeout)?;
    let query_text = |args: &[&[u8]]| -> io::Result<String> {
        let reply = connection.query(args)?;
        Ok(reply.as_bytes().map(lossy_text).unwrap_or_default())
    };
    let info = query_text(&[b"INFO", b"server"])?;
    let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap_or_default().to_owned();
    let record = query_text(&[b"GET", companion::RESTART_RECORD_KEY])?.split_whitespace().map(str::to_owned).collect();
    let time = connection.query(&["TIME"])?;
    let time_us = time.as_array().and_then(|time| {
        let [secs, micros] = time else { return None };
        parse_time_us(secs.as_bytes()?, micros.as_bytes()?).ok()
    });
    // `SET XX` on a missing key writes nothing, but still shows whether the server accepts writes.
    let write_error = match error_text(&connection.query(&["SET", "lockgate:probe", "", "XX"])?) {
        Some(line) => Some(format!("refuses writes ({line})")),
        None => Incompatibility::from_script_probe(&connection.query_raw(&script_probe_command())?)
            .map(|_| "refuses scripts".to_owned()),
    };
    Ok(QuorumMasterState {
        write_error,
        run_id,
        restart_marker_fields: record,
        server_time_ms: time_us.unwrap_or(0) / 1000,
    })
}

/// Reports how many of the quorum's masters can grant locks. In `masters`, `None` marks a master that did not answer.
pub(super) fn check_quorum_majority(masters: &[(String, Option<QuorumMasterState>)], guard: Duration) -> CheckFinding {
    let guard_ms = u64::try_from(guard.as_millis()).unwrap_or(u64::MAX);
    let reachable = || masters.iter().filter_map(|(_, facts)| facts.as_ref());
    let is_new = reachable().all(QuorumMasterState::has_never_voted);
    let can_initialize = is_new && reachable().filter(|facts| facts.write_error.is_none()).count() == masters.len();
    let was_initialized =
        |run_id: &String| reachable().any(|facts| facts.restart_marker_fields.iter().skip(3).any(|id| id == run_id));
    let problem = |facts: &Option<QuorumMasterState>| {
        let Some(facts) = facts else { return Some("does not answer".to_owned()) };
        let seconds = facts.restart_guard_left_ms(guard_ms).div_ceil(1000);
        match &facts.write_error {
            Some(error) => Some(error.clone()),
            None if seconds == 0 || can_initialize || (facts.has_never_voted() && was_initialized(&facts.run_id)) => {
                None
            }
            None if is_new => Some(format!("is new: the first lock needs every master, or up to {seconds} s")),
            None => Some(format!("has restarted and is excluded for up to {seconds} s")),
        }
    };
    let problems: Vec<String> =
        masters.iter().filter_map(|(address, facts)| Some(format!("; {address} {}", problem(facts)?))).collect();
    let total = masters.len();
    let voting = masters.len() - problems.len();
    let (severity, advice) = if voting == total {
        (Severity::Ok, "")
    } else if voting > total / 2 {
        (Severity::Warning, "locks work, but tolerate fewer failures until these masters count")
    } else {
        (
            Severity::Blocker,
            "no lock can be granted until a majority counts; see 'Master restarts' in docs/deploy/quorum.md",
        )
    };
    finding(severity, "quorum", &format!("{voting} of {total} masters can grant locks{}", problems.concat()), advice)
}
