//! The settings, shared state and callbacks of a worker's links.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use super::expired::ExpiredCredentials;
use super::upstream_info::RawUpstreamInfo;
use crate::capabilities::Capabilities;
use crate::cluster::state::ClusterState;
use crate::connect::{ConnectOptions, ConnectResult, Connector, Credentials, HandshakeMode, LinkKey, open_connection};
use crate::epoch::EpochGate;
use crate::servers::Servers;
use lockgate_config::url::Endpoint;

pub const READ_BUFFER_BYTES: usize = 64 << 10;

/// The longest that an unanswered attempt is left alone.
const ATTEMPT_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// The pace at which a node looks for a new master, so that it gets there within `failover.grace` whatever the other settings are.
#[derive(Clone, Copy, Debug)]
pub struct RejoinTiming {
    /// How long an attempt to connect or a query may go unanswered before another one starts beside it.
    pub attempt_interval: Duration,
    /// The longest pause between two checks of a master or a Sentinel.
    pub check_interval: Duration,
}

impl RejoinTiming {
    /// For a server that can restart but not be replaced.
    pub(super) const RECONNECT_ONLY: RejoinTiming =
        RejoinTiming { attempt_interval: ATTEMPT_INTERVAL_MAX, check_interval: Duration::MAX };

    pub fn for_grace(grace: Duration) -> RejoinTiming {
        RejoinTiming { attempt_interval: (grace / 12).min(ATTEMPT_INTERVAL_MAX), check_interval: grace / 4 }
    }
}

/// Link settings, mostly from the `[links]` section of the configuration.
#[derive(Clone, Default)]
pub struct LinkSettings {
    /// The number of shared links that each worker opens per link pool.
    pub links_per_pool: usize,
    /// Every client has a dedicated link (`links.shared = 0`); only lock commands share links.
    pub has_link_per_client: bool,
    /// Maximum dedicated links in the whole process; `None` leaves the limit to the servers.
    pub dedicated_links_max: Option<usize>,
    /// Time limit for opening a socket. The handshake may take this long plus `reply_timeout`.
    pub connect_timeout: Duration,
    /// After this long without a reply, Lockgate probes the upstream.
    pub reply_timeout: Duration,
    /// A link that is unused for this long is closed.
    pub idle_timeout: Duration,
    /// How long an upstream TCP connection may go unanswered before it is closed; zero disables the check.
    pub keepalive: Duration,
    /// How long unsent requests wait while the upstream is unavailable.
    pub recovery_wait: Duration,
    /// The first reconnect backoff; it doubles with each attempt.
    pub backoff_base: Duration,
    /// The longest reconnect backoff, capped at one second.
    pub backoff_max: Duration,
    /// `None` without recovery, and for the embedded server.
    pub rejoin: Option<RejoinTiming>,
    /// The master can change, so every new link verifies that its server is a master.
    pub follows_master: bool,
    /// The highest number of replicas that this process has seen on any master.
    pub max_replicas_seen: Arc<AtomicU64>,
    /// Lockgate does not handle `LOCK.*` commands, and forwards them to the upstream.
    pub forwards_lock_commands: bool,
    /// The name that shared links set with `CLIENT SETNAME`.
    pub client_name: Arc<str>,
    pub connector: Connector,
    pub capabilities: Arc<Capabilities>,
}

impl LinkSettings {
    /// Settings for a tool that sends only a few requests. `limit` is both the connect timeout and the reply timeout.
    pub fn for_one_off_requests(limit: Duration) -> LinkSettings {
        LinkSettings {
            links_per_pool: 1,
            connect_timeout: limit,
            reply_timeout: limit,
            backoff_base: Duration::from_millis(50),
            backoff_max: Duration::from_millis(500),
            client_name: "lockgate".into(),
            ..LinkSettings::default()
        }
    }

    pub fn attempt_interval(&self) -> Option<Duration> {
        self.rejoin.map(|timing| timing.attempt_interval)
    }

    /// Shortens `pause` so that it cannot make this node miss a recovery.
    pub fn limit_to_check_interval(&self, pause: Duration) -> Duration {
        self.rejoin.map_or(pause, |timing| pause.min(timing.check_interval))
    }

    /// Connects to a Sentinel or cluster node in order to query the topology.
    pub(crate) async fn connect_for_discovery(&self, to: &Endpoint, key: &LinkKey, limit: Duration) -> ConnectResult {
        let options =
            ConnectOptions { attempt_interval: self.attempt_interval(), ..ConnectOptions::with_timeout(limit) };
        open_connection(to, key, HandshakeMode::Minimal, &self.connector, options, self.keepalive).await
    }
}

pub type UpstreamInfoCallback = Rc<dyn Fn(&RawUpstreamInfo<'_>)>;
/// Receives rejected credentials and the time at which they were tried.
pub type CredentialsRevokedCallback = Rc<dyn Fn(&Credentials, std::time::Instant)>;

/// The settings, shared state and callbacks that one worker uses for its links to every server.
pub struct RouterContext {
    /// The credentials and database from the upstream URL, with the initial master's address if it is known.
    pub endpoint: Endpoint,
    pub other_masters: Vec<Endpoint>,
    pub settings: LinkSettings,
    pub read_buffer: Rc<RefCell<Box<[u8]>>>,
    /// The number of dedicated links in use in the whole process.
    pub dedicated_link_count: Arc<AtomicUsize>,
    pub servers: Servers,
    /// Called with the server's Unix time in µs and the duration of the handshake when a shared link connects, before any request. A
    /// reconnect may mean lost writes.
    pub on_connected: Rc<dyn Fn(Option<u64>, Duration)>,
    /// Called with credentials that the server has rejected. The user's other passwords may still be valid.
    pub on_credentials_revoked: CredentialsRevokedCallback,
    pub expired_credentials: ExpiredCredentials,
    /// Called with a server's raw `COMMAND` and `INFO server` replies.
    pub on_upstream_info: Option<UpstreamInfoCallback>,
    pub on_possible_failover: Rc<dyn Fn(())>,
    pub cluster: Option<Arc<ClusterState>>,
    /// `None` if lock scripts need not wait for a recovery.
    pub epoch_gate: Option<Arc<EpochGate>>,
}

impl RouterContext {
    /// A context for a single server, with callbacks that do nothing.
    pub fn for_single_server(endpoint: Endpoint, settings: LinkSettings) -> RouterContext {
        RouterContext {
            endpoint,
            other_masters: Vec::new(),
            settings,
            read_buffer: Rc::new(RefCell::new(vec![0; READ_BUFFER_BYTES].into_boxed_slice())),
            dedicated_link_count: Arc::default(),
            servers: Servers::default(),
            on_connected: Rc::new(|_, _| {}),
            on_credentials_revoked: Rc::new(|_, _| {}),
            on_possible_failover: Rc::new(|()| {}),
            expired_credentials: ExpiredCredentials::default(),
            on_upstream_info: None,
            cluster: None,
            epoch_gate: None,
        }
    }
}
