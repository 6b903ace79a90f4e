//! The table of all configuration keys: name, description, parser and formatter.

use std::time::Duration;

use super::setting::{Setting, read_in_range};
use super::tree::TreeValue;
use super::units::MAX_DURATION;
use super::{ByteSize, Config, RuleConfig, ScriptConfig, UserLimitsConfig};

/// Describes one configuration key of the struct `C`.
pub struct Key<C: 'static> {
    /// The dotted name, such as "links.shared".
    pub name: &'static str,
    pub description: &'static str,
    /// When a change takes effect.
    pub applies: Applies,
    /// Parses and stores a value. The error says what is wrong and how to fix it.
    pub(super) set: fn(&mut C, &TreeValue) -> Result<(), String>,
    /// Formats the value as TOML, with secrets masked.
    pub(super) show: fn(&C) -> String,
    /// Whether two configurations have the same value for this key.
    pub(super) is_equal: fn(&C, &C) -> bool,
    /// Copies the value from the second configuration to the first.
    pub(super) copy: fn(&mut C, &C),
}

/// When a change to a key takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applies {
    /// On `LOCK.CONFIG SET`, SIGHUP or a restart.
    AtRunTime,
    /// On SIGHUP or a restart.
    WithReload,
    /// Only on a restart.
    AtStart,
    /// Never: the key is parsed and validated, but not implemented yet. Setting it logs a warning.
    Later,
}

/// Defines a [`Key`], as in `key!("links.shared", links.shared, 0 => 64, "Description.")`. The optional range is inclusive.
macro_rules! key {
    ($name:literal, $($field:ident).+, $description:literal) => {
        key!(@ AtStart $name, $($field).+, $description, |value| Setting::read(value))
    };
    ($name:literal, $($field:ident).+, $least:expr => $most:expr, $description:literal) => {
        key!(@ AtStart $name, $($field).+, $description, |value| read_in_range(value, $least, $most))
    };
    (at run time $name:literal, $($field:ident).+, $description:literal) => {
        key!(@ AtRunTime $name, $($field).+, $description, |value| Setting::read(value))
    };
    (at run time $name:literal, $($field:ident).+, $least:expr => $most:expr, $description:literal) => {
        key!(@ AtRunTime $name, $($field).+, $description, |value| read_in_range(value, $least, $most))
    };
    (with reload $name:literal, $($field:ident).+, $description:literal) => {
        key!(@ WithReload $name, $($field).+, $description, |value| Setting::read(value))
    };
    (later $name:literal, $($field:ident).+, $least:expr => $most:expr, $description:literal) => {
        key!(@ Later $name, $($field).+, $description, |value| read_in_range(value, $least, $most))
    };
    (@ $applies:ident $name:literal, $($field:ident).+, $description:literal, |$value:ident| $read:expr) => {
        Key {
            name: $name,
            description: $description,
            applies: Applies::$applies,
            set: |config, $value| {
                config.$($field).+ = $read?;
                Ok(())
            },
            show: |config| Setting::show(&config.$($field).+),
            is_equal: |a, b| a.$($field).+ == b.$($field).+,
            copy: |to, from| to.$($field).+ = from.$($field).+.clone(),
        }
    };
}

const MS: Duration = Duration::from_millis(1);
const DAY: Duration = Duration::from_secs(86_400);

