//! `LOCK.HEALTH`, upstream health reports and webhook alerts.

mod compatibility;
mod webhook;
mod webhook_client;

pub use compatibility::{Compatibility, CompatibilityCheck};
pub use webhook::{post_events, run_health_alerts};

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::Db;
use lockgate_health::{
    Health, HealthReason, HealthReport, LockDistribution, ProbedMasters, Prober, VoteProblem, combine_reports,
};
use lockgate_store::ErrorKind;
use lockgate_store::quorum::Eligibility;
use lockgate_telemetry::events::SystemEvent;
use lockgate_tls::deciding_periods;
use lockgate_upstream::call::Caller;
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::servers::{BreakerChange, ServerStatus, Servers};
use lockgate_upstream::topology::Topology;

use crate::reply::{LockReply, array, bulk, integer};
use crate::shared::Shared;

/// Combines the probes of the upstream's servers into health reports.
pub struct UpstreamHealth {
    health: Health,
    probed_masters: ProbedMasters,
    shared: Arc<Shared>,
}

impl UpstreamHealth {
    pub(crate) fn new(shared: Arc<Shared>) -> Arc<Self> {
        let (health, probed_masters) = (Health::new(shared.settings.health.clone()), ProbedMasters::default());
        Arc::new(UpstreamHealth { health, probed_masters, shared })
    }

    pub fn health(&self) -> &Health {
        &self.health
    }

    /// The health of the upstream and of this node's certificates.
    pub fn health_report(&self) -> HealthReport {
        let now_s = (self.shared.clock.unix_ms() / 1000).cast_signed();
        self.upstream_report().with_certificates(&deciding_periods(&self.health.validity_periods(), now_s), now_s)
    }

    /// Reports the upstream's health from cached data. Also keeps the cached `INFO` data refreshed for the next minute.
    pub fn upstream_report(&self) -> HealthReport {
        let now = self.shared.now();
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
        let votes = self.probed_masters.votes();
        votes.request_if_older(self.health.limits().check_interval_ms, now);
        let (masters, problems) = (masters.collect(), votes.problems(now));
        combine_reports(list.distribution, masters, &problems, self.incompatibility_reason(), self.health.pool())
    }

    /// Why the upstream cannot grant locks although it replies. Applies to an upstream with a single master.
    pub fn unusable_reason(&self) -> Option<String> {
        self.incompatibility_reason().or_else(|| self.health.servers().into_iter().find_map(|server| server.rejection))
    }

    /// Whether the upstream is a cluster or a quorum.
    pub fn has_several_masters(&self) -> bool {
        self.probed_masters.get().is_some()
    }

    /// Probes the masters of a cluster or a quorum until dropped.
    pub async fn probe_masters(&self, topology: &Topology, settings: LinkSettings, servers: Servers) {
        let (limits, clock) = (self.health.limits().clone(), self.shared.clock.clone());
        let prober = Prober { limits, settings, servers, now: Box::new(move || clock.now()) };
        Rc::new(prober).run(topology, &self.probed_masters).await;
    }

