//! Delivers health alerts to `health.webhook`, and events to `events.webhook`: in order, in batches, with retries.

use std::time::Duration;

use lockgate_health::AlertTracker;
use lockgate_health::webhook::{Webhook, alert_json};
use lockgate_telemetry::events::{SystemEvent, WebhookBatch, system_event_json};
use lockgate_telemetry::rate_limit::LogRateLimiter;

use super::UpstreamHealth;
use super::webhook_client::post;
use crate::shared::Shared;

/// The pause after each webhook request, during which the next batch builds up. It doubles after each failure.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Posts lock and system events to `webhook` in batches, until the future is dropped.
pub async fn post_events(shared: &Shared, webhook: &Webhook) {
    static FAILED: LogRateLimiter = LogRateLimiter::new();
    let outbox = shared.events.webhook_outbox();
    loop {
        let WebhookBatch { dropped, mut events } = outbox.take().await;
        if dropped > 0 {
            let event = SystemEvent::Dropped { count: dropped };
            events.push_front(system_event_json(&event, shared.store.node(), shared.clock.unix_ms()));
        }
        let body = format!("[{}]", Vec::from(events).join(","));
        let mut pause = PAUSE;
        while let Err(why) = post(webhook, &body).await {
            if let Some(times) = FAILED.record() {
                tracing::warn!(%why, times, "could not deliver events to events.webhook; retrying");
            }
            pause = (pause * 2).min(PAUSE_MAX);
            tokio::time::sleep(pause).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Posts an alert on every lasting health change, until dropped. Returns at once if `health.webhook` is not set.
pub async fn run_health_alerts(shared: &Shared, upstream: &UpstreamHealth) {
    static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
    let Some(webhook) = &shared.settings.webhook else { return };
    let health = upstream.health();
    health.enable_constant_polling();
    let interval = Duration::from_millis(health.limits().check_interval_ms.max(1));
    let mut alerts = AlertTracker::default();
    loop {
        tokio::time::sleep(interval).await;
        upstream.refresh_votes().await;
        let Some(alert) = alerts.record_check(&upstream.health_report(), health.limits()) else { continue };
        let at_ms = shared.clock.steady_unix_ms();
        if let Err(why) = post(webhook, &alert_json(&alert, shared.store.node(), at_ms).to_string()).await {
            alerts.mark_undelivered(&alert);
            if let Some(times) = LOG_LIMITER.record() {
                tracing::warn!(%why, times, "could not deliver an alert to health.webhook; retrying");
            }
        }
    }
}
