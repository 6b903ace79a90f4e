//! One worker's shared links to one server: picks a link for the next requests, and opens and closes links as needed.

use crate::epoch::Epoch;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::auth_check::AuthCheck;
use super::connector::{ClusterTransport, ServerConnector};
use super::error::{LinkOrUnavailable, NoLinkError, UpstreamUnavailable};
use super::liveness::{DeadLinkDetector, LinkOwner};
use super::pools::{Lane, LinkPool};
use super::reachability::Reachability;
use super::stalled_pipelines::StalledPipelineCheck;
use crate::connect::{ConnectResult, Credentials, HandshakeMode, Identity, LinkHolder, LinkKey};
use crate::link::stuck::StuckLinkMonitor;
use crate::link::{Link, PooledClusterRouter, PushListener, RetryPolicy};
use lockgate_core::domain::FastMap;
use lockgate_telemetry::panic_guard::spawn_restart_on_panic;

/// Once a worker has this many shared links, opening another closes the longest-idle one. The limit is needed because links are per user.
const SHARED_LINKS_MAX: usize = 500;
/// Once a worker has this many link pools, it drops unused pools at once instead of at the next periodic cleanup.
const LINK_POOLS_MAX: usize = 1024;
/// Maximum pools that reconnect immediately when the upstream recovers. The others reconnect on demand.
const EAGER_RECONNECT_POOLS_MAX: usize = 32;

pub enum LinkAvailability {
    /// The link accepts requests immediately.
    Open(Rc<Link>),
    Connecting(Rc<Link>),
    Unavailable(UpstreamUnavailable),
}

pub struct SharedLinks {
    pub(super) connector: Rc<ServerConnector>,
    pub(super) reachability: Rc<Reachability>,
    auth_check: Rc<AuthCheck>,
    pub(crate) link_liveness: DeadLinkDetector,
    pools: RefCell<FastMap<LinkKey, Rc<LinkPool>>>,
    stuck_monitor: Rc<StuckLinkMonitor>,
    stalled_pipelines: StalledPipelineCheck,
    /// Whether this cluster node's replication ID has been read since the last link opened; `None` before the first link. Each new link
    /// resets it, because the server may have restarted.
    is_master_known: Cell<Option<bool>>,
    /// This cluster node's epoch, as of when it was last identified.
    pub(crate) epoch: RefCell<Option<Arc<Epoch>>>,
}

impl LinkOwner for SharedLinks {
    fn dead_link_detector(&self) -> &DeadLinkDetector {
        &self.link_liveness
    }

    fn servers(&self) -> Vec<Rc<Reachability>> {
        vec![self.reachability.clone()]
    }
}

impl SharedLinks {
    pub(super) fn new(reachability: Rc<Reachability>, auth_check: Rc<AuthCheck>) -> Rc<SharedLinks> {
        let (pools, stuck_monitor, stalled_pipelines, is_master_known, epoch) = Default::default();
        let connector = reachability.connector.clone();
        let link_liveness = DeadLinkDetector::new(reachability.clone());
        let this = Rc::new(Self {
            connector,
            reachability,
            auth_check,
            link_liveness,
            pools,
            stuck_monitor,
            stalled_pipelines,
            is_master_known,
            epoch,
        });
        let weak = Rc::downgrade(&this);
        let monitor = this.stuck_monitor.clone();
        spawn_restart_on_panic("detecting stuck links", async move || {
            monitor.run(|| Some(weak.upgrade()?.bypass_stuck_links())).await
        });
        this
    }

    /// The link pool for plain client commands with the link key `key`.
    pub fn pool(&self, key: LinkKey) -> Rc<LinkPool> {
        let key = self.connector.normalize_link_key(key);
        let mut pools = self.pools.borrow_mut();
        if pools.len() >= LINK_POOLS_MAX && !pools.contains_key(&key) {
            pools.retain(|_, pool| pool.close_idle(Duration::MAX));
        }
        pools.entry(key.clone()).or_insert_with(|| LinkPool::new(key, Lane::Data)).clone()
    }

    /// This server's pool with the same link key and traffic class as `other`, which may belong to another server.
    pub fn equivalent_pool(&self, other: &LinkPool) -> Rc<LinkPool> {
        self.pool(other.key().clone()).for_lane(other.traffic_lane)
    }

