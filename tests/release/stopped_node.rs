//! What the last node leaves on the upstream when it stops: the families that it has detected or forgotten, and the names of its locks.

use serde_json::{Value, json};

use crate::Release;
use crate::builds::{Build, stop};
use crate::keyspace::{CENTURY, dump, restore};
use crate::two_nodes::{RELEASE_SCRIPT, TOKEN, await_family, await_reply};
use lockgate_testkit::{Lockgate, RedisServer, Reply, eventually};

const FIXTURE: &str = "keyspace-stopped.json";
const CONFIG: &str = "max_ttl = '876000h'\n\
    lock_keys = [{ match = 'lock:*' }, { match = 'pr/*', set_acquires = true }, { match = '*', fair = true }]";
/// A native, a declared and a detected lock, and one without an expiry.
const LOCKS: [&str; 4] = ["job", "lock:plain", "order:2", "pr/1"];
/// The pattern that a node makes of several names that differ in more than an ID.
const WIDE_FAMILY: &str = "mailbox:*";
const FORGOTTEN_FAMILY: &str = "reset:*";

pub fn record(release: &Release) {
    let server = RedisServer::start();
    let node = Build::released().serve(&server.url(), CONFIG);
    let mut wire = node.wire();
    for (key, family) in [("order:1", "order:*"), ("reset:1", FORGOTTEN_FAMILY)] {
        wire.run(&format!("SET {key} {TOKEN} NX PX 600000"));
        assert_eq!(wire.call(&["EVAL", RELEASE_SCRIPT, "1", key, TOKEN]), b":1\r\n");
        await_family(&node, family);
    }
    assert_eq!(wire.run(&format!("LOCK.FORGET {FORGOTTEN_FAMILY}")), Reply::Int(1));
    for name in ["ann", "bob", "cat", "dan", "eve"] {
        let key = format!("mailbox:{name}@mail.{name}");
        wire.run(&format!("SET {key} {TOKEN} NX PX 600000"));
        assert_eq!(wire.call(&["EVAL", RELEASE_SCRIPT, "1", &key, TOKEN]), b":1\r\n");
    }
    await_family(&node, WIDE_FAMILY);
    eventually("the wide family is stored", || {
        let fields = server.wire().run("HKEYS lockgate:detected");
        fields.items().iter().any(|field| field.text().ends_with(WIDE_FAMILY)).then_some(())
    });
    wire.run(&format!("LOCK.ACQUIRE job ann TTL {CENTURY}")).int();
    for key in ["lock:plain", "order:2"] {
        assert_eq!(wire.run(&format!("SET {key} {TOKEN} NX PX {CENTURY}")).text(), "OK");
    }
    assert_eq!(wire.run("SET pr/1 ann").text(), "OK");
    eventually("the family is stored", || (server.wire().run("EXISTS lockgate:detected").int() == 1).then_some(()));
    stop(node);
    release.fixtures().write_json(FIXTURE, &dump(&server));
}

fn serve_after_stop(release: &Release) -> (RedisServer, Lockgate) {
    serve_on(release.fixtures().read_json(FIXTURE))
}

fn serve_on(mut stored: Value) -> (RedisServer, Lockgate) {
    let server = RedisServer::start();
    // A family is forgotten after 30 days without a lock, and so is a tombstone. Their times become the present.
    let now_s = server.wire().run("TIME").items()[0].text();
    let detected = stored["keys"]["lockgate:detected"]["value"].as_object_mut().unwrap();
    let has_time = |field: &str| field.starts_with("family:") || field.starts_with("forgotten:");
    for (_, at_s) in detected.iter_mut().filter(|(field, _)| has_time(field)) {
        *at_s = json!(now_s);
    }
    restore(std::slice::from_ref(&server), &[stored]);
    let node = Build::today().serve(&server.url(), CONFIG);
    (server, node)
}

pub fn a_stored_family_is_detected_from_its_first_acquire(release: &Release) {
    let (_server, node) = serve_after_stop(release);
    await_family(&node, "order:*");
    assert_eq!(node.wire().run(&format!("SET order:3 {TOKEN} NX PX 600000")).text(), "OK");
    await_reply(&node, "LOCK.LIST 0 MATCH order:3 COUNT 1000", |page| page.items()[1].items().len() == 1);
}

pub fn a_stored_wide_family_covers_a_new_name(release: &Release) {
    let (_server, node) = serve_after_stop(release);
    await_family(&node, WIDE_FAMILY);
    assert_eq!(node.wire().run(&format!("SET mailbox:zoe@example.org {TOKEN} NX PX 600000")).text(), "OK");
    await_reply(&node, "LOCK.LIST 0 MATCH mailbox:* COUNT 1000", |page| page.items()[1].items().len() == 1);
}

pub fn a_forgotten_family_stays_forgotten(release: &Release) {
    let mut stored = release.fixtures().read_json(FIXTURE);
    // A node that had missed `LOCK.FORGET` has stored the family again.
    stored["keys"]["lockgate:detected"]["value"][format!("family:0:{FORGOTTEN_FAMILY}")] = json!("0");
    let (_server, node) = serve_on(stored);
    await_family(&node, "order:*");
    let families = node.wire().run("LOCK.STATS").field("detected_families");
    assert!(!families.items().contains(&Reply::bulk(FORGOTTEN_FAMILY)), "{families:?}");
}

pub fn the_leases_that_a_released_node_stored_are_restored(release: &Release) {
    let (mut server, _node) = serve_after_stop(release);
    let values = |server: &RedisServer| server.wire().run(&format!("MGET {}", LOCKS.join(" ")));
    let held = values(&server);
    assert!(!held.items().contains(&Reply::Nil), "{held:?}");
    let stored = release.fixtures().read_json(FIXTURE);
    let list: Vec<_> =
        stored["keys"].as_object().unwrap().keys().filter(|key| key.starts_with("lockgate:leases:")).collect();
    assert!(!list.is_empty());
    eventually("the list is taken over", || {
        list.iter().all(|key| server.wire().call(&["EXISTS", key]) == b":0\r\n").then_some(())
    });
    server.restart_empty();
    eventually("the locks are back", || (values(&server) == held).then_some(()));
}
