//! `/api/locks`: one page of locks.

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::json;

use super::query::Query;
use super::response::{reply_json, reply_response};
use super::state::SharedState;
use lockgate_core::domain::Db;
use lockgate_engine::LockReply;

/// The page size if `count` is not given, and its upper bound.
const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 1000;
/// `LOCK.LIST` steps per request. One step covers part of one master and often finds nothing.
const MAX_SCAN_STEPS: usize = 16;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ListQuery {
    db: Option<Db>,
    cursor: Option<String>,
    #[serde(rename = "match")]
    glob: Option<String>,
    owner: Option<String>,
    count: Option<usize>,
}

/// Scans until the page is full, the scan ends or the steps are used up.
pub(super) async fn list_locks(State(admin): State<SharedState>, Query(query): Query<ListQuery>) -> Response {
    let count = query.count.unwrap_or(DEFAULT_PAGE_SIZE).min(MAX_PAGE_SIZE);
    let (count_text, mut options) = (count.to_string(), Vec::new());
    for (option, value) in
        [("MATCH", query.glob.as_ref()), ("OWNER", query.owner.as_ref()), ("COUNT", Some(&count_text))]
    {
        options.extend(value.map(|value| [option.as_bytes(), value.as_bytes()]).into_iter().flatten());
    }
    let (mut cursor, mut locks) = (query.cursor.unwrap_or_else(|| "0".to_owned()), Vec::new());
    for _ in 0..MAX_SCAN_STEPS {
        let command = [&[b"LOCK.LIST", cursor.as_bytes()], options.as_slice()].concat();
        let step = admin.run_lock_command(query.db, &command).await;
        match parse_page(&step) {
            Some((next, page)) => {
                cursor = String::from_utf8_lossy(next).into_owned();
                locks.extend(page.iter().map(reply_json));
            }
            None if locks.is_empty() => return reply_response(&step),
            // The request for the next page reports the error.
            None => break,
        }
        if cursor == "0" || locks.len() >= count {
            break;
        }
    }
    Json(json!({ "cursor": cursor, "locks": locks })).into_response()
}

fn parse_page(reply: &LockReply) -> Option<(&[u8], &[LockReply])> {
    let LockReply::Array(parts) = reply else { return None };
    let [LockReply::Bulk(cursor), LockReply::Array(locks)] = parts.as_slice() else { return None };
    Some((cursor, locks))
}
