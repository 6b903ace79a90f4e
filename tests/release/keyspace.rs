//! What Lockgate stores on the upstream, on one server, a cluster and a quorum: lock values, queue entries and counters.

use crate::builds::{Build, await_waiters, format_of};
use crate::fixtures::{self, bytes, includes, latin1, mask_ids, to_json};
use lockgate_testkit::{Cluster, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, poll_until};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// A lease that outlasts the fixtures, in ms.
pub const CENTURY: i64 = 100 * 365 * 24 * 3600 * 1000;
/// A key that is not UTF-8, as Latin-1.
const BINARY_KEY: &str = "bin\u{ff}\u{0}\n";
const LOCKS: [&str; 7] = ["job", "repeated", "transferred", "{tag}.first", "{tag}.second", BINARY_KEY, "lock:plain"];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Topology {
    Single,
    Cluster,
    Quorum,
}

pub const TOPOLOGIES: [Topology; 3] = [Topology::Single, Topology::Cluster, Topology::Quorum];

impl Topology {
    /// The servers and their URL.
    pub fn start(self) -> (Vec<RedisServer>, String) {
        let (scheme, servers) = match self {
            Topology::Single => ("redis", vec![RedisServer::start()]),
            Topology::Cluster => ("redis-cluster", Cluster::with(ServerKind::Redis70, 2, false, &[]).servers),
            Topology::Quorum => ("redis-quorum", (0..3).map(|_| RedisServer::start()).collect()),
        };
        let addresses: Vec<String> = servers.iter().map(|server| server.addr().to_string()).collect();
        (servers, format!("{scheme}://{}", addresses.join(",")))
    }

    fn fixture(self) -> String {
        format!("keyspace-{self:?}.json").to_lowercase()
    }
}

/// No node is taken for dead during a test, so nobody removes the queue entries of the fixtures.
pub fn config(id: &str) -> String {
    format!(
        "max_ttl = '876000h'\nnodes = {{ id = '{id}', timeout = '10m' }}\n\
         [[lock_keys]]\nmatch = 'lock:*'\npoll_ticket = '10m'\n"
    )
}

fn run(wire: &mut Wire, line: &str) -> Reply {
    Reply::parse(&wire.call(&line.split(' ').map(bytes).collect::<Vec<_>>()))
}

/// Takes one lock in each way that writes a value.
pub fn take_locks(node: &Lockgate) {
    let mut wire = node.wire();
    for line in [
        format!("LOCK.ACQUIRE job ann TTL {CENTURY} WAIT 60000 PRIORITY high META a\u{1f}b\u{fe}"),
        format!("LOCK.ACQUIRE repeated bob TTL {CENTURY}"),
        format!("LOCK.ACQUIRE repeated bob TTL {CENTURY}"),
        format!("LOCK.PRIORITY transferred ann low TTL {CENTURY}"),
        "LOCK.TRANSFER transferred ann cat".to_owned(),
        format!("LOCK.ACQUIREALL 2 {{tag}}.first {{tag}}.second dan TTL {CENTURY}"),
        format!("LOCK.ACQUIRE {BINARY_KEY} \u{e9}ve TTL {CENTURY}"),
        format!("SET lock:plain token NX PX {CENTURY}"),
    ] {
        let reply = run(&mut wire, &line);
        assert!(reply != Reply::Nil && !reply.is_error(""), "{line}: {reply:?}");
    }
}

pub fn describe_locks(node: &Lockgate) -> Value {
    let mut wire = node.wire3();
    LOCKS.iter().map(|key| to_json(&run(&mut wire, &format!("LOCK.INFO {key}")))).collect()
}

/// Each lock reads as it did, excludes others, and can be extended and released by its holder.
pub fn assert_locks_work(node: &Lockgate, released: &Value) {
    let today = describe_locks(node);
    assert!(includes(&today, released, &["ttl", "waiters"]), "{today:#}");
    let mut wire = node.wire();
    for lock in released.as_array().unwrap() {
        let (key, owner) = (lock["key"].as_str().unwrap(), lock["owner"].as_str().unwrap());
        let fence = lock["fence"].as_i64().map_or(String::new(), |fence| format!(" FENCE {fence}"));
        assert_eq!(run(&mut wire, &format!("LOCK.ACQUIRE {key} stranger")), Reply::Nil, "{key}");
        assert_eq!(run(&mut wire, &format!("LOCK.EXTEND {key} {owner} 600000{fence}")), Reply::Int(1), "{key}");
        assert_eq!(run(&mut wire, &format!("LOCK.RELEASE {key} {owner}{fence}")), Reply::Int(1), "{key}");
    }
}

/// Everything that a node of that build stores for `take_locks` and three waiters.
fn store(build: &Build, topology: Topology) -> Value {
    // A quorum's slowest master may receive two writes out of order, and then legitimately differs from the others for good.
    (0..5).find_map(|_| try_store(build, topology)).expect("every server has its keys")
}

fn try_store(build: &Build, topology: Topology) -> Option<Value> {
    let (servers, url) = topology.start();
    let node = build.serve(&url, &config("old"));
    take_locks(&node);
    let mut waiters = [node.wire(), node.wire()];
    waiters[0].ask_line("LOCK.ACQUIRE repeated fay WAIT 600000 TTL 5000 META note");
    waiters[1].ask_line("LOCK.ACQUIRE {tag}.first gus WAIT 600000 PRIORITY high");
    assert_eq!(node.wire().run("SET lock:plain poller NX PX 7000"), Reply::Nil);
    ["repeated", "{tag}.first", "lock:plain"].iter().for_each(|key| await_waiters(&node, key, 1));
    // A quorum answers before its last master has.
    let servers = poll_until(TIMEOUT / 4, || {
        let dumps: Vec<Value> = servers.iter().map(dump).collect();
        let has_locks = |dump: &Value| LOCKS.iter().all(|key| dump["keys"][key] == dumps[0]["keys"][key]);
        let is_settled = |dump: &Value| has_locks(dump) && !dump["keys"].to_string().contains("lockgate:low:");
        (topology != Topology::Quorum || dumps.iter().all(is_settled)).then_some(dumps)
    })?;
    Some(json!({ "format": format_of(&node), "locks": describe_locks(&node), "servers": servers }))
}

