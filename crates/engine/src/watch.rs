//! Drives the watch link, which reads keys with waiters, receives their invalidations and carries node messages.
//!
//! A key is read with a pipelined `GET`, `PTTL` and `HGET`. The `GET` arms tracking for one invalidation, which triggers the next read.
//! Notifications only reduce latency: a queue polls a key that cannot be watched, and its lease timer always runs.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::compatibility::CompatibilityCheck;
use super::nodes::{self, Introduction, MessageAction};
use super::presence::Load;
use super::rpc::{RpcMessage, channel_of};
use super::{LockService, Masters, to_observation};
use lockgate_core::domain::{Db, LockKey, MonotonicTime};
use lockgate_core::locks::Event;
use lockgate_core::testing::injected_bug;
use lockgate_health::newest_slow_log_id;
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_store::nodes::registered_call;
use lockgate_store::value::LockValue;
use lockgate_store::{HeldLock, companion, replication_id};
use lockgate_telemetry::events::SystemEvent;
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_upstream::breaker::BreakerState;
use lockgate_upstream::connect::{ConnectError, is_busy};
use lockgate_upstream::incompatibility::{self, Incompatibility};
use lockgate_upstream::links::{LinkSettings, Links};
use lockgate_upstream::router::Router;
use lockgate_upstream::watch::{WatchEvent, WatchLink};

/// Most key reads in flight.
const READS_IN_FLIGHT_MAX: usize = 512;
/// Most unacknowledged event publications.
const EVENTS_IN_FLIGHT_MAX: usize = 1024;
/// How long events are batched, in ms. The first event after a pause is sent immediately.
const EVENTS_EVERY_MS: u64 = 5;
/// Most departed nodes remembered for `NodeUp` events.
const NODES_DOWN_MAX: usize = 256;
/// Most buffered replies and pushes handled before other work runs.
const RECEIVE_BATCH_SIZE: usize = 1024;
/// The longest pause between two attempts to connect.
const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The ping interval while this node has no peers and no waiters, in ms.
const IDLE_PING_MS: u64 = 3000;
/// The longest ping interval while the circuit breaker is half open, in ms.
const HALF_OPEN_PING_MS: u64 = 250;
/// The delay before retrying a denied CLIENT TRACKING or SUBSCRIBE, in ms. The ACL may have changed by then.
const DENIED_RETRY_MS: u64 = 60_000;
/// The retry delay after a transient error, in ms.
const TRANSIENT_RETRY_MS: u64 = 500;

/// A key as the watch link saw it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observed {
    /// The whole value; `None` where the key is free, or holds no string.
    pub value: Option<Arc<[u8]>>,
    /// The key has a non-string type, so it is not a lock.
    pub is_other_type: bool,
    /// The remaining lease in ms. `None` if the key has no expiry.
    pub left_ms: Option<u64>,
    /// This node's registration in the key's queue.
    pub registered: Option<Vec<u8>>,
}

/// The request that a reply on the watch link belongs to.
enum ReplyKind {
    Ignored,
    Tracking,
    Subscription,
    Database(Db),
    Value(LockKey),
    Lease,
    Registration,
    Replication {
        sent_at: MonotonicTime,
    },
    Counter,
    Time {
        replication_history: Option<Vec<u8>>,
    },
    Published,
    Event,
    /// A call of a nonexistent script, which tests for permission to run scripts.
    ScriptProbe,
    Ping {
        sent_at: MonotonicTime,
    },
    Info,
    SlowLog,
}

/// A key read whose first reply has arrived.
struct KeyRead {
    key: LockKey,
    observed: Observed,
    /// Set if the read failed; `true` if the error is transient.
    failure: Option<bool>,
}

/// Reports the loss of the watch link when dropped.
struct LinkLossGuard<'a>(&'a LockService);

impl Drop for LinkLossGuard<'_> {
    fn drop(&mut self) {
        self.0.on_watch_lost();
    }
}

/// How the link ended.
enum LinkEnd {
    Lost(String),
    /// A script keeps the server busy, so this node can neither reach its peers nor receive notifications. A new link starts over.
    Busy,
    /// The node is shutting down and has announced it.
    Left,
}

/// The warnings that have been logged, so that they are not repeated while their cause persists.
#[derive(Default)]
struct LoggedWarnings {
    unavailable: bool,
    tracking: bool,
    pubsub: bool,
    key_read: bool,
    replication: bool,
}

/// The state that survives reconnects of the watch link.
#[derive(Default)]
struct WatchState {
    warned: LoggedWarnings,
    /// The peers at the last membership check.
    nodes: BTreeSet<Arc<str>>,
    /// The peers for which a `NodeDown` event was published.
    nodes_down: BTreeSet<Arc<str>>,
}

fn is_transient_error(refusal: &[u8]) -> bool {
    const TRANSIENT_CODES: [&[u8]; 5] = [b"LOADING", b"MASTERDOWN", b"BUSY", b"CLUSTERDOWN", b"TRYAGAIN"];
    TRANSIENT_CODES.iter().any(|code| refusal.starts_with(code))
}

