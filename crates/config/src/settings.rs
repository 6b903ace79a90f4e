//! Every setting, declared once. [`settings!`] explains the syntax.
//!
//! The doc comment of a setting is shown to users by `lockgate config dump --defaults`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use crate::keys::{SettingSpec, define_table, settings};
use crate::networks::IpNetworkSet;
use crate::units::{ByteSize, MAX_DURATION, Percent, WaitLimit};
use crate::url::webhook::Webhook;
use crate::url::{Address, Secret, Upstream};
use crate::values::NodeSecrets;
use crate::values::{
    AclLines, AuditFailurePolicy, CertUserField, ClientCertPolicy, DeadlockModeConfig, FileMode, LogFormat, LogLevel,
    Mode, RuleReclaim, ScriptReplyConfig, ScriptSha1, UnavailablePolicy, UpstreamAuth,
};
use lockgate_core::domain::{PriorityLevel, ReplicaRequirement};
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_resp::commands::lock_scripts::LockScriptReply;

/// All settings in the order of `config dump`, except those in `TABLE_VALUED_SETTINGS`.
pub static KEYS: LazyLock<Vec<&SettingSpec<Config>>> = LazyLock::new(|| {
    let tables = [
        Config::KEYS,
        LinksConfig::KEYS,
        NodesConfig::KEYS,
        FailoverConfig::KEYS,
        HistoryConfig::KEYS,
        DeadlockSection::KEYS,
        LimitsConfig::KEYS,
        HealthConfig::KEYS,
        EventsConfig::KEYS,
        ListenerTlsConfig::KEYS,
        UpstreamTlsConfig::KEYS,
        AclConfig::KEYS,
        AuditConfig::KEYS,
        TerraformConfig::KEYS,
        LogConfig::KEYS,
    ];
    tables.into_iter().flatten().collect()
});
pub const LOCK_RULE_SETTINGS: &[SettingSpec<RuleConfig>] = RuleConfig::KEYS;

/// The keys whose value is a list or a map of tables.
pub(super) const TABLE_VALUED_SETTINGS: [&str; 3] = ["lock_keys", "lock_scripts", "acl.limits"];

/// The limit of a quorum and of `failover.strict` if `max_ttl` is not set. Their restart guards have to outlast every lease.
pub const GUARDED_MAX_TTL: Duration = secs(2 * 3600);

const DEFAULT_RULE_PATTERNS: [&str; 4] = ["lock:*", "locks:*", "redlock:*", "*:lock"];

