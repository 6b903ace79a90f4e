//! `LOCK.HEALTH`, upstream health reports and webhook alerts.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::post::post;
use super::{Coordinator, LockReply, integer};
use crate::events::Notice;
use crate::health::webhook::{self, Webhook};
use crate::health::{Alerts, Health, HealthReason, LockSharing, Prober, Report, combine};
use crate::observe::seldom::Seldom;
use crate::tls::deciding_periods;
use crate::upstream::links::LinkSettings;
use crate::upstream::servers::{BreakerChange, ServerStanding, Servers};
use crate::upstream::topology::Topology;

impl Coordinator {
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// The health of the upstream and of this node's certificates.
    pub fn health_report(&self) -> Report {
        let now_s = (self.unix_ms() / 1000).cast_signed();
        self.upstream_report().with_certificates(&deciding_periods(&self.health.validity_periods(), now_s), now_s)
    }

    /// The upstream's health from cached data. Also keeps the server's details refreshed for the next minute.
    pub fn upstream_report(&self) -> Report {
        let now = self.now();
        let Some(list) = self.probed.get() else {
            self.health.is_asked_for(now);
            return self.health.report(self.why_unusable(), now);
        };
        let servers = self.health.servers();
        let masters = list.masters.iter().map(|(address, health)| {
            health.is_asked_for(now);
            let server = servers.iter().find(|server| server.server == *address);
            (address.clone(), health.report(server.and_then(|server| server.rejection.clone()), now))
        });
        self.probed.votes().request_if_older(self.health.limits().check_interval_ms, now);
        combine(list.sharing, masters.collect(), &self.probed.votes().problems(now), self.misfit(), self.health.pool())
    }

    /// Why a single master cannot grant locks although it replies.
    pub fn why_unusable(&self) -> Option<String> {
        self.misfit().or_else(|| self.health.servers().into_iter().find_map(|server| server.rejection))
    }

    /// Whether the upstream is a cluster or a quorum.
    pub fn has_several_masters(&self) -> bool {
        self.probed.get().is_some()
    }

    /// Probes the masters of a cluster or a quorum until dropped.
    pub async fn probe_masters(self: &Arc<Self>, topology: &Topology, settings: LinkSettings, servers: Servers) {
        let (limits, clock) = (self.health.limits().clone(), self.clone());
        let prober = Prober { limits, settings, servers, now: Box::new(move || clock.now()) };
        Rc::new(prober).run(topology, &self.probed).await;
    }

    /// Each server's circuit breaker, with its part of `report`.
    pub fn by_server<'a>(&self, report: &'a Report) -> Vec<(ServerStanding, &'a Report)> {
        let servers = self.health.servers().into_iter();
        servers.filter_map(|server| report.for_server(&server.server).map(|report| (server, report))).collect()
    }

    /// Like [`Self::health_report`], but first refreshes server details older than `health.check_interval`.
    pub async fn fresh_health_report(&self) -> Report {
        match self.probed.get() {
            Some(list) => {
                let details = join_all(list.masters.iter().map(|(_, health)| health.is_fresh(self.now())));
                tokio::join!(details, self.refresh_votes());
            }
            None => self.health.is_fresh(self.now()).await,
        }
        self.health_report()
    }

    /// On a quorum, checks which masters can vote, so that the next report is current.
    pub async fn refresh_votes(&self) {
        if self.probed.get().is_some_and(|list| list.sharing == LockSharing::Quorum) {
            self.probed.votes().refresh(self.now()).await;
        }
    }

    /// Logs a circuit breaker change and queues an event, which is published once the upstream is reachable.
    pub fn breaker_changes(&self, change: &BreakerChange) {
        let BreakerChange { server, state, why } = change;
        let state = state.name();
        tracing::info!(upstream = %server, state, %why, "the circuit breaker changed state");
        let at_ms = self.unix_us_at(self.now()) / 1000;
        self.events.tells(&Notice::Breaker { upstream: server, state, why }, at_ms);
    }

    /// `LOCK.HEALTH`
    pub(super) async fn tell_health(&self) -> LockReply {
        let report = self.fresh_health_report().await;
        let mut fields = score_fields(&report);
        fields.extend([("mode", text(self.mode().name())), ("node", text(self.store.node()))]);
        fields.extend(measurement_fields(&report));
        let servers = self.by_server(&report).iter().map(|(server, report)| server_reply(server, report)).collect();
        fields.push(("upstreams", LockReply::Array(servers)));
        LockReply::Map(fields)
    }

    /// Posts an alert to `webhook` on every lasting health change, until dropped.
    pub(super) async fn tell_of_health(self: Arc<Self>, webhook: Webhook) {
        static UNTOLD: Seldom = Seldom::new();
        self.health.is_always_wanted();
        let every = Duration::from_millis(self.health.limits().check_interval_ms.max(1));
        let mut alerts = Alerts::default();
        loop {
            tokio::time::sleep(every).await;
            self.refresh_votes().await;
            let Some(alert) = alerts.look(&self.health_report(), self.health.limits()) else { continue };
            let at_ms = self.unix_us_at(self.now()) / 1000;
            if let Err(why) = post(&webhook, &webhook::told(&alert, self.store.node(), at_ms).to_string()).await {
                alerts.was_not_told(&alert);
                if let Some(times) = UNTOLD.happened() {
                    tracing::warn!(%why, times, "could not deliver an alert to health.webhook; retrying");
                }
            }
        }
    }
}

fn server_reply(server: &ServerStanding, report: &Report) -> LockReply {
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

fn score_fields(report: &Report) -> Vec<(&'static str, LockReply)> {
    let reasons = report.reasons.iter().map(|HealthReason { code, costs, says }| {
        LockReply::Map(vec![("code", text(code)), ("costs", integer(u64::from(*costs))), ("says", text(says))])
    });
    vec![
        ("status", text(report.status.name())),
        ("health_score", integer(u64::from(report.score))),
        ("reasons", LockReply::Array(reasons.collect())),
    ]
}

fn measurement_fields(report: &Report) -> Vec<(&'static str, LockReply)> {
    let details = report.details.as_ref().map(|(_, details)| details);
    let number = |number: Option<u64>| number.map_or(LockReply::Nil, integer);
    let word = |word: Option<&str>| word.map_or(LockReply::Nil, text);
    vec![
        ("round_trip_ms", report.round_trip_ms.map_or(LockReply::Nil, LockReply::Double)),
        ("told_ago", number(report.details.as_ref().map(|(age_ms, _)| *age_ms))),
        ("server", word(details.map(|details| details.server.as_str()))),
        ("role", word(details.map(|details| details.role.as_str()))),
        ("replicas", number(details.map(|details| details.replicas))),
        ("memory_used", number(details.map(|details| details.memory_used))),
        ("memory_max", number(details.map(|details| details.memory_max))),
        ("append_only_file", word(details.map(|details| details.append_only_file()))),
        ("snapshot", word(details.map(|details| details.snapshot()))),
        ("slow_commands", number(report.slow_commands)),
    ]
}

fn text(text: &str) -> LockReply {
    LockReply::Bulk(text.as_bytes().to_vec())
}