/// When a command that got `refusal` is sent again.
fn retry_time(refusal: &[u8], now: MonotonicTime) -> MonotonicTime {
    now.plus_ms(if is_transient_error(refusal) { TRANSIENT_RETRY_MS } else { DENIED_RETRY_MS })
}

impl LockService {
    /// Runs the watch link and the node's periodic tasks until [`Self::announce_shutdown`]. Runs in one worker's `LocalSet` and ends with
    /// it.
    pub async fn run_watch(self: Arc<Self>, router: Rc<Router>) {
        // Dropping the set aborts its tasks.
        let mut side_tasks = JoinSet::new();
        let (coordinator, task_router) = (self.clone(), router.clone());
        side_tasks.spawn_local(restart_on_panic("node housekeeping", async move || {
            coordinator.clone().run_housekeeping(task_router.clone()).await;
        }));
        let (coordinator, task_router) = (self.clone(), router.clone());
        side_tasks.spawn_local(restart_on_panic("deadlock detection", async move || {
            coordinator.clone().search_for_deadlocks(task_router.clone()).await;
        }));
        let (coordinator, task_router) = (self.clone(), router.clone());
        side_tasks.spawn_local(restart_on_panic("expiry events", async move || {
            coordinator.clone().run_expiry_events(task_router.clone()).await;
        }));
        if let Some(webhook) = self.settings.webhook.clone() {
            let coordinator = self.clone();
            side_tasks.spawn_local(restart_on_panic("health alerts", async move || {
                coordinator.clone().run_health_alerts(webhook.clone()).await;
            }));
        }
        let mut state = WatchState::default();
        restart_on_panic("upstream watch", async || self.watch_upstream(&router, &mut state).await).await;
        drop(side_tasks);
        // Fail the pending cleanup requests, since the housekeeping task has ended.
        drop(self.nodes.take_cleanup_requests());
        self.resign_leadership(&router).await;
    }

