//! `lockgate bench`: reports lock throughput and latency when uncontended, when queued on one key and, for comparison, when polling with
//! `SET NX`.

mod measure;

use std::io::{self, IsTerminal};
use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::output::{CliResult, fail, print, print_json};
use super::table::format_table;
use measure::{BenchPhase, BenchProgress, LOCK_HOLD_TIME};

pub use self::measure::Benchmark;

const BENCH_PHASES: [(BenchPhase, &str); 3] =
    [(BenchPhase::Uncontended, "alone"), (BenchPhase::Queued, "in line"), (BenchPhase::Polling, "polling")];
const BENCH_TABLE_HEADERS: [&str; 9] =
    ["", "LOCKS/S", "MEDIAN", "P95", "P99", "P99.9", "LONGEST", "GAP", "COMMANDS/LOCK"];

/// Runs each phase for `duration`, and prints the results as a table or as JSON.
pub(super) fn run_benchmark(benchmark: &Benchmark, duration: Duration, as_json: bool) -> CliResult {
    let mut rows = Vec::new();
    let mut objects = Vec::new();
    for (phase, name) in BENCH_PHASES {
        let result = benchmark.run(phase, |state| stop_phase_after(duration, name, state));
        let result = result.map_err(|error| fail(benchmark.server.diagnose_error(&error)))?;
        let locks_per_second = result.locks_acquired as f64 / result.elapsed.as_secs_f64();
        let commands_per_lock = result.commands_sent as f64 / result.locks_acquired.max(1) as f64;
        let [p50, p95, p99, p999] =
            [0.5, 0.95, 0.99, 0.999].map(|quantile| result.acquire_latency.quantile_ms(quantile));
        let longest = result.acquire_latency.max_ms();
        let gap = (phase != BenchPhase::Uncontended).then(|| result.hand_over_latency.quantile_ms(0.5));
        objects.push(json!({
            "part": name, "locks": result.locks_acquired, "locks_per_second": locks_per_second, "commands_per_lock": commands_per_lock,
            "p50_ms": p50, "p95_ms": p95, "p99_ms": p99, "p999_ms": p999, "longest_ms": longest, "gap_p50_ms": gap,
        }));
        let mut row = vec![name.to_owned(), format!("{locks_per_second:.0}")];
        row.extend([p50, p95, p99, p999, longest].map(|ms| format!("{ms:.2}")));
        row.extend([gap.map(|ms| format!("{ms:.2}")).unwrap_or_default(), format!("{commands_per_lock:.1}")]);
        rows.push(row);
    }
    if as_json {
        return print_json(objects.into());
    }
    let rate = benchmark
        .request_rate
        .map(|rate| format!(", {rate} requests per second in the first part"))
        .unwrap_or_default();
    print(&format!(
        "{} connections{rate}; times in ms from request to grant; GAP: median time from release to the next grant.\n\
         alone: one key per client; in line and polling: one key, held for {} ms\n\n{}",
        benchmark.connections,
        LOCK_HOLD_TIME.as_millis(),
        format_table(&BENCH_TABLE_HEADERS, &[1, 2, 3, 4, 5, 6, 7, 8], &rows)
    ))
}

/// Waits for `duration`, with a progress bar on a terminal, and then stops the phase.
fn stop_phase_after(duration: Duration, name: &'static str, state: &BenchProgress) {
    let total_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let bar = if io::stderr().is_terminal() { ProgressBar::new(total_ms) } else { ProgressBar::hidden() };
    if let Ok(style) = ProgressStyle::with_template("{prefix:>8} {bar:40} {msg}") {
        bar.set_style(style);
    }
    bar.set_prefix(name);
    while state.started_at.elapsed() < duration && !state.should_stop.load(Ordering::SeqCst) {
        std::thread::sleep(Duration::from_millis(50).min(duration));
        bar.set_position(u64::try_from(state.started_at.elapsed().as_millis()).unwrap_or(total_ms).min(total_ms));
        bar.set_message(format!("{} locks", state.locks_acquired.load(Ordering::Relaxed)));
    }
    state.should_stop.store(true, Ordering::SeqCst);
    bar.finish_and_clear();
}
