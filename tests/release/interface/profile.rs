//! The interface of `WITHTTL`, the profile, searches of the history, late holders, and forcing one owner's hold.

use super::{Facts, await_health, events, metrics, subscribe};
use crate::builds::{Build, stop};
use crate::two_nodes::{await_reply, overlap};
use lockgate_testkit::{Lockgate, RedisServer};

pub fn collect(facts: &mut Facts, build: &Build) {
    let server = RedisServer::start();
    let node = build.serve(&server.url(), "");
    let mut subscriber = subscribe(&node);
    overlap(&node, &node);
    events(facts, &mut subscriber, "overlap");
    overrun(&node);
    events(facts, &mut subscriber, "overrun");
    #[rustfmt::skip]
    facts.run(&mut node.wire3(), &[
        "LOCK.ACQUIRE job:1 ann TTL 600000 WITHTTL", "LOCK.EXTEND job:1 ann 600000 WITHTTL", "LOCK.EXTEND job:1 bob 600000 WITHTTL",
        "LOCK.FORCE job:1 OWNER bob", "LOCK.FORCE job:1 OWNER ann FENCE 1", "LOCK.FORCE job:1 OWNER ann",
        "LOCK.ACQUIRE job:2 worker TTL 600000", "LOCK.ACQUIRE job:3 ann TTL 600000", "LOCK.PROFILE", "LOCK.PROFILE COUNT 5 BY overruns",
        "LOCK.HISTORY late:* GLOB", "LOCK.HISTORY late:1 OWNER ann SINCE 1 UNTIL 4102444800000",
    ]);
    for request in ["GET /api/profile?by=held&count=5", "GET /api/history?match=late:*&owner=ann&since=1&count=5"] {
        facts.request(&node, request, &[], "");
    }
    #[rustfmt::skip]
    facts.execute(build, &node, &server, &[
        "locks profile --json --by grants --connect NODE", "locks history --json --match late:* --owner ann --since 1h --connect NODE",
        "locks force --owner worker --yes --connect NODE", "locks force --match job:* --yes --connect NODE",
        "exec kept --at-least 1m --connect NODE -- true", "exec kept --wait 0s --connect NODE -- true", "top --json --connect NODE",
    ]);
    await_health(&node);
    metrics(facts, "metric", &node);
    stop(node);
}

/// A holder releases its lock after the lease, and nobody has had it meanwhile.
fn overrun(node: &Lockgate) {
    node.wire().run("LOCK.ACQUIRE late:2 ann TTL 1000").int();
    await_reply(node, "LOCK.HISTORY late:2", |events| events.items()[0].field("event").text() == "expired");
    node.wire().run("LOCK.RELEASE late:2 ann");
}
