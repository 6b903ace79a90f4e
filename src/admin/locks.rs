//! `/api/locks/…` and `/api/terraform/…`: operations on one lock, whose key is percent-encoded in the path.

use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::{Value, json};

use super::query::Query;
use super::response::{error_response, reply_json, reply_response};
use super::state::SharedState;
use lockgate_config::units::parse_duration;
use lockgate_core::domain::Db;
use lockgate_engine::LockReply;

const LOCKS_PREFIX: &str = "/api/locks/";
const TERRAFORM_PREFIX: &str = "/api/terraform/";
/// The default lease of a Terraform lock. Terraform never renews it.
const TERRAFORM_TTL: Duration = Duration::from_secs(2 * 60 * 60);

/// Query parameters of the single-lock endpoints.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct LockQuery {
    db: Option<Db>,
    /// Replaces the key in the path. Browsers cannot send `.`, `..` or an empty key there.
    key: Option<String>,
    owner: Option<String>,
    level: Option<String>,
    wait: Option<String>,
    ttl: Option<String>,
}

fn key_from_request(query: &LockQuery, path: &str, prefix: &str, suffix: &str) -> Option<Vec<u8>> {
    let key = path.strip_prefix(prefix)?.strip_suffix(suffix)?;
    query.key.clone().map(String::into_bytes).or_else(|| (!key.is_empty()).then(|| percent_decode_str(key).collect()))
}

/// Inspects a lock (`GET`), force-releases it (`DELETE`) or promotes a waiter (`POST …/promote`).
pub(super) async fn handle_lock(
    State(admin): State<SharedState>,
    uri: Uri,
    Query(query): Query<LockQuery>,
    method: Method,
) -> Response {
    if method == Method::POST {
        let Some(key) = key_from_request(&query, uri.path(), LOCKS_PREFIX, "/promote") else {
            let message = "method not allowed; to promote a waiter, POST to …/promote";
            return error_response(StatusCode::METHOD_NOT_ALLOWED, message);
        };
        let (Some(owner), Some(level)) = (&query.owner, &query.level) else {
            let message = "missing owner or level; use ?owner=…&level=low|normal|high|critical";
            return error_response(StatusCode::BAD_REQUEST, message);
        };
        let promoted =
            admin.run_lock_command(query.db, &[b"LOCK.PROMOTE", &key, owner.as_bytes(), level.as_bytes()]).await;
        return match promoted {
            LockReply::Integer(position) => Json(json!({ "place": position })).into_response(),
            LockReply::Nil => error_response(StatusCode::NOT_FOUND, "that owner is not waiting for this lock"),
            other => reply_response(&other),
        };
    }
    let Some(key) = key_from_request(&query, uri.path(), LOCKS_PREFIX, "") else {
        return error_response(StatusCode::NOT_FOUND, "no such path");
    };
    if method == Method::DELETE {
        return match admin.run_lock_command(query.db, &[b"LOCK.FORCE", &key]).await {
            LockReply::Integer(1) => Json(json!({ "forced": true })).into_response(),
            LockReply::Integer(_) => error_response(StatusCode::NOT_FOUND, "this lock is not held"),
            other => reply_response(&other),
        };
    }
    let info = admin.run_lock_command(query.db, &[b"LOCK.INFO", &key]).await;
    let queue = admin.run_lock_command(query.db, &[b"LOCK.QUEUE", &key]).await;
    match (&info, &queue) {
        (LockReply::Map(_), LockReply::Array(_)) => {
            let mut body = reply_json(&info);
            if let Value::Object(fields) = &mut body {
                fields.insert("queue".to_owned(), reply_json(&queue));
            }
            Json(body).into_response()
        }
        (LockReply::Map(_), error) | (error, _) => reply_response(error),
    }
}

