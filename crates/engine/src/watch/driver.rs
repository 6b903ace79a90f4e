//! The event loop of one connection of the watch link.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use lockgate_core::domain::MonotonicTime;
use lockgate_core::locks::KeyMask;
use lockgate_inspect::health::UpstreamHealth;
use lockgate_libraries::detection::DetectionTable;
use lockgate_libraries::fair::FairKeys;
use lockgate_locks::queue_driver::QueueDriver;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::peers::NodeMessageAction;
use lockgate_recovery::RecoveryContext;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_upstream::connect::is_busy_error;
use lockgate_upstream::link::LinkLost;
use lockgate_upstream::link::watch::WatchEvent;
use lockgate_upstream::links::ServerLinks;
use lockgate_upstream::router::Router;
use lockgate_upstream::servers::breaker::BreakerState;

use super::capabilities::CapabilityProbes;
use super::events::EventPublisher;
use super::link::{NodeWatchLink, WatchReply, retry_time_after_error};
use super::node_messages::{NodeMessenger, SHORT_MESSAGE_CHANNEL};
use super::polling::KeyPolling;
use super::probes::ServerProbes;
use super::tracking::KeyTracking;
use super::wakeups::{Wakeup, wakeups};

/// At most this many buffered replies and pushes are handled before other work runs.
const RECEIVE_BATCH_SIZE: usize = 1024;
/// The ping interval while this node has no peers and no waiters, in ms.
const IDLE_PING_INTERVAL_MS: u64 = 3000;
/// The longest ping interval while the circuit breaker is half open, in ms.
const HALF_OPEN_BREAKER_PING_MS: u64 = 250;

type WatchLinkEvent = WatchEvent<WatchReply>;

pub enum WatchLinkEnd {
    Lost(LinkLost),
    /// The server answers -BUSY because a script is running, so node messages and notifications are blocked. The link is reconnected.
    Busy,
    /// This node is shutting down and has told its peers.
    Left,
}

struct WatchConnection<'a> {
    link: NodeWatchLink,
    links: &'a Rc<ServerLinks>,
    router: &'a Rc<Router>,
    /// When to retry a refused `CLIENT TRACKING` or `SUBSCRIBE`.
    retry_subscribe_at: Option<MonotonicTime>,
    /// The server has answered -BUSY, so this connection must be closed.
    is_upstream_busy: bool,
}

/// The users of the watch link. They outlive a reconnect, so that warnings and events are not repeated.
pub struct WatchLinkUsers {
    pub key_tracking: KeyTracking,
    pub key_polling: KeyPolling,
    pub node_messages: NodeMessenger,
    pub event_publisher: EventPublisher,
    pub probes: ServerProbes,
    pub capability_probes: CapabilityProbes,
}

/// Runs the users of the watch link, and passes each reply to the one that sent the request.
pub struct WatchLinkDriver {
    pub node: Arc<Node>,
    pub users: WatchLinkUsers,
    pub wait_queues: Arc<WaitQueues>,
    pub recovery: Arc<RecoveryContext>,
    pub detection_table: Arc<DetectionTable>,
    pub upstream_health: Arc<UpstreamHealth>,
    pub queue_driver: Arc<QueueDriver>,
    pub fair: Arc<FairKeys>,
}

impl WatchLinkDriver {
    pub async fn run(&mut self, mut link: NodeWatchLink, links: &Rc<ServerLinks>, router: &Rc<Router>) -> WatchLinkEnd {
        let run_id = link.server().run_id.clone();
        let WatchLinkUsers { key_tracking, node_messages, event_publisher, probes, .. } = &mut self.users;
        link.send(&[b"CLIENT", b"SETNAME", b"lockgate-watch"], WatchReply::Ignored);
        key_tracking.on_connected(links.url_db());
        event_publisher.on_connected();
        node_messages.on_connected();
        probes.on_connected(&mut link, run_id);
        node_messages.subscribe(&mut link);
        probes.check_master_role(&mut link);
        probes.probe_script_permission(&mut link);
        self.users.capability_probes.on_connected(&mut link);
        let mut connection = WatchConnection { link, links, router, retry_subscribe_at: None, is_upstream_busy: false };
        // The stream of wake-ups borrows its sources while the event loop changes `self`.
        let store = self.node.store.clone();
        let recovery = self.recovery.clone();
        let rpc = self.node.rpc.clone();
        let membership = self.node.membership.clone();
        let events = self.node.events.clone();
        let queue_driver = self.queue_driver.clone();
        let wait_queues = self.wait_queues.clone();
        let mut wakeups =
            wakeups(&store, &recovery, &rpc, &membership, &events, &queue_driver.watched_keys, &wait_queues);
        // The guard handles the loss of the link even after a panic, or when this worker's runtime shuts down.
        let guard = WatchLinkLossGuard(self);
        while !guard.0.node.membership.is_shutting_down() {
            if let Err(end) = guard.0.handle_next_event(&mut connection, &mut wakeups).await {
                return end;
            }
        }
        guard.0.announce_shutdown(&mut connection.link).await
    }

