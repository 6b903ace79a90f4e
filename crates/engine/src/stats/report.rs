//! The reports on this node as a whole: metrics, `LOCK.STATS`, `LOCK.NODES` and the `# Lockgate` section of `INFO`.

use std::fmt::Write;
use std::sync::Arc;

use lockgate_config::Mode;
use lockgate_store::Store;
use lockgate_telemetry::events::{CallEnd, EventHub};

use super::Stats;
use super::counters::{Buckets, CounterTotals, GrantCounts, LatencySummary, Timing};
use super::shadow::{Shadow, ShadowCounts};
use crate::call::{Admission, PlainSetNx, Shards};
use crate::clock::Clock;
use crate::deadlock::DeadlockHistory;
use crate::health::UpstreamHealth;
use crate::holds::Holds;
use crate::peers::{FORMAT, Load, Membership, Peer};
use crate::renewal::KeepaliveRegistry;
use crate::reply::{LockReply, bulk, integer};
use crate::settings::LockSettings;
use crate::shared::Shared;

/// A snapshot of this node's metrics. Counters run from its start.
#[derive(Debug, Clone, PartialEq)]
pub struct Metrics {
    /// Lock requests.
    pub requests: u64,
    /// Finished requests by outcome.
    pub outcomes: [(&'static str, u64); 5],
    /// Leases that were found expired.
    pub expired: u64,
    /// Holds that were released or transferred.
    pub released: u64,
    /// `SET NX` calls that were forwarded because they could not be queued.
    pub fallbacks: u64,
    /// Deadlocks that were broken.
    pub deadlocks: u64,
    /// Calls that are currently waiting.
    pub queue_depth: u64,
    /// The longest wait of any queue's first waiter.
    pub longest_wait_ms: u64,
    /// Locks granted by this node that are still held, as far as it knows.
    pub active_locks: u64,
    /// KEEPALIVE and EPHEMERAL locks.
    pub renewed_locks: u64,
    /// Live nodes, including this one.
    pub nodes: u64,
    /// Nodes that recently went silent without shutting down.
    pub nodes_lost: u64,
    /// The global mode.
    pub mode: Mode,
    /// The shadow mode estimates.
    pub shadow: ShadowCounts,
    /// Events dropped because the buffer was full.
    pub events_dropped: u64,
    /// `LOCK.*` calls refused for lack of permissions.
    pub denied: u64,
    /// Locks are refused because the audit log cannot be written.
    pub is_audit_blocked: bool,
    /// The health score, from 0 to 100.
    pub health_score: u64,
    /// Time from a call's arrival to its grant.
    pub acquisition: Buckets,
    /// Wait times of blocking calls, granted or not.
    pub wait: Buckets,
    /// Time from a grant to its release.
    pub hold: Buckets,
    /// Time from a release to the next waiter's grant.
    pub hand_over: Buckets,
}

/// Collects figures from the other components.
pub struct Reports {
    clock: Clock,
    settings: Arc<LockSettings>,
    store: Arc<Store>,
    shards: Arc<Shards>,
    events: Arc<EventHub>,
    keepalives: Arc<KeepaliveRegistry>,
    membership: Arc<Membership>,
    holds: Arc<Holds>,
    stats: Arc<Stats>,
    shadow: Arc<Shadow>,
    deadlock_history: Arc<DeadlockHistory>,
    upstream_health: Arc<UpstreamHealth>,
    admission: Arc<Admission>,
    plain: Arc<PlainSetNx>,
}

impl Reports {
    pub fn new(
        shared: &Shared,
        shadow: Arc<Shadow>,
        deadlock_history: Arc<DeadlockHistory>,
        upstream_health: Arc<UpstreamHealth>,
        admission: Arc<Admission>,
        plain: Arc<PlainSetNx>,
    ) -> Arc<Self> {
        let Shared { clock, settings, store, shards, events, keepalives, membership, holds, stats, .. } =
            shared.clone();
        Arc::new(Reports {
            clock,
            settings,
            store,
            shards,
            events,
            keepalives,
            membership,
            holds,
            stats,
            shadow,
            deadlock_history,
            upstream_health,
            admission,
            plain,
        })
    }

    pub fn metrics(&self) -> Metrics {
        let CounterTotals { counts, .. } = self.stats.counters().sum();
        let ends = |end: CallEnd| counts.outcomes[end as usize];
        let buckets = |span: Timing| self.stats.counters().buckets(span);
        let (nodes, nodes_lost) =
            (self.membership.peers().len() + 1, self.membership.roster().lost_count(self.clock.now()));
        Metrics {
            requests: counts.requests,
            outcomes: [
                ("granted", ends(CallEnd::Granted)),
                ("refused", ends(CallEnd::Refused)),
                ("timeout", ends(CallEnd::TimedOut)),
                ("cancelled", ends(CallEnd::Cancelled)),
                ("failed", ends(CallEnd::Failed)),
            ],
            expired: counts.expired,
            released: self.holds.released_count(),
            fallbacks: self.plain.fallback_count(),
            deadlocks: self.deadlock_history.broken_count(),
            queue_depth: self.shards.waiting(),
            longest_wait_ms: self.shards.longest_wait_ms(self.clock.now()),
            active_locks: self.holds.by_key.count(self.clock.now()) as u64,
            renewed_locks: self.keepalives.count() as u64,
            nodes: nodes as u64,
            nodes_lost: nodes_lost as u64,
            mode: self.settings.lock_keys.general_mode(),
            shadow: ShadowCounts::sum(self.shadow.shadow_stats().0.iter().map(|(_, shadow_counts)| shadow_counts)),
            events_dropped: self.events.dropped_count(),
            denied: self.admission.denied_count(),
            is_audit_blocked: self.admission.is_audit_blocked(),
            health_score: u64::from(self.upstream_health.health_report().score),
            acquisition: buckets(Timing::Acquisition),
            wait: buckets(Timing::Wait),
            hold: buckets(Timing::Hold),
            hand_over: buckets(Timing::HandOver),
        }
    }

    /// `LOCK.STATS`
    pub fn stats_reply(&self) -> LockReply {
        let CounterTotals { counts, spans, mut rules, roles } = self.stats.counters().sum();
        // Also list rules that no call has matched, since their pattern may be wrong.
        let all: Vec<Arc<str>> =
            self.settings.lock_keys.read(|rules| rules.all().iter().map(|rule| rule.name.clone()).collect());
        for name in all {
            if !rules.iter().any(|(known, _)| **known == *name.as_bytes()) {
                rules.push((name.as_bytes().into(), GrantCounts::default()));
            }
        }
        let [wait, hold, hand_over, _] = spans.map(latency_reply);
        let ends = |end: CallEnd| integer(counts.outcomes[end as usize]);
        LockReply::Map(vec![
            ("node", LockReply::Bulk(self.store.node().into())),
            ("mode", LockReply::Bulk(self.settings.lock_keys.general_mode().name().into())),
            ("version", LockReply::Bulk(env!("CARGO_PKG_VERSION").into())),
            ("uptime", integer(self.clock.now().0 / 1_000_000)),
            ("memory", resident_bytes().map_or(LockReply::Nil, integer)),
            ("active_locks", integer(self.holds.by_key.count(self.clock.now()) as u64)),
            ("total_requests", integer(counts.requests)),
            ("successful_acquires", ends(CallEnd::Granted)),
            ("refused", ends(CallEnd::Refused)),
            ("timeouts", ends(CallEnd::TimedOut)),
            ("cancelled", ends(CallEnd::Cancelled)),
            ("failed", ends(CallEnd::Failed)),
            ("expired", integer(counts.expired)),
            ("holds", integer(self.holds.begun_count())),
            ("released", integer(self.holds.released_count())),
            ("fallbacks", integer(self.plain.fallback_count())),
            ("deadlocks", integer(self.deadlock_history.broken_count())),
            ("health_score", integer(u64::from(self.upstream_health.health_report().score))),
            ("queue_depth", integer(self.shards.waiting())),
            ("bound_locks", integer(self.keepalives.count() as u64)),
            ("wait_ms", wait),
            ("hold_ms", hold),
            ("hand_over_ms", hand_over),
            ("rules", grant_counts_reply("match", &rules)),
            ("roles", grant_counts_reply("role", &roles)),
            ("shadow", self.shadow_reply()),
        ])
    }

    /// The shadow mode estimates, in total and by rule.
    fn shadow_reply(&self) -> LockReply {
        let (shadow_counts, waited) = self.shadow.shadow_stats();
        let rules = shadow_counts.iter().map(|(rule, shadow_counts)| {
            let name = ("match", bulk(rule.as_bytes()));
            LockReply::Map([vec![name], shadow_counts.reply_fields()].concat())
        });
        let rules = LockReply::Array(rules.collect());
        let mut replies =
            ShadowCounts::sum(shadow_counts.iter().map(|(_, shadow_counts)| shadow_counts)).reply_fields();
        replies.extend([("polled_ms", latency_reply(waited)), ("rules", rules)]);
        LockReply::Map(replies)
    }

    /// The `# Lockgate` section of `INFO`, including its title.
    pub fn info_section(&self) -> String {
        let (metrics, health) = (self.metrics(), self.upstream_health.health_report());
        let mut section = String::from("# Lockgate\r\n");
        let mut line = |name: &str, value: &dyn std::fmt::Display| {
            // Writing to a string does not fail.
            let _ = write!(section, "lockgate_{name}:{value}\r\n");
        };
        line("version", &env!("CARGO_PKG_VERSION"));
        line("node", &self.store.node());
        line("mode", &self.settings.lock_keys.general_mode().name());
        line("uptime_in_seconds", &(self.clock.now().0 / 1_000_000));
        line("health", &health.status.name());
        line("health_score", &health.score);
        for (number, (server, report)) in self.upstream_health.health_by_server(&health).iter().enumerate() {
            let (state, failures) = (server.state.name(), server.failures);
            let score = format!("health={},health_score={}", report.status.name(), report.score);
            line(&format!("upstream{number}"), &format!("breaker={state},failures={failures},{score}"));
        }
        line("nodes", &metrics.nodes);
        line("active_locks", &metrics.active_locks);
        line("queue_depth", &metrics.queue_depth);
        line("total_requests", &metrics.requests);
        for (end, count) in metrics.outcomes {
            line(&format!("requests_{end}"), &count);
        }
        line("locks_expired", &metrics.expired);
        line("deadlocks", &metrics.deadlocks);
        line("fallbacks", &metrics.fallbacks);
        section
    }

    pub fn load(&self) -> Load {
        let (ahead_us, fence) = (self.store.fences().ahead_us(), self.store.fences().max_fence());
        let (waiters, locks) = (self.shards.waiting(), self.keepalives.count() as u64);
        Load { waiters, locks, fence_offset_us: ahead_us, fence, event_mask: self.events.local_mask() }
    }

    /// `LOCK.NODES`: one entry per live node, including this one.
    pub fn nodes_reply(&self) -> LockReply {
        let now = self.clock.now();
        let me = &self.membership.me();
        let leader = self.membership.roster().leader(now);
        let mut entries: Vec<(Arc<str>, LockReply)> = Vec::new();
        let mut add_entry = |id: &Arc<str>, info: &NodeInfo<'_>| {
            entries.push((id.clone(), node_entry(id, leader.as_ref() == Some(id), info)));
        };
        for (id, peer) in self.membership.peers() {
            let silent_ms = now.since_us(peer.last_seen) / 1000;
            let Peer { address, version, format, started_at_ms, load, .. } = &peer;
            let (format, started_at_ms, load) = (*format, *started_at_ms, *load);
            add_entry(&id, &NodeInfo { address, version, format, is_self: false, started_at_ms, silent_ms, load });
        }
        let info = NodeInfo {
            address: &me.address,
            version: env!("CARGO_PKG_VERSION"),
            format: FORMAT,
            is_self: true,
            started_at_ms: me.started_at_ms,
            silent_ms: 0,
            load: self.load(),
        };
        add_entry(&me.id, &info);
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        LockReply::Array(entries.into_iter().map(|(_, entry)| entry).collect())
    }
}

fn grant_counts_reply(name: &'static str, shares: &[(Box<[u8]>, GrantCounts)]) -> LockReply {
    let replies = shares.iter().map(|(kind, share)| {
        LockReply::Map(vec![
            (name, bulk(kind)),
            ("requests", integer(share.requests)),
            ("granted", integer(share.granted)),
        ])
    });
    LockReply::Array(replies.collect())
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

struct NodeInfo<'a> {
    address: &'a str,
    version: &'a str,
    format: u64,
    is_self: bool,
    started_at_ms: u64,
    silent_ms: u64,
    load: Load,
}

fn node_entry(id: &str, is_leader: bool, info: &NodeInfo<'_>) -> LockReply {
    let flag = |condition: bool| LockReply::Integer(i64::from(condition));
    LockReply::Map(vec![
        ("id", bulk(id)),
        ("address", bulk(info.address)),
        ("version", bulk(info.version)),
        ("format", integer(info.format)),
        ("is_leader", flag(is_leader)),
        ("is_self", flag(info.is_self)),
        ("started_at", integer(info.started_at_ms)),
        ("last_seen", integer(info.silent_ms)),
        ("waiters", integer(info.load.waiters)),
        ("locks", integer(info.load.locks)),
    ])
}
