//! Connections to clients, to the upstream and to other nodes.

use std::time::Duration;

use crate::networks::Networks;
use crate::units::ByteSize;
use crate::url::Secret;

/// Unix permission bits, as for `chmod`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileMode(pub u32);

/// What clients see while the upstream is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnavailablePolicy {
    /// The connection is closed, as if Redis itself were down.
    Close,
    /// Commands fail with `-UNAVAILABLE`.
    Error,
}

/// `[links]`: connections to the upstream.
#[derive(Clone, Debug, PartialEq)]
pub struct LinksConfig {
    /// Shared links per worker, identity, database and protocol. With 0, every client keeps a dedicated link until it disconnects.
    pub shared: usize,
    /// Maximum dedicated links across all workers.
    pub own_max: usize,
    pub connect_timeout: Duration,
    /// Timeout for replies to Lockgate's own commands.
    pub reply_timeout: Duration,
    /// Links that are unused for this long are closed.
    pub idle_timeout: Option<Duration>,
    /// TCP keepalive on links.
    pub keepalive: Option<Duration>,
    /// How long unsent commands are held while the upstream is unavailable.
    pub hold: Duration,
    /// The number of retries for Lockgate's own commands.
    pub retries: u32,
    /// The first retry delay. It doubles with each attempt.
    pub retry_base: Duration,
    /// The maximum retry delay.
    pub retry_max: Duration,
}

impl Default for LinksConfig {
    fn default() -> Self {
        LinksConfig {
            shared: 2,
            own_max: 1000,
            connect_timeout: Duration::from_secs(5),
            reply_timeout: Duration::from_secs(3),
            idle_timeout: Some(Duration::from_secs(300)),
            keepalive: Some(Duration::from_secs(30)),
            hold: Duration::from_secs(2),
            retries: 3,
            retry_base: Duration::from_millis(50),
            retry_max: Duration::from_secs(2),
        }
    }
}

/// `[nodes]`: this node's identity and its communication with other nodes.
#[derive(Clone, Debug, PartialEq)]
pub struct NodesConfig {
    /// The node ID; `None` uses the host name plus a random suffix.
    pub id: Option<String>,
    pub heartbeat: Duration,
    /// Other nodes consider this one dead after this long without a heartbeat.
    pub timeout: Duration,
    /// The secret that signs messages between nodes; `None` derives it from the upstream's password.
    pub secret: Option<Secret>,
    /// The address advertised to clients; `None` uses the address that they connected to.
    pub announce: Option<String>,
    /// The master name reported to Sentinel clients; `None` uses the name in the upstream URL, or `mymaster`.
    pub master_name: Option<String>,
}

/// `[limits]`: resource limits, per client and in total.
#[derive(Clone, Debug, PartialEq)]
pub struct LimitsConfig {
    /// Maximum client connections.
    pub connections: usize,
    /// Maximum client connections per address; 0 means no limit.
    pub connections_per_address: usize,
    /// Maximum waiting calls per connection.
    pub waiting_per_connection: usize,
    /// Maximum total size of the keys, owners and meta of all waiting calls.
    pub waiting_bytes: ByteSize,
    /// Maximum length of the owner in a `LOCK.*` call.
    pub owner: ByteSize,
    /// Maximum length of a lock's `META`.
    pub meta: ByteSize,
    /// Maximum size of unread replies per client. Beyond it, the client is disconnected.
    pub output_buffer: ByteSize,
    /// Timeout for the TLS handshake and the PROXY header.
    pub handshake_timeout: Option<Duration>,
    /// Clients that are idle for this long are disconnected.
    pub idle_timeout: Option<Duration>,
    /// Maximum delay of an authentication attempt after wrong passwords from the same address.
    pub auth_delay: Option<Duration>,
    /// Connections from `proxy_trusted` begin with a PROXY header.
    pub proxy_protocol: bool,
    /// The addresses of the load balancers that send the PROXY header.
    pub proxy_trusted: Networks,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        LimitsConfig {
            connections: 10_000,
            connections_per_address: 0,
            waiting_per_connection: 1000,
            waiting_bytes: ByteSize(64 << 20),
            owner: ByteSize(1 << 10),
            meta: ByteSize(4 << 10),
            output_buffer: ByteSize(256 << 20),
            handshake_timeout: Some(Duration::from_secs(10)),
            idle_timeout: None,
            auth_delay: Some(Duration::from_secs(2)),
            proxy_protocol: false,
            proxy_trusted: Networks::default(),
        }
    }
}
