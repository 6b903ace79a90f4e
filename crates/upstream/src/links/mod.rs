//! One worker's links to one server, or to a cluster as a whole. [`Links`] connects the components in this folder, and is their interface
//! to the higher layers.

pub mod auth_check;
pub(crate) mod connector;
pub(crate) mod dedicated;
mod error;
mod failover;
mod idle;
mod liveness;
mod lost;
pub mod pools;
mod reachability;
pub(crate) mod replicas;
mod service_login;
pub(crate) mod settings;
mod shared;
pub mod upstream_info;

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use self::auth_check::{AnonymousAccess, AuthCheck};
pub use self::connector::FORMER_MASTER_REASON;
use self::connector::{ClusterTransport, ServerConnector};
use self::dedicated::{DedicatedLinks, DedicatedUse};
pub use self::error::{DedicatedLinkError, NoLinkError, Unavailable};
use self::failover::Failover;
use self::liveness::Liveness;
use self::pools::{Lane, Pool};
use self::reachability::{RETRY_INTERVAL_MAX, Reachability};
use self::replicas::ReplicaWaits;
pub use self::settings::LinkSettings;
pub use self::shared::LinkPick;
use self::shared::SharedLinks;
use self::upstream_info::UpstreamInfo;
use crate::connect::{ConnectError, ConnectedLink, HandshakeMode, Identity, LinkKey};
use crate::link::dedicated::{DedicatedLink, LinkOwner};
use crate::link::reply_slot::CallError;
use crate::link::{Link, RetryPolicy};
use crate::servers::Server;
use crate::wire::encoded;
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::domain::{Db, Resp};
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_telemetry::rate_limit::LogRateLimiter;

/// Reply timeout for a cluster node on the watch link, which also carries the other nodes' notifications.
const WATCH_NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often idle and stalled links are checked.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// The nodes behind links to a whole cluster.
pub trait ClusterNodes: ClusterTransport {
    /// Applies a newer slot map, if there is one.
    fn apply_latest_map(&self);
    /// Resolves once the slot map has at least one master.
    fn wait_until_known(&self) -> LocalBoxFuture<'_, ()>;
    fn masters(&self) -> Vec<Rc<Links>>;
    /// The master of `key`, or the one for commands without keys.
    fn master_for(&self, key: Option<&[u8]>) -> Option<Rc<Links>>;
    fn set_upstream_info(&self, upstream_info: Rc<UpstreamInfo>);
    /// Records a master's reply to `INFO replication`, and returns its text with the cluster-wide replication ID.
    fn record_replication_info(&self, master: &Address, reply: &[u8]) -> Vec<u8>;
}

/// What a set of links connects to.
pub enum LinkTarget {
    /// A standalone server, or one master of a quorum.
    Server,
    /// One node of a cluster. Its command table is fetched for the cluster as a whole.
    ClusterNode,
    /// All nodes of a cluster, presented as one server.
    Cluster(Rc<dyn ClusterNodes>),
}

/// All links of one worker to one server, or to a cluster as a whole.
pub struct Links {
    target: LinkTarget,
    pub(crate) connector: Rc<ServerConnector>,
    pub(crate) reachability: Rc<Reachability>,
    pub(crate) liveness: Rc<Liveness>,
    pub(crate) shared: Rc<SharedLinks>,
    pub(crate) dedicated: Rc<DedicatedLinks>,
    pub(crate) replica_waits: Rc<ReplicaWaits>,
    auth_check: Rc<AuthCheck>,
    failover: Rc<Failover>,
    upstream_info: RefCell<Rc<UpstreamInfo>>,
}

