//! One worker's links to one server, or to a cluster as a whole. [`Links`] ties the components in this folder together.

pub mod auth_check;
pub(crate) mod connector;
pub(crate) mod dedicated;
mod error;
mod failover;
mod idle;
pub(crate) mod liveness;
mod lost;
pub mod pools;
mod reachability;
pub(crate) mod replicas;
pub(crate) mod settings;
mod shared;
pub mod upstream_info;

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use self::auth_check::AuthCheck;
pub use self::connector::FORMER_MASTER_REASON;
use self::connector::{ClusterTransport, ServerConnector};
use self::dedicated::{DedicatedLinks, DedicatedResult, DedicatedUse};
pub use self::error::{DedicatedLinkError, NoLinkError};
pub(crate) use self::error::{PickedLink, Unavailable};
use self::failover::Failover;
use self::liveness::{Liveness, call_on};
use self::pools::{Lane, Pool};
use self::reachability::{RETRY_INTERVAL_MAX, Reachability};
use self::replicas::ReplicaWaits;
pub use self::settings::LinkSettings;
use self::settings::RouterContext;
pub use self::shared::LinkPick;
use self::shared::SharedLinks;
use self::upstream_info::UpstreamInfo;
use crate::connect::{ConnectResult, HandshakeMode, Identity, LinkKey};
use crate::link::RetryPolicy;
use crate::link::dedicated::LinkOwner;
use crate::link::reply_slot::CallResult;
use crate::servers::Server;
use crate::wire::encoded;
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::domain::{Db, Resp};
use lockgate_telemetry::panic_guard::{spawn_background, spawn_restarting};
use lockgate_telemetry::rate_limit::LogRateLimiter;

/// How long the key-invalidation link waits for one cluster node. It is short because the other nodes' notifications wait meanwhile.
const WATCH_NODE_TIMEOUT: Duration = Duration::from_millis(500);
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// Gives access to the individual nodes when the upstream is a cluster.
pub trait ClusterNodes: ClusterTransport {
    fn apply_latest_map(&self);
    /// Resolves once the slot map has at least one master.
    fn wait_until_known(&self) -> LocalBoxFuture<'_, ()>;
    fn masters(&self) -> Vec<Rc<Links>>;
    /// The master for commands without keys.
    fn default_master(&self) -> Option<Rc<Links>>;
    /// The master that serves `key`, according to the slot map that this worker last applied.
    fn known_master_for(&self, key: &[u8]) -> Option<Rc<Links>>;
    fn set_upstream_info(&self, upstream_info: Rc<UpstreamInfo>);
    /// Records a master's reply to `INFO replication`. Returns the reply with its replication ID replaced by one for the whole cluster.
    fn record_replication_info(&self, master: &Address, reply: &[u8]) -> Vec<u8>;
}

pub(crate) enum LinkTarget {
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
    pub connector: Rc<ServerConnector>,
    pub reachability: Rc<Reachability>,
    pub shared: Rc<SharedLinks>,
    pub dedicated: Rc<DedicatedLinks>,
    pub(crate) replica_waits: Rc<ReplicaWaits>,
    pub(crate) auth_check: Rc<AuthCheck>,
    pub failover: Rc<Failover>,
    info: RefCell<Rc<UpstreamInfo>>,
}

impl AsRef<Liveness> for Links {
    fn as_ref(&self) -> &Liveness {
        &self.shared.liveness
    }
}