    /// Pairs each server's circuit breaker status with that server's part of `report`.
    pub fn health_by_server<'a>(&self, report: &'a HealthReport) -> Vec<(ServerStatus, &'a HealthReport)> {
        let servers = self.health.servers().into_iter();
        servers.filter_map(|server| report.for_server(&server.server).map(|report| (server, report))).collect()
    }

    /// Like [`Self::health_report`], but first refreshes server details older than `health.check_interval`.
    pub async fn fresh_health_report(&self) -> HealthReport {
        match self.probed_masters.get() {
            Some(list) => {
                let details = list.masters.iter().map(|(_, health)| health.refresh_details(self.shared.now()));
                tokio::join!(join_all(details), self.refresh_votes());
            }
            None => self.health.refresh_details(self.shared.now()).await,
        }
        self.health_report()
    }

    /// On a quorum, checks which masters can vote, so that the next report is current.
    pub async fn refresh_votes(&self) {
        if self.probed_masters.get().is_some_and(|list| list.distribution == LockDistribution::Quorum) {
            self.probed_masters.votes().refresh(self.shared.now()).await;
        }
    }

    /// Logs a circuit breaker change and queues an event, which is published once the upstream is reachable.
    pub fn on_breaker_change(&self, change: &BreakerChange) {
        let BreakerChange { server, state, last_failure: why } = change;
        let state = state.name();
        tracing::info!(upstream = %server, state, %why, "the circuit breaker changed state");
        let at_ms = self.shared.clock.steady_unix_ms();
        self.shared.events.emit_system_event(&SystemEvent::Breaker { upstream: server, state, reason: why }, at_ms);
    }

    /// Builds the `LOCK.HEALTH` reply.
    pub(crate) async fn health_reply(&self) -> LockReply {
        let report = self.fresh_health_report().await;
        let mut fields = score_fields(&report);
        let (mode, servers) = (self.shared.settings.lock_keys.general_mode(), self.health_by_server(&report));
        fields.extend([("mode", bulk(mode.name())), ("node", bulk(self.shared.store.node()))]);
        fields.extend(measurement_fields(&report));
        fields.push(("upstreams", array(servers.iter().map(|(server, report)| server_reply(server, report)))));
        LockReply::Map(fields)
    }

    fn incompatibility_reason(&self) -> Option<String> {
        self.shared.compatibility.incompatibility().map(|incompatibility| incompatibility.to_string())
    }

    /// Checks which quorum `masters` can vote, each time a health report asks. Runs until dropped. `addresses[i]` belongs to `masters[i]`.
    pub async fn check_votes<C: Caller>(&self, masters: &[C], addresses: &[String], db: Db) {
        let checks = self.probed_masters.votes();
        loop {
            checks.requested().await;
            let started = self.shared.now();
            let votes = self.shared.store.client_keys().eligibility(masters, db).await;
            let problems =
                addresses.iter().zip(votes).filter_map(|(address, vote)| Some((address.clone(), problem(vote)?)));
            checks.publish(problems.collect(), started);
        }
    }
}

fn server_reply(server: &ServerStatus, report: &HealthReport) -> LockReply {
    let mut fields = vec![
        ("upstream", bulk(&server.server)),
        ("breaker", bulk(server.state.name())),
        ("failures", integer(server.failures)),
        ("openings", integer(server.openings)),
    ];
    fields.extend(score_fields(report));
    fields.extend(measurement_fields(report));
    LockReply::Map(fields)
}

fn score_fields(report: &HealthReport) -> Vec<(&'static str, LockReply)> {
    let reasons = report.reasons.iter().map(|HealthReason { code, penalty: costs, message: says }| {
        LockReply::Map(vec![("code", bulk(code)), ("costs", integer(u64::from(*costs))), ("says", bulk(says))])
    });
    vec![
        ("status", bulk(report.status.name())),
        ("health_score", integer(u64::from(report.score))),
        ("reasons", array(reasons)),
    ]
}

fn measurement_fields(report: &HealthReport) -> Vec<(&'static str, LockReply)> {
    let details = report.details.as_ref().map(|(_, details)| details);
    let number = |number: Option<u64>| number.map_or(LockReply::Nil, integer);
    let optional_text = |text: Option<&str>| text.map_or(LockReply::Nil, bulk);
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

fn problem(vote: Eligibility) -> Option<VoteProblem> {
    match vote {
        Eligibility::Guarded { left_ms, new_run } => Some(VoteProblem::Guarded { left_ms, is_new: new_run.is_some() }),
        // Not a problem: if the upstream URL has no credentials, locks are acquired with the clients' credentials.
        Eligibility::Refusing(line) if ErrorKind::of(line.as_bytes()) == ErrorKind::Unauthenticated => None,
        Eligibility::Refusing(line) => Some(VoteProblem::Refusing(line)),
        // The health probe of each master reports whether it answers.
        Eligibility::Eligible | Eligibility::Unresponsive => None,
    }
}
