//! The configuration. Flags override the environment, which overrides the TOML file. Everything is validated before startup.
//!
//! [`Config`] is the validated result. The table in `keys` drives parsing, `config dump`, environment variable names and suggestions for
//! misspelt keys.

mod acl;
mod dump;
mod files;
mod keys;
mod live;
mod load;
mod networks;
mod reload;
mod setting;
mod suggest;
pub mod text_file;
pub mod tree;
pub mod units;
pub mod url;
mod warnings;

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

pub use crate::url::Secret;
use crate::url::webhook::Webhook;
use crate::url::{Address, Upstream};
use lockgate_core::domain::{PriorityLevel, ReplicaRequirement};
use lockgate_resp::commands::lock_scripts::LockScriptReply;

pub use acl::{AclConfig, AclLines, USER_LIMIT_KEYS, UpstreamAuth, UserLimitsConfig};
pub use dump::{dump, dump_defaults};
pub use files::{read_acl, read_acl_source};
pub use keys::{Applies, KEYS, Key, RULE_KEYS};
pub use live::LiveConfig;
pub use load::{CONNECT_VARIABLE, CliFlags, ConfigSources, LoadedConfig, load, load_partial};
pub use networks::Networks;
pub use reload::{ConfigChanges, changes};
pub use tree::{ConfigProblem, Origin};

/// Unix permission bits, as for `chmod`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileMode(pub u32);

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

/// `[audit]`: the audit log of lock operations.
#[derive(Clone, Debug, PartialEq)]
pub struct AuditConfig {
    /// `None` disables the audit log.
    pub file: Option<PathBuf>,
    /// The size at which the file is rotated.
    pub max_size: ByteSize,
    /// The number of rotated files to keep.
    pub keep: usize,
    pub on_failure: AuditFailurePolicy,
}

/// What happens to lock requests while the audit log cannot be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditFailurePolicy {
    /// No locks are granted.
    Refuse,
    /// Locks are still granted, and the log later records how many entries were dropped.
    Drop,
}

impl AuditFailurePolicy {
    /// The value's name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            AuditFailurePolicy::Refuse => "refuse",
            AuditFailurePolicy::Drop => "drop",
        }
    }
}

/// `[tls]`: TLS for clients on `listen_tls`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ListenerTlsConfig {
    /// The server certificate, followed by its intermediates.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`.
    pub key: Option<PathBuf>,
    /// Additional certificate files, each with its key, selected by SNI.
    pub more_certs: Vec<String>,
    /// CA certificates for verifying clients. With `None`, no client certificate is requested.
    pub client_ca: Option<PathBuf>,
    /// Certificate revocation lists of the client CAs.
    pub client_crl: Option<PathBuf>,
    pub client_auth: ClientAuth,
    pub client_user: ClientUserField,
}

/// Whether clients must present a certificate when `tls.client_ca` is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients without a certificate are rejected.
    #[default]
    Required,
    /// Clients without a certificate are accepted, but an untrusted certificate is rejected.
    Optional,
}

/// The field of a client certificate that names the user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientUserField {
    /// Certificates do not identify a user.
    #[default]
    None,
    /// The common name.
    Cn,
    /// The first subject alternative name.
    San,
}

/// `[upstream_tls]`: TLS to the upstream, if its URL asks for it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UpstreamTlsConfig {
    /// CA certificates for verifying the upstream; `None` uses the system trust store.
    pub ca: Option<PathBuf>,
    /// The client certificate to present to the upstream.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`.
    pub key: Option<PathBuf>,
    /// The name expected in the upstream's certificate; `None` uses the URL's host.
    pub server_name: Option<String>,
}

/// What clients see while the upstream is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnavailablePolicy {
    /// The connection is closed, as if Redis itself were down.
    Close,
    /// Commands fail with `-UNAVAILABLE`.
    Error,
}

/// A `[[lock_keys]]` rule: which keys are locks, and their settings. Empty or `None` fields use the global setting.
#[derive(Clone, Debug, PartialEq)]
pub struct RuleConfig {
    /// A glob as in `KEYS`.
    pub pattern: String,
    /// How long a `SET NX` on a held lock waits before it returns nil.
    pub wait: Option<Duration>,
    /// The default priority of calls on these keys.
    pub priority: Option<PriorityLevel>,
    /// Whether the rule is active, only observes, or is disabled.
    pub mode: Mode,
    /// The percentage of matching keys that the rule applies to, chosen by hash.
    pub percent: usize,
    /// How long a client keeps its queue position after a failed `SET NX`.
    pub poll_ticket: Option<Duration>,
    /// Lets a connection that holds a lock wait for another.
    pub wait_while_holding: bool,
    /// Lets a `SET NX` overtake waiters.
    pub barge: bool,
    /// A waiting `SET NX` returns nil when another command arrives on its connection.
    pub yields: bool,
    /// The users that the rule applies to; empty means all.
    pub users: Vec<String>,
    /// Overrides [`Config::max_ttl`].
    pub max_ttl: Option<Duration>,
    /// The lease of a `SET NX` without expiry.
    pub default_ttl: Option<Duration>,
    /// Overrides [`Config::max_queue`] unless it is 0.
    pub max_queue: usize,
    /// Maximum hold time, including renewals.
    pub max_hold: Option<Duration>,
}

