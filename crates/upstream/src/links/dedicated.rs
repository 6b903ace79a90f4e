//! Hands out dedicated links to one server, and takes them back for reuse.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;

use super::connector::ServerConnector;
use super::error::DedicatedLinkError;
use super::idle::{IdleLinks, reset_link};
use super::reachability::Reachability;
use crate::capabilities::Capability;
use crate::connect::{ConnectError, ConnectResult, HandshakeMode, Identity, LinkHolder, LinkKey};
use crate::link::dedicated::{DedicatedLink, DedicatedLinkPermit, FailoverObserver};
use crate::servers::breaker::BreakerState;
use lockgate_telemetry::rate_limit::LogRateLimiter;

/// Maximum dedicated links that a worker opens concurrently while the circuit breaker is half-open.
const HALF_OPEN_CONNECTS_MAX: usize = 8;
/// How far short uses may exceed `links.own_max`, so that clients that keep their links cannot stop logins and lock commands.
const BRIEF_LINKS_RESERVE: usize = 64;

pub(crate) type DedicatedLinkResult = Result<DedicatedLink, DedicatedLinkError>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DedicatedUse {
    /// A client session borrows the link while it needs connection state. The link counts towards `links.own_max`. In a
    /// cluster, `master` is the index of the one on which its first command blocks.
    Session { master: Option<usize> },
    /// The node needs the link for one step, such as a login, a permission check or `LOCK.GUARD`.
    Brief,
    /// A client keeps the link until it disconnects. The handshake is minimal, and only the client limit bounds the number of such links.
    Relay,
    /// The link is one node's part of a dedicated cluster connection. Only that connection as a whole counts towards `links.own_max`.
    ClusterNode(LinkHolder),
}

/// One worker's dedicated links to one server.
pub struct DedicatedLinks {
    connector: Rc<ServerConnector>,
    reachability: Rc<Reachability>,
    failover: Weak<dyn FailoverObserver>,
    idle: RefCell<IdleLinks>,
    is_opening_spare: Cell<bool>,
    half_open_permits: Semaphore,
}

impl DedicatedLinks {
    pub(super) fn new(reachability: Rc<Reachability>, failover: Weak<dyn FailoverObserver>) -> Rc<DedicatedLinks> {
        let connector = reachability.connector.clone();
        let half_open_permits = Semaphore::new(HALF_OPEN_CONNECTS_MAX);
        let (idle, is_opening_spare) = Default::default();
        Rc::new(DedicatedLinks { connector, reachability, failover, idle, is_opening_spare, half_open_permits })
    }

    /// Like `try_take`, but waits for up to `links.hold` if the upstream is unavailable.
    pub(crate) async fn take(&self, key: &LinkKey, usage: DedicatedUse) -> DedicatedLinkResult {
        let is_unavailable = |error: &_| matches!(error, DedicatedLinkError::Unavailable(_));
        self.reachability.retry_while_unavailable(is_unavailable, || self.try_take(key, usage)).await
    }

    /// Takes an idle link or opens a new one. Fails immediately if the upstream is unavailable.
    pub(crate) async fn try_take(&self, key: &LinkKey, usage: DedicatedUse) -> DedicatedLinkResult {
        let permit = match usage {
            DedicatedUse::Session { .. } => Some(self.take_permit(0)?),
            DedicatedUse::Brief => Some(self.take_permit(BRIEF_LINKS_RESERVE)?),
            DedicatedUse::Relay | DedicatedUse::ClusterNode(_) => None,
        };
        let (holder, master) = match usage {
            DedicatedUse::Session { master } => (LinkHolder::Client, master),
            DedicatedUse::Brief => (LinkHolder::Node, None),
            DedicatedUse::Relay => (LinkHolder::Client, None),
            DedicatedUse::ClusterNode(holder) => (holder, None),
        };
        if usage != DedicatedUse::Relay
            && let Some(mut link) = self.idle.borrow_mut().take(key, master)
        {
            link.permit = permit;
            link.set_holder(holder);
            return Ok(link);
        }
        self.reachability.require_available()?;
        let mut _connect_permit = None;
        // Limit concurrent connects while the server recovers, because all sessions reconnect at once after an outage.
        if permit.is_some() && self.connector.server_health.breaker_state() == BreakerState::HalfOpen {
            _connect_permit = self.half_open_permits.acquire().await.ok();
            self.reachability.require_available()?;
        }
        let connected = match usage {
            DedicatedUse::Relay => Box::pin(self.connect_relay_link(key)).await?,
            _ => Box::pin(self.connect(holder, key)).await?,
        };
        let mut link = DedicatedLink::new(key.clone(), connected, permit, self.failover.clone());
        link.master = master;
        Ok(link)
    }

