//! One worker's shared links to one server: picks a link for the next requests, and opens and closes links as needed.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use super::auth_check::AuthCheck;
use super::connector::{ClusterTransport, ServerConnector};
use super::error::{NoLinkError, PickedLink, Unavailable};
use super::liveness::Liveness;
use super::pools::{Lane, Pool};
use super::reachability::Reachability;
use crate::connect::{ConnectResult, HandshakeMode, LinkKey};
use crate::link::stuck::StuckMonitor;
use crate::link::{Link, PooledStream, PushListener, RetryPolicy};
use lockgate_core::domain::FastMap;
use lockgate_telemetry::panic_guard::spawn_restarting;

/// Once a worker has this many shared links, opening another closes the longest-idle one. The limit is needed because links are per user.
const SHARED_LINKS_MAX: usize = 500;
/// Once a worker has this many link pools, it drops unused pools at once instead of at the next periodic cleanup.
const POOLS_MAX: usize = 1024;
/// Maximum pools that reconnect immediately when the upstream recovers. The others reconnect on demand.
const RECONNECTED_POOLS_MAX: usize = 32;

pub enum LinkPick {
    /// The link accepts requests immediately.
    Open(Rc<Link>),
    Connecting(Rc<Link>),
    Unavailable(Unavailable),
}

pub struct SharedLinks {
    pub(super) connector: Rc<ServerConnector>,
    pub(super) reachability: Rc<Reachability>,
    auth_check: Rc<AuthCheck>,
    pub(crate) liveness: Liveness,
    pools: RefCell<FastMap<LinkKey, Rc<Pool>>>,
    stuck_monitor: Rc<StuckMonitor>,
    /// Whether this cluster node's replication ID has been read since the last link opened; `None` before the first link. Each new link
    /// resets it, because the server may have restarted.
    is_identified: Cell<Option<bool>>,
}

impl AsRef<Liveness> for SharedLinks {
    fn as_ref(&self) -> &Liveness {
        &self.liveness
    }
}

impl SharedLinks {
    pub(super) fn new(reachability: Rc<Reachability>, auth_check: Rc<AuthCheck>) -> Rc<SharedLinks> {
        let (pools, stuck_monitor, is_identified) = Default::default();
        let (connector, liveness) = (reachability.connector.clone(), Liveness::new(reachability.clone()));
        let this = Rc::new(Self { connector, reachability, auth_check, liveness, pools, stuck_monitor, is_identified });
        let (weak, monitor) = (Rc::downgrade(&this), this.stuck_monitor.clone());
        spawn_restarting("detecting stuck links", async move || {
            monitor.run(|| Some(weak.upgrade()?.bypass_stuck_links())).await
        });
        this
    }

    /// The link pool for plain client commands with the link key `key`.
    pub fn pool(&self, key: LinkKey) -> Rc<Pool> {
        let (key, mut pools) = (self.connector.normalize(key), self.pools.borrow_mut());
        if pools.len() >= POOLS_MAX && !pools.contains_key(&key) {
            pools.retain(|_, pool| pool.close_idle(Duration::MAX));
        }
        pools.entry(key.clone()).or_insert_with(|| Pool::new(key, Lane::Data)).clone()
    }

    /// This server's pool with the same link key and traffic class as `other`, which may belong to another server.
    pub fn pool_like(&self, other: &Pool) -> Rc<Pool> {
        self.pool(other.key().clone()).lane(other.own_lane)
    }

    pub fn has_open_link(&self, key: &LinkKey) -> bool {
        self.pools.borrow().get(&self.connector.normalize(key.clone())).is_some_and(|pool| pool.is_open())
    }

    /// Returns a usable link of the pool, which may still be connecting. Opens another if all are busy and the limit allows.
    pub fn pick(self: &Rc<Self>, pool: &Rc<Pool>) -> PickedLink {
        if let Some(cluster) = &self.connector.cluster {
            return Ok(self.stream_link(cluster, pool, RetryPolicy::FailFast));
        }
        let least_busy = match pool.least_busy(Link::is_usable) {
            Some((link, true)) => return Ok(link),
            least_busy => least_busy.map(|(link, _)| link),
        };
        match (least_busy, self.reachability.require_available()) {
            (Some(link), available) if available.is_err() || !pool.has_room(self.connector.settings.shared) => Ok(link),
            (_, available) => available.map(|()| self.add_link(pool)),
        }
    }

