//! Collects an upstream server's version, settings and measurements for `lockgate check`.

use std::io;
use std::time::{Duration, Instant};

use redis::Value;

use super::findings::{Product, ServerFacts};
use super::keys::scan_keys;
use crate::cli::client::{ValueExt, error_text, lossy_text};
use crate::cli::direct::DirectConnection;
use lockgate_config::RuleConfig;
use lockgate_core::domain::WallClock;
use lockgate_upstream::ReplicationInfo;
use lockgate_upstream::connect::incompatibility::{info_shows_cluster, script_probe_command};

const LATENCY_PING_COUNT: usize = 100;
/// Time limit for all pings together, in case the server is far away.
const PING_TIME_LIMIT: Duration = Duration::from_millis(800);

/// Collects a server's settings and measurements. Fails only on I/O errors; a refused command is recorded in the result.
pub(super) fn gather_server_facts(connection: &DirectConnection, rules: &[RuleConfig]) -> io::Result<ServerFacts> {
    let mut facts = ServerFacts::default();
    // The default sections have all that is needed, and not every server knows `everything`.
    let reply = connection.query(&["INFO"])?;
    facts.info_error = error_text(&reply);
    if let Some(info) = reply.as_bytes() {
        parse_info_reply(&mut facts, info);
    }
    read_redis_config(&mut facts, connection)?;
    let sent_us = WallClock::default().unix_us();
    if let Value::Array(parts) = connection.query(&["TIME"])?
        && let [Some(secs), Some(micros)] =
            [0, 1].map(|at| parse_number::<u64>(parts.get(at).and_then(Value::as_bytes)))
    {
        let local_us = sent_us.midpoint(WallClock::default().unix_us());
        let server_us = secs.saturating_mul(1_000_000).saturating_add(micros);
        facts.clock_ahead_ms = i64::try_from((i128::from(server_us) - i128::from(local_us)) / 1000).ok();
    }
    // `MOVED` also means that scripts are allowed: the probe's key just belongs to another cluster node.
    let would_run = |line: &String| line.starts_with("NOSCRIPT") || line.starts_with("MOVED");
    facts.script_error = error_text(&connection.query(&script_probe_command())?).filter(|line| !would_run(line));
    for _ in 0..LATENCY_PING_COUNT {
        let started_at = Instant::now();
        connection.query(&["PING"])?;
        facts.ping_round_trips.push(started_at.elapsed());
        if facts.ping_round_trips.iter().sum::<Duration>() > PING_TIME_LIMIT {
            break;
        }
    }
    facts.ping_round_trips.sort();
    scan_keys(&mut facts, connection, rules)?;
    Ok(facts)
}

fn parse_info_reply(facts: &mut ServerFacts, info: &[u8]) {
    let field = |name: &str| {
        let mut lines = info.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"))
    };
    // Other servers also report a `redis_version`.
    let own_version =
        [(Product::Valkey, "valkey_version"), (Product::Kvrocks, "kvrocks_version"), (Product::Redis, "redis_version")];
    let (product, version) = own_version.into_iter().find_map(|(product, name)| Some((product, field(name)?))).unzip();
    facts.product = product.unwrap_or_default();
    let replication = ReplicationInfo(info);
    facts.has_run_id = field("run_id").or(replication.replication_id()).is_some();
    facts.version = version.and_then(|version| {
        let mut parts = version.split(|byte| *byte == b'.').map(|part| parse_number(Some(part)));
        Some((parts.next()??, parts.next()??))
    });
    facts.is_replica = replication.is_replica();
    facts.is_cluster = info_shows_cluster(info);
    facts.used_memory = parse_number(field("used_memory"));
    facts.maxmemory = parse_number(field("maxmemory"));
    facts.maxmemory_policy = field("maxmemory_policy").map(lossy_text);
    facts.has_aof = parse_number(field("aof_enabled")).map(|enabled: u64| enabled != 0);
    facts.replicas = replication.replicas().and_then(|list| list.count().try_into().ok());
    facts.good_replicas = replication.good_replicas().and_then(|count| count.try_into().ok());
    facts.clients = parse_number(field("connected_clients"));
    facts.max_clients = parse_number(field("maxclients"));
}

fn read_redis_config(facts: &mut ServerFacts, connection: &DirectConnection) -> io::Result<()> {
    let names = ["appendfsync", "save", "min-replicas-to-write", "timeout"];
    let replies = connection.pipeline(&names.map(|name| vec![&b"CONFIG"[..], b"GET", name.as_bytes()]))?;
    facts.is_config_get_refused = replies.iter().any(|reply| error_text(reply).is_some());
    let [fsync, save, min_replicas, timeout] = std::array::from_fn(|at| match &replies[at] {
        Value::Map(pairs) => pairs.first()?.1.as_bytes(),
        Value::Array(pair) => pair.get(1)?.as_bytes(),
        _ => None,
    });
    facts.appendfsync = fsync.map(lossy_text);
    facts.has_rdb = save.map(|save| !save.is_empty());
    facts.min_replicas = parse_number(min_replicas);
    facts.idle_timeout_s = parse_number(timeout);
    Ok(())
}

fn parse_number<T: std::str::FromStr>(text: Option<&[u8]>) -> Option<T> {
    std::str::from_utf8(text?).ok()?.parse().ok()
}
