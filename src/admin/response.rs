//! JSON responses for errors and `LOCK.*` replies.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use lockgate_engine::LockReply;
use lockgate_telemetry::events::bytes_to_json;

/// The JSON error response that all endpoints use.
pub(super) fn error_response(status: StatusCode, message: &str) -> Response {
    (status, Json(json!({ "error": message }))).into_response()
}

/// Converts a `LOCK.*` reply to a response, and maps errors to HTTP status codes.
pub(super) fn reply_response(lock_reply: &LockReply) -> Response {
    let LockReply::Error(line) = lock_reply else { return Json(reply_json(lock_reply)).into_response() };
    let status = match line.split(' ').next().unwrap_or_default() {
        "ERR" | "WRONGTYPE" => StatusCode::BAD_REQUEST,
        "QUEUEFULL" | "LIMIT" => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    error_response(status, line)
}

pub(super) fn reply_json(reply: &LockReply) -> Value {
    match reply {
        LockReply::Simple(text) => json!(text),
        LockReply::Nil => Value::Null,
        LockReply::Integer(number) => json!(number),
        LockReply::Double(number) => json!(number),
        LockReply::Bulk(bytes) => bytes_to_json(bytes),
        LockReply::Array(items) => items.iter().map(reply_json).collect(),
        LockReply::Map(fields) => fields.iter().map(|(name, value)| (*name, reply_json(value))).collect(),
        LockReply::Error(line) => json!({ "error": line }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reply_type_converts_to_json() {
        let reply = LockReply::Map(vec![
            ("key", LockReply::Bulk(b"a\xff".to_vec())),
            ("held", LockReply::Integer(1)),
            ("more", LockReply::Array(vec![LockReply::Nil, LockReply::Double(1.5), LockReply::ok()])),
        ]);
        assert_eq!(reply_json(&reply), json!({"key": {"base64": "Yf8="}, "held": 1, "more": [null, 1.5, "OK"]}));
    }
}
