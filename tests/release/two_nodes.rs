//! Two nodes of any builds on one upstream. The scenario makes them exchange every kind of message.

use crate::builds::{Build, await_nodes, await_waiters, both_orders, stop};
use crate::keyspace::{TOPOLOGIES, Topology};
use lockgate_testkit::{Admin, Lockgate, RedisServer, Reply, Wire, eventually};

const SECRET: &str = "the secret of the release test";
/// Lock values as a library chooses them.
pub const TOKEN: &str = "5f2b8c1e9d4a47b3a6c0";
const OTHER_TOKEN: &str = "0c6a3b74a4d9e1c8b2f5";
pub const RELEASE_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

pub fn config(id: &str) -> String {
    format!(
        "nodes = {{ id = '{id}', secret = '{SECRET}', timeout = '15s' }}\ndeadlock.victim = 'fewest_locks'\n\
         acl.limits.default.max_locks = 1000\n[[lock_keys]]\nmatch = 'lock:*'\nwait = '10m'\n"
    )
}

/// Repeats a query until it has that reply. A node that answers later than 200 ms is left out of a single one.
#[track_caller]
pub fn await_reply(node: &Lockgate, line: &str, expected: impl Fn(&Reply) -> bool) -> Reply {
    let mut wire = node.wire3();
    eventually(line, || Some(wire.run(line)).filter(&expected))
}

#[track_caller]
pub fn enqueue(node: &Lockgate, line: &str, waiters: i64) -> Wire {
    let mut wire = node.wire();
    wire.ask_line(line);
    await_waiters(node, line.split(' ').nth(1).unwrap(), waiters);
    wire
}

#[track_caller]
pub fn await_family(node: &Lockgate, glob: &str) {
    await_reply(node, "LOCK.STATS", |stats| stats.field("detected_families").items().contains(&Reply::bulk(glob)));
}

/// The owners in a reply to `LOCK.QUEUE`.
pub fn owners(queue: &Reply) -> Vec<Reply> {
    queue.items().iter().map(|waiter| waiter.field("owner")).collect()
}

/// Node `a` asks, and node `b` answers and leaves in the end.
fn cooperate(url: &str, a: &Build, b: &Build) {
    let a = a.serve(url, &config("a"));
    let b = b.serve(url, &config("b"));
    [&a, &b].iter().for_each(|node| await_nodes(node, 2));
    share_a_queue(&a, &b);
    break_a_deadlock(&a, &b);
    administer(&a, &b);
    share_groups(&a, &b);
    name_clients(&a, &b);
    order_pollers(&a, &b);
    freeze(&a, &b);
    detect_a_family(&a, &b);
    poll_behind_a_waiter(&a, &b);
    overlap(&b, &a);
    await_profile_of_overlap(&a);
    await_reply(&a, "LOCK.HISTORY late:* GLOB OWNER bob", |events| {
        events.items().iter().any(|entry| entry.field("event") == Reply::bulk("acquired"))
    });
    if url.starts_with("redis://") {
        flush_another_database(&a);
        raise_fences(&a, &b, url);
    }
    // A node that stops passes its queue positions on.
    a.wire().acquires("last", "ann");
    let _early = enqueue(&b, "LOCK.ACQUIRE last bob WAIT 600000", 1);
    let _late = enqueue(&a, "LOCK.ACQUIRE last cat WAIT 600000", 2);
    stop(b);
    let _again = enqueue(&a, "LOCK.ACQUIRE last bob WAIT 600000", 2);
    await_nodes(&a, 1);
    await_reply(&a, "LOCK.POSITION last bob", |reply| *reply == Reply::Int(1));
}