    /// Connects and reconnects the watch link until the node shuts down.
    async fn watch_upstream(self: &Arc<Self>, router: &Rc<Router>, state: &mut WatchState) {
        let mut pause = Duration::ZERO;
        while !self.nodes.is_leaving() {
            let links = &router.master();
            match links.connect_watch_link().await {
                // The server is alive, but would answer every command with -BUSY.
                Ok(connection) if connection.is_busy => self.health.mark_connected(),
                Err(ConnectError::Refused(line)) if is_busy(&line) => self.health.mark_connected(),
                Ok(connection) => {
                    self.compatibility.record(
                        CompatibilityCheck::Handshake,
                        connection.is_cluster.then_some(Incompatibility::UnexpectedCluster),
                    );
                    self.health.mark_connected();
                    let run_id = connection.run_id.clone();
                    let watch = WatchDriver::new(self, router, links, (WatchLink::new(connection), run_id), state);
                    let begun = self.now();
                    // The guard also covers a panic and the shutdown of this worker's runtime.
                    let loss_guard = LinkLossGuard(self);
                    let end = watch.run().await;
                    drop(loss_guard);
                    match end {
                        LinkEnd::Left => break,
                        LinkEnd::Busy => self.health.mark_connected(),
                        LinkEnd::Lost(why) => {
                            tracing::debug!(%why, "the watch link was lost");
                            if !links.is_former() {
                                self.health.record_failure(&why, self.now());
                            }
                            if self.now().since_us(begun) > 1_000_000 {
                                pause = Duration::ZERO;
                            }
                            pause = pause.max(self.min_reconnect_pause(links.settings()));
                        }
                    }
                }
                // The shared links already log this failure.
                Err(why @ ConnectError::Unreachable(_)) => {
                    self.health.record_failure(&why.to_string(), self.now());
                    tracing::debug!(%why, "no watch link");
                }
                Err(ConnectError::Refused(line)) => {
                    let incompatibility = Incompatibility::from_handshake_error(links.endpoint(), &line);
                    let why = ConnectError::Refused(line);
                    self.health.record_failure(&why.to_string(), self.now());
                    match incompatibility {
                        Some(incompatibility) => {
                            self.compatibility.record(CompatibilityCheck::Handshake, Some(incompatibility))
                        }
                        None if std::mem::replace(&mut state.warned.unavailable, true) => {}
                        None => {
                            tracing::warn!(%why, "no change notifications from the upstream ({why}); polling waited-for locks every 500 ms");
                        }
                    }
                }
            }
            // Jitter between half and the full pause, so that nodes do not reconnect simultaneously.
            let sleep = tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0));
            tokio::select! {
                biased;
                () = sleep => {}
                () = self.nodes.leave_notify.notified() => {}
                () = links.demoted() => {}
            }
            if links.is_former() {
                pause = Duration::ZERO;
                continue;
            }
            let settings = links.settings();
            pause = (pause * 2).min(settings.retry_max).max(settings.retry_base).min(RECONNECT_PAUSE_MAX);
        }
    }

    /// The shortest pause before a lost watch link reconnects. An idle relay waits briefly, so that a client that has just killed all
    /// connections finds none, as it would without Lockgate.
    fn min_reconnect_pause(&self, settings: &LinkSettings) -> Duration {
        let is_idle_relay = settings.is_relay && self.nodes.is_alone() && self.shards.waiting() == 0;
        if is_idle_relay { settings.retry_base.min(RECONNECT_PAUSE_MAX) } else { Duration::ZERO }
    }

    /// Notifies the peers of the shutdown and makes [`Self::run_watch`] return.
    pub fn announce_shutdown(&self) {
        self.nodes.begin_leaving();
    }

    /// The total number of key reads that the watch link has completed.
    pub fn key_read_count(&self) -> u64 {
        self.watched_keys.read_count()
    }

    /// Starts watching `key`, which has gained its first waiter.
    pub(super) fn watch_key(&self, key: &LockKey) {
        self.watched_keys.add_key(
            key,
            |key| self.has_waiters(key),
            |is_watched| match is_watched {
                // On a quorum, one master's notifications are incomplete, so the queue keeps polling.
                true if self.settings.masters != Masters::One => {}
                true => self.shards.feed_deferred(key, Event::Watched, self.now()),
                false => self.mark_unwatched(key),
            },
        );
    }

    /// Passes the watch link's read of `key` to its queue. Tracking is armed for the next change.
    fn on_key_observed(&self, key: &LockKey, observed: Observed) {
        if self.settings.masters != Masters::One {
            // One master is not authoritative on a quorum, so a free key only triggers a recheck.
            if observed.value.is_none() {
                self.recheck_key(key);
            }
            return;
        }
        let registered = observed.registered.as_deref().and_then(registered_call);
        let is_data = observed.is_other_type
            || observed.value.as_ref().is_some_and(|value| {
                let is_bare = observed.left_ms.is_none() && LockValue::parse(value).is_none();
                is_bare && !self.settings.lock_keys.matches(&key.name)
            });
        let seen = observed
            .value
            .clone()
            .map(|value| to_observation(&self.store, HeldLock { value, left_ms: observed.left_ms }));
        self.shards.feed_deferred(key, Event::Observed { observed_lock: seen, registered }, self.now());
        self.on_holder_observed(key, observed.value.as_deref());
        if is_data {
            // The recheck script fails the waiters, because the key is not a lock.
            self.recheck_key(key);
        }
    }

    /// Switches all queues to polling and suspends node messaging.
    fn on_watch_lost(&self) {
        self.nodes.on_subscription_lost();
        self.nodes.rpc.clear_outbox();
        self.watched_keys.on_link_lost(|key| self.mark_unwatched(key));
    }

    /// Switches a watched queue to polling. An unwatched queue is skipped, because the event would trigger an immediate read.
    fn mark_unwatched(&self, key: &LockKey) {
        if self.shards.read(key, |line| line.is_watched()).unwrap_or(false) {
            self.shards.feed_deferred(key, Event::Unwatched, self.now());
        }
    }

    fn has_waiters(&self, key: &LockKey) -> bool {
        self.shards.read(key, |line| line.waiter_count() > 0).unwrap_or(false)
    }

    pub(super) fn load(&self) -> Load {
        let (ahead_us, fence) = (self.store.ahead_us(), self.store.max_fence());
        let (waiters, locks) = (self.shards.waiting(), self.keepalives.count() as u64);
        Load { waiters, locks, fence_offset_us: ahead_us, fence, event_mask: self.events.local_mask() }
    }
}

/// Parses a `TIME` reply as Unix time in µs.
fn time_us(reply: &Value<'_>) -> Option<u64> {
    let [seconds, micros] = reply.as_array()? else { return None };
    let [seconds, micros] = [seconds, micros].map(|part| u64::try_from(part.as_integer()?).ok());
    seconds?.checked_mul(1_000_000)?.checked_add(micros?)
}

struct WatchDriver<'a> {
    coordinator: &'a Arc<LockService>,
    router: &'a Rc<Router>,
    links: &'a Rc<Links>,
    link: WatchLink<ReplyKind>,
    /// The run ID of the connected server.
    run_id: Option<Rc<[u8]>>,
    state: &'a mut WatchState,
    /// The database in which the next request will run.
    db: Option<Db>,
    /// The database in which the request of the next reply ran.
    answered_db: Option<Db>,
    /// The upstream has confirmed `CLIENT TRACKING`.
    is_tracking: bool,
    /// Tracking is requested only once locks are in use.
    is_tracking_requested: bool,
    /// The upstream has confirmed the subscription to the node channels.
    is_subscribed: bool,
    /// When to retry a refused `CLIENT TRACKING` or `SUBSCRIBE`.
    retry_at: Option<MonotonicTime>,
    /// A node that is alone does not repeat its announcement before then.
    announce_from: MonotonicTime,
    reads_in_flight: usize,
    /// The number of event publications in flight.
    events_sent: usize,
    /// The earliest time for the next batch of events.
    events_due: MonotonicTime,
    current_read: Option<KeyRead>,
    last_heartbeat: MonotonicTime,
    master_checked_at: MonotonicTime,
    is_master_identified: bool,
    /// The master could change unnoticed, so every heartbeat checks it.
    is_master_unverified: bool,
    /// The link ends with [`LinkEnd::Busy`].
    is_upstream_busy: bool,
}

