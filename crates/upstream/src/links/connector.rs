//! Opens connections to one server, or to a cluster as a whole, and knows whether that server is still the master.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::pools::Lane;
use super::settings::{LinkSettings, RouterContext};
use crate::client_scripts::LinkScripts;
use crate::connect::attempts::AttemptRace;
use crate::connect::incompatibility::Incompatibility;
use crate::connect::{ConnectError, ConnectOptions, ConnectResult, HandshakeMode, Identity, LinkKey, open_connection};
use crate::link::{ClusterRouter, RetryPolicy};
use crate::servers::ServerHealth;
use crate::transport::peers::DeadPeerMonitor;
use crate::wire::is_max_clients_error;
use lockgate_config::url::{Address, Endpoint};

pub const MASTER_CHANGED_MESSAGE: &str = "another server has become the master";
/// Approximate round trips of a connect, including the handshake.
const ROUND_TRIPS_PER_CONNECT: u32 = 3;
/// How often rejected credentials are tried again.
const LOGIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Lets links connect to a whole cluster as if it were one server.
pub trait ClusterTransport {
    /// Opens a virtual connection to the whole cluster, for a client that needs connection state.
    fn connect<'a>(
        self: Rc<Self>,
        mode: HandshakeMode<'a>,
        key: &'a LinkKey,
        retry_policy: RetryPolicy,
    ) -> LocalBoxFuture<'a, ConnectResult>;
    /// The fewest that a master has.
    fn free_connections(&self) -> u64;
    /// Creates a router that sends one client's commands over the shared links of the cluster nodes.
    fn new_router(self: Rc<Self>, key: &LinkKey, lane: Lane) -> Rc<dyn ClusterRouter>;
}

/// Opens connections to one server, and records its round-trip time and run ID. `Reachability` tracks whether the attempts succeed.
pub struct ServerConnector {
    pub endpoint: Endpoint,
    pub settings: LinkSettings,
    pub(super) context: Rc<RouterContext>,
    /// The server's circuit breaker and statistics, shared by all threads.
    pub server_health: Arc<ServerHealth>,
    /// Set if this connector leads to a whole cluster instead of a single server.
    pub cluster_transport: Option<Rc<dyn ClusterTransport>>,
    pub peer_monitor: Rc<DeadPeerMonitor>,
    /// Another server has become the master, so no more requests are sent to this one.
    is_former: Cell<bool>,
    demoted: Notify,
    attempts: AttemptRace,
}

impl ServerConnector {
    pub(super) fn new(
        context: Rc<RouterContext>,
        endpoint: Endpoint,
        cluster_transport: Option<Rc<dyn ClusterTransport>>,
    ) -> Self {
        let server_health = match cluster_transport {
            // A cluster gets a separate breaker, so that one failing node does not mark the whole cluster as down.
            Some(_) => ServerHealth::new_unregistered(&endpoint.address),
            None => context.servers.get_or_insert(&endpoint.address),
        };
        let peer_monitor = DeadPeerMonitor::new(context.settings.keepalive);
        let (is_former, demoted) = Default::default();
        let settings = context.settings.clone();
        ServerConnector {
            attempts: AttemptRace::new(settings.attempt_interval()),
            endpoint,
            settings,
            context,
            server_health,
            cluster_transport,
            peer_monitor,
            is_former,
            demoted,
        }
    }

    pub(crate) async fn connect(&self, mode: HandshakeMode<'_>, key: &LinkKey, limit: Duration) -> ConnectResult {
        if let Some(cluster) = &self.cluster_transport {
            return cluster.clone().connect(mode, key, RetryPolicy::Hold).await;
        }
        let LinkSettings { connector, connect_timeout, keepalive, follows_master, .. } = &self.settings;
        // Skip the role check for a former master: its lost links must be killed even if it is a replica.
        let was_former = self.is_former.get();
        let masters_only = *follows_master && !was_former;
        let attempt_interval = self.settings.attempt_interval();
        let options =
            ConnectOptions { connect_timeout: *connect_timeout, total_timeout: limit, masters_only, attempt_interval };

        let attempt = || async {
            let started_at = Instant::now();
            match open_connection(&self.endpoint, key, mode, connector, options, *keepalive).await {
                // A refusal is an answer too, unless the earlier attempts may have caused it.
                Err(ConnectError::Refused(line)) if !is_max_clients_error(&line) => {
                    Ok(Err(ConnectError::Refused(line)))
                }
                outcome => outcome.map(|connected| Ok((connected, started_at.elapsed()))),
            }
        };
        let (mut connected, duration) = tokio::select! {
            biased;
            () = self.demoted(), if !was_former => return Err(ConnectError::Unreachable(MASTER_CHANGED_MESSAGE.into())),
            answer = Box::pin(self.attempts.run(attempt)) => answer??,
        };
        self.server_health.record_rtt(duration / ROUND_TRIPS_PER_CONNECT);
        self.peer_monitor.add_connection(&connected.writer);
        connected.scripts = self.link_scripts(key).inspect(|scripts| scripts.on_connected(connected.run_id.as_deref()));
        if matches!(mode, HandshakeMode::Full | HandshakeMode::Named(_)) {
            connected.reached_limit = self.server_health.capacity.record_new_link(connected.server_connections);
            if !connected.is_server_busy {
                self.server_health.info_permissions.record(&key.identity, connected.run_id.is_some());
            }
            if let Some(run_id) = connected.run_id.clone() {
                connected.writer.set_server_run(self.server_health.record_run_id(&run_id));
                if let Some(cluster) = &self.context.cluster {
                    cluster.record_run_id(&self.endpoint.address, &run_id);
                }
                if self.settings.rejoin.is_some() {
                    let health = self.server_health.clone();
                    connected.server_replaced = Some(Box::pin(async move { health.wait_for_later_run(&run_id).await }));
                }
                if self.server_health.has_unreported_restart.swap(false, Ordering::Relaxed) {
                    (self.context.on_possible_failover)(());
                }
            } else {
                // Nothing shows that this is the server which the other links have reached.
                self.context.servers.scripts().on_new_server();
            }
        }
        Ok(connected)
    }

