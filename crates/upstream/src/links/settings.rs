//! The settings and callbacks of a set of links.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use super::upstream_info::RawUpstreamInfo;
use crate::connect::{ConnectOptions, ConnectResult, Connector, Credentials, HandshakeMode, LinkKey, open_connection};
use lockgate_config::url::Endpoint;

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

    /// Connects to a Sentinel or cluster node in order to query the topology.
    pub(crate) async fn connect_for_discovery(&self, to: &Endpoint, key: &LinkKey, limit: Duration) -> ConnectResult {
        let options = ConnectOptions::within(limit);
        open_connection(to, key, HandshakeMode::Minimal, &self.connector, options, self.keepalive).await
    }
}

pub type Callback<T> = Rc<dyn Fn(T)>;
pub type UpstreamInfoCallback = Rc<dyn Fn(&RawUpstreamInfo<'_>)>;
/// Receives rejected credentials and the time at which they were tried.
pub type RevokedCallback = Rc<dyn Fn(&Credentials, std::time::Instant)>;

/// How links report events to higher layers; see [`crate::router::RouterContext`].
#[derive(Clone, Default)]
pub(crate) struct Callbacks {
    pub on_connected: Option<Callback<Option<u64>>>,
    pub on_revoked: Option<RevokedCallback>,
    pub on_upstream_info: Option<UpstreamInfoCallback>,
    pub on_master_suspect: Option<Callback<()>>,
}
