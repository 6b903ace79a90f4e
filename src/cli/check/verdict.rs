//! Turns the facts about an upstream server into findings. No I/O, so that every rule has a unit test.

use std::time::Duration;

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Weight {
    /// No change is needed.
    Fine,
    /// Informational.
    Note,
    /// Locks work, but with reduced reliability or performance.
    Warning,
    /// Locks do not work, or one lock can have two holders.
    Blocker,
}

impl Weight {
    pub(super) fn name(self) -> &'static str {
        match self {
            Weight::Fine => "ok",
            Weight::Note => "note",
            Weight::Warning => "WARNING",
            Weight::Blocker => "BLOCKER",
        }
    }
}

/// One line of the report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub weight: Weight,
    pub about: &'static str,
    pub says: String,
    /// What to change and why. Empty if no change is needed.
    pub advice: &'static str,
}

/// The settings and measurements of one server. A field is `None` if the server does not report it.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ServerFacts {
    pub is_valkey: bool,
    /// Major, minor.
    pub version: Option<(u32, u32)>,
    pub is_replica: bool,
    pub is_cluster: bool,
    /// In bytes; 0 means no limit.
    pub maxmemory: Option<u64>,
    pub maxmemory_policy: Option<String>,
    /// In bytes.
    pub used_memory: Option<u64>,
    pub has_aof: Option<bool>,
    pub fsync: Option<String>,
    /// The `save` setting is not empty.
    pub has_rdb: Option<bool>,
    pub replicas: Option<u32>,
    pub min_replicas: Option<u32>,
    /// The server closes connections that are idle for this many seconds; 0 disables that.
    pub idle_timeout_s: Option<u64>,
    pub clients: Option<u64>,
    pub max_clients: Option<u64>,
    /// How far the server's clock is ahead of this host's, in ms.
    pub clock_ahead_ms: Option<i64>,
    /// The error replies, if the server refuses scripts, `CLIENT TRACKING` or `SUBSCRIBE`.
    pub scripts_refused: Option<String>,
    pub tracking_refused: Option<String>,
    pub subscribe_refused: Option<String>,
    pub config_refused: bool,
    /// `PING` round-trip times, sorted.
    pub round_trips: Vec<Duration>,
    /// Locks without an expiry: a few sample keys, and the total count.
    pub endless: (Vec<String>, usize),
    /// The scan for locks without an expiry reached its time limit.
    pub is_scan_cut: bool,
}

/// Approximate upstream connections of a Lockgate with two workers: shared links in three lanes, plus some dedicated links.
const LINKS: u64 = 50;

/// Evaluates all rules for one server.
pub(super) fn findings(facts: &ServerFacts) -> Vec<Finding> {
    let mut all = vec![version(facts)];
    all.extend(role(facts));
    all.extend([memory(facts), persistence(facts), replicas(facts), scripts(facts)]);
    all.extend(hints(facts));
    all.extend(connections(facts));
    all.push(clock(facts));
    all.extend(latency(facts));
    all.extend(endless(facts));
    if facts.config_refused {
        all.push(finding(
            Weight::Note,
            "settings",
            "CONFIG GET is refused".into(),
            "appendfsync, save, min-replicas-to-write and timeout were not checked",
        ));
    }
    all
}

fn finding(weight: Weight, about: &'static str, says: String, advice: &'static str) -> Finding {
    Finding { weight, about, says, advice }
}

fn version(facts: &ServerFacts) -> Finding {
    let name = if facts.is_valkey { "Valkey" } else { "Redis" };
    let least = if facts.is_valkey { (7, 2) } else { (6, 2) };
    match facts.version {
        None => finding(
            Weight::Note,
            "version",
            "not reported by the server".into(),
            "Redis 6.2 and Valkey 7.2, and later, are supported",
        ),
        Some(version) if version < least => finding(
            Weight::Blocker,
            "version",
            format!("{name} {}.{}", version.0, version.1),
            "use Redis 6.2 or Valkey 7.2, or later: the scripts need commands that this server lacks",
        ),
        Some((major, minor)) => finding(Weight::Fine, "version", format!("{name} {major}.{minor}"), ""),
    }
}

fn role(facts: &ServerFacts) -> Option<Finding> {
    if facts.is_replica {
        let advice = "use its master or Sentinels (redis-sentinel://): a replica accepts no writes";
        return Some(finding(Weight::Blocker, "role", "a replica".into(), advice));
    }
    let advice = "use redis-cluster:// instead of redis://, or keys on other nodes are unreachable";
    facts.is_cluster.then(|| finding(Weight::Blocker, "role", "a node of a cluster".into(), advice))
}

