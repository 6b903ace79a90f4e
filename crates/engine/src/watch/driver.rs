//! The event loop of one connection of the watch link.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_upstream::connect::{ConnectedLink, is_busy};
use lockgate_upstream::link::watch::WatchEvent;
use lockgate_upstream::links::Links;
use lockgate_upstream::router::Router;
use lockgate_upstream::servers::breaker::BreakerState;

use super::events::EventPublisher;
use super::link::{Link, ReplyKind, retry_time};
use super::node_messages::NodeMessages;
use super::probes::ServerProbes;
use super::tracking::KeyTracking;
use crate::call::{LockPath, QueueDriver};
use crate::health::UpstreamHealth;
use crate::peers::{MessageAction, PeerHandler};
use crate::shared::Shared;

/// At most this many buffered replies and pushes are handled before other work runs.
const RECEIVE_BATCH_SIZE: usize = 1024;
/// The ping interval while this node has no peers and no waiters, in ms.
const IDLE_PING_MS: u64 = 3000;
/// The longest ping interval while the circuit breaker is half open, in ms.
const HALF_OPEN_PING_MS: u64 = 250;

type Received = WatchEvent<ReplyKind>;

pub enum LinkEnd {
    Lost(String),
    /// The server answers -BUSY because a script is running, so node messages and notifications are blocked. The link is reconnected.
    Busy,
    /// This node is shutting down and has told its peers.
    Left,
}

struct Connection<'a> {
    link: Link,
    links: &'a Rc<Links>,
    router: &'a Rc<Router>,
    /// When to retry a refused `CLIENT TRACKING` or `SUBSCRIBE`.
    retry_at: Option<MonotonicTime>,
    /// The server has answered -BUSY, so this connection must be closed.
    is_upstream_busy: bool,
}

/// Runs the users of the watch link: key tracking, node messages, event publishing and server probes. Passes each reply to the one that
/// sent the request. They outlive a reconnect, so that warnings and events are not repeated.
pub struct WatchDriver {
    pub(super) tracking: KeyTracking,
    messages: NodeMessages,
    publisher: EventPublisher,
    probes: ServerProbes,
    shared: Arc<Shared>,
    upstream: Arc<UpstreamHealth>,
    queues: Arc<QueueDriver>,
}

impl WatchDriver {
    pub fn new(path: &LockPath, upstream: Arc<UpstreamHealth>, handler: PeerHandler) -> Self {
        let (shared, queues, tracking) = (path.shared.clone(), path.queues.clone(), KeyTracking::new(path));
        let (messages, publisher) = (NodeMessages::new(shared.clone(), handler), EventPublisher::new(shared.clone()));
        let probes = ServerProbes::new(shared.clone(), upstream.clone());
        WatchDriver { tracking, messages, publisher, probes, shared, upstream, queues }
    }

    pub async fn run(&mut self, connection: ConnectedLink, links: &Rc<Links>, router: &Rc<Router>) -> LinkEnd {
        let run_id = connection.run_id.clone();
        let mut link = Link::new(connection);
        let WatchDriver { tracking, messages, publisher, probes, .. } = self;
        link.send(&[b"CLIENT", b"SETNAME", b"lockgate-watch"], ReplyKind::Ignored);
        tracking.on_connected(links.default_db());
        publisher.on_connected();
        messages.on_connected();
        probes.on_connected(&mut link, run_id);
        messages.subscribe(&mut link);
        probes.check_master(&mut link);
        probes.probe_scripts(&mut link);
        let mut connection = Connection { link, links, router, retry_at: None, is_upstream_busy: false };
        // The guard handles the loss of the link even after a panic, or when this worker's runtime shuts down.
        let guard = LinkLossGuard(self);
        while !guard.0.shared.membership.is_leaving() {
            if let Err(end) = guard.0.step(&mut connection).await {
                return end;
            }
        }
        guard.0.leave(&mut connection.link).await
    }

