//! Upstream health: round trips, failures and `INFO` figures of each master, turned into a score from 0 to 100 with reasons.
//! Only the probe does I/O.

mod alerts;
mod certificates;
mod masters;
mod measurements;
mod probe;
mod score;
mod server_info;
mod votes;
pub mod webhook;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use alerts::Alert;
pub use alerts::AlertTracker;
pub use masters::{LockDistribution, MasterList, ProbedMasters, combine_reports};
pub use measurements::HealthLimits;
pub(crate) use measurements::{PoolUsage, UpstreamMeasurements};
pub use probe::Prober;
pub(crate) use score::compute_report;
pub use score::{HealthReason, HealthReport, HealthStatus};
pub use server_info::ServerInfo;
pub use votes::{VoteChecks, VoteProblem};

use lockgate_core::domain::MonotonicTime;
use lockgate_resp::protocol::frame::Value;
use lockgate_tls::{TlsConfigs, ValidityPeriod};
use lockgate_upstream::servers::{ServerStatus, Servers};

/// How many recent round-trip times are kept. The health score uses their median.
const MAX_ROUND_TRIPS: usize = 3;
const MAX_FAILURES: usize = 100;
/// The upstream's `INFO` is polled until no client has asked for a health report for this long.
const DEMAND_WINDOW_MS: u64 = 60_000;
/// How long a health request waits for a fresh `INFO` reply.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// After the upstream's ACL denies a health command, that command pauses for this long, because each denial adds to the ACL LOG.
const DENIED_BACKOFF_MS: u64 = 600_000;

/// The health record of one upstream, shared by all threads.
#[derive(Default)]
pub struct Health {
    limits: HealthLimits,
    measurements: Mutex<UpstreamMeasurements>,
    poll_state: Mutex<PollState>,
    /// The number of dedicated upstream connections in use, and their limit. Set once at startup, like `servers` and `tls_configs`.
    pool: OnceLock<(Arc<AtomicUsize>, usize)>,
    servers: OnceLock<Servers>,
    tls: OnceLock<TlsConfigs>,
    details_requested: Notify,
    details_received: Notify,
}

/// The timestamps that decide when the upstream is next polled with `INFO` and `SLOWLOG`.
#[derive(Default)]
struct PollState {
    /// When a client last asked for a health report that needs `INFO`.
    requested_at: Option<MonotonicTime>,
    /// Whether `INFO` is polled even while no client asks for a health report.
    always_poll: bool,
    polled_at: Option<MonotonicTime>,
    info_denied_at: Option<MonotonicTime>,
    slow_log_denied_at: Option<MonotonicTime>,
}

/// The commands to send in one health poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthQueries {
    pub info: bool,
    /// Whether to send `SLOWLOG GET 1`.
    pub slow_log: bool,
}

impl Health {
    pub fn new(limits: HealthLimits) -> Self {
        Health { limits, ..Health::default() }
    }

    pub fn limits(&self) -> &HealthLimits {
        &self.limits
    }

    /// Sets the counter of dedicated upstream connections in use, and their limit.
    pub fn set_pool(&self, used: Arc<AtomicUsize>, max: usize) {
        let _ = self.pool.set((used, max));
    }

    /// Sets the upstream servers whose circuit breakers are reported.
    pub fn set_servers(&self, servers: Servers) {
        let _ = self.servers.set(servers);
    }

    /// Sets the TLS configurations whose certificates are monitored.
    pub fn set_tls(&self, tls: TlsConfigs) {
        let _ = self.tls.set(tls);
    }

    /// The validity periods of the certificates and revocation lists in use.
    pub fn validity_periods(&self) -> Vec<ValidityPeriod> {
        self.tls.get().map(TlsConfigs::periods).unwrap_or_default()
    }

    /// The status of each upstream server, sorted by address.
    pub fn servers(&self) -> Vec<ServerStatus> {
        self.servers.get().map(Servers::statuses).unwrap_or_default()
    }

    /// Records that the connection that monitors this upstream is established.
    pub fn mark_connected(&self) {
        let mut measurements = self.measurements.lock();
        (measurements.unavailable_reason, measurements.was_connected, measurements.probe_sent_at) = (None, true, None);
    }

    fn set_unusable(&self, reason: Option<&'static str>) {
        self.measurements.lock().unusable_reason = reason;
    }

    /// Records that the monitoring connection to the upstream was lost or could not be established.
    pub fn record_failure(&self, reason: &str, now: MonotonicTime) {
        let mut measurements = self.measurements.lock();
        (measurements.unavailable_reason, measurements.probe_sent_at) = (Some(reason.to_owned()), None);
        if measurements.failures.len() == MAX_FAILURES {
            measurements.failures.pop_front();
        }
        measurements.failures.push_back(now);
    }

    /// Records that a probe was sent, which the upstream should answer immediately.
    pub fn record_probe_sent(&self, now: MonotonicTime) {
        self.measurements.lock().probe_sent_at.get_or_insert(now);
    }

    /// Records the reply to the probe that was sent at `sent_at`.
    pub fn record_probe_reply(&self, sent_at: MonotonicTime, now: MonotonicTime) {
        let mut measurements = self.measurements.lock();
        measurements.probe_sent_at = None;
        if measurements.round_trips_us.len() == MAX_ROUND_TRIPS {
            measurements.round_trips_us.pop_front();
        }
        measurements.round_trips_us.push_back(now.since_us(sent_at));
    }

