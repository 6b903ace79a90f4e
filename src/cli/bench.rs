//! `lockgate bench`: measures lock throughput and latency when uncontended, when queued on one key and, for comparison, when polling with
//! `SET NX`. Each connection runs on its own thread.

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::client::{Client, ServerPlace};
use super::table::table;
use super::{FAILURE, print};
use crate::protocol::frame::{Value, decode};
use crate::text::print_error;

/// Timeout for connecting and for each reply.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The lease of every lock, in ms. It bounds how long the locks of a killed benchmark remain.
const LEASE_MS: &str = "10000";
/// Average delay between `SET NX` attempts, typical of lock libraries.
const POLLS_EVERY: Duration = Duration::from_millis(50);
/// How long a contended lock is held. Each client also pauses this long after releasing it.
const HOLD: Duration = Duration::from_millis(5);
/// Compare-and-delete script that releases a `SET NX` lock.
const RELEASE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

/// The options of `lockgate bench`.
pub(super) struct Bench {
    pub place: ServerPlace,
    /// The duration of each of the three phases.
    pub duration: Duration,
    pub connections: usize,
    /// Total requests per second in the first phase (open loop). `None` sends each request after the previous reply (closed loop).
    pub rate: Option<u32>,
    pub as_json: bool,
}

/// The three phases of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BenchPart {
    /// Each connection locks its own key.
    Alone,
    /// All connections queue for one key.
    InLine,
    /// All connections poll one key with `SET NX`.
    Polling,
}

impl BenchPart {
    fn name(self) -> &'static str {
        match self {
            BenchPart::Alone => "alone",
            BenchPart::InLine => "in line",
            BenchPart::Polling => "polling",
        }
    }
}

/// The results of one phase. Histogram values are in µs.
struct Measured {
    /// Time from request to grant.
    waits: Histogram<u64>,
    /// Time from a release to the next grant.
    gaps: Histogram<u64>,
    locks: u64,
    commands: u64,
    took: Duration,
}

/// State shared by the threads of one phase.
struct BenchShared {
    began: Instant,
    is_over: AtomicBool,
    /// Time of the last release, in ns since the phase started; 0 before the first release.
    released_ns: AtomicU64,
    locks: AtomicU64,
}

impl BenchShared {
    fn now_ns(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// Runs all phases and prints the results as a table or as JSON.
pub(super) fn bench(bench: &Bench) -> ExitCode {
    let mut all = Vec::new();
    for part in [BenchPart::Alone, BenchPart::InLine, BenchPart::Polling] {
        match measured(bench, part) {
            Ok(measured) => all.push((part, measured)),
            Err(error) => {
                print_error(format_args!("{}: {}", bench.place, bench.place.explain(error)));
                return ExitCode::from(FAILURE);
            }
        }
    }
    if bench.as_json {
        let all = all.iter().map(|(part, measured)| as_json(*part, measured)).collect();
        return print(&format!("{}\n", serde_json::Value::Array(all)));
    }
    print(&report(bench, &all))
}

fn measured(bench: &Bench, part: BenchPart) -> io::Result<Measured> {
    let clients: Vec<Client> =
        (0..bench.connections).map(|_| bench.place.connect(ANSWER_MAX)).collect::<io::Result<_>>()?;
    let shared = BenchShared {
        began: Instant::now(),
        is_over: AtomicBool::new(false),
        released_ns: AtomicU64::new(0),
        locks: AtomicU64::new(0),
    };
    let results = std::thread::scope(|scope| {
        let shared = &shared;
        let work = clients.into_iter().enumerate().map(|(number, client)| {
            scope.spawn(move || {
                let mut runner = Runner::new(bench, part, number, client, shared);
                let done = runner.run();
                // An error in one thread stops the others.
                shared.is_over.fetch_or(done.is_err(), Ordering::SeqCst);
                done.map(|()| runner)
            })
        });
        let work: Vec<_> = work.collect();
        wait(bench, part, shared);
        work.into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("a benchmark thread panicked"))))
            .collect::<io::Result<Vec<Runner<'_>>>>()
    })?;
    let took = shared.began.elapsed();
    let (mut waits, mut gaps) = (histogram(), histogram());
    let (mut locks, mut commands) = (0, 0);
    for runner in results {
        waits.add(&runner.waits).and_then(|()| gaps.add(&runner.gaps)).map_err(io::Error::other)?;
        locks += runner.locks;
        commands += runner.commands;
    }
    Ok(Measured { waits, gaps, locks, commands, took })
}

