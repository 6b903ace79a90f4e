//! Upstream measurements for `/metrics`, labelled by master if there are several. Unknown values are left out.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use lockgate_health::{HealthReport, HealthStatus, ServerInfo};

/// Name, help text, and how to read the value.
type GaugeSpec<T, V> = (&'static str, &'static str, fn(&T) -> V);

const REPORT_GAUGES: [GaugeSpec<HealthReport, Option<f64>>; 5] = [
    ("upstream_up", "1 if the master can grant locks, else 0", |report| {
        Some(f64::from(report.status != HealthStatus::Down))
    }),
    ("upstream_health_score", "Health of the master, from 0 to 100", |report| Some(f64::from(report.score))),
    ("upstream_round_trip_seconds", "Latest round-trip time to the master", |report| {
        Some(report.round_trip_ms? / 1000.0)
    }),
    ("upstream_slow_commands", "Slow log entries between the last two checks", |report| {
        Some(report.slow_commands? as f64)
    }),
    ("upstream_replicas_most", "Highest replica count since Lockgate started", |report| {
        report.details.as_ref().map(|_| report.max_replicas_seen as f64)
    }),
];

const INFO_GAUGES: [GaugeSpec<ServerInfo, u64>; 7] = [
    ("upstream_memory_used_bytes", "Memory used by the master", |info| info.memory_used_bytes),
    ("upstream_memory_max_bytes", "The master's maxmemory; 0 means no limit", |info| info.memory_max_bytes),
    ("upstream_clients_connected", "Clients connected to the master", |info| info.clients),
    ("upstream_clients_max", "The master's maxclients", |info| info.max_clients),
    ("upstream_replicas_connected", "Replicas connected to the master", |info| info.replicas),
    ("upstream_append_only_file_ok", "0 if the last append-only file write failed", |info| info.aof_write_ok.into()),
    ("upstream_snapshot_ok", "0 if the last snapshot failed", |info| info.snapshot_ok.into()),
];

/// The gauges of a health report.
#[derive(Debug)]
pub(super) struct UpstreamMetrics(pub HealthReport);

impl Collector for UpstreamMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, help, read) in REPORT_GAUGES {
            self.encode_gauge(&mut encoder, name, help, read)?;
        }
        for (name, help, read) in INFO_GAUGES {
            self.encode_gauge(&mut encoder, name, help, |report| {
                report.details.as_ref().map(|(_, info)| read(info) as f64)
            })?;
        }
        Ok(())
    }
}

impl UpstreamMetrics {
    fn encode_gauge(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        name: &str,
        help: &str,
        read: impl Fn(&HealthReport) -> Option<f64>,
    ) -> fmt::Result {
        let UpstreamMetrics(report) = self;
        if report.masters.is_empty() {
            let Some(value) = read(report) else { return Ok(()) };
            return ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?);
        }
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (address, report) in &report.masters {
            if let Some(value) = read(report) {
                ConstGauge::new(value).encode(family.encode_family(&[("upstream", address.as_str())])?)?;
            }
        }
        Ok(())
    }
}