impl<'a> WatchDriver<'a> {
    fn new(
        coordinator: &'a Arc<LockService>,
        router: &'a Rc<Router>,
        links: &'a Rc<Links>,
        (link, run_id): (WatchLink<ReplyKind>, Option<Rc<[u8]>>),
        state: &'a mut WatchState,
    ) -> Self {
        let db = Some(links.default_db());
        WatchDriver {
            coordinator,
            router,
            links,
            link,
            run_id,
            state,
            db,
            answered_db: db,
            is_tracking: false,
            is_tracking_requested: false,
            is_subscribed: false,
            retry_at: None,
            announce_from: MonotonicTime::default(),
            reads_in_flight: 0,
            events_sent: 0,
            events_due: MonotonicTime::default(),
            current_read: None,
            last_heartbeat: coordinator.now(),
            master_checked_at: MonotonicTime::default(),
            is_master_identified: false,
            is_master_unverified: true,
            is_upstream_busy: false,
        }
    }

    async fn run(mut self) -> LinkEnd {
        let coordinator = self.coordinator;
        let nodes = &coordinator.nodes;
        self.link.send(&[b"CLIENT", b"SETNAME", b"lockgate-watch"], ReplyKind::Ignored);
        // Fences may be ahead of the clock, and must continue above those that other nodes issued.
        self.link.send(&[b"GET", companion::FENCE_COUNTER_KEY], ReplyKind::Counter);
        self.subscribe_to_nodes();
        self.request_replication_info();
        self.probe_scripts();
        loop {
            if nodes.is_leaving() {
                return self.leave().await;
            }
            if self.is_upstream_busy {
                return LinkEnd::Busy;
            }
            if nodes.is_in_use() && !self.is_tracking_requested {
                self.enable_tracking();
            }
            self.send_key_reads();
            #[cfg(feature = "testing")]
            lockgate_telemetry::panic_guard::failpoint::hit("upstream watch");
            self.send_node_messages();
            let now = coordinator.now();
            self.send_events(now);
            self.send_health_queries(now);
            if self.retry_at.is_some_and(|at| at <= now) {
                self.retry_at = None;
                self.subscribe_to_nodes();
            }
            let next_heartbeat = self.last_heartbeat.plus_ms(self.heartbeat_interval_ms());
            if next_heartbeat <= now {
                self.send_heartbeat();
                continue;
            }
            // Skip the peer timeout if the request that decides it is already in flight.
            let peer_timeout_at = nodes.next_peer_timeout().filter(|at| self.master_checked_at < *at);
            let wake_at = peer_timeout_at.map_or(next_heartbeat, |at| at.min(next_heartbeat));
            let may_publish = self.events_due <= now;
            tokio::select! {
                biased;
                received = self.link.recv() => {
                    if let Err(why) = received.and_then(|received| self.handle_received_batch(received)) {
                        return LinkEnd::Lost(why);
                    }
                }
                () = coordinator.sleep_until(wake_at) => {
                    // Checked only when nothing is left to read, because this process may itself have been paused.
                    if self.is_silent() {
                        return LinkEnd::Lost("the upstream is silent".into());
                    }
                    if wake_at < next_heartbeat {
                        // A peer may be dead. The reply to this request proves that all its earlier messages have been read.
                        self.request_replication_info();
                    }
                }
                () = self.links.demoted() => return LinkEnd::Lost("another server has become the master".into()),
                () = coordinator.watched_keys.wait_for_pending() => {}
                () = nodes.rpc.wait_for_outgoing() => {}
                () = coordinator.events.event_ready.notified(), if may_publish => {}
                () = coordinator.events.buffer_filling.notified(), if !may_publish => self.events_due = now,
                () = coordinator.sleep_until(self.events_due), if !may_publish => {}
                () = coordinator.events.subscriptions_changed.notified() => nodes.request_heartbeat(),
                () = nodes.leave_notify.notified() => {}
                () = coordinator.health.details_requested() => {}
                () = coordinator.store.recheck_master.notified() => {
                    self.is_master_identified = false;
                    self.request_replication_info();
                }
            }
        }
    }

    /// Enables `CLIENT TRACKING`. Also rechecks the master, because an earlier change would have gone unnoticed.
    fn enable_tracking(&mut self) {
        self.is_tracking_requested = true;
        self.link.send(&[b"CLIENT", b"TRACKING", b"ON"], ReplyKind::Tracking);
        self.request_replication_info();
    }

    /// Subscribes to the node channels and announces this node, unless already subscribed. Also lets a refused `CLIENT TRACKING` be
    /// retried.
    fn subscribe_to_nodes(&mut self) {
        let coordinator = self.coordinator;
        self.is_tracking_requested = self.is_tracking;
        if !self.is_subscribed {
            coordinator.nodes.begin_subscription(coordinator.settings.clock.unix_us());
            let own = channel_of(&coordinator.nodes.me.id);
            self.link.subscribe(&[nodes::CHANNEL, &own], ReplyKind::Subscription);
            self.publish_presence("alive");
        }
    }

