//! The stream of events: everything that happens to a wait or a hold, for native and library locks alike. Whoever sees it happen emits an
//! [`Event`], and knows nothing of the statistics, the history, the profile and the logs that listen. Callers report only calls, and the
//! stream joins them into waits.

mod event;
mod hold_change;
mod stream;
mod tracker;
mod wait_reports;
mod waits;

pub use event::{EndedWait, Event, FamilyTag, Listener, Overrun, TrackedCall, WaitingClient};
pub use hold_change::{EndCause, Ended, GrantKind, Granted, HoldChange};
pub use stream::EventStream;
pub use tracker::CallTracker;
pub use wait_reports::WaitReport;
pub(crate) use waits::SILENT_END_INTERVAL_MS;
pub use waits::SilentClients;

#[cfg(test)]
pub mod recorder {
    use std::sync::Arc;

    use lockgate_core::domain::MonotonicTime;
    use parking_lot::Mutex;

    use super::*;

    /// Keeps what has happened to holds: `Granted`, or the cause of an end.
    #[derive(Default)]
    pub struct HoldRecorder(pub Mutex<Vec<String>>);

    impl Listener for HoldRecorder {
        fn on_event(&self, event: &Event<'_>, _at: MonotonicTime) {
            match event {
                Event::HoldGranted { .. } => self.0.lock().push("Granted".to_owned()),
                Event::HoldEnded { ended, .. } => self.0.lock().push(format!("{:?}", ended.cause)),
                _ => {}
            }
        }
    }

    impl Default for EventStream {
        fn default() -> Self {
            EventStream::new(Arc::new(HoldRecorder::default()))
        }
    }
}