const DAY: Duration = secs(86_400);

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const fn millis(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

settings! {
    /// All settings. A duration of `None` is written as "0s", and any other `None` as an empty string or "off".
    pub struct Config {
        /// Client address: host:port or unix:///path; port 0 picks a free port.
        listen: Address = Address::Tcp { host: "127.0.0.1".to_owned(), port: 7379 };
        /// Octal permissions of the unix socket in listen, such as "0660"; empty uses the umask.
        listen_mode: Option<FileMode> = None;
        /// Additional address for TLS clients: host:port or "off".
        listen_tls: Option<Address> = None;
        /// Address of the dashboard and the HTTP API: host:port or "off". If the default is in use, Lockgate runs without them.
        admin: Option<Address> = Some(Address::Tcp { host: "127.0.0.1".to_owned(), port: 7380 });
        /// Token with all rights on the admin server, required off the loopback; if it is empty, the upstream's password takes its place.
        admin_token: Option<Secret> = None;
        /// Enables POST /api/benchmark.
        admin_benchmark: bool = false;
        /// URL of the upstream, such as redis://:password@host:6379, or embedded. Clients still send their own credentials.
        // Includes the password even if that came from a file or a command.
        upstream: Upstream = Upstream::Embedded;
        /// Database of clients that send no SELECT; empty means 0, and is an error if the upstream's URL names another.
        default_db: Option<u32> = None;
        /// File that contains only the upstream's password; a change applies at once.
        upstream_password_file: Option<PathBuf> = None;
        /// Shell command, or list of program and arguments, that prints the upstream's password or token.
        upstream_password_command: Option<crate::CommandLine> = None;
        /// How often upstream_password_command runs; it also runs when the upstream refuses the password.
        upstream_password_refresh: Duration = secs(300), range(millis(100), DAY);
        /// Data directory of the embedded server; empty uses $XDG_STATE_HOME/lockgate, or else ~/.local/state/lockgate.
        data_dir: Option<PathBuf> = None;
        /// Worker threads; 0 means one per core.
        workers: usize = 0, range(0, 1024);
        /// Queue locks (on), only observe SET NX (shadow), or do not queue (off).
        mode: Mode = Mode::On, applies(AtRunTime);
        /// Lease for calls without a TTL.
        default_ttl: Duration = secs(30), range(millis(1), MAX_DURATION), applies(AtRunTime);
        /// A LOCK.* call for a longer lease gets LIMIT; 0s means no limit, or 2h on a quorum and with failover.strict.
        max_ttl: Option<Duration> = None, applies(AtRunTime);
        /// Longer waits are capped at this; empty means no limit, and 0s no waiting.
        max_wait: WaitLimit = WaitLimit(None), applies(AtRunTime);
        /// Maximum waiters per key and node; further calls get QUEUEFULL.
        max_queue: usize = 1000, range(1, 10_000_000), applies(AtRunTime);
        /// A waiter outranks one of the next higher level that arrived more than this much later; 0s disables it.
        promote_after: Option<Duration> = None, applies(AtRunTime);
        /// Replicas that must have a grant before it is returned: a number or "majority"; 0 does not wait.
        wait_replicas: ReplicaRequirement = ReplicaRequirement::NotRequired;
        /// Grant native locks on a master that evicts keys, although a lock that it evicts gets a second holder.
        allow_eviction: bool = false, applies(AtRunTime);
        /// If a SET NX cannot be queued, forward it as a plain command (true) or return UNAVAILABLE (false).
        fallback: bool = true, applies(AtRunTime);
        /// After the upstream has been down for links.hold, or a reply was lost, close the connection (close) or return UNAVAILABLE (error).
        // Also applies if a command's outcome is unknown.
        when_away: UnavailablePolicy = UnavailablePolicy::Close, applies(AtRunTime);
        /// How long a shutdown waits for running commands.
        drain_timeout: Duration = secs(5), range(Duration::ZERO, DAY), applies(AtRunTime);
        /// Gives unauthenticated clients the upstream URL's credentials, and so trusts everyone who can reach the port.
        trust_clients: bool = false;
        /// If the upstream is on this machine, refuses clients from others that show neither a password nor a certificate.
        protected_mode: bool = true;
        /// Closes a connection, and stops renewing its locks, if its host is unreachable for this long; 0s disables it.
        client_timeout: Option<Duration> = Some(secs(15));
    }
    with {
        /// Forward `LOCK.*` to the upstream like any other command. Set only by `DISABLE_ENHANCED_LOCKING`, and fixed until a restart.
        forwards_lock_commands: bool = false;
        /// Rules that select which keys are locks for plain `SET NX`. The first matching rule applies.
        lock_keys: Vec<RuleConfig> = DEFAULT_RULE_PATTERNS.map(RuleConfig::for_pattern).into();
        /// Additional client scripts that are treated as `SET NX`.
        lock_scripts: Vec<ScriptConfig> = Vec::new();
        links: LinksConfig = LinksConfig::default();
        nodes: NodesConfig = NodesConfig::default();
        failover: FailoverConfig = FailoverConfig::default();
        history: HistoryConfig = HistoryConfig::default();
        deadlock: DeadlockSection = DeadlockSection::default();
        limits: LimitsConfig = LimitsConfig::default();
        health: HealthConfig = HealthConfig::default();
        events: EventsConfig = EventsConfig::default();
        tls: ListenerTlsConfig = ListenerTlsConfig::default();
        upstream_tls: UpstreamTlsConfig = UpstreamTlsConfig::default();
        acl: AclConfig = AclConfig::default();
        audit: AuditConfig = AuditConfig::default();
        terraform: TerraformConfig = TerraformConfig::default();
        log: LogConfig = LogConfig::default();
    }
}

impl Config {
    /// The database of a client that has sent no `SELECT`.
    pub fn initial_db(&self) -> u32 {
        self.default_db.unwrap_or(0)
    }

    /// The database of a subcommand that bypasses the nodes: that of the upstream's URL, or else the one in which a node would start it.
    pub fn direct_db(&self) -> u32 {
        self.upstream.endpoint().and_then(|endpoint| endpoint.named_db).unwrap_or(self.initial_db())
    }

    /// The global limit on leases that is in effect.
    pub fn lease_limit(&self) -> Option<Duration> {
        let needs_limit = self.failover.strict || matches!(self.upstream, Upstream::Quorum(_));
        self.max_ttl.or(needs_limit.then_some(GUARDED_MAX_TTL))
    }

    /// The longest lease that any rule allows a `LOCK.*` call. `None` without a global limit.
    pub fn longest_lease(&self) -> Option<Duration> {
        Some(self.lock_keys.iter().filter_map(|rule| rule.max_ttl).fold(self.lease_limit()?, Duration::max))
    }

    /// For how long `failover.strict` stops grants: the longest lease of a `LOCK.*` call. `None` if it never does.
    pub fn restart_guard(&self) -> Option<Duration> {
        let has_guard = self.failover.strict && !matches!(self.upstream, Upstream::Embedded | Upstream::Quorum(_));
        self.longest_lease().filter(|_| has_guard)
    }

    /// Threads to start: `workers`, or one per core that this process may use.
    pub fn worker_count(&self) -> usize {
        match self.workers {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            count => count,
        }
    }
}

settings! {
    /// Connections to the upstream.
    pub struct LinksConfig in [links] {
        /// Shared upstream links per worker, user, database, protocol version and kind of command; 0 gives every client a dedicated link.
        // A kind is a combination of identity, database and protocol.
        shared: usize = 2, range(0, 64);
        /// Maximum dedicated upstream links; 0 allows what the upstream's maxclients does. Logins and locks may briefly use 64 more.
        // Counted across all workers.
        own_max: usize = 0, range(0, 1_000_000);
        /// Timeout for connecting to the upstream; see reply_timeout.
        connect_timeout: Duration = secs(5), range(millis(1), DAY);
        /// After this long without a reply, Lockgate probes the upstream for up to connect_timeout. Clients' commands have no timeout.
        reply_timeout: Duration = secs(3), range(millis(1), DAY);
        /// Closes links that are unused for this long; 0s disables it.
        idle_timeout: Option<Duration> = Some(secs(300));
        /// TCP keepalive on links, and how long data can stay unacknowledged; 0s disables both.
        keepalive: Option<Duration> = Some(secs(30));
        /// How long unsent commands are held while the upstream is down.
        hold: Duration = secs(2), range(Duration::ZERO, DAY);
        /// Retries of Lockgate's own commands.
        retries: u32 = 3, range(0, 100), applies(Never);
        /// First retry delay; it doubles each time.
        retry_base: Duration = millis(50), range(millis(1), DAY);
        /// Maximum retry delay.
        retry_max: Duration = secs(2), range(millis(1), DAY);
    }
}

settings! {
    /// This node's identity and its communication with other nodes.
    pub struct NodesConfig in [nodes] {
        /// This node's unique ID, of up to 64 letters, digits, dots, underscores and hyphens; empty uses the host name plus a random suffix.
        id: Option<String> = None;
        /// Heartbeat interval.
        heartbeat: Duration = secs(1), range(millis(1), DAY);
        /// Silence after which other nodes consider this one dead.
        timeout: Duration = secs(3), range(millis(1), DAY);
        /// Secret that signs node messages, the same on all nodes; empty derives it from the upstream's password. Of a list, the first signs.
        secret: NodeSecrets = NodeSecrets::default();
        /// Address advertised to clients; empty uses the address that they connected to.
        announce: Option<String> = None;
        /// Address advertised to TLS clients; empty uses announce, with the port of listen_tls in place of that of listen.
        announce_tls: Option<String> = None;
        /// Master name reported to Sentinel clients; empty uses the name in the upstream URL, or mymaster.
        master_name: Option<String> = None;
        /// Give rueidis and valkey-go a slot map even if the upstream is no cluster, as they need with several addresses.
        always_slot_map: bool = false;
    }
}

settings! {
    /// Protection of locks against a master that loses writes.
    pub struct FailoverConfig in [failover] {
        /// Restores acknowledged leases on a new or restarted master; with false, what the upstream loses is lost.
        reclaim: bool = true;
        /// Grants no LOCK.* lock for max_ttl where no running node knows what a master has lost; the same on all nodes.
        strict: bool = false;
        /// How long new grants wait for a silent node after a failover; at least 100ms, and the same on all nodes.
        grace: Duration = secs(3), range(millis(100), DAY);
        /// On a master that has just started, waits failover.grace for earlier nodes; false is for tests with a new Redis.
        cold_start_wait: bool = true;
        /// Memory for the leases that this node keeps in order to restore them; further locks are unprotected.
        memory: ByteSize = ByteSize(512 << 20), range(ByteSize(1 << 10), ByteSize(1 << 40));
    }
}

settings! {
    /// The recent events of each lock, for LOCK.HISTORY.
    pub struct HistoryConfig in [history] {
        /// Memory for this node's events, at about 100 bytes each; the oldest are dropped, and 0 turns the history off.
        memory: ByteSize = ByteSize(32 << 20), range(ByteSize(0), ByteSize(1 << 40));
    }
}

settings! {
    /// The state of Terraform and OpenTofu, served at /api/terraform-state.
    pub struct TerraformConfig in [terraform] {
        /// Token that allows nothing but reading, writing and locking states; it must differ from admin_token.
        token: Option<Secret> = None;
        /// State server to forward to, with its credentials; a state's name is appended to the path.
        state_url: Option<Webhook> = None;
        /// Folder that keeps the states, instead of a state server; all nodes must share it.
        state_dir: Option<PathBuf> = None;
    }
}

settings! {
    pub struct DeadlockSection in [deadlock] {
        /// Deadlocks are broken (detect), refused (prevent), or left to time out (off).
        mode: DeadlockModeConfig = DeadlockModeConfig::Detect, applies(AtRunTime);
        /// Which call is aborted: lowest_priority, youngest, fewest_locks or requester; the same on all nodes.
        victim: VictimPolicy = VictimPolicy::LowestPriority, applies(AtRunTime);
    }
}

settings! {
    /// Resource limits, per client and in total.
    pub struct LimitsConfig in [limits] {
        /// Maximum client connections.
        connections: usize = 10_000, range(1, 10_000_000), applies(AtRunTime);
        /// Maximum client connections per address; 0 means no limit.
        connections_per_address: usize = 0;
        /// Maximum waiting calls per connection.
        waiting_per_connection: usize = 1000, range(1, 10_000_000), applies(Never);
        /// Memory for the keys, owners and META of waiting calls; further waits get QUEUEFULL.
        waiting_bytes: ByteSize = ByteSize(64 << 20), range(ByteSize(64 << 10), ByteSize(1 << 40)), applies(AtRunTime);
        /// Memory for the pollers of fair rules and for detecting locks; beyond it, calls are forwarded without order.
        fair_memory: ByteSize = ByteSize(32 << 20), range(ByteSize(64 << 10), ByteSize(1 << 40));
        /// Maximum length of an owner.
        owner: ByteSize = ByteSize(1 << 10), range(ByteSize(1), ByteSize(1 << 20)), applies(AtRunTime);
        /// Maximum length of META.
        meta: ByteSize = ByteSize(4 << 10), range(ByteSize(0), ByteSize(1 << 20)), applies(AtRunTime);
        /// Maximum unread replies per client; beyond that it is disconnected.
        output_buffer: ByteSize = ByteSize(256 << 20), range(ByteSize(1 << 20), ByteSize(1 << 40));
        /// Timeout for the TLS handshake and PROXY header; 0s disables it.
        handshake_timeout: Option<Duration> = Some(secs(10));
        /// Disconnects a client that is idle for this long, unless it waits, subscribes, monitors or holds a renewed lock; 0s disables it.
        idle_timeout: Option<Duration> = None;
        /// Maximum delay after wrong passwords from one address; 0s disables it.
        auth_delay: Option<Duration> = Some(secs(2));
        /// Requires a PROXY header (version 1 or 2) on connections from limits.proxy_trusted.
        proxy_protocol: bool = false;
        /// Load balancers that send the header: addresses, networks such as "10.0.0.0/8", or "unix".
        proxy_trusted: IpNetworkSet = IpNetworkSet::default();
    }
}

settings! {
    /// Upstream health checks and alerts.
    pub struct HealthConfig in [health] {
        /// Interval between upstream health checks, while health is being monitored.
        check_interval: Duration = secs(5), range(millis(100), DAY);
        /// Round trip at which the upstream counts as slow; the health score drops from half of it.
        timeout_threshold: Duration = secs(1), range(millis(1), DAY);
        /// Consecutive failures that open a server's circuit breaker, and consecutive worse checks that trigger an alert.
        error_threshold: u32 = 5, range(1, 1000);
        /// Consecutive successes that close the breaker, and consecutive better checks that trigger a recovery alert.
        recovery_threshold: u32 = 3, range(1, 1000);
        /// Share of the upstream's maxmemory at which the health score drops.
        memory_threshold: Percent = Percent(80);
        /// More slow commands than this between two checks lower the health score.
        max_slow_queries: usize = 10;
        /// HTTP or HTTPS URL for alerts, with any user:password@ as basic authentication; empty disables them.
        webhook: Option<Webhook> = None;
    }
}

settings! {
    pub struct EventsConfig in [events] {
        /// Maximum unsent events; beyond that, the oldest are dropped and counted.
        buffer: usize = 1000, range(1, 1_000_000);
        /// URL that receives the events of this node as JSON arrays; empty disables it.
        webhook: Option<Webhook> = None;
    }
}

settings! {
    /// TLS for clients on `listen_tls`.
    pub struct ListenerTlsConfig in [tls] {
        /// Server certificate, followed by its intermediates (PEM).
        cert: Option<PathBuf> = None;
        /// Its private key (PEM).
        key: Option<PathBuf> = None;
        /// Additional certificates, selected by SNI; each PEM file includes its key.
        more_certs: Vec<String> = Vec::new();
        /// CA certificates for verifying clients (PEM); empty does not request client certificates.
        client_ca: Option<PathBuf> = None;
        /// Revocation lists of these CAs (PEM); they are never downloaded, and apply only to new connections.
        client_crl: Option<PathBuf> = None;
        /// With client_ca, whether a client certificate is required or optional; an untrusted one is always rejected.
        client_auth: ClientCertPolicy = ClientCertPolicy::Required;
        /// Certificate field that names the user: none, the common name (cn) or the first DNS name or else e-mail address (san).
        client_user: CertUserField = CertUserField::None;
    }
}

settings! {
    /// TLS to the upstream, if its URL asks for it.
    pub struct UpstreamTlsConfig in [upstream_tls] {
        /// CA certificates of the upstream, or its self-signed one (PEM); empty uses the system's.
        ca: Option<PathBuf> = None;
        /// Client certificate for the upstream (PEM).
        cert: Option<PathBuf> = None;
        /// Its private key (PEM).
        key: Option<PathBuf> = None;
        /// Name expected in the upstream's certificate; empty uses the host in the URL or from the Sentinels.
        server_name: Option<String> = None;
    }
}

settings! {
    /// Lockgate's own users. If neither `file` nor `users` is set there are none, and the upstream authorizes its own users.
    pub struct AclConfig in [acl] {
        /// Redis-style ACL file with Lockgate's users, one `user NAME rule…` per line; empty means none.
        file: Option<PathBuf> = None;
        /// The same lines inline, instead of a file; a variable can have one user on each line.
        users: AclLines = AclLines::default(), applies(WithReload);
        /// Upstream identity of these users: Lockgate's account (service) or their own (passthrough).
        upstream_auth: UpstreamAuth = UpstreamAuth::Service;
        /// Maximum entries in ACL LOG.
        log_max: usize = 128, range(0, 100_000);
    }
    with {
        /// Limits by user name.
        limits: BTreeMap<String, UserLimitsConfig> = BTreeMap::new();
    }
}

impl AclConfig {
    /// Whether Lockgate manages its own users.
    pub fn has_users(&self) -> bool {
        self.file.is_some() || !self.users.0.is_empty()
    }

    /// Whether Lockgate creates users on the upstream, to confine the scripts of its own users.
    pub fn may_mirror_users(&self) -> bool {
        self.has_users() && self.upstream_auth == UpstreamAuth::Service
    }
}

settings! {
    pub struct AuditConfig in [audit] {
        /// Path of the audit log; empty disables it.
        file: Option<PathBuf> = None;
        /// Size at which the file is rotated; the newest rotated file ends in ".1".
        max_size: ByteSize = ByteSize(100 << 20), range(ByteSize(4 << 10), ByteSize(1 << 40));
        /// Number of rotated files to keep.
        keep: usize = 10, range(0, 10_000);
        /// While the log is unwritable, refuse grants (refuse) or continue and record the gap (drop).
        on_failure: AuditFailurePolicy = AuditFailurePolicy::Refuse;
    }
}

settings! {
    pub struct LogConfig in [log] {
        /// Minimum level: error, warn, info, debug, trace or off.
        level: LogLevel = LogLevel::Info, applies(AtRunTime);
        /// Log format: text or json.
        format: LogFormat = LogFormat::Text;
    }
}

settings! {
    /// `[acl.limits.NAME]`: the limits of one user.
    pub struct UserLimitsConfig {
        /// Highest priority that the user may request; empty allows any.
        max_priority: Option<PriorityLevel> = None;
        /// Maximum lease; 0s uses the global max_ttl.
        max_ttl: Option<Duration> = None;
        /// Maximum hold time, including renewals; 0s means no limit.
        max_hold: Option<Duration> = None;
        /// Maximum locks held across all nodes; 0 means no limit.
        max_locks: usize = 0;
        /// Maximum waiting calls per node; 0 means no limit.
        max_waiting: usize = 0;
        /// Maximum connections per node; 0 means no limit.
        max_connections: usize = 0;
    }
}

settings! {
    /// A `[[lock_keys]]` rule: which keys are locks, and their settings.
    pub struct RuleConfig {
        /// Key pattern, a glob as in KEYS.
        pattern: String = String::new(), name("match");
        /// Says that the keys are data, so that no later rule and no default rule applies to them.
        data: bool = false;
        /// How long a SET NX on a held lock queues before returning nil; 0s does not wait.
        wait: Option<Duration> = None;
        /// Serves clients that retry in the order of their first attempts, and answers first attempts at once. Excludes wait.
        fair: bool = false;
        /// Longest delay of one retry under fair, for an immediate hand-over; 0s delays no call.
        fair_hold: Option<Duration> = Some(Duration::ZERO);
        /// Treats a key as a lock only once it was used like one. Needs fair; empty means true for match = "*" only.
        detect: Option<bool> = None;
        /// Treats a SET without NX or XX as an acquire, which fails with LOCKED if another owner has the key.
        set_acquires: bool = false;
        /// Which locks are restored after a failover: expiring, all or none; empty means expiring, or all with set_acquires.
        reclaim: Option<RuleReclaim> = None;
        /// Whether a library's lock is protected like a native one, and so is refused during a restart guard.
        restart_guard: bool = true;
        /// JSON pointer to the owner in a lock's value, such as "/Pull/URL"; the rest of the value is never shown.
        owner: Option<String> = None;
        /// Default priority: low, normal, high or critical.
        priority: Option<PriorityLevel> = None;
        /// Whether the rule is active (on), only observes (shadow) or is disabled (off).
        mode: Mode = Mode::On;
        /// Share of matching keys that the rule applies to, chosen by hash.
        percent: usize = 100, range(0, 100);
        /// How long a failed poller keeps its position; 0s disables it.
        poll_ticket: Option<Duration> = None;
        /// Lets a connection that holds a lock wait for another.
        wait_while_holding: bool = false;
        /// Lets a SET NX overtake waiters.
        barge: bool = false;
        /// A waiting SET NX returns nil when another command arrives on its connection.
        yields: bool = true, name("yield");
        /// Users that the rule applies to; empty means all.
        users: Vec<String> = Vec::new();
        /// Maximum lease; 0s uses the global max_ttl.
        max_ttl: Option<Duration> = None;
        /// Lease for a SET NX without expiry; 0s means none.
        default_ttl: Option<Duration> = None;
        /// Maximum waiters per key and node; 0 uses the global max_queue.
        max_queue: usize = 0;
        /// Maximum hold time, including renewals; 0s means no limit.
        max_hold: Option<Duration> = None;
        /// How long an EPHEMERAL lock stays unavailable after its holder's connection has closed.
        release_delay: Option<Duration> = None;
    }
}

impl RuleConfig {
    /// A rule for the keys that match `pattern`, with nothing else set.
    pub fn for_pattern(pattern: &str) -> Self {
        RuleConfig { pattern: pattern.to_owned(), ..RuleConfig::default() }
    }

    /// A rule which says that the keys that match `pattern` are data.
    pub fn for_data(pattern: &str) -> Self {
        RuleConfig { data: true, ..RuleConfig::for_pattern(pattern) }
    }

    /// Whether this is one of the default rules. A file can repeat them, as the output of `config dump` does.
    pub fn is_default(&self) -> bool {
        DEFAULT_RULE_PATTERNS.contains(&self.pattern.as_str()) && *self == RuleConfig::for_pattern(&self.pattern)
    }

    /// Whether the rule's keys are data until they are detected as locks. Any other rule without `data` declares its keys to be locks.
    pub fn detects(&self) -> bool {
        self.fair && self.detect.unwrap_or(self.pattern == "*")
    }

    pub fn restores(&self) -> RuleReclaim {
        self.reclaim.unwrap_or(if self.set_acquires { RuleReclaim::All } else { RuleReclaim::Expiring })
    }
}

settings! {
    /// A `[[lock_scripts]]` entry: a script that takes one lock as `SET key value NX PX ms` does. The defaults fit npm's redlock.
    pub struct ScriptConfig {
        /// The SHA1 of the script's text.
        sha1: ScriptSha1 = ScriptSha1([0; 20]);
        /// Number of arguments after the key.
        arguments: usize = 2, range(2, 16);
        /// ARGV index of the value, from 1.
        value: usize = 1, range(1, 16);
        /// ARGV index of the lease in ms, from 1.
        ttl: usize = 2, range(1, 16);
        /// The script's reply on success: OK, nil or a number.
        granted: ScriptReplyConfig = ScriptReplyConfig(LockScriptReply::Integer(1));
        /// The script's reply if the lock is held.
        refused: ScriptReplyConfig = ScriptReplyConfig(LockScriptReply::Integer(0));
    }
}
