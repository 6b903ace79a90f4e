//! Passes events to the listener, and calls to the table of waits.

use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_telemetry::events::LockCallOutcome;

use super::event::{Event, FamilyTag, Listener, TrackedCall, WaitingClient};
use super::wait_reports::WaitReport;
use super::waits::{SilentClients, Waits};

#[derive(Clone)]
pub struct EventStream {
    listener: Arc<dyn Listener>,
    waits: Arc<Waits>,
}

impl EventStream {
    pub fn new(listener: Arc<dyn Listener>) -> Self {
        EventStream { listener, waits: Arc::default() }
    }

    #[inline]
    pub fn emit(&self, event: Event<'_>, at: MonotonicTime) {
        self.listener.on_event(&event, at);
    }

    #[inline]
    pub fn family_of(&self, lock: &LockKey) -> FamilyTag {
        self.listener.family_of(lock)
    }

    #[inline]
    pub(super) fn begin_call(&self, call: &TrackedCall<'_>) {
        self.emit(Event::CallArrived(call), call.arrived_at);
        self.waits.begin_call(call, &*self.listener);
    }

    #[inline]
    pub(super) fn end_call(
        &self,
        call: &TrackedCall<'_>,
        outcome: LockCallOutcome,
        is_answered: bool,
        now: MonotonicTime,
    ) {
        let mut first_attempt_at = call.arrived_at;
        match outcome {
            LockCallOutcome::Granted => {
                first_attempt_at = self.waits.end_by_grant(call, now, &*self.listener).unwrap_or(first_attempt_at);
            }
            _ => self.waits.end_call(call, outcome, now, &*self.listener),
        }
        self.emit(Event::CallEnded { call, outcome, is_answered, first_attempt_at }, now);
    }

    /// Says that the call of `client` which is about to be granted `key` has been in its queue.
    pub fn record_queued(&self, key: &LockKey, client: WaitingClient<'_>, now: MonotonicTime) {
        self.waits.record_queued(key, client, now);
    }

    /// Notes the grant of a call that arrived and was granted at these times. Returns when the wait began that it has continued.
    #[inline]
    pub fn record_grant(
        &self,
        key: &LockKey,
        client: WaitingClient<'_>,
        times: (MonotonicTime, MonotonicTime),
    ) -> Option<MonotonicTime> {
        self.waits.record_grant(key, client, times)
    }

    /// Takes over the wait of a client whose attempts came before `key` was known to be a lock.
    pub fn adopt_wait(
        &self,
        key: &LockKey,
        client: WaitingClient<'_>,
        first_at: MonotonicTime,
        last_at: MonotonicTime,
    ) {
        self.waits.adopt(key, client, first_at, last_at);
    }

    /// Ends the waits of the clients that have stopped trying.
    pub fn end_silent_waits(&self, now: MonotonicTime, clients: &SilentClients<'_>) {
        self.waits.end_silent(now, clients, &*self.listener);
    }

    /// Resolves with what is due to the other nodes, which can be nothing.
    pub async fn next_wait_reports(&self) -> Vec<WaitReport> {
        self.waits.reports.wait_for_report().await;
        self.waits.reports.take()
    }

    pub fn on_peer_wait(&self, report: WaitReport) {
        self.waits.apply_report(report, &*self.listener);
    }

    /// Passes on the keys and the owner of each wait that has had an answered call and goes on, and its length in µs unless
    /// [`Self::preview`] has that.
    pub fn for_each_open_wait(&self, now: MonotonicTime, visit: impl FnMut(&[LockKey], &[u8], Option<u64>)) {
        self.waits.for_each_open(now, visit);
    }

    /// Passes on the events of `key`, or of all keys, that are held back until a client has either tried again or fallen silent. A report
    /// that includes them shows a timeout at once, and no longer if its client goes on. A counter that must not decrease cannot do that.
    pub fn preview(&self, key: Option<&LockKey>, visit: impl FnMut(&Event<'_>, MonotonicTime)) {
        self.waits.preview(key, visit);
    }
}