fn memory(facts: &ServerFacts) -> Finding {
    const ABOUT: &str = "memory";
    let (Some(most), Some(policy)) = (facts.maxmemory, &facts.maxmemory_policy) else {
        return finding(
            Weight::Note,
            ABOUT,
            "the server does not report its maxmemory-policy".into(),
            "make sure it is noeviction: an evicted lock can be granted twice",
        );
    };
    let evicts = policy != "noeviction";
    if evicts && most > 0 {
        let says = format!("maxmemory {most} with maxmemory-policy {policy}");
        return finding(
            Weight::Blocker,
            ABOUT,
            says,
            "set maxmemory-policy noeviction, or give locks a server of their own: an evicted lock can be granted twice",
        );
    }
    if evicts {
        let says = format!("maxmemory-policy {policy}, without a maxmemory");
        return finding(
            Weight::Note,
            ABOUT,
            says,
            "set noeviction before setting maxmemory: an evicted lock can be granted twice",
        );
    }
    match facts.used_memory {
        Some(used) if most > 0 && used > most / 5 * 4 => finding(
            Weight::Warning,
            ABOUT,
            format!("{} % of maxmemory is used", used.saturating_mul(100) / most),
            "raise maxmemory, or delete data: a full server refuses locks",
        ),
        _ => finding(Weight::Fine, ABOUT, "nothing is evicted".into(), ""),
    }
}

fn persistence(facts: &ServerFacts) -> Finding {
    const ABOUT: &str = "persistence";
    match (facts.has_aof, facts.has_rdb, facts.fsync.as_deref()) {
        (Some(true), _, Some("no")) => finding(
            Weight::Warning,
            ABOUT,
            "appendonly yes, appendfsync no".into(),
            "set appendfsync everysec: a power failure can lose the locks of the last 30 seconds",
        ),
        (Some(true), _, _) => finding(Weight::Fine, ABOUT, "appendonly yes".into(), ""),
        (Some(false), Some(true), _) => finding(
            Weight::Warning,
            ABOUT,
            "snapshots only".into(),
            "set appendonly yes: a restart loses the locks granted since the last snapshot, so they can be granted twice",
        ),
        (Some(false), Some(false), _) => finding(
            Weight::Warning,
            ABOUT,
            "none".into(),
            "set appendonly yes: a restart frees every lock while the holders keep working",
        ),
        _ => finding(Weight::Note, ABOUT, "not reported by the server".into(), "make sure appendonly is yes"),
    }
}

fn replicas(facts: &ServerFacts) -> Finding {
    const ABOUT: &str = "replicas";
    match (facts.replicas, facts.min_replicas) {
        (Some(0), _) => finding(Weight::Note, ABOUT, "none".into(), "no other server can take over if this one fails"),
        (Some(count), Some(0)) => finding(
            Weight::Warning,
            ABOUT,
            format!("{count}, with min-replicas-to-write 0"),
            "set min-replicas-to-write 1 and min-replicas-max-lag 10: a partitioned master keeps granting locks that are lost in the failover",
        ),
        (Some(count), _) => finding(Weight::Fine, ABOUT, count.to_string(), ""),
        (None, _) => finding(Weight::Note, ABOUT, "not reported by the server".into(), ""),
    }
}

fn scripts(facts: &ServerFacts) -> Finding {
    match &facts.scripts_refused {
        Some(line) => finding(
            Weight::Blocker,
            "scripts",
            line.clone(),
            "grant the URL's user the permissions listed in docs/operations.md: all lock operations are scripts",
        ),
        None => finding(Weight::Fine, "scripts", "allowed".into(), ""),
    }
}

fn hints(facts: &ServerFacts) -> Vec<Finding> {
    let mut all = Vec::new();
    if let Some(line) = &facts.tracking_refused {
        all.push(finding(
            Weight::Warning,
            "tracking",
            line.clone(),
            "allow CLIENT TRACKING: without it a lock that is released directly on the upstream is detected up to 500 ms later",
        ));
    }
    if let Some(line) = &facts.subscribe_refused {
        all.push(finding(
            Weight::Warning,
            "pub/sub",
            line.clone(),
            "allow SUBSCRIBE and PUBLISH on lockgate:*: without them nodes cannot communicate",
        ));
    }
    if all.is_empty() {
        all.push(finding(Weight::Fine, "hints", "tracking and pub/sub are allowed".into(), ""));
    }
    all
}

fn connections(facts: &ServerFacts) -> Option<Finding> {
    if let Some(seconds) = facts.idle_timeout_s.filter(|seconds| *seconds > 0) {
        let says = format!("timeout {seconds}");
        return Some(finding(
            Weight::Warning,
            "connections",
            says,
            "set timeout 0: the server closes idle connections, which forces Lockgate to reconnect",
        ));
    }
    let (most, now) = (facts.max_clients?, facts.clients?);
    let says = format!("{now} of maxclients {most}");
    Some(if most.saturating_sub(now) < LINKS {
        finding(Weight::Warning, "connections", says, "raise maxclients: Lockgate needs a few dozen connections")
    } else {
        finding(Weight::Fine, "connections", says, "")
    })
}

fn clock(facts: &ServerFacts) -> Finding {
    match facts.clock_ahead_ms {
        None => finding(Weight::Note, "clock", "not reported by the server".into(), ""),
        Some(ahead) if ahead.abs() > 1000 => finding(
            Weight::Warning,
            "clock",
            format!("{} s {} this machine's", ahead.abs() / 1000, if ahead > 0 { "ahead of" } else { "behind" }),
            "run NTP on both: the skew affects PXAT, EXAT and log times (but not TTL leases)",
        ),
        Some(ahead) => {
            finding(Weight::Fine, "clock", format!("within {} ms of this machine's", ahead.abs().max(1)), "")
        }
    }
}