    fn is_silent(&self) -> bool {
        let reply_timeout = self.links.adaptive_reply_timeout();
        let timeout = Duration::from_millis(self.coordinator.nodes.me.timeout_ms);
        let limit = if reply_timeout.is_zero() { timeout } else { timeout.min(reply_timeout) };
        self.link.oldest_pending_since().is_some_and(|since| since.elapsed() > limit)
    }

    /// The heartbeat interval, which is longer for a lone node without waiters.
    fn heartbeat_interval_ms(&self) -> u64 {
        let coordinator = self.coordinator;
        let heartbeat_ms = coordinator.nodes.me.heartbeat_ms;
        if self.links.server().state() == BreakerState::HalfOpen {
            return heartbeat_ms.min(HALF_OPEN_PING_MS);
        }
        let is_settled = !self.is_master_unverified && coordinator.compatibility.is_compatible();
        let is_quiet = !self.needs_heartbeat() && is_settled && coordinator.shards.waiting() == 0;
        if is_quiet { heartbeat_ms.max(IDLE_PING_MS) } else { heartbeat_ms }
    }

    /// Whether there are peers, or may be some that missed this node's announcement.
    fn needs_heartbeat(&self) -> bool {
        let nodes = &self.coordinator.nodes;
        !nodes.is_alone()
            || (!injected_bug("skip-reannouncement")
                && self.is_subscribed
                && nodes.must_announce()
                && self.announce_from <= self.last_heartbeat)
    }

    /// Sends a heartbeat to the peers and pings the upstream. With peers or waiters, the ping is `INFO replication`, because a failover
    /// could lose the peers' fences.
    fn send_heartbeat(&mut self) {
        self.last_heartbeat = self.coordinator.now();
        let is_alone = self.coordinator.nodes.is_alone();
        if self.needs_heartbeat() {
            self.publish_presence("alive");
        }
        // Waiters must notice promptly if the server has become a replica.
        let is_quiet = is_alone && !self.is_master_unverified && self.coordinator.shards.waiting() == 0;
        if !self.coordinator.compatibility.is_compatible() {
            self.probe_scripts();
        }
        match is_quiet {
            true => {
                let sent_at = self.last_heartbeat;
                self.coordinator.health.record_probe_sent(sent_at);
                self.link.send(&[b"PING"], ReplyKind::Ping { sent_at });
            }
            false => self.request_replication_info(),
        }
        self.coordinator.watched_keys.on_heartbeat();
    }

    /// Checks whether Lockgate's user may run scripts.
    fn probe_scripts(&mut self) {
        self.link.send(&incompatibility::script_probe_command(), ReplyKind::ScriptProbe);
    }

    /// Sends `INFO` and `SLOWLOG GET` if the health monitor needs fresh data.
    fn send_health_queries(&mut self, now: MonotonicTime) {
        let Some(queries) = self.coordinator.health.take_due_queries(now) else { return };
        if queries.info {
            self.link.send(&[b"INFO"], ReplyKind::Info);
        }
        if queries.slow_log {
            self.link.send(&[b"SLOWLOG", b"GET", b"1"], ReplyKind::SlowLog);
        }
    }

    fn publish_presence(&mut self, message_kind: &str) {
        let coordinator = self.coordinator;
        let presence = coordinator.nodes.presence_message(message_kind, coordinator.load(), coordinator.now());
        self.publish(nodes::CHANNEL, &presence);
    }

    fn introduce(&mut self, recipient: &Introduction) {
        let coordinator = self.coordinator;
        let message = coordinator.nodes.introduction_message(recipient, coordinator.load(), coordinator.now());
        self.publish(&channel_of(&recipient.to), &message);
    }

    /// Publishes the queued RPC messages and any requested heartbeat.
    fn send_node_messages(&mut self) {
        let nodes = &self.coordinator.nodes;
        while let Some(outgoing) = nodes.rpc.take_outgoing() {
            if let Some(message) = nodes.rpc_message(&outgoing.to, &outgoing.body) {
                self.publish(&channel_of(&outgoing.to), &message);
            }
        }
        if nodes.take_heartbeat_request() && !nodes.is_alone() {
            self.publish_presence("alive");
        }
    }

    /// Publishes pending events, up to the in-flight limit. Events that follow shortly after are batched.
    fn send_events(&mut self, now: MonotonicTime) {
        if now < self.events_due {
            return;
        }
        let (events, now_ms) = (self.coordinator.events.clone(), self.coordinator.unix_ms());
        while self.events_sent < EVENTS_IN_FLIGHT_MAX
            && let Some(event) = events.take_next(now_ms)
        {
            for channel in event.channels(&events) {
                self.link.send(&[b"PUBLISH", &channel, event.text.as_bytes()], ReplyKind::Event);
                self.events_sent += 1;
                self.events_due = now.plus_ms(EVENTS_EVERY_MS);
            }
        }
    }

