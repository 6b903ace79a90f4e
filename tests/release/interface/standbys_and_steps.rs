//! The interface of standbys, `MAXHOLD`, lists without a scan, forgotten families, the end of a restart guard, and locks over CI steps.

use super::{Facts, events, subscribe};
use crate::builds::{Build, await_waiters, stop};
use crate::two_nodes::{RELEASE_SCRIPT, TOKEN, await_family};
use lockgate_testkit::{Lockgate, RedisServer};

pub fn collect(facts: &mut Facts, build: &Build) {
    let server = RedisServer::start();
    let node = build.serve(&server.url(), "lock_keys = [{ match = '*', fair = true }]");
    let mut subscriber = subscribe(&node);
    forgetting(facts, build, &node, &server);
    standby(facts, &node);
    events(facts, &mut subscriber, "forced");
    let mut holder = node.wire3();
    facts.run(&mut holder, &["LOCK.ENDGUARD", "LOCK.ACQUIRE brief ann KEEPALIVE MAXHOLD 200"]);
    facts.add(format!("push {:?}", holder.reply()));
    #[rustfmt::skip]
    facts.execute(build, &node, &server, &[
        "locks acquire step --owner ann --ttl 10m --connect NODE", "locks acquire step --owner bob --ttl 10m --wait 0s --connect NODE",
        "locks extend step --owner ann --ttl 10m --connect NODE", "locks release step --owner bob --connect NODE",
        "locks release step --owner ann --connect NODE", "locks end-guard --yes --connect NODE",
        "exec slow --max-time 100ms --connect NODE sleep 60",
    ]);
    stop(node);
}

fn forgetting(facts: &mut Facts, build: &Build, node: &Lockgate, server: &RedisServer) {
    let mut wire = node.wire3();
    for name in ["order", "reset"] {
        wire.run(&format!("SET {name}:1 {TOKEN} NX PX 600000"));
        wire.call(&["EVAL", RELEASE_SCRIPT, "1", &format!("{name}:1"), TOKEN]);
        await_family(node, &format!("{name}:*"));
    }
    facts.run(&mut wire, &["LOCK.FORGET order:*", "LOCK.FORGET none:*"]);
    facts.execute(build, node, server, &["locks forget reset:* --connect NODE"]);
}

fn standby(facts: &mut Facts, node: &Lockgate) {
    let mut wire = node.wire3();
    wire.run("LOCK.ACQUIRE leader ann TTL 600000").int();
    let mut candidate = node.wire();
    candidate.ask_line("LOCK.ACQUIRE leader bob WAIT 600000 STANDBY");
    await_waiters(node, "leader", 1);
    facts.run(&mut wire, &["LOCK.INFO leader", "LOCK.QUEUE leader", "LOCK.LIST 0 NOSCAN"]);
    for request in ["DELETE /api/locks/leader?owner=cat", "DELETE /api/locks/leader?owner=ann"] {
        facts.request(node, request, &[], "");
    }
    candidate.expect_grant();
}