fn latency(facts: &ServerFacts) -> Option<Finding> {
    let (median, longest) = (facts.round_trips.get(facts.round_trips.len() / 2)?, facts.round_trips.last()?);
    let says = format!("median {:.2} ms, longest of {} {:.2} ms", ms(*median), facts.round_trips.len(), ms(*longest));
    Some(if *median > Duration::from_millis(10) {
        finding(
            Weight::Warning,
            "latency",
            says,
            "move Lockgate closer to its upstream: each lock takes at least one round trip",
        )
    } else {
        finding(Weight::Fine, "latency", says, "")
    })
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

fn endless(facts: &ServerFacts) -> Option<Finding> {
    let (names, count) = &facts.endless;
    let cut = if facts.is_scan_cut { " (partial scan)" } else { "" };
    if *count == 0 {
        return (!cut.is_empty())
            .then(|| finding(Weight::Note, "expiry", format!("no lock without an expiry{cut}"), ""));
    }
    let says = format!("{count} without expiry{cut}: {}", names.join(", "));
    Some(finding(
        Weight::Warning,
        "expiry",
        says,
        "a crashed holder keeps such a lock forever: set default_ttl in its rule, and release it with 'lockgate locks force'",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> ServerFacts {
        ServerFacts {
            version: Some((7, 0)),
            maxmemory: Some(0),
            maxmemory_policy: Some("noeviction".into()),
            used_memory: Some(1_000_000),
            has_aof: Some(true),
            fsync: Some("everysec".into()),
            has_rdb: Some(true),
            replicas: Some(2),
            min_replicas: Some(1),
            idle_timeout_s: Some(0),
            clients: Some(3),
            max_clients: Some(10_000),
            clock_ahead_ms: Some(-3),
            round_trips: vec![Duration::from_micros(200); 9],
            ..ServerFacts::default()
        }
    }

    #[track_caller]
    fn is(weight: Weight, about: &str, facts: &ServerFacts) {
        let all = findings(facts);
        let found = all.iter().find(|finding| finding.about == about);
        let found = found.unwrap_or_else(|| panic!("no finding about {about}: {all:?}"));
        assert_eq!(found.weight, weight, "{found:?}");
        assert_eq!(found.advice.is_empty(), weight == Weight::Fine, "{found:?}");
    }

    #[test]
    fn a_good_server_is_found_good() {
        for found in findings(&good()) {
            assert_eq!(found.weight, Weight::Fine, "{found:?}");
        }
    }

    #[test]
    fn what_makes_two_hold_one_lock_is_a_blocker() {
        is(Weight::Blocker, "version", &ServerFacts { version: Some((6, 0)), ..good() });
        is(Weight::Blocker, "version", &ServerFacts { is_valkey: true, ..good() });
        is(Weight::Blocker, "role", &ServerFacts { is_replica: true, ..good() });
        is(Weight::Blocker, "role", &ServerFacts { is_cluster: true, ..good() });
        is(
            Weight::Blocker,
            "memory",
            &ServerFacts { maxmemory: Some(1), maxmemory_policy: Some("volatile-lru".into()), ..good() },
        );
        is(Weight::Blocker, "scripts", &ServerFacts { scripts_refused: Some("NOPERM".into()), ..good() });
    }

    #[test]
    fn what_could_be_better_is_a_warning() {
        is(Weight::Note, "memory", &ServerFacts { maxmemory_policy: Some("allkeys-lru".into()), ..good() });
        is(Weight::Warning, "memory", &ServerFacts { maxmemory: Some(1_100_000), ..good() });
        is(Weight::Warning, "persistence", &ServerFacts { has_aof: Some(false), ..good() });
        is(Weight::Warning, "persistence", &ServerFacts { has_aof: Some(false), has_rdb: Some(false), ..good() });
        is(Weight::Warning, "persistence", &ServerFacts { fsync: Some("no".into()), ..good() });
        is(Weight::Warning, "replicas", &ServerFacts { min_replicas: Some(0), ..good() });
        is(Weight::Note, "replicas", &ServerFacts { replicas: Some(0), ..good() });
        is(Weight::Warning, "tracking", &ServerFacts { tracking_refused: Some("ERR".into()), ..good() });
        is(Weight::Warning, "pub/sub", &ServerFacts { subscribe_refused: Some("NOPERM".into()), ..good() });
        is(Weight::Warning, "connections", &ServerFacts { idle_timeout_s: Some(30), ..good() });
        is(Weight::Warning, "connections", &ServerFacts { max_clients: Some(20), ..good() });
        is(Weight::Warning, "clock", &ServerFacts { clock_ahead_ms: Some(-2000), ..good() });
        is(Weight::Warning, "latency", &ServerFacts { round_trips: vec![Duration::from_millis(20)], ..good() });
        is(Weight::Warning, "expiry", &ServerFacts { endless: (vec!["k".into()], 1), ..good() });
    }
}