impl Links {
    /// Creates the links and starts their background tasks. Must run within a `LocalSet`.
    pub(crate) fn new(context: Rc<RouterContext>, endpoint: Endpoint, target: LinkTarget) -> Rc<Links> {
        let cluster = if let LinkTarget::Cluster(cluster) = &target { Some(cluster.clone() as _) } else { None };
        let connector = Rc::new(ServerConnector::new(context, endpoint, cluster));
        let is_node = matches!(target, LinkTarget::ClusterNode);
        let links = Rc::new_cyclic(|weak: &Weak<Links>| {
            let weak = weak.clone();
            let on_recovered = move || weak.upgrade().into_iter().for_each(Links::on_recovered);
            let reachability = Reachability::new(connector.clone(), Box::new(on_recovered));
            let auth_check = AuthCheck::new(reachability.clone());
            let shared = SharedLinks::new(reachability.clone(), auth_check.clone());
            let failover = Failover::new(shared.clone());
            let dedicated = failover.dedicated.clone();
            let replica_waits = ReplicaWaits::new(shared.clone(), is_node);
            let info = RefCell::new(UpstreamInfo::builtin().adapted(connector.settings.passes_lock_commands));
            Links { target, connector, reachability, shared, dedicated, replica_waits, auth_check, failover, info }
        });
        if !links.connector.is_address_unknown() && !is_node {
            links.clone().spawn_fetch_upstream_info();
        }
        let weak = Rc::downgrade(&links);
        spawn_restarting("closing idle links", async move || {
            loop {
                tokio::time::sleep(SWEEP_EVERY).await;
                #[cfg(feature = "testing")]
                lockgate_telemetry::panic_guard::failpoint::hit("closing idle links");
                let Some(links) = weak.upgrade() else { return };
                links.sweep();
            }
        });
        links
    }

    fn sweep(&self) {
        if let Some(cluster) = self.cluster() {
            // Apply the slot map here too: blocked or subscribed clients send no command that would trigger it after a failover.
            cluster.apply_latest_map();
        }
        self.failover.close_links_if_replaced();
        self.failover.handle_readonly_errors();
        let idle_limit = Some(self.settings().idle_timeout).filter(|limit| !limit.is_zero()).unwrap_or(Duration::MAX);
        self.shared.sweep(idle_limit);
        for key in self.dedicated.sweep(idle_limit) {
            // The upstream may have closed the link because its user was deleted, and that user may have had no other link.
            spawn_background(Box::pin(self.auth_check.clone().check_revoked(key)));
        }
    }

    fn on_recovered(self: Rc<Self>) {
        self.clone().spawn_fetch_upstream_info();
        spawn_background(Box::pin(async move { self.shared.reconnect_used_pools() }));
    }

    fn spawn_fetch_upstream_info(self: Rc<Self>) {
        spawn_restarting("reading COMMAND from the upstream", async move || self.fetch_upstream_info().await);
    }

