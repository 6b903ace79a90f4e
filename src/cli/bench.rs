//! `lockgate bench`: measures lock throughput and latency when uncontended, when queued on one key and, for comparison, when polling with
//! `SET NX`. Each connection runs on its own thread.

use std::io::{self, IsTerminal};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::client::{BlockingClient, ServerTarget, unexpected_reply};
use super::output::{Outcome, print, print_json_array};
use super::table::format_table;
use lockgate_resp::protocol::frame::{Value, decode};

/// Timeout for connecting and for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The lease of every lock, in ms. It bounds how long the locks of a killed benchmark remain.
const LEASE_MS: &str = "10000";
/// Average delay between `SET NX` attempts, typical of lock libraries.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a contended lock is held. Each client also pauses this long after releasing it.
const HOLD_TIME: Duration = Duration::from_millis(5);
/// Compare-and-delete script that releases a `SET NX` lock.
const RELEASE_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// The options of `lockgate bench`.
pub(super) struct BenchOptions {
    pub server: ServerTarget,
    /// The duration of each of the three phases.
    pub duration: Duration,
    pub connections: usize,
    /// Total requests per second in the first phase (open loop). `None` sends each request after the previous reply (closed loop).
    pub rate: Option<u32>,
    pub as_json: bool,
}

/// The three phases of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BenchPhase {
    /// Each connection locks its own key.
    Uncontended,
    /// All connections queue for one key.
    Queued,
    /// All connections poll one key with `SET NX`.
    Polling,
}

impl BenchPhase {
    fn name(self) -> &'static str {
        match self {
            BenchPhase::Uncontended => "alone",
            BenchPhase::Queued => "in line",
            BenchPhase::Polling => "polling",
        }
    }
}

/// The results of one phase, or of one connection in it. Histogram values are in µs.
struct PhaseResult {
    /// Time from request to grant.
    acquire_latency_us: Histogram<u64>,
    /// Time from a release to the next grant.
    hand_over_us: Histogram<u64>,
    locks: u64,
    commands: u64,
    elapsed: Duration,
}

impl PhaseResult {
    fn new() -> Self {
        // The upper bound, one minute, exceeds any wait in the benchmark.
        let empty = Histogram::new_with_bounds(1, 60_000_000, 3).expect("the bounds are in order");
        PhaseResult {
            acquire_latency_us: empty.clone(),
            hand_over_us: empty,
            locks: 0,
            commands: 0,
            elapsed: Duration::ZERO,
        }
    }
}

/// State shared by the threads of one phase.
struct PhaseState {
    started_at: Instant,
    should_stop: AtomicBool,
    /// Time of the last release, in ns since the phase started; 0 before the first release.
    last_release_ns: AtomicU64,
    locks: AtomicU64,
}

impl PhaseState {
    fn now_ns(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// Runs all phases and prints the results as a table or as JSON.
pub(super) fn bench(bench: &BenchOptions) -> Outcome {
    let mut results = Vec::new();
    for phase in [BenchPhase::Uncontended, BenchPhase::Queued, BenchPhase::Polling] {
        results.push((phase, run_phase(bench, phase).map_err(|error| bench.server.report_error(error))?));
    }
    if bench.as_json {
        return print_json_array(results.iter().map(|(phase, result)| as_json(*phase, result)));
    }
    print(&format_report(bench, &results))
}

fn run_phase(bench: &BenchOptions, phase: BenchPhase) -> io::Result<PhaseResult> {
    let clients: Vec<BlockingClient> =
        (0..bench.connections).map(|_| bench.server.connect(REPLY_TIMEOUT)).collect::<io::Result<_>>()?;
    let shared = PhaseState {
        started_at: Instant::now(),
        should_stop: AtomicBool::new(false),
        last_release_ns: AtomicU64::new(0),
        locks: AtomicU64::new(0),
    };
    let results = std::thread::scope(|scope| {
        let shared = &shared;
        let threads = clients.into_iter().enumerate().map(|(number, client)| {
            scope.spawn(move || {
                let mut worker = BenchWorker::new(bench, phase, number, client, shared);
                let result = worker.run();
                // An error in one thread stops the others.
                shared.should_stop.fetch_or(result.is_err(), Ordering::SeqCst);
                result.map(|()| worker.result)
            })
        });
        let threads: Vec<_> = threads.collect();
        wait_with_progress(bench, phase, shared);
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("a benchmark thread panicked"))))
            .collect::<io::Result<Vec<PhaseResult>>>()
    })?;
    let mut total = PhaseResult { elapsed: shared.started_at.elapsed(), ..PhaseResult::new() };
    for result in results {
        total.acquire_latency_us.add(result.acquire_latency_us).map_err(io::Error::other)?;
        total.hand_over_us.add(result.hand_over_us).map_err(io::Error::other)?;
        total.locks += result.locks;
        total.commands += result.commands;
    }
    Ok(total)
}