impl Links {
    /// `dedicated_in_use` is shared by all workers. Must run within a `LocalSet`.
    pub(crate) fn new(
        connector: ServerConnector,
        read_buffer: Rc<RefCell<Box<[u8]>>>,
        dedicated_in_use: Arc<AtomicUsize>,
        target: LinkTarget,
    ) -> Rc<Links> {
        let (connector, is_node) = (Rc::new(connector), matches!(target, LinkTarget::ClusterNode));
        let links = Rc::new_cyclic(|weak: &Weak<Links>| {
            let weak = weak.clone();
            let on_recovered = move || weak.upgrade().into_iter().for_each(Links::on_recovered);
            let reachability = Reachability::new(connector.clone(), Box::new(on_recovered));
            let auth_check = AuthCheck::new(connector.clone(), reachability.clone());
            let liveness = Liveness::new(connector.clone(), reachability.clone());
            let shared = SharedLinks::new(connector.clone(), reachability.clone(), auth_check.clone(), read_buffer);
            let failover = Failover::new(connector.clone(), reachability.clone(), shared.clone(), dedicated_in_use);
            let dedicated = failover.dedicated.clone();
            let LinkSettings { max_replicas_seen, passes_lock_commands, .. } = &connector.settings;
            let replica_waits = ReplicaWaits::new(shared.clone(), liveness.clone(), max_replicas_seen.clone(), is_node);
            let upstream_info = RefCell::new(UpstreamInfo::builtin().adapted(*passes_lock_commands));
            Links {
                target,
                connector,
                reachability,
                liveness,
                shared,
                dedicated,
                replica_waits,
                auth_check,
                failover,
                upstream_info,
            }
        });
        if !links.connector.is_address_unknown() && !is_node {
            links.clone().spawn_fetch_upstream_info();
        }
        let weak = Rc::downgrade(&links);
        tokio::task::spawn_local(restart_on_panic("closing idle links", async move || {
            loop {
                tokio::time::sleep(SWEEP_EVERY).await;
                #[cfg(feature = "testing")]
                lockgate_telemetry::panic_guard::failpoint::hit("closing idle links");
                let Some(links) = weak.upgrade() else { return };
                links.sweep();
            }
        }));
        links
    }

    fn sweep(&self) {
        if let Some(cluster) = self.cluster() {
            // A worker with only blocked or subscribed clients must leave a former master, too.
            cluster.apply_latest_map();
        }
        self.failover.close_links_if_replaced();
        self.failover.handle_readonly_errors();
        let idle_limit = Some(self.settings().idle_timeout).filter(|limit| !limit.is_zero()).unwrap_or(Duration::MAX);
        self.shared.sweep(idle_limit);
        for key in self.dedicated.sweep(idle_limit) {
            // The closed link may have been this user's only one, and so the only sign of a revocation.
            tokio::task::spawn_local(self.auth_check.clone().check_revoked(key));
        }
    }

    fn on_recovered(self: Rc<Self>) {
        self.clone().spawn_fetch_upstream_info();
        tokio::task::spawn_local(async move { self.shared.reconnect_used_pools() });
    }

    fn spawn_fetch_upstream_info(self: Rc<Self>) {
        tokio::task::spawn_local(restart_on_panic("reading COMMAND from the upstream", async move || {
            self.fetch_upstream_info().await
        }));
    }

    async fn fetch_upstream_info(&self) {
        if let Some(cluster) = self.cluster() {
            cluster.wait_until_known().await;
        }
        let call = |args: &[&[u8]]| self.call_as_service(self.default_db(), &encoded(args));
        loop {
            match UpstreamInfo::fetch(call, self.connector.callbacks.on_upstream_info.as_deref()).await {
                Ok(Some(upstream_info)) => {
                    self.upstream_info.replace(upstream_info.adapted(self.settings().passes_lock_commands));
                    return self
                        .cluster()
                        .into_iter()
                        .for_each(|cluster| cluster.set_upstream_info(self.upstream_info()));
                }
                // The upstream is busy with a script or rejects new connections.
                Ok(None) => {}
                // A cluster has no recovery event that would restart this fetch, so keep retrying.
                Err(_) if self.cluster().is_some() => {}
                Err(why) => {
                    static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                    if !self.is_former()
                        && !self.connector.is_address_unknown()
                        && let Some(times) = LOG_LIMITER.record()
                    {
                        tracing::warn!(%why, times, "could not read COMMAND from the upstream; using the built-in command table");
                    }
                    return;
                }
            }
            tokio::time::sleep(RETRY_INTERVAL_MAX).await;
        }
    }

