//! `/api/session`: who the caller is, and which commands it may run.

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use serde::Deserialize;
use serde_json::json;

use super::caller::Caller;
use super::response::{ApiResult, Query, query_bytes};
use super::state::SharedState;
use lockgate_core::domain::Db;
use lockgate_proxy::session::AdminSession;
use lockgate_telemetry::events::bytes_to_json;

/// What a command's first argument is.
#[derive(Clone, Copy)]
enum Subject {
    Key,
    Pattern,
    Other,
}

/// The commands that the API runs, each with valid arguments.
const COMMANDS: [(Subject, &[&str]); 15] = [
    (Subject::Other, &["LOCK.LIST", "0"]),
    (Subject::Other, &["LOCK.INFO", "key"]),
    (Subject::Other, &["LOCK.HISTORY", "key"]),
    (Subject::Other, &["LOCK.PROFILE"]),
    (Subject::Other, &["LOCK.STATS"]),
    (Subject::Other, &["LOCK.HEALTH"]),
    (Subject::Other, &["LOCK.NODES"]),
    (Subject::Other, &["LOCK.GRAPH"]),
    (Subject::Other, &["LOCK.DEADLOCKS"]),
    (Subject::Other, &["LOCK.FREEZES"]),
    (Subject::Pattern, &["LOCK.FREEZE", "*", "reason"]),
    (Subject::Pattern, &["LOCK.THAW", "*"]),
    (Subject::Key, &["LOCK.FORCE", "key"]),
    (Subject::Key, &["LOCK.PROMOTE", "key", "owner", "normal"]),
    (Subject::Key, &["LOCK.CANCEL", "key", "owner"]),
];

#[derive(Deserialize)]
pub(super) struct SessionParams {
    db: Option<Db>,
}

pub(super) async fn describe_caller(
    State(admin): State<SharedState>,
    uri: Uri,
    Query(query): Query<SessionParams>,
) -> ApiResult {
    let caller = Caller::current();
    let key = query_bytes(&uri, "key");
    let pattern = query_bytes(&uri, "match");
    let check = async move |session: AdminSession| list_allowed(&session, key.as_deref(), pattern.as_deref()).await;
    let commands = match admin.ask_as_user(&caller, query.db, check).await {
        Ok(allowed) => Some(allowed.unwrap_or_else(|| COMMANDS.map(|(_, args)| args[0]).to_vec())),
        // The upstream decides, and does not answer.
        Err(error) if error.status() == StatusCode::SERVICE_UNAVAILABLE => None,
        Err(error) => return Err(error),
    };
    let service = admin.proxy.lock_service();
    Ok(Json(json!({
        "user": caller.is_signed_in.then(|| bytes_to_json(&caller.client.user)),
        "has_all_rights": caller.user.is_none(),
        "commands": commands,
        "node": service.node_id(),
        "now": service.unix_ms(),
    })))
}

/// Without a `key` or a `pattern`, a command that needs one counts if the user may run it on any.
async fn list_allowed(
    session: &AdminSession,
    key: Option<&[u8]>,
    pattern: Option<&[u8]>,
) -> Result<Vec<&'static str>, String> {
    let mut allowed = Vec::new();
    for (subject, args) in COMMANDS {
        let mut argv: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        let is_allowed = match (subject, key, pattern) {
            (Subject::Key, Some(name), _) | (Subject::Pattern, _, Some(name)) => {
                argv[1] = name;
                session.may_run(&argv).await?
            }
            _ => session.may_run_on_some_keys(&argv).await?,
        };
        allowed.extend(is_allowed.then_some(args[0]));
    }
    Ok(allowed)
}
