//! Builds the webhook request for a health alert: a POST of one JSON object. No I/O; the lock service sends it.

use serde_json::{Value, json};

use super::{Alert, HealthReason, HealthReport};
pub use crate::url::webhook::Webhook;

impl Webhook {
    /// The HTTP request that posts `body` to this webhook.
    pub fn request(&self, body: &str) -> Vec<u8> {
        let Webhook { authority, path, .. } = self;
        let authorization = self.authorization.as_ref().map(|value| format!("authorization: {}\r\n", value.0));
        let authorization = authorization.unwrap_or_default();
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: {authority}\r\ncontent-type: application/json\r\nuser-agent: lockgate/{}\r\n\
             {authorization}content-length: {}\r\nconnection: close\r\n\r\n{body}",
            env!("CARGO_PKG_VERSION"),
            body.len(),
        );
        request.into_bytes()
    }
}

/// The JSON payload for an alert.
pub fn alert_json(alert: &Alert, node: &str, at_ms: u64) -> Value {
    let HealthReport { status, score, reasons, .. } = &alert.report;
    let message = reasons.first().map_or("Health has recovered", |reason| &reason.message);
    json!({
        "alert": status.name(),
        "before": alert.previous_status.name(),
        "node": node,
        "at_ms": at_ms,
        "health_score": score,
        "reasons": reasons.iter().map(reason).collect::<Vec<_>>(),
        // Chat services display this field as the message.
        "text": format!("Lockgate {node}: {} ({score} of 100). {message}", status.name()),
    })
}

/// A reason as JSON.
pub fn reason(HealthReason { code, penalty, message }: &HealthReason) -> Value {
    json!({ "code": code, "costs": penalty, "says": message })
}
