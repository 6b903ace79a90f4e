//! One worker's links to one upstream server: the shared pools, the idle dedicated links, and the server's availability.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::auth_check::AuthCheckState;
use super::breaker::BreakerState;
use super::call::Caller;
use super::caller::LinkCaller;
use super::cluster::Cluster;
use super::cluster::stream::RetryPolicy;
use super::connect::{
    ConnectError, ConnectOptions, ConnectedLink, Connector, Credentials, HandshakeMode, Identity, LinkKey,
    open_connection, service_credentials,
};
use super::dedicated::DedicatedLink;
use super::idle::{DedicatedPermit, IdleLinks, reset_link};
use super::link::{Link, LinkExit, PushListener};
use super::liveness::LastProbe;
use super::lost::{KillConnection, LostLinks};
use super::peers::PeerMonitor;
use super::pools::{Lane, Pool};
use super::replicas::ReplicaWaits;
use super::servers::Server;
use super::stuck::{StuckMonitor, detect_stuck_links};
use super::upstream_info::{RawUpstreamInfo, UpstreamInfo};
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::domain::{Db, FastMap, Resp};
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_telemetry::rate_limit::LogRateLimiter;

/// Longest interval between reconnect attempts.
pub(super) const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Longest interval between attempts to connect to a former master in order to kill lost links.
const FORMER_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Shared links per worker above which each new link closes the longest-idle one. Every user has separate links, so they would otherwise
/// accumulate.
const SHARED_LINKS_MAX: usize = 500;
/// Pools per worker above which unused pools are dropped without waiting for the next sweep.
const POOLS_MAX: usize = 1024;
/// The error for a client that has not authenticated.
const NOAUTH: &[u8] = b"-NOAUTH Authentication required.";
/// The reason reported for requests to a former master.
pub const FORMER_MASTER_REASON: &str = "another server has become the master";
/// How long pending replies from a former master may still take.
const FORMER_MASTER_GRACE: Duration = Duration::from_millis(500);
/// Maximum concurrent connects for dedicated links, per worker, while the breaker is half-open.
const HALF_OPEN_CONNECTS_MAX: usize = 8;
/// Approximate round trips of a connect, including the handshake.
const ROUND_TRIPS_PER_CONNECT: u32 = 3;
/// Reply timeout for a cluster node on the watch link, which also carries the other nodes' notifications.
const WATCH_NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often idle and stalled links are checked.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// Link settings, mostly from the `[links]` section of the configuration.
#[derive(Clone, Debug)]
pub struct LinkSettings {
    /// Shared links per worker and pool.
    pub shared: usize,
    /// Every client has a dedicated link (`links.shared = 0`); only lock commands share links.
    pub is_relay: bool,
    /// Maximum dedicated links in the whole process.
    pub dedicated_max: usize,
    /// Limit for opening a socket. Its sum with `reply_timeout` limits the handshake.
    pub connect_timeout: Duration,
    /// After this long without a reply, Lockgate probes the upstream.
    pub reply_timeout: Duration,
    /// A link that is unused for this long is closed.
    pub idle_timeout: Duration,
    /// TCP keepalive towards the upstream.
    pub keepalive: Duration,
    /// How long unsent requests wait while the upstream is unavailable.
    pub hold_timeout: Duration,
    /// The first reconnect backoff; it doubles with each attempt.
    pub retry_base: Duration,
    /// The longest reconnect backoff, capped at one second.
    pub retry_max: Duration,
    /// The master can change, so every new link verifies that its server is a master.
    pub follows_master: bool,
    /// The highest replica count observed on any master of this process.
    pub max_replicas_seen: Arc<AtomicU64>,
    /// Lockgate does not handle `LOCK.*` commands, and forwards them to the upstream.
    pub passes_lock_commands: bool,
    /// The `CLIENT SETNAME` of shared links.
    pub name: Arc<str>,
    pub connector: Connector,
}

impl LinkSettings {
    /// Settings for a few one-off requests with the timeout `limit`.
    pub fn for_one_off_requests(limit: Duration) -> LinkSettings {
        LinkSettings {
            shared: 1,
            is_relay: false,
            dedicated_max: 1,
            connect_timeout: limit,
            reply_timeout: limit,
            idle_timeout: Duration::ZERO,
            keepalive: Duration::ZERO,
            hold_timeout: Duration::ZERO,
            retry_base: Duration::from_millis(50),
            retry_max: Duration::from_millis(500),
            follows_master: false,
            max_replicas_seen: Arc::default(),
            passes_lock_commands: false,
            name: "lockgate".into(),
            connector: Connector::default(),
        }
    }
}

/// The upstream is unavailable. Holds the reason.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", unavailable::error_with_outcome(.0, CommandOutcome::Reconnecting))]
pub struct Unavailable(pub Rc<str>);

fn exhausted_message(max: &usize) -> String {
    unavailable::error_line(format_args!(
        "all {max} dedicated upstream links are in use by subscribed, blocked or otherwise stateful connections; \
         raise links.own_max"
    ))
}

/// Why a session cannot get a dedicated link.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DedicatedLinkError {
    /// All `links.own_max` links are in use.
    #[error("{}", exhausted_message(.0))]
    Exhausted(usize),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The upstream refused the handshake; its error line without the leading `-`.
    #[error("{}", String::from_utf8_lossy(.0))]
    Refused(Rc<[u8]>),
}

