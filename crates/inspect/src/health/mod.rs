//! `LOCK.HEALTH`, upstream health reports and webhook alerts.

mod permissions;
mod readiness;
mod webhook;

pub use webhook::{run_event_webhook, run_health_alerts};

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::domain::Db;
use lockgate_core::recovery::{Eviction, Unprotected};
use lockgate_health::{
    Health, HealthProber, HealthReason, HealthReport, MultiMasterMode, ProbedMasters, QuorumVoteProblem,
    UnprotectedLocks, combine_master_reports,
};
use lockgate_libraries::detection::DetectionTable;
use lockgate_node::Node;
use lockgate_node::reply::{LockReply, array, bulk, integer};
use lockgate_recovery::{RecoveryState, RecoveryStatus};
use lockgate_store::ErrorKind;
use lockgate_store::quorum::VoteEligibility;
use lockgate_telemetry::events::SystemEvent;
use lockgate_tls::effective_validity_per_file;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::confirmation::{MasterConfirmation, MasterUnconfirmed};
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::router::Router;
use lockgate_upstream::servers::{BreakerChange, ServerStatus, Servers};
use lockgate_upstream::topology::Topology;

use permissions::PermissionCheck;

const START_SETTLE_TIME: Duration = Duration::from_millis(500);

/// Combines the probes of the upstream's servers into health reports.
pub struct UpstreamHealth {
    node: Arc<Node>,
    monitor: Health,
    probed_masters: ProbedMasters,
    permissions: PermissionCheck,
    master_confirmation: Arc<MasterConfirmation>,
    recovery: Arc<RecoveryState>,
    detection_table: Arc<DetectionTable>,
}

impl UpstreamHealth {
    pub(crate) fn new(
        node: Arc<Node>,
        master_confirmation: Arc<MasterConfirmation>,
        recovery: Arc<RecoveryState>,
        detection_table: Arc<DetectionTable>,
    ) -> Self {
        UpstreamHealth {
            monitor: Health::new(node.settings.health_limits.clone()),
            node,
            probed_masters: ProbedMasters::default(),
            permissions: PermissionCheck::default(),
            master_confirmation,
            recovery,
            detection_table,
        }
    }

    pub fn monitor(&self) -> &Health {
        &self.monitor
    }

    /// The health of the upstream, of this node's certificates and of its locks' protection.
    pub fn health_report(&self) -> HealthReport {
        let now_s = (self.node.clock.now_unix_ms() / 1000).cast_signed();
        let node_count = self.node.membership.roster().peers().len() + 1;
        let upstream = self.upstream_report();
        let eviction = upstream.eviction();
        let rejects_messages = self.node.membership.roster().rejects_messages(self.node.clock.now());
        upstream
            .with_eviction_stop(self.node.settings.stops_grants_for(eviction))
            .with_rejected_messages(rejects_messages)
            .with_confirmation(&self.master_confirmation.report())
            .with_certificate_reasons(&effective_validity_per_file(&self.monitor.certificate_validity(), now_s), now_s)
            .with_unprotected_locks(&self.unprotected_locks(&self.recovery.status(), eviction))
            .with_missing_capabilities(&self.node.store.capabilities().missing())
            .with_permission_problem(self.permissions.problem())
            .with_node_count(node_count)
            .with_start_wait(self.start_wait())
            .with_guard_problems(self.recovery.guard_problems())
            .with_detection_problems(&self.detection_table.problems(self.node.clock.now()))
    }

    fn start_wait(&self) -> Option<String> {
        let wait = self.recovery.start_waits()?.longest()?;
        Some(format!(
            "this node has just started, and grants no lock for another {:.1} s, because {} may have lost the locks of earlier \
             nodes; failover.grace sets the time",
            wait.until.saturating_duration_since(tokio::time::Instant::now()).as_secs_f64(),
            wait.address
        ))
    }

    /// Waits for a start wait that is about to end. Otherwise a probe would fail, and the node would stay unready until the next probe.
    async fn settle_start(&self) {
        if let Some(start_waits) = self.recovery.start_waits() {
            start_waits.settle(START_SETTLE_TIME).await;
        }
    }

    pub(crate) fn unprotected_locks(&self, status: &RecoveryStatus, eviction: Eviction) -> UnprotectedLocks {
        let searches_leases = self.node.store.leases().is_recording();
        let unsearched_leases = if searches_leases { self.node.membership.roster().unsearched_leases() } else { 0 };
        let refusal = status.refusal.clone().or_else(|| self.permissions.recovery_lacks().filter(|_| searches_leases));
        let refused = if refusal.is_some() { status.protected_locks } else { status.denied_locks };
        let evictable =
            if eviction == Eviction::Impossible { 0 } else { status.protected_locks.saturating_sub(refused) };
        UnprotectedLocks {
            over_memory: status.unprotected[Unprotected::Memory],
            oversized: status.unprotected[Unprotected::Size],
            of_other_type: status.unprotected[Unprotected::Type],
            left_out_by_rule: status.unprotected[Unprotected::Rule],
            // No lock is counted twice.
            uncopied: status.uncopied_locks.saturating_sub(refused + evictable),
            evictable,
            too_old_nodes: self.node.membership.too_old_peers(),
            of_lost_nodes: self
                .recovery
                .count_leases_of_lost_nodes(self.node.clock.now_unix_ms())
                .saturating_add(unsearched_leases),
            refused: status.unprotected[Unprotected::Unreadable] + refused,
            refusal,
        }
    }

