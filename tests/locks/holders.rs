//! `LOCK.INFO`, `LOCK.LIST` and `LOCK.QUEUE` name the clients that hold and wait, on every node.

use lockgate_testkit::{MultiNodeFixture, Reply, ServerKind, Wire, eventually};

pub const RULES: &str = "[[lock_keys]]\nmatch = 'lock:*'\n[[lock_keys]]\nmatch = 'queued:*'\nwait = '60s'\n";
pub const RELEASE_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";

pub fn two_nodes() -> MultiNodeFixture {
    MultiNodeFixture::start_with(ServerKind::Redis70, 2, RULES)
}

pub fn named_client(fixture: &MultiNodeFixture, node: usize, name: &str) -> Wire {
    let mut client = fixture.client(node);
    client.run(&format!("CLIENT SETNAME {name}"));
    client
}

pub fn address(client: &Wire) -> Reply {
    Reply::bulk(client.local_addr().to_string())
}

fn client_of(map: &Reply) -> [Reply; 3] {
    ["client", "client_name", "user"].map(|name| map.field(name))
}

fn described(client: &Wire, name: &str) -> [Reply; 3] {
    [address(client), Reply::bulk(name), Reply::bulk("default")]
}

/// Checks `LOCK.INFO` and `LOCK.LIST` on both nodes.
#[track_caller]
fn assert_holder(fixture: &MultiNodeFixture, key: &str, expected: &[Reply; 3]) {
    for node in 0..2 {
        let mut observer = fixture.client(node);
        let (info, page) =
            (observer.run(&format!("LOCK.INFO {key}")), observer.run(&format!("LOCK.LIST 0 MATCH {key}")));
        let listed = &page.items()[1].items()[0];
        assert_eq!((&client_of(&info), &client_of(listed)), (expected, expected), "{key} on node {node}");
        assert_eq!(info.field("acquired_at"), listed.field("acquired_at"));
    }
}

#[test]
fn every_node_names_the_client_that_took_a_lock() {
    let fixture = two_nodes();
    let (mut ann, mut bob) = (named_client(&fixture, 0, "ann"), named_client(&fixture, 1, "bob"));
    let fence = ann.run("LOCK.ACQUIRE one job TTL 60000").int();
    ann.run("LOCK.ACQUIREALL 2 two three job TTL 60000");
    ann.run("SET lock:1 1 NX PX 60000");
    ann.run("SETNX lock:forever 1");
    for key in ["one", "two", "three", "lock:1", "lock:forever"] {
        assert_holder(&fixture, key, &described(&ann, "ann"));
    }
    let (info, first) = (bob.run("LOCK.INFO lock:1"), bob.run("LOCK.INFO one").field("acquired_at").int());
    assert_eq!((info.field("node"), info.field("fence")), (Reply::bulk("n0"), Reply::Nil));
    assert!(info.field("acquired_at").int().abs_diff(first) < 30_000, "{info:?}");

    bob.run("LOCK.EXTEND one job 90000");
    assert_holder(&fixture, "one", &described(&ann, "ann"));
    assert_eq!(bob.run(&format!("LOCK.ACQUIRE one job TTL 90000 FENCE {fence} KEEPALIVE")), Reply::Int(fence));
    bob.run("LOCK.ACQUIRE two job TTL 60000");
    bob.run("LOCK.TRANSFER three job other");
    for key in ["one", "two", "three"] {
        assert_holder(&fixture, key, &described(&bob, "bob"));
    }
    ann.run("CLIENT SETNAME renamed");
    ann.run("LOCK.ACQUIRE two job TTL 60000");
    ann.run("PEXPIRE lock:1 600000");
    assert_holder(&fixture, "two", &described(&ann, "renamed"));
    assert_holder(&fixture, "lock:1", &described(&ann, "ann"));
}

#[test]
fn the_client_of_an_earlier_hold_with_the_same_value_is_not_shown() {
    let fixture = two_nodes();
    let (mut ann, mut bob) = (named_client(&fixture, 0, "ann"), named_client(&fixture, 1, "bob"));
    let (mut direct, unknown) = (fixture.server.wire(), [Reply::Nil, Reply::Nil, Reply::Nil]);
    ann.run("SET lock:1 1 NX PX 60000");
    bob.run("DEL lock:1");
    bob.run("SET lock:1 1 NX PX 60000");
    assert_holder(&fixture, "lock:1", &described(&bob, "bob"));

    ann.run("SET lock:2 1 NX PX 60000");
    ann.call(&["EVAL", RELEASE_SCRIPT, "1", "lock:2", "1"]);
    direct.run("SET lock:2 1 NX PX 60000");
    assert_holder(&fixture, "lock:2", &unknown);

    ann.run("SET lock:3 1 NX PX 1");
    eventually("the lease ends", || (direct.run("SET lock:3 1 NX PX 60000") != Reply::Nil).then_some(()));
    assert_holder(&fixture, "lock:3", &unknown);
    assert_eq!(ann.run("LOCK.INFO lock:3").field("acquired_at"), Reply::Nil);
}

#[test]
fn every_node_names_the_waiting_clients() {
    let fixture = two_nodes();
    let mut holder = fixture.client(0);
    holder.run("LOCK.ACQUIRE queued:1 holder TTL 60000");
    let (mut ann, mut bob) = (named_client(&fixture, 1, "ann"), named_client(&fixture, 0, "bob"));
    ann.ask_line("SET queued:1 token NX PX 60000");
    fixture.await_queued(1, "queued:1", "token");
    bob.ask_line("LOCK.ACQUIRE queued:1 job WAIT 60000");
    fixture.await_queued(0, "queued:1", "job");
    for node in 0..2 {
        let queue = fixture.client(node).run("LOCK.QUEUE queued:1");
        assert_eq!(
            Vec::from_iter(queue.items().iter().map(client_of)),
            [described(&ann, "ann"), described(&bob, "bob")]
        );
    }
    assert_holder(&fixture, "queued:1", &[address(&holder), Reply::Nil, Reply::bulk("default")]);
    holder.run("LOCK.RELEASE queued:1 holder");
    ann.reply();
    assert_holder(&fixture, "queued:1", &described(&ann, "ann"));
}
