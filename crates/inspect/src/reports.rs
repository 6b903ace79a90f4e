//! The reports on this node as a whole: metrics, `LOCK.STATS`, `LOCK.NODES` and the `# Lockgate` section of `INFO`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::stats::{ShadowCounts, ShadowModeEstimator};
use lockgate_config::Mode;
use lockgate_core::domain::FastSet;
use lockgate_health::UnprotectedLocks;
use lockgate_libraries::detection::DetectionTable;
use lockgate_libraries::fair::{FairStatus, FairTable};
use lockgate_locks::holds::{Holds, KeepaliveRegistry};
use lockgate_node::Node;
use lockgate_node::peers::{DATA_FORMAT_VERSION, Peer};
use lockgate_node::reply::{LockReply, array, bulk, integer};
use lockgate_recovery::{RecoveryState, RecoveryStatus};
use lockgate_telemetry::events::LockCallOutcome;

use crate::health::UpstreamHealth;
use crate::history::HistoryLog;
use crate::local_status::LocalStatus;
use crate::logic::Counts;
use crate::query::{LocalWaiters, VisibleNames};
use crate::stats::{DurationHistogram, DurationMetric, GrantCounts, GrantCountsByName, LatencySummary, LockStats};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const LISTED_FAMILIES_MAX: usize = 100;