    /// Reports the upstream's health from cached data. Also keeps the cached `INFO` data refreshed for the next minute.
    pub fn upstream_report(&self) -> HealthReport {
        let now = self.node.clock.now();
        let Some(list) = self.probed_masters.health_list() else {
            self.monitor.request_info_poll(now);
            return self.monitor.report(self.unusable_reason(), now);
        };
        let servers = self.monitor.server_statuses();
        let masters = list.masters.iter().map(|(address, health)| {
            health.request_info_poll(now);
            let server = servers.iter().find(|server| server.server == *address);
            (address.clone(), health.report(server.and_then(|server| server.login_rejection.clone()), now))
        });
        let votes = self.probed_masters.vote_checks();
        votes.request_if_stale(self.monitor.thresholds().check_interval_ms, now);
        let masters = masters.collect();
        let problems = votes.latest_problems(now);
        combine_master_reports(list.mode, masters, &problems, self.incompatibility_reason(), self.monitor.pool_usage())
    }

    /// Why the upstream cannot grant locks although it replies. Applies to an upstream with a single master.
    fn unusable_reason(&self) -> Option<String> {
        self.incompatibility_reason()
            .or_else(|| self.monitor.server_statuses().into_iter().find_map(|server| server.login_rejection))
    }

    /// Why this node acknowledges no leases although the master replies. Applies to an upstream with a single master.
    fn unconfirmed_reason(&self) -> Option<String> {
        let is_cut_off = !self.master_confirmation.report().cut_off_masters.is_empty();
        is_cut_off.then(|| MasterUnconfirmed.to_string())
    }

    /// Whether the upstream is a cluster or a quorum.
    pub fn has_several_masters(&self) -> bool {
        self.probed_masters.health_list().is_some()
    }

    /// Probes the masters of a cluster or a quorum until dropped.
    pub async fn probe_masters(&self, topology: &Topology, link_settings: LinkSettings, servers: Servers) {
        let thresholds = self.monitor.thresholds().clone();
        let clock = self.node.clock.clone();
        let prober = HealthProber { thresholds, link_settings, servers, clock: Box::new(move || clock.now()) };
        Rc::new(prober).run(topology, &self.probed_masters).await;
    }

    /// Pairs each server's circuit breaker status with that server's part of `report`.
    pub fn health_by_server<'a>(&self, report: &'a HealthReport) -> Vec<(ServerStatus, &'a HealthReport)> {
        let servers = self.monitor.server_statuses().into_iter();
        servers.filter_map(|server| report.for_server(&server.server).map(|report| (server, report))).collect()
    }

    /// Like [`Self::health_report`], but first refreshes what is older than `health.check_interval`.
    pub async fn fresh_health_report(&self) -> HealthReport {
        let start = async {
            // A node whose upstream is down cannot check its masters.
            if self.upstream_report().reasons.iter().all(|reason| reason.code != "away") {
                self.settle_start().await;
            }
        };
        tokio::join!(self.refresh_server_details(), self.refresh_permissions(), start);
        self.health_report()
    }

    async fn refresh_server_details(&self) {
        match self.probed_masters.health_list() {
            Some(list) => {
                let details = list.masters.iter().map(|(_, health)| health.refresh_server_info(self.node.clock.now()));
                tokio::join!(join_all(details), self.refresh_quorum_votes());
            }
            None => self.monitor.refresh_server_info(self.node.clock.now()).await,
        }
    }

    /// Tests the permissions of the URL's user, unless the last test is recent or the upstream is unreachable.
    pub(crate) async fn refresh_permissions(&self) {
        if self.upstream_report().reasons.iter().all(|reason| reason.code != "away") {
            self.permissions.refresh(self.monitor.thresholds().check_interval_ms, self.node.clock.now()).await;
        }
    }

    /// Tests the permissions of the URL's user each time a health report asks. Runs until dropped.
    pub async fn run_permission_checks(&self, router: &Rc<Router>) {
        self.permissions.run(router, self.node.settings.required_replicas).await;
    }

    /// On a quorum, checks which masters can vote, so that the next report is current.
    pub async fn refresh_quorum_votes(&self) {
        if self.probed_masters.health_list().is_some_and(|list| list.mode == MultiMasterMode::Quorum) {
            self.probed_masters.vote_checks().refresh(self.node.clock.now()).await;
        }
    }

    /// Logs a circuit breaker change and queues an event, which is published once the upstream is reachable.
    pub fn on_breaker_change(&self, change: &BreakerChange) {
        let BreakerChange { server, state, last_failure: why } = change;
        let state = state.name();
        tracing::info!(upstream = %server, state, %why, "the circuit breaker changed state");
        let at_ms = self.node.clock.steady_unix_ms();
        self.node.events.emit_system_event(&SystemEvent::Breaker { upstream: server, state, reason: why }, at_ms);
    }

    /// Builds the `LOCK.HEALTH` reply.
    pub async fn health_reply(&self, router: Option<&Rc<Router>>) -> LockReply {
        let test = async { self.tested_grant_obstacle(router?).await };
        let (report, tested) = tokio::join!(self.fresh_health_report(), test);
        let obstacle = self.known_grant_obstacle(&report).or(tested);
        let mut fields = health_score_fields(&report);
        let mode = self.node.settings.lock_keys.global_mode();
        let servers = self.health_by_server(&report);
        fields.extend([("mode", bulk(mode.name())), ("node", bulk(self.node.store.node()))]);
        fields.extend(health_metric_fields(&report));
        fields.push(("upstreams", array(servers.iter().map(|(server, report)| server_health_reply(server, report)))));
        fields.push(("unprotected_locks", integer(report.unprotected_locks)));
        fields.push(("grant_obstacle", obstacle.map_or(LockReply::Nil, bulk)));
        LockReply::Map(fields)
    }

    fn incompatibility_reason(&self) -> Option<String> {
        self.node.compatibility.incompatibility().map(|incompatibility| incompatibility.to_string())
    }

    /// Checks which quorum `masters` can vote, each time a health report asks. Runs until dropped. `addresses[i]` belongs to `masters[i]`.
    pub async fn run_quorum_vote_checks(&self, masters: &[LinkCaller], addresses: &[String], db: Db) {
        let checks = self.probed_masters.vote_checks();
        loop {
            checks.wait_for_request().await;
            let started = self.node.clock.now();
            let votes = self.node.store.quorum_commands().check_vote_eligibility(masters, db).await;
            let problems = addresses
                .iter()
                .zip(votes)
                .filter_map(|(address, vote)| Some((address.clone(), to_vote_problem(vote)?)));
            checks.publish_result(problems.collect(), started);
        }
    }
}

