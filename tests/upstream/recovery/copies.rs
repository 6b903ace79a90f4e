//! The copies of long leases, and what the restart or pause of one node means for the holders of another.

use super::guards::{GRACE, acquire_for, ask_until_decided, start, try_import};
use super::takeover::await_names;
use lockgate_testkit::client::key;
use lockgate_testkit::deployment::{Deployment, NodeSettings};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Admin, Reply, Wire, eventually};
use std::time::{Duration, Instant};

const HOUR_MS: u64 = 3_600_000;

/// Waits until a peer of the node has all its long leases.
fn await_copies(deployment: &Deployment, node: usize) {
    let unprotected = || deployment.client(node).run("LOCK.HEALTH").field("unprotected_locks");
    eventually("the leases are copied", || (unprotected() == Reply::Int(0)).then_some(()));
}

fn script_count(master: &mut Wire) -> u64 {
    let stats = master.run("INFO commandstats").text();
    let calls = stats
        .lines()
        .filter_map(|line| line.strip_prefix("cmdstat_evalsha:calls=")?.split(',').next()?.parse::<u64>().ok());
    calls.sum()
}

#[test]
fn a_node_that_is_restarted_at_once_gets_its_long_leases_back() {
    let mut deployment = start(UpstreamKind::OneServer, GRACE);
    // It shows when the restarted node has all copies, because they are sent together.
    acquire_for(&deployment, 1, "other", HOUR_MS);
    acquire_for(&deployment, 0, "held", HOUR_MS);
    // Health would count a lock without a stored name as unprotected.
    await_names(&deployment, 0, 1);
    deployment.restart_node(0);
    deployment.await_discovery();
    acquire_for(&deployment, 1, "later", HOUR_MS);
    await_copies(&deployment, 1);
    deployment.nodes[1].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    let _ = ask_until_decided(&mut deployment.client(0), &key("free"));
    deployment.client(0).assert_held("held", "ann");
}

#[test]
fn a_recovery_does_not_write_the_data_that_has_followed_a_long_lease() {
    let mut deployment = start(UpstreamKind::OneServer, GRACE);
    acquire_for(&deployment, 0, "first", HOUR_MS);
    let keys: Vec<String> = (0..300).map(|number| format!("page:{number}")).collect();
    let mut wire = deployment.nodes[0].wire();
    keys.iter().for_each(|key| _ = wire.run(&format!("LOCK.ACQUIRE {key} ann TTL {HOUR_MS}")).int());
    let mut master = deployment.upstream.master().side_wire();
    // A node asks for the reports of changes when a lease is a second old.
    eventually("the keys are tracked", || {
        let stats = master.run("INFO stats").text();
        let count = |line: &str| line.strip_prefix("tracking_total_items:")?.parse::<usize>().ok();
        stats.lines().find_map(count).filter(|count| *count >= 2 * keys.len())
    });
    for key in &keys {
        wire.send(format!("LOCK.RELEASE {key} ann\r\nSET {key} old EX 600\r\n").as_bytes());
    }
    keys.iter().for_each(|_| assert_eq!((wire.reply(), wire.reply().text()), (Reply::Int(1), "OK".into())));
    eventually("no lock is left", || {
        (deployment.client(1).run("LOCK.LIST 0 MATCH page:* COUNT 1000").items()[1].items().is_empty()).then_some(())
    });
    deployment.nodes[0].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    let _ = ask_until_decided(&mut deployment.client(1), &key("free"));
    assert_eq!(deployment.upstream.master().side_wire().run("KEYS page:*"), Reply::Array(vec![]));
}

fn assert_shortened_lease_stays_short(topology: UpstreamKind, failure: Failure) {
    let mut deployment = start(topology, GRACE);
    deployment.upstream.stop_replication();
    acquire_for(&deployment, 0, "held", HOUR_MS);
    deployment.pause(0);
    deployment.upstream.fail(failure);
    let mut client = deployment.client(1);
    eventually("the lease is shortened", || {
        (client.try_call(&["LOCK.EXTEND", &key("held"), "ann", "50000"]) == Ok(Reply::Int(1))).then_some(())
    });
    deployment.resume(0);
    deployment.await_grants(0);
    let left_ms = client.run(&format!("PTTL {}", key("held"))).int();
    assert!((1..=50_000).contains(&left_ms), "{left_ms}");
}

#[test]
fn a_late_node_does_not_lengthen_a_lease_that_was_shortened_on_one_server() {
    assert_shortened_lease_stays_short(UpstreamKind::OneServer, Failure::EmptyRestart);
}

#[test]
fn a_late_node_does_not_lengthen_a_lease_that_was_shortened_in_a_cluster() {
    assert_shortened_lease_stays_short(UpstreamKind::Cluster, Failure::Crash);
}