/// All scalar keys. Lists and maps have their own tables, such as [`RULE_KEYS`] for `lock_keys`.
pub const KEYS: &[Key<Config>] = &[
    key!("listen", listen, "Client address: host:port or unix:///path."),
    key!(
        "listen_mode",
        listen_mode,
        "Octal permissions of the unix socket in listen, such as \"0660\"; empty uses the umask."
    ),
    key!("listen_tls", listen_tls, "Additional address for TLS clients: host:port or \"off\"."),
    key!("admin", admin, "Address of the admin HTTP server: host:port or \"off\"."),
    key!(
        "admin_token",
        admin_token,
        "Token for admin requests that change state; off the loopback, reads need it too."
    ),
    key!("admin_benchmark", admin_benchmark, "Enables POST /api/benchmark."),
    key!("upstream", upstream, "The upstream: redis://[user:password@]host:port[/db], unix:///path or embedded."),
    key!("upstream_password_file", upstream_password_file, "File that contains only the upstream's password."),
    key!(
        "data_dir",
        data_dir,
        "Data directory of the embedded server; empty uses lockgate in the user's state directory."
    ),
    key!("workers", workers, 0 => 1024, "Worker threads; 0 means one per core."),
    key!(
        at run time "mode",
        mode,
        "Queue locks (on), only observe SET NX (shadow), or do not queue (off)."
    ),
    key!(at run time "default_ttl", default_ttl, MS => MAX_DURATION, "Lease for calls without a TTL."),
    key!(at run time "max_ttl", max_ttl, MS => MAX_DURATION, "Longer leases are capped at this."),
    key!(at run time "max_wait", max_wait, Duration::ZERO => MAX_DURATION, "Longer waits are capped at this."),
    key!(at run time "max_queue", max_queue, 1 => 10_000_000, "Maximum waiters per key and node; further calls get QUEUEFULL."),
    key!(
        at run time "promote_after",
        promote_after,
        "A waiter outranks one of the next higher level that arrived more than this much later; 0s disables it."
    ),
    key!(
        "wait_replicas",
        wait_replicas,
        "Replicas that must have a grant before it is returned: a number or \"majority\"; 0 does not wait."
    ),
    key!(
        at run time "fallback",
        fallback,
        "If a SET NX cannot be queued, forward it as a plain command (true) or return an error (false)."
    ),
    key!(
        at run time "when_away",
        when_away,
        "After the upstream has been down for links.hold, close the connection (close) or return UNAVAILABLE (error)."
    ),
    key!(at run time "drain_timeout", drain_timeout, Duration::ZERO => DAY, "How long a shutdown waits for running commands."),
    key!("trust_clients", trust_clients, "Gives unauthenticated clients the upstream URL's credentials."),
    key!(
        "client_timeout",
        client_timeout,
        "Closes a connection, and ends its bound locks, if its host is unreachable for this long; 0s disables it."
    ),
    key!("links.shared", links.shared, 0 => 64, "Shared upstream links per worker and kind; 0 gives every client a dedicated link."),
    key!("links.own_max", links.own_max, 1 => 1_000_000, "Maximum dedicated upstream links."),
    key!("links.connect_timeout", links.connect_timeout, MS => DAY, "Timeout for connecting to the upstream; see reply_timeout."),
    key!("links.reply_timeout", links.reply_timeout, MS => DAY, "After this long without a reply, Lockgate probes the upstream for up to connect_timeout."),
    key!("links.idle_timeout", links.idle_timeout, "Closes links that are unused for this long; 0s disables it."),
    key!("links.keepalive", links.keepalive, "TCP keepalive on links; 0s disables it."),
    key!(
        "links.hold",
        links.hold,
        Duration::ZERO => DAY,
        "How long unsent commands are held while the upstream is down."
    ),
    key!(later "links.retries", links.retries, 0 => 100, "Retries of Lockgate's own commands."),
    key!("links.retry_base", links.retry_base, MS => DAY, "First retry delay; it doubles each time."),
    key!("links.retry_max", links.retry_max, MS => DAY, "Maximum retry delay."),
    key!("nodes.id", nodes.id, "This node's ID; empty uses the host name plus a random suffix."),
    key!("nodes.heartbeat", nodes.heartbeat, MS => DAY, "Heartbeat interval."),
    key!("nodes.timeout", nodes.timeout, MS => DAY, "Silence after which other nodes consider this one dead."),
    key!(
        "nodes.secret",
        nodes.secret,
        "Secret that signs node messages, the same on all nodes; empty derives it from the upstream's password."
    ),
    key!(
        "nodes.announce",
        nodes.announce,
        "Address advertised to clients; empty uses the address that they connected to."
    ),
    key!(
        "nodes.master_name",
        nodes.master_name,
        "Master name reported to Sentinel clients; empty uses the name in the upstream URL, or mymaster."
    ),
    key!(
        at run time "deadlock.mode",
        deadlock.mode,
        "Deadlocks are broken (detect), refused (prevent), or left to time out (off)."
    ),
    key!(
        at run time "deadlock.victim",
        deadlock.victim,
        "Which call is aborted: lowest_priority, youngest, fewest_locks or requester; the same on all nodes."
    ),
    key!(at run time "limits.connections", limits.connections, 1 => 10_000_000, "Maximum client connections."),
    key!(
        "limits.connections_per_address",
        limits.connections_per_address,
        "Maximum client connections per address; 0 means no limit."
    ),
    key!(later "limits.waiting_per_connection", limits.waiting_per_connection, 1 => 10_000_000, "Maximum waiting calls per connection."),
    key!(
        at run time "limits.waiting_bytes",
        limits.waiting_bytes,
        ByteSize(64 << 10) => ByteSize(1 << 40),
        "Memory for the keys, owners and META of waiting calls; further waits get QUEUEFULL."
    ),
    key!(at run time "limits.owner", limits.owner, ByteSize(1) => ByteSize(1 << 20), "Maximum length of an owner."),
    key!(at run time "limits.meta", limits.meta, ByteSize(0) => ByteSize(1 << 20), "Maximum length of META."),
    key!("limits.output_buffer", limits.output_buffer, ByteSize(1 << 20) => ByteSize(1 << 40), "Maximum unread replies per client; beyond that it is disconnected."),
    key!(
        "limits.handshake_timeout",
        limits.handshake_timeout,
        "Timeout for the TLS handshake and PROXY header; 0s disables it."
    ),
    key!(
        "limits.idle_timeout",
        limits.idle_timeout,
        "Disconnects clients that are idle for this long; 0s disables it."
    ),
    key!(
        "limits.auth_delay",
        limits.auth_delay,
        "Maximum delay after wrong passwords from one address; 0s disables it."
    ),
    key!(
        "limits.proxy_protocol",
        limits.proxy_protocol,
        "Requires a PROXY header (version 1 or 2) on connections from limits.proxy_trusted."
    ),
    key!(
        "limits.proxy_trusted",
        limits.proxy_trusted,
        "Load balancers that send the header: addresses, networks such as \"10.0.0.0/8\", or \"unix\"."
    ),
    key!(
        "health.check_interval",
        health.check_interval,
        Duration::from_millis(100) => DAY,
        "Interval between upstream health checks, while health is being monitored."
    ),
    key!("health.timeout_threshold", health.timeout_threshold, MS => DAY, "Longer round trips lower the health score."),
    key!(
        "health.error_threshold",
        health.error_threshold,
        1 => 1000,
        "Consecutive failures that open a server's circuit breaker, and consecutive worse checks that trigger an alert."
    ),
    key!(
        "health.recovery_threshold",
        health.recovery_threshold,
        1 => 1000,
        "Consecutive successes that close the breaker, and consecutive better checks that trigger a recovery alert."
    ),
    key!(
        "health.memory_threshold",
        health.memory_threshold,
        "Share of the upstream's maxmemory at which the health score drops."
    ),
    key!(
        "health.max_slow_queries",
        health.max_slow_queries,
        "More slow commands than this between two checks lower the health score."
    ),
    key!("health.webhook", health.webhook, "URL for alerts: http:// or https://host[:port]/path; empty disables them."),
    key!("events.buffer", events.buffer, 1 => 1_000_000, "Maximum unsent events; beyond that, the oldest are dropped and counted."),
    key!(
        "events.webhook",
        events.webhook,
        "URL that receives the events of this node as JSON arrays; empty disables it."
    ),
    key!("tls.cert", tls.cert, "Server certificate, followed by its intermediates (PEM)."),
    key!("tls.key", tls.key, "Its private key (PEM)."),
    key!("tls.more_certs", tls.more_certs, "Additional certificates, selected by SNI; each PEM file includes its key."),
    key!(
        "tls.client_ca",
        tls.client_ca,
        "CA certificates for verifying clients (PEM); empty does not request client certificates."
    ),
    key!("tls.client_crl", tls.client_crl, "Revocation lists of these CAs (PEM); revoked certificates are rejected."),
    key!("tls.client_auth", tls.client_auth, "With client_ca, whether a client certificate is required or optional."),
    key!(
        "tls.client_user",
        tls.client_user,
        "Certificate field that names the user: none, the common name (cn) or the first alternative name (san)."
    ),
    key!(
        "upstream_tls.ca",
        upstream_tls.ca,
        "CA certificates for verifying the upstream (PEM); empty uses the system's."
    ),
    key!("upstream_tls.cert", upstream_tls.cert, "Client certificate for the upstream (PEM)."),
    key!("upstream_tls.key", upstream_tls.key, "Its private key (PEM)."),
    key!(
        "upstream_tls.server_name",
        upstream_tls.server_name,
        "Name expected in the upstream's certificate; empty uses the URL's host."
    ),
    key!(
        "acl.file",
        acl.file,
        "Redis-style ACL file with Lockgate's users, one `user NAME rule…` per line; empty means none."
    ),
    key!(with reload "acl.users", acl.users, "The same lines inline, instead of a file."),
    key!(
        "acl.upstream_auth",
        acl.upstream_auth,
        "Upstream identity of these users: Lockgate's account (service) or their own (passthrough)."
    ),
    key!("acl.log_max", acl.log_max, 0 => 100_000, "Maximum entries in ACL LOG."),
    key!("audit.file", audit.file, "Path of the audit log; empty disables it."),
    key!(
        "audit.max_size",
        audit.max_size,
        ByteSize(4 << 10) => ByteSize(1 << 40),
        "Size at which the file is rotated."
    ),
    key!("audit.keep", audit.keep, 0 => 10_000, "Number of rotated files to keep."),
    key!(
        "audit.on_failure",
        audit.on_failure,
        "While the log is unwritable, refuse grants (refuse) or continue and record the gap (drop)."
    ),
    key!(at run time "log.level", log.level, "Minimum level: error, warn, info, debug, trace or off."),
    key!("log.format", log.format, "Log format: text or json."),
];

