//! One worker's links to one server, or to a cluster as a whole. [`ServerLinks`] ties the components in this folder together.

pub mod auth_check;
pub(crate) mod connector;
pub(crate) mod dedicated;
mod error;
mod expired;
mod failover;
mod idle;
pub(crate) mod liveness;
mod lost;
mod master_check;
pub mod pools;
mod reachability;
pub(crate) mod replicas;
pub(crate) mod settings;
mod shared;
mod stalled_pipelines;
pub mod upstream_info;

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use self::auth_check::AuthCheck;
pub use self::connector::MASTER_CHANGED_MESSAGE;
use self::connector::{ClusterTransport, ServerConnector};
use self::dedicated::{DedicatedLinkResult, DedicatedLinks, DedicatedUse};
pub use self::error::{DedicatedLinkError, NoLinkError};
pub(crate) use self::error::{LinkOrUnavailable, UpstreamUnavailable};
use self::failover::FailoverHandler;
use self::liveness::{DeadLinkDetector, LinkOwner, call_on_link};
use self::pools::{Lane, LinkPool};
use self::reachability::{RECONNECT_INTERVAL_MAX, Reachability};
use self::replicas::ReplicaWaitBatcher;
use self::settings::RouterContext;
pub use self::settings::{LinkSettings, RejoinTiming};
pub use self::shared::LinkAvailability;
use self::shared::SharedLinks;
use self::upstream_info::UpstreamInfo;
use crate::capabilities::Capability;
use crate::cluster::map::SlotMap;
use crate::cluster::slot::Slot;
use crate::cluster::state::ClusterState;
use crate::connect::{ConnectError, ConnectResult, HandshakeMode, Identity, LinkKey, service_credentials};
use crate::epoch::{Epoch, EpochGate};
use crate::link::RetryPolicy;
use crate::link::dedicated::FailoverObserver;
use crate::link::reply_slot::CallResult;
use crate::link::watch::WatchLink;
use crate::servers::ServerHealth;
use crate::wire::command_bytes;
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::domain::{Db, Resp};
use lockgate_resp::protocol::handshake::is_resp3_refusal;
use lockgate_telemetry::panic_guard::spawn_restart_on_panic;
use lockgate_telemetry::rate_limit::LogRateLimiter;

/// How long the key-invalidation link waits for one cluster node. It is short because the other nodes' notifications wait meanwhile.
const WATCH_LINK_NODE_TIMEOUT: Duration = Duration::from_millis(500);
const LINK_CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// Gives access to the individual nodes when the upstream is a cluster.
pub trait ClusterNodes: ClusterTransport {
    fn state(&self) -> &Arc<ClusterState>;
    fn apply_latest_slot_map(&self);
    /// Resolves once the slot map has at least one master.
    fn wait_for_slot_map(&self) -> LocalBoxFuture<'_, ()>;
    fn masters(&self) -> Vec<Rc<ServerLinks>>;
    /// The latest slot map, and the links to its masters in the map's order.
    fn slot_map_and_masters(&self) -> (Arc<SlotMap>, Vec<Rc<ServerLinks>>);
    /// Resolves when there is a newer map than the one last applied.
    fn slot_map_changed(&self) -> LocalBoxFuture<'_, ()>;
    /// The master for commands without keys.
    fn default_master(&self) -> Option<Rc<ServerLinks>>;
    /// The master that serves `key`, according to the slot map that this worker last applied.
    fn cached_master_for_key(&self, key: &[u8]) -> Option<Rc<ServerLinks>>;
    /// The position of the master of `slot` in the slot map.
    fn master_index(&self, slot: Slot) -> Option<usize>;
    fn importer_links(&self, address: &Address) -> Rc<ServerLinks>;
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
pub struct ServerLinks {
    target: LinkTarget,
    pub connector: Rc<ServerConnector>,
    pub reachability: Rc<Reachability>,
    pub shared: Rc<SharedLinks>,
    pub dedicated: Rc<DedicatedLinks>,
    pub(crate) replica_waits: Rc<ReplicaWaitBatcher>,
    pub(crate) auth_check: Rc<AuthCheck>,
    pub failover: Rc<FailoverHandler>,
    info: RefCell<Rc<UpstreamInfo>>,
}

impl LinkOwner for ServerLinks {
    fn dead_link_detector(&self) -> &DeadLinkDetector {
        &self.shared.link_liveness
    }

