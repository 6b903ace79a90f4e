//! Operator actions: leader election, link warm-up and benchmark.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use hdrhistogram::Histogram;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::response::{ApiResult, Query, api_error};
use super::state::SharedState;
use lockgate_config::units::parse_duration;

/// These actions concern the whole node, so a user needs the permission for this command, which does too.
const MAINTENANCE_COMMAND: &[&[u8]] = &[b"LOCK.CLEANUP"];
const BENCHMARK_KEY: &str = "lockgate-benchmark";
const MAX_BENCHMARK_DURATION: Duration = Duration::from_secs(10);
const MAX_LATENCY_US: u64 = 60_000_000;

/// Only one benchmark runs at a time.
static BENCHMARK_PERMIT: Semaphore = Semaphore::const_new(1);

/// Moves leadership to another node, if there is one.
pub(super) async fn elect_leader(State(admin): State<SharedState>) -> ApiResult {
    admin.authorize(MAINTENANCE_COMMAND).await?;
    let (before, leader) = admin.proxy.lock_service().force_election().await;
    Ok(Json(json!({ "before": before.as_deref(), "leader": leader.as_deref() })))
}

/// Opens the shared upstream links ahead of their first use.
pub(super) async fn open_upstream_links(State(admin): State<SharedState>) -> ApiResult {
    admin.authorize(MAINTENANCE_COMMAND).await?;
    Ok(Json(json!({ "dialled": admin.proxy.warm_up_links().await })))
}

#[derive(Deserialize)]
pub(super) struct BenchQuery {
    duration: Option<String>,
}

/// Acquires and releases one lock in a loop, and reports the latencies.
pub(super) async fn benchmark(State(admin): State<SharedState>, Query(query): Query<BenchQuery>) -> ApiResult {
    admin.authorize(MAINTENANCE_COMMAND).await?;
    if !admin.is_benchmark_enabled {
        return Err(api_error(StatusCode::FORBIDDEN, "benchmarks are disabled; set admin_benchmark = true"));
    }
    let duration = parse_duration(query.duration.as_deref().unwrap_or("1s"))
        .filter(|duration| !duration.is_zero() && *duration <= MAX_BENCHMARK_DURATION)
        .ok_or_else(|| api_error(StatusCode::BAD_REQUEST, "invalid duration; use a value up to 10s, such as 2s"))?;
    let conflict = |message| api_error(StatusCode::CONFLICT, message);
    let _running = BENCHMARK_PERMIT.try_acquire().map_err(|_| conflict("a benchmark is already running"))?;
    // Cannot fail: the bounds and the precision are valid constants.
    let [mut acquire, mut release] =
        [(); 2].map(|()| Histogram::<u64>::new_with_bounds(1, MAX_LATENCY_US, 2).expect("valid histogram bounds"));
    let owner = format!("benchmark of {}", admin.proxy.lock_service().node_id());
    let started_at = Instant::now();
    while started_at.elapsed() < duration {
        for (args, latencies) in [
            (&["LOCK.ACQUIRE", BENCHMARK_KEY, &owner, "TTL", "10000"].map(str::as_bytes)[..], &mut acquire),
            (&["LOCK.RELEASE", BENCHMARK_KEY, &owner].map(str::as_bytes), &mut release),
        ] {
            let sent_at = Instant::now();
            if admin.run_lock_command(None, args).await?.as_i64().is_none_or(|number| number <= 0) {
                return Err(conflict("another node is running a benchmark"));
            }
            latencies.saturating_record(u64::try_from(sent_at.elapsed().as_micros()).unwrap_or(MAX_LATENCY_US).max(1));
        }
    }
    let seconds = started_at.elapsed().as_secs_f64();
    Ok(Json(json!({
        "seconds": seconds,
        "pairs": acquire.len(),
        "pairs_per_second": acquire.len() as f64 / seconds,
        "acquire_ms": latency_summary(&acquire),
        "release_ms": latency_summary(&release),
    })))
}

fn latency_summary(latencies: &Histogram<u64>) -> Value {
    let ms = |us: u64| us as f64 / 1000.0;
    let at = |quantile: f64| ms(latencies.value_at_quantile(quantile));
    json!({ "average": latencies.mean() / 1000.0, "p50": at(0.5), "p95": at(0.95), "p99": at(0.99), "max": ms(latencies.max()) })
}
