//! The log, the audit log, events and health checks.

use std::path::PathBuf;
use std::time::Duration;

use crate::units::{ByteSize, Percent};
use crate::url::webhook::Webhook;

/// `[log]`: the log level and format.
#[derive(Clone, Debug, PartialEq)]
pub struct LogConfig {
    pub level: LogLevel,
    pub format: LogFormat,
}

/// The minimum severity that is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    Off,
    /// Failures that need an operator's attention.
    Error,
    /// Conditions that may need attention soon.
    Warn,
    /// Notable events in normal operation.
    Info,
    /// Details for troubleshooting.
    Debug,
    Trace,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// `[audit]`: the audit log of lock operations.
#[derive(Clone, Debug, PartialEq)]
pub struct AuditConfig {
    /// `None` disables the audit log.
    pub file: Option<PathBuf>,
    /// The size at which the file is rotated.
    pub max_size: ByteSize,
    /// The number of rotated files to keep.
    pub keep: usize,
    pub on_failure: AuditFailurePolicy,
}

/// What happens to lock requests while the audit log cannot be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditFailurePolicy {
    /// No locks are granted.
    Refuse,
    /// Locks are still granted, and the log later records how many entries were dropped.
    Drop,
}

impl AuditFailurePolicy {
    /// The value's name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            AuditFailurePolicy::Refuse => "refuse",
            AuditFailurePolicy::Drop => "drop",
        }
    }
}

/// `[events]`: the delivery of lock events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventsConfig {
    /// Maximum unsent events.
    pub buffer: usize,
    /// The URL that this node's events are posted to.
    pub webhook: Option<Webhook>,
}

/// `[health]`: upstream health checks and alerts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthConfig {
    /// The interval between upstream health checks.
    pub check_interval: Duration,
    /// Longer round trips lower the health score.
    pub timeout_threshold: Duration,
    /// Consecutive failures that open a circuit breaker, and consecutive worse checks that trigger an alert.
    pub error_threshold: u32,
    /// Consecutive successes that close the breaker, and consecutive better checks that trigger a recovery alert.
    pub recovery_threshold: u32,
    /// The share of `maxmemory` at which the health score drops.
    pub memory_threshold: Percent,
    /// More slow commands than this between two checks lower the health score.
    pub max_slow_queries: usize,
    /// The URL that alerts are posted to.
    pub webhook: Option<Webhook>,
}

impl Default for HealthConfig {
    fn default() -> Self {
        HealthConfig {
            check_interval: Duration::from_secs(5),
            timeout_threshold: Duration::from_secs(1),
            error_threshold: 5,
            recovery_threshold: 3,
            memory_threshold: Percent(80),
            max_slow_queries: 10,
            webhook: None,
        }
    }
}
