//! Statistics as JSON: `/api/cluster/status`, `/api/latency`, `/api/queue-status`, `/api/pool-stats`.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use serde_json::{Value, json};

use super::response::{ApiResult, Query};
use super::state::SharedState;
use lockgate_engine::Buckets;
use lockgate_telemetry::events::bytes_to_json;

/// Maximum queues in one response.
const MAX_QUEUES: usize = 10_000;
/// Maximum queues in one response for which the first waiters are listed.
const MAX_DETAILED_QUEUES: usize = 20;
const MAX_NEXT_WAITERS: &[u8] = b"6";

/// Totals over all Lockgate nodes.
pub(super) async fn cluster_status(State(admin): State<SharedState>) -> ApiResult {
    let reply = admin.run_lock_command(None, &[b"LOCK.NODES"]).await?;
    let (nodes, lock_service) = (reply.as_array().map_or(&[][..], Vec::as_slice), admin.handle.lock_service());
    let report = lock_service.upstream_health().health_report();
    let sum = |field: &str| nodes.iter().filter_map(|node| node[field].as_u64()).sum::<u64>();
    Ok(Json(json!({
        "node": lock_service.node(),
        "nodes": nodes.len(),
        "leader": nodes.iter().find(|node| node["is_leader"] == 1).map(|node| &node["id"]),
        "waiters": sum("waiters"),
        "renewed_locks": sum("locks"),
        "mode": lock_service.mode().name(),
        "status": report.status.name(),
        "health_score": report.score,
    })))
}

/// This node's latency histograms.
pub(super) async fn latency(State(admin): State<SharedState>) -> Json<Value> {
    let stats = admin.handle.lock_service().metrics();
    Json(json!({
        "acquisition": histogram_json(&stats.acquisition),
        "wait": histogram_json(&stats.wait),
        "hold": histogram_json(&stats.hold),
        "hand_over": histogram_json(&stats.hand_over),
    }))
}

/// Converts a histogram to JSON. The last bucket's upper bound becomes `null`, because JSON has no infinity.
fn histogram_json(Buckets { sum_seconds, count, buckets }: &Buckets) -> Value {
    let buckets: Value = buckets.iter().map(|(up_to, count)| json!({ "up_to": up_to, "count": count })).collect();
    json!({ "count": count, "sum_seconds": sum_seconds, "buckets": buckets })
}

#[derive(Deserialize)]
pub(super) struct QueueStatusQuery {
    /// The number of queues, longest first, for which the response lists the first waiters.
    #[serde(default)]
    show: usize,
}

/// Responds with the wait queues of all Lockgate nodes and their lengths.
pub(super) async fn queues(State(admin): State<SharedState>, Query(query): Query<QueueStatusQuery>) -> Json<Value> {
    let listing = admin.handle.lock_service().queues(MAX_QUEUES).await;
    let mut entries = Vec::with_capacity(listing.queues.len());
    for (index, (key, waiting)) in listing.queues.iter().enumerate() {
        let mut queue = json!({ "db": key.db, "key": bytes_to_json(&key.name), "waiters": waiting });
        let args = [b"LOCK.QUEUE", &*key.name, b"COUNT", MAX_NEXT_WAITERS];
        // If `LOCK.QUEUE` fails, the queue is listed without its waiters.
        if index < query.show.min(MAX_DETAILED_QUEUES)
            && let Ok(waiters) = admin.run_lock_command(Some(key.db), &args).await
        {
            queue["next"] = waiters;
        }
        entries.push(queue);
    }
    let silent: Vec<&str> = listing.silent.iter().map(|node| &**node).collect();
    Json(json!({ "queue_depth": listing.depth, "queues": entries, "silent_nodes": silent }))
}

/// Responds with the number of clients, and of upstream connections that are dedicated to one client.
pub(super) async fn pool_stats(State(admin): State<SharedState>) -> Json<Value> {
    let (handle, taken) = (&admin.handle, Value::from_iter(admin.handle.dedicated_link_counts()));
    Json(
        json!({ "clients": handle.client_count(), "own_links": handle.dedicated_links_in_use(), "own_links_taken": taken }),
    )
}
