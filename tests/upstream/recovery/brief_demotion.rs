//! A master follows an empty server for a moment and is promoted again. It has lost its data, and no connection has closed.

use std::collections::BTreeSet;

use lockgate_testkit::{RedisServer, Reply, ServerKind, Wire, eventually};

use lockgate_testkit::client::{LONG_MS, key};
use lockgate_testkit::deployment::Deployment;
use lockgate_testkit::upstream::FAILOVER_TIMEOUT;
use lockgate_testkit::upstream::UpstreamKind;

const HOLDERS_NODE: usize = 0;
const OTHER_NODE: usize = 1;

fn connection_ids(master: &mut Wire) -> BTreeSet<String> {
    master.run("CLIENT LIST").text().lines().filter_map(|line| Some(line.split_once(' ')?.0.to_owned())).collect()
}

fn follow_an_empty_server(master: &RedisServer) {
    let empty = RedisServer::start_with(ServerKind::Redis70, &["--repl-diskless-sync-delay", "0", "--hz", "500"]);
    let mut wire = master.side_wire();
    let connections = connection_ids(&mut wire);
    assert_eq!(wire.run(&format!("REPLICAOF 127.0.0.1 {}", empty.port())).text(), "OK");
    eventually("the master follows the empty server", || {
        wire.run("INFO replication").text().contains("master_link_status:up").then_some(())
    });
    assert_eq!(wire.run("REPLICAOF NO ONE").text(), "OK");
    assert_eq!(wire.run("DBSIZE"), Reply::Int(0));
    assert!(connections.is_subset(&connection_ids(&mut wire)), "a connection has closed");
}

/// `acquire` returns the command with which an owner takes the lock.
fn assert_rival_is_refused(rivals_node: usize, acquire: fn(&str) -> String) {
    let deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let mut rival = deployment.nodes[rivals_node].wire();
    deployment.clients().iter_mut().for_each(|client| client.assert_free("first"));
    assert_ne!(deployment.client(HOLDERS_NODE).run(&acquire("ann")), Reply::Nil);
    assert_eq!(rival.run(&acquire("rival")), Reply::Nil);
    // The nodes see nothing of it, and the rival's call is the first thing that its node sends afterwards.
    (0..2).for_each(|node| deployment.pause(node));
    follow_an_empty_server(deployment.upstream.master());
    rival.ask_line(&acquire("rival"));
    [rivals_node, 1 - rivals_node].into_iter().for_each(|node| deployment.resume(node));
    // An error or a closed connection is no grant either.
    if let Ok(reply) = rival.try_frame(FAILOVER_TIMEOUT).map(|frame| Reply::parse(&frame)) {
        assert!(matches!(reply, Reply::Nil | Reply::Error(_)), "the lock is granted twice: {reply:?}");
    }
    deployment.clients().iter_mut().for_each(|client| client.assert_held("job", "ann"));
}

fn lock_acquire(owner: &str) -> String {
    format!("LOCK.ACQUIRE {} {owner} TTL {LONG_MS}", key("job"))
}

fn set_nx(token: &str) -> String {
    format!("SET {} {token} NX PX {LONG_MS}", key("job"))
}

#[test]
fn the_holders_node_refuses_a_rival() {
    assert_rival_is_refused(HOLDERS_NODE, lock_acquire);
}

#[test]
fn another_node_refuses_a_rival() {
    assert_rival_is_refused(OTHER_NODE, lock_acquire);
}

#[test]
fn the_holders_node_refuses_a_rivals_set_nx() {
    assert_rival_is_refused(HOLDERS_NODE, set_nx);
}

#[test]
fn another_node_refuses_a_rivals_set_nx() {
    assert_rival_is_refused(OTHER_NODE, set_nx);
}