    /// Returns the commands to send if a poll is due, and records the poll as started.
    pub fn take_due_queries(&self, now: MonotonicTime) -> Option<HealthQueries> {
        let mut poll_state = self.poll_state.lock();
        let within = |at: Option<MonotonicTime>, ms: u64| at.is_some_and(|at| now.since_us(at) / 1000 < ms);
        let is_in_demand = poll_state.always_poll || within(poll_state.requested_at, DEMAND_WINDOW_MS);
        if !is_in_demand || within(poll_state.polled_at, self.limits.check_interval_ms) {
            return None;
        }
        poll_state.polled_at = Some(now);
        let queries = HealthQueries {
            info: !within(poll_state.info_denied_at, DENIED_BACKOFF_MS),
            slow_log: !within(poll_state.slow_log_denied_at, DENIED_BACKOFF_MS),
        };
        (queries.info || queries.slow_log).then_some(queries)
    }

    /// Records the reply to `INFO`; `None` if the command was denied.
    pub fn record_info(&self, info: Option<&str>, now: MonotonicTime) {
        let Some(info) = info else { return self.poll_state.lock().info_denied_at = Some(now) };
        let details = ServerInfo::parse(info);
        let mut measurements = self.measurements.lock();
        measurements.max_replicas_seen = measurements.max_replicas_seen.max(details.replicas);
        measurements.details = Some((now, details));
        drop(measurements);
        self.details_received.notify_waiters();
    }

    /// Records the ID of the newest slow log entry, which is -1 for an empty log; `None` if the command was denied.
    pub fn record_slow_log_id(&self, newest: Option<i64>, now: MonotonicTime) {
        let Some(newest) = newest else { return self.poll_state.lock().slow_log_denied_at = Some(now) };
        let mut measurements = self.measurements.lock();
        // IDs start again from 0 after a server restart, so the difference can be negative.
        measurements.slow_commands =
            measurements.last_slow_log_id.map(|last| u64::try_from(newest - last).unwrap_or(0));
        measurements.last_slow_log_id = Some(newest);
    }

    /// Keeps polling `INFO` even while no client asks for a health report.
    pub fn enable_constant_polling(&self) {
        self.poll_state.lock().always_poll = true;
    }

    /// Records that a client wants the upstream's `INFO` figures. Polling starts, and continues for a while to serve later requests.
    pub fn request_details(&self, now: MonotonicTime) {
        self.poll_state.lock().requested_at = Some(now);
        self.details_requested.notify_one();
    }

    /// Requests an `INFO` poll and waits up to 500 ms for the reply. Does not wait if the last reply is recent, the upstream is unreachable
    /// or `INFO` is denied.
    pub async fn refresh_details(&self, now: MonotonicTime) {
        let details_received = self.details_received.notified();
        self.request_details(now);
        let received_at = self.measurements.lock().details.as_ref().map(|(at, _)| *at);
        if received_at.is_none_or(|at| now.since_us(at) / 1000 >= self.limits.check_interval_ms)
            && self.measurements.lock().unavailable_reason.is_none()
            && self.poll_state.lock().info_denied_at.is_none()
        {
            // On a timeout, the health report uses the previous `INFO` reply.
            let _ = tokio::time::timeout(REFRESH_TIMEOUT, details_received).await;
        }
    }

    /// Resolves when a client asks for `INFO` figures, which may make a poll due.
    pub async fn details_requested(&self) {
        self.details_requested.notified().await;
    }

    pub fn report(&self, incompatibility: Option<String>, now: MonotonicTime) -> HealthReport {
        compute_report(&self.measurements.lock(), incompatibility.as_deref(), self.pool(), &self.limits, now)
    }

    /// How many dedicated upstream connections are in use, and their limit.
    pub fn pool(&self) -> PoolUsage {
        let Some((used, max)) = self.pool.get() else { return PoolUsage::default() };
        PoolUsage { used: used.load(Ordering::Relaxed) as u64, max: *max as u64 }
    }
}

/// The newest id in a reply to `SLOWLOG GET`, -1 if the log is empty; `None` for an error.
pub fn newest_slow_log_id(reply: Option<&Value<'_>>) -> Option<i64> {
    match reply?.as_array()?.first() {
        Some(newest) => newest.as_array()?.first()?.as_integer(),
        None => Some(-1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::default().plus_ms(ms)
    }

    const BOTH: Option<HealthQueries> = Some(HealthQueries { info: true, slow_log: true });

    #[test]
    fn the_upstream_is_polled_only_on_demand_and_at_the_interval() {
        let health = Health::default();
        assert_eq!(health.take_due_queries(at(0)), None, "no details were requested");
        health.request_details(at(10));
        assert_eq!(health.take_due_queries(at(10)), BOTH);
        assert_eq!(health.take_due_queries(at(4000)), None, "the last poll is too recent");
        assert_eq!(health.take_due_queries(at(5100)), BOTH);
        assert_eq!(health.take_due_queries(at(61_000)), None, "the last request was over a minute ago");
        health.enable_constant_polling();
        assert_eq!(health.take_due_queries(at(61_000)), BOTH);
    }

    #[test]
    fn a_denied_command_is_not_retried_for_a_while() {
        let health = Health::default();
        health.enable_constant_polling();
        health.record_slow_log_id(None, at(0));
        assert_eq!(health.take_due_queries(at(1)), Some(HealthQueries { info: true, slow_log: false }));
        health.record_info(None, at(5000));
        assert_eq!(health.take_due_queries(at(6000)), None);
        assert_eq!(health.take_due_queries(at(600_001)), Some(HealthQueries { info: false, slow_log: true }));
    }

    #[test]
    fn slow_commands_are_counted_between_checks() {
        let health = Health::default();
        let counts: Vec<_> = [7, 7, 12, 1]
            .map(|newest| {
                health.record_slow_log_id(Some(newest), at(0));
                health.measurements.lock().slow_commands
            })
            .into();
        assert_eq!(counts, [None, Some(0), Some(5), Some(0)]);
    }
}
