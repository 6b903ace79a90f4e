//! What Lockgate stores on the upstream, on one server, a cluster and a quorum: lock values, groups, queue entries, counters, freezes and the roster.

use serde_json::{Value, json};

use crate::Release;
use crate::builds::{Build, await_waiters, format_of};
use crate::fixtures::{bytes, includes, latin1, to_json};
use crate::two_nodes::{await_reply, enqueue};
use lockgate_testkit::{Cluster, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, eventually, poll_until};

/// A lease that outlasts the fixtures, in ms.
pub const CENTURY: i64 = 100 * 365 * 24 * 3600 * 1000;
/// A key that is not UTF-8, as Latin-1.
const BINARY_KEY: &str = "bin\u{ff}\u{0}\n";
const LOCKS: [&str; 7] = ["job", "repeated", "transferred", "{tag}.first", "{tag}.second", BINARY_KEY, "lock:plain"];
/// Of the sorted set beside a shared or counted lock.
const MEMBERS_PER_HOLD: usize = 3;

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

/// The keys of the shared and counted locks. A quorum has no counted ones.
fn groups(release: &Release, topology: Topology) -> &'static [&'static str] {
    match (release.format, topology) {
        (1, _) => &[],
        (_, Topology::Quorum) => &["readers"],
        _ => &["readers", "pool"],
    }
}

/// Takes one lock in each way that writes a value, and freezes others.
pub fn take_locks(release: &Release, topology: Topology, node: &Lockgate) {
    let mut wire = node.wire();
    let mut lines = vec![
        format!("LOCK.ACQUIRE job ann TTL {CENTURY} WAIT 60000 PRIORITY high META a\u{1f}b\u{fe}"),
        format!("LOCK.ACQUIRE repeated bob TTL {CENTURY}"),
        format!("LOCK.ACQUIRE repeated bob TTL {CENTURY}"),
        format!("LOCK.PRIORITY transferred ann low TTL {CENTURY}"),
        "LOCK.TRANSFER transferred ann cat".to_owned(),
        format!("LOCK.ACQUIREALL 2 {{tag}}.first {{tag}}.second dan TTL {CENTURY}"),
        format!("LOCK.ACQUIRE {BINARY_KEY} \u{e9}ve TTL {CENTURY}"),
        format!("SET lock:plain token NX PX {CENTURY}"),
    ];
    lines.extend([
        format!("LOCK.ACQUIRE readers ann SHARED TTL {CENTURY} PRIORITY high META note"),
        format!("LOCK.ACQUIRE readers bob SHARED TTL {CENTURY}"),
        "LOCK.FREEZE frozen:* incident".to_owned(),
        format!("LOCK.FREEZE paused:* maintenance TTL {CENTURY}"),
    ]);
    if groups(release, topology).contains(&"pool") {
        lines.extend([
            format!("LOCK.ACQUIRE pool ann LIMIT 4 PERMITS 2 TTL {CENTURY}"),
            format!("LOCK.ACQUIRE pool bob LIMIT 4 TTL {CENTURY}"),
        ]);
    }
    for line in lines {
        let reply = run(&mut wire, &line);
        assert!(reply != Reply::Nil && !reply.is_error(""), "{line}: {reply:?}");
    }
}

/// The replies that describe what `take_locks` left, beginning with one for each of `LOCKS`.
pub fn describe_locks(release: &Release, topology: Topology, node: &Lockgate) -> Value {
    let mut lines: Vec<String> = LOCKS.iter().map(|key| format!("LOCK.INFO {key}")).collect();
    for key in groups(release, topology) {
        lines.extend([format!("LOCK.INFO {key}"), format!("LOCK.HOLDERS {key}")]);
    }
    if release.format >= 2 {
        lines.push("LOCK.FREEZES".to_owned());
    }
    let mut wire = node.wire3();
    lines.iter().map(|line| to_json(&run(&mut wire, line))).collect()
}