/// Receives rejected credentials and the time at which they were tried.
type OnRevoked = Box<dyn Fn(&Credentials, std::time::Instant)>;
/// Receives the upstream's Unix time in µs, if it was reported.
type OnConnected = Box<dyn Fn(Option<u64>)>;

/// Receives the upstream's raw `COMMAND` and `INFO server` replies.
type OnUpstreamInfo = Box<dyn Fn(&RawUpstreamInfo<'_>)>;

/// What a set of links connects to.
pub enum LinkTarget {
    /// A standalone server, or one master of a quorum.
    Server,
    /// One node of a cluster. Its command table is fetched for the cluster as a whole.
    ClusterNode,
    /// All nodes of a cluster, presented as one server.
    Cluster(Rc<Cluster>),
}

/// All links of one worker to one server, or to a cluster as a whole.
pub struct Links {
    target: LinkTarget,
    /// The number of shared links that have connected so far.
    connect_count: Cell<u64>,
    endpoint: Endpoint,
    pub(super) settings: LinkSettings,
    has_credentials: bool,
    read_buffer: Rc<RefCell<Box<[u8]>>>,
    pub(super) pools: RefCell<FastMap<LinkKey, Rc<Pool>>>,
    pub(super) stuck_monitor: Rc<StuckMonitor>,
    idle_dedicated: RefCell<IdleLinks>,
    dedicated_in_use: Arc<AtomicUsize>,
    down_reason: RefCell<Option<Rc<str>>>,
    is_probing: Cell<bool>,
    upstream_info: RefCell<Rc<UpstreamInfo>>,
    pub(super) auth_check: AuthCheckState,
    /// The server's state that all threads share.
    server: Arc<Server>,
    /// Limits concurrent connects for dedicated links while the breaker is half-open.
    half_open_permits: Semaphore,
    connects_when_marked_down: Cell<u64>,
    /// Notified when the upstream becomes available again.
    recovered: Notify,
    lost: Rc<LostLinks>,
    peer_monitor: Rc<PeerMonitor>,
    pub(super) last_probe: LastProbe,
    on_revoked: OnceCell<OnRevoked>,
    on_connected: OnceCell<OnConnected>,
    on_master_suspect: OnceCell<Box<dyn Fn()>>,
    on_upstream_info: OnceCell<OnUpstreamInfo>,
    /// Another server has become the master, so no more requests are sent to this one.
    is_former: Cell<bool>,
    /// Notified when `is_former` is set.
    demoted: Notify,
    /// The server's replacement count when this worker last checked it.
    pub(super) replacements_seen: Cell<u64>,
    /// When a connection was last opened to check whether the server was replaced.
    pub(super) replacement_checked_at: Cell<Option<Instant>>,
    /// A dedicated link has received a `READONLY` error.
    pub(super) was_read_only: Cell<bool>,
    /// Calls that are waiting for replicas.
    pub(super) replica_waits: ReplicaWaits,
}

impl Links {
    /// Creates a worker's links. `dedicated_in_use` and `server` are shared by all workers. Must run within a `LocalSet`.
    pub(super) fn new(
        endpoint: Endpoint,
        settings: LinkSettings,
        read_buffer: Rc<RefCell<Box<[u8]>>>,
        dedicated_in_use: Arc<AtomicUsize>,
        server: Arc<Server>,
        target: LinkTarget,
    ) -> Rc<Links> {
        let links = Rc::new(Links {
            target,
            connect_count: Cell::new(0),
            peer_monitor: PeerMonitor::new(settings.keepalive),
            has_credentials: service_credentials(&endpoint).is_some(),
            endpoint,
            upstream_info: RefCell::new(Rc::new(UpstreamInfo::builtin().with_settings(&settings))),
            settings,
            read_buffer,
            pools: RefCell::default(),
            stuck_monitor: Rc::default(),
            idle_dedicated: RefCell::default(),
            dedicated_in_use,
            down_reason: RefCell::new(None),
            is_probing: Cell::new(false),
            auth_check: AuthCheckState::default(),
            server,
            half_open_permits: Semaphore::new(HALF_OPEN_CONNECTS_MAX),
            connects_when_marked_down: Cell::new(0),
            recovered: Notify::new(),
            lost: Rc::default(),
            last_probe: LastProbe::default(),
            on_revoked: OnceCell::new(),
            on_connected: OnceCell::new(),
            on_master_suspect: OnceCell::new(),
            on_upstream_info: OnceCell::new(),
            is_former: Cell::new(false),
            demoted: Notify::new(),
            replacements_seen: Cell::new(0),
            was_read_only: Cell::new(false),
            replacement_checked_at: Cell::new(None),
            replica_waits: ReplicaWaits::default(),
        });
        if !links.is_address_unknown() && !matches!(links.target, LinkTarget::ClusterNode) {
            links.clone().spawn_fetch_upstream_info();
        }
        let (weak, stuck_monitor, lost) = (Rc::downgrade(&links), links.stuck_monitor.clone(), links.lost.clone());
        let (sweep_links, kill_links) = (weak.clone(), weak.clone());
        tokio::task::spawn_local(restart_on_panic("closing idle links", async move || {
            sweep(sweep_links.clone()).await
        }));
        tokio::task::spawn_local(restart_on_panic("detecting stuck links", async move || {
            detect_stuck_links(weak.clone(), stuck_monitor.clone()).await;
        }));
        tokio::task::spawn_local(restart_on_panic("killing lost links", async move || {
            kill_lost_links_loop(kill_links.clone(), lost.clone()).await;
        }));
        links
    }

    /// The cluster, if these links target a whole cluster.
    pub fn cluster(&self) -> Option<&Rc<Cluster>> {
        match &self.target {
            LinkTarget::Cluster(cluster) => Some(cluster),
            LinkTarget::Server | LinkTarget::ClusterNode => None,
        }
    }

    pub(super) fn target(&self) -> &LinkTarget {
        &self.target
    }

    /// The monitor that detects dead peers on these links.
    pub(super) fn peer_monitor(&self) -> &PeerMonitor {
        &self.peer_monitor
    }

    /// Retires all shared links and closes the idle dedicated ones.
    pub(super) fn retire_all(&self) {
        self.idle_dedicated.take();
        self.for_each_link(Link::retire);
    }

    /// Whether the server is a cluster node.
    pub(super) fn is_node(&self) -> bool {
        matches!(self.target, LinkTarget::ClusterNode)
    }

    /// The number of shared links that have connected so far.
    pub(super) fn connect_count(&self) -> u64 {
        self.connect_count.get()
    }

    /// The database that a new connection starts in.
    pub fn default_db(&self) -> Db {
        self.endpoint.db
    }

    pub fn upstream_info(&self) -> Rc<UpstreamInfo> {
        self.upstream_info.borrow().clone()
    }

    /// Why the upstream is unavailable, or `None` if it is available. Adopts state changes that other workers have detected.
    pub(super) fn unavailable_reason(self: &Rc<Self>) -> Option<Rc<str>> {
        if self.is_former.get() {
            return Some(FORMER_MASTER_REASON.into());
        }
        let down = self.down_reason.borrow().clone();
        match down {
            Some(_) if self.server.connect_count() != self.connects_when_marked_down.get() => {
                self.mark_up();
                None
            }
            None if self.server.state() == BreakerState::Open && !self.is_address_unknown() => {
                // Other workers have opened the breaker.
                let why = self.server.last_failure().as_ref().into();
                self.mark_down(&why);
                Some(why)
            }
            down => down,
        }
    }

    /// Whether discovery has not found a master. The placeholder address holds the reason.
    fn is_address_unknown(&self) -> bool {
        matches!(self.endpoint.address, Address::Unresolved(_))
    }

    /// Whether the upstream is believed to be available.
    pub fn is_available(self: &Rc<Self>) -> bool {
        self.unavailable_reason().is_none()
    }

    /// The worker's read buffer.
    pub fn read_buffer(&self) -> &Rc<RefCell<Box<[u8]>>> {
        &self.read_buffer
    }

    /// The pool for `key`. If the URL has no credentials, `Service` and `Anonymous` share a pool.
    pub fn pool(&self, mut key: LinkKey) -> Rc<Pool> {
        if key.identity == Identity::Service && !self.has_credentials {
            key.identity = Identity::Anonymous;
        }
        let mut pools = self.pools.borrow_mut();
        if pools.len() >= POOLS_MAX && !pools.contains_key(&key) {
            pools.retain(|_, pool| pool.close_idle(Duration::MAX));
        }
        pools.entry(key.clone()).or_insert_with(|| Pool::new(key)).clone()
    }

    /// The pool for `key`, if it has an open link. Opens no link.
    pub fn connected_pool(&self, key: &LinkKey) -> Option<Rc<Pool>> {
        let mut key = key.clone();
        if key.identity == Identity::Service && !self.has_credentials {
            key.identity = Identity::Anonymous;
        }
        if let Some(cluster) = self.cluster() {
            return cluster.default_node()?.links.connected_pool(&key).map(|_| self.pool(key));
        }
        self.pools.borrow().get(&key).filter(|pool| pool.is_open()).cloned()
    }

    /// Lockgate's own pool in `db`.
    pub fn service_pool(&self, db: Db) -> Rc<Pool> {
        self.pool(LinkKey { identity: Identity::Service, db, resp: Resp::V2 }).lane(Lane::Locks)
    }

    /// At the link limit, retires the longest-idle shared link. If none is idle, the limit is exceeded.
    fn evict_idle_link_if_full(&self) {
        let (mut count, mut oldest_idle) = (0, None::<Rc<Link>>);
        for pool in self.all_pools() {
            for link in pool.links.borrow().iter().filter(|link| link.is_usable()) {
                count += 1;
                let is_idle = link.is_open() && link.pending_replies() == 0 && link.backlog() == 0;
                if is_idle && oldest_idle.as_ref().is_none_or(|oldest_idle| link.last_used() < oldest_idle.last_used())
                {
                    oldest_idle = Some(link.clone());
                }
            }
        }
        if let Some(oldest_idle) = oldest_idle.filter(|_| count >= SHARED_LINKS_MAX) {
            oldest_idle.retire();
        }
    }

    pub(super) fn open(self: &Rc<Self>, key: LinkKey) -> Rc<Link> {
        self.evict_idle_link_if_full();
        self.spawn_link_task(Link::connecting(&self.stuck_monitor), key)
    }

    /// Opens a link for a single connection, whose pushes go to `push_listener`.
    pub(super) fn open_exclusive(
        self: &Rc<Self>,
        key: LinkKey,
        push_listener: Rc<dyn PushListener>,
    ) -> Result<Rc<Link>, Unavailable> {
        match self.unavailable_reason() {
            Some(why) => Err(Unavailable(why)),
            None => Ok(self.spawn_link_task(Link::connecting_exclusive(&self.stuck_monitor, push_listener), key)),
        }
    }

    fn spawn_link_task(self: &Rc<Self>, link: Rc<Link>, key: LinkKey) -> Rc<Link> {
        let (table, driven, server) = (self.clone(), link.clone(), self.server.clone());
        tokio::task::spawn_local(async move {
            let connecting_links = table.clone();
            let read_buffer = table.read_buffer.clone();
            drop(table);
            let (weak, link_key) = (Rc::downgrade(&connecting_links), key.clone());
            let connect = async move {
                let handshake_mode = HandshakeMode::Named(&connecting_links.settings.name);
                let connected =
                    connecting_links.connect_within(handshake_mode, &key, connecting_links.silence_timeout()).await?;
                connecting_links.connect_count.set(connecting_links.connect_count.get() + 1);
                if let Some(callback) = connecting_links.on_connected.get() {
                    callback(connected.time_us);
                }
                Ok(connected)
            };
            let openings = server.openings();
            let ended = driven.clone().drive(connect, read_buffer).await;
            if let Some(push_listener) = driven.push_listener() {
                push_listener.on_closed();
            }
            let Some(links) = weak.upgrade() else { return };
            // Neither a link from before the breaker last opened nor a link to a whole cluster shows a server's current health.
            let is_relevant = !links.is_former.get() && links.cluster().is_none() && server.openings() == openings;
            if is_relevant && matches!(ended, Ok(LinkExit::WithPendingReplies)) {
                server.record_failure("a link closed with unanswered requests");
            }
            if let (Identity::Named(_), Ok(_)) = (&link_key.identity, ended) {
                links.check_revoked(&link_key).await;
            }
        });
        link
    }

    /// Stops using the links of deleted `users`. The upstream closes them too, but only after it has replied to `ACL DELUSER`.
    pub fn close_links_of(&self, users: &[&[u8]]) {
        let is_theirs =
            |key: &LinkKey| matches!(&key.identity, Identity::Named(named) if users.contains(&named.name()));
        self.idle_dedicated.borrow_mut().close_where(is_theirs);
        for pool in self.all_pools().iter().filter(|pool| is_theirs(pool.key())) {
            pool.links.take().iter().for_each(|link| link.retire());
        }
    }

    /// Tests `key`'s credentials after one of its links closed, and reports a rejection. The upstream closes the links of a deleted user,
    /// and that user's sessions must be closed too.
    async fn check_revoked(self: &Rc<Self>, key: &LinkKey) {
        if self.is_former.get() {
            return;
        }
        let requested_at = std::time::Instant::now();
        let revoked = matches!(self.connect(key).await, Err(refusal) if refusal.is_auth_failure());
        if let (true, Identity::Named(credentials), Some(callback)) = (revoked, &key.identity, self.on_revoked.get()) {
            callback(credentials, requested_at);
        }
    }

    /// Calls `callback` whenever a shared link has connected, before it sends anything. The upstream may have lost recent writes since the
    /// previous link.
    pub fn on_connected(&self, callback: impl Fn(Option<u64>) + 'static) {
        let _ = self.on_connected.set(Box::new(callback));
    }

    /// Calls `callback` with credentials that the upstream has rejected, and the time of the check. The user's other passwords may still be
    /// valid.
    pub fn on_revoked(&self, callback: impl Fn(&Credentials, std::time::Instant) + 'static) {
        let _ = self.on_revoked.set(Box::new(callback));
    }

    /// Calls `callback` whenever this server may no longer be the master.
    pub fn on_master_suspect(&self, callback: impl Fn() + 'static) {
        let _ = self.on_master_suspect.set(Box::new(callback));
    }

    /// Calls `callback` whenever the upstream's command list has been fetched.
    pub fn on_upstream_info(&self, callback: impl Fn(&RawUpstreamInfo<'_>) + 'static) {
        let _ = self.on_upstream_info.set(Box::new(callback));
    }

    pub(super) fn report_master_suspect(&self) {
        if let Some(callback) = self.on_master_suspect.get() {
            callback();
        }
    }

    async fn connect(self: &Rc<Self>, key: &LinkKey) -> Result<ConnectedLink, ConnectError> {
        self.connect_within(HandshakeMode::Full, key, self.silence_timeout()).await
    }

    /// Connects a dedicated link. Limits concurrency while the breaker is half-open, because all sessions reconnect at once after an
    /// outage.
    async fn connect_throttled(self: &Rc<Self>, key: &LinkKey) -> Result<ConnectedLink, ConnectError> {
        if self.server.state() != BreakerState::HalfOpen {
            return self.connect(key).await;
        }
        // The semaphore is never closed, so acquiring cannot fail.
        let _permit = self.half_open_permits.acquire().await;
        match self.unavailable_reason() {
            Some(why) => Err(ConnectError::Unreachable(why)),
            None => self.connect(key).await,
        }
    }

    /// How long a reply may take before the upstream is probed: `links.reply_timeout`, or longer for a slow server.
    pub fn adaptive_reply_timeout(&self) -> Duration {
        self.server.adaptive_timeout(self.settings.reply_timeout)
    }

    /// The upstream counts as down after this long without a response on existing or new links. Must exceed `busy-reply-threshold` (5 s),
    /// for which a script can keep a server silent.
    pub fn silence_timeout(&self) -> Duration {
        self.adaptive_reply_timeout() + self.settings.connect_timeout
    }

    /// The server's state that all threads share.
    pub fn server(&self) -> &Arc<Server> {
        &self.server
    }

    pub(super) async fn connect_within(
        self: &Rc<Self>,
        handshake_mode: HandshakeMode<'_>,
        key: &LinkKey,
        limit: Duration,
    ) -> Result<ConnectedLink, ConnectError> {
        let mut outcome = self.connect_unrecorded(handshake_mode, key, limit).await;
        self.record_login_result(key, outcome.as_ref().err());
        if let Ok(connected) = &outcome
            && matches!(key.identity, Identity::Anonymous | Identity::Unauthenticated)
        {
            self.auth_check.record_auth_required(connected.needs_auth);
            if key.identity == Identity::Unauthenticated
                && !connected.needs_auth
                && !injected_bug("unauthenticated-link-keeps-permissions")
            {
                // Discard the link: it would keep its permissions if a password were set again.
                self.record_connect_success();
                return Err(ConnectError::Refused(NOAUTH.into()));
            }
        }
        if let Ok(connected) = &mut outcome {
            connected.kill_handle = self.lost.kill_handle(connected);
            // Kill lost links before sending anything, and before marking the upstream as available.
            if let Err(why) = self.kill_lost_links_via(key, connected).await {
                outcome = Err(why);
            }
        }
        match &outcome {
            // A rejection also proves that the upstream is reachable.
            Ok(_) | Err(ConnectError::Refused(_)) => self.record_connect_success(),
            Err(ConnectError::Unreachable(why)) => self.record_connect_failure(why),
        }
        outcome
    }

    pub(super) async fn connect_unrecorded(
        &self,
        handshake_mode: HandshakeMode<'_>,
        key: &LinkKey,
        limit: Duration,
    ) -> Result<ConnectedLink, ConnectError> {
        if let Some(cluster) = self.cluster() {
            return Box::pin(cluster.connect(handshake_mode, key, RetryPolicy::Hold)).await;
        }
        let LinkSettings { connector, connect_timeout, keepalive, follows_master, .. } = &self.settings;
        // Skip the role check for a former master: its lost links must be killed even if it is a replica.
        let was_former = self.is_former.get();
        let options = ConnectOptions {
            connect_timeout: *connect_timeout,
            total_timeout: limit,
            masters_only: *follows_master && !was_former,
        };
        let started_at = Instant::now();
        let connected = tokio::select! {
            biased;
            () = self.demoted(), if !was_former && !injected_bug("failover-does-not-abort-connect") => return Err(ConnectError::Unreachable(FORMER_MASTER_REASON.into())),
            // Boxed, because this large future would otherwise be embedded several times in every future that can connect.
            connected = Box::pin(open_connection(&self.endpoint, key, handshake_mode, connector, options, *keepalive)) => connected?,
        };
        self.server.record_rtt(started_at.elapsed() / ROUND_TRIPS_PER_CONNECT);
        self.peer_monitor.add(&connected.writer);
        if matches!(handshake_mode, HandshakeMode::Full | HandshakeMode::Named(_)) {
            if let Some(run_id) = &connected.run_id {
                self.server.observe_run(run_id);
            }
            if !connected.is_busy {
                self.server.info_permissions.record(&key.identity, connected.run_id.is_some());
            }
            if connected.run_id.as_deref().is_some_and(|run_id| self.server.detect_restart(run_id)) {
                self.report_master_suspect();
            }
        }
        Ok(connected)
    }

    /// If the upstream is unavailable, returns the reason and whether `user` was last allowed to run `INFO`.
    pub fn offline_info_permission(self: &Rc<Self>, user: &Identity) -> Option<(Rc<str>, bool)> {
        let why = self.unavailable_reason()?;
        // Without URL credentials, Lockgate also runs as the default user.
        let is_as_service = *user == Identity::Anonymous && !self.has_credentials;
        let permissions = &self.server.info_permissions;
        Some((why, permissions.was_allowed(user) || (is_as_service && permissions.was_allowed(&Identity::Service))))
    }

    /// Kills lost links upstream under Lockgate's own identity. The new connection proves that the upstream responds, and is used for the
    /// kill unless a service link would have more permissions.
    async fn kill_lost_links_via(&self, key: &LinkKey, connected: &mut ConnectedLink) -> Result<(), ConnectError> {
        if connected.needs_auth || !self.lost.prune_and_check_pending() {
            return Ok(());
        }
        let service = LinkKey { identity: Identity::Service, db: self.endpoint.db, resp: Resp::V2 };
        let is_service =
            key.identity == Identity::Service || (key.identity == Identity::Anonymous && !self.has_credentials);
        let has_service = self.has_credentials || !self.auth_required();
        let kill_connection = async {
            let service_link = if is_service || !has_service {
                None
            } else {
                Some(self.connect_unrecorded(HandshakeMode::Full, &service, self.silence_timeout()).await?)
            };
            Ok(match service_link.filter(|service_link| !service_link.needs_auth) {
                Some(service_link) => KillConnection::Owned(Box::new(service_link)),
                None => KillConnection::Borrowed(connected),
            })
        };
        let limit = self.silence_timeout();
        match tokio::time::timeout(limit, self.lost.kill_all(kill_connection)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(ConnectError::Unreachable(format!("no answer to CLIENT KILL within {limit:?}").into())),
        }
    }

    /// Connects a RESP3 link for [`super::watch::WatchLink`], under Lockgate's own identity.
    pub async fn connect_watch_link(self: &Rc<Self>) -> Result<ConnectedLink, ConnectError> {
        let key = LinkKey { resp: Resp::V3, ..self.service_pool(self.endpoint.db).key().clone() };
        match self.cluster() {
            // One silent node must not block notifications from the others.
            Some(cluster) => {
                cluster.connect(HandshakeMode::Full, &key, RetryPolicy::Deadline(WATCH_NODE_TIMEOUT)).await
            }
            None => self.connect(&key).await,
        }
    }

    /// The upstream's address and Lockgate's credentials for it.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub fn settings(&self) -> &LinkSettings {
        &self.settings
    }

    /// Records that the upstream responded to a connection attempt.
    pub(super) fn record_connect_success(self: &Rc<Self>) {
        self.server.record_connect();
        self.mark_up();
    }

    fn mark_up(self: &Rc<Self>) {
        if self.down_reason.take().is_some() {
            if self.server.mark_up_for_log() {
                tracing::info!(upstream = %self.endpoint.address, "the upstream is back");
            }
            self.recovered.notify_waiters();
            self.clone().spawn_fetch_upstream_info();
            let links = self.clone();
            tokio::task::spawn_local(async move { links.reconnect_used_pools() });
        }
    }

    /// Records that a connection attempt could not reach the upstream.
    pub(super) fn record_connect_failure(self: &Rc<Self>, why: &Rc<str>) {
        // A failover aborts the dials to the old master, which says nothing about its health.
        if self.is_former.get() {
            return;
        }
        if !self.is_address_unknown() {
            self.server.record_failure(why);
        }
        self.mark_down(why);
    }

    fn mark_down(self: &Rc<Self>, why: &Rc<str>) {
        self.report_master_suspect();
        self.connects_when_marked_down.set(self.server.connect_count());
        let was_up = self.down_reason.replace(Some(why.clone())).is_none();
        if was_up
            && !self.is_address_unknown()
            && let Some(times) = self.server.mark_down_for_log()
        {
            tracing::warn!(upstream = %self.endpoint.address, why = %why, times, "the upstream is down");
        }
        self.start_probing();
    }

    fn start_probing(self: &Rc<Self>) {
        if !self.is_probing.replace(true) {
            let links = self.clone();
            tokio::task::spawn_local(restart_on_panic("reconnecting to the upstream", async move || {
                links.reconnect_loop().await
            }));
        }
    }

    /// Reconnects with backoff until this worker or another one reaches the upstream.
    async fn reconnect_loop(self: &Rc<Self>) {
        let down_since = Instant::now();
        let mut pause =
            self.server.initial_backoff(self.settings.retry_base, self.max_reconnect_backoff(Duration::ZERO));
        loop {
            let reached = self.server.next_connect();
            if self.is_former.get() || self.unavailable_reason().is_none() {
                break;
            }
            // Jitter the backoff between 50 and 100 %, so that Lockgate nodes do not reconnect in step.
            tokio::select! {
                biased;
                () = reached => continue,
                () = tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)) => {}
            }
            #[cfg(feature = "testing")]
            lockgate_telemetry::panic_guard::failpoint::hit("reconnecting to the upstream");
            if self.server.try_claim_probe(pause) {
                let key = self.service_pool(self.endpoint.db).key().clone();
                let _ = self.connect(&key).await;
            }
            pause = (pause * 2).min(self.max_reconnect_backoff(down_since.elapsed()));
        }
        self.is_probing.set(false);
    }

    fn spawn_fetch_upstream_info(self: Rc<Self>) {
        tokio::task::spawn_local(restart_on_panic("reading COMMAND from the upstream", async move || {
            self.fetch_upstream_info().await
        }));
    }

    async fn fetch_upstream_info(self: &Rc<Self>) {
        let service = self.caller(&self.service_pool(self.endpoint.db));
        if let Some(cluster) = self.cluster() {
            cluster.wait_until_known().await;
        }
        let result = loop {
            match UpstreamInfo::fetch(&service, self.on_upstream_info.get().map(|callback| &**callback)).await {
                // A cluster has no recovery event that would restart this fetch, so keep retrying.
                Err(_) if self.cluster().is_some() => tokio::time::sleep(RETRY_INTERVAL_MAX).await,
                // The upstream is busy with a script or rejects new connections.
                Ok(None) => tokio::time::sleep(RETRY_INTERVAL_MAX).await,
                Ok(Some(upstream_info)) => break Ok(upstream_info),
                Err(why) => break Err(why),
            }
        };
        match result {
            Ok(upstream_info) => {
                let upstream_info = Rc::new(upstream_info.with_settings(&self.settings));
                if let Some(cluster) = self.cluster() {
                    cluster.set_upstream_info(upstream_info.clone());
                }
                *self.upstream_info.borrow_mut() = upstream_info;
            }
            Err(_) if self.is_former() || self.is_address_unknown() => {}
            Err(why) => {
                static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                if let Some(times) = LOG_LIMITER.record() {
                    tracing::warn!(%why, times, "could not read COMMAND from the upstream; using the built-in command table");
                }
            }
        }
    }

    /// Sends single commands over the shared links of `pool`.
    pub fn caller(self: &Rc<Self>, pool: &Rc<Pool>) -> LinkCaller {
        LinkCaller::new(self.clone(), pool.clone())
    }

    /// Resolves when the upstream is available again.
    pub(super) async fn wait_until_up(self: &Rc<Self>) {
        let recovered = self.recovered.notified();
        // Another worker may already have reconnected.
        if self.unavailable_reason().is_some() {
            recovered.await;
        }
    }

    /// Takes or opens a dedicated link. Fails immediately if the upstream is unavailable.
    pub async fn try_take_dedicated(self: &Rc<Self>, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
        let max = self.settings.dedicated_max;
        let permit = DedicatedPermit::take(&self.dedicated_in_use, max).ok_or(DedicatedLinkError::Exhausted(max))?;
        let idle = self.idle_dedicated.borrow_mut().take(key);
        if let Some(mut link) = idle {
            link.attach_permit(permit);
            return Ok(link);
        }
        if let Some(why) = self.unavailable_reason() {
            return Err(Unavailable(why).into());
        }
        match self.connect_throttled(key).await {
            Ok(connected) => Ok(DedicatedLink::new(key.clone(), connected, Some(permit), Rc::downgrade(self))),
            Err(ConnectError::Unreachable(why)) => Err(Unavailable(why).into()),
            Err(ConnectError::Refused(line)) => {
                Err(DedicatedLinkError::Refused(line.strip_prefix(b"-").unwrap_or(&line).into()))
            }
        }
    }

    /// Takes or opens a link to this cluster node for one cluster connection. Fails immediately if the node is unavailable. Needs no
    /// permit, because the cluster connection already has one.
    pub(super) async fn try_take_node_link(
        self: &Rc<Self>,
        key: &LinkKey,
    ) -> Result<DedicatedLink, DedicatedLinkError> {
        let idle = self.idle_dedicated.borrow_mut().take(key);
        if let Some(link) = idle {
            return Ok(link);
        }
        if let Some(why) = self.unavailable_reason() {
            return Err(Unavailable(why).into());
        }
        match self.connect(key).await {
            Ok(connected) => Ok(DedicatedLink::new(key.clone(), connected, None, Rc::downgrade(self))),
            Err(ConnectError::Unreachable(why)) => Err(Unavailable(why).into()),
            Err(ConnectError::Refused(line)) => {
                Err(DedicatedLinkError::Refused(line.strip_prefix(b"-").unwrap_or(&line).into()))
            }
        }
    }

    /// Opens a link for a session's whole lifetime, with a minimal handshake. Fails immediately if the upstream is unavailable. Only the
    /// client limit bounds these links.
    pub async fn try_open_relay_link(self: &Rc<Self>, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
        if let Some(why) = self.unavailable_reason() {
            return Err(Unavailable(why).into());
        }
        // Record only failures: an open socket does not prove that the upstream responds.
        match self.connect_unrecorded(HandshakeMode::Minimal, key, self.silence_timeout()).await {
            Ok(connected) => Ok(DedicatedLink::new(key.clone(), connected, None, Rc::downgrade(self))),
            Err(ConnectError::Unreachable(why)) => {
                self.record_connect_failure(&why);
                Err(Unavailable(why).into())
            }
            Err(ConnectError::Refused(line)) => {
                Err(DedicatedLinkError::Refused(line.strip_prefix(b"-").unwrap_or(&line).into()))
            }
        }
    }

    /// Returns a dedicated link to the idle pool. It must match its key and have no pending replies.
    pub fn return_dedicated(self: &Rc<Self>, mut link: DedicatedLink) {
        let is_cluster = self.cluster().is_some();
        if link.key().identity == Identity::Unauthenticated
            || self.is_former.get()
            || !link.is_owned_by(self)
            || is_cluster
        {
            return;
        }
        link.mark_idle();
        self.idle_dedicated.borrow_mut().put(link);
    }

    /// Resets a dedicated link in the background, and returns it to the idle pool if that succeeds. It may be in any state, but must have
    /// no pending replies.
    pub fn reset_and_return(self: &Rc<Self>, mut link: DedicatedLink) {
        link.release_permit();
        // RESET could give an unauthenticated link the default user's permissions.
        let is_cluster = self.cluster().is_some();
        if link.key().identity == Identity::Unauthenticated
            || self.is_former.get()
            || !link.is_owned_by(self)
            || is_cluster
        {
            return;
        }
        let links = self.clone();
        tokio::task::spawn_local(async move {
            let credentials = match &link.key().identity {
                Identity::Anonymous | Identity::Unauthenticated => None,
                Identity::Named(credentials) => Some((**credentials).clone()),
                Identity::Mirrored(mirrored) => Some(mirrored.credentials.clone()),
                Identity::Service => service_credentials(&links.endpoint),
            };
            let limit = links.settings.connect_timeout;
            if let Ok(Some(link)) = tokio::time::timeout(limit, reset_link(link, credentials)).await {
                links.return_dedicated(link);
            }
        });
    }

    /// Whether another server has become the master.
    pub fn is_former(&self) -> bool {
        self.is_former.get()
    }

    /// Resolves when another server becomes the master.
    pub async fn demoted(&self) {
        let demoted = self.demoted.notified();
        if !self.is_former.get() {
            demoted.await;
        }
    }

    /// Stops using this server after a failover. Pending replies get a grace period. Then all connections are closed, including dedicated
    /// links, because the server may never notice its demotion.
    pub fn mark_former_master(self: &Rc<Self>) {
        self.is_former.set(true);
        self.server.set_is_master(false);
        self.idle_dedicated.take();
        self.demoted.notify_waiters();
        self.recovered.notify_waiters();
        let links = self.clone();
        tokio::task::spawn_local(async move {
            // Deferred to a task: the trigger may be a reply that one of these links is still delivering.
            links.for_each_link(Link::retire);
            tokio::time::sleep(FORMER_MASTER_GRACE).await;
            if links.is_former.get() {
                links.for_each_link(|link| link.abort(FORMER_MASTER_REASON));
                links.peer_monitor.close_all();
            }
        });
    }

    /// Starts using this server as the master, possibly for a second time.
    pub fn mark_current_master(self: &Rc<Self>) {
        self.is_former.set(false);
        self.server.set_is_master(true);
        self.pools.borrow_mut().clear();
        // A former master is not probed, and nothing else connects to a server that is marked down.
        if self.down_reason.borrow().is_some() {
            self.start_probing();
        }
    }

    fn abort_stalled_links(&self) {
        if self.adaptive_reply_timeout().is_zero() {
            return;
        }
        // A script can block the server for this long.
        let limit = self.silence_timeout();
        self.for_each_link(|link| link.abort_if_stalled(limit));
    }

    fn close_idle(self: &Rc<Self>) {
        self.for_each_link(Link::retire_if_provisional);
        for key in self.idle_dedicated.borrow_mut().drop_closed() {
            // The closed link may have been this user's only one, and so the only sign of a revocation.
            if matches!(key.identity, Identity::Named(_)) {
                let links = self.clone();
                tokio::task::spawn_local(async move { links.check_revoked(&key).await });
            }
        }
        let limit = match self.settings.idle_timeout {
            limit if limit.is_zero() => Duration::MAX,
            limit => limit,
        };
        self.idle_dedicated.borrow_mut().close_older_than(limit);
        self.pools.borrow_mut().retain(|_, pool| pool.close_idle(limit));
    }
}