fn share_a_queue(a: &Lockgate, b: &Lockgate) {
    let first = a.wire().run("LOCK.ACQUIRE lock:1 ann TTL 600000").int();
    let mut bob = enqueue(b, "LOCK.ACQUIRE lock:1 bob WAIT 600000 TTL 600000 META note", 1);
    let mut cat = enqueue(a, "SET lock:1 cat NX PX 600000", 2);
    let mut dan = enqueue(b, "LOCK.ACQUIRE lock:1 dan WAIT 600000 TTL 600000", 3);
    let mut eve = enqueue(b, "LOCK.ACQUIRE lock:1 eve WAIT 600000", 4);
    await_reply(a, "LOCK.QUEUE lock:1", |queue| owners(queue) == ["bob", "cat", "dan", "eve"].map(Reply::bulk));
    await_reply(a, "LOCK.GRAPH", |graph| graph.items().len() == 4);
    await_reply(a, "LOCK.POSITION lock:1 cat", |reply| *reply == Reply::Int(2));
    await_reply(a, "LOCK.POSITION lock:1 dan", |reply| *reply == Reply::Int(3));
    eventually("the queues are listed", || {
        Admin::of(a).ask("GET", "/api/queue-status").body.contains(r#""waiters":4"#).then_some(())
    });
    await_reply(a, "LOCK.PROMOTE lock:1 dan high", |reply| *reply == Reply::Int(1));
    await_reply(a, "LOCK.CANCEL lock:1 eve", |reply| matches!(reply, Reply::Int(_)));
    assert_eq!(eve.reply(), Reply::Nil);
    eventually("the promotion is registered", || {
        let key = a.wire().run("KEYS lockgate:q:*").items()[0].text();
        a.wire().run(&format!("HGET {key} b")).text().contains("dan").then_some(())
    });
    a.wire().releases("lock:1", "ann");
    let second = dan.expect_grant();
    // The other node is told of this release too, because it would end a call of that owner there.
    assert_eq!(a.wire().run("LOCK.RELEASE lock:1 ann"), Reply::Int(0));
    a.wire().releases("lock:1", "dan");
    let third = bob.expect_grant();
    assert!(first < second && second < third);
    b.wire().releases("lock:1", "bob");
    assert_eq!(cat.reply().text(), "OK");
}

fn break_a_deadlock(a: &Lockgate, b: &Lockgate) {
    for (node, key, owner) in [(a, "left", "ann"), (a, "spare", "ann"), (b, "right", "bob")] {
        node.wire().run(&format!("LOCK.ACQUIRE {key} {owner} TTL 600000")).int();
    }
    let mut bob = enqueue(b, "LOCK.ACQUIRE left bob WAIT 600000", 1);
    // A node searches from a new wait within 200 ms. After that, it is the other node that finds the cycle and reports the victim.
    assert!(bob.try_frame(std::time::Duration::from_millis(300)).is_err());
    let mut ann = a.wire();
    ann.ask_line("LOCK.ACQUIRE right ann WAIT 600000");
    assert!(bob.reply().is_error("DEADLOCK bob -> left -> ann -> right -> bob"));
    await_reply(a, "LOCK.DEADLOCKS", |found| found.items().len() == 1);
    bob.releases("right", "bob");
    ann.expect_grant();
}

fn administer(a: &Lockgate, b: &Lockgate) {
    let mut holder = b.wire3();
    holder.run("LOCK.ACQUIRE bound bob TTL 600000 KEEPALIVE").int();
    assert_eq!(a.wire().run("LOCK.FORCE bound"), Reply::Int(1));
    assert_eq!(holder.reply().items()[0], Reply::bulk("lock.lost"));
    await_reply(a, "LOCK.CONFIG SETALL max_queue 77", |reply| !reply.is_error(""));
    assert_eq!(b.wire().run("LOCK.CONFIG GET max_queue").field("max_queue"), Reply::bulk("77"));
    let is_leader = |node: &Reply| node.field("is_leader") == Reply::Int(1);
    let nodes = await_reply(a, "LOCK.NODES", |nodes| nodes.items().iter().any(is_leader));
    let leads = nodes.items().iter().any(|node| is_leader(node) && node.field("id") == Reply::bulk("a"));
    assert_eq!(Admin::of(if leads { b } else { a }).ask("POST", "/api/cluster/leader/election").status, 200);
}

fn share_groups(a: &Lockgate, b: &Lockgate) {
    for (key, mode) in [("readers", "SHARED"), ("pool", "LIMIT 2")] {
        for (node, owner) in [(a, "ann"), (b, "bob")] {
            node.wire().run(&format!("LOCK.ACQUIRE {key} {owner} {mode} TTL 600000")).int();
        }
    }
    let mut counted = enqueue(b, "LOCK.ACQUIRE pool cat LIMIT 2 WAIT 600000", 1);
    a.wire().releases("pool", "ann");
    counted.expect_grant();
    // Whether the reader waits for the holders depends on the first waiter, so deadlock detection asks for it.
    let mut writer = enqueue(b, "LOCK.ACQUIRE readers dan WAIT 600000", 1);
    let mut reader = enqueue(a, "LOCK.ACQUIRE readers eve SHARED WAIT 600000", 2);
    let is_readers = |edge: &Reply| edge.field("waiter") == Reply::bulk("eve");
    await_reply(a, "LOCK.GRAPH", |graph| graph.items().iter().any(is_readers));
    // The search from a new wait begins within 200 ms.
    assert!(reader.try_frame(std::time::Duration::from_millis(400)).is_err());
    a.wire().releases("readers", "bob");
    b.wire().releases("readers", "ann");
    let fence = writer.expect_grant();
    writer.releases("readers", "dan");
    assert!(reader.expect_grant() > fence);
}

/// Only the granting node knows a lock's client and history.
fn name_clients(a: &Lockgate, b: &Lockgate) {
    let mut holder = b.wire();
    holder.run("CLIENT SETNAME worker");
    holder.run("LOCK.ACQUIRE named bob TTL 600000").int();
    assert_eq!(holder.run(&format!("SET lock:named {TOKEN} NX PX 600000")).text(), "OK");
    let is_worker = |entry: &Reply| entry.field("client_name") == Reply::bulk("worker");
    await_reply(a, "LOCK.INFO named", is_worker);
    await_reply(a, "LOCK.INFO lock:named", is_worker);
    await_reply(a, "LOCK.HISTORY named", |events| events.items().iter().any(is_worker));
}

/// A library whose lock is a hash retries under a fair rule.
fn order_pollers(a: &Lockgate, b: &Lockgate) {
    const ACQUIRE: &str = "if redis.call('EXISTS', KEYS[1]) == 1 then return 0 end \
        redis.call('HSET', KEYS[1], ARGV[1], 1) return redis.call('PEXPIRE', KEYS[1], ARGV[2])";
    const RELEASE: &str = "return redis.call('HDEL', KEYS[1], ARGV[1])";
    let rules = "[{ match = 'lock:*', wait = '10m' }, { match = 'fair:*', fair = true }]";
    eventually("both nodes have the rule", || {
        (a.wire().call(&["LOCK.CONFIG", "SETALL", "lock_keys", rules]) == b"+OK\r\n").then_some(())
    });
    let succeeds = |wire: &mut Wire, script: &str, token: &str| {
        wire.call(&["EVAL", script, "1", "fair:1", token, "600000"]) == b":1\r\n"
    };
    let mut holder = a.wire();
    let mut poller = b.wire();
    // The first release shows that the script takes a lock.
    for script in [ACQUIRE, RELEASE, ACQUIRE] {
        assert!(succeeds(&mut holder, script, TOKEN));
    }
    eventually("the other node's poller is listed", || {
        assert!(!succeeds(&mut poller, ACQUIRE, OTHER_TOKEN));
        (a.wire().run("LOCK.INFO fair:1").maybe_field("waiters") == Some(Reply::Int(1))).then_some(())
    });
    assert!(succeeds(&mut holder, RELEASE, TOKEN));
    eventually("the poller gets the lock", || succeeds(&mut poller, ACQUIRE, OTHER_TOKEN).then_some(()));
    assert!(succeeds(&mut poller, RELEASE, OTHER_TOKEN));
}

/// Leaves `frozen:*` frozen.
fn freeze(a: &Lockgate, b: &Lockgate) {
    for (pattern, key) in [("frozen:*", "frozen:1"), ("thawed:*", "thawed:1")] {
        assert_eq!(a.wire().run(&format!("LOCK.FREEZE {pattern} incident")).text(), "OK");
        await_reply(b, &format!("LOCK.INFO {key}"), |info| info.field("frozen_reason") == Reply::bulk("incident"));
        assert!(b.wire().run(&format!("LOCK.ACQUIRE {key} bob")).is_error("FROZEN incident"));
    }
    assert_eq!(b.wire().run("LOCK.THAW thawed:*"), Reply::Int(1));
    await_reply(a, "LOCK.ACQUIRE thawed:1 ann", |reply| matches!(reply, Reply::Int(_)));
}

/// One node sees the token being stored, and the other sees it being released.
fn detect_a_family(a: &Lockgate, b: &Lockgate) {
    let rules = "[{ match = 'lock:*', wait = '10m' }, { match = 'fair:*', fair = true }, \
        { match = 'order:*', fair = true, detect = true }]";
    eventually("both nodes have the rule", || {
        (a.wire().call(&["LOCK.CONFIG", "SETALL", "lock_keys", rules]) == b"+OK\r\n").then_some(())
    });
    let take = |key: &str| assert_eq!(b.wire().run(&format!("SET {key} {TOKEN} NX PX 600000")).text(), "OK");
    let release = |key: &str| assert_eq!(a.wire().call(&["EVAL", RELEASE_SCRIPT, "1", key, TOKEN]), b":1\r\n");
    take("order:1");
    release("order:1");
    [a, b].iter().for_each(|node| await_family(node, "order:*"));
    // Only the granting node knows that this string is a lock.
    take("order:2");
    eventually("the other node's lock is listed", || {
        Admin::of(a).ask("GET", "/api/locks?match=order:*&count=1000").body.contains("order:2").then_some(())
    });
    release("order:2");
    await_reply(a, "LOCK.HISTORY order:2", |events| {
        events.items().iter().any(|entry| entry.field("event") == Reply::bulk("released"))
    });
}

/// A library retries with `SET NX` for a lock that has a native waiter on the other node.
fn poll_behind_a_waiter(a: &Lockgate, b: &Lockgate) {
    a.wire().run("LOCK.ACQUIRE fair:2 ann TTL 600000").int();
    let mut bob = enqueue(b, "LOCK.ACQUIRE fair:2 bob WAIT 600000 TTL 600000", 1);
    let mut poller = a.wire();
    let attempt = format!("SET fair:2 {TOKEN} NX PX 600000");
    eventually("the poller is listed", || {
        assert_eq!(poller.run(&attempt), Reply::Nil);
        (b.wire().run("LOCK.INFO fair:2").maybe_field("waiters") == Some(Reply::Int(2))).then_some(())
    });
    a.wire().releases("fair:2", "ann");
    bob.expect_grant();
    bob.releases("fair:2", "bob");
    eventually("the poller gets the lock", || (poller.run(&attempt) != Reply::Nil).then_some(()));
}

/// A holder outlasts its lease on `granting`, and releases through `releasing` when another has the lock.
pub fn overlap(granting: &Lockgate, releasing: &Lockgate) {
    granting.wire().run("LOCK.ACQUIRE late:1 ann TTL 1000").int();
    granting.wire().run("LOCK.ACQUIRE late:1 bob TTL 600000 WAIT 600000").int();
    let has_event = |name: &'static str| {
        move |events: &Reply| events.items().iter().any(|entry| entry.field("event") == Reply::bulk(name))
    };
    await_reply(releasing, "LOCK.HISTORY late:1", has_event("expired"));
    assert_eq!(releasing.wire().run("LOCK.RELEASE late:1 ann"), Reply::Int(0));
    await_reply(releasing, "LOCK.HISTORY late:1", has_event("overlap"));
}

