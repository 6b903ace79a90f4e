//! Statistics as JSON: `/api/cluster/status`, `/api/latency`, `/api/queue-status`, `/api/pool-stats`.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use serde_json::{Value, json};

use super::caller::Caller;
use super::response::{ApiResult, Query};
use super::state::SharedState;
use lockgate_core::domain::FastMap;
use lockgate_engine::DurationHistogram;
use lockgate_telemetry::events::bytes_to_json;

/// Maximum queues in one response.
const MAX_LISTED_QUEUES: usize = 10_000;
/// Maximum queues in one response for which the first waiters are listed.
const MAX_QUEUES_SHOWING_WAITERS: usize = 20;
/// The first waiters are also listed for so many of the queues with the longest waits.
const LONGEST_WAITS_SHOWING_WAITERS: usize = 3;
const WAITERS_SHOWN_PER_QUEUE: &[u8] = b"6";

/// Totals over all Lockgate nodes.
pub(super) async fn cluster_status(State(admin): State<SharedState>) -> ApiResult {
    let reply = admin.run_lock_command(None, &[b"LOCK.NODES"]).await?;
    let nodes = reply.as_array().map_or(&[][..], Vec::as_slice);
    let lock_service = admin.proxy.lock_service();
    let report = lock_service.upstream_health().health_report();
    let sum = |field: &str| nodes.iter().filter_map(|node| node[field].as_u64()).sum::<u64>();
    // The nodes report their standbys among their waiters.
    let mut waiters = sum("waiters");
    if waiters > 0 {
        waiters = waiters.saturating_sub(lock_service.list_wait_queues(MAX_LISTED_QUEUES).await.total_standbys());
    }
    Ok(Json(json!({
        "node": lock_service.node_id(),
        "nodes": nodes.len(),
        "leader": nodes.iter().find(|node| node["is_leader"] == 1).map(|node| &node["id"]),
        "waiters": waiters,
        "renewed_locks": sum("locks"),
        "lost_nodes": admin.run_lock_command(None, &[b"LOCK.STATS"]).await?["lost_nodes"],
        "mode": lock_service.mode().name(),
        "status": report.status.name(),
        "health_score": report.score,
    })))
}

/// This node's latency histograms.
pub(super) async fn latency_histograms(State(admin): State<SharedState>) -> ApiResult {
    admin.authorize(&[b"LOCK.STATS"]).await?;
    let stats = admin.proxy.lock_service().metrics();
    Ok(Json(json!({
        "acquisition": histogram_json(&stats.acquire_latency),
        "wait": histogram_json(&stats.wait_time),
        "hold": histogram_json(&stats.hold_time),
        "hand_over": histogram_json(&stats.hand_over_latency),
    })))
}

/// Converts a histogram to JSON. The last bucket's upper bound becomes `null`, because JSON has no infinity.
fn histogram_json(DurationHistogram { sum_seconds, count, buckets }: &DurationHistogram) -> Value {
    let buckets: Value = buckets.iter().map(|(up_to, count)| json!({ "up_to": up_to, "count": count })).collect();
    json!({ "count": count, "sum_seconds": sum_seconds, "buckets": buckets })
}

#[derive(Deserialize)]
pub(super) struct QueueStatusQuery {
    /// The number of queues, longest first, for which the response lists the first waiters.
    #[serde(default)]
    show: usize,
}

/// Responds with the wait queues of all Lockgate nodes that the caller may read, and their lengths.
pub(super) async fn list_wait_queues(
    State(admin): State<SharedState>,
    Query(query): Query<QueueStatusQuery>,
) -> ApiResult {
    admin.authorize(&[b"LOCK.LIST", b"0"]).await?;
    let service = admin.proxy.lock_service();
    let (mut listing, mut waits) =
        tokio::join!(service.list_wait_queues(MAX_LISTED_QUEUES), service.list_longest_waits(MAX_LISTED_QUEUES));
    let caller = Caller::current();
    if caller.user.is_some() {
        let keys: Vec<_> = listing.waiters_by_key.iter().map(|(key, _)| key.clone()).collect();
        let readable = admin.filter_readable(&caller, b"LOCK.QUEUE", keys).await?;
        listing.retain(|key| readable.contains(key));
        waits.retain(|(key, _)| readable.contains(key));
    }
    let longest = &waits[..waits.len().min(LONGEST_WAITS_SHOWING_WAITERS).min(query.show)];
    let wait_by_key: FastMap<_, _> = waits.iter().map(|(key, ms)| (key, ms)).collect();
    // Queues of standbys are always there, and must not take the places of those that are shown.
    listing.waiters_by_key.sort_by_key(|(key, waiters)| listing.standbys_by_key.get(key) == Some(waiters));
    let mut entries = Vec::with_capacity(listing.waiters_by_key.len());
    for (index, (key, waiting)) in listing.waiters_by_key.iter().enumerate() {
        let mut queue = json!({
            "db": key.db, "key": bytes_to_json(&key.name), "waiters": waiting, "longest_wait": wait_by_key.get(key),
            "frozen": service.is_frozen(key),
        });
        if let Some(standbys) = listing.standbys_by_key.get(key) {
            queue["standbys"] = json!(standbys);
        }
        let args = [b"LOCK.QUEUE", &*key.name, b"COUNT", WAITERS_SHOWN_PER_QUEUE];
        if index < query.show.min(MAX_QUEUES_SHOWING_WAITERS) || longest.iter().any(|(other, _)| other == key) {
            match admin.run_lock_command(Some(key.db), &args).await {
                Ok(waiters) => queue["next"] = waiters,
                Err(error) => queue["error"] = json!(error.message()),
            }
        }
        entries.push(queue);
    }
    let silent: Vec<&str> = listing.silent_peers.iter().map(|node| &**node).collect();
    Ok(Json(json!({ "queue_depth": listing.total_waiters, "queues": entries, "silent_nodes": silent })))
}

/// Responds with the number of clients, and of upstream connections that are dedicated to one client.
pub(super) async fn pool_stats(State(admin): State<SharedState>) -> ApiResult {
    admin.authorize(&[b"LOCK.STATS"]).await?;
    Ok(Json(pool_json(&admin)))
}

pub(super) fn pool_json(admin: &SharedState) -> Value {
    let handle = &admin.proxy;
    let taken = Value::from_iter(handle.dedicated_link_counts());
    json!({ "clients": handle.client_count(), "own_links": handle.dedicated_links_in_use(), "own_links_taken": taken })
}