async fn sweep(links: std::rc::Weak<Links>) {
    loop {
        tokio::time::sleep(SWEEP_EVERY).await;
        #[cfg(feature = "testing")]
        lockgate_telemetry::panic_guard::failpoint::hit("closing idle links");
        let Some(links) = links.upgrade() else { return };
        if let Some(cluster) = links.cluster() {
            // A worker with only blocked or subscribed clients must leave a former master, too.
            cluster.apply_latest_map();
        }
        links.close_links_if_replaced();
        links.handle_readonly_errors();
        links.abort_stalled_links();
        links.close_idle();
    }
}

/// Connects in order to kill lost links, in case no other connection attempt does so.
async fn kill_lost_links_loop(links: std::rc::Weak<Links>, lost: Rc<LostLinks>) {
    loop {
        lost.wait_for_new().await;
        let mut pause = Duration::ZERO;
        loop {
            tokio::time::sleep(pause).await;
            let Some(links) = links.upgrade() else { return };
            if !lost.prune_and_check_pending() {
                break;
            }
            let key = links.service_pool(links.endpoint.db).key().clone();
            if links.connect(&key).await.is_ok_and(|connected| connected.needs_auth) {
                // Lockgate has no credentials, so a client's link has to send the kill.
                break;
            }
            // A former master may never return, and no request waits for it.
            let max_pause = if links.is_former.get() { FORMER_RETRY_INTERVAL_MAX } else { RETRY_INTERVAL_MAX };
            pause = (pause * 2).max(links.settings.retry_base).min(max_pause);
        }
    }
}

/// Encodes and sends one command, and returns its raw reply.
pub async fn call_command(caller: &LinkCaller, args: &[&[u8]]) -> Result<Vec<u8>, super::call::CallError> {
    let mut request = Vec::new();
    lockgate_resp::protocol::args::encode_command(args, &mut request);
    caller.call(request).await
}
