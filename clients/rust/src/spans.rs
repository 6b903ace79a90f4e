//! The spans of a call, below the span in which it is awaited. The fields with `otel.` are those of `tracing-opentelemetry`.

use tracing::field::Empty;
use tracing::{Span, info_span};

use crate::error::Error;

/// `lock.wait` until the grant, and then `lock.hold` until this is dropped. Without a subscriber, no field is computed.
pub(crate) struct Spans(Span);

impl Spans {
    pub fn start_wait(key: impl FnOnce() -> String) -> Self {
        Spans(info_span!("lock.wait", lock.key = key(), lock.fence = Empty, otel.status_description = Empty))
    }

    pub fn start_hold(&mut self, key: &str, fence: Option<u64>) {
        // OpenTelemetry has no unsigned numbers, and would get a text.
        let fence = fence.map(u64::cast_signed);
        self.0.record("lock.fence", fence);
        self.0 = Span::none();
        self.0 = info_span!("lock.hold", lock.key = key, lock.fence = fence, otel.status_description = Empty);
    }

    pub fn is_recorded(&self) -> bool {
        !self.0.is_disabled()
    }

    /// `error` is why the wait has failed, or the loss.
    pub fn record_failure(&self, error: &Error) {
        self.0.record("otel.status_description", tracing::field::display(error));
    }
}
