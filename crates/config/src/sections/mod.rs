//! The validated configuration and its defaults.

pub(crate) mod acl;
pub(crate) mod connections;
pub(crate) mod locks;
pub(crate) mod monitoring;
pub(crate) mod tls;

use std::path::PathBuf;
use std::time::Duration;

use self::acl::AclConfig;
use self::connections::{FileMode, LimitsConfig, LinksConfig, NodesConfig, UnavailablePolicy};
use self::locks::{DeadlockModeConfig, DeadlockSection, Mode, RuleConfig, ScriptConfig, VictimConfig};
use self::monitoring::{AuditConfig, AuditFailurePolicy, EventsConfig, HealthConfig, LogConfig, LogFormat, LogLevel};
use self::tls::{ListenerTlsConfig, UpstreamTlsConfig};
use crate::units::ByteSize;
use crate::url::{Address, Secret, Upstream};
use lockgate_core::domain::ReplicaRequirement;

/// All settings. A duration of `None` means no limit, and is written as "0s".
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// The address for client connections.
    pub listen: Address,
    /// Permissions of `listen` if it is a unix socket; `None` uses the umask.
    pub listen_mode: Option<FileMode>,
    /// The address for TLS clients; `None` disables the TLS listener.
    pub listen_tls: Option<Address>,
    /// The address of the admin HTTP server; `None` disables it.
    pub admin: Option<Address>,
    /// The token that admin requests need to change state. Off the loopback, reads need it too.
    pub admin_token: Option<Secret>,
    /// Enables `POST /api/benchmark`.
    pub admin_benchmark: bool,
    /// The upstream, including its password even if that came from `upstream_password_file`.
    pub upstream: Upstream,
    /// A file that contains only the upstream's password.
    pub upstream_password_file: Option<PathBuf>,
    /// The embedded server's data directory; `None` uses one in the user's state directory.
    pub data_dir: Option<PathBuf>,
    /// Worker threads; 0 means one per core. See [`Config::worker_count`].
    pub workers: usize,
    /// Whether locks are queued, only observed, or not queued.
    pub mode: Mode,
    /// Forward `LOCK.*` to the upstream like any other command. Set only by `DISABLE_ENHANCED_LOCKING`, and fixed until a restart.
    pub forwards_lock_commands: bool,
    /// The lease for calls without a TTL.
    pub default_ttl: Duration,
    /// Longer leases are capped at this.
    pub max_ttl: Duration,
    /// Longer waits are capped at this.
    pub max_wait: Duration,
    /// Maximum waiters per key and node. Further calls are refused.
    pub max_queue: usize,
    /// Priority aging: a waiter outranks one of the next higher level that arrived more than this much later.
    pub promote_after: Option<Duration>,
    /// How many replicas must have a grant before the client gets its reply.
    pub wait_replicas: ReplicaRequirement,
    /// If a `SET NX` cannot be queued, forward it as a plain command instead of returning an error.
    pub fallback: bool,
    /// What clients see once the upstream has been unavailable for [`LinksConfig::hold`], or if a command's outcome is unknown.
    pub when_away: UnavailablePolicy,
    /// How long a shutdown waits for running commands.
    pub drain_timeout: Duration,
    /// Gives unauthenticated clients the credentials of the upstream URL.
    pub trust_clients: bool,
    /// Closes a connection with bound locks if its host is unreachable for this long.
    pub client_timeout: Option<Duration>,
    /// Rules that select which keys are locks for plain `SET NX`. The first matching rule applies.
    pub lock_keys: Vec<RuleConfig>,
    /// Additional client scripts that are treated as `SET NX`.
    pub lock_scripts: Vec<ScriptConfig>,
    pub events: EventsConfig,
    pub health: HealthConfig,
    pub links: LinksConfig,
    pub nodes: NodesConfig,
    pub deadlock: DeadlockSection,
    pub limits: LimitsConfig,
    pub tls: ListenerTlsConfig,
    pub upstream_tls: UpstreamTlsConfig,
    pub acl: AclConfig,
    pub audit: AuditConfig,
    pub log: LogConfig,
}

impl Config {
    /// Threads to start: `workers`, or one per core that this process may use.
    pub fn worker_count(&self) -> usize {
        match self.workers {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            count => count,
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Config {
            listen: Address::Tcp { host: "127.0.0.1".to_owned(), port: 7379 },
            listen_mode: None,
            listen_tls: None,
            admin: Some(Address::Tcp { host: "127.0.0.1".to_owned(), port: 7380 }),
            admin_token: None,
            admin_benchmark: false,
            upstream: Upstream::Embedded,
            upstream_password_file: None,
            data_dir: None,
            workers: 0,
            mode: Mode::On,
            forwards_lock_commands: false,
            default_ttl: Duration::from_secs(30),
            max_ttl: Duration::from_secs(2 * 3600),
            max_wait: Duration::from_secs(600),
            max_queue: 1000,
            promote_after: None,
            wait_replicas: ReplicaRequirement::NotRequired,
            fallback: true,
            when_away: UnavailablePolicy::Close,
            drain_timeout: Duration::from_secs(5),
            trust_clients: false,
            client_timeout: Some(Duration::from_secs(15)),
            lock_scripts: Vec::new(),
            lock_keys: ["lock:*", "locks:*", "redlock:*", "*:lock"].map(RuleConfig::matching).into(),
            events: EventsConfig { buffer: 1000, webhook: None },
            health: HealthConfig::default(),
            links: LinksConfig::default(),
            nodes: NodesConfig {
                id: None,
                heartbeat: Duration::from_secs(1),
                timeout: Duration::from_secs(3),
                secret: None,
                announce: None,
                master_name: None,
            },
            deadlock: DeadlockSection { mode: DeadlockModeConfig::Detect, victim: VictimConfig::LowestPriority },
            limits: LimitsConfig::default(),
            tls: ListenerTlsConfig::default(),
            upstream_tls: UpstreamTlsConfig::default(),
            acl: AclConfig::default(),
            audit: AuditConfig {
                file: None,
                max_size: ByteSize(100 << 20),
                keep: 10,
                on_failure: AuditFailurePolicy::Refuse,
            },
            log: LogConfig { level: LogLevel::Info, format: LogFormat::Text },
        }
    }
}