    async fn connect(&self, holder: LinkHolder, key: &LinkKey) -> ConnectResult {
        // Many clients may log in at once. Their links are paced like those that they keep.
        let _opening = match holder {
            LinkHolder::Node => Some(Box::pin(self.connector.server_health.capacity.begin_brief_opening()).await),
            LinkHolder::Client => None,
        };
        self.reachability.connect_for(holder, HandshakeMode::Full, key).await
    }

    fn take_permit(&self, reserve: usize) -> Result<DedicatedLinkPermit, DedicatedLinkError> {
        let max = self.connector.settings.dedicated_links_max.unwrap_or(usize::MAX);
        let in_use = &self.connector.context.dedicated_link_count;
        DedicatedLinkPermit::try_acquire(in_use, max.saturating_add(reserve)).ok_or_else(|| {
            static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMITER.record_occurrence() {
                tracing::warn!(times, "a client gets no dedicated link: all {max} are in use; raise links.own_max");
            }
            DedicatedLinkError::Exhausted(max)
        })
    }

    /// Opens an idle link in the background if there is none for `key`.
    ///
    /// Subscribers never return their links. Without a spare, each subscriber would wait for a new link, and a `PUBLISH` through another
    /// node could overtake its subscription.
    pub fn open_spare(self: &Rc<Self>, key: &LinkKey) {
        let is_healthy = self.connector.server_health.breaker_state() == BreakerState::Closed;
        if !is_healthy
            || self.is_cluster()
            || !self.pools_links_for(key)
            || self.idle.borrow().has(key)
            || self.is_opening_spare.replace(true)
        {
            return;
        }
        let this = self.clone();
        let key = key.clone();
        tokio::task::spawn_local(async move {
            if let Ok(connected) = this.reachability.connect(&key).await {
                this.put_back(DedicatedLink::new(key, connected, None, this.failover.clone()));
            }
            this.is_opening_spare.set(false);
        });
    }

    /// Connects with the minimal handshake. Only a failure is recorded, because an open socket does not prove that the upstream responds.
    async fn connect_relay_link(&self, key: &LinkKey) -> ConnectResult {
        let outcome = self.connector.connect(HandshakeMode::Minimal, key, self.connector.silence_timeout()).await;
        if let Err(error @ ConnectError::Unreachable(_)) = &outcome {
            self.reachability.record_connect_result(Some(error));
        }
        outcome
    }

    /// An unauthenticated link is never reused, because `RESET` could give it the default user's permissions.
    fn pools_links_for(&self, key: &LinkKey) -> bool {
        key.identity != Identity::Unauthenticated && !self.connector.is_former()
    }

    /// A new link to a cluster needs no round trip, so it is not worth a reset or a spare.
    fn is_cluster(&self) -> bool {
        self.connector.cluster_transport.is_some()
    }

    fn free_connections(&self) -> u64 {
        match &self.connector.cluster_transport {
            Some(cluster) => cluster.free_connections(),
            None => self.connector.server_health.capacity.free_connections(),
        }
    }

    /// A client may keep any idle link, so one from the reserve is closed instead.
    fn is_reusable(&self, link: &DedicatedLink) -> bool {
        self.pools_links_for(link.key()) && !link.uses_reserve() && link.failover.ptr_eq(&self.failover)
    }

    /// Returns a link to the idle pool. The link must have no session state and no pending replies.
    pub fn put_back(&self, mut link: DedicatedLink) {
        if self.is_reusable(&link) {
            link.mark_idle();
            self.idle.borrow_mut().put(link, || self.free_connections());
        }
    }

    /// Resets a link in the background, and then returns it to the idle pool. The link may be in any state.
    pub fn reset_and_put_back(self: &Rc<Self>, mut link: DedicatedLink) {
        if !self.is_reusable(&link)
            || self.is_cluster()
            || self.connector.settings.capabilities.lacks(Capability::Reset)
        {
            return;
        }
        link.permit = None;
        let this = self.clone();
        let credentials = link.key().credentials(&self.connector.endpoint);
        tokio::task::spawn_local(async move {
            let limit = this.connector.settings.connect_timeout;
            if let Ok(Some(link)) =
                tokio::time::timeout(limit, reset_link(link, credentials, &this.connector.settings.capabilities)).await
            {
                this.put_back(link);
            }
        });
    }

    pub(super) fn close_idle_matching(&self, matches: &dyn Fn(&LinkKey) -> bool) {
        self.idle.borrow_mut().links.retain(|(link, _)| !matches(link.key()));
    }

    /// Closes the links that have been idle for `idle_limit`. Returns the link keys of any idle links that the upstream had closed.
    pub(super) fn close_expired_idle(&self, idle_limit: Duration) -> Vec<LinkKey> {
        let closed = self.idle.borrow_mut().drop_closed();
        self.idle.borrow_mut().close_older_than(idle_limit);
        closed
    }
}
