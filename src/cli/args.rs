//! The command line.

use std::ffi::OsString;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Parser, Subcommand, ValueEnum};

use super::point_in_time::PointInTime;
use lockgate_config::units;
use lockgate_core::domain::{PriorityLevel, owner_matches};
use lockgate_core::mode::LIMIT_MAX;

/// The `--version` text. `build.rs` supplies the commit.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILT_FROM"), ")");
/// A hidden subcommand through which `lockgate exec` starts the user's command. It unblocks signals first, because a child inherits its
/// parent's signal mask and only the child can reset it.
pub(super) const EXEC_CHILD_SUBCOMMAND: &str = "exec-command";
/// `EX_TEMPFAIL` from sysexits.h.
const EXIT_WAIT_TIMED_OUT: u8 = 75;
/// The limits of `LOCK.ACQUIREANY` and `SUPERSEDE`.
const ANY_KEYS_MAX: usize = 128;
const VERSION_MAX: u64 = (1 << 53) - 1;
/// A century. flock takes any number of seconds, and scripts give a huge one to wait without an end.
const WAIT_MAX_S: f64 = 3_153_600_000.0;

/// A Redis proxy that gives locks queues, priorities and fencing tokens, and forwards all other commands.
#[derive(Parser)]
#[command(name = "lockgate", version = VERSION)]
pub(super) struct CliArgs {
    #[command(subcommand)]
    pub command: Option<CliCommand>,
}

// The flags that override the configuration. `config_flags` adds them to the program and to each subcommand.
#[derive(Args)]
pub(super) struct ConfigArgs {
    /// The configuration file (TOML) [env: LOCKGATE_CONFIG]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Where clients connect: host:port, or unix:///path [default: 127.0.0.1:7379]
    #[arg(long, value_name = "ADDR")]
    pub listen: Option<String>,
    /// The admin HTTP server: host:port, or "off" [default: 127.0.0.1:7380]
    #[arg(long, value_name = "ADDR|off")]
    pub admin: Option<String>,
    /// The upstream: redis://, rediss://, redis-sentinel://, redis-cluster://, redis-quorum://, unix:///path or embedded [default: embedded]
    #[arg(long, value_name = "URL")]
    pub upstream: Option<String>,
    /// The database of clients that send no SELECT; required if the upstream's URL names another than 0 [default: 0]
    #[arg(long, value_name = "N")]
    pub default_db: Option<String>,
    /// Serve clients that retry a lock on these keys in order of arrival, such as '*'; can be repeated
    #[arg(long, value_name = "GLOB")]
    pub fair: Vec<String>,
}

