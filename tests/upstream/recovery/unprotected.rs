//! Locks that a recovery cannot protect, or is told not to. Locking goes on, and health says why.

use super::takeover::await_names;
use lockgate_testkit::client::{Client, LONG_MS, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{FakeNode, Lockgate, Reply, ServerKind, command, eventually};

const YEAR_2100_MS: u64 = 4_102_444_800_000;

/// Returns the description of a health reason, if the node reports it.
fn health_reason(client: &mut Client, code: &str) -> Option<String> {
    let reasons = client.run("LOCK.HEALTH").field("reasons");
    reasons.items().iter().find(|reason| reason.field("code").text() == code).map(|reason| reason.field("says").text())
}

#[test]
fn a_full_registry_stops_no_lock_and_shows_in_health() {
    const LOCKS: usize = 1000;
    let mut deployment =
        Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, "failover.memory = '32kb'");
    let mut client = deployment.client(0);
    let mut wire = deployment.nodes[0].wire();
    client.acquire("first", "ann");
    let mut on_all_keys = |args: &[&str]| {
        let call = |number: usize| command(&[&[args[0], &key(&number.to_string())], &args[1..]].concat());
        wire.send(&(0..LOCKS).flat_map(call).collect::<Vec<u8>>());
        (0..LOCKS).for_each(|_| assert!(wire.reply().int() > 0));
    };
    on_all_keys(&["LOCK.ACQUIRE", "ann", "TTL", "600000"]);
    let says = eventually("health reports the full registry", || health_reason(&mut client, "unprotected_memory"));
    assert!(says.contains("failover.memory"), "{says}");
    on_all_keys(&["LOCK.RELEASE", "ann"]);
    eventually("health recovers", || health_reason(&mut client, "unprotected_memory").is_none().then_some(()));
    client.acquire("later", "ann");
    deployment.upstream.fail(Failure::EmptyRestart);
    client.assert_held("first", "ann");
    client.assert_held("later", "ann");
    client.assert_free("0");
}

/// Starts a server on which the user `node` has these ACL rules, and a node that connects as that user.
fn start_with_permissions(rules: &str) -> (Lockgate, Upstream) {
    let user = format!("--user node on >secret {rules}");
    let upstream = Upstream::for_failovers_with(
        UpstreamKind::OneServer,
        ServerKind::Redis70,
        &user.split(' ').collect::<Vec<_>>(),
    );
    let url = upstream.url_for(0).replace("://", "://node:secret@");
    (Lockgate::serve(&["--upstream", &url], Some(LONG_GRACE)), upstream)
}

#[test]
fn the_documented_permissions_are_enough() {
    let page = include_str!("../../../docs/deploy/permissions.md").split_once("# Upstream permissions").unwrap().1;
    let rules = page.split("```").nth(1).unwrap().replace("<lock keys>", "lock:*");
    let (lockgate, mut upstream) = start_with_permissions(&rules.split_whitespace().collect::<Vec<_>>().join(" "));
    let mut client = Client::new(&lockgate);
    client.acquire("released", "ann");
    upstream.stop_replication();
    client.release("released", "ann");
    client.acquire("held", "ann");
    upstream.fail(Failure::Crash);
    client.assert_held("held", "ann");
    client.assert_free("released");
    assert_eq!(health_reason(&mut client, "unprotected_permission"), None);
}

#[test]
fn a_refused_permission_stops_no_lock_and_shows_in_health() {
    let without_roster = "~lock:* ~lockgate:fence ~lockgate:q:* ~lockgate:leader &* +@all";
    for rules in [without_roster, "~* &* +@all -info", "~* &* +@all -hset", "~* &* +@all -eval -evalsha"] {
        let (lockgate, mut upstream) = start_with_permissions(rules);
        let mut client = Client::new(&lockgate);
        client.acquire("before", "ann");
        upstream.fail(Failure::EmptyRestart);
        client.acquire("after", "ann");
        client.set_nx("library", "token", LONG_MS);
        eventually(&format!("health reports the refusal of {rules}"), || {
            health_reason(&mut client, "unprotected_permission")
        });
    }
}

#[test]
fn a_permission_that_only_a_recovery_would_miss_makes_the_locks_count_as_unprotected() {
    for command in ["set", "del", "pexpire", "pttl", "hget", "type", "zadd"] {
        let (lockgate, _upstream) = start_with_permissions(&format!("~* &* +@all -{command}"));
        // The client is the default user, who lacks nothing.
        let mut client = Client::new(&lockgate);
        client.acquire("held", "ann");
        let says =
            eventually(&format!("health reports {command}"), || health_reason(&mut client, "unprotected_permission"));
        assert!(says.contains("1 lock is unprotected"), "{command}: {says}");
        assert_eq!(client.run("LOCK.HEALTH").field("unprotected_locks"), Reply::Int(1), "{command}");
    }
}

#[test]
fn a_lock_that_the_urls_user_may_not_access_counts_as_unprotected() {
    let (lockgate, upstream) = start_with_permissions("~lockgate:* &* +@all");
    let mut client = Client::new(&lockgate);
    client.acquire_for_a_minute("held", "ann");
    let mut counts = |count| (client.run("LOCK.HEALTH").field("unprotected_locks").int() == count).then_some(());
    eventually("health counts the lock", || counts(1));
    upstream.master().side_wire().run("ACL SETUSER node ~lock:*");
    eventually("health notices the grant", || counts(0));
}