/// Each lock reads as it did, excludes others, and can be extended and released by its holder. Each freeze applies until it is thawed.
pub fn assert_locks_work(release: &Release, topology: Topology, node: &Lockgate, released: &Value) {
    // A node takes over the stored leases in the background.
    let mut today = Value::Null;
    let is_same = lockgate_testkit::poll_until(lockgate_testkit::TIMEOUT, || {
        today = describe_locks(release, topology, node);
        includes(&today, released, &["ttl", "waiters", "history_since"]).then_some(())
    });
    assert!(is_same.is_some(), "{today:#}");
    let mut wire = node.wire();
    for key in groups(release, topology) {
        assert_group_works(&mut wire, key);
    }
    if release.format >= 2 {
        for (key, pattern) in [("frozen:1", "frozen:*"), ("paused:1", "paused:*")] {
            assert!(wire.run(&format!("LOCK.ACQUIRE {key} ann")).is_error("FROZEN"), "{key}");
            assert_eq!(wire.run(&format!("LOCK.THAW {pattern}")), Reply::Int(1));
            wire.acquires(key, "ann");
        }
    }
    for lock in &released.as_array().unwrap()[..LOCKS.len()] {
        let key = lock["key"].as_str().unwrap();
        let owner = lock["owner"].as_str().unwrap();
        let fence = lock["fence"].as_i64().map_or(String::new(), |fence| format!(" FENCE {fence}"));
        assert_eq!(run(&mut wire, &format!("LOCK.ACQUIRE {key} stranger")), Reply::Nil, "{key}");
        assert_eq!(run(&mut wire, &format!("LOCK.EXTEND {key} {owner} 600000{fence}")), Reply::Int(1), "{key}");
        assert_eq!(run(&mut wire, &format!("LOCK.RELEASE {key} {owner}{fence}")), Reply::Int(1), "{key}");
    }
}

fn assert_group_works(wire: &mut Wire, key: &str) {
    let holds = wire.run(&format!("LOCK.HOLDERS {key}"));
    assert_eq!(holds.items().len(), 2, "{key}");
    // Its priority puts the new holder ahead of the stored waiter.
    let mode = if key == "pool" { "LIMIT 4" } else { "SHARED" };
    let newest = wire.run(&format!("LOCK.ACQUIRE {key} new {mode} PRIORITY critical")).int();
    let excluded = if key == "pool" { mode } else { "" };
    assert_eq!(wire.run(&format!("LOCK.ACQUIRE {key} stranger PRIORITY critical {excluded}")), Reply::Nil, "{key}");
    for hold in holds.items() {
        let owner = hold.field("owner").text();
        let fence = hold.field("fence").int();
        assert!(newest > fence, "{key}");
        assert_eq!(wire.run(&format!("LOCK.EXTEND {key} {owner} 600000 FENCE {fence}")), Reply::Int(1), "{key}");
        assert_eq!(wire.run(&format!("LOCK.RELEASE {key} {owner} FENCE {fence}")), Reply::Int(1), "{key}");
    }
}

/// Everything that a node of that build stores for `take_locks` and its waiters.
fn store(release: &Release, build: &Build, topology: Topology) -> Value {
    // A quorum's slowest master may receive two writes out of order, and then legitimately differs from the others for good.
    (0..5).find_map(|_| try_store(release, build, topology)).expect("every server has its keys")
}

/// A shared waiter, a counted one, and an exclusive one behind a group.
fn wait_with_modes(release: &Release, topology: Topology, node: &Lockgate) -> Vec<Wire> {
    let mut lines = Vec::new();
    for key in groups(release, topology) {
        lines.extend(match *key {
            "pool" => vec!["LOCK.ACQUIRE pool hal LIMIT 4 PERMITS 3 WAIT 600000"],
            _ => vec!["LOCK.ACQUIRE readers ida WAIT 600000", "LOCK.ACQUIRE transferred joe SHARED WAIT 600000"],
        });
    }
    lines.iter().map(|line| enqueue(node, line, 1)).collect()
}