// The help lists the subcommands in this order, which starts with those that most teams need.
#[derive(Subcommand)]
pub(super) enum CliCommand {
    /// Run the proxy (the default command)
    Serve {
        /// Print getting-started hints even if standard output is not a terminal
        #[arg(long)]
        hint: bool,
        /// Replace the Lockgate process on this address, if any, without refusing connections
        #[arg(long)]
        take_over: bool,
    },
    /// Check that the upstream's settings are safe for locks and suggest changes
    ///
    /// If no upstream is configured, it checks that of the running Lockgate.
    Check {
        /// Print the findings as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Show the health, the nodes and the most contended locks of a running Lockgate
    ///
    /// Exits with 1 if Lockgate does not answer or cannot grant locks.
    Status {
        /// Print the status as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Show a live view of locks and queues; without a terminal, print one table
    Top {
        /// Refresh interval of the live view [default: 1s]
        #[arg(long, value_name = "TIME", value_parser = duration, conflicts_with = "json")]
        every: Option<Duration>,
        /// Print the locks once as JSON
        #[arg(long)]
        json: bool,
        /// Scan the upstream's keys, to find locks that no running node knows
        #[arg(long)]
        scan: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// List, profile, take, free, freeze, export and import locks
    Locks {
        /// Go through this Lockgate instead of the upstream; repeat it or use commas for several nodes
        #[arg(long, global = true, value_name = "URL", display_order = 50)]
        connect: Vec<String>,
        #[command(flatten)]
        tls: ConnectTlsArgs,
        #[command(subcommand)]
        command: LocksCommand,
    },
    /// Wait for a lock, run a command while holding it, then release it
    ///
    /// Exits with the command's status, 75 if the wait timed out, or 76 if it was superseded. The lock's key is in LOCKGATE_KEY, and
    /// its fencing token in LOCKGATE_FENCE. The lock is
    /// held until the command and the processes that it left running have exited, except for daemons. If it is lost or cannot
    /// be renewed, they get SIGTERM, then SIGKILL after the grace period. If the node stops or fails, the lock moves to another node.
    // As with flock, the last of a repeated flag counts, and a flag can be abbreviated.
    #[command(args_override_self = true, infer_long_args = true)]
    Exec(ExecOptions),
    /// Watch the traffic of Redis or Lockgate, find its locks and suggest rules
    ///
    /// Press Ctrl-C to stop early. Uses MONITOR, which slows the server while it runs.
    Learn {
        /// How long to watch
        #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
        duration: Duration,
        /// Print the results as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Check or show the configuration
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Ping a running Lockgate, for health checks
    Ping {
        /// How long to wait for the reply
        #[arg(long, value_name = "TIME", default_value = "3s", value_parser = duration)]
        timeout: Duration,
        /// Also fail if the upstream is unhealthy or authentication is required, and print the reason
        #[arg(long)]
        strict: bool,
        /// Check only Lockgate itself, not its upstream; for probes that restart it
        #[arg(long, conflicts_with = "strict")]
        live: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Inspect the audit log
    Audit {
        #[command(subcommand)]
        command: AuditCommand,
    },
    /// Benchmark locks: uncontended, queued on one key, and with SET NX polling for comparison
    Bench {
        /// How long each of the three parts lasts
        #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
        duration: Duration,
        /// Number of concurrent clients
        #[arg(long, value_name = "N", default_value_t = 8, value_parser = parse_connection_count)]
        connections: usize,
        /// Requests per second in the first part, independent of reply times (open loop) [default: closed loop]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        rate: Option<u32>,
        /// Print the results as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Print completions for a shell
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write the man pages
    Man {
        /// The output directory
        folder: PathBuf,
    },
    /// Become the command; for `exec`
    #[command(name = EXEC_CHILD_SUBCOMMAND, hide = true)]
    Trampoline {
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

#[derive(Args, Clone)]
pub(super) struct LockRequest {
    /// The lock; a file's path is a name like any other
    #[arg(value_parser = parse_key, required_unless_present = "any")]
    key: Option<String>,
    /// In place of KEY: take the first of these locks that is free or becomes free
    #[arg(long, value_name = "KEY,KEY...", value_parser = parse_key_list, conflicts_with_all = ["key", "shared", "limit", "supersede"])]
    any: Option<KeyList>,
    /// A version, such as a build number; exit with 76 when a call with a higher one has asked for the lock
    #[arg(long, value_name = "N", value_parser = parse_version, allow_negative_numbers = true)]
    pub supersede: Option<u64>,
    /// How long to wait for the lock; a plain number means seconds
    #[arg(short, long, visible_alias = "timeout", value_name = "TIME", default_value = "5m", value_parser = parse_seconds)]
    wait: Duration,
    /// Do not wait, whatever --wait says
    #[arg(short, long, aliases = ["nb", "nonblocking"])]
    nonblock: bool,
    /// The exit status if the lock is not acquired in time
    #[arg(short = 'E', long, value_name = "N", default_value_t = EXIT_WAIT_TIMED_OUT)]
    pub conflict_exit_code: u8,
    /// Say nothing while waiting, or if the wait times out or is superseded
    #[arg(short, long)]
    pub quiet: bool,
    /// Text to store with the lock, such as a job's URL; anyone who can read the key sees it
    #[arg(long, value_name = "TEXT")]
    pub meta: Option<String>,
    /// Hold the lock alone, which is the default
    #[arg(short = 'x', long, short_alias = 'e', overrides_with = "shared", conflicts_with = "limit")]
    exclusive: bool,
    /// Hold the lock beside others that have this flag, but never beside one without it
    #[arg(short, long, overrides_with = "exclusive", conflicts_with = "limit")]
    pub shared: bool,
    /// Hold the lock beside others with the same limit, as long as their permits add up to at most N
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(LIMIT_MAX)))]
    pub limit: Option<u32>,
    /// How much of --limit this holder takes [default: 1]
    #[arg(long, value_name = "K", requires = "limit", value_parser = clap::value_parser!(u32).range(1..))]
    pub permits: Option<u32>,
    /// low, normal, high or critical
    #[arg(long, value_name = "LEVEL")]
    pub priority: Option<String>,
}

/// Keys that are all different.
#[derive(Clone)]
struct KeyList(Vec<String>);

impl LockRequest {
    /// The lock, or those of `--any`. There is at least one.
    pub fn keys(&self) -> &[String] {
        self.any.as_ref().map_or(self.key.as_slice(), |KeyList(keys)| keys)
    }

    pub fn is_any(&self) -> bool {
        self.any.is_some()
    }

    /// The keys as the user has given them.
    pub fn name(&self) -> String {
        self.keys().join(",")
    }

    pub fn wait(&self) -> Duration {
        if self.nonblock { Duration::ZERO } else { self.wait }
    }
}

#[derive(Args, Clone)]
pub(super) struct ExecOptions {
    #[command(flatten)]
    pub lock: LockRequest,
    /// The lease, at least 1s; it is renewed while the command runs
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub ttl: Duration,
    /// Keep the lock until this long after its grant, even if the command ends sooner; exec does not wait for that
    #[arg(long, value_name = "TIME", value_parser = parse_duration_allow_zero)]
    pub at_least: Option<Duration>,
    /// Stop the command after this time, and exit with 124
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub max_time: Option<Duration>,
    /// Time between SIGTERM and SIGKILL; shortened if the lease would end first
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration_allow_zero)]
    pub grace: Duration,
    #[command(flatten)]
    pub connect: ConnectArgs,
    /// Run this text with $SHELL, or else with /bin/sh, in place of COMMAND
    #[arg(short = 'c', long = "command", value_name = "TEXT", allow_hyphen_values = true, conflicts_with = "command")]
    pub script: Vec<OsString>,
    /// The command and its arguments; flags after it are its own
    #[arg(trailing_var_arg = true, required_unless_present = "script", value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Release the lock when the command exits; the processes that it left running go on without the lock
    #[arg(short = 'o', long)]
    pub close: bool,
    /// Say how long the wait took, and what is executed
    #[arg(long)]
    pub verbose: bool,
}

impl ExecOptions {
    /// The program and its arguments.
    pub fn command(&self) -> Vec<OsString> {
        let Some(script) = self.script.first() else { return self.command.clone() };
        let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty()).unwrap_or("/bin/sh".into());
        vec![shell, "-c".into(), script.clone()]
    }
}

/// A lock that `locks acquire` has taken.
#[derive(Args)]
pub(super) struct HeldLock {
    /// The lock
    pub key: String,
    /// The name under which it was acquired
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub owner: String,
    /// Only if it is held under this fence, which acquire has printed; an empty one matches no lock
    #[arg(long, value_name = "N", value_parser = parse_fence)]
    pub fence: Option<String>,
}

/// A call in a queue.
#[derive(Args)]
pub(super) struct Waiter {
    /// The lock
    #[arg(value_parser = parse_key)]
    pub key: String,
    /// The waiter's whole name, as 'locks queue' shows it
    #[arg(value_parser = parse_selector)]
    pub owner: String,
}

/// Which running Lockgate is asked.
#[derive(Args, Clone)]
pub(super) struct ConnectArgs {
    /// The Lockgate to connect to; repeat it or use commas for several nodes [env: LOCKGATE_CONNECT] [default: the listen address]
    #[arg(long, value_name = "URL")]
    pub connect: Vec<String>,
    #[command(flatten)]
    pub tls: ConnectTlsArgs,
}

/// The certificates for a rediss:// URL in --connect.
#[derive(Args, Clone)]
pub(super) struct ConnectTlsArgs {
    /// CA certificates for a rediss:// URL [default: the system trust store]
    #[arg(long = "connect-ca", global = true, value_name = "FILE", display_order = 50)]
    pub connect_ca: Option<PathBuf>,
    /// The client certificate for a rediss:// URL
    #[arg(long, global = true, value_name = "FILE", display_order = 50, requires = "connect_key")]
    pub connect_cert: Option<PathBuf>,
    /// The private key of --connect-cert
    #[arg(long, global = true, value_name = "FILE", display_order = 50, requires = "connect_cert")]
    pub connect_key: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(super) enum LocksCommand {
    /// List the held locks
    List {
        #[command(flatten)]
        filter: LockFilter,
        /// Print JSON lines, like export
        #[arg(long)]
        json: bool,
    },
    /// Show which families of locks cost the most waiting, on all nodes; needs a running Lockgate
    Profile {
        /// What to rank by
        #[arg(long, value_name = "FIGURE", value_enum, default_value_t)]
        by: ProfileOrder,
        /// The maximum number of families
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
        count: u32,
        /// Print the profile as JSON, with the ten busiest keys of each family
        #[arg(long)]
        json: bool,
    },
    /// Show the latest events of a lock, or search those of all locks, newest first; needs a running Lockgate
    History(HistoryOptions),
    /// Wait for a lock, print its fence and leave it held, as for the later steps of a CI job; needs a running Lockgate
    ///
    /// With --any, it prints the key before the fence. Exits with 75 if the wait timed out, with 76 if it was superseded, and with 1
    /// if another invocation holds or awaits the lock under this owner. Nothing renews the lock, so its lease must outlast the work.
    #[command(args_override_self = true, infer_long_args = true)]
    Acquire {
        #[command(flatten)]
        lock: LockRequest,
        /// A name that no other holder has, such as the ID of the job
        #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
        owner: String,
        /// The lease [default: 1h, or the node's limit]
        #[arg(long, value_name = "TIME", value_parser = duration)]
        ttl: Option<Duration>,
    },
    /// Start a new lease for a lock; exits with 1 if the owner does not hold it; needs a running Lockgate
    Extend {
        #[command(flatten)]
        lock: HeldLock,
        /// The lease from now on [default: 1h, or the node's limit]
        #[arg(long, value_name = "TIME", value_parser = duration)]
        ttl: Option<Duration>,
    },
    /// Release a lock; exits with 1 if the owner does not hold it; needs a running Lockgate
    Release(HeldLock),
    /// List the waiters of a lock, next first; needs a running Lockgate
    Queue {
        /// The lock
        #[arg(value_parser = parse_key)]
        key: String,
        /// The maximum number of waiters [default: all]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        count: Option<u32>,
        /// Print the waiters as JSON
        #[arg(long)]
        json: bool,
    },
    /// End a wait; exits with 1 if the owner is not waiting; needs a running Lockgate
    Cancel(Waiter),
    /// Change the priority of a wait; exits with 1 if the owner is not waiting; needs a running Lockgate
    Promote {
        #[command(flatten)]
        waiter: Waiter,
        /// low, normal, high or critical
        #[arg(value_parser = parse_level)]
        level: PriorityLevel,
    },
    /// Force-release locks; each goes to its next waiter
    ///
    /// With --owner, --client or --match, it lists the locks and asks first, and frees none that has changed hands since it was listed.
    Force {
        /// The lock keys
        #[arg(value_name = "KEY", required_unless_present_any = ["pattern", "owner", "client"], conflicts_with_all = ["pattern", "owner", "client"])]
        keys: Vec<String>,
        #[command(flatten)]
        filter: LockFilter,
        /// Only locks held by the client with this IP address, address or name; needs a running Lockgate
        #[arg(long, value_name = "CLIENT", value_parser = parse_selector)]
        client: Option<String>,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// Stop new grants of matching locks on all nodes; needs a running Lockgate
    Freeze {
        /// The keys, as in KEYS
        #[arg(value_name = "GLOB")]
        pattern: String,
        /// Shown to whoever is refused or kept waiting
        reason: String,
        /// End the freeze after this long [default: when it is thawed]
        #[arg(long, value_name = "TIME", value_parser = duration)]
        ttl: Option<Duration>,
        /// Still grant calls of this priority or higher: normal, high or critical
        #[arg(long, value_name = "LEVEL", value_parser = parse_level)]
        allow: Option<PriorityLevel>,
    },
    /// End a freeze; needs a running Lockgate
    Thaw {
        /// The freeze's exact pattern
        #[arg(value_name = "GLOB")]
        pattern: String,
    },
    /// List the freezes; needs a running Lockgate
    Freezes {
        /// Print the freezes as JSON
        #[arg(long)]
        json: bool,
    },
    /// Treat keys that were wrongly detected as locks as data again; needs a running Lockgate
    Forget {
        /// The family's exact pattern, as 'lockgate status' shows it
        #[arg(value_name = "GLOB")]
        family: String,
    },
    /// End the restart guard, if no holder of a lost lock is left; needs a running Lockgate
    EndGuard {
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Write the held locks to standard output as JSON lines
    Export {
        #[command(flatten)]
        filter: LockFilter,
    },
    /// Create locks from JSON lines; existing keys are skipped
    ///
    /// A line needs key, owner and ttl_ms. Without a fence the lock gets a new one; with "fence": null it is written as SET NX writes it.
    Import {
        /// The file to read; "-" is standard input [default: standard input]
        file: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, Default, ValueEnum)]
pub(super) enum ProfileOrder {
    #[default]
    Waited,
    Held,
    Grants,
    Overruns,
}

#[derive(Args)]
pub(super) struct HistoryOptions {
    /// The lock
    #[arg(required_unless_present_any = ["pattern", "owner", "since", "until"], conflicts_with = "pattern")]
    pub key: Option<String>,
    /// Search the keys that match, as in KEYS
    #[arg(long = "match", value_name = "GLOB", value_parser = parse_selector)]
    pub pattern: Option<String>,
    /// Only events of this owner, or of those whose names begin with these parts, such as HOST:PID
    #[arg(long, value_name = "OWNER", value_parser = parse_selector)]
    pub owner: Option<String>,
    /// Only events from this time on: a time ago such as 2h, or a date such as '2027-01-04 22:00', in UTC unless it has an offset
    #[arg(long, value_name = "WHEN")]
    pub since: Option<PointInTime>,
    /// Only events up to this time
    #[arg(long, value_name = "WHEN")]
    pub until: Option<PointInTime>,
    /// The maximum number of events
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    pub count: u32,
    /// Print the events as JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Args)]
pub(super) struct LockFilter {
    /// Only keys that match, as in KEYS
    #[arg(long = "match", value_name = "GLOB", value_parser = parse_selector)]
    pub pattern: Option<String>,
    /// Only locks of this owner, or of those whose names begin with these parts, such as HOST:PID
    #[arg(long, value_name = "OWNER", value_parser = parse_selector)]
    pub owner: Option<String>,
}

impl LockFilter {
    pub fn selects_owner(&self, owner: &[u8]) -> bool {
        self.owner.as_ref().is_none_or(|wanted| owner_matches(owner, wanted.as_bytes()))
    }
}

#[derive(Subcommand)]
pub(super) enum AuditCommand {
    /// Verify that no line between the first and the last was changed or removed
    Verify {
        /// The files of one audit log, in any order
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

#[derive(Subcommand)]
pub(super) enum ConfigCommand {
    /// Validate the configuration and list every problem
    Check,
    /// Print the effective configuration with passwords masked
    Dump {
        /// Print the defaults with their descriptions
        #[arg(long)]
        defaults: bool,
    },
}

fn parse_connection_count(text: &str) -> anyhow::Result<usize> {
    text.parse().ok().filter(|count| (1..=1000).contains(count)).context("use a number from 1 to 1000")
}

fn parse_duration_allow_zero(text: &str) -> anyhow::Result<Duration> {
    units::try_parse_duration(text).map_err(|cause| anyhow!("{cause}; use a duration such as \"500ms\" or \"3s\""))
}

/// Takes a duration, or seconds as flock does. Those are rounded up to milliseconds.
fn parse_seconds(text: &str) -> anyhow::Result<Duration> {
    match text.trim().parse::<f64>() {
        Ok(seconds) if seconds.is_finite() && seconds >= 0.0 => {
            let wait_ms = Duration::from_secs_f64(seconds.min(WAIT_MAX_S)).as_nanos().div_ceil(1_000_000);
            Ok(Duration::from_millis(wait_ms.try_into()?))
        }
        _ => units::try_parse_duration(text)
            .map_err(|cause| anyhow!("{cause}; use seconds such as 10 or 0.5, or a duration such as \"5m\"")),
    }
}

/// An empty fence is what a script has after a failed `locks acquire`.
fn parse_fence(text: &str) -> anyhow::Result<String> {
    ensure!(text.is_empty() || text.parse::<NonZeroU64>().is_ok(), "use the number that 'locks acquire' has printed");
    Ok(text.to_owned())
}

fn parse_key(text: &str) -> anyhow::Result<String> {
    ensure!(!text.is_empty(), "the key is empty, perhaps from an unset variable; name the lock");
    Ok(text.to_owned())
}

fn parse_key_list(text: &str) -> anyhow::Result<KeyList> {
    let mut keys = Vec::new();
    for key in text.split(',') {
        ensure!(key == key.trim(), "a key begins or ends with a space; put only commas between the keys");
        if !keys.iter().any(|known| known == key) {
            keys.push(parse_key(key)?);
        }
        ensure!(keys.len() <= ANY_KEYS_MAX, "these are too many keys; name at most {ANY_KEYS_MAX}");
    }
    Ok(KeyList(keys))
}

fn parse_version(text: &str) -> anyhow::Result<u64> {
    let version = text.parse().ok().filter(|version| *version <= VERSION_MAX);
    version.with_context(|| format!("use a whole number from 0 to {VERSION_MAX}, such as a build number"))
}

fn parse_level(text: &str) -> anyhow::Result<PriorityLevel> {
    PriorityLevel::parse(text.as_bytes()).context("use low, normal, high or critical")
}

fn parse_selector(text: &str) -> anyhow::Result<String> {
    ensure!(!text.is_empty(), "it is empty, perhaps from an unset variable");
    Ok(text.to_owned())
}

fn duration(text: &str) -> anyhow::Result<Duration> {
    let duration = Some(parse_duration_allow_zero(text)?).filter(|duration| !duration.is_zero());
    duration.context("it must be longer than zero; use a duration such as \"500ms\" or \"3s\"")
}
