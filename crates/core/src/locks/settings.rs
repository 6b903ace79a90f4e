//! The limits and timings of a wait queue.

#[derive(Debug, Clone, Copy, Default)]
pub struct QueueSettings {
    /// The waiting time that is worth one priority level, in µs; 0 for strict levels.
    pub promote_after_us: u64,
    /// Maximum number of waiters per key.
    pub max_waiters: usize,
    /// How long the position of a disconnected client is reserved, in ms.
    pub position_reserved_ms: u64,
    /// The polling interval for a key without change notifications, in ms; 0 disables polling.
    pub poll_interval_ms: u64,
    /// The pause before the first retry, in ms; it doubles each time.
    pub retry_base_ms: u64,
    /// The longest pause before a retry, in ms.
    pub retry_max_ms: u64,
    /// The lease of an unconfirmed claim, in ms.
    pub claim_ms: u64,
    /// How long the upstream queue key outlives its last change, in ms.
    pub queue_key_ttl_ms: u64,
}