    /// Updates the peers' event subscriptions, and emits events for peers that joined or left.
    fn report_membership_changes(&mut self) {
        let coordinator = self.coordinator;
        coordinator.events.set_remote_mask(coordinator.nodes.subscribed_event_mask());
        let names = coordinator.nodes.names();
        let known = &mut self.state.nodes;
        if names != *known {
            let at_ms = coordinator.unix_us_at(coordinator.now()) / 1000;
            for peer in names.difference(known) {
                // Peers that were running before this node started have not joined.
                if self.state.nodes_down.remove(peer) || coordinator.nodes.started_after_this_node(peer) {
                    coordinator.events.emit_system_event(&SystemEvent::NodeUp { peer }, at_ms);
                }
            }
            for peer in known.difference(&names) {
                coordinator.events.emit_system_event(&SystemEvent::NodeDown { peer }, at_ms);
                if self.state.nodes_down.len() < NODES_DOWN_MAX {
                    self.state.nodes_down.insert(peer.clone());
                }
            }
            *known = names;
        }
    }

    fn publish(&mut self, channel: &[u8], message: &[u8]) {
        self.link.send(&[b"PUBLISH", channel, message], ReplyKind::Published);
    }

    fn request_replication_info(&mut self) {
        self.master_checked_at = self.coordinator.now();
        self.coordinator.health.record_probe_sent(self.master_checked_at);
        self.link.send(&[b"INFO", b"replication"], ReplyKind::Replication { sent_at: self.master_checked_at });
    }

    async fn leave(mut self) -> LinkEnd {
        self.events_due = MonotonicTime::default();
        self.send_events(self.coordinator.now());
        if self.coordinator.nodes.may_be_known()
            && !(injected_bug("skip-goodbye-without-peers") && self.coordinator.nodes.is_alone())
        {
            self.publish_presence("bye");
        }
        // Wait for all replies, so that the goodbye is known to be published.
        while self.link.oldest_pending_since().is_some() {
            match self.link.recv().await {
                Ok(_) => {}
                Err(why) => return LinkEnd::Lost(why),
            }
        }
        LinkEnd::Left
    }

    // Key reads.

    /// Sends reads for pending keys, up to the in-flight limit.
    fn send_key_reads(&mut self) {
        if !self.is_tracking {
            return;
        }
        let coordinator = self.coordinator;
        while self.reads_in_flight < READS_IN_FLIGHT_MAX
            && let Some(key) = coordinator.watched_keys.take_next(|key| coordinator.has_waiters(key))
        {
            if self.db != Some(key.db) {
                self.link.send(&[b"SELECT", key.db.to_string().as_bytes()], ReplyKind::Database(key.db));
                self.db = Some(key.db);
            }
            let queue = coordinator.store.layout().queue_key(&key);
            self.link.send(&[b"GET", &key.name], ReplyKind::Value(key.clone()));
            self.link.send(&[b"PTTL", &key.name], ReplyKind::Lease);
            self.link.send(&[b"HGET", &queue, coordinator.nodes.me.id.as_bytes()], ReplyKind::Registration);
            self.reads_in_flight += 1;
        }
    }

    /// Handles the first reply of a key read.
    fn on_value_reply(&mut self, key: LockKey, reply: Option<&Value<'_>>) {
        self.coordinator.watched_keys.mark_armed(&key);
        let mut observed = Observed { value: None, is_other_type: false, left_ms: None, registered: None };
        let mut failure = None;
        match reply {
            // The read ran in the wrong database, because `SELECT` failed.
            _ if self.answered_db != Some(key.db) => failure = Some(false),
            Some(Value::Null) => {}
            Some(Value::Bulk(value)) => observed.value = Some((*value).into()),
            Some(Value::Error(line)) if line.starts_with(b"WRONGTYPE") => observed.is_other_type = true,
            other => failure = Some(self.warn_read_failure(other)),
        }
        self.current_read = Some(KeyRead { key, observed, failure });
    }

    fn on_pttl_reply(&mut self, reply: Option<&Value<'_>>) {
        let lease = match reply {
            Some(Value::Integer(left)) => Ok(*left),
            other => Err(self.warn_read_failure(other)),
        };
        let Some(current_read) = &mut self.current_read else { return };
        match lease {
            // The key was deleted between the two commands.
            Ok(-2) => current_read.observed.value = None,
            Ok(left) => current_read.observed.left_ms = u64::try_from(left).ok(),
            Err(failure) => current_read.failure = current_read.failure.or(Some(failure)),
        }
    }

    /// Handles the last reply of a key read.
    fn on_registration_reply(&mut self, reply: Option<&Value<'_>>) {
        let registered = match reply {
            Some(Value::Bulk(registered)) => Ok(Some(registered.to_vec())),
            Some(Value::Null) => Ok(None),
            // The queue key has the wrong type, which the next script repairs.
            Some(Value::Error(line)) if line.starts_with(b"WRONGTYPE") => Ok(None),
            other => Err(self.warn_read_failure(other)),
        };
        self.reads_in_flight = self.reads_in_flight.saturating_sub(1);
        let Some(KeyRead { key, mut observed, mut failure }) = self.current_read.take() else { return };
        match registered {
            Ok(registered) => observed.registered = registered,
            Err(is_transient) => failure = failure.or(Some(is_transient)),
        }
        match failure {
            None => {
                self.coordinator.watched_keys.on_read_complete(&key);
                self.coordinator.on_key_observed(&key, observed);
            }
            Some(is_transient) => {
                self.coordinator.watched_keys.on_read_failed(&key, is_transient);
                self.coordinator.mark_unwatched(&key);
            }
        }
    }