    fn servers(&self) -> Vec<Rc<Reachability>> {
        match self.cluster() {
            Some(cluster) => cluster.masters().iter().map(|master| master.reachability.clone()).collect(),
            None => self.shared.servers(),
        }
    }
}

impl ServerLinks {
    /// Creates the links and starts their background tasks. Must run within a `LocalSet`.
    pub(crate) fn new(context: Rc<RouterContext>, endpoint: Endpoint, target: LinkTarget) -> Rc<ServerLinks> {
        let cluster = if let LinkTarget::Cluster(cluster) = &target { Some(cluster.clone() as _) } else { None };
        let connector = Rc::new(ServerConnector::new(context, endpoint, cluster));
        let is_node = matches!(target, LinkTarget::ClusterNode);
        let links = Rc::new_cyclic(|weak: &Weak<ServerLinks>| {
            let weak = weak.clone();
            let on_recovered = move || weak.upgrade().into_iter().for_each(ServerLinks::on_recovered);
            let reachability = Reachability::new(connector.clone(), Box::new(on_recovered));
            let auth_check = AuthCheck::new(reachability.clone());
            let shared = SharedLinks::new(reachability.clone(), auth_check.clone());
            let failover = FailoverHandler::new(shared.clone());
            let dedicated = failover.dedicated_links.clone();
            let replica_waits = ReplicaWaitBatcher::new(shared.clone(), is_node);
            let info = RefCell::new(
                UpstreamInfo::builtin_defaults().without_forwarded_commands(connector.settings.forwards_lock_commands),
            );
            ServerLinks {
                target,
                connector,
                reachability,
                shared,
                dedicated,
                replica_waits,
                auth_check,
                failover,
                info,
            }
        });
        if !links.connector.is_address_unknown() && !is_node {
            links.clone().spawn_fetch_upstream_info();
        }
        if links.cluster().is_none()
            && links.endpoint().password.as_ref().is_some_and(|own| own.as_rotating().is_some())
        {
            tokio::task::spawn_local(Self::follow_password(Rc::downgrade(&links), links.endpoint().current_password()));
        }
        let weak = Rc::downgrade(&links);
        let health = links.server_health().clone();
        spawn_restart_on_panic("closing links to a replaced server", async move || {
            loop {
                let changed = health.server_changed.notified();
                let Some(()) = weak.upgrade().map(|links| links.failover.close_links_if_replaced()) else { return };
                let _ = tokio::time::timeout(LINK_CLEANUP_INTERVAL, changed).await;
            }
        });
        let weak = Rc::downgrade(&links);
        spawn_restart_on_panic("closing idle links", async move || {
            loop {
                tokio::time::sleep(LINK_CLEANUP_INTERVAL).await;
                #[cfg(feature = "testing")]
                lockgate_telemetry::panic_guard::failpoint::hit("closing idle links");
                let Some(links) = weak.upgrade() else { return };
                links.close_stale_links();
            }
        });
        links
    }

    fn close_stale_links(&self) {
        if let Some(cluster) = self.cluster() {
            // Apply the slot map here too: blocked or subscribed clients send no command that would trigger it after a failover.
            cluster.apply_latest_slot_map();
        }
        self.failover.handle_readonly_errors();
        let idle_limit = Some(self.settings().idle_timeout).filter(|limit| !limit.is_zero()).unwrap_or(Duration::MAX);
        self.shared.close_stale_links(idle_limit);
        for key in self.dedicated.close_expired_idle(idle_limit) {
            // The upstream may have closed the link because its user was deleted, and that user may have had no other link.
            tokio::task::spawn_local(self.auth_check.clone().check_credentials_revoked(key, || false));
        }
    }

