//! `lockgate learn`: watches `MONITOR` for a while and reports which keys are locks, what polling for them costs, and which rules would
//! queue and protect them.

mod protection;
mod report;

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use self::protection::Judge;
use super::client::ServerTarget;
use super::output::{CliResult, fail, print, print_json};
use super::table::format_duration_ms;
use super::traffic::TrafficAnalysis;
use lockgate_config::Config;
use lockgate_telemetry::log::print_error;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check for Ctrl-C.
const CTRL_C_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Watches for `duration` and prints the report, with advice on the rules of `config`.
pub(super) fn detect_lock_keys(server: &ServerTarget, duration: Duration, config: &Config, as_json: bool) -> CliResult {
    let mut judge = Judge::new(config);
    let rules = &config.lock_keys;
    let mut analysis =
        observe_traffic(server, duration, &mut judge).map_err(|error| fail(server.diagnose_error(&error)))?;
    analysis.finish_call().inspect(|call| judge.observe(call));
    judge.check_waiters(&analysis);
    let traffic = analysis.finish();
    let verdicts: Vec<_> = traffic.locks.iter().map(|group| judge.judge(group, &traffic.calls)).collect();
    if !as_json {
        return print(&report::format_report(&traffic, &verdicts, rules));
    }
    for warning in report::warnings(&traffic, rules) {
        print_error(format_args!("warning: {warning}"));
    }
    print_json(report::report_json(&traffic, &verdicts, rules))
}

fn observe_traffic(server: &ServerTarget, duration: Duration, judge: &mut Judge<'_>) -> io::Result<TrafficAnalysis> {
    let mut client = server.monitor(CONNECT_TIMEOUT)?;
    if io::stderr().is_terminal() {
        let duration = format_duration_ms(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX));
        eprintln!("watching {server} for {duration}; press Ctrl-C to stop early and print the report");
    }
    // The signals are blocked and polled, so that Ctrl-C ends the run early with a report.
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block()?;
    let interrupts = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let deadline = Instant::now() + duration;
    let mut analysis = TrafficAnalysis::new();
    let mut next_check_at = Instant::now();
    loop {
        if Instant::now() >= next_check_at {
            if Instant::now() >= deadline || matches!(interrupts.read_signal(), Ok(Some(_))) {
                return Ok(analysis);
            }
            judge.check_waiters(&analysis);
            next_check_at = deadline.min(Instant::now() + CTRL_C_POLL_INTERVAL);
        }
        match client.read_frame(next_check_at) {
            Ok(frame) => analysis.record_monitor_frame(&frame).iter().for_each(|call| judge.observe(call)),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
            Err(error) => return Err(error),
        }
    }
}
