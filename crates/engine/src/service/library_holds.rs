//! Records the holders and history of locks that are granted by a library's own command, and not by the lock path.

use std::sync::Arc;

use lockgate_core::domain::LockKey;
use lockgate_telemetry::events::EventClient;

use super::LockService;
use crate::history::{HistoryEvent, HistoryKind};
use crate::hold_id::HoldId;
use crate::holds::NewHold;

impl LockService {
    /// Records that `client` got `key` as `owner`, after waiting for `waited_us`.
    pub fn record_library_grant(
        &self,
        client: &Arc<EventClient>,
        (key, owner): (&LockKey, &[u8]),
        lease_ms: Option<u64>,
        waited_us: u64,
    ) {
        let (holds, id, now) = (&self.shared.holds, HoldId::from_set_nx_value(owner), self.shared.now());
        holds.record_grant(key, NewHold { id, client, tracks_connection: false, lease_ms }, now);
        let event = HistoryEvent::new(HistoryKind::Acquired, owner, now);
        holds.history.record(key, &HistoryEvent { elapsed_us: Some(waited_us), client: Some(&client.label), ..event });
    }

    /// Records that `client` ended the hold of `owner` on `key`.
    pub fn record_library_release(&self, client: &EventClient, (key, owner): (&LockKey, &[u8])) {
        let (holds, id, now) = (&self.shared.holds, HoldId::from_set_nx_value(owner), self.shared.now());
        holds.by_key.record_end_if(key, now, |hold| hold.id == id);
        let event = HistoryEvent::new(HistoryKind::Released, owner, now);
        holds.history.record(key, &HistoryEvent { hold: Some(id), client: Some(&client.label), ..event });
    }
}
