//! Applies the effect of a forwarded command, such as a library's `DEL` or release script, to the table of holds and the history.

use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::locks::Event;
use lockgate_core::reclaim::KeyState;
use lockgate_store::reclaim::WriteEffect;
use lockgate_telemetry::events::EventClient;

use super::record::HoldRecord;
use crate::history::{HistoryEvent, HistoryKind};
use crate::hold_id::HoldId;
use crate::shared::NodeContext;

/// Watches one forwarded command.
pub struct HoldObserver {
    shared: Arc<NodeContext>,
    client: Arc<EventClient>,
    /// The time of a release in the history. The next grant can be recorded before the reply arrives, but not before this.
    sent_at: MonotonicTime,
    /// For each key of the command, its hold when the command was sent.
    holds: Vec<Option<HoldRecord>>,
}

impl HoldObserver {
    pub fn new<'a>(
        shared: &Arc<NodeContext>,
        client: &Arc<EventClient>,
        keys: impl Iterator<Item = &'a LockKey>,
    ) -> Self {
        let holds = keys.map(|key| shared.holds.by_key.open_hold(key)).collect();
        HoldObserver { shared: shared.clone(), client: client.clone(), sent_at: shared.now(), holds }
    }

    /// Handles the effect on the command's key number `index`.
    pub fn on_effect(&self, index: usize, effect: &WriteEffect<'_>) {
        let (key, table) = (&effect.write.key, &self.shared.holds.by_key);
        if effect.after == KeyState::Absent {
            self.report_freed_key(key);
        }
        match (effect.after, &self.holds[index]) {
            (KeyState::Absent, hold)
                if effect.write.has_lease && !hold.as_ref().is_some_and(|hold| hold.is_held(self.sent_at)) =>
            {
                self.record_after_pipelined_grant(effect);
            }
            (KeyState::Absent, hold) => self.record_deletion(key, hold.as_ref(), effect.existed_before),
            (KeyState::Expiring { value, left_ms }, Some(hold))
                if value.map_or(hold.is_unlimited(), |value| HoldId::from_value(value) == hold.id) =>
            {
                table.update_if_unchanged(key, hold, |hold| hold.extend(self.shared.now().plus_ms(left_ms)));
            }
            _ => {}
        }
    }

    /// Starts the hand-over to this node's waiters, one round trip before the watch link could.
    fn report_freed_key(&self, key: &LockKey) {
        let NodeContext { shards, .. } = &*self.shared;
        if shards.total_waiters() > 0 && shards.waiter_count(key) > 0 {
            shards.dispatch_without_link(key, Event::PossiblyFreed, self.shared.now());
        }
        self.shared.change_hints().inspect(|hints| hints.add(&key.name));
    }

    /// The command may have been pipelined behind the client's own lock call, whose task has been woken but may not have recorded the grant yet.
    fn record_after_pipelined_grant(&self, effect: &WriteEffect<'_>) {
        let (shared, client) = (self.shared.clone(), self.client.clone());
        let (key, existed_before, sent_at) = (effect.write.key.clone(), effect.existed_before, self.sent_at);
        self.shared.tasks.spawn(Box::pin(async move {
            let hold = shared.holds.by_key.open_hold(&key).filter(|hold| hold.client.session_id == client.session_id);
            let sent_at = if hold.is_some() { shared.now() } else { sent_at };
            let observer = HoldObserver { shared, client, sent_at, holds: Vec::new() };
            observer.record_deletion(&key, hold.as_ref(), existed_before);
        }));
    }

    fn record_deletion(&self, key: &LockKey, hold: Option<&HoldRecord>, existed_before: Option<bool>) {
        let holds = &self.shared.holds;
        let held = hold.filter(|hold| hold.is_held(self.sent_at));
        if existed_before.unwrap_or(held.is_some()) {
            let elapsed_us = held.map(|hold| self.sent_at.micros_since(hold.granted_at()));
            let event = HistoryEvent::new(HistoryKind::Released, b"", self.sent_at);
            holds.history.record(key, &HistoryEvent { elapsed_us, client: Some(&self.client.label), ..event });
        }
        if let Some(hold) = hold {
            holds.by_key.record_end_if(key, self.sent_at, |known| known.is_same_grant(hold));
        }
    }
}
