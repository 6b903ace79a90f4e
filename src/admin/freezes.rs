//! `/api/freezes`: lists, begins and ends the freezes of a database.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::response::{ApiResult, Query, api_error};
use super::state::SharedState;
use lockgate_config::units::parse_duration;
use lockgate_core::domain::Db;

#[derive(Deserialize)]
pub(super) struct FreezeParams {
    db: Option<Db>,
    #[serde(rename = "match", default)]
    pattern: String,
    #[serde(default)]
    reason: String,
    ttl: Option<String>,
    allow: Option<String>,
}

pub(super) async fn list(State(admin): State<SharedState>, Query(query): Query<FreezeParams>) -> ApiResult {
    admin.run_lock_command(query.db, &[b"LOCK.FREEZES"]).await.map(Json)
}

pub(super) async fn freeze(State(admin): State<SharedState>, Query(query): Query<FreezeParams>) -> ApiResult {
    let invalid_ttl = || api_error(StatusCode::BAD_REQUEST, "invalid ttl; use a duration such as 2h");
    let ttl = query.ttl.map(|ttl| parse_duration(&ttl).ok_or_else(invalid_ttl)).transpose()?;
    let ttl_ms = ttl.map(|ttl| ttl.as_millis().to_string());
    let mut args = vec![b"LOCK.FREEZE", query.pattern.as_bytes(), query.reason.as_bytes()];
    args.extend(ttl_ms.iter().flat_map(|ms| [b"TTL", ms.as_bytes()]));
    args.extend(query.allow.iter().flat_map(|level| [b"ALLOW", level.as_bytes()]));
    admin.run_lock_command(query.db, &args).await.map(|_| Json(json!({ "frozen": true })))
}

pub(super) async fn thaw(State(admin): State<SharedState>, Query(query): Query<FreezeParams>) -> ApiResult {
    if admin.run_lock_command(query.db, &[b"LOCK.THAW", query.pattern.as_bytes()]).await? != 1 {
        return Err(api_error(StatusCode::NOT_FOUND, "no freeze has exactly this pattern"));
    }
    Ok(Json(json!({ "frozen": false })))
}
