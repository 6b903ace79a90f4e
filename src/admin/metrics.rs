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
use crate::coordinator::{Buckets, Figures};
use crate::health::Report;
use crate::upstream::breaker::BreakerState;
use crate::upstream::servers::ServerStanding;

/// The values reported by one scrape.
#[derive(Debug)]
pub(super) struct Scrape {
    pub figures: Figures,
    pub clients: u64,
    pub own_links: u64,
    pub own_links_taken: Vec<(&'static str, u64)>,
    pub commands: [(&'static str, u64); 3],
    pub wrong_passwords: u64,
    pub tls: TlsMetrics,
    pub is_ready: bool,
    pub upstreams: Vec<ServerStanding>,
}

impl Scrape {
    /// Encodes these metrics and the upstream's health report as OpenMetrics text.
    pub(super) fn text(self, upstream: Report) -> Result<String, fmt::Error> {
        let mut registry = Registry::with_prefix("lockgate");
        registry.register_collector(Box::new(self));
        registry.register_collector(Box::new(UpstreamMetrics(upstream)));
        let mut out = String::new();
        prometheus_client::encoding::text::encode(&mut out, &registry)?;
        Ok(out)
    }
}

/// Converts OpenMetrics text to the classic Prometheus format: counter descriptors get the `_total` suffix, and `# EOF` is removed.
pub(super) fn plain(open: &str) -> String {
    let of_counter = |line: &str| line.strip_prefix("# TYPE ")?.strip_suffix(" counter").map(str::to_owned);
    let counters: HashSet<String> = open.lines().filter_map(of_counter).collect();
    let mut plain = String::with_capacity(open.len());
    for line in open.lines().filter(|line| *line != "# EOF") {
        let described = line.strip_prefix("# HELP ").or_else(|| line.strip_prefix("# TYPE "));
        let name = described.and_then(|rest| rest.split(' ').next()).filter(|name| counters.contains(*name));
        match name {
            // "# HELP " and "# TYPE " have the same length.
            Some(name) => {
                let (kind, rest) = line.split_at("# HELP ".len());
                plain.extend([kind, name, "_total", &rest[name.len()..]]);
            }
            None => plain.push_str(line),
        }
        plain.push('\n');
    }
    plain
}

impl Collector for Scrape {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let figures = &self.figures;
        for (name, help, value) in [
            ("lock_requests", "Lock requests", figures.requests),
            ("locks_expired", "Leases detected as expired", figures.expired),
            ("locks_released", "Locks released", figures.released),
            (
                "fallback_events",
                "SET NX requests passed through because their queue was unavailable",
                figures.fallbacks,
            ),
            ("deadlocks_detected", "Deadlocks detected and broken", figures.deadlocks),
            ("events_dropped", "Events dropped because a buffer was full", figures.events_dropped),
            ("wrong_passwords", "Failed client authentications", self.wrong_passwords),
            ("calls_denied", "LOCK.* requests denied for missing permissions", figures.denied),
        ] {
            let counter = ConstCounter::new(value);
            counter.encode(to.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        for (name, help, value) in [
            ("lock_queue_depth", "Requests waiting for a lock", figures.queue_depth),
            ("locks_active", "Locks granted by this node and not known to have ended", figures.active_locks),
            ("locks_bound", "Locks that are renewed for a connection", figures.bound_locks),
            ("nodes", "Live Lockgate nodes, including this one", figures.nodes),
            (
                "nodes_lost",
                "Nodes that went silent without a shutdown in the last 30 minutes and are still gone",
                figures.nodes_lost,
            ),
            ("mode", "Locking mode: 2 on, 1 shadow, 0 off", figures.mode.level()),
            ("health_score", "Health of the upstream and the certificates, from 0 to 100", figures.health_score),
            ("clients_connected", "Client connections", self.clients),
            ("redis_connections_active", "Upstream connections dedicated to one client", self.own_links),
            (
                "audit_blocked",
                "1 while locks are refused because the audit log cannot be written",
                u64::from(figures.is_unaudited),
            ),
            ("backend_health_status", "1 while the upstream can grant locks, else 0", u64::from(self.is_ready)),
        ] {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(to.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        let (name, help) = ("lock_longest_wait_seconds", "Longest current wait at the head of a queue");
        let longest = ConstGauge::new(figures.longest_wait_ms as f64 / 1000.0);
        longest.encode(to.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        self.tls.encode(&mut to)?;
        let ends = figures.ends.iter().map(|(end, count)| (*end, *count));
        family(&mut to, "lock_results", "Lock requests by result", "result", ends)?;
        let shadow = figures.shadow.figures().into_iter();
        family(&mut to, "shadow", "What queueing would have done to SET NX requests in shadow mode", "what", shadow)?;
        let commands = self.commands.iter().copied();
        family(&mut to, "commands", "Client commands by processing path", "path", commands)?;
        let taken = self.own_links_taken.iter().copied();
        family(&mut to, "sessions_own_link", "Dedicated upstream connections taken, by reason", "reason", taken)?;
        self.upstreams(&mut to)?;
        for (name, help, buckets) in [
            ("lock_acquisition_duration_seconds", "Time from request to grant", &figures.acquisition),
            ("lock_wait_seconds", "Wait time of requests that may wait, granted or not", &figures.wait),
            ("lock_hold_seconds", "Time from grant to release", &figures.hold),
            ("lock_hand_over_seconds", "Time from release to the next waiter's grant", &figures.hand_over),
        ] {
            histogram(to.encode_descriptor(name, help, None, MetricType::Histogram)?, buckets)?;
        }
        Ok(())
    }
}

impl Scrape {
    /// Encodes the circuit breaker metrics, with one series for each server that has been part of the topology.
    fn upstreams(&self, to: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let label = |upstream: &ServerStanding| [("upstream", upstream.server.clone())];
        let help = "Circuit breaker state: 0 closed, 1 half-open, 2 open";
        let mut family = to.encode_descriptor("upstream_breaker", help, None, MetricType::Gauge)?;
        for upstream in &self.upstreams {
            let state: i64 = match upstream.state {
                BreakerState::Closed => 0,
                BreakerState::HalfOpen => 1,
                BreakerState::Open => 2,
            };
            ConstGauge::new(state).encode(family.encode_family(&label(upstream))?)?;
        }
        let help = "Failed upstream connections and connection attempts";
        let mut family = to.encode_descriptor("upstream_failures", help, None, MetricType::Counter)?;
        for upstream in &self.upstreams {
            ConstCounter::new(upstream.failures).encode(family.encode_family(&label(upstream))?)?;
        }
        let help = "Times the circuit breaker opened";
        let mut family = to.encode_descriptor("upstream_breaker_openings", help, None, MetricType::Counter)?;
        for upstream in &self.upstreams {
            ConstCounter::new(upstream.openings).encode(family.encode_family(&label(upstream))?)?;
        }
        Ok(())
    }
}

fn family(
    to: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &'static str,
    counts: impl Iterator<Item = (&'static str, u64)>,
) -> fmt::Result {
    let mut family = to.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (value, count) in counts {
        ConstCounter::new(count).encode(family.encode_family(&[(label, value)])?)?;
    }
    Ok(())
}

fn histogram(mut to: MetricEncoder<'_>, buckets: &Buckets) -> fmt::Result {
    let Buckets { sum_seconds, count, buckets } = buckets;
    to.encode_histogram::<NoLabelSet>(*sum_seconds, *count, buckets, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_described_by_the_names_of_their_samples() {
        let open = "# HELP a_waits Waits.\n# TYPE a_waits counter\na_waits_total 3\n# HELP a_depth Depth.\n# TYPE a_depth gauge\na_depth 1\n# EOF\n";
        assert_eq!(
            plain(open),
            "# HELP a_waits_total Waits.\n# TYPE a_waits_total counter\na_waits_total 3\n# HELP a_depth Depth.\n# TYPE a_depth gauge\na_depth 1\n"
        );
    }
}
