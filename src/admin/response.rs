//! The conventions of the JSON API: error responses, query strings, and `LOCK.*` replies as JSON.

use axum::Json;
use axum::extract::FromRequestParts;
use axum::extract::rejection::BytesRejection;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use lockgate_engine::LockReply;
use lockgate_telemetry::events::bytes_to_json;

pub(super) type ApiResult<T = Json<Value>> = Result<T, ApiError>;

/// The status and message of a failed request. It is sent as `{"error": message}`.
pub(super) struct ApiError(StatusCode, String);

pub(super) fn api_error(status: StatusCode, message: &str) -> ApiError {
    ApiError(status, message.to_owned())
}

/// Also logs the message, for a client such as Terraform that shows only the status.
pub(super) fn logged_error(status: StatusCode, message: &str) -> ApiError {
    tracing::warn!("{message}");
    api_error(status, message)
}

/// Maps the error line of a `LOCK.*` command to an HTTP status.
pub(super) fn lock_error_to_http(line: &str) -> ApiError {
    let status = match line.split(' ').next().unwrap_or_default() {
        "ERR" | "WRONGTYPE" => StatusCode::BAD_REQUEST,
        "FROZEN" => StatusCode::LOCKED,
        "QUEUEFULL" | "LIMIT" => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    api_error(status, line)
}

impl ApiError {
    pub fn status(&self) -> StatusCode {
        self.0
    }

    pub fn message(&self) -> &str {
        &self.1
    }
}

impl From<BytesRejection> for ApiError {
    fn from(rejection: BytesRejection) -> ApiError {
        ApiError(rejection.status(), rejection.body_text())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, Json(json!({ "error": self.1 }))).into_response()
    }
}

/// Turns an error that axum has answered in plain text into an [`ApiError`].
pub(super) async fn with_json_error(response: Response) -> Response {
    let status = response.status();
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    if is_json || !(status.is_client_error() || status.is_server_error()) {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    let message = if text.is_empty() { status.to_string() } else { String::from_utf8_lossy(&text).into_owned() };
    ApiError(status, message).into_response()
}

/// Like axum's `Query`, but rejects with an [`ApiError`].
pub(super) struct Query<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> ApiResult<Self> {
        let query = axum::extract::Query::try_from_uri(&parts.uri);
        query.map(|query| Query(query.0)).map_err(|error| ApiError(StatusCode::BAD_REQUEST, error.body_text()))
    }
}

/// The names and values of a query string. The values are bytes, because a key or an owner need not be UTF-8.
pub(super) fn query_pairs(uri: &Uri) -> impl Iterator<Item = (&str, Vec<u8>)> {
    uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (name, percent_encoding::percent_decode_str(&value.replace('+', " ")).collect())
    })
}

pub(super) fn query_bytes(uri: &Uri, name: &str) -> Option<Vec<u8>> {
    query_pairs(uri).find(|pair| pair.0 == name).map(|pair| pair.1)
}

pub(super) fn lock_reply_to_json(reply: &LockReply) -> Value {
    match reply {
        LockReply::Simple(text) => json!(text),
        LockReply::Nil => Value::Null,
        LockReply::Integer(number) => json!(number),
        LockReply::Double(number) => json!(number),
        LockReply::Bulk(bytes) => bytes_to_json(bytes),
        LockReply::Array(items) => items.iter().map(lock_reply_to_json).collect(),
        LockReply::Map(fields) => fields.iter().map(|(name, value)| (*name, lock_reply_to_json(value))).collect(),
        LockReply::Error(line) => json!({ "error": line }),
    }
}

/// The inverse of [`bytes_to_json`].
pub(super) fn json_to_bytes(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => Some(text.clone().into_bytes()),
        _ => base64::engine::general_purpose::STANDARD.decode(value["base64"].as_str()?).ok(),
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
        assert_eq!(
            lock_reply_to_json(&reply),
            json!({"key": {"base64": "Yf8="}, "held": 1, "more": [null, 1.5, "OK"]})
        );
    }
}