/// Waits for the phase's duration, with a progress bar on a terminal, and then stops the threads.
fn wait_with_progress(bench: &BenchOptions, phase: BenchPhase, shared: &PhaseState) {
    let total_ms = u64::try_from(bench.duration.as_millis()).unwrap_or(u64::MAX);
    let bar = if io::stderr().is_terminal() { ProgressBar::new(total_ms) } else { ProgressBar::hidden() };
    if let Ok(style) = ProgressStyle::with_template("{prefix:>8} {bar:40} {msg}") {
        bar.set_style(style);
    }
    bar.set_prefix(phase.name());
    while shared.started_at.elapsed() < bench.duration && !shared.should_stop.load(Ordering::SeqCst) {
        std::thread::sleep(Duration::from_millis(50).min(bench.duration));
        bar.set_position(u64::try_from(shared.started_at.elapsed().as_millis()).unwrap_or(total_ms).min(total_ms));
        bar.set_message(format!("{} locks", shared.locks.load(Ordering::Relaxed)));
    }
    shared.should_stop.store(true, Ordering::SeqCst);
    bar.finish_and_clear();
}

/// The benchmark loop and measurements of one connection.
struct BenchWorker<'a> {
    options: &'a BenchOptions,
    phase: BenchPhase,
    shared: &'a PhaseState,
    client: BlockingClient,
    key: String,
    owner: String,
    result: PhaseResult,
}

impl<'a> BenchWorker<'a> {
    fn new(
        bench: &'a BenchOptions,
        phase: BenchPhase,
        number: usize,
        client: BlockingClient,
        shared: &'a PhaseState,
    ) -> Self {
        let process = std::process::id();
        let key = match phase {
            BenchPhase::Uncontended => format!("lockgate-bench:{process}:{number}"),
            BenchPhase::Queued => format!("lockgate-bench:{process}:line"),
            BenchPhase::Polling => format!("lockgate-bench:{process}:polled"),
        };
        let owner = format!("bench-{process}-{number}");
        BenchWorker { options: bench, phase, shared, client, key, owner, result: PhaseResult::new() }
    }

    fn run(&mut self) -> io::Result<()> {
        let pause = self
            .options
            .rate
            .map(|rate| Duration::from_secs(1).mul_f64(self.options.connections as f64 / f64::from(rate.max(1))));
        let mut due = Instant::now();
        while !self.shared.should_stop.load(Ordering::Relaxed) {
            let mut started_at = Instant::now();
            if let (BenchPhase::Uncontended, Some(pause)) = (self.phase, pause) {
                std::thread::sleep(due.saturating_duration_since(started_at));
                // Latency is measured from the scheduled time, to avoid coordinated omission.
                started_at = due;
                due += pause;
            }
            let is_acquired = match self.phase {
                BenchPhase::Uncontended => self.acquire("0")?,
                BenchPhase::Queued => self.acquire("1000")?,
                BenchPhase::Polling => self.poll_set_nx()?,
            };
            if is_acquired {
                self.hold_and_release(started_at)?;
            }
        }
        Ok(())
    }

    /// Records a grant, holds the lock briefly if it is contended, and releases it.
    fn hold_and_release(&mut self, started_at: Instant) -> io::Result<()> {
        self.result.acquire_latency_us.saturating_record(to_micros(started_at.elapsed()));
        self.result.locks += 1;
        self.shared.locks.fetch_add(1, Ordering::Relaxed);
        if self.phase == BenchPhase::Uncontended {
            return self.release();
        }
        let released = self.shared.last_release_ns.load(Ordering::SeqCst);
        if released > 0 {
            self.result
                .hand_over_us
                .saturating_record(to_micros(Duration::from_nanos(self.shared.now_ns().saturating_sub(released))));
        }
        std::thread::sleep(HOLD_TIME);
        self.shared.last_release_ns.store(self.shared.now_ns(), Ordering::SeqCst);
        self.release()?;
        std::thread::sleep(HOLD_TIME);
        Ok(())
    }