pub const RULE_KEYS: &[Key<RuleConfig>] = &[
    key!("match", pattern, "Key pattern, a glob as in KEYS."),
    key!("wait", wait, "How long a SET NX on a held lock queues before returning nil; 0s does not wait."),
    key!("priority", priority, "Default priority: low, normal, high or critical."),
    key!("mode", mode, "Whether the rule is active (on), only observes (shadow) or is disabled (off)."),
    key!("percent", percent, 0 => 100, "Share of matching keys that the rule applies to, chosen by hash."),
    key!("poll_ticket", poll_ticket, "How long a failed poller keeps its position; 0s disables it."),
    key!("wait_while_holding", wait_while_holding, "Lets a connection that holds a lock wait for another."),
    key!("barge", barge, "Lets a SET NX overtake waiters."),
    key!("yield", yields, "A waiting SET NX returns nil when another command arrives on its connection."),
    key!("users", users, "Users that the rule applies to; empty means all."),
    key!("max_ttl", max_ttl, "Maximum lease; 0s uses the global max_ttl."),
    key!("default_ttl", default_ttl, "Lease for a SET NX without expiry; 0s means none."),
    key!("max_queue", max_queue, "Maximum waiters per key and node; 0 uses the global max_queue."),
    key!("max_hold", max_hold, "Maximum hold time, including renewals; 0s means no limit."),
];

