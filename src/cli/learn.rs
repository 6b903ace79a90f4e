//! `lockgate learn`: watches `MONITOR` for a while and reports which keys are locks, what polling for them costs, and which rules would
//! queue them.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use serde_json::json;

use super::output::{CliResult, fail, print, print_json};
use super::table::{escape_truncated, format_duration_ms, format_table};
use lockgate_client::traffic::{LockKeyGroup, TrafficAnalysis};
use lockgate_client::{ServerTarget, fail_on_error_reply};
use lockgate_core::text::escape_json;
use lockgate_engine::LockKeyRules;
use lockgate_telemetry::events::bytes_to_json;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check for Ctrl-C.
const CTRL_C_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The `wait` of the suggested rules. It is below the read timeouts of redis-py (5 s) and go-redis (3 s).
const SUGGESTED_LOCK_WAIT: &str = "2s";
/// Printed above the suggested rules. It is a TOML comment, so that users can paste it along with them.
const WAIT_SETTING_HINT: &str =
    "# Keep 'wait' below your clients' read timeout. A try-lock on a held key also blocks for that long.";

/// Watches for `duration` and prints the report. Keys that the configured `rules` already match are marked as such.
pub(super) fn detect_lock_keys(
    server: &ServerTarget,
    duration: Duration,
    rules: &LockKeyRules,
    as_json: bool,
) -> CliResult {
    let analysis = observe_traffic(server, duration).map_err(|error| fail(server.diagnose_error(&error)))?;
    if !as_json {
        return print(&format_traffic_report(&analysis, rules));
    }
    let to_json = |group: &LockKeyGroup| {
        json!({
            "match": group.pattern, "example": bytes_to_json(&group.example_key), "keys": group.key_count,
            "taken": group.acquire_count, "refused": group.failed_attempts, "median_hold_ms": group.median_hold_us.map(|us| us / 1000),
            "queued": group.is_queued_by_lockgate, "rule": matching_lock_rule(group, rules),
        })
    };
    print_json(analysis.lock_groups().iter().map(to_json).collect())
}

fn observe_traffic(server: &ServerTarget, duration: Duration) -> io::Result<TrafficAnalysis> {
    let mut client = server.connect(CONNECT_TIMEOUT)?;
    fail_on_error_reply(&client.call(&[b"MONITOR"])?)?;
    if io::stderr().is_terminal() {
        let duration = format_duration_ms(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX));
        eprintln!("watching {server} for {duration}; press Ctrl-C to stop early and print the report");
    }
    // The signals are blocked and polled, so that Ctrl-C ends the run early with a report.
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block()?;
    let interrupts = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let (deadline, mut analysis) = (Instant::now() + duration, TrafficAnalysis::default());
    let mut next_check_at = Instant::now();
    loop {
        if Instant::now() >= next_check_at {
            if Instant::now() >= deadline || matches!(interrupts.read_signal(), Ok(Some(_))) {
                return Ok(analysis);
            }
            next_check_at = deadline.min(Instant::now() + CTRL_C_POLL_INTERVAL);
        }
        match client.read_frame(next_check_at) {
            Ok(frame) => analysis.record_monitor_frame(&frame),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
            Err(error) => return Err(error),
        }
    }
}

/// The name of the configured rule that already matches the group's keys.
fn matching_lock_rule<'a>(group: &LockKeyGroup, rules: &'a LockKeyRules) -> Option<&'a str> {
    rules.find(&group.example_key, b"").map(|rule| &*rule.name)
}

fn format_traffic_report(analysis: &TrafficAnalysis, rules: &LockKeyRules) -> String {
    let seconds = analysis.duration_us() as f64 / 1e6;
    let locks = analysis.lock_groups();
    let mut out = format!("{} commands in {seconds:.1} s\n", analysis.command_count);
    if locks.is_empty() {
        return out + "no locks detected (keys that are set with NX and then released)\n";
    }
    let (mut rows, mut proposed) = (Vec::new(), String::new());
    for group in &locks {
        let per_second = if seconds > 0.0 { group.failed_attempts as f64 / seconds } else { 0.0 };
        let status = match matching_lock_rule(group, rules) {
            _ if group.is_queued_by_lockgate => "queued by Lockgate".to_owned(),
            Some(rule) => format!("rule '{rule}' matches"),
            None => {
                let pattern = escape_json(&json!(group.pattern).to_string());
                proposed += &format!("\n[[lock_keys]]\nmatch = {pattern}\nwait = \"{SUGGESTED_LOCK_WAIT}\"\n");
                "no rule".to_owned()
            }
        };
        rows.push(vec![
            escape_truncated(group.pattern.as_bytes(), 60),
            group.key_count.to_string(),
            if group.is_queued_by_lockgate { "-".into() } else { group.acquire_count.to_string() },
            if group.is_queued_by_lockgate {
                "-".into()
            } else {
                format!("{} ({per_second:.1}/s)", group.failed_attempts)
            },
            group.median_hold_us.map_or(String::new(), |us| format_duration_ms(us / 1000)),
            status,
        ]);
    }
    out += &format_table(&["LOCKS", "KEYS", "TAKEN", "REFUSED", "HELD", ""], &[1, 2, 3, 4], &rows);
    let refused: u64 = locks.iter().map(|group| group.failed_attempts).sum();
    let percent = refused as f64 * 100.0 / analysis.command_count.max(1) as f64;
    out += &format!("\nfailed attempts: {refused} ({percent:.1} % of all commands); a queue would avoid them\n");
    if !proposed.is_empty() {
        out += "\nThese rules would queue them (add mode = \"shadow\" to only count at first):\n";
        out += &format!("\n{WAIT_SETTING_HINT}{proposed}");
    }
    out
}
