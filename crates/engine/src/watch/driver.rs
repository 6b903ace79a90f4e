//! The event loop of one connection of the watch link.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_core::domain::MonotonicTime;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_store::Store;
use lockgate_telemetry::events::EventHub;
use lockgate_upstream::connect::{ConnectedLink, is_busy};
use lockgate_upstream::link::watch::WatchEvent;
use lockgate_upstream::links::Links;
use lockgate_upstream::router::Router;
use lockgate_upstream::servers::breaker::BreakerState;

use super::events::EventPublisher;
use super::link::{Link, ReplyKind, retry_time};
use super::node_messages::{Heartbeats, PeerCalls};
use super::probes::{HealthProbes, MasterDetection};
use super::tracking::KeyTracking;
use crate::call::{QueueDriver, Shards};
use crate::clock::Clock;
use crate::health::{Compatibility, UpstreamHealth};
use crate::peers::{Membership, MessageAction, PeerRpc};
use crate::shared::Shared;

/// Most buffered replies and pushes handled before other work runs.
const RECEIVE_BATCH_SIZE: usize = 1024;
/// The ping interval while this node has no peers and no waiters, in ms.
const IDLE_PING_MS: u64 = 3000;
/// The longest ping interval while the circuit breaker is half open, in ms.
const HALF_OPEN_PING_MS: u64 = 250;

type Received = WatchEvent<ReplyKind>;

pub enum LinkEnd {
    Lost(String),
    /// A script keeps the server busy, so this node can neither reach its peers nor receive notifications. A new link starts over.
    Busy,
    /// The node is shutting down and has announced it.
    Left,
}

/// The jobs that share the watch link. They outlive its connections, so that they do not repeat warnings and events.
pub struct WatchJobs {
    pub tracking: KeyTracking,
    pub heartbeats: Heartbeats,
    pub peer_calls: PeerCalls,
    pub publisher: EventPublisher,
    pub probes: HealthProbes,
    pub master: MasterDetection,
}

struct Connection<'a> {
    link: Link,
    links: &'a Rc<Links>,
    router: &'a Rc<Router>,
    /// When to retry a refused `CLIENT TRACKING` or `SUBSCRIBE`.
    retry_at: Option<MonotonicTime>,
    /// The link ends with [`LinkEnd::Busy`].
    is_upstream_busy: bool,
}

/// Decides when each job sends, and passes each reply to the job that asked for it.
pub struct WatchDriver {
    pub(super) jobs: WatchJobs,
    clock: Clock,
    store: Arc<Store>,
    shards: Arc<Shards>,
    compatibility: Arc<Compatibility>,
    events: Arc<EventHub>,
    membership: Arc<Membership>,
    rpc: Arc<PeerRpc>,
    upstream: Arc<UpstreamHealth>,
    queues: Arc<QueueDriver>,
}

impl WatchDriver {
    pub fn new(shared: &Shared, jobs: WatchJobs, upstream: Arc<UpstreamHealth>, queues: Arc<QueueDriver>) -> Self {
        let Shared { clock, store, shards, compatibility, events, membership, rpc, .. } = shared.clone();
        WatchDriver { jobs, clock, store, shards, compatibility, events, membership, rpc, upstream, queues }
    }

    pub async fn run(&mut self, connection: ConnectedLink, links: &Rc<Links>, router: &Rc<Router>) -> LinkEnd {
        let run_id = connection.run_id.clone();
        let mut link = Link::new(connection);
        let WatchJobs { tracking, heartbeats, publisher, probes, master, .. } = &mut self.jobs;
        link.send(&[b"CLIENT", b"SETNAME", b"lockgate-watch"], ReplyKind::Ignored);
        tracking.on_connected(links.default_db());
        publisher.on_connected();
        heartbeats.on_connected();
        master.on_connected(&mut link, run_id);
        heartbeats.subscribe(&mut link);
        master.check(&mut link);
        probes.probe_scripts(&mut link);
        let mut connection = Connection { link, links, router, retry_at: None, is_upstream_busy: false };
        // The guard also covers a panic and the shutdown of this worker's runtime.
        let guard = LinkLossGuard(self);
        while !guard.0.membership.is_leaving() {
            if let Err(end) = guard.0.step(&mut connection).await {
                return end;
            }
        }
        guard.0.leave(&mut connection.link).await
    }