/// Waits until `node` counts the grants that another node has made in [`overlap`].
pub fn await_profile_of_overlap(node: &Lockgate) {
    let has_both_grants =
        |kind: &Reply| kind.field("pattern") == Reply::bulk("late:*") && kind.field("grants") == Reply::Int(2);
    await_reply(node, "LOCK.PROFILE COUNT 100", |kinds| kinds.items().iter().any(has_both_grants));
}

/// The other node is asked to read its locks again.
fn flush_another_database(node: &Lockgate) {
    let mut wire = node.wire();
    for line in ["SELECT 9", "FLUSHDB"] {
        assert_eq!(wire.run(line).text(), "OK");
    }
}

/// Makes the server at `url` a replica and promotes it again, which is a failover that loses nothing.
fn raise_fences(a: &Lockgate, b: &Lockgate, url: &str) {
    let before = a.wire().acquires("before", "ann");
    let address: std::net::SocketAddr = url.trim_start_matches("redis://").parse().unwrap();
    let mut server = lockgate_testkit::Wire::connect(address);
    server.send(format!("REPLICAOF {} {}\r\nREPLICAOF NO ONE\r\n", address.ip(), address.port()).as_bytes());
    assert_eq!(server.frames(2), b"+OK\r\n+OK\r\n");
    for node in [a, b] {
        eventually("fences jump", || {
            let fence = node.wire().acquires("after", "ann");
            node.wire().releases("after", "ann");
            (fence > before + (1 << 31)).then_some(())
        });
    }
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn a_released_node_and_todays_cooperate() {
    for topology in [Topology::Single, Topology::Cluster] {
        for [a, b] in both_orders() {
            let (_servers, url) = topology.start();
            cooperate(&url, &a, &b);
        }
    }
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn a_released_node_and_todays_exclude_each_other_under_load() {
    for topology in TOPOLOGIES {
        let (_servers, url) = topology.start();
        let nodes = [Build::today().serve(&url, &config("a")), Build::released().serve(&url, &config("b"))];
        nodes.iter().for_each(|node| await_nodes(node, 2));
        nodes[0].wire().run("MSET count 0 fence 0");
        std::thread::scope(|scope| {
            for worker in 0..6 {
                let mut wire = nodes[worker % 2].wire();
                scope.spawn(move || {
                    for _ in 0..30 {
                        let fence = wire.run(&format!("LOCK.ACQUIRE shared w{worker} WAIT 600000")).int();
                        let [count, last] = ["count", "fence"]
                            .map(|key| wire.run(&format!("GET {key}")).text().parse::<i64>().unwrap());
                        assert!(fence > last);
                        wire.run(&format!("MSET count {} fence {fence}", count + 1));
                        wire.releases("shared", &format!("w{worker}"));
                    }
                });
            }
        });
        assert_eq!(nodes[0].wire().run("GET count"), Reply::bulk("180"), "{topology:?}");
    }
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn either_build_takes_over_from_the_other() {
    for [old, new] in both_orders() {
        let server = RedisServer::start();
        let listen = format!("127.0.0.1:{}", lockgate_testkit::server::free_port());
        let arguments = ["--upstream", &server.url(), "--take-over"];
        let mut before = old.serve_at(&listen, &arguments, "");
        let fence = before.wire().run("LOCK.ACQUIRE held ann TTL 600000").int();
        let after = new.serve_at(&listen, &arguments, "");
        assert!(before.exit().success());
        assert_eq!(after.wire().run("LOCK.ACQUIRE held ann"), Reply::Int(fence));
    }
}

#[test]
#[ignore = "needs the released binary: make test-release"]
fn the_exec_of_the_release_works_with_todays_node() {
    let server = RedisServer::start();
    let node = Build::today().serve(&server.url(), "");
    let line = format!("exec job --ttl 2s --connect redis://{} -- sleep 3", node.addr());
    assert_eq!(Build::released().output(&line), "");
    assert_eq!(node.wire().run("EXISTS job"), Reply::Int(0));
}