/// Waits for the phase's duration, with a progress bar on a terminal, and then stops the threads.
fn wait(bench: &Bench, part: BenchPart, shared: &BenchShared) {
    let steps = u64::try_from(bench.duration.as_millis()).unwrap_or(u64::MAX);
    let bar = if io::stderr().is_terminal() { ProgressBar::new(steps) } else { ProgressBar::hidden() };
    if let Ok(style) = ProgressStyle::with_template("{prefix:>8} {bar:40} {msg}") {
        bar.set_style(style);
    }
    bar.set_prefix(part.name());
    while shared.began.elapsed() < bench.duration && !shared.is_over.load(Ordering::SeqCst) {
        std::thread::sleep(Duration::from_millis(50).min(bench.duration));
        bar.set_position(u64::try_from(shared.began.elapsed().as_millis()).unwrap_or(steps).min(steps));
        bar.set_message(format!("{} locks", shared.locks.load(Ordering::Relaxed)));
    }
    shared.is_over.store(true, Ordering::SeqCst);
    bar.finish_and_clear();
}

fn histogram() -> Histogram<u64> {
    // The upper bound, one minute, exceeds any wait in the benchmark.
    Histogram::new_with_bounds(1, 60_000_000, 3).expect("the bounds are in order")
}

/// The benchmark loop and measurements of one connection.
struct Runner<'a> {
    bench: &'a Bench,
    part: BenchPart,
    shared: &'a BenchShared,
    client: Client,
    key: String,
    owner: String,
    waits: Histogram<u64>,
    gaps: Histogram<u64>,
    locks: u64,
    commands: u64,
}

impl<'a> Runner<'a> {
    fn new(bench: &'a Bench, part: BenchPart, number: usize, client: Client, shared: &'a BenchShared) -> Self {
        let process = std::process::id();
        let key = match part {
            BenchPart::Alone => format!("lockgate-bench:{process}:{number}"),
            BenchPart::InLine => format!("lockgate-bench:{process}:line"),
            BenchPart::Polling => format!("lockgate-bench:{process}:polled"),
        };
        let owner = format!("bench-{process}-{number}");
        Runner { bench, part, shared, client, key, owner, waits: histogram(), gaps: histogram(), locks: 0, commands: 0 }
    }

    fn run(&mut self) -> io::Result<()> {
        let pause = self
            .bench
            .rate
            .map(|rate| Duration::from_secs(1).mul_f64(self.bench.connections as f64 / f64::from(rate.max(1))));
        let mut due = Instant::now();
        while !self.shared.is_over.load(Ordering::Relaxed) {
            let mut began = Instant::now();
            if let (BenchPart::Alone, Some(pause)) = (self.part, pause) {
                std::thread::sleep(due.saturating_duration_since(began));
                // Latency is measured from the scheduled time, to avoid coordinated omission.
                began = due;
                due += pause;
            }
            let is_mine = match self.part {
                BenchPart::Alone => self.acquires("0")?,
                BenchPart::InLine => self.acquires("1000")?,
                BenchPart::Polling => self.polls()?,
            };
            if is_mine {
                self.has_it(began)?;
            }
        }
        Ok(())
    }

    /// Records a grant, holds the lock briefly if it is contended, and releases it.
    fn has_it(&mut self, began: Instant) -> io::Result<()> {
        self.waits.saturating_record(us(began.elapsed()));
        self.locks += 1;
        self.shared.locks.fetch_add(1, Ordering::Relaxed);
        if self.part == BenchPart::Alone {
            return self.releases();
        }
        let released = self.shared.released_ns.load(Ordering::SeqCst);
        if released > 0 {
            self.gaps.saturating_record(us(Duration::from_nanos(self.shared.now_ns().saturating_sub(released))));
        }
        std::thread::sleep(HOLD);
        self.shared.released_ns.store(self.shared.now_ns(), Ordering::SeqCst);
        self.releases()?;
        std::thread::sleep(HOLD);
        Ok(())
    }

    fn ask(&mut self, words: &[&[u8]]) -> io::Result<Vec<u8>> {
        self.commands += 1;
        self.client.send(words)?;
        self.client.reply(Instant::now() + ANSWER_MAX)
    }