    /// Logs a permanent read failure once. Returns whether the error is transient.
    fn warn_read_failure(&mut self, reply: Option<&Value<'_>>) -> bool {
        let line = reply.and_then(Value::as_error).unwrap_or(b"invalid reply");
        let is_transient = is_transient_error(line);
        if !is_transient && !std::mem::replace(&mut self.state.warned.key_read, true) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "a waited-for lock cannot be watched; polling it every 500 ms; see 'Upstream permissions' in \
                 docs/operations.md"
            );
        }
        is_transient
    }

    // Replies and pushes.

    fn handle_received_batch(&mut self, first: WatchEvent<ReplyKind>) -> Result<(), String> {
        self.handle_received(first);
        for _ in 0..RECEIVE_BATCH_SIZE {
            match self.link.next_buffered()? {
                Some(received) => self.handle_received(received),
                None => break,
            }
        }
        Ok(())
    }

    fn handle_received(&mut self, received: WatchEvent<ReplyKind>) {
        let keys = &self.coordinator.watched_keys;
        match received {
            WatchEvent::Reply(kind, raw) => {
                let reply = raw.as_deref().and_then(|raw| decode(raw).ok());
                self.on_reply(kind, reply.as_ref());
            }
            WatchEvent::KeysChanged(names) => {
                for name in names {
                    match self.coordinator.store.layout().lock_name_of_queue(&name) {
                        Some(lock) => keys.queue_changed(lock),
                        None => keys.lock_changed(&name),
                    }
                }
            }
            WatchEvent::AllKeysChanged => {
                keys.all_changed();
                // Caused by a flush, or by a full sync from another master.
                self.request_replication_info();
            }
            WatchEvent::Message { payload, .. } => self.on_node_message(&payload),
        }
    }

    fn on_node_message(&mut self, message: &[u8]) {
        let coordinator = self.coordinator;
        match coordinator.nodes.on_message(message, coordinator.now()) {
            MessageAction::None => {}
            MessageAction::Introduce(recipient) => self.introduce(&recipient),
            MessageAction::Rpc { from, body } => return self.on_rpc_message(from, body),
        }
        self.report_membership_changes();
        // Continue above the peers' fences, in case this node started after a failover or noticed it later.
        let (store, nodes) = (&coordinator.store, &coordinator.nodes);
        store.observe_fence_offset(nodes.max_fence_offset_us(), store.upstream_now_us());
        if !injected_bug("ignore-peer-fences") {
            store.observe_fence(nodes.max_fence(), store.upstream_now_us());
        }
    }

    fn on_rpc_message(&mut self, from: &str, body: &[u8]) {
        let (coordinator, rpc) = (self.coordinator, &self.coordinator.nodes.rpc);
        match RpcMessage::decode(from, body) {
            Some(RpcMessage::Response { request_id: number, fields: args }) => rpc.on_response(from, number, args),
            Some(RpcMessage::Request(incoming)) => {
                let router = self.router;
                let args = coordinator.handle_peer_request(&incoming, || router.service_caller(incoming.key.db));
                if let Some(args) = args {
                    rpc.respond(&incoming.from, incoming.request_id, &args);
                }
            }
            None => {}
        }
    }

    fn on_reply(&mut self, kind: ReplyKind, reply: Option<&Value<'_>>) {
        let now = self.coordinator.now();
        let refusal = reply.and_then(Value::as_error);
        let was_busy = refusal.is_some_and(is_busy);
        match kind {
            // -BUSY says nothing about permissions, and peers that could not publish are not dead.
            ReplyKind::Subscription | ReplyKind::Tracking | ReplyKind::Published if was_busy => {
                self.is_upstream_busy = true
            }
            ReplyKind::Replication { sent_at } if was_busy => {
                self.record_round_trip(sent_at, now);
                self.is_master_unverified = true;
            }
            ReplyKind::ScriptProbe | ReplyKind::Info | ReplyKind::SlowLog if was_busy => {}
            ReplyKind::Ignored => {}
            ReplyKind::Event => self.events_sent = self.events_sent.saturating_sub(1),
            ReplyKind::Tracking => self.on_tracking_reply(refusal, now),
            ReplyKind::Subscription => {
                self.is_subscribed = refusal.is_none();
                match refusal {
                    None => self.coordinator.nodes.on_subscribed(now),
                    Some(line) => self.warn_pubsub_denied(line),
                }
                self.schedule_retry(refusal, now);
            }
            ReplyKind::Published => {
                if let Some(line) = refusal {
                    self.warn_pubsub_denied(line);
                    if !self.coordinator.nodes.may_be_known() {
                        self.announce_from = retry_time(line, now);
                    }
                }
            }
            ReplyKind::ScriptProbe => {
                self.coordinator
                    .compatibility
                    .record(CompatibilityCheck::Scripts, refusal.and_then(Incompatibility::from_script_probe));
            }
            ReplyKind::Database(db) => {
                self.answered_db = refusal.is_none().then_some(db);
                if let Some(line) = refusal {
                    tracing::debug!(db, upstream = %line.escape_ascii(), "a database cannot be watched");
                    self.db = None;
                }
            }
            ReplyKind::Value(key) => self.on_value_reply(key, reply),
            ReplyKind::Lease => self.on_pttl_reply(reply),
            ReplyKind::Registration => self.on_registration_reply(reply),
            ReplyKind::Ping { sent_at } => self.record_round_trip(sent_at, now),
            ReplyKind::Info => {
                let info = reply.and_then(Value::as_bytes).map(String::from_utf8_lossy);
                self.coordinator.health.record_info(info.as_deref(), now);
            }
            ReplyKind::SlowLog => self.coordinator.health.record_slow_log_id(newest_slow_log_id(reply), now),
            ReplyKind::Counter => {
                let fence =
                    reply.and_then(Value::as_bytes).and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
                if let Some(fence) = fence {
                    self.coordinator.store.observe_fence(fence, self.coordinator.store.upstream_now_us());
                }
            }
            ReplyKind::Replication { sent_at } => self.on_replication_info(reply, sent_at),
            ReplyKind::Time { replication_history } => {
                let store = &self.coordinator.store;
                if let Some(time_us) = reply.and_then(time_us) {
                    store.observe_upstream_time(time_us);
                }
                store.observe_replication_id(replication_history.as_deref(), store.upstream_now_us());
            }
        }
    }

    fn on_tracking_reply(&mut self, refusal: Option<&[u8]>, now: MonotonicTime) {
        self.is_tracking = refusal.is_none();
        let was_logged = std::mem::replace(&mut self.state.warned.tracking, !self.is_tracking);
        if let (Some(line), false) = (refusal, was_logged) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "no change notifications from the upstream (CLIENT TRACKING was refused); polling waited-for locks \
                 every 500 ms"
            );
        }
        self.schedule_retry(refusal, now);
        if self.is_tracking {
            self.state.warned.unavailable = false;
        }
    }

    fn schedule_retry(&mut self, refusal: Option<&[u8]>, now: MonotonicTime) {
        if let Some(line) = refusal {
            self.retry_at = self.retry_at.into_iter().chain([retry_time(line, now)]).min();
        }
    }

    fn warn_pubsub_denied(&mut self, line: &[u8]) {
        if !std::mem::replace(&mut self.state.warned.pubsub, true) {
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "node messages are unavailable (PUBLISH and SUBSCRIBE on lockgate:*); this node cannot discover \
                 other nodes"
            );
        }
    }

    /// Records a reply to a request sent at `sent_at`, as a sign of life and a latency sample.
    fn record_round_trip(&self, sent_at: MonotonicTime, now: MonotonicTime) {
        self.coordinator.health.record_probe_reply(sent_at, now);
        self.links.server().record_success();
        self.links.server().record_rtt(Duration::from_micros(now.since_us(sent_at)));
    }

    /// Handles `INFO replication`. The reply also serves as a ping, and proves that all earlier node messages have been read.
    fn on_replication_info(&mut self, reply: Option<&Value<'_>>, sent_at: MonotonicTime) {
        self.record_round_trip(sent_at, self.coordinator.now());
        if self.coordinator.nodes.remove_dead_peers(sent_at) && self.coordinator.nodes.is_alone() {
            // Announce once more before going quiet. A peer that was only paused, and also declared this node dead, will reply.
            self.publish_presence("alive");
        }
        self.report_membership_changes();
        let text = reply.and_then(Value::as_bytes);
        if text.is_none() && !std::mem::replace(&mut self.state.warned.replication, true) {
            let line = reply.and_then(Value::as_error).unwrap_or_default();
            tracing::warn!(
                upstream = %line.escape_ascii(),
                "INFO replication was refused; a failover is detected only when the link to the old master breaks"
            );
        }
        // A replica can be promoted while the link stays open. A server that denies `INFO` is not checked repeatedly.
        let is_master =
            text.is_some_and(|text| text.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"role:master")));
        if let Some(text) = text {
            let incompatibility = Incompatibility::from_replication_info(text);
            if incompatibility.is_some() {
                self.links.on_replica_role(self.run_id.clone());
            }
            self.coordinator.compatibility.record(CompatibilityCheck::Role, incompatibility);
        }
        let is_refused = reply.and_then(Value::as_error).is_some_and(|line| line.starts_with(b"NOPERM"));
        self.is_master_unverified = !is_master && !is_refused;
        let replication_history = text.and_then(replication_id);
        if !self.is_master_identified || !self.coordinator.store.is_known_replication_id(replication_history) {
            self.is_master_identified = true;
            self.link
                .send(&[b"TIME"], ReplyKind::Time { replication_history: replication_history.map(<[u8]>::to_vec) });
        }
    }
}