    /// Sends the pending requests, then waits for one reply, timer or wake-up and handles it.
    async fn step(&mut self, connection: &mut Connection<'_>) -> Result<(), LinkEnd> {
        if connection.is_upstream_busy {
            return Err(LinkEnd::Busy);
        }
        let now = self.send_pending(connection);
        let next_heartbeat = self.messages.last_heartbeat_at.plus_ms(self.heartbeat_interval_ms(connection.links));
        if next_heartbeat <= now {
            self.send_heartbeat(&mut connection.link);
            return Ok(());
        }
        // Ignore a peer's timeout if a probe has been sent since then. The probe's reply decides whether the peer is dead.
        let peer_timeout_at = self.shared.membership.roster().next_peer_timeout();
        let peer_timeout_at = peer_timeout_at.filter(|at| self.probes.checked_at() < *at);
        let wake_at = peer_timeout_at.map_or(next_heartbeat, |at| at.min(next_heartbeat));
        tokio::select! {
            biased;
            first = connection.link.recv() => self.handle_batch(connection, first).map_err(LinkEnd::Lost)?,
            () = self.shared.clock.sleep_until(wake_at) => {
                // Check for a timeout only after all replies have been read, because this process may itself have been paused.
                if self.is_silent(connection) {
                    return Err(LinkEnd::Lost("the upstream is silent".into()));
                }
                if wake_at < next_heartbeat {
                    // A peer has timed out. Before declaring it dead, send a probe: the reply proves that all earlier heartbeats have been
                    // read.
                    self.probes.check_master(&mut connection.link);
                }
            }
            () = connection.links.connector.demoted() => return Err(LinkEnd::Lost("another server has become the master".into())),
            () = self.queues.watched_keys.key_added.notified() => {}
            () = self.shared.rpc.message_queued.notified() => {}
            () = self.shared.membership.wake_watch.notified() => {}
            () = self.publisher.ready(now) => {}
            () = self.shared.events.subscriptions_changed.notified() => self.shared.membership.request_heartbeat(),
            () = self.shared.membership.leaving.notified() => {}
            () = self.upstream.health().details_requested() => {}
            () = self.shared.store.recheck_master().notified() => self.probes.identify_master(&mut connection.link),
        }
        Ok(())
    }

    /// Sends all pending key reads, node messages, events and health queries. Returns the current time.
    fn send_pending(&mut self, Connection { link, retry_at, .. }: &mut Connection<'_>) -> MonotonicTime {
        // `CLIENT TRACKING` starts with the first lock call. Check the master then, because an idle node may have missed a failover.
        if self.shared.membership.is_in_use() && self.tracking.enable(link) {
            self.probes.check_master(link);
        }
        self.tracking.send_key_reads(link);
        #[cfg(feature = "testing")]
        lockgate_telemetry::panic_guard::failpoint::hit("upstream watch");
        self.messages.send_rpc_messages(link);
        self.messages.send_requested_heartbeat(link);
        let now = self.shared.now();
        self.publisher.send_events(link, now);
        self.probes.send_health_queries(link, now);
        if retry_at.take_if(|at| *at <= now).is_some() {
            self.tracking.allow_retry();
            self.messages.subscribe(link);
        }
        now
    }

    fn is_silent(&self, Connection { link, links, .. }: &Connection<'_>) -> bool {
        let reply_timeout = links.connector.adaptive_reply_timeout();
        let timeout = Duration::from_millis(self.shared.membership.me().timeout_ms);
        let limit = if reply_timeout.is_zero() { timeout } else { timeout.min(reply_timeout) };
        link.oldest_pending_since().is_some_and(|since| since.elapsed() > limit)
    }

    /// The heartbeat interval, which is longer for a lone node without waiters.
    fn heartbeat_interval_ms(&self, links: &Links) -> u64 {
        let heartbeat_ms = self.shared.membership.me().heartbeat_ms;
        if links.server().state() == BreakerState::HalfOpen {
            return heartbeat_ms.min(HALF_OPEN_PING_MS);
        }
        let is_settled = !self.probes.is_unverified() && self.shared.compatibility.is_compatible();
        let is_quiet = !self.messages.needs_heartbeats() && is_settled && self.shared.shards.waiting() == 0;
        if is_quiet { heartbeat_ms.max(IDLE_PING_MS) } else { heartbeat_ms }
    }

    /// Sends a heartbeat to the peers and pings the upstream. With peers or waiters, the ping is `INFO replication`: a failover could lose
    /// the peers' fences, and waiters must notice promptly if the server has become a replica.
    fn send_heartbeat(&mut self, link: &mut Link) {
        let WatchDriver { messages, probes, shared, .. } = self;
        messages.send_heartbeat(link);
        if !shared.compatibility.is_compatible() {
            probes.probe_scripts(link);
        }
        if shared.membership.is_alone() && !probes.is_unverified() && shared.shards.waiting() == 0 {
            probes.ping(link, messages.last_heartbeat_at);
        } else {
            probes.check_master(link);
        }
        self.queues.watched_keys.on_heartbeat();
    }

    async fn leave(&mut self, link: &mut Link) -> LinkEnd {
        self.publisher.flush(link);
        self.messages.say_goodbye(link);
        // Wait for all replies, so that the goodbye is known to be published.
        while link.oldest_pending_since().is_some() {
            if let Err(why) = link.recv().await {
                return LinkEnd::Lost(why);
            }
        }
        LinkEnd::Left
    }

