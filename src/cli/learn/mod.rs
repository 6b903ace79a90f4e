//! `lockgate learn`: watches `MONITOR` for a while and reports which keys are locks, what polling for them costs, and which rules would
//! queue them.

mod line;
mod study;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use serde_json::json;

use super::client::ServerPlace;
use super::table::{table, text, time};
use super::{FAILURE, print};
use crate::coordinator::Rules;
use crate::events::shown;
use crate::text::{escape_json, print_error};
use line::SentLine;
use study::{Family, Study};

const CONNECT_MAX: Duration = Duration::from_secs(5);
/// How often to check for Ctrl-C.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The `wait` of the suggested rules. It is below the read timeouts of redis-py (5 s) and go-redis (3 s).
const WAIT: &str = "2s";
/// A TOML comment, so that it can be pasted with the rules.
const WAIT_ADVICE: &str =
    "# Keep 'wait' below your clients' read timeout. A try-lock on a held key also blocks for that long.";

/// Watches for `duration` and prints the report. Keys that the configured `rules` already match are marked as such.
pub(super) fn learn(place: &ServerPlace, length: Duration, rules: &Rules, as_json: bool) -> ExitCode {
    match watched(place, length) {
        Ok(study) if as_json => print(&escape_json(&format!("{}\n", as_array(&study, rules)))),
        Ok(study) => print(&report(&study, rules)),
        Err(error) => {
            print_error(format_args!("{place}: {}", place.explain(error)));
            ExitCode::from(FAILURE)
        }
    }
}

fn watched(place: &ServerPlace, length: Duration) -> io::Result<Study> {
    let mut client = place.connect(CONNECT_MAX)?;
    client.send(&[b"MONITOR"])?;
    let reply = client.reply(Instant::now() + CONNECT_MAX)?;
    if reply.first() == Some(&b'-') {
        return Err(io::Error::other(String::from_utf8_lossy(&reply[1..]).trim_end().to_owned()));
    }
    if io::stderr().is_terminal() {
        eprintln!(
            "watching {place} for {}; press Ctrl-C to stop early and print the report",
            time(u64::try_from(length.as_millis()).unwrap_or(u64::MAX))
        );
    }
    let interrupts = interrupts()?;
    let (until, mut study) = (Instant::now() + length, Study::default());
    let mut look_at = Instant::now();
    loop {
        if Instant::now() >= look_at {
            if Instant::now() >= until || matches!(interrupts.read_signal(), Ok(Some(_))) {
                return Ok(study);
            }
            look_at = until.min(Instant::now() + LOOK_EVERY);
        }
        match client.frame(look_at) {
            Ok(frame) => {
                let text = frame.strip_prefix(b"+").and_then(|text| text.strip_suffix(b"\r\n"));
                if let Some(line) = text.and_then(SentLine::parse) {
                    study.saw(&line);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
            Err(error) => return Err(error),
        }
    }
}

/// Blocks SIGINT and SIGTERM and returns a descriptor that receives them, so that Ctrl-C ends the run early with a report.
fn interrupts() -> io::Result<SignalFd> {
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block()?;
    Ok(SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}

/// The name of the configured rule that already matches the group's keys.
fn matched<'a>(family: &Family, rules: &'a Rules) -> Option<&'a str> {
    rules.find(&family.example, b"").map(|rule| &*rule.name)
}

fn report(study: &Study, rules: &Rules) -> String {
    let seconds = study.length_us() as f64 / 1e6;
    let locks = study.locks();
    let mut out = format!("{} commands in {seconds:.1} s\n", study.lines);
    if locks.is_empty() {
        out.push_str("no locks detected (keys that are set with NX and then released)\n");
        return out;
    }
    let rows: Vec<Vec<String>> = locks
        .iter()
        .map(|family| {
            let per_second = if seconds > 0.0 { family.refused as f64 / seconds } else { 0.0 };
            vec![
                text(family.pattern.as_bytes(), 60),
                family.keys.to_string(),
                if family.is_queued { "-".into() } else { family.taken.to_string() },
                if family.is_queued { "-".into() } else { format!("{} ({per_second:.1}/s)", family.refused) },
                family.median_hold_us.map_or(String::new(), |us| time(us / 1000)),
                match (family.is_queued, matched(family, rules)) {
                    (true, _) => "queued by Lockgate".into(),
                    (_, Some(rule)) => format!("rule '{rule}' matches"),
                    _ => "no rule".into(),
                },
            ]
        })
        .collect();
    out.push_str(&table(&["LOCKS", "KEYS", "TAKEN", "REFUSED", "HELD", ""], &[1, 2, 3, 4], &rows));
    let refused: u64 = locks.iter().map(|family| family.refused).sum();
    out.push_str(&format!(
        "\nfailed attempts: {refused} ({:.1} % of all commands); a queue would avoid them\n",
        refused as f64 * 100.0 / study.lines.max(1) as f64
    ));
    let proposed: String = locks
        .iter()
        .filter(|family| !family.is_queued && matched(family, rules).is_none())
        .map(|family| {
            format!("\n[[lock_keys]]\nmatch = {}\nwait = \"{WAIT}\"\n", escape_json(&json!(family.pattern).to_string()))
        })
        .collect();
    if !proposed.is_empty() {
        out.push_str("\nThese rules would queue them (add mode = \"shadow\" to only count at first):\n");
        out.push_str(&format!("\n{WAIT_ADVICE}{proposed}"));
    }
    out
}

fn as_array(study: &Study, rules: &Rules) -> serde_json::Value {
    let told = study.locks().into_iter().map(|family| {
        json!({
            "match": family.pattern,
            "example": shown(&family.example),
            "keys": family.keys,
            "taken": family.taken,
            "refused": family.refused,
            "median_hold_ms": family.median_hold_us.map(|us| us / 1000),
            "queued": family.is_queued,
            "rule": matched(&family, rules),
        })
    });
    serde_json::Value::Array(told.collect())
}
