//! Computes the health score and its reasons from the measurements. No I/O.

use super::{HealthThresholds, LinkPoolUsage, ServerInfo, UpstreamMeasurements};
use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::Eviction;

/// How long a connection failure lowers the score, in ms.
const FAILURE_PENALTY_WINDOW_MS: u64 = 60_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum HealthStatus {
    /// There are no problems, or only minor ones.
    #[default]
    Ok,
    /// Locks work, but the upstream needs attention.
    Degraded,
    /// No lock can be granted.
    Down,
}

impl HealthStatus {
    /// The status as it appears in replies.
    pub fn name(self) -> &'static str {
        match self {
            HealthStatus::Ok => "ok",
            HealthStatus::Degraded => "degraded",
            HealthStatus::Down => "down",
        }
    }
}

/// One problem that lowers the health score.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthReason {
    /// A machine-readable name of the problem, such as `memory`.
    pub code: &'static str,
    /// The points subtracted from the score.
    pub penalty: u8,
    /// Tells the operator what is wrong and what to check.
    pub message: String,
}

/// The health of an upstream: status, score, reasons and measurements.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HealthReport {
    pub status: HealthStatus,
    /// From 0 (down) to 100 (no problems).
    pub score: u8,
    /// The problems that lower the score, highest penalty first.
    pub reasons: Vec<HealthReason>,
    pub round_trip_ms: Option<f64>,
    /// How long the server has been unreachable.
    pub unreachable_ms: Option<u64>,
    /// The latest `INFO` reply: its age in ms, and its parsed fields.
    pub server_info: Option<(u64, ServerInfo)>,
    pub max_replicas_seen: u64,
    /// The number of slow commands between the last two checks.
    pub slow_command_count: Option<u64>,
    /// Held locks that a failover can lose. Counted for the node, so always 0 in a master's own report.
    pub unprotected_locks: u64,
    /// The address and report of each master of a cluster or a quorum; empty for a single master.
    pub master_reports: Vec<(String, HealthReport)>,
}

impl HealthReport {
    /// Replaces the reasons, and recomputes the score and status from their penalties.
    pub(super) fn with_reasons(self, mut reasons: Vec<HealthReason>) -> HealthReport {
        reasons.sort_by_key(|reason| std::cmp::Reverse(reason.penalty));
        let score = reasons.iter().fold(100u8, |score, reason| score.saturating_sub(reason.penalty));
        let status = match reasons.first() {
            Some(reason) if reason.penalty == DOWN_PENALTY => HealthStatus::Down,
            _ if score < MIN_OK_SCORE => HealthStatus::Degraded,
            _ => HealthStatus::Ok,
        };
        HealthReport { status, score, reasons, ..self }
    }

    /// The report of each master.
    pub fn of_masters(&self) -> impl Iterator<Item = &HealthReport> {
        self.master_reports.iter().map(|(_, report)| report).chain(self.master_reports.is_empty().then_some(self))
    }

    /// That of the master which is nearest to losing a lock by it.
    pub fn eviction(&self) -> Eviction {
        self.of_masters().filter_map(|master| Some(master.server_info.as_ref()?.1.eviction)).max().unwrap_or_default()
    }

    /// The first reason for which an acquire of a free lock fails or is held back, on any master.
    pub fn grant_obstacle(&self) -> Option<&HealthReason> {
        self.reasons.iter().find(|reason| reason.penalty == DOWN_PENALTY || GRANT_OBSTACLES.contains(&reason.code))
    }

    /// Returns the report of the master at `address`. An upstream with a single master has only one report, so `self` is returned.
    pub fn for_server(&self, address: &str) -> Option<&HealthReport> {
        if self.master_reports.is_empty() {
            return Some(self);
        }
        self.master_reports.iter().find(|(master, _)| master == address).map(|(_, report)| report)
    }
}

/// Points off the health score for a problem that prevents granting any lock.
pub(super) const DOWN_PENALTY: u8 = 100;
/// The reasons that stop grants although the status is not `down`, and that the test of a lock does not show.
const GRANT_OBSTACLES: [&str; 5] = ["evicted", "starting", "unconfirmed", "strict_refused", "register_refused"];
/// A health score below this value makes the status `degraded`.
const MIN_OK_SCORE: u8 = 80;