/// A `[[lock_scripts]]` entry: a script that takes one lock as `SET key value NX PX ms` does.
#[derive(Clone, Debug, PartialEq)]
pub struct ScriptConfig {
    /// The SHA1 of the script's text.
    pub sha1: ScriptSha1,
    /// How many arguments follow the key.
    pub arguments: usize,
    /// The `ARGV` index of the lock value, from 1.
    pub value: usize,
    /// The `ARGV` index of the lease in ms, from 1.
    pub ttl: usize,
    /// The script's reply if the lock was acquired.
    pub granted: ScriptReplyConfig,
    /// The script's reply if the lock is already held.
    pub refused: ScriptReplyConfig,
}

impl Default for ScriptConfig {
    /// The arguments and replies of npm's redlock.
    fn default() -> Self {
        let (granted, refused) =
            (ScriptReplyConfig(LockScriptReply::Integer(1)), ScriptReplyConfig(LockScriptReply::Integer(0)));
        ScriptConfig { sha1: ScriptSha1([0; 20]), arguments: 2, value: 1, ttl: 2, granted, refused }
    }
}

/// A SHA1, written as 40 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptSha1(pub [u8; 20]);

/// A configured script reply: `"OK"`, `"nil"` or a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptReplyConfig(pub LockScriptReply);

/// `[events]`: the delivery of lock events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventsConfig {
    /// Maximum unsent events.
    pub buffer: usize,
    /// The URL that this node's events are posted to.
    pub webhook: Option<Webhook>,
}

/// A percentage from 1 to 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Percent(pub u8);

/// `[health]`: upstream health checks and alerts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthConfig {
    /// The interval between upstream health checks.
    pub check_interval: Duration,
    /// Longer round trips lower the health score.
    pub timeout_threshold: Duration,
    /// Consecutive failures that open a circuit breaker, and consecutive worse checks that trigger an alert.
    pub error_threshold: u32,
    /// Consecutive successes that close the breaker, and consecutive better checks that trigger a recovery alert.
    pub recovery_threshold: u32,
    /// The share of `maxmemory` at which the health score drops.
    pub memory_threshold: Percent,
    /// More slow commands than this between two checks lower the health score.
    pub max_slow_queries: usize,
    /// The URL that alerts are posted to.
    pub webhook: Option<Webhook>,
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

/// `[nodes]`: this node's identity and its communication with other nodes.
#[derive(Clone, Debug, PartialEq)]
pub struct NodesConfig {
    /// The node ID; `None` uses the host name plus a random suffix.
    pub id: Option<String>,
    /// The heartbeat interval.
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

/// `[deadlock]`: deadlock detection.
#[derive(Clone, Debug, PartialEq)]
pub struct DeadlockSection {
    pub mode: DeadlockModeConfig,
    pub victim: VictimConfig,
}

/// How deadlocks are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadlockModeConfig {
    /// One call in each cycle is aborted.
    Detect,
    /// The call that would close a cycle is refused.
    Prevent,
    /// Deadlocked calls wait until they time out.
    Off,
}

/// Selects the call that is aborted to break a deadlock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VictimConfig {
    /// The waiter with the lowest priority.
    LowestPriority,
    /// The owner whose lock in the cycle was acquired last.
    Youngest,
    /// The owner with the fewest locks.
    FewestLocks,
    /// The most recent waiter.
    Requester,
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

/// `[log]`: the log level and format.
#[derive(Clone, Debug, PartialEq)]
pub struct LogConfig {
    pub level: LogLevel,
    pub format: LogFormat,
}

/// The locking mode, ordered from most to least active. If the global mode and a rule's mode differ, the less active one applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// Lock requests are queued.
    #[default]
    On,
    /// `SET NX` is only observed and counted, not queued.
    Shadow,
    /// Nothing is queued.
    Off,
}

impl Mode {
    /// The value of the `mode` metric: 2 for on, 1 for shadow, 0 for off.
    pub fn level(self) -> u64 {
        match self {
            Mode::On => 2,
            Mode::Shadow => 1,
            Mode::Off => 0,
        }
    }

    /// The value's name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Mode::On => "on",
            Mode::Shadow => "shadow",
            Mode::Off => "off",
        }
    }
}

/// The minimum severity that is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    Off,
    /// Failures that need an operator's attention.
    Error,
    /// Conditions that may need attention soon.
    Warn,
    /// Notable events in normal operation.
    Info,
    /// Details for troubleshooting.
    Debug,
    Trace,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// A number of bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub usize);

impl fmt::Debug for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", units::format_size(self.0 as u64))
    }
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

impl Default for HealthConfig {
    fn default() -> Self {
        HealthConfig {
            check_interval: Duration::from_secs(5),
            timeout_threshold: Duration::from_secs(1),
            error_threshold: 5,
            recovery_threshold: 3,
            memory_threshold: Percent(80),
            max_slow_queries: 10,
            webhook: None,
        }
    }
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

impl RuleConfig {
    /// A rule for the keys that match `pattern`, with nothing else set.
    pub fn matching(pattern: &str) -> Self {
        RuleConfig {
            pattern: pattern.to_owned(),
            wait: None,
            priority: None,
            mode: Mode::On,
            percent: 100,
            poll_ticket: None,
            wait_while_holding: false,
            barge: false,
            yields: true,
            users: Vec::new(),
            max_ttl: None,
            default_ttl: None,
            max_queue: 0,
            max_hold: None,
        }
    }
}