    /// Logs the open links in with Lockgate's password whenever that has rotated, once a new connection has shown that it is valid.
    async fn follow_password(links: Weak<ServerLinks>, mut accepted: Option<String>) {
        loop {
            tokio::time::sleep(LINK_CLEANUP_INTERVAL).await;
            let Some(links) = links.upgrade() else { return };
            let Some(password) = links.endpoint().current_password().filter(|new| Some(new) != accepted.as_ref())
            else {
                continue;
            };
            let endpoint = links.endpoint().with_fixed_password(password);
            let settings = links.settings();
            let key = LinkKey::for_service_user(0);
            if settings.connect_for_discovery(&endpoint, &key, settings.connect_timeout).await.is_ok() {
                service_credentials(&endpoint).inspect(|credentials| links.shared.renew_service_logins(credentials));
                accepted = endpoint.current_password();
            }
        }
    }

    /// Whether a client has logged in with credentials that the upstream now refuses to new links.
    pub fn has_expired_credentials(&self, key: &LinkKey) -> bool {
        self.connector.context.expired_credentials.contains(key)
    }

    fn on_recovered(self: Rc<Self>) {
        self.clone().spawn_fetch_upstream_info();
        tokio::task::spawn_local(async move { self.shared.reconnect_used_pools() });
    }

    fn spawn_fetch_upstream_info(self: Rc<Self>) {
        spawn_restart_on_panic("reading COMMAND from the upstream", async move || self.fetch_upstream_info().await);
    }