    /// Sends the command that consists of `name`, this worker's key and owner, and `options`.
    fn call(&mut self, name: &[&str], options: &[&str]) -> io::Result<Vec<u8>> {
        self.result.commands += 1;
        let args = [name, &[self.key.as_str(), self.owner.as_str()], options].concat();
        let args: Vec<&[u8]> = args.into_iter().map(str::as_bytes).collect();
        self.client.call(&args, Instant::now() + REPLY_TIMEOUT)
    }

    fn acquire(&mut self, wait_ms: &str) -> io::Result<bool> {
        let reply = self.call(&["LOCK.ACQUIRE"], &["TTL", LEASE_MS, "WAIT", wait_ms])?;
        match decode(&reply) {
            Ok(Value::Integer(_)) => Ok(true),
            Ok(Value::Null) => Ok(false),
            _ => Err(unexpected_reply(&reply)),
        }
    }

    fn release(&mut self) -> io::Result<()> {
        match self.phase {
            BenchPhase::Polling => self.call(&["EVAL", RELEASE_SCRIPT, "1"], &[]).map(drop),
            _ => self.call(&["LOCK.RELEASE"], &[]).map(drop),
        }
    }

    /// Retries `SET NX` with pauses, as lock libraries do. Returns `false` if the phase ends first.
    fn poll_set_nx(&mut self) -> io::Result<bool> {
        while !self.shared.should_stop.load(Ordering::Relaxed) {
            let reply = self.call(&["SET"], &["NX", "PX", LEASE_MS])?;
            match decode(&reply) {
                Ok(Value::Simple(_)) => return Ok(true),
                Ok(Value::Error(_)) => return Err(unexpected_reply(&reply)),
                // Jitter keeps the clients from retrying in lockstep.
                _ => std::thread::sleep(POLL_INTERVAL.mul_f64(0.5 + fastrand::f64())),
            }
        }
        Ok(false)
    }
}

fn to_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1)
}

fn quantile_ms(latencies: &Histogram<u64>, quantile: f64) -> f64 {
    latencies.value_at_quantile(quantile) as f64 / 1000.0
}

fn locks_per_second(result: &PhaseResult) -> f64 {
    result.locks as f64 / result.elapsed.as_secs_f64()
}

fn commands_per_lock(result: &PhaseResult) -> f64 {
    result.commands as f64 / result.locks.max(1) as f64
}

fn format_report(bench: &BenchOptions, results: &[(BenchPhase, PhaseResult)]) -> String {
    let rows: Vec<Vec<String>> = results
        .iter()
        .map(|(phase, result)| {
            let cell = |quantile| format!("{:.2}", quantile_ms(&result.acquire_latency_us, quantile));
            let gap = if *phase == BenchPhase::Uncontended {
                String::new()
            } else {
                format!("{:.2}", quantile_ms(&result.hand_over_us, 0.5))
            };
            vec![
                phase.name().to_owned(),
                format!("{:.0}", locks_per_second(result)),
                cell(0.5),
                cell(0.95),
                cell(0.99),
                cell(0.999),
                format!("{:.2}", result.acquire_latency_us.max() as f64 / 1000.0),
                gap,
                format!("{:.1}", commands_per_lock(result)),
            ]
        })
        .collect();
    let headers = ["", "LOCKS/S", "MEDIAN", "P95", "P99", "P99.9", "LONGEST", "GAP", "COMMANDS/LOCK"];
    let setup = match bench.rate {
        Some(rate) => format!("{} connections, {rate} requests per second in the first part", bench.connections),
        None => format!("{} connections", bench.connections),
    };
    format!(
        "{setup}; times in ms from request to grant; GAP: median time from release to the next grant.\n\
         alone: one key per client; in line and polling: one key, held for {} ms\n\n{}",
        HOLD_TIME.as_millis(),
        format_table(&headers, &[1, 2, 3, 4, 5, 6, 7, 8], &rows)
    )
}

fn as_json(phase: BenchPhase, result: &PhaseResult) -> serde_json::Value {
    json!({
        "part": phase.name(),
        "locks": result.locks,
        "locks_per_second": locks_per_second(result),
        "commands_per_lock": commands_per_lock(result),
        "p50_ms": quantile_ms(&result.acquire_latency_us, 0.5),
        "p95_ms": quantile_ms(&result.acquire_latency_us, 0.95),
        "p99_ms": quantile_ms(&result.acquire_latency_us, 0.99),
        "p999_ms": quantile_ms(&result.acquire_latency_us, 0.999),
        "longest_ms": result.acquire_latency_us.max() as f64 / 1000.0,
        "gap_p50_ms": if phase == BenchPhase::Uncontended { serde_json::Value::Null } else { json!(quantile_ms(&result.hand_over_us, 0.5)) },
    })
}