    /// Sends what is due, and handles whatever happens next.
    async fn step(&mut self, connection: &mut Connection<'_>) -> Result<(), LinkEnd> {
        if connection.is_upstream_busy {
            return Err(LinkEnd::Busy);
        }
        let now = self.send_pending(connection);
        let next_heartbeat = self.jobs.heartbeats.last_at().plus_ms(self.heartbeat_interval_ms(connection.links));
        if next_heartbeat <= now {
            self.send_heartbeat(&mut connection.link);
            return Ok(());
        }
        // Skip the peer timeout if the request that decides it is already in flight.
        let peer_timeout_at = self.membership.roster().next_peer_timeout();
        let peer_timeout_at = peer_timeout_at.filter(|at| self.jobs.master.checked_at() < *at);
        let wake_at = peer_timeout_at.map_or(next_heartbeat, |at| at.min(next_heartbeat));
        tokio::select! {
            biased;
            first = connection.link.recv() => self.handle_batch(connection, first).map_err(LinkEnd::Lost)?,
            () = self.clock.sleep_until(wake_at) => {
                // Checked only when nothing is left to read, because this process may itself have been paused.
                if self.is_silent(connection) {
                    return Err(LinkEnd::Lost("the upstream is silent".into()));
                }
                if wake_at < next_heartbeat {
                    // A peer may be dead. The reply to this request proves that all its earlier messages have been read.
                    self.jobs.master.check(&mut connection.link);
                }
            }
            () = connection.links.connector.demoted() => return Err(LinkEnd::Lost("another server has become the master".into())),
            () = self.queues.watched_keys().key_added.notified() => {}
            () = self.rpc.message_queued.notified() => {}
            () = self.membership.wake_watch.notified() => {}
            () = self.jobs.publisher.ready(now) => {}
            () = self.events.subscriptions_changed.notified() => self.membership.request_heartbeat(),
            () = self.membership.leaving.notified() => {}
            () = self.upstream.health().details_requested() => {}
            () = self.store.recheck_master().notified() => self.jobs.master.identify(&mut connection.link),
        }
        Ok(())
    }

    /// Lets every job send what it has, and returns the time.
    fn send_pending(&mut self, Connection { link, retry_at, .. }: &mut Connection<'_>) -> MonotonicTime {
        let jobs = &mut self.jobs;
        // Tracking starts only once locks are in use. An earlier change of the master would have gone unnoticed.
        if self.membership.is_in_use() && jobs.tracking.enable(link) {
            jobs.master.check(link);
        }
        jobs.tracking.send_key_reads(link);
        #[cfg(feature = "testing")]
        lockgate_telemetry::panic_guard::failpoint::hit("upstream watch");
        jobs.peer_calls.send_queued(link);
        jobs.heartbeats.send_if_requested(link);
        let now = self.clock.now();
        jobs.publisher.send_events(link, now);
        jobs.probes.send_health_queries(link, now);
        if retry_at.take_if(|at| *at <= now).is_some() {
            jobs.tracking.allow_retry();
            jobs.heartbeats.subscribe(link);
        }
        now
    }

    fn is_silent(&self, Connection { link, links, .. }: &Connection<'_>) -> bool {
        let reply_timeout = links.connector.adaptive_reply_timeout();
        let timeout = Duration::from_millis(self.membership.me().timeout_ms);
        let limit = if reply_timeout.is_zero() { timeout } else { timeout.min(reply_timeout) };
        link.oldest_pending_since().is_some_and(|since| since.elapsed() > limit)
    }

    /// The heartbeat interval, which is longer for a lone node without waiters.
    fn heartbeat_interval_ms(&self, links: &Links) -> u64 {
        let heartbeat_ms = self.membership.me().heartbeat_ms;
        if links.server().state() == BreakerState::HalfOpen {
            return heartbeat_ms.min(HALF_OPEN_PING_MS);
        }
        let is_settled = !self.jobs.master.is_unverified() && self.compatibility.is_compatible();
        let is_quiet = !self.jobs.heartbeats.is_needed() && is_settled && self.shards.waiting() == 0;
        if is_quiet { heartbeat_ms.max(IDLE_PING_MS) } else { heartbeat_ms }
    }