    /// Like `pick`, but reports a link that is still connecting separately. A caller that waits for it loses no request if connecting
    /// fails.
    pub fn pick_open(self: &Rc<Self>, pool: &Rc<Pool>) -> LinkPick {
        if let Some(cluster) = &self.connector.cluster {
            return LinkPick::Open(self.stream_link(cluster, pool, RetryPolicy::Hold));
        }
        let least_busy = match pool.least_busy(Link::is_open) {
            Some((link, true)) => return LinkPick::Open(link),
            least_busy => least_busy.map(|(link, _)| link),
        };
        let available = self.reachability.require_available();
        let connecting = pool.links.borrow().iter().find(|link| !link.is_open()).cloned();
        match (least_busy, connecting, available) {
            (Some(least_busy), connecting, available) => {
                if connecting.is_none() && available.is_ok() && pool.has_room(self.connector.settings.shared) {
                    self.add_link(pool);
                }
                LinkPick::Open(least_busy)
            }
            (None, Some(connecting), _) => LinkPick::Connecting(connecting),
            (None, None, Err(unavailable)) => LinkPick::Unavailable(unavailable),
            (None, None, Ok(())) => LinkPick::Connecting(self.add_link(pool)),
        }
    }

    fn stream_link(&self, cluster: &Rc<dyn ClusterTransport>, pool: &Pool, retry_policy: RetryPolicy) -> Rc<Link> {
        let spare = pool.streams.borrow_mut().pop();
        let stream = spare.unwrap_or_else(|| cluster.clone().new_stream(pool.key(), pool.own_lane));
        stream.set_retry_policy(retry_policy);
        Link::for_stream(PooledStream { stream, spares: pool.streams.clone() })
    }

    /// Waits for an open link of `pool`, for up to `links.hold` if the upstream is unavailable.
    pub async fn wait_for_link(self: Rc<Self>, pool: Rc<Pool>) -> Result<Rc<Link>, NoLinkError> {
        let mut hold = pin!(self.reachability.hold_timer());
        loop {
            if self.connector.is_former() {
                return Err(NoLinkError::FormerMaster);
            }
            match self.pick_open(&pool) {
                LinkPick::Open(link) => return Ok(link),
                LinkPick::Connecting(link) => {
                    link.wait_for_connect().await;
                    if let Some(line) = link.refusal.get() {
                        return Err(NoLinkError::Refused(line.clone()));
                    }
                }
                LinkPick::Unavailable(unavailable) => {
                    if !self.reachability.wait_for_recovery(hold.as_mut()).await && !self.connector.is_former() {
                        return Err(NoLinkError::Unavailable(unavailable));
                    }
                }
            }
        }
    }

    fn add_link(self: &Rc<Self>, pool: &Pool) -> Rc<Link> {
        self.evict_idle_link_if_full();
        let link = self.spawn_link(pool.key().clone(), None);
        pool.links.borrow_mut().push(link.clone());
        link
    }

    /// Opens a link outside the pools, for a single client. The link's RESP3 pushes go to `push_listener`.
    pub fn open_exclusive(self: &Rc<Self>, key: LinkKey, push_listener: Rc<dyn PushListener>) -> PickedLink {
        self.reachability.require_available().map(|()| self.spawn_link(key, Some(push_listener)))
    }

    fn spawn_link(self: &Rc<Self>, key: LinkKey, push_listener: Option<Rc<dyn PushListener>>) -> Rc<Link> {
        let link = Link::connecting(&self.stuck_monitor, push_listener);
        // Spawn the future unboxed, because this task is polled for every batch of requests.
        tokio::task::spawn_local(self.clone().run_link(link.clone(), key));
        link
    }