    /// Sends the pending requests, then waits for one reply, timer or wake-up and handles it.
    async fn handle_next_event(
        &mut self,
        connection: &mut WatchConnection<'_>,
        wakeups: &mut (impl Stream<Item = Wakeup> + Unpin),
    ) -> Result<(), WatchLinkEnd> {
        if connection.is_upstream_busy {
            return Err(WatchLinkEnd::Busy);
        }
        let check_at = self.users.probes.send_requested_check(&mut connection.link, self.node.clock.now());
        let delayed_until = self.queue_delayed_requests();
        let now = self.send_pending(connection);
        let next_heartbeat =
            self.users.node_messages.last_heartbeat_at.plus_ms(self.heartbeat_interval_ms(connection.links));
        if next_heartbeat <= now {
            self.send_heartbeat(&mut connection.link);
            return Ok(());
        }
        // Ignore a peer's timeout if a probe has been sent since then. The probe's reply decides whether the peer is dead.
        let peer_timeout_at = self.node.membership.roster().next_peer_timeout();
        let peer_timeout_at = peer_timeout_at.filter(|at| self.users.probes.role_checked_at() < *at);
        let due_times = [peer_timeout_at, check_at, delayed_until, self.users.node_messages.introductions_due_at()];
        let wake_at = due_times.into_iter().flatten().fold(next_heartbeat, MonotonicTime::min);
        tokio::select! {
            biased;
            first = connection.link.recv() => self.handle_buffered_events(connection, first).map_err(WatchLinkEnd::Lost)?,
            () = self.node.clock.sleep_until(wake_at) => {
                // Check for a timeout only after all replies have been read, because this process may itself have been paused.
                if self.has_reply_timed_out(connection) {
                    return Err(WatchLinkEnd::Lost(LinkLost::Silent));
                }
                if wake_at < next_heartbeat && peer_timeout_at == Some(wake_at) {
                    // A peer has timed out. Before declaring it dead, send a probe: the reply proves that all earlier heartbeats have been
                    // read.
                    self.users.probes.check_master_role(&mut connection.link);
                }
            }
            () = connection.links.connector.demoted() => return Err(WatchLinkEnd::Lost(LinkLost::ServerReplaced("another server has become the master"))),
            Some(wakeup) = wakeups.next() => match wakeup {
                Wakeup::WorkPending => {}
                Wakeup::ProbesRequested => self.users.capability_probes.repeat(&mut connection.link),
                Wakeup::StatusChanged => self.node.membership.request_heartbeat(),
                Wakeup::ReadOnlyErrorSeen => self.users.probes.request_role_and_clock(),
            },
            () = self.users.key_polling.queue_reads( &self.queue_driver.watched_keys) => {}
            () = self.users.event_publisher.wait_for_events(now) => {}
            () = self.upstream_health.monitor().info_requested() => {}
        }
        Ok(())
    }

    /// Queues the reads and the release notices of busy keys that are due. Returns when the next ones are.
    fn queue_delayed_requests(&self) -> Option<MonotonicTime> {
        let now = self.node.clock.now();
        let read_at = self.queue_driver.watched_keys.resume_due_reads(now);
        read_at.into_iter().chain(self.queue_driver.peer_notices.broadcast_if_due(now)).min()
    }

    /// Sends all pending key reads, node messages, events and health queries. Returns the current time.
    fn send_pending(
        &mut self,
        WatchConnection { link, retry_subscribe_at, .. }: &mut WatchConnection<'_>,
    ) -> MonotonicTime {
        // `CLIENT TRACKING` starts with the first lock call. Check the master then, because an idle node may have missed a failover.
        let has_locks = self.node.membership.has_lock_traffic() || self.users.key_tracking.lease_checks.has_leases();
        if has_locks && self.users.key_tracking.enable(link) {
            self.users.probes.check_master_role(link);
        }
        self.users.key_tracking.send_key_reads(link);
        // The successor checks the leases that it gets. Checks here would only delay its reads and its answers.
        if !self.node.membership.is_handing_over() {
            self.users.key_tracking.send_lease_checks(link);
        }
        #[cfg(any(test, feature = "testing"))]
        lockgate_telemetry::panic_guard::failpoint::hit("upstream watch");
        self.users.node_messages.send_rpc_messages(link);
        self.users.node_messages.send_requested_heartbeat(link);
        let now = self.node.clock.now();
        self.users.node_messages.send_due_introductions(link, now);
        self.node.store.set_keys_awaited_elsewhere(self.node.membership.roster().keys_awaited_elsewhere(now));
        self.users.event_publisher.send_events(link, now);
        self.users.probes.send_health_queries(link, now);
        if retry_subscribe_at.take_if(|at| *at <= now).is_some() {
            self.users.key_tracking.allow_enable_retry();
            self.users.node_messages.subscribe(link);
        }
        now
    }

