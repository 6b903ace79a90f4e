//! The times of one request to a master.

use lockgate_core::domain::MonotonicTime;

/// When a request was sent and answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RoundTrip {
    pub sent_at: MonotonicTime,
    pub replied_at: MonotonicTime,
}