    pub fn has_open_link(&self, key: &LinkKey) -> bool {
        self.pools
            .borrow()
            .get(&self.connector.normalize_link_key(key.clone()))
            .is_some_and(|pool| pool.has_open_link())
    }

    /// Returns a usable link of the pool, which may still be connecting. Opens another if all are busy and the limit allows.
    pub fn pick_link(self: &Rc<Self>, pool: &Rc<LinkPool>) -> LinkOrUnavailable {
        if let Some(cluster) = &self.connector.cluster_transport {
            return Ok(self.new_cluster_link(cluster, pool, RetryPolicy::FailFast));
        }
        let least_busy = match pool.least_busy_link(Link::is_usable) {
            Some((link, true)) => return Ok(link),
            least_busy => least_busy.map(|(link, _)| link),
        };
        match (least_busy, self.reachability.require_available()) {
            (Some(link), available)
                if available.is_err() || !pool.can_add_link(self.connector.settings.links_per_pool) =>
            {
                Ok(link)
            }
            (_, available) => {
                available.map(|()| self.link_from_before_expiry(pool).unwrap_or_else(|| self.add_link(pool)))
            }
        }
    }

    /// Like `pick`, but reports a link that is still connecting separately. A caller that waits for it loses no request if connecting
    /// fails.
    pub fn pick_open_link(self: &Rc<Self>, pool: &Rc<LinkPool>) -> LinkAvailability {
        if let Some(cluster) = &self.connector.cluster_transport {
            return LinkAvailability::Open(self.new_cluster_link(cluster, pool, RetryPolicy::Hold));
        }
        let least_busy = match pool.least_busy_link(Link::is_open) {
            Some((link, true)) => return LinkAvailability::Open(link),
            least_busy => least_busy.map(|(link, _)| link),
        };
        if let Some(link) = self.link_from_before_expiry(pool) {
            return LinkAvailability::Open(least_busy.unwrap_or(link));
        }
        let available = self.reachability.require_available();
        let connecting = pool.links.borrow().iter().find(|link| !link.is_open()).cloned();
        match (least_busy, connecting, available) {
            (Some(least_busy), connecting, available) => {
                if connecting.is_none()
                    && available.is_ok()
                    && pool.can_add_link(self.connector.settings.links_per_pool)
                {
                    self.add_link(pool);
                }
                LinkAvailability::Open(least_busy)
            }
            (None, Some(connecting), _) => LinkAvailability::Connecting(connecting),
            (None, None, Err(unavailable)) => LinkAvailability::Unavailable(unavailable),
            (None, None, Ok(())) => LinkAvailability::Connecting(self.add_link(pool)),
        }
    }

    /// An open link of any lane with the pool's credentials, if no new link can log in with them.
    fn link_from_before_expiry(&self, pool: &LinkPool) -> Option<Rc<Link>> {
        self.connector
            .context
            .expired_credentials
            .contains(pool.key())
            .then(|| self.open_link_of_any_lane(pool.key()))?
    }

    fn open_link_of_any_lane(&self, key: &LinkKey) -> Option<Rc<Link>> {
        let pool = self.pools.borrow().get(key)?.clone();
        let mut lanes = std::iter::once(&pool).chain(pool.other_lane_pools());
        lanes.find_map(|lane| Some(lane.least_busy_link(Link::is_open)?.0))
    }

    /// Logs the open links of Lockgate's own user in again. Some services close a connection when the token that it used expires.
    pub(super) fn renew_service_logins(&self, credentials: &Credentials) {
        for pool in self.all_pools().iter().filter(|pool| pool.key().identity == Identity::Service) {
            for link in pool.links.borrow().iter().filter(|link| link.is_open()) {
                link.send_own(&credentials.auth_command(), 1, Box::new(|_| {}));
            }
        }
    }

