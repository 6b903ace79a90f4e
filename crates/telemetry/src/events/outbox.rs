//! Events of this node that wait for delivery to `events.webhook`.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A bounded queue of events for the webhook. When full, it drops the oldest event and counts the drop.
pub struct WebhookOutbox {
    pending: Mutex<WebhookBatch>,
    max_events: usize,
    event_arrived: Notify,
}

/// The events to send in one webhook request.
#[derive(Default)]
pub struct WebhookBatch {
    /// How many events were dropped before the first one in this batch.
    pub dropped_count: u64,
    /// The events as JSON objects, oldest first.
    pub events: VecDeque<String>,
}

impl WebhookOutbox {
    pub(super) fn new(max_events: usize) -> Self {
        WebhookOutbox { pending: Mutex::default(), max_events, event_arrived: Notify::new() }
    }

    /// Adds an event; returns whether another one was dropped to make room.
    pub(super) fn push(&self, event: String) -> bool {
        let mut pending = self.pending.lock();
        let is_full = pending.events.len() >= self.max_events;
        if is_full {
            pending.events.pop_front();
            pending.dropped_count += 1;
        }
        pending.events.push_back(event);
        self.event_arrived.notify_one();
        is_full
    }

    /// Waits until there is at least one event, then takes all pending events.
    pub async fn take_batch(&self) -> WebhookBatch {
        while self.pending.lock().events.is_empty() {
            self.event_arrived.notified().await;
        }
        std::mem::take(&mut self.pending.lock())
    }
}
