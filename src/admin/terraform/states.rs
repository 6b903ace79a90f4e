//! `/api/terraform-state/{name}`: a state and its lock at one address. Only the lock's holder may change the state.

use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::de::IgnoredAny;

use super::folder::Operation;
use super::locks::{LockParams, TerraformLock, refusal_response};
use super::server::STORE_TIMEOUT;
use super::store::{StateName, StateStore};
use crate::admin::auth::TERRAFORM_STATE_PREFIX;
use crate::admin::response::{ApiResult, Query, api_error, logged_error};
use crate::admin::state::{AdminState, SharedState};

/// The lease that a write needs, so that it ends before anybody else can get the lock.
const WRITE_LEASE_MS: u64 = 2 * STORE_TIMEOUT.as_secs() * 1000;

pub(in crate::admin) async fn handle_state(
    State(admin): State<SharedState>,
    uri: Uri,
    Query(params): Query<LockParams>,
    method: Method,
    body: Result<Bytes, BytesRejection>,
) -> ApiResult<Response> {
    let Some(store) = &admin.terraform_states else {
        // Not 404, which tells Terraform that the state is new.
        let message = "this node keeps no states; set terraform.state_dir or terraform.state_url";
        return Err(logged_error(StatusCode::INTERNAL_SERVER_ERROR, message));
    };
    let name = StateName::parse(uri.path().trim_start_matches(TERRAFORM_STATE_PREFIX))?;
    let body = body?;
    let lock = TerraformLock { admin: &admin, db: None, key: format!("terraform:{name}").into_bytes() };
    match method.as_str() {
        "LOCK" => check_and_acquire(&lock, store, name, &body, &params).await,
        "UNLOCK" => lock.release(&body, &params).await,
        "GET" => match run_in_store(&admin, store, name, Operation::Read).await? {
            Some(state) => Ok(([(header::CONTENT_TYPE, "application/json")], state).into_response()),
            None => Err(api_error(StatusCode::NOT_FOUND, "no such state")),
        },
        "POST" => {
            let state =
                String::from_utf8(body.into()).ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
            let state = state.ok_or_else(|| api_error(StatusCode::BAD_REQUEST, "the body must be a state in JSON"))?;
            write_under_lock(&lock, params.lock_id, store, name, Operation::Write(state)).await
        }
        "DELETE" => write_under_lock(&lock, params.lock_id, store, name, Operation::Delete).await,
        _ => {
            Err(api_error(StatusCode::METHOD_NOT_ALLOWED, "method not allowed; use GET, POST, DELETE, LOCK or UNLOCK"))
        }
    }
}

/// Grants the lock only if the state can be read and written, so that a run fails before it changes resources.
async fn check_and_acquire(
    lock: &TerraformLock<'_>,
    store: &StateStore,
    name: StateName,
    info: &[u8],
    params: &LockParams,
) -> ApiResult<Response> {
    let check = async || run_in_store(lock.admin, store, name.clone(), Operation::Check).await;
    let error = match check().await {
        Ok(_) => return lock.acquire(info, params).await,
        // A lock call waits for a failover to end, and the check does not. So the check is repeated after the grant.
        Err(error) if error.status() == StatusCode::SERVICE_UNAVAILABLE => {
            let response = lock.acquire(info, params).await?;
            if response.status() != StatusCode::OK {
                return Ok(response);
            }
            let Err(error) = check().await else { return Ok(response) };
            lock.release(info, params).await?;
            error
        }
        Err(error) => error,
    };
    if error.status() == StatusCode::SERVICE_UNAVAILABLE { Err(error) } else { Ok(refusal_response(error.message())) }
}

async fn run_in_store(
    admin: &AdminState,
    store: &StateStore,
    name: StateName,
    operation: Operation,
) -> ApiResult<Option<Vec<u8>>> {
    let store = store.clone();
    let now_ms = admin.proxy.lock_service().unix_ms();
    let outcome =
        admin.run_on_admin_thread(async move |router| store.run(&router, name, operation, now_ms).await).await;
    outcome.unwrap_or_else(|| Err(api_error(StatusCode::SERVICE_UNAVAILABLE, "shutting down")))
}

/// A request without a lock ID holds the lock just for this write.
async fn write_under_lock(
    lock: &TerraformLock<'_>,
    lock_id: Option<String>,
    store: &StateStore,
    name: StateName,
    change: Operation,
) -> ApiResult<Response> {
    let lease = WRITE_LEASE_MS.to_string();
    if let Some(id) = lock_id {
        let held = lock.run("LOCK.INFO", &[]).await?;
        let is_lease_long_enough = held["ttl"].as_u64().is_some_and(|ttl| ttl >= WRITE_LEASE_MS);
        // With `WITHTTL`, a limit shortens the extension instead of refusing it.
        let extension = [id.as_bytes(), lease.as_bytes(), b"WITHTTL"];
        if held["owner"] != id || !(is_lease_long_enough || lock.run("LOCK.EXTEND", &extension).await?[0] == 1) {
            let message =
                "this run no longer holds the state's lock; compare its errored.tfstate with the stored state";
            return Err(api_error(StatusCode::CONFLICT, message));
        }
        run_in_store(lock.admin, store, name, change).await?;
    } else {
        let owner = format!("state-write-{:016x}", fastrand::u64(..));
        if lock.run("LOCK.ACQUIRE", &[owner.as_bytes(), b"TTL", lease.as_bytes(), b"WAIT", b"0"]).await?.is_null() {
            return Err(api_error(StatusCode::CONFLICT, "another run holds the state's lock; run with locking"));
        }
        let written = run_in_store(lock.admin, store, name, change).await;
        if let Err(error) = lock.run("LOCK.RELEASE", &[owner.as_bytes()]).await {
            tracing::warn!(error = error.message(), "a Terraform state stays locked for up to a minute after a write");
        }
        written?;
    }
    Ok(StatusCode::OK.into_response())
}