#[test]
fn a_node_of_format_1_is_not_waited_for_and_shows_in_health() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, LONG_GRACE);
    let mut client = deployment.client(0);
    client.acquire("held", "ann");
    let mut old_node = FakeNode::new(deployment.upstream.master(), "old-node", 1);
    let says = eventually("health reports the node", || {
        old_node.send_heartbeat();
        health_reason(&mut client, "mixed_formats")
    });
    assert!(says.contains("old-node"), "{says}");
    deployment.upstream.fail(Failure::EmptyRestart);
    client.assert_held("held", "ann");
}

#[test]
fn without_recovery_a_lost_lock_is_lost_and_nobody_waits() {
    let config = format!("{LONG_GRACE}failover.reclaim = false");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, &config);
    let [mut a, mut b] = deployment.clients();
    a.acquire("of-a", "ann");
    let fence = b.acquire("of-b", "bob");
    deployment.pause(1);
    deployment.upstream.fail(Failure::EmptyRestart);
    a.assert_free("of-a");
    assert!(a.acquire("of-b", "ann") > fence);
    assert_eq!(deployment.upstream.master().side_wire().run("KEYS lockgate:no*"), Reply::Array(Vec::new()));
    assert_eq!(a.stat("reclaimed"), 0);
}

/// On a cluster, the master's register has a name of the same form.
fn find_roster(master: &mut lockgate_testkit::Wire) -> Option<String> {
    let keys = master.run("KEYS lockgate:nodes*");
    keys.items().iter().map(Reply::text).find(|key| master.run(&format!("HEXISTS {key} round")) == Reply::Int(1))
}

/// Waits until the mark of a node on the master counts this many leases.
fn await_marked_leases(deployment: &Deployment, count: usize) {
    let mut master = deployment.upstream.master().side_wire();
    let counts = |mark: &[Reply]| {
        mark[0].text().starts_with("mark:") && mark[1].text().split(' ').nth(2) == Some(&count.to_string())
    };
    eventually("a mark counts the leases", || {
        let roster = find_roster(&mut master)?;
        master.run(&format!("HGETALL {roster}")).items().chunks(2).any(counts).then_some(())
    });
}

/// Gives a crashed node a count of leases that have no stored names, as if it had granted them just before.
fn mark_unnamed_leases(deployment: &Deployment, count: usize, until_unix_ms: u64) {
    let mut master = deployment.upstream.master().side_wire();
    let roster = find_roster(&mut master).unwrap();
    for field in master.run(&format!("HKEYS {roster}")).items().iter().map(Reply::text) {
        if field.starts_with("mark:n0:") {
            let value = format!("999999999999 0 {count} {until_unix_ms} {count} {until_unix_ms} 0");
            master.call(&["HSET", &roster, &field, &value]);
        }
    }
}

#[test]
fn the_youngest_locks_of_a_crashed_node_show_in_health_and_count_once() {
    for (topology, count) in [(UpstreamKind::OneServer, 1), (UpstreamKind::OneServer, 2), (UpstreamKind::Cluster, 1)] {
        let mut deployment = Deployment::start(Upstream::for_failovers(topology), count, LONG_GRACE);
        let mut client = deployment.client(0);
        client.acquire("native", "ann");
        client.set_nx("library", "token", LONG_MS);
        await_marked_leases(&deployment, 2);
        deployment.nodes[0].kill();
        mark_unnamed_leases(&deployment, 2, YEAR_2100_MS);
        deployment.restart_node(0);
        for node in 0..count {
            let mut client = deployment.client(node);
            let says = eventually("health reports the locks", || health_reason(&mut client, "unprotected_lost_node"));
            assert!(says.starts_with("up to 2 locks are unprotected"), "{says}");
            client.assert_free("other");
        }
    }
}

#[test]
fn the_youngest_locks_of_a_node_that_never_returns_show_in_health_until_they_end() {
    let config = format!("{LONG_GRACE}nodes.heartbeat = '200ms'\nnodes.timeout = '1s'");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, &config);
    deployment.client(0).acquire("held", "ann");
    await_marked_leases(&deployment, 1);
    deployment.nodes[0].kill();
    mark_unnamed_leases(&deployment, 1, YEAR_2100_MS);
    let mut client = deployment.client(1);
    eventually("health reports the lock", || health_reason(&mut client, "unprotected_lost_node"));
    // This stands for the passing of the lease.
    mark_unnamed_leases(&deployment, 1, 1000);
    eventually("health recovers", || health_reason(&mut client, "unprotected_lost_node").is_none().then_some(()));
}

#[test]
fn leases_whose_names_the_master_refuses_show_in_health_and_stored_ones_do_not() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, LONG_GRACE);
    deployment.client(0).acquire("held", "ann");
    deployment.stop_node(0);
    deployment.restart_node(0);
    deployment.nodes[0].await_log("took over the leases");
    await_marked_leases(&deployment, 1);
    eventually("the takeover has ended", || {
        (deployment.client(0).run("LOCK.HEALTH").field("unprotected_locks") == Reply::Int(0)).then_some(())
    });
    await_names(&deployment, 0, 1);
    let mut master = deployment.upstream.master().side_wire();
    assert_eq!(master.call(&["ACL", "SETUSER", "default", "-set", "(+set ~lock:* ~lockgate:fence)"]), b"+OK\r\n");
    deployment.client(0).acquire("without-a-name", "ann");
    await_marked_leases(&deployment, 2);
    deployment.stop_node(0);
    assert!(deployment.nodes[0].output().contains("could not store all leases"));
    master.run("ACL SETUSER default +set");
    deployment.restart_node(0);
    let mut client = deployment.client(0);
    let is_one = |says: &String| says.starts_with("up to 1 lock is unprotected");
    eventually("health reports that lock", || health_reason(&mut client, "unprotected_lost_node").filter(is_one));
}