    fn has_reply_timed_out(&self, WatchConnection { link, links, .. }: &WatchConnection<'_>) -> bool {
        let reply_timeout = links.connector.adaptive_reply_timeout();
        let timeout = Duration::from_millis(self.node.membership.local_node().peer_timeout_ms);
        let limit = if reply_timeout.is_zero() { timeout } else { timeout.min(reply_timeout) };
        link.oldest_pending_since().is_some_and(|since| since.elapsed() > limit)
    }

    /// The heartbeat interval, which is longer for a lone node without waiters.
    fn heartbeat_interval_ms(&self, links: &ServerLinks) -> u64 {
        let heartbeat_ms = self.node.membership.local_node().heartbeat_interval_ms;
        if links.server_health().breaker_state() == BreakerState::HalfOpen {
            return heartbeat_ms.min(HALF_OPEN_BREAKER_PING_MS);
        }
        let is_settled = !self.users.probes.is_role_unverified() && self.node.compatibility.is_compatible();
        let is_quiet =
            !self.users.node_messages.needs_heartbeats() && is_settled && self.wait_queues.total_waiters() == 0;
        if is_quiet { heartbeat_ms.max(IDLE_PING_INTERVAL_MS) } else { heartbeat_ms }
    }

    /// Sends a heartbeat to the peers and pings the upstream. With peers or waiters, the ping is `INFO replication`: a failover could lose
    /// the peers' fences, and waiters must notice promptly if the server has become a replica.
    fn send_heartbeat(&mut self, link: &mut NodeWatchLink) {
        let WatchLinkUsers { node_messages, probes, .. } = &mut self.users;
        node_messages.send_heartbeat(link);
        if !self.node.compatibility.is_compatible() {
            probes.probe_script_permission(link);
        }
        if self.node.membership.is_alone() && !probes.is_role_unverified() && self.wait_queues.total_waiters() == 0 {
            probes.ping(link, node_messages.last_heartbeat_at);
        } else {
            probes.check_master_role(link);
        }
        self.queue_driver.watched_keys.on_heartbeat();
    }

    async fn announce_shutdown(&mut self, link: &mut NodeWatchLink) -> WatchLinkEnd {
        self.users.event_publisher.flush(link);
        self.queue_driver.peer_notices.broadcast_kept();
        self.users.node_messages.send_rpc_messages(link);
        self.users.node_messages.publish_goodbye(link);
        // Wait for all replies, so that the goodbye is known to be published.
        while link.oldest_pending_since().is_some() {
            if let Err(why) = link.recv().await {
                return WatchLinkEnd::Lost(why);
            }
        }
        WatchLinkEnd::Left
    }

    fn handle_buffered_events(
        &mut self,
        connection: &mut WatchConnection<'_>,
        first: Result<WatchLinkEvent, LinkLost>,
    ) -> Result<(), LinkLost> {
        self.handle_link_event(connection, first?);
        for _ in 0..RECEIVE_BATCH_SIZE {
            let Some(received) = connection.link.next_buffered_event()? else { break };
            self.handle_link_event(connection, received);
        }
        Ok(())
    }

    fn handle_link_event(&mut self, connection: &mut WatchConnection<'_>, received: WatchLinkEvent) {
        match received {
            WatchEvent::Reply(WatchReply::Capability(capability), raw) => {
                self.users.capability_probes.on_reply(capability, raw.as_deref())
            }
            WatchEvent::Reply(kind, raw) => {
                let reply = raw.as_deref().and_then(|raw| decode(raw).ok());
                self.on_reply(connection, kind, reply.as_ref());
            }
            WatchEvent::KeysChanged(names) => {
                names.iter().for_each(|name| self.users.key_tracking.on_key_changed(name))
            }
            WatchEvent::AllKeysChanged => {
                self.queue_driver.watched_keys.on_all_keys_changed();
                self.detection_table.on_flush();
                self.users.key_tracking.lease_checks.on_all_keys_changed();
                self.fair.on_flush();
                // All keys are invalidated by a flush or by a full sync from another master, so check for a failover.
                self.users.probes.check_master_role(&mut connection.link);
            }
            WatchEvent::Message { channel, payload } => self.on_node_message(connection, &channel, &payload),
        }
    }

