//! `/api/locks` and `/api/terraform`: lists locks, and operates on one lock, whose key is percent-encoded in the path.

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::{Value, json};

use super::response::{ApiResult, Query, api_error};
use super::state::SharedState;
use lockgate_config::units::parse_duration;
use lockgate_core::domain::Db;

/// Locks per response if the request has no `count`.
const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 1000;
/// Maximum `LOCK.LIST` calls per HTTP request. Like `SCAN`, one call covers part of the keyspace and often finds nothing.
const MAX_SCANS_PER_PAGE: usize = 16;
/// The default lease of a Terraform lock. Terraform never renews it.
const DEFAULT_TERRAFORM_LOCK_TTL: &str = "2h";

#[derive(Deserialize)]
pub(super) struct ListLocksParams {
    db: Option<Db>,
    cursor: Option<String>,
    #[serde(rename = "match")]
    glob: Option<String>,
    owner: Option<String>,
    count: Option<usize>,
}

/// Lists one page of locks. Calls `LOCK.LIST` until the page is full, the scan ends or the call limit is reached.
pub(super) async fn list_locks(State(admin): State<SharedState>, Query(query): Query<ListLocksParams>) -> ApiResult {
    let count = query.count.unwrap_or(DEFAULT_PAGE_SIZE).min(MAX_PAGE_SIZE);
    let options = [("MATCH", query.glob), ("OWNER", query.owner), ("COUNT", Some(count.to_string()))];
    let (mut cursor, mut locks) = (query.cursor.unwrap_or_else(|| "0".to_owned()), Vec::new());
    for _ in 0..MAX_SCANS_PER_PAGE {
        let mut args = vec![b"LOCK.LIST", cursor.as_bytes()];
        for (name, value) in &options {
            args.extend(value.iter().flat_map(|value| [name.as_bytes(), value.as_bytes()]));
        }
        let mut page = match admin.run_lock_command(query.db, &args).await {
            Ok(page) => page,
            Err(error) if locks.is_empty() => return Err(error),
            // Returns the locks found so far. The client gets the error when it requests the next page.
            Err(_) => break,
        };
        cursor = page[0].as_str().unwrap_or_default().to_owned();
        locks.append(page[1].as_array_mut().unwrap_or(&mut Vec::new()));
        if cursor == "0" || locks.len() >= count {
            break;
        }
    }
    Ok(Json(json!({ "cursor": cursor, "locks": locks })))
}

/// Query parameters of the single-lock endpoints.
#[derive(Deserialize)]
pub(super) struct LockUrlParams {
    db: Option<Db>,
    /// Overrides the lock key in the URL path, because browsers cannot send `.`, `..` or an empty key in a path.
    key: Option<String>,
    owner: Option<String>,
    level: Option<String>,
    count: Option<String>,
    wait: Option<String>,
    ttl: Option<String>,
}

impl LockUrlParams {
    /// The requested lock key: the `key` query parameter if given, or else the URL path between `prefix` and `suffix`.
    fn key(&self, uri: &Uri, prefix: &str, suffix: &str) -> ApiResult<Vec<u8>> {
        match (uri.path().strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix)), &self.key) {
            (Some(_), Some(key)) => Ok(key.clone().into_bytes()),
            (Some(key), None) if !key.is_empty() => Ok(percent_decode_str(key).collect()),
            _ => Err(api_error(StatusCode::NOT_FOUND, "no such path")),
        }
    }
}

/// Responds with a lock's holder and wait queue, or with its history. A key's own slashes are percent-encoded.
pub(super) async fn inspect_lock(
    State(admin): State<SharedState>,
    uri: Uri,
    Query(query): Query<LockUrlParams>,
) -> ApiResult {
    if let Ok(key) = query.key(&uri, "/api/locks/", "/history") {
        let mut args: Vec<&[u8]> = vec![b"LOCK.HISTORY", &key];
        args.extend(query.count.iter().flat_map(|count| [&b"COUNT"[..], count.as_bytes()]));
        return admin.run_lock_command(query.db, &args).await.map(Json);
    }
    let key = query.key(&uri, "/api/locks/", "")?;
    let info = admin.run_lock_command(query.db, &[b"LOCK.INFO", &key]).await;
    let queue = admin.run_lock_command(query.db, &[b"LOCK.QUEUE", &key]).await;
    let mut lock = info?;
    lock["queue"] = queue?;
    Ok(Json(lock))
}

/// Releases a lock regardless of its holder.
pub(super) async fn force(State(admin): State<SharedState>, uri: Uri, Query(query): Query<LockUrlParams>) -> ApiResult {
    let key = query.key(&uri, "/api/locks/", "")?;
    if admin.run_lock_command(query.db, &[b"LOCK.FORCE", &key]).await? != 1 {
        return Err(api_error(StatusCode::NOT_FOUND, "this lock is not held"));
    }
    Ok(Json(json!({ "forced": true })))
}

