//! Builds the webhook request for a health alert: a POST of one JSON object. No I/O; the lock service sends it.

use serde_json::{Value, json};

use super::{HealthAlert, HealthReason, HealthReport};
pub use lockgate_config::url::webhook::Webhook;

pub fn alert_json(alert: &HealthAlert, node: &str, at_ms: u64) -> Value {
    let HealthReport { status, score, reasons, .. } = &alert.report;
    let message = reasons.first().map_or("Health has recovered", |reason| &reason.message);
    json!({
        "alert": status.name(),
        "before": alert.previous_status.name(),
        "node": node,
        "at_ms": at_ms,
        "health_score": score,
        "reasons": reasons.iter().map(reason_json).collect::<Vec<_>>(),
        // Chat services display this field as the message.
        "text": format!("Lockgate {node}: {} ({score} of 100). {message}", status.name()),
    })
}

pub fn reason_json(HealthReason { code, penalty, message }: &HealthReason) -> Value {
    json!({ "code": code, "costs": penalty, "says": message })
}