    fn new_cluster_link(
        &self,
        cluster: &Rc<dyn ClusterTransport>,
        pool: &LinkPool,
        retry_policy: RetryPolicy,
    ) -> Rc<Link> {
        let spare = pool.spare_cluster_routers.borrow_mut().pop();
        let router = spare.unwrap_or_else(|| cluster.clone().new_router(pool.key(), pool.traffic_lane));
        router.set_retry_policy(retry_policy);
        Link::for_cluster(PooledClusterRouter { router, spare_routers: pool.spare_cluster_routers.clone() })
    }

    /// Waits for an open link of `pool`, for up to `links.hold` if the upstream is unavailable.
    pub async fn wait_for_link(self: Rc<Self>, pool: Rc<LinkPool>) -> Result<Rc<Link>, NoLinkError> {
        let mut hold = pin!(self.reachability.recovery_wait_timer());
        loop {
            if self.connector.is_former() {
                return Err(NoLinkError::FormerMaster);
            }
            match self.pick_open_link(&pool) {
                LinkAvailability::Open(link) => return Ok(link),
                LinkAvailability::Connecting(link) => {
                    link.wait_for_connect().await;
                    if let Some(line) =
                        link.handshake_error.get().filter(|_| self.link_from_before_expiry(&pool).is_none())
                    {
                        return Err(NoLinkError::Refused(line.clone()));
                    }
                }
                LinkAvailability::Unavailable(unavailable) => {
                    if !self.reachability.wait_for_recovery(hold.as_mut()).await && !self.connector.is_former() {
                        return Err(NoLinkError::Unavailable(unavailable));
                    }
                }
            }
        }
    }

    fn add_link(self: &Rc<Self>, pool: &LinkPool) -> Rc<Link> {
        self.evict_idle_link_if_full();
        let link = self.spawn_link(pool.key().clone(), LinkHolder::Node, None);
        pool.links.borrow_mut().push(link.clone());
        self.stalled_pipelines.add(&link);
        link
    }

    /// Opens a link outside the pools, for a single client. The link's RESP3 pushes go to `push_listener`.
    pub fn open_unpooled_link(
        self: &Rc<Self>,
        key: LinkKey,
        holder: LinkHolder,
        push_listener: Rc<dyn PushListener>,
    ) -> LinkOrUnavailable {
        self.reachability.require_available().map(|()| self.spawn_link(key, holder, Some(push_listener)))
    }

    fn spawn_link(
        self: &Rc<Self>,
        key: LinkKey,
        holder: LinkHolder,
        push_listener: Option<Rc<dyn PushListener>>,
    ) -> Rc<Link> {
        let link = Link::new_connecting(&self.stuck_monitor, self.connector.link_scripts(&key), push_listener);
        // Spawn the future unboxed, because this task is polled for every batch of requests.
        tokio::task::spawn_local(self.clone().run_link(link.clone(), key, holder));
        link
    }

    /// Runs `link` until it closes. Holds `self` only while connecting, so that an open link does not keep the pools alive.
    async fn run_link(self: Rc<Self>, link: Rc<Link>, key: LinkKey, holder: LinkHolder) {
        let weak = Rc::downgrade(&self);
        let read_buffer = self.connector.context.read_buffer.clone();
        let openings = self.connector.server_health.breaker_open_count();
        let ended = link.clone().run_until_closed(self.connect(&key, holder), read_buffer).await;
        link.notify_closed();
        let (Some(this), Some(is_broken)) = (weak.upgrade(), ended) else { return };
        let connector = &this.connector;
        // Count a broken link as a server failure only if it leads to a single server and is newer than the breaker's last opening.
        let is_relevant = !connector.is_former()
            && connector.cluster_transport.is_none()
            && connector.server_health.breaker_open_count() == openings;
        if is_relevant && is_broken {
            connector.server_health.record_failure("a link closed with unanswered requests");
        }
        // A deleted user loses all links. One whose token has merely expired keeps working on the others.
        this.auth_check
            .clone()
            .check_credentials_revoked(key.clone(), || this.open_link_of_any_lane(&key).is_some())
            .await;
    }

    async fn connect(self: Rc<Self>, key: &LinkKey, holder: LinkHolder) -> ConnectResult {
        let mode = HandshakeMode::Named(&self.connector.settings.client_name);
        let started_at = tokio::time::Instant::now();
        let connected = self.reachability.connect_for(holder, mode, key).await?;
        self.is_master_known.set(Some(false));
        (self.connector.context.on_connected)(connected.server_time_us, started_at.elapsed());
        Ok(connected)
    }