#[test]
fn a_short_lease_is_extended_while_a_new_peer_has_yet_to_answer() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, "nodes.timeout = '1m'");
    deployment.await_first_grants();
    let mut holder = deployment.nodes[0].wire();
    holder.run("LOCK.ACQUIRE job ann TTL 60000").int();
    // The node that is killed stays a peer, and answers nothing. An extension that waited for it would come too late, and fail.
    deployment.nodes[1].kill();
    deployment.add_node();
    let deadline = Instant::now() + Duration::from_secs(2);
    while Instant::now() < deadline {
        assert_eq!(holder.run("LOCK.EXTEND job ann 900"), Reply::Int(1));
    }
    assert_eq!(holder.run("LOCK.NODES").items().len(), 3);
}

#[test]
fn no_reply_has_a_lease_that_has_ended_while_a_peer_hangs() {
    for call in ["LOCK.ACQUIRE job ann TTL 300", "LOCK.TRANSFER long ann bob TTL 300", "LOCK.EXTEND long ann 300"] {
        let deployment = start(UpstreamKind::OneServer, "nodes.timeout = '1m'");
        let mut wire = deployment.nodes[0].wire();
        eventually("the node grants", || {
            matches!(wire.run("LOCK.ACQUIRE long ann TTL 600000"), Reply::Int(_)).then_some(())
        });
        deployment.pause(1);
        let reply = wire.run(call);
        assert!(reply.is_error("UNAVAILABLE") && format!("{reply:?}").contains("its lease ended"), "{call}: {reply:?}");
    }
}

#[test]
fn a_release_through_another_node_makes_no_node_read_each_hold_of_a_counted_lock() {
    const HOLDERS: u64 = 300;
    let deployment = start(UpstreamKind::OneServer, GRACE);
    let mut master = deployment.upstream.master().side_wire();
    let mut wire = deployment.nodes[0].wire();
    (0..HOLDERS)
        .for_each(|number| _ = wire.run(&format!("LOCK.ACQUIRE pool o{number} LIMIT 1000 TTL {HOUR_MS}")).int());
    // Each node reads each hold once, when it is a second old.
    let mut settled_count = || {
        let mut count = script_count(&mut master);
        eventually("the nodes are quiet", || {
            std::thread::sleep(Duration::from_millis(1500));
            let earlier = std::mem::replace(&mut count, script_count(&mut master));
            // The nodes refresh their register.
            (count - earlier < 10).then_some(count)
        })
    };
    let before = settled_count();
    assert_eq!(deployment.nodes[1].wire().run("LOCK.RELEASE pool o7"), Reply::Int(1));
    let scripts = settled_count() - before;
    assert!(scripts < HOLDERS / 10, "{scripts} scripts");
}

fn assert_imports_are_restored(topology: UpstreamKind, failure: Failure) {
    let mut deployment = start(topology, GRACE);
    deployment.await_first_grants();
    deployment.upstream.stop_replication();
    assert!(try_import(&key("direct"), &["--upstream", &deployment.upstream.url()]));
    assert!(try_import(&key("through"), &["--connect", &format!("redis://{}", deployment.nodes[0].addr())]));
    let mut client = deployment.client(0);
    let fence = client.acquire_for_a_minute("again", "ann");
    client.release("again", "ann");
    assert_eq!(client.run(&format!("LOCK.IMPORT {} ann TTL 60000 FENCE {fence}", key("again"))), Reply::Int(fence));
    assert_eq!(client.run(&format!("LOCK.IMPORT {} token PLAIN TTL 60000", key("plain"))), Reply::Int(0));
    deployment.upstream.fail(failure);
    let mut client = deployment.client(1);
    ask_until_decided(&mut client, &key("free")).unwrap();
    ["direct", "through", "again"].into_iter().for_each(|name| client.assert_held(name, "ann"));
    assert_eq!(client.get("plain").text(), "token");
}

#[test]
fn imported_locks_survive_an_empty_restart() {
    assert_imports_are_restored(UpstreamKind::OneServer, Failure::EmptyRestart);
}

#[test]
fn imported_locks_survive_a_cluster_failover() {
    assert_imports_are_restored(UpstreamKind::Cluster, Failure::Crash);
}

#[test]
fn the_first_node_protects_what_was_imported_before_it() {
    let upstream = Upstream::for_failovers(UpstreamKind::OneServer);
    assert!(try_import(&key("held"), &["--upstream", &upstream.url()]));
    let mut deployment = Deployment::with_settings(upstream, 1, NodeSettings::new(&["--admin", "127.0.0.1:0"], GRACE));
    let metrics = || Admin::of(&deployment.nodes[0]).ask("GET", "/metrics").body;
    eventually("it has taken the lock over", || metrics().contains("\nlockgate_reclaim_leases 1\n").then_some(()));
    deployment.upstream.fail(Failure::EmptyRestart);
    ask_until_decided(&mut deployment.client(0), &key("free")).unwrap();
    deployment.client(0).assert_held("held", "ann");
}

#[test]
fn a_direct_import_that_the_nodes_would_ignore_is_refused() {
    let deployment = start(UpstreamKind::OneServer, "nodes.secret = 'only the nodes know this'");
    assert!(!try_import(&key("held"), &["--upstream", &deployment.upstream.url()]));
    assert_eq!(deployment.client(0).get("held"), Reply::Nil);
}