/// Scores the measurements. `incompatibility` is the reason why the upstream cannot be used for locks, if there is one.
pub fn compute_health_report(
    measurements: &UpstreamMeasurements,
    incompatibility: Option<&str>,
    pool: LinkPoolUsage,
    limits: &HealthThresholds,
    now: MonotonicTime,
) -> HealthReport {
    let mut reasons = Vec::new();
    let mut add_reason = |code, penalty, message: String| reasons.push(HealthReason { code, penalty, message });
    match (&measurements.unreachable_reason, incompatibility.or(measurements.unusable_reason)) {
        (_, Some(incompatibility)) => add_reason("misfit", DOWN_PENALTY, incompatibility.to_owned()),
        (Some(why), None) => add_reason("away", DOWN_PENALTY, format!("the upstream cannot be reached: {why}")),
        (None, None) if !measurements.was_connected => {
            add_reason("away", DOWN_PENALTY, "not connected to the upstream yet".to_owned())
        }
        (None, None) => {}
    }
    if let Some((penalty, message)) = round_trip_penalty(measurements, limits, now) {
        add_reason("slow_answers", penalty, message);
    }
    let failures = measurements
        .failure_times
        .iter()
        .filter(|at| now.micros_since(**at) < FAILURE_PENALTY_WINDOW_MS * 1000)
        .count();
    if failures > 0 {
        let penalty = u8::try_from(failures * 5).unwrap_or(u8::MAX).min(30);
        add_reason("failures", penalty, format!("upstream connection failures in the last minute: {failures}"));
    }
    if let Some((_, details)) = &measurements.server_info {
        add_server_info_reasons(details, measurements.max_replicas_seen, limits, &mut add_reason);
    }
    if let Some(slow) = measurements.slow_command_count.filter(|slow| *slow > limits.max_slow_queries) {
        add_reason("slow_commands", 10, format!("{slow} slow commands since the last check; see SLOWLOG GET"));
    }
    reasons.extend(pool_nearly_full_reason(pool));
    let report = HealthReport {
        round_trip_ms: measurements.round_trips_us.back().map(|us| *us as f64 / 1000.0),
        server_info: measurements.server_info.clone().map(|(at, details)| (now.micros_since(at) / 1000, details)),
        unreachable_ms: measurements.unreachable_since.map(|at| now.micros_since(at) / 1000),
        max_replicas_seen: measurements.max_replicas_seen,
        slow_command_count: measurements.slow_command_count,
        ..HealthReport::default()
    };
    report.with_reasons(reasons)
}

pub(super) fn pool_nearly_full_reason(LinkPoolUsage { used, max }: LinkPoolUsage) -> Option<HealthReason> {
    (max > 0 && used * 10 >= max * 9).then(|| HealthReason {
        code: "pool",
        penalty: 15,
        message: format!("{used} of {max} dedicated upstream connections are in use; raise links.own_max"),
    })
}

/// The penalty and message for slow replies. Uses the median of the latest round trips, so one outlier is ignored. An unanswered probe
/// counts with the time that it has waited so far.
fn round_trip_penalty(
    measurements: &UpstreamMeasurements,
    limits: &HealthThresholds,
    now: MonotonicTime,
) -> Option<(u8, String)> {
    let limit_us = limits.slow_round_trip_ms.saturating_mul(1000);
    if let Some(us) = measurements.probe_sent_at.map(|at| now.micros_since(at)).filter(|us| *us > limit_us) {
        return Some((40, format!("no reply from the upstream for {} ms", us / 1000)));
    }
    let mut last: Vec<u64> = measurements.round_trips_us.iter().copied().collect();
    last.sort_unstable();
    let median_us = *last.get(last.len() / 2)?;
    let ms = median_us as f64 / 1000.0;
    let threshold = limits.slow_round_trip_ms;
    if median_us > limit_us {
        return Some((40, format!("round trips take {ms:.0} ms, more than health.timeout_threshold = {threshold} ms")));
    }
    let message = || format!("round trips take {ms:.0} ms; health.timeout_threshold is {threshold} ms");
    (median_us > limit_us / 2).then(|| (15, message()))
}