    fn on_node_message(
        &mut self,
        WatchConnection { link, router, .. }: &mut WatchConnection<'_>,
        channel: &[u8],
        message: &[u8],
    ) {
        let action = match channel {
            SHORT_MESSAGE_CHANNEL => self.node.membership.on_short_message(message, self.node.clock.now()),
            _ => self.node.membership.on_message(message, self.node.clock.now()),
        };
        match action {
            NodeMessageAction::None => {}
            NodeMessageAction::Announce => self.node.membership.request_heartbeat(),
            NodeMessageAction::RequestAnnouncement { digest } => {
                self.users.node_messages.request_announcement(link, digest)
            }
            NodeMessageAction::Introduce(recipient) => self.users.node_messages.introduce(link, recipient),
            NodeMessageAction::Rpc { from, body } => {
                return self.users.node_messages.on_rpc_message(from, body, router);
            }
        }
        self.users.event_publisher.report_membership_changes();
        self.users.probes.adopt_peer_fences();
        self.users.node_messages.follow_peer_detections();
        self.recovery.peers.update_peer_flags();
    }

    fn on_reply(&mut self, connection: &mut WatchConnection<'_>, kind: WatchReply, reply: Option<&Value<'_>>) {
        let WatchConnection { link, links, retry_subscribe_at, is_upstream_busy, .. } = connection;
        let WatchLinkUsers { key_tracking, node_messages, event_publisher, probes, .. } = &mut self.users;
        let now = self.node.clock.now();
        let refusal = reply.and_then(Value::as_error);
        let was_busy = refusal.is_some_and(is_busy_error);
        if let (WatchReply::Tracking | WatchReply::Subscription, Some(line)) = (&kind, refusal) {
            *retry_subscribe_at = retry_subscribe_at.iter().copied().chain([retry_time_after_error(line, now)]).min();
        }
        match kind {
            // Reconnect after -BUSY. It is not a permission error, and peers must not be declared dead while they cannot publish.
            WatchReply::Subscription | WatchReply::Tracking | WatchReply::Published if was_busy => {
                *is_upstream_busy = true
            }
            WatchReply::Replication(sent_at) if was_busy => {
                probes.record_round_trip(links, sent_at, now);
                probes.mark_role_unverified();
            }
            WatchReply::ScriptProbe | WatchReply::Info | WatchReply::MinReplicas | WatchReply::SlowLog if was_busy => {}
            WatchReply::Ignored | WatchReply::Capability(_) => {}
            WatchReply::Event => event_publisher.on_published(),
            WatchReply::Subscription => node_messages.on_subscription_reply(refusal, now),
            WatchReply::Published => node_messages.on_publish_reply(reply, now),
            WatchReply::Tracking => key_tracking.on_tracking_reply(refusal),
            WatchReply::Database(db) => key_tracking.on_select_reply(db, refusal),
            WatchReply::Value(key) => key_tracking.on_get_reply(key, reply),
            WatchReply::LeaseCheck(checks) => key_tracking.on_lease_check_reply(checks, reply),
            WatchReply::TrackingLimit => key_tracking.lease_checks.limit.on_setting_reply(reply),
            WatchReply::TrackedKeyCount => key_tracking.lease_checks.limit.on_stats_reply(reply),
            WatchReply::Lease => key_tracking.on_pttl_reply(reply),
            WatchReply::Registration => key_tracking.on_queue_entry_reply(reply),
            WatchReply::Info => probes.on_health_info(link, reply, now),
            WatchReply::ScriptProbe | WatchReply::MinReplicas | WatchReply::SlowLog => {
                probes.on_reply(&kind, reply, now)
            }
            WatchReply::Ping(sent_at) => probes.record_round_trip(links, sent_at, now),
            WatchReply::Master | WatchReply::Counter | WatchReply::Freezes => probes.on_reply(&kind, reply, now),
            WatchReply::Time(sent_at) => {
                probes.on_clock_reading(link, reply, sent_at);
                self.node.store.fences().raise_floor_on_connect(self.node.store.fences().upstream_now_us(), false);
            }
            WatchReply::RepeatedTime(sent_at) => probes.on_clock_reading(link, reply, sent_at),
            WatchReply::Replication(sent_at) => {
                probes.record_round_trip(links, sent_at, now);
                node_messages.remove_dead_peers(link, sent_at);
                event_publisher.report_membership_changes();
                probes.on_replication_info(link, links, reply);
            }
        }
    }
}

/// Suspends node messaging and switches all queues to polling when dropped.
struct WatchLinkLossGuard<'a>(&'a mut WatchLinkDriver);

impl Drop for WatchLinkLossGuard<'_> {
    fn drop(&mut self) {
        self.0.node.membership.roster().on_subscription_lost(self.0.node.clock.now());
        self.0.node.store.set_keys_awaited_elsewhere(KeyMask::ALL);
        self.0.node.rpc.clear_outbox();
        self.0.users.key_tracking.on_link_lost();
    }
}
