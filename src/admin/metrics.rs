//! `/metrics` in the Prometheus text format. No label names an owner or a key.

use std::collections::{BTreeMap, HashSet};
use std::fmt;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet, text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::Registry;

use super::response::{ApiResult, api_error};
use super::state::SharedState;
use lockgate_engine::ProfileCounts;
use lockgate_engine::{DurationHistogram, Metrics};
use lockgate_health::{HealthReport, HealthStatus, ServerInfo};
use lockgate_tls::{TlsRole, ValidityPeriod, effective_validity_per_file};
use lockgate_upstream::servers::ServerStatus;
use lockgate_upstream::servers::breaker::BreakerState;

/// A gauge's name, its help text, and the function that reads its value.
type GaugeSpec<T, V> = (&'static str, &'static str, fn(&T) -> V);

const UPSTREAM_HEALTH_GAUGES: [GaugeSpec<HealthReport, Option<f64>>; 5] = [
    ("upstream_up", "1 if the master can grant locks, else 0", |report| {
        Some(f64::from(report.status != HealthStatus::Down))
    }),
    ("upstream_health_score", "Health of the master, from 0 to 100", |report| Some(f64::from(report.score))),
    ("upstream_round_trip_seconds", "Latest round-trip time to the master", |report| {
        Some(report.round_trip_ms? / 1000.0)
    }),
    ("upstream_slow_commands", "Slow log entries between the last two checks", |report| {
        Some(report.slow_command_count? as f64)
    }),
    ("upstream_replicas_most", "Highest replica count since Lockgate started", |report| {
        report.server_info.as_ref().map(|_| report.max_replicas_seen as f64)
    }),
];

const REDIS_INFO_GAUGES: [GaugeSpec<ServerInfo, u64>; 8] = [
    ("upstream_memory_used_bytes", "Memory used by the master", |info| info.memory_used_bytes),
    ("upstream_memory_max_bytes", "The master's maxmemory; 0 means no limit", |info| info.memory_max_bytes),
    ("upstream_clients_connected", "Clients connected to the master", |info| info.clients),
    ("upstream_clients_max", "The master's maxclients", |info| info.max_clients),
    ("upstream_replicas_connected", "Replicas connected to the master", |info| info.replicas),
    ("upstream_min_replicas_ok", "0 if too few replicas count for min-replicas-to-write", |info| {
        (!info.lacks_write_replicas()).into()
    }),
    ("upstream_append_only_file_ok", "0 if the last append-only file write failed", |info| info.aof_write_ok.into()),
    ("upstream_snapshot_ok", "0 if the last snapshot failed", |info| info.last_snapshot_ok.into()),
];