fn add_server_info_reasons(
    details: &ServerInfo,
    max_replicas_seen: u64,
    limits: &HealthThresholds,
    add_reason: &mut dyn FnMut(&'static str, u8, String),
) {
    let ServerInfo { eviction_policy, replicas, replicas_behind, clients, max_clients, .. } = details;
    if details.is_loading {
        add_reason("loading", 50, "the upstream is still loading its data".to_owned());
    }
    if let Some(percent) = details.used_memory_fraction().map(|fraction| fraction * 100.0) {
        if percent >= 95.0 {
            add_reason("memory", 40, format!("{percent:.0} % of maxmemory is in use: writes are about to fail"));
        } else if percent >= f64::from(limits.memory_warning_percent) {
            add_reason("memory", 20, format!("{percent:.0} % of maxmemory is in use"));
        }
        if !eviction_policy.is_empty() && eviction_policy != "noeviction" {
            let message = format!("maxmemory-policy is {eviction_policy}: held locks may be evicted; set noeviction");
            add_reason("evicts", 10, message);
        }
    }
    if details.lacks_write_replicas() {
        let message = "the upstream refuses writes (NOREPLICAS): too few replicas count for min-replicas-to-write";
        add_reason("min_replicas", 40, message.to_owned());
    }
    if *replicas < max_replicas_seen {
        add_reason("replicas", 15, format!("{replicas} of {max_replicas_seen} replicas are connected"));
    }
    if *replicas_behind > 0 {
        let message =
            format!("{replicas_behind} of {replicas} replicas are far behind: a failover to them loses recent writes");
        add_reason("replicas_behind", 15, message);
    }
    if !details.aof_write_ok {
        let message = "the upstream cannot write its append-only file: is its disk full?";
        add_reason("append_only_file", 25, message.to_owned());
    }
    if !details.last_snapshot_ok {
        add_reason(
            "snapshot",
            25,
            "the upstream's last snapshot failed, after which it refuses writes by default (MISCONF)".to_owned(),
        );
    }
    if *max_clients > 0 && clients * 10 >= max_clients * 9 {
        add_reason("clients", 15, format!("{clients} of {max_clients} clients are connected upstream (maxclients)"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::default().plus_ms(ms)
    }

    fn connected() -> UpstreamMeasurements {
        UpstreamMeasurements {
            was_connected: true,
            round_trips_us: [300, 400, 350].into(),
            ..UpstreamMeasurements::default()
        }
    }

    fn healthy_info() -> ServerInfo {
        ServerInfo {
            last_snapshot_ok: true,
            aof_write_ok: true,
            eviction_policy: "noeviction".into(),
            memory_max_bytes: 1000,
            ..ServerInfo::default()
        }
    }

    fn summarize(measurements: &UpstreamMeasurements) -> (u8, &'static str, Vec<&'static str>) {
        let report = compute_health_report(
            measurements,
            None,
            LinkPoolUsage::default(),
            &HealthThresholds::default(),
            at(100_000),
        );
        (report.score, report.status.name(), report.reasons.iter().map(|reason| reason.code).collect())
    }

    #[test]
    fn a_responsive_upstream_scores_100_and_an_unavailable_one_0() {
        assert_eq!(summarize(&connected()), (100, "ok", vec![]));
        assert_eq!(summarize(&UpstreamMeasurements::default()), (0, "down", vec!["away"]));
        assert_eq!(
            summarize(&UpstreamMeasurements { unreachable_reason: Some("connection refused".into()), ..connected() }),
            (0, "down", vec!["away"])
        );
        let incompatibility = compute_health_report(
            &connected(),
            Some("it is a replica"),
            LinkPoolUsage::default(),
            &HealthThresholds::default(),
            at(0),
        );
        assert_eq!(
            (incompatibility.score, incompatibility.status, &*incompatibility.reasons[0].message),
            (0, HealthStatus::Down, "it is a replica")
        );
    }

    #[test]
    fn slow_replies_lower_the_score_except_for_one_outlier() {
        assert_eq!(
            summarize(&UpstreamMeasurements { round_trips_us: [300, 5_000_000, 300].into(), ..connected() }).0,
            100
        );
        assert_eq!(
            summarize(&UpstreamMeasurements { round_trips_us: [300, 600_000, 600_000].into(), ..connected() }),
            (85, "ok", vec!["slow_answers"])
        );
        assert_eq!(
            summarize(&UpstreamMeasurements { round_trips_us: [2_000_000, 2_000_000].into(), ..connected() }),
            (60, "degraded", vec!["slow_answers"])
        );
        assert_eq!(
            summarize(&UpstreamMeasurements { probe_sent_at: Some(at(98_500)), ..connected() }),
            (60, "degraded", vec!["slow_answers"])
        );
        assert_eq!(
            summarize(&UpstreamMeasurements { probe_sent_at: Some(at(99_500)), ..connected() }).0,
            100,
            "it may still come in time"
        );
    }

    #[test]
    fn failures_count_for_a_minute() {
        let failed = |times: &[u64]| {
            summarize(&UpstreamMeasurements { failure_times: times.iter().map(|ms| at(*ms)).collect(), ..connected() })
                .0
        };
        assert_eq!(failed(&[30_000]), 100);
        assert_eq!(failed(&[30_000, 50_000]), 95);
        assert_eq!(failed(&[99_000; 20]), 70);
    }

    #[test]
    fn each_problem_in_info_has_a_reason() {
        let with = |details: ServerInfo| {
            summarize(&UpstreamMeasurements {
                server_info: Some((at(0), details)),
                max_replicas_seen: 2,
                ..connected()
            })
        };
        let healthy_info = || ServerInfo { replicas: 2, ..healthy_info() };
        assert_eq!(with(healthy_info()), (100, "ok", vec![]));
        for (details, score, code) in [
            (ServerInfo { memory_used_bytes: 790, ..healthy_info() }, 100, None),
            (ServerInfo { memory_used_bytes: 800, ..healthy_info() }, 80, Some("memory")),
            (ServerInfo { memory_used_bytes: 990, ..healthy_info() }, 60, Some("memory")),
            (ServerInfo { memory_used_bytes: 990, memory_max_bytes: 0, ..healthy_info() }, 100, None),
            (ServerInfo { eviction_policy: "allkeys-lru".into(), ..healthy_info() }, 90, Some("evicts")),
            (ServerInfo { eviction_policy: "allkeys-lru".into(), memory_max_bytes: 0, ..healthy_info() }, 100, None),
            (ServerInfo { replicas: 1, ..healthy_info() }, 85, Some("replicas")),
            (ServerInfo { replicas_behind: 1, ..healthy_info() }, 85, Some("replicas_behind")),
            (ServerInfo { aof_write_ok: false, ..healthy_info() }, 75, Some("append_only_file")),
            (ServerInfo { role: "master".into(), good_replicas: Some(0), ..healthy_info() }, 60, Some("min_replicas")),
            (ServerInfo { last_snapshot_ok: false, ..healthy_info() }, 75, Some("snapshot")),
            (ServerInfo { is_loading: true, ..healthy_info() }, 50, Some("loading")),
            (ServerInfo { clients: 90, max_clients: 100, ..healthy_info() }, 85, Some("clients")),
        ] {
            let (actual_score, _, codes) = with(details.clone());
            assert_eq!((actual_score, codes), (score, code.into_iter().collect()), "{details:?}");
        }
    }

    #[test]
    fn reasons_are_sorted_by_penalty_and_the_score_stops_at_zero() {
        let details = ServerInfo {
            memory_used_bytes: 990,
            last_snapshot_ok: false,
            is_loading: true,
            aof_write_ok: false,
            ..healthy_info()
        };
        let measurements =
            UpstreamMeasurements { server_info: Some((at(0), details)), slow_command_count: Some(11), ..connected() };
        let report = compute_health_report(
            &measurements,
            None,
            LinkPoolUsage { used: 9, max: 10 },
            &HealthThresholds::default(),
            at(1),
        );
        let penalty: Vec<u8> = report.reasons.iter().map(|reason| reason.penalty).collect();
        assert_eq!((penalty, report.score, report.status), (vec![50, 40, 25, 25, 15, 10], 0, HealthStatus::Degraded));
    }
}
