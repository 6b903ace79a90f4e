//! `/api/locks`: lists locks, and operates on one lock, whose key is percent-encoded in the path.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::{Value, json};

use super::response::{ApiError, ApiResult, Query, api_error, json_to_bytes, query_bytes, query_pairs};
use super::state::SharedState;
use lockgate_core::domain::Db;

/// Locks per response if the request has no `count`.
const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 1000;
/// Maximum `LOCK.LIST` calls per HTTP request. Like `SCAN`, one call covers part of the keyspace and often finds nothing.
const MAX_SCANS_PER_PAGE: usize = 16;
/// Locks that have been found wait at most this long for a full page.
const PAGE_FILL_TIME: Duration = Duration::from_millis(50);
const NO_SUCH_HOLD: &str = "this lock has no such hold; it may have changed hands";

#[derive(Deserialize)]
pub(super) struct ListLocksParams {
    db: Option<Db>,
    cursor: Option<String>,
    #[serde(rename = "match")]
    glob: Option<String>,
    owner: Option<String>,
    count: Option<usize>,
    /// `false` lists only the locks that the nodes know.
    scan: Option<bool>,
}

/// Lists one page of locks. Calls `LOCK.LIST` until the page is full, the scan ends or a limit is reached.
pub(super) async fn list_locks(State(admin): State<SharedState>, Query(query): Query<ListLocksParams>) -> ApiResult {
    let count = query.count.unwrap_or(DEFAULT_PAGE_SIZE).min(MAX_PAGE_SIZE);
    let options = [("MATCH", query.glob), ("OWNER", query.owner), ("COUNT", Some(count.to_string()))];
    let mut cursor = query.cursor.unwrap_or_else(|| "0".to_owned());
    let mut locks = Vec::new();
    let started_at = Instant::now();
    let skips_scan = query.scan == Some(false);
    let mut gaps = Vec::new();
    for _ in 0..MAX_SCANS_PER_PAGE {
        let mut args = vec![b"LOCK.LIST", cursor.as_bytes()];
        for (name, value) in &options {
            args.extend(value.iter().flat_map(|value| [name.as_bytes(), value.as_bytes()]));
        }
        args.extend(skips_scan.then_some(&b"NOSCAN"[..]));
        let mut page = match admin.run_lock_command(query.db, &args).await {
            Ok(page) => page,
            Err(error) if locks.is_empty() => return Err(error),
            // Returns the locks found so far. The client gets the error when it requests the next page.
            Err(_) => break,
        };
        cursor = page[0].as_str().unwrap_or_default().to_owned();
        locks.append(page[1].as_array_mut().unwrap_or(&mut Vec::new()));
        for gap in page[2].as_array().into_iter().flatten() {
            if !gaps.contains(gap) {
                gaps.push(gap.clone());
            }
        }
        if cursor == "0" || locks.len() >= count || (!locks.is_empty() && started_at.elapsed() > PAGE_FILL_TIME) {
            break;
        }
    }
    let mut page = json!({ "cursor": cursor, "locks": locks });
    if skips_scan {
        page["gaps"] = gaps.into();
    }
    Ok(Json(page))
}

/// Query parameters of the single-lock endpoints.
#[derive(Deserialize)]
pub(super) struct LockUrlParams {
    pub db: Option<Db>,
    /// Overrides the lock key in the URL path, because browsers cannot send `.`, `..` or an empty key in a path.
    key: Option<String>,
    level: Option<String>,
    count: Option<String>,
    until: Option<String>,
}

impl LockUrlParams {
    /// The requested lock key: the `key` query parameter if given, or else the URL path between `prefix` and `suffix`.
    pub fn key(&self, uri: &Uri, prefix: &str, suffix: &str) -> ApiResult<Vec<u8>> {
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
        args.extend(query.until.iter().flat_map(|until| [&b"UNTIL"[..], until.as_bytes()]));
        return admin.run_lock_command(query.db, &args).await.map(Json);
    }
    let key = query.key(&uri, "/api/locks/", "")?;
    let info = admin.run_lock_command(query.db, &[b"LOCK.INFO", &key]).await;
    let queue = admin.run_lock_command(query.db, &[b"LOCK.QUEUE", &key]).await;
    let mut lock = info?;
    lock["queue"] = queue?;
    if lock["mode"] == "shared" || lock["mode"] == "counted" {
        lock["holds"] = admin.run_lock_command(query.db, &[b"LOCK.HOLDERS", &key]).await?;
    }
    Ok(Json(lock))
}

/// The hold that a `DELETE` may end. The values are bytes, because a library's lock can have any as its owner.
#[derive(Default)]
struct HoldParams {
    owner: Option<Vec<u8>>,
    fence: Option<Vec<u8>>,
}

