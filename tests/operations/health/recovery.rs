//! What a recovery shows in statistics, metrics, events and health.

use lockgate_testkit::{Admin, FakeNode, Lockgate, RedisServer, Reply, eventually, tools};
use nix::sys::signal::Signal;
use serde_json::Value;

fn serve(url: &str, config: &str) -> Lockgate {
    Lockgate::serve(&["--upstream", url, "--admin", "127.0.0.1:0"], Some(config))
}

#[track_caller]
fn metric(node: &Lockgate, series: &str) -> f64 {
    let page = Admin::of(node).ask("GET", "/metrics").body;
    let value = page.lines().find_map(|line| line.strip_prefix(&format!("lockgate_{series} ")));
    value.unwrap_or_else(|| panic!("no {series} in {page}")).parse().unwrap()
}

/// The message of the reason `code` in `LOCK.HEALTH`, and the number of unprotected locks.
fn health_reason(node: &Lockgate, code: &str) -> Option<(String, i64)> {
    let health = node.wire3().run("LOCK.HEALTH");
    let reasons = health.field("reasons");
    let reason = reasons.items().iter().find(|reason| reason.field("code").text() == code)?;
    Some((reason.field("says").text(), health.field("unprotected_locks").int()))
}

fn await_ready(node: &Lockgate) {
    eventually("the node is ready", || (Admin::of(node).ask("GET", "/readyz").status == 200).then_some(()));
}

#[test]
fn a_recovery_is_counted_and_published() {
    let mut server = RedisServer::start();
    let node = serve(&server.url(), "");
    for key in ["a", "b", "taken"] {
        node.wire().run(&format!("LOCK.ACQUIRE {key} ann TTL 600000")).int();
    }
    assert_eq!(metric(&node, "reclaim_leases"), 3.0);
    assert!(metric(&node, "reclaim_memory_used_bytes") > 0.0);
    tools::signal(node.pid(), Signal::SIGSTOP);
    server.restart_empty();
    server.wire().run("SET taken bob PX 600000");
    tools::signal(node.pid(), Signal::SIGCONT);
    eventually("the recovery ends", || (metric(&node, "reclaim_recoveries_total") == 1.0).then_some(()));

    let mut subscriber = node.wire();
    let stats = subscriber.run("LOCK.STATS");
    assert_eq!((stats.field("reclaimed").int(), stats.field("reclaim_conflicts").int()), (3, 1));
    assert_eq!((metric(&node, "locks_reclaimed_total"), metric(&node, "reclaim_conflicts_total")), (3.0, 1.0));
    assert!(metric(&node, "reclaim_duration_seconds_total") > 0.0);
    assert!(server.wire().run("GET taken").text().starts_with("ann"), "the lock replaces the direct client's value");
    // The restart has disconnected all subscribers, so the event waits for them.
    subscriber.run("SUBSCRIBE lockgate:events");
    let events =
        std::iter::repeat_with(|| serde_json::from_str::<Value>(&subscriber.reply().items()[2].text()).unwrap());
    let event = events.into_iter().find(|event| event["event"] == "reclaimed").unwrap();
    assert_eq!(event["upstream"], server.addr().to_string());
    assert_eq!(["restored", "conflicts", "silent_nodes"].map(|field| event[field].as_u64()), [3, 1, 0].map(Some));
}

#[test]
fn a_full_registry_shows_until_its_locks_end_and_locking_goes_on() {
    let server = RedisServer::start();
    let node = serve(&server.url(), "failover.memory = '1kb'");
    let mut wire = node.wire();
    for number in 0..50 {
        wire.run(&format!("LOCK.ACQUIRE k{number} ann TTL 60000")).int();
    }
    let (says, count) = health_reason(&node, "unprotected_memory").expect("a reason");
    assert!(says.starts_with(&format!("{count} locks are unprotected")) && says.contains("failover.memory"), "{says}");
    assert_eq!(count as f64 + metric(&node, "reclaim_leases"), 50.0);
    assert_eq!(metric(&node, "locks_unprotected{reason=\"memory\"}"), count as f64);
    assert_eq!(Admin::of(&node).get("/api/health")["unprotected_locks"], count);
    await_ready(&node);
    (0..50).for_each(|number| wire.releases(&format!("k{number}"), "ann"));
    assert_eq!(health_reason(&node, "unprotected_memory"), None);
}

#[test]
fn a_lock_with_a_large_value_shows_until_it_ends() {
    let server = RedisServer::start();
    let node = serve(&server.url(), "");
    let mut wire = node.wire();
    assert_eq!(wire.run(&format!("SET lock:k {} NX PX 600000", "x".repeat(2000))).text(), "OK");
    let (says, count) = health_reason(&node, "unprotected_size").expect("a reason");
    assert!(count == 1 && says.contains("over 1 KB"), "{count}: {says}");
    assert_eq!(metric(&node, "locks_unprotected{reason=\"size\"}"), 1.0);
    await_ready(&node);
    assert_eq!(wire.run("DEL lock:k").int(), 1);
    eventually("health recovers", || health_reason(&node, "unprotected_size").is_none().then_some(()));
}

#[test]
fn a_refused_permission_shows_and_locking_goes_on() {
    for denied in ["-info", "-hgetall"] {
        let server = RedisServer::start();
        server.wire().run(&format!("ACL SETUSER gate on >pw ~* &* +@all {denied}"));
        let node = serve(&server.url().replace("redis://", "redis://gate:pw@"), "");
        assert!(matches!(node.wire().run("LOCK.ACQUIRE k ann TTL 600000"), Reply::Int(_)), "{denied}");
        let (says, count) = eventually(denied, || health_reason(&node, "unprotected_permission"));
        assert!(count == 1 && says.contains("docs/deploy/permissions.md"), "{count}: {says}");
        assert_eq!(metric(&node, "locks_unprotected{reason=\"permission\"}"), 1.0);
        await_ready(&node);
    }
}

#[test]
fn a_node_that_is_too_old_is_named_in_health() {
    let server = RedisServer::start();
    let node = serve(&server.url(), "nodes.timeout = '10m'");
    let mut old = FakeNode::new(&server, "old", 1);
    let (says, _) = eventually("health names it", || {
        old.send_heartbeat();
        health_reason(&node, "mixed_formats")
    });
    assert!(says.contains("(old)") && says.contains("upgrade"), "{says}");
    await_ready(&node);
}

#[test]
fn a_full_tracking_table_is_reported_and_slows_the_checks_down() {
    let server = RedisServer::start();
    let node = serve(&server.url(), "");
    let mut direct = server.wire();
    direct.run("CONFIG SET tracking-table-max-keys 100");
    let mut client = node.wire();
    (0..300).for_each(|number| assert!(client.run(&format!("LOCK.ACQUIRE lock:{number} ann TTL 600000")).int() > 0));
    node.await_log("raise its tracking-table-max-keys");
    eventually("the node reads no more than all its keys five times a second", || {
        direct.run("CONFIG RESETSTAT");
        std::thread::sleep(std::time::Duration::from_secs(1));
        let stats = direct.run("INFO stats").text();
        let reads: u64 = stats.lines().find_map(|line| line.strip_prefix("keyspace_hits:"))?.parse().ok()?;
        (reads <= 5 * 300).then_some(())
    });
    (0..10).for_each(|number| drop(direct.run(&format!("DEL lock:{number}"))));
    eventually("changes are still noticed", || (metric(&node, "reclaim_leases") == 290.0).then_some(()));
}