    fn acquires(&mut self, wait_ms: &str) -> io::Result<bool> {
        let (key, owner) = (self.key.clone(), self.owner.clone());
        let words: [&[u8]; 7] = [
            b"LOCK.ACQUIRE",
            key.as_bytes(),
            owner.as_bytes(),
            b"TTL",
            LEASE_MS.as_bytes(),
            b"WAIT",
            wait_ms.as_bytes(),
        ];
        let reply = self.ask(&words)?;
        match decode(&reply) {
            Ok(Value::Integer(_)) => Ok(true),
            Ok(Value::Null) => Ok(false),
            Ok(Value::Error(line)) => Err(io::Error::other(String::from_utf8_lossy(line).into_owned())),
            _ => Err(io::Error::other("unexpected reply; is this a Lockgate server?")),
        }
    }

    fn releases(&mut self) -> io::Result<()> {
        let (key, owner) = (self.key.clone(), self.owner.clone());
        match self.part {
            BenchPart::Polling => {
                self.ask(&[b"EVAL", RELEASE.as_bytes(), b"1", key.as_bytes(), owner.as_bytes()]).map(drop)
            }
            _ => self.ask(&[b"LOCK.RELEASE", key.as_bytes(), owner.as_bytes()]).map(drop),
        }
    }

    /// Retries `SET NX` with pauses, as lock libraries do. Returns `false` if the phase ends first.
    fn polls(&mut self) -> io::Result<bool> {
        let (key, owner) = (self.key.clone(), self.owner.clone());
        let words: [&[u8]; 6] = [b"SET", key.as_bytes(), owner.as_bytes(), b"NX", b"PX", LEASE_MS.as_bytes()];
        while !self.shared.is_over.load(Ordering::Relaxed) {
            let reply = self.ask(&words)?;
            match decode(&reply) {
                Ok(Value::Simple(_)) => return Ok(true),
                Ok(Value::Error(line)) => return Err(io::Error::other(String::from_utf8_lossy(line).into_owned())),
                // Jitter keeps the clients from retrying in lockstep.
                _ => std::thread::sleep(POLLS_EVERY.mul_f64(0.5 + fastrand::f64())),
            }
        }
        Ok(false)
    }
}

fn us(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1)
}

fn ms(times: &Histogram<u64>, quantile: f64) -> f64 {
    times.value_at_quantile(quantile) as f64 / 1000.0
}

fn per_second(measured: &Measured) -> f64 {
    measured.locks as f64 / measured.took.as_secs_f64()
}

fn per_lock(measured: &Measured) -> f64 {
    measured.commands as f64 / measured.locks.max(1) as f64
}

fn report(bench: &Bench, all: &[(BenchPart, Measured)]) -> String {
    let rows: Vec<Vec<String>> = all
        .iter()
        .map(|(part, measured)| {
            let cell = |quantile| format!("{:.2}", ms(&measured.waits, quantile));
            let gap = if *part == BenchPart::Alone { String::new() } else { format!("{:.2}", ms(&measured.gaps, 0.5)) };
            vec![
                part.name().to_owned(),
                format!("{:.0}", per_second(measured)),
                cell(0.5),
                cell(0.95),
                cell(0.99),
                cell(0.999),
                format!("{:.2}", measured.waits.max() as f64 / 1000.0),
                gap,
                format!("{:.1}", per_lock(measured)),
            ]
        })
        .collect();
    let head = ["", "LOCKS/S", "MEDIAN", "P95", "P99", "P99.9", "LONGEST", "GAP", "COMMANDS/LOCK"];
    let how = match bench.rate {
        Some(rate) => format!("{} connections, {rate} requests per second in the first part", bench.connections),
        None => format!("{} connections", bench.connections),
    };
    format!(
        "{how}; times in ms from request to grant; GAP: median time from release to the next grant.\n\
         alone: one key per client; in line and polling: one key, held for {} ms\n\n{}",
        HOLD.as_millis(),
        table(&head, &[1, 2, 3, 4, 5, 6, 7, 8], &rows)
    )
}

fn as_json(part: BenchPart, measured: &Measured) -> serde_json::Value {
    json!({
        "part": part.name(),
        "locks": measured.locks,
        "locks_per_second": per_second(measured),
        "commands_per_lock": per_lock(measured),
        "p50_ms": ms(&measured.waits, 0.5),
        "p95_ms": ms(&measured.waits, 0.95),
        "p99_ms": ms(&measured.waits, 0.99),
        "p999_ms": ms(&measured.waits, 0.999),
        "longest_ms": measured.waits.max() as f64 / 1000.0,
        "gap_p50_ms": if part == BenchPart::Alone { serde_json::Value::Null } else { json!(ms(&measured.gaps, 0.5)) },
    })
}
