//! Delivers this node's events to `events.webhook`: in order, in batches, with retries.

use std::time::Duration;

use super::Coordinator;
use super::post::post;
use crate::events::{Notice, WebhookBatch, of_notice};
use crate::health::webhook::Webhook;
use crate::observe::seldom::Seldom;

/// The pause after a request, during which the next batch builds up. It doubles after each failure.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

impl Coordinator {
    /// Posts events until dropped.
    pub async fn post_events(&self, webhook: &Webhook) {
        static FAILED: Seldom = Seldom::new();
        let outbox = self.events.webhook_outbox();
        loop {
            let WebhookBatch { dropped, mut events } = outbox.take().await;
            if dropped > 0 {
                events.push_front(of_notice(&Notice::Dropped { count: dropped }, self.node(), self.unix_ms()));
            }
            let body = format!("[{}]", Vec::from(events).join(","));
            let mut pause = PAUSE;
            while let Err(why) = post(webhook, &body).await {
                if let Some(times) = FAILED.happened() {
                    tracing::warn!(%why, times, "could not deliver events to events.webhook; retrying");
                }
                pause = (pause * 2).min(PAUSE_MAX);
                tokio::time::sleep(pause).await;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
