//! The measurements of `lockgate bench`. Each connection runs on its own thread.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use redis::Value;

use crate::cli::client::{BlockingClient, ServerTarget, unexpected_reply};

/// Timeout for connecting and for each reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The lease of every lock, in ms. It bounds how long the locks of a killed benchmark remain.
const BENCH_LEASE_MS: &str = "10000";
/// Average delay between `SET NX` attempts, typical of lock libraries.
const SET_NX_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a benchmark client holds a contended lock, and how long it pauses after the release.
pub const LOCK_HOLD_TIME: Duration = Duration::from_millis(5);
/// Compare-and-delete script that releases a `SET NX` lock.
const RELEASE_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

pub struct Benchmark {
    pub server: ServerTarget,
    pub connections: usize,
    /// Total request rate of the uncontended phase (open loop). With `None`, each request waits for the previous reply (closed loop).
    pub request_rate: Option<u32>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum BenchPhase {
    /// Each connection locks its own key.
    Uncontended,
    /// All connections queue for one key.
    Queued,
    /// All connections poll one key with `SET NX`.
    Polling,
}

/// Durations, recorded in µs.
pub struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        // The upper bound, one minute, exceeds any wait in the benchmark.
        Latencies(Histogram::new_with_bounds(1, 60_000_000, 3).expect("the bounds are in order"))
    }
}

impl Latencies {
    fn record(&mut self, time: Duration) {
        self.0.saturating_record(u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1));
    }

    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1000.0
    }

    pub fn max_ms(&self) -> f64 {
        self.0.max() as f64 / 1000.0
    }
}

/// The measurements of one benchmark phase, for all connections or for a single one.
#[derive(Default)]
pub struct BenchResult {
    /// Time from request to grant.
    pub acquire_latency: Latencies,
    /// Time from a release to the next grant.
    pub hand_over_latency: Latencies,
    pub locks_acquired: u64,
    pub commands_sent: u64,
    pub elapsed: Duration,
}

pub struct BenchProgress {
    pub started_at: Instant,
    pub should_stop: AtomicBool,
    pub locks_acquired: AtomicU64,
    /// Time of the last release, in ns since the phase started; 0 before the first release.
    last_release_ns: AtomicU64,
}

impl Benchmark {
    /// Runs one benchmark phase on worker threads. The calling thread runs `supervise`, which must set `should_stop` to end the phase.
    pub fn run(&self, phase: BenchPhase, supervise: impl FnOnce(&BenchProgress)) -> io::Result<BenchResult> {
        let clients =
            (0..self.connections).map(|_| self.server.connect(REPLY_TIMEOUT)).collect::<io::Result<Vec<_>>>()?;
        let started_at = Instant::now();
        let process = std::process::id();
        let progress = &BenchProgress {
            started_at,
            should_stop: false.into(),
            locks_acquired: 0.into(),
            last_release_ns: 0.into(),
        };
        let rate = self.request_rate.filter(|_| phase == BenchPhase::Uncontended);
        let pause = rate.map(|rate| Duration::from_secs(1).mul_f64(self.connections as f64 / f64::from(rate.max(1))));
        let run_worker = &|number: usize, client| {
            let key = match phase {
                BenchPhase::Uncontended => format!("lockgate-bench:{process}:{number}"),
                BenchPhase::Queued => format!("lockgate-bench:{process}:line"),
                BenchPhase::Polling => format!("lockgate-bench:{process}:polled"),
            };
            let owner = format!("bench-{process}-{number}");
            let mut worker = BenchWorker { phase, progress, client, key, owner, result: BenchResult::default() };
            let outcome = worker.run(pause);
            // An error in one thread stops the others.
            progress.should_stop.fetch_or(outcome.is_err(), Ordering::SeqCst);
            outcome.map(|()| worker.result)
        };
        let results: Vec<_> = std::thread::scope(|scope| {
            let spawn = |(number, client)| scope.spawn(move || run_worker(number, client));
            let threads: Vec<_> = clients.into_iter().enumerate().map(spawn).collect();
            supervise(progress);
            threads.into_iter().map(|thread| thread.join()).collect()
        });
        let mut total = BenchResult { elapsed: started_at.elapsed(), ..BenchResult::default() };
        for result in results {
            let result = result.map_err(|_| io::Error::other("a benchmark thread panicked"))??;
            total.acquire_latency.0.add(result.acquire_latency.0).map_err(io::Error::other)?;
            total.hand_over_latency.0.add(result.hand_over_latency.0).map_err(io::Error::other)?;
            total.locks_acquired += result.locks_acquired;
            total.commands_sent += result.commands_sent;
        }
        Ok(total)
    }
}