    /// The cluster, if these links target a whole cluster.
    #[inline]
    pub fn cluster(&self) -> Option<&Rc<dyn ClusterNodes>> {
        match &self.target {
            LinkTarget::Cluster(cluster) => Some(cluster),
            LinkTarget::Server | LinkTarget::ClusterNode => None,
        }
    }

    #[inline]
    pub fn upstream_info(&self) -> Rc<UpstreamInfo> {
        self.upstream_info.borrow().clone()
    }

    /// The upstream's address and Lockgate's credentials for it.
    pub fn endpoint(&self) -> &Endpoint {
        &self.connector.endpoint
    }

    /// The database that a new connection starts in.
    pub fn default_db(&self) -> Db {
        self.connector.endpoint.db
    }

    #[inline]
    pub fn settings(&self) -> &LinkSettings {
        &self.connector.settings
    }

    /// The server's state that all threads share.
    pub fn server(&self) -> &Arc<Server> {
        &self.connector.server
    }

    /// How long a reply may take before the upstream is probed.
    pub fn adaptive_reply_timeout(&self) -> Duration {
        self.connector.adaptive_reply_timeout()
    }

    pub fn is_available(&self) -> bool {
        self.reachability.require_available().is_ok()
    }

    /// A timer that expires after `links.hold`.
    pub fn hold_timer(&self) -> impl Future<Output = ()> + 'static {
        tokio::time::sleep(self.settings().hold_timeout)
    }

    /// Returns `true` once a retry is worthwhile, because the server has recovered or the master has changed; `false` if `hold` expires
    /// first. Always suspends before it returns `true`, so a retry loop around it cannot block the worker.
    pub async fn wait_for_recovery(&self, hold: impl Future<Output = ()>) -> bool {
        self.reachability.wait_for_recovery(hold).await
    }

    /// If the upstream is unavailable, returns the reason and whether `user` was last allowed to run `INFO`.
    pub fn offline_info_permission(&self, user: &Identity) -> Option<(Rc<str>, bool)> {
        let why = self.reachability.unavailable_reason()?;
        // Without URL credentials, Lockgate also runs as the default user.
        let is_as_service = *user == Identity::Anonymous && !self.connector.has_credentials();
        let permissions = &self.server().info_permissions;
        Some((why, permissions.was_allowed(user) || (is_as_service && permissions.was_allowed(&Identity::Service))))
    }

    /// Whether the upstream required authentication at the last check.
    #[inline]
    pub fn auth_required(&self) -> bool {
        self.reachability.auth_required()
    }

    /// Checks whether a client that connects now may run commands without authenticating.
    pub async fn check_anonymous_access(self: Rc<Self>) -> AnonymousAccess {
        self.auth_check.clone().anonymous_access().await
    }

    /// The pool for `key`. If the URL has no credentials, `Service` and `Anonymous` share a pool.
    pub fn pool(&self, key: LinkKey) -> Rc<Pool> {
        self.shared.pool(key)
    }

    /// Lockgate's own pool in `db`.
    pub fn service_pool(&self, db: Db) -> Rc<Pool> {
        self.pool(LinkKey::service(db)).lane(Lane::Locks)
    }

    /// The pool for `key`, if it has an open link. Opens no link.
    pub fn connected_pool(&self, key: &LinkKey) -> Option<Rc<Pool>> {
        let is_connected = match self.cluster() {
            Some(cluster) => cluster.master_for(None)?.shared.has_open_link(key),
            None => self.shared.has_open_link(key),
        };
        is_connected.then(|| self.pool(key.clone()))
    }

    /// A usable link of the pool, which may still be connecting.
    #[inline]
    pub fn pick(&self, pool: &Rc<Pool>) -> Result<Rc<Link>, Unavailable> {
        self.shared.pick(pool)
    }

    /// Like [`Links::pick`], but reports a connecting link separately.
    #[inline]
    pub fn pick_open(&self, pool: &Rc<Pool>) -> LinkPick {
        self.shared.pick_open(pool)
    }

    /// Waits for an open link of `pool`, for up to `links.hold` if the upstream is unavailable.
    pub async fn wait_for_link(self: Rc<Self>, pool: Rc<Pool>) -> Result<Rc<Link>, NoLinkError> {
        self.shared.clone().wait_for_link(pool).await
    }

    /// Opens Lockgate's own shared links before they are needed, and returns how many. Without authentication, clients use the same links.
    pub fn warm_up(&self) -> usize {
        match self.cluster() {
            Some(cluster) => cluster.masters().iter().map(|master| master.warm_up()).sum(),
            None => self.shared.warm_up(),
        }
    }

    /// Sends one command on a shared link of `pool` and returns its reply. An unsent command is retried for up to `links.hold`.
    pub async fn call(self: Rc<Self>, pool: Rc<Pool>, request: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let is_unsent = |error: &_| matches!(error, CallError::Unavailable(_));
        self.reachability
            .retry_while_unavailable(is_unsent, || self.liveness.clone().call(self.pick(&pool), &request))
            .await
    }

    /// Sends one command as Lockgate's own user, without retries.
    pub(crate) fn call_as_service(
        &self,
        db: Db,
        request: &[u8],
    ) -> impl Future<Output = Result<Vec<u8>, CallError>> + use<> {
        self.liveness.clone().call(self.pick(&self.service_pool(db)), request)
    }

    /// Connects a RESP3 link for [`crate::watch::WatchLink`], under Lockgate's own identity.
    pub async fn connect_watch_link(&self) -> Result<ConnectedLink, ConnectError> {
        let key = LinkKey { resp: Resp::V3, ..self.connector.service_key() };
        match self.cluster() {
            // One silent node must not block notifications from the others.
            Some(cluster) => {
                cluster.clone().connect(HandshakeMode::Full, &key, RetryPolicy::Deadline(WATCH_NODE_TIMEOUT)).await
            }
            None => self.reachability.connect(&key).await,
        }
    }

    /// Takes or opens a dedicated link. Fails immediately if the upstream is unavailable.
    pub async fn try_take_dedicated(&self, key: &LinkKey) -> Result<DedicatedLink, DedicatedLinkError> {
        self.dedicated.try_take(key, DedicatedUse::Session).await
    }

    /// Returns a dedicated link to the idle pool. It must match its key and have no pending replies.
    pub fn return_dedicated(&self, link: DedicatedLink) {
        self.dedicated.put_back(link);
    }

    /// Resets a dedicated link in the background, and then returns it to the idle pool. It may be in any state, but must have no pending
    /// replies.
    pub fn reset_and_return(&self, link: DedicatedLink) {
        self.dedicated.reset_and_put_back(link);
    }

    /// Stops using the links of deleted `users`. The upstream closes them too, but only after it has replied to `ACL DELUSER`.
    pub fn close_links_of(&self, users: &[&[u8]]) {
        let is_theirs =
            |key: &LinkKey| matches!(&key.identity, Identity::Named(named) if users.contains(&named.name()));
        self.dedicated.close_where(is_theirs);
        self.shared.close_where(is_theirs);
    }

    /// Whether another server has become the master.
    #[inline]
    pub fn is_former(&self) -> bool {
        self.connector.is_former()
    }

    /// Resolves when another server becomes the master.
    pub async fn demoted(&self) {
        self.connector.demoted().await;
    }

    /// Stops using this server after a failover.
    pub fn mark_former_master(&self) {
        self.failover.mark_former_master();
    }

    /// Starts using this server as the master, possibly for a second time.
    pub fn mark_current_master(&self) {
        self.failover.mark_current_master();
    }

    /// Handles the server with `run_id` reporting the replica role. Without discovery, the address may now lead to another server.
    pub fn on_replica_role(&self, run_id: Option<Rc<[u8]>>) {
        if let (LinkTarget::Server, false, Some(run_id)) = (&self.target, self.settings().follows_master, run_id) {
            self.failover.check_replaced(run_id);
        }
    }
}