    fn handle_batch(&mut self, connection: &mut Connection<'_>, first: Result<Received, String>) -> Result<(), String> {
        self.handle_received(connection, first?);
        for _ in 0..RECEIVE_BATCH_SIZE {
            let Some(received) = connection.link.next_buffered()? else { break };
            self.handle_received(connection, received);
        }
        Ok(())
    }

    fn handle_received(&mut self, connection: &mut Connection<'_>, received: Received) {
        match received {
            WatchEvent::Reply(kind, raw) => {
                let reply = raw.as_deref().and_then(|raw| decode(raw).ok());
                self.on_reply(connection, kind, reply.as_ref());
            }
            WatchEvent::KeysChanged(names) => names.iter().for_each(|name| self.tracking.on_key_changed(name)),
            WatchEvent::AllKeysChanged => {
                self.queues.watched_keys.all_changed();
                // All keys are invalidated by a flush or by a full sync from another master, so check for a failover.
                self.probes.check_master(&mut connection.link);
            }
            WatchEvent::Message { payload, .. } => self.on_node_message(connection, &payload),
        }
    }

    fn on_node_message(&mut self, Connection { link, router, .. }: &mut Connection<'_>, message: &[u8]) {
        match self.shared.membership.on_message(message, self.shared.now()) {
            MessageAction::None => {}
            MessageAction::Introduce(recipient) => self.messages.introduce(link, &recipient),
            MessageAction::Rpc { from, body } => return self.messages.on_rpc_message(from, body, router),
        }
        self.publisher.report_membership_changes();
        self.probes.adopt_peer_fences();
    }

    fn on_reply(&mut self, connection: &mut Connection<'_>, kind: ReplyKind, reply: Option<&Value<'_>>) {
        let Connection { link, links, retry_at, is_upstream_busy, .. } = connection;
        let WatchDriver { tracking, messages, publisher, probes, shared, .. } = self;
        let (now, refusal) = (shared.now(), reply.and_then(Value::as_error));
        let was_busy = refusal.is_some_and(is_busy);
        if let (ReplyKind::Tracking | ReplyKind::Subscription, Some(line)) = (&kind, refusal) {
            *retry_at = retry_at.iter().copied().chain([retry_time(line, now)]).min();
        }
        match kind {
            // Reconnect after -BUSY. It is not a permission error, and peers must not be declared dead while they cannot publish.
            ReplyKind::Subscription | ReplyKind::Tracking | ReplyKind::Published if was_busy => {
                *is_upstream_busy = true
            }
            ReplyKind::Replication(sent_at) if was_busy => {
                probes.record_round_trip(links, sent_at, now);
                probes.mark_unverified();
            }
            ReplyKind::ScriptProbe | ReplyKind::Info | ReplyKind::SlowLog if was_busy => {}
            ReplyKind::Ignored => {}
            ReplyKind::Event => publisher.on_published(),
            ReplyKind::Subscription => messages.on_subscription_reply(refusal, now),
            ReplyKind::Published => messages.on_publish_reply(refusal, now),
            ReplyKind::Tracking => tracking.on_tracking_reply(refusal),
            ReplyKind::Database(db) => tracking.on_select_reply(db, refusal),
            ReplyKind::Value(key) => tracking.on_value_reply(key, reply),
            ReplyKind::Lease => tracking.on_pttl_reply(reply),
            ReplyKind::Registration => tracking.on_registration_reply(reply),
            ReplyKind::ScriptProbe | ReplyKind::Info | ReplyKind::SlowLog => probes.on_reply(&kind, reply, now),
            ReplyKind::Ping(sent_at) => probes.record_round_trip(links, sent_at, now),
            ReplyKind::Counter | ReplyKind::Time(_) => probes.on_reply(&kind, reply, now),
            ReplyKind::Replication(sent_at) => {
                probes.record_round_trip(links, sent_at, now);
                messages.remove_dead_peers(link, sent_at);
                publisher.report_membership_changes();
                probes.on_replication_info(link, links, reply);
            }
        }
    }
}

/// Suspends node messaging and switches all queues to polling when dropped.
struct LinkLossGuard<'a>(&'a mut WatchDriver);

impl Drop for LinkLossGuard<'_> {
    fn drop(&mut self) {
        self.0.shared.membership.roster().on_subscription_lost();
        self.0.shared.rpc.clear_outbox();
        self.0.tracking.on_link_lost();
    }
}