/// A snapshot of this node's metrics. Counters are totals since the node started.
#[derive(Debug, Clone, PartialEq)]
pub struct Metrics {
    pub requests: u64,
    pub requests_by_outcome: [(&'static str, u64); 5],
    /// New shared and counted holds.
    pub group_grants_by_mode: [(&'static str, u64); 2],
    /// Freezes in force, in all databases.
    pub freezes: u64,
    pub expired_leases: u64,
    /// Holds that were released or transferred.
    pub released_holds: u64,
    /// `SET NX` calls that were forwarded because they could not be queued.
    pub set_nx_fallbacks: u64,
    pub deadlocks: u64,
    pub queue_depth: u64,
    /// The longest wait of any queue's first waiter.
    pub longest_wait_ms: u64,
    /// Locks granted by this node that are still held, as far as it knows.
    pub active_locks: u64,
    /// Grants that are missing from `active_locks`, because the table of holds was full.
    pub untracked_holds: u64,
    /// Events that were dropped because `history.memory` was full.
    pub history_events_dropped: u64,
    /// The number of KEEPALIVE and EPHEMERAL locks that this node renews.
    pub renewed_locks: u64,
    /// Live nodes, including this one.
    pub live_nodes: u64,
    /// Nodes that recently went silent without shutting down.
    pub nodes_lost: u64,
    pub global_rule_mode: Mode,
    pub shadow_estimates: ShadowCounts,
    pub events_dropped: u64,
    /// `LOCK.*` calls refused for lack of permissions.
    pub denied_calls: u64,
    /// Locks are refused because the audit log cannot be written.
    pub is_audit_blocked: bool,
    pub health_score: u64,
    pub fair: FairStatus,
    pub recovery: RecoveryStatus,
    /// `failover.memory`.
    pub recovery_bytes_max: u64,
    pub unprotected_locks: UnprotectedLocks,
    /// Time from a client's first attempt to its grant.
    pub acquire_latency: DurationHistogram,
    /// Waits, granted or not.
    pub wait_time: DurationHistogram,
    /// Time from a grant to the end of its hold.
    pub hold_time: DurationHistogram,
    /// Time from a release to the next waiter's grant.
    pub hand_over_latency: DurationHistogram,
    /// By the label of the family.
    pub profile: BTreeMap<String, Counts>,
}

/// Builds metrics and status replies from the statistics of all components.
pub struct NodeReports<'a> {
    pub node: &'a Node,
    pub local_waiters: &'a LocalWaiters,
    pub keepalives: &'a KeepaliveRegistry,
    pub holds: &'a Holds,
    pub history: &'a HistoryLog,
    pub stats: &'a LockStats,
    pub profile: &'a crate::stats::Profile,
    pub fair_table: &'a FairTable,
    pub detection_table: &'a DetectionTable,
    pub recovery: &'a RecoveryState,
    pub status: &'a LocalStatus,
    pub shadow: &'a ShadowModeEstimator,
    pub upstream_health: &'a UpstreamHealth,
}

impl NodeReports<'_> {
    pub fn metrics(&self) -> Metrics {
        let NodeReports { node, keepalives, holds, stats, .. } = self;
        let Node { clock, settings, events, membership, .. } = node;
        let counts = stats.counters.sum();
        let now = clock.now();
        let ends = |end: LockCallOutcome| counts.outcomes[end as usize];
        let peers = membership.roster().peers().len();
        let nodes_lost = membership.roster().dead_peer_count(now);
        let recovery = self.recovery.status();
        let health = self.upstream_health.health_report();
        let fair = self.fair_table.status();
        let (queue_depth, longest_wait_ms) = self.local_waiters.totals();
        let rule_of = |name: &[u8]| {
            settings.lock_keys.read(|rules| rules.all_matching(name).next().map(|rule| rule.name.clone()))
        };
        Metrics {
            profile: self.profile.counts_by_label(rule_of),
            requests: counts.requests,
            requests_by_outcome: [
                ("granted", ends(LockCallOutcome::Granted)),
                ("refused", ends(LockCallOutcome::Refused)),
                ("timeout", ends(LockCallOutcome::TimedOut)),
                ("cancelled", ends(LockCallOutcome::Cancelled)),
                ("failed", ends(LockCallOutcome::Failed)),
            ],
            group_grants_by_mode: [("shared", &stats.shared_grant_count), ("counted", &stats.counted_grant_count)]
                .map(|(mode, count)| (mode, count.load(Ordering::Relaxed))),
            freezes: self.node.store.freezes().active().len() as u64,
            expired_leases: counts.expired_leases,
            released_holds: holds.released_hold_count(),
            set_nx_fallbacks: stats.set_nx_fallbacks.occurrence_count(),
            deadlocks: stats.deadlock_count.load(Ordering::Relaxed),
            queue_depth,
            longest_wait_ms,
            active_locks: holds.table().count_live_holds(now) as u64,
            untracked_holds: holds.table().untracked_count(),
            history_events_dropped: self.history.dropped_count(),
            renewed_locks: keepalives.lock_count() as u64,
            live_nodes: peers as u64 + 1,
            nodes_lost: nodes_lost as u64,
            global_rule_mode: settings.lock_keys.global_mode(),
            shadow_estimates: ShadowCounts::sum(self.shadow.estimates().0.values()),
            events_dropped: events.dropped_count(),
            denied_calls: stats.denied_count.load(Ordering::Relaxed),
            is_audit_blocked: self.node.events.is_audit_blocked(),
            health_score: u64::from(health.score),
            unprotected_locks: self.upstream_health.unprotected_locks(&recovery, health.eviction()),
            fair: FairStatus { bytes: fair.bytes + self.detection_table.size_bytes() as u64, ..fair },
            recovery,
            recovery_bytes_max: settings.failover.memory_bytes,
            acquire_latency: counts.duration_histogram(DurationMetric::Acquisition),
            wait_time: counts.duration_histogram(DurationMetric::Wait),
            hold_time: counts.duration_histogram(DurationMetric::Hold),
            hand_over_latency: counts.duration_histogram(DurationMetric::HandOver),
        }
    }

    /// The key patterns that `LOCK.STATS` can show.
    pub fn stats_patterns(&self) -> Vec<Vec<u8>> {
        let rules = self.rule_names().into_iter().map(|name| name.as_bytes().to_vec());
        rules
            .chain(self.detection_table.list_families(usize::MAX).into_iter().map(|family| family.pattern.glob))
            .collect()
    }

    fn rule_names(&self) -> Vec<Arc<str>> {
        self.node.settings.lock_keys.read(|rules| rules.all().map(|rule| rule.name.clone()).collect())
    }

    /// Builds the `LOCK.STATS` reply for `user`. A user who may not read all keys sees no other user's name.
    pub fn stats_reply(&self, visible: &VisibleNames, user: &[u8]) -> LockReply {
        let NodeReports { node, keepalives, holds, stats, .. } = self;
        let Node { clock, settings, store, .. } = node;
        let mut counts = stats.counters.sum();
        holds.stream().preview(None, |event, _| counts.record_wait_event(event));
        let recovery = self.recovery.status();
        let health = self.upstream_health.health_report();
        let mut families =
            self.detection_table.list_families(if visible.is_all() { LISTED_FAMILIES_MAX } else { usize::MAX });
        families.retain(|family| visible.has_pattern(&family.pattern.glob));
        families.truncate(LISTED_FAMILIES_MAX);
        let mut rules = sorted_grant_counts(&counts.grants_by_rule);
        // Also list rules that no call has matched, since their pattern may be wrong.
        let all = self.rule_names();
        let mut listed: FastSet<&[u8]> = rules.iter().map(|(name, _)| *name).collect();
        let unmatched = all.iter().map(|name| name.as_bytes()).filter(|name| listed.insert(name));
        rules.extend(unmatched.map(|name| (name, GrantCounts::default())));
        rules.retain(|(name, _)| visible.has_pattern(name));
        let mut roles = sorted_grant_counts(&counts.grants_by_user);
        roles.retain(|(name, _)| visible.is_all() || *name == user);
        let ends = |end: LockCallOutcome| integer(counts.outcomes[end as usize]);
        LockReply::Map(vec![
            ("node", bulk(store.node())),
            ("mode", bulk(settings.lock_keys.global_mode().name())),
            ("version", bulk(VERSION)),
            ("uptime", integer(clock.now().0 / 1_000_000)),
            ("memory", resident_bytes().map_or(LockReply::Nil, integer)),
            ("active_locks", integer(holds.table().count_live_holds(clock.now()) as u64)),
            ("total_requests", integer(counts.requests)),
            ("successful_acquires", ends(LockCallOutcome::Granted)),
            ("refused", ends(LockCallOutcome::Refused)),
            ("timeouts", ends(LockCallOutcome::TimedOut)),
            ("cancelled", ends(LockCallOutcome::Cancelled)),
            ("failed", ends(LockCallOutcome::Failed)),
            ("expired", integer(counts.expired_leases)),
            ("holds", integer(holds.started_hold_count())),
            ("released", integer(holds.released_hold_count())),
            ("fallbacks", integer(stats.set_nx_fallbacks.occurrence_count())),
            ("deadlocks", integer(stats.deadlock_count.load(Ordering::Relaxed))),
            ("health_score", integer(u64::from(health.score))),
            ("queue_depth", integer(self.local_waiters.totals().0)),
            ("bound_locks", integer(keepalives.lock_count() as u64)),
            ("wait_ms", latency_reply(counts.latency_summary(DurationMetric::Wait))),
            ("hold_ms", latency_reply(counts.latency_summary(DurationMetric::Hold))),
            ("hand_over_ms", latency_reply(counts.latency_summary(DurationMetric::HandOver))),
            ("rules", grant_counts_reply("match", &rules)),
            ("roles", grant_counts_reply("role", &roles)),
            ("shadow", self.shadow_reply(visible)),
            ("reclaimed", integer(recovery.restored)),
            ("reclaim_conflicts", integer(recovery.conflicts)),
            ("detected_families", array(families.iter().map(|family| bulk(&family.pattern.glob)))),
            ("detected_family_count", integer(self.detection_table.family_count() as u64)),
            ("now", integer(clock.now_unix_ms())),
            ("lost_nodes", self.lost_nodes_reply()),
        ])
    }

    fn lost_nodes_reply(&self) -> LockReply {
        let Node { clock, membership, .. } = self.node;
        array(
            membership
                .roster()
                .dead_peers(clock.now())
                .map(|(id, at)| LockReply::Map(vec![("id", bulk(&**id)), ("lost_at", integer(clock.unix_ms_at(*at)))])),
        )
    }

    /// The shadow mode estimates, in total and by rule.
    fn shadow_reply(&self, visible: &VisibleNames) -> LockReply {
        let (by_rule, waited) = self.shadow.estimates();
        let fields = |counts: &ShadowCounts| counts.named_counts().map(|(name, count)| (name, integer(count))).to_vec();
        let rule_reply =
            |(rule, counts): (&Arc<str>, _)| LockReply::Map([vec![("match", bulk(&**rule))], fields(counts)].concat());
        let mut totals = fields(&ShadowCounts::sum(by_rule.values()));
        let rules = by_rule.iter().filter(|(rule, _)| visible.has_pattern(rule.as_bytes()));
        totals.extend([("polled_ms", latency_reply(waited)), ("rules", array(rules.map(rule_reply)))]);
        LockReply::Map(totals)
    }

    /// The `# Lockgate` section of `INFO`, including its title.
    pub fn info_section(&self) -> String {
        let metrics = self.metrics();
        let health = self.upstream_health.health_report();
        let mut section = String::from("# Lockgate\r\n");
        let mut line = |name: &str, value: &dyn std::fmt::Display| {
            // Writing to a string does not fail.
            let _ = write!(section, "lockgate_{name}:{value}\r\n");
        };
        line("version", &VERSION);
        line("node", &self.node.store.node());
        line("mode", &metrics.global_rule_mode.name());
        line("uptime_in_seconds", &(self.node.clock.now().0 / 1_000_000));
        line("health", &health.status.name());
        line("health_score", &health.score);
        for (number, (server, report)) in self.upstream_health.health_by_server(&health).iter().enumerate() {
            let state = server.breaker_state.name();
            let failures = server.failures;
            let score = format!("health={},health_score={}", report.status.name(), report.score);
            line(&format!("upstream{number}"), &format!("breaker={state},failures={failures},{score}"));
        }
        line("nodes", &metrics.live_nodes);
        line("active_locks", &metrics.active_locks);
        line("queue_depth", &metrics.queue_depth);
        line("total_requests", &metrics.requests);
        for (end, count) in metrics.requests_by_outcome {
            line(&format!("requests_{end}"), &count);
        }
        line("locks_expired", &metrics.expired_leases);
        line("deadlocks", &metrics.deadlocks);
        line("fallbacks", &metrics.set_nx_fallbacks);
        line("reclaimed", &metrics.recovery.restored);
        line("reclaim_conflicts", &metrics.recovery.conflicts);
        line("unprotected_locks", &health.unprotected_locks);
        section
    }

    /// `LOCK.NODES`: one entry per live node, including this one.
    pub fn nodes_reply(&self) -> LockReply {
        let membership = &self.node.membership;
        let now = self.node.clock.now();
        let me = membership.local_node();
        let leader = membership.roster().leader(now);
        let address = me.address.clone();
        let version = VERSION.into();
        let started_at_ms = me.started_at_ms;
        let status = self.status.snapshot();
        let this = Peer {
            address,
            version,
            format_version: DATA_FORMAT_VERSION,
            started_at_ms,
            last_seen: now,
            status,
            ..Peer::default()
        };
        let mut nodes = membership.peers();
        nodes.insert(nodes.partition_point(|(id, _)| *id < me.id), (me.id.clone(), this));
        array(nodes.iter().map(|(id, node)| {
            LockReply::Map(vec![
                ("id", bulk(&**id)),
                ("address", bulk(&*node.address)),
                ("version", bulk(&*node.version)),
                ("format", integer(node.format_version)),
                ("is_leader", integer(u64::from(leader.as_ref() == Some(id)))),
                ("is_self", integer(u64::from(*id == me.id))),
                ("started_at", integer(node.started_at_ms)),
                ("last_seen", integer(now.micros_since(node.last_seen) / 1000)),
                ("waiters", integer(node.status.waiters)),
                ("locks", integer(node.status.renewed_locks)),
            ])
        }))
    }
}

fn sorted_grant_counts(shares: &GrantCountsByName) -> Vec<(&[u8], GrantCounts)> {
    let mut shares: Vec<_> = shares.iter().collect();
    shares.sort_by_key(|(name, _)| *name);
    shares
}

fn grant_counts_reply(label: &'static str, shares: &[(&[u8], GrantCounts)]) -> LockReply {
    array(shares.iter().map(|&(name, GrantCounts { requests, granted })| {
        LockReply::Map(vec![(label, bulk(name)), ("requests", integer(requests)), ("granted", integer(granted))])
    }))
}

fn latency_reply(spread: LatencySummary) -> LockReply {
    // Round to whole µs, the resolution of the measurement.
    let ms = |us: f64| LockReply::Double(us.round() / 1000.0);
    LockReply::Map(vec![
        ("count", integer(spread.count)),
        ("average", ms(spread.average_us)),
        ("p50", ms(spread.p50_us as f64)),
        ("p95", ms(spread.p95_us as f64)),
        ("p99", ms(spread.p99_us as f64)),
        ("max", ms(spread.max_us as f64)),
    ])
}

/// The process's resident memory in bytes, if `/proc` is available.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}