/// The keys of a `[[lock_scripts]]` entry.
pub const SCRIPT_KEYS: &[Key<ScriptConfig>] = &[
    key!("sha1", sha1, "The SHA1 of the script's text."),
    key!("arguments", arguments, 2 => 16, "Number of arguments after the key."),
    key!("value", value, 1 => 16, "ARGV index of the value, from 1."),
    key!("ttl", ttl, 1 => 16, "ARGV index of the lease in ms, from 1."),
    key!("granted", granted, "The script's reply on success: OK, nil or a number."),
    key!("refused", refused, "The script's reply if the lock is held."),
];

/// The keys of `[acl.limits.NAME]`.
pub const USER_LIMIT_KEYS: &[Key<UserLimitsConfig>] = &[
    key!("max_priority", max_priority, "Highest priority that the user may request; empty allows any."),
    key!("max_ttl", max_ttl, "Maximum lease; 0s uses the global max_ttl."),
    key!("max_hold", max_hold, "Maximum hold time, including renewals; 0s means no limit."),
    key!("max_locks", max_locks, "Maximum locks held across all nodes; 0 means no limit."),
    key!("max_waiting", max_waiting, "Maximum waiting calls per node; 0 means no limit."),
    key!("max_connections", max_connections, "Maximum connections per node; 0 means no limit."),
];

/// The keys whose value is a list or a map of tables.
pub(super) const TABLE_KEYS: [&str; 3] = ["lock_keys", "lock_scripts", "acl.limits"];

/// The environment variable that sets `key`, such as `LOCKGATE_LINKS__SHARED` for `links.shared`.
pub(super) fn variable_of(key: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", key.replace('.', "__").to_ascii_uppercase())
}

/// The prefix of Lockgate's environment variables.
pub(super) const VARIABLE_PREFIX: &str = "LOCKGATE_";