fn try_store(release: &Release, build: &Build, topology: Topology) -> Option<Value> {
    let (servers, url) = topology.start();
    let node = build.serve(&url, &config("old"));
    take_locks(release, topology, &node);
    let _waiters_with_modes = wait_with_modes(release, topology, &node);
    let mut waiters = [node.wire(), node.wire()];
    waiters[0].ask_line("LOCK.ACQUIRE repeated fay WAIT 600000 TTL 5000 META note");
    waiters[1].ask_line("LOCK.ACQUIRE {tag}.first gus WAIT 600000 PRIORITY high");
    assert_eq!(node.wire().run("SET lock:plain poller NX PX 7000"), Reply::Nil);
    ["repeated", "{tag}.first", "lock:plain"].iter().for_each(|key| await_waiters(&node, key, 1));
    // A quorum answers before its last master has.
    let servers = poll_until(TIMEOUT / 4, || {
        let dumps: Vec<Value> = servers.iter().map(dump).collect();
        let has_locks = |dump: &Value| LOCKS.iter().all(|key| dump["keys"][key] == dumps[0]["keys"][key]);
        let has_groups = |dump: &Value| {
            let members = |key: &&str| dump["keys"][format!("lockgate:h:{key}")]["value"].as_array().map(Vec::len);
            groups(release, topology).iter().all(|key| members(key) == Some(2 * MEMBERS_PER_HOLD))
        };
        let is_settled = |dump: &Value| has_locks(dump) && has_groups(dump);
        let has_mark = |dump: &Value| {
            let mut rosters =
                dump["keys"].as_object().unwrap().iter().filter(|(key, _)| companion_kind(key) == Some("nodes"));
            rosters.any(|(_, roster)| roster["value"].as_object().unwrap().keys().any(|field| is_mark(field)))
        };
        let is_complete = match topology {
            Topology::Quorum => dumps.iter().all(is_settled),
            _ => dumps.iter().all(has_mark),
        };
        is_complete.then_some(dumps)
    })?;
    Some(json!({ "format": format_of(&node), "servers": servers }))
}

pub fn run_id(server: &RedisServer) -> String {
    server.side_wire().run("INFO server").text().split_once("run_id:").unwrap().1[..40].to_owned()
}

pub fn dump(server: &RedisServer) -> Value {
    let mut wire = server.side_wire();
    wire.run("HELLO 3");
    let keys = to_json(&wire.run("KEYS *"));
    let entry = |key: &Value| {
        let key = key.as_str().unwrap();
        let read = match &*run(&mut wire, &format!("TYPE {key}")).text() {
            "hash" => format!("HGETALL {key}"),
            "zset" => format!("ZRANGE {key} 0 -1 WITHSCORES"),
            // A later format may add keys of other types. Their value here is an error.
            _ => format!("GET {key}"),
        };
        let value = to_json(&run(&mut wire, &read));
        (key.to_owned(), json!({ "value": value, "expires": run(&mut wire, &format!("PTTL {key}")).int() >= 0 }))
    };
    // A new master starts its fences from its clock, so the slowest of a quorum may alone find a fence too low, and mark it.
    let keys = keys.as_array().unwrap().iter().filter(|key| !key.as_str().unwrap().starts_with("lockgate:low:"));
    json!({ "run_id": run_id(server), "keys": keys.map(entry).collect::<Value>() })
}

/// Loads the dumps as if these servers had been running all along.
pub fn restore(servers: &[RedisServer], dumps: &[Value]) {
    let renamed: Vec<_> = dumps.iter().zip(servers).map(|(dump, server)| (&dump["run_id"], run_id(server))).collect();
    let text = |value: &Value| {
        let rename = |text: String, (old, new): &(&Value, String)| text.replace(old.as_str().unwrap(), new);
        bytes(&renamed.iter().fold(value.as_str().unwrap().to_owned(), rename))
    };
    for (server, dump) in servers.iter().zip(dumps) {
        let mut wire = server.side_wire();
        for (key, entry) in dump["keys"].as_object().unwrap() {
            let write = match &entry["value"] {
                Value::Object(fields) => {
                    let pairs = fields.iter().flat_map(|(name, value)| [bytes(name), text(value)]);
                    [bytes("HSET"), bytes(key)].into_iter().chain(pairs).collect()
                }
                Value::Array(members) => {
                    let pairs = members.iter().flat_map(|member| [bytes(&member[1].to_string()), text(&member[0])]);
                    [bytes("ZADD"), bytes(key)].into_iter().chain(pairs).collect()
                }
                value => vec![bytes("SET"), bytes(key), text(value)],
            };
            assert!(!wire.call(&write).starts_with(b"-"), "{key}");
            if entry["expires"] == true {
                run(&mut wire, &format!("PEXPIRE {key} 600000"));
            }
        }
    }
}

