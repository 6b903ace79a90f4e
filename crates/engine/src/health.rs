//! `LOCK.HEALTH`, upstream health reports and webhook alerts.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::webhook_client::post;
use super::{LockReply, LockService, integer};
use lockgate_health::webhook::{self, Webhook};
use lockgate_health::{AlertTracker, Health, HealthReason, HealthReport, LockDistribution, Prober, combine_reports};
use lockgate_telemetry::events::SystemEvent;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_tls::deciding_periods;
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::servers::{BreakerChange, ServerStatus, Servers};
use lockgate_upstream::topology::Topology;

impl LockService {
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// The health of the upstream and of this node's certificates.
    pub fn health_report(&self) -> HealthReport {
        let now_s = (self.unix_ms() / 1000).cast_signed();
        self.upstream_report().with_certificates(&deciding_periods(&self.health.validity_periods(), now_s), now_s)
    }

    /// The upstream's health from cached data. Also keeps the server's details refreshed for the next minute.
    pub fn upstream_report(&self) -> HealthReport {
        let now = self.now();
        let Some(list) = self.probed_masters.get() else {
            self.health.request_details(now);
            return self.health.report(self.unusable_reason(), now);
        };
        let servers = self.health.servers();
        let masters = list.masters.iter().map(|(address, health)| {
            health.request_details(now);
            let server = servers.iter().find(|server| server.server == *address);
            (address.clone(), health.report(server.and_then(|server| server.rejection.clone()), now))
        });
        self.probed_masters.votes().request_if_older(self.health.limits().check_interval_ms, now);
        combine_reports(
            list.distribution,
            masters.collect(),
            &self.probed_masters.votes().problems(now),
            self.incompatibility_reason(),
            self.health.pool(),
        )
    }

    /// Why a single master cannot grant locks although it replies.
    pub fn unusable_reason(&self) -> Option<String> {
        self.incompatibility_reason().or_else(|| self.health.servers().into_iter().find_map(|server| server.rejection))
    }

    /// Whether the upstream is a cluster or a quorum.
    pub fn has_several_masters(&self) -> bool {
        self.probed_masters.get().is_some()
    }

    /// Probes the masters of a cluster or a quorum until dropped.
    pub async fn probe_masters(self: &Arc<Self>, topology: &Topology, settings: LinkSettings, servers: Servers) {
        let (limits, clock) = (self.health.limits().clone(), self.clone());
        let prober = Prober { limits, settings, servers, now: Box::new(move || clock.now()) };
        Rc::new(prober).run(topology, &self.probed_masters).await;
    }

