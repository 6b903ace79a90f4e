//! `/metrics` in the Prometheus text format. Labels never contain keys, owners or other client-supplied values.

use std::collections::HashSet;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::tls_metrics::TlsMetrics;
use super::upstream_metrics::UpstreamMetrics;
use lockgate_engine::{Buckets, Metrics};
use lockgate_health::HealthReport;
use lockgate_upstream::servers::ServerStatus;
use lockgate_upstream::servers::breaker::BreakerState;

/// The values reported by one scrape.
#[derive(Debug)]
pub(super) struct MetricsSnapshot {
    pub stats: Metrics,
    pub clients: u64,
    pub dedicated_links: u64,
    pub dedicated_links_by_reason: Vec<(&'static str, u64)>,
    pub commands: [(&'static str, u64); 3],
    pub wrong_passwords: u64,
    pub tls: TlsMetrics,
    pub is_ready: bool,
    pub upstreams: Vec<ServerStatus>,
}

impl MetricsSnapshot {
    /// Encodes these metrics and the upstream's health report as OpenMetrics text.
    pub(super) fn into_openmetrics(self, upstream: HealthReport) -> Result<String, fmt::Error> {
        let mut registry = Registry::with_prefix("lockgate");
        registry.register_collector(Box::new(self));
        registry.register_collector(Box::new(UpstreamMetrics(upstream)));
        let mut out = String::new();
        prometheus_client::encoding::text::encode(&mut out, &registry)?;
        Ok(out)
    }
}

/// Converts OpenMetrics text to the classic Prometheus format: counter descriptors get the `_total` suffix, and `# EOF` is removed.
pub(super) fn to_prometheus_text(openmetrics: &str) -> String {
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
        let stats = &self.stats;
        for (name, help, value) in [
            ("lock_requests", "Lock requests", stats.requests),
            ("locks_expired", "Leases detected as expired", stats.expired),
            ("locks_released", "Locks released", stats.released),
            ("fallback_events", "SET NX requests passed through because their queue was unavailable", stats.fallbacks),
            ("deadlocks_detected", "Deadlocks detected and broken", stats.deadlocks),
            ("events_dropped", "Events dropped because a buffer was full", stats.events_dropped),
            ("wrong_passwords", "Failed client authentications", self.wrong_passwords),
            ("calls_denied", "LOCK.* requests denied for missing permissions", stats.denied),
        ] {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        for (name, help, value) in [
            ("lock_queue_depth", "Requests waiting for a lock", stats.queue_depth),
            ("locks_active", "Locks granted by this node and not known to have ended", stats.active_locks),
            ("locks_bound", "Locks that are renewed for a connection", stats.renewed_locks),
            ("nodes", "Live Lockgate nodes, including this one", stats.nodes),
            (
                "nodes_lost",
                "Nodes that went silent without a shutdown in the last 30 minutes and are still gone",
                stats.nodes_lost,
            ),
            ("mode", "Locking mode: 2 on, 1 shadow, 0 off", stats.mode.level()),
            ("health_score", "Health of the upstream and the certificates, from 0 to 100", stats.health_score),
            ("clients_connected", "Client connections", self.clients),
            ("redis_connections_active", "Upstream connections dedicated to one client", self.dedicated_links),
            (
                "audit_blocked",
                "1 while locks are refused because the audit log cannot be written",
                u64::from(stats.is_audit_blocked),
            ),
            ("backend_health_status", "1 while the upstream can grant locks, else 0", u64::from(self.is_ready)),
        ] {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        let (name, help) = ("lock_longest_wait_seconds", "Longest current wait at the head of a queue");
        let longest = ConstGauge::new(stats.longest_wait_ms as f64 / 1000.0);
        longest.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        self.tls.encode(&mut encoder)?;
        let results = stats.outcomes.iter().map(|(result, count)| (*result, *count));
        family(&mut encoder, "lock_results", "Lock requests by result", "result", results)?;
        let help = "What queueing would have done to SET NX requests in shadow mode";
        family(&mut encoder, "shadow", help, "what", stats.shadow.named_counts().into_iter())?;
        let commands = self.commands.iter().copied();
        family(&mut encoder, "commands", "Client commands by processing path", "path", commands)?;
        let taken = self.dedicated_links_by_reason.iter().copied();
        family(&mut encoder, "sessions_own_link", "Dedicated upstream connections taken, by reason", "reason", taken)?;
        self.encode_breakers(&mut encoder)?;
        for (name, help, buckets) in [
            ("lock_acquisition_duration_seconds", "Time from request to grant", &stats.acquisition),
            ("lock_wait_seconds", "Wait time of requests that may wait, granted or not", &stats.wait),
            ("lock_hold_seconds", "Time from grant to release", &stats.hold),
            ("lock_hand_over_seconds", "Time from release to the next waiter's grant", &stats.hand_over),
        ] {
            encode_histogram(encoder.encode_descriptor(name, help, None, MetricType::Histogram)?, buckets)?;
        }
        Ok(())
    }
}

impl MetricsSnapshot {
    /// Encodes the circuit breaker metrics, with one series for each server that has been part of the topology.
    fn encode_breakers(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let label = |upstream: &ServerStatus| [("upstream", upstream.server.clone())];
        let help = "Circuit breaker state: 0 closed, 1 half-open, 2 open";
        let mut family = encoder.encode_descriptor("upstream_breaker", help, None, MetricType::Gauge)?;
        for upstream in &self.upstreams {
            let state: i64 = match upstream.state {
                BreakerState::Closed => 0,
                BreakerState::HalfOpen => 1,
                BreakerState::Open => 2,
            };
            ConstGauge::new(state).encode(family.encode_family(&label(upstream))?)?;
        }
        let help = "Failed upstream connections and connection attempts";
        let mut family = encoder.encode_descriptor("upstream_failures", help, None, MetricType::Counter)?;
        for upstream in &self.upstreams {
            ConstCounter::new(upstream.failures).encode(family.encode_family(&label(upstream))?)?;
        }
        let help = "Times the circuit breaker opened";
        let mut family = encoder.encode_descriptor("upstream_breaker_openings", help, None, MetricType::Counter)?;
        for upstream in &self.upstreams {
            ConstCounter::new(upstream.openings).encode(family.encode_family(&label(upstream))?)?;
        }
        Ok(())
    }
}

fn family(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &'static str,
    counts: impl Iterator<Item = (&'static str, u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (value, count) in counts {
        ConstCounter::new(count).encode(family.encode_family(&[(label, value)])?)?;
    }
    Ok(())
}

fn encode_histogram(mut encoder: MetricEncoder<'_>, buckets: &Buckets) -> fmt::Result {
    let Buckets { sum_seconds, count, buckets } = buckets;
    encoder.encode_histogram::<NoLabelSet>(*sum_seconds, *count, buckets, None)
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
