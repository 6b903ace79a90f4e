//! The limits and timings of a wait queue.

#[derive(Debug, Clone, Copy, Default)]
pub struct QueueSettings {
    /// A waiter gains one priority level for each such period that it waits, in µs; 0 disables this aging.
    pub promote_after_us: u64,
    /// Maximum number of waiters per key.
    pub max_waiters: usize,
    /// How long a disconnected client keeps its queue position in case it retries, in ms.
    pub position_reservation_ms: u64,
    /// The polling interval for a key without change notifications, in ms; 0 disables polling.
    pub poll_interval_ms: u64,
    /// The pause before the first retry, in ms; it doubles each time.
    pub retry_base_ms: u64,
    /// The longest pause before a retry, in ms.
    pub retry_max_ms: u64,
    /// How long a lock stays reserved for a waiter until the waiter's node confirms the grant, in ms.
    pub claim_ms: u64,
}

/// How long a queue's key on the upstream outlives the last deadline of its waiters.
pub const QUEUE_TTL_MARGIN_MS: u64 = 60_000;
