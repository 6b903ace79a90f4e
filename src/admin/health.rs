//! Upstream health endpoints: `/readyz`, `/api/health`, `/api/health/detailed`.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::state::SharedState;
use super::stats::pool_stats_json;
use lockgate_health::webhook::reason;
use lockgate_health::{HealthReport, HealthStatus, ServerInfo};
use lockgate_upstream::servers::ServerStatus;

/// Whether Lockgate can grant locks.
pub(super) async fn readyz(State(admin): State<SharedState>) -> Response {
    let not_ready = |message: &str| (StatusCode::SERVICE_UNAVAILABLE, format!("{message}\n")).into_response();
    if admin.handle.is_draining() {
        return not_ready("shutting down");
    }
    admin.readiness().await.map_or_else(|reason| not_ready(&reason), |()| "ready\n".into_response())
}

/// The health score and its reasons. The status is 503 if no lock can be granted.
pub(super) async fn health(State(admin): State<SharedState>) -> Response {
    let report = admin.handle.lock_service().upstream_health().fresh_health_report().await;
    health_response(&report, summary(&admin, &report))
}

/// Like [`health`], plus details of the upstream servers, the link pool, locks and nodes.
pub(super) async fn detailed_health(State(admin): State<SharedState>) -> Response {
    let lock_service = admin.handle.lock_service();
    let report = lock_service.upstream_health().fresh_health_report().await;
    let mut summary = summary(&admin, &report);
    let stats = lock_service.metrics();
    summary["upstream"] = upstream_json(&report);
    let servers = lock_service.upstream_health().health_by_server(&report);
    summary["upstreams"] = servers.iter().map(|(state, report)| server_json(state, report)).collect();
    summary["pool"] = pool_stats_json(&admin);
    summary["locks"] = json!({ "active": stats.active_locks, "queue_depth": stats.queue_depth });
    summary["nodes"] = json!(stats.nodes);
    health_response(&report, summary)
}

fn health_response(report: &HealthReport, summary: Value) -> Response {
    let status = if report.status == HealthStatus::Down { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    (status, Json(summary)).into_response()
}

fn summary(admin: &SharedState, report: &HealthReport) -> Value {
    json!({
        "status": report.status.name(),
        "health_score": report.score,
        "reasons": report.reasons.iter().map(reason).collect::<Value>(),
        "mode": admin.handle.lock_service().mode().name(),
        "node": admin.handle.lock_service().node(),
        "version": env!("CARGO_PKG_VERSION"),
    })
}

/// One upstream server: its circuit breaker, score and measurements.
fn server_json(state: &ServerStatus, report: &HealthReport) -> Value {
    json!({
        "upstream": state.server,
        "breaker": state.state.name(),
        "failures": state.failures,
        "openings": state.openings,
        "status": report.status.name(),
        "health_score": report.score,
        "reasons": report.reasons.iter().map(reason).collect::<Value>(),
        "details": upstream_json(report),
    })
}

fn upstream_json(report: &HealthReport) -> Value {
    let details = report.details.as_ref();
    let detail = |read: fn(&ServerInfo) -> Value| details.map_or(Value::Null, |(_, details)| read(details));
    json!({
        "round_trip_ms": report.round_trip_ms,
        "told_ago_ms": details.map(|(ago_ms, _)| ago_ms),
        "server": detail(|details| json!(details.server)),
        "memory": detail(|details| json!({
            "used": details.memory_used_bytes, "max": details.memory_max_bytes, "share": details.memory_fraction(), "policy": details.eviction_policy,
        })),
        "replication": detail(|details| json!({ "role": details.role, "replicas": details.replicas })),
        "persistence": detail(|details| json!({
            "append_only_file": details.aof_status(), "snapshot": details.snapshot_status(),
            "unsaved_changes": details.unsaved_changes,
        })),
        "clients": detail(|details| json!({ "connected": details.clients, "max": details.max_clients })),
        "slow_commands": report.slow_commands,
    })
}