/// The locking API of Terraform's and OpenTofu's HTTP backend: `LOCK` and `UNLOCK`, or `POST` and `DELETE`. The body is JSON lock info. Its
/// `ID` becomes the owner, and the whole body is stored as the lock's meta.
pub(super) async fn handle_terraform(
    State(admin): State<SharedState>,
    uri: Uri,
    Query(query): Query<LockQuery>,
    method: Method,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let body = match body {
        Ok(body) => body,
        Err(rejection) => return error_response(rejection.status(), &rejection.body_text()),
    };
    let Some(key) = key_from_request(&query, uri.path(), TERRAFORM_PREFIX, "") else {
        return error_response(StatusCode::NOT_FOUND, "no such path");
    };
    let is_lock = match method.as_str() {
        "LOCK" | "POST" => true,
        "UNLOCK" | "DELETE" => false,
        _ => {
            let message = "method not allowed; use LOCK (or POST) or UNLOCK (or DELETE)";
            return error_response(StatusCode::METHOD_NOT_ALLOWED, message);
        }
    };
    let info: Option<Value> = serde_json::from_slice(&body).ok();
    let id = info.as_ref().and_then(|info| info.get("ID")?.as_str());
    if !is_lock && id.is_none() && !body.trim_ascii().is_empty() {
        let message = "the body must be JSON lock info with an ID; send no body to force-unlock";
        return error_response(StatusCode::BAD_REQUEST, message);
    }
    if is_lock {
        terraform_lock(&admin, &key, &query, id, &body).await
    } else {
        terraform_unlock(&admin, &key, &query, id).await
    }
}

async fn terraform_lock(admin: &SharedState, key: &[u8], query: &LockQuery, id: Option<&str>, body: &[u8]) -> Response {
    let Some(id) = id else {
        return error_response(StatusCode::BAD_REQUEST, "the body must be JSON lock info with an ID");
    };
    let times =
        (duration_arg_ms(query.ttl.as_deref(), TERRAFORM_TTL), duration_arg_ms(query.wait.as_deref(), Duration::ZERO));
    let (Some(ttl), Some(wait)) = times else {
        return error_response(StatusCode::BAD_REQUEST, "invalid wait or ttl; use a duration such as 60s");
    };
    let acquire =
        [b"LOCK.ACQUIRE", key, id.as_bytes(), b"TTL", ttl.as_bytes(), b"WAIT", wait.as_bytes(), b"META", body];
    match admin.run_lock_command(query.db, &acquire).await {
        LockReply::Integer(_) => StatusCode::OK.into_response(),
        LockReply::Nil => holder_response(admin, key, query.db, StatusCode::LOCKED).await,
        other => reply_response(&other),
    }
}

/// Responds with the holder's lock info as Terraform sent it. For any other holder, lock info is built from the owner name.
async fn holder_response(admin: &SharedState, key: &[u8], db: Option<Db>, status: StatusCode) -> Response {
    let reply = admin.run_lock_command(db, &[b"LOCK.INFO", key]).await;
    let LockReply::Map(_) = reply else { return reply_response(&reply) };
    let lock = reply_json(&reply);
    let sent = lock["meta"].as_str().and_then(|meta| serde_json::from_str::<Value>(meta).ok());
    let built = || json!({ "ID": lock["owner"], "Info": "held by another client of Lockgate", "Who": lock["owner"] });
    (status, sent.filter(|info| info.get("ID").is_some()).unwrap_or_else(built).to_string()).into_response()
}

async fn terraform_unlock(admin: &SharedState, key: &[u8], query: &LockQuery, id: Option<&str>) -> Response {
    // `terraform force-unlock` sends no body.
    let Some(id) = id else {
        return match admin.run_lock_command(query.db, &[b"LOCK.FORCE", key]).await {
            LockReply::Integer(_) => StatusCode::OK.into_response(),
            other => reply_response(&other),
        };
    };
    match admin.run_lock_command(query.db, &[b"LOCK.RELEASE", key, id.as_bytes()]).await {
        // -1 means that the lock was already free, which counts as success.
        LockReply::Integer(1 | -1) => StatusCode::OK.into_response(),
        LockReply::Integer(_) => holder_response(admin, key, query.db, StatusCode::CONFLICT).await,
        other => reply_response(&other),
    }
}

fn duration_arg_ms(text: Option<&str>, default: Duration) -> Option<String> {
    let duration = text.map_or(Some(default), parse_duration)?;
    Some(duration.as_millis().to_string())
}
