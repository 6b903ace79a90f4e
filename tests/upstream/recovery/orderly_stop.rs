//! A node that stops in an orderly way passes its leases on, and nobody waits for it afterwards.

use super::takeover::await_names;
use lockgate_testkit::client::{Client, LONG_MS, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, RedisServer, Reply, eventually};

const TOOK_OVER: &str = "took over the leases that a stopped node has stored";
/// A peer that has not used locks yet forgets the ends of shorter values, which many clients may share.
const TOKEN: &str = "a-token-of-16-bytes";

/// Changes locks through `node` that the snapshot lacks, lets `stop` end the node, and checks them after a restart.
fn assert_locks_outlive(mut deployment: Deployment, node: usize, stop: impl FnOnce(&mut Deployment)) {
    let mut client = deployment.client(node);
    client.acquire("released", "ann");
    client.set_nx("library-released", TOKEN, LONG_MS);
    deployment.upstream.stop_replication();
    client.release("released", "ann");
    client.release_by_script("library-released", TOKEN);
    let fence = client.acquire("held", "ann");
    client.set_nx("library-held", TOKEN, LONG_MS);
    drop(client);
    stop(&mut deployment);
    deployment.upstream.fail(Failure::Crash);
    let mut client = Client::new(&deployment.nodes[0]);
    client.assert_held("held", "ann");
    client.assert_held("library-held", TOKEN);
    client.assert_free("released");
    client.assert_free("library-released");
    assert_eq!(client.acquire("held", "ann"), fence);
}

#[test]
fn a_peer_restores_the_locks_of_a_stopped_node() {
    assert_locks_outlive(Deployment::for_failovers(UpstreamKind::OneServer), 1, |deployment| deployment.stop_node(1));
}

#[test]
fn a_successor_restores_the_locks_of_the_node_that_it_took_over() {
    let deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, LONG_GRACE);
    assert_locks_outlive(deployment, 0, |deployment| deployment.take_over(0));
}

#[test]
fn locks_stay_protected_while_all_nodes_are_replaced_in_turn() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    deployment.client(0).acquire("of-a", "ann");
    deployment.client(1).acquire("of-b", "bob");
    for node in 0..2 {
        deployment.stop_node(node);
        deployment.restart_node(node);
        deployment.await_discovery();
    }
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.client(1).assert_held("of-a", "ann");
    deployment.client(0).assert_held("of-b", "bob");
}

#[test]
fn locks_stay_protected_after_the_only_node_was_restarted() {
    for topology in [UpstreamKind::OneServer, UpstreamKind::Cluster] {
        let mut deployment = Deployment::start(Upstream::for_failovers(topology), 1, LONG_GRACE);
        let mut client = deployment.client(0);
        let fence = client.acquire("native", "ann");
        client.set_nx("library", TOKEN, LONG_MS);
        assert!(client.run(&format!("LOCK.ACQUIRE {} ann SHARED TTL {LONG_MS}", key("shared"))).int() > 0);
        drop(client);
        for _ in 0..2 {
            deployment.stop_node(0);
            deployment.restart_node(0);
            deployment.nodes[0].await_log(TOOK_OVER);
        }
        deployment.upstream.fail(Failure::EmptyRestart);
        let mut client = deployment.client(0);
        client.assert_held("native", "ann");
        client.assert_held("library", TOKEN);
        assert_eq!(client.try_acquire("shared", "rival"), Reply::Nil);
        assert_eq!(client.acquire("native", "ann"), fence);
    }
}

#[test]
fn locks_stay_protected_after_all_nodes_were_stopped_together() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    deployment.client(0).acquire("of-a", "ann");
    deployment.client(1).in_db(3).acquire("of-b", "bob");
    deployment.nodes.iter().for_each(|node| node.terminate());
    deployment.nodes.iter_mut().for_each(|node| assert!(node.exit().success()));
    deployment.restart_node(0);
    await_names(&deployment, 0, 2);
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.client(0).assert_held("of-a", "ann");
    deployment.client(0).in_db(3).assert_held("of-b", "bob");
}

