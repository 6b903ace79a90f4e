//! What the watch link finds out about its server: its role and replication history, its health and its compatibility.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_health::newest_slow_log_id;
use lockgate_inspect::health::UpstreamHealth;
use lockgate_node::Node;
use lockgate_node::compatibility::CompatibilityCheck;
use lockgate_node::peers::parse_number;
use lockgate_resp::protocol::frame::Value;
use lockgate_store::{ErrorKind, companion};
use lockgate_upstream::ReplicationInfo;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::connect::incompatibility::{Incompatibility, script_probe_command};
use lockgate_upstream::epoch::{EpochGate, MasterIdentity};
use lockgate_upstream::links::ServerLinks;

use super::link::{NodeWatchLink, WatchReply, is_transient_error};

/// Waiters on different nodes are ordered by the upstream's clock, so a reading with a longer round trip is repeated a few times.
const CLOCK_ROUND_TRIP_MAX_US: u64 = 1000;
const CLOCK_REPEATS_MAX: u32 = 16;
/// The shortest interval between requested checks. While the workers' links lead to another server, the reply to each check can cause a
/// request for the next.
const REQUESTED_CHECK_INTERVAL_MS: u64 = 5;

/// What is known about the connected server.
#[derive(Default)]
struct ProbedServer {
    run_id: Option<Rc<[u8]>>,
    role_checked_at: MonotonicTime,
    is_clock_requested: bool,
    is_check_requested: bool,
    next_requested_check_at: MonotonicTime,
    clock_repeats: u32,
    /// The server is a master, or denies `INFO`. While this is `false`, every heartbeat checks the server's role.
    is_verified_master: bool,
}

/// Probes the watch link's server to detect failovers, to keep fences increasing across them, and to measure its health.
pub struct ServerProbes {
    node: Arc<Node>,
    /// `None` without recovery.
    epoch_gate: Option<Arc<EpochGate>>,
    server: ProbedServer,
    has_logged_info_denial: bool,
    upstream_health: Arc<UpstreamHealth>,
}

impl ServerProbes {
    pub fn new(node: Arc<Node>, epoch_gate: Option<Arc<EpochGate>>, upstream_health: Arc<UpstreamHealth>) -> Self {
        ServerProbes {
            node,
            epoch_gate,
            server: ProbedServer::default(),
            has_logged_info_denial: false,
            upstream_health,
        }
    }

    pub fn on_connected(&mut self, link: &mut NodeWatchLink, run_id: Option<Rc<[u8]>>) {
        self.server = ProbedServer { run_id, ..ProbedServer::default() };
        // The master is identified before the counter or a peer shows an offset; see `FenceAllocator::observe_master`.
        link.send(ReplicationInfo::COMMAND, WatchReply::Master);
        // Read the fence counter: other nodes may have issued fences ahead of the clock, and new fences must exceed those.
        link.send(&[b"GET", companion::FENCE_COUNTER_KEY], WatchReply::Counter);
        // The first lock loads the freezes. A node has to know them before that, in order to restore them if the master loses them.
        if !self.node.store.freezes().is_loaded() {
            link.send(&[b"GET", companion::FREEZES_KEY], WatchReply::Freezes);
        }
    }

    /// Sends `INFO replication`. The reply also serves as a ping, and proves that all earlier node messages have been read.
    pub fn check_master_role(&mut self, link: &mut NodeWatchLink) {
        self.server.role_checked_at = self.node.clock.now();
        self.upstream_health.monitor().record_probe_sent(self.server.role_checked_at);
        link.send(ReplicationInfo::COMMAND, WatchReply::Replication(self.server.role_checked_at));
    }

    /// Asks for `INFO replication`, followed by `TIME` even if the server's replication ID is already known.
    pub fn request_role_and_clock(&mut self) {
        self.server.is_check_requested = true;
    }

    /// Sends the requested check if it is due. Otherwise returns when it will be.
    pub fn send_requested_check(&mut self, link: &mut NodeWatchLink, now: MonotonicTime) -> Option<MonotonicTime> {
        if self.server.is_check_requested && self.server.next_requested_check_at <= now {
            self.server.next_requested_check_at = now.plus_ms(REQUESTED_CHECK_INTERVAL_MS);
            self.server.is_check_requested = false;
            self.server.is_clock_requested = false;
            self.check_master_role(link);
        }
        self.server.is_check_requested.then_some(self.server.next_requested_check_at)
    }

    pub fn role_checked_at(&self) -> MonotonicTime {
        self.server.role_checked_at
    }

    pub fn is_role_unverified(&self) -> bool {
        !self.server.is_verified_master
    }

    pub fn mark_role_unverified(&mut self) {
        self.server.is_verified_master = false;
    }

