//! Turns the facts about an upstream server into findings. No I/O, so that every rule has a unit test.

use std::time::Duration;

use self::Severity::{Blocker, Note, Warning};
use lockgate_upstream::capabilities::Capability;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Severity {
    /// No change is needed.
    Ok,
    Note,
    /// Locks work, but with reduced reliability or performance.
    Warning,
    /// Locks do not work, or one lock can have two holders.
    Blocker,
}

impl Severity {
    pub(super) fn name(self) -> &'static str {
        match self {
            Severity::Ok => "ok",
            Severity::Note => "note",
            Severity::Warning => "WARNING",
            Severity::Blocker => "BLOCKER",
        }
    }
}

/// One result in the report of `lockgate check`.
#[derive(Debug)]
pub(super) struct CheckFinding {
    pub severity: Severity,
    pub topic: &'static str,
    pub message: String,
    /// What to change and why. Empty if no change is needed.
    pub advice: String,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Product {
    #[default]
    Redis,
    Valkey,
    Kvrocks,
}

/// The settings and measurements of one server. A field is `None` if the server does not report it.
#[derive(Default)]
pub(super) struct ServerFacts {
    pub product: Product,
    /// The server's major and minor version.
    pub version: Option<(u32, u32)>,
    pub is_replica: bool,
    pub is_cluster: bool,
    /// The server's memory limit in bytes; 0 means no limit.
    pub maxmemory: Option<u64>,
    pub maxmemory_policy: Option<String>,
    /// The server's memory usage in bytes.
    pub used_memory: Option<u64>,
    pub has_aof: Option<bool>,
    pub appendfsync: Option<String>,
    /// RDB snapshots are enabled: the `save` setting is not empty.
    pub has_rdb: Option<bool>,
    pub replicas: Option<u32>,
    pub min_replicas: Option<u32>,
    /// The replicas that count for `min-replicas-to-write`.
    pub good_replicas: Option<u32>,
    /// The server closes connections that are idle for this many seconds; 0 disables that.
    pub idle_timeout_s: Option<u64>,
    pub clients: Option<u64>,
    pub max_clients: Option<u64>,
    /// How far the server's clock is ahead of this host's, in ms.
    pub clock_ahead_ms: Option<i64>,
    /// The server's error reply, if it refuses to run Lua scripts.
    pub script_error: Option<String>,
    /// Each with the server's error.
    pub missing_capabilities: Vec<(Capability, String)>,
    /// `None` if no lock was tried.
    pub lock_cycle: Option<anyhow::Result<()>>,
    pub shared_lock_error: Option<String>,
    pub has_run_id: bool,
    pub info_error: Option<String>,
    pub is_config_get_refused: bool,
    /// `PING` round-trip times, sorted.
    pub ping_round_trips: Vec<Duration>,
    /// Locks without an expiry: a few sample keys, and the total count.
    pub locks_without_expiry: (Vec<String>, usize),
    /// The scan for locks without an expiry reached its time limit.
    pub did_key_scan_time_out: bool,
    /// The server's error, if the scan for those locks was refused.
    pub key_scan_error: Option<String>,
    /// Keys of libraries that only try a lock.
    pub try_only_keys: Vec<Vec<u8>>,
    /// Hashes and sorted sets with the layout of a lock library.
    pub collection_locks: Vec<Vec<u8>>,
}

/// Roughly how many upstream connections a Lockgate with two worker threads opens.
const TYPICAL_UPSTREAM_CONNECTIONS: u64 = 50;

/// Runs every check on one server's settings and measurements.
pub(super) fn evaluate_server_facts(facts: &ServerFacts) -> Vec<CheckFinding> {
    let mut all = vec![check_version(facts)];
    all.extend(check_server_role(facts));
    all.extend([check_memory(facts), check_persistence(facts), check_replicas(facts), check_lua_allowed(facts)]);
    all.extend(check_lock_cycle(facts));
    if let Some(failure) = &facts.shared_lock_error {
        let advice = "to use SHARED and LIMIT, allow ZADD, ZREM, ZCARD and ZRANGE";
        all.push(finding(Note, "shared", failure, advice));
    }
    all.extend(check_capabilities(facts));
    all.extend(check_connection_limits(facts));
    all.push(check_clock_skew(facts));
    all.extend(check_latency(facts));
    all.extend(check_locks_without_ttl(facts));
    if let Some(line) = &facts.info_error {
        let advice = "allow INFO: without it Lockgate cannot tell that the master has changed or restarted, and locks are unprotected";
        all.push(finding(Warning, "info", line, advice));
    }
    if facts.is_config_get_refused {
        let advice = "appendfsync, save, min-replicas-to-write and timeout were not checked";
        all.push(finding(Note, "settings", "CONFIG GET is refused", advice));
    }
    all
}

pub(super) fn finding(severity: Severity, topic: &'static str, message: &str, advice: &str) -> CheckFinding {
    CheckFinding { severity, topic, message: message.to_owned(), advice: advice.to_owned() }
}

/// A finding that needs no change.
pub(super) fn ok_finding(topic: &'static str, message: &str) -> CheckFinding {
    finding(Severity::Ok, topic, message, "")
}

fn check_version(facts: &ServerFacts) -> CheckFinding {
    let (name, min_version) = match facts.product {
        Product::Redis => ("Redis", (6, 2)),
        Product::Valkey => ("Valkey", (7, 2)),
        // The lock that is tried shows whether an older version works.
        Product::Kvrocks => ("Kvrocks", (0, 0)),
    };
    match facts.version {
        None => {
            let advice = "Redis 6.2 and Valkey 7.2, and later, are supported";
            finding(Note, "version", "not reported by the server", advice)
        }
        Some((major, minor)) if (major, minor) < min_version => {
            let advice = "use Redis 6.2 or Valkey 7.2, or later: the scripts need commands that this server lacks";
            finding(Blocker, "version", &format!("{name} {major}.{minor}"), advice)
        }
        Some((major, minor)) => ok_finding("version", &format!("{name} {major}.{minor}")),
    }
}

fn check_server_role(facts: &ServerFacts) -> Option<CheckFinding> {
    if facts.is_replica {
        let advice = "use its master or Sentinels (redis-sentinel://): a replica accepts no writes";
        return Some(finding(Blocker, "role", "a replica", advice));
    }
    let advice = "use redis-cluster:// instead of redis://, or keys on other nodes are unreachable";
    facts.is_cluster.then(|| finding(Blocker, "role", "a node of a cluster", advice))
}

fn check_memory(facts: &ServerFacts) -> CheckFinding {
    const TOPIC: &str = "memory";
    let (Some(max_bytes), Some(policy)) = (facts.maxmemory, &facts.maxmemory_policy) else {
        let advice = "make sure it is noeviction: an evicted lock can be granted twice";
        return finding(Note, TOPIC, "the server does not report its maxmemory-policy", advice);
    };
    let evicts = policy != "noeviction";
    if evicts && max_bytes > 0 {
        let message = format!("maxmemory {max_bytes} with maxmemory-policy {policy}");
        let advice = "set maxmemory-policy noeviction, or give locks a server of their own: an evicted lock can be granted twice";
        return finding(Blocker, TOPIC, &message, advice);
    }
    if evicts {
        let message = format!("maxmemory-policy {policy}, without a maxmemory");
        let advice = "set noeviction before setting maxmemory: an evicted lock can be granted twice";
        return finding(Note, TOPIC, &message, advice);
    }
    match facts.used_memory {
        Some(used) if max_bytes > 0 && used > max_bytes / 5 * 4 => {
            let advice = "raise maxmemory, or delete data: a full server refuses locks";
            finding(Warning, TOPIC, &format!("{} % of maxmemory is used", used.saturating_mul(100) / max_bytes), advice)
        }
        _ => ok_finding(TOPIC, "nothing is evicted"),
    }
}

fn check_persistence(facts: &ServerFacts) -> CheckFinding {
    const TOPIC: &str = "persistence";
    match (facts.has_aof, facts.has_rdb, facts.appendfsync.as_deref()) {
        (Some(true), _, Some("no")) => {
            let advice = "set appendfsync everysec: a power failure can lose the writes of the last 30 seconds, and the locks among them that no running node restores";
            finding(Warning, TOPIC, "appendonly yes, appendfsync no", advice)
        }
        (Some(true), _, _) => ok_finding(TOPIC, "appendonly yes"),
        (Some(false), Some(true), _) => {
            let advice = "set appendonly yes: a restart loses the writes since the last snapshot, and a lock that no running node restores can be granted twice";
            finding(Warning, TOPIC, "snapshots only", advice)
        }
        (Some(false), Some(false), _) => {
            let advice = "set appendonly yes: a restart loses all data, and a lock that no running node restores can be granted twice";
            finding(Warning, TOPIC, "none", advice)
        }
        _ => finding(Note, TOPIC, "not reported by the server", "make sure appendonly is yes"),
    }
}

fn check_replicas(facts: &ServerFacts) -> CheckFinding {
    const TOPIC: &str = "replicas";
    if let Some(good) = facts.good_replicas
        && good < facts.min_replicas.unwrap_or(1)
    {
        let advice =
            "start the missing replicas, or lower min-replicas-to-write: the server refuses all writes and locks";
        return finding(Warning, TOPIC, &format!("{good} in sync, too few for min-replicas-to-write"), advice);
    }
    match (facts.replicas, facts.min_replicas) {
        (Some(0), _) => finding(Note, TOPIC, "none", "no other server can take over if this one fails"),
        (Some(count), Some(0)) => {
            let advice = "set min-replicas-to-write 1 and min-replicas-max-lag 10: a partitioned master keeps accepting writes that the failover discards";
            finding(Warning, TOPIC, &format!("{count}, with min-replicas-to-write 0"), advice)
        }
        (Some(count), _) => ok_finding(TOPIC, &count.to_string()),
        (None, _) => finding(Note, TOPIC, "not reported by the server", ""),
    }
}

fn check_lua_allowed(facts: &ServerFacts) -> CheckFinding {
    let Some(line) = &facts.script_error else { return ok_finding("scripts", "allowed") };
    let advice =
        "grant the URL's user the permissions listed in docs/deploy/permissions.md: all lock operations are scripts";
    finding(Blocker, "scripts", line, advice)
}

fn check_lock_cycle(facts: &ServerFacts) -> Option<CheckFinding> {
    Some(match facts.lock_cycle.as_ref()? {
        Ok(()) => ok_finding("locks", "a lock was taken, queued for, renewed, handed over and released"),
        Err(failure) => {
            let advice = "remove the cause that the server names; docs/deploy/permissions.md lists the permissions that locks need";
            finding(Blocker, "locks", &failure.to_string(), advice)
        }
    })
}

fn check_capabilities(facts: &ServerFacts) -> Vec<CheckFinding> {
    let is_hint = |capability| matches!(capability, Capability::Tracking | Capability::PubSub);
    let report = |(capability, refusal): &(Capability, String)| {
        let loss = capability.loss();
        let severity = if loss.is_serious || is_hint(*capability) { Warning } else { Note };
        finding(severity, loss.topic, &format!("{refusal}; {}", loss.effect), loss.fix)
    };
    let mut all: Vec<_> = facts.missing_capabilities.iter().map(report).collect();
    if !facts.missing_capabilities.iter().any(|(capability, _)| is_hint(*capability)) {
        all.push(ok_finding("hints", "tracking and pub/sub are allowed"));
    }
    all
}

fn check_connection_limits(facts: &ServerFacts) -> Option<CheckFinding> {
    if let Some(seconds) = facts.idle_timeout_s.filter(|seconds| *seconds > 0) {
        let message = format!("timeout {seconds}");
        let advice = "set timeout 0: the server closes idle connections, which forces Lockgate to reconnect";
        return Some(finding(Warning, "connections", &message, advice));
    }
    let max_clients = facts.max_clients?;
    let connected = facts.clients?;
    let message = format!("{connected} of maxclients {max_clients}");
    Some(if max_clients.saturating_sub(connected) < TYPICAL_UPSTREAM_CONNECTIONS {
        finding(Warning, "connections", &message, "raise maxclients: Lockgate needs a few dozen connections")
    } else {
        ok_finding("connections", &message)
    })
}

fn check_clock_skew(facts: &ServerFacts) -> CheckFinding {
    match facts.clock_ahead_ms {
        None => finding(Note, "clock", "not reported by the server", ""),
        Some(ahead) if ahead.abs() > 1000 => {
            let advice = "run NTP on both: the skew affects PXAT, EXAT and log times (but not TTL leases)";
            let direction = if ahead > 0 { "ahead of" } else { "behind" };
            finding(Warning, "clock", &format!("{} s {direction} this machine's", ahead.abs() / 1000), advice)
        }
        Some(ahead) => ok_finding("clock", &format!("within {} ms of this machine's", ahead.abs().max(1))),
    }
}

fn check_latency(facts: &ServerFacts) -> Option<CheckFinding> {
    let median = facts.ping_round_trips.get(facts.ping_round_trips.len() / 2)?;
    let longest = facts.ping_round_trips.last()?;
    let [median_ms, longest_ms] = [median, longest].map(|time| time.as_secs_f64() * 1000.0);
    let message = format!("median {median_ms:.2} ms, longest of {} {longest_ms:.2} ms", facts.ping_round_trips.len());
    Some(if *median > Duration::from_millis(10) {
        let advice = "move Lockgate closer to its upstream: each lock takes at least one round trip";
        finding(Warning, "latency", &message, advice)
    } else {
        ok_finding("latency", &message)
    })
}

fn check_locks_without_ttl(facts: &ServerFacts) -> Option<CheckFinding> {
    if let Some(error) = &facts.key_scan_error {
        let advice = "allow SCAN, GETRANGE and PTTL, so that locks without an expiry can be found";
        return Some(finding(Note, "expiry", &format!("not checked: {error}"), advice));
    }
    let (names, count) = &facts.locks_without_expiry;
    let partial_note = if facts.did_key_scan_time_out { " (partial scan)" } else { "" };
    if *count == 0 {
        return facts
            .did_key_scan_time_out
            .then(|| finding(Note, "expiry", "no lock without an expiry (partial scan)", ""));
    }
    let message = format!("{count} without expiry{partial_note}: {}", names.join(", "));
    let advice = "a crashed holder keeps such a lock forever: set default_ttl in its rule, and release it with 'lockgate locks force'; \
                  if the key is data, give it a rule with data = true";
    Some(finding(Warning, "expiry", &message, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy_facts() -> ServerFacts {
        ServerFacts {
            version: Some((7, 0)),
            maxmemory: Some(0),
            maxmemory_policy: Some("noeviction".into()),
            used_memory: Some(1_000_000),
            has_aof: Some(true),
            appendfsync: Some("everysec".into()),
            has_rdb: Some(true),
            replicas: Some(2),
            min_replicas: Some(1),
            good_replicas: Some(1),
            idle_timeout_s: Some(0),
            clients: Some(3),
            max_clients: Some(10_000),
            clock_ahead_ms: Some(-3),
            ping_round_trips: vec![Duration::from_micros(200); 9],
            ..ServerFacts::default()
        }
    }

    #[track_caller]
    fn assert_severity(severity: Severity, topic: &str, facts: &ServerFacts) {
        let all = evaluate_server_facts(facts);
        let found = all.iter().find(|finding| finding.topic == topic);
        let found = found.unwrap_or_else(|| panic!("no finding about {topic}: {all:?}"));
        assert_eq!(found.severity, severity, "{found:?}");
        assert_eq!(found.advice.is_empty(), severity == Severity::Ok, "{found:?}");
    }

    #[test]
    fn a_well_configured_server_has_no_warnings() {
        for found in evaluate_server_facts(&healthy_facts()) {
            assert_eq!(found.severity, Severity::Ok, "{found:?}");
        }
    }

    #[test]
    fn unsafe_settings_are_blockers() {
        assert_severity(Severity::Blocker, "version", &ServerFacts { version: Some((6, 0)), ..healthy_facts() });
        assert_severity(Severity::Blocker, "version", &ServerFacts { product: Product::Valkey, ..healthy_facts() });
        assert_severity(
            Severity::Blocker,
            "locks",
            &ServerFacts { lock_cycle: Some(Err(anyhow::anyhow!("OOM"))), ..healthy_facts() },
        );
        assert_severity(Severity::Blocker, "role", &ServerFacts { is_replica: true, ..healthy_facts() });
        assert_severity(Severity::Blocker, "role", &ServerFacts { is_cluster: true, ..healthy_facts() });
        assert_severity(
            Severity::Blocker,
            "memory",
            &ServerFacts { maxmemory: Some(1), maxmemory_policy: Some("volatile-lru".into()), ..healthy_facts() },
        );
        assert_severity(
            Severity::Blocker,
            "scripts",
            &ServerFacts { script_error: Some("NOPERM".into()), ..healthy_facts() },
        );
    }

    #[test]
    fn suboptimal_settings_are_warnings() {
        assert_severity(
            Severity::Note,
            "memory",
            &ServerFacts { maxmemory_policy: Some("allkeys-lru".into()), ..healthy_facts() },
        );
        assert_severity(Severity::Warning, "memory", &ServerFacts { maxmemory: Some(1_100_000), ..healthy_facts() });
        assert_severity(Severity::Warning, "persistence", &ServerFacts { has_aof: Some(false), ..healthy_facts() });
        assert_severity(
            Severity::Warning,
            "persistence",
            &ServerFacts { has_aof: Some(false), has_rdb: Some(false), ..healthy_facts() },
        );
        assert_severity(
            Severity::Warning,
            "persistence",
            &ServerFacts { appendfsync: Some("no".into()), ..healthy_facts() },
        );
        assert_severity(Severity::Warning, "replicas", &ServerFacts { min_replicas: Some(0), ..healthy_facts() });
        let too_few = ServerFacts { min_replicas: Some(2), good_replicas: Some(1), ..healthy_facts() };
        assert_severity(Severity::Warning, "replicas", &too_few);
        assert_severity(Severity::Note, "replicas", &ServerFacts { replicas: Some(0), ..healthy_facts() });
        assert_severity(
            Severity::Warning,
            "tracking",
            &ServerFacts { missing_capabilities: vec![(Capability::Tracking, "ERR".into())], ..healthy_facts() },
        );
        assert_severity(
            Severity::Warning,
            "pub/sub",
            &ServerFacts { missing_capabilities: vec![(Capability::PubSub, "NOPERM".into())], ..healthy_facts() },
        );
        assert_severity(Severity::Warning, "connections", &ServerFacts { idle_timeout_s: Some(30), ..healthy_facts() });
        assert_severity(Severity::Warning, "connections", &ServerFacts { max_clients: Some(20), ..healthy_facts() });
        assert_severity(Severity::Warning, "clock", &ServerFacts { clock_ahead_ms: Some(-2000), ..healthy_facts() });
        assert_severity(
            Severity::Warning,
            "latency",
            &ServerFacts { ping_round_trips: vec![Duration::from_millis(20)], ..healthy_facts() },
        );
        assert_severity(
            Severity::Warning,
            "expiry",
            &ServerFacts { locks_without_expiry: (vec!["k".into()], 1), ..healthy_facts() },
        );
    }
}
