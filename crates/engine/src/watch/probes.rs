//! Measures the upstream's health and compatibility over the watch link.

use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_health::newest_slow_log_id;
use lockgate_resp::protocol::frame::Value;
use lockgate_upstream::incompatibility;
use lockgate_upstream::incompatibility::Incompatibility;
use lockgate_upstream::links::Links;

use super::link::{Link, ReplyKind};
use crate::health::{Compatibility, CompatibilityCheck, UpstreamHealth};
use crate::shared::Shared;

/// Sends the requests that health reports are based on.
pub struct HealthProbes {
    compatibility: Arc<Compatibility>,
    upstream_health: Arc<UpstreamHealth>,
}

impl HealthProbes {
    pub fn new(shared: &Shared, upstream_health: Arc<UpstreamHealth>) -> Self {
        let Shared { compatibility, .. } = shared.clone();
        HealthProbes { compatibility, upstream_health }
    }

    /// Checks whether Lockgate's user may run scripts.
    pub fn probe_scripts(&self, link: &mut Link) {
        link.send(&incompatibility::script_probe_command(), ReplyKind::ScriptProbe);
    }

    /// Sends `INFO` and `SLOWLOG GET` if the health monitor needs fresh data.
    pub fn send_health_queries(&self, link: &mut Link, now: MonotonicTime) {
        let Some(queries) = self.upstream_health.health().take_due_queries(now) else { return };
        if queries.info {
            link.send(&[b"INFO"], ReplyKind::Info);
        }
        if queries.slow_log {
            link.send(&[b"SLOWLOG", b"GET", b"1"], ReplyKind::SlowLog);
        }
    }

    /// Records a reply to a request sent at `sent_at`, as a sign of life and a latency sample.
    pub fn record_round_trip(&self, links: &Links, sent_at: MonotonicTime, now: MonotonicTime) {
        self.upstream_health.health().record_probe_reply(sent_at, now);
        links.server().record_success();
        links.server().record_rtt(Duration::from_micros(now.since_us(sent_at)));
    }

    pub fn ping(&self, link: &mut Link, sent_at: MonotonicTime) {
        self.upstream_health.health().record_probe_sent(sent_at);
        link.send(&[b"PING"], ReplyKind::Ping { sent_at });
    }

    pub fn on_script_reply(&self, refusal: Option<&[u8]>) {
        self.compatibility.record(CompatibilityCheck::Scripts, refusal.and_then(Incompatibility::from_script_probe));
    }

    pub fn on_info_reply(&self, reply: Option<&Value<'_>>, now: MonotonicTime) {
        let info = reply.and_then(Value::as_bytes).map(String::from_utf8_lossy);
        self.upstream_health.health().record_info(info.as_deref(), now);
    }

    pub fn on_slow_log_reply(&self, reply: Option<&Value<'_>>, now: MonotonicTime) {
        self.upstream_health.health().record_slow_log_id(newest_slow_log_id(reply), now);
    }
}