fn run_id(server: &RedisServer) -> String {
    server.side_wire().run("INFO server").text().split_once("run_id:").unwrap().1[..40].to_owned()
}

fn dump(server: &RedisServer) -> Value {
    let mut wire = server.side_wire();
    wire.run("HELLO 3");
    let keys = to_json(&wire.run("KEYS *"));
    let entry = |key: &Value| {
        let key = key.as_str().unwrap();
        let read = if run(&mut wire, &format!("TYPE {key}")).text() == "hash" { "HGETALL" } else { "GET" };
        let value = to_json(&run(&mut wire, &format!("{read} {key}")));
        (key.to_owned(), json!({ "value": value, "expires": run(&mut wire, &format!("PTTL {key}")).int() >= 0 }))
    };
    json!({ "run_id": run_id(server), "keys": keys.as_array().unwrap().iter().map(entry).collect::<Value>() })
}

/// Loads the dumps as if these servers had been running all along.
fn restore(servers: &[RedisServer], dumps: &[Value]) {
    let renamed: Vec<_> = dumps.iter().zip(servers).map(|(dump, server)| (&dump["run_id"], run_id(server))).collect();
    let text = |value: &Value| {
        let rename = |text: String, (old, new): &(&Value, String)| text.replace(old.as_str().unwrap(), new);
        bytes(&renamed.iter().fold(value.as_str().unwrap().to_owned(), rename))
    };
    for (server, dump) in servers.iter().zip(dumps) {
        let mut wire = server.side_wire();
        for (key, entry) in dump["keys"].as_object().unwrap() {
            let write = match entry["value"].as_object() {
                Some(fields) => {
                    let pairs = fields.iter().flat_map(|(name, value)| [bytes(name), text(value)]);
                    [bytes("HSET"), bytes(key)].into_iter().chain(pairs).collect()
                }
                None => vec![bytes("SET"), bytes(key), text(&entry["value"])],
            };
            assert!(!wire.call(&write).starts_with(b"-"), "{key}");
            if entry["expires"] == true {
                run(&mut wire, &format!("PEXPIRE {key} 600000"));
            }
        }
    }
}

pub fn record(released: &Build) {
    TOPOLOGIES.iter().for_each(|topology| fixtures::write_json(&topology.fixture(), &store(released, *topology)));
}

#[test]
fn stored_locks_and_queue_entries_are_honoured() {
    for topology in TOPOLOGIES {
        let ((servers, url), released) = (topology.start(), fixtures::read_json(&topology.fixture()));
        restore(&servers, released["servers"].as_array().unwrap());
        let node = Build::today().serve(&url, &config("new"));
        let mut wire = node.wire();
        assert_eq!(wire.run("PING").text(), "PONG");
        assert_locks_work(&node, &released["locks"]);
        assert!(wire.run("LOCK.ACQUIRE job new").int() > released["locks"][0]["fence"].as_i64().unwrap());
        // A quorum stores no queues.
        if topology == Topology::Quorum {
            continue;
        }
        let claim = latin1(&wire.call(&["GET", "lock:plain"]));
        assert!(claim.contains("\u{1f}old:") && claim.contains("?\u{1f}"), "the release went to the poller: {claim:?}");
        for (key, priority, goes_first) in
            [("repeated", "normal", false), ("repeated", "high", true), ("{tag}.first", "high", false)]
        {
            restore(&servers, released["servers"].as_array().unwrap());
            wire.run(&format!("DEL {key}"));
            let reply = wire.run(&format!("LOCK.PRIORITY {key} new {priority}"));
            assert_eq!(matches!(reply, Reply::Int(_)), goes_first, "{topology:?}: {priority} on {key}: {reply:?}");
        }
    }
}

/// The kind of a companion key, such as `q` for `lockgate:q:job`; `None` for a user's key.
fn companion_kind(key: &str) -> Option<&str> {
    key.strip_prefix("lockgate:")?.split(':').next()
}

fn entries(stored: &Value) -> impl Iterator<Item = (&String, &Value)> {
    stored["servers"].as_array().unwrap().iter().flat_map(|server| server["keys"].as_object().unwrap())
}

/// A released node reads these keys. Later formats may only add kinds of companion keys that it does not use on that topology.
#[test]
fn what_format_1_stored_is_stored_in_the_same_form() {
    for topology in TOPOLOGIES {
        let (released, today) = (fixtures::read_json(&topology.fixture()), store(&Build::today(), topology));
        let released_kinds: BTreeSet<_> = entries(&released).map(|(key, _)| companion_kind(key)).collect();
        let forms = |stored: &Value| -> BTreeSet<String> {
            entries(stored)
                .filter(|(key, _)| released_kinds.contains(&companion_kind(key)))
                .map(|(key, entry)| mask_ids(&format!("{key:?} {}", entry.to_string().replace("\\u001f", "|"))))
                .collect()
        };
        assert_eq!(forms(&today), forms(&released), "{topology:?}: put new data into a new kind of companion key");
    }
}