impl HoldParams {
    /// Refuses an unknown parameter: ignoring a misspelled `owner` would end everybody's hold.
    fn parse(uri: &Uri) -> ApiResult<HoldParams> {
        let mut params = HoldParams::default();
        for (name, value) in query_pairs(uri) {
            match name {
                "owner" if params.owner.is_none() => params.owner = Some(value),
                "fence" if params.fence.is_none() => params.fence = Some(value),
                "db" | "key" => {}
                _ => {
                    let message = format!("unknown or repeated parameter '{name}'; use owner, fence, db and key");
                    return Err(api_error(StatusCode::BAD_REQUEST, &message));
                }
            }
        }
        Ok(params)
    }
}

/// Ends all holds of a lock, or only the one with the given owner and fence.
pub(super) async fn force(State(admin): State<SharedState>, uri: Uri, Query(query): Query<LockUrlParams>) -> ApiResult {
    let key = query.key(&uri, "/api/locks/", "")?;
    let HoldParams { mut owner, fence } = HoldParams::parse(&uri)?;
    if let (None, Some(fence)) = (&owner, &fence) {
        owner = Some(find_owner_of_fence(&admin, query.db, &key, fence).await?);
    }
    let mut args: Vec<&[u8]> = vec![b"LOCK.FORCE", &key];
    args.extend(owner.iter().flat_map(|owner| [&b"OWNER"[..], owner]));
    args.extend(fence.iter().flat_map(|fence| [&b"FENCE"[..], fence]));
    if admin.run_lock_command(query.db, &args).await? != 1 {
        return Err(api_error(
            StatusCode::NOT_FOUND,
            if owner.is_some() { NO_SUCH_HOLD } else { "this lock is not held" },
        ));
    }
    Ok(Json(json!({ "forced": true })))
}

/// `LOCK.FORCE` needs the owner. It compares the fence again, so the lock may change hands after this.
async fn find_owner_of_fence(admin: &SharedState, db: Option<Db>, key: &[u8], fence: &[u8]) -> ApiResult<Vec<u8>> {
    let fence = str::from_utf8(fence).ok().and_then(|text| text.parse::<u64>().ok());
    let fence = fence.ok_or_else(|| api_error(StatusCode::BAD_REQUEST, "invalid fence; use the number of a grant"))?;
    let holds = admin.run_lock_command(db, &[b"LOCK.HOLDERS", key]).await?;
    let hold = holds.as_array().into_iter().flatten().find(|hold| hold["fence"] == fence);
    hold.and_then(|hold| json_to_bytes(&hold["owner"])).ok_or_else(|| api_error(StatusCode::NOT_FOUND, NO_SUCH_HOLD))
}

/// Changes the priority of a waiter, or cancels its wait.
pub(super) async fn change_waiter(
    State(admin): State<SharedState>,
    uri: Uri,
    Query(query): Query<LockUrlParams>,
) -> ApiResult {
    let owner = query_bytes(&uri, "owner");
    if let Ok(key) = query.key(&uri, "/api/locks/", "/cancel") {
        let owner = owner.ok_or_else(|| api_error(StatusCode::BAD_REQUEST, "missing owner; use ?owner=…"))?;
        if admin.run_lock_command(query.db, &[b"LOCK.CANCEL", &key, &owner]).await? != 1 {
            return Err(explain_missing_waiter(&admin, query.db, &key, &owner).await);
        }
        return Ok(Json(json!({ "cancelled": true })));
    }
    let key = query.key(&uri, "/api/locks/", "/promote").map_err(|_| {
        api_error(
            StatusCode::METHOD_NOT_ALLOWED,
            "method not allowed; to change a waiter, POST to …/promote or …/cancel",
        )
    })?;
    let (Some(owner), Some(level)) = (owner, &query.level) else {
        let message = "missing owner or level; use ?owner=…&level=low|normal|high|critical";
        return Err(api_error(StatusCode::BAD_REQUEST, message));
    };
    match admin.run_lock_command(query.db, &[b"LOCK.PROMOTE", &key, &owner, level.as_bytes()]).await? {
        Value::Null => Err(explain_missing_waiter(&admin, query.db, &key, &owner).await),
        position => Ok(Json(json!({ "place": position }))),
    }
}

/// A poller is listed as a waiter, but has no call that could be changed.
async fn explain_missing_waiter(admin: &SharedState, db: Option<Db>, key: &[u8], owner: &[u8]) -> ApiError {
    match admin.run_lock_command(db, &[b"LOCK.POSITION", key, owner]).await {
        Ok(position) if position.as_u64().is_some_and(|position| position > 0) => {
            let message = "that waiter is a library that polls; it is served in order of arrival, and only its program can stop it";
            api_error(StatusCode::CONFLICT, message)
        }
        _ => api_error(StatusCode::NOT_FOUND, "that owner is not waiting for this lock"),
    }
}