struct BenchWorker<'a> {
    phase: BenchPhase,
    progress: &'a BenchProgress,
    client: BlockingClient,
    key: String,
    owner: String,
    result: BenchResult,
}

impl BenchWorker<'_> {
    /// Acquires and releases locks until the phase ends. If `pause` is set, it is the fixed interval between requests.
    fn run(&mut self, pause: Option<Duration>) -> io::Result<()> {
        let mut due = Instant::now();
        while !self.progress.should_stop.load(Ordering::Relaxed) {
            let mut started_at = Instant::now();
            if let Some(pause) = pause {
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
        let shared = self.progress;
        self.result.acquire_latency.record(started_at.elapsed());
        self.result.locks_acquired += 1;
        shared.locks_acquired.fetch_add(1, Ordering::Relaxed);
        if self.phase == BenchPhase::Uncontended {
            return self.release();
        }
        let now_ns = || u64::try_from(shared.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let released_ns = shared.last_release_ns.load(Ordering::SeqCst);
        if released_ns > 0 {
            self.result.hand_over_latency.record(Duration::from_nanos(now_ns().saturating_sub(released_ns)));
        }
        std::thread::sleep(LOCK_HOLD_TIME);
        shared.last_release_ns.store(now_ns(), Ordering::SeqCst);
        self.release()?;
        std::thread::sleep(LOCK_HOLD_TIME);
        Ok(())
    }

    fn release(&mut self) -> io::Result<()> {
        let name: &[&str] =
            if self.phase == BenchPhase::Polling { &["EVAL", RELEASE_SCRIPT, "1"] } else { &["LOCK.RELEASE"] };
        let reply = self.send_lock_command(name, &[])?;
        let why = match reply {
            Value::Int(1..) => return Ok(()),
            Value::Int(_) => "the lock had expired or was removed".to_owned(),
            _ => unexpected_reply(&reply).to_string(),
        };
        Err(io::Error::other(format!("{} could not release '{}': {why}", name[0], self.key)))
    }

    /// Sends the command `<name…> <key> <owner> <options…>` and returns its reply.
    fn send_lock_command(&mut self, name: &[&str], options: &[&str]) -> io::Result<Value> {
        self.result.commands_sent += 1;
        let args = [name, &[self.key.as_str(), self.owner.as_str()], options].concat();
        self.client.call(&args.into_iter().map(str::as_bytes).collect::<Vec<_>>())
    }

    fn acquire(&mut self, wait_ms: &str) -> io::Result<bool> {
        let reply = self.send_lock_command(&["LOCK.ACQUIRE"], &["TTL", BENCH_LEASE_MS, "WAIT", wait_ms])?;
        match reply {
            Value::Int(_) => Ok(true),
            Value::Nil => Ok(false),
            _ => Err(unexpected_reply(&reply)),
        }
    }

    /// Retries `SET NX` with pauses, as lock libraries do. Returns `false` if the phase ends first.
    fn poll_set_nx(&mut self) -> io::Result<bool> {
        while !self.progress.should_stop.load(Ordering::Relaxed) {
            let reply = self.send_lock_command(&["SET"], &["NX", "PX", BENCH_LEASE_MS])?;
            match reply {
                Value::Okay => return Ok(true),
                Value::ServerError(_) => return Err(unexpected_reply(&reply)),
                // Jitter keeps the clients from retrying in lockstep.
                _ => std::thread::sleep(SET_NX_RETRY_INTERVAL.mul_f64(0.5 + fastrand::f64())),
            }
        }
        Ok(false)
    }
}
