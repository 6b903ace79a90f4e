//! What a node refuses because it could not protect it, and how health and `status` say so.

use super::guards::{GRACE, run_lockgate, start};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::UpstreamKind;
use lockgate_testkit::{Lockgate, RedisServer, Reply, Wire, eventually};

const QUICK_HEALTH: &str = "health.check_interval = '100ms'\n";

fn has_reason(node: &Lockgate, code: &str) -> bool {
    node.wire().run("LOCK.HEALTH").field("reasons").items().iter().any(|reason| reason.field("code").text() == code)
}

fn status(node: &Lockgate) -> (bool, String) {
    run_lockgate(&["status", "--connect", &format!("redis://{}", node.addr())])
}

fn await_grant(wire: &mut Wire, call: &str) {
    eventually("the lock is granted", || matches!(wire.run(call), Reply::Int(_)).then_some(()));
}

fn await_eviction_error(wire: &mut Wire, call: &str) {
    let error =
        eventually("the lock is refused", || Some(wire.run(call)).filter(|reply| reply.is_error("UNAVAILABLE")));
    assert!(["noeviction", "allow_eviction"].iter().all(|word| format!("{error:?}").contains(word)), "{error:?}");
}

/// Lets the master evict, but gives it room enough not to.
fn allow_evictions(deployment: &Deployment) -> Wire {
    let mut master = deployment.upstream.master().side_wire();
    master.run("CONFIG SET maxmemory-policy volatile-ttl maxmemory 30mb");
    master
}

fn assert_no_native_lock_after_an_eviction(topology: UpstreamKind) {
    let deployment = start(topology, &format!("{QUICK_HEALTH}{GRACE}"));
    let node = &deployment.nodes[0];
    let key = lockgate_testkit::client::key;
    let mut master = allow_evictions(&deployment);
    let mut wire = node.wire();
    await_grant(&mut wire, &format!("LOCK.ACQUIRE {} ann TTL 3600000", key("held")));
    eventually("the lock counts as unprotected", || has_reason(node, "unprotected_eviction").then_some(()));
    assert!(status(node).0);

    (0..40).for_each(|number| {
        _ = master.call(&["SET", &key(&format!("cache:{number}")), &"x".repeat(1 << 20), "EX", "600"])
    });
    master.run("CONFIG SET maxmemory 300mb");
    let [free, other] = ["free", "other"].map(key);
    await_eviction_error(&mut wire, &format!("LOCK.ACQUIRE {free} bob"));
    // A wait would not end by itself, and the other node has yet to grant anything.
    for call in [format!("LOCK.ACQUIRE {other} bob WAIT 600000"), format!("LOCK.ACQUIREALL 1 {other} bob WAIT 600000")]
    {
        assert!(deployment.nodes[1].wire().run(&call).is_error("UNAVAILABLE"), "{call}");
    }
    assert_eq!(wire.run(&format!("LOCK.EXTEND {} ann 3600000", key("held"))), Reply::Int(1));
    assert_eq!(wire.run(&format!("SET {} token-0123456789 NX PX 60000", key("library"))).text(), "OK");
    eventually("health says so", || has_reason(node, "evicted").then_some(()));
    assert!(!status(node).0);

    wire.run("LOCK.CONFIG SET allow_eviction true");
    await_grant(&mut wire, &format!("LOCK.ACQUIRE {free} bob"));
    master.run("CONFIG SET maxmemory-policy noeviction");
    await_grant(&mut deployment.nodes[1].wire(), &format!("LOCK.ACQUIRE {other} cem"));
}

#[test]
fn a_server_that_has_evicted_keys_grants_no_native_lock() {
    assert_no_native_lock_after_an_eviction(UpstreamKind::OneServer);
}

#[test]
fn a_master_of_a_cluster_that_has_evicted_keys_grants_no_native_lock() {
    assert_no_native_lock_after_an_eviction(UpstreamKind::Cluster);
}

#[test]
fn under_strict_a_master_that_can_evict_grants_no_native_lock() {
    let deployment = start(UpstreamKind::OneServer, &format!("failover.strict = true\n{GRACE}"));
    allow_evictions(&deployment);
    await_eviction_error(&mut deployment.nodes[0].wire(), "LOCK.ACQUIRE job ann");
}

#[test]
fn nodes_with_different_secrets_say_so_while_both_run() {
    let server = RedisServer::start();
    let first = Lockgate::for_server_with(&server, "nodes.secret = 'the first of two secrets'");
    server.await_watch_link();
    let mut second = Lockgate::for_server_with(&server, "nodes.secret = 'the second of two secrets'");
    for node in [&first, &second] {
        eventually("health says so", || has_reason(node, "other_secret").then_some(()));
    }
    // It is longer than the node timeout, for which one message counts.
    std::thread::sleep(std::time::Duration::from_secs(4));
    assert!(has_reason(&first, "other_secret") && has_reason(&second, "other_secret"));
    second.kill();
    eventually("the reason has gone", || (!has_reason(&first, "other_secret")).then_some(()));
}

#[test]
fn status_fails_while_a_free_lock_would_be_refused_or_held_back() {
    let server = RedisServer::start();
    let node = Lockgate::for_server_with(&server, "");
    let mut master = server.side_wire();
    await_grant(&mut node.wire(), "LOCK.ACQUIRE job ann");
    node.wire().run("LOCK.FREEZE * upgrade");
    for (fault, remedy, words) in [
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0", "OOM"),
        ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0", "NOREPLICAS"),
        ("CLIENT PAUSE 2000 WRITE", "CLIENT UNPAUSE", "does not answer in time"),
    ] {
        eventually("a freeze does not count", || status(&node).0.then_some(()));
        master.run(fault);
        let (is_ok, text) = status(&node);
        assert!(!is_ok && text.contains(words), "{fault}: {text}");
        master.run(remedy);
    }
}
