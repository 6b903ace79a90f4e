//! Chooses the events that the history keeps.

use lockgate_core::domain::MonotonicTime;
use lockgate_locks::events::{EndCause, Event, GrantKind, Granted};

use super::event::{HistoryEvent, HistoryKind};
use super::log::HistoryLog;

impl HistoryLog {
    #[inline]
    pub fn on_event(&self, event: &Event<'_>, at: MonotonicTime) {
        match *event {
            Event::WaitEnded(wait) => {
                if let Some(event) = HistoryEvent::of_wait(wait, at) {
                    wait.keys.iter().for_each(|key| self.record(key, &event));
                }
            }
            Event::Deadlock { victim, .. } => {
                self.record(&victim.key, &HistoryEvent::new(HistoryKind::Deadlock, &victim.display_name, at));
            }
            Event::HoldGranted { key, owner, granted: &Granted { kind, client, waited_us, .. }, .. } => {
                let is_script = matches!(kind, GrantKind::Script { .. });
                let hold = (is_script || kind.fence().is_some()).then(|| kind.id());
                let elapsed_us = waited_us.or((!is_script).then_some(0));
                let client = Some(&client.label);
                self.record(key, &HistoryEvent { kind: HistoryKind::Acquired, at, owner, hold, elapsed_us, client });
                if let GrantKind::Acquire { mode, .. } = kind
                    && mode.limit().is_some()
                {
                    let mut text = Vec::new();
                    mode.write(&mut text);
                    self.record(key, &HistoryEvent { hold, ..HistoryEvent::new(HistoryKind::Permits, &text, at) });
                }
            }
            Event::HoldEnded { key, owner, ended, held_us } => {
                if let Some(kind) = kind_of_end(ended.cause) {
                    let client = ended.client.map(|client| &client.label);
                    self.record(key, &HistoryEvent { kind, at, owner, hold: ended.hold, elapsed_us: held_us, client });
                }
            }
            Event::LeaseRanOut { key_hash, hold } => {
                let event = HistoryEvent { hold: Some(hold), ..HistoryEvent::new(HistoryKind::Expired, b"", at) };
                self.record_by_hash(key_hash, None, &event);
            }
            Event::HoldEndedByPeer { key_hash, hold } => {
                let event = HistoryEvent { hold: Some(hold), ..HistoryEvent::new(HistoryKind::EndedByPeer, b"", at) };
                self.record_by_hash(key_hash, None, &event);
            }
            Event::Overrun { key, owner, overrun } => {
                let kind = if overrun.other.is_some() { HistoryKind::Overlap } else { HistoryKind::Overrun };
                let elapsed_us = Some(overrun.late_us);
                let client = Some(&overrun.client.label);
                self.record(key, &HistoryEvent { kind, at, owner, hold: overrun.hold, elapsed_us, client });
            }
            _ => {}
        }
    }
}

fn kind_of_end(cause: EndCause<'_>) -> Option<HistoryKind> {
    match cause {
        EndCause::Released { .. }
        | EndCause::Deleted { .. }
        | EndCause::DeletedUnknown
        | EndCause::TokenRemoved
        | EndCause::Disconnected => Some(HistoryKind::Released),
        EndCause::Forced { .. } => Some(HistoryKind::Forced),
        EndCause::Transferred { .. } => Some(HistoryKind::Transferred),
        EndCause::Lost { .. } => Some(HistoryKind::Lost),
        // `DeletedUnknown` has been recorded before the first, and the second comes as `LeaseRanOut`.
        EndCause::DeletedForeign { .. } | EndCause::Expired => None,
        EndCause::DeletedThroughPeer | EndCause::TokenGone | EndCause::FoundFree => None,
    }
}
