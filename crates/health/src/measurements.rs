//! The inputs of the health score: what was measured, and the thresholds.

use std::collections::VecDeque;

use super::ServerInfo;
use lockgate_core::domain::MonotonicTime;

/// The thresholds for lowering the health score and for sending alerts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthThresholds {
    /// How often `INFO` is polled while clients ask for health reports, in ms.
    pub check_interval_ms: u64,
    /// A round trip that takes longer than this lowers the health score.
    pub slow_round_trip_ms: u64,
    /// Memory use of at least this percentage of `maxmemory` lowers the score.
    pub memory_warning_percent: u8,
    /// More slow commands than this between two checks lower the score.
    pub max_slow_queries: u64,
    /// An alert is sent after this many consecutive checks with a worse status.
    pub checks_before_alert: u32,
    /// A recovery is reported after this many consecutive checks with a better status.
    pub checks_before_recovery: u32,
}

impl Default for HealthThresholds {
    fn default() -> Self {
        HealthThresholds {
            check_interval_ms: 5000,
            slow_round_trip_ms: 1000,
            memory_warning_percent: 80,
            max_slow_queries: 10,
            checks_before_alert: 5,
            checks_before_recovery: 3,
        }
    }
}

/// The measurements of one upstream server from which its score is computed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct UpstreamMeasurements {
    /// Why the server is unreachable; `None` while the monitoring connection is up.
    pub unreachable_reason: Option<String>,
    /// When the monitoring connection first failed; `None` while it is up.
    pub unreachable_since: Option<MonotonicTime>,
    /// Why a reachable server cannot grant locks, for example because it is a replica.
    pub unusable_reason: Option<&'static str>,
    pub was_connected: bool,
    /// The latest round-trip times in µs, oldest first.
    pub round_trips_us: VecDeque<u64>,
    /// When the oldest unanswered probe was sent.
    pub probe_sent_at: Option<MonotonicTime>,
    /// When upstream connections were lost or could not be established.
    pub failure_times: VecDeque<MonotonicTime>,
    /// The latest `INFO` reply and when it arrived.
    pub server_info: Option<(MonotonicTime, ServerInfo)>,
    pub max_replicas_seen: u64,
    pub last_slow_log_id: Option<i64>,
    /// The number of slow commands between the last two checks.
    pub slow_command_count: Option<u64>,
}

/// The number of dedicated upstream connections in use, and their limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkPoolUsage {
    pub used: u64,
    /// The maximum number of dedicated connections; 0 if unknown.
    pub max: u64,
}
