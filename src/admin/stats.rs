//! Statistics endpoints: `/metrics`, `/api/latency`, `/api/queue-status`, `/api/pool-stats`.

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::metrics;
use super::query::Query;
use super::response::{error_response, reply_json};
use super::state::SharedState;
use super::tls_metrics::TlsMetrics;
use lockgate_engine::{Buckets, LockReply};
use lockgate_telemetry::events::bytes_to_json;

/// Maximum queues in one response.
const MAX_QUEUES: usize = 10_000;
/// Maximum queues whose next waiters are included, and maximum waiters for each of them.
const MAX_DETAILED_QUEUES: usize = 20;
const MAX_NEXT_WAITERS: &[u8] = b"6";

/// `/metrics`: the Prometheus scrape endpoint.
pub(super) async fn scrape(State(admin): State<SharedState>, headers: HeaderMap) -> Response {
    const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";
    let handle = &admin.handle;
    handle.lock_service().upstream_health().refresh_votes().await;
    let report = handle.lock_service().upstream_health().upstream_report();
    let scrape = metrics::MetricsSnapshot {
        stats: handle.lock_service().metrics(),
        clients: handle.client_count() as u64,
        dedicated_links: handle.dedicated_links_in_use() as u64,
        dedicated_links_by_reason: handle.dedicated_link_counts(),
        commands: handle.command_counts(),
        wrong_passwords: handle.auth_failure_count(),
        tls: TlsMetrics {
            periods: handle.lock_service().upstream_health().health().validity_periods(),
            now_s: (handle.lock_service().unix_ms() / 1000).cast_signed(),
        },
        is_ready: admin.readiness().await.is_ok(),
        upstreams: handle
            .lock_service()
            .upstream_health()
            .health_by_server(&report)
            .into_iter()
            .map(|(server, _)| server)
            .collect(),
    };
    match scrape.into_openmetrics(report) {
        Ok(text) if accepts_openmetrics(&headers) => ([(header::CONTENT_TYPE, OPENMETRICS)], text).into_response(),
        Ok(text) => ([(header::CONTENT_TYPE, PROMETHEUS)], metrics::to_prometheus_text(&text)).into_response(),
        Err(_) => error_response(StatusCode::INTERNAL_SERVER_ERROR, "could not encode the metrics"),
    }
}

/// Whether the `Accept` header asks for OpenMetrics, as Prometheus' does.
fn accepts_openmetrics(headers: &HeaderMap) -> bool {
    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok());
    accept.is_some_and(|accept| accept.contains("application/openmetrics-text"))
}

/// `/api/latency`: this node's latency histograms.
pub(super) async fn latency(State(admin): State<SharedState>) -> Response {
    let stats = admin.handle.lock_service().metrics();
    Json(json!({
        "acquisition": histogram_json(&stats.acquisition),
        "wait": histogram_json(&stats.wait),
        "hold": histogram_json(&stats.hold),
        "hand_over": histogram_json(&stats.hand_over),
    }))
    .into_response()
}

fn histogram_json(Buckets { sum_seconds, count, buckets }: &Buckets) -> Value {
    let bounded = |up_to: f64| if up_to.is_infinite() { Value::Null } else { json!(up_to) };
    let buckets: Vec<Value> =
        buckets.iter().map(|(up_to, count)| json!({ "up_to": bounded(*up_to), "count": count })).collect();
    json!({ "count": count, "sum_seconds": sum_seconds, "buckets": buckets })
}

/// Query parameters of `/api/queue-status`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct QueueStatusQuery {
    /// Include the next waiters for this many of the longest queues.
    show: usize,
}

/// The queues of all nodes.
pub(super) async fn queues(State(admin): State<SharedState>, Query(query): Query<QueueStatusQuery>) -> Response {
    let listing = admin.handle.lock_service().queues(MAX_QUEUES).await;
    let mut entries = Vec::with_capacity(listing.queues.len());
    for (index, (key, waiting)) in listing.queues.iter().enumerate() {
        let mut queue = json!({ "db": key.db, "key": bytes_to_json(&key.name), "waiters": waiting });
        if index < query.show.min(MAX_DETAILED_QUEUES) {
            let args = [b"LOCK.QUEUE", &*key.name, b"COUNT", MAX_NEXT_WAITERS];
            // If `LOCK.QUEUE` fails, the queue is listed without its waiters.
            if let waiters @ LockReply::Array(_) = admin.run_lock_command(Some(key.db), &args).await {
                queue["next"] = reply_json(&waiters);
            }
        }
        entries.push(queue);
    }
    let silent: Vec<&str> = listing.silent.iter().map(|node| &**node).collect();
    Json(json!({ "queue_depth": listing.depth, "queues": entries, "silent_nodes": silent })).into_response()
}

/// `/api/pool-stats`: the number of clients and dedicated links.
pub(super) async fn pool_stats(State(admin): State<SharedState>) -> Response {
    Json(pool_stats_json(&admin)).into_response()
}

pub(super) fn pool_stats_json(admin: &SharedState) -> Value {
    let handle = &admin.handle;
    let taken: Map<_, _> =
        handle.dedicated_link_counts().into_iter().map(|(reason, count)| (reason.to_owned(), json!(count))).collect();
    json!({ "clients": handle.client_count(), "own_links": handle.dedicated_links_in_use(), "own_links_taken": taken })
}