    pub fn on_replication_info(
        &mut self,
        link: &mut NodeWatchLink,
        links: &Rc<ServerLinks>,
        reply: Option<&Value<'_>>,
    ) {
        let text = reply.and_then(Value::as_bytes);
        let refusal = reply.and_then(Value::as_error);
        if text.is_none() && !std::mem::replace(&mut self.has_logged_info_denial, true) {
            tracing::warn!(
                upstream = %refusal.unwrap_or_default().escape_ascii(),
                "INFO replication was refused; a failover is detected only when the link to the old master breaks"
            );
        }
        // A replica can be promoted while the link stays open, so keep checking until the server is a master or denies `INFO`.
        let is_master = text.is_some_and(|text| ReplicationInfo(text).is_master());
        if let Some(text) = text {
            let incompatibility = Incompatibility::from_replication_info(text);
            if incompatibility.is_some() {
                links.on_replica_role_seen(self.server.run_id.clone());
            }
            self.node.compatibility.record(CompatibilityCheck::Role, incompatibility);
            if let Some(gate) = self.epoch_gate.as_ref().filter(|_| links.cluster().is_none()) {
                gate.observe(&links.endpoint().address, MasterIdentity::new(self.server.run_id.as_deref(), text));
            }
        }
        self.server.is_verified_master =
            is_master || refusal.is_some_and(|line| ErrorKind::from_line(line).is_noperm());
        let replication_history = text.and_then(|text| ReplicationInfo(text).replication_id());
        match replication_history {
            None if text.is_some() && self.server.run_id.is_none() && links.cluster().is_none() => {
                self.node.store.capabilities().mark_missing(Capability::RunId, b"INFO has no run_id")
            }
            None => {}
            Some(_) => self.node.store.capabilities().mark_present(Capability::RunId),
        }
        let is_new_master =
            text.is_some_and(|text| self.node.store.fences().observe_master(self.server.run_id.as_deref(), text));
        if !self.server.is_clock_requested || is_new_master {
            self.server.is_clock_requested = true;
            link.send(&[b"TIME"], WatchReply::Time(self.node.clock.now()));
        }
    }

    pub fn on_clock_reading(&mut self, link: &mut NodeWatchLink, reply: Option<&Value<'_>>, sent_at: MonotonicTime) {
        let Some(time_us) = reply.and_then(parse_time_reply_us) else { return };
        let now = self.node.clock.now();
        self.node.store.fences().observe_upstream_time(time_us, now.micros_since(sent_at));
        if now.micros_since(sent_at) > CLOCK_ROUND_TRIP_MAX_US && self.server.clock_repeats < CLOCK_REPEATS_MAX {
            self.server.clock_repeats += 1;
            link.send(&[b"TIME"], WatchReply::RepeatedTime(now));
        }
    }

    /// Raises this node's fences above its peers' fences, in case this node missed a failover or noticed it late.
    pub fn adopt_peer_fences(&self) {
        let (offset_us, max_fence) = self.node.membership.roster().announced_fences();
        let fences = self.node.store.fences();
        fences.adopt_peer_offset(offset_us, fences.upstream_now_us());
        fences.observe_fence(max_fence, fences.upstream_now_us());
    }

    /// Checks whether Lockgate's user may run scripts.
    pub fn probe_script_permission(&self, link: &mut NodeWatchLink) {
        link.send(&script_probe_command(), WatchReply::ScriptProbe);
    }

    /// Sends `INFO` and `SLOWLOG GET` if the health monitor needs fresh data.
    pub fn send_health_queries(&self, link: &mut NodeWatchLink, now: MonotonicTime) {
        let Some(queries) = self.upstream_health.monitor().take_due_queries(now) else { return };
        if queries.send_info {
            link.send(&[b"INFO"], WatchReply::Info);
        }
        if queries.send_slow_log {
            link.send(&[b"SLOWLOG", b"GET", b"1"], WatchReply::SlowLog);
        }
    }

    pub fn on_health_info(&self, link: &mut NodeWatchLink, reply: Option<&Value<'_>>, now: MonotonicTime) {
        let info = reply.and_then(Value::as_bytes).map(String::from_utf8_lossy);
        if self.upstream_health.monitor().record_info_reply(info.as_deref(), now) {
            link.send(lockgate_health::MIN_REPLICAS_QUERY, WatchReply::MinReplicas);
        }
    }

    /// Records a reply to a request sent at `sent_at`, as a sign of life and a latency sample.
    pub fn record_round_trip(&self, links: &ServerLinks, sent_at: MonotonicTime, now: MonotonicTime) {
        self.upstream_health.monitor().record_probe_reply(sent_at, now);
        links.server_health().record_success();
        links.server_health().record_rtt(Duration::from_micros(now.micros_since(sent_at)));
    }

    pub fn ping(&self, link: &mut NodeWatchLink, sent_at: MonotonicTime) {
        self.upstream_health.monitor().record_probe_sent(sent_at);
        link.send(&[b"PING"], WatchReply::Ping(sent_at));
    }

    pub fn on_reply(&self, kind: &WatchReply, reply: Option<&Value<'_>>, now: MonotonicTime) {
        let health = self.upstream_health.monitor();
        let fences = self.node.store.fences();
        match kind {
            WatchReply::Master => {
                if let Some(text) = reply.and_then(Value::as_bytes) {
                    fences.observe_master(self.server.run_id.as_deref(), text);
                }
            }
            WatchReply::Counter => {
                if let Some(fence) = reply.and_then(Value::as_bytes).and_then(parse_number) {
                    fences.observe_fence(fence, fences.upstream_now_us());
                }
            }
            WatchReply::Freezes => {
                let is_unknown = |line: &[u8]| is_transient_error(line) || line.starts_with(b"MOVED ");
                if reply.is_some_and(|reply| reply.as_error().map_or_else(|| reply.as_bytes().is_some(), is_unknown)) {
                    self.node.store.freezes().sync_requested.notify_one();
                }
            }
            WatchReply::ScriptProbe => {
                let found = reply.and_then(Value::as_error).and_then(Incompatibility::from_script_probe);
                self.node.compatibility.record(CompatibilityCheck::Scripts, found);
            }
            WatchReply::MinReplicas => health.record_min_replicas_reply(reply, now),
            WatchReply::SlowLog => health.record_slow_log_id(newest_slow_log_id(reply), now),
            _ => {}
        }
    }
}

/// Parses a `TIME` reply as Unix time in µs.
fn parse_time_reply_us(reply: &Value<'_>) -> Option<u64> {
    let [seconds, micros] = reply.as_array()? else { return None };
    let [seconds, micros] = [seconds, micros].map(|part| u64::try_from(part.as_integer()?).ok());
    seconds?.checked_mul(1_000_000)?.checked_add(micros?)
}