pub fn record(release: &Release) {
    let released = Build::released();
    for topology in TOPOLOGIES {
        let mut stored = store(release, &released, topology);
        // Another node describes the locks, because the granting one knows more about them than it stores.
        let (servers, url) = topology.start();
        restore(&servers, stored["servers"].as_array().unwrap());
        stored["locks"] = describe_locks(release, topology, &released.serve(&url, &config("new")));
        release.fixtures().write_json(&topology.fixture(), &stored);
    }
}

pub fn stored_locks_and_queue_entries_are_honoured(release: &Release) {
    for topology in TOPOLOGIES {
        let (servers, url) = topology.start();
        let released = release.fixtures().read_json(&topology.fixture());
        restore(&servers, released["servers"].as_array().unwrap());
        let node = Build::today().serve(&url, &config("new"));
        let mut wire = node.wire();
        assert_eq!(wire.run("PING").text(), "PONG");
        assert_locks_work(release, topology, &node, &released["locks"]);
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

/// The recorded node never answers, so the recovery that waits for it ends by marking it silent.
pub fn a_recovery_waits_for_the_node_in_a_stored_roster(release: &Release) {
    let (servers, url) = Topology::Single.start();
    let released = release.fixtures().read_json(&Topology::Single.fixture());
    let mut dumps = released["servers"].as_array().unwrap().clone();
    // With this, the roster keeps the epoch of the recorded server, as after a failover.
    dumps[0]["run_id"] = json!(run_id(&servers[0]));
    restore(&servers, &dumps);
    let roster = dumps[0]["keys"]["lockgate:nodes"]["value"].as_object().unwrap();
    let field = roster.keys().find(|field| field.starts_with("node:")).unwrap();
    let node = Build::today().serve(&url, &config("new"));
    let mut wire = node.wire();
    eventually("the recovery ends", || matches!(wire.run("LOCK.ACQUIRE next cat"), Reply::Int(_)).then_some(()));
    let record = servers[0].wire().run(&format!("HGET lockgate:nodes {field}"));
    assert!(record.text().starts_with("silent "), "{record:?}");
}

pub fn the_leases_in_the_mark_of_a_crashed_node_count_as_unprotected(release: &Release) {
    let (servers, url) = Topology::Single.start();
    let mut stored = release.fixtures().read_json(&Topology::Single.fixture());
    let roster = stored["servers"][0]["keys"]["lockgate:nodes"]["value"].as_object_mut().unwrap();
    roster.iter_mut().filter(|(field, _)| is_mark(field)).for_each(|(_, mark)| postpone_ends(mark));
    restore(&servers, stored["servers"].as_array().unwrap());
    let node = Build::today().serve(&url, "nodes = { heartbeat = '200ms', timeout = '1s' }");
    await_reply(&node, "LOCK.HEALTH", |health| health.field("unprotected_locks").int() > 0);
}

/// From 0.6.0, a mark counts an endless lease for an hour only. This adds a century to its two times.
fn postpone_ends(mark: &mut Value) {
    let mut numbers: Vec<i64> = mark.as_str().unwrap().split(' ').map(|word| word.parse().unwrap()).collect();
    numbers.iter_mut().skip(3).step_by(2).take(2).for_each(|until_unix_ms| *until_unix_ms += CENTURY);
    *mark = json!(numbers.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "));
}

/// The kind of a companion key, such as `q` for `lockgate:q:job`; `None` for a user's key.
fn companion_kind(key: &str) -> Option<&str> {
    key.strip_prefix("lockgate:")?.split(':').next()
}

fn is_mark(roster_field: &str) -> bool {
    roster_field.starts_with("mark:")
}