    /// Each server's circuit breaker, with its part of `report`.
    pub fn health_by_server<'a>(&self, report: &'a HealthReport) -> Vec<(ServerStatus, &'a HealthReport)> {
        let servers = self.health.servers().into_iter();
        servers.filter_map(|server| report.for_server(&server.server).map(|report| (server, report))).collect()
    }

    /// Like [`Self::health_report`], but first refreshes server details older than `health.check_interval`.
    pub async fn fresh_health_report(&self) -> HealthReport {
        match self.probed_masters.get() {
            Some(list) => {
                let details = join_all(list.masters.iter().map(|(_, health)| health.refresh_details(self.now())));
                tokio::join!(details, self.refresh_votes());
            }
            None => self.health.refresh_details(self.now()).await,
        }
        self.health_report()
    }

    /// On a quorum, checks which masters can vote, so that the next report is current.
    pub async fn refresh_votes(&self) {
        if self.probed_masters.get().is_some_and(|list| list.distribution == LockDistribution::Quorum) {
            self.probed_masters.votes().refresh(self.now()).await;
        }
    }

    /// Logs a circuit breaker change and queues an event, which is published once the upstream is reachable.
    pub fn on_breaker_change(&self, change: &BreakerChange) {
        let BreakerChange { server, state, last_failure: why } = change;
        let state = state.name();
        tracing::info!(upstream = %server, state, %why, "the circuit breaker changed state");
        let at_ms = self.unix_us_at(self.now()) / 1000;
        self.events.emit_system_event(&SystemEvent::Breaker { upstream: server, state, reason: why }, at_ms);
    }

    /// `LOCK.HEALTH`
    pub(super) async fn health_reply(&self) -> LockReply {
        let report = self.fresh_health_report().await;
        let mut fields = score_fields(&report);
        fields.extend([("mode", text(self.mode().name())), ("node", text(self.store.node()))]);
        fields.extend(measurement_fields(&report));
        let servers =
            self.health_by_server(&report).iter().map(|(server, report)| server_reply(server, report)).collect();
        fields.push(("upstreams", LockReply::Array(servers)));
        LockReply::Map(fields)
    }

    /// Posts an alert to `webhook` on every lasting health change, until dropped.
    pub(super) async fn run_health_alerts(self: Arc<Self>, webhook: Webhook) {
        static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
        self.health.enable_constant_polling();
        let interval = Duration::from_millis(self.health.limits().check_interval_ms.max(1));
        let mut alerts = AlertTracker::default();
        loop {
            tokio::time::sleep(interval).await;
            self.refresh_votes().await;
            let Some(alert) = alerts.record_check(&self.health_report(), self.health.limits()) else { continue };
            let at_ms = self.unix_us_at(self.now()) / 1000;
            if let Err(why) = post(&webhook, &webhook::alert_json(&alert, self.store.node(), at_ms).to_string()).await {
                alerts.mark_undelivered(&alert);
                if let Some(times) = LOG_LIMITER.record() {
                    tracing::warn!(%why, times, "could not deliver an alert to health.webhook; retrying");
                }
            }
        }
    }
}

fn server_reply(server: &ServerStatus, report: &HealthReport) -> LockReply {
    let mut fields = vec![
        ("upstream", text(&server.server)),
        ("breaker", text(server.state.name())),
        ("failures", integer(server.failures)),
        ("openings", integer(server.openings)),
    ];
    fields.extend(score_fields(report));
    fields.extend(measurement_fields(report));
    LockReply::Map(fields)
}

fn score_fields(report: &HealthReport) -> Vec<(&'static str, LockReply)> {
    let reasons = report.reasons.iter().map(|HealthReason { code, penalty: costs, message: says }| {
        LockReply::Map(vec![("code", text(code)), ("costs", integer(u64::from(*costs))), ("says", text(says))])
    });
    vec![
        ("status", text(report.status.name())),
        ("health_score", integer(u64::from(report.score))),
        ("reasons", LockReply::Array(reasons.collect())),
    ]
}

fn measurement_fields(report: &HealthReport) -> Vec<(&'static str, LockReply)> {
    let details = report.details.as_ref().map(|(_, details)| details);
    let number = |number: Option<u64>| number.map_or(LockReply::Nil, integer);
    let optional_text = |optional_text: Option<&str>| optional_text.map_or(LockReply::Nil, text);
    vec![
        ("round_trip_ms", report.round_trip_ms.map_or(LockReply::Nil, LockReply::Double)),
        ("told_ago", number(report.details.as_ref().map(|(age_ms, _)| *age_ms))),
        ("server", optional_text(details.map(|details| details.server.as_str()))),
        ("role", optional_text(details.map(|details| details.role.as_str()))),
        ("replicas", number(details.map(|details| details.replicas))),
        ("memory_used", number(details.map(|details| details.memory_used_bytes))),
        ("memory_max", number(details.map(|details| details.memory_max_bytes))),
        ("append_only_file", optional_text(details.map(|details| details.aof_status()))),
        ("snapshot", optional_text(details.map(|details| details.snapshot_status()))),
        ("slow_commands", number(report.slow_commands)),
    ]
}

fn text(text: &str) -> LockReply {
    LockReply::Bulk(text.as_bytes().to_vec())
}