#[test]
fn a_key_that_changed_while_no_node_ran_is_not_taken_over() {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, LONG_GRACE);
    ["kept", "released", "overwritten"].iter().for_each(|name| deployment.client(0).set_nx(name, TOKEN, LONG_MS));
    deployment.stop_node(0);
    let mut master = deployment.upstream.master().side_wire();
    let list = master.run("KEYS lockgate:leases*").items()[0].text();
    assert!((LONG_MS as i64..2 * LONG_MS as i64).contains(&master.run(&format!("PTTL {list}")).int()));
    master.run(&format!("DEL {}", key("released")));
    master.run(&format!("SET {} data KEEPTTL", key("overwritten")));
    deployment.restart_node(0);
    deployment.nodes[0].await_log(TOOK_OVER);
    deployment.upstream.fail(Failure::EmptyRestart);
    let mut client = deployment.client(0);
    client.assert_held("kept", TOKEN);
    assert_eq!((client.get("released"), client.get("overwritten")), (Reply::Nil, Reply::Nil));
}

#[test]
fn a_peer_counts_the_leases_that_were_neither_passed_on_nor_stored() {
    let server = RedisServer::start();
    let config = "nodes = { heartbeat = '200ms', timeout = '1s' }";
    let [mut stopping, peer] = [(); 2].map(|()| Lockgate::for_server_with(&server, config));
    stopping.await_log("discovered another node");
    let mut admin = server.side_wire();
    // The master refuses the names.
    assert_eq!(admin.call(&["ACL", "SETUSER", "default", "-set", "(+set ~lock:* ~lockgate:fence)"]), b"+OK\r\n");
    ["one", "two"].iter().for_each(|name| Client::new(&stopping).set_nx(name, "token", LONG_MS));
    eventually("the master has the number of leases", || {
        let roster = admin.run("HVALS lockgate:nodes");
        roster.items().iter().any(|value| value.text().contains(" 0 2 ")).then_some(())
    });
    stopping.terminate();
    assert!(stopping.exit().success());
    assert!(stopping.output().contains("could not store all leases"));
    peer.await_log("a node has left");
    let mut health = peer.wire();
    let mut unprotected_locks = || health.run("LOCK.HEALTH").field("unprotected_locks").int();
    assert_eq!(unprotected_locks(), 2, "the goodbye has the number");
    admin.run("CONFIG RESETSTAT");
    eventually("the peer has looked for stored names", || {
        admin.run("INFO commandstats").text().contains("cmdstat_hgetall").then_some(())
    });
    assert_eq!(unprotected_locks(), 2, "the master has the number");
}

/// In a cluster each lease is checked by a command of its own, on the link that also carries the request to take over.
#[test]
fn a_node_checks_no_leases_while_it_passes_them_on() {
    let config = format!("{LONG_GRACE}nodes.timeout = '1m'");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::Cluster), 2, &config);
    deployment.client(1).acquire("of-peer", "bob");
    let mut messages = deployment.upstream.master().side_wire();
    messages.run("SUBSCRIBE lockgate:node:n1");
    let mut monitor = deployment.upstream.master().side_wire();
    monitor.run("MONITOR");
    deployment.client(0).acquire("held", "ann");
    let is_check = |line: &str| line.contains("\"GET\" \"lock:") && !line.contains(" lua]");
    while !is_check(&monitor.reply().text()) {}
    deployment.pause(1);
    deployment.nodes[0].terminate();
    let mut await_request = || while !messages.reply().items()[2].text().contains("\r\ntake_over\r\n") {};
    await_request();

    // Redis reports this change, which makes a check due at once. The node then repeats its message to the silent peer.
    let mut direct = deployment.upstream.master().side_wire();
    direct.run(&format!("PEXPIRE {} {LONG_MS}", key("held")));
    await_request();
    direct.run("ECHO end");
    let lines = std::iter::repeat_with(|| monitor.reply().text()).skip_while(|line| !line.contains("PEXPIRE"));
    assert_eq!(lines.take_while(|line| !line.contains("ECHO")).find(|line| is_check(line)), None);
    deployment.resume(1);
    assert!(deployment.nodes[0].exit().success());
    assert!(deployment.nodes[0].output().contains("passed this node's leases on"));
}
