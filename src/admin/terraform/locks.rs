//! The locking API: `LOCK` and `UNLOCK`, or `POST` and `DELETE`. The body is JSON lock info. Its `ID` becomes the owner, and the whole body is
//! stored as the lock's meta.

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::admin::locks::LockUrlParams;
use crate::admin::response::{ApiResult, Query, api_error};
use crate::admin::state::AdminState;
use crate::admin::state::SharedState;
use lockgate_config::units::{format_duration, parse_duration};
use lockgate_core::domain::Db;

/// The lease of a lock that lasts until it is unlocked: a century. Unlike a key without an expiry, it is restored after a failover.
const UNTIL_UNLOCKED: &str = "36500d";

#[derive(Deserialize)]
pub(in crate::admin) struct LockParams {
    wait: Option<String>,
    ttl: Option<String>,
    /// Terraform adds the ID of its lock to a write, unless it runs with `-lock=false`.
    #[serde(rename = "ID")]
    pub(super) lock_id: Option<String>,
}

pub(super) struct TerraformLock<'a> {
    pub admin: &'a AdminState,
    pub db: Option<Db>,
    pub key: Vec<u8>,
}

/// `/api/terraform/{key}`: any lock, for a state that is kept elsewhere.
pub(in crate::admin) async fn handle_lock(
    State(admin): State<SharedState>,
    uri: Uri,
    Query(target): Query<LockUrlParams>,
    Query(params): Query<LockParams>,
    method: Method,
    body: Result<Bytes, BytesRejection>,
) -> ApiResult<Response> {
    let body = body?;
    let lock = TerraformLock { admin: &admin, db: target.db, key: target.key(&uri, "/api/terraform/", "")? };
    match method.as_str() {
        "LOCK" | "POST" => lock.acquire(&body, &params).await,
        "UNLOCK" | "DELETE" => lock.release(&body, &params).await,
        _ => Err(api_error(
            StatusCode::METHOD_NOT_ALLOWED,
            "method not allowed; use LOCK (or POST) or UNLOCK (or DELETE)",
        )),
    }
}

impl TerraformLock<'_> {
    /// Runs the `LOCK.*` command `name` on this lock.
    pub async fn run(&self, name: &str, args: &[&[u8]]) -> ApiResult<Value> {
        self.admin.run_lock_command(self.db, &[&[name.as_bytes(), &self.key], args].concat()).await
    }

    pub async fn acquire(&self, info: &[u8], params: &LockParams) -> ApiResult<Response> {
        let bad_request = |message| api_error(StatusCode::BAD_REQUEST, message);
        let id = lock_id(info).ok_or_else(|| bad_request("the body must be JSON lock info with an ID"))?;
        let duration = |text: Option<&str>, default| parse_duration(text.unwrap_or(default));
        let times = duration(params.ttl.as_deref(), UNTIL_UNLOCKED).zip(duration(params.wait.as_deref(), "0s"));
        let (ttl, wait) = times.ok_or_else(|| bad_request("invalid wait or ttl; use a duration such as 60s"))?;
        if let Some(longest) =
            self.admin.longest_lease(&self.key).filter(|longest| params.ttl.is_none() || ttl > *longest)
        {
            let [ttl, longest] = [ttl, longest].map(format_duration);
            let message = match params.ttl {
                Some(_) => format!(
                    "ttl={ttl} is longer than the {longest} that this lock may be held; lower it, or raise max_ttl (or \
                     the max_ttl or max_hold of the lock's rule)"
                ),
                None => format!(
                    "on a quorum, with failover.strict and for a user with a limit, a lock cannot last until it is unlocked; add a ttl that \
                     outlasts the run to lock_address, up to ttl={longest} (max_ttl)"
                ),
            };
            tracing::warn!("refused a Terraform lock: {message}");
            return Ok(refusal_response(&message));
        }
        let [ttl, wait] = [ttl, wait].map(|duration| duration.as_millis().to_string());
        let args = [id.as_bytes(), b"TTL", ttl.as_bytes(), b"WAIT", wait.as_bytes(), b"META", info];
        match self.run("LOCK.ACQUIRE", &args).await {
            Ok(Value::Null) => self.holder_response(StatusCode::LOCKED).await,
            Err(frozen) if frozen.status() == StatusCode::LOCKED => self.holder_response(StatusCode::LOCKED).await,
            granted => granted.map(|_| StatusCode::OK.into_response()),
        }
    }

    pub async fn release(&self, info: &[u8], params: &LockParams) -> ApiResult<Response> {
        match lock_id(info).or_else(|| params.lock_id.clone()) {
            Some(id) => {
                // -1 means that the lock was already free, which counts as success.
                let released = self.run("LOCK.RELEASE", &[id.as_bytes()]).await?;
                if released != 1 && released != -1 {
                    return self.holder_response(StatusCode::CONFLICT).await;
                }
            }
            // Terraform 1.11 does not send the ID that `force-unlock` is given. OpenTofu does.
            None if info.trim_ascii().is_empty() => drop(self.run("LOCK.FORCE", &[]).await?),
            None => {
                let message = "the body must be JSON lock info with an ID; send no body to force-unlock";
                return Err(api_error(StatusCode::BAD_REQUEST, message));
            }
        }
        Ok(StatusCode::OK.into_response())
    }

    /// Responds with the freeze or the current holder as lock info. If the holder is not Terraform, builds that JSON from its owner name.
    async fn holder_response(&self, status: StatusCode) -> ApiResult<Response> {
        let lock = self.run("LOCK.INFO", &[]).await?;
        if let Some(reason) = lock["frozen_reason"].as_str().filter(|_| status == StatusCode::LOCKED) {
            let info = json!({ "ID": "frozen", "Info": format!("frozen: {reason}"), "Who": lock["frozen_by"] });
            return Ok((status, Json(info)).into_response());
        }
        let sent = lock["meta"].as_str().and_then(|meta| serde_json::from_str::<Value>(meta).ok());
        let built =
            || json!({ "ID": lock["owner"], "Info": "held by another client of Lockgate", "Who": lock["owner"] });
        Ok((status, Json(sent.filter(|info| info.get("ID").is_some()).unwrap_or_else(built))).into_response())
    }
}

/// Refuses a lock for a reason other than a holder. The reason is in `ID`, because Terraform shows nothing else of a response, and shows
/// that only with status 409 or 423.
pub(super) fn refusal_response(reason: &str) -> Response {
    let info = json!({ "error": reason, "ID": format!("none (Lockgate refused the lock: {reason})") });
    (StatusCode::CONFLICT, Json(info)).into_response()
}

fn lock_id(info: &[u8]) -> Option<String> {
    serde_json::from_slice::<Value>(info).ok()?["ID"].as_str().map(str::to_owned)
}