    async fn fetch_upstream_info(self: &Rc<Self>) {
        if let Some(cluster) = self.cluster() {
            cluster.wait_until_known().await;
        }
        let call = |args: &[&[u8]]| self.call_as_service(self.default_db(), &encoded(args));
        loop {
            match UpstreamInfo::fetch(call, self.connector.context.on_upstream_info.as_deref()).await {
                Ok(Some(upstream_info)) => {
                    self.info.replace(upstream_info.adapted(self.settings().passes_lock_commands));
                    if let Some(cluster) = self.cluster() {
                        cluster.set_upstream_info(self.upstream_info());
                    }
                    return;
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

    #[inline]
    pub fn cluster(&self) -> Option<&Rc<dyn ClusterNodes>> {
        if let LinkTarget::Cluster(cluster) = &self.target { Some(cluster) } else { None }
    }

    #[inline]
    pub fn upstream_info(&self) -> Rc<UpstreamInfo> {
        self.info.borrow().clone()
    }

    /// The upstream's address and Lockgate's credentials for it.
    pub fn endpoint(&self) -> &Endpoint {
        &self.connector.endpoint
    }

    /// The database that a new client connection starts in.
    pub fn default_db(&self) -> Db {
        self.connector.endpoint.db
    }

    #[inline]
    pub fn settings(&self) -> &LinkSettings {
        &self.connector.settings
    }

    pub fn server(&self) -> &Arc<Server> {
        &self.connector.server
    }

    pub fn is_available(&self) -> bool {
        self.reachability.require_available().is_ok()
    }

    /// If the upstream is unavailable, returns the reason and whether `user` was last allowed to run `INFO`.
    pub fn offline_info_permission(&self, user: &Identity) -> Option<(Rc<str>, bool)> {
        let why = self.reachability.unavailable_reason()?;
        // Without URL credentials, Lockgate also runs as the default user.
        let is_as_service = *user == Identity::Anonymous && !self.connector.has_credentials();
        let permissions = &self.server().info_permissions;
        Some((why, permissions.was_allowed(user) || (is_as_service && permissions.was_allowed(&Identity::Service))))
    }

    /// The link pool for `key`. If the upstream URL has no credentials, Lockgate and anonymous clients share a pool.
    pub fn pool(&self, key: LinkKey) -> Rc<Pool> {
        self.shared.pool(key)
    }

    /// The link pool for Lockgate's own commands in `db`.
    pub fn service_pool(&self, db: Db) -> Rc<Pool> {
        self.pool(LinkKey::service(db)).lane(Lane::Locks)
    }

    /// The pool for `key`, if it has an open link. Opens no link.
    pub fn connected_pool(&self, key: &LinkKey) -> Option<Rc<Pool>> {
        let is_connected = match self.cluster() {
            Some(cluster) => cluster.default_master()?.shared.has_open_link(key),
            None => self.shared.has_open_link(key),
        };
        is_connected.then(|| self.pool(key.clone()))
    }

    /// Opens Lockgate's own shared links in advance, and returns their number. Anonymous clients use them too if the URL has no
    /// credentials.
    pub fn warm_up(&self) -> usize {
        match self.cluster() {
            Some(cluster) => cluster.masters().iter().map(|master| master.warm_up()).sum(),
            None => self.shared.warm_up(),
        }
    }

    /// Sends one command as Lockgate's own user, without retries.
    pub(crate) fn call_as_service(self: &Rc<Self>, db: Db, request: &[u8]) -> impl Future<Output = CallResult> + use<> {
        call_on(self.clone(), self.shared.pick(&self.service_pool(db)), request)
    }

    /// Opens the RESP3 connection for a [`crate::link::watch::WatchLink`], as Lockgate's own user.
    pub async fn connect_watch_link(&self) -> ConnectResult {
        let key = LinkKey { resp: Resp::V3, ..self.connector.service_key() };
        let Some(cluster) = self.cluster() else { return self.reachability.connect(&key).await };
        // Limit the wait for each node, so that one silent node cannot block notifications from the others.
        cluster.clone().connect(HandshakeMode::Full, &key, RetryPolicy::Deadline(WATCH_NODE_TIMEOUT)).await
    }

    /// Takes or opens a dedicated link. Fails immediately if the upstream is unavailable.
    pub async fn try_take_dedicated(&self, key: &LinkKey) -> DedicatedResult {
        self.dedicated.try_take(key, DedicatedUse::Session).await
    }

    /// Stops using the links of deleted `users`. The upstream closes them too, but only after it has replied to `ACL DELUSER`.
    pub fn close_links_of(&self, users: &[&[u8]]) {
        let is_theirs =
            |key: &LinkKey| matches!(&key.identity, Identity::Named(named) if users.contains(&named.name()));
        self.dedicated.close_where(&is_theirs);
        self.shared.close_where(&is_theirs);
    }

    #[inline]
    pub fn is_former(&self) -> bool {
        self.connector.is_former()
    }

    /// Called when the server with `run_id` reports that it is a replica. For a fixed address, checks whether a new server now answers
    /// there.
    pub fn on_replica_role(&self, run_id: Option<Rc<[u8]>>) {
        if let (LinkTarget::Server, false, Some(run_id)) = (&self.target, self.settings().follows_master, run_id) {
            self.failover.check_replaced(run_id);
        }
    }
}