fn server_health_reply(server: &ServerStatus, report: &HealthReport) -> LockReply {
    let mut fields = vec![
        ("upstream", bulk(&server.server)),
        ("breaker", bulk(server.breaker_state.name())),
        ("failures", integer(server.failures)),
        ("openings", integer(server.breaker_open_count)),
    ];
    fields.extend(health_score_fields(report));
    fields.extend(health_metric_fields(report));
    fields.push(("unreachable_ms", report.unreachable_ms.map_or(LockReply::Nil, integer)));
    LockReply::Map(fields)
}

fn health_score_fields(report: &HealthReport) -> Vec<(&'static str, LockReply)> {
    let reasons = report.reasons.iter().map(|HealthReason { code, penalty: costs, message: says }| {
        LockReply::Map(vec![("code", bulk(code)), ("costs", integer(u64::from(*costs))), ("says", bulk(says))])
    });
    vec![
        ("status", bulk(report.status.name())),
        ("health_score", integer(u64::from(report.score))),
        ("reasons", array(reasons)),
    ]
}

fn health_metric_fields(report: &HealthReport) -> Vec<(&'static str, LockReply)> {
    let details = report.server_info.as_ref().map(|(_, details)| details);
    let number = |number: Option<u64>| number.map_or(LockReply::Nil, integer);
    let optional_text = |text: Option<&str>| text.map_or(LockReply::Nil, bulk);
    vec![
        ("round_trip_ms", report.round_trip_ms.map_or(LockReply::Nil, LockReply::Double)),
        ("told_ago", number(report.server_info.as_ref().map(|(age_ms, _)| *age_ms))),
        ("server", optional_text(details.map(|details| details.name_and_version.as_str()))),
        ("role", optional_text(details.map(|details| details.role.as_str()))),
        ("replicas", number(details.map(|details| details.replicas))),
        ("memory_used", number(details.map(|details| details.memory_used_bytes))),
        ("memory_max", number(details.map(|details| details.memory_max_bytes))),
        ("append_only_file", optional_text(details.map(|details| details.aof_status()))),
        ("snapshot", optional_text(details.map(|details| details.snapshot_status()))),
        ("slow_commands", number(report.slow_command_count)),
    ]
}

fn to_vote_problem(vote: VoteEligibility) -> Option<QuorumVoteProblem> {
    match vote {
        VoteEligibility::Guarded { left_ms, run_id_if_new_master } => {
            Some(QuorumVoteProblem::Guarded { left_ms, is_new: run_id_if_new_master.is_some() })
        }
        // Not a problem: if the upstream URL has no credentials, locks are acquired with the clients' credentials.
        VoteEligibility::Refusing(line) if ErrorKind::from_line(line.as_bytes()) == ErrorKind::Unauthenticated => None,
        VoteEligibility::Refusing(line) => Some(QuorumVoteProblem::Refusing(line)),
        // The health probe of each master reports whether it answers.
        VoteEligibility::Eligible | VoteEligibility::Unresponsive => None,
    }
}