    /// `None` for a whole cluster.
    pub(super) fn link_scripts(&self, key: &LinkKey) -> Option<LinkScripts> {
        let identity = self.normalize_identity(&key.identity).clone();
        self.cluster_transport.is_none().then(|| LinkScripts::new(self.context.servers.scripts().clone(), identity))
    }

    /// Tells all workers to close their links to the servers that had this address before.
    pub(super) fn mark_replaced(&self) {
        if self.server_health.mark_replaced() {
            tracing::warn!(upstream = %self.endpoint.address, "this address now points to another server; closing the old links");
        }
    }

    /// Records whether the server accepted Lockgate's own credentials, for readiness and health. Only a new connection can show a
    /// rejection, because open links stay authenticated after a password change.
    pub(super) fn record_login_result(self: &Rc<Self>, key: &LinkKey, error: Option<&ConnectError>) {
        let rejection = match error {
            _ if key.identity != Identity::Service => return,
            Some(ConnectError::Refused(line)) => Incompatibility::from_handshake_error(&self.endpoint, line),
            Some(ConnectError::Unreachable(_)) | None => None,
        };
        let reason = rejection.as_ref().map(Incompatibility::to_string);
        let was_accepted = std::mem::replace(&mut *self.server_health.login_rejection.lock(), reason).is_none();
        if was_accepted && rejection.is_some() {
            tokio::task::spawn_local(retry_login(Rc::downgrade(self), key.clone()));
        }
    }

    /// Whether the master has not been discovered yet. The address is then a placeholder that contains the reason.
    pub fn is_address_unknown(&self) -> bool {
        matches!(self.endpoint.address, Address::Unresolved(_))
    }

    /// How long a reply may take before the upstream is probed: `links.reply_timeout`, or longer for a slow server.
    pub fn adaptive_reply_timeout(&self) -> Duration {
        self.server_health.adaptive_timeout(self.settings.reply_timeout)
    }

    /// How long the upstream may be silent on old and new links before it counts as down. Must exceed Redis' `busy-reply-threshold` (5 s),
    /// because a script can keep a healthy server silent for that long.
    pub fn silence_timeout(&self) -> Duration {
        self.adaptive_reply_timeout() + self.settings.connect_timeout
    }

    #[inline]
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

    pub fn set_former_master(&self, is_former: bool) {
        self.is_former.set(is_former);
        let was_former = self.server_health.is_former.swap(is_former, Ordering::Relaxed);
        if is_former && !was_former && !self.is_address_unknown() {
            self.context.servers.record_change();
        }
        if is_former {
            self.demoted.notify_waiters();
        }
    }

    /// Whether the upstream URL has credentials. Without them, Lockgate runs as the default user.
    pub fn has_credentials(&self) -> bool {
        self.endpoint.password.is_some()
    }

    /// Replaces the identity `Service` with `Anonymous` if the URL has no credentials. Both are then the default user, and can share links.
    pub fn normalize_identity<'a>(&self, identity: &'a Identity) -> &'a Identity {
        if *identity == Identity::Service && !self.has_credentials() { &Identity::Anonymous } else { identity }
    }

    pub fn normalize_link_key(&self, key: LinkKey) -> LinkKey {
        LinkKey { identity: self.normalize_identity(&key.identity).clone(), ..key }
    }

    /// The link key for Lockgate's own commands in the database of the upstream's URL.
    pub fn service_link_key(&self) -> LinkKey {
        self.normalize_link_key(LinkKey::for_service_user(self.endpoint.db()))
    }
}

/// Retries rejected credentials until the server accepts them. Meanwhile Lockgate is not ready, so no client would trigger a new login.
async fn retry_login(connector: Weak<ServerConnector>, key: LinkKey) {
    loop {
        tokio::time::sleep(LOGIN_RETRY_INTERVAL).await;
        let Some(this) = connector.upgrade().filter(|this| this.server_health.login_rejection.lock().is_some()) else {
            return;
        };
        let outcome = this.connect(HandshakeMode::Minimal, &key, this.silence_timeout()).await;
        this.record_login_result(&key, outcome.as_ref().err());
    }
}
