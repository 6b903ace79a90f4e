//! Delivers health alerts to `health.webhook`, and events to `events.webhook`: in order, in batches, with retries.

use std::sync::Arc;
use std::time::Duration;

use lockgate_health::AlertTracker;
use lockgate_health::webhook::{Webhook, alert_json};
use lockgate_store::Store;
use lockgate_telemetry::events::{EventHub, SystemEvent, WebhookBatch, system_event_json};
use lockgate_telemetry::rate_limit::LogRateLimiter;

use super::UpstreamHealth;
use super::webhook_client::post;
use crate::clock::Clock;
use crate::shared::Shared;

/// The pause after a request, during which the next batch builds up. It doubles after each failure.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

pub struct Webhooks {
    clock: Clock,
    store: Arc<Store>,
    events: Arc<EventHub>,
    upstream: Arc<UpstreamHealth>,
}

impl Webhooks {
    pub fn new(shared: &Shared, upstream: Arc<UpstreamHealth>) -> Arc<Self> {
        let Shared { clock, store, events, .. } = shared.clone();
        Arc::new(Webhooks { clock, store, events, upstream })
    }

    /// Posts events until dropped.
    pub async fn post_events(&self, webhook: &Webhook) {
        static FAILED: LogRateLimiter = LogRateLimiter::new();
        let outbox = self.events.webhook_outbox();
        loop {
            let WebhookBatch { dropped, mut events } = outbox.take().await;
            if dropped > 0 {
                let event = SystemEvent::Dropped { count: dropped };
                events.push_front(system_event_json(&event, self.store.node(), self.clock.unix_ms()));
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

    /// Posts an alert to `webhook` on every lasting health change, until dropped.
    pub async fn run_health_alerts(&self, webhook: &Webhook) {
        static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
        let health = self.upstream.health();
        health.enable_constant_polling();
        let interval = Duration::from_millis(health.limits().check_interval_ms.max(1));
        let mut alerts = AlertTracker::default();
        loop {
            tokio::time::sleep(interval).await;
            self.upstream.refresh_votes().await;
            let Some(alert) = alerts.record_check(&self.upstream.health_report(), health.limits()) else { continue };
            let at_ms = self.clock.unix_ms_at(self.clock.now());
            if let Err(why) = post(webhook, &alert_json(&alert, self.store.node(), at_ms).to_string()).await {
                alerts.mark_undelivered(&alert);
                if let Some(times) = LOG_LIMITER.record() {
                    tracing::warn!(%why, times, "could not deliver an alert to health.webhook; retrying");
                }
            }
        }
    }
}
