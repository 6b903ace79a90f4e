//! Delivers this node's events to `events.webhook`: in order, in batches, with retries.

use std::time::Duration;

use super::LockService;
use super::webhook_client::post;
use lockgate_health::webhook::Webhook;
use lockgate_telemetry::events::{SystemEvent, WebhookBatch, system_event_json};
use lockgate_telemetry::rate_limit::LogRateLimiter;

/// The pause after a request, during which the next batch builds up. It doubles after each failure.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

impl LockService {
    /// Posts events until dropped.
    pub async fn post_events(&self, webhook: &Webhook) {
        static FAILED: LogRateLimiter = LogRateLimiter::new();
        let outbox = self.events.webhook_outbox();
        loop {
            let WebhookBatch { dropped, mut events } = outbox.take().await;
            if dropped > 0 {
                events.push_front(system_event_json(
                    &SystemEvent::Dropped { count: dropped },
                    self.node(),
                    self.unix_ms(),
                ));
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
}
