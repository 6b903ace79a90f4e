//! Shared and counted holds survive a failover one by one.

use super::NOTICE_TIME;
use lockgate_testkit::Reply;
use lockgate_testkit::client::{Client, LONG_MS, key};
use lockgate_testkit::deployment::{Deployment, SHORT_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};

const MODES: [(&str, &str); 2] = [("data", "SHARED"), ("jobs", "LIMIT 3")];

fn try_hold(client: &mut Client, name: &str, owner: &str, mode: &str) -> Reply {
    client.run(format!("LOCK.ACQUIRE {} {owner} TTL {LONG_MS} {mode}", key(name)).trim_end())
}

fn holds(client: &mut Client, name: &str) -> Vec<(String, i64)> {
    let listed = client.run(&format!("LOCK.HOLDERS {}", key(name)));
    listed.items().iter().map(|hold| (hold.field("owner").text(), hold.field("fence").int())).collect()
}

fn holds_survive(topology: UpstreamKind, failure: Failure) {
    let mut deployment = Deployment::for_failovers(topology);
    let [mut a, mut b] = deployment.clients();
    for (name, mode) in MODES {
        for owner in ["kept", "released", "released-elsewhere"] {
            try_hold(&mut a, name, owner, mode).int();
        }
    }
    a.acquire("downgraded", "ann");
    a.acquire("was-exclusive", "ann");
    try_hold(&mut b, "was-shared", "bob", "SHARED").int();
    deployment.upstream.stop_replication();
    for (name, mode) in MODES {
        a.release(name, "released");
        b.release(name, "released-elsewhere");
        try_hold(&mut a, name, "near", mode).int();
        try_hold(&mut b, name, "far", mode).int();
    }
    try_hold(&mut a, "downgraded", "ann", "SHARED").int();
    a.release("was-exclusive", "ann");
    b.release("was-shared", "bob");
    ["downgraded", "was-exclusive"].iter().for_each(|name| assert!(try_hold(&mut b, name, "bob", "SHARED").int() > 0));
    a.acquire("was-shared", "ann");
    let names = ["data", "jobs", "downgraded", "was-exclusive", "was-shared"];
    let before = names.map(|name| holds(&mut a, name));
    let mut waiter =
        deployment.enqueue(1, "jobs", "waiter", &format!("LOCK.ACQUIRE {} waiter LIMIT 3 WAIT 200000", key("jobs")));
    std::thread::sleep(NOTICE_TIME);

    deployment.upstream.fail(failure);
    deployment.await_grants(0);
    assert_eq!(names.map(|name| holds(&mut b, name)), before);
    assert_eq!(try_hold(&mut a, "data", "writer", ""), Reply::Nil);
    assert_eq!(try_hold(&mut a, "jobs", "fourth", "LIMIT 3"), Reply::Nil);
    waiter.assert_waiting();
    a.release("jobs", "far");
    assert!(waiter.expect_grant() > before[1][2].1);
}

#[test]
fn holds_survive_a_restart_from_an_old_snapshot() {
    holds_survive(UpstreamKind::OneServer, Failure::Crash);
}

#[test]
fn holds_survive_an_empty_restart() {
    holds_survive(UpstreamKind::OneServer, Failure::EmptyRestart);
}

#[test]
fn holds_survive_a_sentinel_failover() {
    holds_survive(UpstreamKind::Sentinel, Failure::Crash);
}

#[test]
fn holds_survive_a_cluster_failover() {
    holds_survive(UpstreamKind::Cluster, Failure::Crash);
}

#[test]
fn a_released_hold_that_has_come_back_is_not_repeated_above_the_limit() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, SHORT_GRACE);
    let [mut a, mut b] = deployment.clients();
    try_hold(&mut a, "jobs", "kept", "LIMIT 2").int();
    // The other node would learn of the end of a long lease.
    b.run(&format!("LOCK.ACQUIRE {} released LIMIT 2 TTL 60000", key("jobs"))).int();
    deployment.upstream.stop_replication();
    b.release("jobs", "released");
    try_hold(&mut a, "jobs", "latest", "LIMIT 2").int();
    deployment.nodes[1].kill();
    deployment.upstream.fail(Failure::Crash);
    deployment.end_guard(0);
    deployment.await_grants(0);
    assert_eq!(holds(&mut a, "jobs").len(), 3);

    // A `Client` would retry after the error.
    let mut wire = deployment.nodes[0].wire();
    for call in ["released", "released WAIT 200000", "released WAIT 200000 KEEPALIVE", "kept"] {
        let reply = wire.run(&format!("LOCK.ACQUIRE {} {call} LIMIT 2", key("jobs")));
        assert!(reply.is_error("ERR this owner holds"), "{call}: {reply:?}");
    }
    assert_eq!(a.run(&format!("LOCK.EXTEND {} kept {LONG_MS}", key("jobs"))), Reply::Int(1));
    assert!(try_hold(&mut a, "jobs", "latest", "LIMIT 2").int() > 0);

    a.release("jobs", "released");
    assert_eq!(try_hold(&mut a, "jobs", "released", "LIMIT 2"), Reply::Nil);
    assert!(try_hold(&mut a, "jobs", "kept", "LIMIT 2").int() > 0);
}