    async fn fetch_upstream_info(self: &Rc<Self>) {
        if let Some(cluster) = self.cluster() {
            cluster.wait_for_slot_map().await;
        }
        let call = |args: &[&[u8]]| self.call_as_service(self.url_db(), &command_bytes(args));
        loop {
            match UpstreamInfo::fetch(call, self.connector.context.on_upstream_info.as_deref()).await {
                Ok(Some(upstream_info)) => {
                    self.info.replace(upstream_info.without_forwarded_commands(self.settings().forwards_lock_commands));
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
                        && let Some(times) = LOG_LIMITER.record_occurrence()
                    {
                        tracing::warn!(%why, times, "could not read COMMAND from the upstream; using the built-in command table");
                    }
                    return;
                }
            }
            tokio::time::sleep(RECONNECT_INTERVAL_MAX).await;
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

    /// The database in the upstream's URL, which has Lockgate's own keys. Clients may start in another.
    pub fn url_db(&self) -> Db {
        self.connector.endpoint.db()
    }

    /// Whether the commands of one link can go to different masters.
    pub fn is_sharded(&self) -> bool {
        self.cluster().is_some() || self.settings().capabilities.lacks(Capability::CrossSlotScripts)
    }

    #[inline]
    pub fn settings(&self) -> &LinkSettings {
        &self.connector.settings
    }

    pub fn server_health(&self) -> &Arc<ServerHealth> {
        &self.connector.server_health
    }

    /// Asks the Sentinels or cluster nodes for the master at once.
    pub fn report_possible_failover(&self) {
        (self.connector.context.on_possible_failover)(());
    }

    #[inline]
    pub(crate) fn epoch_gate(&self) -> Option<&Arc<EpochGate>> {
        self.connector.context.epoch_gate.as_ref()
    }

    pub fn is_available(&self) -> bool {
        self.reachability.require_available().is_ok()
    }

    /// The epoch in which this worker has identified the cluster node, if that is open.
    #[inline]
    pub(crate) fn open_epoch(&self) -> Option<Arc<Epoch>> {
        self.shared.epoch.borrow().as_ref().filter(|epoch| epoch.is_open()).cloned()
    }

    /// If the upstream is unavailable, returns the reason and whether `user` was last allowed to run `INFO`.
    pub fn info_access_if_down(&self, user: &Identity) -> Option<(Rc<str>, bool)> {
        let why = self.reachability.unavailable_reason()?;
        // Without URL credentials, Lockgate also runs as the default user.
        let is_as_service = *user == Identity::Anonymous && !self.connector.has_credentials();
        let permissions = &self.server_health().info_permissions;
        Some((why, permissions.was_allowed(user) || (is_as_service && permissions.was_allowed(&Identity::Service))))
    }

    /// The link pool for `key`. If the upstream URL has no credentials, Lockgate and anonymous clients share a pool.
    pub fn pool(&self, key: LinkKey) -> Rc<LinkPool> {
        self.shared.pool(key)
    }

    /// The link pool for Lockgate's own commands in `db`.
    pub fn service_user_pool(&self, db: Db) -> Rc<LinkPool> {
        self.pool(LinkKey::for_service_user(db)).for_lane(Lane::Locks)
    }

    /// The pool for `key`, if it has an open link. Opens no link.
    pub fn pool_if_connected(&self, key: &LinkKey) -> Option<Rc<LinkPool>> {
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
        call_on_link(self.clone(), self.shared.pick_link(&self.service_user_pool(db)), request)
    }

    /// Opens a watch link as Lockgate's own user: one RESP3 connection, or else two of RESP2.
    pub async fn connect_watch_link<T>(&self) -> Result<WatchLink<T>, ConnectError> {
        let capabilities = &self.settings().capabilities;
        let mut refusal = None;
        if !capabilities.lacks(Capability::Resp3) {
            match self.connect_for_watching(Resp::V3).await {
                Err(ConnectError::Refused(line)) if is_resp3_refusal(&line) => refusal = Some(line),
                connected => return connected.map(WatchLink::new),
            }
        }
        let commands = self.connect_for_watching(Resp::V2).await?;
        let messages = self.connect_for_watching(Resp::V2).await?;
        refusal.inspect(|line| capabilities.mark_missing(Capability::Resp3, line));
        Ok(WatchLink::with_subscriber(commands, messages))
    }

    async fn connect_for_watching(&self, resp: Resp) -> ConnectResult {
        let key = LinkKey { resp, ..self.connector.service_link_key() };
        let Some(cluster) = self.cluster() else { return self.reachability.connect(&key).await };
        // Limit the wait for each node, so that one silent node cannot block notifications from the others.
        cluster.clone().connect(HandshakeMode::Full, &key, RetryPolicy::Deadline(WATCH_LINK_NODE_TIMEOUT)).await
    }

    /// Takes or opens a dedicated link for one short step. Fails immediately if the upstream is unavailable.
    pub async fn try_take_dedicated(&self, key: &LinkKey) -> DedicatedLinkResult {
        self.dedicated.try_take(key, DedicatedUse::Brief).await
    }

    /// Stops using the links of deleted `users`. The upstream closes them too, but only after it has replied to `ACL DELUSER`.
    pub fn close_links_of_users(&self, users: &[&[u8]]) {
        let is_theirs =
            |key: &LinkKey| matches!(&key.identity, Identity::Named(named) if users.contains(&named.user_or_default()));
        self.dedicated.close_idle_matching(&is_theirs);
        self.shared.close_matching(&is_theirs);
    }

    #[inline]
    pub fn is_former(&self) -> bool {
        self.connector.is_former()
    }

    /// Called when the server with `run_id` reports that it is a replica. For a fixed address, checks whether a new server now answers
    /// there.
    pub fn on_replica_role_seen(&self, run_id: Option<Rc<[u8]>>) {
        if let (LinkTarget::Server, false, Some(run_id)) = (&self.target, self.settings().follows_master, run_id) {
            self.failover.check_server_replaced(run_id);
        }
    }
}
