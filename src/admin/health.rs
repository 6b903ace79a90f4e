//! Upstream health endpoints: `/readyz`, `/api/health`, `/api/health/detailed`.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};

use super::response::{ApiResult, api_error};
use super::state::SharedState;
use super::stats::pool_json;
use lockgate_health::webhook::reason_json;
use lockgate_health::{HealthReport, HealthStatus};

/// The readiness probe: responds with 200 if this node should get connections, and otherwise with 503 and the reason.
pub(super) async fn readyz(State(admin): State<SharedState>) -> ApiResult<&'static str> {
    let readiness =
        if admin.proxy.is_draining() { Err(anyhow::anyhow!("shutting down")) } else { admin.readiness().await };
    readiness.map(|()| "ready\n").map_err(|reason| api_error(StatusCode::SERVICE_UNAVAILABLE, &reason.to_string()))
}

/// Responds with the health score and what lowers it. The HTTP status is 503 if no lock can be granted.
pub(super) async fn health(State(admin): State<SharedState>) -> ApiResult<(StatusCode, Json<Value>)> {
    admin.authorize(&[b"LOCK.HEALTH"]).await?;
    Ok(health_summary(&admin, &admin.proxy.lock_service().upstream_health().fresh_health_report().await))
}

/// Like [`health`], plus details of the upstream servers, the link pool, locks and nodes.
pub(super) async fn detailed_health(State(admin): State<SharedState>) -> ApiResult<(StatusCode, Json<Value>)> {
    admin.authorize(&[b"LOCK.HEALTH"]).await?;
    let lock_service = admin.proxy.lock_service();
    let report = lock_service.upstream_health().fresh_health_report().await;
    let (status, mut body) = health_summary(&admin, &report);
    let stats = lock_service.metrics();
    body["upstream"] = upstream_health_json(&report);
    let servers = lock_service.upstream_health().health_by_server(&report).into_iter().map(|(server, report)| {
        json!({
            "upstream": server.server, "breaker": server.breaker_state.name(), "failures": server.failures, "openings": server.breaker_open_count,
            "status": report.status.name(), "health_score": report.score, "unreachable_ms": report.unreachable_ms,
            "reasons": report.reasons.iter().map(reason_json).collect::<Value>(), "details": upstream_health_json(report),
        })
    });
    body["upstreams"] = servers.collect();
    body["pool"] = pool_json(&admin);
    body["locks"] = json!({ "active": stats.active_locks, "queue_depth": stats.queue_depth });
    body["nodes"] = json!(stats.live_nodes);
    Ok((status, body))
}

fn health_summary(admin: &SharedState, report: &HealthReport) -> (StatusCode, Json<Value>) {
    let status = if report.status == HealthStatus::Down { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    let body = json!({
        "status": report.status.name(),
        "health_score": report.score,
        "reasons": report.reasons.iter().map(reason_json).collect::<Value>(),
        "unprotected_locks": report.unprotected_locks,
        "mode": admin.proxy.lock_service().mode().name(),
        "node": admin.proxy.lock_service().node_id(),
        "version": env!("CARGO_PKG_VERSION"),
    });
    (status, Json(body))
}

fn upstream_health_json(report: &HealthReport) -> Value {
    let (ago_ms, info) = report.server_info.as_ref().map(|(ago_ms, info)| (ago_ms, info)).unzip();
    json!({
        "round_trip_ms": report.round_trip_ms,
        "told_ago_ms": ago_ms,
        "server": info.map(|info| &info.name_and_version),
        "memory": info.map(|info| json!({
            "used": info.memory_used_bytes, "max": info.memory_max_bytes, "share": info.used_memory_fraction(), "policy": info.eviction_policy,
        })),
        "replication": info.map(|info| json!({ "role": info.role, "replicas": info.replicas })),
        "persistence": info.map(|info| json!({
            "append_only_file": info.aof_status(), "snapshot": info.snapshot_status(), "unsaved_changes": info.unsaved_changes,
        })),
        "clients": info.map(|info| json!({ "connected": info.clients, "max": info.max_clients })),
        "slow_commands": report.slow_command_count,
    })
}
