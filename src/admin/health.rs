//! Upstream health endpoints: `/readyz`, `/api/health`, `/api/health/detailed`.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};

use super::state::SharedState;
use super::stats::pool_stats;
use lockgate_health::webhook::reason;
use lockgate_health::{HealthReport, HealthStatus};

/// The readiness probe: responds with 200 if Lockgate can grant locks, and otherwise with 503 and the reason.
pub(super) async fn readyz(State(admin): State<SharedState>) -> Result<&'static str, (StatusCode, String)> {
    let readiness = if admin.handle.is_draining() { Err("shutting down".to_owned()) } else { admin.readiness().await };
    readiness.map(|()| "ready\n").map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason + "\n"))
}

/// Responds with the health score and what lowers it. The HTTP status is 503 if no lock can be granted.
pub(super) async fn health(State(admin): State<SharedState>) -> (StatusCode, Json<Value>) {
    summary(&admin, &admin.handle.lock_service().upstream_health().fresh_health_report().await)
}

/// Like [`health`], plus details of the upstream servers, the link pool, locks and nodes.
pub(super) async fn detailed_health(State(admin): State<SharedState>) -> (StatusCode, Json<Value>) {
    let lock_service = admin.handle.lock_service();
    let report = lock_service.upstream_health().fresh_health_report().await;
    let (status, mut body) = summary(&admin, &report);
    let stats = lock_service.metrics();
    body["upstream"] = upstream_json(&report);
    let servers = lock_service.upstream_health().health_by_server(&report).into_iter().map(|(server, report)| {
        json!({
            "upstream": server.server, "breaker": server.state.name(), "failures": server.failures, "openings": server.openings,
            "status": report.status.name(), "health_score": report.score,
            "reasons": report.reasons.iter().map(reason).collect::<Value>(), "details": upstream_json(report),
        })
    });
    body["upstreams"] = servers.collect();
    body["pool"] = pool_stats(State(admin.clone())).await.0;
    body["locks"] = json!({ "active": stats.active_locks, "queue_depth": stats.queue_depth });
    body["nodes"] = json!(stats.nodes);
    (status, body)
}

fn summary(admin: &SharedState, report: &HealthReport) -> (StatusCode, Json<Value>) {
    let status = if report.status == HealthStatus::Down { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    let body = json!({
        "status": report.status.name(),
        "health_score": report.score,
        "reasons": report.reasons.iter().map(reason).collect::<Value>(),
        "mode": admin.handle.lock_service().mode().name(),
        "node": admin.handle.lock_service().node(),
        "version": env!("CARGO_PKG_VERSION"),
    });
    (status, Json(body))
}

fn upstream_json(report: &HealthReport) -> Value {
    let (ago_ms, info) = report.details.as_ref().map(|(ago_ms, info)| (ago_ms, info)).unzip();
    json!({
        "round_trip_ms": report.round_trip_ms,
        "told_ago_ms": ago_ms,
        "server": info.map(|info| &info.server),
        "memory": info.map(|info| json!({
            "used": info.memory_used_bytes, "max": info.memory_max_bytes, "share": info.memory_fraction(), "policy": info.eviction_policy,
        })),
        "replication": info.map(|info| json!({ "role": info.role, "replicas": info.replicas })),
        "persistence": info.map(|info| json!({
            "append_only_file": info.aof_status(), "snapshot": info.snapshot_status(), "unsaved_changes": info.unsaved_changes,
        })),
        "clients": info.map(|info| json!({ "connected": info.clients, "max": info.max_clients })),
        "slow_commands": report.slow_commands,
    })
}
