//! Operator actions (leader election, link warm-up, benchmark) and the status summary of all nodes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use hdrhistogram::Histogram;
use serde::Deserialize;
use serde_json::{Value, json};

use super::query::Query;
use super::response::{error_response, reply_json, reply_response};
use super::state::SharedState;
use lockgate_config::units::parse_duration;
use lockgate_engine::LockReply;

/// The lock that the benchmark acquires and releases.
const BENCHMARK_KEY: &str = "lockgate-benchmark";
const MAX_BENCHMARK_DURATION: Duration = Duration::from_secs(10);
/// Upper bound of the latency histograms, in µs.
const MAX_LATENCY_US: u64 = 60_000_000;

/// `/api/cluster/status`: totals over all Lockgate nodes.
pub(super) async fn cluster_status(State(admin): State<SharedState>) -> Response {
    let nodes = match admin.run_lock_command(None, &[b"LOCK.NODES"]).await {
        nodes @ LockReply::Array(_) => reply_json(&nodes),
        other => return reply_response(&other),
    };
    let lock_service = admin.handle.lock_service();
    let report = lock_service.upstream_health().health_report();
    let leader = nodes.as_array().into_iter().flatten().find(|node| node["is_leader"] == 1);
    let sum = |field: &str| nodes.as_array().into_iter().flatten().filter_map(|node| node[field].as_u64()).sum::<u64>();
    Json(json!({
        "node": lock_service.node(),
        "nodes": nodes.as_array().map_or(0, Vec::len),
        "leader": leader.map_or(Value::Null, |node| node["id"].clone()),
        "waiters": sum("waiters"),
        "renewed_locks": sum("locks"),
        "mode": lock_service.mode().name(),
        "status": report.status.name(),
        "health_score": report.score,
    }))
    .into_response()
}

/// Moves leadership to another node, if there is one.
pub(super) async fn elect_leader(State(admin): State<SharedState>) -> Response {
    let (before, leader) = admin.handle.lock_service().force_election().await;
    Json(json!({ "before": before.as_deref(), "leader": leader.as_deref() })).into_response()
}

/// Opens the shared upstream links ahead of their first use.
pub(super) async fn warm_up_links(State(admin): State<SharedState>) -> Response {
    Json(json!({ "dialled": admin.handle.warm_up().await })).into_response()
}

/// Query parameters of `/api/benchmark`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct BenchQuery {
    duration: Option<String>,
}

/// Guard that allows only one benchmark at a time.
struct BenchmarkGuard;

static BENCHMARK_RUNNING: AtomicBool = AtomicBool::new(false);

impl BenchmarkGuard {
    fn try_acquire() -> Option<BenchmarkGuard> {
        // Not `then_some`: it would drop a guard that was never acquired.
        if BENCHMARK_RUNNING.swap(true, Ordering::SeqCst) { None } else { Some(BenchmarkGuard) }
    }
}

impl Drop for BenchmarkGuard {
    fn drop(&mut self) {
        BENCHMARK_RUNNING.store(false, Ordering::SeqCst);
    }
}

/// Acquires and releases one lock in a loop, and reports the latencies.
pub(super) async fn benchmark(State(admin): State<SharedState>, Query(query): Query<BenchQuery>) -> Response {
    if !admin.is_benchmark_enabled {
        return error_response(StatusCode::FORBIDDEN, "benchmarks are disabled; set admin_benchmark = true");
    }
    let duration = query.duration.as_deref().map_or(Some(Duration::from_secs(1)), parse_duration);
    let Some(duration) = duration.filter(|duration| !duration.is_zero() && *duration <= MAX_BENCHMARK_DURATION) else {
        return error_response(StatusCode::BAD_REQUEST, "invalid duration; use a value up to 10s, such as 2s");
    };
    let Some(_running) = BenchmarkGuard::try_acquire() else {
        return error_response(StatusCode::CONFLICT, "a benchmark is already running");
    };
    // Cannot fail: the bounds and the precision are valid constants.
    let [mut acquire, mut release] =
        [(); 2].map(|()| Histogram::<u64>::new_with_bounds(1, MAX_LATENCY_US, 2).expect("valid histogram bounds"));
    let owner = format!("benchmark of {}", admin.handle.lock_service().node());
    let started_at = Instant::now();
    while started_at.elapsed() < duration {
        for (args, latencies) in [
            (&["LOCK.ACQUIRE", BENCHMARK_KEY, &owner, "TTL", "10000"].map(str::as_bytes)[..], &mut acquire),
            (&["LOCK.RELEASE", BENCHMARK_KEY, &owner].map(str::as_bytes), &mut release),
        ] {
            let sent_at = Instant::now();
            match admin.run_lock_command(None, args).await {
                LockReply::Integer(number) if number > 0 => {}
                LockReply::Error(line) => return reply_response(&LockReply::Error(line)),
                _ => return error_response(StatusCode::CONFLICT, "another node is running a benchmark"),
            }
            latencies.saturating_record(u64::try_from(sent_at.elapsed().as_micros()).unwrap_or(MAX_LATENCY_US).max(1));
        }
    }
    let seconds = started_at.elapsed().as_secs_f64();
    Json(json!({
        "seconds": seconds,
        "pairs": acquire.len(),
        "pairs_per_second": acquire.len() as f64 / seconds,
        "acquire_ms": latency_summary(&acquire),
        "release_ms": latency_summary(&release),
    }))
    .into_response()
}

fn latency_summary(latencies: &Histogram<u64>) -> Value {
    let ms = |us: u64| us as f64 / 1000.0;
    let at = |quantile: f64| ms(latencies.value_at_quantile(quantile));
    json!({ "average": latencies.mean() / 1000.0, "p50": at(0.5), "p95": at(0.95), "p99": at(0.99), "max": ms(latencies.max()) })
}