    /// Runs `link` until it closes. Holds `self` only while connecting, so that an open link does not keep the pools alive.
    async fn run_link(self: Rc<Self>, link: Rc<Link>, key: LinkKey) {
        let (weak, read_buffer) = (Rc::downgrade(&self), self.connector.context.read_buffer.clone());
        let openings = self.connector.server.openings();
        let ended = link.clone().drive(self.connect(&key), read_buffer).await;
        link.notify_closed();
        let (Some(this), Some(is_broken)) = (weak.upgrade(), ended) else { return };
        let connector = &this.connector;
        // Count a broken link as a server failure only if it leads to a single server and is newer than the breaker's last opening.
        let is_relevant =
            !connector.is_former() && connector.cluster.is_none() && connector.server.openings() == openings;
        if is_relevant && is_broken {
            connector.server.record_failure("a link closed with unanswered requests");
        }
        this.auth_check.clone().check_revoked(key).await;
    }

    async fn connect(self: Rc<Self>, key: &LinkKey) -> ConnectResult {
        let mode = HandshakeMode::Named(&self.connector.settings.name);
        let connected = self.reachability.connect_within(mode, key, self.connector.silence_timeout()).await?;
        self.is_identified.set(Some(false));
        (self.connector.context.on_connected)(connected.time_us);
        Ok(connected)
    }

    pub fn is_master_identified(&self) -> bool {
        self.is_identified.get() == Some(true)
    }

    pub fn mark_master_identified(&self) {
        self.is_identified.update(|is_identified| is_identified.map(|_| true));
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
        let mut has_pending = false;
        for pool in self.all_pools() {
            pool.links.borrow().iter().for_each(|link| has_pending |= link.update_stuck_state());
            let has_room = pool.has_room(self.connector.settings.shared);
            if pool.is_stuck() && has_room && self.reachability.require_available().is_ok() {
                self.add_link(&pool);
            }
        }
        has_pending
    }

    /// Opens `links.shared` links each for data commands and lock scripts, as Lockgate's own user. Returns how many links it opened.
    pub(super) fn warm_up(self: &Rc<Self>) -> usize {
        let (pool, mut opened) = (self.pool(self.connector.service_key()), 0);
        for pool in [Lane::Data, Lane::Locks].map(|lane| pool.lane(lane)) {
            while self.reachability.require_available().is_ok()
                && pool.links.borrow().len() < self.connector.settings.shared
            {
                self.add_link(&pool);
                opened += 1;
            }
        }
        opened
    }

    /// Opens a link for each pool in use, after the upstream has recovered.
    pub(crate) fn reconnect_used_pools(self: &Rc<Self>) {
        for pool in self.all_pools().into_iter().filter(|pool| pool.is_used()).take(RECONNECTED_POOLS_MAX) {
            if self.reachability.require_available().is_err() {
                return;
            }
            if pool.links.borrow().iter().all(|link| !link.is_usable()) {
                self.add_link(&pool);
            }
        }
    }

    pub(super) fn close_where(&self, matches: &dyn Fn(&LinkKey) -> bool) {
        for pool in self.all_pools().iter().filter(|pool| matches(pool.key())) {
            pool.links.take().iter().for_each(|link| link.retire());
        }
    }

    /// Closes links that stalled in mid-reply, were opened while the server was busy, or have been idle for `idle_limit`.
    pub(super) fn sweep(&self, idle_limit: Duration) {
        // Allow a stalled reply the whole silence timeout, because a script can block a healthy server for that long.
        let has_stall_limit = !self.connector.adaptive_reply_timeout().is_zero();
        let stall_limit = if has_stall_limit { self.connector.silence_timeout() } else { Duration::MAX };
        for link in self.all_links() {
            link.abort_if_stalled(stall_limit);
            link.retire_if_provisional();
        }
        self.pools.borrow_mut().retain(|_, pool| pool.close_idle(idle_limit));
    }

    pub(super) fn forget_pools(&self) {
        self.pools.borrow_mut().clear();
    }

    fn all_pools(&self) -> Vec<Rc<Pool>> {
        let pools = self.pools.borrow();
        pools.values().flat_map(|pool| std::iter::once(pool).chain(pool.other_lanes())).cloned().collect()
    }

    pub(super) fn all_links(&self) -> Vec<Rc<Link>> {
        self.all_pools().iter().flat_map(|pool| pool.links.borrow().clone()).collect()
    }
}
