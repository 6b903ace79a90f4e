//! The interface of `ASYNC` and `LOCK.POLL`, detected families, and locks that a plain `SET` takes.

use super::{Facts, await_health, events, metrics, subscribe};
use crate::builds::{Build, await_waiters, stop};
use crate::two_nodes::{RELEASE_SCRIPT, TOKEN, await_family};
use lockgate_testkit::{Lockgate, RedisServer, Wire};

pub fn collect(facts: &mut Facts, build: &Build) {
    let server = RedisServer::start();
    let rules = "lock_keys = [{ match = 'pr/*', set_acquires = true, owner = '/url' }, { match = '*', fair = true }]";
    let node = build.serve(&server.url(), rules);
    let mut subscriber = subscribe(&node);
    asynchronous_calls(facts, &node);
    detection(facts, &node);
    plain_sets(facts, &node);
    let _frozen_waiter = freeze_with_a_waiter(facts, &node);
    await_health(&node);
    facts.request(&node, "GET /api/queue-status", &[], "");
    facts.execute(build, &node, &server, &["status --json --connect NODE", "top --json --connect NODE"]);
    metrics(facts, "metric", &node);
    events(facts, &mut subscriber, "forced");
    stop(node);
}

fn asynchronous_calls(facts: &mut Facts, node: &Lockgate) {
    let mut wire = node.wire3();
    let mut other = node.wire();
    let mut poll = |wire: &mut Wire, after: &str| {
        facts.run(wire, &[after]);
        let outcomes = wire.run("LOCK.POLL WAIT 600000");
        let event = outcomes.items()[0].field("event").text();
        facts.add_reply(&format!("LOCK.POLL after {after}: {event}"), &outcomes);
    };
    other.run("LOCK.ACQUIRE async ann TTL 600000").int();
    poll(&mut wire, "LOCK.ACQUIRE async bob WAIT 50 ASYNC");
    for ending in ["LOCK.CANCEL async bob", "LOCK.RELEASE async ann"] {
        wire.run("LOCK.ACQUIRE async bob WAIT 600000 ASYNC");
        await_waiters(node, "async", 1);
        poll(&mut wire, ending);
    }
    facts.run(&mut wire, &["LOCK.POLL", "LOCK.ACQUIRE async cat ASYNC"]);
}

fn detection(facts: &mut Facts, node: &Lockgate) {
    let mut wire = node.wire3();
    wire.run(&format!("SET order:1 {TOKEN} NX PX 600000"));
    wire.call(&["EVAL", RELEASE_SCRIPT, "1", "order:1", TOKEN]);
    await_family(node, "order:*");
    #[rustfmt::skip]
    facts.run(&mut wire, &[
        &format!("SET order:2 {TOKEN} NX PX 600000"), &format!("SET session:1 {TOKEN} NX PX 600000"), "LOCK.STATS", "LOCK.INFO order:2",
        "LOCK.FORCE session:1",
    ]);
    for request in ["GET /api/locks/order:2", "GET /api/locks/session:1"] {
        facts.request(node, request, &[], "");
    }
}

fn plain_sets(facts: &mut Facts, node: &Lockgate) {
    let mut wire = node.wire3();
    facts.run(&mut wire, &[r#"SET pr/1 {"url":"ann"}"#, r#"SET pr/1 {"url":"bob"}"#, "LOCK.INFO pr/1"]);
    facts.add(format!("reply LOCK.INFO pr/1 -> owner {}", wire.run("LOCK.INFO pr/1").field("owner").text()));
    facts.run(&mut wire, &["LOCK.FORCE pr/1"]);
}

fn freeze_with_a_waiter(facts: &mut Facts, node: &Lockgate) -> Wire {
    let mut wire = node.wire3();
    let mut waiter = node.wire();
    wire.run("LOCK.FREEZE deploy:* incident");
    waiter.ask_line("LOCK.ACQUIRE deploy:web ann WAIT 600000");
    await_waiters(node, "deploy:web", 1);
    facts.run(&mut wire, &["LOCK.FREEZES"]);
    waiter
}