/// The values reported by one scrape.
#[derive(Debug)]
struct MetricsSnapshot {
    lock_metrics: Metrics,
    client_count: u64,
    dedicated_links: u64,
    dedicated_links_by_reason: Vec<(&'static str, u64)>,
    command_counts: [(&'static str, u64); 3],
    auth_failures: u64,
    out_of_step: u64,
    cert_validity_periods: Vec<ValidityPeriod>,
    /// Unix time in s.
    now_unix_s: i64,
    is_ready: bool,
    /// The status of every upstream server that Lockgate has used, including former masters.
    servers: Vec<ServerStatus>,
    health_report: HealthReport,
}

/// Serves `/metrics`: in OpenMetrics format if the `Accept` header asks for it, and otherwise in the classic Prometheus format.
pub(super) async fn serve_metrics(
    State(admin): State<SharedState>,
    headers: HeaderMap,
) -> ApiResult<impl IntoResponse> {
    let handle = &admin.proxy;
    let lock_service = admin.proxy.lock_service();
    let health = lock_service.upstream_health();
    health.refresh_quorum_votes().await;
    let health_report = health.upstream_report();
    let snapshot = MetricsSnapshot {
        lock_metrics: lock_service.metrics(),
        client_count: handle.client_count() as u64,
        dedicated_links: handle.dedicated_links_in_use() as u64,
        dedicated_links_by_reason: handle.dedicated_link_counts(),
        command_counts: handle.command_counts(),
        out_of_step: handle.out_of_step_count(),
        auth_failures: handle.auth_failure_count(),
        cert_validity_periods: health.monitor().certificate_validity(),
        now_unix_s: (lock_service.unix_ms() / 1000).cast_signed(),
        is_ready: admin.readiness().await.is_ok(),
        servers: health.health_by_server(&health_report).into_iter().map(|(server, _)| server).collect(),
        health_report,
    };
    let mut registry = Registry::with_prefix("lockgate");
    let mut body = String::new();
    registry.register_collector(Box::new(snapshot));
    text::encode(&mut body, &registry)
        .map_err(|_| api_error(StatusCode::INTERNAL_SERVER_ERROR, "could not encode the metrics"))?;
    let accept = headers.get(header::ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    Ok(if accept.contains("application/openmetrics-text") {
        ([(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], body)
    } else {
        ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], to_prometheus_text(&body))
    })
}

/// Converts OpenMetrics text to the classic Prometheus format: counter descriptors get the `_total` suffix, and `# EOF` is removed.
fn to_prometheus_text(openmetrics: &str) -> String {
    let counter_name = |line: &str| line.strip_prefix("# TYPE ")?.strip_suffix(" counter").map(str::to_owned);
    let counters: HashSet<String> = openmetrics.lines().filter_map(counter_name).collect();
    let mut output = String::with_capacity(openmetrics.len());
    for line in openmetrics.lines().filter(|line| *line != "# EOF") {
        let described = line.strip_prefix("# HELP ").or_else(|| line.strip_prefix("# TYPE "));
        let name = described.and_then(|rest| rest.split(' ').next()).filter(|name| counters.contains(*name));
        match name {
            // "# HELP " and "# TYPE " have the same length.
            Some(name) => {
                let (kind, rest) = line.split_at("# HELP ".len());
                output.extend([kind, name, "_total", &rest[name.len()..]]);
            }
            None => output.push_str(line),
        }
        output.push('\n');
    }
    output
}

impl Collector for MetricsSnapshot {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let stats = &self.lock_metrics;
        let encoder = &mut encoder;
        for (name, help, value) in [
            ("lock_requests", "Lock requests", stats.requests),
            ("locks_expired", "Holds whose lease ended without a release", stats.expired_leases),
            ("locks_released", "Locks released", stats.released_holds),
            (
                "fallback_events",
                "SET NX requests passed through because their queue was unavailable",
                stats.set_nx_fallbacks,
            ),
            ("deadlocks_detected", "Deadlocks detected and broken", stats.deadlocks),
            ("events_dropped", "Events dropped because events.buffer was full", stats.events_dropped),
            ("history_events_dropped", "Events dropped because history.memory was full", stats.history_events_dropped),
            ("clients_out_of_step", "Connections closed because commands and replies did not match", self.out_of_step),
            ("wrong_passwords", "Failed client authentications", self.auth_failures),
            ("calls_denied", "LOCK.* requests denied for missing permissions", stats.denied_calls),
            (
                "holds_untracked",
                "Grants missing from statistics because 3.6 million holds were tracked",
                stats.untracked_holds,
            ),
        ] {
            encode_metric(encoder, name, help, &ConstCounter::new(value))?;
        }
        let lost_help = "Nodes that went silent without a shutdown in the last 30 minutes and are still gone";
        let is_blocked = u64::from(stats.is_audit_blocked);
        for (name, help, value) in [
            ("lock_queue_depth", "Waiting calls without STANDBY, and pollers", stats.queue_depth),
            ("locks_active", "Locks granted by this node and not known to have ended", stats.active_locks),
            ("locks_bound", "Locks that are renewed for a connection", stats.renewed_locks),
            ("freezes", "Freezes that this node enforces", stats.freezes),
            ("nodes", "Live Lockgate nodes, including this one", stats.live_nodes),
            ("nodes_lost", lost_help, stats.nodes_lost),
            ("mode", "Locking mode: 2 on, 1 shadow, 0 off", stats.global_rule_mode.metric_value()),
            ("health_score", "Health of the node and its upstream, from 0 to 100", stats.health_score),
            ("clients_connected", "Client connections", self.client_count),
            ("redis_connections_active", "Upstream connections dedicated to one client", self.dedicated_links),
            ("audit_blocked", "1 while locks are refused because the audit log cannot be written", is_blocked),
            ("backend_health_status", "1 while the upstream can grant locks, else 0", u64::from(self.is_ready)),
        ] {
            encode_metric(encoder, name, help, &ConstGauge::new(value))?;
        }
        let longest = ConstGauge::new(stats.longest_wait_ms as f64 / 1000.0);
        encode_metric(encoder, "lock_longest_wait_seconds", "Longest current wait at the head of a queue", &longest)?;
        self.encode_cert_expiry(encoder)?;
        self.encode_recovery(encoder)?;
        self.encode_fair(encoder)?;
        self.encode_profile(encoder)?;
        let shadow = stats.shadow_estimates.named_counts();
        let taken = &self.dedicated_links_by_reason;
        for (name, help, label, counts) in [
            ("lock_results", "Lock requests by result", "result", &stats.requests_by_outcome[..]),
            ("lock_group_grants", "New shared and counted holds", "mode", &stats.group_grants_by_mode),
            ("shadow", "What queueing would have done to SET NX requests in shadow mode", "what", &shadow),
            ("commands", "Client commands by path: shared link, own link, or single", "path", &self.command_counts),
            ("sessions_own_link", "Dedicated upstream connections taken, by reason", "reason", taken),
        ] {
            family(encoder, name, help, label, counts.iter().map(|&(value, count)| (value, ConstCounter::new(count))))?;
        }
        self.encode_circuit_breakers(encoder)?;
        self.encode_durations(encoder)?;
        self.encode_master_gauges(encoder)
    }
}

impl MetricsSnapshot {
    fn encode_durations(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let stats = &self.lock_metrics;
        for (name, help, DurationHistogram { sum_seconds, count, buckets }) in [
            ("lock_acquisition_duration_seconds", "Time from request to grant", &stats.acquire_latency),
            ("lock_wait_seconds", "Time from the first attempt to the grant or the last attempt", &stats.wait_time),
            ("lock_hold_seconds", "Time from a grant to the end of its hold", &stats.hold_time),
            ("lock_hand_over_seconds", "Time from release to the next waiter's grant", &stats.hand_over_latency),
        ] {
            let mut histogram = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
            histogram.encode_histogram::<NoLabelSet>(*sum_seconds, *count, buckets, None)?;
        }
        Ok(())
    }

    fn encode_master_gauges(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        for (name, help, read) in UPSTREAM_HEALTH_GAUGES {
            self.encode_master_gauge(encoder, name, help, &read)?;
        }
        for (name, help, read) in REDIS_INFO_GAUGES {
            self.encode_master_gauge(
                encoder,
                name,
                help,
                &|report| Some(read(&report.server_info.as_ref()?.1) as f64),
            )?;
        }
        Ok(())
    }

    /// Encodes the expiry and validity of certificates and revocation lists. Encodes nothing if no TLS files are configured.
    fn encode_cert_expiry(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let listener = self.cert_validity_periods.iter().filter(|period| period.file_role == TlsRole::Listener);
        if let Some(at) = listener.map(|period| period.not_after).min() {
            let help = "Expiry time of the TLS server certificate";
            encode_metric(encoder, "certificate_end_timestamp_seconds", help, &ConstGauge::new(at))?;
        }
        let mut by_setting = BTreeMap::new();
        for period in effective_validity_per_file(&self.cert_validity_periods, self.now_unix_s) {
            let (expires_at, is_valid) = by_setting.entry(period.setting_name).or_insert((i64::MAX, true));
            *expires_at = period.not_after.min(*expires_at);
            *is_valid &= period.is_valid_at(self.now_unix_s);
        }
        if by_setting.is_empty() {
            return Ok(());
        }
        let help = "Expiry time of the certificates or revocation lists that a setting names";
        let expiries = by_setting.iter().map(|(setting, (expires_at, _))| (*setting, ConstGauge::new(*expires_at)));
        family(encoder, "tls_expiry_timestamp_seconds", help, "setting", expiries)?;
        let help = "0 if a file that the setting names has expired or is not yet valid, else 1";
        let valid = by_setting.iter().map(|(setting, (_, is_valid))| (*setting, ConstGauge::new(i64::from(*is_valid))));
        family(encoder, "tls_valid", help, "setting", valid)
    }

    fn encode_profile(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let by_label = &self.lock_metrics.profile;
        let mut all = ProfileCounts::default();
        by_label.values().for_each(|counts| all.add(*counts));
        let overruns_help = "Releases and extensions that came after the lease had ended";
        let overlaps_help = "Overruns during which another owner had the lock";
        encode_metric(encoder, "lock_overruns", overruns_help, &ConstCounter::new(all.overruns))?;
        encode_metric(encoder, "lock_overlaps", overlaps_help, &ConstCounter::new(all.overlaps))?;
        let counters: [GaugeSpec<ProfileCounts, f64>; 7] = [
            ("profile_grants", "New holds", |kind| kind.grants as f64),
            ("profile_wait_seconds", "Total of the waits", |kind| kind.waited_ms as f64 / 1e3),
            ("profile_hold_seconds", "Total of the holds", |kind| kind.held_us as f64 / 1e6),
            ("profile_timeouts", "Waits that ended without the lock", |kind| kind.timeouts as f64),
            ("profile_near_expiry", "Holds released after over 80 % of their lease", |kind| kind.near_expiry as f64),
            ("profile_overruns", overruns_help, |kind| kind.overruns as f64),
            ("profile_overlaps", overlaps_help, |kind| kind.overlaps as f64),
        ];
        for (name, help, read) in counters {
            let series = by_label.iter().map(|(label, counts)| (&**label, ConstCounter::new(read(counts))));
            family(encoder, name, help, "kind", series)?;
        }
        Ok(())
    }

    fn encode_fair(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let fair = &self.lock_metrics.fair;
        for (name, help, value) in [
            ("fair_retries", "Retries of pollers that were put in order", fair.retries),
            (
                "fair_order_given_up",
                "Grants that passed an earlier poller, to keep the lock from standing free",
                fair.order_given_up,
            ),
            (
                "fair_over_limit",
                "Calls left unordered because limits.fair_memory or max_queue was reached",
                fair.over_limit,
            ),
        ] {
            encode_metric(encoder, name, help, &ConstCounter::new(value))?;
        }
        for (name, help, value) in [
            ("fair_pollers", "Clients that keep a position between their retries", fair.pollers),
            ("fair_lock_scripts", "Scripts that were recognized as acquiring locks", fair.lock_scripts),
            ("fair_memory_used_bytes", "Memory used for scripts, tokens and pollers", fair.bytes),
        ] {
            encode_metric(encoder, name, help, &ConstGauge::new(value))?;
        }
        Ok(())
    }

    fn encode_recovery(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let Metrics { recovery, recovery_bytes_max, unprotected_locks: unprotected, .. } = &self.lock_metrics;
        for (name, help, value) in [
            ("locks_reclaimed", "Leases restored on a new or restarted master", recovery.restored),
            ("reclaim_conflicts", "Leases not restored because the key had another holder", recovery.conflicts),
            ("reclaim_recoveries", "Recoveries completed on a new or restarted master", recovery.recoveries),
        ] {
            encode_metric(encoder, name, help, &ConstCounter::new(value))?;
        }
        let duration = ConstCounter::new(recovery.recovery_us as f64 / 1e6);
        encode_metric(encoder, "reclaim_duration_seconds", "Total duration of the completed recoveries", &duration)?;
        let guard_left = ConstGauge::new(recovery.guard_left_ms as f64 / 1e3);
        encode_metric(
            encoder,
            "restart_guard_seconds",
            "Time for which a restart guard still stops grants",
            &guard_left,
        )?;
        for (name, help, value) in [
            (
                "reclaim_recovering_masters",
                "Masters on which lock commands wait for a recovery",
                recovery.recovering_masters,
            ),
            ("reclaim_leases", "Leases that this node keeps in order to restore them", recovery.protected_locks),
            ("reclaim_memory_used_bytes", "Memory used by the leases that this node keeps", recovery.registry_bytes),
            ("reclaim_memory_max_bytes", "The setting failover.memory", *recovery_bytes_max),
        ] {
            encode_metric(encoder, name, help, &ConstGauge::new(value))?;
        }
        let counts = unprotected.counts_by_reason().into_iter().map(|(reason, count)| (reason, ConstGauge::new(count)));
        family(encoder, "locks_unprotected", "Held locks that a failover can lose, by reason", "reason", counts)
    }

    fn encode_circuit_breakers(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let level = |state| match state {
            BreakerState::Closed => 0_i64,
            BreakerState::HalfOpen => 1,
            BreakerState::Open => 2,
        };
        let states = self.servers.iter().map(|status| (&*status.server, ConstGauge::new(level(status.breaker_state))));
        family(
            encoder,
            "upstream_breaker",
            "Circuit breaker state: 0 closed, 1 half-open, 2 open",
            "upstream",
            states,
        )?;
        let help = "Failed upstream connections and connection attempts";
        let failures = self.servers.iter().map(|status| (&*status.server, ConstCounter::new(status.failures)));
        family(encoder, "upstream_failures", help, "upstream", failures)?;
        let openings =
            self.servers.iter().map(|status| (&*status.server, ConstCounter::new(status.breaker_open_count)));
        family(encoder, "upstream_breaker_openings", "Times the circuit breaker opened", "upstream", openings)
    }

    /// Encodes one upstream gauge, with one labelled series per master if there are several. Omits unknown values.
    fn encode_master_gauge(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        name: &str,
        help: &str,
        read: &dyn Fn(&HealthReport) -> Option<f64>,
    ) -> fmt::Result {
        if self.health_report.master_reports.is_empty() {
            return read(&self.health_report)
                .map_or(Ok(()), |value| encode_metric(encoder, name, help, &ConstGauge::new(value)));
        }
        let masters = self.health_report.master_reports.iter();
        let values = masters.filter_map(|(address, report)| Some((address.as_str(), ConstGauge::new(read(report)?))));
        family(encoder, name, help, "upstream", values)
    }
}

/// Encodes a metric without labels.
fn encode_metric(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: &dyn EncodeMetric,
) -> fmt::Result {
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// Encodes a metric that has one series for each value of `label`.
fn family<'a, M: EncodeMetric + TypedMetric>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &str,
    mut series: impl Iterator<Item = (&'a str, M)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, M::TYPE)?;
    series.try_for_each(|(value, metric)| metric.encode(family.encode_family(&[(label, value)])?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_descriptors_get_the_total_suffix() {
        let openmetrics = "# HELP a_waits Waits.\n# TYPE a_waits counter\na_waits_total 3\n# HELP a_depth Depth.\n# TYPE a_depth gauge\na_depth 1\n# EOF\n";
        assert_eq!(
            to_prometheus_text(openmetrics),
            "# HELP a_waits_total Waits.\n# TYPE a_waits_total counter\na_waits_total 3\n# HELP a_depth Depth.\n# TYPE a_depth gauge\na_depth 1\n"
        );
    }
}