    /// Sends a heartbeat to the peers and pings the upstream. With peers or waiters, the ping is `INFO replication`: a failover could lose
    /// the peers' fences, and waiters must notice promptly if the server has become a replica.
    fn send_heartbeat(&mut self, link: &mut Link) {
        let WatchJobs { heartbeats, probes, master, .. } = &mut self.jobs;
        heartbeats.beat(link);
        if !self.compatibility.is_compatible() {
            probes.probe_scripts(link);
        }
        if self.membership.is_alone() && !master.is_unverified() && self.shards.waiting() == 0 {
            probes.ping(link, heartbeats.last_at());
        } else {
            master.check(link);
        }
        self.queues.watched_keys().on_heartbeat();
    }

    async fn leave(&mut self, link: &mut Link) -> LinkEnd {
        self.jobs.publisher.flush(link);
        self.jobs.heartbeats.say_goodbye(link);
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
            WatchEvent::KeysChanged(names) => names.iter().for_each(|name| self.jobs.tracking.on_key_changed(name)),
            WatchEvent::AllKeysChanged => {
                self.queues.watched_keys().all_changed();
                // Caused by a flush, or by a full sync from another master.
                self.jobs.master.check(&mut connection.link);
            }
            WatchEvent::Message { payload, .. } => self.on_node_message(connection, &payload),
        }
    }

    fn on_node_message(&mut self, Connection { link, router, .. }: &mut Connection<'_>, message: &[u8]) {
        match self.membership.on_message(message, self.clock.now()) {
            MessageAction::None => {}
            MessageAction::Introduce(recipient) => self.jobs.heartbeats.introduce(link, &recipient),
            MessageAction::Rpc { from, body } => return self.jobs.peer_calls.on_rpc_message(from, body, router),
        }
        self.jobs.publisher.report_membership_changes();
        self.jobs.master.adopt_peer_fences();
    }

    fn on_reply(&mut self, connection: &mut Connection<'_>, kind: ReplyKind, reply: Option<&Value<'_>>) {
        let Connection { link, links, retry_at, is_upstream_busy, .. } = connection;
        let WatchJobs { tracking, heartbeats, publisher, probes, master, .. } = &mut self.jobs;
        let (now, refusal) = (self.clock.now(), reply.and_then(Value::as_error));
        let was_busy = refusal.is_some_and(is_busy);
        if let (ReplyKind::Tracking | ReplyKind::Subscription, Some(line)) = (&kind, refusal) {
            *retry_at = retry_at.iter().copied().chain([retry_time(line, now)]).min();
        }
        match kind {
            // -BUSY says nothing about permissions, and peers that could not publish are not dead.
            ReplyKind::Subscription | ReplyKind::Tracking | ReplyKind::Published if was_busy => {
                *is_upstream_busy = true
            }
            ReplyKind::Replication(sent_at) if was_busy => {
                probes.record_round_trip(links, sent_at, now);
                master.mark_unverified();
            }
            ReplyKind::ScriptProbe | ReplyKind::Info | ReplyKind::SlowLog if was_busy => {}
            ReplyKind::Ignored => {}
            ReplyKind::Event => publisher.on_published(),
            ReplyKind::Subscription => heartbeats.on_subscription_reply(refusal, now),
            ReplyKind::Published => heartbeats.on_publish_reply(refusal, now),
            ReplyKind::Tracking => tracking.on_tracking_reply(refusal),
            ReplyKind::Database(db) => tracking.on_select_reply(db, refusal),
            ReplyKind::Value(key) => tracking.on_value_reply(key, reply),
            ReplyKind::Lease => tracking.on_pttl_reply(reply),
            ReplyKind::Registration => tracking.on_registration_reply(reply),
            ReplyKind::ScriptProbe | ReplyKind::Info | ReplyKind::SlowLog => probes.on_reply(&kind, reply, now),
            ReplyKind::Ping(sent_at) => probes.record_round_trip(links, sent_at, now),
            ReplyKind::Counter => master.on_counter_reply(reply),
            ReplyKind::Time(replication_id) => master.on_time_reply(reply, replication_id.as_deref()),
            ReplyKind::Replication(sent_at) => {
                probes.record_round_trip(links, sent_at, now);
                heartbeats.remove_dead_peers(link, sent_at);
                publisher.report_membership_changes();
                master.on_replication_info(link, links, reply);
            }
        }
    }
}

/// Suspends node messaging and switches all queues to polling when dropped.
struct LinkLossGuard<'a>(&'a mut WatchDriver);

impl Drop for LinkLossGuard<'_> {
    fn drop(&mut self) {
        self.0.membership.roster().on_subscription_lost();
        self.0.rpc.clear_outbox();
        self.0.jobs.tracking.on_link_lost();
    }
}