/// Changes the priority of a waiter.
pub(super) async fn promote_waiter(
    State(admin): State<SharedState>,
    uri: Uri,
    Query(query): Query<LockUrlParams>,
) -> ApiResult {
    let key = query.key(&uri, "/api/locks/", "/promote").map_err(|_| {
        api_error(StatusCode::METHOD_NOT_ALLOWED, "method not allowed; to promote a waiter, POST to …/promote")
    })?;
    let (Some(owner), Some(level)) = (&query.owner, &query.level) else {
        let message = "missing owner or level; use ?owner=…&level=low|normal|high|critical";
        return Err(api_error(StatusCode::BAD_REQUEST, message));
    };
    match admin.run_lock_command(query.db, &[b"LOCK.PROMOTE", &key, owner.as_bytes(), level.as_bytes()]).await? {
        Value::Null => Err(api_error(StatusCode::NOT_FOUND, "that owner is not waiting for this lock")),
        position => Ok(Json(json!({ "place": position }))),
    }
}

/// The locking API of Terraform's and OpenTofu's HTTP backend: `LOCK` and `UNLOCK`, or `POST` and `DELETE`. The body is JSON lock info. Its
/// `ID` becomes the owner, and the whole body is stored as the lock's meta.
pub(super) async fn handle_terraform_lock(
    State(admin): State<SharedState>,
    uri: Uri,
    Query(query): Query<LockUrlParams>,
    method: Method,
    body: Result<Bytes, BytesRejection>,
) -> ApiResult<Response> {
    let body = body.map_err(|rejection| api_error(rejection.status(), &rejection.body_text()))?;
    let key = query.key(&uri, "/api/terraform/", "")?;
    let info: Value = serde_json::from_slice(&body).unwrap_or_default();
    let bad_request = |message| Err(api_error(StatusCode::BAD_REQUEST, message));
    match (method.as_str(), info["ID"].as_str()) {
        ("LOCK" | "POST", None) => return bad_request("the body must be JSON lock info with an ID"),
        ("LOCK" | "POST", Some(id)) => {
            let ms =
                |text: Option<&str>, default| Some(parse_duration(text.unwrap_or(default))?.as_millis().to_string());
            let Some((ttl, wait)) =
                ms(query.ttl.as_deref(), DEFAULT_TERRAFORM_LOCK_TTL).zip(ms(query.wait.as_deref(), "0s"))
            else {
                return bad_request("invalid wait or ttl; use a duration such as 60s");
            };
            let (id, ttl, wait) = (id.as_bytes(), ttl.as_bytes(), wait.as_bytes());
            let acquire = [b"LOCK.ACQUIRE", &key[..], id, b"TTL", ttl, b"WAIT", wait, b"META", &body];
            if admin.run_lock_command(query.db, &acquire).await?.is_null() {
                return lock_conflict_response(&admin, &key, query.db, StatusCode::LOCKED).await;
            }
        }
        ("UNLOCK" | "DELETE", Some(id)) => {
            // -1 means that the lock was already free, which counts as success.
            let released = admin.run_lock_command(query.db, &[b"LOCK.RELEASE", &key, id.as_bytes()]).await?;
            if released != 1 && released != -1 {
                return lock_conflict_response(&admin, &key, query.db, StatusCode::CONFLICT).await;
            }
        }
        // `terraform force-unlock` sends no body.
        ("UNLOCK" | "DELETE", None) if body.trim_ascii().is_empty() => {
            admin.run_lock_command(query.db, &[b"LOCK.FORCE", &key]).await?;
        }
        ("UNLOCK" | "DELETE", None) => {
            return bad_request("the body must be JSON lock info with an ID; send no body to force-unlock");
        }
        _ => {
            let message = "method not allowed; use LOCK (or POST) or UNLOCK (or DELETE)";
            return Err(api_error(StatusCode::METHOD_NOT_ALLOWED, message));
        }
    }
    Ok(StatusCode::OK.into_response())
}

/// Responds with the current holder as Terraform lock info. If the holder is not Terraform, builds that JSON from its owner name.
async fn lock_conflict_response(
    admin: &SharedState,
    key: &[u8],
    db: Option<Db>,
    status: StatusCode,
) -> ApiResult<Response> {
    let lock = admin.run_lock_command(db, &[b"LOCK.INFO", key]).await?;
    let sent = lock["meta"].as_str().and_then(|meta| serde_json::from_str::<Value>(meta).ok());
    let built = || json!({ "ID": lock["owner"], "Info": "held by another client of Lockgate", "Who": lock["owner"] });
    Ok((status, sent.filter(|info| info.get("ID").is_some()).unwrap_or_else(built).to_string()).into_response())
}