    pub fn is_master_identified(&self) -> bool {
        self.is_master_known.get() == Some(true)
    }

    pub fn set_master_identified(&self, is_identified: bool) {
        self.is_master_known.update(|known| known.map(|_| is_identified));
    }

    /// If the worker has too many shared links, retires the longest-idle one. If no link is idle, the limit is exceeded.
    fn evict_idle_link_if_full(&self) {
        let usable: Vec<_> = self.all_links().into_iter().filter(|link| link.is_usable()).collect();
        let idle = usable.iter().filter(|link| link.is_open() && link.pending_replies() == 0 && link.backlog() == 0);
        if usable.len() >= SHARED_LINKS_MAX
            && let Some(link) = idle.min_by_key(|link| link.last_used.get())
        {
            link.retire();
        }
    }

    /// Opens an extra link for each pool whose links are all stuck. Returns whether any link has pending replies.
    fn bypass_stuck_links(self: &Rc<Self>) -> bool {
        let mut has_pending = self.stalled_pipelines.run();
        for pool in self.all_pools() {
            pool.links.borrow().iter().for_each(|link| has_pending |= link.update_stuck_state());
            let has_room = pool.can_add_link(self.connector.settings.links_per_pool);
            let can_log_in = !self.connector.context.expired_credentials.contains(pool.key());
            if pool.are_all_links_stuck() && can_log_in && has_room && self.reachability.require_available().is_ok() {
                self.add_link(&pool);
            }
        }
        has_pending
    }

    /// Opens `links.shared` links each for data commands and lock scripts, as Lockgate's own user. Returns how many links it opened.
    pub(super) fn warm_up(self: &Rc<Self>) -> usize {
        let pool = self.pool(self.connector.service_link_key());
        let mut opened = 0;
        for pool in [Lane::Data, Lane::Locks].map(|lane| pool.for_lane(lane)) {
            while self.reachability.require_available().is_ok()
                && pool.links.borrow().len() < self.connector.settings.links_per_pool
            {
                self.add_link(&pool);
                opened += 1;
            }
        }
        opened
    }

    /// Opens a link for each pool in use, after the upstream has recovered.
    pub(crate) fn reconnect_used_pools(self: &Rc<Self>) {
        for pool in self.all_pools().into_iter().filter(|pool| pool.is_referenced()).take(EAGER_RECONNECT_POOLS_MAX) {
            if self.reachability.require_available().is_err() {
                return;
            }
            if pool.links.borrow().iter().all(|link| !link.is_usable()) {
                self.add_link(&pool);
            }
        }
    }

    pub(super) fn close_matching(&self, matches: &dyn Fn(&LinkKey) -> bool) {
        for pool in self.all_pools().iter().filter(|pool| matches(pool.key())) {
            pool.links.take().iter().for_each(|link| link.retire());
        }
    }

    /// Closes links that stalled in mid-reply, were opened while the server was busy, or have been idle for `idle_limit`.
    pub(super) fn close_stale_links(&self, idle_limit: Duration) {
        // Allow a stalled reply the whole silence timeout, because a script can block a healthy server for that long.
        let has_stall_limit = !self.connector.adaptive_reply_timeout().is_zero();
        let stall_limit = if has_stall_limit { self.connector.silence_timeout() } else { Duration::MAX };
        for link in self.all_links() {
            link.abort_if_stalled(stall_limit);
            link.retire_if_opened_busy();
        }
        self.pools.borrow_mut().retain(|_, pool| pool.close_idle(idle_limit));
    }

    pub(super) fn clear_pools(&self) {
        self.pools.borrow_mut().clear();
    }

    fn all_pools(&self) -> Vec<Rc<LinkPool>> {
        let pools = self.pools.borrow();
        pools.values().flat_map(|pool| std::iter::once(pool).chain(pool.other_lane_pools())).cloned().collect()
    }

    pub(super) fn all_links(&self) -> Vec<Rc<Link>> {
        self.all_pools().iter().flat_map(|pool| pool.links.borrow().clone()).collect()
    }
}
